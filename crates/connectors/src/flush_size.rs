//! Limits a sink's buffer to the rows that its server can write in a short time, since a checkpoint barrier
//! waits for the flush, and adapts the flush interval. Reads no clock: the sink measures the time.

use std::time::Duration;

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

    /// The time from the first buffered row to the next flush.
    pub(crate) fn delay_ms(&self, interval: FlushInterval) -> i64 {
        let adaptive = (INTERVAL_FACTOR * self.last_duration).clamp(MIN_INTERVAL, MAX_INTERVAL);
        interval.configured.unwrap_or(adaptive).as_millis() as i64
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

#[cfg(test)]
mod tests {
    use super::*;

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
