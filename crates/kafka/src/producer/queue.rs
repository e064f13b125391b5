//! The unacknowledged batches of one partition, and which of them may be sent. A pure state machine: the
//! caller supplies the responses and the time.
//!
//! A broker appends an idempotent producer's batch only if its sequence number follows that of the previous
//! batch, and recognizes duplicates of the last five. So up to five batches can be in flight. When the oldest
//! one fails, the queue discards the responses to the others, whatever they say, and then resends all of them
//! (go-back-N).
//!
//! Invariants:
//! - The batches in flight are the oldest of the queue, and all went to one broker, in order.
//! - Only one batch is in flight until that broker has acknowledged one. A broker without state for a
//!   producer accepts any sequence number, so a second batch could overtake a rejected first one.
//! - Only the response to the oldest batch counts. If it reports an out-of-order sequence number,
//!   acknowledged records were lost.
//! - A record is skipped only if no broker can have any batch of the queue, because the later batches get other
//!   sequence numbers.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::settings::MAX_IN_FLIGHT;
use crate::{Code, Error, records};

/// How long after an acknowledgement the broker is assumed to have the producer's state. The broker expires
/// that state after `producer.id.expiration.ms`. Before Kafka 3.4, the state also expires with the
/// partition's records.
const PRODUCER_STATE_LIFETIME: Duration = Duration::from_secs(30);

/// The encoded batches of a partition that no broker has acknowledged, oldest first.
#[derive(Default)]
pub(super) struct BatchQueue {
    batches: VecDeque<Vec<u8>>,
    num_bytes: usize,
    /// The number of batches whose responses are outstanding.
    in_flight: usize,
    /// The broker that received the latest batch.
    broker: i32,
    /// Whether the oldest batch has failed, so that the outstanding responses are discarded.
    is_rewinding: bool,
    /// When `broker` last acknowledged a batch. `None` after a failure, and for a new producer id.
    acknowledged_at: Option<Instant>,
    retry: Option<Retry>,
    /// The number of oldest batches that were sent with an unknown outcome.
    in_doubt: usize,
    /// The number of records that were acknowledged or skipped.
    settled_records: u64,
}

/// The retry state of a partition whose next batch is delayed.
struct Retry {
    since: Instant,
    next_attempt_at: Instant,
}

/// The outcome of a batch, according to its produce response.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The batch is written.
    Acknowledged,
    /// The batch followed a failed one, and will be resent.
    Discarded,
    /// The batch has failed with a transient error. The caller must [back off](BatchQueue::back_off).
    Retry,
    /// The batch was too large. Its halves, of about `half_bytes` before compression, have replaced it.
    Split { half_bytes: usize },
    /// The batch cannot be written. The text describes its records.
    Rejected(String),
}

/// The next step after a batch was rejected for one of its records.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Isolation {
    /// The batch is sent again, alone or in halves.
    Resend,
    /// The batch had only the record with this index, and is dropped.
    Skipped(u64),
    /// An earlier attempt may have written the batch, or may still arrive.
    InDoubt,
}

impl BatchQueue {
    pub(super) fn push(&mut self, batch: Vec<u8>) {
        self.num_bytes += batch.len();
        self.batches.push_back(batch);
    }

    pub(super) fn num_bytes(&self) -> usize {
        self.num_bytes
    }

    /// Whether a batch has yet to be sent, or resent.
    pub(super) fn has_unsent(&self) -> bool {
        self.is_rewinding || self.batches.len() > self.in_flight
    }

    /// The broker whose responses are outstanding, if any are.
    pub(super) fn awaited_broker(&self) -> Option<i32> {
        (self.in_flight > 0).then_some(self.broker)
    }

    /// Whether another batch may be sent to `leader` now.
    pub(super) fn can_send(&self, leader: i32, is_idempotent: bool, now: Instant) -> bool {
        if self.in_flight == 0 {
            return self.retry.as_ref().is_none_or(|retry| retry.next_attempt_at <= now);
        }

        let has_producer_state = self.acknowledged_at.is_some_and(|at| now < at + PRODUCER_STATE_LIFETIME);
        is_idempotent && has_producer_state && self.broker == leader && self.in_flight < MAX_IN_FLIGHT
    }

