//! The learner's (follower's or observer's) side of the Zab protocol: it accepts the leader's epoch,
//! synchronizes, and then logs and applies the leader's transactions.

use streamkeeper_diagnostics::warn;
use streamkeeper_keeper_database::storage::snapshot_reader::ReceivedSnapshot as Snapshot;
use streamkeeper_keeper_database::txns::Txns;
use streamkeeper_keeper_database::zxid;

use super::common::{CommonPeerState, Reason};
use super::learners::LearnerInfo;
use super::members::{Members, ServerId};
use super::packet::Packet;
use super::relay::Relay;
use super::{Effect, LinkId, Role, reconfig};

/// Delay before reconnecting to a leader that does not respond, in ms. The leader may not know yet that it
/// was elected. It may also have died, so the attempts are limited to [`MAX_CONNECT_ATTEMPTS`]. An observer
/// that replicates from followers makes that many attempts with followers before it tries the leader.
const RECONNECT_DELAY_MS: i64 = 100;
const MAX_CONNECT_ATTEMPTS: u32 = 5;

/// The Zab phase of a learner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Connecting to the leader, or waiting until the given time to retry.
    Dialling(Option<i64>),
    /// FOLLOWERINFO or OBSERVERINFO was sent. Waiting for the leader's epoch.
    InfoSent,
    /// ACKEPOCH was sent. Waiting for DIFF, TRUNC or SNAP.
    EpochAcked,
    /// Waiting for the announced snapshot.
    Snapshot,
    /// Receiving the missing transactions.
    Synchronizing,
    /// NEWLEADER has arrived, and is acknowledged once the log is durable up to this zxid.
    Storing(i64),
    /// The leader's history is durable. Waiting for UPTODATE.
    Synchronized,
    /// Serving clients.
    Serving,
}

/// The state machine of a follower or observer.
#[derive(Debug)]
pub(super) struct Learner {
    leader: ServerId,
    /// The last zxid with which the leader was elected, or 0 if it was designated.
    elected_zxid: i64,
    /// The server to replicate from: the leader, or a follower.
    source: ServerId,
    link: Option<LinkId>,
    phase: Phase,
    connect_attempts: u32,
    /// Whether this server connected as an observer.
    is_observer: bool,
    epoch: i64,
    /// The last zxid received.
    received_zxid: i64,
    /// The first zxid received in this epoch.
    first_zxid_in_epoch: i64,
    /// The last zxid that the leader has reported as committed.
    committed_zxid: i64,
    /// The last zxid acknowledged to the leader.
    acked_zxid: i64,
    /// The deadline for the leader's next packet.
    deadline_ms: i64,
    /// The observers that replicate from this server.
    relay: Relay,
}

impl Learner {
    /// Starts connecting to `leader`.
    pub(super) fn new(leader: ServerId, elected_zxid: i64, common: &mut CommonPeerState) -> Self {
        let mut learner = Learner {
            leader,
            elected_zxid,
            source: leader,
            link: None,
            phase: Phase::Dialling(None),
            connect_attempts: 0,
            is_observer: common.servers.current.is_observer(common.id),
            epoch: 0,
            received_zxid: common.history.last_zxid(),
            first_zxid_in_epoch: 0,
            committed_zxid: 0,
            acked_zxid: 0,
            deadline_ms: common.now_ms + common.settings.init_limit * common.settings.tick_ms,
            relay: Relay::default(),
        };
        learner.dial(common);
        learner
    }

    /// Connects to the replication source. If followers serve observers, an observer tries them in turn
    /// before the leader.
    fn dial(&mut self, common: &mut CommonPeerState) {
        self.phase = Phase::Dialling(None);
        self.connect_attempts += 1;

        let leader = self.leader;
        let followers: Vec<ServerId> =
            if self.is_observer && common.settings.relays && self.connect_attempts <= MAX_CONNECT_ATTEMPTS {
                common.servers.current.voters().filter(|id| *id != leader).collect()
            } else {
                Vec::new()
            };
        // Offset by the server id, to spread observers over the followers.
        let next = common.relays_tried.wrapping_add(common.id as usize);
        let Some(follower) = next.checked_rem(followers.len()).and_then(|index| followers.get(index)) else {
            self.source = leader;
            return common.effects.push(Effect::Dial(leader));
        };

        common.relays_tried += 1;
        self.source = *follower;
        common.effects.push(Effect::DialRelay(*follower));
    }

