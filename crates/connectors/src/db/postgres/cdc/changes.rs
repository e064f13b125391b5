//! Converts logical replication messages into rows. Does no I/O.
//!
//! Invariant: the buffered rows are exactly the changes between the progress that was sent with the last
//! batch and the current one.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::BATCH_ROWS;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::attempt::{AttemptResult, Interruption};
use super::deferred::{DeferredRow, DeferredRows, MAX_DEFERRED_BYTES};
use super::pgoutput::{Cell, Lsn, Message, Tuple};
use super::progress::Table;
use super::range_scan::push_values;
use super::relations::{
    CapturedRelation, Mode, WalCaptureSpec, describe_row, for_each_projected_cell, no_old_rows_message,
    text_values,
};
use super::rewind::{row_bytes, row_values};
use super::router::{Consumer, Router};
use super::shared_progress::SharedProgress;
use crate::db::cdc::{ChangeBatchBuilder, Checksum, ChecksumBuilder, RESNAPSHOT};

/// PostgreSQL's epoch (2000-01-01) in Unix milliseconds.
const POSTGRES_EPOCH_MS: i64 = 946_684_800_000;

pub(super) struct Changes {
    router: Router,
    buffers: Buffers,
    /// The stream's position. The members' tables are updated by [`Changes::finish`].
    pub(super) progress: SharedProgress,
    transaction: Option<Transaction>,
    /// The deferred rows of the current transaction, by member.
    deferred: BTreeMap<usize, DeferredRows>,
    /// The commit time of the latest transaction, in epoch milliseconds.
    pub(super) commit_time: Option<i64>,
}

/// The rows of the members that have changed since the last batch. All members share one size limit.
#[derive(Default)]
struct Buffers {
    by_member: foldhash::HashMap<usize, ChangeBatchBuilder>,
    /// The empty builders of the previous batch, which have the capacity for a similar one.
    spare: foldhash::HashMap<usize, ChangeBatchBuilder>,
    /// The row count of the longest batch.
    max_rows: usize,
    /// The size of the rows in the stream.
    num_bytes: usize,
}

impl Buffers {
    /// Marks a member's progress as changed, and returns its rows.
    fn touch(&mut self, member: usize, spec: &WalCaptureSpec) -> &mut ChangeBatchBuilder {
        self.by_member.entry(member).or_insert_with(|| {
            self.spare.remove(&member).unwrap_or_else(|| ChangeBatchBuilder::new(spec.projection.clone()))
        })
    }
}

/// A callback that fetches a row's current projected values, given its member, table and key values. Returns
/// `None` if the row does not exist.
pub(super) type FetchRow<'a> =
    dyn FnMut(usize, &Table, &[&[u8]]) -> OperatorResult<Option<Vec<Option<String>>>> + 'a;

struct Transaction {
    commit: Lsn,
    /// The commit time, in epoch milliseconds.
    time: i64,
    /// The number of changes received.
    change_count: u64,
    id: u32,
    /// The LSN after the commit record, once the commit message was received.
    end: Option<Lsn>,
}

impl Transaction {
    /// The position of the next change, which is new to the members that have resumed before it.
    fn next_change(&self) -> (Lsn, u64) {
        (self.commit, self.change_count + 1)
    }

    /// Counts a change, and returns its position.
    fn advance(&mut self, progress: &mut SharedProgress) -> (Lsn, u64) {
        let position = self.next_change();
        self.change_count += 1;
        progress.within = progress.within.max(Some(position));
        position
    }
}

/// An insert, update or delete, as one member sees it.
struct RowChange<'a> {
    old: Option<Tuple<'a>>,
    new: Option<Tuple<'a>>,
    /// An update that changes the key is emitted as a delete and an insert.
    is_key_changed: bool,
    /// The commit time, in epoch milliseconds.
    time: i64,
}

impl Changes {
    pub(super) fn new(specs: Vec<WalCaptureSpec>, progress: SharedProgress) -> Self {
        Self {
            // An unread table was dropped before its snapshot: it has no rows to which changes could apply.
            router: Router::new(specs, progress.resolve_all(), |_, table| table.is_read),
            buffers: Buffers::default(),
            progress,
            transaction: None,
            deferred: BTreeMap::new(),
            commit_time: None,
        }
    }

