//! Checks the invariants of an ensemble in the simulation: those of ZooKeeper's TLA+ specification, and that
//! equal zxids imply equal trees.
//!
//! A server *delivers* a transaction when it has applied it while serving clients. Every transaction that any
//! server delivers is recorded here once, in a single order, and all servers must deliver in this order
//! without gaps. That one rule covers *PrefixConsistency*, *Agreement* and *TotalOrder*. The other invariants
//! are named where they are checked. *ShouldNotBeTriggered* (no server receives an unexpected message) is
//! checked after each step of a server.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use streamkeeper_keeper_database::txn::LoggedTxn;
use streamkeeper_keeper_database::zxid;

use super::super::ServerId;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The proposed transactions, by zxid.
    proposed: HashMap<i64, Arc<[u8]>>,
    /// For each epoch, the leader that started synchronization, and its last zxid.
    epoch_starts: HashMap<i64, (ServerId, i64)>,
    /// The established leader of each epoch.
    leaders: HashMap<i64, ServerId>,
    /// The versions of the configurations that a leader has committed.
    configurations: HashSet<i64>,
    /// The counter of each epoch's first transaction. A large value exhausts the epoch's zxids early.
    pub first_counter: u32,
    /// The delivered zxids, in the global order.
    delivered: Vec<i64>,
    /// The tree digest after each zxid.
    digests: HashMap<i64, i64>,
}

impl Ledger {
    /// Records a proposal, and checks that its zxid is unique.
    pub(super) fn propose(&mut self, zxid: i64, txn: &[u8]) {
        assert!(self.proposed.insert(zxid, txn.into()).is_none(), "0x{zxid:x} was proposed twice");
    }

    /// Returns the encoded transaction that was proposed with `zxid`.
    pub(super) fn txn(&self, zxid: i64) -> &Arc<[u8]> {
        self.proposed.get(&zxid).unwrap_or_else(|| panic!("Integrity: no leader proposed 0x{zxid:x}"))
    }

    /// Checks that a received transaction equals the proposed one.
    pub(super) fn check_received(&self, zxid: i64, txn: &[u8]) {
        assert_eq!(**self.txn(zxid), *txn, "Integrity: 0x{zxid:x} is not what was proposed");
    }

    /// Records that a leader synchronizes learners for `epoch`, and checks that no other leader does.
    pub(super) fn record_epoch_start(&mut self, epoch: i64, leader: ServerId, newest: i64) {
        let (first_leader, _) = *self.epoch_starts.entry(epoch).or_insert((leader, newest));
        assert_eq!(first_leader, leader, "Leadership1: two leaders synchronize others for epoch {epoch}");
    }

    /// The last zxid of an epoch's initial history.
    pub(super) fn initial_history_zxid(&self, epoch: i64) -> Option<i64> {
        self.epoch_starts.get(&epoch).map(|(_, newest)| *newest).filter(|newest| *newest > 0)
    }

    /// Records an established leader, and checks that its history contains the delivered transactions of all
    /// earlier epochs. A later epoch can have begun while the last acknowledgement was in flight.
    pub(super) fn record_leader(&mut self, epoch: i64, leader: ServerId, history: &[i64]) {
        let previous_leader = self.leaders.insert(epoch, leader);
        assert_eq!(previous_leader, None, "Leadership2: epoch {epoch} has begun twice");
        let newest = history.last().copied().unwrap_or(0);
        let earlier_count = self.delivered.partition_point(|zxid| zxid::epoch(*zxid) < epoch);
        assert!(
            history.starts_with(&self.delivered[..earlier_count]),
            "PrimaryIntegrity: {leader} leads epoch {epoch}, knows transactions up to 0x{newest:x}, and not all up to 0x{:x} that were acknowledged",
            self.delivered[earlier_count - 1]
        );
    }

    /// Records the version of a leader's active configuration.
    pub(super) fn record_configuration(&mut self, version: i64) {
        self.configurations.insert(version);
    }

    /// Checks that a server's active configuration is committed. Otherwise a quorum of its voters may lack
    /// delivered transactions.
    pub(super) fn check_configuration(&self, server: ServerId, version: i64) {
        assert!(
            version == 0 || self.configurations.contains(&version),
            "{server} activated configuration 0x{version:x}, which no leader has committed"
        );
    }

    /// Checks that a serving server has not skipped the configuration that a proposed one replaces.
    pub(super) fn check_reconfiguration(&self, server: ServerId, current: i64, proposed: i64) {
        let skipped = self.configurations.iter().find(|version| (current + 1..proposed).contains(version));
        assert_eq!(skipped, None, "{server} reconfigures from 0x{current:x} to 0x{proposed:x}");
    }

    /// Checks a serving server's applied history against the global order. Its first `checked_count` entries
    /// were already checked.
    pub(super) fn deliver(&mut self, server: ServerId, history: &[i64], checked_count: usize) {
        for (index, zxid) in history.iter().enumerate().skip(checked_count) {
            if let Some(other) = self.delivered.get(index) {
                assert_eq!(
                    zxid, other,
                    "Agreement: {server} delivers 0x{zxid:x} where others did 0x{other:x}"
                );
                continue;
            }

            let last = self.last_delivered();
            let next = last + 1;
            let begins_epoch =
                zxid::epoch(*zxid) > zxid::epoch(last) && zxid::counter(*zxid) == self.first_counter;
            assert!(
                *zxid == next || begins_epoch,
                "LocalPrimaryOrder, GlobalPrimaryOrder: {server} delivers 0x{zxid:x} behind 0x{last:x}"
            );
            self.delivered.push(*zxid);
        }
    }

    pub(super) fn last_delivered(&self) -> i64 {
        self.delivered.last().copied().unwrap_or(0)
    }

    pub(super) fn delivered_count(&self) -> usize {
        self.delivered.len()
    }

    /// Checks that all servers have the same tree digest at `zxid`.
    pub(super) fn check_digest(&mut self, server: ServerId, zxid: i64, digest: i64) {
        let other = *self.digests.entry(zxid).or_insert(digest);
        assert_eq!(digest, other, "the tree of {server} differs from another's at 0x{zxid:x}");
    }

    pub(super) fn read(&self, zxid: i64) -> LoggedTxn {
        LoggedTxn::read(self.txn(zxid)).unwrap()
    }
}
