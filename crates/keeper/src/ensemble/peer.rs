//! The state machine of an ensemble member, which looks for a leader and then leads, follows or observes.

mod common;
mod votes;

pub(super) use common::CommonPeerState;

use std::collections::{BTreeMap, BTreeSet};

use super::election::Election;
use super::history::History;
use super::leader::{Leader, Reason};
use super::learner::Learner;
use super::learners::Step;
use super::members::{Configuration, Members, ServerId};
use super::notification::{Notification, State};
use super::packet::Packet;
use super::{Effect, Epochs, Event, LinkId, Role, Settings, Stored};

/// Maximum number of learners that wait until this server knows whether it leads. It also bounds the number
/// of servers whose last notification is cached.
const MAX_WAITING: usize = 256;

/// The information that a learner sends about itself when it connects.
#[derive(Debug, Clone)]
pub struct LearnerInfo {
    /// Who it is.
    pub id: ServerId,
    /// Whether it has no vote.
    pub observer: bool,
    /// The newest epoch that it has promised to follow.
    pub(super) accepted_epoch: i64,
    pub(super) config_version: i64,
}

#[derive(Debug)]
enum PeerRole {
    /// It votes once all that it has logged is on the disk, and its time has come.
    Flushing,
    /// It votes.
    Looking,
    /// Its disk is full: it takes no part.
    Full,
    Leading(Box<Leader>),
    Learning(Learner),
}

/// An ensemble member as a pure state machine: leader election and Zab.
#[derive(Debug)]
pub struct Peer {
    common: CommonPeerState,
    part: PeerRole,
    election: Election,
    /// Servers to which there is a connection for elections.
    reachable: BTreeSet<ServerId>,
    /// Learners that came before this server knows whether it leads.
    waiting: Vec<(LinkId, LearnerInfo)>,
    /// Links to the port for observers over which nothing has come yet.
    for_relay: BTreeSet<LinkId>,
    /// The last words of each server that were answered, the answer, and when.
    answered: BTreeMap<ServerId, (Notification, Notification, i64)>,
    looking_since_ms: i64,
    /// It does not look for a leader before.
    rests_until_ms: i64,
    /// When it looks whether the oracle says something else, while it has no leader.
    oracle_due_ms: i64,
    /// Whom it follows once all that it has logged is on the disk, without an election.
    follows_next: Option<ServerId>,
}

impl Peer {
    /// A server that has not started.
    pub fn new(id: ServerId, members: Members, settings: Settings, stored: Stored) -> Self {
        let history = History::new(stored.since, stored.ranges);
        Peer {
            common: CommonPeerState {
                id,
                servers: Configuration {
                    oracle: settings.oracle.then_some(false),
                    ..Configuration::new(members, None)
                },
                settings,
                epochs: stored.epochs,
                durable: history.last_zxid(),
                needs_snapshot: false,
                history,
                unstored: None,
                relays_tried: 0,
                successor: None,
                now_ms: 0,
                effects: Vec::new(),
                #[cfg(test)]
                breaches: Vec::new(),
            },
            part: PeerRole::Flushing,
            election: Election::new(id),
            reachable: BTreeSet::new(),
            waiting: Vec::new(),
            for_relay: BTreeSet::new(),
            rests_until_ms: 0,
            oracle_due_ms: i64::MAX,
            answered: BTreeMap::new(),
            looking_since_ms: 0,
            follows_next: None,
        }
    }

    /// The members that were proposed when the server stopped ([`Effect::Members`]).
    pub fn with_proposed_members(mut self, members: Members) -> Self {
        self.common.servers.next = Some(members).filter(|next| next.version > self.members().version);
        self
    }

    /// Who it is.
    pub fn id(&self) -> ServerId {
        self.common.id
    }

    /// The members.
    pub fn members(&self) -> &Members {
        &self.common.servers.current
    }

    /// The members that are proposed. Until they are in force, no others can be.
    pub fn proposed_members(&self) -> Option<&Members> {
        self.common.servers.next.as_ref()
    }

