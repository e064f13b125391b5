//! Fast leader election: the server with the newest history becomes the leader.
//!
//! Each server sends its vote to all voters, and changes it when it learns of a better candidate: one whose
//! history has a later epoch or is longer, or, with equal histories, whose id is higher. A quorum of equal
//! votes decides the election, once no better vote arrives for a short time. A server that joins late asks
//! the servers that have already decided. It follows the leader that a quorum of them names, provided that
//! this leader confirms its leadership.
//!
//! # Example
//!
//! Votes are ordered by `(epoch, zxid, server id)`. Server 3 led epoch 1 and has crashed. Server 1 has logged
//! one transaction more than server 2:
//!
//! ```text
//! server 1, last zxid 0x100000008               server 2, last zxid 0x100000007
//!
//! votes for 1                                   votes for 2
//! keeps its vote           <-- vote for 2 ---
//!                          --- vote for 1 -->   adopts it: the zxid is higher
//! has 2 of 3 votes: leads  <-- vote for 1 ---   has 2 of 3 votes: follows
//! ```
//!
//! A committed transaction is on a quorum of disks, and any two quorums overlap, so the winner has it. Here
//! both servers decide immediately, because every reachable voter agrees. If server 3 were connected but
//! silent, they would wait [`FINALIZE_WAIT_MS`] for its vote.

use std::collections::BTreeMap;

use super::members::{Configuration, ServerId};
use super::notification::{Notification, State, Vote};

/// How long to wait for a better candidate after a quorum agrees, in ms: Apache's `finalizeWait`.
const FINALIZE_WAIT_MS: i64 = 200;
/// The initial and maximum delay before an unanswered vote is resent, in ms. Apache's servers back off for up
/// to a minute. The maximum is lower here, because a partitioned server rejoins only when it sends a vote.
const RESEND_DELAY_RANGE_MS: (i64, i64) = (200, 1000);
/// The placeholder id in the vote of a server that has no vote.
const NO_SERVER: i64 = i64::MIN;
const NO_VOTE: Vote = Vote { leader: NO_SERVER, zxid: NO_SERVER, epoch: NO_SERVER };
/// The number of vote resends after which only voters of the current configuration are eligible as leader.
/// Until then, a voter of the proposed configuration is eligible too, but servers that have not seen the
/// proposal do not know that candidate.
const MAX_PROPOSED_VOTER_RESENDS: u32 = 3;

/// The actions that an election step requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// Whether to send this server's vote to all voters.
    pub broadcast_vote: bool,
    /// The winning vote, once the election is decided.
    pub elected: Option<Vote>,
}

/// One server's state in a fast leader election.
#[derive(Debug)]
pub(super) struct Election {
    id: ServerId,
    round: i64,
    /// This server's vote for itself.
    own_vote: Vote,
    vote: Vote,
    /// Whether candidates must be voters of the current configuration, and not only of the proposed one.
    current_voters_only: bool,
    /// Votes of this round.
    votes: BTreeMap<ServerId, (Vote, State)>,
    /// The votes of the servers that are already following or leading, each with its election round.
    decided_votes: BTreeMap<ServerId, (Vote, i64, State)>,
    /// Whether a better candidate or a later round appeared after the last election was decided. This can
    /// happen if this server cannot reach a candidate directly.
    decided_too_early: bool,
    /// When the election is decided, unless a better vote arrives first.
    finalize_at_ms: Option<i64>,
    resend_at_ms: i64,
    resend_delay_ms: i64,
    /// The number of resends since the election started.
    resend_count: u32,
}

impl Election {
    pub(super) fn new(id: ServerId) -> Self {
        Election {
            id,
            round: 0,
            own_vote: NO_VOTE,
            vote: NO_VOTE,
            current_voters_only: false,
            votes: BTreeMap::new(),
            decided_votes: BTreeMap::new(),
            decided_too_early: false,
            finalize_at_ms: None,
            resend_at_ms: i64::MAX,
            resend_delay_ms: RESEND_DELAY_RANGE_MS.0,
            resend_count: 0,
        }
    }

    /// This server's current vote.
    pub(super) fn vote(&self) -> Vote {
        self.vote
    }

    /// Whether the sender of `notification` is also looking for a leader, and votes for a better candidate
    /// than this server does.
    pub(super) fn loses_to(&self, notification: &Notification, servers: &Configuration) -> bool {
        notification.state == State::Looking
            && notification.round >= self.round
            && servers.is_voter(notification.from)
            && servers.is_voter(notification.vote.leader)
            && self.is_better(notification.vote, self.vote, servers)
    }

    /// Whether `notification` supersedes the election that this server has decided. It does if it belongs to
    /// a later round, or votes for a better candidate.
    pub(super) fn is_superseded_by(&self, notification: &Notification, servers: &Configuration) -> bool {
        let Notification { from, state, vote, round, .. } = *notification;
        if !servers.is_voter(from) || !servers.is_voter(vote.leader) {
            return false;
        }
        if vote.leader == self.vote.leader {
            return state == State::Looking && round > self.round;
        }
        round > self.round || round == self.round && self.is_better(vote, self.vote, servers)
    }

