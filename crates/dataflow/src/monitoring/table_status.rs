//! The status of a source and its CDC tables, on which the control plane acts.
//!
//! Invariant: gauges repeat the status for monitoring, and nothing reads it back from them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::metrics::TaskMetrics;
use super::user_metrics::Level;

/// The fields of a table's gauges `table.NAME.FIELD`.
const FIELDS: [&str; 4] = ["phase", "rows", "lagMs", "position"];

/// The gauge for [`SourceStatus::blocks_checkpoints`].
const CHECKPOINTS_BLOCKED: &str = "checkpointsBlocked";

/// The gauge for [`SourceStatus::defers_checkpoint`].
const CHECKPOINT_DEFERRED: &str = "checkpointDeferred";

/// What a source is doing with a table. The discriminant is the value of the gauge `phase`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TablePhase {
    #[default]
    Snapshot = 0,
    Streaming = 1,
    /// The table has changed in a way that its source cannot follow, and is no longer read.
    Suspended = 2,
}

impl TablePhase {
    /// The phase's name in the CLI and the REST API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Streaming => "streaming",
            Self::Suspended => "suspended",
        }
    }
}

/// The progress of one table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableStatus {
    /// The name of the SQL table.
    pub table: String,
    pub phase: TablePhase,
    /// The rows and changes that were emitted since the source last started.
    pub rows: u64,
    /// The age of the transaction that the source is emitting. It is 0 while the log has no further changes.
    pub lag_ms: u64,
    /// The log position before which all changes were emitted. It is 0 unless the table is streaming.
    pub position: u64,
}

/// What a task's source reports to the control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceStatus {
    /// The status of each table, by name.
    pub tables: BTreeMap<String, TableStatus>,
    /// Whether the source lets no further barrier pass. The job can then continue only from its last checkpoint.
    pub blocks_checkpoints: bool,
    /// Whether the source has been deferring a barrier for some time.
    pub defers_checkpoint: bool,
    /// Why the source cannot reach its server, while it retries.
    pub outage: Option<String>,
    /// Why the source has not confirmed that it is current: its outage, or else what it has been waiting for.
    pub unconfirmed: Option<String>,
}

impl SourceStatus {
    /// Combines the statuses of a job's tasks.
    pub fn merge(statuses: impl IntoIterator<Item = Self>) -> Self {
        let mut merged = Self::default();
        for status in statuses {
            merged.tables.extend(status.tables);
            merged.blocks_checkpoints |= status.blocks_checkpoints;
            merged.defers_checkpoint |= status.defers_checkpoint;
            merged.outage = merged.outage.or(status.outage);
            merged.unconfirmed = merged.unconfirmed.or(status.unconfirmed);
        }
        merged
    }

    /// The tables, sorted by name.
    pub fn into_tables(self) -> Vec<TableStatus> {
        self.tables.into_values().collect()
    }
}

impl TaskMetrics {
    /// The status that the task's source has published last.
    pub fn source_status(&self) -> SourceStatus {
        let mut status = self.source_status.lock().clone();
        let overdue = || self.source_confirmation.overdue(Instant::now()).map(str::to_owned);
        status.unconfirmed = status.outage.clone().or_else(overdue);
        status
    }

    /// Publishes that the task's source lets no further barrier pass.
    pub fn block_checkpoints(&self) {
        self.source_status.lock().blocks_checkpoints = true;
        self.own.status_level(CHECKPOINTS_BLOCKED.to_owned()).set(1.0);
    }

    /// Publishes why the task's source cannot reach its server, or `None` once it can.
    pub fn set_source_outage(&self, cause: Option<String>) {
        self.source_status.lock().outage = cause;
    }

    /// Whether the task's source has published an outage, in this attempt or an earlier one.
    pub fn has_source_outage(&self) -> bool {
        self.source_status.lock().outage.is_some()
    }

    /// Publishes whether the task's source defers a barrier.
    pub(crate) fn set_defers_checkpoint(&self, defers: bool) {
        self.source_status.lock().defers_checkpoint = defers;
        self.own.status_level(CHECKPOINT_DEFERRED.to_owned()).set(u8::from(defers).into());
    }
}

/// Publishes the status of one table.
pub struct TableReporter {
    table: String,
    task: Arc<TaskMetrics>,
    gauges: [Arc<Level>; 4],
}

impl TableReporter {
    /// Registers a table, which starts in the phase [`TablePhase::Snapshot`].
    pub fn register(task: &Arc<TaskMetrics>, table: &str) -> Self {
        let gauges = FIELDS.map(|field| task.own.status_level(format!("table.{table}.{field}")));
        let reporter = Self { table: table.to_owned(), task: Arc::clone(task), gauges };
        reporter.publish(TableStatus::default());
        reporter
    }

    /// Publishes a status under the registered name.
    pub fn publish(&self, status: TableStatus) {
        let values = [status.phase as u64, status.rows, status.lag_ms, status.position];
        for (gauge, value) in self.gauges.iter().zip(values) {
            gauge.set(value as f64);
        }
        let status = TableStatus { table: self.table.clone(), ..status };
        self.task.source_status.lock().tables.insert(self.table.clone(), status);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_exact_and_independent_of_user_metrics() {
        let task = Arc::new(TaskMetrics::default());
        task.own.level(CHECKPOINTS_BLOCKED).set(1.0);
        task.own.level("table.t.phase").set(2.0);
        assert_eq!(task.source_status(), SourceStatus::default());

        // No f64 holds this position.
        let status = TableStatus { table: "t".into(), position: u64::MAX - 1, ..TableStatus::default() };
        TableReporter::register(&task, "t").publish(status.clone());
        assert_eq!(task.source_status().into_tables(), [status]);
    }

    #[test]
    fn source_with_more_gauges_than_the_limit_reports_blocked_checkpoints() {
        let task = Arc::new(TaskMetrics::default());
        for table in 0..50 {
            TableReporter::register(&task, &table.to_string());
        }
        task.block_checkpoints();
        task.set_defers_checkpoint(true);
        assert!(task.source_status().blocks_checkpoints && task.source_status().defers_checkpoint);
        assert!(task.own.snapshot().contains(&(CHECKPOINTS_BLOCKED.to_owned(), 1.0)));
    }
}
