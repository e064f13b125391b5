//! A resolved table for the planner: its catalog entry, with types and expressions bound.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::capabilities::{Capabilities, ResolvedConnector};
use streamkeeper_connector_api::connector::Connector;
use streamkeeper_connector_api::jar::HostedTable;
use streamkeeper_dataflow::graph::Port;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_types::schema::Field;

use crate::catalog::inferred::INFERRED_OPTION;

use crate::catalog::{materialized, plain};

/// Option that selects how a materialized table is read: as a snapshot, or as a snapshot followed by its
/// changes.
pub const SCAN_MODE: &str = "scan.mode";
pub const SNAPSHOT: &str = "snapshot";
pub const CHANGES: &str = "changes";

/// A resolved table.
#[derive(Debug, Clone)]
pub struct Table {
    /// The table's catalog, database and name.
    pub path: [String; 3],
    /// The full name under which the job's state knows the table, if it has been renamed since.
    pub former_name: Option<String>,
    /// All columns in the order of the DDL.
    pub columns: Vec<TableColumn>,
    /// The columns that the connector reads and writes.
    pub physical: Vec<Field>,
    /// The metadata columns, which follow the physical columns in a scan.
    pub metadata: Vec<Metadata>,
    /// The event-time column and its watermark.
    pub watermark: Option<Watermark>,
    /// Positions in `columns` of the primary key.
    pub primary_key: Vec<usize>,
    /// The indexes and unique keys of a materialized or plain table.
    pub indexes: Vec<TableIndex>,
    /// `PARTITIONED BY`, as positions in `physical`.
    pub partition_keys: Vec<usize>,
    /// The options of the WITH clause and of the hints.
    pub options: BTreeMap<String, String>,
    /// Whether the table was referenced by a file path, and its schema inferred from the files.
    pub inferred: bool,
    /// Whether the plan is only inspected, so that the table's data need not exist yet.
    pub may_be_absent: bool,
    /// The registered stream that provides the rows instead of a connector.
    pub stream: Option<StreamInput>,
    /// The table's connector, if it runs from Flink's JARs.
    pub jar: Option<Arc<dyn HostedTable>>,
    /// The connector that the option `connector` selects.
    pub provider: ResolvedConnector,
}

/// An index through which queries can read a table.
#[derive(Debug, Clone)]
pub struct TableIndex {
    /// The name of the index or of the unique constraint.
    pub name: String,
    /// The positions of its columns in [`Table::physical`].
    pub columns: Vec<usize>,
}

/// The registered stream that provides a table's rows.
#[derive(Debug, Clone, Copy)]
pub struct StreamInput {
    /// The stream's batches, which have all physical columns and the row kind.
    pub port: Port<RecordBatch>,
    /// Whether the batches have a row-kind column.
    pub changelog: bool,
}

/// A column of a table.
#[derive(Debug, Clone)]
pub struct TableColumn {
    /// The column's name and type.
    pub field: Field,
    /// The column's value as an expression over a scan. For a physical or metadata column it is a plain
    /// reference.
    pub value: ScalarExpr,
    /// Whether this is a physical column.
    pub is_physical: bool,
}

/// A metadata column, whose values the connector provides.
#[derive(Debug, Clone)]
pub struct Metadata {
    /// The column's name and type.
    pub field: Field,
    /// The connector's metadata key.
    pub key: String,
    /// Whether the column is read-only, so that INSERT omits it.
    pub is_virtual: bool,
}

/// `WATERMARK FOR column AS expression`.
#[derive(Debug, Clone)]
pub struct Watermark {
    /// The position of the rowtime column in [`Table::columns`].
    pub column: usize,
    /// The watermark expression, over the columns of a scan.
    pub expression: ScalarExpr,
}

impl Table {
    /// The full name, such as `default_catalog.default_database.t`.
    pub fn name(&self) -> String {
        self.path.join(".")
    }

    /// Whether the column types come from files or messages, and not from a statement or a database.
    pub(crate) fn has_inferred_types(&self) -> bool {
        let has_option = |name| self.options.contains_key(name);
        self.inferred || has_option(INFERRED_OPTION) && (has_option("format") || has_option("value.format"))
    }

    /// The name from which uids, state ids and fingerprints are derived. A rename does not change it.
    pub fn state_name(&self) -> String {
        self.former_name.clone().unwrap_or_else(|| self.name())
    }

    /// The path as EXPLAIN shows it, such as `default_catalog, default_database, t`.
    pub(crate) fn display_path(&self) -> String {
        self.path.join(", ")
    }

