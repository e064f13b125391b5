//! Classifies the state in a Flink savepoint: Kafka offsets, and state that cannot be restored.
//!
//! Invariant: an empty list and a sink writer's bookkeeping are the only operator state that is not reported.

use std::collections::BTreeSet;
use std::fmt;

use crate::kafka_source::{self, PartitionOffset, READER_STATE};
use crate::list_state::{ListStateReader, ReadFile};
use crate::metadata::{Metadata, Operator, OperatorName, SnapshotKind};
use crate::sink::{self, COMMITTER_STATE, END_OF_INPUT_STATE, PendingCommit, WRITER_STATE};
use crate::{Result, kafka_consumer};

/// The maximum number of transactional ids that a message names for one sink.
const MAX_LISTED_TRANSACTIONS: usize = 4;

/// The contents of a savepoint or retained checkpoint of Apache Flink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlinkSavepoint {
    /// The version of the metadata format.
    pub version: i32,
    /// Flink's checkpoint id.
    pub checkpoint: u64,
    /// How the snapshot was taken.
    pub kind: SnapshotKind,
    /// The Kafka sources that have partitions.
    pub kafka_sources: Vec<KafkaSourceState>,
    /// All other state.
    pub non_restored: Vec<NonRestoredState>,
}

/// The offsets of one Kafka source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaSourceState {
    /// The source's operator.
    pub operator: OperatorName,
    /// The source's partition offsets, ordered by topic and partition number.
    pub partitions: Vec<PartitionOffset>,
}

impl KafkaSourceState {
    /// Each topic with its partitions.
    pub fn topics(&self) -> impl Iterator<Item = (&str, &[PartitionOffset])> {
        let topics = self.partitions.chunk_by(|a, b| a.topic == b.topic);
        topics.filter_map(|partitions| Some((partitions.first()?.topic.as_str(), partitions)))
    }
}

/// State that a job loses when it starts from the savepoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NonRestoredState {
    /// The operator that owns the state, or `None` for the JobManager.
    pub operator: Option<OperatorName>,
    /// The kind of state that is lost.
    pub content: StateContent,
}

/// A kind of state that cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateContent {
    /// Keyed state or timers.
    Keyed,
    /// An operator state or a checkpoint hook's state, with its name.
    Named(String),
    /// State that an operator has written to a raw stream.
    Raw,
    /// The state of an operator coordinator, such as the enumerator of a source other than Kafka.
    Coordinator,
    /// Kafka transactions that were open at the snapshot, by their transactional ids.
    OpenTransactions(Vec<String>),
    /// The pending commits of a non-Kafka sink, with their count.
    PendingCommits(usize),
    /// The in-flight records of an unaligned checkpoint. The sources' offsets are already past these records.
    InFlightRecords,
    /// The fact that the operator had processed all of its input.
    Finished,
    /// The final offsets of a `FlinkKafkaConsumer` that was already closed when the snapshot was taken. A
    /// closed consumer stores only the offsets of its previous snapshot, or no offsets.
    FinalOffsets,
    /// The offsets in a topic that no source of the job inherits.
    Offsets(String),
}

impl fmt::Display for StateContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keyed => f.write_str("keyed state"),
            Self::Named(name) => write!(f, "state `{}`", name.escape_debug()),
            Self::Raw => f.write_str("raw operator state"),
            Self::Coordinator => f.write_str("coordinator state"),
            Self::OpenTransactions(ids) => {
                let listed = ids.iter().take(MAX_LISTED_TRANSACTIONS).map(|id| id.escape_debug().to_string());
                write!(f, "open Kafka transactions ({}", listed.collect::<Vec<_>>().join(", "))?;
                match ids.len().saturating_sub(MAX_LISTED_TRANSACTIONS) {
                    0 => f.write_str(")"),
                    more => write!(f, " and {more} more)"),
                }
            }
            Self::PendingCommits(count) => write!(f, "pending commits ({count})"),
            Self::InFlightRecords => f.write_str("in-flight records"),
            Self::Finished => f.write_str("the finished status"),
            Self::FinalOffsets => {
                f.write_str("the final offsets, which FlinkKafkaConsumer omits when it stops,")
            }
            Self::Offsets(topic) => write!(f, "the offsets in topic '{topic}'"),
        }
    }
}

impl fmt::Display for NonRestoredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.operator {
            Some(operator) => write!(f, "{} of {operator}", self.content),
            None => write!(f, "{} of the JobManager", self.content),
        }
    }
}

