//! The checkpointed state of one member of a reader: its snapshot progress and WAL position.
//!
//! The source emits the tables' rows as of the start LSN, followed by all changes in the WAL. This sequence
//! is the same after every crash, so replayed rows are consistent with what downstream systems have already
//! seen.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::catalog::Catalog;
use super::identity::WalOrigin;
use super::pgoutput::Lsn;
use super::visibility::{VisibleTransactions, later_transaction};
use super::withheld_keys::WithheldKeys;
use crate::db::cdc::{Checksum, shared};

/// A column of a table's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyColumn {
    pub(super) name: String,
    pub(super) order: Order,
}

/// The order in which the database returns a key column's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Order {
    /// The order of the index, for an integer.
    Number,
    /// The order of the index, for a UUID.
    Bytes,
    /// The order of the index, for any other type.
    Native,
    /// The byte order of the text, for which the server must sort. It serves types whose operators are
    /// unavailable, and the partial snapshots of earlier releases.
    Text,
}

/// A row's key values, as text.
pub(super) type Key = Vec<String>;

/// A range of a table's keys. A missing bound is the start or the end of the table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyRange {
    /// The exclusive lower bound.
    pub(super) after: Option<Key>,
    /// The inclusive upper bound.
    pub(super) until: Option<Key>,
}

/// A captured table and its snapshot progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) schema: String,
    pub(super) name: String,
    /// The columns that identify a row in the snapshot. Empty if there are none.
    pub(super) key: Vec<KeyColumn>,
    /// The key of the last row that the snapshot emitted, unless the table is read in `ranges`.
    pub(super) last: Option<Key>,
    /// The unread ranges of a table that is read in parallel, in key order. Without any, the snapshot resumes
    /// after `last`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) ranges: Vec<KeyRange>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) emitted_removals: Option<EmittedRemovals>,
    /// Whether the snapshot has advanced since the progress was restored.
    #[serde(skip)]
    pub(super) has_advanced: bool,
    pub(super) is_read: bool,
    /// The table's OID, which distinguishes it from a recreated table of the same name. 0 in the state of
    /// earlier releases.
    #[serde(default)]
    pub(super) oid: u32,
    /// Whether the table was dropped or detached. It is removed once the stream has passed its last change.
    #[serde(default)]
    pub(super) is_gone: bool,
    /// The number of rows emitted and not retracted, if that is known.
    #[serde(default)]
    pub(super) row_count: Option<i64>,
    /// The value of [`Progress::within`] when the key was found to be DEFERRABLE. Later changes are reordered
    /// to keep the key unique.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) deferrable_since: Option<(Lsn, u64)>,
    /// A transaction that has rewritten the table's rows. Unless the stream shows that it has truncated the
    /// table, it may have ended an unlogged period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) reloaded_by: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) recount: Option<Recount>,
    /// The checksum of the emitted rows, if the table can become unlogged and its changes have their old rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) checksum: Option<Checksum>,
    /// For a table that can become unlogged: the latest transaction that is known to precede its next rewrite.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) horizon: Option<u32>,
    /// Whether a rewrite has left no row from before the horizon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_lost_history: bool,
    #[serde(default, skip_serializing_if = "WithheldKeys::is_empty")]
    pub(super) withheld_keys: WithheldKeys,
    #[serde(default, with = "shared")]
    pub(super) columns: Arc<ColumnHistory>,
}

/// Records that an incomplete snapshot has emitted the rows that some transactions have removed since its start
/// LSN. No scan finds those rows, so the key ranges do not account for them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EmittedRemovals {
    pub(super) visible: VisibleTransactions,
    /// A WAL position after those transactions.
    pub(super) lsn: Lsn,
}

/// The server's count of a rewritten table's rows, which the emitted rows must match once the stream has
/// caught up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recount {
    /// The count, plus the effect of the emitted transactions that it did not include.
    pub(super) row_count: i64,
    /// Likewise the checksum, if the rows were read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) checksum: Option<Checksum>,
    pub(super) visible: VisibleTransactions,
}

