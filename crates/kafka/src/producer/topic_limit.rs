//! Detects the records that the topic's configuration excludes, before they are sent. That saves the round
//! trips in which [`rejections`](super::rejections) isolates them.

use std::time::{Duration, Instant};

use super::{MAX_RECORD_OVERHEAD, Producer};
use crate::records::{self, Builder, Header, ProducerId};
use crate::{Code, Error};

/// Smaller records are assumed to fit, so that most producers never request the limit.
const MIN_CHECKED_BYTES: usize = 1024;

/// A record is rejected only by a limit of at most this age, because the limit may have been raised.
const MAX_LIMIT_AGE: Duration = Duration::from_secs(1);

/// A property of a record that a topic can limit.
#[derive(Clone, Copy)]
enum Limit {
    BatchBytes,
    MissingKeys,
    PastMillis,
    FutureMillis,
}

/// The maximum of each [`Limit`] that was needed, and when it was fetched.
#[derive(Default)]
pub(super) struct TopicLimits([Option<(i64, Instant)>; 4]);

impl TopicLimits {
    /// The record size up to which [`Producer::check_record_size`] succeeds without asking the broker.
    #[inline]
    pub(super) fn max_accepted_bytes(&self) -> usize {
        let limit = self.0[Limit::BatchBytes as usize].map_or(0, |(maximum, _)| maximum as usize);
        limit.saturating_sub(MAX_RECORD_OVERHEAD).max(MIN_CHECKED_BYTES - 1)
    }
}

impl Producer {
    /// Fails if a record is too large for the client or for the topic.
    pub fn check_record_size(
        &mut self,
        (key, value): (Option<&[u8]>, Option<&[u8]>),
        headers: &[Header<'_>],
    ) -> Result<(), Error> {
        let size = self.record_size((key, value), headers)?;
        // The second overhead stands for the header of the batch.
        if size < MIN_CHECKED_BYTES || self.fits_topic(size + MAX_RECORD_OVERHEAD) {
            return Ok(());
        }

        // The limit applies after compression.
        let mut builder = Builder::default();
        builder.push(0, key, value, headers);
        let batch =
            builder.finish(self.client.settings.compression, ProducerId { id: 0, epoch: 0 }, 0, false)?;
        if self.fits_topic(batch.len()) {
            return Ok(());
        }

        let record = records::describe_record(key, value);
        let action = format!("write {record} ({} bytes) to topic '{}'", batch.len(), self.topic);
        Err(Error::rejected(action, Code::MESSAGE_TOO_LARGE))
    }

    /// Fails if a compacted topic would get no key, or the topic excludes a record of this age.
    pub fn check_key_and_age(&mut self, key: Option<&[u8]>, age_ms: i64) -> Result<(), Error> {
        if key.is_none() && !self.is_within(Limit::MissingKeys, 1) {
            let action = format!("write a record without a key to the compacted topic '{}'", self.topic);
            return Err(Error::rejected(action, Code::INVALID_RECORD));
        }

        let limit = if age_ms < 0 { Limit::FutureMillis } else { Limit::PastMillis };
        let distance_ms = age_ms.saturating_abs();
        if distance_ms > 0 && !self.is_within(limit, distance_ms) {
            let action =
                format!("write a record whose timestamp is {distance_ms} ms off to topic '{}'", self.topic);
            return Err(Error::rejected(action, Code::INVALID_TIMESTAMP));
        }
        Ok(())
    }

    fn fits_topic(&mut self, batch_bytes: usize) -> bool {
        self.is_within(Limit::BatchBytes, batch_bytes as i64)
    }

    fn is_within(&mut self, limit: Limit, value: i64) -> bool {
        if let Some((maximum, fetched_at)) = self.topic_limits.0[limit as usize]
            && (value <= maximum || fetched_at.elapsed() < MAX_LIMIT_AGE)
        {
            return value <= maximum;
        }

        // A producer needs no permission to describe its topic. Without the limit, the broker decides.
        let maximum = self.fetch_maximum(limit).unwrap_or(i64::MAX);
        self.topic_limits.0[limit as usize] = Some((maximum, Instant::now()));
        value <= maximum
    }

    fn fetch_maximum(&mut self, limit: Limit) -> Option<i64> {
        let mut setting = |key| self.client.topic_config(&self.topic, key).ok().flatten();
        let key = match limit {
            Limit::BatchBytes => "max.message.bytes",
            Limit::MissingKeys => return setting("cleanup.policy")?.contains("compact").then_some(0),
            _ if setting("message.timestamp.type")? != "CreateTime" => return None,
            Limit::PastMillis => "message.timestamp.before.max.ms",
            Limit::FutureMillis => "message.timestamp.after.max.ms",
        };
        setting(key)?.parse().ok()
    }
}
