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
use streamkeeper_dataflow::batch::Rows;
use streamkeeper_dataflow::spill::machine::{self, MemoryLimit};
use streamkeeper_dataflow::spill::wide::{WideKeyBudget, WideKeyStore};
use streamkeeper_dataflow::spill::{RETRY_INTERVAL, RowBytes, is_spill_failure};
use streamkeeper_dataflow::store::ChunkReader;
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult, interrupt, notice};

use super::keyed_rows::KeyedRows;
use crate::operators::write_times::stored_write_times;

/// Rows that were reloaded as matches are spilled again when they occupy this fraction (1/n) of the memory.
const RELOADED_MEMORY_DIVISOR: usize = 8;

/// Fraction (1/n) of the process's memory that must remain free when rows cannot be spilled again.
const FREE_MEMORY_DIVISOR: u64 = 16;

/// The spilled rows of very large keys on one side of a join.
#[derive(Default)]
pub(super) struct WideRows {
    pub(super) wide: WideKeyStore,
    /// The keys whose rows have come back as partners during this batch, and their bytes.
    brought: (Vec<u32>, usize),
    /// After a failed spill, when to retry, and the error.
    retry: Option<(Instant, OperatorError)>,
}

/// Encodes rows, with their checkpoint schema, in Arrow's row format.
struct SpilledRowFormat(SchemaRef, RowConverter);

impl SpilledRowFormat {
    fn of(side: &KeyedRows) -> OperatorResult<Self> {
        let schema = side.stored_schema();
        let fields = schema.fields().iter().map(|field| SortField::new(field.data_type().clone()));
        let converter = RowConverter::new(fields.collect())?;
        Ok(Self(schema, converter))
    }

    fn read(&self, rows: &RowBytes) -> OperatorResult<RecordBatch> {
        let parser = self.1.parser();
        let columns = self.1.convert_rows(rows.iter().map(|row| parser.parse(row)))?;
        Ok(RecordBatch::try_new(Arc::clone(&self.0), columns)?)
    }
}

impl WideRows {
    /// The keys of a side that are wide, or have to become so, and how many rows they have in memory.
    pub(super) fn candidates(
        &self,
        side: &KeyedRows,
        keys: usize,
        room: &WideKeyBudget<'_>,
    ) -> (Vec<u32>, usize) {
        let is_wide =
            |key: &u32| self.wide.has(*key) || side.of_key(*key).nth(room.least_entries() - 1).is_some();
        let wide: Vec<u32> = (0..keys as u32).filter(is_wide).collect();
        let rows = wide.iter().map(|key| side.of_key(*key).count()).sum();
        (wide, rows)
    }

    /// Puts the rows of some keys on disk.
    pub(super) fn put(&mut self, side: &mut KeyedRows, keys: &[u32]) -> OperatorResult<()> {
        let mut entries = Vec::new();
        for key in keys {
            let numbered = (self.wide.count(*key) as u64..).zip(side.of_key(*key));
            let hash = |number, slot| side.content_of(slot).map_or(number, |content| content as u64);
            entries.extend(numbered.map(|(number, slot)| (*key, hash(number, slot), slot)));
        }
        let format = SpilledRowFormat::of(side)?;
        self.wide.put(entries, |slots, out| {
            let rows =
                side.stored_rows(slots, || slots.iter().map(|slot| side.associations(*slot)).collect())?;
            format.1.convert_columns(&rows)?.iter().for_each(|row| out.push(row.data()));
            Ok(())
        })?;
        keys.iter().for_each(|key| side.clear_key(*key));
        Ok(())
    }

    /// Brings back rows by their key and content.
    pub(super) fn fetch(
        &mut self,
        side: &mut KeyedRows,
        wanted: impl Iterator<Item = (u32, u128)>,
    ) -> OperatorResult<()> {
        let (keys, rows) = self.wide.take(wanted.map(|(key, content)| (key, content as u64)))?;
        if !keys.is_empty() {
            side.restore(SpilledRowFormat::of(side)?.read(&rows)?, |row| keys[row])?;
        }
        Ok(())
    }

