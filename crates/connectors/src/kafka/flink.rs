//! Continues a Kafka source at the offsets in a Flink savepoint.
//!
//! The imported checkpoint holds the offsets as one split. The enumerator resolves it against the brokers
//! when the job starts, so that it also assigns the partitions that were added since the savepoint.
//!
//! Invariant: as in Flink, a partition that the savepoint lacks is read from its first record.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::kafka_successor::KafkaSuccessor;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{Limit, WarningKind};
use streamkeeper_flink_savepoint::{PartitionOffset, StartOffset};
use streamkeeper_kafka::client::{Client, Partition};
use streamkeeper_kafka::{Error, TopicPartition};

use super::reader::KafkaSource;
use super::splits::{OffsetSpec, Payload};

/// Flink's offsets, by topic and partition. They are stored in checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FlinkOffsets(BTreeMap<(String, i32), FlinkOffset>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct FlinkOffset {
    start: StoredStart,
    stop: Option<i64>,
}

/// The stored form of [`StartOffset`]. The order of the variants must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum StoredStart {
    At(i64),
    Earliest,
    Latest,
    Committed,
    StartupMode,
    Finished,
}

impl KafkaSuccessor for KafkaSource {
    fn reads(&self, topic: &str) -> bool {
        self.topics.contains(topic)
    }

    fn enumerator_state(&self, offsets: &[PartitionOffset]) -> OperatorResult<Vec<u8>> {
        let mut stored = BTreeMap::new();
        for PartitionOffset { topic, partition, start, stop } in offsets {
            let start = match *start {
                StartOffset::At(offset) => StoredStart::At(offset),
                StartOffset::Earliest => StoredStart::Earliest,
                StartOffset::Latest => StoredStart::Latest,
                StartOffset::Committed => StoredStart::Committed,
                StartOffset::StartupMode => StoredStart::StartupMode,
                StartOffset::Finished if self.stop.is_some() => StoredStart::Finished,
                StartOffset::Finished => {
                    return Err(OperatorError::fatal(format!(
                        "Flink's source was bounded and had finished partition {partition} of topic '{topic}', \
                         so the savepoint has no offset for it; set 'scan.bounded.mode' as in Flink"
                    )));
                }
            };
            stored.insert((topic.clone(), *partition), FlinkOffset { start, stop: *stop });
        }
        let split = Payload::Flink(FlinkOffsets(stored)).split(String::from("flink"))?;
        postcard::to_vec(&vec![split]).map_err(OperatorError::fatal)
    }
}

impl FlinkOffsets {
    fn offset_of(&self, partition: &TopicPartition) -> Option<FlinkOffset> {
        self.0.get(&(partition.topic.clone(), partition.partition)).copied()
    }

    /// A partition's stop offset, if Flink's source was bounded.
    pub(super) fn stop(&self, partition: &TopicPartition) -> Option<i64> {
        self.offset_of(partition)?.stop
    }

    /// The start offset of each of the source's `partitions`, except for those that Flink had finished.
    pub(super) fn start_offsets(
        &self,
        source: &KafkaSource,
        client: &mut Client,
        partitions: &[Partition],
    ) -> Result<Vec<(TopicPartition, i64)>, Error> {
        let mut missing = self.0.clone();
        for Partition { place, .. } in partitions {
            missing.remove(&(place.topic.clone(), place.partition));
        }

        // The offsets of such a topic's other partitions belong to another topic of the same name.
        let exists = |topic: &str| partitions.iter().any(|partition| partition.place.topic == topic);
        if let Some((topic, partition)) = missing.keys().find(|(topic, _)| exists(topic)) {
            return Err(Error::Settings(format!(
                "cannot resume from Flink's savepoint: topic '{topic}' has no partition {partition}, so it was \
                 recreated or is in another cluster. Check 'properties.bootstrap.servers', or start without state"
            )));
        }
        if let Some((topic, partition)) = missing.keys().next() {
            notice::warn(
                WarningKind::Limit(Limit::ExternalChange),
                format_args!(
                    "{} partitions in Flink's savepoint do not exist, such as partition {partition} of topic \
                 '{topic}'; check 'properties.bootstrap.servers'",
                    missing.len()
                ),
            );
        }

        let start = |partition: &Partition| {
            self.offset_of(&partition.place).map_or(StoredStart::Earliest, |offset| offset.start)
        };
        let mut starts = Vec::new();
        for partition in partitions {
            if let StoredStart::At(offset) = start(partition) {
                starts.push((partition.place.clone(), offset));
            }
        }

        let group = (source.settings.group.as_deref(), source.settings.reset);
        for (marker, spec) in [
            (StoredStart::Earliest, &OffsetSpec::Earliest),
            (StoredStart::Latest, &OffsetSpec::Latest),
            (StoredStart::Committed, &OffsetSpec::Group),
            (StoredStart::StartupMode, &source.start),
        ] {
            let marked: Vec<Partition> =
                partitions.iter().filter(|partition| start(partition) == marker).cloned().collect();
            if !marked.is_empty() {
                starts.extend(spec.offsets(client, &marked, group)?);
            }
        }
        Ok(starts)
    }
}
