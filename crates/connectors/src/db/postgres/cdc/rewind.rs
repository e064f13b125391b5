//! Reconstructs tables as of the start LSN from their current contents, by undoing later changes. Does no
//! I/O.
//!
//! For each row changed since then, its first change in the WAL gives the old value. If the WAL has only the
//! old row's key, the new row is used instead. The snapshot and the stream then both emit that row, which has
//! no effect on an upsert by key. Such a snapshot is consistent only once the stream has passed those
//! changes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, RangeBounds};

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::attempt::AttemptResult;
use super::pgoutput::{self, Cell, Lsn, Message, Tuple};
use super::progress::{Key, Progress, Table};
use super::relations::{CapturedRelation, WalCaptureSpec, for_each_projected_cell, text_values};
use super::router::{Consumer, Router};
use super::visibility::VisibleTransactions;
use crate::db::cdc::RESNAPSHOT;

/// Maximum total size of the original rows that are buffered to undo changes.
const MAX_UNDO_BYTES: usize = 1 << 30;

/// A row's projected values, as text; `None` is NULL.
pub(super) type RowValues = Vec<Option<Box<[u8]>>>;

/// The state of a row at the start LSN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OriginalRow {
    /// The row did not exist.
    Absent,
    Row(RowValues),
    /// The row without the TOAST values that an update left unchanged. Those values can be read from the
    /// table if the row still exists.
    Incomplete(RowValues),
    /// The row has since been deleted, and only its key is known.
    Deleted(RowValues),
}

/// The differences between a table at the start LSN and its current contents.
#[derive(Default)]
pub(super) struct TableUndo {
    /// The original rows, by [`Table::sort_key`].
    pub(super) rows: BTreeMap<Vec<u8>, OriginalRow>,
    /// For a table without a key: each row's original count minus its current count.
    pub(super) counts: HashMap<RowValues, i64>,
    /// Row counts like `counts`, but per key, for a table with a DEFERRABLE key. The first change of such a
    /// key may be another row taking it over, so that change does not reveal the original row.
    keyed_counts: HashMap<(Vec<u8>, RowValues), i64>,
    /// The ranges that remain to be read. Other rows are ignored.
    unread: Vec<SortKeyRange>,
}

type SortKeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// The undo information of the changed tables, by the indices of the member and of its table.
pub(super) type Undos = BTreeMap<(usize, usize), TableUndo>;

/// Collects a [`TableUndo`] for each unread table from the replication messages after its start LSN.
pub(super) struct Rewind {
    router: Router,
    undos: Undos,
    num_bytes: usize,
    /// The transactions that are visible to the snapshot query.
    visible: VisibleTransactions,
    /// The commit LSN of the current transaction, if it is visible to the snapshot query.
    visible_commit: Option<Lsn>,
    /// The members with a change whose old row the WAL lacks.
    pub(super) approximated_members: BTreeSet<usize>,
    /// The WAL position reached so far.
    pub(super) lsn: Lsn,
}

impl Rewind {
    pub(super) fn new(
        specs: Vec<WalCaptureSpec>,
        members: Vec<Progress>,
        rewound_members: &BTreeSet<usize>,
        visible: VisibleTransactions,
    ) -> Self {
        let is_routed = |member, table: &Table| rewound_members.contains(&member) && table.needs_snapshot();
        Self {
            router: Router::new(specs, members, is_routed),
            undos: Undos::new(),
            num_bytes: 0,
            visible,
            visible_commit: None,
            approximated_members: BTreeSet::new(),
            lsn: 0,
        }
    }

    pub(super) fn finish(mut self) -> Undos {
        for undo in self.undos.values_mut() {
            for ((key, row), count) in std::mem::take(&mut undo.keyed_counts) {
                if count == 0 || !undo.is_unread(&key) {
                    continue;
                }
                let original = undo.rows.entry(key).or_insert(OriginalRow::Absent);
                if count > 0 {
                    *original = OriginalRow::Row(row);
                }
            }
        }
        self.undos
    }

    /// Processes one replication message.
    pub(super) fn process_message(&mut self, message: &[u8]) -> AttemptResult<()> {
        let malformed = |reason| OperatorError::fatal(format!("cannot decode PostgreSQL's WAL: {reason}"));
        match pgoutput::decode(message).map_err(malformed)? {
            Message::Begin { commit, transaction, .. } => {
                self.lsn = self.lsn.max(commit);
                self.visible_commit = self.visible.contains(transaction).then_some(commit);
            }
            Message::Relation(relation) => self.router.describe(relation),
            Message::Insert { relation, new } => self.undo_change(relation, None, Some(new), true)?,
            Message::Update { relation, old, new } => self.undo_change(relation, old, Some(new), false)?,
            Message::Delete { relation, old } => self.undo_change(relation, Some(old), None, false)?,
            Message::Commit { .. } | Message::Truncate { .. } | Message::Other => {}
        }
        Ok(())
    }

