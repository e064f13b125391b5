//! A blocking Kafka client: looks up partition leaders and sends requests to them. It keeps one connection
//! per broker, and is used from one thread.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::warn;

use crate::api::{Request, Response};
use crate::connection::Connection;
use crate::messages::{self, CommittedOffset, CoordinatorType, Topic, TopicConfig};
use crate::records::ProducerId;
use crate::settings::Settings;
use crate::{Code, Error, TopicId, TopicPartition, unresponsive};

/// The delay between retries.
pub(crate) const BACKOFF: Duration = Duration::from_millis(100);

/// How long retries last before their cause is first reported, and the interval between later reports.
const WAIT_REPORT_DELAYS: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(30));

/// The internal topic in which the coordinators store their transactions.
const TRANSACTION_LOG: &str = "__transaction_state";

/// Placeholder for the earliest offset, resolved when the partition is read.
pub const EARLIEST: i64 = -2;
/// Placeholder for the end offset, resolved when the partition is read.
pub const LATEST: i64 = -1;

/// The offset to look up: earliest, latest, or by timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetQuery {
    /// The offset of the oldest retained record.
    Earliest,
    /// The offset after the last record.
    Latest,
    /// The offset of the first record at or after this time, in epoch milliseconds, or else the end offset.
    Time(i64),
}

/// Whether a topic exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopicStatus {
    /// The cluster has no topic of this name.
    Missing,
    /// The topic exists. Its id is `None` if the brokers are older than 2.8.
    Exists(Option<TopicId>),
}

/// The current metadata of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// The topic name and the partition number.
    pub place: TopicPartition,
    /// The topic's current id. `None` if the brokers are older than 2.8.
    pub topic_id: Option<TopicId>,
    /// The leader's broker id. `None` while the partition has no leader.
    pub leader: Option<i32>,
}

impl Partition {
    fn require_leader(self) -> Result<(TopicPartition, i32), Error> {
        match self.leader {
            Some(leader) => Ok((self.place, leader)),
            None => {
                let action = format!("find the leader of {}", self.place);
                Err(Error::rejected(action, Code::LEADER_NOT_AVAILABLE))
            }
        }
    }
}

/// The transactions that have not ended, as far as their coordinators have listed them.
#[derive(Debug)]
pub struct OpenTransactions {
    /// Each transactional id, and whether its transaction has records.
    pub transactions: Vec<(String, bool)>,
    /// Why the list is incomplete, if it is.
    pub error: Option<Error>,
}

/// A callback that receives the reason for a long wait.
pub(crate) type OnWait = Box<dyn Fn(&str) + Send + Sync>;

/// A client for one Kafka cluster.
pub struct Client {
    pub(crate) settings: Settings,
    /// Whether a metadata request may auto-create a topic. Off for readers, so that a misspelled topic name
    /// is an error.
    pub(crate) creates_topics: bool,
    addresses: BTreeMap<i32, String>,
    controller: i32,
    cluster_id: Option<String>,
    connections: BTreeMap<i32, Connection>,
    /// The connection for requests that any broker can serve, usually to a bootstrap server.
    bootstrap_connection: Option<Connection>,
    on_wait: OnWait,
}

