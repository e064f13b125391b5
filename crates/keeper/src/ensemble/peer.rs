//! The state machine of an ensemble member, which looks for a leader and then leads, follows or observes.

mod unreachable;
mod votes;

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_diagnostics::{OptIn, warn};
use streamkeeper_keeper_database::storage::epochs::Epochs;

use self::unreachable::LeaderDials;
use super::committed_log::CommittedLog;
use super::common::{CommonPeerState, Reason};
use super::election::Election;
use super::leader::Leader;
use super::learner::Learner;
use super::learners::{LearnerInfo, Step};
use super::members::{Configuration, Members, ServerId};
use super::notification::{Notification, State};
use super::packet::Packet;
use super::{Effect, Event, LinkId, Role, Settings, Stored};

/// Maximum number of learner connections that are queued while this server's election is undecided. The same
/// limit applies to the number of servers whose last notification is cached.
const MAX_WAITING_PEERS: usize = 256;

/// How long connected learners wait for this server's election to end, in ms. A waiting learner no longer
/// votes, so the election may stall. Without this timeout, the learners would wait for `initLimit`.
const WAITING_TIMEOUT_MS: i64 = 500;

#[derive(Debug)]
enum PeerRole {
    /// Waiting to start an election, until the log is durable and any observer delay has passed.
    Flushing,
    /// Taking part in an election.
    Looking,
    /// The server has left the ensemble until its disk has free space.
    DiskFull,
    Leading(Box<Leader>),
    Learning(Learner),
}

/// An ensemble member as a pure state machine: leader election and Zab.
#[derive(Debug)]
pub struct Peer {
    common: CommonPeerState,
    role: PeerRole,
    election: Election,
    /// The servers to which an election connection is open.
    reachable: BTreeSet<ServerId>,
    /// Learners that connected before this server knew whether it leads.
    waiting_learners: Vec<(LinkId, LearnerInfo)>,
    /// When the first waiting learner connected.
    waiting_since_ms: i64,
    /// Links to the observer port that have not sent a packet yet.
    pending_relay_links: BTreeSet<LinkId>,
    /// For each server, the last notification that was replied to, the reply, and its time.
    last_replies: BTreeMap<ServerId, (Notification, Notification, i64)>,
    looking_since_ms: i64,
    /// The earliest time for the next election. Observers use it to stagger their reconnects.
    election_not_before_ms: i64,
    /// When to consult the oracle again while there is no leader.
    oracle_due_ms: i64,
    /// The leader to follow without an election, once the log is durable.
    designated_leader: Option<ServerId>,
    leader_dials: LeaderDials,
}

