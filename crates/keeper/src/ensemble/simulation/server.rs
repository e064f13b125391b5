//! A simulated server: a driver for a [`Peer`], with its own disk, tree and clock.

use std::collections::VecDeque;

use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::tree::Tree;
use streamkeeper_keeper_database::txn::{CreateKind, CreateTxn, LoggedTxn, Txn, TxnHeader};
use streamkeeper_keeper_database::txns::{Proposals, Txns};
use streamkeeper_keeper_database::zxid;
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;

use super::super::{Configuration, Effect, Members, Peer, Role, ServerId, Settings, Stored};
use super::ledger::Ledger;

/// The state that survives a power loss.
#[derive(Debug, Default)]
pub(super) struct Disk {
    pub epochs: Epochs,
    /// The zxids contained in the snapshot.
    pub snapshot: Vec<i64>,
    /// The zxids logged after the snapshot.
    pub log: Vec<i64>,
}

impl Disk {
    pub(super) fn last(&self) -> i64 {
        self.log.last().or(self.snapshot.last()).copied().unwrap_or(0)
    }

    pub(super) fn contains_zxid(&self, zxid: i64) -> bool {
        self.log.contains(&zxid) || self.snapshot.contains(&zxid)
    }

    pub(super) fn history(&self) -> Vec<i64> {
        [&self.snapshot[..], &self.log].concat()
    }

    fn stored_state(&self) -> Stored {
        let mut ranges: Vec<(i64, i64)> = Vec::new();
        for zxid in &self.log {
            match ranges.last_mut() {
                Some((_, last)) if zxid::epoch(*last) == zxid::epoch(*zxid) => *last = *zxid,
                _ => ranges.push((*zxid, *zxid)),
            }
        }
        Stored { epochs: self.epochs, since: self.snapshot.last().copied().unwrap_or(0), ranges }
    }
}

#[derive(Debug)]
pub(super) struct Server {
    pub id: ServerId,
    pub peer: Peer,
    /// The persisted membership.
    members: Configuration,
    pub disk: Disk,
    pub up: bool,
    /// Incremented with each start.
    pub incarnation: u64,
    pub role: Role,
    /// The local clock's offset, and its rate in ms per simulated second.
    pub clock: (i64, i64),
    pub tick_due_ms: i64,
    /// The server is paused until this time.
    pub paused_until_ms: i64,
    /// The server crashes after executing this many more effects.
    pub crash_after_effects: Option<usize>,
    /// The log writes that are not durable yet.
    pub writes: VecDeque<Txns>,
    pub last_write_due_ms: i64,
    pub disk_delay_ms: i64,
    pub disk_full: bool,
    pub reported_disk_full: bool,
    unapplied: VecDeque<Txns>,
    pub applied: Vec<i64>,
    pub tree: Tree,
    /// The number of applied transactions that were delivered to clients.
    delivered_count: usize,
    /// The zxids contained in the last received snapshot.
    pub incoming: Vec<i64>,
    next_zxid: i64,
}

impl Server {
    pub(super) fn new(id: ServerId, members: Members, settings: &Settings, clock: (i64, i64)) -> Server {
        let peer = Peer::new(id, members.clone(), settings.clone(), Stored::default());
        Server {
            id,
            peer,
            members: Configuration::new(members, None),
            disk: Disk::default(),
            up: false,
            incarnation: 0,
            role: Role::Looking,
            clock,
            tick_due_ms: i64::MAX,
            paused_until_ms: 0,
            crash_after_effects: None,
            writes: VecDeque::new(),
            last_write_due_ms: 0,
            disk_delay_ms: 1,
            disk_full: false,
            reported_disk_full: false,
            unapplied: VecDeque::new(),
            applied: Vec::new(),
            tree: Tree::new(false),
            delivered_count: 0,
            incoming: Vec::new(),
            next_zxid: 0,
        }
    }

    /// Starts the server, and recovers its state from disk.
    pub(super) fn start(&mut self, settings: &Settings, ledger: &mut Ledger) {
        self.up = true;
        self.incarnation += 1;
        self.role = Role::Looking;
        self.crash_after_effects = None;
        self.reported_disk_full = false;
        self.tick_due_ms = i64::MAX;
        self.writes.clear();
        self.recover(self.disk.history(), ledger);

        let Configuration { current, next, .. } = self.members.clone();
        let peer = Peer::new(self.id, current, settings.clone(), self.disk.stored_state());
        self.peer = match next {
            Some(next) => peer.with_proposed_members(next),
            None => peer,
        };
    }