    /// The id of the transaction that is being received.
    pub(super) fn transaction_id(&self) -> Option<u32> {
        self.transaction.as_ref().map(|transaction| transaction.id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffers.by_member.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffers.max_rows >= BATCH_ROWS || self.buffers.num_bytes >= MAX_BATCH_BYTES
    }

    pub(super) fn should_flush(&self, flush_rows: usize) -> bool {
        self.buffers.max_rows >= flush_rows || self.buffers.num_bytes >= MAX_BATCH_BYTES / 2
    }

    /// Whether the next change is the relation's first in this stream, and is new to the member.
    pub(super) fn is_before_first_change(&self, member: usize, relation: u32) -> bool {
        let resumed_after = self.router.members[member].last_change();
        !self.router.is_described(relation)
            && self.transaction.as_ref().is_some_and(|transaction| transaction.next_change() > resumed_after)
    }

    /// Whether [`Changes::commit`] must be called before the next message.
    pub(super) fn is_committing(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.end.is_some())
    }

    /// Emits up to a batch of deferred rows, and ends the transaction after the last one.
    pub(super) fn commit(&mut self) -> AttemptResult<()> {
        loop {
            let is_full = self.is_full();
            let Some(transaction) = &mut self.transaction else { return Ok(()) };
            self.deferred.retain(|_, rows| !rows.is_empty());
            if self.deferred.is_empty() {
                self.progress.advance_to(transaction.end.unwrap_or_default());
                self.transaction = None;
                return Ok(());
            }
            if is_full {
                return Ok(());
            }

            // One row of each member counts as one change, so that no position depends on the other members.
            let position = transaction.advance(&mut self.progress);
            for (&member, deferred) in &mut self.deferred {
                let progress = &self.router.members[member];
                let Some(row) = deferred.pop() else { continue };
                if position <= progress.last_change() {
                    continue;
                }

                let spec = &self.router.specs[member];
                let table = &progress.tables[row.table];
                let rows = self.buffers.touch(member, spec);
                push_values(rows, &row.values)
                    .map_err(|error| OperatorError::fatal(format!("table {table}: {error}")))?;
                let kind = if spec.mode == Mode::All { INSERT } else { UPDATE_AFTER };
                rows.end_row(kind, transaction.time, (&table.schema, &table.name));
                self.buffers.max_rows = rows.len().max(self.buffers.max_rows);
                self.buffers.num_bytes += row_bytes(&row.values);
            }
        }
    }

    /// Processes one replication message.
    pub(super) fn process_message(
        &mut self,
        message: Message<'_>,
        fetch: &mut FetchRow<'_>,
    ) -> AttemptResult<()> {
        match message {
            Message::Begin { commit, time, transaction: id } => {
                let time = time / 1000 + POSTGRES_EPOCH_MS;
                self.commit_time = Some(time);
                self.transaction = Some(Transaction { commit, time, change_count: 0, id, end: None });
            }
            Message::Commit { end } => {
                if let Some(transaction) = &mut self.transaction {
                    transaction.end = Some(end);
                }
                self.commit()?;
            }
            Message::Relation(relation) => self.router.describe(relation),
            Message::Insert { relation, new } => self.apply_change(relation, None, Some(new), 1, fetch)?,
            Message::Update { relation, old, new } => {
                self.apply_change(relation, old, Some(new), 0, fetch)?
            }
            Message::Delete { relation, old } => self.apply_change(relation, Some(old), None, -1, fetch)?,
            Message::Truncate { relations } => {
                relations.into_iter().try_for_each(|relation| self.truncate(relation))?;
            }
            Message::Other => {}
        }
        Ok(())
    }

    fn truncate(&mut self, relation: u32) -> AttemptResult<()> {
        let Some(transaction) = &self.transaction else { return Ok(()) };
        self.router.dispatch(relation, transaction.commit, |consumer| {
            let Consumer { member, spec, resumed_after, table, .. } = consumer;
            if table.reloaded_by == Some(transaction.id) {
                table.reloaded_by = None;
                table.has_lost_history = false;
                self.buffers.touch(member, spec);
            }

            if transaction.next_change() <= resumed_after || table.row_count == Some(0) {
                return Ok(());
            }
            // The truncated rows remain downstream, so the emitted rows no longer match any count.
            table.row_count = None;
            table.recount = None;
            table.checksum = None;
            self.buffers.touch(member, spec);
            spec.divergence.report(format_args!(
                "table {table} was truncated, which unlike DELETE does not retract its rows"
            ))
        })
    }