impl Client {
    /// Creates a client. It connects on first use.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            creates_topics: false,
            addresses: BTreeMap::new(),
            controller: -1,
            cluster_id: None,
            connections: BTreeMap::new(),
            bootstrap_connection: None,
            on_wait: Box::new(|reason| warn!(Retry, "{reason}")),
        }
    }

    /// Reports the reason for a long wait to this callback instead of the log.
    #[must_use]
    pub fn on_wait(mut self, callback: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.on_wait = Box::new(callback);
        self
    }

    /// Sends a request to a bootstrap server, or failing that to any known broker.
    fn call_any_broker<T>(&mut self, call: impl Fn(&mut Connection) -> Result<T, Error>) -> Result<T, Error> {
        if let Some(mut connection) = self.bootstrap_connection.take()
            && unresponsive::last_timeout(&connection.address).is_none()
            && let Ok(response) = call(&mut connection)
        {
            self.bootstrap_connection = Some(connection);
            return Ok(response);
        }

        let mut addresses: Vec<_> = self.settings.bootstrap.iter().chain(self.addresses.values()).collect();
        addresses.sort_by_cached_key(|address| unresponsive::last_timeout(address));

        let mut first_error = None;
        for address in addresses {
            let result = Connection::open(address, &self.settings)
                .and_then(|mut connection| Ok((call(&mut connection)?, connection)));
            match result {
                Ok((response, connection)) => {
                    self.bootstrap_connection = Some(connection);
                    return Ok(response);
                }
                // Stop at a permanent error, such as a wrong setting: it would recur with every server.
                Err(error) if !error.is_transient() => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| Error::Settings("no Kafka bootstrap server is configured".into())))
    }

    /// Returns the connection to a broker, and opens it on first use.
    pub(crate) fn broker_connection(&mut self, id: i32) -> Result<&mut Connection, Error> {
        if !self.connections.contains_key(&id) {
            let address = self.addresses.get(&id);
            let address = address
                .ok_or_else(|| Error::rejected(format!("find broker {id}"), Code::LEADER_NOT_AVAILABLE))?;
            self.connections.insert(id, Connection::open(address, &self.settings)?);
        }
        self.connections.get_mut(&id).ok_or_else(|| Error::Settings(format!("there is no broker {id}")))
    }

    /// Drops a failed connection, so that the next request reconnects.
    pub(crate) fn drop_connection(&mut self, id: i32) {
        self.connections.remove(&id);
    }

    pub(crate) fn address(&self, id: i32) -> Option<&str> {
        self.addresses.get(&id).map(String::as_str)
    }

    pub(crate) fn call(&mut self, id: i32, request: Request<'_>) -> Result<Response, Error> {
        let response = self.broker_connection(id)?.call(request);
        if response.is_err() {
            self.drop_connection(id);
        }
        response
    }

    /// Fetches one setting of a topic.
    pub(crate) fn topic_config(&mut self, topic: &str, key: &str) -> Result<Option<String>, Error> {
        Ok(self.describe_config(topic, key)?.value)
    }

    fn describe_config(&mut self, topic: &str, key: &str) -> Result<TopicConfig, Error> {
        self.call_any_broker(|connection| {
            messages::decode_topic_config(&connection.call(messages::describe_topic_config(topic, key))?)
        })
    }

    /// Applies those of the settings that a topic inherits from the brokers with another value.
    ///
    /// # Errors
    /// If the client lacks the topic's `DescribeConfigs` or `AlterConfigs` permission, or a request times out.
    pub fn override_broker_defaults(&mut self, topic: &str, configs: &[(&str, &str)]) -> Result<(), Error> {
        for (key, value) in configs {
            let current = self.with_retries(|client| client.describe_config(topic, key))?;
            if current.is_inherited && current.value.as_deref() != Some(*value) {
                let set = |connection: &mut Connection| {
                    messages::decode_set_topic_config(
                        &connection.call(messages::set_topic_config(topic, key, value))?,
                    )
                };
                self.with_retries(|client| client.call_any_broker(set))?;
            }
        }
        Ok(())
    }

    /// Fetches the current metadata of the named topics, or of all topics.
    pub(crate) fn topic_metadata(&mut self, names: Option<&[String]>) -> Result<Vec<Topic>, Error> {
        let creates = self.creates_topics;
        let metadata = self.call_any_broker(|connection| {
            messages::decode_metadata(&connection.call(messages::metadata(names, creates))?)
        })?;

        // Reconnect to brokers whose address has changed.
        let moved: Vec<i32> = metadata
            .brokers
            .iter()
            .filter(|(id, address)| self.addresses.get(id).is_some_and(|cached| cached != address))
            .map(|(id, _)| *id)
            .collect();
        moved.into_iter().for_each(|id| self.drop_connection(id));

        self.addresses = metadata.brokers.into_iter().collect();
        self.controller = metadata.controller;
        self.cluster_id = metadata.cluster_id;
        Ok(metadata.topics)
    }

    /// The cluster's id, or `None` if the brokers do not report one.
    ///
    /// # Errors
    /// If the request times out.
    pub fn cluster_id(&mut self) -> Result<Option<String>, Error> {
        self.with_retries(|client| client.topic_metadata(Some(&[])))?;
        Ok(self.cluster_id.clone())
    }

    /// Looks up a topic, without waiting for it to be created.
    ///
    /// # Errors
    /// If the client lacks the topic's `Describe` permission, or the request times out.
    pub fn find_topic(&mut self, name: &str) -> Result<TopicStatus, Error> {
        self.with_retries(|client| match client.topic_metadata(Some(&[name.to_owned()]))?.pop() {
            Some(topic) if topic.code == Code::NONE => Ok(TopicStatus::Exists(topic.id)),
            Some(topic) if topic.code != Code::UNKNOWN_TOPIC_OR_PARTITION => {
                Err(Error::rejected(format!("describe topic '{name}'"), topic.code))
            }
            _ => Ok(TopicStatus::Missing),
        })
    }

    /// Lists the partitions of these topics, including those without a leader. Waits for a topic that is
    /// being auto-created.
    ///
    /// # Errors
    /// If a topic does not exist, or the request times out.
    pub fn partitions(&mut self, topics: &[String]) -> Result<Vec<Partition>, Error> {
        self.with_retries(|client| {
            let mut partitions = Vec::new();
            for topic in client.topic_metadata(Some(topics))? {
                if topic.code != Code::NONE {
                    return Err(Error::rejected(format!("read topic '{}'", topic.name), topic.code));
                }
                partitions.extend(topic.partitions.iter().map(|(partition, leader)| Partition {
                    place: TopicPartition::new(topic.name.clone(), *partition),
                    topic_id: topic.id,
                    leader: *leader,
                }));
            }
            Ok(partitions)
        })
    }

    /// The partitions of these topics with their leaders.
    ///
    /// # Errors
    /// If a topic does not exist, a partition has no leader, or the request times out.
    pub fn leaders(&mut self, topics: &[String]) -> Result<Vec<(TopicPartition, i32)>, Error> {
        self.with_retries(|client| {
            client.partitions(topics)?.into_iter().map(Partition::require_leader).collect()
        })
    }

    /// Lists the names of all topics except Kafka's internal ones.
    ///
    /// # Errors
    /// If the request times out.
    pub fn topic_names(&mut self) -> Result<Vec<String>, Error> {
        let topics = self.with_retries(|client| client.topic_metadata(None))?;
        Ok(topics.into_iter().filter(|topic| !topic.is_internal).map(|topic| topic.name).collect())
    }

    /// Retries transient errors until the API timeout. After a few seconds, reports the reason for the wait.
    pub(crate) fn with_retries<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let start = Instant::now();
        let (mut next_report_at, report_interval) = WAIT_REPORT_DELAYS;
        loop {
            match attempt(self) {
                Err(error) if error.is_transient() && start.elapsed() < self.retry_timeout(&error) => {
                    if (self.settings.is_cancelled)() {
                        return Err(error);
                    }
                    if start.elapsed() >= next_report_at {
                        next_report_at += report_interval;
                        (self.on_wait)(&format!(
                            "{error}; retrying for up to {:?}",
                            self.retry_timeout(&error)
                        ));
                    }
                    std::thread::sleep(BACKOFF);
                }
                result => return result,
            }
        }
    }

    /// How long to retry an error. A new topic appears within seconds, so an unknown topic fails early.
    fn retry_timeout(&self, error: &Error) -> Duration {
        match error.code() {
            Some(Code::UNKNOWN_TOPIC_OR_PARTITION) => self.settings.patience.min(Duration::from_secs(5)),
            _ => self.settings.patience,
        }
    }

    /// Creates a topic, and waits until it is writable. Requires Kafka 2.4.
    ///
    /// # Errors
    /// If the broker rejects the request, or it times out.
    pub fn create_topic(&mut self, name: &str, partitions: i32) -> Result<(), Error> {
        self.create_topic_with_configs(name, partitions, &[])
    }

    /// Like [`Self::create_topic`], with settings that override those of the brokers.
    ///
    /// # Errors
    /// If the broker rejects the request, or it times out.
    pub fn create_topic_with_configs(
        &mut self,
        name: &str,
        partitions: i32,
        configs: &[(&str, &str)],
    ) -> Result<(), Error> {
        let timeout = self.settings.request_timeout.as_millis() as i32;
        self.call_controller(
            messages::create_topic(name, partitions, configs, timeout),
            format!("create topic '{name}'"),
        )?;
        self.leaders(&[name.to_owned()]).map(drop)
    }

    /// Deletes a topic.
    ///
    /// # Errors
    /// If the broker rejects the request, or does not respond.
    pub fn delete_topic(&mut self, name: &str) -> Result<(), Error> {
        let timeout = self.settings.request_timeout.as_millis() as i32;
        self.call_controller(messages::delete_topic(name, timeout), format!("delete topic '{name}'"))
    }

    /// Whether log compaction removes the earlier records of each key from a topic.
    ///
    /// # Errors
    /// If the client lacks the topic's `DescribeConfigs` permission, or the request times out.
    pub fn is_compacted(&mut self, topic: &str) -> Result<bool, Error> {
        let policy = self.with_retries(|client| client.topic_config(topic, "cleanup.policy"))?;
        Ok(policy.is_some_and(|policy| policy.contains("compact")))
    }

    fn call_controller(&mut self, request: Request<'_>, action: String) -> Result<(), Error> {
        self.topic_metadata(Some(&[]))?;
        let response = self.call(self.controller, request)?;
        match messages::decode_topic_result(&response)? {
            Code::NONE => Ok(()),
            code => Err(Error::rejected(action, code)),
        }
    }

    /// Looks up the earliest, latest or timestamp-based offsets of these partitions.
    ///
    /// # Errors
    /// If a topic does not exist, or the request times out.
    pub fn offsets(
        &mut self,
        partitions: &[TopicPartition],
        at: OffsetQuery,
    ) -> Result<Vec<(TopicPartition, i64)>, Error> {
        let offsets = self.offsets_at(
            partitions,
            match at {
                OffsetQuery::Earliest => EARLIEST,
                OffsetQuery::Latest => LATEST,
                OffsetQuery::Time(time) => time.max(0),
            },
        )?;

        // A partition without a record at or after the timestamp falls back to its end offset.
        let unmatched: Vec<TopicPartition> = offsets
            .iter()
            .filter(|(_, offset)| *offset < 0)
            .map(|(partition, _)| partition.clone())
            .collect();
        if unmatched.is_empty() {
            return Ok(offsets);
        }
        let ends = self.offsets_at(&unmatched, LATEST)?;
        Ok(offsets.into_iter().filter(|(_, offset)| *offset >= 0).chain(ends).collect())
    }

    fn offsets_at(
        &mut self,
        partitions: &[TopicPartition],
        time: i64,
    ) -> Result<Vec<(TopicPartition, i64)>, Error> {
        let mut topics: Vec<String> = partitions.iter().map(|partition| partition.topic.clone()).collect();
        topics.sort_unstable();
        topics.dedup();
        let requested: BTreeSet<&TopicPartition> = partitions.iter().collect();
        self.with_retries(|client| {
            let mut by_leader: BTreeMap<i32, Vec<(TopicPartition, i64)>> = BTreeMap::new();
            for partition in client.partitions(&topics)? {
                if requested.contains(&partition.place) {
                    let (topic_partition, leader) = partition.require_leader()?;
                    by_leader.entry(leader).or_default().push((topic_partition, time));
                }
            }

            let mut offsets = Vec::new();
            for (leader, times) in by_leader {
                offsets.extend(client.list_offsets(leader, &times)?);
            }
            Ok(offsets)
        })
    }

    /// Looks up offsets by timestamp in one leader's partitions. [`EARLIEST`] and [`LATEST`] are valid
    /// timestamps.
    pub(crate) fn list_offsets(
        &mut self,
        leader: i32,
        times: &[(TopicPartition, i64)],
    ) -> Result<Vec<(TopicPartition, i64)>, Error> {
        let response = self.call(leader, messages::list_offsets(times, self.settings.read_committed))?;
        let found =
            messages::decode_list_offsets(&response)?.into_iter().map(|(partition, (code, offset))| {
                let rejected = |partition| Error::rejected(format!("find an offset in {partition}"), code);
                if code == Code::NONE { Ok((partition, offset)) } else { Err(rejected(partition)) }
            });
        found.collect()
    }

    /// Finds the broker that coordinates a consumer group or a transactional id.
    fn find_coordinator(&mut self, key: &str, kind: CoordinatorType) -> Result<i32, Error> {
        let response =
            self.call_any_broker(|connection| connection.call(messages::find_coordinator(key, kind)))?;
        let (id, address) = messages::decode_find_coordinator(&response)?;
        if self.addresses.insert(id, address.clone()).is_some_and(|cached| cached != address) {
            self.drop_connection(id);
        }
        Ok(id)
    }

    /// The offsets that a group has committed; partitions without one are left out.
    ///
    /// # Errors
    /// If the request times out.
    pub fn committed(
        &mut self,
        group: &str,
        partitions: &[TopicPartition],
    ) -> Result<Vec<(TopicPartition, CommittedOffset)>, Error> {
        let partitions: Vec<_> = partitions.iter().map(|partition| (partition.clone(), ())).collect();
        self.with_retries(|client| {
            let coordinator = client.find_coordinator(group, CoordinatorType::Group)?;
            let response = client.call(coordinator, messages::offset_fetch(group, &partitions))?;
            let offsets = messages::decode_offset_fetch(&response)?;
            Ok(offsets.into_iter().filter(|(_, committed)| committed.offset >= 0).collect())
        })
    }

    /// Commits offsets for a consumer group. Each offset is that of the next record to read.
    ///
    /// # Errors
    /// If the commit fails. It is not retried.
    pub fn commit(
        &mut self,
        group: &str,
        offsets: &[(TopicPartition, CommittedOffset)],
    ) -> Result<(), Error> {
        let coordinator = self.find_coordinator(group, CoordinatorType::Group)?;
        let response = self.call(coordinator, messages::offset_commit(group, offsets))?;
        match messages::decode_offset_commit(&response)? {
            Code::NONE => Ok(()),
            code => Err(Error::rejected(format!("commit the offsets of group '{group}'"), code)),
        }
    }

    /// Requests a producer id. With a transactional id, this bumps the epoch and aborts the previous
    /// producer's open transaction.
    ///
    /// # Errors
    /// If the broker rejects the request, or it times out.
    pub fn producer_id(&mut self, transactional_id: Option<&str>) -> Result<ProducerId, Error> {
        let timeout = i32::try_from(self.settings.transaction_timeout.as_millis()).unwrap_or(i32::MAX);
        self.with_retries(|client| {
            let request = || messages::init_producer_id(transactional_id, timeout);
            let response = match transactional_id {
                None => client.call_any_broker(|connection| connection.call(request()))?,
                Some(id) => {
                    let coordinator = client.find_coordinator(id, CoordinatorType::Transaction)?;
                    client.call(coordinator, request())?
                }
            };
            match messages::decode_init_producer_id(&response)? {
                (Code::NONE, producer) => Ok(producer),
                (code, _) => Err(Error::rejected("initialize the producer id", code)),
            }
        })
    }

    /// Registers partitions with the transaction coordinator.
    pub(crate) fn add_partitions(
        &mut self,
        id: &str,
        producer: ProducerId,
        partitions: &[(TopicPartition, ())],
    ) -> Result<(), Error> {
        self.with_retries(|client| {
            let coordinator = client.find_coordinator(id, CoordinatorType::Transaction)?;
            let response = client.call(coordinator, messages::add_partitions(id, producer, partitions))?;
            match messages::decode_add_partitions(&response)? {
                Code::NONE => Ok(()),
                code => Err(Error::rejected("add partitions to a transaction", code)),
            }
        })
    }

    /// Commits or aborts a transaction, which another process may have written. Committing is idempotent.
    ///
    /// # Errors
    /// If the producer is [fenced](Code::is_fenced), which means that the transaction has ended otherwise or its
    /// id was reused, or if the request times out.
    pub fn end_transaction(&mut self, id: &str, producer: ProducerId, commit: bool) -> Result<(), Error> {
        self.with_retries(|client| {
            let coordinator = client.find_coordinator(id, CoordinatorType::Transaction)?;
            let response = client.call(coordinator, messages::end_transaction(id, producer, commit))?;
            match messages::decode_end_transaction(&response)? {
                Code::NONE => Ok(()),
                code => Err(Error::rejected(format!("end transaction '{id}'"), code)),
            }
        })
    }

    /// Lists the open transactions of all brokers that respond. Requires Kafka 3.0.
    ///
    /// # Errors
    /// If the brokers cannot be looked up.
    pub fn open_transactions(&mut self) -> Result<OpenTransactions, Error> {
        // The brokers do not list one that is down, but its part of the transaction log then has no leader.
        let log = self.topic_metadata(Some(&[TRANSACTION_LOG.to_owned()]))?;
        let is_offline = log.iter().flat_map(|topic| &topic.partitions).any(|(_, leader)| leader.is_none());
        let error = is_offline.then(|| Error::rejected("list transactions", Code::LEADER_NOT_AVAILABLE));

        let mut open = OpenTransactions { transactions: Vec::new(), error };
        for broker in self.addresses.keys().copied().collect::<Vec<_>>() {
            let response = self.call(broker, messages::list_transactions());
            match response.and_then(|response| messages::decode_list_transactions(&response)) {
                Ok(found) => {
                    open.transactions.extend(found.into_iter().map(|(id, state)| (id, state != "Empty")));
                }
                Err(error) => open.error = Some(error),
            }
        }
        open.transactions.sort_unstable();
        open.transactions.dedup();
        Ok(open)
    }
}
