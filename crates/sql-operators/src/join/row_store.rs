//! Row storage for one join input, which keeps rows in the Arrow batches they arrived in.
//!
//! Invariant: a slot identifies one live row until that row is removed, even across compaction. Small batches
//! are merged and batches with mostly dead rows are rewritten; each row is copied at most a constant number
//! of times.

use std::hint::black_box;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Int32Array, Int64Array, RecordBatch, UInt32Array, new_null_array,
};
use arrow::compute::{interleave, interleave_record_batch, take_record_batch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int32Type, Schema, SchemaRef};
use streamkeeper_dataflow::backend::store::RowSelection;
use streamkeeper_dataflow::base::read_ahead::{PREFETCH_ROWS, is_large, read_ahead};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::arrow_batch::interleave_scattered;
use streamkeeper_dataflow::data::batch::{MAX_BATCH_BYTES, Rows};
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::spill::reservation::Reservation;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size::{self, row_bytes, widest_row};
pub(crate) use streamkeeper_sql_expr::gather::NO_ROW;
use streamkeeper_sql_expr::gather::{WIDE_ROWS, take};

use crate::write_times::{WriteTimes, timed_schema};

/// Batches below both this row count and the byte limit are merged. Merging doubles their memory until they are
/// [written through](crate::keyed::write_through), so the usual batches of an exchange are left alone.
const SMALL_BATCH_ROW_LIMIT: usize = 4096;
const SMALL_BATCH_BYTE_LIMIT: usize = 64 << 10;
/// How many small batches are merged at once.
const SMALL_BATCHES_PER_MERGE: usize = 64;
/// Maximum number of rows in a rewritten batch.
const MAX_REWRITTEN_BATCH_ROWS: usize = 1 << 16;
/// Compaction rewrites batches up to this total size, and frees them before it continues.
const REWRITE_CHUNK_BYTES: usize = 4 << 20;
/// The total size of the batches that one call of [`RowStore::compact`] rewrites.
pub(crate) const MAX_COMPACTED_BYTES: usize = 16 << 20;
/// The row budget for rewriting sparse batches when a batch is added. Each added row raises it by four.
const REWRITE_STEP_ROWS: usize = 1 << 12;
/// The number of small batches that are merged at once with [short pauses](RowStore::with_short_pauses).
const MERGE_STEP_BATCHES: usize = 16;
/// A selection of less than 1/N of a batch is copied before it is written to a checkpoint.
const SPARSE_SELECTION_DIVISOR: usize = 8;
/// Rows from this many batches are unlikely to be in the CPU caches.
const MIN_SCATTERED_SOURCES: usize = 16;
/// Name of the extra integer column that a checkpoint stores with each row.
pub(crate) const EXTRA_COLUMN: &str = "$associations";

/// One stored batch, with the slots of its rows.
#[derive(Debug)]
struct Chunk {
    batch: RecordBatch,
    /// Slot of each row; [`NO_ROW`] if the row was removed (is *dead*).
    slots: Vec<u32>,
    live_rows: usize,
    bytes: usize,
}

impl Chunk {
    fn is_small(&self) -> bool {
        self.slots.len() < SMALL_BATCH_ROW_LIMIT && self.bytes < SMALL_BATCH_BYTE_LIMIT
    }
}

/// Stores rows in Arrow batches, and addresses them by stable slots.
#[derive(Debug, Default)]
pub(crate) struct RowStore {
    /// A one-element NULL array for each column, used for padding.
    nulls: Vec<ArrayRef>,
    chunks: Vec<Option<Chunk>>,
    free_chunks: Vec<u32>,
    small_chunks: Vec<u32>,
    /// Chunk and row of each slot.
    positions: Vec<(u32, u32)>,
    free_slots: Vec<u32>,
    /// The number of rows in all chunks, including dead rows.
    rows: usize,
    live_rows: usize,
    /// The total size of all chunks.
    bytes: usize,
    /// An upper bound of the bytes of every row that was ever added.
    max_row_bytes: usize,
    /// Whether sparse batches are rewritten a few at a time.
    has_short_pauses: bool,
    /// The write time of each row. Set if rows expire individually.
    pub(crate) write_times: Option<WriteTimes>,
}

