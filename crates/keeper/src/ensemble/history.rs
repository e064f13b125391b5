//! Tracks which transactions a server can send to a learner that is missing them.
//!
//! An epoch has one leader, and its zxid counter has no gaps. Two servers that have the same zxid therefore
//! have the same transactions up to it, and a few ranges describe the whole log.

use std::collections::VecDeque;

use super::zxid;
use crate::txns::Txns;

/// Size of the in-memory cache of recent transactions, so that a briefly disconnected learner is not served
/// from disk.
const RECENT_BYTES: usize = 4 << 20;

/// How a learner is synchronized: DIFF, TRUNC or SNAP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncPlan {
    /// All transactions behind this one, which it has.
    Diff(i64),
    /// It must forget what it has behind this one, and gets all that follow.
    Trunc(i64),
    /// A snapshot.
    Snap,
}

/// The zxid ranges in a server's log, and a cache of its most recent transactions.
#[derive(Debug)]
pub(super) struct History {
    /// All transactions above this one are in the log.
    since: i64,
    /// The zxids in the log, first and last, one range for each epoch.
    epochs: Vec<(i64, i64)>,
    /// The newest of them.
    recent: VecDeque<Txns>,
    recent_bytes: usize,
}

impl History {
    /// The log holds all transactions above `since`, those of `epochs`: first and last of each epoch.
    pub(super) fn new(since: i64, epochs: Vec<(i64, i64)>) -> Self {
        History { since, epochs, recent: VecDeque::new(), recent_bytes: 0 }
    }

    /// The newest transaction.
    pub(super) fn last_zxid(&self) -> i64 {
        self.epochs.last().map_or(self.since, |(_, last)| *last)
    }

    /// All transactions above this one are in the log, and can be cut from it.
    pub(super) fn since(&self) -> i64 {
        self.since
    }

    /// The newest transaction that is not above `zxid`.
    pub(super) fn last_up_to(&self, zxid: i64) -> i64 {
        let of_epoch = self.epochs.iter().rev().find(|(first, _)| *first <= zxid);
        of_epoch.map_or(self.since, |(_, last)| zxid.min(*last))
    }

    /// Transactions go to the log. All up to `durable` are on the disk.
    pub(super) fn add(&mut self, txns: &Txns, durable: i64) {
        let (first, last) = (txns.first_zxid(), txns.last_zxid());
        match self.epochs.last_mut() {
            Some(epoch) if zxid::epoch(epoch.1) == zxid::epoch(last) => epoch.1 = last,
            _ if zxid::epoch(first) == zxid::epoch(last) => self.epochs.push((first, last)),
            // A batch rarely reaches into the next epoch.
            _ => txns.iter().for_each(|(zxid, _)| self.add_one(zxid)),
        }
        self.recent_bytes += txns.byte_len();
        self.recent.push_back(txns.clone());
        while self.recent_bytes > RECENT_BYTES
            && let Some(oldest) = self.recent.front().filter(|oldest| oldest.last_zxid() <= durable)
        {
            self.recent_bytes -= oldest.byte_len();
            self.recent.pop_front();
        }
    }

    fn add_one(&mut self, zxid: i64) {
        match self.epochs.last_mut() {
            Some(epoch) if zxid::epoch(epoch.1) == zxid::epoch(zxid) => epoch.1 = zxid,
            _ => self.epochs.push((zxid, zxid)),
        }
    }

    /// The log was cut behind `zxid`.
    pub(super) fn truncate(&mut self, zxid: i64) {
        self.epochs.retain_mut(|(first, last)| {
            *last = zxid.min(*last);
            *first <= zxid
        });
        self.since = self.since.min(zxid);
        self.recent = self.recent.iter().filter_map(|txns| txns.up_to(zxid)).collect();
        self.recent_bytes = self.recent.iter().map(Txns::byte_len).sum();
    }

    /// The log no longer has what is not above `zxid`.
    pub(super) fn forget(&mut self, zxid: i64) {
        if zxid > self.since {
            self.since = zxid;
            self.epochs.retain_mut(|(first, last)| {
                *first = (zxid + 1).max(*first);
                first <= last
            });
        }
    }

    /// How a learner gets what it lacks whose newest transaction is `of_peer`. All up to `committed` are committed, and `epoch` is the
    /// leader's.
    pub(super) fn plan(&self, of_peer: i64, committed: i64, epoch: i64) -> SyncPlan {
        if of_peer == committed {
            return SyncPlan::Diff(committed);
        }
        if of_peer < self.since {
            return SyncPlan::Snap;
        }
        if zxid::counter(of_peer) == 0 {
            // It has nothing at all, or all with which an epoch began: that was committed then, and is in every later leader's history.
            return if zxid::epoch(of_peer) <= epoch { SyncPlan::Diff(of_peer) } else { SyncPlan::Snap };
        }
        let of_epoch = self.epochs.iter().find(|(_, last)| zxid::epoch(*last) == zxid::epoch(of_peer));
        let newest = match of_epoch {
            Some((_, last)) => (*last).min(committed),
            None if zxid::epoch(self.since) == zxid::epoch(of_peer) && zxid::counter(self.since) > 0 => {
                self.since
            }
            // What it has of this epoch was never committed. It cannot go back into another epoch: Apache's servers do not.
            None => return SyncPlan::Snap,
        };
        if of_peer <= newest { SyncPlan::Diff(of_peer) } else { SyncPlan::Trunc(newest) }
    }

