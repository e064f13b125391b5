//! Reconstructs tables as of the start LSN from their current contents, by undoing later changes. Does no
//! I/O.
//!
//! For each row changed since then, its first change in the WAL gives the old value. If the WAL has only the
//! old row's key, the new row is used instead. It is then emitted twice, which has no effect on an upsert by
//! key.

use std::collections::{BTreeMap, HashMap};

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::pgoutput::{self, Cell, Lsn, Message, Tuple};
use super::progress::{Progress, Table};
use super::relations::{CapturedRelation, Relations, WalCaptureSpec, texts_of, wanted_cells};
use super::visibility::VisibleTransactions;
use crate::db::cdc::RESNAPSHOT;

/// Maximum size of the buffered changed rows.
const MAX_BYTES: usize = 1 << 30;

/// A row's projected values, as text; `None` is NULL.
pub(super) type RowValues = Vec<Option<Box<[u8]>>>;

/// The state of a row at the start LSN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OriginalRow {
    /// There was none.
    Absent,
    Row(RowValues),
    /// The same, but for large values that an update has left as they were: the table has them, if it has the row still.
    Partly(RowValues),
    /// Only its key is known, and that it has gone since.
    Gone(RowValues),
}

/// The differences between a table at the start LSN and its current contents.
#[derive(Default)]
pub(super) struct TableUndo {
    /// By what [`Table::sorted`] makes of the key.
    pub(super) rows: BTreeMap<Vec<u8>, OriginalRow>,
    /// Of a table without a key: how much more often each row was there.
    pub(super) counts: HashMap<RowValues, i64>,
    /// The same by key, for a deferrable key. There, the first change of a key may be that of its next owner.
    keyed_counts: HashMap<(Vec<u8>, RowValues), i64>,
    /// The key behind which rows are of interest.
    behind: Option<Vec<u8>>,
}

pub(super) struct Rewind<'a> {
    interest: &'a WalCaptureSpec,
    progress: &'a Progress,
    relations: Relations,
    before: Vec<TableUndo>,
    num_bytes: usize,
    /// What the tables are read with.
    shown: VisibleTransactions,
    /// Whether they have what the log's current transaction did.
    is_shown: bool,
    /// Where the log is.
    pub(super) place: Lsn,
}

impl<'a> Rewind<'a> {
    pub(super) fn new(
        interest: &'a WalCaptureSpec,
        progress: &'a Progress,
        shown: VisibleTransactions,
    ) -> Self {
        let behind = |table: &Table| table.last.as_ref().map(|last| table.sorted(last));
        let before = progress
            .tables
            .iter()
            .map(|table| TableUndo { behind: behind(table), ..TableUndo::default() })
            .collect();
        Self {
            interest,
            progress,
            relations: Relations::new(),
            before,
            num_bytes: 0,
            shown,
            is_shown: false,
            place: 0,
        }
    }

    /// What was different in each table.
    pub(super) fn finish(mut self) -> Vec<TableUndo> {
        for undo in &mut self.before {
            for ((key, row), count) in std::mem::take(&mut undo.keyed_counts) {
                if count == 0 || undo.behind.as_ref().is_some_and(|behind| key <= *behind) {
                    continue;
                }
                let original = undo.rows.entry(key).or_insert(OriginalRow::Absent);
                if count > 0 {
                    *original = OriginalRow::Row(row);
                }
            }
        }
        self.before
    }

