//! Counters and gauges of tasks and jobs, under Flink's names.
//!
//! Writers touch relaxed atomics once per batch, never per record; readers take [`TaskMetrics::snapshot`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::calls::{CallTracker, LongRunningCall};
pub use super::counter::{Counter, Gauge};
use super::hot_key::HotKeys;
use super::source_confirmation::SourceConfirmation;
use super::table_status::SourceStatus;
use super::user_metrics::UserMetrics;
use crate::base::time::MIN_WATERMARK;

/// The current activity of a task: busy, idle or backpressured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskActivity {
    /// The task is processing, or waiting for an external system such as a database.
    Busy,
    /// The task is waiting for input.
    Idle,
    /// The task is waiting for output capacity.
    BackPressured,
}

/// Accumulates the time that a task spends in each activity. The current activity is included while it lasts,
/// so a task that never waits, or is stuck, is reported as such.
#[derive(Debug, Default)]
pub struct TimeSpent(Mutex<ActivityTotals>);

#[derive(Debug, Default, Clone, Copy)]
struct ActivityTotals {
    /// The total time, indexed by activity.
    total: [Duration; 3],
    /// The current activity and its start time. `None` before the task starts and after it ends.
    current_activity: Option<(TaskActivity, Instant)>,
}

impl ActivityTotals {
    fn accumulated_until(mut self, now: Instant) -> Self {
        if let Some((activity, since)) = self.current_activity {
            self.total[activity as usize] += now.saturating_duration_since(since);
        }
        self
    }
}

impl TimeSpent {
    /// Switches to another activity. `None` stops the accounting.
    pub(crate) fn turn_to(&self, activity: Option<TaskActivity>) {
        let now = Instant::now();
        let mut spent = self.0.lock();
        *spent = ActivityTotals {
            current_activity: activity.map(|activity| (activity, now)),
            ..spent.accumulated_until(now)
        };
    }

    /// The total time spent in an activity so far.
    pub fn on(&self, activity: TaskActivity) -> Duration {
        let spent = *self.0.lock();
        spent.accumulated_until(Instant::now()).total[activity as usize]
    }

    /// The milliseconds spent in each activity, and the current activity.
    fn totals_ms(&self) -> ([i64; 3], Option<TaskActivity>) {
        let spent = *self.0.lock();
        let ms = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        (
            spent.accumulated_until(Instant::now()).total.map(ms),
            spent.current_activity.map(|(activity, _)| activity),
        )
    }
}

/// A subtask's metrics for a chained operator other than the first.
#[derive(Debug)]
pub struct ChainedMetrics {
    uid: String,
    /// `numRecordsIn`.
    pub num_records_in: Counter,
    /// `currentInputWatermark`, epoch milliseconds.
    pub current_input_watermark: Gauge,
}

/// The row counts and busy time of one operator in a chain, excluding its downstream operators.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OperatorStats {
    /// The number of input rows.
    pub rows_in: i64,
    /// The number of output rows.
    pub rows_out: i64,
    /// The busy time in milliseconds.
    pub busy_ms: i64,
}

