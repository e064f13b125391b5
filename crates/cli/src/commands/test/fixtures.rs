//! The tables of one test, and the changes that its steps make to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::Array;
use parking_lot::Mutex;
use streamkeeper_connector_api::jar::HostedTable;
use streamkeeper_connector_api::table::{ChangelogSupport, TableDescriptor};
use streamkeeper_connectors::table::{sink_accepts, sink_keys};
use streamkeeper_formats::options::TableUsage;
use streamkeeper_sql::session::Fixtures;
use streamkeeper_sql_planner::catalog::ObjectPath;
use streamkeeper_sql_planner::plan::Table;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use super::connector::{Event, FixtureConnector, Input, Output};
use super::file::Change;
use super::grid::Cell;
use super::rows::{Changes, Row, Rows};
use super::values;

/// How a job uses a table.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) is_read: bool,
    pub(super) is_written: bool,
    /// Whether it is scanned by a source that emits only inserts.
    pub(super) is_append_only: bool,
    /// Whether it is scanned by a source that ends.
    pub(super) is_bounded: bool,
}

impl Usage {
    pub(super) fn merge(&mut self, other: Self) {
        self.is_read |= other.is_read;
        self.is_written |= other.is_written;
        self.is_append_only |= other.is_append_only;
        self.is_bounded |= other.is_bounded;
    }
}

/// A replaced table.
pub(super) struct Fixture {
    /// The columns that a source reads: the physical columns, and then the metadata columns.
    columns: Vec<Field>,
    key: Vec<usize>,
    pub(super) has_watermark: bool,
    /// The rows that the input's events add up to.
    rows: Mutex<Rows>,
    pub(super) input: Arc<Input>,
    pub(super) output: Arc<Output>,
}

/// The replaced tables of a test's session.
#[derive(Default)]
pub(super) struct FixtureSet {
    tables: Mutex<BTreeMap<ObjectPath, Arc<Fixture>>>,
    /// The tables that were used since [`FixtureSet::take_usages`].
    usages: Mutex<BTreeMap<ObjectPath, Usage>>,
}

impl std::fmt::Debug for FixtureSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FixtureSet")
    }
}

impl FixtureSet {
    pub(super) fn get(&self, path: &ObjectPath) -> Option<Arc<Fixture>> {
        self.tables.lock().get(path).cloned()
    }

    /// Returns how the statements since the last call have used tables.
    pub(super) fn take_usages(&self) -> BTreeMap<ObjectPath, Usage> {
        std::mem::take(&mut self.usages.lock())
    }
}

fn path_of(table: &Table) -> ObjectPath {
    let [catalog, database, object] = table.path.clone();
    ObjectPath { catalog, database, object }
}

/// The changes that a table's sink accepts, and the columns by which it applies them.
fn sink_mode(table: &Table, descriptor: &TableDescriptor) -> (Result<ChangelogSupport, String>, Vec<usize>) {
    let key = descriptor.primary_key.clone();
    if table.is_materialized() {
        return (Ok(if key.is_empty() { ChangelogSupport::All } else { ChangelogSupport::Upsert }), key);
    }

    let accepted = sink_accepts(descriptor).map_err(|error| error.to_string());
    let is_keyed = match accepted {
        Ok(ChangelogSupport::Upsert) => true,
        Ok(ChangelogSupport::All) => sink_keys(descriptor).is_some(),
        _ => false,
    };
    (accepted, if is_keyed { key } else { Vec::new() })
}

impl Fixtures for FixtureSet {
    fn is_bounded(&self, table: &Table, is_batch: bool) -> bool {
        // The connector is not asked, because it may need its files or its server.
        let reads_files_once =
            table.capabilities().reads_files && !table.options.contains_key("source.monitor-interval");
        let is_snapshot = table.is_materialized() && !table.is_changelog();
        is_batch || reads_files_once || is_snapshot || table.connector() == "jdbc"
    }

    fn record_usage(&self, table: &Table, usage: TableUsage, is_batch: bool) {
        let is_scan = usage == TableUsage::Scan;
        self.usages.lock().entry(path_of(table)).or_default().merge(Usage {
            is_read: usage != TableUsage::Sink,
            is_written: usage == TableUsage::Sink,
            is_append_only: is_scan && !table.is_changelog(),
            is_bounded: is_scan && self.is_bounded(table, is_batch),
        });
    }