    fn undo_change(
        &mut self,
        relation: u32,
        old: Option<Tuple<'_>>,
        new: Option<Tuple<'_>>,
        is_insert: bool,
    ) -> AttemptResult<()> {
        let Some(commit) = self.visible_commit else { return Ok(()) };
        self.router.dispatch(relation, commit, |consumer| {
            if !is_insert && old.is_none_or(|old| consumer.is_partial(old)) {
                self.approximated_members.insert(consumer.member);
            }

            let undo = self.undos.entry((consumer.member, consumer.captured.table));
            let undo = undo.or_insert_with(|| TableUndo::new(consumer.table));
            undo.record(&consumer, old, new, is_insert, &mut self.num_bytes)?;
            if self.num_bytes > MAX_UNDO_BYTES {
                return Err(OperatorError::fatal(format!(
                    "more than {} GiB of rows have changed since the snapshot started. {RESNAPSHOT}",
                    MAX_UNDO_BYTES >> 30
                )));
            }
            Ok(())
        })
    }
}

impl TableUndo {
    fn new(table: &Table) -> Self {
        let encode = |key: Key| table.sort_key(&key);
        let unread = table.unread_ranges().into_iter().map(|range| {
            let after = range.after.map(encode).map_or(Bound::Unbounded, Bound::Excluded);
            (after, range.until.map(encode).map_or(Bound::Unbounded, Bound::Included))
        });
        Self { unread: unread.collect(), ..Self::default() }
    }

    fn is_unread(&self, key: &Vec<u8>) -> bool {
        self.unread.iter().any(|range| range.contains(key))
    }

    /// Removes and returns the rows up to and including a sort key, or all rows.
    pub(super) fn take_until(&mut self, until: Option<Vec<u8>>) -> Self {
        let mut taken = std::mem::take(self);
        if let Some(mut successor) = until {
            successor.push(0);
            self.rows = taken.rows.split_off(&successor);
        }
        taken
    }

    /// Records how to undo a change, and adds the memory that this takes to `num_bytes`.
    fn record(
        &mut self,
        consumer: &Consumer<'_>,
        old: Option<Tuple<'_>>,
        new: Option<Tuple<'_>>,
        is_insert: bool,
        num_bytes: &mut usize,
    ) -> OperatorResult<()> {
        let table = &*consumer.table;
        let captured = &*consumer.captured;
        let fields = &consumer.spec.projection.columns;
        let read = |tuple, old| row_values(captured, tuple, old, fields.len());
        let key = |tuple| table.sort_key(&text_values(tuple, &captured.key));
        // An insert has the whole row under any replica identity.
        let has_whole_rows = captured.has_full_identity || is_insert;
        if table.key.is_empty() || (table.deferrable_since.is_some() && has_whole_rows) {
            for (tuple, count) in [(old, 1), (new, -1)] {
                let Some(tuple) = tuple else { continue };
                let (row, _) = read(tuple, old)?;
                *num_bytes += row_bytes(&row);
                if table.key.is_empty() {
                    *self.counts.entry(row).or_default() += count;
                } else {
                    *self.keyed_counts.entry((key(tuple), row)).or_default() += count;
                }
            }
            return Ok(());
        }

        let mut record_original = |key: Vec<u8>, original: OriginalRow| {
            if !self.is_unread(&key) || self.rows.contains_key(&key) {
                return;
            }
            *num_bytes += key.len()
                + if let OriginalRow::Row(row) | OriginalRow::Incomplete(row) | OriginalRow::Deleted(row) =
                    &original
                {
                    row_bytes(row)
                } else {
                    64
                };
            self.rows.insert(key, original);
        };

        let old_key = old.map(key);
        if let (Some(old), Some(key)) = (old, &old_key) {
            let (row, _) = read(old, None)?;
            if !old.is_key {
                record_original(key.clone(), OriginalRow::Row(row));
            } else if row.iter().zip(fields).all(|(text, column)| text.is_some() || column.data_type.nullable)
            {
                record_original(key.clone(), OriginalRow::Deleted(row));
            }
        }

        let Some(new) = new else { return Ok(()) };
        let new_key = key(new);
        if is_insert || old_key.is_some_and(|old| old != new_key) {
            record_original(new_key, OriginalRow::Absent);
        } else if old.is_none() {
            let (row, is_whole) = read(new, None)?;
            record_original(
                new_key,
                if is_whole { OriginalRow::Row(row) } else { OriginalRow::Incomplete(row) },
            );
        }
        Ok(())
    }
}

/// The approximate memory of a buffered row.
pub(super) fn row_bytes(row: &RowValues) -> usize {
    row.iter().flatten().map(|text| text.len() + 24).sum::<usize>() + 64
}

