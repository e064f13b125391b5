//! Tracks which transactions a server can send to a learner that is missing them.
//!
//! An epoch has one leader, and its zxid counter has no gaps. Two servers that have the same zxid therefore
//! have the same transactions up to it, and a few ranges describe the whole log.

use std::collections::VecDeque;

use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;

/// Maximum size of the in-memory cache of recent transactions. The cache lets a briefly disconnected learner
/// catch up without disk reads.
const MAX_RECENT_BYTES: usize = 4 << 20;

/// How a learner is synchronized: DIFF, TRUNC or SNAP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncPlan {
    /// Send all transactions after this zxid, which the learner has.
    Diff(i64),
    /// The learner truncates its log to this zxid, which is the last committed one.
    Trunc(i64),
    /// Send a full snapshot.
    Snap,
}

/// The zxid ranges in a server's log, and a cache of its most recent transactions.
#[derive(Debug)]
pub(super) struct CommittedLog {
    /// The log holds all transactions after this zxid.
    base_zxid: i64,
    /// The first and last zxid of each epoch in the log.
    epoch_ranges: Vec<(i64, i64)>,
    /// The cache of the newest transactions.
    recent_txns: VecDeque<Txns>,
    recent_bytes: usize,
}

impl CommittedLog {
    /// Describes a log that starts after `since`. `epochs` holds the first and last zxid of each epoch.
    pub(super) fn new(since: i64, epochs: Vec<(i64, i64)>) -> Self {
        CommittedLog { base_zxid: since, epoch_ranges: epochs, recent_txns: VecDeque::new(), recent_bytes: 0 }
    }

    pub(super) fn last_zxid(&self) -> i64 {
        self.epoch_ranges.last().map_or(self.base_zxid, |(_, last)| *last)
    }

    /// Whether truncating the log results in the history that ends at `zxid`. Apache's leader may name the
    /// start of an epoch instead of a transaction.
    pub(super) fn can_truncate_to(&self, zxid: i64) -> bool {
        if zxid::counter(zxid) == 0 {
            return zxid >= self.base_zxid;
        }
        zxid == self.base_zxid || self.is_logged(zxid)
    }

    /// The highest logged zxid that is at most `zxid`.
    pub(super) fn last_zxid_up_to(&self, zxid: i64) -> i64 {
        let range = self.epoch_ranges.iter().rev().find(|(first, _)| *first <= zxid);
        range.map_or(self.base_zxid, |(_, last)| zxid.min(*last))
    }

    /// Records appended transactions. Only those up to the zxid `durable` may be evicted from the cache.
    pub(super) fn add(&mut self, txns: &Txns, durable: i64) {
        let first = txns.first_zxid();
        let last = txns.last_zxid();
        debug_assert!(first > self.last_zxid(), "0x{first:x} is logged out of order");
        match self.epoch_ranges.last_mut() {
            Some(epoch) if zxid::epoch(epoch.1) == zxid::epoch(last) => epoch.1 = last,
            _ if zxid::epoch(first) == zxid::epoch(last) => self.epoch_ranges.push((first, last)),
            // The batch spans two epochs, which is rare, so add its zxids one by one.
            _ => txns.iter().for_each(|(zxid, _)| self.add_one(zxid)),
        }

        self.recent_bytes += txns.byte_len();
        self.recent_txns.push_back(txns.clone());
        while self.recent_bytes > MAX_RECENT_BYTES
            && let Some(oldest) = self.recent_txns.front().filter(|oldest| oldest.last_zxid() <= durable)
        {
            self.recent_bytes -= oldest.byte_len();
            self.recent_txns.pop_front();
        }
    }

    fn add_one(&mut self, zxid: i64) {
        match self.epoch_ranges.last_mut() {
            Some(epoch) if zxid::epoch(epoch.1) == zxid::epoch(zxid) => epoch.1 = zxid,
            _ => self.epoch_ranges.push((zxid, zxid)),
        }
    }

    /// Records that the transactions after `zxid` were truncated.
    pub(super) fn truncate(&mut self, zxid: i64) {
        self.epoch_ranges.retain_mut(|(first, last)| {
            *last = zxid.min(*last);
            *first <= zxid
        });
        self.base_zxid = self.base_zxid.min(zxid);
        self.recent_txns = self.recent_txns.iter().filter_map(|txns| txns.up_to(zxid)).collect();
        self.recent_bytes = self.recent_txns.iter().map(Txns::byte_len).sum();
    }

    /// Records that the transactions up to `zxid` were purged from the log.
    pub(super) fn purge_up_to(&mut self, zxid: i64) {
        if zxid > self.base_zxid {
            self.base_zxid = zxid;
            self.epoch_ranges.retain_mut(|(first, last)| {
                *first = (zxid + 1).max(*first);
                first <= last
            });
        }
    }

