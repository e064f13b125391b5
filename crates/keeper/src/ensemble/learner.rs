//! The learner's (follower's or observer's) side of the Zab protocol: it accepts the leader's epoch,
//! synchronizes, and then logs and applies the leader's transactions.

use super::leader::Reason;
use super::members::{Members, ServerId};
use super::packet::Packet;
use super::peer::{CommonPeerState, LearnerInfo};
use super::relay::Relay;
use super::{Effect, LinkId, Role, Snapshot, reconfig, zxid};
use crate::txns::Txns;

/// Delay before reconnecting to a leader that does not respond, in ms. The leader may not know yet that it
/// was elected, but it may also have died, so the number of attempts is limited. An observer first tries as
/// many followers.
const RECONNECT_DELAY_MS: i64 = 100;
const MAX_CONNECT_ATTEMPTS: u32 = 5;

/// The Zab phase of a learner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The leader is being dialled; or it will be again, at this time.
    Dialling(Option<i64>),
    /// It has told who it is.
    Greeted,
    /// It has given its promise.
    Promised,
    /// It is to get a snapshot.
    Snapshot,
    /// It gets what it lacks.
    Synchronizing,
    /// It has all that it lacked, up to this transaction, and acknowledges it when all is on the disk.
    Storing(i64),
    /// It has the leader's history.
    Synchronized,
    /// It serves clients.
    Serving,
}

/// The state machine of a follower or observer.
#[derive(Debug)]
pub(super) struct Learner {
    leader: ServerId,
    /// From whom it learns: the leader, or a follower.
    source: ServerId,
    link: Option<LinkId>,
    phase: Phase,
    dials: u32,
    /// Whether it has come without a vote.
    observer: bool,
    epoch: i64,
    /// The newest transaction that has come.
    received: i64,
    /// The first one of this epoch that has come.
    first: i64,
    /// The newest transaction of which the leader has said that it is committed.
    committed: i64,
    /// The newest transaction that the leader knows to be on this server's disk.
    acked: i64,
    /// By when the leader must be heard of.
    deadline_ms: i64,
    /// Observers that learn from this server.
    relay: Relay,
}

impl Learner {
    /// Begins to follow.
    pub(super) fn new(leader: ServerId, common: &mut CommonPeerState) -> Self {
        let mut learner = Learner {
            leader,
            source: leader,
            link: None,
            phase: Phase::Dialling(None),
            dials: 0,
            observer: common.servers.current.is_observer(common.id),
            epoch: 0,
            received: common.history.last_zxid(),
            first: 0,
            committed: 0,
            acked: 0,
            deadline_ms: common.now_ms + common.settings.init_limit * common.settings.tick_ms,
            relay: Relay::default(),
        };
        learner.dial(common);
        learner
    }

    /// Connects to whom it is to learn from. An observer tries one follower after the other if they serve observers, and then the leader.
    fn dial(&mut self, common: &mut CommonPeerState) {
        self.phase = Phase::Dialling(None);
        self.dials += 1;
        let leader = self.leader;
        let followers: Vec<ServerId> =
            match self.observer && common.settings.relays && self.dials <= MAX_CONNECT_ATTEMPTS {
                true => common.servers.current.voters().filter(|id| *id != leader).collect(),
                false => Vec::new(),
            };
        // Observers begin with different ones.
        let next = common.relays_tried.wrapping_add(common.id as usize);
        let Some(follower) = next.checked_rem(followers.len()).and_then(|at| followers.get(at)) else {
            self.source = leader;
            return common.effects.push(Effect::Dial(leader));
        };
        common.relays_tried += 1;
        self.source = *follower;
        common.effects.push(Effect::DialRelay(*follower));
    }

    /// Whom it follows.
    pub(super) fn leader(&self) -> ServerId {
        self.leader
    }

    /// From whom it learns.
    pub(super) fn source(&self) -> ServerId {
        self.source
    }

    /// Observers that learn from this server.
    pub(super) fn relay(&self) -> &Relay {
        &self.relay
    }

