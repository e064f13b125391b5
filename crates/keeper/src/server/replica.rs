//! A replica: the core, its transaction log and, in an ensemble, the peer that replicates with other servers.
//!
//! A standalone server commits a transaction once it is on disk. In an ensemble, a log write only counts as
//! an acknowledgement, and the peer decides what is committed. Nothing here blocks on a socket: the caller
//! collects the messages for other servers ([`Replica::take_network_actions`]).

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_keeper_database::storage::StorageError;
use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::storage::snapshot_reader::ReceivedSnapshot as Snapshot;
use streamkeeper_keeper_database::tree::{FrozenTree, Tree};
use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;
use streamkeeper_zk_client::proto::numbers::op;

use crate::core::Core;
use crate::ensemble::{
    Configuration, Effect, Event, ForwardedRequest, LinkId, Notification, Packet, Peer, Role, ServerId,
    Settings, State,
};
use crate::member_status::{Learner, LinkTraffic, MemberStatus, WriteRole};
use crate::metrics::ensemble::RoleTracker;

/// The storage interface for transactions.
pub(super) trait Log {
    /// Appends transactions asynchronously. The result arrives later as an [`Outcome`].
    fn append(&mut self, txns: Txns);
    /// Acknowledges a write failure, so that later transactions are logged again once there is space.
    fn resume(&mut self);
    /// Stores a member's epochs durably.
    fn save_epochs(&mut self, epochs: Epochs) -> Result<(), StorageError>;
    /// Durably removes all transactions after `zxid`, and returns the remaining state.
    fn truncate(&mut self, zxid: i64) -> Result<(Tree, BTreeMap<i64, i32>), StorageError>;
    /// Durably replaces all data with these znodes and sessions.
    fn install(&mut self, tree: &Tree, sessions: &BTreeMap<i64, i32>) -> Result<(), StorageError>;
}

/// The outcome of logging transactions.
#[derive(Debug)]
pub(super) enum Outcome {
    /// All transactions up to this zxid are durable.
    Committed(i64),
    /// Only the transactions up to this zxid are durable. Later ones were discarded.
    Failed(i64, StorageError),
}

/// An outgoing network action for other servers.
#[derive(Debug)]
pub(super) enum NetworkAction {
    /// Updates the membership. Nothing is sent.
    Members(Box<Configuration>),
    Notify(ServerId, Notification),
    Dial(ServerId),
    /// Dials the port for observers.
    DialRelay(ServerId),
    HangUp(LinkId),
    Send(LinkId, Packet),
    /// Sends the logged transactions after the first zxid and up to the second.
    Logged(LinkId, i64, i64),
    Snapshot(LinkId, Box<FrozenTree>, Vec<(i64, i32)>),
}

/// The core with its transaction log and, in an ensemble, its peer.
pub(super) struct Replica<L> {
    pub(super) core: Core,
    pub(super) log: L,
    peer: Option<Peer>,
    /// The file that decides whether one of two voters may continue alone.
    oracle: Option<PathBuf>,
    /// The link to the leader, if this server is a learner.
    leader_link: Option<LinkId>,
    now_ms: i64,
    /// The log is durable up to this zxid.
    durable_zxid: i64,
    /// Whether the peer is currently handling a full disk. A second disk-full error during that handling is
    /// fatal.
    is_handling_full_disk: bool,
    /// Whether the ensemble status may have changed since it was last published.
    is_status_stale: bool,
    role_tracker: RoleTracker,
    effects: Vec<Effect>,
    network_actions: Vec<NetworkAction>,
}

