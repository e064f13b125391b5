//! The leader's side of the Zab protocol: discovery, synchronization and broadcast.

mod broadcast;

use std::collections::{BTreeSet, VecDeque};

use super::learners::{self, Learner, Learners, Step};
use super::members::ServerId;
use super::outstanding::OutstandingTxns;
use super::packet::{ForwardedRequest, Packet};
use super::peer::{CommonPeerState, LearnerInfo};
use super::{Effect, LinkId, Role, zxid};
use crate::proto::op;

/// Why a leader steps down, or a learner disconnects from its leader.
pub(super) type Reason = String;

/// The Zab phase of a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// A quorum must come, so that the next epoch is above all that they have promised.
    Discovery,
    /// A quorum must promise to follow it.
    Promises,
    /// A quorum must have its history.
    Synchronization,
    /// It leads.
    Broadcast,
}

/// The state machine of an elected leader.
#[derive(Debug)]
pub(super) struct Leader {
    phase: Phase,
    epoch: i64,
    /// The history that it was elected for: epoch and newest transaction.
    elected_for: (i64, i64),
    /// Voters that have come, and that have promised, and that have its history.
    voters: [BTreeSet<ServerId>; 3],
    /// Those who have promised and have more than this server, and would get a vote by the proposed configuration.
    ahead: BTreeSet<ServerId>,
    learners: Learners,
    proposed: i64,
    committed: i64,
    outstanding: OutstandingTxns,
    /// The transaction that proposes other members, while it is not committed.
    reconfig: Option<i64>,
    /// Learners that wait for all that was proposed before their `sync`.
    syncs: VecDeque<(i64, LinkId)>,
    /// When a quorum must be there.
    deadline_ms: i64,
    next_ping_ms: i64,
}

const VOTERS_CONNECTED: usize = 0;
const VOTERS_EPOCH_ACKED: usize = 1;
const VOTERS_SYNCHRONIZED: usize = 2;

impl Leader {
    /// Begins to lead. All that is in the log counts as committed: whoever follows gets it.
    pub(super) fn new(common: &mut CommonPeerState) -> Self {
        let last = common.history.last_zxid();
        let mut leader = Leader {
            phase: Phase::Discovery,
            epoch: common.epochs.accepted + 1,
            elected_for: (common.epochs.current, last),
            voters: Default::default(),
            ahead: BTreeSet::new(),
            learners: Learners::new(),
            proposed: last,
            committed: last,
            outstanding: OutstandingTxns::default(),
            reconfig: None,
            syncs: VecDeque::new(),
            deadline_ms: common.now_ms + common.settings.init_limit * common.settings.tick_ms,
            next_ping_ms: common.now_ms + common.settings.tick_ms / 2,
        };
        leader.voters[VOTERS_CONNECTED].insert(common.id);
        leader.advance(common);
        leader
    }

    /// The epoch, once it is fixed.
    pub(super) fn epoch(&self) -> Option<i64> {
        (self.phase > Phase::Discovery).then_some(self.epoch)
    }

    /// Whether it leads, and not only tries to.
    pub(super) fn is_established(&self) -> bool {
        self.phase == Phase::Broadcast
    }

    /// Those who learn from it.
    pub(super) fn learners(&self) -> &Learners {
        &self.learners
    }

    /// How many `sync` requests of learners wait for what was proposed before them.
    pub(super) fn pending_syncs(&self) -> usize {
        self.syncs.len()
    }

    /// Whether a server has this one's history and acknowledges what is proposed.
    pub(super) fn has(&self, id: ServerId, common: &CommonPeerState) -> bool {
        let follows = |learner: &Learner| {
            learner.info.id == id && !learner.info.observer && learner.step >= Step::Synchronized
        };
        id == common.id || self.learners.values().any(follows)
    }

    /// Whether another voter has this one's history.
    pub(super) fn has_voter(&self, common: &CommonPeerState) -> bool {
        common.servers.voters().into_iter().any(|id| id != common.id && self.has(id, common))
    }