/// The source batches and offsets of selected stored rows.
struct LocatedRows<'a> {
    /// The batches that contain the rows, numbered from 1. Source 0 is the row of NULLs.
    sources: Vec<&'a RecordBatch>,
    /// The source and the offset of each row.
    positions: Vec<(usize, usize)>,
    /// Whether any slot was [`NO_ROW`], which stands for the row of NULLs.
    has_padding: bool,
}

/// The snapshot of a chunk for a checkpoint.
pub struct CapturedChunk {
    batch: RecordBatch,
    /// The indices of the live rows, or `None` if all rows are live.
    rows: Option<Vec<u32>>,
    /// The value of [`EXTRA_COLUMN`] for each row of the batch.
    extra_values: Option<Vec<i32>>,
    /// The write time of each row of the batch.
    write_times: Option<Int64Array>,
}

impl RowStore {
    /// Creates an empty store for rows of this schema.
    pub(crate) fn new(schema: &Schema) -> Self {
        let nulls = schema.fields().iter().map(|f| new_null_array(f.data_type(), 1)).collect();
        Self { nulls, ..Self::default() }
    }

    /// Spreads compaction over the calls of [`RowStore::add`], to shorten the pauses in which readers are
    /// blocked.
    pub(crate) fn with_short_pauses(self) -> Self {
        Self { has_short_pauses: true, ..self }
    }

    /// Removes all rows and frees their memory, but retains the store's settings.
    pub(crate) fn clear(&mut self, schema: &Schema) {
        let write_times = self.write_times.as_ref().map(WriteTimes::empty_with_same_clock);
        *self = Self { write_times, has_short_pauses: self.has_short_pauses, ..Self::new(schema) };
    }

