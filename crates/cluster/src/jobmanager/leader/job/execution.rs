//! The leader's record of an execution: one attempt of a subtask. Performs no I/O.

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::monitoring::calls::LongRunningCall;
use streamkeeper_dataflow::monitoring::hot_key::HotKey;
use streamkeeper_dataflow::monitoring::table_status::SourceStatus;

/// Minimum window over which rates are computed.
const RATE_WINDOW_MS: u64 = 5_000;

/// A task that has reported nothing for this long is assumed not to have changed since.
const IDLE_TIMEOUT_MS: u64 = 2_000;

/// The state of an execution, as in Flink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecutionState {
    /// The task has no slot yet.
    Created,
    /// The task was sent to its TaskManager.
    Deploying,
    /// The task processes records.
    Running,
    /// The task has processed all its input.
    Finished,
    /// The task was stopped.
    Canceled,
    /// The task has failed, or its TaskManager was lost.
    Failed,
}

impl ExecutionState {
    /// The state's name in the REST API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Created => "CREATED",
            Self::Deploying => "DEPLOYING",
            Self::Running => "RUNNING",
            Self::Finished => "FINISHED",
            Self::Canceled => "CANCELED",
            Self::Failed => "FAILED",
        }
    }

    pub(crate) fn is_terminal(self) -> bool {
        matches!(self, Self::Finished | Self::Canceled | Self::Failed)
    }

    pub(crate) fn is_running_or_finished(self) -> bool {
        matches!(self, Self::Running | Self::Finished)
    }
}

/// One attempt of a subtask.
#[derive(Debug, Clone)]
pub(crate) struct Execution {
    pub(crate) worker: WorkerId,
    pub(crate) attempt: u32,
    /// The state transitions, with their times in Unix milliseconds. The last is the current state.
    pub(crate) transitions: Vec<(ExecutionState, i64)>,
    pub(crate) samples: MetricSamples,
    /// The task's long-running call, and when it was reported, on the monotonic clock.
    pub(crate) call: Option<(LongRunningCall, u64)>,
    /// The most frequent key in the task's input.
    pub(crate) hot_key: Option<HotKey>,
    /// User-defined metrics.
    pub(crate) user_metrics: Vec<(String, f64)>,
    pub(crate) source: SourceStatus,
}

impl Execution {
    pub(crate) fn new(worker: WorkerId, attempt: u32, created_ms: i64) -> Self {
        let transitions = vec![(ExecutionState::Created, created_ms)];
        Self {
            worker,
            attempt,
            transitions,
            samples: MetricSamples::default(),
            call: None,
            hot_key: None,
            user_metrics: Vec::new(),
            source: SourceStatus::default(),
        }
    }

    pub(crate) fn state(&self) -> ExecutionState {
        self.transitions.last().map_or(ExecutionState::Created, |(state, _)| *state)
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.state().is_terminal()
    }

    /// Whether the task is not running yet, or began to run after this Unix time in milliseconds.
    pub(crate) fn has_started_after(&self, time_ms: i64) -> bool {
        !self.state().is_running_or_finished() || self.transitions.last().is_some_and(|(_, at)| *at > time_ms)
    }

    /// Transitions to `state`, unless that is the current state.
    pub(crate) fn transition_to(&mut self, state: ExecutionState, now: i64) {
        if self.state() != state {
            self.transitions.retain(|(earlier, _)| *earlier != state);
            self.transitions.push((state, now));
        }
    }

    /// Corrects the last state of a task that seemed cancelled but had finished.
    pub(crate) fn correct_to_finished(&mut self) {
        if let Some((_, at)) = self.transitions.pop() {
            self.transition_to(ExecutionState::Finished, at);
        }
    }
}

type MetricSample = (u64, Vec<i64>);

/// The latest metric values, and earlier ones from which rates are computed.
#[derive(Debug, Clone, Default)]
pub(crate) struct MetricSamples {
    /// The sample at the start of the rate window.
    base: Option<MetricSample>,
    /// Becomes `base` once it is old enough, so that a late report cannot shrink the window to almost zero.
    next_base: Option<MetricSample>,
    latest: Option<MetricSample>,
}

impl MetricSamples {
    /// The latest values; empty before there are any.
    pub(crate) fn values(&self) -> &[i64] {
        self.latest.as_ref().map_or(&[], |(_, values)| values)
    }

    /// Adds a sample. `now` is monotonic time.
    pub(crate) fn add(&mut self, values: Vec<i64>, now: u64) {
        if self.next_base.as_ref().is_none_or(|(at, _)| now - at >= RATE_WINDOW_MS) {
            self.base = self.next_base.replace((now, values.clone()));
        }
        self.latest = Some((now, values));
    }

    /// The increase of each value per second. `now` is monotonic time.
    pub(crate) fn rates(&self, now: u64) -> Vec<f64> {
        let Some((at, latest)) = &self.latest else { return Vec::new() };
        let Some((began, earlier)) = self.base.as_ref().or(self.next_base.as_ref()) else {
            return vec![0.0; latest.len()];
        };
        // Tasks report only changes, so silence means that the values are unchanged.
        let end = if now.saturating_sub(*at) > IDLE_TIMEOUT_MS { now } else { *at };
        let seconds = (end - began).max(1) as f64 / 1000.0;
        latest.iter().zip(earlier).map(|(new, old)| new.wrapping_sub(*old).max(0) as f64 / seconds).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_a_recent_window_and_decay_without_reports() {
        let mut samples = MetricSamples::default();
        assert!(samples.rates(0).is_empty());
        for second in 0..20i64 {
            samples.add(vec![second * 100, -second], second.unsigned_abs() * 1000);
        }
        assert_eq!(samples.rates(19_000), [100.0, 0.0], "a decreasing value should have the rate 0");
        samples.add(vec![19 * 100 + 1_000, 0], 20_000);
        assert!(samples.rates(20_000)[0] > 200.0);
        assert!(samples.rates(120_000)[0] < 20.0);
    }

    #[test]
    fn late_report_causes_no_rate_spike() {
        let mut samples = MetricSamples::default();
        for now in [0, 1_000, 2_000, 3_000, 4_000, 5_995, 6_000, 7_000] {
            samples.add(vec![now as i64 / 1_000 * 40], now);
            assert!(samples.rates(now)[0] <= 40.0, "at {now} ms: {:?}", samples.rates(now));
        }
    }

    #[test]
    fn repeated_state_transition_is_recorded_once() {
        let mut task = Execution::new("a".into(), 0, 5);
        task.transition_to(ExecutionState::Running, 7);
        task.transition_to(ExecutionState::Running, 9);
        assert_eq!(
            (task.transitions.as_slice(), task.is_terminal()),
            ([(ExecutionState::Created, 5), (ExecutionState::Running, 7)].as_slice(), false)
        );
        task.transition_to(ExecutionState::Canceled, 11);
        assert!(task.is_terminal());
        task.correct_to_finished();
        assert_eq!(task.transitions.last(), Some(&(ExecutionState::Finished, 11)));
    }
}
