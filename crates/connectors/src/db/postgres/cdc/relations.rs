//! Maps the relations described in the replication stream to the captured tables and columns.

use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::shorten;

use super::pgoutput::{Cell, Relation, Tuple};
use super::progress::{Progress, Table};
use crate::db::cdc::{CdcProjection, DivergenceMode, RESNAPSHOT};

/// The changelog mode: which kinds of changes are emitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// A full changelog, including old rows.
    All,
    /// Upserts and deletes by key.
    Upsert,
}

/// The changelog mode, columns and key to capture from the WAL.
#[derive(Clone)]
pub(super) struct WalCaptureSpec {
    pub(super) mode: Mode,
    pub(super) projection: Arc<CdcProjection>,
    /// The columns of the declared primary key, if there is one.
    pub(super) key: Vec<String>,
    /// Whether the snapshot is skipped, so that downstream state cannot supply the values that an update
    /// omits.
    pub(super) skips_snapshot: bool,
    pub(super) divergence: DivergenceMode,
}

/// A captured table, with the positions of its columns in replication messages.
pub(super) struct CapturedRelation {
    /// The table's index in [`Progress::tables`].
    pub(super) table: usize,
    /// For each column of the relation, its index in the projection.
    pub(super) columns: Vec<Option<usize>>,
    /// The positions of the columns of [`Table::key`].
    pub(super) key: Vec<usize>,
    /// The positions of the columns of the primary key that the script declares.
    pub(super) identity: Vec<usize>,
    /// Whether each column is in `key` or `identity`, up to the last one that is.
    is_key_column: Vec<bool>,
    pub(super) has_full_identity: bool,
    /// The projected columns that were added after these messages were logged. They read as NULL.
    absent: Vec<usize>,
    /// The positions and names of the non-projected columns that have been NULL in all rows so far.
    pub(super) null_columns: Vec<(usize, String)>,
}

impl CapturedRelation {
    /// Whether an update changes the table's primary key or the declared one.
    pub(super) fn is_key_changed(&self, old: Tuple<'_>, new: Tuple<'_>) -> bool {
        let mut cells = old.cells().zip(new.cells()).zip(&self.is_key_column);
        cells.any(|((old, new), is_key)| *is_key && new != Cell::Unchanged && old != new)
    }
}

impl WalCaptureSpec {
    /// Maps a relation's columns. The catalog in `progress` must be at least as recent as the relation
    /// message.
    pub(super) fn map_relation(
        &self,
        relation: &Relation,
        table_index: usize,
        progress: &Progress,
    ) -> OperatorResult<CapturedRelation> {
        let table = &progress.tables[table_index];
        let table_label = format!("table {table}");
        let position = |name: &String| relation.columns.iter().position(|(column, _)| column == name);
        let missing = |name: &String| {
            OperatorError::fatal(format!(
                "{table_label} has no column `{name}` in the replication stream. {RESNAPSHOT}"
            ))
        };
        let find = |name: &String| position(name).ok_or_else(|| missing(name));

        // A column that is in no known definition may be a projected column that was renamed.
        let has_unknown_column = progress.catalog.table(table.oid).is_some_and(|current| {
            let mut names = relation.columns.iter().map(|(name, _)| name);
            names.any(|name| current.column(name).is_none() && !table.columns.written.contains(name))
        });
        let mut columns = vec![None; relation.columns.len()];
        let mut absent = Vec::new();
        for (at, column) in self.projection.columns.iter().enumerate() {
            if let Some(position) = position(&column.name) {
                columns[position] = Some(at);
                continue;
            }
            if has_unknown_column || !column.data_type.nullable {
                return Err(missing(&column.name));
            }
            if table.columns.filled.contains(&column.name) {
                self.divergence.report_missed_values(table, &column.name)?;
            }
            absent.push(at);
        }

        let names = relation.columns.iter().map(|(name, _)| name.clone()).enumerate();
        let null_columns = names
            .filter(|(at, name)| columns[*at].is_none() && !table.columns.written.contains(name))
            .collect();

        let mut key = table.key.iter().map(|column| find(&column.name)).collect::<Result<Vec<_>, _>>();
        // After the snapshot, ignore a primary key that was replaced. Only the snapshot depends on it.
        if table.is_read && !key.as_ref().is_ok_and(|key| key.iter().all(|at| relation.columns[*at].1)) {
            key = Ok(Vec::new());
        }

        let key = key?;
        let identity = self.key.iter().map(find).collect::<Result<Vec<_>, _>>()?;
        let mut key_positions = identity.iter().chain(&key);
        if let Some(at) = key_positions.find(|at| self.mode == Mode::Upsert && !relation.columns[**at].1) {
            let name = &relation.columns[*at].0;
            let message = key_outside_identity_message(&table_label, name);
            return Err(OperatorError::fatal(format!("{message}. {RESNAPSHOT}")));
        }

        let key_width = identity.iter().chain(&key).max().map_or(0, |last| last + 1);
        Ok(CapturedRelation {
            is_key_column: (0..key_width).map(|at| identity.contains(&at) || key.contains(&at)).collect(),
            table: table_index,
            columns,
            key,
            identity,
            has_full_identity: relation.has_full_identity(),
            absent,
            null_columns,
        })
    }
}