impl<L: Log> Replica<L> {
    /// Creates a replica. For `oracle`, see [`Peer::asks_oracle`].
    pub(super) fn new(mut core: Core, log: L, peer: Option<Peer>, oracle: Option<PathBuf>) -> Self {
        if let Some(peer) = &peer {
            core.set_members(peer.members());
        }
        // The recovered state came from disk, so all of it is durable.
        let durable_zxid = core.tree().last_zxid();
        Replica {
            core,
            log,
            peer,
            oracle,
            leader_link: None,
            now_ms: 0,
            durable_zxid,
            is_handling_full_disk: false,
            is_status_stale: false,
            role_tracker: RoleTracker::default(),
            effects: Vec::new(),
            network_actions: Vec::new(),
        }
    }

    /// Sets the clock, in ms.
    pub(super) fn set_now(&mut self, now_ms: i64) {
        self.now_ms = now_ms;
    }

    /// Takes the pending network actions, in order.
    pub(super) fn take_network_actions(&mut self) -> Vec<NetworkAction> {
        std::mem::take(&mut self.network_actions)
    }

    /// When [`Replica::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        self.core.next_tick_ms().min(self.peer.as_ref().map_or(i64::MAX, Peer::next_tick_ms))
    }

    /// Runs the core's and the peer's timers.
    pub(super) fn tick(&mut self) -> Result<(), StorageError> {
        self.core.tick();
        match self.peer.as_ref().is_some_and(|peer| peer.next_tick_ms() <= self.now_ms) {
            true => self.handle_event(Event::Tick),
            false => Ok(()),
        }
    }

    /// Publishes the ensemble status to the core, if it may have changed. `traffic` looks up a link's
    /// counters.
    pub(super) fn publish_status(
        &mut self,
        settings: &Settings,
        traffic: impl Fn(LinkId) -> Option<Arc<LinkTraffic>>,
    ) {
        let Some(peer) = &self.peer else { return };
        if !std::mem::take(&mut self.is_status_stale) {
            return;
        }

        let member_status = member_status(peer, self.role_tracker.serving_since_ms(), settings, traffic);
        self.core.counters_mut().figures.ensemble.look_at(&member_status.learners);
        self.core.set_standing(member_status);
    }

    /// Passes the core's proposals to the log or the peer, and its forwarded packets to the leader.
    pub(super) fn propose(&mut self) -> Result<(), StorageError> {
        if let Some(txns) = self.core.take_proposals().and_then(Txns::new) {
            match &self.peer {
                None => self.log.append(txns),
                Some(_) => self.step(Event::Proposed(txns))?,
            }
        }
        if let Some(leader) = self.leader_link {
            self.network_actions.extend(
                self.core.take_packets().into_iter().map(|packet| NetworkAction::Send(leader, packet)),
            );
        }
        Ok(())
    }

    /// Handles an outcome of the log. Only a full disk is recoverable: after any other failure, the disk's
    /// contents are unknown.
    pub(super) fn on_log_outcome(&mut self, outcome: Outcome) -> Result<(), StorageError> {
        let (Outcome::Committed(durable_zxid) | Outcome::Failed(durable_zxid, _)) = &outcome;
        self.durable_zxid = *durable_zxid;
        match (outcome, &self.peer) {
            (Outcome::Committed(zxid), None) => self.core.committed(zxid),
            (Outcome::Committed(zxid), Some(_)) => return self.handle_event(Event::Logged(zxid)),
            (Outcome::Failed(_, error), _) if !error.is_disk_full() => return Err(error),
            (Outcome::Failed(_, error), None) => {
                tracing::error!(%error, "the disk is full; rejecting writes until space is freed");
                self.core.log_failed();
                self.log.resume();
            }
            (Outcome::Failed(durable_zxid, error), Some(_)) => {
                return self.on_disk_full(durable_zxid, &error);
            }
        }
        Ok(())
    }

    /// Resumes writes after a full disk has space again.
    pub(super) fn on_space_available(&mut self) -> Result<(), StorageError> {
        match &self.peer {
            None => self.core.set_read_only(false),
            Some(_) => return self.handle_event(Event::Room),
        }
        Ok(())
    }

    fn on_disk_full(&mut self, durable_zxid: i64, error: &StorageError) -> Result<(), StorageError> {
        tracing::error!(%error, "the disk is full; the ensemble continues without this server until space is freed");
        self.log.resume();
        self.is_handling_full_disk = true;
        let result = self.step(Event::LogFailed(durable_zxid));
        self.is_handling_full_disk = false;
        result
    }

    /// Passes an event to the peer, after any pending proposals.
    pub(super) fn handle_event(&mut self, event: Event) -> Result<(), StorageError> {
        // Submit pending proposals first, unless the event is a forwarded write, which can join their batch.
        let is_write = |request: &ForwardedRequest| request.op != op::SYNC;
        if !matches!(&event, Event::Packet(_, Packet::Request(request)) if is_write(request)) {
            self.propose()?;
        }
        self.step(event)
    }

    fn step(&mut self, event: Event) -> Result<(), StorageError> {
        let Some(peer) = &mut self.peer else { return Ok(()) };
        self.is_status_stale |= match &event {
            Event::Proposed(_) | Event::Logged(_) => false,
            Event::Packet(_, Packet::Acks { last, .. }) => zxid::counter(*last) == 0,
            Event::Packet(_, packet) => !matches!(
                packet,
                Packet::Proposals(_) | Packet::Commits { .. } | Packet::Informs(_) | Packet::Request(_)
            ),
            _ => true,
        };

        if let Some(oracle) = &self.oracle {
            let oracle_permits = peer.asks_oracle() && oracle_permits(oracle);
            peer.hear_oracle(oracle_permits);
        }

        let mut effects = std::mem::take(&mut self.effects);
        peer.step(event, self.now_ms, &mut effects);
        let mut disk_full_error = None;
        for effect in effects.drain(..) {
            match self.execute(effect) {
                Ok(()) => {}
                // Skip the remaining effects, because they depend on the failed write.
                Err(error) if error.is_disk_full() && !self.is_handling_full_disk => {
                    disk_full_error = Some(error);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        self.effects = effects;

        if self.is_status_stale
            && let Some(peer) = &self.peer
        {
            let figures = &mut self.core.counters_mut().figures.ensemble;
            self.role_tracker.observe(peer.state(), peer.leader().is_some(), self.now_ms, figures);
        }
        match disk_full_error {
            None => Ok(()),
            Some(error) => self.on_disk_full(self.durable_zxid, &error),
        }
    }

    fn execute(&mut self, effect: Effect) -> Result<(), StorageError> {
        match effect {
            Effect::Notify(to, notification) => {
                debug_assert!(
                    notification.state != State::Looking || self.core.outstanding_requests() == 0,
                    "the server votes before it has applied its log"
                );
                self.network_actions.push(NetworkAction::Notify(to, notification))
            }
            Effect::Dial(to) => self.network_actions.push(NetworkAction::Dial(to)),
            Effect::DialRelay(to) => self.network_actions.push(NetworkAction::DialRelay(to)),
            Effect::HangUp(link) => self.network_actions.push(NetworkAction::HangUp(link)),
            Effect::Send(link, packet) => {
                if let Packet::Acks { last, .. } = packet {
                    debug_assert!(
                        zxid::counter(last) == 0 || last <= self.durable_zxid,
                        "0x{last:x} is acknowledged before it is durable"
                    );
                }
                if let Packet::Diff(_) | Packet::Trunc(_) = packet {
                    self.core.counters_mut().figures.ensemble.diffs += 1;
                }
                self.network_actions.push(NetworkAction::Send(link, packet));
            }
            Effect::SendLogged(link, after, up_to) => {
                self.network_actions.push(NetworkAction::Logged(link, after, up_to))
            }
            Effect::SendSnapshot(link) => {
                self.core.counters_mut().figures.ensemble.snapshots += 1;
                let (frozen, sessions) = self.core.freeze();
                self.network_actions.push(NetworkAction::Snapshot(link, Box::new(frozen), sessions));
            }
            Effect::Save(epochs) => self.log.save_epochs(epochs)?,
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
                let committed_before = self.core.counters().transactions;
                self.core.committed(zxid);
                let applied = self.core.counters().transactions - committed_before;
                if self.core.part() == WriteRole::Learns {
                    self.core.counters_mut().figures.ensemble.learner_commits += applied;
                }
            }
            Effect::Truncate(zxid) => {
                let (tree, sessions) = self.log.truncate(zxid)?;
                self.adopt_state(tree, sessions);
            }
            Effect::Install(snapshot) => {
                let Snapshot { tree, sessions } = *snapshot;
                self.log.install(&tree, &sessions)?;
                self.adopt_state(tree, sessions);
            }
            Effect::Adopt(snapshot) => {
                let Snapshot { tree, sessions } = *snapshot;
                self.replace_in_memory(tree, sessions);
            }
            Effect::Store => {
                self.log.install(self.core.tree(), self.core.global_sessions())?;
                self.durable_zxid = self.core.tree().last_zxid();
            }
            Effect::Members(members) => {
                self.core.set_members(&members.current);
                self.is_status_stale = true;
                self.network_actions.push(NetworkAction::Members(members));
            }
            Effect::Role(role) => self.change_role(role),
            Effect::Request(link, request) => self.core.requested(link, &request),
            Effect::Revalidate(link, session_id, timeout_ms) => {
                self.core.counters_mut().figures.ensemble.revalidated += 1;
                if let Some(valid) = self.core.revalidate(link, session_id, timeout_ms) {
                    self.network_actions
                        .push(NetworkAction::Send(link, Packet::Revalidated { session_id, valid }));
                }
            }
            Effect::Touch(sessions) => self.core.touch_all(&sessions),
            Effect::TellTouched(link, zxid) => {
                let touched = Some(self.core.take_touched());
                self.network_actions.push(NetworkAction::Send(link, Packet::Ping { zxid, touched }));
            }
            Effect::Synced => {
                let observer = self.core.synced();
                self.network_actions.extend(observer.map(|link| NetworkAction::Send(link, Packet::Sync)));
            }
            Effect::Revalidated(session_id, valid) => {
                let observer = self.core.revalidated(session_id, valid);
                let response = Packet::Revalidated { session_id, valid };
                self.network_actions.extend(observer.map(|link| NetworkAction::Send(link, response)));
            }
        }
        Ok(())
    }

    /// Adopts the state that results from truncating or replacing the log.
    fn adopt_state(&mut self, tree: Tree, sessions: BTreeMap<i64, i32>) {
        self.durable_zxid = tree.last_zxid();
        self.replace_in_memory(tree, sessions);
    }

    fn replace_in_memory(&mut self, tree: Tree, sessions: BTreeMap<i64, i32>) {
        self.core.replace(tree, sessions);
        if let Some(peer) = &self.peer {
            self.core.set_members(peer.members());
        }
    }

    fn change_role(&mut self, role: Role) {
        self.leader_link = None;
        self.is_status_stale = true;
        self.core.counters_mut().figures.ensemble.looked += u64::from(role == Role::Looking);
        match role {
            Role::Looking if self.core.part() == WriteRole::Waits => {}
            Role::Looking => self.core.look(),
            Role::Leading { epoch } => self.core.lead(epoch),
            Role::Following(link) | Role::Observing(link) => {
                self.leader_link = Some(link);
                self.core.follow();
            }
        }
    }
}

/// Reads the oracle file. As in Apache, only `1` permits this server to continue alone.
fn oracle_permits(oracle: &Path) -> bool {
    let mut first_byte = [0];
    let read = std::fs::File::open(oracle).and_then(|mut file| file.read_exact(&mut first_byte));
    read.is_ok() && first_byte == *b"1"
}

/// Builds a peer's ensemble status.
fn member_status(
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
