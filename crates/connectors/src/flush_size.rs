//! Limits a sink's buffer to the rows that its server can write in a short time, since a checkpoint barrier
//! waits for the flush, and adapts the flush interval. Reads no clock: the sink measures the time.

use std::time::Duration;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

/// The time that a flush should take, beyond its fixed cost.
const TARGET_FLUSH_DURATION: Duration = Duration::from_millis(200);

/// The initial and minimum number of rows per flush.
const MIN_ROWS: usize = 32;

/// The row limit grows to at most this multiple of the rows in the last flush.
const MAX_GROWTH: f64 = 8.0;

/// The adaptive interval is this multiple of the last flush's duration, so that a server spends at most a fifth
/// of its time on partial buffers.
const INTERVAL_FACTOR: u32 = 4;
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// How long the first rows after a pause wait for the rest of their step.
const FIRST_ROWS_DELAY_MS: i64 = 1;

/// How long a sink may buffer a row.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FlushInterval {
    /// The table's option. Without one, the interval adapts to the server.
    configured: Option<Duration>,
}

impl FlushInterval {
    pub(crate) fn from_option(options: &Options<'_>, name: &str) -> Result<Self, ConnectorError> {
        let interval = options.duration(name, MAX_INTERVAL)?;
        Ok(Self { configured: options.get(name).map(|_| interval) })
    }

    /// Whether the sink flushes only at its size limits and at checkpoints.
    pub(crate) fn is_zero(self) -> bool {
        self.configured == Some(Duration::ZERO)
    }
}

/// The adaptive number of buffered rows at which a sink flushes.
pub(crate) struct FlushSize {
    rows: usize,
    /// The duration of the fastest flush, which approximates the round-trip cost that every flush pays.
    fixed_cost: Duration,
    last_duration: Duration,
}

impl FlushSize {
    pub(crate) fn new() -> Self {
        Self { rows: MIN_ROWS, fixed_cost: Duration::MAX, last_duration: Duration::ZERO }
    }

    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    fn adaptive_interval(&self) -> Duration {
        (INTERVAL_FACTOR * self.last_duration).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// Adapts the row limit after a flush of `rows` rows that took `elapsed`.
    pub(crate) fn record(&mut self, rows: usize, elapsed: Duration) {
        if rows == 0 {
            return;
        }

        self.last_duration = elapsed;
        self.fixed_cost = self.fixed_cost.min(elapsed);
        let target = TARGET_FLUSH_DURATION + 2 * self.fixed_cost;
        let fitting = (rows as f64 * target.div_duration_f64(elapsed).min(MAX_GROWTH)) as usize;
        self.rows = fitting.max(if elapsed <= target { self.rows } else { MIN_ROWS });
    }
}

/// When a sink flushes a partial buffer: one interval after its first row. With the adaptive interval, rows that follow
/// a pause of that length do not wait, because the server has been idle.
#[derive(Default)]
pub(crate) struct FlushTimer {
    due_at: Option<Timestamp>,
    /// The end of the interval that the first buffered row has started.
    interval_ends_at: Option<Timestamp>,
    last_rows_at: Option<Timestamp>,
}

impl FlushTimer {
    pub(crate) fn due_at(&self) -> Option<Timestamp> {
        self.due_at
    }

    /// Records that the sink has buffered rows. If it `expects_more` that belong to them, the whole interval applies.
    pub(crate) fn on_rows(
        &mut self,
        now_ms: Timestamp,
        interval: FlushInterval,
        size: &FlushSize,
        expects_more: bool,
    ) {
        let delay_ms = interval.configured.unwrap_or(size.adaptive_interval()).as_millis() as i64;
        let interval_ends_at = *self.interval_ends_at.get_or_insert(now_ms + delay_ms);
        let follows_pause = self.last_rows_at.replace(now_ms).is_some_and(|last| now_ms - last >= delay_ms);

        if expects_more || interval.configured.is_some() {
            self.due_at = Some(interval_ends_at);
        } else {
            self.due_at.get_or_insert(if follows_pause {
                now_ms + FIRST_ROWS_DELAY_MS
            } else {
                interval_ends_at
            });
        }
    }

    pub(crate) fn on_flush(&mut self) {
        self.due_at = None;
        self.interval_ends_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The deadline after each batch, given as its time and whether more rows belong to it.
    fn deadlines(configured: Option<Duration>, batches: &[(Timestamp, bool)]) -> Vec<Timestamp> {
        let mut timer = FlushTimer::default();
        let mut deadlines = Vec::new();
        for (now_ms, expects_more) in batches {
            if timer.due_at().is_some_and(|due_at| due_at <= *now_ms) {
                timer.on_flush();
            }
            timer.on_rows(*now_ms, FlushInterval { configured }, &FlushSize::new(), *expects_more);
            deadlines.extend(timer.due_at());
        }
        deadlines
    }

    #[test]
    fn only_complete_rows_after_a_pause_skip_the_adaptive_interval() {
        assert_eq!(deadlines(None, &[(0, false), (80, false), (85, false), (95, false)]), [20, 81, 105, 105]);
        assert_eq!(deadlines(None, &[(0, false), (80, false), (80, true), (81, false)]), [20, 81, 100, 100]);
        assert_eq!(deadlines(Some(Duration::from_millis(50)), &[(0, false), (500, false)]), [50, 550]);
    }

    /// Simulates full flushes of at most 5,000 rows, and returns the final limit. Costs are in microseconds.
    fn simulate_flushes(size: &mut FlushSize, flushes: usize, fixed: u64, per_row: u64) -> usize {
        for _ in 0..flushes {
            let rows = size.rows().min(5_000);
            size.record(rows, Duration::from_micros(fixed + per_row * rows as u64));
        }
        size.rows()
    }

    #[test]
    fn flush_size_adapts_to_the_per_row_cost_but_not_to_fixed_latency() {
        let size = &mut FlushSize::new();
        assert!(simulate_flushes(size, 3, 1_000, 5) >= 5_000);
        assert!((90..110).contains(&simulate_flushes(size, 1, 1_000, 2_000)));
        assert!(simulate_flushes(size, 2, 1_000, 5) >= 5_000);

        assert!(simulate_flushes(&mut FlushSize::new(), 10, 1_000, 2_000) < 200);
        assert!(simulate_flushes(&mut FlushSize::new(), 10, 1_000_000, 5) >= 5_000);
    }
}