    fn apply_change(
        &mut self,
        relation: u32,
        old: Option<Tuple<'_>>,
        new: Option<Tuple<'_>>,
        added_rows: i64,
        fetch: &mut FetchRow<'_>,
    ) -> AttemptResult<()> {
        let Some(transaction) = &mut self.transaction else {
            return Err(OperatorError::fatal("PostgreSQL's WAL has a change outside of a transaction").into());
        };

        let position = transaction.advance(&mut self.progress);
        self.router.dispatch(relation, transaction.commit, |mut consumer| {
            let spec = consumer.spec;
            if spec.mode == Mode::All && added_rows <= 0 && old.is_none_or(|old| consumer.is_partial(old)) {
                let table_label = format!("table {}", consumer.table);
                return Err(OperatorError::fatal(format!(
                    "{}. {RESNAPSHOT}",
                    no_old_rows_message(&table_label)
                )));
            }

            let is_key_changed =
                old.zip(new).is_some_and(|(old, new)| consumer.captured.is_key_changed(old, new));
            let mut change = RowChange { old, new, is_key_changed, time: transaction.time };
            let is_deferrable = consumer.table.deferrable_since.is_some_and(|since| since < position);
            if is_deferrable && consumer.captured.has_full_identity && spec.projection.has_kinds {
                change.defer(&consumer, self.deferred.entry(consumer.member).or_default())?;
            }
            if position <= consumer.resumed_after {
                return Ok(());
            }

            let checksum = checksum_of_change(&consumer, old, new)?;
            consumer.table.count_change(transaction.id, added_rows, checksum);
            if let Some(new) = new {
                let has_value = |(at, _): &mut (usize, String)| new.cells().nth(*at) != Some(Cell::Null);
                for (_, name) in consumer.captured.null_columns.extract_if(.., has_value) {
                    Arc::make_mut(&mut consumer.table.columns).written.insert(name);
                }
            }
            change.emit(&mut consumer, &mut self.buffers, fetch)
        })
    }

    /// Advances the progress to `lsn`, before which the server has nothing more to send.
    pub(super) fn advance_to(&mut self, lsn: Lsn) {
        if self.transaction.is_none() {
            self.progress.advance_to(lsn);
        }
    }

    /// Takes the buffered rows as one batch per member, and updates those members' progress.
    pub(super) fn finish(&mut self) -> AttemptResult<Vec<(usize, RecordBatch)>> {
        let mut batches = Vec::new();
        self.buffers.spare = std::mem::take(&mut self.buffers).by_member;
        for (&member, rows) in &mut self.buffers.spare {
            self.progress.store(member, self.router.members[member].clone());
            if rows.len() > 0 {
                batches.push((
                    member,
                    rows.finish().map_err(|error| Interruption::MemberFailed(member, error))?,
                ));
            }
        }
        batches.sort_by_key(|(member, _)| *member);
        Ok(batches)
    }
}

