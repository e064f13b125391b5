//! Spills the rows of very large ("wide") keys on one side of a regular join.
//!
//! If the input has retractions, rows are looked up by content, and matches are returned in no particular
//! order. Otherwise rows keep their arrival order: spilled rows precede those in memory.

use std::sync::Arc;
use std::time::Instant;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Rows;
use streamkeeper_dataflow::spill::machine::{self, MemoryLimit};
use streamkeeper_dataflow::spill::wide::{WideKeyBudget, WideKeyStore};
use streamkeeper_dataflow::spill::{RETRY_INTERVAL, RowBytes};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;

use super::keyed_rows::KeyedRows;
use crate::keyed::containers::Container;
use crate::keyed::{RestoredChunks, WideSource};
use crate::keys::may_have_wide_keys;
use crate::write_times::stored_write_times;

/// Rows that were reloaded as matches are spilled again when they occupy this fraction (1/n) of the memory.
const RELOADED_MEMORY_DIVISOR: usize = 8;

/// Fraction (1/n) of the process's memory that must remain free when rows cannot be spilled again.
const FREE_MEMORY_DIVISOR: u64 = 16;

/// The number of rows that a spill copies at a time to hash them.
const HASHED_ROWS_PER_STEP: usize = 256;

/// The spilled rows of very large keys on one side of a join.
#[derive(Default)]
pub(super) struct WideRows {
    pub(super) spilled: WideKeyStore,
    /// The keys whose rows were reloaded as matches during this batch.
    reloaded_keys: Vec<u32>,
    reloaded_bytes: usize,
    /// The retry time and the error of the last failed spill.
    spill_retry: Option<(Instant, OperatorError)>,
}

/// Encodes rows, with their checkpoint schema, in Arrow's row format.
struct SpilledRowFormat {
    schema: SchemaRef,
    converter: RowConverter,
}

impl SpilledRowFormat {
    fn for_side(side: &KeyedRows) -> OperatorResult<Self> {
        let schema = side.stored_schema();
        let fields = schema.fields().iter().map(|field| SortField::new(field.data_type().clone()));
        let converter = RowConverter::new(fields.collect())?;
        Ok(Self { schema, converter })
    }

    fn read(&self, rows: &RowBytes) -> OperatorResult<RecordBatch> {
        let parser = self.converter.parser();
        let columns = self.converter.convert_rows(rows.iter().map(|row| parser.parse(row)))?;
        Ok(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)
    }
}

impl WideRows {
    /// Returns the keys that are wide or have enough rows to become wide, and their number of in-memory rows.
    pub(super) fn spill_candidates(
        &self,
        side: &KeyedRows,
        key_capacity: usize,
        budget: &WideKeyBudget<'_>,
    ) -> (Vec<u32>, usize) {
        let is_wide = |key: &u32| {
            self.spilled.has(*key) || side.slots_of_key(*key).nth(budget.least_entries() - 1).is_some()
        };
        let narrow_rows = |key| if is_wide(&key) { 0 } else { side.slots_of_key(key).count() };
        if self.spilled.is_empty() && !may_have_wide_keys(key_capacity, side.rows.len(), narrow_rows) {
            return (Vec::new(), 0);
        }

        let wide: Vec<u32> = (0..key_capacity as u32).filter(is_wide).collect();
        let rows = wide.iter().map(|key| side.slots_of_key(*key).count()).sum();
        (wide, rows)
    }

    /// Moves the in-memory rows of these keys to disk.
    pub(super) fn spill(&mut self, side: &mut KeyedRows, keys: &[u32]) -> OperatorResult<()> {
        let mut entries = Vec::new();
        for key in keys {
            let numbered = (self.spilled.count(*key) as u64..).zip(side.slots_of_key(*key));
            entries.extend(numbered.map(|(number, slot)| (*key, number, slot)));
        }
        if side.changelog {
            for entries in entries.chunks_mut(HASHED_ROWS_PER_STEP) {
                let slots: Vec<u32> = entries.iter().map(|(_, _, slot)| *slot).collect();
                let hashes = side.stable_hashes(&side.rows.gather(&slots)?, slots.len())?;
                entries.iter_mut().zip(hashes).for_each(|((_, number, _), hash)| *number = hash);
            }
        }

        let format = SpilledRowFormat::for_side(side)?;
        self.spilled.put(entries, |slots, out| {
            let rows = side.stored_rows(slots)?;
            format.converter.convert_columns(&rows)?.iter().for_each(|row| out.push(row.data()));
            Ok(())
        })?;
        keys.iter().for_each(|key| side.clear_key(*key));
        Ok(())
    }

    /// Spills restored rows, which are grouped by their `keys`, with the hashes that [`Self::spill`] gave
    /// them.
    pub(super) fn add_chunks(
        &mut self,
        side: &KeyedRows,
        keys: &[u32],
        chunks: &RestoredChunks<'_>,
    ) -> OperatorResult<()> {
        let hashes = if side.changelog {
            side.stable_hashes(chunks.rows.columns(), keys.len())?
        } else {
            let numbers = |keys: &[u32]| (self.spilled.count(keys[0]) as u64..).take(keys.len());
            keys.chunk_by(|key, next| key == next).flat_map(numbers).collect()
        };
        let entries: Vec<_> = (0..keys.len()).map(|row| chunks.entry(keys, row, hashes[row])).collect();

        let mut encoded = RowBytes::default();
        for row in &SpilledRowFormat::for_side(side)?.converter.convert_columns(chunks.rows.columns())? {
            encoded.push(row.data());
        }
        self.spilled.adopt(&chunks.budget, &entries, &encoded)
    }

