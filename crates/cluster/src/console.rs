//! Traits for server-side SQL planning, for clients without a planner of their own, such as the web UI. The
//! CLI plans locally instead. The implementation is supplied from outside this crate.
//!
//! Invariant: planning has no side effects. The client submits the planned jobs and catalog changes through
//! the same REST endpoints as the CLI.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;

use serde::Serialize;
use serde_json::Value;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::jobs::JobSpec;

/// The result of planning a script.
#[derive(Debug, Default, Serialize)]
pub struct PlannedScript {
    /// In the order of its statements.
    pub steps: Vec<Step>,
    /// What it changes of the cluster's tables and views.
    pub changes: Vec<Change>,
    /// What a person should know, in a sentence each.
    pub notes: Vec<String>,
}

/// The result of planning one statement of a script.
#[derive(Debug, Serialize)]
#[serde(tag = "what", rename_all = "lowercase")]
pub enum Step {
    /// A job that is to be submitted.
    Job {
        /// The job.
        spec: JobSpec,
    },
    /// A SELECT: a job whose rows are to be fetched.
    Query {
        /// The job.
        spec: JobSpec,
        /// Its columns.
        columns: Vec<Column>,
        /// Rows are updated and deleted: those that were given may be taken back.
        changes: bool,
        /// The rows end after so many, although the input may go on.
        limit: Option<u64>,
    },
    /// Rows that are known already, such as those of SHOW.
    Table {
        /// Names of the columns.
        columns: Vec<String>,
        /// A text per column.
        rows: Vec<Vec<String>>,
    },
    /// A text of many lines, such as that of EXPLAIN.
    Text {
        /// The text.
        text: String,
    },
}

/// A column of a query.
#[derive(Debug, Serialize)]
pub struct Column {
    /// Its name.
    pub name: String,
    /// Its type, as SQL writes it.
    #[serde(rename = "type")]
    pub data_type: String,
}

/// Why a script was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ScriptError {
    /// What is wrong, with the line of the script if there is a place.
    pub message: String,
    /// Line and column of where it begins and ends, both from 1.
    pub place: Option<[u64; 4]>,
}

/// One string per column, or `None` for NULL. A query's row starts with its row kind, such as `+I`.
pub type Row = Vec<Option<String>>;

/// Configuration keys and their values.
pub type Settings = BTreeMap<String, String>;

/// A SQL session that executes statements one at a time. It retains its settings and temporary tables. It
/// does not cache the cluster's tables: each statement sees the current catalog.
pub trait Session: Send {
    /// Plans one statement, with settings that hold for it alone. Gives what is to be done, and what it changes of the catalog.
    ///
    /// # Errors
    /// Says what is wrong with it, and where.
    fn execute(
        &mut self,
        statement: &str,
        settings: &Settings,
        catalog: &Catalog,
    ) -> Result<(StatementOutcome, Vec<Change>), StatementError>;

    /// What is set, without secrets.
    fn settings(&self) -> Settings;

    /// What the word may become that ends behind so many characters.
    fn complete(&mut self, text: &str, position: usize, catalog: &Catalog) -> Vec<String>;
}

/// Why a session's statement was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatementError {
    /// What is wrong.
    pub message: String,
    /// Line and column, from 1.
    pub place: Option<(u64, u64)>,
    /// It may be right if more of it follows.
    pub is_unfinished: bool,
}

impl From<String> for StatementError {
    fn from(message: String) -> Self {
        Self { message, place: None, is_unfinished: false }
    }
}

/// The result of executing one statement in a session.
pub enum StatementOutcome {
    /// There is no more to it.
    Done,
    /// Names of columns, and rows that are known already.
    Table(Vec<String>, Vec<Row>),
    /// A text of many lines.
    Text(String),
    /// A job that is to be submitted.
    Job {
        /// The job.
        spec: JobSpec,
        /// The statement is done when it has finished: `table.dml-sync`.
        is_awaited: bool,
    },
    /// A job whose rows are to be fetched.
    Query {
        /// The job.
        spec: JobSpec,
        /// How its rows are written.
        rows: Box<dyn RowSerializer>,
        /// They end after so many, although the input may go on.
        limit: Option<u64>,
    },
    /// `SHOW JOBS`.
    Jobs,
    /// `STOP JOB`.
    Cancel(String),
    /// `STOP JOB … WITH SAVEPOINT`.
    Stop {
        /// Its id.
        job: String,
        /// Where the savepoint goes, if the session says so.
        directory: Option<PathBuf>,
        /// Event time goes to its end first.
        drain: bool,
    },
}

/// How values are encoded in a page of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RowFormat {
    /// Each as its type has it in JSON.
    Json,
    /// Each as the text that a person is shown.
    PlainText,
}

/// Serializes a query's rows as JSON, in the format of Flink's SQL Gateway.
pub trait RowSerializer: Send {
    /// Names and types.
    fn columns(&self) -> &Value;

    /// Appends an array of the rows of these batches, of at most `most`, and says how many that are.
    ///
    /// # Errors
    /// When a batch is damaged, or the format has no form for a column.
    fn write(
        &self,
        batches: &[Vec<u8>],
        most: u64,
        format: RowFormat,
        out: &mut Vec<u8>,
    ) -> Result<u64, String>;
}

/// Plans scripts and opens SQL sessions inside a JobManager's process.
pub trait SqlConsole: Debug + Send + Sync {
    /// Plans a script for a cluster with this catalog.
    ///
    /// # Errors
    /// Says what is wrong with it, and where.
    fn plan(&self, script: &str, catalog: &Catalog) -> Result<PlannedScript, ScriptError>;

    /// A session that begins with the cluster's configuration and these settings. Those that are for a process, and not for jobs, are passed over:
    /// clients send all of theirs.
    ///
    /// # Errors
    /// When a value is not of its key's type.
    fn session(&self, settings: &Settings) -> Result<Box<dyn Session>, String>;

    /// The rows of a query's job in batches that were fetched. `spec` gives what was submitted, if that is not known here any more.
    ///
    /// # Errors
    /// When the job is no query, or its spec cannot be had.
    fn rows(
        &self,
        job: &str,
        spec: &dyn Fn() -> Result<JobSpec, String>,
        batches: &[Vec<u8>],
    ) -> Result<Vec<Row>, String>;

    /// The statements of a job as a script, without its passwords. `configuration` is the cluster's: of the job's only what differs is told.
    fn script_of(&self, spec: &JobSpec, configuration: &BTreeMap<String, String>) -> String;

    /// What is wrong with the cluster, or will be, as `doctor` finds it.
    ///
    /// # Errors
    /// When there is nothing that could be looked at.
    fn doctor(&self) -> Result<Value, String>;

    /// The connectors and formats that tables can name, with their options.
    fn connectors(&self) -> Value;
}

#[deprecated(note = "renamed to `PlannedScript`")]
#[doc(hidden)]
pub use self::PlannedScript as Script;
#[deprecated(note = "renamed to `RowSerializer`")]
#[doc(hidden)]
pub use self::RowSerializer as Rows;
#[deprecated(note = "renamed to `SqlConsole`")]
#[doc(hidden)]
pub use self::SqlConsole as Console;
#[deprecated(note = "renamed to `StatementOutcome`")]
#[doc(hidden)]
pub use self::StatementOutcome as Outcome;
