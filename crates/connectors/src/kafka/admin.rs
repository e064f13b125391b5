//! Creates the topics of mirrors, and records their owners.
//!
//! Kafka has no labels on topics, so the owners are a log of claims in the topic [`OWNERS_TOPIC`].
//!
//! Invariant: of several claims with the same topic and version, only the first counts. So of two clients
//! that have seen the same owner, only one replaces it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_kafka::client::{Client, TopicStatus};
use streamkeeper_kafka::producer::Producer;
use streamkeeper_kafka::settings::Settings;
use streamkeeper_kafka::{Code, Remedy, TopicPartition};

use super::client_settings::with_process_hooks;
use super::contents::TopicContents;
use super::to_operator_error;

const OWNERS_TOPIC: &str = "__streamkeeper_owners";

/// Asks for the brokers' `num.partitions`.
const DEFAULT_PARTITIONS: i32 = -1;

const UNLIMITED_RETENTION: [(&str, &str); 2] = [("retention.ms", "-1"), ("retention.bytes", "-1")];
/// Compaction would leave deletes without their inserts, which corrupts a consumer that aggregates the events.
const NO_COMPACTION: (&str, &str) = ("cleanup.policy", "delete");

/// A record of the owners' log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicClaim {
    topic: String,
    /// A claim does not apply to a recreated topic. Brokers before 2.8 have no topic ids.
    topic_id: Option<String>,
    version: u64,
    /// The id of the mirror that writes the topic.
    pub owner: String,
    /// The number of partitions over which the topic's keys are spread.
    pub partitions: usize,
}

/// A client that manages topics.
pub struct TopicAdmin {
    settings: Settings,
    client: Client,
    /// The latest claim of each topic, as of `next_offset` in the owners' log.
    claims: BTreeMap<String, TopicClaim>,
    next_offset: i64,
    has_owners_topic: bool,
}