    /// Whether this is a diskless observer, whose acknowledgements do not imply durability.
    pub(super) fn is_diskless(&self, settings: &Settings) -> bool {
        !settings.observers_store && self.peer.members().is_observer(self.id)
    }

    /// Converts simulation time to this server's clock.
    pub(super) fn clock_ms(&self, now_ms: i64) -> i64 {
        self.clock.0 + now_ms * self.clock.1 / 1000
    }

    /// Converts this server's clock to simulation time.
    pub(super) fn world_time_at(&self, clock_ms: i64) -> i64 {
        clock_ms.saturating_sub(self.clock.0).saturating_mul(1000) / self.clock.1 + 1
    }

    /// Rebuilds the tree from `history`.
    fn recover(&mut self, history: Vec<i64>, ledger: &mut Ledger) {
        self.tree = tree_of(&history, ledger);
        self.delivered_count = 0;
        self.unapplied.clear();
        self.applied = history;
        ledger.check_digest(self.id, self.tree.last_zxid(), self.tree.digest());
    }

    /// Makes `count` transactions, as a leader's core does for its clients.
    pub(super) fn make_txns(&mut self, count: usize, ledger: &mut Ledger) -> Txns {
        let mut batch = Proposals::default();
        for _ in 0..count {
            let txn = match self.next_zxid % 2 {
                0 => {
                    let data = Some(self.next_zxid.to_be_bytes().into());
                    Txn::SetData { path: "/".into(), data, version: 0 }
                }
                _ => Txn::Create(CreateTxn {
                    kind: CreateKind::Plain,
                    path: format!("/{:x}", self.next_zxid).into(),
                    data: None,
                    acl: OPEN_ACL_UNSAFE.clone(),
                    ephemeral: false,
                    parent_cversion: -1,
                }),
            };
            self.add_to_batch(txn, &mut batch, ledger);
        }
        self.queue_unapplied(batch)
    }

    /// Makes a transaction that changes the members.
    pub(super) fn make_reconfig(&mut self, mut members: Members, ledger: &mut Ledger) -> Txns {
        members.version = self.next_zxid;
        let data = Some(members.to_string().into_bytes().into());
        let mut batch = Proposals::default();
        self.add_to_batch(
            Txn::Reconfig { path: "/zookeeper/config".into(), data, version: -1 },
            &mut batch,
            ledger,
        );
        self.queue_unapplied(batch)
    }

    fn add_to_batch(&mut self, txn: Txn, batch: &mut Proposals, ledger: &mut Ledger) {
        let zxid = self.next_zxid;
        self.next_zxid += 1;
        let header = TxnHeader { client_id: 1, cxid: 0, zxid, time_ms: zxid };
        let mut bytes = Vec::new();
        LoggedTxn { header, txn, digest: None }.write(&mut bytes);
        ledger.propose(zxid, &bytes);
        batch.push(zxid, &bytes);
    }

    fn queue_unapplied(&mut self, batch: Proposals) -> Txns {
        let txns = Txns::new(batch).unwrap();
        self.unapplied.push_back(txns.clone());
        txns
    }

