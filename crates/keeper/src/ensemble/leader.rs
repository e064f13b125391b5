//! The leader's side of the Zab protocol: discovery, synchronization and broadcast.

mod broadcast;

use std::collections::{BTreeSet, VecDeque};

use streamkeeper_keeper_database::zxid;
use streamkeeper_zk_client::proto::numbers::op;

use super::common::{CommonPeerState, Reason};
use super::learners::{self, Learner, LearnerInfo, Learners, Step};
use super::members::ServerId;
use super::outstanding::OutstandingTxns;
use super::packet::{ForwardedRequest, Packet};
use super::{Effect, LinkId, Role};

/// The Zab phase of a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Waiting for a quorum to connect, so as to choose an epoch higher than any that its members have
    /// accepted.
    Discovery,
    /// Waiting for a quorum to accept the new epoch.
    EpochProposal,
    /// Waiting for a quorum to store the leader's history.
    Synchronization,
    /// The leader is established, and proposes transactions.
    Broadcast,
}

/// The state machine of an elected leader.
#[derive(Debug)]
pub(super) struct Leader {
    phase: Phase,
    epoch: i64,
    /// This server's current epoch and last zxid when it was elected.
    history_at_election: (i64, i64),
    /// The voters that have connected, acknowledged the epoch, and synchronized, indexed by the `VOTERS_*`
    /// constants.
    voters_by_step: [BTreeSet<ServerId>; 3],
    /// Servers that accepted the epoch and have a newer history, but vote only in the proposed configuration.
    proposed_voters_ahead: BTreeSet<ServerId>,
    learners: Learners,
    proposed_zxid: i64,
    committed_zxid: i64,
    outstanding: OutstandingTxns,
    /// The zxid of the uncommitted reconfig transaction, if any.
    pending_reconfig_zxid: Option<i64>,
    /// Pending `sync` requests: the zxid that must commit first, and the learner's link.
    pending_syncs: VecDeque<(i64, LinkId)>,
    /// The deadline for a quorum to synchronize (`initLimit`).
    deadline_ms: i64,
    next_ping_ms: i64,
}

const VOTERS_CONNECTED: usize = 0;
const VOTERS_EPOCH_ACKED: usize = 1;
const VOTERS_SYNCHRONIZED: usize = 2;

impl Leader {
    /// Starts discovery. The whole log counts as committed, because every follower will receive it.
    pub(super) fn new(common: &mut CommonPeerState) -> Self {
        let last = common.history.last_zxid();
        debug_assert!(common.durable >= last, "a leader's initial history is not durable");

        let mut leader = Leader {
            phase: Phase::Discovery,
            epoch: common.epochs.accepted + 1,
            history_at_election: (common.epochs.current, last),
            voters_by_step: Default::default(),
            proposed_voters_ahead: BTreeSet::new(),
            learners: Learners::new(),
            proposed_zxid: last,
            committed_zxid: last,
            outstanding: OutstandingTxns::default(),
            pending_reconfig_zxid: None,
            pending_syncs: VecDeque::new(),
            deadline_ms: common.now_ms + common.settings.init_limit * common.settings.tick_ms,
            next_ping_ms: common.now_ms + common.settings.tick_ms / 2,
        };
        leader.voters_by_step[VOTERS_CONNECTED].insert(common.id);
        leader.advance(common);
        leader
    }

    /// The epoch, once it is fixed.
    pub(super) fn epoch(&self) -> Option<i64> {
        (self.phase > Phase::Discovery).then_some(self.epoch)
    }

    /// Whether a quorum has synchronized, so that the leader can propose transactions.
    pub(super) fn is_established(&self) -> bool {
        self.phase == Phase::Broadcast
    }

    pub(super) fn learners(&self) -> &Learners {
        &self.learners
    }

    /// The number of `sync` requests that wait for earlier proposals to commit.
    pub(super) fn pending_syncs(&self) -> usize {
        self.pending_syncs.len()
    }

