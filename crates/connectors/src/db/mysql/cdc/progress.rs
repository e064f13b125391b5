//! The checkpointed state of one SQL table: snapshot progress and binlog position.
//!
//! Invariant: for each table, the rows emitted so far are those covered by its [`SnapshotProgress`], as of
//! the binlog position.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::binlog_position::{Gtid, Gtids, Offset};
use super::cascade_graph::CascadeGraph;
use super::layout::TableLayout;
use crate::db::cdc::shared;

/// The placeholder for a prepared XA transaction whose events are not in the checkpoint. Earlier releases
/// reject this placeholder. They would silently skip a transaction that had no entry at all.
pub(super) const EVENTS_NOT_STORED: &str = "not stored!";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(super) struct Progress {
    /// The identity of the server to which the offsets refer. Empty before reading has started.
    pub(super) server: String,
    /// Before reading has started: the server on which `at` was chosen as the start of `latest-offset`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) start_server: Option<String>,
    /// The database and table patterns from the job's options.
    pub(super) names: String,
    /// The server's time zone when the job started. It never changes afterwards, because a retraction must
    /// match the row that was emitted.
    pub(super) zone: String,
    /// On a server that does not log replicated changes: the GTIDs that it had applied as a replica. If they change,
    /// the binlog lacks those transactions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) replica_position: Option<String>,
    pub(super) at: BinlogPosition,
    /// The number of changes already emitted from a partly emitted transaction after `at`. It counts the
    /// changes of all tables that match the patterns.
    #[serde(alias = "within_first")]
    pub(super) within: u64,
    /// The GTID of the partly emitted transaction, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) within_gtid: Option<Gtid>,
    /// Further partly emitted transactions, each with its GTID and emitted change count. They arise because a
    /// failover can reorder transactions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) interrupted: Vec<(Option<Gtid>, u64)>,
    #[serde(with = "shared")]
    pub(super) tables: Arc<Tables>,
    #[serde(default, with = "shared", skip_serializing_if = "CascadeGraph::is_unused")]
    pub(super) cascades: Arc<CascadeGraph>,
}

impl Progress {
    pub(super) fn has_started(&self) -> bool {
        !self.server.is_empty()
    }

    pub(super) fn has_unread(&self) -> bool {
        !self.has_started()
            || !self.cascades.resyncs.is_empty()
            || self.tables.read.iter().any(|table| table.read != SnapshotProgress::All)
    }
}

/// Serializes `within` as `within_first` if there are interrupted transactions, so that earlier releases
/// reject the state. They would otherwise ignore `interrupted`, and emit those rows again.
impl Serialize for Progress {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.interrupted.is_empty() {
            return Self::serialize(self, serializer);
        }
        let mut value =
            Self::serialize(self, serde_json::value::Serializer).map_err(serde::ser::Error::custom)?;
        if let Some(within) = value.as_object_mut().and_then(|fields| fields.remove("within")) {
            value["within_first"] = within;
        }
        value.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Progress {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::deserialize(deserializer)
    }
}

/// A binlog position between two transactions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BinlogPosition {
    pub(super) offset: Offset,
    /// The GTID set. `None` if the server has no GTIDs, or they were unknown at the start position.
    pub(super) gtids: Option<Gtids>,
    /// Transactions are skipped until one reaches this time, in epoch milliseconds.
    pub(super) not_before: Option<i64>,
    /// The XA transactions that are prepared but not yet committed or rolled back: their ids, and their
    /// events in Base64.
    pub(super) prepared: Vec<(String, String)>,
}

impl BinlogPosition {
    /// Whether all transactions before `other` are known to precede this position too.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (&self.gtids, &other.gtids) {
            (Some(gtids), Some(others)) => gtids.is_superset(others),
            (None, Some(_)) if other.offset.file.is_empty() => false,
            _ => self.offset.is_at_or_after(&other.offset),
        }
    }

    /// The same position, from which prepared XA transactions are read from the binlog files when they commit.
    pub(super) fn without_prepared_events(&self) -> Self {
        let prepared =
            self.prepared.iter().map(|(xid, _)| (xid.clone(), EVENTS_NOT_STORED.to_owned())).collect();
        Self { offset: self.offset.clone(), gtids: self.gtids.clone(), not_before: self.not_before, prepared }
    }
}

