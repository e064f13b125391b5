//! Partitioned JDBC scans: the checkpointed state of each partition, and the enumerator that gives all
//! partitions the same snapshot.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::source::{Assignment, Split, SplitEnumerator};

use super::condition::Constant;
use super::dialect::Session;
use crate::split_queue::SplitQueue;

/// Splits a scan into ranges of a numeric column.
#[derive(Debug, Clone)]
pub(super) struct ScanPartitioning {
    pub(super) column: String,
    pub(super) count: u32,
    /// Of its values, both included. What is outside is read as well.
    pub(super) bounds: (i64, i64),
}

impl ScanPartitioning {
    pub(super) fn conditions(&self, column: &str) -> Vec<String> {
        let ((low, high), count) = (self.bounds, i128::from(self.count));
        let width = (i128::from(high) - i128::from(low) + 1).max(1);
        // Where part `i` begins.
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
    pub(super) read: u64,
    /// The primary key of the last of them, by its columns, if the table can be read on behind it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) last: Vec<(String, Constant)>,
    /// What else the rows that were read had in common, since the database was told that others are not wanted.
    #[serde(default)]
    pub(super) wanted: String,
    /// The name by which the database shows the table as it was when the first part was begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) shared: Option<String>,
}

/// Assigns the scan partitions, and holds the session whose snapshot they share until all are read.
pub(super) struct SharedSnapshotEnumerator {
    queue: SplitQueue,
    session: Option<Box<dyn Session>>,
    parallelism: usize,
    /// The readers that have nothing more to read.
    ended: HashSet<usize>,
}

impl SharedSnapshotEnumerator {
    pub(super) fn new(queue: SplitQueue, session: Option<Box<dyn Session>>, parallelism: usize) -> Self {
        Self { queue, session, parallelism, ended: HashSet::new() }
    }
}

impl SplitEnumerator for SharedSnapshotEnumerator {
    fn next_split(&mut self, subtask: usize) -> Assignment {
        let next = self.queue.next_split(subtask);
        if matches!(next, Assignment::NoMoreSplits) {
            self.ended.insert(subtask);
        }
        if self.ended.len() >= self.parallelism {
            // It would keep the database from tidying up.
            self.session = None;
        }
        next
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.ended.clear();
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
    fn parts_take_in_every_value_once() {
        let parts = ScanPartitioning { column: "id".into(), count: 3, bounds: (0, 9) };
        assert_eq!(
            parts.conditions("\"id\""),
            ["(\"id\" < 3 OR \"id\" IS NULL)", "\"id\" >= 3 AND \"id\" < 6", "\"id\" >= 6"]
        );
        assert_eq!(ScanPartitioning { count: 1, ..parts }.conditions("\"id\""), ["TRUE"]);
    }

    #[test]
    fn parts_of_earlier_checkpoints_are_read() {
        let stored = "{\"condition\":\"TRUE\",\"read\":7}";
        let part = ScanPartition {
            condition: "TRUE".into(),
            read: 7,
            last: Vec::new(),
            wanted: String::new(),
            shared: None,
        };
        assert_eq!(serde_json::from_str::<ScanPartition>(stored).expect("a part"), part);
    }
}
