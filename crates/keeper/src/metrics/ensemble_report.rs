//! Reports an ensemble member's metrics under ZooKeeper's names.

use super::{Metric, Number, Value, summary};
use crate::core::Core;
use crate::ensemble::State;
use crate::member_status::Learner;

/// The gauges of an ensemble member. Some exist only on the leader.
pub(super) fn gauges(core: &Core) -> Vec<Metric> {
    let Some(standing) = core.standing().filter(|standing| standing.leader.is_some()) else {
        return Vec::new();
    };
    let gauge = |name, value: i64| Metric { name, value: Value::Gauge(Number::Whole(value)) };
    let count = |name, value: usize| gauge(name, value as i64);
    let mut gauges = vec![count("quorum_size", standing.members.voters().count())];
    let observers = standing.learners.iter().filter(|learner| learner.synchronized && learner.observer);
    if standing.state == State::Following && standing.settings.relays {
        gauges.push(count("synced_observers", observers.count()));
    }

    if standing.state == State::Leading {
        let count_synced = |predicate: &dyn Fn(&Learner) -> bool| {
            standing.learners.iter().filter(|learner| learner.synchronized && predicate(learner)).count()
        };
        let has_vote = |learner: &Learner| standing.members.is_voter(learner.id);
        let sizes = core.counters().figures.ensemble.proposal_sizes;
        gauges.extend([
            count("learners", standing.learners.len()),
            count("synced_followers", count_synced(&|learner| !learner.observer)),
            count(
                "synced_non_voting_followers",
                count_synced(&|learner| !learner.observer && !has_vote(learner)),
            ),
            count("synced_observers", count_synced(&|learner| learner.observer)),
            count("pending_syncs", standing.pending_syncs),
            gauge("leader_uptime", core.serving_ms()),
            gauge("last_proposal_size", sizes.last),
            gauge("max_proposal_size", sizes.max),
            gauge("min_proposal_size", sizes.min),
        ]);
    }
    gauges
}

/// The ensemble counters.
pub(super) fn counters(core: &Core) -> Vec<Metric> {
    let ensemble_metrics = &core.counters().figures.ensemble;
    let committed = if core.standing().is_some() { core.counters().transactions } else { 0 };
    let all = [
        ("looking_count", ensemble_metrics.looked),
        ("learner_proposal_received_count", ensemble_metrics.learned_txns - ensemble_metrics.informed_txns),
        ("learner_commit_received_count", ensemble_metrics.learner_commits),
        ("request_commit_queued", committed),
        ("diff_count", ensemble_metrics.diffs),
        ("snap_count", ensemble_metrics.snapshots),
        ("revalidate_count", ensemble_metrics.revalidated),
    ];
    all.into_iter().map(|(name, value)| Metric { name, value: Value::Counter(value) }).collect()
}

/// The ensemble summaries.
pub(super) fn summaries(core: &Core) -> Vec<Metric> {
    let figures = &core.counters().figures.ensemble;
    let mut metrics = vec![
        summary("election_time", &figures.election),
        summary("unavailable_time", &figures.unavailable),
        summary("leader_unavailable_time", &figures.leader_unavailable),
        summary("follower_sync_time", &figures.follower_sync),
        summary("observer_sync_time", &figures.observer_sync),
        summary("quorum_ack_latency", &figures.quorum_ack),
        summary("commit_propagation_latency", &figures.commit_propagation),
    ];
    let lengths = figures.learner_queues.iter().map(|(id, (lengths, _))| (id.to_string(), lengths.figures()));
    let times = figures.learner_queues.iter().map(|(id, (_, times))| (id.to_string(), times.figures()));
    metrics.extend([
        Metric { name: "learner_handler_qp_size", value: Value::SummarySet(lengths.collect()) },
        Metric { name: "learner_handler_qp_time_ms", value: Value::SummarySet(times.collect()) },
    ]);
    metrics
}
