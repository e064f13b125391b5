//! Traits for server-side SQL planning, for clients without a planner of their own, such as the web UI. The
//! CLI plans locally instead. The implementation is supplied from outside this crate.
//!
//! Invariant: planning has no side effects, unless the client asks for the DDL of external catalogs to be
//! executed. A running script changes the cluster only through its [`ScriptHost`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_diagnostics::CodedError;

use crate::lineage::Lineage;

/// How a script is planned.
#[derive(Debug, Clone, Copy, Default)]
pub struct ScriptOptions<'a> {
    /// The value of `table.sql-dialect` with which the script starts, in place of the cluster's.
    pub dialect: Option<&'a str>,
    /// Whether statements that change an external catalog or table are executed, instead of rejected.
    pub executes_ddl: bool,
}

/// The result of planning a script.
#[derive(Debug, Default, Serialize)]
pub struct PlannedScript {
    /// The steps, in statement order.
    pub steps: Vec<Step>,
    /// The script's catalog changes.
    pub changes: Vec<Change>,
    /// Notices for the user, one sentence each.
    pub notes: Vec<String>,
}

/// The result of planning one statement of a script.
#[derive(Debug, Serialize)]
#[serde(tag = "what", rename_all = "lowercase")]
pub enum Step {
    /// A job that is to be submitted.
    Job {
        /// The spec of the job to submit.
        spec: JobSpec,
    },
    /// A SELECT: a job whose rows are to be fetched.
    Query {
        /// The spec of the query's job.
        spec: JobSpec,
        /// The columns of the result.
        columns: Vec<Column>,
        /// Whether the result is an updating one, in which rows may be retracted.
        changes: bool,
        /// The row limit, which ends the result even if the input continues.
        limit: Option<u64>,
    },
    /// A result that needs no job, such as that of SHOW.
    Table {
        /// Names of the columns.
        columns: Vec<String>,
        /// The rows, with one string per column.
        rows: Vec<Vec<String>>,
    },
    /// A multi-line text, such as the output of EXPLAIN.
    Text {
        /// The text.
        text: String,
    },
}

/// A column of a query.
#[derive(Debug, Serialize)]
pub struct Column {
    /// The column's name.
    pub name: String,
    /// The column's SQL type.
    #[serde(rename = "type")]
    pub data_type: String,
}

/// One key of a query's ORDER BY.
#[derive(Debug, Serialize)]
pub struct OrderKey {
    /// The index of the result column, or `None` if the query does not select the key.
    pub column: Option<usize>,
    /// Whether the order is descending.
    pub descending: bool,
    /// Whether NULLs come first.
    pub nulls_first: bool,
}

/// Why a script was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ScriptError {
    /// The error message, with the script's line if the location is known.
    pub message: String,
    /// The start and end of the error, as 1-based line and column.
    pub place: Option<[u64; 4]>,
}

impl From<String> for ScriptError {
    fn from(message: String) -> Self {
        Self { message, place: None }
    }
}

/// How a script is run.
#[derive(Debug, Default)]
pub struct RunOptions {
    /// The value of `table.sql-dialect` with which the script starts, in place of the cluster's.
    pub dialect: Option<String>,
    /// The database in which the script starts.
    pub database: Option<String>,
    /// The parallelism of the script's jobs and materialized tables.
    pub parallelism: Option<u16>,
    /// The savepoint or checkpoint from which the script's only job restores.
    pub restore_from: Option<String>,
    /// Whether that job may discard state.
    pub allow_non_restored_state: bool,
}