    /// Goes on as far as the voters that are there permit.
    fn advance(&mut self, common: &mut CommonPeerState) {
        let is_quorum = |voters: &BTreeSet<ServerId>, common: &CommonPeerState| {
            common.servers.is_quorum(|id| voters.contains(&id))
        };
        if self.phase == Phase::Discovery && is_quorum(&self.voters[VOTERS_CONNECTED], common) {
            self.phase = Phase::Promises;
            if !common.servers.is_majority(|id| self.voters[VOTERS_CONNECTED].contains(&id)) {
                // The other one may have opened the next epoch alone as well: two of them must never be taken for one.
                let is_first = common.servers.current.voters().next() == Some(common.id);
                self.epoch += i64::from((self.epoch % 2 == 0) != is_first);
            }
            common.save_accepted(self.epoch);
            self.voters[VOTERS_EPOCH_ACKED].insert(common.id);
            for (link, learner) in &mut self.learners {
                learners::ask(*link, learner, self.epoch, common);
            }
        }
        if self.phase == Phase::Promises && !self.ahead.is_empty() && self.is_first_to_change(common) {
            self.voters[VOTERS_EPOCH_ACKED].append(&mut self.ahead);
        }
        if self.phase == Phase::Promises && is_quorum(&self.voters[VOTERS_EPOCH_ACKED], common) {
            self.phase = Phase::Synchronization;
            common.save_current(self.epoch);
            common.name_configuration(self.epoch);
            self.voters[VOTERS_SYNCHRONIZED].insert(common.id);
            let promised: Vec<(LinkId, i64)> = self
                .learners
                .iter()
                .filter_map(|(link, learner)| match learner.step {
                    Step::Promised(last_zxid) => Some((*link, last_zxid)),
                    _ => None,
                })
                .collect();
            promised.into_iter().for_each(|(link, last_zxid)| self.synchronize(link, last_zxid, common));
        }
        if self.phase == Phase::Synchronization && is_quorum(&self.voters[VOTERS_SYNCHRONIZED], common) {
            self.phase = Phase::Broadcast;
            common.activate_configuration();
            self.proposed = zxid::first_of(self.epoch);
            self.committed = self.proposed;
            common.effects.push(Effect::Role(Role::Leading { epoch: self.epoch }));
            for (link, learner) in &mut self.learners {
                if learner.step == Step::Synchronized {
                    learner.step = Step::Serving;
                    common.effects.push(Effect::Send(*link, Packet::UpToDate));
                }
            }
        }
    }

    /// Whether the proposed configuration was never in force: too many of the voters have not even heard of it. Then nothing is committed that a
    /// quorum of these voters does not have, and whoever else has more can forget it. Apache's leader gives up there, and nobody else can lead:
    /// who has most is no candidate for those who do not know the proposal.
    fn is_first_to_change(&self, common: &CommonPeerState) -> bool {
        let Some(next) = &common.servers.next else { return false };
        let lacks = |id: ServerId| {
            let has_less = |step: Step| matches!(step, Step::Promised(last_zxid) if last_zxid < next.version);
            self.learners.values().any(|learner| learner.info.id == id && has_less(learner.step))
        };
        !common.servers.current.is_quorum(|id| !lacks(id))
    }

    /// Another server has come to learn.
    pub(super) fn greeted(
        &mut self,
        link: LinkId,
        info: LearnerInfo,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        let (id, accepted) = (info.id, info.accepted_epoch);
        if !learners::admit(&mut self.learners, link, info, common) {
            return Ok(());
        }
        let voter = common.servers.is_voter(id);
        if self.phase > Phase::Discovery {
            if accepted > self.epoch && voter {
                return Err(format!("server {id} has already accepted epoch {accepted}"));
            }
            if let Some(learner) = self.learners.get_mut(&link) {
                learners::ask(link, learner, self.epoch, common);
            }
        }
        if self.phase == Phase::Discovery {
            self.epoch = self.epoch.max(accepted + 1);
            if voter {
                self.voters[VOTERS_CONNECTED].insert(id);
            }
            self.advance(common);
        }
        Ok(())
    }

