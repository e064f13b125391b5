//! Keep-first deduplication in event time: emits the first row of each key once the watermark guarantees that
//! no earlier row can arrive.
//!
//! Invariants: one row is emitted per key, and it is never retracted. As in Flink, a row that is earlier than
//! the watermark is late.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int64Type, Schema, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{OperatorContext, Output};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::join::row_store::RowStore;
use super::join::{fingerprint, key_types, millis, placeholder_key_table};
use super::keyed::containers::list_by_key;
use super::keyed::{KeyedLogic, KeyedOperator, KeyedStateDescriptor, KeyedStorage, LastAccess};
use super::keys::{GroupTable, key_columns};

const PENDING_STATE: &str = "first-rows";
const EMITTED_STATE: &str = "first-rows-given";
const OUTPUT_ROWS: usize = 8192;

/// Operator that emits the first row of each key.
pub type FirstRows = KeyedOperator<FirstRowsState>;

/// State and logic of [`FirstRows`].
pub struct FirstRowsState {
    metrics: Arc<TaskMetrics>,
    columns: Vec<Field>,
    schema: SchemaRef,
    key_indices: Vec<usize>,
    time_column: usize,
    table: GroupTable,
    rows: RowStore,
    /// The status of each key, indexed by key id.
    statuses: Vec<FirstRowStatus>,
    /// The keys with a pending row, ordered by its event time.
    pending_by_time: BTreeSet<(Timestamp, u32)>,
    watermark: Timestamp,
}

/// The status of a key's first row.
#[derive(Debug, Clone, Copy)]
enum FirstRowStatus {
    /// The key has no row yet.
    None,
    /// The row is pending, because an earlier one may still arrive.
    Pending { time: Timestamp, slot: u32 },
    /// The row was emitted, and had this event time.
    Emitted(Timestamp),
}

impl FirstRows {
    /// Creates an operator that deduplicates by `keys`, ordered by the event-time column `time`.
    pub fn new(columns: Vec<Field>, keys: Vec<usize>, time: usize) -> Self {
        let schema = to_arrow_schema(&columns);
        Self::from_logic(FirstRowsState {
            metrics: Arc::default(),
            rows: RowStore::new(&schema),
            columns,
            schema,
            key_indices: keys,
            time_column: time,
            table: placeholder_key_table(),
            statuses: Vec::new(),
            pending_by_time: BTreeSet::new(),
            watermark: MIN_WATERMARK,
        })
    }

    /// Sets the state TTL, which starts when the row of a key is emitted. Duplicates do not renew the TTL, so
    /// the first duplicate after expiry is emitted again. Zero disables the TTL.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_state_ttls([ttl])
    }
}

impl FirstRowsState {
    /// Stores each row that is the earliest of its key so far. Returns the number of rows before `watermark`,
    /// which are late.
    fn buffer_earliest(
        &mut self,
        batch: &RecordBatch,
        watermark: Timestamp,
        keys: &mut Vec<u32>,
    ) -> OperatorResult<u64> {
        let times = millis(batch.column(self.time_column), "the time attribute of the deduplication")?;
        self.table.intern(&key_columns(batch, &self.key_indices)?, batch.num_rows(), keys)?;
        self.statuses.resize(self.table.capacity().max(self.statuses.len()), FirstRowStatus::None);

        let mut late = 0;
        let mut earliest: BTreeMap<u32, (Timestamp, u32)> = BTreeMap::new();
        for (row, (time, key)) in (0u32..).zip(times.iter().zip(&*keys)) {
            late += u64::from(*time < watermark);
            let comes_first = match self.statuses[*key as usize] {
                FirstRowStatus::None => true,
                FirstRowStatus::Pending { time: first, .. } => *time < first,
                FirstRowStatus::Emitted(_) => false,
            };
            if *time >= watermark && comes_first {
                let first = earliest.entry(*key).or_insert((*time, row));
                if *time < first.0 {
                    *first = (*time, row);
                }
            }
        }

        let rows = UInt32Array::from_iter_values(earliest.values().map(|(_, row)| *row));
        let slots = self.rows.add(take_record_batch(batch, &rows)?)?;
        for ((key, (time, _)), slot) in earliest.into_iter().zip(slots) {
            let previous_status =
                std::mem::replace(&mut self.statuses[key as usize], FirstRowStatus::Pending { time, slot });
            if let FirstRowStatus::Pending { time, slot } = previous_status {
                self.pending_by_time.remove(&(time, key));
                self.rows.remove(slot);
            }
            self.pending_by_time.insert((time, key));
        }

        if late > 0 {
            // Remove the keys that had only late rows.
            let mut empty = keys.clone();
            empty.retain(|key| matches!(self.statuses[*key as usize], FirstRowStatus::None));
            empty.sort_unstable();
            empty.dedup();
            empty.into_iter().for_each(|key| self.table.remove(key));
        }
        Ok(late)
    }

