//! Reconstructs tables as of the start LSN from their current contents, by undoing later changes. Does no
//! I/O.
//!
//! For each row changed since then, its first change in the WAL gives the old value. If the WAL has only the
//! old row's key, the new row is used instead. The snapshot and the stream then both emit that row, which has
//! no effect on an upsert by key. Such a snapshot is consistent only once the stream has passed those
//! changes.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::attempt::AttemptResult;
use super::pgoutput::{self, Cell, Lsn, Message, Tuple};
use super::progress::{Key, Progress, Table};
use super::relations::{CapturedRelation, WalCaptureSpec, for_each_projected_cell};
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

/// What a scan emits in place of each changed row, by [`Table::encode_key`].
pub(super) type OriginalRows = foldhash::HashMap<Vec<u8>, OriginalRow>;

/// Each row's original count minus its current count.
pub(super) type RowCounts = HashMap<RowValues, i64>;

/// A row that was deleted or got another key, so that a scan may not find it.
pub(super) struct RemovedRow {
    pub(super) key: Key,
    pub(super) original: OriginalRow,
    /// The first transaction that has removed the key.
    pub(super) transaction: u32,
}

/// The differences between a table at the start LSN and its current contents.
#[derive(Default)]
pub(super) struct TableUndo {
    /// A key in `removed` counts as absent here, even if it was inserted again.
    pub(super) rows: OriginalRows,
    pub(super) removed: Vec<RemovedRow>,
    /// The differences of a table without a key.
    pub(super) counts: RowCounts,
}

/// The indices of a member and of its table.
type TableId = (usize, usize);

/// The undo information of the changed tables.
pub(super) type Undos = BTreeMap<TableId, TableUndo>;