    fn connector(&self, table: &Table, descriptor: &TableDescriptor, is_batch: bool) -> Arc<dyn HostedTable> {
        let (accepted_changes, sink_key) = sink_mode(table, descriptor);
        let mut tables = self.tables.lock();
        let fixture = tables.entry(path_of(table)).or_insert_with(|| {
            let metadata = table.written_metadata().map(|metadata| &metadata.field);
            let written = table.physical.iter().chain(metadata).cloned().collect();
            Arc::new(Fixture {
                columns: table.scanned().cloned().collect(),
                key: descriptor.primary_key.clone(),
                has_watermark: table.watermark.is_some(),
                rows: Mutex::new(Rows::new(descriptor.primary_key.clone())),
                input: Arc::default(),
                output: Arc::new(Output {
                    columns: Mutex::new(written),
                    rows: Mutex::new(Rows::new(sink_key.clone())),
                }),
            })
        });

        Arc::new(FixtureConnector {
            columns: fixture.columns.clone(),
            input: fixture.input.clone(),
            output: fixture.output.clone(),
            is_changelog: table.is_changelog(),
            is_upsert: table.gives_upserts(),
            is_bounded: self.is_bounded(table, is_batch),
            accepted_changes,
            sink_key,
        })
    }
}

/// The positions of a header's columns.
pub(super) fn column_positions(header: &[String], columns: &[Field]) -> Result<Vec<usize>, String> {
    let position = |name: &String| {
        columns.iter().position(|column| column.name == *name).ok_or_else(|| {
            let names = Vec::from_iter(columns.iter().map(|column| column.name.as_str()));
            format!("unknown column `{name}`; the columns are {}", names.join(", "))
        })
    };
    header.iter().map(position).collect()
}

impl Fixture {
    /// The positions of the columns in the header of a change.
    pub(super) fn header_positions(&self, change: Change, header: &[String]) -> Result<Vec<usize>, String> {
        let positions = column_positions(header, &self.columns)?;
        if change == Change::Update && self.key.is_empty() {
            return Err(
                "`update` needs a table with a primary key: delete the row, and insert the new one".into()
            );
        }
        match self.key.iter().find(|column| !header.is_empty() && !positions.contains(column)) {
            Some(column) => Err(format!("the header lacks the key column `{}`", self.columns[*column].name)),
            None => Ok(positions),
        }
    }

    /// Changes one row, and sends the change to the table's readers. `positions` are the columns of `cells`.
    pub(super) fn change(
        &self,
        change: Change,
        usage: Usage,
        positions: &[usize],
        cells: &[Cell],
    ) -> Result<(), String> {
        let given = self.parse_row(positions, cells, None)?;
        let mut rows = self.rows.lock();
        let no_such_row = || "the table has no such row".to_owned();

        let changes: Changes = match change {
            Change::Insert if !usage.is_append_only && !self.key.is_empty() && rows.get(&given).is_some() => {
                return Err("the table already has a row with this key: use `update`".to_owned());
            }
            Change::Insert => vec![(INSERT, given)],
            Change::Update => {
                let old = rows.get(&given).ok_or_else(no_such_row)?;
                vec![
                    (UPDATE_BEFORE, old.clone()),
                    (UPDATE_AFTER, self.parse_row(positions, cells, Some(&old))?),
                ]
            }
            Change::Delete => vec![(DELETE, rows.remove(&given).ok_or_else(no_such_row)?)],
        };
        if let Some((INSERT | UPDATE_AFTER, new)) = changes.last() {
            self.check_not_null(new)?;
            rows.add(new.clone());
        }
        self.input.push(Event::Changes(changes));
        Ok(())
    }

    /// Builds a row. The columns without a cell are those of `old`, or else NULL.
    fn parse_row(&self, positions: &[usize], cells: &[Cell], old: Option<&Row>) -> Result<Arc<Row>, String> {
        let value =
            |(index, column): (usize, &Field)| match (positions.iter().position(|at| *at == index), old) {
                (Some(cell), _) => values::parse(&cells[cell], column),
                (None, Some(old)) => Ok(old.values[index].clone()),
                (None, None) => values::parse(&None, column),
            };
        Row::new(self.columns.iter().enumerate().map(value).collect::<Result<_, _>>()?, &self.columns)
    }

    fn check_not_null(&self, row: &Row) -> Result<(), String> {
        let mut values = self.columns.iter().zip(&row.values);
        match values.find(|(column, value)| !column.data_type.nullable && value.is_null(0)) {
            Some((column, _)) => Err(format!("the column `{}` is NOT NULL, and needs a value", column.name)),
            None => Ok(()),
        }
    }

    /// Sends the net changes of a materialized table's job to the table's readers, as a checkpoint does.
    pub(super) fn publish_output(&self) {
        let current = self.output.rows.lock().clone();
        let mut published = self.rows.lock();
        let changes = current.changes_since(&published);
        if !changes.is_empty() {
            *published = current;
            self.input.push(Event::Changes(changes));
        }
    }
}
