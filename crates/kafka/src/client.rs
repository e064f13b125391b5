//! A blocking Kafka client: looks up partition leaders and sends requests to them. It keeps one connection
//! per broker, and is used from one thread.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::api::{Request, Response};
use crate::connection::Connection;
pub use crate::messages::CommittedOffset;
use crate::messages::{self, CoordinatorType, Topic};
use crate::records::ProducerId;
use crate::settings::Settings;
use crate::{Code, Error, TopicId, TopicPartition};

/// The delay between retries.
pub(crate) const BACKOFF: Duration = Duration::from_millis(100);

/// While retrying, the reason is reported after the first duration, and then at intervals of the second.
const WAIT_REPORT_DELAYS: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(30));

/// Placeholder for the earliest offset, resolved when the partition is read.
pub const EARLIEST: i64 = -2;
/// Placeholder for the end offset, resolved when the partition is read.
pub const LATEST: i64 = -1;

/// The offset to look up: earliest, latest, or by timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetQuery {
    /// The first record that there is.
    Earliest,
    /// Behind the last one.
    Latest,
    /// The first record that is not older, in milliseconds since 1970; behind the last one if there is none.
    Time(i64),
}

/// The current metadata of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// Which one.
    pub place: TopicPartition,
    /// Of the topic of this name that there is now; `None`: the brokers are older than 2.8.
    pub topic_id: Option<TopicId>,
    /// The broker that has its records; `None`: none at the moment.
    pub leader: Option<i32>,
}

impl Partition {
    fn led(self) -> Result<(TopicPartition, i32), Error> {
        match self.leader {
            Some(leader) => Ok((self.place, leader)),
            None => {
                let action = format!("find the leader of {}", self.place);
                Err(Error::refused(action, Code::LEADER_NOT_AVAILABLE))
            }
        }
    }
}

/// A callback that receives the reason for a long wait.
pub type OnWait = Box<dyn Fn(&str) + Send + Sync>;

/// A client for one Kafka cluster.
pub struct Client {
    pub(crate) settings: Settings,
    /// Whether asking for a topic may create it: who reads a misspelt one is to be told.
    pub(crate) creates_topics: bool,
    addresses: BTreeMap<i32, String>,
    controller: i32,
    connections: BTreeMap<i32, Connection>,
    /// To one of the servers that the settings name.
    first: Option<Connection>,
    on_wait: OnWait,
}

