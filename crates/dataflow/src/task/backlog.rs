//! Publishes a source reader's backlog as metrics of its task, for autoscalers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::api::source::{ASSIGNED_SPLITS, PENDING_RECORDS};
use crate::base::monotonic;
use crate::monitoring::metrics::TaskMetrics;
use crate::monitoring::user_metrics::Level;

/// Minimum interval between two measurements while the reader returns records.
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between measurements while the task does not poll its reader.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The backlog metrics of a source task. They exist only if its reader knows its backlog.
#[derive(Default)]
pub(super) struct BacklogGauges {
    /// The gauges for pending records and for assigned splits.
    gauges: Option<[Arc<Level>; 2]>,
    measured_at: Option<Instant>,
    was_behind: bool,
}

impl BacklogGauges {
    /// Whether to measure the backlog now. A reader without records may be about to wait for a long time, so
    /// its previously reported backlog is corrected at once.
    pub(super) fn is_due(&self, may_have_records: bool) -> bool {
        (self.was_behind && !may_have_records)
            || self.measured_at.is_none_or(|at| monotonic::now() >= at + MEASURE_INTERVAL)
    }

    /// When a paused task must wake to measure again; `None` if its reader reports no backlog.
    pub(super) fn refresh_at(&self) -> Option<Instant> {
        self.gauges.as_ref().and(self.measured_at).map(|at| at + REFRESH_INTERVAL)
    }

    /// Publishes a measurement.
    pub(super) fn publish(&mut self, metrics: &TaskMetrics, pending: Option<u64>, splits: usize) {
        self.measured_at = Some(monotonic::now());
        self.was_behind = pending.is_some_and(|records| records > 0);
        let Some(pending) = pending else { return };
        let register = || [PENDING_RECORDS, ASSIGNED_SPLITS].map(|name| metrics.own.level(name));
        let [records, assigned] = self.gauges.get_or_insert_with(register);
        records.set(pending as f64);
        assigned.set(splits as f64);
    }
}
