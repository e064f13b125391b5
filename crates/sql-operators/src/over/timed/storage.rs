//! How the state of a timed OVER aggregation is measured, exported and restored.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_types::schema::{TypeKind, to_arrow_schema};

use super::{FrameRows, TimedOverState};
use crate::aggregate::{Aggregates, Layout, growth};
use crate::join::row_store::{CapturedChunk, RowStore, split_extra};
use crate::join::{key_types, millis};
use crate::keyed::{KeyedStateDescriptor, KeyedStorage, PendingRows};
use crate::keys::GroupTable;
use crate::over::OverSpec;

const ROWS_STATE: &str = "over-rows";
const ACCUMULATORS_STATE: &str = "over-accumulators";
/// Approximate size of the entry for a row that is buffered or in a frame.
const ROW_ENTRY_BYTES: usize = 32;

impl KeyedStorage for TimedOverState {
    fn table(&self) -> &GroupTable {
        &self.keys
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.keys
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let OverSpec { input, partition, aggregates, .. } = &self.spec;
        let types = key_types(input, partition);
        let keys = (0..).map(|i| format!("$key{i}")).zip(&types);
        let mut state: Vec<_> = keys.map(|(name, t)| ArrowField::new(name, t.clone(), true)).collect();
        state.extend(["$last", "$expires"].map(|name| ArrowField::new(name, ArrowType::Int64, true)));
        let head = format!("over {} by {types:?}:", self.extent.stored_text());
        let layout = Layout::new(head, state, aggregates, self.has_sliding_frames())?;
        Ok(vec![
            KeyedStateDescriptor::for_accumulators(
                ACCUMULATORS_STATE,
                layout,
                (0..partition.len()).collect(),
            ),
            KeyedStateDescriptor::for_numbered_rows(ROWS_STATE, &self.columns, partition),
        ])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.keys = GroupTable::new(&key_types(&self.spec.input, &self.spec.partition))?;
        let mut calls = self.spec.aggregates.clone();
        for call in calls.iter_mut().filter(|call| call.function == AggregateFunction::DenseRank) {
            // The rank counts the values of this column.
            call.args = vec![self.columns.len()];
            call.arg_types = vec![TypeKind::Boolean.into()];
        }
        self.aggregates = Aggregates::for_over_frames(&calls, self.has_sliding_frames())?;
        self.rows = RowStore::new(&to_arrow_schema(&self.columns));
        self.cleanup_timers.clear();
        (self.pending, self.frames) = (PendingRows::new(), Vec::new());
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.spec.partition
    }

    fn rows_kept(&self) -> usize {
        self.keys.len() + self.rows.len()
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        let keys = self.keys.capacity_with(extra_keys);
        self.keys.bytes(extra_keys)
            + self.aggregates.memory_bytes(keys)
            + self.pending.memory_bytes(keys)
            + vector_bytes(&self.frames, if self.has_sliding_frames() { keys } else { 0 })
            + self.rows.memory_bytes()
            + self.rows.len() * ROW_ENTRY_BYTES
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        if state == 0 {
            owners.extend(0..ids.len() as u32);
            let mut columns = self.keys.key_columns(ids)?;
            let time_column = |pick: fn(&FrameRows) -> Timestamp| -> ArrayRef {
                let value = |id: &u32| self.frames.get(*id as usize).map_or(MIN_WATERMARK, pick);
                Arc::new(Int64Array::from_iter_values(ids.iter().map(value)))
            };
            columns.extend([time_column(|frame| frame.last_row_time), time_column(|frame| frame.expires_at)]);
            columns.extend(self.aggregates.state(ids)?);
            return Ok(columns);
        }

        for frame in ids.iter().filter_map(|id| self.frames.get(*id as usize)) {
            drop(growth::reserve_copy(frame.rows.len(), 0)?);
        }
        self.rows.export_numbered(ids, owners, |key| {
            let frame = self.frames.get(key as usize).into_iter().flat_map(|frame| &frame.rows);
            let pending = self.pending.rows_of_key(key).iter().map(|pending| (pending.row, pending.position));
            frame.map(|(_, slot)| *slot).zip(i32::MIN..0).chain(pending)
        })
    }

    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        (state == 1).then(|| self.rows.capture_numbered(self.numbered_rows()))
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        if state == 0 {
            return self.restore_accumulators(&rows);
        }

        let (rows, numbers) = split_extra(&rows)?;
        let times = match self.time_column {
            Some(time) => millis(rows.column(time), "the time attribute of the OVER window")?,
            None => vec![0; rows.num_rows()],
        };
        let keys = self.intern_keys(&rows)?;
        let slots = self.rows.add(rows)?;
        let parts = numbers.iter().zip(times).zip(keys).zip(slots);
        self.loaded_rows.extend(parts.map(|(((number, time), key), slot)| (*number, time, key, slot)));
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        self.aggregates.grow(self.keys.capacity());
        self.pending.remove_keys(ids, |slot| self.rows.remove(slot));
        for id in ids {
            if let Some(frame) = self.frames.get_mut(*id as usize).map(std::mem::take) {
                self.cleanup_timers.remove(&(frame.expires_at, *id));
                frame.rows.iter().for_each(|(_, slot)| self.rows.remove(*slot));
            }
            self.aggregates.reset(*id);
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.rows.compact()
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.aggregates.grow(self.pending.key_capacity());
        self.aggregates.renumber(keys)?;
        self.pending.renumber(keys);
        keys.apply(&mut self.frames);
        let expiring = std::mem::take(&mut self.cleanup_timers).into_iter();
        self.cleanup_timers = expiring.filter_map(|(time, key)| Some((time, keys.get(key)?))).collect();
        let frame = self.frames.iter_mut().flat_map(|frame| &mut frame.rows).map(|(_, slot)| slot);
        self.rows.retain_slots(frame.chain(self.pending.rows_mut())).map(drop)
    }
}
