//! `SESSION` as a table function: rows wait, in memory or spilled by key, until their session closes.
//!
//! Invariant: each row is emitted once, with the final bounds of its session.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int64Type, Schema, SchemaRef};
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::WindowTableFunctionSpec;
use streamkeeper_types::schema::to_arrow_schema;

use super::session::{SessionSet, resolve_merged_slots};
use super::window_columns::WindowColumns;
use crate::external_sort::rows_per_batch;
use crate::join::row_store::RowStore;
use crate::join::{key_types, placeholder_key_table};
use crate::keyed::{KeyedLogic, KeyedStateDescriptor, KeyedStorage, LastAccess};
use crate::keys::{GroupTable, key_columns};

const STATE: &str = "session-rows";

/// Approximate size of a row's entry in its session's list, including spare capacity.
const MEMBER_BYTES: usize = 16;

/// The rows of open sessions.
pub(super) struct SessionRows {
    columns: WindowColumns,
    gap_ms: i64,
    keys: Vec<usize>,
    key_types: Vec<ArrowType>,
    input: SchemaRef,
    metrics: Arc<TaskMetrics>,
    table: GroupTable,
    open_sessions: SessionSet,
    rows: RowStore,
    /// The row slots of each session, indexed by session slot.
    members: Vec<Vec<u32>>,
    watermark: Timestamp,
}

/// Rows, each with the bounds of its session.
#[derive(Default)]
struct SessionMembers {
    slots: Vec<u32>,
    starts: Vec<i64>,
    ends: Vec<i64>,
}

impl SessionMembers {
    fn extend(&mut self, slots: &[u32], start: i64, end: i64) {
        self.slots.extend_from_slice(slots);
        self.starts.resize(self.slots.len(), start);
        self.ends.resize(self.slots.len(), end);
    }
}

impl SessionRows {
    pub(super) fn new(
        spec: &WindowTableFunctionSpec,
        columns: WindowColumns,
        gap_ms: i64,
    ) -> OperatorResult<Self> {
        if gap_ms <= 0 {
            return Err(OperatorError::fatal("the gap of a session window must be positive"));
        }
        let input = to_arrow_schema(&spec.input);
        Ok(Self {
            columns,
            gap_ms,
            keys: spec.keys.clone(),
            key_types: key_types(&spec.input, &spec.keys),
            rows: RowStore::new(&input),
            input,
            metrics: Arc::default(),
            table: placeholder_key_table(),
            open_sessions: SessionSet::default(),
            members: Vec::new(),
            watermark: MIN_WATERMARK,
        })
    }

    /// Adds rows with the intervals that they cover, and returns the id of each row's key. A late row that
    /// joins no open session is dropped.
    fn insert(
        &mut self,
        batch: RecordBatch,
        (starts, ends): (&[i64], &[i64]),
        is_late: impl Fn(i64) -> bool,
    ) -> OperatorResult<Vec<u32>> {
        let mut ids = Vec::new();
        self.table.intern(&key_columns(&batch, &self.keys)?, batch.num_rows(), &mut ids)?;

        let mut merged = Vec::new();
        let mut sessions = Vec::new();
        let mut accepted = Vec::new();
        for (row, slot) in self.rows.add(batch)?.into_iter().enumerate() {
            match self.open_sessions.assign(ids[row], starts[row], ends[row], is_late(ends[row]), &mut merged)
            {
                Some(session) => {
                    sessions.push(session);
                    accepted.push(slot);
                }
                None => self.rows.remove(slot),
            }
        }
        self.metrics.num_late_records_dropped.add((ids.len() - accepted.len()) as u64);

        resolve_merged_slots(&mut sessions, &merged);
        self.members.resize_with(self.open_sessions.slot_count(), Vec::new);
        for (from, into) in merged {
            let moved = std::mem::take(&mut self.members[from as usize]);
            self.members[into as usize].extend(moved);
            self.open_sessions.release(from);
        }

        for (session, slot) in sessions.into_iter().zip(accepted) {
            self.members[session as usize].push(slot);
        }
        Ok(ids)
    }
}