impl Peer {
    /// Creates a peer, which is idle until [`Event::Start`].
    pub fn new(id: ServerId, members: Members, settings: Settings, stored: Stored) -> Self {
        let history = CommittedLog::new(stored.since, stored.ranges);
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
                is_installing: false,
                history,
                unpersisted_epoch: None,
                relays_tried: 0,
                successor: None,
                now_ms: 0,
                effects: Vec::new(),
                #[cfg(test)]
                violations: Vec::new(),
            },
            role: PeerRole::Flushing,
            election: Election::new(id),
            reachable: BTreeSet::new(),
            waiting_learners: Vec::new(),
            waiting_since_ms: 0,
            pending_relay_links: BTreeSet::new(),
            election_not_before_ms: 0,
            oracle_due_ms: i64::MAX,
            last_replies: BTreeMap::new(),
            looking_since_ms: 0,
            designated_leader: None,
            leader_dials: LeaderDials::default(),
        }
    }

    /// Restores the membership that was proposed when the server stopped ([`Effect::Members`]).
    pub(crate) fn with_proposed_members(mut self, members: Members) -> Self {
        self.common.servers.next = Some(members).filter(|next| next.version > self.members().version);
        self
    }

    /// This server's id.
    pub fn id(&self) -> ServerId {
        self.common.id
    }

    /// The active membership.
    pub fn members(&self) -> &Members {
        &self.common.servers.current
    }

    /// The proposed membership. Only one reconfiguration can be in progress at a time.
    pub(crate) fn proposed_members(&self) -> Option<&Members> {
        self.common.servers.next.as_ref()
    }

    /// Whether this server leads, and a quorum of `members` is synchronized with it. Otherwise a
    /// reconfiguration to `members` could never commit, and must be rejected. Followers that are not yet
    /// members count; observers do not.
    #[cfg(test)]
    pub(crate) fn has_quorum_of(&self, members: &Members) -> bool {
        matches!(&self.role, PeerRole::Leading(leader) if members.is_quorum(|id| leader.is_synchronized(id, &self.common)))
    }

    /// The accepted and current epochs.
    pub fn epochs(&self) -> Epochs {
        self.common.epochs
    }

    /// The protocol violations of other servers.
    #[cfg(test)]
    pub(super) fn violations(&self) -> &[Reason] {
        &self.common.violations
    }

    /// The state that this server reports in its notifications.
    pub fn state(&self) -> State {
        match &self.role {
            PeerRole::Leading(_) => State::Leading,
            PeerRole::Learning(_) if self.common.servers.current.is_observer(self.common.id) => {
                State::Observing
            }
            PeerRole::Learning(_) => State::Following,
            PeerRole::Flushing | PeerRole::Looking | PeerRole::DiskFull => State::Looking,
        }
    }

    /// The leader, if this server serves clients.
    pub fn leader(&self) -> Option<ServerId> {
        match &self.role {
            PeerRole::Leading(leader) if leader.is_established() => Some(self.common.id),
            PeerRole::Learning(learner) if learner.is_serving() => Some(learner.leader()),
            _ => None,
        }
    }

    /// The server from which a serving learner replicates. For an observer, this can be a follower.
    pub fn source(&self) -> Option<ServerId> {
        if let PeerRole::Learning(learner) = &self.role
            && learner.is_serving()
        {
            Some(learner.source())
        } else {
            None
        }
    }

    /// The connected learners, each with its link and whether it is synchronized.
    pub(crate) fn learners(&self) -> impl Iterator<Item = (LinkId, &LearnerInfo, bool)> {
        let learners = match &self.role {
            PeerRole::Leading(leader) => Some(leader.learners()),
            PeerRole::Learning(learner) => Some(&learner.relay().learners),
            _ => None,
        };
        let learners = learners.into_iter().flatten();
        learners.map(|(link, learner)| (*link, &learner.info, learner.step >= Step::Synchronized))
    }

    /// Whether the oracle (`oraclePath`) must be consulted. This is the case if the ensemble has two voters,
    /// and this server is looking for a leader or leads without the other voter. If so, call
    /// [`Peer::hear_oracle`] before each event.
    pub(crate) fn asks_oracle(&self) -> bool {
        let servers = &self.common.servers;
        let oracle_applies =
            servers.current.supports_oracle() || servers.next.as_ref().is_some_and(Members::supports_oracle);
        let is_alone = match &self.role {
            PeerRole::Looking => true,
            PeerRole::Leading(leader) => !leader.has_synchronized_voter(&self.common),
            PeerRole::Learning(_) | PeerRole::Flushing | PeerRole::DiskFull => false,
        };
        servers.oracle.is_some() && oracle_applies && is_alone
    }

    /// Sets whether the oracle allows this server to continue alone. Pass `false` if it was not consulted.
    pub(crate) fn hear_oracle(&mut self, permits: bool) {
        if permits && self.common.servers.oracle == Some(false) {
            warn!(Chosen(OptIn::Oracle), "the oracle allows this server to continue without the other one");
        }
        self.common.servers.oracle = self.common.servers.oracle.map(|_| permits);
    }

    /// The number of `sync` requests from learners that wait for earlier proposals to commit.
    pub(crate) fn pending_syncs(&self) -> usize {
        if let PeerRole::Leading(leader) = &self.role { leader.pending_syncs() } else { 0 }
    }

    /// When [`Event::Tick`] is due.
    pub(crate) fn next_tick_ms(&self) -> i64 {
        match &self.role {
            PeerRole::Looking => {
                self.election.next_tick_ms().min(self.oracle_due_ms).min(self.waiting_deadline_ms())
            }
            PeerRole::Leading(leader) => leader.next_tick_ms(),
            PeerRole::Learning(learner) => learner.next_tick_ms().min(self.leader_dials.deadline_ms()),
            // If the log is not durable yet, `Event::Logged` starts the election instead.
            PeerRole::Flushing if self.common.durable >= self.common.history.last_zxid() => {
                self.election_not_before_ms
            }
            PeerRole::Flushing | PeerRole::DiskFull => i64::MAX,
        }
    }

    /// Handles an event at the monotonic time `now_ms`, and appends the resulting actions to `effects`. The
    /// driver must execute them in order, before the next event.
    pub fn step(&mut self, event: Event, now_ms: i64, effects: &mut Vec<Effect>) {
        self.common.now_ms = now_ms;
        std::mem::swap(&mut self.common.effects, effects);

        if let Err(reason) = self.handle_event(event) {
            match &self.role {
                PeerRole::Learning(learner) => {
                    warn!(Retry, leader = learner.leader(), reason, "disconnecting from the leader");
                }
                _ => warn!(Retry, reason, "stepping down as leader"),
            }
            self.look_for_leader();
        }

        if let Some(leader) = self.common.successor.take() {
            self.follow(leader);
        } else if self.leads_but_is_no_longer_voter() {
            tracing::info!("stepping down as leader: this server is no longer a voter");
            self.look_for_leader();
        }

        self.assert_invariants();
        std::mem::swap(&mut self.common.effects, effects);
    }

    /// Checks, in debug builds, what must hold between any two events.
    fn assert_invariants(&self) {
        let common = &self.common;
        match &self.role {
            PeerRole::Looking => debug_assert!(
                common.durable >= common.history.last_zxid(),
                "a vote is based on transactions that are not durable"
            ),
            PeerRole::Leading(leader) => debug_assert!(
                leader.epoch().is_none_or(|epoch| epoch == common.epochs.accepted),
                "the leader has accepted another epoch than its own"
            ),
            PeerRole::Learning(learner) => debug_assert!(
                learner.epoch().is_none_or(|epoch| epoch == common.epochs.accepted),
                "the learner has accepted another epoch than its leader's"
            ),
            PeerRole::Flushing | PeerRole::DiskFull => {}
        }
    }

    fn leads_but_is_no_longer_voter(&self) -> bool {
        let leads = matches!(&self.role, PeerRole::Leading(leader) if leader.is_established());
        leads && self.common.settings.reconfig && !self.common.servers.current.is_voter(self.common.id)
    }

    fn handle_event(&mut self, event: Event) -> Result<(), Reason> {
        let was_installing = std::mem::take(&mut self.common.is_installing);
        match event {
            Event::Start => self.look_for_leader(),
            Event::Tick => return self.tick(),
            Event::Notification(notification)
                if self.leader_dials.ignores(notification.vote.leader, self.common.now_ms) => {}
            Event::Notification(notification) => self.on_notification(&notification),
            Event::Reachable(id, true) => {
                self.reachable.insert(id);
                self.leader_dials.on_reachable(id);
                self.last_replies.remove(&id);
                if !matches!(self.role, PeerRole::Flushing | PeerRole::DiskFull) {
                    self.notify(id);
                }
            }
            Event::Reachable(id, false) => {
                self.reachable.remove(&id);
                if let PeerRole::Looking = self.role {
                    let is_reachable = |id| self.reachable.contains(&id);
                    let outcome = self.election.reevaluate_votes(
                        &self.common.servers,
                        &is_reachable,
                        self.common.now_ms,
                    );
                    self.apply_election_outcome(outcome);
                }
            }
            Event::Dialled(id, link) => match (&mut self.role, link) {
                (PeerRole::Learning(learner), link) if learner.is_dialling(id) => {
                    if link.is_some() {
                        self.leader_dials.on_connected();
                    }
                    return learner.on_dial_result(link, &mut self.common);
                }
                // Close the new connection: this server has stopped dialling, or has another leader.
                (_, Some(link)) => self.common.effects.push(Effect::HangUp(link)),
                (_, None) => {}
            },
            Event::ForRelay(link) if self.pending_relay_links.len() < MAX_WAITING_PEERS => {
                self.pending_relay_links.insert(link);
            }
            Event::ForRelay(link) => self.common.effects.push(Effect::HangUp(link)),
            Event::Packet(link, packet) => return self.on_packet(link, packet),
            Event::Snapshot(link, snapshot) => {
                if let PeerRole::Learning(learner) = &mut self.role {
                    return learner.install_snapshot(link, snapshot, &mut self.common);
                }
            }
            Event::Closed(link) => {
                self.waiting_learners.retain(|(waiting_link, _)| *waiting_link != link);
                self.pending_relay_links.remove(&link);
                match &mut self.role {
                    PeerRole::Leading(leader) => leader.on_link_closed(link),
                    PeerRole::Learning(learner) => return learner.on_link_closed(link, &mut self.common),
                    _ => {}
                }
            }
            Event::Proposed(txns) => {
                if let PeerRole::Leading(leader) = &mut self.role {
                    return leader.propose(txns, &mut self.common);
                }
            }
            Event::Logged(zxid) => {
                self.common.durable = zxid.min(self.common.history.last_zxid());
                match &mut self.role {
                    PeerRole::Leading(leader) => leader.commit(&mut self.common),
                    PeerRole::Learning(learner) => learner.on_logged(&mut self.common),
                    PeerRole::Flushing => self.start_election(),
                    PeerRole::Looking | PeerRole::DiskFull => {}
                }
            }
            Event::LogFailed(zxid) => {
                // Leave the ensemble until there is space: a server that cannot log cannot acknowledge.
                // The other servers have the transactions that it could not log.
                self.leave_role();
                self.disconnect_waiting_learners();
                self.role = PeerRole::DiskFull;
                self.common.effects.push(Effect::Role(Role::Looking));
                if was_installing {
                    // The disk still holds the old history, which may not contain the snapshot's zxid.
                    self.common.history = CommittedLog::new(zxid, Vec::new());
                }

                // Cut the history back to what was logged. This also repeats a truncation that failed for
                // lack of space.
                let last = zxid.min(self.common.history.last_zxid());
                self.common.durable = last;
                self.common.truncated(last);
            }
            Event::Room => {
                if let PeerRole::DiskFull = self.role {
                    // Save the epochs again, as that may be the write that failed.
                    self.common.effects.push(Effect::Save(self.common.epochs));
                    self.look_for_leader();
                }
            }
            Event::Forgotten(zxid) => self.common.history.purge_up_to(zxid),
        }
        Ok(())
    }

    /// Leaves the leader or learner role.
    fn leave_role(&mut self) {
        self.leader_dials.give_up(self.common.now_ms);
        match std::mem::replace(&mut self.role, PeerRole::Flushing) {
            PeerRole::Leading(leader) => leader.resign(&mut self.common),
            PeerRole::Learning(learner) => learner.leave_role(&mut self.common),
            _ => {}
        }
    }

    /// Looks for a leader. All logged transactions, committed or not, are applied first: they are the history
    /// with which this server votes.
    fn look_for_leader(&mut self) {
        self.designated_leader = None;
        self.common.successor = None;
        if self.state() == State::Observing && self.leader().is_some() {
            // Hundreds of observers may have lost the same leader, so stagger them by server id.
            let delay_percent = self.common.id.wrapping_mul(61).rem_euclid(100);
            self.election_not_before_ms =
                self.common.now_ms + self.common.settings.observer_delay_ms * delay_percent / 100;
        }
        self.enter_looking();
    }

    /// Switches to a designated leader, which may be this server, without an election.
    fn follow(&mut self, leader: ServerId) {
        tracing::info!(leader, "the leader or this server's role has changed");
        self.designated_leader = Some(leader);
        self.enter_looking();
    }

    fn enter_looking(&mut self) {
        self.leave_role();
        self.looking_since_ms = self.common.now_ms;
        let last = self.common.history.last_zxid();
        self.common.effects.extend([Effect::Role(Role::Looking), Effect::Commit(last)]);
        self.start_election();
    }

    fn waiting_deadline_ms(&self) -> i64 {
        if self.waiting_learners.is_empty() { i64::MAX } else { self.waiting_since_ms + WAITING_TIMEOUT_MS }
    }

    fn disconnect_waiting_learners(&mut self) {
        self.common.effects.extend(self.waiting_learners.drain(..).map(|(link, _)| Effect::HangUp(link)));
    }

    fn lead_or_follow(&mut self, leader: ServerId, elected_zxid: i64) {
        if leader != self.common.id {
            self.disconnect_waiting_learners();
            self.role = PeerRole::Learning(Learner::new(leader, elected_zxid, &mut self.common));
            if self.state() == State::Following {
                self.leader_dials.start(leader, self.common.now_ms);
            }
            return;
        }

        self.role = PeerRole::Leading(Box::new(Leader::new(&mut self.common)));
        while !self.waiting_learners.is_empty() {
            let (link, info) = self.waiting_learners.remove(0);
            if let PeerRole::Leading(leader) = &mut self.role
                && let Err(reason) = leader.on_learner_info(link, info, &mut self.common)
            {
                warn!(Retry, reason, "stepping down as leader");
                self.disconnect_waiting_learners();
                return self.look_for_leader();
            }
        }
    }

    fn on_packet(&mut self, link: LinkId, packet: Packet) -> Result<(), Reason> {
        if let Packet::LearnerInfo { id, observer, accepted_epoch, config_version } = packet {
            let info = LearnerInfo { id, observer, accepted_epoch, config_version };
            let for_relay = self.pending_relay_links.remove(&link);
            let accepted = match &mut self.role {
                // The observer port exists to offload the leader. The leader therefore accepts observers on
                // that port only if it has no follower to serve them.
                PeerRole::Leading(leader)
                    if !for_relay || observer && !leader.has_synchronized_voter(&self.common) =>
                {
                    return leader.on_learner_info(link, info, &mut self.common);
                }
                PeerRole::Learning(learner) if for_relay => {
                    learner.on_learner_info(link, info, &mut self.common)
                }
                PeerRole::Flushing | PeerRole::Looking
                    if !for_relay && self.waiting_learners.len() < MAX_WAITING_PEERS =>
                {
                    if self.waiting_learners.is_empty() {
                        self.waiting_since_ms = self.common.now_ms;
                    }
                    self.waiting_learners.push((link, info));
                    true
                }
                _ => false,
            };
            if !accepted {
                self.common.effects.push(Effect::HangUp(link));
            }
            return Ok(());
        }

        match &mut self.role {
            PeerRole::Leading(leader) => leader.on_packet(link, packet, &mut self.common),
            PeerRole::Learning(learner) => learner.on_packet(link, packet, &mut self.common),
            _ => Ok(()),
        }
    }

    fn tick(&mut self) -> Result<(), Reason> {
        match &mut self.role {
            PeerRole::Looking => {
                let now_ms = self.common.now_ms;
                if now_ms >= self.waiting_deadline_ms() {
                    self.disconnect_waiting_learners();
                }
                if self.common.servers.oracle.is_some() {
                    self.oracle_due_ms = now_ms + (self.common.settings.tick_ms / 2).max(1);
                    let is_reachable = |id| self.reachable.contains(&id);
                    let outcome = self.election.reevaluate_votes(&self.common.servers, &is_reachable, now_ms);
                    self.apply_election_outcome(outcome);
                    if !matches!(self.role, PeerRole::Looking) {
                        return Ok(());
                    }
                }

                let outcome = self.election.tick(&self.common.servers, now_ms);
                self.apply_election_outcome(outcome);
                Ok(())
            }
            PeerRole::Leading(leader) => leader.tick(&mut self.common),
            PeerRole::Learning(_) if self.common.now_ms >= self.leader_dials.deadline_ms() => {
                Err("its quorum port does not respond".to_owned())
            }
            PeerRole::Learning(learner) => learner.tick(&mut self.common),
            PeerRole::Flushing => {
                self.start_election();
                Ok(())
            }
            PeerRole::DiskFull => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::notification::Vote;
    use super::*;

    #[test]
    fn unestablished_leader_steps_down_for_a_better_candidate() {
        let lines = [("server.1", "a:1:2"), ("server.2", "b:1:2"), ("server.3", "c:1:2")];
        let members = Members::from_pairs(lines).unwrap();
        let mut peer = Peer::new(2, members, Settings::default(), Stored::default());
        let mut step = |event| {
            peer.step(event, 0, &mut Vec::new());
            (peer.state(), peer.election.vote().leader)
        };
        let vote_event = |from, leader| {
            let vote = Vote { leader, zxid: 0, epoch: 0 };
            Event::Notification(Notification { from, state: State::Looking, vote, round: 1, config: None })
        };

        step(Event::Start);
        step(Event::Reachable(1, true));
        assert_eq!(step(vote_event(1, 2)), (State::Leading, 2));
        assert_eq!(step(vote_event(1, 1)), (State::Leading, 2), "a worse candidate is ignored");
        assert_eq!(step(vote_event(3, 3)).0, State::Looking);
    }

    #[test]
    fn follower_ignores_a_candidate_whose_quorum_port_is_unreachable() {
        let lines = [("server.1", "a:1:2"), ("server.2", "b:1:2"), ("server.3", "c:1:2")];
        let members = Members::from_pairs(lines).unwrap();
        let mut peer = Peer::new(1, members, Settings::default(), Stored::default());
        let mut step = |event, now_ms| {
            peer.step(event, now_ms, &mut Vec::new());
            (peer.state(), peer.election.vote().leader)
        };
        let proposes_itself = |from, round| {
            let vote = Vote { leader: from, zxid: 0, epoch: 0 };
            Event::Notification(Notification { from, state: State::Looking, vote, round, config: None })
        };

        step(Event::Start, 0);
        step(proposes_itself(3, 1), 0);
        assert_eq!(step(Event::Tick, 500), (State::Following, 3));
        assert_eq!(step(Event::Tick, 4500), (State::Looking, 1));
        assert_eq!(step(proposes_itself(3, 2), 4600), (State::Looking, 1));
        step(proposes_itself(2, 2), 4700);
        assert_eq!(step(Event::Tick, 5000), (State::Following, 2));
    }

    #[test]
    fn undecided_server_disconnects_its_waiting_learners() {
        let lines = [("server.1", "a:1:2"), ("server.2", "b:1:2"), ("server.3", "c:1:2")];
        let mut peer =
            Peer::new(2, Members::from_pairs(lines).unwrap(), Settings::default(), Stored::default());
        let mut hangs_up = |event, now_ms| {
            let mut effects = Vec::new();
            peer.step(event, now_ms, &mut effects);
            effects.iter().any(|effect| matches!(effect, Effect::HangUp(_)))
        };

        let info = Packet::LearnerInfo { id: 1, observer: false, accepted_epoch: 0, config_version: 0 };
        assert!(!hangs_up(Event::Start, 0));
        assert!(!hangs_up(Event::Packet(7, info), 100));
        assert!(!hangs_up(Event::Tick, WAITING_TIMEOUT_MS));
        assert!(hangs_up(Event::Tick, 100 + WAITING_TIMEOUT_MS));
    }

    #[test]
    fn oracle_lets_one_of_two_voters_continue_alone() {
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
        assert!(peer.next_tick_ms() <= 4000, "the oracle is polled again soon");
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
        // When alone, server 1 uses even epochs and server 2 odd ones.
        assert_eq!((peer.leader(), peer.epochs().current), (Some(1), 2));

        let mut batch = streamkeeper_keeper_database::txns::Proposals::default();
        batch.push((2 << 32) + 1, &[0; 40]);
        let txns = streamkeeper_keeper_database::txns::Txns::new(batch).unwrap();
        step(&mut peer, true, Event::Proposed(txns), 4400);
        let effects = step(&mut peer, true, Event::Logged((2 << 32) + 1), 4410);
        assert!(matches!(effects[..], [Effect::Commit(0x2_0000_0001)]), "{effects:?}");

        // The returning server follows, although one vote is not a majority.
        let mut other = Peer::new(2, members, settings, Stored::default());
        step(&mut other, false, Event::Start, 0);
        let notification = Event::Notification(peer.notification());
        let effects = step(&mut other, false, notification, 10);
        assert!(matches!(effects[..], [Effect::Dial(1)]), "{effects:?}");

        step(&mut peer, false, Event::Tick, 9000);
        assert_eq!(peer.state(), State::Looking, "the oracle has revoked its permission");
    }
}
