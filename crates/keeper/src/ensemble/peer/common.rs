//! The state that a peer has in every role: its id, membership, epochs and history.

use super::super::history::History;
use super::super::leader::Reason;
use super::super::members::{Configuration, Members, ServerId};
use super::super::{Effect, Epochs, Settings, Snapshot, zxid};
use crate::txns::Txns;

/// The state that a peer has in every role.
#[derive(Debug)]
pub(in super::super) struct CommonPeerState {
    pub id: ServerId,
    pub settings: Settings,
    pub servers: Configuration,
    pub epochs: Epochs,
    pub history: History,
    /// All transactions up to this one are on the disk.
    pub durable: i64,
    /// It has what was never committed in a snapshot, which cannot be cut: it must get another one.
    pub needs_snapshot: bool,
    /// It observes, and what it has is not on its disk ([`Settings::observers_store`]): the epoch of its history.
    pub unstored: Option<i64>,
    /// From how many followers it has tried to learn.
    pub relays_tried: usize,
    /// Who leads from now on: it was named without an election.
    pub successor: Option<ServerId>,
    pub now_ms: i64,
    pub effects: Vec<Effect>,
    /// What others have said that the protocol does not allow.
    #[cfg(test)]
    pub breaches: Vec<Reason>,
}

impl CommonPeerState {
    /// Another server has said something that the protocol does not allow.
    pub(in super::super) fn breach(&mut self, what: Reason) -> Reason {
        #[cfg(test)]
        self.breaches.push(what.clone());
        what
    }

    pub(in super::super) fn log(&mut self, txns: &Txns) {
        if self.stores_nothing() {
            return self.hold(txns.last_zxid());
        }
        self.history.add(txns, self.durable);
        self.effects.push(Effect::Log(txns.clone()));
    }

    fn stores_nothing(&self) -> bool {
        !self.settings.observers_store && self.servers.current.is_observer(self.id)
    }

    /// It has all up to this transaction, in memory. As with a snapshot, nothing can be cut from that.
    fn hold(&mut self, zxid: i64) {
        self.history = History::new(zxid, Vec::new());
        self.durable = zxid;
        self.unstored.get_or_insert(self.epochs.current);
    }

    /// Who gets a vote needs on its disk what it votes with.
    pub(super) fn store(&mut self) {
        if !self.stores_nothing()
            && let Some(epoch) = self.unstored.take()
        {
            self.effects.push(Effect::Store);
            self.save_current(epoch);
        }
    }

    pub(in super::super) fn save_accepted(&mut self, epoch: i64) {
        debug_assert!(epoch >= self.epochs.accepted, "epoch {:?} was already accepted", self.epochs);
        self.epochs.accepted = epoch;
        self.effects.push(Effect::Save(self.epochs));
    }

    pub(in super::super) fn save_current(&mut self, epoch: i64) {
        if self.stores_nothing() {
            // The epoch must not count without its history.
            self.unstored = Some(epoch);
            return;
        }
        debug_assert!(epoch <= self.epochs.accepted, "epoch {epoch} was not accepted");
        self.epochs.current = epoch;
        self.effects.push(Effect::Save(self.epochs));
    }

    /// A snapshot takes the place of all that was.
    pub(in super::super) fn install(&mut self, snapshot: Box<Snapshot>) {
        let zxid = snapshot.tree.last_zxid();
        self.needs_snapshot = false;
        if self.stores_nothing() {
            self.hold(zxid);
            return self.effects.push(Effect::Adopt(snapshot));
        }
        self.history = History::new(zxid, Vec::new());
        self.durable = zxid;
        self.effects.push(Effect::Install(snapshot));
    }

    /// Transactions are gone behind this one, and a configuration that was among them.
    pub(in super::super) fn truncated(&mut self, zxid: i64) {
        self.history.truncate(zxid);
        self.durable = self.durable.min(zxid);
        self.unstored = None;
        self.effects.push(Effect::Truncate(zxid));
        if self.servers.next.as_ref().is_some_and(|next| next.version > zxid) {
            self.servers.next = None;
            self.tell_members();
        }
    }

    fn tell_members(&mut self) {
        if self.settings.reconfig {
            self.effects.push(Effect::Members(Box::new(self.servers.clone())));
        }
    }

    /// Another server knows of a later configuration that is in force. Whether it has other members.
    pub(super) fn adopt_configuration(&mut self, members: Members) -> bool {
        let differs = !members.same_servers(&self.servers.current);
        self.servers.next.take_if(|next| next.version <= members.version);
        self.servers.current = members;
        self.tell_members();
        differs
    }

    /// Gives the first configuration, which came from files, the number of the epoch that is to confirm it.
    pub(in super::super) fn name_configuration(&mut self, epoch: i64) {
        if self.settings.reconfig && self.servers.current.version == 0 && self.servers.next.is_none() {
            let mut named = self.servers.current.clone();
            named.version = zxid::first_of(epoch);
            self.propose_configuration(named);
        }
    }

    /// Another configuration may come into force.
    pub(in super::super) fn propose_configuration(&mut self, members: Members) {
        if members.version > self.servers.current.version && self.servers.next.as_ref() != Some(&members) {
            self.servers.next = Some(members);
            self.tell_members();
        }
    }

    /// The proposed configuration is in force.
    pub(in super::super) fn activate_configuration(&mut self) {
        if let Some(next) = self.servers.next.take() {
            self.servers.current = next;
            self.tell_members();
        }
    }
}
