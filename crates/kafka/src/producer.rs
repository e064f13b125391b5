//! An idempotent Kafka producer for one topic: retries do not duplicate records.
//!
//! This file collects records into batches, and tracks the leaders and the transaction. `queue` decides which
//! of a partition's batches may be in flight, and `sender` pipelines the requests.
//!
//! Invariants: a partition's records are appended in the order in which they were pushed. A partition that
//! waits for a leader or a retry does not block the others until `buffer.memory` is full.

mod queue;
mod rejections;
mod sender;
mod topic_limit;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use self::queue::BatchQueue;
pub use self::rejections::RecordId;
use self::rejections::RejectedRecord;
use self::sender::Pipeline;
use self::topic_limit::TopicLimits;
use crate::client::{BACKOFF, Client};
use crate::records::{self, Builder, Header, ProducerId, advance_sequence};
use crate::settings::Settings;
use crate::{Code, Error, TopicPartition};

/// Maximum overhead of a record in a batch, beyond its key, value and headers.
const MAX_RECORD_OVERHEAD: usize = 64;
/// After this idle time the producer gets a new id, because brokers expire ids that are idle for days.
const PRODUCER_ID_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for aborting a transaction when its writer closes.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The age at which [`Producer::check`] blocks on a request's response, to detect an unresponsive broker.
const RESPONSE_OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// Identifies a non-empty transaction, so that any process can commit or abort it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The transactional id.
    pub id: String,
    /// The id and epoch of the producer that wrote the transaction.
    pub producer: ProducerId,
    /// The records that the brokers have acknowledged.
    pub written: WrittenRecords,
}

/// Locates a transaction's records in their topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WrittenRecords {
    /// The number of records in all partitions.
    pub record_count: u64,
    /// A lower bound of the records' offsets, by partition number.
    pub start_offsets: BTreeMap<i32, i64>,
}

/// Writes records to one topic.
pub struct Producer {
    client: Client,
    topic: String,
    /// The topic's partitions, indexed by partition number.
    partitions: Vec<Partition>,
    /// The producer id, once it is assigned.
    producer: Option<ProducerId>,
    /// When the producer id was last used.
    id_last_used: Instant,
    transactional_id: Option<String>,
    /// The partitions that are registered with the transaction coordinator.
    in_transaction: BTreeSet<i32>,
    /// The acknowledged records of the current transaction.
    written: WrittenRecords,
    /// The maximum size of a batch of several records. It shrinks when the broker rejects a batch as too
    /// large.
    batch_size: usize,
    topic_limits: TopicLimits,
    /// The estimated size of the records that were pushed since the last [`Producer::send`].
    buffered_bytes: usize,
    /// Bytes of records that were sealed into batches since `buffer.memory` was last enforced.
    sealed_bytes: usize,
    /// When to refresh the partitions and their leaders.
    refresh_at: Instant,
    /// The delay before a retry.
    backoff: Duration,
    /// The produce connections, by broker.
    pipelines: BTreeMap<i32, Pipeline>,
    /// The skipped records. `None` if a rejected record is an error.
    rejected: Option<Vec<RejectedRecord>>,
}

#[derive(Default)]
struct Partition {
    /// The records of the next batch.
    records: Builder,
    queue: BatchQueue,
    /// The base sequence number of the next batch.
    sequence: i32,
    pushed_records: u64,
    leader: Option<i32>,
}

impl Partition {
    /// The partition's leader, if the queue may send it another batch now.
    fn ready_leader(&self, is_idempotent: bool, now: Instant) -> Option<i32> {
        self.leader.filter(|leader| self.queue.can_send(*leader, is_idempotent, now))
    }
}

impl Producer {
    /// Creates a producer, and looks up the leaders of the topic's partitions.
    ///
    /// # Errors
    /// If the topic does not exist, or the request times out.
    pub fn open(settings: Settings, topic: &str) -> Result<Self, Error> {
        Self::of(Client::new(settings), topic)
    }

