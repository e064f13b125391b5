//! Kafka splits, and the assignment of partitions to readers.
//!
//! Each reader receives one split, its share: a list of partitions. It expands the share into one split per
//! partition, so that each has its own watermark. A partition that appears later belongs to the reader given
//! by [`owning_reader`], which discovers it itself.
//!
//! Invariant: each partition has exactly one reader among those that start with partitions; the other readers
//! finish immediately. While a topic pattern has no match, the first reader receives an empty share, and
//! waits.

use std::collections::VecDeque;

use regex::Regex;
use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::source::{Assignment, Split, SplitEnumerator};
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::MIN_WATERMARK;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_kafka::client::{Client, EARLIEST, LATEST, OffsetQuery, Partition};
use streamkeeper_kafka::settings::Reset;
use streamkeeper_kafka::{Error, TopicId, TopicPartition};

use super::flink::FlinkOffsets;

/// The topics to read: a list of names, or a pattern.
#[derive(Debug, Clone)]
pub(super) enum Topics {
    Names(Vec<String>),
    Pattern(Regex),
}

/// The offsets at which reading starts or stops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OffsetSpec {
    Earliest,
    Latest,
    /// The consumer group's committed offsets.
    Group,
    Time(i64),
    /// Specific offsets, by partition number.
    Offsets(Vec<(i32, i64)>),
}

/// The serialized content of a split.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Payload {
    Share {
        partitions: Vec<Split>,
        /// How many readers have partitions.
        readers: u32,
    },
    /// The legacy form of a position, without a topic id. It is restored with an unknown topic id.
    Partition {
        topic: String,
        partition: i32,
        next: i64,
        stop: Option<i64>,
    },
    Position(Position),
    /// The only split of a checkpoint that was imported from Flink. No reader receives it.
    Flink(FlinkOffsets),
}

/// The read position in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) topic: String,
    pub(super) partition: i32,
    /// The topic's id, which detects a topic that was recreated under the same name.
    pub(super) topic_id: Option<u128>,
    /// The offset of the next record, or where to begin: [`EARLIEST`] or [`LATEST`].
    pub(super) next: i64,
    /// The partition's last known end offset.
    pub(super) end: Option<i64>,
    /// The exclusive stop offset of a bounded read.
    pub(super) stop: Option<i64>,
    /// The leader epoch of the record before `next`. It is stored after the payload, where earlier releases
    /// ignore it.
    #[serde(skip)]
    pub(super) epoch: Option<i32>,
}

impl Position {
    pub(super) fn topic_partition(&self) -> TopicPartition {
        TopicPartition::new(&self.topic, self.partition)
    }

    pub(super) fn split(self) -> OperatorResult<Split> {
        let id = format!("{}-{}", self.topic, self.partition);
        Payload::Position(self).split(id)
    }
}

/// The partition whose split has this id.
pub(super) fn partition_of_split(id: &str) -> Option<TopicPartition> {
    let (topic, partition) = id.rsplit_once('-')?;
    Some(TopicPartition::new(topic, partition.parse().ok()?))
}

impl Payload {
    pub(super) fn split(&self, id: String) -> OperatorResult<Split> {
        let mut payload = postcard::to_vec(self).map_err(OperatorError::fatal)?;
        if let Self::Position(Position { epoch: Some(epoch), .. }) = self {
            payload.extend(epoch.to_le_bytes());
        }
        Ok(Split { id, payload, watermark: MIN_WATERMARK })
    }

    pub(super) fn from_split(split: &Split) -> OperatorResult<Self> {
        let (payload, rest) = postcard::take_from_bytes(&split.payload)
            .map_err(|e| OperatorError::fatal(format!("split {} is not a Kafka split: {e}", split.id)))?;
        Ok(match payload {
            Self::Partition { topic, partition, next, stop } => Self::Position(Position {
                topic,
                partition,
                topic_id: None,
                next,
                end: None,
                stop,
                epoch: None,
            }),
            Self::Position(position) => Self::Position(Position {
                epoch: rest.first_chunk().copied().map(i32::from_le_bytes),
                ..position
            }),
            payload => payload,
        })
    }
}

