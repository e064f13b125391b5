//! Decides when a job on a live stream takes its next step.
//!
//! A job that takes a step for each request of its producer spends its CPU time on wake-ups. So a reader pauses after
//! each step, until the wall clock reaches a multiple of its interval. The interval doubles while rows keep coming,
//! up to the job's latency budget, and starts over after a quiet spell. Each interval divides the longer ones, so all
//! readers of a job step together, on every host.
//!
//! ```text
//! ms          0   1   2   3   4   …   80  81  82  83  84
//! reader A    read  send              read  send
//! reader B    read      send          read      send
//! consumer                    run                     run
//! ```
//!
//! A consumer knows when the next step begins, and sleeps through its [arrivals](Arrivals) to process them at once.
//!
//! Invariant: no pause is longer than the budget, and none precedes the first row after a quiet spell.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

/// The first interval is the budget divided by this power of two.
const FIRST_DIVISOR: u32 = 32;

/// A step of this size shortens the interval. Its fixed cost no longer matters, and a longer pause could fill a
/// socket's buffers, which would throttle the server.
const LARGE_STEP_BYTES: usize = 128 << 10;

/// The rows of a step take this fraction (1/n) of the interval to pass an exchange, and at most `MAX_HOP_TIME`.
const HOP_TIME_DIVISOR: u32 = 20;
const MAX_HOP_TIME: Duration = Duration::from_millis(4);

/// Later exchanges add no time, because the interval leaves only a fifth of the buffer timeout for processing.
const MAX_AWAITED_HOPS: u32 = 2;

fn wall_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The time from `now` until the next multiple of `interval`.
fn until_multiple(now: Duration, interval: Duration) -> Duration {
    match now.as_nanos().checked_rem(interval.as_nanos()) {
        Some(elapsed) => interval - Duration::from_nanos_u128(elapsed),
        None => Duration::ZERO,
    }
}

/// The pace of one reader.
#[derive(Debug, Clone)]
pub struct Tick {
    budget: Duration,
    /// The interval is the budget divided by this.
    divisor: u32,
    /// The wall-clock time of the last step.
    stepped_at: Duration,
}

impl Tick {
    /// A reader with a `budget` of zero never pauses.
    pub fn new(budget: Duration) -> Self {
        Self { budget, divisor: FIRST_DIVISOR, stepped_at: Duration::ZERO }
    }

    /// Records that the reader has received rows, and has no backlog. Returns how long it must pause.
    ///
    /// `buffered_bytes` is how much of the step had waited in buffers of a limited size.
    pub fn pause_after_step(&mut self, buffered_bytes: usize) -> Duration {
        self.step_at(wall_time(), buffered_bytes)
    }

    fn interval(&self) -> Duration {
        self.budget / self.divisor
    }

    fn step_at(&mut self, now: Duration, buffered_bytes: usize) -> Duration {
        let elapsed = now.abs_diff(self.stepped_at);
        self.stepped_at = now;
        // Rows that are further apart would rarely share a step.
        let is_dense = elapsed < self.interval() + self.budget / 2;
        // A step is also small if it follows a short pause, so the rate decides.
        let fits_twice_the_interval = 2 * self.interval().as_nanos() * buffered_bytes as u128
            <= elapsed.as_nanos() * LARGE_STEP_BYTES as u128;

        if buffered_bytes >= LARGE_STEP_BYTES {
            if self.divisor == FIRST_DIVISOR {
                return Duration::ZERO;
            }
            self.divisor *= 2;
        } else if !is_dense {
            self.divisor = FIRST_DIVISOR;
        } else if fits_twice_the_interval {
            self.divisor = (self.divisor / 2).max(1);
        }
        until_multiple(now, self.interval())
    }
}

/// When the rows of each step arrive at a task that reads channels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Arrivals {
    /// The longest interval of the readers upstream.
    pub(crate) interval: Duration,
    /// The number of exchanges between them and the task.
    pub(crate) hops: u32,
}

impl Arrivals {
    /// The period in which the next step is expected, if the task's last rows belong to the previous one.
    pub(crate) fn next(self, last_rows_at: Instant) -> Option<Range<Instant>> {
        self.next_at(wall_time(), Instant::now(), last_rows_at)
    }