    /// Reloads the spilled rows that equal the `wanted` rows of a batch, which has these `keys`.
    pub(super) fn reload_rows(
        &mut self,
        side: &mut KeyedRows,
        batch: &RecordBatch,
        keys: &[u32],
        wanted: impl Iterator<Item = usize>,
    ) -> OperatorResult<()> {
        let hashes = side.stable_hashes(batch.columns(), keys.len())?;
        let (keys, rows) = self.spilled.take(wanted.map(|row| (keys[row], hashes[row])))?;
        if !keys.is_empty() {
            side.restore(SpilledRowFormat::for_side(side)?.read(&rows)?, |row| keys[row])?;
        }
        Ok(())
    }

    /// Passes the slots of all rows of a key to `visit_page`, page by page. Spilled rows are reloaded for the
    /// call, and stay in memory afterwards if the budget allows.
    pub(super) fn for_each_page(
        &mut self,
        side: &mut KeyedRows,
        key: u32,
        visit_page: impl FnMut(&mut KeyedRows, Vec<u32>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.reload_pages(side, key, Timestamp::MIN, visit_page)
    }

    /// Drops the spilled rows of a key that were written before `cutoff`.
    pub(super) fn expire(&mut self, side: &mut KeyedRows, key: u32, cutoff: Timestamp) -> OperatorResult<()> {
        self.reload_pages(side, key, cutoff, |_, _| interrupt::check())
    }

    /// As [`Self::for_each_page`], but drops the spilled rows that were written before `cutoff`.
    fn reload_pages(
        &mut self,
        side: &mut KeyedRows,
        key: u32,
        cutoff: Timestamp,
        mut visit_page: impl FnMut(&mut KeyedRows, Vec<u32>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let format = SpilledRowFormat::for_side(side)?;
        let in_memory = side.detach(key);
        if let Some(mut unread) = self.spilled.detach(key) {
            while let Some(page) = self.spilled.next_page(&mut unread)? {
                let mut rows = format.read(&page)?;
                if let Some(times) = stored_write_times(&rows, side.columns.len()) {
                    rows =
                        filter_record_batch(&rows, &BooleanArray::from_unary(times, |time| time >= cutoff))?;
                }

                self.reloaded_keys.push(key);
                self.reloaded_bytes += rows.num_bytes();
                let slots = side.restore(rows, |_| key)?;
                visit_page(side, slots)?;
                if self.reloaded_bytes > self.spilled.room() / RELOADED_MEMORY_DIVISOR {
                    self.spill_reloaded(side)?;
                }
            }
        }

        let slots = side.attach(key, in_memory);
        visit_page(side, slots)
    }

    /// Spills the rows that were reloaded as matches. They stay in memory while the spill directory is full
    /// or unusable.
    fn spill_reloaded(&mut self, side: &mut KeyedRows) -> OperatorResult<()> {
        let mut keys = std::mem::take(&mut self.reloaded_keys);
        self.reloaded_bytes = 0;
        if let Some((_, cause)) = self.spill_retry.as_ref().filter(|(at, _)| Instant::now() < *at) {
            return check_memory(machine::scarcest(), cause);
        }

        keys.sort_unstable();
        keys.dedup();
        match self.spill(side, &keys) {
            Err(error) if error.is_spill_failure() => {
                notice::warn_of_failed_spill(&error);
                self.spill_retry = Some((Instant::now() + RETRY_INTERVAL, error));
                Ok(())
            }
            result => result,
        }
    }

    /// Ends a batch. The rows that it reloaded become ordinary in-memory rows.
    pub(super) fn end_batch(&mut self) {
        self.reloaded_keys = Vec::new();
        self.reloaded_bytes = 0;
    }

    /// The spilled rows for a checkpoint, if there are any.
    pub(super) fn checkpoint_source(&self, side: &KeyedRows) -> OperatorResult<Option<WideSource<'_>>> {
        if self.spilled.is_empty() {
            return Ok(None);
        }
        let format = SpilledRowFormat::for_side(side)?;
        Ok(Some(WideSource {
            store: &self.spilled,
            decode: Box::new(move |_, rows| format.read(rows)),
            has_row_per_entry: true,
        }))
    }
}

/// Fails if the process is nearly out of memory, so that one key that cannot be spilled does not exhaust it.
/// The operator's own memory check runs only with the next batch.
fn check_memory(limit: Option<MemoryLimit>, cause: &OperatorError) -> OperatorResult<()> {
    match limit {
        Some(MemoryLimit { all, free }) if free < all / FREE_MEMORY_DIVISOR => {
            Err(OperatorError::from(SqlState::OutOfMemory.error(format!(
                "out of memory: only {} of {} MiB are free for the rows of one join key, and {cause}",
                free >> 20,
                all >> 20
            ))))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unspillable_key_fails_the_job_before_memory_runs_out() {
        let cause = OperatorError::recoverable("the disk is full");
        let check = |free: u64| check_memory(Some(MemoryLimit { all: 1600 << 20, free: free << 20 }), &cause);
        assert_eq!(check(100), Ok(()));
        let error = check(99).unwrap_err();
        assert!(
            !error.is_recoverable() && error.to_string().ends_with("the disk is full [SQLSTATE 53200]"),
            "{error}"
        );
    }
}