    /// The approximate memory of the store, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let slots = vector_bytes(&self.positions, self.positions.len()) + self.rows * size_of::<u32>();
        let write_times = self.write_times.as_ref().map_or(0, WriteTimes::memory_bytes);
        self.bytes + slots + write_times + vector_bytes(&self.free_slots, self.free_slots.len())
    }

    /// One past the highest allocated slot.
    pub(crate) fn capacity(&self) -> usize {
        self.positions.len()
    }

    /// Number of live rows.
    pub(crate) fn len(&self) -> usize {
        self.live_rows
    }

    pub(crate) fn average_row_bytes(&self) -> usize {
        self.bytes.checked_div(self.rows).map_or(self.max_row_bytes, |bytes| bytes.min(self.max_row_bytes))
    }

    /// An upper bound of [`RowStore::row_bytes`].
    pub(crate) fn widest_row(&self) -> usize {
        self.max_row_bytes
    }

    /// The bytes of a copy of the row in a slot; 0 for [`NO_ROW`].
    pub(crate) fn row_bytes(&self, slot: u32) -> usize {
        self.columns_bytes(0..self.nulls.len(), slot)
    }

    fn columns_bytes(&self, columns: Range<usize>, slot: u32) -> usize {
        let Some((chunk, row)) = self.positions.get(slot as usize) else { return 0 };
        let chunk = self.chunks[*chunk as usize].as_ref().expect("a live row's chunk is kept");
        row_bytes(&chunk.batch.columns()[columns], *row as usize)
    }

    /// Reserves memory for a copy of some columns of the rows in `slots`, if the copy can be large.
    fn reserve(&self, columns: &[usize], slots: &[u32]) -> OperatorResult<Option<Reservation>> {
        if self.max_row_bytes.saturating_mul(slots.len()) <= 2 * MAX_BATCH_BYTES {
            return Ok(None);
        }
        let column_bytes =
            |at: &usize| slots.iter().map(|slot| self.columns_bytes(*at..at + 1, *slot)).sum::<usize>();
        let bytes = columns.iter().map(column_bytes).sum();
        batch_size::reserve(bytes, WIDE_ROWS).map(Some)
    }

    /// Stores all rows of `batch`, and returns their slots.
    pub(crate) fn add(&mut self, batch: RecordBatch) -> OperatorResult<Vec<u32>> {
        let rows = batch.num_rows();
        self.compact_if_needed(rows)?;
        if self.positions.len() + rows >= NO_ROW as usize {
            return Err(OperatorError::fatal(
                "a join holds more than 4 billion rows in one subtask; raise the parallelism",
            ));
        }

        let mut slots = Vec::with_capacity(rows);
        slots.extend(self.free_slots.drain(self.free_slots.len().saturating_sub(rows)..).rev());
        let first_new = self.positions.len();
        self.positions.resize(first_new + rows - slots.len(), (0, 0));
        slots.extend(first_new as u32..self.positions.len() as u32);
        if let Some(times) = &mut self.write_times {
            times.set_to_now(&slots, self.positions.len());
        }

        self.live_rows += rows;
        self.max_row_bytes = self.max_row_bytes.max(widest_row(batch.columns()));
        self.insert_chunk(batch, slots.clone());
        Ok(slots)
    }

    /// The extra memory that growing the slot table needs if `rows` more rows are added, or 0 if they fit.
    pub(crate) fn doubled_bytes(&self, rows: usize) -> usize {
        vector_bytes(&self.positions, self.live_rows + rows) - vector_bytes(&self.positions, 0)
    }

    /// Whether a row has a write time before `cutoff`.
    pub(crate) fn is_expired(&self, slot: u32, cutoff: Timestamp) -> bool {
        self.write_times.as_ref().is_some_and(|times| times.get(slot) < cutoff)
    }

    /// Removes a live row, and frees its slot for reuse.
    pub(crate) fn remove(&mut self, slot: u32) {
        let (chunk_id, row) = self.positions[slot as usize];
        let chunk = self.chunks[chunk_id as usize].as_mut().expect("a live row's chunk is kept");
        debug_assert_eq!(chunk.slots[row as usize], slot);
        chunk.slots[row as usize] = NO_ROW;
        chunk.live_rows -= 1;
        self.live_rows -= 1;
        self.free_slots.push(slot);
        if let Some(times) = &mut self.write_times {
            times.unindex(slot);
        }
        if chunk.live_rows == 0 {
            self.take_chunk(chunk_id);
        }
    }

    /// Removes many live rows, faster than repeated calls to [`RowStore::remove`].
    pub(crate) fn remove_all(&mut self, slots: &[u32]) {
        for slots in slots.chunks(PREFETCH_ROWS) {
            self.prefetch_removals(slots.iter().copied());
            slots.iter().for_each(|slot| self.remove(*slot));
        }
    }

    /// Prefetches the positions of these rows. A slot may be free, or [`NO_ROW`].
    #[inline]
    pub(crate) fn prefetch_positions(&self, slots: impl Iterator<Item = u32>) {
        read_ahead(&self.positions, slots.map(|slot| slot as usize));
    }

    /// Prefetches the memory that removing these rows writes to. A slot may be free, or [`NO_ROW`].
    #[inline]
    pub(crate) fn prefetch_removals(&self, slots: impl Iterator<Item = u32> + Clone) {
        if !is_large(&self.positions) {
            return;
        }

        self.prefetch_positions(slots.clone());
        for (chunk, row) in slots.filter_map(|slot| self.positions.get(slot as usize)) {
            if let Some(chunk) = &self.chunks[*chunk as usize] {
                black_box(chunk.slots.get(*row as usize).copied());
            }
        }
    }

    fn take_chunk(&mut self, id: u32) -> Option<Chunk> {
        let chunk = self.chunks[id as usize].take()?;
        self.rows -= chunk.slots.len();
        self.bytes -= chunk.bytes;
        self.free_chunks.push(id);
        Some(chunk)
    }

    /// Retains the rows whose slots are set in `is_retained`. Returns the mapping from old to new slots.
    pub(crate) fn retain(&mut self, is_retained: &[bool]) -> OperatorResult<Renumbering> {
        let slots = Renumbering::new(is_retained.iter().copied());
        for id in 0..self.chunks.len() {
            let Some(chunk) = &mut self.chunks[id] else { continue };
            for slot in &mut chunk.slots {
                *slot = slots.get(*slot).unwrap_or(NO_ROW);
            }
            chunk.live_rows = chunk.slots.iter().filter(|slot| **slot != NO_ROW).count();
            if chunk.live_rows == 0 {
                self.take_chunk(id as u32);
            }
        }

        slots.apply(&mut self.positions);
        if let Some(times) = &mut self.write_times {
            times.renumber(&slots);
        }
        self.free_slots = Vec::new();
        self.live_rows = slots.len();
        self.compact_if_needed(usize::MAX)?;
        Ok(slots)
    }

    /// Retains only the rows in `slots`, and updates those slots in place. Returns the mapping from old to
    /// new slots.
    pub(crate) fn retain_slots<'a>(
        &mut self,
        slots: impl Iterator<Item = &'a mut u32>,
    ) -> OperatorResult<Renumbering> {
        let slots: Vec<&mut u32> = slots.filter(|slot| **slot != NO_ROW).collect();
        let mut is_retained = vec![false; self.capacity()];
        slots.iter().for_each(|slot| is_retained[**slot as usize] = true);
        let renumbering = self.retain(&is_retained)?;
        slots.into_iter().for_each(|slot| *slot = renumbering.get(*slot).unwrap_or(NO_ROW));
        Ok(renumbering)
    }

    /// Finds the batches and the offsets of these rows.
    fn locate(&self, slots: &[u32]) -> LocatedRows<'_> {
        streamkeeper_sql_expr::work::count(slots.len());
        // Read all positions in a separate pass without unpredictable branches, so that the cache misses
        // overlap.
        let position =
            |slot: &u32| if *slot == NO_ROW { (NO_ROW, 0) } else { self.positions[*slot as usize] };
        let mut positions: Vec<_> =
            slots.iter().map(position).map(|(chunk, row)| (chunk as usize, row as usize)).collect();

        // A direct-mapped cache of chunks with their source numbers. A collision only lists a batch twice.
        let cache_len = self.chunks.len().min(4 * slots.len()).next_power_of_two();
        let mut cache = vec![(usize::MAX, 0); cache_len];
        let mut sources = Vec::new();
        let mut has_padding = false;
        for (source, _) in &mut positions {
            let chunk = *source;
            if chunk == NO_ROW as usize {
                has_padding = true;
                *source = 0;
                continue;
            }

            let cached = &mut cache[chunk & (cache_len - 1)];
            if cached.0 != chunk {
                sources.push(&self.chunks[chunk].as_ref().expect("a live row's chunk is kept").batch);
                *cached = (chunk, sources.len());
            }
            *source = cached.1;
        }
        LocatedRows { sources, positions, has_padding }
    }

    fn interleave_column(&self, column: usize, rows: &LocatedRows<'_>) -> OperatorResult<ArrayRef> {
        // Pass the NULL array only if it is needed: Arrow computes the validity of every row if any source
        // has a NULL, even an unused source.
        let padding = match rows.sources.first() {
            Some(first) if !rows.has_padding => first.column(column),
            _ => &self.nulls[column],
        };
        let mut arrays: Vec<&dyn Array> = vec![padding.as_ref()];
        arrays.extend(rows.sources.iter().map(|batch| batch.column(column).as_ref()));
        if rows.sources.len() >= MIN_SCATTERED_SOURCES {
            return Ok(interleave_scattered(&arrays, &rows.positions)?);
        }
        Ok(interleave(&arrays, &rows.positions)?)
    }

    /// Copies the rows in these slots into columns. [`NO_ROW`] yields NULLs.
    pub(crate) fn gather(&self, slots: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        self.gather_columns(&Vec::from_iter(0..self.nulls.len()), slots)
    }

    /// Copies the given columns of the rows in these slots.
    pub(crate) fn gather_columns(&self, columns: &[usize], slots: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let _reservation = self.reserve(columns, slots)?;
        let located = self.locate(slots);
        if let [only] = located.sources.as_slice()
            && !located.has_padding
        {
            let rows = UInt32Array::from_iter_values(located.positions.iter().map(|(_, row)| *row as u32));
            return columns.iter().map(|column| Ok(take(only.column(*column), &rows)?)).collect();
        }
        columns.iter().map(|column| self.interleave_column(*column, &located)).collect()
    }

    /// The array and the position of one value of a live row; `None` for [`NO_ROW`].
    pub(crate) fn cell(&self, slot: u32, column: usize) -> Option<(&ArrayRef, usize)> {
        let (chunk, row) = *self.positions.get(slot as usize)?;
        Some((self.chunks[chunk as usize].as_ref()?.batch.column(column), row as usize))
    }

    /// Copies one column of the rows in these slots.
    pub(crate) fn column(&self, column: usize, slots: &[u32]) -> OperatorResult<ArrayRef> {
        let _reservation = self.reserve(&[column], slots)?;
        self.interleave_column(column, &self.locate(slots))
    }

    /// Captures all live rows. `extra` maps a slot to its value of [`EXTRA_COLUMN`], if there is one.
    pub(crate) fn capture(&self, extra: Option<&dyn Fn(u32) -> i32>) -> Vec<CapturedChunk> {
        let chunk = |chunk: &Chunk| {
            let rows = (chunk.live_rows < chunk.slots.len()).then(|| {
                let rows = (0u32..).zip(&chunk.slots).filter(|(_, slot)| **slot != NO_ROW);
                rows.map(|(row, _)| row).collect()
            });
            let extra_of_slot =
                |extra: &dyn Fn(u32) -> i32, slot| if slot == NO_ROW { 0 } else { extra(slot) };
            let extra =
                extra.map(|extra| chunk.slots.iter().map(|slot| extra_of_slot(extra, *slot)).collect());
            let write_times = self.write_times.as_ref().map(|times| times.column(&chunk.slots));
            CapturedChunk { batch: chunk.batch.clone(), rows, extra_values: extra, write_times }
        };
        self.chunks.iter().flatten().map(chunk).collect()
    }

    /// Stores a batch whose rows are all live.
    fn insert_chunk(&mut self, batch: RecordBatch, slots: Vec<u32>) {
        if slots.is_empty() {
            return;
        }
        let chunk = Chunk { live_rows: slots.len(), bytes: batch.num_bytes(), batch, slots };
        let id = self.free_chunks.pop().unwrap_or_else(|| {
            self.chunks.push(None);
            (self.chunks.len() - 1) as u32
        });
        for (row, slot) in (0u32..).zip(&chunk.slots) {
            self.positions[*slot as usize] = (id, row);
        }
        self.rows += chunk.slots.len();
        self.bytes += chunk.bytes;
        if chunk.is_small() {
            self.small_chunks.push(id);
        }
        self.chunks[id as usize] = Some(chunk);
    }

    /// Rewrites batches in which more than an eighth of the rows are dead, up to [`MAX_COMPACTED_BYTES`].
    pub(crate) fn compact(&mut self) -> OperatorResult<()> {
        let mut bytes = 0;
        self.rewrite_sparse_chunks(|chunk| {
            let is_chosen = chunk.live_rows * 8 < chunk.slots.len() * 7 && bytes < MAX_COMPACTED_BYTES;
            bytes += if is_chosen { chunk.bytes } else { 0 };
            is_chosen
        })
    }

    fn rewrite_sparse_chunks(&mut self, mut is_sparse: impl FnMut(&Chunk) -> bool) -> OperatorResult<()> {
        let sparse =
            (0u32..).zip(&self.chunks).filter(|(_, chunk)| chunk.as_ref().is_some_and(&mut is_sparse));
        self.rewrite(&sparse.map(|(id, _)| id).collect::<Vec<_>>())
    }

    /// Merges small batches, and rewrites some sparse ones: enough to outpace the `new_rows` that are added.
    fn compact_if_needed(&mut self, new_rows: usize) -> OperatorResult<()> {
        if self.rows > 2 * self.live_rows + MAX_REWRITTEN_BATCH_ROWS {
            let min_rows = new_rows.saturating_mul(4).saturating_add(REWRITE_STEP_ROWS);
            let min_bytes = if self.has_short_pauses { 0 } else { MAX_COMPACTED_BYTES };
            let mut rows = 0;
            let mut bytes = 0;
            self.rewrite_sparse_chunks(|chunk| {
                let is_chosen =
                    chunk.live_rows * 2 <= chunk.slots.len() && (rows < min_rows || bytes < min_bytes);
                if is_chosen {
                    rows += chunk.slots.len();
                    bytes += chunk.bytes;
                }
                is_chosen
            })?;
        }

        let merge_threshold =
            if self.has_short_pauses { MERGE_STEP_BATCHES } else { SMALL_BATCHES_PER_MERGE };
        if self.small_chunks.len() >= merge_threshold {
            let mut ids = std::mem::take(&mut self.small_chunks);
            ids.sort_unstable();
            ids.dedup();
            ids.retain(|id| self.chunks[*id as usize].as_ref().is_some_and(Chunk::is_small));
            self.rewrite(&ids)?;
        }
        Ok(())
    }

    fn rewrite(&mut self, ids: &[u32]) -> OperatorResult<()> {
        let mut old_chunks = Vec::new();
        let mut bytes = 0;
        for id in ids {
            let Some(chunk) = self.take_chunk(*id) else { continue };
            bytes += chunk.bytes;
            old_chunks.push(chunk);
            if bytes >= REWRITE_CHUNK_BYTES {
                self.merge(&std::mem::take(&mut old_chunks))?;
                bytes = 0;
            }
        }
        self.merge(&old_chunks)
    }

    /// Copies the live rows of removed chunks into new chunks.
    fn merge(&mut self, old_chunks: &[Chunk]) -> OperatorResult<()> {
        let mut live = Vec::new();
        for (source, chunk) in old_chunks.iter().enumerate() {
            let rows = chunk.slots.iter().enumerate().filter(|(_, slot)| **slot != NO_ROW);
            live.extend(rows.map(|(row, slot)| ((source, row), *slot)));
        }

        let sources = old_chunks.iter().map(|chunk| &chunk.batch).collect::<Vec<_>>();
        for part in live.chunks(MAX_REWRITTEN_BATCH_ROWS) {
            let (positions, slots): (Vec<_>, Vec<_>) = part.iter().copied().unzip();
            let batch = interleave_record_batch(&sources, &positions)?;
            self.insert_chunk(batch, slots);
        }
        Ok(())
    }

    /// Appends [`EXTRA_COLUMN`] to a schema.
    pub(crate) fn stored_schema(schema: &Schema) -> SchemaRef {
        let mut fields = schema.fields().to_vec();
        fields.push(Arc::new(ArrowField::new(EXTRA_COLUMN, ArrowType::Int32, true)));
        Arc::new(Schema::new(fields))
    }
}

