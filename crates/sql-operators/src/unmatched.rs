//! Reports unmatched retractions: updates and deletes of rows that an operator does not have.

use std::sync::Arc;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_diagnostics::WarningKind;

/// The name of the counter, which a task registers at its first unmatched retraction.
const METRIC: &str = "numUnmatchedRetractions";

/// Counts the unmatched retractions of one operator, and warns unless a state TTL explains them.
#[derive(Default)]
pub(super) struct UnmatchedRetractions {
    operator: String,
    metrics: Option<Arc<TaskMetrics>>,
    /// Whether the state of this operator, or of one upstream, expires.
    pub(super) is_explained_by_ttl: bool,
}

impl UnmatchedRetractions {
    /// Attaches to a subtask that starts or is reassigned.
    pub(super) fn open(&mut self, context: &OperatorContext) {
        self.operator = format!("{} ({})", context.name, context.uid);
        self.metrics = Some(Arc::clone(&context.metrics));
    }

    /// Reports the unmatched retractions of a batch. The warning's text is constant, so that the job can
    /// rate-limit it.
    pub(super) fn report(&self, count: u64) {
        if count == 0 {
            return;
        }
        if let Some(metrics) = &self.metrics {
            metrics.own.counter(METRIC).add(count);
        }
        if !self.is_explained_by_ttl {
            notice::warn(
                WarningKind::Unreviewed,
                format_args!(
                    "unmatched retractions: operator {} received updates or deletes of rows that it does not have, so \
                 the result may have stale rows; see the metric {METRIC}. If a changelog source starts after the \
                 inserts, repeats events or has incomplete old rows, declare its PRIMARY KEY and set \
                 table.exec.source.cdc-events-duplicate. If the query has non-deterministic columns, such as \
                 NOW() or CDC metadata, select the primary keys along with them",
                    self.operator
                ),
            );
        }
    }
}