/// Collects a [`TableUndo`] for each unread table from the replication messages after its start LSN.
pub(super) struct Rewind {
    router: Router,
    undos: Undos,
    /// The current transaction's changes of each DEFERRABLE key. The first change of such a key may be another
    /// row reusing it, so only the whole transaction reveals the original row.
    deferred: BTreeMap<(TableId, Key), RowCounts>,
    num_bytes: usize,
    /// The transactions that are visible to the snapshot query.
    visible: VisibleTransactions,
    /// The commit LSN and the id of the current transaction, if it is visible to the snapshot query.
    transaction: Option<(Lsn, u32)>,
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
            deferred: BTreeMap::new(),
            num_bytes: 0,
            visible,
            transaction: None,
            approximated_members: BTreeSet::new(),
            lsn: 0,
        }
    }

    pub(super) fn finish(self) -> Undos {
        self.undos
    }

    /// Processes one replication message.
    pub(super) fn process_message(&mut self, message: &[u8]) -> AttemptResult<()> {
        let malformed = |reason| OperatorError::fatal(format!("cannot decode PostgreSQL's WAL: {reason}"));
        match pgoutput::decode(message).map_err(malformed)? {
            Message::Begin { commit, transaction, .. } => {
                self.lsn = self.lsn.max(commit);
                self.transaction = self.visible.contains(transaction).then_some((commit, transaction));
            }
            Message::Relation(relation) => self.router.describe(relation),
            Message::Insert { relation, new } => self.undo_change(relation, None, Some(new), true)?,
            Message::Update { relation, old, new } => self.undo_change(relation, old, Some(new), false)?,
            Message::Delete { relation, old } => self.undo_change(relation, Some(old), None, false)?,
            Message::Truncate { relations } => {
                relations.into_iter().try_for_each(|relation| self.undo_truncate(relation))?;
            }
            Message::Commit { .. } => self.undo_deferred(),
            Message::Other => {}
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
        let Some((commit, transaction)) = self.transaction else { return Ok(()) };
        self.router.dispatch(relation, commit, |consumer| {
            if !is_insert && old.is_none_or(|old| consumer.is_partial(old)) {
                self.approximated_members.insert(consumer.member);
            }

            let Consumer { table, captured, spec, .. } = &consumer;
            let table_id = (consumer.member, captured.table);
            let undo = self.undos.entry(table_id).or_default();
            // An insert has the whole row under any replica identity.
            let has_whole_rows = captured.has_full_identity || is_insert;
            if table.key.is_empty() || (table.deferrable_since.is_some() && has_whole_rows) {
                for (tuple, count) in [(old, 1), (new, -1)] {
                    let Some(tuple) = tuple else { continue };
                    let (row, _) = row_values(captured, tuple, old, spec.projection.columns.len())?;
                    let counts = match table.key.is_empty() {
                        true => &mut undo.counts,
                        false => self.deferred.entry((table_id, key_of(captured, tuple, old))).or_default(),
                    };
                    self.num_bytes += row_bytes(&row);
                    *counts.entry(row).or_default() += count;
                }
            } else {
                self.num_bytes += undo.record_change(&consumer, old, new, is_insert, transaction)?;
            }

            if self.num_bytes > MAX_UNDO_BYTES {
                return Err(OperatorError::fatal(format!(
                    "more than {} GiB of rows have changed since the snapshot started. {RESNAPSHOT}",
                    MAX_UNDO_BYTES >> 30
                )));
            }
            Ok(())
        })
    }

    /// Records the net effect of the current transaction on each DEFERRABLE key.
    fn undo_deferred(&mut self) {
        let Some((_, transaction)) = self.transaction else { return };
        for (((member, at), key), counts) in std::mem::take(&mut self.deferred) {
            let table = &self.router.members[member].tables[at];
            let undo = self.undos.entry((member, at)).or_default();
            let has_new_row = counts.values().any(|count| *count < 0);
            match counts.into_iter().find(|(_, count)| *count > 0) {
                Some((old_row, _)) => {
                    undo.record_original(table, &key, OriginalRow::Row(old_row));
                    if !has_new_row {
                        undo.record_removal(table, key, transaction);
                    }
                }
                None if has_new_row => {
                    undo.record_original(table, &key, OriginalRow::Absent);
                }
                None => {}
            }
        }
    }

    /// Records the removal of the rows that have changed. The stream then finds that the table was not empty.
    fn undo_truncate(&mut self, relation: u32) -> AttemptResult<()> {
        let Some((commit, transaction)) = self.transaction else { return Ok(()) };
        self.undo_deferred();
        self.router.dispatch(relation, commit, |Consumer { member, table, captured, .. }| {
            let undo = self.undos.entry((member, captured.table)).or_default();
            for key in Vec::from_iter(undo.rows.keys().map(|encoded| table.decode_key(encoded))) {
                undo.record_removal(table, key, transaction);
            }
            Ok(())
        })
    }
}

impl TableUndo {
    /// Records how to undo a change of a table with an immediate key. Returns the memory that this takes.
    fn record_change(
        &mut self,
        consumer: &Consumer<'_>,
        old: Option<Tuple<'_>>,
        new: Option<Tuple<'_>>,
        is_insert: bool,
        transaction: u32,
    ) -> OperatorResult<usize> {
        let Consumer { table, captured, spec, .. } = consumer;
        let fields = &spec.projection.columns;
        let old_key = old.map(|old| key_of(captured, old, None));
        let new_key = new.map(|new| key_of(captured, new, old));
        let removes_key = old_key.is_some() && old_key != new_key;

        let mut num_bytes = 0;
        if let Some((old, key)) = old.zip(old_key) {
            let (row, _) = row_values(captured, old, None, fields.len())?;
            let fits_columns =
                row.iter().zip(fields).all(|(text, column)| text.is_some() || column.data_type.nullable);
            if !old.is_key {
                num_bytes += self.record_original(table, &key, OriginalRow::Row(row));
            } else if removes_key && fits_columns {
                num_bytes += self.record_original(table, &key, OriginalRow::Deleted(row));
            }
            if removes_key {
                self.record_removal(table, key, transaction);
            }
        }

        let Some((new, key)) = new.zip(new_key) else { return Ok(num_bytes) };
        if is_insert || removes_key {
            num_bytes += self.record_original(table, &key, OriginalRow::Absent);
        } else if old.is_none_or(|old| old.is_key) {
            let (row, is_whole) = row_values(captured, new, old, fields.len())?;
            let original = if is_whole { OriginalRow::Row(row) } else { OriginalRow::Incomplete(row) };
            num_bytes += self.record_original(table, &key, original);
        }
        Ok(num_bytes)
    }