    /// Executes an effect that is local to this server. Returns any other effect to the caller.
    pub(super) fn execute(&mut self, effect: Effect, ledger: &mut Ledger) -> Option<Effect> {
        match effect {
            Effect::Save(epochs) => {
                assert!(epochs.accepted >= self.disk.epochs.accepted, "the accepted epoch decreased");
                let initial_history_zxid = ledger.initial_history_zxid(epochs.current);
                assert!(
                    epochs.current == self.disk.epochs.current
                        || initial_history_zxid.is_none_or(|zxid| self.disk.contains_zxid(zxid)),
                    "the current epoch was saved before its history was on disk"
                );
                self.disk.epochs = epochs;
            }
            Effect::Learn(txns) => {
                txns.iter().for_each(|(zxid, txn)| ledger.check_received(zxid, txn));
                self.unapplied.push_back(txns);
            }
            Effect::Commit(zxid) => {
                self.apply(zxid, ledger);
                if self.role != Role::Looking {
                    self.deliver(ledger);
                }
            }
            Effect::Members(members) => self.members = *members,
            Effect::Truncate(zxid) => {
                assert!(self.writes.is_empty(), "the log is truncated during a write");
                assert!(
                    self.disk.snapshot.last().is_none_or(|snapshot_zxid| *snapshot_zxid <= zxid),
                    "a snapshot cannot be truncated"
                );
                self.disk.log.retain(|logged_zxid| *logged_zxid <= zxid);
                self.recover(self.disk.history(), ledger);
            }
            Effect::Install(snapshot) => {
                assert!(self.writes.is_empty(), "a snapshot is installed while the log is written");
                self.disk.snapshot = std::mem::take(&mut self.incoming);
                self.disk.log.clear();
                self.recover(self.disk.history(), ledger);
                assert_eq!(self.tree.digest(), snapshot.tree.digest());
            }
            Effect::Adopt(snapshot) => {
                assert!(self.writes.is_empty(), "a snapshot is taken while the log is written");
                let history = std::mem::take(&mut self.incoming);
                self.recover(history, ledger);
                assert_eq!(self.tree.digest(), snapshot.tree.digest());
            }
            Effect::Store => {
                assert!(self.writes.is_empty(), "a snapshot is stored while the log is written");
                self.disk.snapshot = self.applied.clone();
                self.disk.log.clear();
            }
            Effect::Role(role) => {
                if let Role::Leading { epoch } = self.role {
                    // Drop transactions whose zxid overflowed into the next epoch: they were never proposed.
                    let last = zxid::first_of(epoch + 1) - 1;
                    self.unapplied = self.unapplied.iter().filter_map(|txns| txns.up_to(last)).collect();
                }
                self.role = role;
                if let Role::Leading { epoch } = role {
                    self.next_zxid = zxid::first_of(epoch) + i64::from(ledger.first_counter);
                    ledger.record_leader(epoch, self.id, &self.applied);
                }
                if role != Role::Looking {
                    self.deliver(ledger);
                }
            }
            effect => return Some(effect),
        }
        None
    }

    fn apply(&mut self, up_to: i64, ledger: &mut Ledger) {
        while let Some(txns) = self.unapplied.pop_front() {
            for (zxid, txn) in txns.up_to(up_to).iter().flat_map(Txns::iter) {
                let LoggedTxn { header, txn, .. } = LoggedTxn::read(txn).unwrap();
                self.tree.apply(&header, txn, |_| {});
                self.applied.push(zxid);
            }
            if let Some(rest) = txns.after(up_to) {
                self.unapplied.push_front(rest);
                break;
            }
        }
        assert_eq!(self.tree.last_zxid(), up_to, "server {} lacks a committed transaction", self.id);
        ledger.check_digest(self.id, up_to, self.tree.digest());
    }

    fn deliver(&mut self, ledger: &mut Ledger) {
        ledger.deliver(self.id, &self.applied, self.delivered_count);
        self.delivered_count = self.applied.len();
    }

    /// Moves the log entries up to `index` into the snapshot, if they are committed. Returns the last one's
    /// zxid.
    pub(super) fn purge(&mut self, index: usize) -> Option<i64> {
        let is_committed = |zxid: &&i64| self.role != Role::Looking && **zxid <= self.tree.last_zxid();
        let zxid = *self.disk.log.get(index).filter(is_committed)?;
        self.disk.snapshot.extend(self.disk.log.drain(..=index));
        Some(zxid)
    }

    /// Reads the transactions in `(after, up_to]` from the log.
    pub(super) fn read_log(&self, after: i64, up_to: i64, ledger: &Ledger) -> Txns {
        assert!(
            self.disk.snapshot.last().is_none_or(|snapshot_zxid| *snapshot_zxid <= after),
            "the requested range was purged from the log"
        );
        let mut batch = Proposals::default();
        let requested = self.disk.log.iter().filter(|zxid| (after + 1..=up_to).contains(zxid));
        requested.for_each(|zxid| batch.push(*zxid, ledger.txn(*zxid)));
        Txns::new(batch).expect("the log lacks the requested range")
    }
}

/// Builds the tree that results from applying `history`.
pub(super) fn tree_of(history: &[i64], ledger: &Ledger) -> Tree {
    let mut tree = Tree::new(false);
    for zxid in history {
        let LoggedTxn { header, txn, .. } = ledger.read(*zxid);
        tree.apply(&header, txn, |_| {});
    }
    tree
}
