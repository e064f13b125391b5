//! Lets a follower serve observers (`observerMasterPort`), to take their load off the leader.
//!
//! Observers receive from the follower what a leader would send them. Their clients' requests are forwarded
//! to the leader together with those of the follower's own clients, and the follower's core tracks the order
//! in which the responses arrive.

use super::learners::{self, Learners, Step};
use super::members::ServerId;
use super::outstanding::OutstandingTxns;
use super::packet::Packet;
use super::peer::{CommonPeerState, LearnerInfo};
use super::{Effect, LinkId, zxid};
use crate::txns::Txns;

/// A follower's state for serving observers, like Apache's `ObserverMaster`.
#[derive(Debug, Default)]
pub(super) struct Relay {
    pub learners: Learners,
    /// What this server has heard of, and not that it is committed.
    outstanding: OutstandingTxns,
    next_ping_ms: i64,
}

impl Relay {
    /// An observer has come.
    pub(super) fn greeted(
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
            learners::ask(link, learner, epoch, common);
        }
    }

    /// An observer has sent something. `committed`: up to where this server knows all to be.
    pub(super) fn packet(
        &mut self,
        link: LinkId,
        packet: Packet,
        epoch: i64,
        committed: i64,
        common: &mut CommonPeerState,
    ) {
        let Some(learner) = self.learners.get_mut(&link) else { return };
        learner.heard_ms = common.now_ms;
        match packet {
            Packet::AckEpoch { last_zxid, .. } if learner.step == Step::Asked => {
                learners::send_history(link, learner, last_zxid, committed, epoch, common);
                // A configuration that is only proposed comes with its transaction, if it is ever committed.
                let config = common.servers.current.to_string();
                common.effects.push(Effect::Send(link, Packet::NewLeader { epoch, config }));
            }
            Packet::Acks { last, .. } if zxid::counter(last) == 0 => {
                // The second one, behind UPTODATE, says nothing new.
                if learner.step == Step::Synchronizing {
                    learner.step = Step::Serving;
                    common.effects.push(Effect::Send(link, Packet::UpToDate));
                }
            }
            Packet::Request(request) if learner.step == Step::Serving => {
                common.effects.push(Effect::Request(link, request));
            }
            packet => learners::hear(&mut self.learners, link, packet, common),
        }
    }

    /// This server hears of transactions.
    pub(super) fn learn(&mut self, txns: Txns) {
        self.outstanding.push(txns);
    }

    /// This server hears that all up to this transaction are committed.
    pub(super) fn commit(&mut self, zxid: i64, common: &mut CommonPeerState) {
        learners::inform(&self.learners, &self.outstanding.take(zxid), common);
    }

    /// The same of one that changes the members. `leader`: who leads from then on.
    pub(super) fn activate(&mut self, zxid: i64, leader: ServerId, common: &mut CommonPeerState) {
        self.commit(zxid - 1, common);
        for txns in self.outstanding.take(zxid) {
            let told = self.learners.iter().filter(|(_, learner)| learner.step >= Step::Synchronizing);
            let packet = |txns: &Txns| Packet::InformAndActivate { txns: txns.clone(), leader };
            common.effects.extend(told.map(|(link, _)| Effect::Send(*link, packet(&txns))));
        }
    }

    /// When [`Relay::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        if self.learners.is_empty() { i64::MAX } else { self.next_ping_ms }
    }

    /// Twice a tick: tells the observers that this server is there, and parts with those who are not.
    pub(super) fn tick(&mut self, committed: i64, common: &mut CommonPeerState) {
        if self.next_tick_ms() <= common.now_ms {
            self.next_ping_ms = common.now_ms + (common.settings.tick_ms / 2).max(1);
            learners::part_with_silent(&mut self.learners, common);
            learners::ping(&self.learners, committed, common);
        }
    }

    /// This server follows no longer.
    pub(super) fn end(self, common: &mut CommonPeerState) {
        common.effects.extend(self.learners.into_keys().map(Effect::HangUp));
    }
}
