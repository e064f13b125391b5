//! Retains the newest job results and evicts older ones. Only the leader writes results, so it knows them all
//! after reading them once.

use std::collections::BTreeSet;

/// Maximum number of retained job results.
pub(crate) const MAX_RESULTS: usize = 1000;

/// Maximum number of results that one transaction removes. Later transactions remove the rest.
const MAX_REMOVALS_PER_TRANSACTION: usize = 20;

/// The end time and job id of each retained result, or `None` until they are read.
pub(crate) type ResultCache = Option<BTreeSet<(u64, String)>>;

/// Returns the oldest results, which must be evicted to make room for one more.
pub(super) fn results_to_evict(retained: &BTreeSet<(u64, String)>, limit: usize) -> Vec<(u64, String)> {
    let excess = (retained.len() + 1).saturating_sub(limit);
    retained.iter().take(excess.min(MAX_REMOVALS_PER_TRANSACTION)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_results_are_evicted_at_the_limit() {
        let retained: BTreeSet<_> = [(30, "a"), (10, "b"), (20, "c")].map(|(t, j)| (t, j.to_owned())).into();
        assert_eq!(results_to_evict(&retained, 4), []);
        assert_eq!(results_to_evict(&retained, 3), [(10, "b".to_owned())]);
        let many: BTreeSet<_> = (0..100).map(|n| (n, n.to_string())).collect();
        assert_eq!(results_to_evict(&many, 3).len(), MAX_REMOVALS_PER_TRANSACTION, "bounded");
    }
}