    /// Like [`Producer::open`], with an existing client, which may [report](Client::on_wait) long waits.
    ///
    /// # Errors
    /// As [`Producer::open`].
    pub fn of(mut client: Client, topic: &str) -> Result<Self, Error> {
        let now = Instant::now();
        let settings = &client.settings;
        let batch_size = settings.batch_size.unwrap_or(usize::MAX).min(settings.max_request_size);
        client.creates_topics = true;
        let mut producer = Self {
            client,
            topic: topic.to_owned(),
            partitions: Vec::new(),
            producer: None,
            id_last_used: now,
            transactional_id: None,
            in_transaction: BTreeSet::new(),
            written: WrittenRecords::default(),
            batch_size,
            topic_limits: TopicLimits::default(),
            buffered_bytes: 0,
            sealed_bytes: 0,
            refresh_at: now,
            backoff: BACKOFF,
            pipelines: BTreeMap::new(),
            rejected: None,
        };
        let leaders = producer.client.with_retries(|client| fetch_leaders(client, topic))?;
        producer.update_leaders(leaders);
        Ok(producer)
    }

    /// Stores the current leaders. The partition count never decreases.
    fn update_leaders(&mut self, leaders: Vec<(i32, Option<i32>)>) {
        let all_have_leaders = leaders.iter().all(|(_, leader)| leader.is_some());
        self.refresh_at = Instant::now()
            + if all_have_leaders { self.client.settings.metadata_max_age } else { 5 * self.backoff };
        for (number, leader) in leaders {
            let Ok(number) = usize::try_from(number) else { continue };
            if number >= self.partitions.len() {
                self.partitions.resize_with(number + 1, Partition::default);
            }
            self.partitions[number].leader = leader;
        }
    }

    /// Refreshes the partitions and their leaders, if that is due.
    fn refresh_metadata(&mut self) -> Result<(), Error> {
        if self.refresh_at > Instant::now() {
            return Ok(());
        }

        match fetch_leaders(&mut self.client, &self.topic) {
            Ok(leaders) => self.update_leaders(leaders),
            // Retry later. The delivery timeout limits how long batches wait for a leader.
            Err(error) if error.is_transient() => self.refresh_at = Instant::now() + self.backoff,
            Err(error) => return Err(error),
        }

        for number in 0..self.partitions.len() {
            let Partition { queue, leader, .. } = &mut self.partitions[number];
            if leader.is_none() && queue.has_unsent() {
                self.refresh_at = Instant::now() + self.backoff;
                if queue.back_off(Instant::now(), self.backoff) > self.client.settings.delivery_timeout {
                    let topic_partition = self.topic_partition(number);
                    return Err(Error::rejected(
                        format!("write to {topic_partition}"),
                        Code::LEADER_NOT_AVAILABLE,
                    ));
                }
            }
        }
        Ok(())
    }

    fn topic_partition(&self, number: usize) -> TopicPartition {
        TopicPartition::new(&self.topic, number as i32)
    }

    /// How many partitions the topic has, as far as is known.
    pub fn partitions(&self) -> usize {
        self.partitions.len()
    }

    /// Returns `partition`, or the next one that has a leader, for a record that may go to any partition.
    pub fn available(&self, partition: usize) -> usize {
        let candidates = (partition..self.partitions.len()).chain(0..partition);
        candidates.clone().find(|number| self.partitions[*number].leader.is_some()).unwrap_or(partition)
    }

    /// Begins a transaction with this id, which no other producer may use at the same time. Earlier records
    /// must already be [flushed](Self::flush).
    pub fn begin(&mut self, id: String) {
        self.transactional_id = Some(id);
        self.clear_transaction();
        self.reset_producer_id();
    }

    fn clear_transaction(&mut self) {
        self.in_transaction.clear();
        self.written = WrittenRecords::default();
    }

    /// Drops the producer id and the sequence numbers, so that the next batch gets a new id.
    fn reset_producer_id(&mut self) {
        self.producer = None;
        for partition in &mut self.partitions {
            partition.sequence = 0;
            partition.queue.on_new_producer_id();
        }
    }

