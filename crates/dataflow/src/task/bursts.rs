//! Decides whether a task waits a moment after its first input, to process a *burst* of small batches as one. It is
//! pure: the caller supplies the time.
//!
//! The producers of an exchange tend to send at the same moment, and a small batch costs nearly as much as a large
//! one. A task waits only while that has paid off recently, so a sparse stream is not delayed.

use std::time::{Duration, Instant};

/// The batches that arrive within this time form a burst.
pub(crate) const BURST_DURATION: Duration = Duration::from_millis(1);

/// Waiting costs a second wake-up, which pays off from this average number of batches in a burst.
const MIN_AVERAGE_BATCHES: f32 = 1.75;

/// The weight of the latest burst in the average.
const SMOOTHING: f32 = 1.0 / 16.0;

/// Bounds the weight of a single burst, such as the backlog after a pause.
const MAX_COUNTED_BATCHES: usize = 4;

/// The recent bursts of a task's input.
#[derive(Debug, Default)]
pub(super) struct Bursts {
    current_end: Option<Instant>,
    current_batches: usize,
    average_batches: f32,
}

impl Bursts {
    /// Records that the task has read `count` small batches.
    pub(super) fn on_batches(&mut self, count: usize, now: Instant) {
        if self.current_end.is_none_or(|end| end <= now) {
            let batches = std::mem::take(&mut self.current_batches).min(MAX_COUNTED_BATCHES);
            self.average_batches += SMOOTHING * (batches as f32 - self.average_batches);
            self.current_end = Some(now + BURST_DURATION);
        }
        self.current_batches += count;
    }

    /// Whether more batches are likely to follow the next one within [`BURST_DURATION`].
    pub(super) fn are_frequent(&self) -> bool {
        self.average_batches >= MIN_AVERAGE_BATCHES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `rounds` bursts of single batches, 5 ms apart. Returns the time after them.
    fn feed(bursts: &mut Bursts, start: Instant, rounds: u32, batches: u32) -> Instant {
        let round_duration = Duration::from_millis(5);
        for round in 0..rounds {
            for batch in 0..batches {
                bursts.on_batches(1, start + round_duration * round + BURST_DURATION * batch / batches);
            }
        }
        start + round_duration * rounds
    }

    #[test]
    fn task_waits_only_while_its_batches_arrive_in_bursts() {
        let mut bursts = Bursts::default();
        let now = feed(&mut bursts, Instant::now(), 100, 1);
        assert!(!bursts.are_frequent());

        let now = feed(&mut bursts, now, 1, 1000);
        let now = feed(&mut bursts, now, 1, 1);
        assert!(!bursts.are_frequent(), "one burst is no trend");

        let now = feed(&mut bursts, now, 20, 3);
        assert!(bursts.are_frequent());

        feed(&mut bursts, now, 20, 1);
        assert!(!bursts.are_frequent());
    }
}
