//! Limits the data in flight between two tasks (Flink's buffer debloating). It is pure: the caller supplies
//! the time.
//!
//! A barrier has to wait for all data in flight before it. A channel therefore holds only as much as its
//! consumer processes in [`DEBLOAT_TARGET`]: its full capacity while the consumer is fast, and one batch at a
//! time if it is very slow. The consumer's rate is estimated from each element that it takes: how long the
//! element was queued, and how much was queued with it. An idle consumer takes an element at once, however
//! slow it is, which overstates its rate. So the limit starts low, also after a pause, and each step raises
//! it to at most twice the bytes that were in flight.
//!
//! Invariant: an empty channel always accepts data.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The target time in which a consumer drains the data in flight. It is long enough that the consumer never
/// waits for the producer to wake up.
const DEBLOAT_TARGET: Duration = Duration::from_millis(200);

/// A shorter wait in the channel is the cost of a wake-up, and does not show that the consumer is slow.
const MIN_SLOW_LATENCY: Duration = Duration::from_millis(20);

/// The limit starts at 1/N of the capacity.
const INITIAL_LIMIT_DIVISOR: u64 = 8;

/// Accounts for the bytes in flight on a channel.
#[derive(Debug)]
pub struct InFlight {
    capacity: u64,
    limit: u64,
    bytes: u64,
    sent: VecDeque<InFlightElement>,
    last_taken_at: Option<Instant>,
    /// The producer is backpressured until the channel has drained.
    is_blocked: bool,
}

#[derive(Debug)]
struct InFlightElement {
    /// The bytes of this element that are not yet consumed.
    unconsumed_bytes: u64,
    /// The bytes in flight just after this element was sent, including its own.
    queued_bytes: u64,
    sent_at: Instant,
}

impl InFlight {
    /// Creates an empty tracker that admits at most `capacity` bytes plus one element. The limit starts low,
    /// because the consumer's rate is unknown.
    pub fn new(capacity: u64) -> Self {
        Self {
            capacity,
            limit: capacity / INITIAL_LIMIT_DIVISOR,
            bytes: 0,
            sent: VecDeque::new(),
            last_taken_at: None,
            is_blocked: false,
        }
    }

    /// Whether the producer may send more.
    pub fn has_room(&self) -> bool {
        !self.is_blocked && self.bytes < self.limit.max(1)
    }

    /// Backpressures the producer until all in-flight data is consumed.
    pub fn block_until_empty(&mut self) {
        self.is_blocked = !self.is_empty();
    }

    /// Whether nothing is in flight.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Records that the producer has sent an element.
    pub fn sent(&mut self, bytes: u64, now: Instant) {
        if self.is_empty() && self.last_taken_at.is_some_and(|at| at + DEBLOAT_TARGET < now) {
            self.limit = self.limit.min(self.capacity / INITIAL_LIMIT_DIVISOR);
        }
        self.bytes += bytes;
        self.sent.push_back(InFlightElement {
            unconsumed_bytes: bytes,
            queued_bytes: self.bytes,
            sent_at: now,
        });
    }

    /// Records consumed bytes. Returns whether a full channel now has room again.
    pub fn taken(&mut self, bytes: u64, now: Instant) -> bool {
        let had_room = self.has_room();
        self.bytes = self.bytes.saturating_sub(bytes);
        self.is_blocked &= !self.is_empty();
        self.last_taken_at = Some(now);

        let mut left = bytes;
        while let Some(first) = self.sent.front_mut() {
            if first.unconsumed_bytes > left {
                first.unconsumed_bytes -= left;
                break;
            }
            left -= first.unconsumed_bytes;
            let queued_bytes = first.queued_bytes;
            let latency = now.saturating_duration_since(first.sent_at);
            let limit = self.limit_for_rate(queued_bytes, latency).min(self.limit.max(2 * queued_bytes));
            self.limit = if latency < MIN_SLOW_LATENCY { limit.max(self.limit) } else { limit };
            self.sent.pop_front();
        }

        debug_assert!(self.limit <= self.capacity, "the limit exceeds the capacity: {self:?}");
        debug_assert_eq!(self.sent.is_empty(), self.is_empty(), "bytes and elements disagree: {self:?}");
        debug_assert!(!self.is_empty() || self.has_room(), "an empty channel accepts no data: {self:?}");
        !had_room && self.has_room()
    }

    /// The bytes consumed within [`DEBLOAT_TARGET`] at the measured rate, capped at the capacity.
    fn limit_for_rate(&self, taken: u64, time: Duration) -> u64 {
        let bytes_per_target = u128::from(taken) * DEBLOAT_TARGET.as_nanos() / time.as_nanos().max(1);
        u64::try_from(bytes_per_target).unwrap_or(u64::MAX).min(self.capacity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steady-state bytes in flight when the producer fills the channel and the consumer takes one
    /// element per `pause`.
    fn steady_state_bytes(
        channel: &mut InFlight,
        element_bytes: u64,
        pause: Duration,
        now: &mut Instant,
    ) -> u64 {
        for _ in 0..2000 {
            while channel.has_room() {
                channel.sent(element_bytes, *now);
            }
            *now += pause;
            channel.taken(element_bytes, *now);
        }
        channel.bytes
    }

    #[test]
    fn in_flight_limit_follows_the_consumer_rate() {
        let mut channel = InFlight::new(1 << 20);
        let mut now = Instant::now();
        let fast = steady_state_bytes(&mut channel, 1 << 10, Duration::from_micros(10), &mut now);
        assert!(fast >= (1 << 20) - (1 << 10), "{fast}");
        let slow = steady_state_bytes(&mut channel, 1 << 10, Duration::from_millis(10), &mut now);
        assert!((15 << 10..=20 << 10).contains(&slow), "about 20 elements fit in 200 ms: {slow}");
        let slowest = steady_state_bytes(&mut channel, 1 << 10, Duration::from_secs(3), &mut now);
        assert_eq!(slowest, 0, "only one element is in flight");
        assert!(channel.has_room());
        let again = steady_state_bytes(&mut channel, 1 << 10, Duration::from_micros(10), &mut now);
        assert!(again >= (1 << 20) - (1 << 10), "{again}");
    }

    #[test]
    fn in_flight_limit_starts_low_for_a_burst_after_low_traffic() {
        let mut channel = InFlight::new(1 << 20);
        let mut now = Instant::now();
        let left = steady_state_bytes(&mut channel, 1 << 10, Duration::from_micros(10), &mut now);
        channel.taken(left, now);

        now += Duration::from_secs(1);
        channel.sent(100, now);
        channel.taken(100, now);
        channel.sent(1 << 17, now);
        assert!(!channel.has_room());
    }

    #[test]
    fn watermark_that_waits_for_a_wake_up_leaves_room_for_the_next_batch() {
        let mut channel = InFlight::new(1 << 20);
        let now = Instant::now();
        channel.sent(64, now);
        channel.taken(64, now + Duration::from_millis(4));
        channel.sent(50_000, now + Duration::from_millis(80));
        assert!(channel.has_room());
    }

    #[test]
    fn consumed_bytes_need_not_match_element_boundaries() {
        let mut channel = InFlight::new(100);
        let now = Instant::now();
        channel.sent(50, now);
        channel.taken(50, now);
        for _ in 0..4 {
            channel.sent(25, now);
        }
        assert!(!channel.has_room());
        assert!(channel.taken(30, now) && !channel.taken(30, now));
        assert_eq!((channel.bytes, channel.sent.len()), (40, 2));
        channel.taken(40, now + Duration::from_secs(3600));
        assert!(channel.has_room() && channel.sent.is_empty());
    }
}
