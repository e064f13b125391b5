//! A peer's handling of election messages: it sends its vote, and responds to those of other servers.

use super::super::Effect;
use super::super::election::Outcome;
use super::super::members::{Members, ServerId};
use super::super::notification::{Notification, State, Vote};
use super::{MAX_WAITING, Peer, PeerRole};

/// Minimum interval between responses to an identical notification, in ms. Senders resend after 200 ms at the
/// earliest.
const MIN_REPLY_INTERVAL_MS: i64 = 100;

impl Peer {
    /// Begins an election, if all that it would offer is on the disk.
    pub(super) fn vote(&mut self) {
        self.common.store();
        self.oracle_due_ms = if self.common.servers.oracle.is_some() { self.common.now_ms } else { i64::MAX };
        let common = &self.common;
        let last = common.history.last_zxid();
        if common.durable < last || common.now_ms < self.rests_until_ms {
            return;
        }
        if let Some(leader) = self.follows_next.take() {
            self.election.designate(Vote { leader, zxid: last, epoch: common.epochs.current });
            return self.begin(leader);
        }
        self.part = PeerRole::Looking;
        let outcome = self.election.start(last, common.epochs.current, &common.servers, common.now_ms);
        self.elect(outcome);
    }

    /// A server tells its vote. Who looks for a leader is answered by those who have one, and by those who are in a later round.
    pub(super) fn notified(&mut self, told: &Notification) {
        if told.from == self.common.id {
            return;
        }
        let voter = self.common.servers.is_voter(told.from);
        match &self.part {
            PeerRole::Flushing | PeerRole::Full => {}
            PeerRole::Looking => {
                let config = told.config.as_deref().filter(|_| self.common.settings.reconfig);
                if let Some(Ok(members)) = config.map(Members::parse)
                    && members.version > self.members().version
                    && self.common.adopt_configuration(members)
                {
                    self.vote();
                }
                let missed = self.election.was_missed(told, &self.common.servers);
                if told.state == State::Looking && (!voter || missed) {
                    self.answer(told);
                }
                let is_reachable = |id| self.reachable.contains(&id);
                let now_ms = self.common.now_ms;
                let outcome = self.election.hear(told, &self.common.servers, &is_reachable, now_ms);
                self.elect(outcome);
            }
            PeerRole::Leading(leader)
                if !leader.is_established() && self.election.loses_to(told, &self.common.servers) =>
            {
                // Who has voted for this server may have changed its mind before it had decided. Waiting for it would take `initLimit`.
                tracing::info!(
                    server = told.from,
                    "stepping down as leader: a better candidate appeared before a quorum formed"
                );
                self.election.regret();
                self.look();
            }
            PeerRole::Leading(_) | PeerRole::Learning(_) => {
                if told.state == State::Looking {
                    self.answer(told);
                }
            }
        }
    }

    /// Does what an election has come to.
    pub(super) fn elect(&mut self, outcome: Outcome) {
        if outcome.tell_all {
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
        self.begin(vote.leader);
    }

    /// Answers with this server's vote, unless it has just answered the same words with the same: two servers that each think that the other
    /// one must hear of them would never stop.
    fn answer(&mut self, told: &Notification) {
        let answer = self.notification();
        let now_ms = self.common.now_ms;
        if let Some((words, with, at_ms)) = self.answered.get(&told.from)
            && (words, with) == (told, &answer)
            && now_ms - at_ms < MIN_REPLY_INTERVAL_MS
        {
            return;
        }
        if self.answered.len() == MAX_WAITING {
            self.answered.clear();
        }
        self.answered.insert(told.from, (told.clone(), answer.clone(), now_ms));
        self.common.effects.push(Effect::Notify(told.from, answer));
    }

    /// Tells a server this one's vote.
    pub(super) fn notify(&mut self, to: ServerId) {
        let notification = self.notification();
        self.common.effects.push(Effect::Notify(to, notification));
    }

    pub(super) fn notification(&self) -> Notification {
        let mut vote = self.election.vote();
        let epoch = match &self.part {
            PeerRole::Leading(leader) => leader.epoch().filter(|_| leader.is_established()),
            PeerRole::Learning(learner) => learner.epoch(),
            _ => None,
        };
        // Who comes late must hear the same from all, whether they were there at the election or not.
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