    /// Whether this server leads, and enough of these members follow it already to make them its ensemble: a reconfiguration to others
    /// would never be committed, and must be refused. An observer does not count, a server that is no member yet does.
    pub fn has_quorum_of(&self, members: &Members) -> bool {
        matches!(&self.part, PeerRole::Leading(leader) if members.is_quorum(|id| leader.has(id, &self.common)))
    }

    /// What it has promised.
    pub fn epochs(&self) -> Epochs {
        self.common.epochs
    }

    /// What others have said that the protocol does not allow.
    #[cfg(test)]
    pub(super) fn breaches(&self) -> &[Reason] {
        &self.common.breaches
    }

    /// What it does, as other servers are told.
    pub fn state(&self) -> State {
        match &self.part {
            PeerRole::Leading(_) => State::Leading,
            PeerRole::Learning(_) if self.common.servers.current.is_observer(self.common.id) => {
                State::Observing
            }
            PeerRole::Learning(_) => State::Following,
            PeerRole::Flushing | PeerRole::Looking | PeerRole::Full => State::Looking,
        }
    }

    /// Who leads, if this server serves clients.
    pub fn leader(&self) -> Option<ServerId> {
        match &self.part {
            PeerRole::Leading(leader) if leader.is_established() => Some(self.common.id),
            PeerRole::Learning(learner) if learner.is_serving() => Some(learner.leader()),
            _ => None,
        }
    }

    /// From whom it learns, if it serves clients and does not lead: observers may learn from followers.
    pub fn source(&self) -> Option<ServerId> {
        if let PeerRole::Learning(learner) = &self.part
            && learner.is_serving()
        {
            Some(learner.source())
        } else {
            None
        }
    }

    /// Those who learn from it, over which links, and whether they have its history.
    pub fn learners(&self) -> impl Iterator<Item = (LinkId, &LearnerInfo, bool)> {
        let learners = match &self.part {
            PeerRole::Leading(leader) => Some(leader.learners()),
            PeerRole::Learning(learner) => Some(&learner.relay().learners),
            _ => None,
        };
        let learners = learners.into_iter().flatten();
        learners.map(|(link, learner)| (*link, &learner.info, learner.step >= Step::Synchronized))
    }

    /// Whether the word of an oracle counts now (`oraclePath`): of two voters, this one has nobody with whom it could decide. Then
    /// [`Peer::hear_oracle`] must come before each event.
    pub fn asks_oracle(&self) -> bool {
        let servers = &self.common.servers;
        let counts =
            servers.current.heeds_oracle() || servers.next.as_ref().is_some_and(Members::heeds_oracle);
        let is_alone = match &self.part {
            PeerRole::Looking => true,
            PeerRole::Leading(leader) => !leader.has_voter(&self.common),
            PeerRole::Learning(_) | PeerRole::Flushing | PeerRole::Full => false,
        };
        servers.oracle.is_some() && counts && is_alone
    }

    /// Whether this server may go on without the other one; not, if it need not know.
    pub fn hear_oracle(&mut self, permits: bool) {
        if permits && self.common.servers.oracle == Some(false) {
            tracing::warn!("the oracle allows this server to continue without the other one");
        }
        self.common.servers.oracle = self.common.servers.oracle.map(|_| permits);
    }

    /// How many `sync` requests of learners wait for what was proposed before them.
    pub fn pending_syncs(&self) -> usize {
        if let PeerRole::Leading(leader) = &self.part { leader.pending_syncs() } else { 0 }
    }

    /// When [`Event::Tick`] is due.
    pub fn next_tick_ms(&self) -> i64 {
        match &self.part {
            PeerRole::Looking => self.election.next_tick_ms().min(self.oracle_due_ms),
            PeerRole::Leading(leader) => leader.next_tick_ms(),
            PeerRole::Learning(learner) => learner.next_tick_ms(),
            // Otherwise it goes on when the disk is done.
            PeerRole::Flushing if self.common.durable >= self.common.history.last_zxid() => {
                self.rests_until_ms
            }
            PeerRole::Flushing | PeerRole::Full => i64::MAX,
        }
    }