/// An event of a running script, for its client to display.
#[derive(Debug, Serialize)]
#[serde(tag = "what", rename_all = "kebab-case")]
pub enum ScriptEvent {
    /// A statement starts.
    Statement {
        /// The statement's position in the script, from 1.
        number: usize,
        /// The number of statements in the script.
        count: usize,
        /// The line on which the statement starts.
        line: u64,
    },
    /// A warning, or a note of the planner.
    Note {
        /// One sentence.
        text: String,
    },
    /// The outcome of a statement, such as the number of inserted rows.
    Message {
        /// One sentence.
        text: String,
    },
    /// A statement has changed the cluster's catalog.
    CatalogChanged,
    /// A multi-line result, such as that of EXPLAIN.
    Text {
        /// The text.
        text: String,
    },
    /// A result that needs no job, such as that of SHOW.
    Table {
        /// Names of the columns.
        columns: Vec<String>,
        /// The rows.
        rows: Vec<Row>,
    },
    /// A job was submitted.
    Job {
        /// The job's id.
        jobid: String,
        /// The job's name.
        name: String,
    },
    /// The script waits for a job to finish.
    Waiting {
        /// The job's id.
        jobid: String,
    },
    /// A query starts.
    Query {
        /// The columns of the result.
        columns: Vec<Column>,
        /// The query's ORDER BY. The client must apply it to an updating result, whose changes have no order.
        order: Vec<OrderKey>,
        /// Whether rows may be retracted.
        is_updating: bool,
    },
    /// More rows of the current query.
    Rows {
        /// The rows, each starting with its row kind.
        rows: Vec<Row>,
    },
    /// The current query has ended without an error.
    QueryEnd {
        /// The number of rows after which the result was cut off, if it was.
        truncated_at: Option<u64>,
    },
    /// The problems and warnings of the current query, or of the awaited job, have changed.
    Problems {
        /// All current ones.
        texts: Vec<String>,
    },
    /// The current database has changed.
    Database {
        /// Its name, or `None` for the default database.
        name: Option<String>,
    },
    /// An error or the cancellation has ended the script.
    Error {
        /// The error message.
        message: String,
        /// The start and end of the error, as 1-based line and column.
        place: Option<[u64; 4]>,
    },
}

/// The JobManager in which a script runs.
pub trait ScriptHost {
    /// The current catalog.
    ///
    /// # Errors
    /// When ZooKeeper is unavailable.
    fn catalog(&self) -> Result<Arc<Catalog>, ScriptError>;

    /// Executes a planned statement. Returns the id of the job that it leaves running, if any.
    ///
    /// # Errors
    /// When the statement fails or is cancelled.
    fn execute(
        &mut self,
        outcome: StatementOutcome,
        changes: Vec<Change>,
    ) -> Result<Option<String>, ScriptError>;

    /// Checks that none of the script's jobs conflicts with another job, before the first one is submitted.
    ///
    /// # Errors
    /// The first conflict.
    fn check_claims(&self, specs: Vec<JobSpec>) -> Result<(), ScriptError>;

    /// Waits for a job to finish, and cancels it if the script is cancelled.
    ///
    /// # Errors
    /// When the job fails or is cancelled.
    fn wait(&mut self, job: &str) -> Result<(), ScriptError>;

    /// Whether the client has cancelled or abandoned the script.
    fn is_cancelled(&self) -> bool;

    /// Passes an event to the client.
    fn report(&mut self, event: ScriptEvent);
}

/// One string per column, or `None` for NULL. A query's row starts with its row kind, such as `+I`.
pub type Row = Vec<Option<String>>;

/// Configuration keys and their values.
pub type Settings = BTreeMap<String, String>;

/// A SQL session that executes statements one at a time. It retains its settings and temporary tables. It
/// does not cache the cluster's tables: each statement sees the current catalog.
pub trait Session: Send {
    /// Plans one statement, with settings that apply only to it. Returns its outcome and its catalog changes.
    ///
    /// # Errors
    /// When the statement is invalid. The error has the source location.
    fn execute(
        &mut self,
        statement: &str,
        settings: &Settings,
        catalog: &Catalog,
    ) -> Result<(StatementOutcome, Vec<Change>), StatementError>;

    /// The session's settings, without secrets.
    fn settings(&self) -> Settings;

    /// Completions for the word that ends at the character offset `position`.
    fn complete(&mut self, text: &str, position: usize, catalog: &Catalog) -> Vec<String>;
}

/// Why a session's statement was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatementError {
    /// The error message.
    pub message: String,
    /// Line and column, from 1.
    pub place: Option<(u64, u64)>,
    /// Whether the statement is incomplete, so that more input could make it valid.
    pub is_unfinished: bool,
}

impl From<String> for StatementError {
    fn from(message: String) -> Self {
        Self { message, place: None, is_unfinished: false }
    }
}

