//! Writes records that cannot be deserialized to a dead letter topic.
//!
//! Records are forwarded unchanged, with the headers that Kafka Connect adds.

use streamkeeper_dataflow::api::bad_rows::DeadLetterQueue;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_kafka::client::Client;
use streamkeeper_kafka::producer::Producer;
use streamkeeper_kafka::records::Record;
use streamkeeper_kafka::settings::Settings;
use streamkeeper_kafka::{Error, Remedy, TopicPartition};

/// The dead letter topic and its connection settings.
#[derive(Clone)]
pub(super) struct DeadLetterTopic {
    pub(super) settings: Settings,
    pub(super) topic: String,
}

impl DeadLetterTopic {
    fn write_error(&self, error: &Error) -> OperatorError {
        let text =
            format!("cannot write a malformed record to the dead letter topic '{}': {error}", self.topic);
        match error.remedy() {
            Remedy::Retry | Remedy::Restart => OperatorError::recoverable(text),
            Remedy::Correct => OperatorError::fatal(text),
        }
    }
}

/// The part of a record that failed to deserialize.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Key,
    Value,
}

impl Stage {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Value => "value",
        }
    }

    /// The stage's name in Kafka Connect's error headers.
    fn connect_name(self) -> &'static [u8] {
        match self {
            Self::Key => b"KEY_CONVERTER",
            Self::Value => b"VALUE_CONVERTER",
        }
    }
}

pub(super) struct MalformedRecord<'a> {
    pub(super) origin: &'a TopicPartition,
    pub(super) record: &'a Record<'a>,
    pub(super) stage: Stage,
}

pub(super) struct DeadLetterProducer {
    target: DeadLetterTopic,
    /// The producer, created for the first dead letter.
    producer: Option<Producer>,
}

impl DeadLetterProducer {
    pub(super) fn new(target: DeadLetterTopic) -> Self {
        Self { target, producer: None }
    }
}

impl DeadLetterQueue for DeadLetterProducer {
    type Record<'a> = MalformedRecord<'a>;

    fn name(&self) -> String {
        format!("topic '{}'", self.target.topic)
    }

    /// Adds a record, with headers for its origin and its error.
    fn add(&mut self, malformed: MalformedRecord<'_>, reason: &str) -> OperatorResult<()> {
        let MalformedRecord { origin, record, stage } = malformed;
        let Self { target, producer } = self;
        let failed = |error: Error| target.write_error(&error);
        let producer = match producer {
            Some(producer) => producer,
            none => {
                let client = Client::new(target.settings.clone())
                    .on_wait(|reason| notice::warn(WarningKind::Retry, reason));
                none.insert(Producer::of(client, &target.topic).map_err(failed)?)
            }
        };

        let partition = origin.partition.to_string();
        let offset = record.offset.to_string();
        let mut headers = record.headers().map_err(failed)?;
        headers.extend([
            ("__connect.errors.topic", Some(origin.topic.as_bytes())),
            ("__connect.errors.partition", Some(partition.as_bytes())),
            ("__connect.errors.offset", Some(offset.as_bytes())),
            ("__connect.errors.stage", Some(stage.connect_name())),
            ("__connect.errors.exception.message", Some(reason.as_bytes())),
        ]);

        // Map each source partition to one target partition, which preserves the order.
        let partition = usize::try_from(origin.partition).unwrap_or(0) % producer.partitions().max(1);
        let key = record.key;
        let value = record.value;
        producer.push(partition, record.timestamp, (key, value), &headers).map_err(failed)
    }

    fn flush(&mut self) -> OperatorResult<()> {
        let Some(producer) = &mut self.producer else { return Ok(()) };
        producer.flush().map_err(|error| self.target.write_error(&error))
    }
}