    /// Something happens, at this time of a monotonic clock. See the module's page.
    pub fn step(&mut self, event: Event, now_ms: i64, effects: &mut Vec<Effect>) {
        self.common.now_ms = now_ms;
        std::mem::swap(&mut self.common.effects, effects);
        if let Err(reason) = self.take(event) {
            match &self.part {
                PeerRole::Learning(learner) => {
                    tracing::warn!(leader = learner.leader(), reason, "disconnecting from the leader");
                }
                _ => tracing::warn!(reason, "stepping down as leader"),
            }
            self.look();
        }
        if let Some(leader) = self.common.successor.take() {
            self.follow(leader);
        } else if self.has_lost_its_vote() {
            tracing::info!("stepping down as leader: this server is no longer a voter");
            self.look();
        }
        std::mem::swap(&mut self.common.effects, effects);
    }

    fn has_lost_its_vote(&self) -> bool {
        let leads = matches!(&self.part, PeerRole::Leading(leader) if leader.is_established());
        leads && self.common.settings.reconfig && !self.common.servers.current.is_voter(self.common.id)
    }

    fn take(&mut self, event: Event) -> Result<(), Reason> {
        match event {
            Event::Start => self.look(),
            Event::Tick => return self.tick(),
            Event::Notification(told) => self.notified(&told),
            Event::Reachable(id, true) => {
                self.reachable.insert(id);
                self.answered.remove(&id);
                if !matches!(self.part, PeerRole::Flushing | PeerRole::Full) {
                    self.notify(id);
                }
            }
            Event::Reachable(id, false) => {
                self.reachable.remove(&id);
                if let PeerRole::Looking = self.part {
                    let is_reachable = |id| self.reachable.contains(&id);
                    let outcome =
                        self.election.reconsider(&self.common.servers, &is_reachable, self.common.now_ms);
                    self.elect(outcome);
                }
            }
            Event::Dialled(id, link) => match (&mut self.part, link) {
                (PeerRole::Learning(learner), link) if learner.is_dialling(id) => {
                    return learner.dialled(link, &mut self.common);
                }
                // It has given up meanwhile, or wants another leader.
                (_, Some(link)) => self.common.effects.push(Effect::HangUp(link)),
                (_, None) => {}
            },
            Event::ForRelay(link) if self.for_relay.len() < MAX_WAITING => {
                self.for_relay.insert(link);
            }
            Event::ForRelay(link) => self.common.effects.push(Effect::HangUp(link)),
            Event::Packet(link, packet) => return self.packet(link, packet),
            Event::Snapshot(link, snapshot) => {
                if let PeerRole::Learning(learner) = &mut self.part {
                    return learner.snapshot(link, snapshot, &mut self.common);
                }
            }
            Event::Closed(link) => {
                self.waiting.retain(|(of, _)| *of != link);
                self.for_relay.remove(&link);
                match &mut self.part {
                    PeerRole::Leading(leader) => leader.closed(link),
                    PeerRole::Learning(learner) => return learner.closed(link, &mut self.common),
                    _ => {}
                }
            }
            Event::Proposed(txns) => {
                if let PeerRole::Leading(leader) = &mut self.part {
                    return leader.propose(txns, &mut self.common);
                }
            }
            Event::Logged(zxid) => {
                self.common.durable = zxid.min(self.common.history.last_zxid());
                match &mut self.part {
                    PeerRole::Leading(leader) => leader.commit(&mut self.common),
                    PeerRole::Learning(learner) => learner.logged(&mut self.common),
                    PeerRole::Flushing => self.vote(),
                    PeerRole::Looking | PeerRole::Full => {}
                }
            }
            Event::LogFailed(zxid) => {
                // The others have what this server could not log: it is of no use to them until there is room.
                self.leave();
                self.part = PeerRole::Full;
                self.common.effects.push(Effect::Role(Role::Looking));
                // A cut that found no room is made up for.
                let last = zxid.min(self.common.history.last_zxid());
                self.common.durable = last;
                self.common.truncated(last);
            }
            Event::Room => {
                if let PeerRole::Full = self.part {
                    // The promises may be what had found no room.
                    self.common.effects.push(Effect::Save(self.common.epochs));
                    self.look();
                }
            }
            Event::Forgotten(zxid) => self.common.history.forget(zxid),
        }
        Ok(())
    }

