//! Implements `ON CONFLICT`: when a query produces several rows for one primary key, the sink receives only
//! one.
//!
//! Invariant: the emitted changelog materializes to exactly one row for each key that has any: the latest or
//! the earliest.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{Array, ArrayRef, AsArray, Int8Array, RecordBatch, UInt32Array};
use arrow::compute::{interleave, take_record_batch};
use arrow::datatypes::{Int8Type, SchemaRef};
use streamkeeper_dataflow::operator::Output;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER};
use streamkeeper_types::schema::Field;

use super::calc::changelog_schema;
use super::join::keyed_rows::{KeyedRows, LoadedRows};
use super::join::row_store::CapturedChunk;
use super::join::{key_types, no_keys};
use super::keyed::{KeyedLogic, KeyedOperator, KeyedStateDescriptor, LastAccess};
use super::keys::{GroupTable, key_columns};
use crate::expr::shown;
use crate::parser::OnConflict;
use crate::zone::Zone;

const ROWS: &str = "on-conflict";

/// Operator that emits one row per primary key.
pub type ConflictResolver = KeyedOperator<ConflictState>;

/// State and logic of [`ConflictResolver`]: the rows of each key, in arrival order.
pub struct ConflictState {
    schema: SchemaRef,
    table: GroupTable,
    held: KeyedRows,
    does: OnConflict,
    /// The keys with new rows since the last watermark, where several are an error.
    unchecked: BTreeSet<u32>,
}

impl ConflictResolver {
    /// Of rows with these columns, by `keys`.
    pub fn new(columns: &[Field], keys: &[usize], does: OnConflict) -> Self {
        Self::of(ConflictState {
            schema: changelog_schema(columns, true),
            table: no_keys(),
            held: KeyedRows::new(ROWS, columns, keys, false, true, true),
            does,
            unchecked: BTreeSet::new(),
        })
    }

    /// Sets the state TTL of primary keys. Zero disables it.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.living([ttl])
    }
}

impl ConflictState {
    /// The row of a key that the sink has.
    fn shown(&self, key: u32) -> Option<u32> {
        match self.does {
            OnConflict::Nothing => self.held.of_key(key).next(),
            OnConflict::Deduplicate | OnConflict::Error => self.held.last_of_key(key),
        }
    }

    fn of(&mut self, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let mut keys = Vec::new();
        self.table.intern(&key_columns(rows, &self.held.keys)?, rows.num_rows(), &mut keys)?;
        self.held.reserve_keys(self.table.capacity());
        Ok(keys)
    }
}