/// Records which columns of a table may have values, for a restored job that reads more columns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ColumnHistory {
    /// The columns that the job reads; `None` before the first check.
    pub(super) read: Option<BTreeSet<String>>,
    /// The columns that may have had a value in an emitted row.
    pub(super) written: BTreeSet<String>,
    /// The columns that DDL may have filled, which the WAL does not show.
    pub(super) filled: BTreeSet<String>,
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.name)
    }
}

impl Table {
    /// Creates a table whose snapshot has not started. If `is_read` is set, the snapshot is skipped.
    pub(super) fn new(schema: String, name: String, is_read: bool) -> Self {
        Self {
            schema,
            name,
            key: Vec::new(),
            last: None,
            ranges: Vec::new(),
            emitted_removals: None,
            has_advanced: false,
            is_read,
            oid: 0,
            is_gone: false,
            row_count: None,
            deferrable_since: None,
            reloaded_by: None,
            recount: None,
            checksum: None,
            horizon: None,
            has_lost_history: false,
            withheld_keys: WithheldKeys::default(),
            columns: Arc::default(),
        }
    }

    pub(super) fn needs_snapshot(&self) -> bool {
        !self.is_read && !self.is_gone
    }

    /// Whether any of the table's rows may have been emitted.
    pub(super) fn has_emitted(&self) -> bool {
        self.is_read || self.last.is_some() || !self.ranges.is_empty() || self.emitted_removals.is_some()
    }

    /// Whether the snapshot is partly emitted, and has no key to resume after.
    pub(super) fn is_unresumable(&self) -> bool {
        self.needs_snapshot() && self.key.is_empty() && self.has_emitted()
    }

    pub(super) fn can_split(&self) -> bool {
        self.needs_snapshot() && !self.has_emitted() && !self.key.is_empty()
    }

    /// Divides the table into up to `count` ranges, at the quantiles of a sorted sample of its keys.
    pub(super) fn split(&mut self, sample: &[Key], count: usize) {
        debug_assert!(self.can_split());
        let mut bounds: Vec<&Key> =
            (1..count).filter_map(|part| sample.get(part * sample.len() / count)).collect();
        bounds.dedup();

        let mut after = None;
        for until in bounds.into_iter().cloned().map(Some).chain([None]) {
            self.ranges.push(KeyRange { after, until: until.clone() });
            after = until;
        }
    }

    /// The ranges that remain of an incomplete snapshot, in key order.
    pub(super) fn unread_ranges(&self) -> Vec<KeyRange> {
        if self.ranges.is_empty() {
            return vec![KeyRange { after: self.last.clone(), until: None }];
        }
        self.ranges.clone()
    }

    /// Records that the range that ends at `until` was read up to `last`, or to its end if that is `None`.
    pub(super) fn advance_range(&mut self, until: Option<&Key>, last: Option<Key>) {
        self.has_advanced = true;
        if last.is_some() {
            match self.ranges.iter_mut().find(|range| range.until.as_ref() == until) {
                Some(range) => range.after = last,
                None => self.last = last,
            }
            return;
        }

        self.ranges.retain(|range| range.until.as_ref() != until);
        self.is_read = self.ranges.is_empty();
        self.emitted_removals.take_if(|_| self.is_read);
        if self.is_read && self.row_count == Some(0) {
            Arc::make_mut(&mut self.columns).written.clear();
        }
    }

    /// Whether the table is to be removed or checked once the stream has caught up.
    pub(super) fn awaits_stream(&self) -> bool {
        self.is_gone || self.reloaded_by.is_some() || self.recount.is_some() || self.has_lost_history
    }