/// The sequence numbers to checkpoint for a key's rows, from each row's sort key and tie-breaker. Restored
/// rows retain their numbers, because more rows of the same key may still be restored.
pub(crate) fn checkpoint_sequence_numbers<'a, T: 'a>(
    positions: impl Iterator<Item = &'a (T, i64)> + Clone,
) -> impl Iterator<Item = i32> {
    let restored =
        positions.clone().all(|(_, number)| i32::try_from(*number).is_ok_and(|number| number >= 0));
    (0i32..).zip(positions).map(move |(at, (_, number))| if restored { *number as i32 } else { at })
}

/// Splits checkpointed rows into their data columns and the values of [`EXTRA_COLUMN`].
pub(crate) fn split_extra(stored: &RecordBatch) -> OperatorResult<(RecordBatch, Vec<i32>)> {
    let last = stored.num_columns().saturating_sub(1);
    let extra = stored.columns().last().and_then(|column| column.as_primitive_opt::<Int32Type>());
    let extra = extra.ok_or_else(|| OperatorError::fatal("the rows in the checkpoint are corrupt"))?;
    Ok((stored.project(&(0..last).collect::<Vec<_>>())?, extra.values().to_vec()))
}

impl From<RecordBatch> for CapturedChunk {
    fn from(batch: RecordBatch) -> Self {
        Self { batch, rows: None, extra_values: None, write_times: None }
    }
}