    /// An observer has come, to learn from this server. Whether it can.
    pub(super) fn greeted(&mut self, link: LinkId, info: LearnerInfo, common: &mut CommonPeerState) -> bool {
        let can = info.observer && common.settings.relays && self.is_serving() && !self.observer;
        if can {
            self.relay.greeted(link, info, self.epoch, common);
        }
        can
    }

    /// The epoch, once the leader's history is here.
    pub(super) fn epoch(&self) -> Option<i64> {
        matches!(self.phase, Phase::Synchronized | Phase::Serving).then_some(self.epoch)
    }

    /// Whether it serves clients.
    pub(super) fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Whether it waits for this server to answer.
    pub(super) fn is_dialling(&self, id: ServerId) -> bool {
        self.phase == Phase::Dialling(None) && self.source == id
    }

    /// The leader answers, or does not.
    pub(super) fn dialled(
        &mut self,
        link: Option<LinkId>,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        match link {
            Some(link) => {
                self.link = Some(link);
                self.phase = Phase::Greeted;
                let greeting = Packet::LearnerInfo {
                    id: common.id,
                    observer: self.observer,
                    accepted_epoch: common.epochs.accepted,
                    config_version: common.servers.current.version,
                };
                common.effects.push(Effect::Send(link, greeting));
            }
            None => self.dial_again(common)?,
        }
        Ok(())
    }

    fn dial_again(&mut self, common: &CommonPeerState) -> Result<(), Reason> {
        let relays = u32::from(self.observer && common.settings.relays);
        if self.dials >= MAX_CONNECT_ATTEMPTS * (1 + relays) {
            return Err("it is not the leader, or is unreachable".to_owned());
        }
        self.phase = Phase::Dialling(Some(common.now_ms + RECONNECT_DELAY_MS));
        Ok(())
    }

    /// The leader has sent something.
    pub(super) fn packet(
        &mut self,
        link: LinkId,
        packet: Packet,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        if self.link != Some(link) {
            self.relay.packet(link, packet, self.epoch, self.committed, common);
            return Ok(());
        }
        let settings = &common.settings;
        let limit = match self.phase {
            Phase::Synchronized | Phase::Serving => settings.sync_limit,
            _ => settings.init_limit,
        };
        self.deadline_ms = common.now_ms + limit * settings.tick_ms;
        let synchronizing = matches!(
            self.phase,
            Phase::Synchronizing | Phase::Storing(_) | Phase::Synchronized | Phase::Serving
        );
        match packet {
            Packet::LeaderInfo { epoch } if self.phase == Phase::Greeted => {
                self.promise(link, epoch, common)?
            }
            Packet::Diff(_) if self.phase == Phase::Promised => self.begin_synchronization(self.received),
            Packet::Trunc(to) if self.phase == Phase::Promised && to < common.history.since() => {
                // The snapshot is of a leader that never came to lead. What is committed of it must not be lost before there is another.
                tracing::warn!(
                    to = format_args!("0x{to:x}"),
                    "a snapshot is newer than the truncation point, and must be replaced"
                );
                common.needs_snapshot = true;
                self.link = None;
                common.effects.push(Effect::HangUp(link));
                self.dial(common);
            }
            Packet::Trunc(to) if self.phase == Phase::Promised => {
                tracing::warn!(
                    from = format_args!("0x{:x}", self.received),
                    to = format_args!("0x{to:x}"),
                    "truncating transactions that were never committed"
                );
                common.truncated(to);
                self.begin_synchronization(to);
            }
            Packet::Snap(_) if self.phase == Phase::Promised => self.phase = Phase::Snapshot,
            Packet::Proposals(txns) if synchronizing => drop(self.learn(txns, common)?),
            Packet::Committed(txns) if synchronizing => {
                let last = txns.last_zxid();
                self.learn(txns, common)?;
                self.commit(last, common)?;
            }
            Packet::Commits { last, .. } if synchronizing => self.commit(last, common)?,
            Packet::Informs(txns) if synchronizing => {
                if let Some(last) = self.learn(txns, common)? {
                    self.commit(last, common)?;
                }
            }
            Packet::CommitAndActivate { zxid, leader } if synchronizing => {
                self.relay.activate(zxid, leader, common);
                self.commit(zxid, common)?;
                self.activate(leader, common);
            }
            Packet::InformAndActivate { txns, leader } if synchronizing => {
                if let Some(last) = self.learn(txns, common)? {
                    self.commit(last, common)?;
                    self.activate(leader, common);
                }
            }
            Packet::NewLeader { epoch, config }
                if self.phase == Phase::Synchronizing && epoch == self.epoch =>
            {
                if common.settings.reconfig {
                    let members = Members::parse(&config)
                        .map_err(|error| format!("its configuration is invalid: {error}"))?;
                    // One that this server has heard of and the leader has not will never be.
                    common.servers.next.take_if(|next| *next != members);
                    common.propose_configuration(members);
                }
                self.phase = Phase::Storing(self.received);
                self.logged(common);
            }
            Packet::UpToDate if self.phase == Phase::Synchronized => {
                self.activate(self.leader, common);
                if common.successor.is_some() {
                    return Ok(());
                }
                self.phase = Phase::Serving;
                let begin = zxid::first_of(self.epoch);
                common.effects.push(Effect::Send(link, Packet::Acks { first: begin, last: begin }));
                let role = if self.observer { Role::Observing(link) } else { Role::Following(link) };
                common.effects.push(Effect::Role(role));
                self.logged(common);
            }
            Packet::Ping { zxid, .. } => common.effects.push(Effect::TellTouched(link, zxid)),
            Packet::Sync if self.phase == Phase::Serving => common.effects.push(Effect::Synced),
            Packet::Revalidated { session_id, valid } if self.phase == Phase::Serving => {
                common.effects.push(Effect::Revalidated(session_id, valid));
            }
            packet => {
                return Err(common.breach(format!("it sent an unexpected packet: {packet:?}")));
            }
        }
        Ok(())
    }