/// The error message for a table whose old rows are not in the WAL.
pub(super) fn no_old_rows_message(table_label: &str) -> String {
    format!(
        "{table_label}: the WAL has no old row values, which 'changelog-mode' = 'all' requires. Run ALTER \
         TABLE … REPLICA IDENTITY FULL, or set 'changelog-mode' = 'upsert' \
         and declare the PRIMARY KEY"
    )
}

pub(super) fn key_outside_identity_message(table_label: &str, column: &str) -> String {
    format!(
        "{table_label}: column `{column}` is not part of the replica identity, so it cannot identify deleted \
         rows. Declare the columns of the replica identity as the PRIMARY KEY, or run ALTER TABLE … REPLICA \
         IDENTITY FULL"
    )
}

/// The text values of these columns. A NULL or omitted value is empty.
pub(super) fn text_values<'a>(tuple: Tuple<'a>, columns: &[usize]) -> Vec<&'a [u8]> {
    let mut texts: Vec<&[u8]> = vec![&[]; columns.len()];
    for (at, cell) in tuple.cells().enumerate() {
        if let (Cell::Text(text), Some(index)) = (cell, columns.iter().position(|column| *column == at)) {
            texts[index] = text;
        }
    }
    texts
}

/// Describes a row by its table and key, for a message.
pub(super) fn describe_row(table: &Table, key: &[impl AsRef<[u8]>]) -> String {
    let columns = table.key.iter().zip(key);
    let columns: Vec<String> =
        columns.map(|(column, text)| format!("{} = {}", column.name, shorten(text.as_ref()))).collect();
    let row = if columns.is_empty() { String::new() } else { format!(", row with {}", columns.join(", ")) };
    format!("table {}.{}{row}", table.schema, table.name)
}

/// Calls `take` with each projected value of a row. Values omitted as unchanged come from the old row, if it
/// has them.
pub(super) fn for_each_projected_cell<'a>(
    captured: &CapturedRelation,
    tuple: Tuple<'a>,
    old: Option<Tuple<'a>>,
    mut take: impl FnMut(usize, Cell<'a>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    // Few rows have an omitted value, so the old row is only read up to the next one.
    let mut old_cells = old.map(|old| old.cells().enumerate());
    for (position, (mut cell, column)) in tuple.cells().zip(&captured.columns).enumerate() {
        let Some(column) = column else { continue };
        if matches!(cell, Cell::Unchanged)
            && let Some(old_cells) = &mut old_cells
            && let Some((_, Cell::Text(text))) = old_cells.find(|(at, _)| *at == position)
        {
            cell = Cell::Text(text);
        }
        take(*column, cell)?;
    }
    captured.absent.iter().try_for_each(|column| take(*column, Cell::Null))
}