    /// Ends what it does as leader or learner.
    fn leave(&mut self) {
        match std::mem::replace(&mut self.part, PeerRole::Flushing) {
            PeerRole::Leading(leader) => leader.resign(&mut self.common),
            PeerRole::Learning(learner) => learner.leave(&mut self.common),
            _ => {}
        }
    }

    /// Looks for a leader. What is logged is applied first, whether it was committed or not: it is this server's history.
    fn look(&mut self) {
        (self.follows_next, self.common.successor) = (None, None);
        if self.state() == State::Observing && self.leader().is_some() {
            // Hundreds of observers may have lost the same one. Their numbers spread them.
            let place = self.common.id.wrapping_mul(61).rem_euclid(100);
            self.rests_until_ms = self.common.now_ms + self.common.settings.observer_delay_ms * place / 100;
        }
        self.pause();
    }

    /// Follows a leader that was named without an election; or is it.
    fn follow(&mut self, leader: ServerId) {
        tracing::info!(leader, "the leader or this server's role has changed");
        self.follows_next = Some(leader);
        self.pause();
    }

    fn pause(&mut self) {
        self.leave();
        self.looking_since_ms = self.common.now_ms;
        let last = self.common.history.last_zxid();
        self.common.effects.extend([Effect::Role(Role::Looking), Effect::Commit(last)]);
        self.vote();
    }

    /// Begins to lead, or to learn.
    fn begin(&mut self, leader: ServerId) {
        let waiting = std::mem::take(&mut self.waiting);
        if leader != self.common.id {
            self.common.effects.extend(waiting.into_iter().map(|(link, _)| Effect::HangUp(link)));
            self.part = PeerRole::Learning(Learner::new(leader, &mut self.common));
            return;
        }
        self.part = PeerRole::Leading(Box::new(Leader::new(&mut self.common)));
        for (link, info) in waiting {
            if let PeerRole::Leading(leader) = &mut self.part
                && let Err(reason) = leader.greeted(link, info, &mut self.common)
            {
                tracing::warn!(reason, "stepping down as leader");
                return self.look();
            }
        }
    }

    fn packet(&mut self, link: LinkId, packet: Packet) -> Result<(), Reason> {
        if let Packet::LearnerInfo { id, observer, accepted_epoch, config_version } = packet {
            let info = LearnerInfo { id, observer, accepted_epoch, config_version };
            let for_relay = self.for_relay.remove(&link);
            let taken = match &mut self.part {
                // Observers come to the port for them to spare the leader, if it has a follower who can take them.
                PeerRole::Leading(leader) if !for_relay || observer && !leader.has_voter(&self.common) => {
                    return leader.greeted(link, info, &mut self.common);
                }
                PeerRole::Learning(learner) if for_relay => learner.greeted(link, info, &mut self.common),
                PeerRole::Flushing | PeerRole::Looking if !for_relay && self.waiting.len() < MAX_WAITING => {
                    self.waiting.push((link, info));
                    true
                }
                _ => false,
            };
            if !taken {
                self.common.effects.push(Effect::HangUp(link));
            }
            return Ok(());
        }
        match &mut self.part {
            PeerRole::Leading(leader) => leader.packet(link, packet, &mut self.common),
            PeerRole::Learning(learner) => learner.packet(link, packet, &mut self.common),
            _ => Ok(()),
        }
    }

