//! The cache of a lookup join: the rows that the table returned for each key, until they expire.
//!
//! Invariants: a cached key has all its rows in the cache. A batch is joined only with entries that are valid
//! when it arrives.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{Array, ArrayRef, AsArray, Int8Array, RecordBatch, UInt32Array};
use arrow::compute::{concat_batches, take_record_batch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Schema};
use streamkeeper_connectors::lookup::{Cache, KeyLookupTable};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::keyed_rows::KeyedRows;
use super::lookup::computed;
use super::output::{any_null, take_rows};
use crate::operators::calc::Calc;
use crate::operators::keys::{GroupTable, NO_GROUP, key_columns};
use crate::plan::spec::JoinSpec;

/// Interval between sweeps for expired entries.
const SWEEP_MS: i64 = 1000;

pub(super) struct LookupResultCache {
    table: Box<dyn KeyLookupTable>,
    cache: Cache,
    clock: Arc<dyn Clock>,
    right_keys: Vec<usize>,
    key_fields: Vec<Field>,
    /// By the key's id.
    held: Vec<Option<LookupCacheEntry>>,
    /// How many batches came.
    batch: u64,
    next_sweep: Timestamp,
}

#[derive(Clone, Copy)]
struct LookupCacheEntry {
    /// For which it was asked.
    batch: u64,
    written: Timestamp,
    /// When somebody last had a use for it.
    used: Timestamp,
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
            held: Vec::new(),
            batch: 0,
            next_sweep: 0,
        }
    }

    /// Sees to it that the rows of all these keys are held.
    pub(super) fn prepare(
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
        self.held.resize(keys.capacity().max(self.held.len()), None);
        self.batch += 1;
        let nulls = any_null(columns, count);
        // The first row of each key that is not held.
        let (mut first, mut asked) = (Vec::new(), Vec::new());
        for (row, id) in (0u32..).zip(&ids) {
            let holds = self.holds(*id, rows, now);
            match &mut self.held[*id as usize] {
                Some(answer) if holds || answer.batch == self.batch => {
                    answer.used = now;
                    continue;
                }
                other => *other = Some(LookupCacheEntry { batch: self.batch, written: now, used: now }),
            }
            rows.clear_key(*id);
            // NULL is equal to nothing.
            if nulls.as_ref().is_none_or(|nulls| !nulls[row as usize]) {
                first.push(row);
                asked.push(*id);
            }
        }
        if first.is_empty() {
            return Ok(());
        }
        let by_place = asked.clone();
        asked.sort_unstable();
        let wanted = RecordBatch::try_new(to_arrow_schema(&self.key_fields), take_rows(columns, &first)?)?;
        for (batch, places) in self.table.matches(&wanted)? {
            let (batch, places) = match places {
                Some(places) => with_places(calcs, &batch, &places)?,
                None => (computed(calcs, as_new(&batch)?)?, None),
            };
            let batch = batch.project(&(0..batch.num_columns() - 1).collect::<Vec<_>>())?;
            match places {
                Some(places) => {
                    let id = |place: u32| by_place.get(place as usize).copied().unwrap_or(NO_GROUP);
                    ids.clear();
                    ids.extend(places.into_iter().map(id));
                }
                None => keys.lookup(&key_columns(&batch, &self.right_keys)?, batch.num_rows(), &mut ids)?,
            }
            // The table may find more equal than we do.
            let is_asked = |id: &u32| *id != NO_GROUP && asked.binary_search(id).is_ok();
            let chosen: Vec<u32> =
                (0u32..).zip(&ids).filter(|(_, id)| is_asked(id)).map(|(row, _)| row).collect();
            if chosen.is_empty() {
                continue;
            }
            let of_chosen: Vec<u32> = chosen.iter().map(|row| ids[*row as usize]).collect();
            let slots = rows.add(take_record_batch(&batch, &UInt32Array::from(chosen))?)?;
            slots.into_iter().zip(of_chosen).for_each(|(slot, id)| rows.link(slot, id, None, 0));
        }
        Ok(())
    }

    /// Whether the answer for a key holds.
    fn holds(&self, id: u32, rows: &KeyedRows, now: Timestamp) -> bool {
        let Cache { max_keys, after_write, after_access, missing } = &self.cache;
        let is_young = |since: Timestamp, limit: &Option<Duration>| {
            limit.is_none_or(|limit| now.saturating_sub(since) < limit.as_millis() as i64)
        };
        self.held[id as usize].is_some_and(|answer| {
            *max_keys > 0
                && is_young(answer.written, after_write)
                && is_young(answer.used, after_access)
                && (*missing || rows.has_rows(id))
        })
    }

    /// Forgets what holds no more, and what is too much. Not for each batch, where answers hold for longer.
    fn sweep(&mut self, keys: &mut GroupTable, rows: &mut KeyedRows, now: Timestamp) {
        let max_keys = self.cache.max_keys;
        if keys.len() <= max_keys && now < self.next_sweep {
            return;
        }
        self.next_sweep = now + SWEEP_MS;
        for id in keys.ids() {
            if !self.holds(id, rows, now) {
                self.forget(keys, rows, id);
            }
        }
        if keys.len() > max_keys {
            // Those that were of no use for the longest time, and some more, so that not every batch comes here.
            let used =
                (0u32..).zip(&self.held).filter_map(|(id, answer)| answer.map(|answer| (answer.used, id)));
            let mut by_use: Vec<(Timestamp, u32)> = used.collect();
            by_use.sort_unstable();
            for (_, id) in &by_use[..keys.len() - max_keys + max_keys / 4] {
                self.forget(keys, rows, *id);
            }
        }
    }

    fn forget(&mut self, keys: &mut GroupTable, rows: &mut KeyedRows, id: u32) {
        rows.clear_key(id);
        keys.remove(id);
        self.held[id as usize] = None;
    }
}

