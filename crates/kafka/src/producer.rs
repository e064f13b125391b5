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
use crate::records::{self, Builder, Header, ProducerId, later};
use crate::settings::Settings;
use crate::{Code, Error, TopicPartition};

/// Maximum overhead of a record in a batch, beyond its key, value and headers.
const OVERHEAD: usize = 64;
/// After this idle time the producer gets a new id, because brokers expire ids that are idle for days.
const PRODUCER_ID_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for aborting a transaction when its writer closes.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a non-empty transaction, so that any process can commit or abort it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The transactional id.
    pub id: String,
    /// Its producer.
    pub producer: ProducerId,
}

/// Encoded batches with their partitions.
type Batches = Vec<(TopicPartition, Vec<u8>)>;

/// Writes records to one topic.
pub struct Producer {
    client: Client,
    topic: String,
    /// By number.
    partitions: Vec<Partition>,
    /// Once it is known.
    producer: Option<ProducerId>,
    /// When that was asked for last.
    identified: Instant,
    transactional_id: Option<String>,
    /// Those that the transaction's coordinator knows of.
    in_transaction: BTreeSet<i32>,
    /// What a batch may have, of several records: less than the settings say once the broker has refused one.
    batch_size: usize,
    /// Bytes of records since the last [`Producer::send`].
    waiting: usize,
    /// Bytes of records that went into batches since some were sent last.
    closed: usize,
    /// Bytes of batches that no broker has confirmed.
    unconfirmed: usize,
    /// When to ask for partitions and leaders again.
    refresh_at: Instant,
    /// By leader, apart from those of the client, whose requests are answered at once.
    connections: BTreeMap<i32, Connection>,
    /// By leader.
    unanswered: BTreeMap<i32, Batches>,
}

#[derive(Default)]
struct Partition {
    records: Builder,
    /// Those that are to be sent, in their order.
    batches: VecDeque<Vec<u8>>,
    /// The batch before them has no answer.
    is_sent: bool,
    /// Records that went into batches before.
    sequence: i32,
    leader: Option<i32>,
    trouble: Option<PartitionRetry>,
}

/// The retry state of a partition whose next batch is delayed.
struct PartitionRetry {
    since: Instant,
    again: Instant,
}

impl Partition {
    /// Whether there is something to send, and somebody who may take it now.
    fn is_ready(&self, now: Instant) -> bool {
        let may_go = self.trouble.as_ref().is_none_or(|trouble| trouble.again <= now);
        !self.batches.is_empty() && self.leader.is_some() && may_go
    }

    /// Its next batch is tried later. Gives for how long it has been in trouble.
    fn put_off(&mut self) -> Duration {
        let now = Instant::now();
        let since = self.trouble.as_ref().map_or(now, |trouble| trouble.since);
        self.trouble = Some(PartitionRetry { since, again: now + BACKOFF });
        now - since
    }
}

impl Producer {
    /// Finds out who leads the topic's partitions.
    ///
    /// # Errors
    /// When it is not there, or nobody answers in time.
    pub fn open(settings: Settings, topic: &str) -> Result<Self, Error> {
        Self::of(Client::new(settings), topic)
    }

