//! The definitions of the publication and the tables. The WAL has no DDL, so checkpoints store them,
//! and `drift` compares them with the current ones.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use super::progress::{KeyColumn, Order, Table};
use crate::db::postgres::client::{Connection, quoted};

const INTEGER_TYPE_OIDS: [u32; 3] = [20, 21, 23];
const UUID_TYPE_OID: u32 = 2950;

/// The part of the system catalog that the source depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Catalog {
    pub(super) publication: Option<PublicationDefinition>,
    /// The tables that the connector options match or that the job already captures, sorted by OID.
    pub(super) tables: Vec<TableDefinition>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PublicationDefinition {
    pub(super) oid: u32,
    /// The id of the transaction that last set the publication's options or owner.
    pub(super) version: u32,
    /// The publication's whole row in `pg_publication`.
    pub(super) definition: String,
    /// The value of `publish_via_partition_root`.
    pub(super) is_via_root: bool,
    /// The operations that the publication omits, such as `UPDATE`.
    pub(super) omitted: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TableDefinition {
    pub(super) oid: u32,
    pub(super) schema: String,
    pub(super) name: String,
    /// The `relfilenode`, which changes when the table is rewritten or truncated.
    pub(super) file: u32,
    /// Whether the connector options match this table or one of its partition ancestors.
    #[serde(default)]
    pub(super) is_matched: bool,
    pub(super) is_partitioned: bool,
    /// False for unlogged and foreign tables.
    pub(super) is_logged: bool,
    /// The OID of the parent table, if this is a partition.
    pub(super) parent: Option<u32>,
    /// Whether this partition may have been a standalone table before it was attached.
    pub(super) was_attached: bool,
    #[serde(default)]
    pub(super) has_unmatched_children: bool,
    pub(super) has_full_identity: bool,
    /// Whether row-level security applies to the user.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_row_security: bool,
    pub(super) keys: Vec<KeyDefinition>,
    /// The column numbers of the unique indexes without NULLs, if there is no primary key. A member's catalog
    /// has only the one that the member declares as its key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unique_keys: Vec<Vec<i16>>,
    pub(super) columns: Vec<ColumnDefinition>,
    /// The publication entries that include this table, from the table itself up to its partition root.
    pub(super) entries: Vec<PublicationEntry>,
    /// The server's count of row changes that the publication omits. The count is capped at 1 for an
    /// unpublished table.
    pub(super) unpublished_writes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyDefinition {
    pub(super) is_primary: bool,
    pub(super) is_deferrable: bool,
    pub(super) is_identity: bool,
    /// The key's column numbers, excluding INCLUDE columns.
    columns: Vec<i16>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ColumnDefinition {
    pub(super) name: String,
    pub(super) number: i16,
    pub(super) type_oid: u32,
    /// The type's length or precision. `None` in the state of earlier releases.
    #[serde(default)]
    pub(super) type_modifier: Option<i32>,
    /// The id of the transaction that last altered the column.
    pub(super) version: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_generated: bool,
    /// Whether ADD COLUMN gave the existing rows a value without rewriting them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_missing_value: bool,
    /// Whether the column has a default, or is NOT NULL.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_default: bool,
    /// The OID of the column's collation, or 0. `None` in the state of earlier releases.
    #[serde(default)]
    pub(super) collation: Option<u32>,
    /// The function that prints the values. `None` in the state of earlier releases.
    #[serde(default)]
    pub(super) output: Option<String>,
    /// Whether a query cannot name the operators by which the type is sorted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) lacks_operators: bool,
    /// The OID and text of each enum label in the column's type, at any depth.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) labels: BTreeSet<String>,
    /// The OID and row version of each of those labels, which show a rename that was undone.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) label_versions: BTreeSet<String>,
    /// The OID and the attribute types of each composite type in the column's type, at any depth.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) composites: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PublicationEntry {
    /// Identifies the membership. It changes when the table is removed from the publication or detached, even
    /// if it is added again.
    id: String,
    /// The published table: the table itself, or an ancestor.
    pub(super) table: u32,
    /// Whether the publication names the table. False for FOR ALL TABLES and FOR TABLES IN SCHEMA.
    pub(super) is_explicit: bool,
    pub(super) has_row_filter: bool,
}

impl Catalog {
    pub(super) fn table(&self, oid: u32) -> Option<&TableDefinition> {
        self.tables.binary_search_by_key(&oid, |table| table.oid).ok().map(|at| &self.tables[at])
    }

    pub(super) fn is_via_root(&self) -> bool {
        self.publication.as_ref().is_some_and(|publication| publication.is_via_root)
    }

    /// The OID under which a table's changes appear in the replication stream.
    pub(super) fn streamed_oid(&self, table: &TableDefinition) -> u32 {
        match table.entries.last() {
            Some(entry) if self.is_via_root() => entry.table,
            _ => table.oid,
        }
    }

    /// The matched tables that store rows.
    pub(super) fn leaves(&self) -> impl Iterator<Item = &TableDefinition> {
        self.tables.iter().filter(|table| table.is_matched && !table.is_partitioned)
    }

    /// The matched tables that appear in the replication stream, once they are published.
    pub(super) fn streamed_tables(&self) -> impl Iterator<Item = &TableDefinition> {
        self.tables.iter().filter(|table| {
            let has_changes = !table.is_partitioned || (self.is_via_root() && !table.entries.is_empty());
            table.is_matched && has_changes && self.streamed_oid(table) == table.oid
        })
    }

    /// The topmost matched ancestor of a partition, or else the table itself.
    pub(super) fn root<'a>(&'a self, table: &'a TableDefinition) -> &'a TableDefinition {
        table.parent.and_then(|parent| self.table(parent)).map_or(table, |parent| self.root(parent))
    }
}

impl TableDefinition {
    /// The table's quoted, schema-qualified name.
    pub(super) fn qualified_name(&self) -> String {
        format!("{}.{}", quoted(&self.schema), quoted(&self.name))
    }

    /// The FROM item that selects the rows of this table and its partitions, but not the rows of inheriting
    /// tables.
    pub(super) fn scan_target(&self) -> String {
        if self.is_partitioned { self.qualified_name() } else { format!("ONLY {}", self.qualified_name()) }
    }

    pub(super) fn column(&self, name: &str) -> Option<&ColumnDefinition> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Whether the publication names this very table.
    pub(super) fn is_listed(&self) -> bool {
        self.entries.iter().any(|entry| entry.is_explicit && entry.table == self.oid)
    }

    pub(super) fn has_identity(&self) -> bool {
        self.has_full_identity || self.keys.iter().any(|key| key.is_identity && !key.is_deferrable)
    }

    /// Whether the WAL has a column's value in deleted rows.
    pub(super) fn logs_old_value(&self, name: &str) -> bool {
        let identity = self.keys.iter().filter(|key| key.is_identity);
        self.has_full_identity
            || identity.flat_map(|key| self.key_columns(&key.columns)).any(|column| column.name == name)
    }

    /// Whether the primary key or the declared key can have duplicates inside a transaction.
    pub(super) fn has_deferrable_key(&self, declared_key: &[String]) -> bool {
        self.keys.iter().filter(|key| key.is_deferrable).any(|key| {
            key.is_primary || self.key_columns(&key.columns).all(|column| declared_key.contains(&column.name))
        })
    }

    /// Drops the unique keys other than the declared one, so that other indexes can come and go.
    pub(super) fn retain_declared_key(&mut self, declared_key: &[String]) {
        let is_declared = |numbers: &&Vec<i16>| {
            let names = self.key_columns(numbers).map(|column| &column.name);
            BTreeSet::from_iter(names) == BTreeSet::from_iter(declared_key)
        };
        self.unique_keys = Vec::from_iter(self.unique_keys.iter().find(is_declared).cloned());
    }

    fn key_columns(&self, numbers: &[i16]) -> impl Iterator<Item = &ColumnDefinition> {
        numbers.iter().filter_map(|number| self.columns.iter().find(|column| column.number == *number))
    }

    /// The keys by which a snapshot can identify rows, the best first. Undoing a change needs the old row's key.
    fn snapshot_keys(&self) -> impl Iterator<Item = &Vec<i16>> {
        let primary = self.keys.iter().find(|key| key.is_primary).map(|key| &key.columns);
        let identity = self.keys.iter().find(|key| key.is_identity).map(|key| &key.columns);
        let is_logged =
            |key: &&Vec<i16>| identity.is_none_or(|logged| key.iter().all(|at| logged.contains(at)));
        primary.filter(is_logged).into_iter().chain(identity).chain(primary).chain(&self.unique_keys)
    }

    /// The key by which a new snapshot reads the table. Empty if there is none.
    pub(super) fn snapshot_key(&self) -> Vec<KeyColumn> {
        let columns = self.snapshot_keys().take(1).flat_map(|numbers| self.key_columns(numbers));
        let key = columns.map(|column| {
            let order = match column.type_oid {
                oid if INTEGER_TYPE_OIDS.contains(&oid) => Order::Number,
                UUID_TYPE_OID => Order::Bytes,
                _ if column.lacks_operators => Order::Text,
                _ => Order::Native,
            };
            KeyColumn { name: column.name.clone(), order }
        });
        key.collect()
    }

    /// Whether the columns of `key` identify a row.
    pub(super) fn has_key(&self, key: &[KeyColumn]) -> bool {
        self.snapshot_keys().any(|numbers| {
            self.key_columns(numbers).all(|column| key.iter().any(|other| other.name == column.name))
        })
    }

    /// Creates the initial capture progress of this table.
    pub(super) fn to_captured_table(&self, skips_snapshot: bool) -> Table {
        Table {
            oid: self.oid,
            key: self.snapshot_key(),
            row_count: (!skips_snapshot).then_some(0),
            checksum: (!skips_snapshot).then(Default::default),
            ..Table::new(self.schema.clone(), self.name.clone(), skips_snapshot)
        }
    }
}

impl fmt::Display for TableDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.name)
    }
}

impl Settings {
    /// Whether any row of the table satisfies an SQL condition.
    pub(super) fn has_row(
        &self,
        connection: &mut Connection,
        table: &TableDefinition,
        condition: &str,
    ) -> OperatorResult<bool> {
        let query = format!("SELECT 1 FROM {} WHERE {condition} LIMIT 1", table.scan_target());
        Ok(!self.query_table(connection, table, &query)?.is_empty())
    }

    /// Runs a query on a table. The connection remains usable for other members if the server rejects it.
    pub(super) fn query_table(
        &self,
        connection: &mut Connection,
        table: &TableDefinition,
        query: &str,
    ) -> OperatorResult<Vec<Vec<Option<String>>>> {
        let failed = self.operation_error(&format!("cannot read table {table}"));
        let rows = connection.query(query);
        if rows.as_ref().is_err_and(|error| !error.is_transient) {
            connection.roll_back().map_err(&failed)?;
        }
        rows.map_err(failed)
    }
}