    /// Whether writes are idempotent, so that the brokers check the sequence numbers of batches.
    fn is_idempotent(&self) -> bool {
        self.transactional_id.is_some() || self.client.settings.idempotent
    }

    /// The transaction to commit after a [flush](Self::flush). `None` if nothing was written in it.
    pub fn transaction(&self) -> Option<Transaction> {
        let id = self.transactional_id.clone()?;
        let producer = self.producer?;
        (!self.in_transaction.is_empty()).then(|| Transaction { id, producer, written: self.written.clone() })
    }

    /// Flushes and commits the transaction. Further records form a new one with the same id and epoch, so the
    /// next producer of that id fences this one for good.
    ///
    /// # Errors
    /// If a batch or the commit is rejected, or times out.
    pub fn commit(&mut self) -> Result<(), Error> {
        self.flush()?;
        let Some(transaction) = self.transaction() else { return Ok(()) };
        self.client.end_transaction(&transaction.id, transaction.producer, true)?;
        self.clear_transaction();
        Ok(())
    }

    /// Aborts the transaction unless it is empty. An open transaction blocks `read_committed` consumers.
    ///
    /// # Errors
    /// If the broker rejects the request, or does not respond within a few seconds.
    pub fn abort(&mut self) -> Result<(), Error> {
        let Some(transaction) = self.transaction() else { return Ok(()) };
        self.clear_transaction();
        let settings = self.client.settings.clone();
        let mut client =
            Client::new(Settings { patience: ABORT_TIMEOUT, request_timeout: ABORT_TIMEOUT, ..settings });
        // Bumping the epoch aborts the open transaction, and fences its batches that are still in flight.
        match client.producer_id(Some(&transaction.id)) {
            // The broker has begun the abort. A cancelled task does not wait for its end.
            Err(error) if error.code() == Some(Code::CONCURRENT_TRANSACTIONS) => Ok(()),
            result => result.map(drop),
        }
    }

    /// The estimated size of the records that were pushed since the last send.
    pub fn num_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Whether the brokers have acknowledged all batches.
    pub fn is_settled(&self) -> bool {
        self.unacknowledged_bytes() == 0
    }

    fn unacknowledged_bytes(&self) -> usize {
        self.partitions.iter().map(|partition| partition.queue.num_bytes()).sum()
    }

