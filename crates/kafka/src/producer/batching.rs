//! Collects each partition's records in an *open* batch, and decides when to *seal* it for sending: when it is
//! full, when it has lingered, or when the open batches exceed their share of `buffer.memory`.

use std::time::{Duration, Instant};

use super::{MAX_RECORD_OVERHEAD, Partition, Producer};
use crate::records::{self, Header, advance_sequence};
use crate::{Code, Error};

/// How often a batch that waits for a broker is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The default linger in a transaction. Only `read_uncommitted` consumers can see its records before the commit.
const TRANSACTION_LINGER: Duration = Duration::from_secs(1);
/// A deadline is due this much earlier, so that a caller's timer in whole milliseconds does not fire twice.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
/// The age at which [`Producer::poll`] blocks on a request's response, to detect an unresponsive broker.
const RESPONSE_OVERDUE_AFTER: Duration = Duration::from_secs(1);

impl Producer {
    /// Appends a record to a partition. It is sent when enough batches are full, or by [`Producer::poll`] or
    /// [`Producer::send`].
    ///
    /// # Errors
    /// If the record is too large, or earlier records could not be written.
    pub fn push(
        &mut self,
        partition: usize,
        timestamp: i64,
        (key, value): (Option<&[u8]>, Option<&[u8]>),
        headers: &[Header<'_>],
    ) -> Result<(), Error> {
        let size = self.record_size((key, value), headers)?;
        self.seal_if_full(partition, size)?;
        if self.open_bytes > self.max_open_bytes() {
            self.seal_largest_batches()?;
        }

        let Partition { records, opened_at, pushed_records, .. } = &mut self.partitions[partition];
        let bytes_before = records.num_bytes();
        records.push(timestamp, key, value, headers);
        self.open_bytes += records.num_bytes() - bytes_before;
        opened_at.get_or_insert_with(Instant::now);
        *pushed_records += 1;
        Ok(())
    }

    /// The fast path of [`Producer::push`]: `write_value` encodes the value directly into the open batch.
    ///
    /// Returns false, and appends nothing, if the record would open or overflow a batch, needs a
    /// [size check](Self::check_record_size), or `write_value` returns false.
    #[inline(always)]
    pub fn try_push_with(
        &mut self,
        partition: usize,
        timestamp: i64,
        key: Option<&[u8]>,
        write_value: impl FnOnce(&mut Vec<u8>) -> bool,
    ) -> bool {
        if self.open_bytes > self.max_open_bytes() {
            return false;
        }

        let Partition { records, pushed_records, .. } = &mut self.partitions[partition];
        let bytes_before = records.num_bytes();
        let room = self.batch_size.saturating_sub(bytes_before).min(self.topic_limits.max_accepted_bytes());
        if !records.try_push_with(timestamp, key, room.saturating_sub(MAX_RECORD_OVERHEAD), write_value) {
            return false;
        }
        self.open_bytes += records.num_bytes() - bytes_before;
        *pushed_records += 1;
        true
    }

    /// The open batches get half of `buffer.memory`, and the unacknowledged ones get the rest.
    #[inline]
    fn max_open_bytes(&self) -> usize {
        self.client.settings.buffer_memory / 2
    }

    /// Like [`Producer::push`], for a record that may go to any partition. When the batch of `partition` is
    /// full, the record starts a batch in the next partition. Returns the record's partition.
    ///
    /// # Errors
    /// As [`Producer::push`].
    pub fn push_rotating(
        &mut self,
        mut partition: usize,
        timestamp: i64,
        record: (Option<&[u8]>, Option<&[u8]>),
        headers: &[Header<'_>],
    ) -> Result<usize, Error> {
        let size = self.record_size(record, headers)?;
        if self.seal_if_full(partition, size)? {
            partition = self.available((partition + 1) % self.partitions.len());
        }
        self.push(partition, timestamp, record, headers)?;
        Ok(partition)
    }

    /// An upper bound of a record's size in a batch. Fails if that exceeds `max.request.size`.
    pub(super) fn record_size(
        &self,
        (key, value): (Option<&[u8]>, Option<&[u8]>),
        headers: &[Header<'_>],
    ) -> Result<usize, Error> {
        let length = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let header_bytes: usize =
            headers.iter().map(|(name, value)| name.len() + length(*value) + MAX_RECORD_OVERHEAD).sum();
        let size = length(key) + length(value) + header_bytes + MAX_RECORD_OVERHEAD;
        if size > self.client.settings.max_request_size {
            let record = records::describe_record(key, value);
            let action = format!("write {record} ({size} bytes) to topic '{}'", self.topic);
            return Err(Error::rejected(action, Code::MESSAGE_TOO_LARGE));
        }
        Ok(size)
    }

    /// Seals a partition's batch if it has no room for `size` more bytes. Returns whether it did.
    fn seal_if_full(&mut self, partition: usize, size: usize) -> Result<bool, Error> {
        let records = &self.partitions[partition].records;
        if records.count() == 0 || records.num_bytes() + size <= self.batch_size {
            return Ok(false);
        }

        self.seal_batch(partition)?;
        // Wait for half a request's worth of bytes, so that small batches of several partitions are sent
        // together.
        if self.sealed_bytes >= self.client.settings.max_request_size / 2 {
            self.dispatch_within_memory()?;
        }
        Ok(true)
    }

    /// Frees memory by sending the open batches of at least average size.
    fn seal_largest_batches(&mut self) -> Result<(), Error> {
        let open_count = self.partitions.iter().filter(|partition| partition.opened_at.is_some()).count();
        let average_bytes = self.open_bytes / open_count.max(1);
        for number in 0..self.partitions.len() {
            if self.partitions[number].records.num_bytes() >= average_bytes {
                self.seal_batch(number)?;
            }
        }
        self.dispatch_within_memory()
    }

    /// Seals a partition's open batch, unless it is empty.
    pub(super) fn seal_batch(&mut self, number: usize) -> Result<(), Error> {
        let count = self.partitions[number].records.count();
        if count == 0 {
            return Ok(());
        }

        let producer = self.identify()?;
        let is_transactional = self.transactional_id.is_some();
        let partition = &mut self.partitions[number];
        let compression = self.client.settings.compression;
        self.sealed_bytes += partition.records.num_bytes();
        self.open_bytes -= partition.records.num_bytes();
        partition.opened_at = None;
        let batch = partition.records.finish(compression, producer, partition.sequence, is_transactional)?;
        partition.sequence = advance_sequence(partition.sequence, count);
        partition.queue.push(batch);
        Ok(())
    }

    /// Sends the sealed batches, and waits if all batches together exceed `buffer.memory`.
    pub(super) fn dispatch_within_memory(&mut self) -> Result<(), Error> {
        self.sealed_bytes = 0;
        self.dispatch()?;
        self.await_acknowledgements(self.client.settings.buffer_memory.saturating_sub(self.open_bytes))
    }

    /// Whether open batches wait for [`TRANSACTION_LINGER`].
    fn has_transaction_linger(&self) -> bool {
        self.client.settings.linger.is_none() && self.transactional_id.is_some()
    }

    /// The partition for the next records that may go anywhere, after such records went to `previous`.
    ///
    /// They fill one batch at a time. If a batch lingers as long as a transaction's, they move on at once,
    /// because a partition without records holds back its consumers' watermarks.
    pub fn sticky_partition(&self, previous: usize) -> usize {
        let is_open = self.partitions.get(previous).is_some_and(|partition| partition.opened_at.is_some());
        if is_open && !self.has_transaction_linger() {
            return previous;
        }
        self.available((previous + 1) % self.partitions.len())
    }

    /// When to send the open batches. They share requests, so the oldest one decides for all.
    fn linger_deadline(&self) -> Option<Instant> {
        let opened_at = self.partitions.iter().filter_map(|partition| partition.opened_at).min()?;
        if self.has_transaction_linger() {
            return Some(opened_at + TRANSACTION_LINGER);
        }

        Some(opened_at + self.client.settings.linger.unwrap_or_default())
    }

    /// Seals the open batches that can be sent now. Those for a busy broker continue to grow.
    fn seal_sendable_batches(&mut self, now: Instant) -> Result<(), Error> {
        for number in 0..self.partitions.len() {
            let partition = &self.partitions[number];
            if partition.opened_at.is_none() || partition.queue.has_unsent() {
                continue;
            }

            // Also seal a batch for a partition without a leader, because that starts its delivery timeout.
            let is_sendable = partition.leader.is_none_or(|leader| {
                self.has_capacity(leader) && partition.queue.can_send(leader, self.is_idempotent(), now)
            });
            if is_sendable {
                self.seal_batch(number)?;
            }
        }
        Ok(())
    }

    fn has_unsent_batches(&self) -> bool {
        self.partitions.iter().any(|partition| partition.queue.has_unsent())
    }

    /// Sends the batches that are full or have lingered, and retries failed ones. It waits only for an overdue
    /// response. Call it after pushing records, and again after the delay that it returns.
    ///
    /// Without `linger.ms`, a record is sent at once. In a transaction, it waits up to a second for a full batch or a
    /// [flush](Self::flush).
    ///
    /// # Errors
    /// If a batch is rejected, or exceeds the delivery timeout.
    pub fn poll(&mut self) -> Result<Option<Duration>, Error> {
        let now = Instant::now();
        let is_due = |deadline: Instant| deadline <= now + TIMER_RESOLUTION;
        while let Some((sent_at, broker)) = self.oldest_in_flight()
            && is_due(sent_at + RESPONSE_OVERDUE_AFTER)
        {
            self.receive_response(broker)?;
        }

        let has_lingered = self.linger_deadline().is_some_and(is_due);
        if has_lingered || self.has_unsent_batches() {
            self.receive_arrived()?;
            if has_lingered {
                self.seal_sendable_batches(now)?;
            }
            self.fill_pipelines()?;
        }

        let retry_at = now + RETRY_INTERVAL;
        let deadlines = [
            self.linger_deadline().map(|deadline| if is_due(deadline) { retry_at } else { deadline }),
            self.has_unsent_batches().then_some(retry_at),
            self.oldest_in_flight().map(|(sent_at, _)| sent_at + RESPONSE_OVERDUE_AFTER),
        ];
        Ok(deadlines.into_iter().flatten().min().map(|deadline| deadline.saturating_duration_since(now)))
    }
}
