//! The checkpointed state of the PostgreSQL CDC source: snapshot progress and WAL position.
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
use crate::db::cdc::shared;

/// A column of a table's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyColumn {
    pub(super) name: String,
    pub(super) order: Order,
}

/// The order in which the database returns a key column's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Order {
    /// That of whole numbers.
    Number,
    /// Its own, which is that of the bytes of its text.
    Bytes,
    /// That of the bytes of its text, if it is asked for it: its own depends on a language.
    Text,
}

/// A row's key values, as text.
pub(super) type Key = Vec<String>;

/// A captured table and its snapshot progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) schema: String,
    pub(super) name: String,
    /// Empty: it has none.
    pub(super) key: Vec<KeyColumn>,
    /// Of the last row that was told; `None`: none was.
    pub(super) last: Option<Key>,
    pub(super) is_read: bool,
    /// The database's number for it, which another table of the same name has not; 0: an earlier version did not ask.
    #[serde(default)]
    pub(super) oid: u32,
    /// It was dropped or detached, and is removed once the stream has passed its last change.
    #[serde(default)]
    pub(super) is_gone: bool,
    /// The number of rows emitted and not retracted, if that is known.
    #[serde(default)]
    pub(super) row_count: Option<i64>,
    /// The value of [`Progress::within`] after which its key counts as deferrable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) deferrable_since: Option<(Lsn, u64)>,
    #[serde(default, with = "shared")]
    pub(super) columns: Arc<ColumnHistory>,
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
    /// One that is still to be read, or never will be.
    pub(super) fn new(schema: String, name: String, is_read: bool) -> Self {
        Self {
            schema,
            name,
            key: Vec::new(),
            last: None,
            is_read,
            oid: 0,
            is_gone: false,
            row_count: None,
            deferrable_since: None,
            columns: Arc::default(),
        }
    }

    pub(super) fn count_rows(&mut self, difference: i64) {
        if let Some(count) = &mut self.row_count {
            *count += difference;
        }
    }

    /// Bytes whose order is that in which the database gives rows of these keys, when it is asked as `snapshot` asks.
    pub(super) fn sorted<T: AsRef<[u8]>>(&self, key: &[T]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (column, text) in self.key.iter().zip(key) {
            let text = text.as_ref();
            let number = || std::str::from_utf8(text).ok()?.parse::<i64>().ok();
            match column.order {
                Order::Number => bytes.extend((number().unwrap_or_default() ^ i64::MIN).to_be_bytes()),
                Order::Bytes | Order::Text => {
                    bytes.extend(text);
                    // No text has it.
                    bytes.push(0);
                }
            }
        }
        bytes
    }
}

/// The progress of all table snapshots and of the WAL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Empty: nothing has begun.
    pub(super) tables: Vec<Table>,
    /// All transactions that end before were told.
    pub(super) next: Lsn,
    /// Where the next one commits, and how many of its changes were told.
    pub(super) within: Option<(Lsn, u64)>,
    /// Whose log it is; `None`: an earlier version did not ask.
    #[serde(default)]
    pub(super) origin: Option<WalOrigin>,
    /// The suffix of the slot that was read. A restored job keeps it, whatever its options say.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) slot_suffix: String,
    /// The definitions at the last check. Empty in the state of earlier releases.
    #[serde(default, with = "shared")]
    pub(super) catalog: Arc<Catalog>,
    /// Whether divergence fails the job by default. Jobs that earlier releases started only warn.
    #[serde(default)]
    pub(super) is_strict: bool,
}

impl Progress {
    /// The log has nothing more to tell before this place.
    pub(super) fn pass(&mut self, place: Lsn) {
        self.next = self.next.max(place);
        self.within = self.within.filter(|(commit, _)| *commit >= place);
    }
}

/// A transaction snapshot, as returned by `pg_current_snapshot()`: the transactions visible at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TransactionSnapshot {
    /// All below are over.
    first: u64,
    /// None from here on is.
    next: u64,
    /// Those between that are not.
    running: Vec<u64>,
}

impl TransactionSnapshot {
    /// From `first:next:running,running`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':');
        let (first, next) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let running = parts.next()?.split(',').filter(|id| !id.is_empty()).map(str::parse);
        Some(Self { first, next, running: running.collect::<Result<_, _>>().ok()? })
    }

    /// Whether it shows all that `other` shows.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let is_over = |id: u64| id < other.first || (id < other.next && !other.running.contains(&id));
        self.next >= other.next && !self.running.iter().any(|running| is_over(*running))
    }

    /// Whether all transactions that were running or over at `other` are over.
    pub(super) fn is_behind(&self, other: &Self) -> bool {
        self.first >= other.next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_earlier_versions_have_stored_is_read() {
        let stored = "{\"tables\":[{\"schema\":\"public\",\"name\":\"t\",\"key\":[{\"name\":\"id\",\"order\":\"Number\"}],\"last\":[\"7\"],\
                      \"is_read\":false}],\"next\":90,\"within\":[100,7]}";
        let progress: Progress = serde_json::from_str(stored).expect("it is one");
        let mut table = Table::new("public".into(), "t".into(), false);
        table.key = vec![KeyColumn { name: "id".into(), order: Order::Number }];
        table.last = Some(vec!["7".into()]);
        let expected =
            Progress { tables: vec![table], next: 90, within: Some((100, 7)), ..Progress::default() };
        assert_eq!(progress, expected);
    }

    #[test]
    fn a_moment_covers_another_once_all_that_the_other_shows_is_over() {
        let moment = |text| TransactionSnapshot::parse(text).expect("a moment");
        let other = moment("10:20:12");
        assert!(moment("10:20:12").covers(&other));
        assert!(!moment("10:20:13").covers(&other), "13 is over there");
        assert!(!moment("10:18:").covers(&other));
        assert!(moment("20:25:22").is_behind(&other) && !moment("12:25:").is_behind(&other));
        assert!(TransactionSnapshot::parse("10:x:").is_none());
    }

    #[test]
    fn keys_are_ordered_as_the_database_orders_them() {
        let mut table = Table::new("public".into(), "t".into(), false);
        for order in [Order::Number, Order::Text] {
            table.key.push(KeyColumn { name: String::new(), order });
        }
        let keys = [["-7", "b"], ["9", ""], ["9", "a"], ["9", "a b"], ["9", "ab"], ["10", "a"]];
        let sorted = keys.map(|key| table.sorted(&key));
        assert!(sorted.is_sorted());
    }

    #[test]
    fn what_was_told_of_a_transaction_is_forgotten_behind_it() {
        let mut progress = Progress { within: Some((100, 7)), ..Progress::default() };
        progress.pass(90);
        assert_eq!((progress.next, progress.within), (90, Some((100, 7))));
        progress.pass(105);
        assert_eq!((progress.next, progress.within), (105, None));
    }
}