impl CapturedChunk {
    /// The same rows with some of their columns.
    pub(crate) fn project(self, columns: &[usize]) -> OperatorResult<Self> {
        Ok(Self { batch: self.batch.project(columns)?, ..self })
    }

    /// The rows, followed by [`EXTRA_COLUMN`] and the write time column, if those were captured.
    pub(crate) fn into_selection(self) -> OperatorResult<RowSelection<RecordBatch>> {
        let Self { mut batch, rows, extra_values: extra, write_times } = self;
        if let Some(extra) = extra {
            let mut columns = batch.columns().to_vec();
            columns.push(Arc::new(Int32Array::from(extra)));
            batch = RecordBatch::try_new(RowStore::stored_schema(&batch.schema()), columns)?;
        }
        if let Some(times) = write_times {
            let mut columns = batch.columns().to_vec();
            columns.push(Arc::new(times));
            batch = RecordBatch::try_new(timed_schema(&batch.schema()), columns)?;
        }
        Ok(match rows {
            // Copy a sparse selection out of its batch, because the state writer hashes the keys of the whole
            // batch.
            Some(rows) if rows.len() * SPARSE_SELECTION_DIVISOR < batch.num_rows() => {
                take_record_batch(&batch, &UInt32Array::from(rows))?.into()
            }
            rows => RowSelection { batch, rows },
        })
    }