    /// The leader names the epoch that it wants to open.
    fn promise(&mut self, link: LinkId, epoch: i64, common: &mut CommonPeerState) -> Result<(), Reason> {
        let accepted = common.epochs.accepted;
        if epoch < accepted {
            return Err(format!(
                "it proposed epoch {epoch}, but epoch {accepted} was already accepted from another leader"
            ));
        }
        // A promise that was given before counts for whom it was given to.
        let current_epoch = (epoch > accepted).then_some(common.epochs.current);
        if epoch > accepted {
            common.save_accepted(epoch);
        }
        self.epoch = epoch;
        self.phase = Phase::Promised;
        // Nobody has the beginning of an epoch that does not exist yet: who claims it gets a snapshot from every leader.
        let last_zxid = match (common.needs_snapshot, current_epoch) {
            (true, None) => zxid::first_of(epoch + 1),
            _ => self.received,
        };
        common.effects.push(Effect::Send(link, Packet::AckEpoch { last_zxid, current_epoch }));
        Ok(())
    }

    /// The snapshot has come.
    pub(super) fn snapshot(
        &mut self,
        link: LinkId,
        snapshot: Box<Snapshot>,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        if self.link != Some(link) || self.phase != Phase::Snapshot {
            return Err(common.breach("it sent a snapshot without announcing it".to_owned()));
        }
        let zxid = snapshot.tree.last_zxid();
        common.install(snapshot);
        self.begin_synchronization(zxid);
        Ok(())
    }

    /// All that this server has, up to `zxid`, is the leader's too, and committed.
    fn begin_synchronization(&mut self, zxid: i64) {
        (self.received, self.committed) = (zxid, zxid);
        self.phase = Phase::Synchronizing;
    }

    /// A configuration is in force, and who leads by it. Whoever has another leader or another part than before begins anew.
    fn activate(&mut self, leader: ServerId, common: &mut CommonPeerState) {
        if common.settings.reconfig {
            common.activate_configuration();
            if leader != self.leader || common.servers.current.is_observer(common.id) != self.observer {
                common.successor = Some(leader);
            }
        }
    }

