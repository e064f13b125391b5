//! Runs scripts over files in a temporary directory, and returns the rows of their queries.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use arrow::array::RecordBatch;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_sql::config;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_operators::harness::rows;
use streamkeeper_sql_parser::parser::parse_script;

use crate::session::try_job_on;

/// Lets the following jobs restore a savepoint without state, which gives them plan version 2.
pub(crate) const RESTORE_VERSION_2: &str = concat!(
    "SET 'execution.state-recovery.path' = '",
    env!("CARGO_MANIFEST_DIR"),
    "/tests/data/empty-savepoints/plan-version-2';"
);

/// Collects the changes of a query.
#[derive(Default)]
pub(crate) struct Changes(pub(crate) Mutex<Vec<String>>);

impl RowConsumer for Changes {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        self.0.lock().unwrap().extend(rows(&[batch]));
        Ok(())
    }
}

/// A session whose relative paths are in a temporary directory.
pub(crate) struct Scripts {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) session: Session,
    /// Whether queries run as for a client that displays only their final rows.
    pub(crate) reads_final_rows: bool,
}

impl Scripts {
    pub(crate) fn new(setup: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut session = Session::new(config::new());
        session.set_base_directory(directory.path().to_owned());
        let mut scripts = Self { directory, session, reads_final_rows: false };
        scripts.changes(&format!("SET 'parallelism.default' = '1'; {setup}"));
        scripts
    }

    /// Plans the following jobs as a cluster does that restores a job of this plan version.
    pub(crate) fn restore_version(&mut self, version: u32) {
        self.session.fix_plan(PlanRecord::of_version(version)).unwrap();
    }

    /// Writes `content` to a file, and declares a table over that file.
    pub(crate) fn table(&mut self, name: &str, columns: &str, format: &str, content: &str) {
        std::fs::write(self.directory.path().join(name), content).unwrap();
        let options = format!("'connector' = 'filesystem', 'path' = '{name}', 'format' = '{format}'");
        self.changes(&format!("CREATE TABLE {name} ({columns}) WITH ({options})"));
    }

    /// Runs a script, and returns the output of its last statement. That is a query's changes, a table's rows
    /// with `|` between values, or a text.
    fn run(&mut self, script: &str) -> Result<Vec<String>, String> {
        let mut output = Vec::new();
        for statement in parse_script(script).map_err(|error| error.message)? {
            let changes = Arc::new(Changes::default());
            if self.reads_final_rows {
                self.session.collect_final_rows_into(changes.clone());
            } else {
                self.session.collect_into(Some(changes.clone()));
            }
            output = match self.session.execute(&statement.node).map_err(|error| error.message)? {
                StatementResult::Job(job) => {
                    let chain_id = new_chain_id();
                    try_job_on(*job, CheckpointStorage::in_memory(&chain_id).unwrap(), chain_id)?;
                    std::mem::take(&mut *changes.0.lock().unwrap())
                }
                StatementResult::Table { rows, .. } => rows.iter().map(|row| row.join("|")).collect(),
                StatementResult::Text(text) => vec![text],
                StatementResult::Ok(_) => Vec::new(),
            };
        }
        Ok(output)
    }

    #[track_caller]
    pub(crate) fn changes(&mut self, script: &str) -> Vec<String> {
        self.run(script).unwrap_or_else(|error| panic!("{script}: {error}"))
    }

    /// Runs a script, and returns the final rows of its last query. The rows are sorted, and formatted as
    /// `1, a`.
    #[track_caller]
    pub(crate) fn rows(&mut self, script: &str) -> Vec<String> {
        self.try_rows(script).unwrap_or_else(|error| panic!("{script}: {error}"))
    }

    #[track_caller]
    pub(crate) fn try_rows(&mut self, script: &str) -> Result<Vec<String>, String> {
        Ok(current_rows(&self.run(script)?, script))
    }

    /// Like [`Self::changes`], for a script that must cause this warning.
    #[track_caller]
    pub(crate) fn changes_with_warning(&mut self, script: &str, expected: &str) -> Vec<String> {
        self.session.take_warnings();
        let changes = self.changes(script);

        let warnings = self.session.take_warnings();
        assert!(warnings.iter().any(|warning| warning.contains(expected)), "{script}: {warnings:?}");
        changes
    }

    #[track_caller]
    pub(crate) fn assert_fails(&mut self, script: &str, expected: &str) {
        let error = self.run(script).expect_err(script);
        assert!(error.contains(expected), "{script}: {error}");
    }
}

/// Applies the changes of `script`, and returns the resulting rows, sorted.
#[track_caller]
pub(crate) fn current_rows(changes: &[String], script: &str) -> Vec<String> {
    let mut counts: BTreeMap<&str, isize> = BTreeMap::new();
    for change in changes {
        let count = counts.entry(&change[3..change.len() - 1]).or_default();
        *count += if change.starts_with('+') { 1 } else { -1 };
        assert!(*count >= 0, "{script}: {change} retracts a row that is not there");
    }
    counts.into_iter().flat_map(|(row, count)| vec![row.to_owned(); count.unsigned_abs()]).collect()
}

/// Formats changes of rows `(id, n)` as Debezium JSON. Each event is the row before and the row after.
pub(crate) fn debezium(events: &[[Option<(i32, i32)>; 2]]) -> String {
    let row = |row: Option<(i32, i32)>| {
        row.map_or("null".to_owned(), |(id, n)| format!(r#"{{"id":{id},"n":{n}}}"#))
    };
    let event = |[before, after]: &[Option<(i32, i32)>; 2]| {
        let op = match (before, after) {
            (None, _) => "c",
            (_, None) => "d",
            _ => "u",
        };
        format!("{{\"op\":\"{op}\",\"before\":{},\"after\":{}}}\n", row(*before), row(*after))
    };
    events.iter().map(event).collect()
}