    /// Counts the rows that a change in the stream adds.
    pub(super) fn count_change(&mut self, transaction: u32, difference: i64, checksum: Checksum) {
        self.count_rows(difference, checksum);
        self.horizon = self.horizon.map(|horizon| later_transaction(horizon, transaction));
        if let Some(recount) = &mut self.recount
            && !recount.visible.contains(transaction)
        {
            recount.row_count += difference;
            recount.checksum = recount.checksum.map(|sum| sum + checksum);
        }
    }

    pub(super) fn count_rows(&mut self, difference: i64, checksum: Checksum) {
        self.checksum = self.checksum.map(|sum| sum + checksum);
        if let Some(count) = &mut self.row_count {
            *count += difference;
        }
    }

    /// Encodes a key as bytes. Their order determines the checkpointed positions of deferred rows.
    pub(super) fn encode_key<T: AsRef<[u8]>>(&self, key: &[T]) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_key_into(key, &mut bytes);
        bytes
    }

    pub(super) fn encode_key_into<T: AsRef<[u8]>>(&self, key: &[T], bytes: &mut Vec<u8>) {
        bytes.clear();
        for (column, text) in self.key.iter().zip(key) {
            let text = text.as_ref();
            let number = || std::str::from_utf8(text).ok()?.parse::<i64>().ok();
            match column.order {
                Order::Number => bytes.extend((number().unwrap_or_default() ^ i64::MIN).to_be_bytes()),
                Order::Bytes | Order::Native | Order::Text => {
                    bytes.extend(text);
                    // NUL is a safe terminator, because text cannot contain it.
                    bytes.push(0);
                }
            }
        }
    }

    /// The inverse of [`Self::encode_key`].
    pub(super) fn decode_key(&self, mut bytes: &[u8]) -> Key {
        let mut key = Key::new();
        for column in &self.key {
            if column.order == Order::Number
                && let Some((number, rest)) = bytes.split_first_chunk()
            {
                key.push((i64::from_be_bytes(*number) ^ i64::MIN).to_string());
                bytes = rest;
            } else {
                let mut parts = bytes.splitn(2, |byte| *byte == 0);
                key.push(String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned());
                bytes = parts.next().unwrap_or_default();
            }
        }
        key
    }
}

/// The progress of all table snapshots and of the WAL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The captured tables. Empty before reading has started.
    pub(super) tables: Vec<Table>,
    /// The resume position: all transactions that end before it were emitted.
    pub(super) next: Lsn,
    /// The commit LSN of a partly emitted transaction, and the number of its changes that were consumed. That
    /// includes the changes of all published tables.
    pub(super) within: Option<(Lsn, u64)>,
    /// The cluster and timeline of the WAL. `None` in the state of earlier releases.
    #[serde(default)]
    pub(super) origin: Option<WalOrigin>,
    /// The suffix of the slot that was read. A restored job keeps it, whatever its options say.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) slot_suffix: String,
    /// The publication and table definitions at the last check. Empty in the state of earlier releases.
    #[serde(default, with = "shared")]
    pub(super) catalog: Arc<Catalog>,
    /// The snapshot has rows from later transactions, whose old values the WAL lacks, until `next` reaches
    /// this position.
    #[serde(default)]
    pub(super) snapshot_end: Lsn,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_slot_temporary: bool,
}

impl Progress {
    pub(super) fn has_started(&self) -> bool {
        !self.tables.is_empty()
    }

    /// The position as a commit LSN and a number of changes. Exactly the changes that compare greater are
    /// new.
    pub(super) fn last_change(&self) -> (Lsn, u64) {
        self.within.unwrap_or((self.next, 0))
    }

    /// The latest WAL position on which this progress depends.
    pub(super) fn latest_read_lsn(&self) -> Lsn {
        let removals = self.tables.iter().filter_map(|table| table.emitted_removals.as_ref());
        removals.map(|removals| removals.lsn).fold(self.next, Lsn::max)
    }

    /// The first resume position at which the emitted rows can be a state of the database.
    pub(super) fn first_consistent_lsn(&self) -> Lsn {
        self.within.map_or(self.next, |(commit, _)| commit + 1).max(self.snapshot_end)
    }

