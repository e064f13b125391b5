//! A replica: the core, its transaction log and, in an ensemble, the peer that replicates with other servers.
//!
//! A standalone server commits a transaction once it is on disk. In an ensemble that is only an
//! acknowledgement, and the peer decides what is committed. Nothing here blocks on a socket: the caller
//! collects the messages for other servers ([`Replica::take_out`]).

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::core::{Core, Learner, LinkTraffic, MemberStatus, WriteRole};
use crate::ensemble::{
    Configuration, Effect, Epochs, Event, ForwardedRequest, LinkId, Notification, Packet, Peer, Role,
    ServerId, Settings, Snapshot, State, zxid,
};
use crate::metrics::ensemble::RoleTracker;
use crate::proto::op;
use crate::storage::StorageError;
use crate::tree::{FrozenTree, Tree};
use crate::txns::Txns;

/// The storage interface for transactions.
pub(super) trait Log {
    /// Writes transactions behind all before them. How that went is told later: see [`Outcome`].
    fn append(&mut self, txns: Txns);
    /// What could not be logged is known: later transactions are logged again once there is room.
    fn resume(&mut self);
    /// Stores the promises of a member, durably.
    fn save(&mut self, epochs: Epochs) -> Result<(), StorageError>;
    /// Removes all transactions behind this one, durably: what is left.
    fn truncate(&mut self, zxid: i64) -> Result<(Tree, BTreeMap<i64, i32>), StorageError>;
    /// Takes these znodes and sessions in place of everything, durably.
    fn install(&mut self, tree: &Tree, sessions: &BTreeMap<i64, i32>) -> Result<(), StorageError>;
}

/// The outcome of logging transactions.
#[derive(Debug)]
pub(super) enum Outcome {
    /// All transactions up to this one are durable.
    Committed(i64),
    /// Only the transactions up to this one are durable, and none behind it will be.
    Failed(i64, StorageError),
}

/// An outgoing network action for other servers.
#[derive(Debug)]
pub(super) enum NetworkAction {
    /// Nothing, but these are the servers from now on.
    Members(Box<Configuration>),
    Notify(ServerId, Notification),
    Dial(ServerId),
    /// Dials the port for observers.
    DialRelay(ServerId),
    HangUp(LinkId),
    Send(LinkId, Packet),
    /// Transactions from the disk: behind the first zxid, up to the second.
    Logged(LinkId, i64, i64),
    Snapshot(LinkId, Box<FrozenTree>, Vec<(i64, i32)>),
}

/// The core with its transaction log and, in an ensemble, its peer.
pub(super) struct Replica<L> {
    pub(super) core: Core,
    pub(super) log: L,
    peer: Option<Peer>,
    /// The file that says whether one of two may go on alone.
    oracle: Option<PathBuf>,
    /// The link to the leader, while it has one.
    leader: Option<LinkId>,
    now_ms: i64,
    /// All transactions up to this one are in the log, durably.
    durable: i64,
    /// Whether it is being told that its disk is full.
    failing: bool,
    /// Whether the server may stand otherwise in its ensemble than it was last told.
    moved: bool,
    roles: RoleTracker,
    effects: Vec<Effect>,
    out: Vec<NetworkAction>,
}

impl<L: Log> Replica<L> {
    /// `oracle`: see [`Peer::asks_oracle`].
    pub(super) fn new(mut core: Core, log: L, peer: Option<Peer>, oracle: Option<PathBuf>) -> Self {
        if let Some(peer) = &peer {
            core.set_members(peer.members());
        }
        // All that was recovered came from the disk.
        let durable = core.tree().last_zxid();
        Replica {
            core,
            log,
            peer,
            oracle,
            leader: None,
            now_ms: 0,
            durable,
            failing: false,
            moved: false,
            roles: RoleTracker::default(),
            effects: Vec::new(),
            out: Vec::new(),
        }
    }

    /// Sets the clock, in ms.
    pub(super) fn set_now(&mut self, now_ms: i64) {
        self.now_ms = now_ms;
    }

    /// What other servers are to get, in order.
    pub(super) fn take_out(&mut self) -> Vec<NetworkAction> {
        std::mem::take(&mut self.out)
    }