/// The reader that owns a partition. The partitions of a topic are assigned round-robin.
pub(super) fn owning_reader(topic_partition: &TopicPartition, readers: usize) -> usize {
    let first_reader =
        topic_partition.topic.bytes().fold(0usize, |hash, byte| (hash * 31 + usize::from(byte)) % 1_000_003);
    (first_reader + topic_partition.partition.unsigned_abs() as usize) % readers.max(1)
}

impl Topics {
    pub(super) fn contains(&self, topic: &str) -> bool {
        match self {
            Self::Names(names) => names.iter().any(|name| name == topic),
            Self::Pattern(pattern) => pattern.is_match(topic),
        }
    }

    pub(super) fn partitions(&self, client: &mut Client) -> Result<Vec<Partition>, Error> {
        let names = match self {
            Self::Names(names) => names.clone(),
            Self::Pattern(pattern) => {
                client.topic_names()?.into_iter().filter(|name| pattern.is_match(name)).collect()
            }
        };
        if names.is_empty() {
            return Ok(Vec::new());
        }
        client.partitions(&names)
    }
}

/// Queries the offsets of these partitions. Where possible, a leaderless partition gets the placeholder
/// [`EARLIEST`] or [`LATEST`], so that it does not block the other partitions.
fn offsets(
    client: &mut Client,
    partitions: &[&Partition],
    query: OffsetQuery,
) -> Result<Vec<(TopicPartition, i64)>, Error> {
    let deferred_offset = match query {
        OffsetQuery::Earliest => Some(EARLIEST),
        OffsetQuery::Latest => Some(LATEST),
        OffsetQuery::Time(_) => None,
    };

    let (queryable, deferred): (Vec<&Partition>, Vec<&Partition>) = partitions
        .iter()
        .copied()
        .partition(|partition| partition.leader.is_some() || deferred_offset.is_none());

    let queryable: Vec<TopicPartition> =
        queryable.into_iter().map(|partition| partition.place.clone()).collect();
    let mut found = if queryable.is_empty() { Vec::new() } else { client.offsets(&queryable, query)? };
    found.extend(
        deferred.into_iter().filter_map(|partition| Some((partition.place.clone(), deferred_offset?))),
    );
    Ok(found)
}

impl OffsetSpec {
    /// The offset of each partition.
    pub(super) fn offsets(
        &self,
        client: &mut Client,
        partitions: &[Partition],
        (group, reset): (Option<&str>, Option<Reset>),
    ) -> Result<Vec<(TopicPartition, i64)>, Error> {
        let all: Vec<&Partition> = partitions.iter().collect();
        match self {
            Self::Earliest => offsets(client, &all, OffsetQuery::Earliest),
            Self::Latest => offsets(client, &all, OffsetQuery::Latest),
            Self::Time(time) => offsets(client, &all, OffsetQuery::Time(*time)),
            Self::Offsets(specific) => {
                let mut found = Vec::new();
                let mut unlisted = Vec::new();
                for partition in partitions {
                    match specific.iter().find(|(number, _)| *number == partition.place.partition) {
                        Some((_, offset)) => found.push((partition.place.clone(), *offset)),
                        None => unlisted.push(partition),
                    }
                }
                found.extend(offsets(client, &unlisted, OffsetQuery::Earliest)?);
                Ok(found)
            }
            Self::Group => group_offsets(client, partitions, group, reset),
        }
    }
}