    /// Advances to `lsn`, before which the WAL has no more changes to emit.
    pub(super) fn advance_to(&mut self, lsn: Lsn) {
        self.next = self.next.max(lsn);
        self.within = self.within.filter(|(commit, _)| *commit >= lsn);
    }
}

/// A transaction snapshot, as returned by `pg_current_snapshot()`: the transactions visible at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TransactionSnapshot {
    /// `xmin`: all lower transaction ids have finished.
    xmin: u64,
    /// `xmax`: this id and all higher ones have not finished.
    next: u64,
    /// The transactions between the two bounds that are in progress.
    running: Vec<u64>,
}

impl TransactionSnapshot {
    /// Parses `xmin:xmax:running,running`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':');
        let xmin = parts.next()?.parse().ok()?;
        let next = parts.next()?.parse().ok()?;
        let running = parts.next()?.split(',').filter(|id| !id.is_empty()).map(str::parse);
        Some(Self { xmin, next, running: running.collect::<Result<_, _>>().ok()? })
    }

    /// Whether all transactions that are visible in `other` are visible in this snapshot.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let is_finished = |id: u64| id < other.xmin || (id < other.next && !other.running.contains(&id));
        self.next >= other.next && !self.running.iter().any(|running| is_finished(*running))
    }

    /// Whether all transactions that had started when `other` was taken have finished in this snapshot.
    pub(super) fn is_entirely_after(&self, other: &Self) -> bool {
        self.xmin >= other.next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_of_earlier_releases_is_restored() {
        let stored = "{\"tables\":[{\"schema\":\"public\",\"name\":\"t\",\"key\":[{\"name\":\"id\",\"order\":\"Number\"}],\"last\":[\"7\"],\
                      \"is_read\":false}],\"next\":90,\"within\":[100,7]}";
        let progress: Progress = serde_json::from_str(stored).expect("the progress deserializes");
        let mut table = Table::new("public".into(), "t".into(), false);
        table.key = vec![KeyColumn { name: "id".into(), order: Order::Number }];
        table.last = Some(vec!["7".into()]);
        let expected =
            Progress { tables: vec![table], next: 90, within: Some((100, 7)), ..Progress::default() };
        assert_eq!(progress, expected);
    }

    #[test]
    fn snapshot_covers_another_if_it_sees_a_superset_of_transactions() {
        let snapshot = |text| TransactionSnapshot::parse(text).expect("a valid snapshot");
        let other = snapshot("10:20:12");
        assert!(snapshot("10:20:12").covers(&other));
        assert!(!snapshot("10:20:13").covers(&other), "transaction 13 is visible only in `other`");
        assert!(!snapshot("10:18:").covers(&other));
        assert!(
            snapshot("20:25:22").is_entirely_after(&other) && !snapshot("12:25:").is_entirely_after(&other)
        );
        assert!(TransactionSnapshot::parse("10:x:").is_none());
    }

    #[test]
    fn encoded_keys_sort_by_number_and_then_by_text() {
        let mut table = Table::new("public".into(), "t".into(), false);
        for order in [Order::Number, Order::Text] {
            table.key.push(KeyColumn { name: String::new(), order });
        }
        let keys = [["-7", "b"], ["9", ""], ["9", "a"], ["9", "a b"], ["9", "ab"], ["10", "a"]];
        let sorted = keys.map(|key| table.encode_key(&key));
        assert!(sorted.is_sorted());
        assert_eq!(sorted.map(|bytes| table.decode_key(&bytes)), keys);
    }

    #[test]
    fn position_within_a_transaction_is_cleared_after_its_commit_lsn() {
        let mut progress = Progress { within: Some((100, 7)), ..Progress::default() };
        progress.advance_to(90);
        assert_eq!((progress.next, progress.within), (90, Some((100, 7))));
        progress.advance_to(105);
        assert_eq!((progress.next, progress.within), (105, None));
    }
}
