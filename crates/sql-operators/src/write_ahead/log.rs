//! Holds changes back until their inverse is in the undo log.
//!
//! Invariant: applying the records after a barrier from the newest to the oldest leaves each logged key with
//! its row at that barrier. The changes are emitted in their order.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::{Int8Array, RecordBatch, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::data::batch::Rows;
use streamkeeper_dataflow::snapshot::undo_log::{LogPosition, UndoLog};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::spec::{UndoScope, WriteAheadSpec};
use crate::calc::changelog_schema;
use crate::change_buffer::{is_retraction, split_kinds};
use crate::join::key_types;
use crate::keys::{GroupTable, key_columns};
use crate::upserts::without_old_rows;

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

/// Changes that are emitted once the log is durable up to `position`.
struct WaitingChanges {
    position: LogPosition,
    changes: RecordBatch,
    /// The size of the changes and of their inverses.
    bytes: usize,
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
    waiting: VecDeque<WaitingChanges>,
    waiting_bytes: usize,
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
            waiting: VecDeque::new(),
            waiting_bytes: 0,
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
        let inverses = if to_undo.is_empty() { None } else { Some(self.invert(&rows, kinds, to_undo)?) };

        let changes = changes_for_sink(&self.spec, batch)?;
        let bytes = changes.num_bytes() + inverses.as_ref().map_or(0, Rows::num_bytes);
        let position = match (inverses, self.waiting.back()) {
            (Some(inverses), _) => self.log.stage(inverses, changes.num_rows()),
            (None, Some(previous)) => previous.position,
            (None, None) => return out.emit(changes),
        };
        self.waiting.push_back(WaitingChanges { position, changes, bytes });
        self.waiting_bytes += bytes;

        if self.waiting_bytes >= MAX_WAITING_BYTES {
            return self.flush(out);
        }
        let now_ms = self.clock.now_ms();
        if *self.append_at.get_or_insert_with(|| now_ms + self.log.pause_left_ms()) <= now_ms {
            return self.emit_oldest(out);
        }
        Ok(())
    }

    /// Emits at least the oldest waiting changes. If another subtask has written their record, the newer ones wait
    /// for the next append.
    pub(super) fn emit_oldest(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        match self.waiting.front() {
            Some(oldest) => self.emit_through(oldest.position, out),
            None => Ok(()),
        }
    }

    /// Emits all waiting changes, after an append if they need one.
    pub(super) fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        match self.waiting.back() {
            Some(newest) => self.emit_through(newest.position, out),
            None => Ok(()),
        }
    }

    fn emit_through(
        &mut self,
        position: LogPosition,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let durable = self.log.sync(position)?;
        let count = self.waiting.partition_point(|waiting| waiting.position <= durable);
        self.append_at = (count < self.waiting.len()).then(|| self.clock.now_ms() + self.log.pause_left_ms());
        for waiting in self.waiting.drain(..count) {
            self.waiting_bytes -= waiting.bytes;
            out.emit(waiting.changes)?;
        }
        Ok(())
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