    /// Gives the slots of all rows of a key, in parts. Those on disk are in memory for as long as that takes, or longer if there is room.
    pub(super) fn each_part(
        &mut self,
        side: &mut KeyedRows,
        key: u32,
        each: impl FnMut(&mut KeyedRows, Vec<u32>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.reload(side, key, Timestamp::MIN, each)
    }

    /// Drops the spilled rows of a key that were written before `cutoff`.
    pub(super) fn expire(&mut self, side: &mut KeyedRows, key: u32, cutoff: Timestamp) -> OperatorResult<()> {
        self.reload(side, key, cutoff, |_, _| interrupt::check())
    }

    /// As [`Self::each_part`], but drops the spilled rows that were written before `cutoff`.
    fn reload(
        &mut self,
        side: &mut KeyedRows,
        key: u32,
        cutoff: Timestamp,
        mut each: impl FnMut(&mut KeyedRows, Vec<u32>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let (format, later) = (SpilledRowFormat::of(side)?, side.detach(key));
        if let Some(mut rest) = self.wide.detach(key) {
            while let Some(page) = self.wide.next_page(&mut rest)? {
                let mut rows = format.read(&page)?;
                if let Some(times) = stored_write_times(&rows, side.columns.len()) {
                    rows =
                        filter_record_batch(&rows, &BooleanArray::from_unary(times, |time| time >= cutoff))?;
                }
                self.brought.0.push(key);
                self.brought.1 += rows.num_bytes();
                let slots = side.restore(rows, |_| key)?;
                each(side, slots)?;
                if self.brought.1 > self.wide.room() / RELOADED_MEMORY_DIVISOR {
                    self.spill_brought(side)?;
                }
            }
        }
        let slots = side.attach(key, later);
        each(side, slots)
    }

    /// Spills the rows that were loaded as partners. They stay in memory while the spill directory is full or unusable.
    fn spill_brought(&mut self, side: &mut KeyedRows) -> OperatorResult<()> {
        let (mut keys, _) = std::mem::take(&mut self.brought);
        if let Some((_, cause)) = self.retry.as_ref().filter(|(at, _)| Instant::now() < *at) {
            return check_memory(machine::scarcest(), cause);
        }
        keys.sort_unstable();
        keys.dedup();
        match self.put(side, &keys) {
            Err(error) if is_spill_failure(&error.to_string()) => {
                notice::warn(format_args!("{error}. The state stays in memory until spilling succeeds"));
                self.retry = Some((Instant::now() + RETRY_INTERVAL, error));
                Ok(())
            }
            result => result,
        }
    }

    /// The batch is over: what it has brought back is as all else in memory.
    pub(super) fn settle(&mut self) {
        self.brought = Default::default();
    }

    /// Those of some keys, for a checkpoint.
    pub(super) fn captured(
        &self,
        side: &KeyedRows,
        keys: &[u32],
    ) -> OperatorResult<Option<ChunkReader<RecordBatch>>> {
        let Some(snapshot) = self.wide.snapshot(keys) else { return Ok(None) };
        let format = SpilledRowFormat::of(side)?;
        Ok(Some(Box::new(move |each| snapshot.read(|_, rows| each(format.read(rows)?)))))
    }
}

/// Fails the job before one key takes the last memory of the process. The operator's own check comes only with the next batch.
fn check_memory(limit: Option<MemoryLimit>, cause: &OperatorError) -> OperatorResult<()> {
    match limit {
        Some(MemoryLimit { all, free }) if free < all / FREE_MEMORY_DIVISOR => {
            Err(OperatorError::fatal(format!(
                "out of memory: only {} of {} MiB are free for the rows of one join key, and {cause}",
                free >> 20,
                all >> 20
            )))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_cannot_be_spilled_fails_its_job_before_memory_is_gone() {
        let cause = OperatorError::recoverable("the disk is full");
        let check = |free: u64| check_memory(Some(MemoryLimit { all: 1600 << 20, free: free << 20 }), &cause);
        assert_eq!(check(100), Ok(()));
        let error = check(99).unwrap_err();
        assert!(!error.is_recoverable() && error.to_string().ends_with("the disk is full"), "{error}");
    }
}