/// The metrics of one subtask. Field names are Flink's metric names in snake case.
#[derive(Debug)]
pub struct TaskMetrics {
    /// `numRecordsIn`: records received from channels, or read from an external system by a source.
    pub num_records_in: Counter,
    /// `numBytesIn`.
    pub num_bytes_in: Counter,
    /// `numRecordsOut`: records sent to channels, or written to an external system by a sink.
    pub num_records_out: Counter,
    /// `numBytesOut`.
    pub num_bytes_out: Counter,
    /// `numRecordsInErrors`: malformed records that were skipped, and fields that were set to NULL, as
    /// configured.
    pub num_records_in_errors: Counter,
    /// The malformed records that a source has moved to its own dead-letter queue.
    pub(crate) num_records_diverted: Counter,
    /// When a sink received its first row, in epoch milliseconds. 0 until then, and in tasks without a sink.
    pub first_row_at: Gauge,
    /// `numLateRecordsDropped`: records behind the watermark that a window dropped.
    pub num_late_records_dropped: Counter,
    /// `currentInputWatermark`, epoch milliseconds.
    pub current_input_watermark: Gauge,
    /// `currentOutputWatermark`, epoch milliseconds.
    pub current_output_watermark: Gauge,
    /// The time per activity, from which `busyTimeMsPerSecond`, `idleTimeMsPerSecond`,
    /// `backPressuredTimeMsPerSecond` and `isBackPressured` are derived.
    pub time: TimeSpent,
    /// Tracks which operator the task is executing.
    pub calls: CallTracker,
    /// The most frequent keys in the task's input.
    pub keys: HotKeys,
    /// The user-defined metrics.
    pub own: UserMetrics,
    pub(super) source_status: Mutex<SourceStatus>,
    pub(super) source_confirmation: SourceConfirmation,
    chained: Vec<Arc<ChainedMetrics>>,
}

impl Default for TaskMetrics {
    fn default() -> Self {
        Self {
            num_records_in: Counter::default(),
            num_bytes_in: Counter::default(),
            num_records_out: Counter::default(),
            num_bytes_out: Counter::default(),
            num_records_in_errors: Counter::default(),
            num_records_diverted: Counter::default(),
            num_late_records_dropped: Counter::default(),
            first_row_at: Gauge::default(),
            current_input_watermark: Gauge::new(MIN_WATERMARK),
            current_output_watermark: Gauge::new(MIN_WATERMARK),
            time: TimeSpent::default(),
            calls: CallTracker::default(),
            keys: HotKeys::default(),
            own: UserMetrics::default(),
            source_status: Mutex::default(),
            source_confirmation: SourceConfirmation::default(),
            chained: Vec::new(),
        }
    }
}

/// The metrics of one job. Field names are Flink's metric names in snake case.
#[derive(Debug, Default)]
pub struct JobMetrics {
    /// `numberOfCompletedCheckpoints`.
    pub number_of_completed_checkpoints: Counter,
    /// `numberOfFailedCheckpoints`.
    pub number_of_failed_checkpoints: Counter,
    /// `lastCheckpointDuration`, milliseconds.
    pub last_checkpoint_duration: Gauge,
    /// `lastCheckpointSize`, bytes.
    pub last_checkpoint_size: Gauge,
    /// `lastCompletedCheckpointId`.
    pub last_checkpoint_id: Gauge,
    /// `numRestarts`.
    pub num_restarts: Counter,
}

