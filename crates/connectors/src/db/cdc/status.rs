//! Publishes the phase, rows, lag and position of a source's tables.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::monitoring::table_status::{TablePhase, TableReporter, TableStatus};

use super::follow::ChangeLogReader;
use super::stages::{Stage, StoredProgress};

const PUBLISH_INTERVAL_MS: i64 = 200;

/// A log that has delivered no rows for this long has no lag.
const QUIET_MS: i64 = 1_000;

#[derive(Default)]
pub(super) struct StatusPublisher {
    /// The reporter of each SQL table, and its indexes in the source. Several generations can read one table.
    reporters: Vec<(TableReporter, Vec<usize>)>,
    row_counts: Vec<u64>,
    lag_ms: u64,
    last_rows_at: Timestamp,
    /// When to publish next. `None` while the published status is current.
    pub(super) due_at: Option<Timestamp>,
}

impl StatusPublisher {
    pub(super) fn new<'a>(metrics: &Arc<TaskMetrics>, names: impl ExactSizeIterator<Item = &'a str>) -> Self {
        let row_counts = vec![0; names.len()];
        let mut tables: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (table, name) in names.enumerate() {
            tables.entry(name).or_default().push(table);
        }
        let reporters =
            tables.into_iter().map(|(name, tables)| (TableReporter::register(metrics, name), tables));
        Self { reporters: reporters.collect(), row_counts, due_at: Some(Timestamp::MIN), ..Self::default() }
    }

    pub(super) fn on_progress(&mut self, now_ms: Timestamp) {
        self.due_at.get_or_insert(now_ms + PUBLISH_INTERVAL_MS);
    }

    pub(super) fn on_rows(&mut self, table: usize, rows: usize, commit_time: Timestamp, now_ms: Timestamp) {
        self.row_counts[table] += rows as u64;
        self.last_rows_at = now_ms;
        if commit_time > 0 {
            self.lag_ms = u64::try_from(now_ms - commit_time).unwrap_or(0);
        }
    }

    pub(super) fn publish_if_due<L: ChangeLogReader>(
        &mut self,
        stage: Option<&Stage<L>>,
        stored: &StoredProgress,
        now_ms: Timestamp,
    ) {
        if self.due_at.is_none_or(|due| due > now_ms) {
            return;
        }
        if now_ms - self.last_rows_at >= QUIET_MS {
            self.lag_ms = 0;
        }
        self.due_at = (self.lag_ms > 0).then_some(now_ms + PUBLISH_INTERVAL_MS);

        let streaming_position = |table: &usize| {
            let stage = stage?;
            let index = stage.tables.binary_search(table).ok()?;
            (!L::has_unread(&stage.progress, index)).then(|| L::position(&stage.progress, index))
        };
        for (reporter, tables) in &self.reporters {
            let rows = tables.iter().map(|table| self.row_counts[*table]).sum();
            let mut status = TableStatus { rows, ..TableStatus::default() };
            if tables.iter().any(|table| stored.suspension(*table).is_some()) {
                status.phase = TablePhase::Suspended;
            } else if let Some(position) = tables.iter().map(streaming_position).min().flatten() {
                status =
                    TableStatus { phase: TablePhase::Streaming, lag_ms: self.lag_ms, position, ..status };
            }
            reporter.publish(status);
        }
    }
}
