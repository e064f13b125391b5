//! An idempotent Kafka producer for one topic: retries do not duplicate records.
//!
//! This file tracks the leaders and the transaction. `batching` collects records into batches, `queue` decides
//! which of a partition's batches may be in flight, and `sender` pipelines the requests. `lease` stops a producer
//! that may have been replaced.
//!
//! Invariants: a partition's records are appended in the order in which they were pushed. A partition that
//! waits for a leader or a retry does not block the others until `buffer.memory` is full.

mod batching;
mod lease;
mod queue;
mod rejections;
mod sender;
mod topic_limit;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use self::lease::ProducerLease;
use self::queue::BatchQueue;
pub use self::rejections::RecordId;
use self::rejections::RejectedRecord;
use self::sender::Pipeline;
use self::topic_limit::TopicLimits;
use crate::client::{BACKOFF, Client};
use crate::records::{Builder, ProducerId};
use crate::settings::Settings;
use crate::{Code, Error, TopicPartition};

/// Maximum overhead of a record in a batch, beyond its key, value and headers.
const MAX_RECORD_OVERHEAD: usize = 64;
/// After this idle time the producer gets a new id, because brokers expire ids that are idle for days.
const PRODUCER_ID_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for aborting a transaction when its writer closes.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a non-empty transaction, so that any process can commit or abort it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The transactional id.
    pub id: String,
    /// The id and epoch of the producer that wrote the transaction.
    pub producer: ProducerId,
    /// The records that the brokers have acknowledged.
    pub written: WrittenRecords,
    /// When the first batch was sent, which starts the broker's transaction timeout.
    pub began_at: Instant,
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
    /// The id that the caller has [chosen](Producer::use_id) in place of one from a broker.
    chosen_id: Option<ProducerId>,
    /// When the producer id was last used.
    id_last_used: Instant,
    transactional_id: Option<String>,
    /// The partitions that are registered with the transaction coordinator.
    in_transaction: BTreeSet<i32>,
    /// When the first of these partitions was registered.
    transaction_began_at: Option<Instant>,
    /// The acknowledged records of the current transaction.
    written: WrittenRecords,
    /// The maximum size of a batch of several records. It shrinks when the broker rejects a batch as too
    /// large.
    batch_size: usize,
    topic_limits: TopicLimits,
    /// The size of the records in all open batches.
    open_bytes: usize,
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
    lease: Option<ProducerLease>,
}

#[derive(Default)]
struct Partition {
    /// The open batch.
    records: Builder,
    /// When the open batch got its first record. `None` while it is empty.
    opened_at: Option<Instant>,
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
        let batch_size =
            settings.batch_size.unwrap_or(settings.max_request_size / 2).min(settings.max_request_size);
        client.creates_topics = true;
        let mut producer = Self {
            client,
            topic: topic.to_owned(),
            partitions: Vec::new(),
            producer: None,
            chosen_id: None,
            id_last_used: now,
            transactional_id: None,
            in_transaction: BTreeSet::new(),
            transaction_began_at: None,
            written: WrittenRecords::default(),
            batch_size,
            topic_limits: TopicLimits::default(),
            open_bytes: 0,
            sealed_bytes: 0,
            refresh_at: now,
            backoff: BACKOFF,
            pipelines: BTreeMap::new(),
            rejected: None,
            lease: None,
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
        self.transaction_began_at = None;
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
        let began_at = self.transaction_began_at?;
        Some(Transaction { id, producer, written: self.written.clone(), began_at })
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

    /// Whether the brokers have acknowledged all batches.
    fn is_settled(&self) -> bool {
        self.unacknowledged_bytes() == 0
    }

    fn unacknowledged_bytes(&self) -> usize {
        self.partitions.iter().map(|partition| partition.queue.num_bytes()).sum()
    }

    /// Returns the producer id, and requests one if necessary. The request fences all earlier producers with
    /// the same transactional id.
    ///
    /// # Errors
    /// If the broker rejects the request, or it times out.
    pub fn identify(&mut self) -> Result<ProducerId, Error> {
        let was_idle = self.id_last_used.elapsed() > PRODUCER_ID_IDLE_TIMEOUT;
        self.id_last_used = Instant::now();
        // The sequence numbers of a chosen id must not start again, or brokers would take batches for duplicates.
        if was_idle && self.chosen_id.is_none() && self.is_settled() && self.in_transaction.is_empty() {
            self.reset_producer_id();
        }
        if let Some(producer) = self.producer {
            return Ok(producer);
        }

        let producer = match self.transactional_id.clone() {
            Some(id) => {
                // The first check protects a successor that has the same id.
                self.await_lease()?;
                let producer = self.client.producer_id(Some(&id))?;
                self.await_lease()?;
                producer
            }
            None if !self.is_idempotent() => ProducerId::NONE,
            None => self.chosen_id.map_or_else(|| self.client.producer_id(None), Ok)?,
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
        self.dispatch_within_memory()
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