    fn next_at(self, wall_time: Duration, now: Instant, last_rows_at: Instant) -> Option<Range<Instant>> {
        let start = now + until_multiple(wall_time, self.interval);
        let hop_time = (self.interval / HOP_TIME_DIVISOR).min(MAX_HOP_TIME);
        let end = start + hop_time * self.hops.min(MAX_AWAITED_HOPS);
        (start < last_rows_at + self.interval).then_some(start..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Duration = Duration::from_millis(80);
    const START: Duration = Duration::from_secs(1_800_000_000);

    /// Reads rows that arrive at these sorted times. Returns the time of each step, and the delay of each row.
    fn read(budget: Duration, arrivals: &[Duration]) -> (Vec<Duration>, Vec<Duration>) {
        let mut tick = Tick::new(budget);
        let mut steps = Vec::new();
        let mut delays = Vec::new();
        let mut resumes_at = Duration::ZERO;
        while let Some(next) = arrivals.get(delays.len()) {
            let now = resumes_at.max(*next);
            let arrived = arrivals[delays.len()..].iter().take_while(|arrival| **arrival <= now);
            delays.extend(arrived.map(|arrival| now - *arrival));
            steps.push(now);
            resumes_at = now + tick.step_at(now, 0);
        }
        (steps, delays)
    }

    fn arrivals(first: Duration, gap: Duration, count: u32) -> Vec<Duration> {
        (0..count).map(|row| first + gap * row).collect()
    }

    #[test]
    fn no_row_waits_longer_than_the_budget() {
        for micros in (100..200_000).step_by(997) {
            let (_, delays) = read(BUDGET, &arrivals(START, Duration::from_micros(micros), 300));
            assert!(delays.iter().all(|delay| *delay <= BUDGET), "a row every {micros} µs");
        }
    }

    #[test]
    fn sparse_rows_and_the_first_after_a_quiet_spell_do_not_wait() {
        let mut times = arrivals(START, Duration::from_millis(1), 1000);
        times.extend(arrivals(START + Duration::from_secs(2), Duration::from_millis(53), 50));
        let (_, delays) = read(BUDGET, &times);
        assert_eq!(delays[1000..], [Duration::ZERO; 50]);
    }

    #[test]
    fn dense_readers_step_together_once_per_budget() {
        let (early, _) = read(BUDGET, &arrivals(START, Duration::from_millis(1), 8000));
        let (late, _) =
            read(BUDGET, &arrivals(START + Duration::from_millis(333), Duration::from_millis(7), 1000));
        assert!(early.len() <= 106, "{} steps in 100 budgets", early.len());
        assert!(late[6..].iter().all(|step| early.contains(step)));
    }

    /// The bytes per second that a reader receives from a server with this rate, through a socket of 200 KiB.
    fn throughput(server_rate: f64) -> f64 {
        let mut tick = Tick::new(BUDGET);
        let mut now = START;
        let mut pause = Duration::ZERO;
        let mut received = 0;
        while now < START + Duration::from_secs(10) {
            let elapsed = pause.max(Duration::from_micros(100));
            now += elapsed;
            let bytes = ((server_rate * elapsed.as_secs_f64()) as usize).min(200 << 10);
            received += bytes;
            pause = tick.step_at(now, bytes);
        }
        received as f64 / 10.0
    }

    #[test]
    fn pauses_do_not_throttle_a_server_whose_socket_fills() {
        for rate in (0..30).map(|power| 1e5 * 1.35f64.powi(power)) {
            assert!(throughput(rate) > 0.9 * rate.min(80e6), "{} of {rate} bytes/s", throughput(rate));
        }
    }

    #[test]
    fn consumer_expects_a_step_only_after_rows_in_the_previous_one() {
        let arrivals = Arrivals { interval: BUDGET, hops: 1 };
        let rows_at = Instant::now();
        let at = |ms| rows_at + Duration::from_millis(ms);
        let next = |ms| arrivals.next_at(START + Duration::from_millis(4 + ms), at(ms), rows_at);
        assert_eq!(next(1), Some(at(76)..at(80)));
        assert_eq!(next(70), Some(at(76)..at(80)));
        assert_eq!(next(80), None);
    }

    #[test]
    fn budget_of_zero_turns_pauses_off() {
        let (steps, _) = read(Duration::ZERO, &arrivals(START, Duration::from_micros(10), 100));
        assert_eq!(steps.len(), 100);
    }
}