    /// Whether a server is this leader or one of its synchronized followers.
    pub(super) fn is_synchronized(&self, id: ServerId, common: &CommonPeerState) -> bool {
        let follows = |learner: &Learner| {
            learner.info.id == id && !learner.info.observer && learner.step >= Step::Synchronized
        };
        id == common.id || self.learners.values().any(follows)
    }

    /// Whether any other voter is synchronized.
    pub(super) fn has_synchronized_voter(&self, common: &CommonPeerState) -> bool {
        common.servers.voters().into_iter().any(|id| id != common.id && self.is_synchronized(id, common))
    }

    /// Advances through every phase whose quorum is complete.
    fn advance(&mut self, common: &mut CommonPeerState) {
        let is_quorum = |voters: &BTreeSet<ServerId>, common: &CommonPeerState| {
            common.servers.is_quorum(|id| voters.contains(&id))
        };

        if self.phase == Phase::Discovery && is_quorum(&self.voters_by_step[VOTERS_CONNECTED], common) {
            self.phase = Phase::EpochProposal;
            if !common.servers.is_majority(|id| self.voters_by_step[VOTERS_CONNECTED].contains(&id)) {
                // With an oracle (`oraclePath`), the other server may also have started an epoch alone. Round
                // up to an even epoch on the first voter and to an odd one on the other, so that they never
                // choose the same epoch.
                let is_first = common.servers.current.voters().next() == Some(common.id);
                self.epoch += i64::from((self.epoch % 2 == 0) != is_first);
            }
            debug_assert!(self.epoch > common.epochs.accepted, "epoch {} is started twice", self.epoch);
            common.save_accepted(self.epoch);
            self.voters_by_step[VOTERS_EPOCH_ACKED].insert(common.id);
            for (link, learner) in &mut self.learners {
                learners::send_epoch(*link, learner, self.epoch, common);
            }
        }

        if self.phase == Phase::EpochProposal
            && !self.proposed_voters_ahead.is_empty()
            && self.reconfig_was_never_committed(common)
        {
            self.voters_by_step[VOTERS_EPOCH_ACKED].append(&mut self.proposed_voters_ahead);
        }
        if self.phase == Phase::EpochProposal && is_quorum(&self.voters_by_step[VOTERS_EPOCH_ACKED], common) {
            self.phase = Phase::Synchronization;
            common.save_current(self.epoch);
            common.version_initial_configuration(self.epoch);
            self.voters_by_step[VOTERS_SYNCHRONIZED].insert(common.id);
            let epoch_acked: Vec<(LinkId, i64)> = self
                .learners
                .iter()
                .filter_map(|(link, learner)| match learner.step {
                    Step::EpochAcked(last_zxid) => Some((*link, last_zxid)),
                    _ => None,
                })
                .collect();
            for (link, last_zxid) in epoch_acked {
                self.synchronize(link, last_zxid, common);
            }
        }

        if self.phase == Phase::Synchronization
            && is_quorum(&self.voters_by_step[VOTERS_SYNCHRONIZED], common)
        {
            debug_assert_eq!(
                common.history.last_zxid(),
                self.history_at_election.1,
                "the history changed between the election and the broadcast"
            );
            self.phase = Phase::Broadcast;
            common.activate_configuration();
            self.proposed_zxid = zxid::first_of(self.epoch);
            self.committed_zxid = self.proposed_zxid;
            common.effects.push(Effect::Role(Role::Leading { epoch: self.epoch }));
            for (link, learner) in &mut self.learners {
                if learner.step == Step::Synchronized {
                    learner.step = Step::Serving;
                    common.effects.push(Effect::Send(*link, Packet::UpToDate));
                }
            }
        }
    }

    /// Whether the proposed configuration cannot have been committed, because too many current voters lack
    /// it. In that case a quorum of the current voters has every committed transaction. The log of a proposed
    /// voter with a newer history can then be truncated safely.
    ///
    /// Apache's leader steps down in this case, and then no server can lead. The server with the newest
    /// history cannot be elected, because servers without the proposal do not accept it as a candidate.
    fn reconfig_was_never_committed(&self, common: &CommonPeerState) -> bool {
        let Some(next) = &common.servers.next else { return false };
        let lacks_reconfig = |id: ServerId| {
            let is_before_reconfig =
                |step: Step| matches!(step, Step::EpochAcked(last_zxid) if last_zxid < next.version);
            self.learners.values().any(|learner| learner.info.id == id && is_before_reconfig(learner.step))
        };
        !common.servers.current.is_quorum(|id| !lacks_reconfig(id))
    }