    /// Whether the sender of `notification` has missed this server's vote, which would have replaced the
    /// sender's. A server misses the votes that arrive while it still has a leader.
    pub(super) fn sender_missed_vote(&self, notification: &Notification, servers: &Configuration) -> bool {
        notification.round < self.round
            || notification.round == self.round && self.is_better(self.vote, notification.vote, servers)
    }

    /// Makes the next election wait for better candidates. Other servers may reach a candidate that this
    /// server cannot, and each new round would discard their votes for that candidate.
    pub(super) fn mark_decided_too_early(&mut self) {
        self.decided_too_early = true;
    }

    /// Votes for a leader that a reconfiguration designated without an election.
    pub(super) fn vote_for_designated(&mut self, vote: Vote) {
        self.vote = vote;
        self.finalize_at_ms = None;
    }

    /// The election round, which is Apache's logical clock.
    pub(super) fn round(&self) -> i64 {
        self.round
    }

    /// Starts a new round. A voter proposes itself, with its last zxid and its current epoch.
    pub(super) fn start(&mut self, zxid: i64, epoch: i64, servers: &Configuration, now_ms: i64) -> Outcome {
        self.own_vote =
            if servers.is_voter(self.id) { Vote { leader: self.id, zxid, epoch } } else { NO_VOTE };
        self.round += 1;
        self.decided_votes.clear();
        self.current_voters_only = false;
        self.resend_count = 0;
        self.resend_delay_ms = RESEND_DELAY_RANGE_MS.0;
        self.begin_round(self.own_vote);
        self.decide(servers, &|_| false, now_ms, true)
    }

    /// Whether the candidate of `new` is eligible, and ranks above that of `incumbent`.
    fn is_better(&self, new: Vote, incumbent: Vote, servers: &Configuration) -> bool {
        let key = |vote: Vote| (vote.epoch, vote.zxid, vote.leader);
        let can_lead = !self.current_voters_only || servers.current.is_voter(new.leader);
        can_lead && servers.current.weight(new.leader) > 0 && key(new) > key(incumbent)
    }

    fn begin_round(&mut self, vote: Vote) {
        self.vote = vote;
        self.votes.clear();
        self.finalize_at_ms = None;
    }

    /// Handles another server's vote. `is_reachable` tests whether there is a connection to a server.
    pub(super) fn on_notification(
        &mut self,
        notification: &Notification,
        servers: &Configuration,
        is_reachable: &dyn Fn(ServerId) -> bool,
        now_ms: i64,
    ) -> Outcome {
        if !servers.is_voter(notification.from) {
            return Outcome::default();
        }
        if notification.vote == NO_VOTE
            && notification.state == State::Looking
            && notification.round > self.round
        {
            // The sender has no candidate yet, and ignores votes of earlier rounds. Join its round, because a
            // quorum may need its vote.
            self.round = notification.round;
            self.resend_delay_ms = RESEND_DELAY_RANGE_MS.0;
            self.begin_round(self.own_vote);
            return self.decide(servers, is_reachable, now_ms, true);
        }
        if !servers.is_voter(notification.vote.leader) {
            return Outcome::default();
        }

        match notification.state {
            State::Observing => Outcome::default(),
            State::Looking => self.on_looking_vote(notification, servers, is_reachable, now_ms),
            State::Following | State::Leading => self.on_decided_vote(notification, servers),
        }
    }

    /// Handles the vote of a server that is also looking for a leader.
    fn on_looking_vote(
        &mut self,
        notification: &Notification,
        servers: &Configuration,
        is_reachable: &dyn Fn(ServerId) -> bool,
        now_ms: i64,
    ) -> Outcome {
        let mut changed = false;
        if notification.round > self.round {
            self.round = notification.round;
            self.resend_delay_ms = RESEND_DELAY_RANGE_MS.0;
            let own_vote = self.own_vote;
            self.begin_round(if self.is_better(notification.vote, own_vote, servers) {
                notification.vote
            } else {
                own_vote
            });
            changed = true;
        } else if notification.round < self.round {
            return Outcome::default();
        } else if self.is_better(notification.vote, self.vote, servers) {
            self.vote = notification.vote;
            self.finalize_at_ms = None;
            changed = true;
        }

        debug_assert_eq!(notification.round, self.round, "a vote of another round is counted");
        debug_assert!(!self.is_better(notification.vote, self.vote, servers), "a better vote was ignored");
        self.votes.insert(notification.from, (notification.vote, notification.state));
        self.decide(servers, is_reachable, now_ms, changed)
    }