impl RowChange<'_> {
    /// Moves a row that gets a new deferrable key to `deferred`, and leaves what can be emitted now.
    fn defer(&mut self, consumer: &Consumer<'_>, deferred: &mut DeferredRows) -> OperatorResult<()> {
        let Consumer { spec, table, captured, .. } = consumer;
        let old = self.old;
        let row = |tuple| -> OperatorResult<DeferredRow> {
            let (values, _) = row_values(captured, tuple, old, spec.projection.columns.len())?;
            Ok(DeferredRow {
                table: captured.table,
                key: table.encode_key(&text_values(tuple, &captured.key)),
                values,
            })
        };

        let was_deferred = old.map(row).transpose()?.is_some_and(|old| deferred.remove(&old));
        if was_deferred {
            self.old = None;
        } else if deferred.is_full() {
            return spec.divergence.report(format_args!(
                "a transaction assigns deferrable keys to more than {} GiB of rows of table {table}",
                MAX_DEFERRED_BYTES >> 30
            ));
        }

        if (self.old.is_none() || self.is_key_changed)
            && let Some(new) = self.new.take()
        {
            deferred.insert(row(new)?);
        }
        Ok(())
    }

    /// Removes the keys of this change from the withheld ones. Returns whether its previous row was withheld.
    fn release_withheld_keys(&self, consumer: &mut Consumer<'_>) -> OperatorResult<bool> {
        if consumer.table.withheld_keys.is_empty() {
            return Ok(false);
        }

        let mut was_withheld = false;
        for tuple in self.old.into_iter().chain(self.new) {
            let mut key_id = 0;
            for_each_projected_cell(consumer.captured, tuple, self.old, |column, cell| {
                if let Cell::Text(text) = cell {
                    key_id ^= consumer.spec.projection.key_hash(column, text);
                }
                Ok(())
            })?;
            was_withheld |= consumer.table.withheld_keys.remove(key_id);
        }
        Ok(was_withheld)
    }

    fn emit(
        self,
        consumer: &mut Consumer<'_>,
        buffers: &mut Buffers,
        fetch: &mut FetchRow<'_>,
    ) -> OperatorResult<()> {
        let was_withheld = self.release_withheld_keys(consumer)?;
        let Self { old, new, is_key_changed, time } = self;
        let Consumer { member, spec, table, captured, .. } = &*consumer;
        let (before, after) = match (spec.mode, old.is_some() && new.is_some() && !is_key_changed) {
            (Mode::Upsert, _) => (DELETE, UPDATE_AFTER),
            (Mode::All, true) => (UPDATE_BEFORE, UPDATE_AFTER),
            (Mode::All, false) => (DELETE, INSERT),
        };

        // Downstream state cannot supply the omitted values: it has this row under its old key, possibly in
        // another subtask, or not at all. So fetch them from the table. The fetched values are correct once
        // the stream has caught up.
        let lacks_previous_row = is_key_changed || was_withheld;
        let fetches_omitted = (lacks_previous_row || spec.skips_snapshot) && spec.projection.marks_unchanged;
        let current_row = match new {
            Some(new) if fetches_omitted && has_omitted_values(captured, new, old) => {
                let row = fetch(*member, table, &text_values(new, &captured.identity))?;
                buffers.num_bytes += row.iter().flatten().flatten().map(String::len).sum::<usize>();
                row
            }
            _ => None,
        };
        buffers.num_bytes += old.map_or(0, Tuple::num_bytes) + new.map_or(0, Tuple::num_bytes);

        let rows = buffers.touch(*member, spec);
        let mut emit = |kind, tuple, old_row| -> OperatorResult<()> {
            let pushed = for_each_projected_cell(captured, tuple, old_row, |column, cell| match cell {
                Cell::Unchanged if fetches_omitted => {
                    // The fetched value may include later changes, so also mark the column as unchanged.
                    // Downstream state then supplies the previous value if it has one.
                    if !lacks_previous_row {
                        rows.mark_unchanged(column, true);
                    }
                    match current_row.as_ref().and_then(|row| row.get(column)?.as_ref()) {
                        Some(text) => rows.push(column, Cell::Text(text.as_bytes())),
                        None => rows.push_unknown(column),
                    }
                }
                cell => rows.push(column, cell),
            });
            let row_name = || describe_row(table, &text_values(tuple, &captured.key));
            pushed.map_err(|error| OperatorError::fatal(format!("{}: {error}", row_name())))?;
            rows.name_bad_row(row_name);
            rows.end_row(kind, time, (&table.schema, &table.name));
            Ok(())
        };

        let emits_old_row = spec.mode == Mode::All || new.is_none() || is_key_changed;
        if emits_old_row && let Some(old) = old {
            emit(before, old, None)?;
        }
        if let Some(new) = new {
            emit(after, new, old)?;
        }
        consumer.table.withheld_keys.extend(rows.take_bad_keys());
        buffers.max_rows = rows.len().max(buffers.max_rows);
        Ok(())
    }
}

/// What a change adds to its table's checksum, if there is one.
fn checksum_of_change(
    consumer: &Consumer<'_>,
    old: Option<Tuple<'_>>,
    new: Option<Tuple<'_>>,
) -> OperatorResult<Checksum> {
    let mut checksum = ChecksumBuilder::default();
    if consumer.table.checksum.is_none() {
        return Ok(checksum.sum);
    }

    for (tuple, is_delete) in [(old, true), (new, false)] {
        let Some(tuple) = tuple else { continue };
        for_each_projected_cell(consumer.captured, tuple, old, |column, cell| {
            if let Cell::Text(text) = cell {
                checksum.add_value(&consumer.spec.projection.columns[column].name, text);
            }
            Ok(())
        })?;
        checksum.end_row(is_delete);
    }
    Ok(checksum.sum)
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

#[cfg(test)]
mod tests;