    /// Takes a message of the log.
    pub(super) fn take(&mut self, message: &[u8]) -> OperatorResult<()> {
        let malformed = |reason| OperatorError::fatal(format!("cannot decode PostgreSQL's WAL: {reason}"));
        match pgoutput::decode(message).map_err(malformed)? {
            Message::Begin { commit, transaction, .. } => {
                self.place = self.place.max(commit);
                self.is_shown = self.shown.has(transaction);
            }
            Message::Relation(relation) => {
                self.interest.describe(&mut self.relations, &relation, self.progress)?;
            }
            _ if !self.is_shown => {}
            Message::Insert { relation, new } => self.change(relation, None, Some(new), true)?,
            Message::Update { relation, old, new } => self.change(relation, old, Some(new), false)?,
            Message::Delete { relation, old } => self.change(relation, Some(old), None, false)?,
            Message::Commit { .. } | Message::Truncate { .. } | Message::Other => {}
        }
        if self.num_bytes > MAX_BYTES {
            return Err(OperatorError::fatal(format!(
                "more than {} GiB of rows have changed since the snapshot started. {RESNAPSHOT}",
                MAX_BYTES >> 30
            )));
        }
        Ok(())
    }

    fn change(
        &mut self,
        relation: u32,
        old: Option<Tuple<'_>>,
        new: Option<Tuple<'_>>,
        is_insert: bool,
    ) -> OperatorResult<()> {
        let Some(Some(known)) = self.relations.get(&relation) else { return Ok(()) };
        let (table, before) = (&self.progress.tables[known.table], &mut self.before[known.table]);
        if table.is_read {
            return Ok(());
        }
        let wanted = &self.interest.wanted.columns;
        let read = |tuple, old| texts(known, tuple, old, wanted.len());
        let key = |tuple| table.sorted(&texts_of(tuple, &known.key));
        // An insert has the whole row under any replica identity.
        let has_whole_rows = known.has_full_identity || is_insert;
        if table.key.is_empty() || (table.deferrable_since.is_some() && has_whole_rows) {
            for (tuple, count) in [(old, 1), (new, -1)] {
                let Some(tuple) = tuple else { continue };
                let (row, _) = read(tuple, old)?;
                self.num_bytes += row_bytes(&row);
                if table.key.is_empty() {
                    *before.counts.entry(row).or_default() += count;
                } else {
                    *before.keyed_counts.entry((key(tuple), row)).or_default() += count;
                }
            }
            return Ok(());
        }
        let mut note = |key: Vec<u8>, was: OriginalRow| {
            if before.behind.as_ref().is_some_and(|behind| key <= *behind) || before.rows.contains_key(&key) {
                return;
            }
            self.num_bytes += key.len()
                + if let OriginalRow::Row(row) | OriginalRow::Partly(row) | OriginalRow::Gone(row) = &was {
                    row_bytes(row)
                } else {
                    64
                };
            before.rows.insert(key, was);
        };
        let old_key = old.map(key);
        if let (Some(old), Some(key)) = (old, &old_key) {
            let (row, _) = read(old, None)?;
            if !old.is_key {
                note(key.clone(), OriginalRow::Row(row));
            } else if row.iter().zip(wanted).all(|(text, column)| text.is_some() || column.data_type.nullable)
            {
                note(key.clone(), OriginalRow::Gone(row));
            }
        }
        let Some(new) = new else { return Ok(()) };
        let new_key = key(new);
        if is_insert || old_key.is_some_and(|old| old != new_key) {
            note(new_key, OriginalRow::Absent);
        } else if old.is_none() {
            let (row, is_whole) = read(new, None)?;
            note(new_key, if is_whole { OriginalRow::Row(row) } else { OriginalRow::Partly(row) });
        }
        Ok(())
    }
}

/// The approximate memory of a buffered row.
pub(super) fn row_bytes(row: &RowValues) -> usize {
    row.iter().flatten().map(|text| text.len() + 24).sum::<usize>() + 64
}

