//! A resolved table for the planner: its catalog entry, with types and expressions bound.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connectors::table::{gives_changes, gives_upserts, is_lookup_source, needs_update_before};
use streamkeeper_dataflow::graph::Port;
use streamkeeper_flink_connectors::JarTable;
use streamkeeper_types::schema::Field;

use crate::catalog::materialized;
use crate::expr::ScalarExpr;

/// Option that selects how a materialized table is read: as a snapshot, or as a snapshot followed by its
/// changes.
pub const SCAN_MODE: &str = "scan.mode";
pub const SNAPSHOT: &str = "snapshot";
pub const CHANGES: &str = "changes";

/// A resolved table.
#[derive(Debug, Clone)]
pub struct Table {
    /// Catalog, database, name.
    pub path: [String; 3],
    /// All columns in the order of the DDL.
    pub columns: Vec<TableColumn>,
    /// Those that the connector reads and writes.
    pub physical: Vec<Field>,
    /// What the connector knows of a row beside that: behind the physical columns.
    pub metadata: Vec<Metadata>,
    /// The event-time column and its watermark.
    pub watermark: Option<Watermark>,
    /// Positions in `columns` of the primary key.
    pub primary_key: Vec<usize>,
    /// `PARTITIONED BY`, as positions in `physical`.
    pub partition_keys: Vec<usize>,
    /// The WITH clause and the hints.
    pub options: BTreeMap<String, String>,
    /// It is named by its files, and has no definition but what they say.
    pub inferred: bool,
    /// Its plan is only looked at, so what it reads need not be there yet.
    pub may_be_absent: bool,
    /// Its rows are those of a stream, not of a connector.
    pub stream: Option<StreamInput>,
    /// Its connector, if that runs from Flink's JARs.
    pub jar: Option<Arc<JarTable>>,
}

/// The registered stream that provides a table's rows.
#[derive(Debug, Clone, Copy)]
pub struct StreamInput {
    /// All physical columns, and the row kind.
    pub port: Port<RecordBatch>,
    /// There is a row-kind column.
    pub changelog: bool,
}

/// A column of a table.
#[derive(Debug, Clone)]
pub struct TableColumn {
    /// Name and type.
    pub field: Field,
    /// Its value, over the columns of a scan: a reference for a physical or metadata column, else what it is computed from.
    pub value: ScalarExpr,
    /// It is one of the physical columns.
    pub is_physical: bool,
}

/// A metadata column, whose values the connector provides.
#[derive(Debug, Clone)]
pub struct Metadata {
    /// Name and type.
    pub field: Field,
    /// The connector's name for it.
    pub key: String,
    /// Left out when writing.
    pub is_virtual: bool,
}

/// `WATERMARK FOR column AS expression`.
#[derive(Debug, Clone)]
pub struct Watermark {
    /// Position in `columns`.
    pub column: usize,
    /// Over the columns of a scan.
    pub expression: ScalarExpr,
}

impl Table {
    /// `default_catalog.default_database.t`.
    pub fn name(&self) -> String {
        self.path.join(".")
    }

    /// `default_catalog, default_database, t`, as plans show it.
    pub(crate) fn display_path(&self) -> String {
        self.path.join(", ")
    }

    /// What a scan can give, in its order: the physical columns, then the metadata.
    pub fn scanned(&self) -> impl Iterator<Item = &Field> {
        self.physical.iter().chain(self.metadata.iter().map(|metadata| &metadata.field))
    }

    /// The table's key as positions in [`Table::scanned`]: its primary key, or that of a materialized table's query.
    pub(crate) fn scanned_key(&self) -> Option<Vec<usize>> {
        if self.primary_key.is_empty() {
            let derived = if self.is_materialized() { self.options.get(materialized::KEY) } else { None };
            return materialized::key_positions(derived?, self.physical.len());
        }
        let position = |key: &usize| match &self.columns[*key].value {
            ScalarExpr::Column { index, .. } => Some(*index),
            _ => None,
        };
        self.primary_key.iter().map(position).collect()
    }

    /// What an INSERT writes, in the order in which the connector gets it: the physical columns, then the metadata that is not virtual. Each as
    /// it is declared.
    pub(crate) fn written(&self) -> Vec<&Field> {
        let declared = |field: &Field| {
            self.columns.iter().map(|column| &column.field).find(|known| known.name == field.name)
        };
        let metadata = self.written_metadata().filter_map(|metadata| declared(&metadata.field));
        self.physical.iter().chain(metadata).collect()
    }

    /// The metadata among [`Table::written`].
    pub fn written_metadata(&self) -> impl Iterator<Item = &Metadata> {
        self.metadata.iter().filter(|metadata| !metadata.is_virtual)
    }

    /// Whether rows of it are updated and deleted.
    pub fn is_changelog(&self) -> bool {
        match self.stream {
            Some(stream) => stream.changelog,
            None if self.is_materialized() => self.options.get(SCAN_MODE).is_some_and(|mode| mode == CHANGES),
            None => self.jar.as_ref().map_or_else(|| gives_changes(&self.options), |jar| jar.gives_changes()),
        }
    }

    /// Whether its source emits only the new row of each update.
    pub fn gives_upserts(&self) -> bool {
        self.jar.as_ref().map_or_else(|| gives_upserts(&self.options), |jar| jar.gives_upserts())
    }

    /// Whether a snapshot that resumes after a failure lacks the old values of the rows that have changed since.
    /// For a deleted row it inserts and deletes a placeholder, which is NULL outside the primary key.
    pub fn resumes_without_old_rows(&self) -> bool {
        self.connector() == "postgres-cdc" && self.gives_upserts()
    }

    /// Whether its sink, if it accepts all changes, uses the old row of each update.
    pub fn needs_update_before(&self) -> bool {
        self.jar
            .as_ref()
            .map_or_else(|| needs_update_before(self.connector()), |jar| jar.needs_update_before())
    }

    /// Whether a lookup join can use it. A connector JAR is asked later, when the keys are known.
    pub(crate) fn supports_lookups(&self) -> bool {
        self.stream.is_none()
            && (self.is_materialized() || self.jar.is_some() || is_lookup_source(self.connector()))
    }

    /// Whether its rows are the state of a job.
    pub fn is_materialized(&self) -> bool {
        self.connector() == materialized::CONNECTOR
    }

    /// The value of the `connector` option.
    pub fn connector(&self) -> &str {
        self.options.get("connector").map_or("", String::as_str)
    }
}
