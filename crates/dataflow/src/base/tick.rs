//! Decides when a reader that has caught up with a live stream asks its server again.
//!
//! A job that takes a step for each request of its producer spends its CPU time on wake-ups. So a reader pauses after
//! each step, until the wall clock reaches a multiple of its interval. The interval doubles while rows keep coming,
//! up to the job's latency budget, and starts over after a quiet spell. Each interval divides the longer ones, so all
//! readers of a job step together, on every host.
//!
//! Invariant: no pause is longer than the budget, and none precedes the first row after a quiet spell.

use std::time::{Duration, SystemTime};

/// The first interval is the budget divided by this power of two.
const FIRST_DIVISOR: u32 = 32;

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
    pub fn pause_after_step(&mut self) -> Duration {
        self.step_at(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
    }

    fn interval(&self) -> Duration {
        self.budget / self.divisor
    }

    fn step_at(&mut self, now: Duration) -> Duration {
        // Rows that are further apart would rarely share a step.
        let is_dense = now.abs_diff(self.stepped_at) < self.interval() + self.budget / 2;
        self.stepped_at = now;
        self.divisor = if is_dense { (self.divisor / 2).max(1) } else { FIRST_DIVISOR };

        let interval = self.interval();
        match now.as_nanos().checked_rem(interval.as_nanos()) {
            Some(elapsed) => interval - Duration::from_nanos_u128(elapsed),
            None => Duration::ZERO,
        }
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
            resumes_at = now + tick.step_at(now);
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

    #[test]
    fn budget_of_zero_turns_pauses_off() {
        let (steps, _) = read(Duration::ZERO, &arrivals(START, Duration::from_micros(10), 100));
        assert_eq!(steps.len(), 100);
    }
}