impl KeyedStorage for SessionRows {
    fn table(&self) -> &GroupTable {
        &self.table
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.table
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let mut fields = self.input.fields().to_vec();
        fields.extend(["$start", "$end"].map(|name| Arc::new(ArrowField::new(name, ArrowType::Int64, true))));
        Ok(vec![KeyedStateDescriptor {
            name: STATE,
            fingerprint: format!("session {} ms, {} keys, {fields:?}", self.gap_ms, self.keys.len()),
            keys: self.keys.clone(),
            schema: Arc::new(Schema::new(fields)),
            layout: None,
        }])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        (self.table, self.open_sessions) = (GroupTable::new(&self.key_types)?, SessionSet::default());
        (self.rows, self.members) = (RowStore::new(&self.input), Vec::new());
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.keys
    }

    fn rows_kept(&self) -> usize {
        self.rows.len()
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        let members =
            vector_bytes(&self.members, self.members.len() + extra_keys) + self.rows.len() * MEMBER_BYTES;
        self.table.bytes(extra_keys) + self.open_sessions.memory_bytes() + self.rows.memory_bytes() + members
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let mut all = SessionMembers::default();
        for (owner, id) in (0u32..).zip(ids) {
            for session in self.open_sessions.sessions_of_key(*id) {
                // Store the session's end only with its last row, so that a new row leaves the others
                // unchanged for incremental checkpoints. Restoring merges the intervals.
                let Some((last, others)) = self.members[session.slot as usize].split_last() else { continue };
                all.extend(others, session.start, session.end.min(session.start.saturating_add(self.gap_ms)));
                all.extend(&[*last], session.start, session.end);
            }
            owners.resize(all.slots.len(), owner);
        }

        let mut columns = self.rows.gather(&all.slots)?;
        columns.extend([all.starts, all.ends].map(|bounds| Arc::new(Int64Array::from(bounds)) as ArrayRef));
        Ok(columns)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let width = self.input.fields().len();
        let [starts, ends] =
            [width, width + 1].map(|at| rows.column(at).as_primitive::<Int64Type>().values());
        self.insert(rows.project(&Vec::from_iter(0..width))?, (starts, ends), |_| false).map(drop)
    }

    fn forget(&mut self, ids: &[u32]) {
        for session in ids.iter().flat_map(|id| self.open_sessions.remove_key(*id)) {
            let members = std::mem::take(&mut self.members[session.slot as usize]);
            members.into_iter().for_each(|slot| self.rows.remove(slot));
        }
        self.table.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.rows.compact()
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.open_sessions.renumber(keys).apply(&mut self.members);
        self.rows.retain_slots(self.members.iter_mut().flatten()).map(drop)
    }
}

impl KeyedLogic for SessionRows {
    fn due(&self, id: u32) -> Timestamp {
        self.open_sessions.first_end(id).map_or(Timestamp::MAX, |end| self.columns.clock.fires_at(end))
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        Some(&mut self.watermark)
    }

    fn adopt(&mut self, context: &OperatorContext) {
        self.metrics = Arc::clone(&context.metrics);
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (batch, starts) = self.columns.timed_rows(batch)?;
        let ends: Vec<i64> = starts.iter().map(|start| start.saturating_add(self.gap_ms)).collect();
        let clock = self.columns.clock;
        let watermark = self.watermark;
        let mut ids = self.insert(batch, (&starts, &ends), |end| clock.fires_at(end) <= watermark)?;
        last_access.touch(0, &ids);

        // Remove the keys that had only late rows.
        ids.retain(|id| self.open_sessions.first_end(*id).is_none());
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().for_each(|id| self.table.remove(id));
        Ok(())
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.watermark = self.watermark.max(watermark);
        let clock = self.columns.clock;
        let batch_rows = rows_per_batch(self.rows.memory_bytes(), self.rows.len());

        let mut closed = SessionMembers::default();
        let mut keys = Vec::new();
        let mut emptied = Vec::new();
        while let Some((key, session, is_last)) =
            self.open_sessions.pop_due(|end| clock.fires_at(end) <= watermark)
        {
            closed.extend(
                &std::mem::take(&mut self.members[session.slot as usize]),
                session.start,
                session.end,
            );
            self.open_sessions.release(session.slot);
            keys.push(key);
            emptied.extend(is_last.then_some(key));
        }

        last_access.touch(0, &keys);
        emptied.into_iter().for_each(|key| self.table.remove(key));

        let bounds = closed.starts.chunks(batch_rows).zip(closed.ends.chunks(batch_rows));
        for (slots, (starts, ends)) in closed.slots.chunks(batch_rows).zip(bounds) {
            out.emit(self.columns.append_window_columns(self.rows.gather(slots)?, starts, ends)?)?;
            slots.iter().for_each(|slot| self.rows.remove(*slot));
        }
        Ok(())
    }
}
