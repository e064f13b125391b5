//! Lets a follower serve observers (`observerMasterPort`), to take their load off the leader.
//!
//! Observers receive from the follower what a leader would send them. Their clients' requests are forwarded
//! to the leader together with those of the follower's own clients, and the follower's core tracks the order
//! in which the responses arrive.

use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;

use super::common::CommonPeerState;
use super::learners::{self, LearnerInfo, Learners, Step};
use super::members::ServerId;
use super::outstanding::OutstandingTxns;
use super::packet::Packet;
use super::{Effect, LinkId};

/// A follower's state for serving observers, like Apache's `ObserverMaster`.
#[derive(Debug, Default)]
pub(super) struct Relay {
    pub learners: Learners,
    /// The transactions that this follower has received, but not yet seen committed.
    outstanding: OutstandingTxns,
    next_ping_ms: i64,
}

impl Relay {
    /// Handles the first packet of an observer.
    pub(super) fn on_learner_info(
        &mut self,
        link: LinkId,
        info: LearnerInfo,
        epoch: i64,
        common: &mut CommonPeerState,
    ) {
        if self.learners.is_empty() {
            self.next_ping_ms = common.now_ms;
        }
        if learners::admit(&mut self.learners, link, info, common)
            && let Some(learner) = self.learners.get_mut(&link)
        {
            learners::send_epoch(link, learner, epoch, common);
        }
    }

    /// Handles a packet from an observer. `committed` is this follower's last committed zxid.
    pub(super) fn on_packet(
        &mut self,
        link: LinkId,
        packet: Packet,
        epoch: i64,
        committed: i64,
        common: &mut CommonPeerState,
    ) {
        let Some(learner) = self.learners.get_mut(&link) else { return };
        learner.last_packet_ms = common.now_ms;
        match packet {
            Packet::AckEpoch { last_zxid, .. } if learner.step == Step::EpochSent => {
                learners::send_history(link, learner, last_zxid, committed, epoch, common);
                // Send only the active configuration. A proposed one arrives with its transaction, if that
                // commits.
                let config = common.servers.current.to_string();
                common.effects.push(Effect::Send(link, Packet::NewLeader { epoch, config }));
            }
            Packet::Acks { last, .. } if zxid::counter(last) == 0 => {
                // An ACK with counter 0 acknowledges NEWLEADER. Its duplicate after UPTODATE is ignored.
                if learner.step == Step::Synchronizing {
                    learner.step = Step::Serving;
                    common.effects.push(Effect::Send(link, Packet::UpToDate));
                }
            }
            Packet::Request(request) if learner.step == Step::Serving => {
                common.effects.push(Effect::Request(link, request));
            }
            packet => learners::on_other_packet(&mut self.learners, link, packet, common),
        }
    }

    /// Holds proposed transactions until they are committed.
    pub(super) fn queue_proposals(&mut self, txns: Txns) {
        self.outstanding.push(txns);
    }

    /// Sends the observers the transactions up to `zxid`, which are now committed.
    pub(super) fn commit(&mut self, zxid: i64, common: &mut CommonPeerState) {
        learners::inform(&self.learners, &self.outstanding.take(zxid), common);
    }

    /// Like [`Self::commit`], for a reconfig transaction. `leader` leads the new configuration.
    pub(super) fn activate_reconfig(&mut self, zxid: i64, leader: ServerId, common: &mut CommonPeerState) {
        self.commit(zxid - 1, common);
        for txns in self.outstanding.take(zxid) {
            let recipients = self.learners.iter().filter(|(_, learner)| learner.step >= Step::Synchronizing);
            let packet = |txns: &Txns| Packet::InformAndActivate { txns: txns.clone(), leader };
            common.effects.extend(recipients.map(|(link, _)| Effect::Send(*link, packet(&txns))));
        }
    }

    /// When [`Relay::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        if self.learners.is_empty() { i64::MAX } else { self.next_ping_ms }
    }

    /// Pings the observers, and disconnects those that timed out. Runs twice per `tickTime`.
    pub(super) fn tick(&mut self, committed: i64, common: &mut CommonPeerState) {
        if self.next_tick_ms() <= common.now_ms {
            self.next_ping_ms = common.now_ms + (common.settings.tick_ms / 2).max(1);
            learners::disconnect_timed_out(&mut self.learners, common);
            learners::ping(&self.learners, committed, common);
        }
    }

    /// Disconnects all observers when this server stops following.
    pub(super) fn disconnect_observers(self, common: &mut CommonPeerState) {
        common.effects.extend(self.learners.into_keys().map(Effect::HangUp));
    }
}
