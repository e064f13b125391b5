//! The cache of a lookup join: the rows that the table returned for each key, until they expire.
//!
//! Invariants: a cached key has all its rows in the cache. A batch is joined only with entries that are valid
//! when it arrives.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{Array, ArrayRef, AsArray, Int8Array, RecordBatch, UInt32Array};
use arrow::compute::{concat_batches, take_record_batch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Schema};
use streamkeeper_connector_api::lookup::{Cache, KeyLookupTable};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_sql_expr::spec::JoinSpec;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::keyed_rows::KeyedRows;
use super::lookup::apply_calcs;
use super::output::{rows_with_null, take_rows};
use crate::calc::Calc;
use crate::keyed::containers::Container;
use crate::keys::{GroupTable, NO_GROUP, key_columns};

/// Interval between sweeps for expired entries.
const SWEEP_INTERVAL_MS: i64 = 1000;

pub(super) struct LookupResultCache {
    table: Box<dyn KeyLookupTable>,
    cache: Cache,
    clock: Arc<dyn Clock>,
    right_keys: Vec<usize>,
    key_fields: Vec<Field>,
    /// The cache entries, indexed by key id.
    entries: Vec<Option<LookupCacheEntry>>,
    /// The sequence number of the current input batch.
    batch_number: u64,
    next_sweep: Timestamp,
}

#[derive(Clone, Copy)]
struct LookupCacheEntry {
    /// The number of the input batch for which the key was queried.
    batch_number: u64,
    written_at: Timestamp,
    last_access: Timestamp,
}

impl LookupResultCache {
    pub(super) fn new(
        table: Box<dyn KeyLookupTable>,
        cache: Cache,
        clock: Arc<dyn Clock>,
        join: &JoinSpec,
    ) -> Self {
        let key_fields = join.right_keys.iter().map(|key| join.right[*key].clone()).collect();
        Self {
            table,
            cache,
            clock,
            right_keys: join.right_keys.clone(),
            key_fields,
            entries: Vec::new(),
            batch_number: 0,
            next_sweep: 0,
        }
    }

    /// Ensures that the rows of these keys are cached, and queries the table for the misses.
    pub(super) fn load_missing_keys(
        &mut self,
        (keys, rows): (&mut GroupTable, &mut KeyedRows),
        columns: &[ArrayRef],
        calcs: &mut [Calc],
    ) -> OperatorResult<()> {
        let now = self.clock.now_ms();
        self.sweep(keys, rows, now);

        let count = columns.first().map_or(0, |column| column.len());
        let mut ids = Vec::new();
        keys.intern(columns, count, &mut ids)?;
        rows.reserve_keys(keys.capacity());
        self.entries.resize(keys.capacity().max(self.entries.len()), None);
        self.batch_number += 1;
        let nulls = rows_with_null(columns, count);

        // The first row of each key that misses the cache.
        let mut miss_rows = Vec::new();
        let mut requested_ids = Vec::new();
        for (row, id) in (0u32..).zip(&ids) {
            let is_valid = self.is_valid(*id, rows, now);
            match &mut self.entries[*id as usize] {
                Some(entry) if is_valid || entry.batch_number == self.batch_number => {
                    entry.last_access = now;
                    continue;
                }
                other => {
                    *other = Some(LookupCacheEntry {
                        batch_number: self.batch_number,
                        written_at: now,
                        last_access: now,
                    })
                }
            }
            rows.clear_key(*id);
            // Do not query a NULL key, which matches nothing.
            if nulls.as_ref().is_none_or(|nulls| !nulls[row as usize]) {
                miss_rows.push(row);
                requested_ids.push(*id);
            }
        }
        if miss_rows.is_empty() {
            return Ok(());
        }

        let ids_in_request_order = requested_ids.clone();
        requested_ids.sort_unstable();
        let request =
            RecordBatch::try_new(to_arrow_schema(&self.key_fields), take_rows(columns, &miss_rows)?)?;
        for (batch, key_indices) in self.table.matches(&request)? {
            let (batch, key_indices) = match key_indices {
                Some(key_indices) => apply_calcs_with_indices(calcs, &batch, &key_indices)?,
                None => (apply_calcs(calcs, as_inserts(&batch)?)?, None),
            };
            let batch = batch.project(&(0..batch.num_columns() - 1).collect::<Vec<_>>())?;
            match key_indices {
                Some(key_indices) => {
                    let id =
                        |index: u32| ids_in_request_order.get(index as usize).copied().unwrap_or(NO_GROUP);
                    ids.clear();
                    ids.extend(key_indices.into_iter().map(id));
                }
                None => keys.lookup(&key_columns(&batch, &self.right_keys)?, batch.num_rows(), &mut ids)?,
            }

            // Drop the rows of keys that were not requested: the table may compare keys more loosely than the
            // join.
            let is_requested = |id: &u32| *id != NO_GROUP && requested_ids.binary_search(id).is_ok();
            let requested_rows: Vec<u32> =
                (0u32..).zip(&ids).filter(|(_, id)| is_requested(id)).map(|(row, _)| row).collect();
            if requested_rows.is_empty() {
                continue;
            }
            let row_key_ids: Vec<u32> = requested_rows.iter().map(|row| ids[*row as usize]).collect();
            let slots = rows.add(take_record_batch(&batch, &UInt32Array::from(requested_rows))?)?;
            slots.into_iter().zip(row_key_ids).for_each(|(slot, id)| rows.link(slot, id, None, 0));
        }
        Ok(())
    }