/// The result of executing one statement in a session.
pub enum StatementOutcome {
    /// The statement is complete, and has no result.
    Done,
    /// A result that needs no job: its column names and rows.
    Table(Vec<String>, Vec<Row>),
    /// A multi-line text.
    Text(String),
    /// A job that is to be submitted.
    Job {
        /// The spec of the job to submit.
        spec: JobSpec,
        /// Whether the statement waits for the job to finish: `table.dml-sync`.
        is_awaited: bool,
    },
    /// A job whose rows are to be fetched.
    Query {
        /// The spec of the query's job.
        spec: JobSpec,
        /// The columns of the result.
        columns: Vec<Column>,
        /// The query's ORDER BY.
        order: Vec<OrderKey>,
        /// Whether rows may be retracted.
        is_changelog: bool,
        /// The serializer for the query's rows.
        rows: Box<dyn RowSerializer>,
        /// The row limit, which ends the result even if the input continues.
        limit: Option<u64>,
    },
    /// `SHOW JOBS`.
    Jobs,
    /// `STOP JOB` without a savepoint, with the job's id.
    Cancel(String),
    /// `STOP JOB … WITH SAVEPOINT`.
    Stop {
        /// The job's id.
        job: String,
        /// The savepoint directory, if the session sets one.
        directory: Option<PathBuf>,
        /// Whether to emit the maximum watermark first.
        drain: bool,
    },
}

/// How values are encoded in a page of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RowFormat {
    /// Typed JSON values.
    Json,
    /// Human-readable strings.
    PlainText,
}

/// Serializes the batches of a query's result.
pub trait RowSerializer: Send + Sync {
    /// The columns' names and types, in the format of Flink's SQL Gateway.
    fn columns(&self) -> &Value;

    /// Appends up to `most` rows of these batches as a JSON array, and returns their number.
    ///
    /// # Errors
    /// When a batch is corrupt, or the format cannot represent a column.
    fn write(
        &self,
        batches: &[Vec<u8>],
        most: u64,
        format: RowFormat,
        out: &mut Vec<u8>,
    ) -> Result<u64, CodedError>;

    /// Formats the rows of these batches as text.
    ///
    /// # Errors
    /// When a batch is corrupt.
    fn text_rows(&self, batches: &[Vec<u8>]) -> Result<Vec<Row>, CodedError>;
}

/// Plans scripts and opens SQL sessions inside a JobManager's process.
pub trait SqlConsole: Debug + Send + Sync {
    /// Plans a script for a cluster with this catalog.
    ///
    /// # Errors
    /// When the script is invalid. The error has the source location.
    fn plan(
        &self,
        script: &str,
        catalog: &Catalog,
        options: ScriptOptions<'_>,
    ) -> Result<PlannedScript, ScriptError>;

    /// Runs a script's statements in order.
    ///
    /// # Errors
    /// The error or the cancellation that has ended the script.
    fn run(&self, script: &str, options: &RunOptions, host: &mut dyn ScriptHost) -> Result<(), ScriptError>;

    /// Redacts the secrets of a script, which need not be valid. Returns `None` if a quote is unclosed, because
    /// the secrets of such a script cannot be found reliably.
    fn redact(&self, script: &str) -> Option<String>;

    /// The lineage of a table or view, or `None` if it does not exist.
    ///
    /// # Errors
    /// When no session can be opened.
    fn lineage(&self, catalog: &Catalog, database: &str, name: &str) -> Result<Option<Lineage>, ConfigError>;

    /// The connector that the statement of a catalog table names.
    fn connector_of(&self, statement: &str) -> Option<String>;

    /// Opens a session with the cluster's configuration and these settings. Process-level settings are
    /// ignored, because clients send their whole configuration.
    ///
    /// # Errors
    /// When a value is not of its key's type.
    fn session(&self, settings: &Settings) -> Result<Box<dyn Session>, ConfigError>;

    /// Renders a job as a script, without passwords. It includes only the settings that differ from the
    /// cluster's `configuration`.
    fn script_of(&self, spec: &JobSpec, configuration: &BTreeMap<String, String>) -> String;

    /// Runs the `doctor` checks, and returns the cluster's current and impending problems.
    ///
    /// # Errors
    /// When there is nothing to check.
    fn doctor(&self) -> Result<Value, ConfigError>;

    /// The connectors and formats that tables can name, with their options.
    fn connectors(&self) -> Value;
}