    /// Chooses how to synchronize a learner whose last zxid is `learner_zxid`. `committed` is the last
    /// committed zxid, and `epoch` is the leader's.
    ///
    /// The choice is that of Apache's leader, because Apache's learners rely on it:
    ///
    /// - No committed transaction follows TRUNC. The learner would apply it only in memory until NEWLEADER,
    ///   and after an interruption report a zxid that its log lacks.
    /// - A learner that is ahead gets TRUNC, not SNAP. It retains its log beside a snapshot, and would replay
    ///   the uncommitted transactions at its next start.
    pub(super) fn plan(&self, learner_zxid: i64, committed: i64, epoch: i64) -> SyncPlan {
        if learner_zxid == committed {
            return SyncPlan::Diff(committed);
        }

        if zxid::counter(learner_zxid) == 0 {
            // The learner is empty, or has exactly the initial history of an epoch. That history was
            // committed, so every later leader has it. A future epoch requests a snapshot.
            let log_start = self.epoch_ranges.first().map_or(committed, |(first, _)| committed.min(*first));
            if learner_zxid < log_start || zxid::epoch(learner_zxid) > epoch {
                return SyncPlan::Snap;
            }
            return SyncPlan::Diff(learner_zxid);
        }

        // A zxid with counter 0 names no transaction, so no log can be truncated to it.
        if learner_zxid > committed && zxid::counter(committed) > 0 {
            return SyncPlan::Trunc(committed);
        }
        if learner_zxid < committed && self.is_logged(learner_zxid) {
            return SyncPlan::Diff(learner_zxid);
        }
        SyncPlan::Snap
    }

    fn is_logged(&self, zxid: i64) -> bool {
        self.epoch_ranges.iter().any(|(first, last)| (*first..=*last).contains(&zxid))
    }