    /// A learner has sent something.
    pub(super) fn packet(
        &mut self,
        link: LinkId,
        packet: Packet,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        let Some(learner) = self.learners.get_mut(&link) else { return Ok(()) };
        learner.heard_ms = common.now_ms;
        let (id, step) = (learner.info.id, learner.step);
        match packet {
            Packet::AckEpoch { last_zxid, current_epoch } if step == Step::Asked => {
                learner.step = Step::Promised(last_zxid);
                let voter = common.servers.is_voter(id);
                if let (Phase::Promises, Some(epoch)) = (self.phase, current_epoch) {
                    let has_more = (epoch, last_zxid) > self.elected_for;
                    if has_more && common.servers.current.is_voter(id) {
                        return Err(format!(
                            "server {id} has a newer history: epoch {epoch}, transaction 0x{last_zxid:x}"
                        ));
                    }
                    // Who is only proposed to have a vote must give way if a quorum does without it.
                    if voter {
                        let promised =
                            if has_more { &mut self.ahead } else { &mut self.voters[VOTERS_EPOCH_ACKED] };
                        promised.insert(id);
                    }
                    self.advance(common);
                } else if self.phase == Phase::Promises {
                    // It has promised this epoch before, and cannot do so twice. Others may; else the next epoch must do.
                    let may_promise = |id| {
                        let asked = |learner: &Learner| learner.info.id == id && learner.step == Step::Asked;
                        self.voters[VOTERS_EPOCH_ACKED].contains(&id) || self.learners.values().any(asked)
                    };
                    if !common.servers.is_quorum(may_promise) {
                        return Err(format!(
                            "server {id} has already accepted epoch {} from another leader",
                            self.epoch
                        ));
                    }
                } else {
                    self.synchronize(link, last_zxid, common);
                }
            }
            Packet::Acks { last, .. } if zxid::counter(last) == 0 => {
                // The second one, behind UPTODATE, says nothing new.
                if step == Step::Synchronizing && last == zxid::first_of(self.epoch) {
                    learner.step = Step::Synchronized;
                    if self.phase == Phase::Broadcast {
                        learner.step = Step::Serving;
                        common.effects.push(Effect::Send(link, Packet::UpToDate));
                    } else if common.servers.is_voter(id) {
                        self.voters[VOTERS_SYNCHRONIZED].insert(id);
                        self.advance(common);
                    }
                }
            }
            Packet::Acks { last, .. } if step >= Step::Synchronizing => {
                learner.acked = learner.acked.max(last.min(self.proposed));
                self.commit(common);
            }
            Packet::Request(ForwardedRequest { op: op::SYNC, .. }) => match self.outstanding.is_empty() {
                true => common.effects.push(Effect::Send(link, Packet::Sync)),
                false => self.syncs.push_back((self.proposed, link)),
            },
            Packet::Request(request) if self.phase == Phase::Broadcast => {
                common.effects.push(Effect::Request(link, request));
            }
            packet => learners::hear(&mut self.learners, link, packet, common),
        }
        Ok(())
    }

    /// Sends a learner what it lacks; from now on it gets all that is proposed.
    fn synchronize(&mut self, link: LinkId, last_zxid: i64, common: &mut CommonPeerState) {
        let Some(learner) = self.learners.get_mut(&link) else { return };
        let committed = learners::send_history(link, learner, last_zxid, self.committed, self.epoch, common);
        let effects = &mut common.effects;
        if !learner.info.observer {
            let outstanding = self.outstanding.iter().filter_map(|txns| txns.after(committed));
            effects.extend(outstanding.map(|txns| Effect::Send(link, Packet::Proposals(txns))));
        }
        let config = common.servers.next.as_ref().unwrap_or(&common.servers.current).to_string();
        effects.push(Effect::Send(link, Packet::NewLeader { epoch: self.epoch, config }));
    }

    /// A link is gone.
    pub(super) fn closed(&mut self, link: LinkId) {
        self.learners.remove(&link);
        self.syncs.retain(|(_, of)| *of != link);
    }

    /// When [`Leader::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        self.next_ping_ms
    }

    /// Twice a tick: tells the learners that it is there, and sees whether a quorum of them is.
    pub(super) fn tick(&mut self, common: &mut CommonPeerState) -> Result<(), Reason> {
        if common.now_ms < self.next_ping_ms {
            return Ok(());
        }
        self.next_ping_ms = common.now_ms + (common.settings.tick_ms / 2).max(1);
        let now_ms = common.now_ms;
        // Who answers and stores nothing holds all writes up.
        let (acked, proposed) = (self.committed, self.proposed);
        for learner in self.learners.values_mut().filter(|learner| learner.step == Step::Serving) {
            let has = learner.acked.max(acked);
            learner.owes = learner.owes.filter(|(zxid, _)| *zxid > has);
            if learner.owes.is_none() && has < proposed && !learner.info.observer {
                learner.owes = Some((proposed, now_ms));
            }
        }
        learners::part_with_silent(&mut self.learners, common);
        if self.phase < Phase::Broadcast {
            return match now_ms > self.deadline_ms {
                true => Err("no quorum of followers synchronized in time (initLimit)".to_owned()),
                false => Ok(()),
            };
        }
        if !common.servers.is_quorum(|id| self.has(id, common)) {
            return Err("it has lost its quorum of followers".to_owned());
        }
        // An oracle may have let it go on without those who have not acknowledged what waits.
        self.commit(common);
        learners::ping(&self.learners, self.proposed, common);
        Ok(())
    }

    /// Ends its leadership.
    pub(super) fn resign(self, common: &mut CommonPeerState) {
        common.effects.extend(self.learners.into_keys().map(Effect::HangUp));
    }
}
