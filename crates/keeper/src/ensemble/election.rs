//! Fast leader election: the server with the newest history becomes the leader.
//!
//! Each server sends its vote to all voters, and changes it when it learns of a better candidate: one whose
//! history has a later epoch or is longer, or, with equal histories, whose id is higher. A quorum of equal
//! votes decides, once no better vote arrives for a short time. A server that joins late asks those that have
//! already decided, and follows the leader that a quorum of them names, provided that this leader confirms
//! that it leads.

use std::collections::BTreeMap;

use super::members::{Configuration, ServerId};
use super::notification::{Notification, State, Vote};

/// How long a quorum of equal votes waits for a better candidate, in ms. Apache's number.
const SETTLE_MS: i64 = 200;
/// The initial and maximum delay before an unanswered vote is resent, in ms. Apache's servers back off for up
/// to a minute, but a partitioned server rejoins only when it sends a vote.
const RESEND_MS: (i64, i64) = (200, 1000);
/// The placeholder id in the vote of a server that has no vote.
const NO_SERVER: i64 = i64::MIN;
const NO_VOTE: Vote = Vote { leader: NO_SERVER, zxid: NO_SERVER, epoch: NO_SERVER };
/// After this many resends, a server that would become a voter only under a proposed configuration is no
/// longer eligible, because servers that have not seen the proposal do not know that candidate.
const MAX_PROPOSED_VOTER_RESENDS: u32 = 3;

/// The actions that an election step requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// All voters should hear the vote.
    pub tell_all: bool,
    /// The election is over: this server leads.
    pub elected: Option<Vote>,
}

/// One server's state in a fast leader election.
#[derive(Debug)]
pub(super) struct Election {
    id: ServerId,
    round: i64,
    /// A vote for itself.
    own: Vote,
    vote: Vote,
    /// Only who has a vote now can be elected, and not who may get one.
    only_current: bool,
    /// Votes of this round.
    votes: BTreeMap<ServerId, (Vote, State)>,
    /// Votes of servers that have a leader, with their rounds.
    settled: BTreeMap<ServerId, (Vote, i64, State)>,
    /// The last decision was too early: a better candidate came, whom this server does not reach itself.
    hasty: bool,
    /// When the vote is decided, if nothing better comes.
    settles_ms: Option<i64>,
    resend_ms: i64,
    resend_after_ms: i64,
    /// How often the vote was told again since this server looks for a leader.
    resent: u32,
}

impl Election {
    pub(super) fn new(id: ServerId) -> Self {
        Election {
            id,
            round: 0,
            own: NO_VOTE,
            vote: NO_VOTE,
            only_current: false,
            votes: BTreeMap::new(),
            settled: BTreeMap::new(),
            hasty: false,
            settles_ms: None,
            resend_ms: i64::MAX,
            resend_after_ms: RESEND_MS.0,
            resent: 0,
        }
    }

    /// The vote as of now.
    pub(super) fn vote(&self) -> Vote {
        self.vote
    }

    /// Whether who looks for a leader as well votes for a better candidate.
    pub(super) fn loses_to(&self, told: &Notification, servers: &Configuration) -> bool {
        told.state == State::Looking
            && told.round >= self.round
            && servers.is_voter(told.from)
            && servers.is_voter(told.vote.leader)
            && self.is_better(told.vote, self.vote, servers)
    }

    /// Whether who looks for a leader as well cannot have heard this server's vote: it would vote for the same. It may have had a leader when the
    /// vote came.
    pub(super) fn was_missed(&self, told: &Notification, servers: &Configuration) -> bool {
        told.round < self.round || told.round == self.round && self.is_better(self.vote, told.vote, servers)
    }

    /// The election that is over was decided too early. The next one waits for better candidates: others may reach one whom this server does
    /// not reach, and each new round would make them forget him.
    pub(super) fn regret(&mut self) {
        self.hasty = true;
    }

    /// Votes for a leader that was named without an election.
    pub(super) fn designate(&mut self, vote: Vote) {
        self.vote = vote;
        self.settles_ms = None;
    }

    /// The number of this election.
    pub(super) fn round(&self) -> i64 {
        self.round
    }

    /// Begins a new round, with what this server has to offer: its newest transaction and the epoch of its history.
    pub(super) fn start(&mut self, zxid: i64, epoch: i64, servers: &Configuration, now_ms: i64) -> Outcome {
        self.own = match servers.is_voter(self.id) {
            true => Vote { leader: self.id, zxid, epoch },
            false => NO_VOTE,
        };
        self.round += 1;
        self.settled.clear();
        (self.only_current, self.resent) = (false, 0);
        self.resend_after_ms = RESEND_MS.0;
        self.begin_round(self.own);
        self.decide(servers, &|_| false, now_ms, true)
    }

    /// Whether a candidate wins over another.
    fn is_better(&self, new: Vote, than: Vote, servers: &Configuration) -> bool {
        let key = |vote: Vote| (vote.epoch, vote.zxid, vote.leader);
        let can_lead = !self.only_current || servers.current.is_voter(new.leader);
        can_lead && servers.current.weight(new.leader) > 0 && key(new) > key(than)
    }

    fn begin_round(&mut self, vote: Vote) {
        self.vote = vote;
        self.votes.clear();
        self.settles_ms = None;
    }