impl Client {
    /// A client that has not connected.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            creates_topics: false,
            addresses: BTreeMap::new(),
            controller: -1,
            connections: BTreeMap::new(),
            first: None,
            on_wait: Box::new(|waits| tracing::warn!("{waits}")),
        }
    }

    /// Whoever waits for a call is told why, by this instead of the log.
    #[must_use]
    pub fn on_wait(mut self, tell: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.on_wait = Box::new(tell);
        self
    }

    /// Asks a server that the settings name, or any other that is known.
    fn ask_any<T>(&mut self, ask: impl Fn(&mut Connection) -> Result<T, Error>) -> Result<T, Error> {
        if let Some(mut connection) = self.first.take()
            && let Ok(answer) = ask(&mut connection)
        {
            self.first = Some(connection);
            return Ok(answer);
        }
        let mut failed = None;
        for address in self.settings.bootstrap.iter().chain(self.addresses.values()) {
            let asked = Connection::open(address, &self.settings)
                .and_then(|mut connection| Ok((ask(&mut connection)?, connection)));
            match asked {
                Ok((answer, connection)) => {
                    self.first = Some(connection);
                    return Ok(answer);
                }
                // What the settings have wrong, the next server will not take either.
                Err(error) if !error.is_transient() => return Err(error),
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        Err(failed.unwrap_or_else(|| Error::Settings("no Kafka bootstrap server is configured".into())))
    }

    /// The connection to a broker.
    pub(crate) fn broker(&mut self, id: i32) -> Result<&mut Connection, Error> {
        if !self.connections.contains_key(&id) {
            let address = self.addresses.get(&id);
            let address = address
                .ok_or_else(|| Error::refused(format!("find broker {id}"), Code::LEADER_NOT_AVAILABLE))?;
            self.connections.insert(id, Connection::open(address, &self.settings)?);
        }
        self.connections.get_mut(&id).ok_or_else(|| Error::Settings(format!("there is no broker {id}")))
    }

    /// Forgets a connection that has failed.
    pub(crate) fn drop_connection(&mut self, id: i32) {
        self.connections.remove(&id);
    }

    pub(crate) fn address(&self, id: i32) -> Option<&str> {
        self.addresses.get(&id).map(String::as_str)
    }

    pub(crate) fn call(&mut self, id: i32, request: Request<'_>) -> Result<Response, Error> {
        let answer = self.broker(id)?.call(request);
        if answer.is_err() {
            self.drop_connection(id);
        }
        answer
    }

    /// The topics of these names, or all, as they are at the moment.
    pub(crate) fn topics(&mut self, names: Option<&[String]>) -> Result<Vec<Topic>, Error> {
        let creates = self.creates_topics;
        let metadata = self.ask_any(|connection| {
            messages::metadata_answer(&connection.call(messages::metadata(names, creates))?)
        })?;
        // A broker that has moved is another one.
        let moved: Vec<i32> = metadata
            .brokers
            .iter()
            .filter(|(id, address)| self.addresses.get(id).is_some_and(|known| known != address))
            .map(|(id, _)| *id)
            .collect();
        moved.into_iter().for_each(|id| self.drop_connection(id));
        self.addresses = metadata.brokers.into_iter().collect();
        self.controller = metadata.controller;
        Ok(metadata.topics)
    }

    /// The partitions of these topics, those too that have no leader. A topic that is made by being asked for is waited for.
    ///
    /// # Errors
    /// When a topic is not there, or nobody answers in time.
    pub fn partitions(&mut self, topics: &[String]) -> Result<Vec<Partition>, Error> {
        self.patiently(|client| {
            let mut found = Vec::new();
            for topic in client.topics(Some(topics))? {
                if topic.code != Code::NONE {
                    return Err(Error::refused(format!("read topic '{}'", topic.name), topic.code));
                }
                found.extend(topic.partitions.iter().map(|(partition, leader)| Partition {
                    place: TopicPartition::new(topic.name.clone(), *partition),
                    topic_id: topic.id,
                    leader: *leader,
                }));
            }
            Ok(found)
        })
    }

    /// The partitions of these topics with their leaders.
    ///
    /// # Errors
    /// When one is not there, or has no leader, or nobody answers in time.
    pub fn leaders(&mut self, topics: &[String]) -> Result<Vec<(TopicPartition, i32)>, Error> {
        self.patiently(|client| client.partitions(topics)?.into_iter().map(Partition::led).collect())
    }

    /// The names of all topics that are not Kafka's own.
    ///
    /// # Errors
    /// When nobody answers in time.
    pub fn topic_names(&mut self) -> Result<Vec<String>, Error> {
        let topics = self.patiently(|client| client.topics(None))?;
        Ok(topics.into_iter().filter(|topic| !topic.is_internal).map(|topic| topic.name).collect())
    }

    /// Tries again what may pass, for as long as the settings say. Whoever waits for it is told after some seconds.
    pub(crate) fn patiently<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (start, (mut tell_at, again)) = (Instant::now(), WAIT_REPORT_DELAYS);
        loop {
            match attempt(self) {
                Err(error) if error.is_transient() && start.elapsed() < self.limit(&error) => {
                    if (self.settings.is_cancelled)() {
                        return Err(error);
                    }
                    if start.elapsed() >= tell_at {
                        tell_at += again;
                        (self.on_wait)(&format!("{error}; retrying for up to {:?}", self.limit(&error)));
                    }
                    std::thread::sleep(BACKOFF);
                }
                result => return result,
            }
        }
    }

    /// A topic that is being made is there within seconds; one that is not, is a mistake that is told soon.
    fn limit(&self, error: &Error) -> Duration {
        match error.code() {
            Some(Code::UNKNOWN_TOPIC_OR_PARTITION) => self.settings.patience.min(Duration::from_secs(5)),
            _ => self.settings.patience,
        }
    }

    /// Creates a topic, and waits until it can be written to. It takes Kafka 2.4.
    ///
    /// # Errors
    /// When it is refused, or nobody answers in time.
    pub fn create_topic(&mut self, name: &str, partitions: i32) -> Result<(), Error> {
        let timeout = self.settings.request_timeout.as_millis() as i32;
        self.ask_controller(
            messages::create_topic(name, partitions, timeout),
            format!("create topic '{name}'"),
        )?;
        self.leaders(&[name.to_owned()]).map(drop)
    }

    /// Deletes a topic.
    ///
    /// # Errors
    /// When it is refused, or nobody answers.
    pub fn delete_topic(&mut self, name: &str) -> Result<(), Error> {
        let timeout = self.settings.request_timeout.as_millis() as i32;
        self.ask_controller(messages::delete_topic(name, timeout), format!("delete topic '{name}'"))
    }

    fn ask_controller(&mut self, request: Request<'_>, action: String) -> Result<(), Error> {
        self.topics(Some(&[]))?;
        let answer = self.call(self.controller, request)?;
        match messages::topic_answer(&answer)? {
            Code::NONE => Ok(()),
            code => Err(Error::refused(action, code)),
        }
    }

    /// The offsets of these partitions at a point.
    ///
    /// # Errors
    /// When one is not there, or nobody answers in time.
    pub fn offsets(
        &mut self,
        partitions: &[TopicPartition],
        at: OffsetQuery,
    ) -> Result<Vec<(TopicPartition, i64)>, Error> {
        let found = self.offsets_at(
            partitions,
            match at {
                OffsetQuery::Earliest => EARLIEST,
                OffsetQuery::Latest => LATEST,
                OffsetQuery::Time(time) => time.max(0),
            },
        )?;
        // Nothing is so new.
        let later: Vec<TopicPartition> =
            found.iter().filter(|(_, offset)| *offset < 0).map(|(place, _)| place.clone()).collect();
        if later.is_empty() {
            return Ok(found);
        }
        let ends = self.offsets_at(&later, LATEST)?;
        Ok(found.into_iter().filter(|(_, offset)| *offset >= 0).chain(ends).collect())
    }

    fn offsets_at(
        &mut self,
        partitions: &[TopicPartition],
        time: i64,
    ) -> Result<Vec<(TopicPartition, i64)>, Error> {
        let mut topics: Vec<String> = partitions.iter().map(|place| place.topic.clone()).collect();
        topics.sort_unstable();
        topics.dedup();
        let wanted: BTreeSet<&TopicPartition> = partitions.iter().collect();
        self.patiently(|client| {
            let mut by_leader: BTreeMap<i32, Vec<(TopicPartition, i64)>> = BTreeMap::new();
            for partition in client.partitions(&topics)? {
                if wanted.contains(&partition.place) {
                    let (place, leader) = partition.led()?;
                    by_leader.entry(leader).or_default().push((place, time));
                }
            }
            let mut offsets = Vec::new();
            for (leader, times) in by_leader {
                offsets.extend(client.offsets_of(leader, &times)?);
            }
            Ok(offsets)
        })
    }

    /// The offsets of partitions that this broker leads, each at a time; [`EARLIEST`] and [`LATEST`] are times, too.
    pub(crate) fn offsets_of(
        &mut self,
        leader: i32,
        times: &[(TopicPartition, i64)],
    ) -> Result<Vec<(TopicPartition, i64)>, Error> {
        let answer = self.call(leader, messages::list_offsets(times, self.settings.read_committed))?;
        let found = messages::list_offsets_answer(&answer)?.into_iter().map(|(place, (code, offset))| {
            let refused = |place| Error::refused(format!("find an offset in {place}"), code);
            if code == Code::NONE { Ok((place, offset)) } else { Err(refused(place)) }
        });
        found.collect()
    }

    /// Asks whoever coordinates a group or a transactional id.
    fn coordinator(&mut self, key: &str, kind: CoordinatorType) -> Result<i32, Error> {
        let answer = self.ask_any(|connection| connection.call(messages::find_coordinator(key, kind)))?;
        let (id, address) = messages::find_coordinator_answer(&answer)?;
        if self.addresses.insert(id, address.clone()).is_some_and(|known| known != address) {
            self.drop_connection(id);
        }
        Ok(id)
    }

    /// The offsets that a group has committed; partitions without one are left out.
    ///
    /// # Errors
    /// When nobody answers in time.
    pub fn committed(
        &mut self,
        group: &str,
        partitions: &[TopicPartition],
    ) -> Result<Vec<(TopicPartition, CommittedOffset)>, Error> {
        let partitions: Vec<_> = partitions.iter().map(|place| (place.clone(), ())).collect();
        self.patiently(|client| {
            let coordinator = client.coordinator(group, CoordinatorType::Group)?;
            let answer = client.call(coordinator, messages::offset_fetch(group, &partitions))?;
            let offsets = messages::offset_fetch_answer(&answer)?;
            Ok(offsets.into_iter().filter(|(_, committed)| committed.offset >= 0).collect())
        })
    }

    /// Commits offsets for a group: those of the next records to read.
    ///
    /// # Errors
    /// When they are refused; it is not tried again.
    pub fn commit(
        &mut self,
        group: &str,
        offsets: &[(TopicPartition, CommittedOffset)],
    ) -> Result<(), Error> {
        let coordinator = self.coordinator(group, CoordinatorType::Group)?;
        let answer = self.call(coordinator, messages::offset_commit(group, offsets))?;
        match messages::offset_commit_answer(&answer)? {
            Code::NONE => Ok(()),
            code => Err(Error::refused(format!("commit the offsets of group '{group}'"), code)),
        }
    }

    /// A number for a producer. Of a transactional id it is the next incarnation: the transaction that the last one had open is aborted.
    ///
    /// # Errors
    /// When it is refused, or nobody answers in time.
    pub fn producer_id(&mut self, transactional_id: Option<&str>) -> Result<ProducerId, Error> {
        let timeout = i32::try_from(self.settings.transaction_timeout.as_millis()).unwrap_or(i32::MAX);
        self.patiently(|client| {
            let request = || messages::init_producer_id(transactional_id, timeout);
            let answer = match transactional_id {
                None => client.ask_any(|connection| connection.call(request()))?,
                Some(id) => {
                    let coordinator = client.coordinator(id, CoordinatorType::Transaction)?;
                    client.call(coordinator, request())?
                }
            };
            match messages::init_producer_id_answer(&answer)? {
                (Code::NONE, producer) => Ok(producer),
                (code, _) => Err(Error::refused("initialize the producer id", code)),
            }
        })
    }

    /// Tells the coordinator of a transaction that it goes on in these partitions.
    pub(crate) fn add_partitions(
        &mut self,
        id: &str,
        producer: ProducerId,
        partitions: &[(TopicPartition, ())],
    ) -> Result<(), Error> {
        self.patiently(|client| {
            let coordinator = client.coordinator(id, CoordinatorType::Transaction)?;
            let answer = client.call(coordinator, messages::add_partitions(id, producer, partitions))?;
            match messages::add_partitions_answer(&answer)? {
                Code::NONE => Ok(()),
                code => Err(Error::refused("add partitions to a transaction", code)),
            }
        })
    }

    /// Ends a transaction, which another process may have written. To commit one again that was committed does no harm.
    ///
    /// # Errors
    /// When it is [fenced](Code::is_fenced), which means that the broker has aborted it; or nobody answers in time.
    pub fn end_transaction(&mut self, id: &str, producer: ProducerId, commit: bool) -> Result<(), Error> {
        self.patiently(|client| {
            let coordinator = client.coordinator(id, CoordinatorType::Transaction)?;
            let answer = client.call(coordinator, messages::end_transaction(id, producer, commit))?;
            match messages::end_transaction_answer(&answer)? {
                Code::NONE => Ok(()),
                code => Err(Error::refused(format!("end transaction '{id}'"), code)),
            }
        })
    }

    /// The transactional ids whose transactions have not ended, at all brokers, and whether they have records. Brokers before 3.0 cannot tell.
    ///
    /// # Errors
    /// When a broker does not answer.
    pub fn open_transactions(&mut self) -> Result<Vec<(String, bool)>, Error> {
        self.topics(Some(&[]))?;
        let mut ids = Vec::new();
        for broker in self.addresses.keys().copied().collect::<Vec<_>>() {
            let answer = self.call(broker, messages::list_transactions())?;
            let found = messages::list_transactions_answer(&answer)?.into_iter();
            ids.extend(found.map(|(id, state)| (id, state != "Empty")));
        }
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }
}

#[deprecated(note = "renamed to `CommittedOffset`")]
#[doc(hidden)]
pub use self::CommittedOffset as Committed;
#[deprecated(note = "renamed to `OffsetQuery`")]
#[doc(hidden)]
pub use self::OffsetQuery as At;