    /// Removes and returns a batch of the pending rows that the watermark has made final.
    fn take_due(
        &mut self,
        watermark: Timestamp,
        last_access: &mut LastAccess,
    ) -> OperatorResult<Option<RecordBatch>> {
        let mut slots = Vec::new();
        let mut keys = Vec::new();
        while slots.len() < OUTPUT_ROWS
            && let Some((time, key)) =
                self.pending_by_time.first().copied().filter(|(time, _)| *time <= watermark)
        {
            self.pending_by_time.pop_first();
            if let FirstRowStatus::Pending { slot, .. } =
                std::mem::replace(&mut self.statuses[key as usize], FirstRowStatus::Emitted(time))
            {
                slots.push(slot);
                keys.push(key);
            }
        }

        last_access.touch(0, &keys);
        if slots.is_empty() {
            return Ok(None);
        }

        let batch = RecordBatch::try_new(Arc::clone(&self.schema), self.rows.gather(&slots)?)?;
        slots.into_iter().for_each(|slot| self.rows.remove(slot));
        Ok(Some(batch))
    }

    /// The state schema for keys whose row was emitted: the key and the row's event time.
    fn emitted_schema(&self) -> SchemaRef {
        let types = key_types(&self.columns, &self.key_indices).into_iter().enumerate();
        let mut fields: Vec<_> = types.map(|(i, t)| ArrowField::new(format!("$key{i}"), t, true)).collect();
        fields.push(ArrowField::new("$time", ArrowType::Int64, true));
        Arc::new(Schema::new(fields))
    }
}

impl KeyedStorage for FirstRowsState {
    fn table(&self) -> &GroupTable {
        &self.table
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.table
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let fingerprint = fingerprint(&self.columns, &self.key_indices);
        let descriptor = |name, keys, schema| KeyedStateDescriptor {
            name,
            fingerprint: fingerprint.clone(),
            keys,
            schema,
            layout: None,
        };
        Ok(vec![
            descriptor(EMITTED_STATE, (0..self.key_indices.len()).collect(), self.emitted_schema()),
            descriptor(PENDING_STATE, self.key_indices.clone(), self.schema.clone()),
        ])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.table = GroupTable::new(&key_types(&self.columns, &self.key_indices))?;
        self.rows = RowStore::new(&self.schema);
        self.statuses = Vec::new();
        self.pending_by_time.clear();
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.key_indices
    }

    fn bytes(&self, new_keys: usize) -> usize {
        let pending_bytes = self.pending_by_time.len() * size_of::<(Timestamp, u32)>() * 3 / 2;
        self.table.bytes(new_keys)
            + vector_bytes(&self.statuses, self.table.capacity_with(new_keys))
            + self.rows.memory_bytes()
            + pending_bytes
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        if state == 1 {
            let slots = list_by_key(ids, owners, |id| match self.statuses[id as usize] {
                FirstRowStatus::Pending { slot, .. } => Some(slot),
                _ => None,
            });
            return self.rows.export(&slots, None);
        }

        let emitted = list_by_key(ids, owners, |id| match self.statuses[id as usize] {
            FirstRowStatus::Emitted(time) => Some((id, time)),
            _ => None,
        });
        let (keys, times): (Vec<u32>, Vec<Timestamp>) = emitted.into_iter().unzip();
        let mut columns = self.table.key_columns(&keys)?;
        columns.push(Arc::new(Int64Array::from(times)));
        Ok(columns)
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let mut keys = Vec::new();
        if state == 1 {
            return self.buffer_earliest(&rows, MIN_WATERMARK, &mut keys).map(drop);
        }

        let times = rows.column(self.key_indices.len()).as_primitive::<Int64Type>().values();
        self.table.intern(&rows.columns()[..self.key_indices.len()], rows.num_rows(), &mut keys)?;
        self.statuses.resize(self.table.capacity().max(self.statuses.len()), FirstRowStatus::None);
        keys.iter()
            .zip(times)
            .for_each(|(key, time)| self.statuses[*key as usize] = FirstRowStatus::Emitted(*time));
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            let status = std::mem::replace(&mut self.statuses[*id as usize], FirstRowStatus::None);
            if let FirstRowStatus::Pending { time, slot } = status {
                self.pending_by_time.remove(&(time, *id));
                self.rows.remove(slot);
            }
        }
        self.table.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.rows.compact()
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.statuses);
        let due = std::mem::take(&mut self.pending_by_time).into_iter();
        self.pending_by_time = due.filter_map(|(time, key)| Some((time, keys.get(key)?))).collect();
        let pending_slots = self.statuses.iter_mut().filter_map(|status| match status {
            FirstRowStatus::Pending { slot, .. } => Some(slot),
            _ => None,
        });
        self.rows.retain_slots(pending_slots).map(drop)
    }
}

impl KeyedLogic for FirstRowsState {
    fn has_pending_rows(&self, id: u32) -> bool {
        matches!(self.statuses[id as usize], FirstRowStatus::Pending { .. })
    }

    fn due(&self, id: u32) -> Timestamp {
        match self.statuses[id as usize] {
            FirstRowStatus::Pending { time, .. } => time,
            FirstRowStatus::None | FirstRowStatus::Emitted(_) => Timestamp::MAX,
        }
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
        let mut keys = Vec::new();
        let late = self.buffer_earliest(&batch, self.watermark, &mut keys)?;
        last_access.touch_without_renewal(&keys);
        if late > 0 {
            self.metrics.num_late_records_dropped.add(late);
        }
        Ok(())
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        while let Some(rows) = self.take_due(watermark, last_access)? {
            out.emit(rows)?;
        }
        self.watermark = self.watermark.max(watermark);
        Ok(())
    }
}
