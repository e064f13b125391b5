//! The buffered and the waiting changes of one subtask.
//!
//! Invariant: a failed operation discards no change. Any thread of the [group](super::group) may run it, so the
//! subtask's own thread must meet the same failure before it acknowledges a checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_connector_api::bad_rows::{RowScreen, encode_rows};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};

use super::super::dialect::{Change, JdbcWriteTarget, Rows};
use super::super::stored::StoredTable;
use super::super::target::CheckedTarget;
use super::JdbcSink;
use super::connection::{SinkConnection, is_deadlock};
use super::pending_writer::PendingWriter;
use super::rejection::{ChangeBatch, Rejections, Steps, is_conflict, is_rejection, violates_foreign_key};
use super::relations::Relations;
use super::replacement::Staging;
use super::statements::RowSql;
use super::waiting::WaitingChange;
use crate::buffered_rows::BufferedRows;
use crate::flush_size::FlushSize;

/// Maximum number of bytes per flush.
const MAX_FLUSH_BYTES: usize = 16 << 20;

/// The rows since the last flush.
#[derive(Default)]
pub(super) struct Buffer {
    /// The encoded rows of a table without a key.
    appended_rows: Vec<u8>,
    appended_row_count: usize,
    /// The latest change of each key: its number in `input`, and the new row or `None` for a deletion.
    latest_changes: BTreeMap<Vec<u8>, (u64, Option<Vec<u8>>)>,
    input: BufferedRows,
    bytes: usize,
}

impl Buffer {
    pub(super) fn row_count(&self) -> usize {
        self.appended_row_count.max(self.latest_changes.len())
    }
}

pub(super) struct TableWriter {
    pub(super) sink: JdbcSink,
    /// The name of the table or view, as foreign keys spell it.
    pub(super) name: String,
    /// `None` if the table's constraints are unknown.
    pub(super) checked: Option<Arc<CheckedTarget>>,
    /// The columns of a keyed view.
    pub(super) view: Option<CheckedTarget>,
    pub(super) connection: SinkConnection,
    pub(super) relations: Relations,
    /// Receives the rows of a resnapshot until the first barrier.
    pub(super) staging: Option<Staging>,
    /// Receives the appended rows of an exactly-once sink, after any resnapshot.
    pub(super) pending: Option<PendingWriter>,
    pub(super) row_encoder: Box<dyn Encoder>,
    pub(super) key_encoder: Box<dyn Encoder>,
    pub(super) stored: StoredTable,
    pub(super) screen: RowScreen,
    pub(super) buffer: Buffer,
    pub(super) flush_size: FlushSize,
    /// The latest change of each key that has a conflict.
    pub(super) waiting: BTreeMap<Vec<u8>, WaitingChange>,
    /// Numbers the waiting rows of a table without a key.
    pub(super) next_append_id: u64,
    /// When a waiting change was last written.
    pub(super) resolved_at: Instant,
    /// Whether the group has had a conflict or a deadlock, so that its subtasks now flush together.
    pub(super) is_contended: bool,
    /// Whether the table's rows are being replaced, so that a rejected key must not retain its earlier row.
    pub(super) is_replacing: bool,
}

fn line<'a>(bytes: &'a [u8], ends: &[usize], row: usize) -> &'a [u8] {
    let start = row.checked_sub(1).map_or(0, |before| ends[before] + 1);
    &bytes[start..=ends[row]]
}

impl TableWriter {
    /// Buffers the valid rows, and reports the others.
    pub(super) fn write(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        self.screen.clone().write(batch, &mut |rows| {
            if self.sink.keys.is_empty() {
                return self.buffer_appends(rows);
            }
            let kinds = self.sink.changelog.map(|at| rows.column(at).as_primitive::<Int8Type>());
            self.buffer_changes(rows, |row| {
                kinds.is_some_and(|kinds| matches!(kinds.value(row), UPDATE_BEFORE | DELETE))
            })
        })
    }

    fn buffer_appends(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let buffer = &mut self.buffer;
        encode_rows(
            &mut *self.row_encoder,
            &batch.project(&self.sink.written)?,
            &mut buffer.appended_rows,
            &mut Vec::new(),
        )?;
        buffer.input.push(batch);
        buffer.appended_row_count += batch.num_rows();
        buffer.bytes = buffer.appended_rows.len();
        Ok(())
    }

