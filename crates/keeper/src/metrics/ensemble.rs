//! Metrics of an ensemble member: its elections, and its traffic with other members.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::measurements::ResponseSizes;
use super::summary::{DetailedSummary, Summary};
use crate::ensemble::{ServerId, State};
use crate::member_status::{Learner, WriteRole};

/// Ensemble metrics, recorded by the server's thread. Times are in ms.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct EnsembleMetrics {
    /// The number of times that the member has started looking for a leader.
    pub looked: u64,
    /// The time from the start of an election until the member knew its result.
    pub election: Summary,
    /// The duration of each period in which this member was not part of an established quorum.
    /// `leader_unavailable` records only the periods after which this member became the leader.
    pub unavailable: Summary,
    pub leader_unavailable: Summary,
    /// The time from the election until the member was synchronized with the leader.
    pub follower_sync: Summary,
    pub observer_sync: Summary,
    /// The number of transactions received from the leader.
    pub(super) learned_txns: u64,
    /// How many of `learned_txns` this server received as an observer, already committed.
    pub(super) informed_txns: u64,
    /// Transactions that this learner has applied.
    pub learner_commits: u64,
    /// The number of learners that were synchronized with a diff. `snapshots` counts the learners that were
    /// synchronized with a snapshot.
    pub diffs: u64,
    pub snapshots: u64,
    /// Sessions that were revalidated after moving to another server.
    pub revalidated: u64,
    /// The latency from a transaction's proposal to its quorum acknowledgement. `commit_propagation` is the
    /// latency from the proposal until a learner applies the transaction.
    pub quorum_ack: DetailedSummary,
    pub commit_propagation: DetailedSummary,
    /// The sizes of this leader's proposals, in bytes.
    pub proposal_sizes: ResponseSizes,
    /// The length and waiting time of each learner's packet queue.
    pub(super) learner_queues: BTreeMap<ServerId, (Summary, DetailedSummary)>,
}

impl EnsembleMetrics {
    /// Counts transactions received from the leader. An observer (`observes`) receives only committed ones.
    pub(crate) fn learned(&mut self, txns: u64, observes: bool) {
        self.learned_txns += txns;
        self.informed_txns += if observes { txns } else { 0 };
    }

    /// The number of transactions from the leader that were written to the log.
    pub(super) fn logged(&self) -> u64 {
        self.learned_txns
    }

    /// Samples the length and latency of each learner's send queue.
    pub(crate) fn look_at(&mut self, learners: &[Learner]) {
        // Drop disconnected learners, so that servers outside the membership cannot grow the map.
        self.learner_queues.retain(|id, _| learners.iter().any(|learner| learner.id == *id));
        for learner in learners {
            let (lengths, times) = self.learner_queues.entry(learner.id).or_default();
            lengths.add(learner.traffic.waiting.load(Ordering::Relaxed) as u64);
            times.add(learner.traffic.waited_ms.load(Ordering::Relaxed));
        }
    }
}

/// Tracks a member's role changes, and measures the duration of each election.
#[derive(Debug, Default)]
pub(crate) struct RoleTracker {
    /// The state at the last observation, and whether the member was serving.
    previous_state: Option<(State, bool)>,
    looking_since_ms: i64,
    unavailable_since_ms: i64,
    elected_ms: i64,
    serving_since_ms: i64,
}

impl RoleTracker {
    /// Since when the member has served clients.
    pub(crate) fn serving_since_ms(&self) -> i64 {
        self.serving_since_ms
    }

    /// Records the member's current state, and updates the metrics if it has changed.
    pub(crate) fn observe(&mut self, state: State, serves: bool, now_ms: i64, metrics: &mut EnsembleMetrics) {
        let current = (state, serves);
        let (previous, was_serving) = match self.previous_state.replace(current) {
            Some(previous) if previous == current => return,
            Some(previous) => previous,
            None => {
                (self.looking_since_ms, self.unavailable_since_ms) = (now_ms, now_ms);
                (State::Looking, false)
            }
        };

        let elapsed_since = |ms: i64| (now_ms - ms).max(0) as u64;
        if was_serving && !serves {
            self.unavailable_since_ms = now_ms;
        }
        match (previous, state) {
            (State::Looking, State::Looking) => {}
            (_, State::Looking) => self.looking_since_ms = now_ms,
            (State::Looking, _) => {
                self.elected_ms = now_ms;
                // Record no election time for an observer, which only learns the result.
                if state != State::Observing {
                    metrics.election.add(elapsed_since(self.looking_since_ms));
                }
            }
            _ => {}
        }

        if serves && !was_serving {
            self.serving_since_ms = now_ms;
            metrics.unavailable.add(elapsed_since(self.unavailable_since_ms));
            match state {
                State::Leading => {
                    metrics.leader_unavailable.add(elapsed_since(self.unavailable_since_ms));
                    metrics.proposal_sizes = ResponseSizes::default();
                }
                State::Following => metrics.follower_sync.add(elapsed_since(self.elected_ms)),
                State::Observing => metrics.observer_sync.add(elapsed_since(self.elected_ms)),
                State::Looking => {}
            }
        }
    }
}

impl super::measurements::CoreMetrics {
    /// Counts a proposal, and records its size.
    pub(crate) fn proposed(&mut self, bytes: usize) {
        self.proposals += 1;
        self.ensemble.proposal_sizes.add(bytes as i64);
    }

    /// Records the latency from a transaction's proposal to its application. `role` is `None` when
    /// standalone.
    pub(crate) fn applied(&mut self, latency_ms: u64, role: Option<WriteRole>) {
        self.propagation_latency.add(latency_ms);
        match role {
            Some(WriteRole::Makes) => self.ensemble.quorum_ack.add(latency_ms),
            Some(WriteRole::Learns) => self.ensemble.commit_propagation.add(latency_ms),
            Some(WriteRole::Waits) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_time_is_measured_from_the_loss_of_the_previous_role() {
        let mut roles = RoleTracker::default();
        let mut figures = EnsembleMetrics::default();

        for (now_ms, state, serves) in [
            (100, State::Looking, false),
            (130, State::Following, false),
            (150, State::Following, true),
            (160, State::Following, true),
            (1000, State::Looking, false),
            (1200, State::Leading, false),
            (1500, State::Leading, true),
        ] {
            roles.observe(state, serves, now_ms, &mut figures);
        }

        let count_and_sum = |summary: &Summary| (summary.figures().count, summary.figures().sum);
        assert_eq!(count_and_sum(&figures.election), (2, 30 + 200));
        assert_eq!(count_and_sum(&figures.unavailable), (2, 50 + 500));
        assert_eq!(count_and_sum(&figures.leader_unavailable), (1, 500));
        assert_eq!(count_and_sum(&figures.follower_sync), (1, 20));
        assert_eq!(roles.serving_since_ms(), 1500);
    }
}