    /// The batch to send next, if the queue [can send](Self::can_send).
    pub(super) fn next_batch(&self) -> Option<&[u8]> {
        self.batches.get(self.in_flight).map(Vec::as_slice)
    }

    /// Records that the next batch was sent to `leader`.
    pub(super) fn on_sent(&mut self, leader: i32) {
        debug_assert!(!self.is_rewinding && self.in_flight < self.batches.len());
        if self.broker != leader {
            debug_assert_eq!(self.in_flight, 0);
            self.broker = leader;
            self.acknowledged_at = None;
        }
        self.in_flight += 1;
    }

    /// Records that the next batch will have a new producer id.
    pub(super) fn on_new_producer_id(&mut self) {
        self.acknowledged_at = None;
    }

    /// Handles the earliest outstanding response. A lost response counts as `NETWORK_EXCEPTION`.
    pub(super) fn on_response(&mut self, code: Code, now: Instant) -> Result<Outcome, Error> {
        if code.is_transient() {
            self.in_doubt = self.batches.len();
        }
        self.in_flight -= 1;
        if self.is_rewinding {
            self.is_rewinding = self.in_flight > 0;
            return Ok(Outcome::Discarded);
        }

        // A duplicate means that an earlier attempt has succeeded.
        if matches!(code, Code::NONE | Code::DUPLICATE_SEQUENCE_NUMBER) {
            self.pop_oldest();
            self.acknowledged_at = Some(now);
            self.retry = None;
            return Ok(Outcome::Acknowledged);
        }

        self.is_rewinding = self.in_flight > 0;
        self.acknowledged_at = None;
        if matches!(code, Code::MESSAGE_TOO_LARGE | Code::RECORD_LIST_TOO_LARGE)
            && let Some(half_bytes) = self.split_oldest()?
        {
            return Ok(Outcome::Split { half_bytes });
        }
        if code.is_transient() {
            return Ok(Outcome::Retry);
        }
        Ok(Outcome::Rejected(records::describe_batch(&self.batches[0], code)))
    }

    pub(super) fn settled_records(&self) -> u64 {
        self.settled_records
    }

    fn pop_oldest(&mut self) {
        let Some(batch) = self.batches.pop_front() else { return };
        self.num_bytes -= batch.len();
        self.settled_records += records::record_count(&batch);
        self.in_doubt = self.in_doubt.saturating_sub(1);
    }

    /// Narrows an [`Outcome::Rejected`] down to one record.
    pub(super) fn isolate_rejected_record(&mut self) -> Result<Isolation, Error> {
        if self.in_doubt > 0 {
            return Ok(Isolation::InDoubt);
        }
        if self.split_oldest()?.is_some() || self.is_rewinding {
            return Ok(Isolation::Resend);
        }

        let index = self.settled_records;
        self.pop_oldest();
        self.retry = None;
        self.batches.iter_mut().try_for_each(|batch| records::close_sequence_gap(batch))?;
        Ok(Isolation::Skipped(index))
    }

    /// Replaces the oldest batch with its halves, and returns half of its uncompressed size. Returns `None`
    /// if the batch has only one record.
    fn split_oldest(&mut self) -> Result<Option<usize>, Error> {
        let whole = records::batches(&self.batches[0]).next().transpose()?;
        let Some(whole) = whole.filter(|whole| whole.count() > 1) else { return Ok(None) };
        let payload = whole.payload()?;
        let half_bytes = payload.len() / 2;
        let [first, second] = whole.split_in_half(&payload)?;

        self.num_bytes = self.num_bytes + first.len() + second.len() - whole.num_bytes();
        self.batches[0] = second;
        self.batches.push_front(first);
        self.in_doubt += usize::from(self.in_doubt > 0);
        Ok(Some(half_bytes))
    }

    /// Delays the next attempt. Returns how long the partition has been failing.
    pub(super) fn back_off(&mut self, now: Instant, delay: Duration) -> Duration {
        let since = self.retry.as_ref().map_or(now, |retry| retry.since);
        self.retry = Some(Retry { since, next_attempt_at: now + delay });
        now - since
    }
}