    /// Handles the first packet of a learner.
    pub(super) fn on_learner_info(
        &mut self,
        link: LinkId,
        info: LearnerInfo,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        let id = info.id;
        let accepted = info.accepted_epoch;
        if !learners::admit(&mut self.learners, link, info, common) {
            return Ok(());
        }

        let is_voter = common.servers.is_voter(id);
        if self.phase > Phase::Discovery {
            if accepted > self.epoch && is_voter {
                return Err(format!("server {id} has already accepted epoch {accepted}"));
            }
            if let Some(learner) = self.learners.get_mut(&link) {
                learners::send_epoch(link, learner, self.epoch, common);
            }
        }
        if self.phase == Phase::Discovery {
            self.epoch = self.epoch.max(accepted + 1);
            if is_voter {
                self.voters_by_step[VOTERS_CONNECTED].insert(id);
            }
            self.advance(common);
        }
        Ok(())
    }

    /// Handles a packet from a learner.
    pub(super) fn on_packet(
        &mut self,
        link: LinkId,
        packet: Packet,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        let Some(learner) = self.learners.get_mut(&link) else { return Ok(()) };
        learner.last_packet_ms = common.now_ms;
        let id = learner.info.id;
        let step = learner.step;

        match packet {
            Packet::AckEpoch { last_zxid, current_epoch } if step == Step::EpochSent => {
                learner.step = Step::EpochAcked(last_zxid);
                let is_voter = common.servers.is_voter(id);
                if let (Phase::EpochProposal, Some(epoch)) = (self.phase, current_epoch) {
                    let has_newer_history = (epoch, last_zxid) > self.history_at_election;
                    if has_newer_history && common.servers.current.is_voter(id) {
                        return Err(format!(
                            "server {id} has a newer history: epoch {epoch}, transaction 0x{last_zxid:x}"
                        ));
                    }
                    // Do not count a proposed voter with a newer history yet. Its log is truncated only if a
                    // quorum forms without that voter, or if the reconfiguration was never committed.
                    if is_voter {
                        let epoch_acked = if has_newer_history {
                            &mut self.proposed_voters_ahead
                        } else {
                            &mut self.voters_by_step[VOTERS_EPOCH_ACKED]
                        };
                        epoch_acked.insert(id);
                    }
                    self.advance(common);
                } else if self.phase == Phase::EpochProposal {
                    // The learner accepted this epoch earlier, so its acknowledgement does not count. If the
                    // others cannot form a quorum, step down and retry with the next epoch.
                    let can_ack_epoch = |id| {
                        let awaits_ack =
                            |learner: &Learner| learner.info.id == id && learner.step == Step::EpochSent;
                        self.voters_by_step[VOTERS_EPOCH_ACKED].contains(&id)
                            || self.learners.values().any(awaits_ack)
                    };
                    if !common.servers.is_quorum(can_ack_epoch) {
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
                // An ACK with counter 0 acknowledges NEWLEADER. Its duplicate after UPTODATE is ignored.
                if step == Step::Synchronizing && last == zxid::first_of(self.epoch) {
                    learner.step = Step::Synchronized;
                    if self.phase == Phase::Broadcast {
                        learner.step = Step::Serving;
                        common.effects.push(Effect::Send(link, Packet::UpToDate));
                    } else if common.servers.is_voter(id) {
                        self.voters_by_step[VOTERS_SYNCHRONIZED].insert(id);
                        self.advance(common);
                    }
                }
            }
            Packet::Acks { last, .. } if step >= Step::Synchronizing => {
                learner.acked = learner.acked.max(last.min(self.proposed_zxid));
                self.commit(common);
            }
            Packet::Request(ForwardedRequest { op: op::SYNC, .. }) => {
                if self.outstanding.is_empty() {
                    common.effects.push(Effect::Send(link, Packet::Sync))
                } else {
                    self.pending_syncs.push_back((self.proposed_zxid, link))
                }
            }
            Packet::Request(request) if self.phase == Phase::Broadcast => {
                common.effects.push(Effect::Request(link, request));
            }
            packet => learners::on_other_packet(&mut self.learners, link, packet, common),
        }
        Ok(())
    }

    /// Sends a learner its missing transactions. From now on, the learner also receives every new
    /// transaction.
    fn synchronize(&mut self, link: LinkId, last_zxid: i64, common: &mut CommonPeerState) {
        debug_assert!(self.phase >= Phase::Synchronization, "no quorum has accepted the epoch");
        let Some(learner) = self.learners.get_mut(&link) else { return };
        let committed =
            learners::send_history(link, learner, last_zxid, self.committed_zxid, self.epoch, common);

        // Apache's learners activate NEWLEADER's configuration at UPTODATE, so it must not be that of an
        // outstanding transaction.
        let members = match &common.servers.next {
            Some(next) if self.pending_reconfig_zxid.is_none() => next,
            _ => &common.servers.current,
        };
        let new_leader = Packet::NewLeader { epoch: self.epoch, config: members.to_string() };
        common.effects.push(Effect::Send(link, new_leader));

        // Send proposals only after NEWLEADER, which would replace a proposed configuration. Before 3.9.3,
        // Apache's followers also disconnect if it separates a proposal from its commit (ZOOKEEPER-4394).
        if !learner.info.observer {
            let outstanding = self.outstanding.iter().filter_map(|txns| txns.after(committed));
            common.effects.extend(outstanding.map(|txns| Effect::Send(link, Packet::Proposals(txns))));
        }
    }

    /// Removes the learner of a closed link.
    pub(super) fn on_link_closed(&mut self, link: LinkId) {
        self.learners.remove(&link);
        self.pending_syncs.retain(|(_, sync_link)| *sync_link != link);
    }

    /// When [`Leader::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        self.next_ping_ms
    }

    /// Pings the learners, and checks that a quorum is still alive. Runs twice per tick.
    pub(super) fn tick(&mut self, common: &mut CommonPeerState) -> Result<(), Reason> {
        if common.now_ms < self.next_ping_ms {
            return Ok(());
        }
        self.next_ping_ms = common.now_ms + (common.settings.tick_ms / 2).max(1);

        let now_ms = common.now_ms;
        // Track overdue acknowledgements: a follower that responds to pings but logs nothing can stall all
        // writes.
        let acked = self.committed_zxid;
        let proposed = self.proposed_zxid;
        for learner in self.learners.values_mut().filter(|learner| learner.step == Step::Serving) {
            let acked_or_committed = learner.acked.max(acked);
            learner.awaited_ack = learner.awaited_ack.filter(|(zxid, _)| *zxid > acked_or_committed);
            if learner.awaited_ack.is_none() && acked_or_committed < proposed && !learner.info.observer {
                learner.awaited_ack = Some((proposed, now_ms));
            }
        }
        learners::disconnect_timed_out(&mut self.learners, common);

        if self.phase < Phase::Broadcast {
            return if now_ms > self.deadline_ms {
                Err("no quorum of followers synchronized in time (initLimit)".to_owned())
            } else {
                Ok(())
            };
        }
        if !common.servers.is_quorum(|id| self.is_synchronized(id, common)) {
            return Err("it has lost its quorum of followers".to_owned());
        }

        // Retry the commit, because the oracle (`oraclePath`) may now allow it without the missing
        // acknowledgements.
        self.commit(common);
        learners::ping(&self.learners, self.proposed_zxid, common);
        Ok(())
    }

    /// Steps down, and disconnects all learners.
    pub(super) fn resign(self, common: &mut CommonPeerState) {
        common.effects.extend(self.learners.into_keys().map(Effect::HangUp));
    }
}
