//! The state that a peer has in every role: its id, membership, epochs and history.

use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::storage::snapshot_reader::ReceivedSnapshot as Snapshot;
use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;

use super::committed_log::CommittedLog;
use super::members::{Configuration, Members, ServerId};
use super::{Effect, Settings};

/// Why a leader steps down, or a learner disconnects from its leader.
pub(super) type Reason = String;

/// The state that a peer has in every role.
#[derive(Debug)]
pub(super) struct CommonPeerState {
    pub id: ServerId,
    pub settings: Settings,
    pub servers: Configuration,
    pub epochs: Epochs,
    pub history: CommittedLog,
    /// The log is durable up to this zxid.
    pub durable: i64,
    /// Whether a TRUNC was rejected, so that the leader must send a snapshot.
    pub needs_snapshot: bool,
    /// Whether the last step requested [`Effect::Install`], whose failure would be the next event.
    pub is_installing: bool,
    /// The current epoch of an observer whose history is only in memory ([`Settings::observers_store`]).
    pub unpersisted_epoch: Option<i64>,
    /// The number of attempts to replicate from a follower.
    pub relays_tried: usize,
    /// The next leader, if one was designated without an election.
    pub successor: Option<ServerId>,
    pub now_ms: i64,
    pub effects: Vec<Effect>,
    /// The protocol violations of other servers.
    #[cfg(test)]
    pub violations: Vec<Reason>,
}

impl CommonPeerState {
    /// Records another server's protocol violation for tests, and returns it.
    pub(super) fn protocol_violation(&mut self, reason: Reason) -> Reason {
        #[cfg(test)]
        self.violations.push(reason.clone());
        reason
    }

    /// Appends `txns` to the history and, except on a diskless observer, requests a log write.
    pub(super) fn log(&mut self, txns: &Txns) {
        if self.is_diskless_observer() {
            return self.advance_in_memory(txns.last_zxid());
        }
        self.history.add(txns, self.durable);
        self.effects.push(Effect::Log(txns.clone()));
    }

    fn is_diskless_observer(&self) -> bool {
        !self.settings.observers_store && self.servers.current.is_observer(self.id)
    }

    /// Advances the history to `zxid` without logging. Like a snapshot, such state cannot be truncated.
    fn advance_in_memory(&mut self, zxid: i64) {
        self.history = CommittedLog::new(zxid, Vec::new());
        self.durable = zxid;
        self.unpersisted_epoch.get_or_insert(self.epochs.current);
    }

    /// Persists the state of a diskless observer that has become a voter, as a vote must be backed by durable
    /// history.
    pub(super) fn persist_if_promoted(&mut self) {
        if !self.is_diskless_observer()
            && let Some(epoch) = self.unpersisted_epoch.take()
        {
            self.effects.push(Effect::Store);
            self.save_current(epoch);
        }
    }

    pub(super) fn save_accepted(&mut self, epoch: i64) {
        debug_assert!(epoch >= self.epochs.accepted, "epoch {:?} was already accepted", self.epochs);
        self.epochs.accepted = epoch;
        self.effects.push(Effect::Save(self.epochs));
    }

    pub(super) fn save_current(&mut self, epoch: i64) {
        if self.is_diskless_observer() {
            // Hold the epoch in memory, because it must not be persisted without its history.
            self.unpersisted_epoch = Some(epoch);
            return;
        }
        debug_assert!(epoch <= self.epochs.accepted, "epoch {epoch} was not accepted");
        debug_assert!(epoch >= self.epochs.current, "epoch {epoch} is older than the current one");
        self.epochs.current = epoch;
        self.effects.push(Effect::Save(self.epochs));
    }

    /// Replaces the whole history with a snapshot.
    pub(super) fn install(&mut self, snapshot: Box<Snapshot>) {
        let zxid = snapshot.tree.last_zxid();
        self.needs_snapshot = false;
        if self.is_diskless_observer() {
            self.advance_in_memory(zxid);
            return self.effects.push(Effect::Adopt(snapshot));
        }
        self.history = CommittedLog::new(zxid, Vec::new());
        self.durable = zxid;
        self.is_installing = true;
        self.effects.push(Effect::Install(snapshot));
    }

    /// Truncates the transactions after `zxid`, and drops any configuration that they proposed.
    pub(super) fn truncated(&mut self, zxid: i64) {
        self.history.truncate(zxid);
        self.durable = self.durable.min(zxid);
        self.unpersisted_epoch = None;
        self.effects.push(Effect::Truncate(zxid));
        if self.servers.next.as_ref().is_some_and(|next| next.version > zxid) {
            self.servers.next = None;
            self.publish_configuration();
        }
    }

    fn publish_configuration(&mut self) {
        if self.settings.reconfig {
            self.effects.push(Effect::Members(Box::new(self.servers.clone())));
        }
    }

    /// Adopts a newer active configuration from another server. Returns whether its members differ.
    pub(super) fn adopt_configuration(&mut self, members: Members) -> bool {
        let differs = !members.same_servers(&self.servers.current);
        self.servers.next.take_if(|next| next.version <= members.version);
        self.servers.current = members;
        self.publish_configuration();
        differs
    }

    /// Proposes the initial configuration, which came from files, with the first zxid of `epoch` as its
    /// version.
    pub(super) fn version_initial_configuration(&mut self, epoch: i64) {
        if self.settings.reconfig && self.servers.current.version == 0 && self.servers.next.is_none() {
            let mut versioned = self.servers.current.clone();
            versioned.version = zxid::first_of(epoch);
            self.propose_configuration(versioned);
        }
    }

    /// Records `members` as the proposed configuration, if it is newer than the active one.
    pub(super) fn propose_configuration(&mut self, members: Members) {
        if members.version > self.servers.current.version && self.servers.next.as_ref() != Some(&members) {
            self.servers.next = Some(members);
            self.publish_configuration();
        }
    }

    /// Makes the proposed configuration, if any, the active one.
    pub(super) fn activate_configuration(&mut self) {
        if let Some(next) = self.servers.next.take() {
            self.servers.current = next;
            self.publish_configuration();
        }
    }
}
