//! Maps the relations described in the replication stream to the captured tables and columns.

use std::collections::HashMap;
use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::shorten;

use super::pgoutput::{Cell, Relation, Tuple};
use super::progress::Table;
use crate::db::cdc::CdcProjection;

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
}

/// The relations described so far, by OID; `None` if a relation is not captured.
pub(super) type Relations = HashMap<u32, Option<CapturedRelation>>;

impl WalCaptureSpec {
    /// Takes note of a table. True: it has the name of one that is read, and is another one. It was there before, or is there since.
    pub(super) fn describe(
        &self,
        relations: &mut Relations,
        relation: &Relation,
        tables: &[Table],
    ) -> OperatorResult<bool> {
        let is_it = |table: &Table| table.schema == relation.schema && table.name == relation.name;
        let is_stranger = |table: usize| !matches!(tables[table].oid, 0) && tables[table].oid != relation.id;
        let (known, is_stranger) = match tables.iter().position(is_it) {
            None => (None, false),
            Some(table) if is_stranger(table) => (None, true),
            Some(table) => (Some(self.known(relation, table, &tables[table])?), false),
        };
        relations.insert(relation.id, known);
        Ok(is_stranger)
    }

    fn known(&self, relation: &Relation, number: usize, table: &Table) -> OperatorResult<CapturedRelation> {
        let place = format!("table {}.{}", relation.schema, relation.name);
        if self.mode == Mode::All && relation.identity != b'f' {
            return Err(OperatorError::fatal(no_old_rows(&place)));
        }
        let find = |name: &String| {
            let at = relation.columns.iter().position(|(column, _)| column == name);
            at.ok_or_else(|| {
                OperatorError::fatal(format!("{place} has no column `{name}` in the replication stream"))
            })
        };
        let mut columns = vec![None; relation.columns.len()];
        for (at, column) in self.wanted.columns.iter().enumerate() {
            columns[find(&column.name)?] = Some(at);
        }
        let key = table.key.iter().map(|column| find(&column.name)).collect::<Result<Vec<_>, _>>()?;
        let identity = self.key.iter().map(find).collect::<Result<Vec<_>, _>>()?;
        let mut told_by = identity.iter().chain(&key);
        if let Some(at) = told_by.find(|at| self.mode == Mode::Upsert && !relation.columns[**at].1) {
            let name = &relation.columns[*at].0;
            return Err(OperatorError::fatal(format!(
                "{place}: column `{name}` is not part of the replica identity, so it cannot identify \
                 deleted rows. Declare the table's PRIMARY KEY from the database, or run ALTER TABLE \
                 … REPLICA IDENTITY FULL"
            )));
        }
        Ok(CapturedRelation { table: number, columns, key, identity })
    }
}

/// What to do about a table whose old rows are not in the log.
pub(super) fn no_old_rows(place: &str) -> String {
    format!(
        "{place}: the WAL has no old row values, which 'changelog-mode' = 'all' requires. Run ALTER \
         TABLE … REPLICA IDENTITY FULL (and drop any older slot), or set 'changelog-mode' = 'upsert' \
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
    Ok(())
}
