//! The sink materializer, which implements `ON CONFLICT`: when a query has several rows for one primary key,
//! the sink receives only one. A key also has several rows briefly when the new row of an update overtakes
//! the old row's retraction:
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
use streamkeeper_connector_api::bad_rows::row_ids;
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_sql_expr::spec::{Multiplicity, RowIdentity};
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;
use streamkeeper_types::zone::Zone;

use super::calc::changelog_schema;
use super::change_buffer::{ChangeBuffer, RowLocation, is_retraction, split_kinds};
use super::join::keyed_rows::{KeyedRows, LoadedRows};
use super::join::placeholder_key_table;
use super::keyed::containers::{Container, ContainerStorage, Containers};
use super::keyed::{KeyedLogic, KeyedOperator, LastAccess, state_names};
use super::keys::GroupTable;

const ROWS_STATE: &str = state_names::CONFLICT_ROWS;

/// Operator that emits one row per primary key.
pub type ConflictResolver = KeyedOperator<ConflictState>;

/// State and logic of [`ConflictResolver`]: the rows of each key, in arrival order.
pub struct ConflictState {
    schema: SchemaRef,
    table: GroupTable,
    stored: KeyedRows,
    on_conflict: OnConflict,
    options: MaterializerOptions,
    /// The keys that have got a second row since `DO ERROR` last checked for conflicts.
    unchecked_keys: BTreeSet<u32>,
    bad_rows: BadRows,
}

/// How a [`ConflictResolver`] treats retractions. The stored state does not depend on these options.
#[derive(Debug, Clone, Default)]
pub struct MaterializerOptions {
    /// The columns that match a retraction to a stored row. With `None`, whole rows are compared.
    pub identity: Option<RowIdentity>,
    /// Whether to emit `-U`, because the sink needs the old row of each update.
    pub emits_update_before: bool,
    /// Whether a retraction for a key without rows emits a delete. The sink can still have a row that has
    /// expired from this state, or that was written before the job began.
    pub deletes_unknown_keys: bool,
    /// Whether an unmatched retraction removes the emitted row of its key. A source may send only the key of
    /// an old row.
    pub falls_back_to_key: bool,
    /// Whether `DO ERROR` reports a conflict as a deferred error, because no watermark will pass it.
    pub defers_conflicts: bool,
}

impl ConflictResolver {
    /// Creates a materializer for rows with these columns, whose primary key is the columns `keys`.
    pub fn new(columns: &[Field], keys: &[usize], on_conflict: OnConflict) -> Self {
        Self::from_logic(ConflictState {
            schema: changelog_schema(columns, true),
            table: placeholder_key_table(),
            stored: KeyedRows::new(ROWS_STATE, columns, keys, false, true, true),
            on_conflict,
            options: MaterializerOptions::default(),
            unchecked_keys: BTreeSet::new(),
            bad_rows: BadRows::default(),
        })
    }

    /// Sets the state TTL of primary keys. Zero disables it.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_state_ttls([ttl])
    }

    pub fn with_options(mut self, options: MaterializerOptions) -> Self {
        if let Some(identity) = &options.identity {
            self.tiers.state.stored.identify_by(&identity.columns);
        }
        self.tiers.state.options = options;
        self
    }
}

impl ConflictState {
    /// The slot of the key's row that was last emitted to the sink.
    fn emitted_row(&self, key: u32) -> Option<u32> {
        match self.on_conflict {
            OnConflict::Nothing => self.stored.slots_of_key(key).next(),
            OnConflict::Deduplicate | OnConflict::Error => self.stored.last_of_key(key),
        }
    }

    fn has_conflict(&self, key: u32) -> bool {
        self.stored.slots_of_key(key).nth(1).is_some()
    }

    /// The error for the key in this row of `key_columns`.
    fn conflict_error(&self, key_columns: &[ArrayRef], row: usize) -> OperatorError {
        let fields = self.stored.keys.iter().map(|column| &self.stored.columns[*column]);
        let values = fields.zip(key_columns).map(|(field, column)| {
            let value = shown(column, &field.data_type, row, Zone::UTC).unwrap_or_else(|| "NULL".into());
            format!("{}={value}", field.name)
        });
        OperatorError::fatal(format!(
            "Primary key constraint violation: multiple distinct records with the same primary key detected. \
             Conflicting key: [{}]. If they are different rows, add a column that distinguishes them to the key",
            values.collect::<Vec<_>>().join(", ")
        ))
    }

    /// Reports the new conflicts, and cancels those of the `changed_keys` that a retraction has resolved.
    fn defer_conflicts(&mut self, changed_keys: &[u32]) -> OperatorResult<()> {
        let mut keys = Vec::from_iter(std::mem::take(&mut self.unchecked_keys));
        keys.retain(|key| self.has_conflict(*key));
        if self.bad_rows.has_pending() {
            let resolved =
                Vec::from_iter(changed_keys.iter().copied().filter(|key| !self.has_conflict(*key)));
            self.bad_rows.clear_keys(row_ids(&self.table.key_columns(&resolved)?, resolved.len())?);
        }
        if keys.is_empty() {
            return Ok(());
        }

        let columns = self.table.key_columns(&keys)?;
        for (row, id) in row_ids(&columns, keys.len())?.into_iter().enumerate() {
            // A conflict is never a dead letter.
            let no_letter = || BadRow::Row { json: Vec::new(), values: Vec::new() };
            self.bad_rows.withhold_key(id, self.conflict_error(&columns, row), no_letter)?;
        }
        Ok(())
    }

    /// Buffers the changes that replace the sink's row `old` with `new`.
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
}