    /// Handles the vote of a server that already follows or leads.
    fn on_decided_vote(&mut self, notification: &Notification, servers: &Configuration) -> Outcome {
        // Join an existing leader without the agreement of a proposed configuration's members, because that
        // leader already has its quorum.
        if notification.round == self.round {
            self.votes.insert(notification.from, (notification.vote, notification.state));
            let agree = |id| match self.votes.get(&id) {
                Some((vote, State::Looking)) => *vote == notification.vote,
                Some((vote, _)) => is_same_leader(vote, &notification.vote),
                None => false,
            };
            let leads = |id| matches!(self.votes.get(&id), Some((_, State::Leading)));
            let leader = notification.vote.leader;
            if servers.suffices_to_join_leader(agree) && (leader == self.id || leads(leader)) {
                return self.join(notification);
            }
        }

        self.decided_votes
            .insert(notification.from, (notification.vote, notification.round, notification.state));
        let agree = |id| {
            self.decided_votes.get(&id).is_some_and(|(vote, ..)| is_same_leader(vote, &notification.vote))
        };
        let leads = |id| matches!(self.decided_votes.get(&id), Some((_, _, State::Leading)));
        let leader = notification.vote.leader;
        // Votes for this server count only if they are from the current round. A vote of another round refers
        // to an earlier leadership of this server, which has ended.
        let can_lead = if leader == self.id { notification.round == self.round } else { leads(leader) };
        if servers.suffices_to_join_leader(agree) && can_lead {
            return self.join(notification);
        }
        Outcome::default()
    }

    fn join(&mut self, notification: &Notification) -> Outcome {
        self.round = notification.round;
        self.vote = notification.vote;
        self.finalize_at_ms = None;
        self.decided_too_early = false;
        Outcome { broadcast_vote: false, elected: Some(notification.vote) }
    }

    /// Checks whether this round's votes decide the election. The wait for a better vote is skipped if all
    /// reachable voters agree.
    fn decide(
        &mut self,
        servers: &Configuration,
        is_reachable: &dyn Fn(ServerId) -> bool,
        now_ms: i64,
        broadcast_vote: bool,
    ) -> Outcome {
        debug_assert!(
            (self.vote.epoch, self.vote.zxid) >= (self.own_vote.epoch, self.own_vote.zxid),
            "the server votes for an older history than its own"
        );
        if broadcast_vote {
            self.resend_at_ms = now_ms + self.resend_delay_ms;
        }
        if servers.is_voter(self.id) {
            self.votes.insert(self.id, (self.vote, State::Looking));
        }

        let agrees = |id| matches!(self.votes.get(&id), Some((vote, State::Looking)) if *vote == self.vote);
        if !servers.is_quorum(agrees) {
            self.finalize_at_ms = None;
            return Outcome { broadcast_vote, elected: None };
        }

        // Skip the wait only with a real majority: a server that the oracle (`oraclePath`) allows to decide
        // alone still waits for the other server's vote.
        let may_skip_wait = !self.decided_too_early && servers.is_majority(agrees);
        if may_skip_wait && servers.voters().into_iter().all(|id| agrees(id) || !is_reachable(id)) {
            self.finalize_at_ms = None;
            return Outcome { broadcast_vote, elected: Some(self.vote) };
        }

        self.finalize_at_ms.get_or_insert(now_ms + FINALIZE_WAIT_MS);
        Outcome { broadcast_vote, elected: None }
    }

    /// Reevaluates the votes after a server became unreachable, or the oracle (`oraclePath`) was consulted.
    pub(super) fn reevaluate_votes(
        &mut self,
        servers: &Configuration,
        is_reachable: &dyn Fn(ServerId) -> bool,
        now_ms: i64,
    ) -> Outcome {
        self.decide(servers, is_reachable, now_ms, false)
    }

    /// When [`Election::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        self.finalize_at_ms.map_or(self.resend_at_ms, |finalize_at_ms| finalize_at_ms.min(self.resend_at_ms))
    }

    /// Finalizes the election or resends the vote, if either is due.
    pub(super) fn tick(&mut self, servers: &Configuration, now_ms: i64) -> Outcome {
        if self.finalize_at_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.finalize_at_ms = None;
            self.decided_too_early = false;
            return Outcome { broadcast_vote: false, elected: Some(self.vote) };
        }

        let broadcast_vote = self.resend_at_ms <= now_ms;
        if broadcast_vote {
            self.resend_delay_ms = (2 * self.resend_delay_ms).min(RESEND_DELAY_RANGE_MS.1);
            self.resend_at_ms = now_ms + self.resend_delay_ms;
            self.resend_count += 1;

            if self.resend_count == MAX_PROPOSED_VOTER_RESENDS && !self.current_voters_only {
                self.current_voters_only = true;
                if !servers.current.is_voter(self.id) {
                    self.own_vote = NO_VOTE;
                }
                if !servers.current.is_voter(self.vote.leader) {
                    self.round += 1;
                    self.begin_round(self.own_vote);
                    return self.decide(servers, &|_| true, now_ms, true);
                }
            }
        }
        Outcome { broadcast_vote, elected: None }
    }
}

/// Whether two votes name the same leader and epoch. The zxids are ignored, because some votes predate the
/// leader's epoch.
fn is_same_leader(one: &Vote, other: &Vote) -> bool {
    (one.leader, one.epoch) == (other.leader, other.epoch)
}