    /// When [`Replica::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        self.core.next_tick_ms().min(self.peer.as_ref().map_or(i64::MAX, Peer::next_tick_ms))
    }

    /// Time has passed.
    pub(super) fn tick(&mut self) -> Result<(), StorageError> {
        self.core.tick();
        match self.peer.as_ref().is_some_and(|peer| peer.next_tick_ms() <= self.now_ms) {
            true => self.hear(Event::Tick),
            false => Ok(()),
        }
    }

    /// Tells the core how it stands in its ensemble, if that may have changed. `traffic`: what goes over a link.
    pub(super) fn tell_standing(
        &mut self,
        settings: &Settings,
        traffic: impl Fn(LinkId) -> Option<Arc<LinkTraffic>>,
    ) {
        let Some(peer) = self.peer.as_ref().filter(|_| std::mem::take(&mut self.moved)) else { return };
        let standing = standing(peer, self.roles.serving_since_ms(), settings, traffic);
        self.core.counters_mut().figures.ensemble.look_at(&standing.learners);
        self.core.set_standing(standing);
    }

    /// Passes on what the core has proposed, or has for the leader.
    pub(super) fn propose(&mut self) -> Result<(), StorageError> {
        if let Some(txns) = self.core.take_proposals().and_then(Txns::new) {
            match &self.peer {
                None => self.log.append(txns),
                Some(_) => self.step(Event::Proposed(txns))?,
            }
        }
        if let Some(leader) = self.leader {
            self.out.extend(
                self.core.take_packets().into_iter().map(|packet| NetworkAction::Send(leader, packet)),
            );
        }
        Ok(())
    }

    /// The log tells how it went. Only a full disk can be lived with: after any other failure nobody knows what the disk holds.
    pub(super) fn logged(&mut self, outcome: Outcome) -> Result<(), StorageError> {
        let (Outcome::Committed(durable) | Outcome::Failed(durable, _)) = &outcome;
        self.durable = *durable;
        match (outcome, &self.peer) {
            (Outcome::Committed(zxid), None) => self.core.committed(zxid),
            (Outcome::Committed(zxid), Some(_)) => return self.hear(Event::Logged(zxid)),
            (Outcome::Failed(_, error), _) if !error.is_disk_full() => return Err(error),
            (Outcome::Failed(_, error), None) => {
                tracing::error!(%error, "the disk is full; rejecting writes until space is freed");
                self.core.log_failed();
                self.log.resume();
            }
            (Outcome::Failed(durable, error), Some(_)) => return self.fail(durable, &error),
        }
        Ok(())
    }

    /// There is room on the disk again.
    pub(super) fn has_room(&mut self) -> Result<(), StorageError> {
        match &self.peer {
            None => self.core.set_read_only(false),
            Some(_) => return self.hear(Event::Room),
        }
        Ok(())
    }

    fn fail(&mut self, durable: i64, error: &StorageError) -> Result<(), StorageError> {
        tracing::error!(%error, "the disk is full; the ensemble continues without this server until space is freed");
        self.log.resume();
        self.failing = true;
        let told = self.step(Event::LogFailed(durable));
        self.failing = false;
        told
    }

    /// Something has come from another server, or become of it.
    pub(super) fn hear(&mut self, event: Event) -> Result<(), StorageError> {
        // A request's transaction only has to come before what is not a request.
        let is_write = |request: &ForwardedRequest| request.op != op::SYNC;
        if !matches!(&event, Event::Packet(_, Packet::Request(request)) if is_write(request)) {
            self.propose()?;
        }
        self.step(event)
    }

    fn step(&mut self, event: Event) -> Result<(), StorageError> {
        let Some(peer) = &mut self.peer else { return Ok(()) };
        self.moved |= match &event {
            Event::Proposed(_) | Event::Logged(_) => false,
            Event::Packet(_, Packet::Acks { last, .. }) => zxid::counter(*last) == 0,
            Event::Packet(_, packet) => !matches!(
                packet,
                Packet::Proposals(_) | Packet::Commits { .. } | Packet::Informs(_) | Packet::Request(_)
            ),
            _ => true,
        };
        if let Some(oracle) = &self.oracle {
            let permits = peer.asks_oracle() && permits(oracle);
            peer.hear_oracle(permits);
        }
        let mut effects = std::mem::take(&mut self.effects);
        peer.step(event, self.now_ms, &mut effects);
        let mut failed = None;
        for effect in effects.drain(..) {
            match self.carry_out(effect) {
                Ok(()) => {}
                // What follows counts on what could not be stored.
                Err(error) if error.is_disk_full() && !self.failing => {
                    failed = Some(error);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        self.effects = effects;
        if let Some(peer) = self.peer.as_ref().filter(|_| self.moved) {
            let figures = &mut self.core.counters_mut().figures.ensemble;
            self.roles.observe(peer.state(), peer.leader().is_some(), self.now_ms, figures);
        }
        match failed {
            None => Ok(()),
            Some(error) => self.fail(self.durable, &error),
        }
    }

    fn carry_out(&mut self, effect: Effect) -> Result<(), StorageError> {
        match effect {
            Effect::Notify(to, notification) => self.out.push(NetworkAction::Notify(to, notification)),
            Effect::Dial(to) => self.out.push(NetworkAction::Dial(to)),
            Effect::DialRelay(to) => self.out.push(NetworkAction::DialRelay(to)),
            Effect::HangUp(link) => self.out.push(NetworkAction::HangUp(link)),
            Effect::Send(link, packet) => {
                if let Packet::Diff(_) | Packet::Trunc(_) = packet {
                    self.core.counters_mut().figures.ensemble.diffs += 1;
                }
                self.out.push(NetworkAction::Send(link, packet));
            }
            Effect::SendLogged(link, after, up_to) => {
                self.out.push(NetworkAction::Logged(link, after, up_to))
            }
            Effect::SendSnapshot(link) => {
                self.core.counters_mut().figures.ensemble.snapshots += 1;
                let (frozen, sessions) = self.core.freeze();
                self.out.push(NetworkAction::Snapshot(link, Box::new(frozen), sessions));
            }
            Effect::Save(epochs) => self.log.save(epochs)?,
            Effect::Log(txns) => self.log.append(txns),
            Effect::Learn(txns) => {
                self.core.learn(&txns).map_err(|error| StorageError::BadTxn {
                    zxid: txns.first_zxid(),
                    what: format!(
                        "the leader sent a transaction that this version does not support; upgrade \
                         this server: {error}"
                    ),
                })?;
                let observes = self.peer.as_ref().is_some_and(|peer| peer.state() == State::Observing);
                self.core.counters_mut().figures.ensemble.learned(txns.len() as u64, observes);
            }
            Effect::Commit(zxid) => {
                let before = self.core.counters().transactions;
                self.core.committed(zxid);
                let applied = self.core.counters().transactions - before;
                if self.core.part() == WriteRole::Learns {
                    self.core.counters_mut().figures.ensemble.learner_commits += applied;
                }
            }
            Effect::Truncate(zxid) => {
                let (tree, sessions) = self.log.truncate(zxid)?;
                self.replace(tree, sessions);
            }
            Effect::Install(snapshot) => {
                let Snapshot { tree, sessions } = *snapshot;
                self.log.install(&tree, &sessions)?;
                self.replace(tree, sessions);
            }
            Effect::Adopt(snapshot) => {
                let Snapshot { tree, sessions } = *snapshot;
                self.renew(tree, sessions);
            }
            Effect::Store => {
                self.log.install(self.core.tree(), self.core.global_sessions())?;
                self.durable = self.core.tree().last_zxid();
            }
            Effect::Members(members) => {
                self.core.set_members(&members.current);
                self.moved = true;
                self.out.push(NetworkAction::Members(members));
            }
            Effect::Role(role) => self.play(role),
            Effect::Request(link, request) => self.core.requested(link, &request),
            Effect::Revalidate(link, session_id, timeout_ms) => {
                self.core.counters_mut().figures.ensemble.revalidated += 1;
                if let Some(valid) = self.core.revalidate(link, session_id, timeout_ms) {
                    self.out.push(NetworkAction::Send(link, Packet::Revalidated { session_id, valid }));
                }
            }
            Effect::Touch(sessions) => self.core.touch_all(&sessions),
            Effect::TellTouched(link, zxid) => {
                let touched = Some(self.core.take_touched());
                self.out.push(NetworkAction::Send(link, Packet::Ping { zxid, touched }));
            }
            Effect::Synced => {
                let observer = self.core.synced();
                self.out.extend(observer.map(|link| NetworkAction::Send(link, Packet::Sync)));
            }
            Effect::Revalidated(session_id, valid) => {
                let observer = self.core.revalidated(session_id, valid);
                let answer = Packet::Revalidated { session_id, valid };
                self.out.extend(observer.map(|link| NetworkAction::Send(link, answer)));
            }
        }
        Ok(())
    }

    /// Takes what the log has been brought to.
    fn replace(&mut self, tree: Tree, sessions: BTreeMap<i64, i32>) {
        self.durable = tree.last_zxid();
        self.renew(tree, sessions);
    }

    fn renew(&mut self, tree: Tree, sessions: BTreeMap<i64, i32>) {
        self.core.replace(tree, sessions);
        if let Some(peer) = &self.peer {
            self.core.set_members(peer.members());
        }
    }

    fn play(&mut self, role: Role) {
        self.leader = None;
        self.moved = true;
        self.core.counters_mut().figures.ensemble.looked += u64::from(role == Role::Looking);
        match role {
            Role::Looking if self.core.part() == WriteRole::Waits => {}
            Role::Looking => self.core.look(),
            Role::Leading { epoch } => self.core.lead(epoch),
            Role::Following(link) | Role::Observing(link) => {
                self.leader = Some(link);
                self.core.follow();
            }
        }
    }
}

/// What an oracle's file says: `1` permits, and all else forbids, as with Apache.
fn permits(oracle: &Path) -> bool {
    let mut word = [0];
    let read = std::fs::File::open(oracle).and_then(|mut file| file.read_exact(&mut word));
    read.is_ok() && word == *b"1"
}

/// How a peer stands in its ensemble.
fn standing(
    peer: &Peer,
    since_ms: i64,
    settings: &Settings,
    traffic: impl Fn(LinkId) -> Option<Arc<LinkTraffic>>,
) -> MemberStatus {
    let learners = peer.learners().map(|(link, info, synchronized)| {
        let traffic = traffic(link).unwrap_or_default();
        Learner { id: info.id, observer: info.observer, synchronized, traffic }
    });
    MemberStatus {
        id: peer.id(),
        state: peer.state(),
        leader: peer.leader(),
        source: peer.source(),
        since_ms,
        learners: learners.collect(),
        pending_syncs: peer.pending_syncs(),
        members: peer.members().clone(),
        changes: peer.proposed_members().is_some(),
        settings: settings.clone(),
    }
}
