//! Converts logical replication messages into rows. Does no I/O.
//!
//! Invariant: the buffered rows are exactly the changes between the [`Progress`] that was sent with the last
//! batch and the current one.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::deferred::{DeferredRow, DeferredRows, MAX_DEFERRED_BYTES};
use super::pgoutput::{Cell, Lsn, Message, Tuple};
use super::progress::{Progress, Table};
use super::relations::{
    CapturedRelation, Mode, Relations, WalCaptureSpec, describe_row, for_each_projected_cell,
    no_old_rows_message, text_values,
};
use super::rewind::row_values;
use super::snapshot::push_values;
use crate::db::cdc::{ChangeBatchBuilder, RESNAPSHOT};

/// PostgreSQL's epoch (2000-01-01) in Unix milliseconds.
const POSTGRES_EPOCH_MS: i64 = 946_684_800_000;

pub(super) struct Changes {
    spec: WalCaptureSpec,
    pub(super) rows: ChangeBatchBuilder,
    pub(super) progress: Progress,
    relations: Relations,
    transaction: Option<Transaction>,
    deferred: DeferredRows,
}

/// A callback that fetches a row's current projected values, given its table and key values. Returns `None`
/// if the row does not exist.
pub(super) type FetchRow<'a> =
    dyn FnMut(&Table, &[&[u8]]) -> OperatorResult<Option<Vec<Option<String>>>> + 'a;

struct Transaction {
    commit: Lsn,
    /// The commit time, in epoch milliseconds.
    time: i64,
    /// The number of changes received.
    change_count: u64,
    /// The number of changes that were emitted before a restart.
    emitted: u64,
    id: u32,
    /// The LSN after the commit record, once the commit message was received.
    end: Option<Lsn>,
}

impl Transaction {
    /// Counts a change. Returns false if it was emitted before a restart.
    fn advance(&mut self, progress: &mut Progress) -> bool {
        self.change_count += 1;
        let is_new = self.change_count > self.emitted;
        if is_new {
            progress.within = Some((self.commit, self.change_count));
        }
        is_new
    }
}

/// Whether `new` omits a projected value as unchanged, and `old` does not supply it.
fn has_omitted_values(relation: &CapturedRelation, new: Tuple<'_>, old: Option<Tuple<'_>>) -> bool {
    let mut is_omitted = false;
    let result = for_each_projected_cell(relation, new, old, |_, cell| {
        is_omitted |= cell == Cell::Unchanged;
        Ok(())
    });
    result.is_ok() && is_omitted
}

impl Changes {
    pub(super) fn new(spec: WalCaptureSpec, progress: Progress) -> Self {
        let rows = ChangeBatchBuilder::new(spec.projection.clone());
        Self {
            spec,
            rows,
            progress,
            relations: Relations::new(),
            transaction: None,
            deferred: DeferredRows::default(),
        }
    }

    /// The id of the transaction that is being received.
    pub(super) fn transaction_id(&self) -> Option<u32> {
        self.transaction.as_ref().map(|transaction| transaction.id)
    }