impl ContainerStorage for ConflictState {
    type Containers = KeyedRows;

    fn storage(&self) -> (&GroupTable, &Self::Containers) {
        (&self.table, &self.stored)
    }

    fn storage_mut(&mut self) -> (&mut GroupTable, &mut Self::Containers) {
        (&mut self.table, &mut self.stored)
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.unchecked_keys.clear();
        self.stored.reset(&mut self.table)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let LoadedRows { rows, slots, stored_numbers: numbers } = self.stored.load(rows)?;
        let keys = self.stored.intern_keys(&mut self.table, 0, &rows)?;
        let contents = self.stored.content_hashes(&rows)?;
        self.stored.reserve_slots();
        for (((slot, key), content), number) in slots.into_iter().zip(&keys).zip(contents).zip(numbers) {
            self.stored.link_in_order(slot, *key, content, number);
        }

        if self.on_conflict == OnConflict::Error {
            self.unchecked_keys
                .extend(keys.into_iter().filter(|key| self.stored.slots_of_key(*key).nth(1).is_some()));
        }
        Ok(())
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            self.unchecked_keys.remove(id);
        }
        self.stored.remove_keys(&mut self.table, ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.unchecked_keys = self.unchecked_keys.iter().filter_map(|key| keys.get(*key)).collect();
        self.stored.renumber(keys)
    }
}

impl KeyedLogic for ConflictState {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.bad_rows = bad_rows;
    }

    /// A key with an unchecked conflict is pending until the next watermark, which reports the conflict.
    fn has_pending_rows(&self, id: u32) -> bool {
        self.unchecked_keys.contains(&id) && self.has_conflict(id)
    }

    fn is_bound(&self, id: u32) -> bool {
        self.unchecked_keys.contains(&id)
    }

    fn track_write_times(&mut self, _state: usize, clock: &Arc<dyn Clock>) -> bool {
        // Disable per-row expiry with `DO ERROR`, because it could hide a conflict.
        if self.on_conflict == OnConflict::Error {
            return false;
        }
        self.stored.track_write_times(clock);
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
            // Refresh the emitted row's write time, so that it expires only with its key.
            if let (Some(emitted), Some(times)) = (self.emitted_row(key), &mut self.stored.rows.write_times) {
                times.set(emitted, times.get(emitted).max(cutoff));
            }
            self.stored.expire(key, cutoff);
        }
        Ok(())
    }

    fn take_unmatched_retractions(&mut self) -> u64 {
        std::mem::take(&mut self.stored.unmatched_retractions)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let inserts = vec![INSERT; batch.num_rows()];
        let (rows, kinds) = if batch.num_columns() > self.stored.columns.len() {
            split_kinds(&batch, "a sink materializer")?
        } else {
            (batch.clone(), inserts.as_slice())
        };

        let mut keys = self.stored.intern_keys(&mut self.table, 0, &rows)?;
        access.touch(0, &keys);
        let identities = self.stored.content_hashes(&rows)?;
        let slots = self.stored.add_additions(&rows, kinds)?;

        let multiplicity = self.options.identity.as_ref().map(|identity| identity.multiplicity);
        let mut changes = ChangeBuffer::default();
        let mut retracted = Vec::new();
        for (row, (&key, &identity)) in keys.iter().zip(&identities).enumerate() {
            let old = self.emitted_row(key);
            if !is_retraction(kinds[row]) {
                if multiplicity == Some(Multiplicity::One) {
                    retracted.extend(self.stored.unlink_by_content(key, identity));
                }
                let number = self.stored.next_number(key);
                self.stored.link_in_order(slots[row], key, identity, number);
                if self.on_conflict == OnConflict::Error && self.has_conflict(key) {
                    self.unchecked_keys.insert(key);
                }
                self.replace(old, self.emitted_row(key), &mut changes);
            } else if let Some(slot) = self.stored.unlink_by_content(key, identity) {
                retracted.push(slot);
                let new = self.emitted_row(key);
                let is_equal = multiplicity.is_none()
                    && new.and_then(|new| self.stored.content_of(new)) == Some(identity);
                if !is_equal {
                    self.replace(old, new, &mut changes);
                }
            } else if self.options.falls_back_to_key
                && let Some(emitted) = old.and_then(|slot| self.stored.content_of(slot))
            {
                retracted.extend(self.stored.unlink_by_content(key, emitted));
                self.replace(old, self.emitted_row(key), &mut changes);
            } else if old.is_none() && self.options.deletes_unknown_keys {
                changes.push(DELETE, RowLocation::Input(row));
            } else {
                self.stored.unmatched_retractions += 1;
            }
        }
        if self.options.defers_conflicts {
            self.defer_conflicts(&keys)?;
        }
        let changes = changes.into_batch(Arc::clone(&self.schema), &rows, &self.stored.rows)?;

        retracted.into_iter().for_each(|slot| self.stored.rows.remove(slot));
        keys.retain(|key| !self.stored.has_rows(*key));
        keys.sort_unstable();
        keys.dedup();
        self.forget(&keys);

        if changes.num_rows() == 0 { Ok(()) } else { out.emit(changes) }
    }

    fn on_watermark(
        &mut self,
        _watermark: Timestamp,
        _access: &mut LastAccess,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        for key in std::mem::take(&mut self.unchecked_keys) {
            if self.has_conflict(key) {
                let error = self.conflict_error(&self.table.key_columns(&[key])?, 0);
                return Err(error.map_message(|cause| {
                    format!("{cause}. Use ON CONFLICT DO NOTHING to keep the first record.")
                }));
            }
        }
        Ok(())
    }
}