    /// The same by this client, which may [tell](Client::on_wait) what is waited for.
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
            identified: now,
            transactional_id: None,
            in_transaction: BTreeSet::new(),
            batch_size,
            waiting: 0,
            closed: 0,
            unconfirmed: 0,
            refresh_at: now,
            connections: BTreeMap::new(),
            unanswered: BTreeMap::new(),
        };
        let leaders = producer.client.patiently(|client| leaders(client, topic))?;
        producer.lead(leaders);
        Ok(producer)
    }

    /// Takes note of who leads what now. Partitions never become fewer.
    fn lead(&mut self, leaders: Vec<(i32, Option<i32>)>) {
        let is_led = leaders.iter().all(|(_, leader)| leader.is_some());
        self.refresh_at =
            Instant::now() + if is_led { self.client.settings.metadata_max_age } else { 5 * BACKOFF };
        for (number, leader) in leaders {
            let Ok(number) = usize::try_from(number) else { continue };
            if number >= self.partitions.len() {
                self.partitions.resize_with(number + 1, Partition::default);
            }
            self.partitions[number].leader = leader;
        }
    }

    /// Asks for partitions and leaders if it is time to.
    fn refresh(&mut self) -> Result<(), Error> {
        if self.refresh_at > Instant::now() {
            return Ok(());
        }
        // The next batch of a partition goes to another leader only behind the answer to the last one.
        self.hear()?;
        match leaders(&mut self.client, &self.topic) {
            Ok(leaders) => self.lead(leaders),
            // Batches that wait for the answer say so when their time is over.
            Err(error) if error.is_transient() => self.refresh_at = Instant::now() + BACKOFF,
            Err(error) => return Err(error),
        }
        for number in 0..self.partitions.len() {
            let partition = &mut self.partitions[number];
            if partition.leader.is_none() && !partition.batches.is_empty() {
                self.refresh_at = Instant::now() + BACKOFF;
                if partition.put_off() > self.client.settings.delivery_timeout {
                    let place = self.place(number);
                    return Err(Error::refused(format!("write to {place}"), Code::LEADER_NOT_AVAILABLE));
                }
            }
        }
        Ok(())
    }

    fn place(&self, number: usize) -> TopicPartition {
        TopicPartition::new(&self.topic, number as i32)
    }

    /// How many partitions the topic has, as far as is known.
    pub fn partitions(&self) -> usize {
        self.partitions.len()
    }

    /// The partition, or the next behind it that has a leader, for a record that may go to any.
    pub fn available(&self, partition: usize) -> usize {
        let all = (partition..self.partitions.len()).chain(0..partition);
        all.clone().find(|number| self.partitions[*number].leader.is_some()).unwrap_or(partition)
    }

    /// All that follows belongs to a transaction of this id, which nobody else may use meanwhile. What was written before is [flushed](Self::flush).
    pub fn begin(&mut self, id: String) {
        self.transactional_id = Some(id);
        self.in_transaction.clear();
        self.forget();
    }

    /// The next records are those of another producer.
    fn forget(&mut self) {
        self.producer = None;
        self.partitions.iter_mut().for_each(|partition| partition.sequence = 0);
    }

    /// What has to be committed of what was [flushed](Self::flush); `None`: nothing was written.
    pub fn transaction(&self) -> Option<Transaction> {
        let (id, producer) = (self.transactional_id.clone()?, self.producer?);
        (!self.in_transaction.is_empty()).then_some(Transaction { id, producer })
    }

    /// Aborts the transaction, if anything was written in it: whoever reads committed records waits for its end.
    ///
    /// # Errors
    /// When the broker refuses, or does not answer within seconds.
    pub fn abort(&mut self) -> Result<(), Error> {
        let Some(transaction) = self.transaction() else { return Ok(()) };
        self.in_transaction.clear();
        let settings = self.client.settings.clone();
        let mut client =
            Client::new(Settings { patience: ABORT_TIMEOUT, request_timeout: ABORT_TIMEOUT, ..settings });
        // The next producer of the id aborts what the last one has begun, and whatever of that is still on its way is refused.
        client.producer_id(Some(&transaction.id)).map(drop)
    }

    /// Bytes that wait to be sent.
    pub fn num_bytes(&self) -> usize {
        self.waiting
    }

    /// Whether brokers have confirmed all that was sent.
    pub fn is_settled(&self) -> bool {
        self.unconfirmed == 0
    }

    /// Appends a record to a partition. It goes out when there are enough, or at [`Producer::send`].
    ///
    /// # Errors
    /// When it is too large, or earlier ones could not be written.
    pub fn push(
        &mut self,
        partition: usize,
        timestamp: i64,
        (key, value): (Option<&[u8]>, Option<&[u8]>),
        headers: &[Header<'_>],
    ) -> Result<(), Error> {
        let length = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let of_headers: usize =
            headers.iter().map(|(name, value)| name.len() + length(*value) + OVERHEAD).sum();
        let size = length(key) + length(value) + of_headers + OVERHEAD;
        let limit = self.client.settings.max_request_size;
        if size > limit {
            let record = records::named(key, value);
            let action = format!("write {record} ({size} bytes) to topic '{}'", self.topic);
            return Err(Error::refused(action, Code::MESSAGE_TOO_LARGE));
        }
        let records = &self.partitions[partition].records;
        if records.count() > 0 && records.num_bytes() + size > self.batch_size {
            self.close(partition)?;
            // Small batches of several partitions go out together.
            if self.closed >= limit / 2 {
                self.dispatch()?;
            }
        }
        self.partitions[partition].records.push(timestamp, key, value, headers);
        self.waiting += size;
        Ok(())
    }

    /// Makes a batch of a partition's records.
    fn close(&mut self, number: usize) -> Result<(), Error> {
        let count = self.partitions[number].records.count();
        if count == 0 {
            return Ok(());
        }
        let (producer, is_transactional) = (self.identify()?, self.transactional_id.is_some());
        let partition = &mut self.partitions[number];
        let compression = self.client.settings.compression;
        self.closed += partition.records.num_bytes();
        let batch = partition.records.finish(compression, producer, partition.sequence, is_transactional)?;
        partition.sequence = later(partition.sequence, count);
        self.unconfirmed += batch.len();
        partition.batches.push_back(batch);
        Ok(())
    }

    /// Becomes a producer that the brokers know. In a transaction all others with its id are over then.
    ///
    /// # Errors
    /// When it is refused, or nobody answers in time.
    pub fn identify(&mut self) -> Result<ProducerId, Error> {
        let was_silent = self.identified.elapsed() > PRODUCER_ID_IDLE_TIMEOUT;
        self.identified = Instant::now();
        if was_silent && self.unconfirmed == 0 && self.in_transaction.is_empty() {
            self.forget();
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

    /// Sends all that there is, and waits for the answers to what was sent before alone. What cannot be sent now is tried again each time.
    ///
    /// # Errors
    /// When something could not be written in time.
    pub fn send(&mut self) -> Result<(), Error> {
        for number in 0..self.partitions.len() {
            self.close(number)?;
        }
        self.waiting = 0;
        self.dispatch()?;
        let most = self.client.settings.buffer_memory;
        if self.unconfirmed > most { self.settle(most / 2) } else { Ok(()) }
    }

    /// Takes the answers to what was sent, and tries again what has to be: for whoever has nothing more to send at the moment.
    ///
    /// # Errors
    /// When something could not be written in time.
    pub fn check(&mut self) -> Result<(), Error> {
        self.hear()?;
        self.dispatch()
    }

    /// Takes the answers to all that was sent.
    fn hear(&mut self) -> Result<(), Error> {
        self.unanswered
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .try_for_each(|leader| self.answer(leader))
    }

    /// Sends all that there is, and returns when the brokers have it.
    ///
    /// # Errors
    /// When something could not be written in time.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.send()?;
        self.settle(0)
    }

    /// Waits until no more than so many bytes are unconfirmed.
    fn settle(&mut self, limit: usize) -> Result<(), Error> {
        while self.unconfirmed > limit {
            match self.unanswered.keys().next().copied() {
                Some(leader) => self.answer(leader)?,
                None => {
                    self.dispatch()?;
                    if self.unanswered.is_empty() && self.unconfirmed > limit {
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

    /// Sends the batches of all partitions that are not in trouble, each when the one before it was taken.
    fn dispatch(&mut self) -> Result<(), Error> {
        self.closed = 0;
        self.refresh()?;
        loop {
            let now = Instant::now();
            let ready = self.partitions.iter().find(|partition| partition.is_ready(now));
            let Some(leader) = ready.and_then(|partition| partition.leader) else { return Ok(()) };
            self.answer(leader)?;
            self.request(leader, now)?;
        }
    }

    /// Sends a leader the next batch of each partition that is ready.
    fn request(&mut self, leader: i32, now: Instant) -> Result<(), Error> {
        let (mut numbers, mut size) = (Vec::new(), 0);
        for (number, partition) in self.partitions.iter().enumerate() {
            let Some(batch) = partition.batches.front() else { continue };
            let is_meant = partition.leader == Some(leader) && !partition.is_sent && partition.is_ready(now);
            if is_meant && (size == 0 || size + batch.len() <= self.client.settings.max_request_size) {
                numbers.push(number);
                size += batch.len();
            }
        }
        if numbers.is_empty() {
            return Ok(());
        }
        let places: Vec<TopicPartition> = numbers.iter().map(|number| self.place(*number)).collect();
        if let (Some(id), Some(producer)) = (&self.transactional_id, self.producer) {
            let new = places.iter().filter(|place| !self.in_transaction.contains(&place.partition));
            let new: Vec<_> = new.map(|place| (place.clone(), ())).collect();
            if !new.is_empty() {
                // Whatever comes of it, it may have been heard.
                self.in_transaction.extend(new.iter().map(|(place, ())| place.partition));
                self.client.add_partitions(id, producer, &new)?;
            }
        }
        let mut batches = Batches::new();
        for (number, place) in numbers.into_iter().zip(places) {
            let partition = &mut self.partitions[number];
            if let Some(batch) = partition.batches.pop_front() {
                partition.is_sent = true;
                batches.push((place, batch));
            }
        }
        let request = self.produce(&batches);
        match self.connect(leader).and_then(|mut connection| connection.send(request).map(|()| connection)) {
            Ok(connection) => drop(self.connections.insert(leader, connection)),
            // The batches are sent again when their response is found missing.
            Err(error) if error.is_transient() => tracing::debug!("{error}"),
            Err(error) => return Err(error),
        }
        self.unanswered.insert(leader, batches);
        Ok(())
    }

    fn produce(&self, batches: &[(TopicPartition, Vec<u8>)]) -> Request<'static> {
        let settings = &self.client.settings;
        let timeout = settings.request_timeout.as_millis() as i32;
        // What is committed has to outlive its leader.
        let acks = if self.transactional_id.is_some() { -1 } else { settings.acks };
        messages::produce(self.transactional_id.as_deref(), acks, timeout, batches)
    }

    /// Takes the connection to a leader, which is put back when it has not failed.
    fn connect(&mut self, leader: i32) -> Result<Connection, Error> {
        if let Some(connection) = self.connections.remove(&leader) {
            return Ok(connection);
        }
        let address = self.client.address(leader);
        let address = address.ok_or_else(|| self.lost(leader))?;
        Connection::open(address, &self.client.settings)
    }

    fn lost(&self, leader: i32) -> Error {
        Error::refused(
            format!("write to topic '{}' at broker {leader}", self.topic),
            Code::LEADER_NOT_AVAILABLE,
        )
    }

    /// Waits for a leader's answer, and puts back what it did not take.
    fn answer(&mut self, leader: i32) -> Result<(), Error> {
        let Some(batches) = self.unanswered.remove(&leader) else { return Ok(()) };
        // Without a connection it was not sent, or not whole.
        let answer = match self.connections.remove(&leader) {
            None => Err(self.lost(leader)),
            Some(mut connection) => connection.receive().inspect(|_| {
                self.connections.insert(leader, connection);
            }),
        };
        let codes = match answer.and_then(|answer| messages::produce_answer(&answer)) {
            Ok(codes) => codes,
            Err(error) if error.is_transient() => {
                let mut longest = Duration::ZERO;
                for (place, batch) in batches {
                    longest = longest.max(self.put_back(&place, batch));
                }
                let is_over = longest > self.client.settings.delivery_timeout;
                return if is_over { Err(error) } else { Ok(()) };
            }
            Err(error) => return Err(error),
        };
        for (place, batch) in batches {
            let code = codes.iter().find(|(answered, _)| *answered == place).map(|(_, code)| *code);
            let code = code.ok_or_else(|| {
                Error::Malformed(format!("a broker's produce response has no result for {place}"))
            })?;
            self.answered(&place, batch, code)?;
        }
        Ok(())
    }

    /// A batch is tried again later. Gives for how long its partition has been in trouble.
    fn put_back(&mut self, place: &TopicPartition, batch: Vec<u8>) -> Duration {
        let partition = &mut self.partitions[place.partition as usize];
        partition.is_sent = false;
        partition.batches.push_front(batch);
        // Maybe somebody else leads it now.
        self.refresh_at = self.refresh_at.min(Instant::now() + BACKOFF);
        partition.put_off()
    }

    fn answered(&mut self, place: &TopicPartition, batch: Vec<u8>, code: Code) -> Result<(), Error> {
        match code {
            // The second: it had come the first time.
            Code::NONE | Code::DUPLICATE_SEQUENCE_NUMBER => {
                self.unconfirmed -= batch.len();
                let partition = &mut self.partitions[place.partition as usize];
                (partition.is_sent, partition.trouble) = (false, None);
                Ok(())
            }
            Code::MESSAGE_TOO_LARGE | Code::RECORD_LIST_TOO_LARGE => self.split(place, &batch, code),
            code if code.is_transient() => {
                let is_over = self.put_back(place, batch) > self.client.settings.delivery_timeout;
                if is_over { Err(Error::refused(format!("write to {place}"), code)) } else { Ok(()) }
            }
            code => Err(refused(place, &batch, code)),
        }
    }

    /// Sends a batch in two that was too large, and makes the next ones smaller.
    fn split(&mut self, place: &TopicPartition, batch: &[u8], code: Code) -> Result<(), Error> {
        let too_large = || refused(place, batch, code);
        let whole = records::batches(batch).next().transpose()?.ok_or_else(too_large)?;
        if whole.count() < 2 {
            return Err(too_large());
        }
        let payload = whole.payload()?;
        self.batch_size = self.batch_size.min(payload.len() / 2);
        let [first, second] = whole.halves(&payload)?;
        self.unconfirmed = self.unconfirmed + first.len() + second.len() - batch.len();
        let partition = &mut self.partitions[place.partition as usize];
        partition.is_sent = false;
        partition.batches.push_front(second);
        partition.batches.push_front(first);
        Ok(())
    }
}

fn refused(place: &TopicPartition, batch: &[u8], code: Code) -> Error {
    Error::refused(format!("write {} to {place}", records::described(batch, code)), code)
}

/// The partitions of a topic, with their leaders as far as they have one.
fn leaders(client: &mut Client, topic: &str) -> Result<Vec<(i32, Option<i32>)>, Error> {
    let found = client.topics(Some(&[topic.to_owned()]))?.into_iter().next();
    let refused = |code| Error::refused(format!("write to topic '{topic}'"), code);
    let found = found.ok_or_else(|| refused(Code::UNKNOWN_TOPIC_OR_PARTITION))?;
    match found.code {
        Code::NONE if found.partitions.iter().any(|(_, leader)| leader.is_some()) => Ok(found.partitions),
        Code::NONE => Err(refused(Code::LEADER_NOT_AVAILABLE)),
        code => Err(refused(code)),
    }
}

#[cfg(test)]
mod tests;
