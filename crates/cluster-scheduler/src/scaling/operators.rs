//! The load of the operators within a vertex.
//!
//! A slow operator can spend minutes on one source batch, or on the results of one window. The record counts
//! of the sources and of its vertex then stand still, and only the operator's own count shows the job's
//! progress.

/// The metrics of a chained operator. Counts and times are totals over all its subtasks.
#[derive(Debug, Clone, Default)]
pub struct OperatorSample {
    /// The index of the operator's vertex.
    pub vertex: usize,
    /// Identifies the operator across rescales, which can change the chains.
    pub id: String,
    /// The operator's display name, such as the name of the function that it calls.
    pub name: String,
    /// Records received.
    pub records_in: f64,
    /// Time spent in the operator itself.
    pub busy_ms: f64,
}

/// The load of an operator over a period.
#[derive(Debug, Clone)]
pub(super) struct OperatorLoad {
    pub(super) id: String,
    pub(super) name: String,
    /// Records per second.
    pub(super) rate: f64,
    busy_ms: f64,
}

impl OperatorLoad {
    pub(super) fn from_samples(first: &OperatorSample, last: &OperatorSample, seconds: f64) -> Self {
        Self {
            id: last.id.clone(),
            name: last.name.clone(),
            rate: if seconds > 0.0 { (last.records_in - first.records_in).max(0.0) / seconds } else { 0.0 },
            busy_ms: last.busy_ms - first.busy_ms,
        }
    }
}

/// The operator that takes more than half of its chain's time, if any.
pub(super) fn slowest(chain: &[OperatorLoad]) -> Option<&OperatorLoad> {
    let total_ms: f64 = chain.iter().map(|operator| operator.busy_ms).sum();
    chain.iter().find(|operator| operator.busy_ms > total_ms / 2.0)
}
