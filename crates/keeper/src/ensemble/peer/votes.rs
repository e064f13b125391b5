//! A peer's handling of election messages: it sends its vote, and responds to other servers' votes.

use super::super::Effect;
use super::super::election::Outcome;
use super::super::members::{Members, ServerId};
use super::super::notification::{Notification, State, Vote};
use super::{MAX_WAITING_PEERS, Peer, PeerRole};

/// Minimum interval between responses to an identical notification, in ms. Senders resend after 200 ms at the
/// earliest.
const MIN_REPLY_INTERVAL_MS: i64 = 100;

impl Peer {
    /// Starts an election, provided that the whole log is durable and any observer delay has passed.
    pub(super) fn start_election(&mut self) {
        self.common.persist_if_promoted();
        self.oracle_due_ms = if self.common.servers.oracle.is_some() { self.common.now_ms } else { i64::MAX };

        let common = &self.common;
        let last = common.history.last_zxid();
        if common.durable < last || common.now_ms < self.election_not_before_ms {
            return;
        }

        if let Some(leader) = self.designated_leader.take() {
            self.election.vote_for_designated(Vote { leader, zxid: last, epoch: common.epochs.current });
            return self.lead_or_follow(leader, 0);
        }

        self.role = PeerRole::Looking;
        let outcome = self.election.start(last, common.epochs.current, &common.servers, common.now_ms);
        self.apply_election_outcome(outcome);
    }

    /// Handles another server's vote. A sender that is looking for a leader gets a reply in three cases: this
    /// server has a leader, the sender is not a voter, or the sender has missed this server's vote.
    pub(super) fn on_notification(&mut self, notification: &Notification) {
        if notification.from == self.common.id {
            return;
        }

        let is_voter = self.common.servers.is_voter(notification.from);
        match &self.role {
            PeerRole::Flushing | PeerRole::DiskFull => {}
            PeerRole::Looking => {
                if self.common.settings.reconfig
                    && let Some(Ok(members)) = notification.config.as_deref().map(Members::parse)
                    && members.version > self.members().version
                    && self.common.adopt_configuration(members)
                {
                    self.start_election();
                }

                let missed = self.election.sender_missed_vote(notification, &self.common.servers);
                if notification.state == State::Looking && (!is_voter || missed) {
                    self.reply(notification);
                }

                let is_reachable = |id| self.reachable.contains(&id);
                let now_ms = self.common.now_ms;
                let outcome =
                    self.election.on_notification(notification, &self.common.servers, &is_reachable, now_ms);
                self.apply_election_outcome(outcome);
            }
            PeerRole::Leading(leader)
                if !leader.is_established() && self.election.loses_to(notification, &self.common.servers) =>
            {
                // Step down now: this server's supporters may have switched to the better candidate, and
                // waiting for them would take `initLimit`.
                tracing::info!(
                    server = notification.from,
                    "stepping down as leader: a better candidate appeared before a quorum formed"
                );
                self.election.mark_decided_too_early();
                self.look_for_leader();
            }
            PeerRole::Leading(leader)
                if leader.epoch().is_none()
                    && self.election.is_superseded_by(notification, &self.common.servers) =>
            {
                tracing::info!(
                    server = notification.from,
                    "stepping down as leader: the election continued before a quorum connected"
                );
                self.election.mark_decided_too_early();
                self.look_for_leader();
            }
            PeerRole::Learning(learner)
                if learner.is_connecting()
                    && learner.leader() == notification.from
                    && self.election.is_superseded_by(notification, &self.common.servers) =>
            {
                tracing::info!(leader = notification.from, "the elected server does not lead; voting again");
                self.election.mark_decided_too_early();
                self.look_for_leader();
            }
            PeerRole::Leading(_) | PeerRole::Learning(_) => {
                if notification.state == State::Looking {
                    self.reply(notification);
                }
            }
        }
    }

    pub(super) fn apply_election_outcome(&mut self, outcome: Outcome) {
        if outcome.broadcast_vote {
            let others = self.common.servers.voters().into_iter().filter(|id| *id != self.common.id);
            others.collect::<Vec<_>>().into_iter().for_each(|id| self.notify(id));
        }

        let Some(vote) = outcome.elected else { return };
        tracing::info!(
            leader = vote.leader,
            zxid = format_args!("0x{:x}", vote.zxid),
            epoch = vote.epoch,
            round = self.election.round(),
            took_ms = self.common.now_ms - self.looking_since_ms,
            "elected a leader"
        );
        self.lead_or_follow(vote.leader, vote.zxid);
    }

    /// Replies with this server's vote, unless it just sent the same reply to the same notification.
    /// Otherwise two servers could reply to each other forever.
    fn reply(&mut self, notification: &Notification) {
        let reply = self.notification();
        let now_ms = self.common.now_ms;
        if let Some((last_received, last_reply, at_ms)) = self.last_replies.get(&notification.from)
            && (last_received, last_reply) == (notification, &reply)
            && now_ms - at_ms < MIN_REPLY_INTERVAL_MS
        {
            return;
        }

        if self.last_replies.len() == MAX_WAITING_PEERS {
            self.last_replies.clear();
        }
        self.last_replies.insert(notification.from, (notification.clone(), reply.clone(), now_ms));
        self.common.effects.push(Effect::Notify(notification.from, reply));
    }

    /// Sends this server's vote to another server.
    pub(super) fn notify(&mut self, to: ServerId) {
        let notification = self.notification();
        self.common.effects.push(Effect::Notify(to, notification));
    }

    pub(super) fn notification(&self) -> Notification {
        let mut vote = self.election.vote();
        let epoch = match &self.role {
            PeerRole::Leading(leader) if leader.is_established() => leader.epoch(),
            PeerRole::Learning(learner) => learner.epoch(),
            _ => None,
        };
        // Report the established epoch, so that a joining server gets the same vote from all members, whether
        // or not they took part in the election.
        vote.epoch = epoch.unwrap_or(vote.epoch);
        Notification {
            from: self.common.id,
            state: self.state(),
            vote,
            round: self.election.round(),
            config: Some(self.common.servers.current.to_string()),
        }
    }
}