    /// The columns that a scan can read: the physical columns, then the metadata columns.
    pub fn scanned(&self) -> impl Iterator<Item = &Field> {
        self.physical.iter().chain(self.metadata.iter().map(|metadata| &metadata.field))
    }

    /// The table's key as positions in [`Table::scanned`]: its primary key, or that of a materialized table's
    /// query.
    pub fn scanned_key(&self) -> Option<Vec<usize>> {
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

    /// The columns that an INSERT writes, with their declared types: the physical columns, then the
    /// non-virtual metadata columns.
    pub(crate) fn written_columns(&self) -> Vec<&Field> {
        let declared = |field: &Field| {
            self.columns
                .iter()
                .map(|column| &column.field)
                .find(|declared_field| declared_field.name == field.name)
        };
        let metadata = self.written_metadata().filter_map(|metadata| declared(&metadata.field));
        self.physical.iter().chain(metadata).collect()
    }

    /// The metadata among [`Table::written_columns`].
    pub fn written_metadata(&self) -> impl Iterator<Item = &Metadata> {
        self.metadata.iter().filter(|metadata| !metadata.is_virtual)
    }

    /// Whether the table's source emits updates or deletes.
    pub fn is_changelog(&self) -> bool {
        match self.stream {
            Some(stream) => stream.changelog,
            None if self.is_materialized() => self.options.get(SCAN_MODE).is_some_and(|mode| mode == CHANGES),
            None => match &self.jar {
                Some(jar) => jar.gives_changes(),
                None => {
                    self.provider.definition.is_some_and(|connector| (connector.gives_changes)(&self.options))
                }
            },
        }
    }

    /// Whether the table's source emits only the new row of each update.
    pub fn gives_upserts(&self) -> bool {
        match &self.jar {
            Some(jar) => jar.gives_upserts(),
            None => {
                self.provider.definition.is_some_and(|connector| (connector.gives_upserts)(&self.options))
            }
        }
    }

    /// Whether a snapshot that resumes after a failure lacks the old values of the rows that have changed in
    /// the meantime. For a deleted row, such a source inserts and then deletes a placeholder row, whose
    /// non-key columns are NULL.
    pub fn resumes_without_old_rows(&self) -> bool {
        self.capabilities().resumes_without_old_rows && self.gives_upserts()
    }

    /// Whether the table's sink, if it accepts all changes, needs UPDATE_BEFORE rows.
    pub fn needs_update_before(&self) -> bool {
        match &self.jar {
            Some(jar) => jar.needs_update_before(),
            None => self.provider.definition.is_none_or(|connector| connector.needs_update_before),
        }
    }

    /// Whether this is a JAR's [lake table](HostedTable::is_lake_table).
    pub fn is_hosted_lake_table(&self) -> bool {
        self.jar.as_ref().is_some_and(|jar| jar.is_lake_table())
    }

    /// Whether a lookup join can use the table. A JAR connector is checked later, when the keys are known.
    pub(crate) fn supports_lookups(&self) -> bool {
        self.stream.is_none()
            && (self.is_materialized()
                || self.jar.is_some()
                || self.provider.definition.is_some_and(Connector::supports_lookups))
    }

    /// Whether this is a materialized table, whose rows are the state of a job.
    pub fn is_materialized(&self) -> bool {
        self.connector() == materialized::CONNECTOR
    }

    /// Where the rows are stored, if this is a plain table. Such a table is read like a materialized table.
    pub fn storage(&self) -> Option<plain::Storage> {
        if self.is_materialized() { plain::Storage::named(self.options.get(plain::STORAGE)?) } else { None }
    }

    /// The capabilities of the table's connector.
    pub fn capabilities(&self) -> &Capabilities {
        &self.provider.capabilities
    }

    /// The table's name within its namespace of the external system, if the connector declares it. Different
    /// catalog declarations can lead to the same table.
    pub fn external_name(&self) -> Option<&str> {
        let option = self.capabilities().name_option?;
        Some(self.options.get(option).unwrap_or(&self.path[2]))
    }

    /// Identifies the table's target in the external system. Two SQL tables may have the same target.
    pub fn target(&self) -> Vec<&str> {
        let capabilities = self.capabilities();
        if capabilities.target_options.is_empty() {
            return vec![self.connector()];
        }

        let mut target = Vec::new();
        for option in capabilities.target_options {
            if let Some(value) = self.options.get(*option) {
                target.extend([*option, value.as_str()]);
            }
        }
        if capabilities.name_option.is_some_and(|option| !self.options.contains_key(option)) {
            target.extend(self.path.iter().map(String::as_str));
        }
        target
    }

    /// The value of the `connector` option.
    pub fn connector(&self) -> &str {
        self.options.get("connector").map_or("", String::as_str)
    }
}
