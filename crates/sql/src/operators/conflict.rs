//! The sink materializer, which implements `ON CONFLICT`: when a query has several rows for one primary key, the sink
//! receives only one. That also happens briefly when the new row of an update overtakes the old row's retraction:
//!
//! ```text
//! input         stored for key 7    output
//! +I (7, a)     a                   +I (7, a)
//! +U (7, b)     a, b                +U (7, b)
//! -U (7, a)     b
//! ```
//!
//! Invariant: the emitted changelog materializes to exactly one row for each key that has any: the latest or
//! the earliest.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::operator::Output;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use super::calc::changelog_schema;
use super::change_buffer::{ChangeBuffer, RowLocation, is_retraction, split_kinds};
use super::join::keyed_rows::{KeyedRows, LoadedRows};
use super::join::row_store::CapturedChunk;
use super::join::{key_types, no_keys};
use super::keyed::{KeyedLogic, KeyedOperator, KeyedStateDescriptor, LastAccess};
use super::keys::{GroupTable, key_columns};
use crate::expr::shown;
use crate::parser::OnConflict;
use crate::plan::retractions::{Multiplicity, RowIdentity};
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
    options: MaterializerOptions,
    /// The keys with new rows since the last watermark, where several are an error.
    unchecked: BTreeSet<u32>,
}

/// How a [`ConflictResolver`] treats retractions. Its stored state does not depend on this.
#[derive(Debug, Clone, Default)]
pub(crate) struct MaterializerOptions {
    /// How retractions are matched. `None`: by whole rows.
    pub(crate) identity: Option<RowIdentity>,
    /// The sink needs the old row of each update.
    pub(crate) emits_update_before: bool,
    /// A retraction for a key without rows deletes it. The sink can have a row that has expired here, or that was
    /// written before the job began.
    pub(crate) deletes_unknown_keys: bool,
}

impl ConflictResolver {
    /// Of rows with these columns, by `keys`.
    pub fn new(columns: &[Field], keys: &[usize], does: OnConflict) -> Self {
        Self::of(ConflictState {
            schema: changelog_schema(columns, true),
            table: no_keys(),
            held: KeyedRows::new(ROWS, columns, keys, false, true, true),
            does,
            options: MaterializerOptions::default(),
            unchecked: BTreeSet::new(),
        })
    }

    /// Sets the state TTL of primary keys. Zero disables it.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_state_ttls([ttl])
    }

    pub(crate) fn with_options(mut self, options: MaterializerOptions) -> Self {
        if let Some(identity) = &options.identity {
            self.tiers.state.held.identify_by(&identity.columns);
        }
        self.tiers.state.options = options;
        self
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

    /// Buffers what turns the sink's row of a key from `old` into `new`.
    fn replace(&self, old: Option<u32>, new: Option<u32>, changes: &mut ChangeBuffer) {
        match (old, new) {
            (None, Some(new)) => changes.push(INSERT, RowLocation::Stored(new)),
            (Some(old), None) => changes.push(DELETE, RowLocation::Stored(old)),
            (Some(old), Some(new)) if old != new => {
                if self.options.emits_update_before {
                    changes.push(UPDATE_BEFORE, RowLocation::Stored(old));
                }
                changes.push(UPDATE_AFTER, RowLocation::Stored(new));
            }
            _ => {}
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
        Ok(vec![self.held.descriptor()])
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
        let inserts = vec![INSERT; batch.num_rows()];
        let (rows, kinds) = match batch.num_columns() > self.held.columns.len() {
            true => split_kinds(&batch, "a sink materializer")?,
            false => (batch.clone(), inserts.as_slice()),
        };
        let mut keys = self.of(&rows)?;
        used.touch(0, &keys);
        let identities = self.held.content(&rows)?;
        let slots = self.held.add_additions(&rows, kinds)?;

        let multiplicity = self.options.identity.as_ref().map(|identity| identity.multiplicity);
        let mut changes = ChangeBuffer::default();
        let mut retracted = Vec::new();
        for (row, (&key, &identity)) in keys.iter().zip(&identities).enumerate() {
            let old = self.shown(key);
            if !is_retraction(kinds[row]) {
                if multiplicity == Some(Multiplicity::One) {
                    retracted.extend(self.held.take(key, identity));
                }
                let number = self.held.next_number(key);
                self.held.link_in_order(slots[row], key, identity, number);
                if self.does == OnConflict::Error {
                    self.unchecked.insert(key);
                }
                self.replace(old, self.shown(key), &mut changes);
            } else if let Some(slot) = self.held.take(key, identity) {
                retracted.push(slot);
                let new = self.shown(key);
                let is_equal =
                    multiplicity.is_none() && new.and_then(|new| self.held.content_of(new)) == Some(identity);
                if !is_equal {
                    self.replace(old, new, &mut changes);
                }
            } else {
                self.held.unmatched_retractions += 1;
                if old.is_none() && self.options.deletes_unknown_keys {
                    changes.push(DELETE, RowLocation::Input(row));
                }
            }
        }
        let changes = changes.into_batch(Arc::clone(&self.schema), &rows, &self.held.rows)?;

        retracted.into_iter().for_each(|slot| self.held.rows.remove(slot));
        keys.retain(|key| !self.held.has_rows(*key));
        keys.sort_unstable();
        keys.dedup();
        self.forget(&keys);

        if changes.num_rows() == 0 { Ok(()) } else { out.emit(changes) }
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