/// The checkpointed schemas and snapshot progress of the tables that the source tracks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tables {
    /// The captured tables.
    pub(super) read: Vec<Table>,
    /// The layouts of the most recently created uncaptured tables. Online schema change tools rename such a
    /// copy to replace a captured table.
    pub(super) others: Vec<(Name, TableLayout)>,
    /// The default character sets of the matching databases, as far as they are known.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) database_charsets: BTreeMap<String, String>,
    /// The columns that the job reads. `None` in the state of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) read_columns: Option<Vec<String>>,
    /// The added columns that have been NULL in all rows so far, in lower case.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) null_columns: BTreeSet<(Name, String)>,
    /// The projected columns that a later binlog event adds, in lower case. They read as NULL until then.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) awaited_columns: BTreeSet<(Name, String)>,
}

impl Tables {
    /// The index of a captured table.
    pub(super) fn position(&self, name: &Name) -> Option<usize> {
        self.read.iter().position(|table| table.name == *name)
    }

    pub(super) fn has_emitted(&self) -> bool {
        self.read.iter().any(|table| table.read != SnapshotProgress::Nothing)
    }

    pub(super) fn has_partial_snapshot(&self) -> bool {
        self.read.iter().any(|table| !matches!(table.read, SnapshotProgress::Nothing | SnapshotProgress::All))
    }

    /// The table whose snapshot is in progress, or else the first one that has not been started.
    pub(super) fn next_unread(&self) -> Option<usize> {
        let in_progress =
            self.read.iter().position(|table| matches!(table.read, SnapshotProgress::UpTo { .. }));
        in_progress.or_else(|| self.read.iter().position(|table| table.read == SnapshotProgress::Nothing))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Name {
    pub(super) database: String,
    pub(super) table: String,
}

impl Name {
    /// The quoted, qualified name for use in SQL.
    pub(super) fn quoted(&self) -> String {
        format!("{}.{}", quoted(&self.database), quoted(&self.table))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.database, self.table)
    }
}

pub(super) fn quoted(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) name: Name,
    #[serde(with = "shared")]
    pub(super) layout: Arc<TableLayout>,
    /// Set if `layout` was fetched at a later binlog position; `None` if `layout` is valid at the current
    /// position.
    pub(super) assumed: Option<AssumedLayout>,
    pub(super) read: SnapshotProgress,
}

/// Marks a table layout that was fetched from the server at a later binlog position than the one being read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AssumedLayout {
    pub(super) at: Offset,
    /// Whether rows were decoded with this layout. Only jobs without the lookahead set it, such as those of
    /// 0.2.0, because a validated layout is no longer assumed.
    pub(super) is_used: bool,
}

/// Which rows of a table the snapshot has emitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SnapshotProgress {
    Nothing,
    /// The rows up to and including the key `last`, in the server's text form. No rows if `last` is empty.
    UpTo {
        key: Vec<KeyColumn>,
        last: Vec<Vec<u8>>,
    },
    /// An unknown subset of the rows of a table that is read with a single query.
    Some,
    All,
}

/// A column of the key that orders a table's snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyColumn {
    pub(super) name: String,
    /// The collation, for a string column.
    pub(super) collation: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_of_an_earlier_release_round_trips_unchanged() {
        let stored = concat!(
            r#"{"server":"s","names":"shop.t","zone":"+00:00","at":{"offset":{"file":"bin.000002","bytes":900},"#,
            r#""gtids":{"MySql":[[[1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16],[[1,7]]]]},"not_before":null,"#,
            r#""prepared":[["X'61',X'',1","AAAAAA=="]]},"within":8192,"tables":{"read":[{"name":{"database":"shop","#,
            r#""table":"t"},"layout":{"columns":[{"name":"v","kind":{"Text":"latin1"}}],"charset":"utf8mb4"},"#,
            r#""assumed":null,"read":"All"}],"others":[]}}"#
        );
        let progress: Progress = serde_json::from_str(stored).expect("the progress deserializes");
        assert_eq!((progress.within, &progress.within_gtid), (8192, &None));
        assert_eq!(serde_json::to_string(&progress).expect("JSON"), stored);
    }

    #[test]
    fn earlier_releases_reject_state_with_interrupted_transactions() {
        let progress = Progress { within: 3, interrupted: vec![(None, 2)], ..Progress::default() };
        let stored = serde_json::to_string(&progress).expect("JSON");
        assert!(!stored.contains("\"within\""), "{stored}");
        assert_eq!(serde_json::from_str::<Progress>(&stored).expect("the progress deserializes"), progress);
    }
}
