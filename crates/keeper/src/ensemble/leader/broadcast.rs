//! The broadcast phase of Zab: the leader proposes transactions, and commits them once a quorum has
//! acknowledged them.

use super::super::learners::{self, Step};
use super::super::members::{Members, ServerId};
use super::super::packet::Packet;
use super::super::peer::CommonPeerState;
use super::super::{Effect, reconfig, zxid};
use super::{Leader, Phase, Reason};
use crate::txns::Txns;

impl Leader {
    /// This server's core has made transactions.
    pub(in super::super) fn propose(
        &mut self,
        txns: Txns,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        // What would get a number of the next epoch was never proposed.
        let txns = txns.up_to(zxid::first_of(self.epoch) + i64::from(u32::MAX));
        let Some(txns) = txns.filter(|_| self.phase == Phase::Broadcast) else { return Ok(()) };
        self.proposed = txns.last_zxid();
        common.log(&txns);
        if common.settings.reconfig
            && let Some((zxid, members)) = reconfig::proposed(&txns)?
        {
            common.propose_configuration(members);
            self.reconfig = Some(zxid);
        }
        for (link, learner) in &self.learners {
            if learner.step >= Step::Synchronizing && !learner.info.observer {
                common.effects.push(Effect::Send(*link, Packet::Proposals(txns.clone())));
            }
        }
        self.outstanding.push(txns);
        if zxid::counter(self.proposed) == u32::MAX {
            return Err("the zxid counter of this epoch is exhausted; a new epoch must start".to_owned());
        }
        Ok(())
    }

    /// Commits what a quorum has on its disks.
    pub(in super::super) fn commit(&mut self, common: &mut CommonPeerState) {
        // Whoever leads next commits what is left.
        while self.phase == Phase::Broadcast && common.successor.is_none() {
            let reached = self.reached(common);
            if self.outstanding.is_empty() || reached <= self.committed {
                return;
            }
            // A sync has its place among the commits: Apache's followers match both, in their order, with what their clients wait for.
            let reached = self.syncs.front().map_or(reached, |(zxid, _)| reached.min(*zxid));
            match self.reconfig.take_if(|zxid| *zxid <= reached) {
                Some(zxid) => {
                    self.commit_up_to(zxid - 1, common);
                    self.activate(zxid, common);
                }
                None => self.commit_up_to(reached, common),
            }
        }
    }

    /// Up to which transaction a quorum has all on its disks. Behind a proposed configuration, its members must have it as well.
    fn reached(&self, common: &CommonPeerState) -> i64 {
        let acked = |id: ServerId| match id == common.id {
            true => common.durable,
            false => {
                let of =
                    self.learners.values().find(|learner| learner.info.id == id && !learner.info.observer);
                of.map_or(0, |learner| learner.acked)
            }
        };
        let of = |members: &Members| {
            let mut reached: Vec<i64> = members.voters().map(acked).collect();
            reached.sort_unstable_by(|one, other| other.cmp(one));
            reached
                .into_iter()
                .find(|zxid| common.servers.decide(members, |id| acked(id) >= *zxid))
                .unwrap_or(0)
        };
        let now = of(&common.servers.current).min(self.proposed);
        match (&common.servers.next, self.reconfig) {
            (Some(next), Some(zxid)) => now.min(of(next).max(zxid - 1)),
            _ => now,
        }
    }

    fn commit_up_to(&mut self, last: i64, common: &mut CommonPeerState) {
        if last <= self.committed {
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
        self.committed(last, common);
    }

    fn committed(&mut self, last: i64, common: &mut CommonPeerState) {
        debug_assert!(self.committed < last && last <= self.proposed, "0x{last:x} is committed out of order");
        self.committed = last;
        common.effects.push(Effect::Commit(last));
        while let Some((_, link)) = self.syncs.front().filter(|(zxid, _)| *zxid <= last) {
            common.effects.push(Effect::Send(*link, Packet::Sync));
            self.syncs.pop_front();
        }
    }

    /// Commits a transaction that changes the members.
    fn activate(&mut self, zxid: i64, common: &mut CommonPeerState) {
        let now = &common.servers.current;
        let has = self.learners.values().filter(|learner| !learner.info.observer);
        let has = has.map(|learner| (learner.info.id, learner.acked));
        let leader = reconfig::designate(common.id, now, common.servers.next.as_ref().unwrap_or(now), has);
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
        self.committed(zxid, common);
        common.activate_configuration();
        common.successor = Some(leader).filter(|leader| *leader != common.id);
    }
}
