//! An idempotent Kafka producer for one topic: retries do not duplicate records.
//!
//! Invariants: each leader has at most one request in flight, with at most one batch per partition, so a
//! partition's batches arrive in order. A partition that waits for a leader or a retry does not block the
//! others until `buffer.memory` is full.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use crate::api::Request;
use crate::client::{BACKOFF, Client};
use crate::connection::Connection;
use crate::messages;
use crate::records::{self, Builder, Header, ProducerId, advance_sequence};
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
}

/// Encoded batches with their partitions.
type Batches = Vec<(TopicPartition, Vec<u8>)>;

/// Writes records to one topic.
pub struct Producer {
    client: Client,
    topic: String,
    /// Indexed by partition number.
    partitions: Vec<Partition>,
    /// The producer id, once it is assigned.
    producer: Option<ProducerId>,
    /// When the producer id was last used.
    id_last_used: Instant,
    transactional_id: Option<String>,
    /// The partitions that are registered with the transaction coordinator.
    in_transaction: BTreeSet<i32>,
    /// The maximum size of a batch of several records. It shrinks when the broker rejects a batch as too
    /// large.
    batch_size: usize,
    /// Bytes of records since the last [`Producer::send`].
    buffered_bytes: usize,
    /// Bytes of records that were sealed into batches since the last dispatch.
    sealed_bytes: usize,
    /// Bytes of batches that no broker has acknowledged.
    unacknowledged_bytes: usize,
    /// When to refresh the partitions and their leaders.
    refresh_at: Instant,
    /// The produce connections by leader. They are separate from the client's, whose calls are synchronous.
    connections: BTreeMap<i32, Connection>,
    /// The batches of the request in flight, by leader.
    in_flight: BTreeMap<i32, Batches>,
}

#[derive(Default)]
struct Partition {
    records: Builder,
    /// The batches that wait to be sent, oldest first.
    batches: VecDeque<Vec<u8>>,
    /// Whether a batch of this partition is in flight.
    is_in_flight: bool,
    /// The base sequence number of the next batch.
    sequence: i32,
    leader: Option<i32>,
    retry: Option<PartitionRetry>,
}

/// The retry state of a partition whose next batch is delayed.
struct PartitionRetry {
    since: Instant,
    next_attempt_at: Instant,
}

impl Partition {
    /// Whether the partition has a batch and a leader, and is not backing off.
    fn is_ready(&self, now: Instant) -> bool {
        let is_due = self.retry.as_ref().is_none_or(|retry| retry.next_attempt_at <= now);
        !self.batches.is_empty() && self.leader.is_some() && is_due
    }

