//! The broadcast phase of Zab: the leader proposes transactions, and commits them once a quorum has
//! acknowledged them.

use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;

use super::super::common::{CommonPeerState, Reason};
use super::super::learners::{self, Step};
use super::super::members::{Members, ServerId};
use super::super::packet::Packet;
use super::super::{Effect, reconfig};
use super::{Leader, Phase};

impl Leader {
    /// Logs transactions from this server's core, and proposes them to the followers.
    pub(in super::super) fn propose(
        &mut self,
        txns: Txns,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        // Drop transactions whose zxid would overflow into the next epoch.
        let txns = txns.up_to(zxid::first_of(self.epoch) + i64::from(u32::MAX));
        let Some(txns) = txns else { return Ok(()) };
        if self.phase != Phase::Broadcast {
            return Ok(());
        }

        debug_assert!(
            zxid::counter(self.proposed_zxid) == 0 || txns.first_zxid() == self.proposed_zxid + 1,
            "the zxids have a gap after 0x{:x}",
            self.proposed_zxid
        );
        debug_assert_eq!(zxid::epoch(txns.first_zxid()), self.epoch, "a proposal is of another epoch");
        self.proposed_zxid = txns.last_zxid();
        common.log(&txns);
        if common.settings.reconfig
            && let Some((zxid, members)) = reconfig::last_reconfig(&txns)?
        {
            common.propose_configuration(members);
            self.pending_reconfig_zxid = Some(zxid);
        }

        for (link, learner) in &self.learners {
            if learner.step >= Step::Synchronizing && !learner.info.observer {
                common.effects.push(Effect::Send(*link, Packet::Proposals(txns.clone())));
            }
        }
        self.outstanding.push(txns);

        if zxid::counter(self.proposed_zxid) == u32::MAX {
            return Err("the zxid counter of this epoch is exhausted; a new epoch must start".to_owned());
        }
        Ok(())
    }

    /// Commits the proposals that a quorum has acknowledged.
    pub(in super::super) fn commit(&mut self, common: &mut CommonPeerState) {
        // Stop committing once a successor is designated; the successor commits the rest.
        while self.phase == Phase::Broadcast && common.successor.is_none() {
            let quorum_zxid = self.quorum_zxid(common);
            if self.outstanding.is_empty() || quorum_zxid <= self.committed_zxid {
                return;
            }

            // Commit no further than the oldest pending SYNC, to keep SYNC responses in order with commits.
            // Apache's followers match both, in order, to their pending requests.
            let quorum_zxid =
                self.pending_syncs.front().map_or(quorum_zxid, |(zxid, _)| quorum_zxid.min(*zxid));
            match self.pending_reconfig_zxid.take_if(|zxid| *zxid <= quorum_zxid) {
                Some(zxid) => {
                    self.commit_up_to(zxid - 1, common);
                    self.activate_reconfig(zxid, common);
                }
                None => self.commit_up_to(quorum_zxid, common),
            }
        }
    }

    /// The highest zxid that is durable on a quorum. From a proposed reconfiguration onwards, a quorum of the
    /// new members is required too.
    fn quorum_zxid(&self, common: &CommonPeerState) -> i64 {
        let by_current =
            self.highest_acked_by_quorum(&common.servers.current, common).min(self.proposed_zxid);
        match (&common.servers.next, self.pending_reconfig_zxid) {
            (Some(next), Some(zxid)) => {
                by_current.min(self.highest_acked_by_quorum(next, common).max(zxid - 1))
            }
            _ => by_current,
        }
    }

    fn highest_acked_by_quorum(&self, members: &Members, common: &CommonPeerState) -> i64 {
        let acked = |id: ServerId| self.last_acked_by(id, common);
        let mut zxids: Vec<i64> = members.voters().map(acked).collect();
        zxids.sort_unstable_by(|one, other| other.cmp(one));
        zxids
            .into_iter()
            .find(|zxid| common.servers.is_quorum_of(members, |id| acked(id) >= *zxid))
            .unwrap_or(0)
    }

    /// The last zxid that a voter has made durable, or 0 if it is not connected.
    fn last_acked_by(&self, id: ServerId, common: &CommonPeerState) -> i64 {
        if id == common.id {
            return common.durable;
        }
        let follower = self.learners.values().find(|learner| learner.info.id == id && !learner.info.observer);
        follower.map_or(0, |learner| learner.acked)
    }

    fn commit_up_to(&mut self, last: i64, common: &mut CommonPeerState) {
        if last <= self.committed_zxid {
            return;
        }

        let txns = self.outstanding.take(last);
        let first = txns.first().map_or(last, Txns::first_zxid);
        for (link, learner) in &self.learners {
            if learner.step >= Step::Synchronizing && !learner.info.observer {
                common.effects.push(Effect::Send(*link, Packet::Commits { first, last }));
            }
        }
        learners::inform(&self.learners, &txns, common);
        self.finish_commit(last, common);
    }

    fn finish_commit(&mut self, last: i64, common: &mut CommonPeerState) {
        debug_assert!(
            self.committed_zxid < last && last <= self.proposed_zxid,
            "0x{last:x} is committed out of order"
        );
        debug_assert!(
            common.servers.is_quorum_of(&common.servers.current, |id| self.last_acked_by(id, common) >= last),
            "0x{last:x} is committed before it is durable on a quorum"
        );
        self.committed_zxid = last;
        common.effects.push(Effect::Commit(last));

        while let Some((_, link)) = self.pending_syncs.front().filter(|(zxid, _)| *zxid <= last) {
            common.effects.push(Effect::Send(*link, Packet::Sync));
            self.pending_syncs.pop_front();
        }
    }

    /// Commits a transaction that changes the members.
    fn activate_reconfig(&mut self, zxid: i64, common: &mut CommonPeerState) {
        let current = &common.servers.current;
        let follower_acks = self.learners.values().filter(|learner| !learner.info.observer);
        let follower_acks = follower_acks.map(|learner| (learner.info.id, learner.acked));
        let leader = reconfig::designate_leader(
            common.id,
            current,
            common.servers.next.as_ref().unwrap_or(current),
            follower_acks,
        );

        let txns = self.outstanding.take(zxid);
        for (link, learner) in &self.learners {
            let packet = match (learner.info.observer, txns.first()) {
                (false, _) => Packet::CommitAndActivate { zxid, leader },
                (true, Some(txns)) => Packet::InformAndActivate { txns: txns.clone(), leader },
                (true, None) => continue,
            };
            if learner.step >= Step::Synchronizing {
                common.effects.push(Effect::Send(*link, packet));
            }
        }

        self.finish_commit(zxid, common);
        common.activate_configuration();
        common.successor = Some(leader).filter(|leader| *leader != common.id);
    }
}