    /// Buffers all rows, or none if any cannot be encoded.
    pub(super) fn buffer_changes(
        &mut self,
        batch: &RecordBatch,
        is_delete: impl Fn(usize) -> bool,
    ) -> OperatorResult<()> {
        let mut keys = Vec::new();
        let mut key_ends = Vec::new();
        encode_rows(&mut *self.key_encoder, &batch.project(&self.sink.keys)?, &mut keys, &mut key_ends)?;
        for row in 0..batch.num_rows() {
            self.stop_waiting(line(&keys, &key_ends, row))?;
        }

        let mut rows = Vec::new();
        let mut ends = Vec::with_capacity(batch.num_rows());
        encode_rows(&mut *self.row_encoder, &batch.project(&self.sink.written)?, &mut rows, &mut ends)?;
        self.buffer.bytes += rows.len();

        for (row, number) in (0..batch.num_rows()).zip(self.buffer.input.push(batch)..) {
            let value = (!is_delete(row)).then(|| line(&rows, &ends, row).to_vec());
            self.buffer.latest_changes.insert(line(&keys, &key_ends, row).to_vec(), (number, value));
        }
        Ok(())
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffer.row_count() >= self.sink.max_rows.max(1) || self.buffer.bytes >= MAX_FLUSH_BYTES
    }

    /// Writes the buffered rows, in one transaction unless some are rejected.
    pub(super) fn flush(&mut self) -> OperatorResult<()> {
        if self.buffer.row_count() == 0 {
            return Ok(());
        }

        // Free the buffer, because a job may have many sinks that are mostly idle.
        let buffer = std::mem::take(&mut self.buffer);
        let started_at = Instant::now();
        let written =
            if self.sink.keys.is_empty() { self.write_appends(&buffer) } else { self.write_changes(&buffer) };
        if let Err(error) = written {
            self.buffer = buffer;
            return Err(self.screen.bad_rows().with_remedy(error));
        }
        self.flush_size.record(buffer.row_count(), started_at.elapsed());
        Ok(())
    }

    fn destination(&self) -> (&SinkConnection, &JdbcWriteTarget) {
        match &self.staging {
            Some(staging) => (&staging.connection, &staging.table),
            None => (&self.connection, &self.sink.target),
        }
    }

    /// Whether flushed rows become visible only when their checkpoint is complete.
    pub(super) fn commits_at_checkpoints(&self) -> bool {
        self.pending.is_some() && self.staging.is_none()
    }

    /// Writes all rows at once. Returns false, and writes none, if rejected rows must be isolated.
    fn try_append_all(&mut self, buffer: &Buffer) -> OperatorResult<bool> {
        let lines = &buffer.appended_rows;
        let count = buffer.appended_row_count;
        let may_wait = self.has_related_tables();
        if let (Some(pending), None) = (&mut self.pending, &self.staging) {
            if may_wait || pending.needs_dry_run() {
                return Ok(false);
            }
            return pending.push(lines, count).map(|()| true);
        }

        let (connection, target) = self.destination();
        let isolates_bad_rows = self.screen.bad_rows().is_tolerant();
        connection.write(|session| match session.write(target, Rows::Appends { lines, count }) {
            Err(failure) if isolates_bad_rows && is_rejection(&failure) => {
                session.roll_back().map(|()| false)
            }
            Err(failure) if may_wait && violates_foreign_key(&failure) => session.roll_back().map(|()| false),
            written => written.map(|()| true),
        })
    }