    /// Whether the next change was emitted before a restart.
    fn is_replaying(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.change_count < transaction.emitted)
    }

    /// Whether the next change is the relation's first in this stream. False if that change was emitted
    /// before a restart.
    pub(super) fn is_before_first_change(&self, relation: u32) -> bool {
        !self.relations.contains_key(&relation) && !self.is_replaying()
    }

    /// Whether [`Changes::commit`] must be called before the next message.
    pub(super) fn is_committing(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.end.is_some())
    }

    /// Emits up to a batch of deferred rows, and ends the transaction after the last one.
    pub(super) fn commit(&mut self) -> OperatorResult<()> {
        let Some(transaction) = &mut self.transaction else { return Ok(()) };
        let kind = if self.spec.mode == Mode::All { INSERT } else { UPDATE_AFTER };
        while let Some(row) = self.deferred.pop() {
            if transaction.advance(&mut self.progress) {
                let table = &self.progress.tables[row.table];
                push_values(&mut self.rows, &row.values)
                    .map_err(|error| OperatorError::fatal(format!("table {table}: {error}")))?;
                self.rows.end_row(kind, transaction.time, (&table.schema, &table.name));
            }
            if self.rows.is_full() {
                return Ok(());
            }
        }
        self.progress.advance_to(transaction.end.unwrap_or_default());
        self.transaction = None;
        Ok(())
    }

    /// Processes one replication message.
    pub(super) fn process_message(
        &mut self,
        message: Message<'_>,
        fetch: &mut FetchRow<'_>,
    ) -> OperatorResult<()> {
        match message {
            Message::Begin { commit, time, transaction: id } => {
                let emitted = self.progress.within.filter(|(within, _)| *within == commit);
                let emitted = emitted.map_or(0, |(_, changes)| changes);
                let time = time / 1000 + POSTGRES_EPOCH_MS;
                self.transaction =
                    Some(Transaction { commit, time, change_count: 0, emitted, id, end: None });
            }
            Message::Commit { end } => {
                if let Some(transaction) = &mut self.transaction {
                    transaction.end = Some(end);
                }
                self.commit()?;
            }
            Message::Relation(relation) => {
                self.spec.describe(&mut self.relations, &relation, &self.progress)?
            }
            Message::Insert { relation, new } => self.apply_change(relation, None, Some(new), 1, fetch)?,
            Message::Update { relation, old, new } => {
                self.check_old_row(relation, old)?;
                self.apply_change(relation, old, Some(new), 0, fetch)?;
            }
            Message::Delete { relation, old } => {
                self.check_old_row(relation, Some(old))?;
                self.apply_change(relation, Some(old), None, -1, fetch)?;
            }
            Message::Truncate { .. } if self.is_replaying() => {}
            Message::Truncate { relations } => {
                for captured in relations.iter().filter_map(|relation| self.relations.get(relation)?.as_ref())
                {
                    let table = &self.progress.tables[captured.table];
                    if table.row_count != Some(0) {
                        self.spec.divergence.report(format_args!(
                            "table {table} was truncated, which unlike DELETE does not retract its rows"
                        ))?;
                    }
                }
            }
            Message::Other => {}
        }
        Ok(())
    }

    /// Fails if the changelog mode needs the whole old row, but the WAL has only its key or nothing.
    fn check_old_row(&self, relation: u32, old: Option<Tuple<'_>>) -> OperatorResult<()> {
        if self.spec.mode == Mode::All
            && old.is_none_or(|old| old.is_key)
            && let Some(Some(captured)) = self.relations.get(&relation)
        {
            let table_label = format!("table {}", self.progress.tables[captured.table]);
            return Err(OperatorError::fatal(format!("{}. {RESNAPSHOT}", no_old_rows_message(&table_label))));
        }
        Ok(())
    }

    fn apply_change(
        &mut self,
        relation: u32,
        old: Option<Tuple<'_>>,
        mut new: Option<Tuple<'_>>,
        added_rows: i64,
        fetch: &mut FetchRow<'_>,
    ) -> OperatorResult<()> {
        let Some(transaction) = &mut self.transaction else {
            return Err(OperatorError::fatal("PostgreSQL's WAL has a change outside of a transaction"));
        };

        let is_new = transaction.advance(&mut self.progress);
        let Some(Some(captured)) = self.relations.get_mut(&relation) else { return Ok(()) };
        let table = &mut self.progress.tables[captured.table];
        if is_new {
            table.count_rows(added_rows);
        }

        if let Some(new) = new {
            let has_value = |(at, _): &mut (usize, String)| new.cells().nth(*at) != Some(Cell::Null);
            for (_, name) in captured.null_columns.extract_if(.., has_value) {
                Arc::make_mut(&mut table.columns).written.insert(name);
            }
        }

        let captured = &*captured;
        // An update that changes the key is emitted as a delete and an insert.
        let differs_in = |columns: &[usize]| match (old, new) {
            (Some(old), Some(new)) => text_values(old, columns) != text_values(new, columns),
            _ => false,
        };
        let is_key_changed = differs_in(&captured.identity) || differs_in(&captured.key);

        let is_deferrable = table
            .deferrable_since
            .is_some_and(|since| since < (transaction.commit, transaction.change_count));
        if is_deferrable && captured.has_full_identity && self.spec.projection.has_kinds {
            let row = |tuple| -> OperatorResult<DeferredRow> {
                let (values, _) = row_values(captured, tuple, old, self.spec.projection.columns.len())?;
                Ok(DeferredRow {
                    table: captured.table,
                    key: table.sort_key(&text_values(tuple, &captured.key)),
                    values,
                })
            };
            let was_deferred = old.map(row).transpose()?.is_some_and(|old| self.deferred.remove(&old));
            if self.deferred.is_full() && !was_deferred {
                self.spec.divergence.report(format_args!(
                    "a transaction assigns deferrable keys to more than {} GiB of rows of table {table}",
                    MAX_DEFERRED_BYTES >> 30
                ))?;
            } else if let Some(new) = new.take_if(|_| old.is_none() || is_key_changed || was_deferred) {
                self.deferred.insert(row(new)?);
            }
            if was_deferred {
                return Ok(());
            }
        }

        if !is_new {
            return Ok(());
        }

        let (before, after) = match (self.spec.mode, old.is_some() && new.is_some() && !is_key_changed) {
            (Mode::Upsert, _) => (DELETE, UPDATE_AFTER),
            (Mode::All, true) => (UPDATE_BEFORE, UPDATE_AFTER),
            (Mode::All, false) => (DELETE, INSERT),
        };
        let table = &self.progress.tables[captured.table];
        // Downstream state cannot supply the omitted values: it has this row under its old key, possibly in
        // another subtask, or not at all. So fetch them from the table. The fetched values are correct once
        // the stream has caught up.
        let fetches_omitted =
            (is_key_changed || self.spec.skips_snapshot) && self.spec.projection.marks_unchanged;
        let current_row = match new {
            Some(new) if fetches_omitted && has_omitted_values(captured, new, old) => {
                fetch(table, &text_values(new, &captured.identity))?
            }
            _ => None,
        };

        let rows = &mut self.rows;
        let time = transaction.time;
        let mut emit = |kind, tuple, old_row| -> OperatorResult<()> {
            let pushed = for_each_projected_cell(captured, tuple, old_row, |column, cell| match cell {
                Cell::Unchanged if fetches_omitted => {
                    // The fetched value may include later changes, so also mark the column as unchanged.
                    // Downstream state then supplies the previous value if it has one.
                    if !is_key_changed {
                        rows.mark_unchanged(column, true);
                    }
                    match current_row.as_ref().and_then(|row| row.get(column)?.as_ref()) {
                        Some(text) => rows.push(column, Cell::Text(text.as_bytes())),
                        None => rows.push_unknown(column),
                    }
                }
                cell => rows.push(column, cell),
            });
            pushed.map_err(|e| {
                OperatorError::fatal(format!(
                    "{}: {e}",
                    describe_row(table, &text_values(tuple, &captured.key))
                ))
            })?;
            rows.name_bad_row(|| describe_row(table, &text_values(tuple, &captured.key)));
            rows.end_row(kind, time, (&table.schema, &table.name));
            Ok(())
        };

        let emits_old_row = self.spec.mode == Mode::All || new.is_none() || is_key_changed;
        if emits_old_row && let Some(old) = old {
            emit(before, old, None)?;
        }
        new.map_or(Ok(()), |new| emit(after, new, old))
    }

    /// Advances the progress to `lsn`, before which the server has nothing more to send.
    pub(super) fn advance_to(&mut self, lsn: Lsn) {
        if self.transaction.is_none() {
            self.progress.advance_to(lsn);
        }
    }

    /// Takes the buffered rows as a batch, if there are any.
    pub(super) fn finish(&mut self) -> OperatorResult<Option<RecordBatch>> {
        if self.rows.len() == 0 { Ok(None) } else { self.rows.finish().map(Some) }
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::AsArray;
    use arrow::datatypes::Int8Type;
    use streamkeeper_types::schema::{DataType, Field};

    use super::super::pgoutput::decode;
    use super::super::pgoutput::tests::{begin, commit, delete, insert, relation, tuple, update};
    use super::*;
    use crate::api::table::{ScanRequest, TableDescriptor, UNCHANGED_COLUMN};
    use crate::db::cdc::{CdcProjection, DivergenceMode};

    fn changes(mode: Mode, progress: Progress) -> Changes {
        let columns = ["id", "v"].map(|name| Field::new(name, DataType::string())).to_vec();
        let table = TableDescriptor { columns, ..TableDescriptor::default() };
        let request = ScanRequest { projection: vec![0, 1], ..ScanRequest::default() };
        let projection =
            CdcProjection::new(&table, &request, Some("shop"), true).expect("the projected columns exist");
        Changes::new(
            WalCaptureSpec {
                mode,
                projection: Arc::new(projection),
                key: vec!["id".into()],
                skips_snapshot: false,
                divergence: DivergenceMode::Fail,
            },
            progress,
        )
    }

    fn progress_with_tables() -> Progress {
        Progress {
            tables: vec![Table { oid: 3, ..Table::new("public".into(), "t".into(), true) }],
            ..Progress::default()
        }
    }

    /// Mocks the lookup of a row's current values.
    fn fetch(_: &Table, key: &[&[u8]]) -> OperatorResult<Option<Vec<Option<String>>>> {
        let key = String::from_utf8_lossy(key[0]);
        Ok(Some(vec![Some(key.to_string()), Some(format!("the value of {key}"))]))
    }

    fn process_and_format(changes: &mut Changes, messages: &[Vec<u8>]) -> Vec<String> {
        messages.iter().for_each(|message| {
            changes.process_message(decode(message).unwrap(), &mut fetch).expect("the message is accepted")
        });
        let Some(batch) = changes.finish().expect("a valid batch") else { return Vec::new() };
        let column = |at: usize| batch.column(at).as_string::<i32>();
        let row = |(row, kind): (usize, &i8)| {
            let value = |at: usize| column(at).iter().nth(row).flatten().unwrap_or("null");
            format!("{}{} {}", ["+I", "-U", "+U", "-D"][*kind as usize], value(0), value(1))
        };
        batch.column(2).as_primitive::<Int8Type>().values().iter().enumerate().map(row).collect()
    }

    fn transaction_messages(transaction: u32, at: Lsn, changes: &[Vec<u8>]) -> Vec<Vec<u8>> {
        [&[relation(3, "t", b'f', &["v", "id"]), begin(at, transaction)], changes, &[commit(at + 5)]].concat()
    }

    #[test]
    fn changes_get_their_row_kind_and_the_declared_column_order() {
        let one = [Some("a"), Some("1")];
        let two = [Some("b"), Some("1")];
        let messages = transaction_messages(
            9,
            100,
            &[insert(3, &one), update(3, Some(&one), &two), delete(3, &two), insert(8, &one)],
        );
        let progress = progress_with_tables();
        let mut all = changes(Mode::All, progress.clone());
        assert_eq!(process_and_format(&mut all, &messages), ["+I1 a", "-U1 a", "+U1 b", "-D1 b"]);
        assert_eq!((all.progress.next, all.progress.within), (105, None));
        let mut upserts = changes(Mode::Upsert, progress);
        assert_eq!(process_and_format(&mut upserts, &messages), ["+U1 a", "+U1 b", "-D1 b"]);
        let moved = transaction_messages(10, 200, &[update(3, Some(&one), &[Some("a"), Some("2")])]);
        assert_eq!(process_and_format(&mut all, &moved), ["-D1 a", "+I2 a"]);
        assert_eq!(process_and_format(&mut upserts, &moved), ["-D1 a", "+U2 a"]);
    }

    #[test]
    fn partly_emitted_transaction_resumes_after_the_emitted_changes() {
        let rows = ["1", "2", "3"].map(|id| insert(3, &[Some("a"), Some(id)]));
        let messages = transaction_messages(9, 100, &rows);
        let progress = progress_with_tables();
        let mut before = changes(Mode::All, progress);
        assert_eq!(process_and_format(&mut before, &messages[..4]), ["+I1 a", "+I2 a"]);
        let stored = before.progress.clone();
        assert_eq!(stored.within, Some((100, 2)));
        let mut after = changes(Mode::All, stored);
        assert_eq!(process_and_format(&mut after, &messages), ["+I3 a"]);
        assert_eq!(process_and_format(&mut after, &transaction_messages(10, 200, &rows)).len(), 3);
    }

    #[test]
    fn unchanged_toast_values_come_from_the_old_row_or_are_marked() {
        let mut changes = changes(Mode::Upsert, progress_with_tables());
        let old = [Some("large"), Some("1")];
        let new = [Some("\u{1}"), Some("1")];
        assert_eq!(
            process_and_format(&mut changes, &transaction_messages(9, 100, &[update(3, Some(&old), &new)])),
            ["+U1 large"]
        );

        let fails = |changes: &mut Changes, messages: &[Vec<u8>]| {
            let failed = messages
                .iter()
                .find_map(|message| changes.process_message(decode(message).unwrap(), &mut fetch).err());
            failed.expect("an omitted value is an error").to_string()
        };
        let error = fails(&mut changes, &transaction_messages(10, 200, &[update(3, None, &new)]));
        assert!(error.contains("public.t: column `v`"), "{error}");

        let mut projection = (*changes.spec.projection).clone();
        projection.marks_unchanged = true;
        let spec = WalCaptureSpec { projection: Arc::new(projection), ..changes.spec.clone() };
        let mut marking = Changes::new(spec, progress_with_tables());
        let messages = transaction_messages(10, 200, &[insert(3, &old), update(3, None, &new)]);
        messages.iter().for_each(|message| {
            marking.process_message(decode(message).unwrap(), &mut fetch).expect("the message is accepted")
        });
        let batch = marking.finish().expect("a valid batch").expect("a non-empty batch");
        let marks = batch
            .column_by_name(UNCHANGED_COLUMN)
            .expect("the batch has the unchanged column")
            .as_binary::<i32>();
        assert_eq!(marks.iter().collect::<Vec<_>>(), [None, Some(&[2u8][..])]);

        let key_only = [
            &b"U"[..],
            &3u32.to_be_bytes(),
            b"K",
            &tuple(&[None, Some("1")]),
            b"N",
            &tuple(&[Some("\u{1}"), Some("2")]),
        ];
        let messages = transaction_messages(11, 300, &[key_only.concat()]);
        messages.iter().for_each(|message| {
            marking.process_message(decode(message).unwrap(), &mut fetch).expect("the message is accepted")
        });
        let batch = marking.finish().expect("a valid batch").expect("a non-empty batch");
        let values: Vec<_> = batch.column(1).as_string::<i32>().iter().collect();
        assert_eq!(
            values,
            [None, Some("the value of 2")],
            "the old key has no row, and the value of the new key is fetched"
        );
    }

    #[test]
    fn unchanged_toast_values_are_fetched_if_the_snapshot_is_skipped() {
        let mut changes = changes(Mode::Upsert, progress_with_tables());
        let mut projection = (*changes.spec.projection).clone();
        projection.marks_unchanged = true;
        changes.spec =
            WalCaptureSpec { projection: Arc::new(projection), skips_snapshot: true, ..changes.spec };
        changes.rows = ChangeBatchBuilder::new(changes.spec.projection.clone());

        let old = [Some("large"), Some("1")];
        let new = [Some("\u{1}"), Some("1")];
        let messages = transaction_messages(9, 100, &[update(3, None, &new), update(3, Some(&old), &new)]);
        messages.iter().for_each(|message| {
            changes.process_message(decode(message).unwrap(), &mut fetch).expect("the message is accepted")
        });

        let batch = changes.finish().expect("a valid batch").expect("a non-empty batch");
        let values: Vec<_> = batch.column(1).as_string::<i32>().iter().collect();
        assert_eq!(values, [Some("the value of 1"), Some("large")]);
        let marks = batch
            .column_by_name(UNCHANGED_COLUMN)
            .expect("the batch has the unchanged column")
            .as_binary::<i32>();
        assert_eq!(
            marks.iter().collect::<Vec<_>>(),
            [Some(&[2u8, 1][..]), None],
            "the previous value takes precedence over the fetched value"
        );
    }

    #[test]
    fn table_with_the_same_name_but_another_oid_is_ignored() {
        let mut progress = progress_with_tables();
        progress.tables[0].oid = 4;
        let mut changes = changes(Mode::All, progress);
        assert!(
            process_and_format(
                &mut changes,
                &transaction_messages(9, 100, &[insert(3, &[Some("a"), Some("1")])])
            )
            .is_empty()
        );
    }

    #[test]
    fn deferrable_key_updates_emit_no_duplicate_key_from_any_resume_position() {
        let shift = |v, from, to| update(3, Some(&[Some(v), Some(from)]), &[Some(v), Some(to)]);
        let messages =
            transaction_messages(9, 100, &[shift("a", "1", "2"), shift("b", "2", "3"), shift("b", "3", "1")]);
        let mut progress = progress_with_tables();
        progress.tables[0].deferrable_since = Some((0, 0));
        for end in 0..messages.len() {
            let mut first = changes(Mode::All, progress.clone());
            let mut rows = process_and_format(&mut first, &messages[..end]);
            rows.extend(process_and_format(&mut changes(Mode::All, first.progress), &messages));
            assert_eq!(rows, ["-D1 a", "-D2 b", "+I1 b", "+I2 a"]);
        }

        progress.within = Some((100, 4));
        assert_eq!(process_and_format(&mut changes(Mode::All, progress), &messages), ["+I2 a"]);
    }
}