/// The offsets at which a consumer group resumes.
fn group_offsets(
    client: &mut Client,
    partitions: &[Partition],
    group: Option<&str>,
    reset: Option<Reset>,
) -> Result<Vec<(TopicPartition, i64)>, Error> {
    let topic_partitions: Vec<TopicPartition> =
        partitions.iter().map(|partition| partition.place.clone()).collect();
    let committed = match group {
        Some(group) => client.committed(group, &topic_partitions)?,
        None => Vec::new(),
    };

    let mut found = Vec::new();
    let mut missing = Vec::new();
    let mut recreated = Vec::new();
    for partition in partitions {
        match committed.iter().find(|(topic_partition, _)| *topic_partition == partition.place) {
            None => missing.push(partition),
            Some((_, committed)) if is_recreated(committed.topic_id, partition.topic_id) => {
                recreated.push(partition)
            }
            Some((topic_partition, committed)) => found.push((topic_partition.clone(), committed.offset)),
        }
    }

    if let (Some(first), Some(group)) = (recreated.first(), group) {
        notice::warn(
            WarningKind::Retry,
            format!(
                "topic '{}' was deleted and recreated since group '{group}' committed its offsets: \
             reading it from its first record",
                first.place.topic
            ),
        );
        found.extend(offsets(client, &recreated, OffsetQuery::Earliest)?);
    }

    let query = match (missing.first(), reset) {
        (None, _) => return Ok(found),
        (Some(_), Some(Reset::Earliest)) => OffsetQuery::Earliest,
        (Some(_), Some(Reset::Latest)) => OffsetQuery::Latest,
        (Some(partition), None) => {
            let group = group.map_or_else(
                || "'properties.group.id' is not set".to_owned(),
                |group| format!("group '{group}' has committed no offset"),
            );
            return Err(Error::Settings(format!(
                "{}: {group}, so the start offset is undefined. Set 'scan.startup.mode' = \
                 'earliest-offset' (or 'latest-offset'), or 'properties.auto.offset.reset' = \
                 'earliest'",
                partition.place
            )));
        }
    };
    found.extend(offsets(client, &missing, query)?);
    Ok(found)
}

/// Whether both topic ids are known and differ.
fn is_recreated(stored: Option<TopicId>, current: Option<TopicId>) -> bool {
    stored.is_some() && current.is_some() && stored != current
}

/// Assigns each reader its share of the partitions.
pub(super) struct Enumerator {
    /// The unassigned partition splits of each reader.
    shares: Vec<VecDeque<Split>>,
    readers: usize,
    /// Whether the first reader must still receive a share, even an empty one, so that it can discover
    /// topics.
    awaits_topics: bool,
    pub(super) start_position_id: Option<String>,
}

impl Enumerator {
    pub(super) fn new(parallelism: usize, partitions: Vec<Split>) -> OperatorResult<Self> {
        let mut enumerator = Self {
            shares: vec![VecDeque::new(); parallelism.max(1)],
            readers: 1,
            awaits_topics: false,
            start_position_id: None,
        };
        enumerator.distribute(partitions)?;
        Ok(enumerator)
    }

    /// Lets the first reader wait for topics if there are no partitions.
    pub(super) fn awaiting_topics(self, awaits_topics: bool) -> Self {
        Self { awaits_topics, ..self }
    }

    /// Distributes the partitions over as many readers as possible without leaving one of them empty. A
    /// reader without partitions would finish.
    fn distribute(&mut self, partitions: Vec<Split>) -> OperatorResult<()> {
        let mut topic_partitions = Vec::with_capacity(partitions.len());
        for split in &partitions {
            if let Payload::Position(position) = Payload::from_split(split)? {
                topic_partitions.push(position.topic_partition());
            }
        }
        let leaves_none_empty = |readers: &usize| {
            let mut has_partition = vec![false; *readers];
            topic_partitions
                .iter()
                .for_each(|topic_partition| has_partition[owning_reader(topic_partition, *readers)] = true);
            !has_partition.contains(&false)
        };
        self.readers =
            (1..=self.shares.len().min(topic_partitions.len())).rev().find(leaves_none_empty).unwrap_or(1);
        self.shares.iter_mut().for_each(VecDeque::clear);
        for (split, topic_partition) in partitions.into_iter().zip(&topic_partitions) {
            self.shares[owning_reader(topic_partition, self.readers)].push_back(split);
        }
        Ok(())
    }

    fn partitions(&self) -> Vec<Split> {
        self.shares.iter().flatten().cloned().collect()
    }
}

impl SplitEnumerator for Enumerator {
    fn next_split(&mut self, subtask: usize) -> Assignment {
        let partitions = self.shares.get_mut(subtask).map(std::mem::take).unwrap_or_default();
        let awaits_topics = subtask == 0 && std::mem::take(&mut self.awaits_topics);
        if partitions.is_empty() && !awaits_topics {
            return Assignment::NoMoreSplits;
        }
        let share = Payload::Share { partitions: partitions.into(), readers: self.readers as u32 };
        share.split(format!("share {subtask}")).map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        let mut partitions = self.partitions();
        for split in splits {
            match Payload::from_split(&split) {
                Ok(Payload::Share { partitions: returned, .. }) => partitions.extend(returned),
                _ => partitions.push(split),
            }
        }
        if let Err(error) = self.distribute(partitions) {
            tracing::error!("{error}");
        }
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        postcard::to_vec(&self.partitions()).map_err(OperatorError::fatal)
    }