    /// A voter tells its vote. `is_reachable`: whether there is a connection to a server.
    pub(super) fn hear(
        &mut self,
        told: &Notification,
        servers: &Configuration,
        is_reachable: &dyn Fn(ServerId) -> bool,
        now_ms: i64,
    ) -> Outcome {
        if !servers.is_voter(told.from) {
            return Outcome::default();
        }
        if told.vote == NO_VOTE && told.state == State::Looking && told.round > self.round {
            // Who has nobody to vote for yet hears no votes of earlier rounds, and his own may be needed.
            self.round = told.round;
            self.resend_after_ms = RESEND_MS.0;
            self.begin_round(self.own);
            return self.decide(servers, is_reachable, now_ms, true);
        }
        if !servers.is_voter(told.vote.leader) {
            return Outcome::default();
        }
        match told.state {
            State::Observing => Outcome::default(),
            State::Looking => {
                let mut changed = false;
                if told.round > self.round {
                    self.round = told.round;
                    self.resend_after_ms = RESEND_MS.0;
                    let own = self.own;
                    self.begin_round(if self.is_better(told.vote, own, servers) { told.vote } else { own });
                    changed = true;
                } else if told.round < self.round {
                    return Outcome::default();
                } else if self.is_better(told.vote, self.vote, servers) {
                    self.vote = told.vote;
                    self.settles_ms = None;
                    changed = true;
                }
                self.votes.insert(told.from, (told.vote, told.state));
                self.decide(servers, is_reachable, now_ms, changed)
            }
            State::Following | State::Leading => {
                // Members that were proposed and never came need not agree: the leader has found its quorum already.
                if told.round == self.round {
                    self.votes.insert(told.from, (told.vote, told.state));
                    let agree = |id| match self.votes.get(&id) {
                        Some((vote, State::Looking)) => *vote == told.vote,
                        Some((vote, _)) => is_same_leader(vote, &told.vote),
                        None => false,
                    };
                    let leads = |id| matches!(self.votes.get(&id), Some((_, State::Leading)));
                    let leader = told.vote.leader;
                    if servers.have_leader(agree) && (leader == self.id || leads(leader)) {
                        return self.join(told);
                    }
                }
                self.settled.insert(told.from, (told.vote, told.round, told.state));
                let agree =
                    |id| self.settled.get(&id).is_some_and(|(vote, ..)| is_same_leader(vote, &told.vote));
                let leads = |id| matches!(self.settled.get(&id), Some((_, _, State::Leading)));
                let leader = told.vote.leader;
                // Whom the others take for their leader though it is looking has lost its leadership, unless it is this very round's.
                let can_lead = if leader == self.id { told.round == self.round } else { leads(leader) };
                if servers.have_leader(agree) && can_lead {
                    return self.join(told);
                }
                Outcome::default()
            }
        }
    }

    fn join(&mut self, told: &Notification) -> Outcome {
        (self.round, self.vote) = (told.round, told.vote);
        (self.settles_ms, self.hasty) = (None, false);
        Outcome { tell_all: false, elected: Some(told.vote) }
    }

    /// Whether the votes of this round have decided. They need not wait if nobody could bring a better one: all others that can be reached
    /// have voted for the same.
    fn decide(
        &mut self,
        servers: &Configuration,
        is_reachable: &dyn Fn(ServerId) -> bool,
        now_ms: i64,
        tell_all: bool,
    ) -> Outcome {
        if tell_all {
            self.resend_ms = now_ms + self.resend_after_ms;
        }
        if servers.is_voter(self.id) {
            self.votes.insert(self.id, (self.vote, State::Looking));
        }
        let agrees = |id| matches!(self.votes.get(&id), Some((vote, State::Looking)) if *vote == self.vote);
        if !servers.is_quorum(agrees) {
            self.settles_ms = None;
            return Outcome { tell_all, elected: None };
        }
        // Who decides alone gives the other one time to be heard.
        let is_known = !self.hasty && servers.is_majority(agrees);
        if is_known && servers.voters().into_iter().all(|id| agrees(id) || !is_reachable(id)) {
            self.settles_ms = None;
            return Outcome { tell_all, elected: Some(self.vote) };
        }
        self.settles_ms.get_or_insert(now_ms + SETTLE_MS);
        Outcome { tell_all, elected: None }
    }

    /// A server cannot be reached any more, for whose vote the others may not have to wait; or an oracle was asked.
    pub(super) fn reconsider(
        &mut self,
        servers: &Configuration,
        is_reachable: &dyn Fn(ServerId) -> bool,
        now_ms: i64,
    ) -> Outcome {
        self.decide(servers, is_reachable, now_ms, false)
    }

    /// When [`Election::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        self.settles_ms.map_or(self.resend_ms, |settles_ms| settles_ms.min(self.resend_ms))
    }

    /// Time has passed.
    pub(super) fn tick(&mut self, servers: &Configuration, now_ms: i64) -> Outcome {
        if self.settles_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            (self.settles_ms, self.hasty) = (None, false);
            return Outcome { tell_all: false, elected: Some(self.vote) };
        }
        let tell_all = self.resend_ms <= now_ms;
        if tell_all {
            self.resend_after_ms = (2 * self.resend_after_ms).min(RESEND_MS.1);
            self.resend_ms = now_ms + self.resend_after_ms;
            self.resent += 1;
            if self.resent == MAX_PROPOSED_VOTER_RESENDS && !self.only_current {
                self.only_current = true;
                if !servers.current.is_voter(self.id) {
                    self.own = NO_VOTE;
                }
                if !servers.current.is_voter(self.vote.leader) {
                    self.round += 1;
                    self.begin_round(self.own);
                    return self.decide(servers, &|_| true, now_ms, true);
                }
            }
        }
        Outcome { tell_all, elected: None }
    }
}

/// Votes of servers that have a leader differ in what they say of its history: some are from before it had its epoch.
fn is_same_leader(one: &Vote, other: &Vote) -> bool {
    (one.leader, one.epoch) == (other.leader, other.epoch)
}
