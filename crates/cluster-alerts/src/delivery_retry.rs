//! Retry and backoff for the delivery of alert messages to one receiver. Performs no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_diagnostics::warn;
use streamkeeper_net::delivery::retry_delay;

use super::deliver::DeliveryError;

/// The base of the backoff for an unreachable receiver, which each failure doubles.
const BASE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A message is dropped after a receiver has rejected it this many times.
const MAX_REJECTIONS: u32 = 5;

/// How often firing alerts are resent to a receiver, such as Alertmanager, that would otherwise expire them.
const RESEND_INTERVAL_MS: i64 = 60_000;

/// The message id of a periodic resend. A resend is not persisted, because the next one follows soon.
pub(super) const RESEND_MESSAGE_ID: u64 = 0;

/// The delivery attempts and backoff of one receiver.
#[derive(Debug, Default)]
pub struct DeliveryRetry {
    /// Whether a delivery is in progress.
    pub is_busy: bool,
    /// The error of the last delivery.
    pub error: Option<String>,
    /// The number of consecutive failed attempts, which determines the backoff.
    failures: u32,
    /// How often the receiver has rejected the last message.
    rejections: u32,
    next_attempt_ms: i64,
    /// When the firing alerts were last resent.
    last_resend_ms: i64,
    /// The id of a partially delivered message, and its delivered parts.
    delivered_parts: (u64, BTreeSet<usize>),
}

impl DeliveryRetry {
    /// Whether a message may be sent now.
    pub fn is_free(&self, now: i64) -> bool {
        !self.is_busy && now >= self.next_attempt_ms
    }

    /// Whether the firing alerts are due to be resent.
    pub fn is_forgetting(&self, now: i64) -> bool {
        // The wall clock may have jumped backwards, so compare the absolute difference.
        (now - self.last_resend_ms).abs() >= RESEND_INTERVAL_MS
    }

    /// Records the start of a delivery. Returns the parts of the message that are already delivered.
    pub fn begin(&mut self, message_id: u64, now: i64) -> BTreeSet<usize> {
        self.is_busy = true;
        if message_id == RESEND_MESSAGE_ID || self.last_resend_ms == 0 {
            self.last_resend_ms = now;
        }
        if self.delivered_parts.0 == message_id { self.delivered_parts.1.clone() } else { BTreeSet::new() }
    }

    /// Records the result of a delivery. Returns whether the message needs no further attempt.
    pub fn end(
        &mut self,
        receiver: &str,
        message_id: u64,
        outcome: Result<Option<String>, DeliveryError>,
        now: i64,
    ) -> bool {
        self.is_busy = false;
        let (DeliveryError { reason, is_rejected, retry_after, delivered_parts }, is_done) = match outcome {
            Ok(None) => {
                (self.failures, self.rejections, self.next_attempt_ms, self.error) = (0, 0, 0, None);
                return true;
            }
            Ok(Some(partial_failure)) => (partial_failure.into(), true),
            Err(failure) => (failure, false),
        };

        if self.error.as_ref() != Some(&reason) {
            let consequence = if is_done { "the other recipients got it" } else { "retrying" };
            warn!(Retry, "cannot deliver alert message {message_id} to {receiver}: {reason}; {consequence}");
        }

        self.error = Some(reason);
        self.failures += 1;
        self.rejections += u32::from(is_rejected);
        if is_done || self.rejections >= MAX_REJECTIONS {
            if !is_done {
                tracing::error!("dropping alert message {message_id}: {receiver} keeps rejecting it");
            }
            (self.failures, self.rejections, self.next_attempt_ms) = (0, 0, 0);
            return true;
        }

        if self.delivered_parts.0 != message_id {
            self.delivered_parts = (message_id, BTreeSet::new());
        }
        self.delivered_parts.1.extend(delivered_parts);
        self.next_attempt_ms =
            now + retry_delay(BASE_RETRY_DELAY, self.failures, retry_after).as_millis() as i64;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_sends_only_the_undelivered_parts() {
        let mut retry = DeliveryRetry::default();
        let mut now = 1_000_000;
        let unavailable = |delivered_parts: &[usize]| DeliveryError {
            delivered_parts: delivered_parts.iter().copied().collect(),
            ..DeliveryError::from("away".to_owned())
        };

        for (delivered_parts, retry_after) in [(&[0][..], 2_000), (&[0, 2], 4_000), (&[], 8_000)] {
            retry.begin(7, now);
            assert!(!retry.is_free(now) && !retry.end("a", 7, Err(unavailable(delivered_parts)), now));
            assert!(
                !retry.is_free(now + retry_after - 1) && retry.is_free(now + retry_after),
                "{retry_after}"
            );
            now += retry_after;
        }

        let rate_limited = DeliveryError { retry_after: Duration::from_secs(60), ..unavailable(&[]) };
        assert_eq!(retry.begin(7, now), [0, 2].into());
        assert!(!retry.end("a", 7, Err(rate_limited), now) && !retry.is_free(now + 59_999));

        assert!(retry.end("a", 7, Ok(None), now) && retry.is_free(now) && retry.error.is_none());
        assert!(retry.begin(8, now).is_empty(), "a new message should have no delivered parts");
    }

    #[test]
    fn rejected_message_is_dropped_and_partial_delivery_is_reported() {
        let mut retry = DeliveryRetry::default();
        let rejected = || Err(DeliveryError { is_rejected: true, ..DeliveryError::from("no".to_owned()) });
        (0..9).for_each(|_| assert!(!retry.end("a", 1, Err("away".to_owned().into()), 0)));
        let given_up: Vec<bool> = (0..5).map(|_| retry.end("a", 1, rejected(), 0)).collect();
        assert_eq!(given_up, [false, false, false, false, true]);
        assert!(retry.end("a", 2, Ok(Some("bob is unknown".into())), 0) && retry.is_free(0));
        assert_eq!(retry.error.as_deref(), Some("bob is unknown"));
    }

    #[test]
    fn firing_alerts_are_resent_every_minute() {
        let mut retry = DeliveryRetry::default();
        assert!(retry.is_forgetting(1_000_000), "a new leader should resend the firing alerts at once");
        retry.begin(3, 1_000_000);
        assert!(!retry.is_forgetting(1_059_999));
        retry.begin(4, 1_030_000);
        assert!(retry.is_forgetting(1_060_000), "a new message should not postpone the resend");
        retry.begin(RESEND_MESSAGE_ID, 1_060_000);
        assert!(!retry.is_forgetting(1_100_000));
    }
}
