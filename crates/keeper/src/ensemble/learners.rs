//! Tracks the learners that replicate from this server: all followers and observers of a leader, or the
//! observers of a follower.

use std::collections::BTreeMap;

use streamkeeper_diagnostics::warn;
use streamkeeper_keeper_database::txns::Txns;

use super::committed_log::SyncPlan;
use super::common::CommonPeerState;
use super::members::ServerId;
use super::packet::Packet;
use super::{Effect, LinkId};

/// The information that a learner sends about itself when it connects.
#[derive(Debug, Clone)]
pub struct LearnerInfo {
    /// The learner's server id.
    pub id: ServerId,
    /// Whether the learner is an observer.
    pub observer: bool,
    /// The highest epoch that the learner has accepted.
    pub(super) accepted_epoch: i64,
    pub(super) config_version: i64,
}

/// The synchronization phase of a learner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// The learner has connected and identified itself.
    Connected,
    /// LEADERINFO was sent with the epoch.
    EpochSent,
    /// The learner has accepted the epoch, and reported its last zxid.
    EpochAcked(i64),
    /// The learner is receiving its missing transactions, and all new ones.
    Synchronizing,
    /// The learner has acknowledged NEWLEADER, so it has the leader's history.
    Synchronized,
    /// UPTODATE was sent, and the learner serves clients.
    Serving,
}

/// A follower or observer that replicates from this server.
#[derive(Debug)]
pub(super) struct Learner {
    pub info: LearnerInfo,
    pub step: Step,
    /// The last zxid that the learner has acknowledged as durable.
    pub acked: i64,
    /// A zxid that the learner has not acknowledged, and when the wait for it started, in ms.
    pub awaited_ack: Option<(i64, i64)>,
    pub last_packet_ms: i64,
}

/// The connected learners, by link.
pub(super) type Learners = BTreeMap<LinkId, Learner>;

/// Registers a learner, unless it has a newer configuration. Returns whether it was admitted.
pub(super) fn admit(
    learners: &mut Learners,
    link: LinkId,
    info: LearnerInfo,
    common: &mut CommonPeerState,
) -> bool {
    if info.config_version > common.servers.current.version {
        warn!(Retry, server = info.id, "rejected a learner that has a newer configuration");
        common.effects.push(Effect::HangUp(link));
        return false;
    }

    // Close the learner's previous connection: it is dead, even if this server has not noticed yet.
    let old_link = learners.iter().find(|(_, learner)| learner.info.id == info.id).map(|(link, _)| *link);
    if let Some(old_link) = old_link {
        learners.remove(&old_link);
        common.effects.push(Effect::HangUp(old_link));
    }

    let last_packet_ms = common.now_ms;
    learners
        .insert(link, Learner { info, step: Step::Connected, acked: 0, awaited_ack: None, last_packet_ms });
    true
}

pub(super) fn send_epoch(link: LinkId, learner: &mut Learner, epoch: i64, common: &mut CommonPeerState) {
    learner.step = Step::EpochSent;
    common.effects.push(Effect::Send(link, Packet::LeaderInfo { epoch }));
}

/// Sends a learner the committed transactions that it lacks. Returns the last committed zxid in the history.
pub(super) fn send_history(
    link: LinkId,
    learner: &mut Learner,
    last_zxid: i64,
    committed: i64,
    epoch: i64,
    common: &mut CommonPeerState,
) -> i64 {
    learner.step = Step::Synchronizing;
    learner.last_packet_ms = common.now_ms;

    let committed = common.history.last_zxid_up_to(committed);
    let plan = common.history.plan(last_zxid, committed, epoch);
    tracing::info!(
        server = learner.info.id,
        last_zxid = format_args!("0x{last_zxid:x}"),
        committed = format_args!("0x{committed:x}"),
        ?plan,
        "synchronizing a learner"
    );

    let effects = &mut common.effects;
    match plan {
        SyncPlan::Diff(after) => {
            effects.push(Effect::Send(link, Packet::Diff(committed.max(after))));
            let (from_log, recent) = common.history.locate_range(after, committed);
            if let Some((after, up_to)) = from_log {
                effects.push(Effect::SendLogged(link, after, up_to));
            }
            effects.extend(recent.into_iter().map(|txns| Effect::Send(link, Packet::Committed(txns))));
        }
        SyncPlan::Trunc(to) => {
            debug_assert_eq!(to, committed, "the learner would lack committed transactions after TRUNC");
            effects.push(Effect::Send(link, Packet::Trunc(to)));
        }
        SyncPlan::Snap => effects.push(Effect::SendSnapshot(link)),
    }
    committed
}

/// Handles the packets that are valid in any phase. Any other packet disconnects the learner.
pub(super) fn on_other_packet(
    learners: &mut Learners,
    link: LinkId,
    packet: Packet,
    common: &mut CommonPeerState,
) {
    match packet {
        Packet::Ping { touched, .. } => {
            let touched = touched.unwrap_or_default();
            if !touched.is_empty() {
                common.effects.push(Effect::Touch(touched));
            }
        }
        Packet::Revalidate { session_id, timeout_ms } => {
            common.effects.push(Effect::Revalidate(link, session_id, timeout_ms));
        }
        packet => {
            let what = common.protocol_violation(format!("{packet:?}"));
            let server = learners.remove(&link).map(|learner| learner.info.id);
            warn!(Retry, server, what, "a learner sent an unexpected packet");
            common.effects.push(Effect::HangUp(link));
        }
    }
}

/// Disconnects learners that are silent or do not acknowledge proposals in time, because they can stall all
/// writes.
pub(super) fn disconnect_timed_out(learners: &mut Learners, common: &mut CommonPeerState) {
    let settings = &common.settings;
    let now_ms = common.now_ms;
    let sync_ms = settings.sync_limit * settings.tick_ms;
    let init_ms = settings.init_limit * settings.tick_ms;

    let effects = &mut common.effects;
    learners.retain(|link, learner| {
        let limit_ms = if learner.step >= Step::Synchronized { sync_ms } else { init_ms };
        let timed_out = now_ms - learner.last_packet_ms > limit_ms
            || learner.awaited_ack.is_some_and(|(_, since_ms)| now_ms - since_ms > sync_ms);
        if timed_out {
            warn!(Retry, server = learner.info.id, "a learner timed out");
            effects.push(Effect::HangUp(*link));
        }
        !timed_out
    });
}

/// Pings all synchronized learners.
pub(super) fn ping(learners: &Learners, zxid: i64, common: &mut CommonPeerState) {
    let synchronized = learners.iter().filter(|(_, learner)| learner.step >= Step::Synchronized);
    let pings = synchronized.map(|(link, _)| Effect::Send(*link, Packet::Ping { zxid, touched: None }));
    common.effects.extend(pings);
}

/// Sends committed transactions to the observers.
pub(super) fn inform(learners: &Learners, committed: &[Txns], common: &mut CommonPeerState) {
    let needs_informs = |learner: &Learner| learner.info.observer && learner.step >= Step::Synchronizing;
    for (link, _) in learners.iter().filter(|(_, learner)| needs_informs(learner)) {
        let informs = committed.iter().map(|txns| Effect::Send(*link, Packet::Informs(txns.clone())));
        common.effects.extend(informs);
    }
}