/// The values that are wanted of a row, and whether all of them are known.
pub(super) fn texts(
    known: &CapturedRelation,
    tuple: Tuple<'_>,
    old: Option<Tuple<'_>>,
    width: usize,
) -> OperatorResult<(RowValues, bool)> {
    let (mut row, mut is_whole) = (vec![None; width], true);
    wanted_cells(known, tuple, old, |column, cell| {
        match cell {
            Cell::Text(text) => row[column] = Some(text.into()),
            Cell::Unchanged => is_whole = false,
            Cell::Null => {}
        }
        Ok(())
    })?;
    Ok((row, is_whole))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_types::schema::{DataType, Field};

    use super::super::pgoutput::tests::{begin, commit, delete, insert, relation, update};
    use super::super::progress::{KeyColumn, Order};
    use super::super::relations::Mode;
    use super::*;
    use crate::api::table::{ScanRequest, TableDescriptor};
    use crate::db::cdc::{CdcProjection, DivergenceMode};

    fn before(mode: Mode, table: &Table, changes: &[Vec<u8>]) -> TableUndo {
        let columns = ["id", "v"].map(|name| Field::new(name, DataType::string())).to_vec();
        let of = TableDescriptor { columns, ..TableDescriptor::default() };
        let request = ScanRequest { projection: vec![0, 1], ..ScanRequest::default() };
        let wanted = Arc::new(CdcProjection::new(&of, &request, Some("shop"), true).expect("both are there"));
        let interest = WalCaptureSpec {
            mode,
            wanted,
            key: Vec::new(),
            lacks_rows: false,
            divergence: DivergenceMode::Fail,
        };
        let shown = VisibleTransactions::parse("9:11:10").expect("a snapshot");
        let progress = Progress { tables: vec![Table { oid: 3, ..table.clone() }], ..Progress::default() };
        let mut rewind = Rewind::new(&interest, &progress, shown);
        let head = [relation(3, "t", b'f', &["v", "id"]), begin(100, 9)];
        // The same again, by one that was not over when the tables were read.
        let again = [commit(105), begin(100, 10)];
        let messages = head.iter().chain(changes).chain(&again).chain(changes);
        for message in messages.chain([&commit(105)]) {
            rewind.take(message).expect("it is fine");
        }
        assert_eq!(rewind.place, 100);
        rewind.finish().remove(0)
    }

    fn texts(row: [&str; 2]) -> RowValues {
        row.map(|text| Some(text.as_bytes().into())).to_vec()
    }

    #[test]
    fn the_first_change_of_a_row_says_what_it_was() {
        let mut table = Table::new("public".into(), "t".into(), false);
        table.key = vec![KeyColumn { name: "id".into(), order: Order::Number }];
        table.last = Some(vec!["1".into()]);
        let row = |v, id| [Some(v), Some(id)];
        let changes = [
            insert(3, &row("a", "2")),
            delete(3, &row("a", "2")),
            update(3, Some(&row("a", "3")), &row("b", "3")),
            update(3, Some(&row("b", "3")), &row("c", "4")),
            delete(3, &row("a", "1")),
            update(3, None, &row("n", "5")),
            update(3, None, &row("\u{1}", "6")),
        ];
        let before = before(Mode::All, &table, &changes);
        let found: Vec<(Vec<u8>, OriginalRow)> = before.rows.into_iter().collect();
        let expected = [
            ("2", OriginalRow::Absent),
            ("3", OriginalRow::Row(texts(["3", "a"]))),
            ("4", OriginalRow::Absent),
            ("5", OriginalRow::Row(texts(["5", "n"]))),
            ("6", OriginalRow::Partly(vec![Some(b"6"[..].into()), None])),
        ];
        assert_eq!(found, expected.map(|(id, was)| (table.sorted(&[id]), was)));
    }

    #[test]
    fn rows_without_a_key_are_counted() {
        let table = Table::new("public".into(), "t".into(), false);
        let row = |v| [Some(v), Some("1")];
        let changes = [
            insert(3, &row("a")),
            insert(3, &row("a")),
            delete(3, &row("b")),
            update(3, Some(&row("a")), &row("c")),
        ];
        let before = before(Mode::All, &table, &changes);
        let count = |v| before.counts[&texts(["1", v])];
        assert_eq!([count("a"), count("b"), count("c")], [-1, 1, -1]);
    }
}