/// A row's projected values, and whether all of them are known.
pub(super) fn row_values(
    captured: &CapturedRelation,
    tuple: Tuple<'_>,
    old: Option<Tuple<'_>>,
    width: usize,
) -> OperatorResult<(RowValues, bool)> {
    let mut row = vec![None; width];
    let mut is_whole = true;
    for_each_projected_cell(captured, tuple, old, |column, cell| {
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

    use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
    use streamkeeper_types::schema::{DataType, Field};

    use super::super::pgoutput::tests::{begin, commit, delete, insert, relation, update};
    use super::super::progress::{KeyColumn, Order};
    use super::super::relations::Mode;
    use super::*;
    use crate::db::cdc::{CdcProjection, DivergenceMode};

    fn undo_for(mode: Mode, table: &Table, changes: &[Vec<u8>]) -> TableUndo {
        let columns = ["id", "v"].map(|name| Field::new(name, DataType::string())).to_vec();
        let descriptor = TableDescriptor { columns, ..TableDescriptor::default() };
        let request = ScanRequest { projection: vec![0, 1], ..ScanRequest::default() };
        let projection = Arc::new(
            CdcProjection::new(&descriptor, &request, Some("shop"), true)
                .expect("the projected columns exist"),
        );
        let spec = WalCaptureSpec {
            mode,
            projection,
            key: Vec::new(),
            skips_snapshot: false,
            divergence: DivergenceMode::Fail,
        };

        let visible = VisibleTransactions::parse("9:11:10").expect("a snapshot");
        let progress = Progress { tables: vec![Table { oid: 3, ..table.clone() }], ..Progress::default() };
        let mut rewind = Rewind::new(vec![spec], vec![progress], &[0].into(), visible);

        let head = [relation(3, "t", b'f', &["v", "id"]), begin(100, 9)];
        // Repeat the changes in a transaction that is not visible to the snapshot.
        let again = [commit(105), begin(100, 10)];
        let messages = head.iter().chain(changes).chain(&again).chain(changes);
        for message in messages.chain([&commit(105)]) {
            rewind.process_message(message).expect("the message is accepted");
        }

        assert_eq!(rewind.lsn, 100);
        rewind.finish().remove(&(0, 0)).expect("the table has changed")
    }

    fn row_values(row: [&str; 2]) -> RowValues {
        row.map(|text| Some(text.as_bytes().into())).to_vec()
    }

    #[test]
    fn original_row_is_derived_from_its_first_change() {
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

        let undo = undo_for(Mode::All, &table, &changes);
        let found: Vec<(Vec<u8>, OriginalRow)> = undo.rows.into_iter().collect();
        let expected = [
            ("2", OriginalRow::Absent),
            ("3", OriginalRow::Row(row_values(["3", "a"]))),
            ("4", OriginalRow::Absent),
            ("5", OriginalRow::Row(row_values(["5", "n"]))),
            ("6", OriginalRow::Incomplete(vec![Some(b"6"[..].into()), None])),
        ];
        assert_eq!(found, expected.map(|(id, original)| (table.sort_key(&[id]), original)));
    }

    #[test]
    fn each_unread_range_gets_the_original_rows_of_its_keys() {
        let key = |id: &str| vec![id.to_owned()];
        let mut table = Table::new("public".into(), "t".into(), false);
        table.key = vec![KeyColumn { name: "id".into(), order: Order::Number }];
        table.split(&["1", "3", "6"].map(key), 3);
        table.advance_range(Some(&key("3")), Some(key("1")));
        table.advance_range(Some(&key("6")), None);

        let deletes = ["1", "2", "3", "4", "6", "7"].map(|id| delete(3, &[Some("a"), Some(id)]));
        let mut undo = undo_for(Mode::All, &table, &deletes);
        let mut found = Vec::new();
        for range in table.unread_ranges() {
            let taken = undo.take_until(range.until.map(|until| table.sort_key(&until)));
            found.push(Vec::from_iter(taken.rows.into_values()));
        }
        let original = |id| OriginalRow::Row(row_values([id, "a"]));
        assert_eq!(found, [vec![original("2"), original("3")], vec![original("7")]]);
    }

    #[test]
    fn changes_of_a_keyless_table_are_undone_by_counting_rows() {
        let table = Table::new("public".into(), "t".into(), false);
        let row = |v| [Some(v), Some("1")];
        let changes = [
            insert(3, &row("a")),
            insert(3, &row("a")),
            delete(3, &row("b")),
            update(3, Some(&row("a")), &row("c")),
        ];
        let undo = undo_for(Mode::All, &table, &changes);
        let count = |v| undo.counts[&row_values(["1", v])];
        assert_eq!([count("a"), count("b"), count("c")], [-1, 1, -1]);
    }
}