    pub(super) fn leader(&self) -> ServerId {
        self.leader
    }

    /// The server from which this learner replicates.
    pub(super) fn source(&self) -> ServerId {
        self.source
    }

    pub(super) fn relay(&self) -> &Relay {
        &self.relay
    }

    /// Handles the first packet of an observer. Returns whether this server can serve it.
    pub(super) fn on_learner_info(
        &mut self,
        link: LinkId,
        info: LearnerInfo,
        common: &mut CommonPeerState,
    ) -> bool {
        let can_relay = info.observer && common.settings.relays && self.is_serving() && !self.is_observer;
        if can_relay {
            self.relay.on_learner_info(link, info, self.epoch, common);
        }
        can_relay
    }

    /// The leader's epoch, once this learner is synchronized.
    pub(super) fn epoch(&self) -> Option<i64> {
        matches!(self.phase, Phase::Synchronized | Phase::Serving).then_some(self.epoch)
    }

    /// Whether the leader has not responded yet.
    pub(super) fn is_connecting(&self) -> bool {
        matches!(self.phase, Phase::Dialling(_) | Phase::InfoSent)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Whether a connection attempt to server `id` is in progress.
    pub(super) fn is_dialling(&self, id: ServerId) -> bool {
        self.phase == Phase::Dialling(None) && self.source == id
    }

    /// Handles the result of a connection attempt. `link` is `None` if it failed.
    pub(super) fn on_dial_result(
        &mut self,
        link: Option<LinkId>,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        match link {
            Some(link) => {
                self.link = Some(link);
                self.phase = Phase::InfoSent;
                let greeting = Packet::LearnerInfo {
                    id: common.id,
                    observer: self.is_observer,
                    accepted_epoch: common.epochs.accepted,
                    config_version: common.servers.current.version,
                };
                common.effects.push(Effect::Send(link, greeting));
            }
            None => self.schedule_reconnect(common)?,
        }
        Ok(())
    }

    fn schedule_reconnect(&mut self, common: &CommonPeerState) -> Result<(), Reason> {
        let relays = u32::from(self.is_observer && common.settings.relays);
        if self.connect_attempts >= MAX_CONNECT_ATTEMPTS * (1 + relays) {
            return Err("it is not the leader, or is unreachable".to_owned());
        }
        self.phase = Phase::Dialling(Some(common.now_ms + RECONNECT_DELAY_MS));
        Ok(())
    }

    /// Handles a packet from the leader, or from one of this server's observers.
    pub(super) fn on_packet(
        &mut self,
        link: LinkId,
        packet: Packet,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        if self.link != Some(link) {
            self.relay.on_packet(link, packet, self.epoch, self.committed_zxid, common);
            return Ok(());
        }

        let settings = &common.settings;
        let limit = match self.phase {
            Phase::Synchronized | Phase::Serving => settings.sync_limit,
            _ => settings.init_limit,
        };
        self.deadline_ms = common.now_ms + limit * settings.tick_ms;

        let synchronizing = matches!(
            self.phase,
            Phase::Synchronizing | Phase::Storing(_) | Phase::Synchronized | Phase::Serving
        );
        match packet {
            Packet::LeaderInfo { epoch } if self.phase == Phase::InfoSent => {
                self.accept_epoch(link, epoch, common)?
            }
            Packet::Diff(_) if self.phase == Phase::EpochAcked => {
                self.begin_synchronization(self.received_zxid)
            }
            Packet::Trunc(to) if self.phase == Phase::EpochAcked && !self.may_truncate_to(to, common) => {
                // Reconnect to request a snapshot. Retain the local state until it arrives, so that no
                // committed transaction is lost.
                warn!(
                    Retry,
                    to = format_args!("0x{to:x}"),
                    "truncating the log would not result in the leader's history; requesting a snapshot"
                );
                common.needs_snapshot = true;
                self.link = None;
                common.effects.push(Effect::HangUp(link));
                self.dial(common);
            }
            Packet::Trunc(to) if self.phase == Phase::EpochAcked => {
                warn!(
                    NoEffect,
                    from = format_args!("0x{:x}", self.received_zxid),
                    to = format_args!("0x{to:x}"),
                    "truncating transactions that were never committed"
                );
                common.truncated(to);
                self.begin_synchronization(to);
            }
            Packet::Snap(_) if self.phase == Phase::EpochAcked => self.phase = Phase::Snapshot,
            Packet::Proposals(txns) if synchronizing => drop(self.accept_proposals(txns, common)?),
            Packet::Committed(txns) if synchronizing => {
                let last = txns.last_zxid();
                self.accept_proposals(txns, common)?;
                self.commit(last, common)?;
            }
            Packet::Commits { last, .. } if synchronizing => self.commit(last, common)?,
            Packet::Informs(txns) if synchronizing => {
                if let Some(last) = self.accept_proposals(txns, common)? {
                    self.commit(last, common)?;
                }
            }
            Packet::CommitAndActivate { zxid, leader } if synchronizing => {
                self.relay.activate_reconfig(zxid, leader, common);
                self.commit(zxid, common)?;
                self.activate_reconfig(leader, common);
            }
            Packet::InformAndActivate { txns, leader } if synchronizing => {
                if let Some(last) = self.accept_proposals(txns, common)? {
                    self.commit(last, common)?;
                    self.activate_reconfig(leader, common);
                }
            }
            Packet::NewLeader { epoch, config }
                if self.phase == Phase::Synchronizing && epoch == self.epoch =>
            {
                if common.settings.reconfig {
                    let members = Members::parse(&config)
                        .map_err(|error| format!("its configuration is invalid: {error}"))?;
                    // Drop a proposed configuration that the leader lacks, because it will never be
                    // committed.
                    common.servers.next.take_if(|next| *next != members);
                    common.propose_configuration(members);
                }
                self.phase = Phase::Storing(self.received_zxid);
                self.on_logged(common);
            }
            Packet::UpToDate if self.phase == Phase::Synchronized => {
                self.activate_reconfig(self.leader, common);
                if common.successor.is_some() {
                    return Ok(());
                }

                self.phase = Phase::Serving;
                let epoch_start = zxid::first_of(self.epoch);
                common
                    .effects
                    .push(Effect::Send(link, Packet::Acks { first: epoch_start, last: epoch_start }));
                let role = if self.is_observer { Role::Observing(link) } else { Role::Following(link) };
                common.effects.push(Effect::Role(role));
                self.on_logged(common);
            }
            Packet::Ping { zxid, .. } => common.effects.push(Effect::TellTouched(link, zxid)),
            Packet::Sync if self.phase == Phase::Serving => common.effects.push(Effect::Synced),
            Packet::Revalidated { session_id, valid } if self.phase == Phase::Serving => {
                common.effects.push(Effect::Revalidated(session_id, valid));
            }
            packet => {
                return Err(common.protocol_violation(format!("it sent an unexpected packet: {packet:?}")));
            }
        }
        Ok(())
    }

    /// Whether TRUNC results in the leader's history. It does not in these cases:
    ///
    /// - The local snapshot is newer, because it came from a leader that was never established.
    /// - The histories diverge earlier, as an oracle allows.
    /// - The leader was elected with later transactions. Apache ZooKeeper 3.8.0 can send such a TRUNC, and
    ///   then does not resend them.
    fn may_truncate_to(&self, zxid: i64, common: &CommonPeerState) -> bool {
        zxid >= self.elected_zxid && common.history.can_truncate_to(zxid)
    }

    /// Accepts the leader's proposed epoch, and responds with ACKEPOCH.
    fn accept_epoch(&mut self, link: LinkId, epoch: i64, common: &mut CommonPeerState) -> Result<(), Reason> {
        let accepted = common.epochs.accepted;
        if epoch < accepted {
            return Err(format!(
                "it proposed epoch {epoch}, but epoch {accepted} was already accepted from another leader"
            ));
        }

        // Omit the current epoch if `epoch` was accepted earlier, possibly from another leader, so that this
        // acknowledgement does not count towards a quorum again.
        let current_epoch = (epoch > accepted).then_some(common.epochs.current);
        if epoch > accepted {
            common.save_accepted(epoch);
        }
        self.epoch = epoch;
        self.phase = Phase::EpochAcked;

        // To force a snapshot, claim a zxid of a future epoch, which no leader has.
        let last_zxid = match (common.needs_snapshot, current_epoch) {
            (true, None) => zxid::first_of(epoch + 1),
            _ => self.received_zxid,
        };
        debug_assert_eq!(common.epochs.accepted, epoch, "an epoch is acknowledged before it is saved");
        common.effects.push(Effect::Send(link, Packet::AckEpoch { last_zxid, current_epoch }));
        Ok(())
    }

    /// Installs the snapshot that SNAP announced.
    pub(super) fn install_snapshot(
        &mut self,
        link: LinkId,
        snapshot: Box<Snapshot>,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        if self.link != Some(link) || self.phase != Phase::Snapshot {
            return Err(common.protocol_violation("it sent a snapshot without announcing it".to_owned()));
        }
        let zxid = snapshot.tree.last_zxid();
        common.install(snapshot);
        self.begin_synchronization(zxid);
        Ok(())
    }

    /// Starts synchronization after `zxid`. The local history up to `zxid` is committed, and matches the
    /// leader's.
    fn begin_synchronization(&mut self, zxid: i64) {
        self.received_zxid = zxid;
        self.committed_zxid = zxid;
        self.phase = Phase::Synchronizing;
    }

    /// Activates the proposed configuration, if it is committed. The leader must be established. If the leader
    /// or this server's role changes, discovery restarts.
    ///
    /// A configuration of this epoch can still be pending at UPTODATE. If it were activated, it would spread
    /// with this server's votes, and its voters could elect a leader that lacks committed transactions.
    fn activate_reconfig(&mut self, leader: ServerId, common: &mut CommonPeerState) {
        if !common.settings.reconfig {
            return;
        }

        let committed_zxid = self.committed_zxid.max(zxid::first_of(self.epoch));
        if common.servers.next.as_ref().is_some_and(|next| next.version <= committed_zxid) {
            common.activate_configuration();
        }
        if leader != self.leader || common.servers.current.is_observer(common.id) != self.is_observer {
            common.successor = Some(leader);
        }
    }

    /// Logs the transactions that are new, and queues them for commit. Returns the last zxid, or `None` if
    /// all were duplicates.
    fn accept_proposals(&mut self, txns: Txns, common: &mut CommonPeerState) -> Result<Option<i64>, Reason> {
        let Some(txns) = txns.after(self.received_zxid) else { return Ok(None) };
        let first = txns.first_zxid();
        let is_consecutive = first == self.received_zxid + 1;
        if !is_consecutive
            && zxid::epoch(first) == zxid::epoch(self.received_zxid)
            && zxid::counter(self.received_zxid) > 0
        {
            let received = self.received_zxid;
            return Err(common.protocol_violation(format!(
                "transaction 0x{first:x} arrived after 0x{received:x}: some are missing"
            )));
        }

        if self.received_zxid < zxid::first_of(self.epoch) {
            self.first_zxid_in_epoch =
                txns.after(zxid::first_of(self.epoch)).map_or(0, |txns| txns.first_zxid());
        }
        self.received_zxid = txns.last_zxid();
        common.effects.push(Effect::Learn(txns.clone()));
        common.log(&txns);

        if common.settings.relays && !self.is_observer {
            self.relay.queue_proposals(txns.clone());
        }
        if common.settings.reconfig
            && let Some((_, members)) = reconfig::last_reconfig(&txns)?
        {
            // A reconfiguration can overtake UPTODATE. It must not replace NEWLEADER's configuration before
            // that is active.
            if matches!(self.phase, Phase::Storing(_) | Phase::Synchronized) {
                self.activate_reconfig(self.leader, common);
            }
            common.propose_configuration(members);
        }
        Ok(Some(self.received_zxid))
    }

    fn commit(&mut self, zxid: i64, common: &mut CommonPeerState) -> Result<(), Reason> {
        if zxid > self.received_zxid {
            return Err(common.protocol_violation(format!(
                "it committed transaction 0x{zxid:x}, which was never received"
            )));
        }
        if zxid > self.committed_zxid {
            self.committed_zxid = zxid;
            common.effects.push(Effect::Commit(zxid));
            self.relay.commit(zxid, common);
        }
        Ok(())
    }

    /// Acknowledges the transactions that have become durable.
    pub(super) fn on_logged(&mut self, common: &mut CommonPeerState) {
        let Some(link) = self.link else { return };
        match self.phase {
            Phase::Storing(last) if common.durable >= last => {
                // Save the epoch only after its history is durable.
                common.save_current(self.epoch);
                self.phase = Phase::Synchronized;
                // Treat only the committed transactions as acknowledged, because uncommitted proposals still
                // need individual acknowledgements.
                self.acked_zxid = self.committed_zxid;
                let epoch_start = zxid::first_of(self.epoch);
                common
                    .effects
                    .push(Effect::Send(link, Packet::Acks { first: epoch_start, last: epoch_start }));
            }
            Phase::Serving if !self.is_observer => {
                let first =
                    (self.acked_zxid + 1).max(zxid::first_of(self.epoch) + 1).max(self.first_zxid_in_epoch);
                let last = common.durable;
                if last >= first {
                    debug_assert_eq!(
                        common.epochs.current, self.epoch,
                        "a proposal is acknowledged before its epoch is saved"
                    );
                    self.acked_zxid = last;
                    common.effects.push(Effect::Send(link, Packet::Acks { first, last }));
                }
            }
            _ => {}
        }
    }

    /// Handles a closed link to the leader or to an observer.
    pub(super) fn on_link_closed(
        &mut self,
        link: LinkId,
        common: &mut CommonPeerState,
    ) -> Result<(), Reason> {
        if self.link != Some(link) {
            self.relay.learners.remove(&link);
            return Ok(());
        }

        self.link = None;
        match self.phase {
            Phase::InfoSent => self.schedule_reconnect(common),
            _ => Err("the connection to it was lost".to_owned()),
        }
    }

    /// When [`Learner::tick`] is due.
    pub(super) fn next_tick_ms(&self) -> i64 {
        match self.phase {
            Phase::Dialling(Some(due_ms)) => due_ms.min(self.deadline_ms + 1),
            _ => (self.deadline_ms + 1).min(self.relay.next_tick_ms()),
        }
    }

    /// Checks the leader's timeout, retries the connection, and pings observers.
    pub(super) fn tick(&mut self, common: &mut CommonPeerState) -> Result<(), Reason> {
        if common.now_ms > self.deadline_ms {
            return Err("it timed out".to_owned());
        }
        if let Phase::Dialling(Some(due_ms)) = self.phase
            && due_ms <= common.now_ms
        {
            self.dial(common);
        }
        self.relay.tick(self.committed_zxid, common);
        Ok(())
    }

    /// Disconnects from the leader and from all observers.
    pub(super) fn leave_role(self, common: &mut CommonPeerState) {
        common.effects.extend(self.link.map(Effect::HangUp));
        self.relay.disconnect_observers(common);
    }
}