    /// The transactions behind `after` up to `up_to`: the newest from memory, and before those what has to be read from the log, if anything:
    /// behind the first zxid, up to the second.
    pub(super) fn between(&self, after: i64, up_to: i64) -> (Option<(i64, i64)>, Vec<Txns>) {
        let recent: Vec<Txns> = self
            .recent
            .iter()
            .filter_map(|txns| txns.after(after).and_then(|txns| txns.up_to(up_to)))
            .collect();
        let first = recent.first().map(Txns::first_zxid);
        let missing = self.epochs.iter().any(|(from, to)| {
            let (from, to) = ((after + 1).max(*from), up_to.min(*to));
            from <= to && first.is_none_or(|first| from < first)
        });
        let last_on_disk = first.map_or(up_to, |first| first - 1);
        (missing.then_some((after, last_on_disk)), recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txns::Proposals;

    fn txns(zxids: &[i64]) -> Txns {
        let mut batch = Proposals::default();
        zxids.iter().for_each(|zxid| batch.push(*zxid, &[b'x'; 100]));
        Txns::new(batch).unwrap()
    }

    fn zxid(epoch: i64, counter: i64) -> i64 {
        (epoch << 32) + counter
    }

    fn history() -> History {
        // A snapshot at (1, 5), then transactions up to (1, 9), and two of epoch 3.
        let mut history = History::new(zxid(1, 5), vec![(zxid(1, 6), zxid(1, 8))]);
        history.add(&txns(&[zxid(1, 9), zxid(3, 1), zxid(3, 2)]), 0);
        history
    }

    #[test]
    fn each_learner_gets_the_least_that_makes_it_equal() {
        let history = history();
        let committed = history.last_zxid();
        for (of_peer, plan) in [
            (zxid(3, 2), SyncPlan::Diff(zxid(3, 2))),
            (zxid(3, 1), SyncPlan::Diff(zxid(3, 1))),
            (zxid(1, 7), SyncPlan::Diff(zxid(1, 7))),
            (zxid(1, 5), SyncPlan::Diff(zxid(1, 5))),
            (zxid(1, 4), SyncPlan::Snap),
            (0, SyncPlan::Snap),
            (zxid(3, 0), SyncPlan::Diff(zxid(3, 0))),
            (zxid(4, 0), SyncPlan::Diff(zxid(4, 0))),
            (zxid(5, 0), SyncPlan::Snap),
            (zxid(1, 12), SyncPlan::Trunc(zxid(1, 9))),
            (zxid(3, 4), SyncPlan::Trunc(zxid(3, 2))),
            (zxid(2, 1), SyncPlan::Snap),
        ] {
            assert_eq!(history.plan(of_peer, committed, 4), plan, "0x{of_peer:x}");
        }
        assert_eq!(
            [zxid(3, 0), zxid(3, 1), zxid(4, 0), 7].map(|of| history.last_up_to(of)),
            [zxid(1, 9), zxid(3, 1), zxid(3, 2), zxid(1, 5)]
        );
        assert_eq!(History::new(0, vec![]).plan(0, 0, 1), SyncPlan::Diff(0));
        assert_eq!(
            History::new(zxid(1, 5), vec![]).plan(zxid(1, 7), zxid(1, 5), 2),
            SyncPlan::Trunc(zxid(1, 5))
        );
    }

    #[test]
    fn what_is_not_in_memory_is_read_from_the_log() {
        let history = history();
        let last = history.last_zxid();
        let (from_log, recent) = history.between(zxid(1, 9), last);
        assert_eq!((from_log, recent), (None, vec![txns(&[zxid(3, 1), zxid(3, 2)])]));
        let (from_log, recent) = history.between(zxid(1, 6), zxid(3, 1));
        assert_eq!(from_log, Some((zxid(1, 6), zxid(1, 8))));
        assert_eq!(recent, [txns(&[zxid(1, 9), zxid(3, 1)])]);
        assert_eq!(history.between(last, last), (None, vec![]));
    }

    #[test]
    fn what_is_cut_or_removed_is_not_offered() {
        let mut history = history();
        history.truncate(zxid(1, 8));
        assert_eq!((history.last_zxid(), history.between(0, i64::MAX).1), (zxid(1, 8), vec![]));
        history.forget(zxid(1, 7));
        assert_eq!(history.plan(zxid(1, 6), zxid(1, 8), 2), SyncPlan::Snap);
        assert_eq!(history.plan(zxid(1, 7), zxid(1, 8), 2), SyncPlan::Diff(zxid(1, 7)));
        history.truncate(zxid(1, 3));
        assert_eq!(history.last_zxid(), zxid(1, 3));
    }

    #[test]
    fn memory_is_bounded_but_for_what_the_disk_does_not_have() {
        let mut history = History::new(0, vec![]);
        let last = 3 * RECENT_BYTES as i64 / 100;
        (1..=last).for_each(|counter| history.add(&txns(&[counter]), last / 2));
        assert!(history.recent_bytes > RECENT_BYTES);
        assert_eq!(history.recent.front().unwrap().first_zxid(), last / 2 + 1);
        history.add(&txns(&[last + 1]), last);
        assert!(history.recent_bytes <= RECENT_BYTES);
        assert_eq!(history.between(0, last).0.unwrap().0, 0);
    }
}
