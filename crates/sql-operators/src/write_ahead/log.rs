//! Holds changes back until their inverse is in the undo log.
//!
//! Invariant: applying the records after a barrier from the newest to the oldest leaves each logged key with
//! its row at that barrier. The changes are emitted in their order.

use std::sync::Arc;

use arrow::array::{Int8Array, RecordBatch, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::data::batch::{Batch, Rows};
use streamkeeper_dataflow::snapshot::undo_log::UndoLog;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::spec::{UndoScope, WriteAheadSpec};
use crate::calc::changelog_schema;
use crate::change_buffer::{is_retraction, split_kinds};
use crate::join::key_types;
use crate::keys::{GroupTable, key_columns};
use crate::upserts::without_old_rows;

/// After an append for [`BUSY_ROWS`] or more, the next one waits this multiple of its duration. A busy task
/// then spends at most a fifth of its time on small appends.
const BUSY_PAUSE_FACTOR: Timestamp = 4;
const BUSY_ROWS: usize = 256;

/// Limits the rate of requests to the storage, and so the number of segments.
const MIN_PAUSE_MS: Timestamp = 50;
const MAX_PAUSE_MS: Timestamp = 1_000;

/// Waiting changes of this size end the pause.
const MAX_WAITING_BYTES: usize = 8 << 20;

/// The set of logged keys is cleared at this size. Logging a key again is harmless.
const MAX_LOGGED_KEY_BYTES: usize = 4 << 20;

/// Removes the old rows that only the undo log needs.
pub(super) fn changes_for_sink(spec: &WriteAheadSpec, batch: RecordBatch) -> OperatorResult<RecordBatch> {
    let (_, kinds) = split_kinds(&batch, "an upsert sink")?;
    if !spec.has_merged_updates || !kinds.contains(&UPDATE_BEFORE) {
        return Ok(batch);
    }
    without_old_rows(&batch, kinds)
}

/// Appends to an undo log with group commit.
pub(super) struct LogWriter {
    spec: WriteAheadSpec,
    scope: UndoScope,
    schema: SchemaRef,
    log: Box<dyn UndoLog>,
    clock: Arc<dyn Clock>,
    /// The keys that have changed since the last barrier. Their further changes need no record.
    logged_keys: GroupTable,
    /// Indexed by the ids of `logged_keys`. False until the key's first change is seen.
    is_logged: Vec<bool>,
    /// The parts of the next record. The rows of each part are in reverse order.
    inverses: Vec<RecordBatch>,
    waiting: Vec<RecordBatch>,
    waiting_bytes: usize,
    /// The end of the pause after the last append, in monotonic time.
    pause_ends_ms: Timestamp,
    /// When the waiting changes are due, in processing time.
    append_at: Option<Timestamp>,
}

impl LogWriter {
    pub(super) fn new(
        spec: WriteAheadSpec,
        scope: UndoScope,
        log: Box<dyn UndoLog>,
        clock: Arc<dyn Clock>,
    ) -> OperatorResult<Self> {
        Ok(Self {
            schema: changelog_schema(&spec.columns, true),
            logged_keys: GroupTable::new(&key_types(&spec.columns, &spec.primary_key))?,
            is_logged: Vec::new(),
            inverses: Vec::new(),
            waiting: Vec::new(),
            waiting_bytes: 0,
            pause_ends_ms: clock.steady_ms(),
            append_at: None,
            spec,
            scope,
            log,
            clock,
        })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.waiting_bytes + self.logged_keys.bytes(0) + self.is_logged.capacity()
    }

    pub(super) fn append_at(&self) -> Option<Timestamp> {
        self.append_at
    }

    /// Emits the changes now if they need no record, and otherwise after the next append.
    pub(super) fn write(
        &mut self,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (rows, kinds) = split_kinds(&batch, "an upsert sink")?;
        let to_undo = self.changes_to_undo(&rows, kinds)?;
        if !to_undo.is_empty() {
            let inverse = self.invert(&rows, kinds, to_undo)?;
            self.waiting_bytes += inverse.num_bytes();
            self.inverses.push(inverse);
        }

        let changes = changes_for_sink(&self.spec, batch)?;
        if self.inverses.is_empty() {
            return out.emit(changes);
        }
        self.waiting_bytes += changes.num_bytes();
        self.waiting.push(changes);

        let pause_left_ms = self.pause_ends_ms - self.clock.steady_ms();
        if pause_left_ms <= 0 || self.waiting_bytes >= MAX_WAITING_BYTES {
            return self.flush(out);
        }
        self.append_at.get_or_insert(self.clock.now_ms() + pause_left_ms);
        Ok(())
    }

    /// Appends the next record, and emits the changes that have waited for it.
    pub(super) fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        if self.inverses.is_empty() {
            return Ok(());
        }
        let mut record = Vec::new();
        RecordBatch::concat(self.inverses.drain(..).rev().collect())?.encode(&mut record)?;

        let started_ms = self.clock.steady_ms();
        self.log.append(&record)?;
        let ended_ms = self.clock.steady_ms();
        let is_busy = self.waiting.iter().map(RecordBatch::num_rows).sum::<usize>() >= BUSY_ROWS;
        let pause_ms = if is_busy { BUSY_PAUSE_FACTOR * (ended_ms - started_ms) } else { 0 };
        self.pause_ends_ms = ended_ms + pause_ms.clamp(MIN_PAUSE_MS, MAX_PAUSE_MS);

        self.append_at = None;
        self.waiting_bytes = 0;
        self.waiting.drain(..).try_for_each(|changes| out.emit(changes))
    }

    pub(super) fn on_barrier(&mut self, checkpoint: CheckpointId) -> OperatorResult<()> {
        debug_assert!(self.waiting.is_empty(), "a barrier must not overtake waiting changes");
        self.log.on_barrier(checkpoint);
        self.clear_logged_keys()
    }

    pub(super) fn on_checkpoint_complete(&mut self) {
        self.log.on_checkpoint_complete();
    }

    fn clear_logged_keys(&mut self) -> OperatorResult<()> {
        self.logged_keys = GroupTable::new(&key_types(&self.spec.columns, &self.spec.primary_key))?;
        self.is_logged = Vec::new();
        Ok(())
    }

    /// The positions of the changes that need a record.
    fn changes_to_undo(&mut self, rows: &RecordBatch, kinds: &[i8]) -> OperatorResult<Vec<u32>> {
        let mut positions: Vec<u32> = (0..kinds.len() as u32).collect();
        if self.scope == UndoScope::AllChanges && !self.spec.retains_retractions {
            if self.logged_keys.bytes(0) > MAX_LOGGED_KEY_BYTES {
                self.clear_logged_keys()?;
            }
            let mut ids = Vec::new();
            self.logged_keys.intern(&key_columns(rows, &self.spec.primary_key)?, kinds.len(), &mut ids)?;
            self.is_logged.resize(self.logged_keys.capacity(), false);
            positions
                .retain(|row| !std::mem::replace(&mut self.is_logged[ids[*row as usize] as usize], true));
        }

        positions.retain(|row| match kinds[*row as usize] {
            INSERT => true,
            UPDATE_AFTER => !self.spec.has_merged_updates,
            _ => self.scope == UndoScope::AllChanges,
        });
        Ok(positions)
    }

    /// The inverses of the changes at `positions`, newest first. The inverse of an addition has only the values
    /// that a delete needs, so that the log does not preserve a value that the sink rejects.
    fn invert(
        &self,
        rows: &RecordBatch,
        kinds: &[i8],
        mut positions: Vec<u32>,
    ) -> OperatorResult<RecordBatch> {
        positions.reverse();
        let is_old_row = |row: &u32| is_retraction(kinds[*row as usize]);
        let inverse_kinds = Int8Array::from_iter_values(
            positions.iter().map(|row| if is_old_row(row) { INSERT } else { DELETE }),
        );
        let old_rows: UInt32Array = positions.iter().map(|row| is_old_row(row).then_some(*row)).collect();
        let all_rows = UInt32Array::from(positions);

        let mut columns = Vec::new();
        for (index, column) in rows.columns().iter().enumerate() {
            let selected = if self.spec.delete_columns.contains(&index) { &all_rows } else { &old_rows };
            columns.push(take(column, selected, None)?);
        }
        columns.push(Arc::new(inverse_kinds));
        Ok(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)
    }
}
