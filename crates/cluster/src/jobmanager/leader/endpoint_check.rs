//! Decides whether only some hosts are cut off from a service that a TaskManager suspects. Performs no I/O.
//!
//! A round has two steps. First the suspecting TaskManager, its peers and the leader probe the endpoint. If a peer
//! reaches it and the TaskManager does not, the TaskManager probes it once more.
//!
//! Invariants: a verdict needs a peer's success between two failures of the TaskManager, so a service that is down
//! for everyone, or has just returned, moves nothing. Rounds that reach the service back off, because MySQL blocks
//! a host after 100 connections without a handshake.

use std::collections::BTreeSet;

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_net::backoff::Backoff;

/// How long a step waits for responses. A host that has not responded by then has failed.
const STEP_TIMEOUT_MS: u64 = 3_000;

/// The pause after a round in which a probe has succeeded.
const BACKOFF: Backoff = Backoff::from_millis(2_000, 600_000);

/// A process that probes an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Prober {
    Leader,
    /// The TaskManager that suspects the endpoint.
    Reporter,
    Peer(WorkerId),
}

/// What a check needs next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CheckAction {
    /// Have the reporter, its peers and the leader probe the endpoint.
    ProbeAll,
    /// Have only the reporter probe it.
    ProbeReporter,
    /// The reporter is cut off from the endpoint, and these processes are not. At least one is a peer.
    CutOff(BTreeSet<Prober>),
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Step {
    #[default]
    Paused,
    Comparing,
    Confirming,
}

/// The check of one endpoint that one TaskManager suspects. Times are milliseconds of a monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct EndpointCheck {
    step: Step,
    step_ends_at: u64,
    /// The processes that have reached the endpoint in this round.
    reached: BTreeSet<Prober>,
    successful_rounds: u32,
}

impl EndpointCheck {
    /// When [`Self::advance`] is due.
    pub(crate) fn next_tick(&self) -> u64 {
        self.step_ends_at
    }

    /// Records the result of a probe of the current step.
    pub(crate) fn on_probed(&mut self, prober: Prober, is_reachable: bool, now: u64) {
        if self.step == Step::Confirming {
            self.step_ends_at = now;
        }
        if is_reachable {
            self.reached.insert(prober);
        }
    }

    /// Ends the current step if it is due.
    pub(crate) fn advance(&mut self, now: u64) -> Option<CheckAction> {
        if now < self.step_ends_at {
            return None;
        }

        let is_cut_off = !self.reached.contains(&Prober::Reporter)
            && self.reached.iter().any(|prober| matches!(prober, Prober::Peer(_)));
        self.step_ends_at = now + STEP_TIMEOUT_MS;
        match self.step {
            Step::Comparing if is_cut_off => {
                self.step = Step::Confirming;
                Some(CheckAction::ProbeReporter)
            }
            Step::Comparing | Step::Confirming if !self.reached.is_empty() => {
                self.step = Step::Paused;
                self.step_ends_at = now + BACKOFF.delay_ms(self.successful_rounds);
                self.successful_rounds = self.successful_rounds.saturating_add(1);
                is_cut_off.then(|| CheckAction::CutOff(std::mem::take(&mut self.reached)))
            }
            _ => {
                self.step = Step::Comparing;
                self.reached.clear();
                Some(CheckAction::ProbeAll)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a check for an hour. Returns the times of its verdicts, and the number of successful probes.
    fn run(reaches: impl Fn(&Prober, u64) -> bool) -> (Vec<u64>, usize) {
        let mut check = EndpointCheck::default();
        let mut verdicts = Vec::new();
        let mut success_count = 0;
        for now in (0..3_600_000).step_by(500) {
            let probers = match check.advance(now) {
                Some(CheckAction::ProbeAll) => vec![Prober::Reporter, Prober::Peer("b".into())],
                Some(CheckAction::ProbeReporter) => vec![Prober::Reporter],
                Some(CheckAction::CutOff(_)) => {
                    verdicts.push(now);
                    continue;
                }
                None => continue,
            };
            // Each probe comes a little after the previous one.
            for (prober, delay) in probers.into_iter().zip([0, 250]) {
                let is_reachable = reaches(&prober, now + delay);
                success_count += usize::from(is_reachable);
                check.on_probed(prober, is_reachable, now);
            }
        }
        (verdicts, success_count)
    }

    #[test]
    fn host_that_alone_is_cut_off_is_found_in_one_round_and_rarely_probed_later() {
        let (verdicts, success_count) = run(|prober, _| *prober != Prober::Reporter);
        assert!(verdicts[0] <= 2 * STEP_TIMEOUT_MS, "{verdicts:?}");
        assert!(success_count < 20, "{success_count}");
    }

    #[test]
    fn outage_for_all_hosts_has_no_verdict_whenever_it_ends() {
        for ends_at in (0..20_000).step_by(250).chain([u64::MAX]) {
            let (verdicts, success_count) = run(|_, now| now >= ends_at);
            assert!(verdicts.is_empty() && success_count < 40, "{ends_at}: {verdicts:?}, {success_count}");
        }
    }

    #[test]
    fn path_that_opens_after_a_long_outage_is_found_at_once() {
        let (verdicts, _) = run(|prober, now| *prober != Prober::Reporter && now >= 1_000_000);
        assert!(verdicts[0] <= 1_000_000 + 3 * STEP_TIMEOUT_MS, "{verdicts:?}");
    }
}
