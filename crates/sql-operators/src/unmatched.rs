//! Handles unmatched retractions: updates and deletes of rows that an operator does not have.

use std::sync::Arc;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;

/// The name of the counter, which a task registers at its first unmatched retraction.
const METRIC: &str = "numUnmatchedRetractions";

/// Counts the unmatched retractions of one operator, and fails the job unless a setting explains them.
#[derive(Default)]
pub(super) struct UnmatchedRetractions {
    operator: String,
    metrics: Option<Arc<TaskMetrics>>,
    /// Whether the state of this operator, or of one upstream, expires.
    pub(super) is_explained_by_ttl: bool,
    /// See [`TtlOptions::skipping_option`](crate::account::TtlOptions::skipping_option).
    pub(super) skipping_option: Option<(&'static str, WarningKind)>,
}

impl UnmatchedRetractions {
    /// Attaches to a subtask that starts or is reassigned.
    pub(super) fn open(&mut self, context: &OperatorContext) {
        self.operator = format!("{} ({})", context.name, context.uid);
        self.metrics = Some(Arc::clone(&context.metrics));
    }

    /// Reports the unmatched retractions of a batch. The warning's text is constant, so that the job can
    /// rate-limit it.
    pub(super) fn report(&self, count: u64) -> OperatorResult<()> {
        if count == 0 {
            return Ok(());
        }
        if let Some(metrics) = &self.metrics {
            metrics.own.counter(METRIC).add(count);
        }
        if self.is_explained_by_ttl {
            return Ok(());
        }

        let cause = format!(
            "unmatched retractions: operator {} received updates or deletes of rows that it does not have",
            self.operator
        );
        let Some((option, kind)) = self.skipping_option else {
            return Err(OperatorError::fatal(format!(
                "{cause}, so its result would be wrong. If a changelog source starts after the inserts, repeats \
                 events or has incomplete old rows, declare its PRIMARY KEY, set \
                 'table.exec.source.cdc-events-duplicate', and run the job without state. If state has expired \
                 earlier, set 'table.exec.state.ttl' again"
            )));
        };
        notice::warn(kind, format_args!("{cause}, because '{option}' skips rows; see the metric {METRIC}"));
        Ok(())
    }
}