    /// Appends a record to a partition. It is sent when enough records are buffered, or by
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
        self.partitions[partition].records.push(timestamp, key, value, headers);
        self.partitions[partition].pushed_records += 1;
        self.buffered_bytes += size;
        Ok(())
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
    fn record_size(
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

    /// Seals a partition's buffered records into a batch.
    fn seal_batch(&mut self, number: usize) -> Result<(), Error> {
        let count = self.partitions[number].records.count();
        if count == 0 {
            return Ok(());
        }

        let producer = self.identify()?;
        let is_transactional = self.transactional_id.is_some();
        let partition = &mut self.partitions[number];
        let compression = self.client.settings.compression;
        self.sealed_bytes += partition.records.num_bytes();
        let batch = partition.records.finish(compression, producer, partition.sequence, is_transactional)?;
        partition.sequence = advance_sequence(partition.sequence, count);
        partition.queue.push(batch);
        Ok(())
    }

    /// Returns the producer id, and requests one if necessary. The request fences all earlier producers with
    /// the same transactional id.
    ///
    /// # Errors
    /// If the broker rejects the request, or it times out.
    pub fn identify(&mut self) -> Result<ProducerId, Error> {
        let was_idle = self.id_last_used.elapsed() > PRODUCER_ID_IDLE_TIMEOUT;
        self.id_last_used = Instant::now();
        if was_idle && self.is_settled() && self.in_transaction.is_empty() {
            self.reset_producer_id();
        }
        if let Some(producer) = self.producer {
            return Ok(producer);
        }

        let producer = match self.is_idempotent() {
            true => self.client.producer_id(self.transactional_id.as_deref())?,
            false => ProducerId::NONE,
        };
        Ok(*self.producer.insert(producer))
    }

    /// Sends all buffered records, and awaits responses only while a broker has too many requests in flight.
    /// Batches that wait for a leader or a retry are sent by a later call.
    ///
    /// # Errors
    /// If a batch is rejected, or exceeds the delivery timeout.
    pub fn send(&mut self) -> Result<(), Error> {
        for number in 0..self.partitions.len() {
            self.seal_batch(number)?;
        }
        self.buffered_bytes = 0;
        self.dispatch_within_memory()
    }

    /// Sends the records that can go without waiting for a response. Other records stay buffered, so that
    /// their batches can grow. Returns whether all records were sent.
    ///
    /// # Errors
    /// If a batch is rejected, or exceeds the delivery timeout.
    pub fn try_send(&mut self) -> Result<bool, Error> {
        self.receive_arrived()?;

        let now = Instant::now();
        for number in 0..self.partitions.len() {
            let partition = &self.partitions[number];
            // Also seal a batch for a partition without a leader, because that starts its delivery timeout.
            let is_ready = partition.leader.is_none_or(|leader| {
                self.has_capacity(leader) && partition.queue.can_send(leader, self.is_idempotent(), now)
            });
            if is_ready && !partition.queue.has_unsent() {
                self.seal_batch(number)?;
            }
        }
        self.fill_pipelines()?;

        let has_unsent =
            |partition: &Partition| partition.records.count() > 0 || partition.queue.has_unsent();
        if self.partitions.iter().any(has_unsent) {
            return Ok(false);
        }
        self.buffered_bytes = 0;
        Ok(true)
    }

    /// Sends the sealed batches, and waits if the unacknowledged ones exceed `buffer.memory`.
    fn dispatch_within_memory(&mut self) -> Result<(), Error> {
        self.sealed_bytes = 0;
        self.dispatch()?;
        self.await_acknowledgements(self.client.settings.buffer_memory)
    }

    /// Handles the responses that have arrived or are overdue, and retries failed batches. Call it regularly
    /// until the producer [is settled](Self::is_settled).
    ///
    /// # Errors
    /// If a batch is rejected, or exceeds the delivery timeout.
    pub fn check(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        while let Some((sent_at, broker)) = self.oldest_in_flight()
            && sent_at + RESPONSE_OVERDUE_AFTER <= now
        {
            self.receive_response(broker)?;
        }
        self.dispatch()
    }

    /// Sends all buffered records, and waits until the brokers have acknowledged them.
    ///
    /// # Errors
    /// If a batch is rejected, or exceeds the delivery timeout.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.send()?;
        self.await_acknowledgements(0)
    }

    /// Waits until at most `limit` bytes are unacknowledged.
    fn await_acknowledgements(&mut self, limit: usize) -> Result<(), Error> {
        while self.unacknowledged_bytes() > limit {
            if let Some((_, broker)) = self.oldest_in_flight() {
                self.receive_response(broker)?;
            } else if (self.client.settings.is_cancelled)() {
                let reason = std::io::Error::other("cancelled while records were unacknowledged");
                return Err(Error::connection(&self.client.settings.bootstrap.join(","), reason));
            } else {
                std::thread::sleep(self.backoff);
            }
            self.dispatch()?;
        }
        Ok(())
    }
}

/// Fetches a topic's partitions, each with its leader if it has one.
fn fetch_leaders(client: &mut Client, topic: &str) -> Result<Vec<(i32, Option<i32>)>, Error> {
    let metadata = client.topic_metadata(Some(&[topic.to_owned()]))?.into_iter().next();
    let rejected = |code| Error::rejected(format!("write to topic '{topic}'"), code);
    let metadata = metadata.ok_or_else(|| rejected(Code::UNKNOWN_TOPIC_OR_PARTITION))?;
    match metadata.code {
        Code::NONE if metadata.partitions.iter().any(|(_, leader)| leader.is_some()) => {
            Ok(metadata.partitions)
        }
        Code::NONE => Err(rejected(Code::LEADER_NOT_AVAILABLE)),
        code => Err(rejected(code)),
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