    fn start_position_id(&self) -> Option<String> {
        self.start_position_id.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partitions(topics: &[(&str, i32)]) -> Vec<Split> {
        let topic_partitions =
            topics.iter().flat_map(|(topic, count)| (0..*count).map(|i| TopicPartition::new(*topic, i)));
        let position = |TopicPartition { topic, partition }| Position {
            topic,
            partition,
            topic_id: Some(7),
            next: 5,
            end: None,
            stop: None,
            epoch: None,
        };
        topic_partitions.map(|partition| position(partition).split().unwrap()).collect()
    }

    fn shares(enumerator: &mut Enumerator, parallelism: usize) -> Vec<Vec<String>> {
        let split_ids = |subtask| match enumerator.next_split(subtask) {
            Assignment::NoMoreSplits => Vec::new(),
            Assignment::Split(split) => match Payload::from_split(&split).unwrap() {
                Payload::Share { partitions, .. } => partitions.into_iter().map(|split| split.id).collect(),
                _ => panic!("expected a share"),
            },
        };
        (0..parallelism).map(split_ids).collect()
    }

    #[test]
    fn every_partition_has_one_reader_and_every_active_reader_has_a_partition() {
        for topics in [vec![("a", 4)], vec![("a", 1), ("b", 1), ("c", 1)], vec![("t", 7), ("u", 2)], vec![]] {
            for parallelism in 1..9 {
                let all = partitions(&topics);
                let mut enumerator = Enumerator::new(parallelism, all.clone()).unwrap();
                let readers = enumerator.readers;
                let shares = shares(&mut enumerator, parallelism);
                let mut assigned: Vec<String> = shares.iter().flatten().cloned().collect();
                assigned.sort_unstable();
                assert_eq!(assigned, all.iter().map(|split| split.id.clone()).collect::<Vec<_>>());
                assert!(all.is_empty() || shares[..readers].iter().all(|share| !share.is_empty()));
            }
        }
    }

    #[test]
    fn positions_from_earlier_releases_are_restored() {
        // Partition 3 of topic `abc`, at offset 300, with the stop offset 400.
        let split = |payload: &[u8]| Split { id: "abc-3".into(), payload: payload.to_vec(), watermark: 0 };
        let old = split(&[1, 3, b'a', b'b', b'c', 6, 0xd8, 4, 1, 0xa0, 6]);
        let Payload::Position(position) = Payload::from_split(&old).unwrap() else {
            panic!("expected a position")
        };
        assert_eq!(
            (position.topic_partition(), position.next, position.stop),
            (TopicPartition::new("abc", 3), 300, Some(400))
        );
        assert_eq!(position.topic_id, None, "an old position has no topic id");

        let new = Position { topic_id: Some(u128::MAX - 1), end: Some(350), epoch: Some(9), ..position };
        let split = new.clone().split().unwrap();
        assert_eq!(partition_of_split(&split.id), Some(new.topic_partition()));

        let read_by_earlier_release: Payload = postcard::from_bytes(&split.payload).unwrap();
        assert_eq!(read_by_earlier_release, Payload::Position(Position { epoch: None, ..new.clone() }));
        assert_eq!(Payload::from_split(&split).unwrap(), Payload::Position(new));
    }

    #[test]
    fn returned_shares_are_redistributed_after_a_rescale() {
        let all = partitions(&[("a", 4)]);
        let mut before = Enumerator::new(2, all).unwrap();
        let Assignment::Split(share) = before.next_split(0) else { panic!("expected a split") };
        let stored: Vec<Split> = postcard::from_bytes(&before.snapshot().unwrap()).unwrap();
        assert_eq!(stored.len(), 2, "the other reader's partitions are still unassigned");
        let mut after = Enumerator::new(4, stored).unwrap();
        after.add_splits_back(vec![share]);
        assert_eq!(shares(&mut after, 4).iter().map(Vec::len).collect::<Vec<_>>(), [1, 1, 1, 1]);
    }
}