impl FlinkSavepoint {
    /// Parses `_metadata`. It calls `read_file` only for the state of Kafka sources and of sinks.
    ///
    /// # Errors
    /// If the metadata or a Kafka source's state is corrupt, missing, or of an unsupported version.
    pub fn parse(metadata: &[u8], read_file: ReadFile<'_>) -> Result<Self> {
        let Metadata { version, checkpoint, kind, master_states, operators } = Metadata::parse(metadata)?;
        let hook_state = |name| NonRestoredState { operator: None, content: StateContent::Named(name) };
        let non_restored = master_states.into_iter().map(hook_state).collect();
        let mut savepoint = Self { version, checkpoint, kind, kafka_sources: Vec::new(), non_restored };
        let mut lists = ListStateReader::new(read_file);
        for operator in &operators {
            savepoint
                .classify_operator_state(operator, &mut lists)
                .map_err(|reason| format!("cannot read the Kafka offsets of {}: {reason}", operator.name))?;
        }
        Ok(savepoint)
    }

    fn classify_operator_state(
        &mut self,
        operator: &Operator<'_>,
        lists: &mut ListStateReader<'_>,
    ) -> Result<()> {
        let enumerator = kafka_source::enumerator_partitions(operator.coordinator);
        let flags = [
            (operator.has_keyed_state, StateContent::Keyed),
            (operator.has_raw_state, StateContent::Raw),
            (enumerator.is_none() && !operator.coordinator.is_empty(), StateContent::Coordinator),
            (operator.has_in_flight_records, StateContent::InFlightRecords),
            (operator.is_finished, StateContent::Finished),
        ];
        let mut contents: Vec<_> =
            flags.into_iter().filter_map(|(has, content)| has.then_some(content)).collect();

        // Decode reader state as Kafka splits only if the enumerator has partitions. The state of an empty
        // enumerator is too short to prove that it is Kafka's.
        let enumerator = enumerator.unwrap_or_default();
        let states = operator.subtasks.iter().flat_map(|subtask| &subtask.lists);
        let names: BTreeSet<&str> =
            states.filter(|(_, elements)| !elements.is_empty()).map(|(name, _)| name.as_str()).collect();

        let mut splits = Vec::new();
        for name in names {
            match name {
                READER_STATE if !enumerator.is_empty() => {
                    splits.extend(lists.read_elements(operator, name, kafka_source::read_split_element)?);
                }
                kafka_consumer::OFFSETS_STATE => {
                    splits.extend(lists.read_elements(operator, name, kafka_consumer::partition_offset)?);
                }
                // A sink's state that cannot be decoded is reported by its name.
                COMMITTER_STATE => match lists.read_elements(operator, name, sink::pending_commits) {
                    Ok(pending) => {
                        contents.extend(summarize_pending_commits(pending.into_iter().flatten().collect()))
                    }
                    Err(_) => contents.push(StateContent::Named(name.to_owned())),
                },
                END_OF_INPUT_STATE => {}
                WRITER_STATE
                    if lists.read_elements(operator, name, sink::skip_kafka_writer_state).is_ok() => {}
                _ => contents.push(StateContent::Named(name.to_owned())),
            }
        }

        let mut states = operator.subtasks.iter().flat_map(|subtask| &subtask.lists);
        let has_stopped = matches!(self.kind, SnapshotKind::Stop | SnapshotKind::Drain);
        if states.any(|(name, _)| name == kafka_consumer::OFFSETS_STATE) && (has_stopped || splits.is_empty())
        {
            contents.push(StateContent::FinalOffsets);
        }

        let partitions = kafka_source::merge_offsets(splits, enumerator)?;
        if !partitions.is_empty() {
            self.kafka_sources.push(KafkaSourceState { operator: operator.name.clone(), partitions });
        }

        let to_non_restored = |content| NonRestoredState { operator: Some(operator.name.clone()), content };
        self.non_restored.extend(contents.into_iter().map(to_non_restored));
        Ok(())
    }
}

fn summarize_pending_commits(pending: Vec<PendingCommit>) -> Option<StateContent> {
    let count = pending.len();
    if count == 0 {
        return None;
    }

    let ids: Option<BTreeSet<String>> = pending.into_iter().map(|commit| commit.transactional_id).collect();
    Some(match ids {
        Some(ids) => StateContent::OpenTransactions(ids.into_iter().collect()),
        None => StateContent::PendingCommits(count),
    })
}
