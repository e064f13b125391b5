//! Maps the relations described in the replication stream to the captured tables and columns.

use std::collections::HashMap;
use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::shorten;

use super::pgoutput::{Cell, Relation, Tuple};
use super::progress::{Progress, Table};
use crate::db::cdc::{CdcProjection, DivergenceMode, RESNAPSHOT};

/// The changelog mode: which kinds of changes are emitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// With the old rows.
    All,
    /// The newest row of each key, and which keys are gone.
    Upsert,
}

/// The changelog mode, columns and key to capture from the WAL.
#[derive(Clone)]
pub(super) struct WalCaptureSpec {
    pub(super) mode: Mode,
    pub(super) wanted: Arc<CdcProjection>,
    /// The columns that tell a row to whoever reads it, if there are such.
    pub(super) key: Vec<String>,
    /// The tables are not read before their log, so that nobody has the rows that an update leaves in part as they were.
    pub(super) lacks_rows: bool,
    pub(super) divergence: DivergenceMode,
}

/// A captured table, with the positions of its columns in replication messages.
pub(super) struct CapturedRelation {
    /// Among those of the progress.
    pub(super) table: usize,
    /// For each of its columns, which of those wanted it is.
    pub(super) columns: Vec<Option<usize>>,
    /// Where the columns of the table's own key are.
    pub(super) key: Vec<usize>,
    /// Where those are that tell a row to whoever reads it.
    pub(super) identity: Vec<usize>,
    pub(super) has_full_identity: bool,
    /// The wanted columns that were added after these messages were logged. They read as NULL.
    absent: Vec<usize>,
    /// The positions and names of the unread columns that have been NULL in all rows so far.
    pub(super) unwritten: Vec<(usize, String)>,
}

/// The relations described so far, by OID; `None` if a relation is not captured.
pub(super) type Relations = HashMap<u32, Option<CapturedRelation>>;

impl WalCaptureSpec {
    /// Records the layout of a relation's next messages. The progress must have a catalog that is no older.
    pub(super) fn describe(
        &self,
        relations: &mut Relations,
        relation: &Relation,
        progress: &Progress,
    ) -> OperatorResult<()> {
        // A table that was dropped before its snapshot has no rows to which changes could apply.
        let is_it = |table: &Table| table.oid == relation.id && (table.is_read || !table.is_gone);
        let number = progress.tables.iter().position(is_it);
        relations
            .insert(relation.id, number.map(|number| self.known(relation, number, progress)).transpose()?);
        Ok(())
    }

    fn known(
        &self,
        relation: &Relation,
        number: usize,
        progress: &Progress,
    ) -> OperatorResult<CapturedRelation> {
        let table = &progress.tables[number];
        let place = format!("table {table}");
        let position = |name: &String| relation.columns.iter().position(|(column, _)| column == name);
        let missing = |name: &String| {
            OperatorError::fatal(format!(
                "{place} has no column `{name}` in the replication stream. {RESNAPSHOT}"
            ))
        };
        let find = |name: &String| position(name).ok_or_else(|| missing(name));

        // A column that is in no known definition may be a wanted one under another name.
        let has_unknown_column = progress.catalog.table(table.oid).is_some_and(|current| {
            let mut names = relation.columns.iter().map(|(name, _)| name);
            names.any(|name| current.column(name).is_none() && !table.columns.written.contains(name))
        });
        let mut columns = vec![None; relation.columns.len()];
        let mut absent = Vec::new();
        for (at, column) in self.wanted.columns.iter().enumerate() {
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
        let unwritten = names
            .filter(|(at, name)| columns[*at].is_none() && !table.columns.written.contains(name))
            .collect();

        let mut key = table.key.iter().map(|column| find(&column.name)).collect::<Result<Vec<_>, _>>();
        // Only the snapshot depends on the primary key, which may be replaced afterwards.
        if table.is_read && !key.as_ref().is_ok_and(|key| key.iter().all(|at| relation.columns[*at].1)) {
            key = Ok(Vec::new());
        }
        let key = key?;
        let identity = self.key.iter().map(find).collect::<Result<Vec<_>, _>>()?;
        let mut told_by = identity.iter().chain(&key);
        if let Some(at) = told_by.find(|at| self.mode == Mode::Upsert && !relation.columns[**at].1) {
            let name = &relation.columns[*at].0;
            return Err(OperatorError::fatal(format!(
                "{place}: column `{name}` is not part of the replica identity, so it cannot identify \
                 deleted rows. Declare the table's PRIMARY KEY from the database, or run ALTER TABLE \
                 … REPLICA IDENTITY FULL. {RESNAPSHOT}"
            )));
        }
        Ok(CapturedRelation {
            table: number,
            columns,
            key,
            identity,
            has_full_identity: relation.identity == b'f',
            absent,
            unwritten,
        })
    }
}

/// What to do about a table whose old rows are not in the log.
pub(super) fn no_old_rows(place: &str) -> String {
    format!(
        "{place}: the WAL has no old row values, which 'changelog-mode' = 'all' requires. Run ALTER \
         TABLE … REPLICA IDENTITY FULL, or set 'changelog-mode' = 'upsert' \
         and declare the PRIMARY KEY"
    )
}

/// The texts of some columns; of what is missing, an empty one.
pub(super) fn texts_of<'a>(tuple: Tuple<'a>, columns: &[usize]) -> Vec<&'a [u8]> {
    let mut texts: Vec<&[u8]> = vec![&[]; columns.len()];
    for (at, cell) in tuple.cells().enumerate() {
        if let (Cell::Text(text), Some(place)) = (cell, columns.iter().position(|column| *column == at)) {
            texts[place] = text;
        }
    }
    texts
}

/// Which row of a table it is, for a message.
pub(super) fn row_text(table: &Table, key: &[impl AsRef<[u8]>]) -> String {
    let columns = table.key.iter().zip(key);
    let columns: Vec<String> =
        columns.map(|(column, text)| format!("{} = {}", column.name, shorten(text.as_ref()))).collect();
    let row = if columns.is_empty() { String::new() } else { format!(", row with {}", columns.join(", ")) };
    format!("table {}.{}{row}", table.schema, table.name)
}

/// Calls `take` with each value that is wanted of a row. What an update has left as it was is in the old row, if that is whole.
pub(super) fn wanted_cells<'a>(
    known: &CapturedRelation,
    tuple: Tuple<'a>,
    old: Option<Tuple<'a>>,
    mut take: impl FnMut(usize, Cell<'a>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let mut old = old.map(Tuple::cells);
    for (cell, column) in tuple.cells().zip(&known.columns) {
        let before = old.as_mut().and_then(Iterator::next);
        let Some(column) = column else { continue };
        let cell = match (cell, before) {
            (Cell::Unchanged, Some(text @ Cell::Text(_))) => text,
            (cell, _) => cell,
        };
        take(*column, cell)?;
    }
    known.absent.iter().try_for_each(|column| take(*column, Cell::Null))
}
