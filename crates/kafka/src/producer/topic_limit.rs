//! Detects the records that exceed the topic's `max.message.bytes` before they are sent. The broker's rejection
//! arrives too late to skip a record, because later batches already have their sequence numbers.

use std::time::{Duration, Instant};

use super::{MAX_RECORD_OVERHEAD, Producer};
use crate::records::{self, Builder, Header, ProducerId};
use crate::{Code, Error};

/// Smaller records are assumed to fit, so that most producers never request the limit.
const MIN_CHECKED_BYTES: usize = 1024;

/// A record is rejected only by a limit of at most this age, because the limit may have been raised.
const MAX_LIMIT_AGE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) struct TopicLimit {
    max_batch_bytes: usize,
    fetched_at: Instant,
}

impl Producer {
    /// Fails if a record is too large for the client or for the topic.
    #[doc(hidden)]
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

    fn fits_topic(&mut self, batch_bytes: usize) -> bool {
        if let Some(TopicLimit { max_batch_bytes, fetched_at }) = self.topic_limit
            && (batch_bytes <= max_batch_bytes || fetched_at.elapsed() < MAX_LIMIT_AGE)
        {
            return batch_bytes <= max_batch_bytes;
        }

        // A producer needs no permission to describe its topic. Without the limit, the broker decides.
        let setting = self.client.topic_config(&self.topic, "max.message.bytes").ok().flatten();
        let max_batch_bytes = setting.and_then(|text| text.parse().ok()).unwrap_or(usize::MAX);
        self.topic_limit = Some(TopicLimit { max_batch_bytes, fetched_at: Instant::now() });
        batch_bytes <= max_batch_bytes
    }
}
