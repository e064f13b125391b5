//! Matches the Kafka sources in a Flink savepoint with those of a job.
//!
//! Flink's operator IDs depend on its planner, so sources are matched by topic. If several sources read one
//! topic, they are matched by name.
//!
//! Invariant: the matching never guesses between different offsets. Offsets that no source inherits are
//! reported.

use std::collections::BTreeMap;

use crate::Result;
use crate::kafka_source::PartitionOffset;
use crate::metadata::{OperatorName, SnapshotKind};
use crate::savepoint::{FlinkSavepoint, NonRestoredState, StateContent};

/// A Kafka source of the job that starts from the savepoint.
pub struct JobSource<'a> {
    /// The source's name, such as `orders[Source]`.
    pub name: &'a str,
    /// The source's uid.
    pub uid: &'a str,
    /// Tests whether the source subscribes to a topic.
    pub reads: Box<dyn Fn(&str) -> bool + 'a>,
}

impl JobSource<'_> {
    /// Whether Flink's operator has the same uid or the same table name as this source. The prefixes and
    /// suffixes that the two planners add to names are ignored.
    fn matches_operator(&self, operator: &OperatorName) -> bool {
        let table = table_name(self.name);
        // Flink's SQL connector names its source `KafkaSource-CATALOG.DATABASE.TABLE`.
        let is_same = |name: &str| match name.strip_prefix("KafkaSource-") {
            Some(path) => path.splitn(3, '.').last() == Some(table),
            None => name == table,
        };
        operator.uid.as_deref() == Some(self.uid)
            || operator.name.as_deref().map(table_name).is_some_and(is_same)
    }
}

/// Extracts the table name from an operator name such as `Source: orders[1]` or `orders[Source]`.
fn table_name(operator: &str) -> &str {
    let name = operator.strip_prefix("Source: ").unwrap_or(operator);
    name.strip_suffix(']').and_then(|name| name.rsplit_once('[')).map_or(name, |(table, _)| table)
}

/// The offsets that a job inherits from a Flink savepoint, and the state that it loses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsetAssignment {
    /// The offsets of each of the job's sources, in their order. Empty for a source that Flink did not have.
    pub offsets: Vec<Vec<PartitionOffset>>,
    /// The state that is lost.
    pub non_restored: Vec<NonRestoredState>,
}

/// The offsets of one of Flink's sources in one topic.
struct Candidate<'a> {
    operator: &'a OperatorName,
    partitions: &'a [PartitionOffset],
    /// Whether one of the job's sources has inherited these offsets.
    is_taken: bool,
}

impl FlinkSavepoint {
    /// Assigns the savepoint's offsets to a job's sources.
    ///
    /// # Errors
    /// If several different offsets match a source, or starting at the offsets would skip records.
    pub fn assign(&self, sources: &[JobSource<'_>]) -> Result<OffsetAssignment> {
        if let Some(state) =
            self.non_restored.iter().find(|state| state.content == StateContent::InFlightRecords)
        {
            return Err(format!(
                "it is an unaligned checkpoint of Flink, whose Kafka offsets would skip the {state}; stop the \
                 Flink job with a savepoint, and start from that"
            ));
        }
        let mut topics: BTreeMap<&str, Vec<Candidate<'_>>> = BTreeMap::new();
        for source in &self.kafka_sources {
            for (topic, partitions) in source.topics() {
                let candidate = Candidate { operator: &source.operator, partitions, is_taken: false };
                topics.entry(topic).or_default().push(candidate);
            }
        }
        let mut offsets = vec![Vec::new(); sources.len()];
        let mut non_restored = self.non_restored.clone();
        for (topic, mut candidates) in topics {
            let readers: Vec<&JobSource<'_>> =
                sources.iter().filter(|source| (source.reads)(topic)).collect();
            for (source, offsets) in
                sources.iter().zip(&mut offsets).filter(|(source, _)| (source.reads)(topic))
            {
                offsets.extend_from_slice(take_topic_offsets(topic, &mut candidates, source, &readers)?);
            }
            non_restored.extend(candidates.iter().filter(|candidate| !candidate.is_taken).map(|candidate| {
                NonRestoredState {
                    operator: Some(candidate.operator.clone()),
                    content: StateContent::Offsets(topic.to_owned()),
                }
            }));
        }
        Ok(OffsetAssignment { offsets, non_restored })
    }

    /// Explains what happens to the output that Flink's sinks had not committed at the snapshot. `None` if
    /// there is no such output.
    pub fn commit_advice(&self) -> Option<&'static str> {
        let is_pending = |state: &NonRestoredState| {
            matches!(state.content, StateContent::OpenTransactions(_) | StateContent::PendingCommits(_))
        };
        self.non_restored.iter().any(is_pending).then_some(match self.kind {
            SnapshotKind::Stop | SnapshotKind::Drain => {
                "Flink commits this output when it stops, so none is lost if `flink stop` succeeded"
            }
            SnapshotKind::Checkpoint | SnapshotKind::Savepoint | SnapshotKind::Unknown => {
                "Output that Flink has not committed since is lost; a successful `flink stop` commits all output"
            }
        })
    }
}

/// Returns the offsets of `source` in a topic, and marks the matching candidates as taken. `readers` are all
/// of the job's sources that read the topic.
fn take_topic_offsets<'a>(
    topic: &str,
    candidates: &mut [Candidate<'a>],
    source: &JobSource<'_>,
    readers: &[&JobSource<'_>],
) -> Result<&'a [PartitionOffset]> {
    let has_matching_operator =
        candidates.iter().any(|candidate| source.matches_operator(candidate.operator));
    let is_eligible = |candidate: &&mut Candidate<'_>| match has_matching_operator {
        true => source.matches_operator(candidate.operator),
        false => !readers.iter().any(|reader| reader.matches_operator(candidate.operator)),
    };

    let mut first: Option<(&OperatorName, &[PartitionOffset])> = None;
    for candidate in candidates.iter_mut().filter(is_eligible) {
        let (operator, partitions) = *first.get_or_insert((candidate.operator, candidate.partitions));
        if partitions != candidate.partitions {
            return Err(format!(
                "Flink's {operator} and {} have different offsets in topic '{topic}', and either may belong to \
                 `{}`. Name the tables as in Flink 2; or start without the savepoint, and set each table's \
                 'scan.startup.specific-offsets' as `streamkeeper savepoint inspect` shows them",
                candidate.operator, source.name
            ));
        }
        candidate.is_taken = true;
    }
    Ok(first.map(|(_, partitions)| partitions).unwrap_or_default())
}
