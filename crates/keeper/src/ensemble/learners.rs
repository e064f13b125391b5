//! Tracks the learners that replicate from this server: all followers and observers of a leader, or the
//! observers of a follower.

use std::collections::BTreeMap;

use super::history::SyncPlan;
use super::packet::Packet;
use super::peer::{CommonPeerState, LearnerInfo};
use super::{Effect, LinkId};
use crate::txns::Txns;

/// The synchronization phase of a learner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// It has come.
    Greeted,
    /// It has been told the epoch.
    Asked,
    /// It has given its promise, and its newest transaction.
    Promised(i64),
    /// It gets what it lacks, and all that is proposed.
    Synchronizing,
    /// It has the history with which the epoch began, and all since.
    Synchronized,
    /// It serves clients.
    Serving,
}

/// A follower or observer that replicates from this server.
#[derive(Debug)]
pub(super) struct Learner {
    pub info: LearnerInfo,
    pub step: Step,
    /// It has all transactions up to this one on its disk.
    pub acked: i64,
    /// A transaction that it has not acknowledged, and since when.
    pub owes: Option<(i64, i64)>,
    pub heard_ms: i64,
}

/// The connected learners, by link.
pub(super) type Learners = BTreeMap<LinkId, Learner>;

/// Takes another one, unless it knows a later configuration. Whether it does.
pub(super) fn admit(
    learners: &mut Learners,
    link: LinkId,
    info: LearnerInfo,
    common: &mut CommonPeerState,
) -> bool {
    if info.config_version > common.servers.current.version {
        tracing::warn!(server = info.id, "rejected a learner that has a newer configuration");
        common.effects.push(Effect::HangUp(link));
        return false;
    }
    // Its connection from before is dead, whether this server knows it or not.
    let before = learners.iter().find(|(_, learner)| learner.info.id == info.id).map(|(link, _)| *link);
    if let Some(before) = before {
        learners.remove(&before);
        common.effects.push(Effect::HangUp(before));
    }
    let heard_ms = common.now_ms;
    learners.insert(link, Learner { info, step: Step::Greeted, acked: 0, owes: None, heard_ms });
    true
}

/// Tells a learner the epoch that it is to follow.
pub(super) fn ask(link: LinkId, learner: &mut Learner, epoch: i64, common: &mut CommonPeerState) {
    learner.step = Step::Asked;
    common.effects.push(Effect::Send(link, Packet::LeaderInfo { epoch }));
}

/// Sends a learner all that it lacks and that is committed. Up to where.
pub(super) fn send_history(
    link: LinkId,
    learner: &mut Learner,
    last_zxid: i64,
    committed: i64,
    epoch: i64,
    common: &mut CommonPeerState,
) -> i64 {
    learner.step = Step::Synchronizing;
    learner.heard_ms = common.now_ms;
    let committed = common.history.last_up_to(committed);
    let plan = common.history.plan(last_zxid, committed, epoch);
    tracing::info!(
        server = learner.info.id,
        last_zxid = format_args!("0x{last_zxid:x}"),
        committed = format_args!("0x{committed:x}"),
        ?plan,
        "synchronizing a learner"
    );
    let effects = &mut common.effects;
    let after = match plan {
        SyncPlan::Diff(after) => {
            effects.push(Effect::Send(link, Packet::Diff(committed)));
            Some(after)
        }
        SyncPlan::Trunc(to) => {
            effects.push(Effect::Send(link, Packet::Trunc(to)));
            Some(to)
        }
        SyncPlan::Snap => {
            effects.push(Effect::SendSnapshot(link));
            None
        }
    };
    if let Some(after) = after {
        let (from_log, recent) = common.history.between(after, committed);
        if let Some((after, up_to)) = from_log {
            effects.push(Effect::SendLogged(link, after, up_to));
        }
        effects.extend(recent.into_iter().map(|txns| Effect::Send(link, Packet::Committed(txns))));
    }
    committed
}

/// A learner has sent what any may send at any time, or what has no place.
pub(super) fn hear(learners: &mut Learners, link: LinkId, packet: Packet, common: &mut CommonPeerState) {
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
            let what = common.breach(format!("{packet:?}"));
            let server = learners.remove(&link).map(|learner| learner.info.id);
            tracing::warn!(server, what, "a learner sent an unexpected packet");
            common.effects.push(Effect::HangUp(link));
        }
    }
}

/// Hangs up on those who were silent for too long, or store nothing: they hold all writes up.
pub(super) fn part_with_silent(learners: &mut Learners, common: &mut CommonPeerState) {
    let (settings, now_ms) = (&common.settings, common.now_ms);
    let (sync_ms, init_ms) = (settings.sync_limit * settings.tick_ms, settings.init_limit * settings.tick_ms);
    let effects = &mut common.effects;
    learners.retain(|link, learner| {
        let limit_ms = if learner.step >= Step::Synchronized { sync_ms } else { init_ms };
        let is_silent = now_ms - learner.heard_ms > limit_ms
            || learner.owes.is_some_and(|(_, since_ms)| now_ms - since_ms > sync_ms);
        if is_silent {
            tracing::warn!(server = learner.info.id, "a learner timed out");
            effects.push(Effect::HangUp(*link));
        }
        !is_silent
    });
}

/// Tells all that this server is there.
pub(super) fn ping(learners: &Learners, zxid: i64, common: &mut CommonPeerState) {
    let synchronized = learners.iter().filter(|(_, learner)| learner.step >= Step::Synchronized);
    let pings = synchronized.map(|(link, _)| Effect::Send(*link, Packet::Ping { zxid, touched: None }));
    common.effects.extend(pings);
}

/// Tells the observers among them what is committed.
pub(super) fn inform(learners: &Learners, committed: &[Txns], common: &mut CommonPeerState) {
    let are_told = |learner: &Learner| learner.info.observer && learner.step >= Step::Synchronizing;
    for (link, _) in learners.iter().filter(|(_, learner)| are_told(learner)) {
        let informs = committed.iter().map(|txns| Effect::Send(*link, Packet::Informs(txns.clone())));
        common.effects.extend(informs);
    }
}
