//! Counts the emitted changes of a transaction, so that a reader can resume inside it. Does no I/O.
//!
//! After a failover the new server may send other transactions before the interrupted one, so each count is
//! stored with its GTID. Invariant: a count is applied only to its own transaction.

use super::binlog_position::Gtid;
use super::progress::Progress;
use crate::db::cdc::RESNAPSHOT;

pub(super) struct ChangeCounter {
    /// The transactions that an earlier reader has partly emitted, each with its number of emitted changes.
    interrupted: Vec<(Option<Gtid>, u64)>,
    /// The current transaction's GTID.
    gtid: Option<Gtid>,
    /// The number of the transaction's changes that this or an earlier reader has emitted.
    emitted: u64,
    /// The number of the transaction's changes that this reader has read.
    seen: u64,
}

impl ChangeCounter {
    pub(super) fn new(progress: &Progress) -> Self {
        let first = (progress.within > 0).then(|| (progress.within_gtid.clone(), progress.within));
        let interrupted = first.into_iter().chain(progress.interrupted.iter().cloned()).collect();
        Self { interrupted, gtid: None, emitted: 0, seen: 0 }
    }

    /// Starts counting a transaction, from its restored count if an earlier reader has partly emitted it.
    pub(super) fn begin(&mut self, gtid: Option<Gtid>, has_rows: bool) {
        // A count without a GTID belongs to the next transaction that has captured rows.
        let belongs_to_transaction = |(stored_gtid, _): &(Option<Gtid>, u64)| {
            if stored_gtid.is_some() { *stored_gtid == gtid } else { has_rows }
        };
        let found = self.interrupted.iter().position(belongs_to_transaction);
        self.emitted = found.map_or(0, |at| self.interrupted.remove(at).1);
        (self.gtid, self.seen) = (gtid, 0);
    }

    /// The result that [`Self::count_change`] will have.
    pub(super) fn is_next_change_new(&self) -> bool {
        self.seen >= self.emitted
    }

    /// Counts a change. Returns false if an earlier reader has emitted it.
    pub(super) fn count_change(&mut self) -> bool {
        self.seen += 1;
        let is_new = self.seen > self.emitted;
        self.emitted = self.emitted.max(self.seen);
        is_new
    }

    /// Ends the transaction. Fails if it had fewer changes than an earlier reader has emitted.
    pub(super) fn end(&mut self) -> Result<(), String> {
        let Self { emitted, seen, .. } = *self;
        if seen < emitted {
            return Err(format!(
                "{emitted} changes of a transaction were already emitted, but this server's binlog has only \
                 {seen} in its place. {RESNAPSHOT}"
            ));
        }
        (self.emitted, self.seen) = (0, 0);
        Ok(())
    }

    /// Whether no transaction is partly emitted.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.emitted == 0 && self.interrupted.is_empty()
    }

    pub(super) fn store_progress(&self, progress: &mut Progress) {
        let current = (self.emitted > 0).then(|| (self.gtid.clone(), self.emitted));
        let mut all = current.into_iter().chain(self.interrupted.iter().cloned());
        (progress.within_gtid, progress.within) = all.next().unwrap_or_default();
        progress.interrupted = all.collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_is_emitted_once_in_any_order_of_transactions() {
        const CHANGES_PER_TRANSACTION: u64 = 6;
        for seed in 1..300u64 {
            let mut state = seed;
            let mut random = |bound: u64| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 33) % bound
            };
            let mut progress = Progress::default();
            let mut remaining = vec![0, 1, 2, 3];
            let mut emitted = Vec::new();
            // Each restored reader reads a random remaining transaction, and may fail partway through it.
            while !remaining.is_empty() {
                let mut counter = ChangeCounter::new(&progress);
                let at = random(remaining.len() as u64) as usize;
                let number = remaining[at];
                let read = random(CHANGES_PER_TRANSACTION + 1);
                counter.begin(Some(Gtid::MariaDb { domain: 0, server: 1, number }), true);
                for change in 0..read {
                    if counter.count_change() {
                        emitted.push(number * CHANGES_PER_TRANSACTION + change);
                    }
                }
                if read == CHANGES_PER_TRANSACTION {
                    assert_eq!(counter.end(), Ok(()));
                    remaining.remove(at);
                }
                counter.store_progress(&mut progress);
            }
            emitted.sort_unstable();
            assert_eq!(emitted, (0..4 * CHANGES_PER_TRANSACTION).collect::<Vec<_>>(), "seed {seed}");
            assert!(ChangeCounter::new(&progress).is_at_boundary());
        }
    }

    #[test]
    fn restored_change_count_without_a_gtid_applies_to_the_next_transaction_with_rows() {
        let mut counter = ChangeCounter::new(&Progress { within: 2, ..Progress::default() });
        counter.begin(None, false);
        assert!(counter.count_change() && counter.end().is_ok() && !counter.is_at_boundary());
        counter.begin(None, true);
        assert!(!counter.count_change());
        assert!(counter.end().is_err_and(|error| error.contains("has only 1")));
    }
}