    /// Delays the next batch. Returns how long the partition has been failing.
    fn back_off(&mut self) -> Duration {
        let now = Instant::now();
        let since = self.retry.as_ref().map_or(now, |retry| retry.since);
        self.retry = Some(PartitionRetry { since, next_attempt_at: now + BACKOFF });
        now - since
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
            batch_size,
            buffered_bytes: 0,
            sealed_bytes: 0,
            unacknowledged_bytes: 0,
            refresh_at: now,
            connections: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        };
        let leaders = producer.client.with_retries(|client| leaders(client, topic))?;
        producer.update_leaders(leaders);
        Ok(producer)
    }

    /// Stores the current leaders. The partition count never decreases.
    fn update_leaders(&mut self, leaders: Vec<(i32, Option<i32>)>) {
        let all_have_leaders = leaders.iter().all(|(_, leader)| leader.is_some());
        self.refresh_at = Instant::now()
            + if all_have_leaders { self.client.settings.metadata_max_age } else { 5 * BACKOFF };
        for (number, leader) in leaders {
            let Ok(number) = usize::try_from(number) else { continue };
            if number >= self.partitions.len() {
                self.partitions.resize_with(number + 1, Partition::default);
            }
            self.partitions[number].leader = leader;
        }
    }

    /// Refreshes the partitions and their leaders, if that is due.
    fn refresh(&mut self) -> Result<(), Error> {
        if self.refresh_at > Instant::now() {
            return Ok(());
        }

        // Await all responses first, so that a batch for a new leader cannot overtake one in flight.
        self.receive_all()?;
        match leaders(&mut self.client, &self.topic) {
            Ok(leaders) => self.update_leaders(leaders),
            // Batches that wait for a leader fail by themselves at the delivery timeout.
            Err(error) if error.is_transient() => self.refresh_at = Instant::now() + BACKOFF,
            Err(error) => return Err(error),
        }

        for number in 0..self.partitions.len() {
            let partition = &mut self.partitions[number];
            if partition.leader.is_none() && !partition.batches.is_empty() {
                self.refresh_at = Instant::now() + BACKOFF;
                if partition.back_off() > self.client.settings.delivery_timeout {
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
        let all = (partition..self.partitions.len()).chain(0..partition);
        all.clone().find(|number| self.partitions[*number].leader.is_some()).unwrap_or(partition)
    }

    /// Begins a transaction with this id, which no other producer may use at the same time. Earlier records
    /// must already be [flushed](Self::flush).
    pub fn begin(&mut self, id: String) {
        self.transactional_id = Some(id);
        self.in_transaction.clear();
        self.reset_producer_id();
    }

    /// Drops the producer id and the sequence numbers, so that the next batch gets a new id.
    fn reset_producer_id(&mut self) {
        self.producer = None;
        self.partitions.iter_mut().for_each(|partition| partition.sequence = 0);
    }

    /// The transaction to commit after a [flush](Self::flush). `None` if nothing was written in it.
    pub fn transaction(&self) -> Option<Transaction> {
        let id = self.transactional_id.clone()?;
        let producer = self.producer?;
        (!self.in_transaction.is_empty()).then_some(Transaction { id, producer })
    }

    /// Aborts the transaction unless it is empty. An open transaction blocks `read_committed` consumers.
    ///
    /// # Errors
    /// If the broker rejects the request, or does not respond within a few seconds.
    pub fn abort(&mut self) -> Result<(), Error> {
        let Some(transaction) = self.transaction() else { return Ok(()) };
        self.in_transaction.clear();
        let settings = self.client.settings.clone();
        let mut client =
            Client::new(Settings { patience: ABORT_TIMEOUT, request_timeout: ABORT_TIMEOUT, ..settings });
        // Bumping the epoch aborts the open transaction, and fences its batches that are still in flight.
        client.producer_id(Some(&transaction.id)).map(drop)
    }

    /// Bytes that wait to be sent.
    pub fn num_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Whether the brokers have acknowledged all batches.
    pub fn is_settled(&self) -> bool {
        self.unacknowledged_bytes == 0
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
        let length = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let header_bytes: usize =
            headers.iter().map(|(name, value)| name.len() + length(*value) + MAX_RECORD_OVERHEAD).sum();
        let size = length(key) + length(value) + header_bytes + MAX_RECORD_OVERHEAD;
        let limit = self.client.settings.max_request_size;
        if size > limit {
            let record = records::describe_record(key, value);
            let action = format!("write {record} ({size} bytes) to topic '{}'", self.topic);
            return Err(Error::rejected(action, Code::MESSAGE_TOO_LARGE));
        }

        let records = &self.partitions[partition].records;
        if records.count() > 0 && records.num_bytes() + size > self.batch_size {
            self.seal_batch(partition)?;
            // Small batches of several partitions go out together.
            if self.sealed_bytes >= limit / 2 {
                self.dispatch()?;
            }
        }

        self.partitions[partition].records.push(timestamp, key, value, headers);
        self.buffered_bytes += size;
        Ok(())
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
        self.unacknowledged_bytes += batch.len();
        partition.batches.push_back(batch);
        Ok(())
    }

    /// Returns the producer id, and requests one if necessary. That fences all earlier producers with the
    /// same transactional id.
    ///
    /// # Errors
    /// If the broker rejects the request, or it times out.
    pub fn identify(&mut self) -> Result<ProducerId, Error> {
        let was_idle = self.id_last_used.elapsed() > PRODUCER_ID_IDLE_TIMEOUT;
        self.id_last_used = Instant::now();
        if was_idle && self.unacknowledged_bytes == 0 && self.in_transaction.is_empty() {
            self.reset_producer_id();
        }
        if let Some(producer) = self.producer {
            return Ok(producer);
        }

        let id = self.transactional_id.as_deref();
        let producer = match id.is_some() || self.client.settings.idempotent {
            true => self.client.producer_id(id)?,
            false => ProducerId::NONE,
        };
        Ok(*self.producer.insert(producer))
    }

    /// Sends all buffered records, and awaits only the responses to earlier requests. Batches that cannot be
    /// sent yet are retried by each later call.
    ///
    /// # Errors
    /// If a batch is rejected, or exceeds the delivery timeout.
    pub fn send(&mut self) -> Result<(), Error> {
        for number in 0..self.partitions.len() {
            self.seal_batch(number)?;
        }
        self.buffered_bytes = 0;
        self.dispatch()?;
        let max_bytes = self.client.settings.buffer_memory;
        if self.unacknowledged_bytes > max_bytes {
            self.await_acknowledgements(max_bytes / 2)
        } else {
            Ok(())
        }
    }

    /// Receives the pending responses, and retries failed batches. Call it while there are no new records.
    ///
    /// # Errors
    /// If a batch is rejected, or exceeds the delivery timeout.
    pub fn check(&mut self) -> Result<(), Error> {
        self.receive_all()?;
        self.dispatch()
    }

    /// Receives the responses to all requests in flight.
    fn receive_all(&mut self) -> Result<(), Error> {
        let leader_ids: Vec<i32> = self.in_flight.keys().copied().collect();
        leader_ids.into_iter().try_for_each(|leader| self.receive_response(leader))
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
        while self.unacknowledged_bytes > limit {
            match self.in_flight.keys().next().copied() {
                Some(leader) => self.receive_response(leader)?,
                None => {
                    self.dispatch()?;
                    if self.in_flight.is_empty() && self.unacknowledged_bytes > limit {
                        if (self.client.settings.is_cancelled)() {
                            let reason = std::io::Error::other("cancelled while records were unacknowledged");
                            return Err(Error::connection(&self.client.settings.bootstrap.join(","), reason));
                        }
                        std::thread::sleep(BACKOFF);
                    }
                }
            }
        }
        Ok(())
    }

    /// Sends the batches of all ready partitions, each after its predecessor was acknowledged.
    fn dispatch(&mut self) -> Result<(), Error> {
        self.sealed_bytes = 0;
        self.refresh()?;
        loop {
            let now = Instant::now();
            let ready = self.partitions.iter().find(|partition| partition.is_ready(now));
            let Some(leader) = ready.and_then(|partition| partition.leader) else { return Ok(()) };
            self.receive_response(leader)?;
            self.send_request(leader, now)?;
        }
    }

    /// Sends a leader the next batch of each partition that is ready.
    fn send_request(&mut self, leader: i32, now: Instant) -> Result<(), Error> {
        let mut numbers = Vec::new();
        let mut size = 0;
        for (number, partition) in self.partitions.iter().enumerate() {
            let Some(batch) = partition.batches.front() else { continue };
            let is_sendable =
                partition.leader == Some(leader) && !partition.is_in_flight && partition.is_ready(now);
            if is_sendable && (size == 0 || size + batch.len() <= self.client.settings.max_request_size) {
                numbers.push(number);
                size += batch.len();
            }
        }
        if numbers.is_empty() {
            return Ok(());
        }

        let topic_partitions: Vec<TopicPartition> =
            numbers.iter().map(|number| self.topic_partition(*number)).collect();
        if let (Some(id), Some(producer)) = (&self.transactional_id, self.producer) {
            let new = topic_partitions
                .iter()
                .filter(|topic_partition| !self.in_transaction.contains(&topic_partition.partition));
            let new: Vec<_> = new.map(|topic_partition| (topic_partition.clone(), ())).collect();
            if !new.is_empty() {
                // Record the partitions first: the coordinator may add them even if the call fails.
                self.in_transaction.extend(new.iter().map(|(topic_partition, ())| topic_partition.partition));
                self.client.add_partitions(id, producer, &new)?;
            }
        }

        let mut batches = Batches::new();
        for (number, topic_partition) in numbers.into_iter().zip(topic_partitions) {
            let partition = &mut self.partitions[number];
            if let Some(batch) = partition.batches.pop_front() {
                partition.is_in_flight = true;
                batches.push((topic_partition, batch));
            }
        }

        let request = self.produce(&batches);
        match self.connect(leader).and_then(|mut connection| connection.send(request).map(|()| connection)) {
            Ok(connection) => drop(self.connections.insert(leader, connection)),
            // The batches are sent again when their response is found missing.
            Err(error) if error.is_transient() => tracing::debug!("{error}"),
            Err(error) => return Err(error),
        }
        self.in_flight.insert(leader, batches);
        Ok(())
    }

    fn produce(&self, batches: &[(TopicPartition, Vec<u8>)]) -> Request<'static> {
        let settings = &self.client.settings;
        let timeout = settings.request_timeout.as_millis() as i32;
        // Committed records must survive the loss of their leader.
        let acks = if self.transactional_id.is_some() { -1 } else { settings.acks };
        messages::produce(self.transactional_id.as_deref(), acks, timeout, batches)
    }

    /// Removes a leader's connection from the cache, or opens one. The caller returns it unless it fails.
    fn connect(&mut self, leader: i32) -> Result<Connection, Error> {
        if let Some(connection) = self.connections.remove(&leader) {
            return Ok(connection);
        }
        let address = self.client.address(leader);
        let address = address.ok_or_else(|| self.leader_unavailable(leader))?;
        Connection::open(address, &self.client.settings)
    }

    fn leader_unavailable(&self, leader: i32) -> Error {
        Error::rejected(
            format!("write to topic '{}' at broker {leader}", self.topic),
            Code::LEADER_NOT_AVAILABLE,
        )
    }

    /// Waits for a leader's response, and requeues the batches that need a retry.
    fn receive_response(&mut self, leader: i32) -> Result<(), Error> {
        let Some(batches) = self.in_flight.remove(&leader) else { return Ok(()) };
        // A missing connection means that the request was not sent completely.
        let response = match self.connections.remove(&leader) {
            None => Err(self.leader_unavailable(leader)),
            Some(mut connection) => connection.receive().inspect(|_| {
                self.connections.insert(leader, connection);
            }),
        };

        let codes = match response.and_then(|response| messages::decode_produce(&response)) {
            Ok(codes) => codes,
            Err(error) if error.is_transient() => {
                let mut longest = Duration::ZERO;
                for (topic_partition, batch) in batches {
                    longest = longest.max(self.requeue(&topic_partition, batch));
                }
                let has_timed_out = longest > self.client.settings.delivery_timeout;
                return if has_timed_out { Err(error) } else { Ok(()) };
            }
            Err(error) => return Err(error),
        };

        for (topic_partition, batch) in batches {
            let code = codes.iter().find(|(reported, _)| *reported == topic_partition).map(|(_, code)| *code);
            let code = code.ok_or_else(|| {
                Error::Malformed(format!("a broker's produce response has no result for {topic_partition}"))
            })?;
            self.handle_batch_result(&topic_partition, batch, code)?;
        }
        Ok(())
    }

    /// Requeues a batch for a retry. Returns how long its partition has been failing.
    fn requeue(&mut self, topic_partition: &TopicPartition, batch: Vec<u8>) -> Duration {
        let partition = &mut self.partitions[topic_partition.partition as usize];
        partition.is_in_flight = false;
        partition.batches.push_front(batch);
        // The leader may have changed.
        self.refresh_at = self.refresh_at.min(Instant::now() + BACKOFF);
        partition.back_off()
    }

    fn handle_batch_result(
        &mut self,
        topic_partition: &TopicPartition,
        batch: Vec<u8>,
        code: Code,
    ) -> Result<(), Error> {
        match code {
            // A duplicate means that an earlier attempt has succeeded.
            Code::NONE | Code::DUPLICATE_SEQUENCE_NUMBER => {
                self.unacknowledged_bytes -= batch.len();
                let partition = &mut self.partitions[topic_partition.partition as usize];
                (partition.is_in_flight, partition.retry) = (false, None);
                Ok(())
            }
            Code::MESSAGE_TOO_LARGE | Code::RECORD_LIST_TOO_LARGE => {
                self.split(topic_partition, &batch, code)
            }
            code if code.is_transient() => {
                let has_timed_out =
                    self.requeue(topic_partition, batch) > self.client.settings.delivery_timeout;
                if has_timed_out {
                    Err(Error::rejected(format!("write to {topic_partition}"), code))
                } else {
                    Ok(())
                }
            }
            code => Err(rejected(topic_partition, &batch, code)),
        }
    }

    /// Requeues an oversized batch as two halves, and lowers the size of later batches.
    fn split(&mut self, topic_partition: &TopicPartition, batch: &[u8], code: Code) -> Result<(), Error> {
        let too_large = || rejected(topic_partition, batch, code);
        let whole = records::batches(batch).next().transpose()?.ok_or_else(too_large)?;
        if whole.count() < 2 {
            return Err(too_large());
        }

        let payload = whole.payload()?;
        self.batch_size = self.batch_size.min(payload.len() / 2);
        let [first, second] = whole.split_in_half(&payload)?;
        self.unacknowledged_bytes = self.unacknowledged_bytes + first.len() + second.len() - batch.len();

        let partition = &mut self.partitions[topic_partition.partition as usize];
        partition.is_in_flight = false;
        partition.batches.push_front(second);
        partition.batches.push_front(first);
        Ok(())
    }
}

fn rejected(topic_partition: &TopicPartition, batch: &[u8], code: Code) -> Error {
    Error::rejected(format!("write {} to {topic_partition}", records::describe_batch(batch, code)), code)
}

/// Fetches a topic's partitions, each with its leader if it has one.
fn leaders(client: &mut Client, topic: &str) -> Result<Vec<(i32, Option<i32>)>, Error> {
    let metadata = client.topics(Some(&[topic.to_owned()]))?.into_iter().next();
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
mod tests;