impl TopicAdmin {
    /// Connects with the `properties.*` among a table's options, and reads the owners. It creates nothing.
    pub fn open(options: &BTreeMap<String, String>) -> OperatorResult<Self> {
        let properties = options
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix("properties.")?.to_owned(), value.clone())));
        let settings = Settings::from_properties(&properties.collect()).map_err(to_operator_error)?;
        let settings = with_process_hooks(settings);
        let client = Client::new(settings.clone());
        let mut admin =
            Self { settings, client, claims: BTreeMap::new(), next_offset: 0, has_owners_topic: false };

        // The list omits the topics that the client may not describe.
        if admin.topics()?.iter().any(|topic| topic == OWNERS_TOPIC) {
            admin.has_owners_topic = true;
            admin.read_new_claims().map_err(owners_error)?;
        }
        Ok(admin)
    }

    /// The names of all topics.
    pub fn topics(&mut self) -> OperatorResult<Vec<String>> {
        self.client.topic_names().map_err(to_operator_error)
    }

    /// Whether a topic has ever had records.
    pub fn was_written(&self, topic: &str) -> OperatorResult<bool> {
        Ok(self.contents(topic).offsets()?.values().any(|offsets| offsets.end > 0))
    }

    /// The claim on an existing topic, if it has one.
    pub fn current_claim(&mut self, topic: &str) -> OperatorResult<Option<TopicClaim>> {
        let Some(claim) = self.claims.get(topic).cloned() else { return Ok(None) };
        // A topic gets an id when its brokers are upgraded.
        let is_current = claim.topic_id.is_none() || claim.topic_id == self.topic_id(topic)?;
        Ok(is_current.then_some(claim))
    }

    /// Creates a topic whose records do not expire, and claims it.
    pub fn create(&mut self, topic: &str, owner: &str) -> OperatorResult<()> {
        self.create_owners_topic().map_err(owners_error)?;
        self.create_topic(topic, DEFAULT_PARTITIONS).map_err(to_operator_error)?;
        self.append_claim(topic, owner, None).map(drop)
    }

    /// Makes `owner` the owner of an existing topic. Fails if another client has claimed the topic since
    /// [`Self::current_claim`].
    pub fn claim(&mut self, topic: &str, owner: &str) -> OperatorResult<TopicClaim> {
        let current = self.current_claim(topic)?;
        if let Some(claim) = current.as_ref().filter(|claim| claim.owner == owner) {
            return Ok(claim.clone());
        }

        self.create_owners_topic().map_err(owners_error)?;
        self.disable_default_retention(topic)?;
        self.append_claim(topic, owner, current.map(|claim| claim.partitions))
    }

    fn contents(&self, topic: &str) -> TopicContents {
        TopicContents::new(self.settings.clone(), topic.to_owned())
    }

    fn topic_id(&mut self, topic: &str) -> OperatorResult<Option<String>> {
        Ok(match self.client.find_topic(topic).map_err(to_operator_error)? {
            TopicStatus::Exists(id) => id.map(|id| format!("{:032x}", id.0)),
            TopicStatus::Missing => None,
        })
    }

    fn create_topic(&mut self, topic: &str, partitions: i32) -> Result<(), streamkeeper_kafka::Error> {
        let configs = Vec::from_iter(UNLIMITED_RETENTION.into_iter().chain([NO_COMPACTION]));
        self.client.create_topic_with_configs(topic, partitions, &configs)
    }

    fn create_owners_topic(&mut self) -> OperatorResult<()> {
        if !self.has_owners_topic {
            match self.create_topic(OWNERS_TOPIC, 1) {
                Err(error) if error.code() != Some(Code::TOPIC_ALREADY_EXISTS) => {
                    return Err(to_operator_error(error));
                }
                _ => self.has_owners_topic = true,
            }
        }
        Ok(())
    }

    /// Overrides the brokers' retention. A limit that is set on the topic itself is the user's choice.
    fn disable_default_retention(&mut self, topic: &str) -> OperatorResult<()> {
        match self.client.override_broker_defaults(topic, &UNLIMITED_RETENTION) {
            Ok(()) => Ok(()),
            Err(error) if error.remedy() != Remedy::Correct => Err(to_operator_error(error)),
            Err(error) => {
                notice::warn(
                    WarningKind::NoEffect,
                    format_args!(
                        "cannot disable the retention of topic '{topic}' ({error}). Set its retention.ms and \
                         retention.bytes to -1, because its table cannot be read again once records have expired"
                    ),
                );
                Ok(())
            }
        }
    }

    fn append_claim(
        &mut self,
        topic: &str,
        owner: &str,
        partitions: Option<usize>,
    ) -> OperatorResult<TopicClaim> {
        let partitions = match partitions {
            Some(count) => count,
            None => self.client.partitions(&[topic.to_owned()]).map_err(to_operator_error)?.len(),
        };
        let claim = TopicClaim {
            topic: topic.to_owned(),
            topic_id: self.topic_id(topic)?,
            version: self.claims.get(topic).map_or(0, |last| last.version.saturating_add(1)),
            owner: owner.to_owned(),
            partitions,
        };
        self.produce(&claim).map_err(owners_error)?;

        self.read_new_claims().map_err(owners_error)?;
        if self.claims.get(topic) != Some(&claim) {
            return Err(OperatorError::recoverable(format!(
                "another mirror has claimed topic '{topic}' at the same time"
            )));
        }
        Ok(claim)
    }

    fn produce(&self, claim: &TopicClaim) -> OperatorResult<()> {
        let value = serde_json::to_vec(claim).map_err(OperatorError::fatal)?;
        let record = (Some(claim.topic.as_bytes()), Some(value.as_slice()));

        // Only a replicated record is visible to the read that follows.
        let mut settings = self.settings.clone();
        settings.acks = -1;
        let mut producer = Producer::open(settings, OWNERS_TOPIC).map_err(to_operator_error)?;
        producer.push(0, SystemClock.now_ms(), record, &[]).map_err(to_operator_error)?;
        producer.flush().map_err(to_operator_error)
    }

    fn read_new_claims(&mut self) -> OperatorResult<()> {
        let log = self.contents(OWNERS_TOPIC);
        let partition = TopicPartition::new(OWNERS_TOPIC, 0);
        let retained = log.offsets()?.remove(&partition).unwrap_or(0..0);
        let unread = retained.start.max(self.next_offset)..retained.end;
        if unread.is_empty() {
            return Ok(());
        }

        // Reading a claim twice has no effect.
        log.for_each_record(BTreeMap::from([(partition, unread)]), false, |_, _, value| {
            let claim: TopicClaim = serde_json::from_slice(value)
                .map_err(|error| OperatorError::fatal(format!("a record is not a claim: {error}")))?;
            if self.claims.get(&claim.topic).is_none_or(|last| claim.version > last.version) {
                self.claims.insert(claim.topic.clone(), claim);
            }
            Ok(())
        })?;
        self.next_offset = retained.end;
        Ok(())
    }
}

fn owners_error(error: OperatorError) -> OperatorError {
    error.map_message(|message| {
        format!(
            "cannot access the owners of topics: {message}. A mirror needs the permissions to create, read and \
             write the topic '{OWNERS_TOPIC}'"
        )
    })
}