impl KeyedLogic for ConflictState {
    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        Ok(vec![self.held.declared()])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.table = GroupTable::new(&key_types(&self.held.columns, &self.held.keys))?;
        self.unchecked.clear();
        self.held.clear()
    }

    fn table(&self) -> &GroupTable {
        &self.table
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.table
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.held.keys
    }

    fn rows_kept(&self) -> usize {
        self.held.rows.len()
    }

    fn bytes(&self, more: usize) -> usize {
        self.table.bytes(more) + self.held.bytes()
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        self.held.rows_of(ids, owners)
    }

    fn captured(&self, _state: usize) -> Option<Vec<CapturedChunk>> {
        Some(self.held.captured(None))
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let LoadedRows { rows, slots, numbers } = self.held.load(rows)?;
        let (keys, contents) = (self.of(&rows)?, self.held.content(&rows)?);
        self.held.reserve_slots();
        for (((slot, key), content), number) in slots.into_iter().zip(&keys).zip(contents).zip(numbers) {
            self.held.link_in_order(slot, *key, content, number);
        }
        if self.does == OnConflict::Error {
            self.unchecked.extend(keys.into_iter().filter(|key| self.held.of_key(*key).nth(1).is_some()));
        }
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            self.held.clear_key(*id);
            self.unchecked.remove(id);
        }
        self.table.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.held.rows.compact()
    }

    /// A conflict is reported at the next watermark, however late that comes.
    fn has_pending_rows(&self, id: u32) -> bool {
        self.unchecked.contains(&id) && self.held.of_key(id).nth(1).is_some()
    }

    fn is_bound(&self, id: u32) -> bool {
        self.unchecked.contains(&id)
    }

    fn track_write_times(&mut self, _state: usize, clock: &Arc<dyn Clock>) -> bool {
        // Several rows of a key are an error then, which expiry must not hide.
        if self.does == OnConflict::Error {
            return false;
        }
        self.held.track_write_times(clock);
        true
    }

    fn expire_entries(
        &mut self,
        _state: usize,
        ids: &[u32],
        cutoff: Timestamp,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        for &key in ids {
            // The row that the sink has expires only with its key.
            if let (Some(shown), Some(times)) = (self.shown(key), &mut self.held.rows.write_times) {
                times.set(shown, times.get(shown).max(cutoff));
            }
            self.held.expire(key, cutoff);
        }
        Ok(())
    }

    fn take_unmatched_retractions(&mut self) -> u64 {
        std::mem::take(&mut self.held.unmatched_retractions)
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.unchecked = self.unchecked.iter().filter_map(|key| keys.get(*key)).collect();
        self.held.renumber(keys)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        used: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let width = self.schema.fields().len() - 1;
        let kinds = batch.columns().get(width).map(|kinds| kinds.as_primitive::<Int8Type>().clone());
        let is_new =
            |row: usize| kinds.as_ref().is_none_or(|kinds| matches!(kinds.value(row), INSERT | UPDATE_AFTER));
        let rows = batch.project(&(0..width).collect::<Vec<_>>())?;
        let (keys, contents) = (self.of(&rows)?, self.held.content(&rows)?);
        used.touch(0, &keys);
        let new: Vec<u32> = (0..keys.len()).filter(|row| is_new(*row)).map(|row| row as u32).collect();
        let added = take_record_batch(&rows, &UInt32Array::from(new))?;
        let mut slots = self.held.add(added)?.into_iter();
        // The rows of the batch, and rows that came before it and are shown again.
        let mut parts = vec![rows.columns().to_vec()];
        let (mut picked, mut changes, mut emptied) = (Vec::new(), Vec::new(), Vec::new());
        for (row, (key, content)) in keys.into_iter().zip(contents).enumerate() {
            let shown = self.shown(key);
            if is_new(row) {
                let Some(slot) = slots.next() else { break };
                let number = self.held.next_number(key);
                self.held.link_in_order(slot, key, content, number);
                if self.does == OnConflict::Error {
                    self.unchecked.insert(key);
                }
                if self.shown(key) == Some(slot) {
                    picked.push((0, row));
                    changes.push(if shown.is_none() { INSERT } else { UPDATE_AFTER });
                }
                continue;
            }
            let gone = self.held.retract(key, content);
            emptied.extend((!self.held.has_rows(key)).then_some(key));
            if gone.is_none() || gone != shown {
                continue;
            }
            match self.shown(key) {
                // An equal row takes its place.
                Some(slot) if self.held.content_of(slot) == Some(content) => {}
                Some(slot) => {
                    picked.push((parts.len(), 0));
                    changes.push(UPDATE_AFTER);
                    parts.push(self.held.rows.gather(&[slot])?);
                }
                None => {
                    picked.push((0, row));
                    changes.push(DELETE);
                }
            }
        }
        emptied.sort_unstable();
        emptied.dedup();
        // Some have new rows again.
        for key in emptied.into_iter().filter(|key| !self.held.has_rows(*key)) {
            self.unchecked.remove(&key);
            self.table.remove(key);
        }
        if changes.is_empty() {
            return Ok(());
        }
        let column = |at: usize| {
            let parts: Vec<&dyn Array> = parts.iter().map(|columns| columns[at].as_ref()).collect();
            interleave(&parts, &picked)
        };
        let mut columns = (0..width).map(column).collect::<Result<Vec<_>, _>>()?;
        columns.push(Arc::new(Int8Array::from(changes)));
        out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)
    }

    fn on_watermark(
        &mut self,
        _watermark: Timestamp,
        _used: &mut LastAccess,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        for key in std::mem::take(&mut self.unchecked) {
            if self.does == OnConflict::Error && self.held.of_key(key).nth(1).is_some() {
                let columns = self.table.key_columns(&[key])?;
                let names = self.held.keys.iter().map(|column| &self.held.columns[*column]);
                let values = names.zip(&columns).map(|(field, value)| {
                    let value = shown(value, &field.data_type, 0, Zone::UTC).unwrap_or_else(|| "NULL".into());
                    format!("{}={value}", field.name)
                });
                return Err(OperatorError::fatal(format!(
                    "Primary key constraint violation: multiple distinct records with the same primary key detected. Conflicting key: \
                     [{}]. Use ON CONFLICT DO NOTHING to keep the first record.",
                    values.collect::<Vec<_>>().join(", ")
                )));
            }
        }
        Ok(())
    }
}

#[deprecated(note = "renamed to `ConflictResolver`")]
#[doc(hidden)]
pub use self::ConflictResolver as Conflicts;
#[deprecated(note = "renamed to `ConflictState`")]
#[doc(hidden)]
pub use self::ConflictState as Rivals;