    /// Whether a key has a valid cache entry.
    fn is_valid(&self, id: u32, rows: &KeyedRows, now: Timestamp) -> bool {
        let Cache { max_keys, after_write, after_access, missing } = &self.cache;
        let is_fresh = |since: Timestamp, limit: &Option<Duration>| {
            limit.is_none_or(|limit| now.saturating_sub(since) < limit.as_millis() as i64)
        };
        self.entries[id as usize].is_some_and(|entry| {
            *max_keys > 0
                && is_fresh(entry.written_at, after_write)
                && is_fresh(entry.last_access, after_access)
                && (*missing || rows.has_rows(id))
        })
    }

    /// Evicts expired and excess entries. While the cache is within its size limit, the sweep runs only
    /// periodically.
    fn sweep(&mut self, keys: &mut GroupTable, rows: &mut KeyedRows, now: Timestamp) {
        let max_keys = self.cache.max_keys;
        if keys.len() <= max_keys && now < self.next_sweep {
            return;
        }

        self.next_sweep = now + SWEEP_INTERVAL_MS;
        for id in keys.ids() {
            if !self.is_valid(id, rows, now) {
                self.evict(keys, rows, id);
            }
        }

        if keys.len() > max_keys {
            // Evict the least recently used keys to below the limit, so that the next batches need not evict.
            let last_access = (0u32..)
                .zip(&self.entries)
                .filter_map(|(id, entry)| entry.map(|entry| (entry.last_access, id)));
            let mut by_last_access: Vec<(Timestamp, u32)> = last_access.collect();
            by_last_access.sort_unstable();
            for (_, id) in &by_last_access[..keys.len() - max_keys + max_keys / 4] {
                self.evict(keys, rows, *id);
            }
        }
    }

    fn evict(&mut self, keys: &mut GroupTable, rows: &mut KeyedRows, id: u32) {
        rows.clear_key(id);
        keys.remove(id);
        self.entries[id as usize] = None;
    }
}

/// Number of rows that can be numbered in the `Int8` row kind column.
const NUMBERED_CHUNK_ROWS: usize = 1 << 7;

/// Applies `calcs`, and returns the surviving rows with their entries of `key_indices`. A calc can drop rows
/// but passes the row kind column through, so that column carries each row's index in its chunk.
fn apply_calcs_with_indices(
    calcs: &mut [Calc],
    batch: &RecordBatch,
    key_indices: &UInt32Array,
) -> OperatorResult<(RecordBatch, Option<Vec<u32>>)> {
    if calcs.is_empty() {
        return Ok((as_inserts(batch)?, Some(key_indices.values().to_vec())));
    }

    let mut chunks = Vec::new();
    let mut surviving_indices = Vec::new();
    for begin in (0..batch.num_rows()).step_by(NUMBERED_CHUNK_ROWS) {
        let count = NUMBERED_CHUNK_ROWS.min(batch.num_rows() - begin);
        let chunk =
            apply_calcs(calcs, with_row_kinds(&batch.slice(begin, count), (0..=i8::MAX).take(count))?)?;
        let numbers = chunk.column(chunk.num_columns() - 1).as_primitive::<Int8Type>().values();
        surviving_indices.extend(numbers.iter().map(|number| key_indices.value(begin + *number as usize)));
        chunks.push(chunk);
    }
    let schema = chunks.first().map_or_else(|| batch.schema(), RecordBatch::schema);
    Ok((concat_batches(&schema, &chunks)?, Some(surviving_indices)))
}

/// Marks all rows as inserts, because the calcs expect a changelog.
fn as_inserts(batch: &RecordBatch) -> OperatorResult<RecordBatch> {
    with_row_kinds(batch, std::iter::repeat_n(0, batch.num_rows()))
}

fn with_row_kinds(batch: &RecordBatch, kinds: impl Iterator<Item = i8>) -> OperatorResult<RecordBatch> {
    let mut fields: Vec<_> = batch.schema().fields().iter().cloned().collect();
    fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
    let mut columns = batch.columns().to_vec();
    columns.push(Arc::new(Int8Array::from_iter_values(kinds)));
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
}