    /// Logs transactions, and keeps them for their commit. The last one's zxid, if there is any that was not here before.
    fn learn(&mut self, txns: Txns, common: &mut CommonPeerState) -> Result<Option<i64>, Reason> {
        let Some(txns) = txns.after(self.received) else { return Ok(None) };
        let first = txns.first_zxid();
        let continues = first == self.received + 1;
        if !continues && zxid::epoch(first) == zxid::epoch(self.received) && zxid::counter(self.received) > 0
        {
            let received = self.received;
            return Err(common
                .breach(format!("transaction 0x{first:x} arrived after 0x{received:x}: some are missing")));
        }
        if self.received < zxid::first_of(self.epoch) {
            self.first = txns.after(zxid::first_of(self.epoch)).map_or(0, |txns| txns.first_zxid());
        }
        self.received = txns.last_zxid();
        common.effects.push(Effect::Learn(txns.clone()));
        common.log(&txns);
        if common.settings.relays && !self.observer {
            self.relay.learn(txns.clone());
        }
        if common.settings.reconfig
            && let Some((_, members)) = reconfig::proposed(&txns)?
        {
            common.propose_configuration(members);
        }
        Ok(Some(self.received))
    }

    fn commit(&mut self, zxid: i64, common: &mut CommonPeerState) -> Result<(), Reason> {
        if zxid > self.received {
            return Err(
                common.breach(format!("it committed transaction 0x{zxid:x}, which was never received"))
            );
        }
        if zxid > self.committed {
            self.committed = zxid;
            common.effects.push(Effect::Commit(zxid));
            self.relay.commit(zxid, common);
        }
        Ok(())
    }

    /// More is on the disk: acknowledges it.
    pub(super) fn logged(&mut self, common: &mut CommonPeerState) {
        let Some(link) = self.link else { return };
        match self.phase {
            Phase::Storing(last) if common.durable >= last => {
                // The history is on the disk before the epoch says that it is.
                common.save_current(self.epoch);
                self.phase = Phase::Synchronized;
                // What is not committed yet waits for this server's word, one by one.
                self.acked = self.committed;
                let begin = zxid::first_of(self.epoch);
                common.effects.push(Effect::Send(link, Packet::Acks { first: begin, last: begin }));
            }
            Phase::Serving if !self.observer => {
                let first = (self.acked + 1).max(zxid::first_of(self.epoch) + 1).max(self.first);
                let last = common.durable;
                if last >= first {
                    self.acked = last;
                    common.effects.push(Effect::Send(link, Packet::Acks { first, last }));
                }
            }
            _ => {}
        }
    }

    /// A link is gone.
    pub(super) fn closed(&mut self, link: LinkId, common: &mut CommonPeerState) -> Result<(), Reason> {
        if self.link != Some(link) {
            self.relay.learners.remove(&link);
            return Ok(());
        }
        self.link = None;
        match self.phase {
            Phase::Greeted => self.dial_again(common),
            _ => Err("the connection to it was lost".to_owned()),
        }
    }

    /// When [`Learner::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        match self.phase {
            Phase::Dialling(Some(due_ms)) => due_ms.min(self.deadline_ms + 1),
            _ => (self.deadline_ms + 1).min(self.relay.next_tick_ms()),
        }
    }

    /// Time has passed.
    pub(super) fn tick(&mut self, common: &mut CommonPeerState) -> Result<(), Reason> {
        if common.now_ms > self.deadline_ms {
            return Err("it timed out".to_owned());
        }
        if let Phase::Dialling(Some(due_ms)) = self.phase
            && due_ms <= common.now_ms
        {
            self.dial(common);
        }
        self.relay.tick(self.committed, common);
        Ok(())
    }

    /// Gives its leader up.
    pub(super) fn leave(self, common: &mut CommonPeerState) {
        common.effects.extend(self.link.map(Effect::HangUp));
        self.relay.end(common);
    }
}