    /// Locates the transactions in `(after, up_to]`. Returns the zxid range that must be read from the log,
    /// if any, and the cached transactions that follow it. The returned range also excludes its start.
    pub(super) fn locate_range(&self, after: i64, up_to: i64) -> (Option<(i64, i64)>, Vec<Txns>) {
        let recent: Vec<Txns> = self
            .recent_txns
            .iter()
            .filter_map(|txns| txns.after(after).and_then(|txns| txns.up_to(up_to)))
            .collect();

        let first = recent.first().map(Txns::first_zxid);
        let missing = self.epoch_ranges.iter().any(|(from, to)| {
            let from = (after + 1).max(*from);
            let to = up_to.min(*to);
            from <= to && first.is_none_or(|first| from < first)
        });
        let last_on_disk = first.map_or(up_to, |first| first - 1);
        (missing.then_some((after, last_on_disk)), recent)
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_keeper_database::txns::Proposals;

    use super::*;

    fn txns(zxids: &[i64]) -> Txns {
        let mut batch = Proposals::default();
        zxids.iter().for_each(|zxid| batch.push(*zxid, &[b'x'; 100]));
        Txns::new(batch).unwrap()
    }

    fn zxid(epoch: i64, counter: i64) -> i64 {
        (epoch << 32) + counter
    }

    fn history() -> CommittedLog {
        // A snapshot at (1, 5), then transactions up to (1, 9), and two of epoch 3.
        let mut history = CommittedLog::new(zxid(1, 5), vec![(zxid(1, 6), zxid(1, 8))]);
        history.add(&txns(&[zxid(1, 9), zxid(3, 1), zxid(3, 2)]), 0);
        history
    }

    #[test]
    fn diff_trunc_or_snap_is_chosen_by_the_learners_last_zxid() {
        let history = history();
        let committed = history.last_zxid();
        for (learner_zxid, plan) in [
            (zxid(3, 2), SyncPlan::Diff(zxid(3, 2))),
            (zxid(3, 1), SyncPlan::Diff(zxid(3, 1))),
            (zxid(1, 7), SyncPlan::Diff(zxid(1, 7))),
            (zxid(1, 5), SyncPlan::Snap),
            (zxid(1, 4), SyncPlan::Snap),
            (0, SyncPlan::Snap),
            (zxid(3, 0), SyncPlan::Diff(zxid(3, 0))),
            (zxid(4, 0), SyncPlan::Diff(zxid(4, 0))),
            (zxid(5, 0), SyncPlan::Snap),
            (zxid(1, 12), SyncPlan::Snap),
            (zxid(4, 1), SyncPlan::Trunc(zxid(3, 2))),
            (zxid(3, 4), SyncPlan::Trunc(zxid(3, 2))),
            (zxid(2, 1), SyncPlan::Snap),
        ] {
            assert_eq!(history.plan(learner_zxid, committed, 4), plan, "0x{learner_zxid:x}");
        }
        assert_eq!(
            [zxid(3, 0), zxid(3, 1), zxid(4, 0), 7].map(|limit| history.last_zxid_up_to(limit)),
            [zxid(1, 9), zxid(3, 1), zxid(3, 2), zxid(1, 5)]
        );
        assert_eq!(CommittedLog::new(0, vec![]).plan(0, 0, 1), SyncPlan::Diff(0));
        assert_eq!(
            CommittedLog::new(zxid(1, 5), vec![]).plan(zxid(1, 7), zxid(1, 5), 2),
            SyncPlan::Trunc(zxid(1, 5))
        );
    }

    #[test]
    fn every_sync_plan_is_safe_for_an_apache_learner() {
        // Every history of three epochs with up to two transactions each.
        for shape in 0..27 {
            let counts = [(1, shape % 3), (2, shape / 3 % 3), (3, shape / 9)];
            let mut zxids = Vec::new();
            for (epoch, count) in counts {
                zxids.extend((1..=count).map(|counter| zxid(epoch, counter)));
            }

            for purged_count in 0..zxids.len() {
                let (purged, log) = zxids.split_at(purged_count);
                let mut history = CommittedLog::new(purged.last().copied().unwrap_or(0), vec![]);
                history.add(&txns(log), 0);
                for committed in log {
                    assert_plans_are_safe(&history, log, *committed);
                }
            }
        }
    }

    fn assert_plans_are_safe(history: &CommittedLog, log: &[i64], committed: i64) {
        for learner in (1..=4).flat_map(|epoch| (1..=3).map(move |counter| zxid(epoch, counter))) {
            let plan = history.plan(learner, committed, 5);
            let is_safe = match plan {
                SyncPlan::Diff(after) => after == learner && learner <= committed && log.contains(&learner),
                SyncPlan::Trunc(to) => to == committed && to < learner,
                SyncPlan::Snap => learner < committed && !log.contains(&learner),
            };
            assert!(is_safe, "{plan:x?} for {learner:x}, with {log:x?} committed up to {committed:x}");
        }
    }

    #[test]
    fn log_can_be_truncated_only_to_a_zxid_of_its_history() {
        let history = history();
        for to in [zxid(1, 5), zxid(1, 9), zxid(3, 0), zxid(3, 1)] {
            assert!(history.can_truncate_to(to), "0x{to:x}");
        }
        for to in [zxid(1, 0), zxid(1, 4), zxid(1, 10), zxid(2, 1)] {
            assert!(!history.can_truncate_to(to), "0x{to:x}");
        }
    }

    #[test]
    fn uncached_transactions_are_read_from_the_log() {
        let history = history();
        let last = history.last_zxid();
        let (from_log, recent) = history.locate_range(zxid(1, 9), last);
        assert_eq!((from_log, recent), (None, vec![txns(&[zxid(3, 1), zxid(3, 2)])]));
        let (from_log, recent) = history.locate_range(zxid(1, 6), zxid(3, 1));
        assert_eq!(from_log, Some((zxid(1, 6), zxid(1, 8))));
        assert_eq!(recent, [txns(&[zxid(1, 9), zxid(3, 1)])]);
        assert_eq!(history.locate_range(last, last), (None, vec![]));
    }

    #[test]
    fn sync_plan_does_not_use_truncated_or_purged_transactions() {
        let mut history = history();
        history.truncate(zxid(1, 8));
        assert_eq!((history.last_zxid(), history.locate_range(0, i64::MAX).1), (zxid(1, 8), vec![]));
        history.purge_up_to(zxid(1, 6));
        assert_eq!(history.plan(zxid(1, 6), zxid(1, 8), 2), SyncPlan::Snap);
        assert_eq!(history.plan(zxid(1, 7), zxid(1, 8), 2), SyncPlan::Diff(zxid(1, 7)));
        history.truncate(zxid(1, 3));
        assert_eq!(history.last_zxid(), zxid(1, 3));
    }

    #[test]
    fn cache_is_bounded_except_for_transactions_not_yet_durable() {
        let mut history = CommittedLog::new(0, vec![]);
        let last = 3 * MAX_RECENT_BYTES as i64 / 100;
        (1..=last).for_each(|counter| history.add(&txns(&[counter]), last / 2));
        assert!(history.recent_bytes > MAX_RECENT_BYTES);
        assert_eq!(history.recent_txns.front().unwrap().first_zxid(), last / 2 + 1);
        history.add(&txns(&[last + 1]), last);
        assert!(history.recent_bytes <= MAX_RECENT_BYTES);
        assert_eq!(history.locate_range(0, last).0.unwrap().0, 0);
    }
}