    /// Like [`Self::into_selection`], but returns a batch of only the live rows.
    pub(crate) fn into_batch(self) -> OperatorResult<RecordBatch> {
        match self.into_selection()? {
            RowSelection { batch, rows: None } => Ok(batch),
            RowSelection { batch, rows: Some(rows) } => {
                Ok(take_record_batch(&batch, &UInt32Array::from(rows))?)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::Int64Array;
    use arrow::datatypes::Int64Type;

    use super::*;

    #[test]
    fn rows_keep_their_slots_while_batches_are_merged_and_rewritten() {
        let schema = Arc::new(Schema::new(vec![ArrowField::new("v", ArrowType::Int64, true)]));
        let mut store = RowStore::new(&schema);
        let mut live: Vec<(u32, i64)> = Vec::new();
        let mut next = 0i64;
        for round in 0..400 {
            let rows = if round % 40 == 0 { 20_000 } else { 1 + round % 7 };
            let values = Int64Array::from_iter_values(next..next + rows);
            let batch = RecordBatch::try_new(schema.clone(), vec![Arc::new(values)]).unwrap();
            live.extend(store.add(batch).unwrap().into_iter().zip(next..));
            next += rows;
            if round % 3 == 0 {
                let mut survivors = Vec::new();
                for (index, (slot, value)) in live.into_iter().enumerate() {
                    if index % 4 == 0 { survivors.push((slot, value)) } else { store.remove(slot) }
                }
                live = survivors;
            }
        }
        assert_eq!(store.len(), live.len());
        assert!(store.rows <= 2 * store.live_rows + 2 * MAX_REWRITTEN_BATCH_ROWS);
        assert!(store.chunks.iter().flatten().count() < 2 * SMALL_BATCHES_PER_MERGE);
        let slots = live.iter().map(|(slot, _)| *slot).chain([NO_ROW]).collect::<Vec<_>>();
        let column = store.gather(&slots).unwrap().remove(0);
        let column = column.as_primitive::<Int64Type>();
        for (row, (_, value)) in live.iter().enumerate() {
            assert_eq!(column.value(row), *value);
        }
        assert!(column.is_null(live.len()));
    }

    #[test]
    fn few_rows_are_gathered_from_many_batches_with_and_without_padding() {
        let schema = Arc::new(Schema::new(vec![ArrowField::new("v", ArrowType::Int64, true)]));
        let value_of = |slot: u32| (slot != NO_ROW && slot != 5).then_some(i64::from(slot));
        let mut store = RowStore::new(&schema);
        for first in (0..120).step_by(2) {
            let values = Int64Array::from_iter([first, first + 1].map(value_of));
            store.add(RecordBatch::try_new(schema.clone(), vec![Arc::new(values)]).unwrap()).unwrap();
        }

        // Choose slots whose batches collide in the small cache of `locate`.
        let choices = [0, 1, 5, 32, 65, 96, NO_ROW];
        for seed in streamkeeper_test_rounds::seeds(200, 2000) {
            let random = &mut crate::packed_rows::tests::Random::new(seed);
            let slots: Vec<u32> = (0..random.below(6)).map(|_| random.pick(&choices)).collect();
            let expected: ArrayRef = Arc::new(Int64Array::from_iter(slots.iter().copied().map(value_of)));
            assert_eq!(&store.column(0, &slots).unwrap(), &expected, "{slots:?}");
            assert_eq!(store.gather(&slots).unwrap(), [expected], "{slots:?}");
        }
    }

    #[test]
    fn batch_after_a_mass_delete_rewrites_a_bounded_part() {
        let texts: ArrayRef = Arc::new(arrow::array::StringArray::from(vec!["x".repeat(500); 4096]));
        let batch = RecordBatch::try_from_iter([("v", texts)]).unwrap();
        let mut store = RowStore::new(&batch.schema());
        let slots: Vec<u32> = (0..32).flat_map(|_| store.add(batch.clone()).unwrap()).collect();
        store.remove_all(&Vec::from_iter(slots.into_iter().filter(|slot| !slot.is_multiple_of(64))));

        let before = store.bytes;
        store.add(RecordBatch::new_empty(batch.schema())).unwrap();
        let freed = before - store.bytes;
        assert!((MAX_COMPACTED_BYTES / 2..2 * MAX_COMPACTED_BYTES).contains(&freed), "{freed} of {before}");
    }

    #[test]
    fn compaction_frees_the_memory_of_removed_rows() {
        let schema = Arc::new(Schema::new(vec![ArrowField::new("v", ArrowType::Int64, true)]));
        let mut store = RowStore::new(&schema);
        let mut slots = Vec::new();
        let rows = 1 << 16;
        let batches = 20;
        for batch in 0..batches {
            let values = Int64Array::from_iter_values(batch * rows..(batch + 1) * rows);
            slots.extend(
                store.add(RecordBatch::try_new(schema.clone(), vec![Arc::new(values)]).unwrap()).unwrap(),
            );
        }
        let before = store.bytes;
        assert!(before > 2 * REWRITE_CHUNK_BYTES);
        store.remove_all(&Vec::from_iter(slots.iter().copied().step_by(2)));
        store.compact().unwrap();
        assert!(store.bytes <= before * 9 / 16, "{} of {before} bytes", store.bytes);
        let remaining: Vec<u32> = slots.into_iter().skip(1).step_by(2).collect();
        let column = store.column(0, &remaining).unwrap();
        assert!(
            column.as_primitive::<Int64Type>().values().iter().copied().eq((1..batches * rows).step_by(2))
        );
    }
}
