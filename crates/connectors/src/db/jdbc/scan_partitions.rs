//! Partitioned JDBC scans: the checkpointed state of each partition, and the enumerator that gives all
//! partitions the same snapshot.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::source::{Assignment, Split, SplitEnumerator};

use super::condition::Constant;
use super::dialect::Session;
use crate::split_queue::SplitQueue;

/// Splits a scan into ranges of a numeric column.
#[derive(Debug, Clone)]
pub(super) struct ScanPartitioning {
    pub(super) column: String,
    pub(super) count: u32,
    /// The column's lower and upper bound, both inclusive. Rows outside them are read too.
    pub(super) bounds: (i64, i64),
}

impl ScanPartitioning {
    /// Builds one SQL condition per partition, on the quoted `column`.
    pub(super) fn conditions(&self, column: &str) -> Vec<String> {
        let (low, high) = self.bounds;
        let count = i128::from(self.count);
        let width = (i128::from(high) - i128::from(low) + 1).max(1);
        // The lower bound of partition `i`.
        let start = |i: i128| i128::from(low) + width * i / count;
        let condition = |i: i128| match (i == 0, i + 1 == count) {
            (true, true) => "TRUE".to_owned(),
            (true, false) => format!("({column} < {} OR {column} IS NULL)", start(1)),
            (false, true) => format!("{column} >= {}", start(i)),
            (false, false) => format!("{column} >= {} AND {column} < {}", start(i), start(i + 1)),
        };
        (0..count).map(condition).collect()
    }
}

/// One scan partition: its condition, and how far it has been read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ScanPartition {
    pub(super) condition: String,
    /// The number of rows read so far.
    pub(super) read: u64,
    /// The primary key of the last row read, by column name, if the scan can resume after it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) last: Vec<(String, Constant)>,
    /// The [checksum](super::database::RowChecksum) of the rows read. `None` in checkpoints before 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) checksum: Option<u64>,
    /// The [id](super::clause::Clause::id) of the pushed-down clause with which the rows were read.
    #[serde(default)]
    pub(super) wanted: String,
    /// The name of the exported snapshot that all partitions read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) shared: Option<String>,
}

/// Assigns the scan partitions. It keeps the session that exported their snapshot open until all partitions
/// have been read.
pub(super) struct SharedSnapshotEnumerator {
    queue: SplitQueue,
    session: Option<Box<dyn Session>>,
    parallelism: usize,
    /// The readers that have nothing more to read.
    finished_readers: HashSet<usize>,
}

impl SharedSnapshotEnumerator {
    pub(super) fn new(queue: SplitQueue, session: Option<Box<dyn Session>>, parallelism: usize) -> Self {
        Self { queue, session, parallelism, finished_readers: HashSet::new() }
    }
}

impl SplitEnumerator for SharedSnapshotEnumerator {
    fn next_split(&mut self, subtask: usize) -> Assignment {
        let next = self.queue.next_split(subtask);
        if matches!(next, Assignment::NoMoreSplits) {
            self.finished_readers.insert(subtask);
        }
        if self.finished_readers.len() >= self.parallelism {
            // Close the session, because its open snapshot holds back vacuuming.
            self.session = None;
        }
        next
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.finished_readers.clear();
        self.queue.add_splits_back(splits);
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        self.queue.snapshot()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_cover_every_value_exactly_once() {
        let parts = ScanPartitioning { column: "id".into(), count: 3, bounds: (0, 9) };
        assert_eq!(
            parts.conditions("\"id\""),
            ["(\"id\" < 3 OR \"id\" IS NULL)", "\"id\" >= 3 AND \"id\" < 6", "\"id\" >= 6"]
        );
        assert_eq!(ScanPartitioning { count: 1, ..parts }.conditions("\"id\""), ["TRUE"]);
    }

    #[test]
    fn partition_state_from_older_checkpoints_is_restored() {
        let stored = "{\"condition\":\"TRUE\",\"read\":7}";
        let part = ScanPartition {
            condition: "TRUE".into(),
            read: 7,
            last: Vec::new(),
            checksum: None,
            wanted: String::new(),
            shared: None,
        };
        assert_eq!(serde_json::from_str::<ScanPartition>(stored).expect("a valid partition state"), part);
    }
}