    fn tick(&mut self) -> Result<(), Reason> {
        match &mut self.part {
            PeerRole::Looking => {
                let now_ms = self.common.now_ms;
                if self.common.servers.oracle.is_some() {
                    self.oracle_due_ms = now_ms + (self.common.settings.tick_ms / 2).max(1);
                    let is_reachable = |id| self.reachable.contains(&id);
                    let outcome = self.election.reconsider(&self.common.servers, &is_reachable, now_ms);
                    self.elect(outcome);
                    if !matches!(self.part, PeerRole::Looking) {
                        return Ok(());
                    }
                }
                let outcome = self.election.tick(&self.common.servers, now_ms);
                self.elect(outcome);
                Ok(())
            }
            PeerRole::Leading(leader) => leader.tick(&mut self.common),
            PeerRole::Learning(learner) => learner.tick(&mut self.common),
            PeerRole::Flushing => {
                self.vote();
                Ok(())
            }
            PeerRole::Full => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::notification::Vote;
    use super::*;

    #[test]
    fn who_waits_for_a_quorum_makes_way_for_a_better_candidate() {
        let lines = [("server.1", "a:1:2"), ("server.2", "b:1:2"), ("server.3", "c:1:2")];
        let members = Members::from_pairs(lines).unwrap();
        let mut peer = Peer::new(2, members, Settings::default(), Stored::default());
        let mut step = |event| {
            peer.step(event, 0, &mut Vec::new());
            (peer.state(), peer.election.vote().leader)
        };
        let votes = |from, leader| {
            let vote = Vote { leader, zxid: 0, epoch: 0 };
            Event::Notification(Notification { from, state: State::Looking, vote, round: 1, config: None })
        };
        step(Event::Start);
        step(Event::Reachable(1, true));
        assert_eq!(step(votes(1, 2)), (State::Leading, 2));
        assert_eq!(step(votes(1, 1)), (State::Leading, 2), "a worse one changes nothing");
        assert_eq!(step(votes(3, 3)).0, State::Looking);
    }

    #[test]
    fn one_of_two_goes_on_alone_if_an_oracle_says_so() {
        let members = Members::from_pairs([("server.1", "a:1:2"), ("server.2", "b:1:2")]).unwrap();
        let settings = Settings { oracle: true, ..Settings::default() };
        let mut peer = Peer::new(1, members.clone(), settings.clone(), Stored::default());
        let step = |peer: &mut Peer, permits: bool, event, now_ms| {
            let permits = peer.asks_oracle() && permits;
            peer.hear_oracle(permits);
            let mut effects = Vec::new();
            peer.step(event, now_ms, &mut effects);
            effects
        };
        step(&mut peer, false, Event::Start, 0);
        step(&mut peer, false, Event::Tick, 3000);
        assert_eq!(peer.state(), State::Looking);
        assert!(peer.next_tick_ms() <= 4000, "it looks again soon");
        for (permits, now_ms, state) in [
            (true, 4000, State::Looking),
            (false, 4100, State::Looking),
            (true, 4150, State::Looking),
            (true, 4300, State::Looking),
            (true, 4350, State::Leading),
        ] {
            step(&mut peer, permits, Event::Tick, now_ms);
            assert_eq!(peer.state(), state, "{now_ms}");
        }
        // The other one would open odd epochs.
        assert_eq!((peer.leader(), peer.epochs().current), (Some(1), 2));
        let mut batch = crate::txns::Proposals::default();
        batch.push((2 << 32) + 1, &[0; 40]);
        let txns = crate::txns::Txns::new(batch).unwrap();
        step(&mut peer, true, Event::Proposed(txns), 4400);
        let effects = step(&mut peer, true, Event::Logged((2 << 32) + 1), 4410);
        assert!(matches!(effects[..], [Effect::Commit(0x2_0000_0001)]), "{effects:?}");

        // Who comes back follows, though one vote is no majority.
        let mut other = Peer::new(2, members, settings, Stored::default());
        step(&mut other, false, Event::Start, 0);
        let told = Event::Notification(peer.notification());
        let effects = step(&mut other, false, told, 10);
        assert!(matches!(effects[..], [Effect::Dial(1)]), "{effects:?}");

        step(&mut peer, false, Event::Tick, 9000);
        assert_eq!(peer.state(), State::Looking, "the oracle has taken its word back");
    }
}