    /// Stores the row from before a key's first change. Returns the memory that this takes.
    fn record_original(&mut self, table: &Table, key: &Key, original: OriginalRow) -> usize {
        let Entry::Vacant(entry) = self.rows.entry(table.encode_key(key)) else { return 0 };
        let key_bytes = entry.key().len();
        match entry.insert(original) {
            OriginalRow::Row(row) | OriginalRow::Incomplete(row) | OriginalRow::Deleted(row) => {
                key_bytes + row_bytes(row)
            }
            OriginalRow::Absent => key_bytes + 64,
        }
    }

    fn record_removal(&mut self, table: &Table, key: Key, transaction: u32) {
        let Some(original) = self.rows.get_mut(&table.encode_key(&key)) else { return };
        match std::mem::replace(original, OriginalRow::Absent) {
            OriginalRow::Absent => {}
            original => self.removed.push(RemovedRow { key, original, transaction }),
        }
    }
}

/// A row's key. Values that are omitted as unchanged come from the old row.
fn key_of(captured: &CapturedRelation, tuple: Tuple<'_>, old: Option<Tuple<'_>>) -> Key {
    let text = |at: &usize| match (tuple.cells().nth(*at), old.and_then(|old| old.cells().nth(*at))) {
        (Some(Cell::Text(text)), _) | (Some(Cell::Unchanged), Some(Cell::Text(text))) => {
            String::from_utf8_lossy(text).into_owned()
        }
        _ => String::new(),
    };
    captured.key.iter().map(text).collect()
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
        let expected = [
            ("1", OriginalRow::Absent),
            ("2", OriginalRow::Absent),
            ("3", OriginalRow::Absent),
            ("4", OriginalRow::Absent),
            ("5", OriginalRow::Row(row_values(["5", "n"]))),
            ("6", OriginalRow::Incomplete(vec![Some(b"6"[..].into()), None])),
        ];
        let expected = expected.map(|(id, original)| (table.encode_key(&[id]), original));
        assert_eq!(undo.rows, OriginalRows::from_iter(expected));
        assert_eq!(
            removed_rows(undo),
            [row_values(["3", "a"]), row_values(["1", "a"])].map(OriginalRow::Row)
        );
    }

    fn removed_rows(undo: TableUndo) -> Vec<OriginalRow> {
        undo.removed.into_iter().map(|row| row.original).collect()
    }

    #[test]
    fn deferrable_key_that_is_reused_is_not_removed() {
        let mut table = Table::new("public".into(), "t".into(), false);
        table.key = vec![KeyColumn { name: "id".into(), order: Order::Number }];
        table.deferrable_since = Some((0, 0));
        let row = |v, id| [Some(v), Some(id)];

        let changes = [
            update(3, Some(&row("a", "1")), &row("a", "2")),
            update(3, Some(&row("b", "2")), &row("b", "3")),
        ];
        let undo = undo_for(Mode::All, &table, &changes);
        assert_eq!(undo.rows[&table.encode_key(&["2"])], OriginalRow::Row(row_values(["2", "b"])));
        assert_eq!(undo.rows[&table.encode_key(&["3"])], OriginalRow::Absent);
        assert_eq!(removed_rows(undo), [OriginalRow::Row(row_values(["1", "a"]))]);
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