/// Number of rows that can be numbered in the `Int8` row kind column.
const NUMBERED_CHUNK_ROWS: usize = 1 << 7;

/// The rows to look up, and of each the place that it has in `places`. What is computed leaves rows out, but passes on the column of row kinds: here
/// it has the number of the row in its piece.
fn with_places(
    calcs: &mut [Calc],
    batch: &RecordBatch,
    places: &UInt32Array,
) -> OperatorResult<(RecordBatch, Option<Vec<u32>>)> {
    if calcs.is_empty() {
        return Ok((as_new(batch)?, Some(places.values().to_vec())));
    }
    let (mut pieces, mut found) = (Vec::new(), Vec::new());
    for begin in (0..batch.num_rows()).step_by(NUMBERED_CHUNK_ROWS) {
        let count = NUMBERED_CHUNK_ROWS.min(batch.num_rows() - begin);
        let piece = computed(calcs, with_last(&batch.slice(begin, count), (0..=i8::MAX).take(count))?)?;
        let numbers = piece.column(piece.num_columns() - 1).as_primitive::<Int8Type>().values();
        found.extend(numbers.iter().map(|number| places.value(begin + *number as usize)));
        pieces.push(piece);
    }
    let schema = pieces.first().map_or_else(|| batch.schema(), RecordBatch::schema);
    Ok((concat_batches(&schema, &pieces)?, Some(found)))
}

/// The rows as new ones of a changelog, which is what is computed with.
fn as_new(batch: &RecordBatch) -> OperatorResult<RecordBatch> {
    with_last(batch, std::iter::repeat_n(0, batch.num_rows()))
}

fn with_last(batch: &RecordBatch, kinds: impl Iterator<Item = i8>) -> OperatorResult<RecordBatch> {
    let mut fields: Vec<_> = batch.schema().fields().iter().cloned().collect();
    fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
    let mut columns = batch.columns().to_vec();
    columns.push(Arc::new(Int8Array::from_iter_values(kinds)));
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
}
