//! Warns when a running join turns out to be quadratic. The planner cannot predict this without statistics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use streamkeeper_diagnostics::warn;

/// Fewer pairs than this take too little time to be worth a warning.
const MIN_PAIRS: u64 = 2_000_000;
const MAX_PAIRS_PER_ROW: u64 = 200;

/// Compares the number of pairs that a join's condition has tested with the number of its input rows.
#[derive(Debug, Default)]
pub(super) struct PairMonitor {
    /// The condition as `EXPLAIN` shows it. Without it, nothing is logged.
    pub(super) condition: Option<Arc<str>>,
    pub(super) input_rows: u64,
    tested_pairs: AtomicU64,
    has_warned: AtomicBool,
}

impl PairMonitor {
    /// Counts a batch of pairs, and logs the warning at most once.
    pub(super) fn add_pairs(&self, count: usize) {
        let Some(condition) = &self.condition else { return };
        let pairs = self.tested_pairs.fetch_add(count as u64, Ordering::Relaxed);
        let is_quadratic = pairs >= MIN_PAIRS && pairs / MAX_PAIRS_PER_ROW > self.input_rows;
        if is_quadratic && !self.has_warned.swap(true, Ordering::Relaxed) {
            warn!(
                Speed,
                "a join has tested {condition} on {pairs} pairs for {} input rows, so its time grows \
                 quadratically; add an equality that fewer rows share",
                self.input_rows
            );
        }
    }
}