impl TaskMetrics {
    /// Creates a subtask's metrics, given the uids of the operators chained after its first one.
    pub fn with_chained<'a>(uids: impl IntoIterator<Item = &'a str>) -> Self {
        let new = |uid: &str| ChainedMetrics {
            uid: uid.to_owned(),
            num_records_in: Counter::default(),
            current_input_watermark: Gauge::new(MIN_WATERMARK),
        };
        let chained: Vec<_> = uids.into_iter().map(new).map(Arc::new).collect();
        Self { calls: CallTracker::with_operators(chained.len() + 1), chained, ..Self::default() }
    }

    /// Switches to another activity. `None` stops the accounting.
    pub(crate) fn turn_to(&self, activity: Option<TaskActivity>) {
        if activity == Some(TaskActivity::Busy) {
            self.calls.resume()
        } else {
            self.calls.pause()
        }
        self.time.turn_to(activity);
    }

    /// The index of the operator `uid` in the chain. Returns 0 for the first operator, or an unknown uid.
    pub(crate) fn place_of(&self, uid: &str) -> u16 {
        let index = self.chained.iter().position(|metrics| metrics.uid == uid);
        index.and_then(|index| u16::try_from(index + 1).ok()).unwrap_or(0)
    }

    /// The current operator call if it is long-running, such as a hung write.
    pub fn lasting_call(&self) -> Option<LongRunningCall> {
        let (_, activity) = self.time.totals_ms();
        self.calls.long_running_call(activity == Some(TaskActivity::Busy), Instant::now())
    }

    /// The metrics of a chained operator.
    pub fn of_chained(&self, uid: &str) -> Option<Arc<ChainedMetrics>> {
        self.chained.iter().find(|metrics| metrics.uid == uid).cloned()
    }

    /// The values of [`TaskMetrics::snapshot`], then `numRecordsIn` and `currentInputWatermark` of each
    /// chained operator, then the busy milliseconds of every operator, including the first.
    pub fn values(&self) -> Vec<i64> {
        let total = |counter: &Counter| i64::try_from(counter.get()).unwrap_or(i64::MAX);
        let chained_values = |chained: &Arc<ChainedMetrics>| {
            [total(&chained.num_records_in), chained.current_input_watermark.get()]
        };
        let task_values = self.snapshot().into_iter().map(|(_, value)| value);
        task_values
            .chain(self.chained.iter().flat_map(chained_values))
            .chain(self.calls.operator_times_ms())
            .collect()
    }

    /// The statistics of every operator in the chain. An operator's output count is the next one's input
    /// count.
    pub fn operators(&self) -> Vec<OperatorStats> {
        let total = |counter: &Counter| i64::try_from(counter.get()).unwrap_or(i64::MAX);
        let rows = [total(&self.num_records_in)].into_iter();
        let rows = rows.chain(self.chained.iter().map(|chained| total(&chained.num_records_in)));
        let rows: Vec<i64> = rows.chain([total(&self.num_records_out)]).collect();
        let per_operator = rows.windows(2).zip(self.calls.operator_times_ms());
        per_operator
            .map(|(rows, busy_ms)| OperatorStats { rows_in: rows[0], rows_out: rows[1], busy_ms })
            .collect()
    }

    /// Each metric under Flink's name. The times are totals in milliseconds; a reader that keeps the previous
    /// totals gets Flink's `…TimeMsPerSecond` from the difference.
    pub fn snapshot(&self) -> [(&'static str, i64); 12] {
        let total = |counter: &Counter| i64::try_from(counter.get()).unwrap_or(i64::MAX);
        let ([busy, idle, back_pressured], activity) = self.time.totals_ms();
        [
            ("numRecordsIn", total(&self.num_records_in)),
            ("numBytesIn", total(&self.num_bytes_in)),
            ("numRecordsOut", total(&self.num_records_out)),
            ("numBytesOut", total(&self.num_bytes_out)),
            ("numRecordsInErrors", total(&self.num_records_in_errors)),
            ("numLateRecordsDropped", total(&self.num_late_records_dropped)),
            ("currentInputWatermark", self.current_input_watermark.get()),
            ("currentOutputWatermark", self.current_output_watermark.get()),
            ("accumulateBusyTimeMs", busy),
            ("accumulateIdleTimeMs", idle),
            ("accumulateBackPressuredTimeMs", back_pressured),
            ("isBackPressured", (activity == Some(TaskActivity::BackPressured)).into()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activity_time_includes_the_current_activity_and_stops_when_the_task_ends() {
        let time = TimeSpent::default();
        assert_eq!(time.totals_ms(), ([0; 3], None));
        time.turn_to(Some(TaskActivity::Busy));
        let begun = Instant::now();
        while time.on(TaskActivity::Busy) < Duration::from_millis(5) {
            assert!(begun.elapsed() < Duration::from_secs(60), "a task that never waits is busy");
        }
        time.turn_to(Some(TaskActivity::BackPressured));
        assert_eq!(time.totals_ms().1, Some(TaskActivity::BackPressured));
        time.turn_to(None);
        let ended = time.totals_ms();
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(time.totals_ms(), ended);
    }
}