    /// Appends the rows that the table accepts.
    fn append_accepted(&mut self, changes: &[Change<'_>]) -> OperatorResult<Rejections> {
        let (connection, target) = self.destination();
        let sql = if self.has_related_tables() { self.row_sql() } else { None };
        let batch =
            ChangeBatch { target, sql, changes, isolates_bad_rows: self.screen.bad_rows().is_tolerant() };
        let (Some(pending), None) = (&self.pending, &self.staging) else {
            return connection.write(|session| batch.apply(&mut Steps::committing(session)));
        };

        let rejections = pending.dry_run(&batch)?;
        let accepted = changes.iter().enumerate().filter(|(index, _)| !rejections.contains_key(index));
        let lines = Vec::from_iter(accepted.filter_map(|(_, change)| change.row));
        if let Some(pending) = &mut self.pending {
            pending.push(&lines.concat(), lines.len())?;
        }
        Ok(rejections)
    }

    fn write_appends(&mut self, buffer: &Buffer) -> OperatorResult<()> {
        if self.try_append_all(buffer)? {
            return Ok(());
        }

        let lines = buffer.appended_rows.split_inclusive(|byte| *byte == b'\n');
        let changes = Vec::from_iter(lines.map(|line| Change { key: &[], row: Some(line) }));
        let rejections = self.append_accepted(&changes)?;
        let may_wait = self.has_related_tables();
        for (index, rejection) in rejections {
            let input = buffer.input.row(index as u64);
            if may_wait && violates_foreign_key(&rejection.failure) {
                let id = self.next_append_id.to_be_bytes();
                self.next_append_id += 1;
                self.start_waiting(Change { key: &id, row: changes[index].row }, input, rejection);
            } else {
                self.reject(&input, &rejection)?;
            }
        }
        Ok(())
    }

    fn write_changes(&mut self, buffer: &Buffer) -> OperatorResult<()> {
        let mut entries = Vec::from_iter(&buffer.latest_changes);
        entries.sort_unstable_by_key(|(_, (number, _))| *number);
        let changes =
            Vec::from_iter(entries.iter().map(|(key, (_, row))| Change { key, row: row.as_deref() }));
        let mut rejections = self.apply(&changes)?;

        let mut invalid_keys = Vec::new();
        for (index, (key, (number, row))) in entries.into_iter().enumerate() {
            self.stop_waiting(key)?;
            let Some(rejection) = rejections.remove(&index) else { continue };
            let input = buffer.input.row(*number);
            // A later row of the key could not be encoded.
            if self.screen.is_pending(&input)? {
                continue;
            }

            if is_conflict(&rejection.failure) {
                self.start_waiting(Change { key, row: row.as_deref() }, input, rejection);
            } else {
                self.reject(&input, &rejection)?;
                invalid_keys.push(key.clone());
            }
        }
        if self.is_replacing { self.delete_keys(&invalid_keys) } else { Ok(()) }
    }

    pub(super) fn row_sql(&self) -> Option<RowSql<'_>> {
        self.sql_for(self.checked.as_deref()?)
    }

    /// Like [`Self::row_sql`], but also for a view, whose changes can be part of a cycle between tables.
    pub(super) fn cycle_sql(&self) -> Option<RowSql<'_>> {
        self.sql_for(self.checked.as_deref().or(self.view.as_ref())?)
    }

    fn sql_for<'a>(&'a self, checked: &'a CheckedTarget) -> Option<RowSql<'a>> {
        if self.staging.is_some() {
            return None;
        }
        let Relations { referrers, update_referrers, .. } = &self.relations;
        Some(RowSql { target: &self.sink.target, checked, referrers, update_referrers })
    }

    /// Writes the changes that the table accepts. None cascades to a related table.
    pub(super) fn apply(&mut self, changes: &[Change<'_>]) -> OperatorResult<Rejections> {
        if changes.is_empty() {
            return Ok(Rejections::new());
        }
        if self.commits_at_checkpoints() {
            return self.append_accepted(changes).map_err(|error| self.screen.bad_rows().with_remedy(error));
        }
        if self.checked.is_none()
            && self.staging.is_none()
            && let Some(key) = self.relations.referrers.iter().find(|key| key.cascades())
            && changes.iter().any(|change| change.row.is_none())
        {
            return Err(self.sink.view_cascade_error("a delete", key, "ALL"));
        }

        let (connection, target) = self.destination();
        let isolates_bad_rows = self.screen.bad_rows().is_tolerant();
        let batch = ChangeBatch { target, sql: self.row_sql(), changes, isolates_bad_rows };
        let mut has_deadlocked = false;
        let rejections = connection.write(|session| {
            batch
                .apply(&mut Steps::committing(session))
                .inspect_err(|failure| has_deadlocked |= is_deadlock(failure))
        });
        self.is_contended |= has_deadlocked;
        rejections.map_err(|error| self.screen.bad_rows().with_remedy(error))
    }

    /// Deletes the earlier rows of rejected keys. A row remains if the table rejects its delete too.
    pub(super) fn delete_keys(&mut self, keys: &[Vec<u8>]) -> OperatorResult<()> {
        self.apply(&Vec::from_iter(keys.iter().map(|key| Change { key, row: None }))).map(drop)
    }
}
