//! Multi-way join: completes each row with one match from each of several inputs, and stores the result once.
//!
//! A chain of regular joins stores every row again at each join, with all the columns that the row has
//! gained. In a *star join*, each regular join sees only the key of the row and its *reference*, the columns
//! that its condition reads. This operator receives the rows on input 0, and the results of those joins on
//! the other inputs, all partitioned by the key:
//!
//! ```text
//! input                             output
//! 0  +I order 7, customer 1                                   the row waits for its match
//! 1  +I order 7, customer 1, Ann    +I (order 7, 1, Ann)
//! 1  +I order 7, customer 2, Bob                              this match has overtaken its row
//! 0  -U order 7, customer 1         -U (order 7, 1, Ann)
//! 0  +U order 7, customer 2         +U (order 7, 2, Bob)
//! 1  -D order 7, customer 1, Ann
//! ```
//!
//! The regular joins are left joins, so every row gets a match, which may consist of NULLs.
//!
//! Invariants: a key has at most one row, and on each input at most one match per reference. The key's result
//! is in the output exactly while each input has a match for the reference of the row. Additions and
//! retractions of a key therefore alternate, in whatever order the inputs arrive.

mod matches;
mod output;
mod stored;
#[cfg(test)]
mod tests;

use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_types::row_kind::{DELETE, INSERT};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use self::matches::Matches;
use self::output::PendingResults;
use super::row_store::{NO_ROW, RowStore};
use super::{key_types, placeholder_key_table};
use crate::calc::changelog_schema;
use crate::change_buffer::{is_retraction, split_kinds};
use crate::keyed::{KeyedLogic, KeyedOperator, KeyedStateDescriptor, KeyedStorage, LastAccess};
use crate::keys::{GroupTable, key_columns};

/// The inputs of a [`MultiJoin`], which are all changelogs.
#[derive(Debug, Clone)]
pub struct MultiJoinSpec {
    /// The columns of input 0.
    pub columns: Vec<Field>,
    /// An upsert key of input 0.
    pub key: Vec<usize>,
    pub matches: Vec<MatchInput>,
    /// The state TTL. Zero retains a key until it is retracted.
    pub ttl: Duration,
}

/// An input that delivers matches. Its rows have the key columns, the reference columns, and then `columns`.
#[derive(Debug, Clone)]
pub struct MatchInput {
    /// The columns of input 0 that select a match, besides the key.
    pub reference: Vec<usize>,
    /// The columns that a match adds to the result; at least one.
    pub columns: Vec<Field>,
}

impl MultiJoinSpec {
    fn output(&self) -> Vec<Field> {
        let added = self.matches.iter().flat_map(|input| &input.columns);
        self.columns.iter().chain(added).cloned().collect()
    }
}

/// Operator that assembles the results of a star join.
pub type MultiJoin = KeyedOperator<MultiJoinState>;

/// State and logic of a [`MultiJoin`].
pub struct MultiJoinState {
    spec: MultiJoinSpec,
    output_schema: SchemaRef,
    /// The indices of the key columns in each [`MatchInput`].
    match_key: Vec<usize>,
    keys: GroupTable,
    rows: RowStore,
    /// The slot of each key's row, or [`NO_ROW`].
    row_slots: Vec<u32>,
    matches: Vec<Matches>,
    unmatched_retractions: u64,
}

impl MultiJoin {
    pub fn new(spec: MultiJoinSpec) -> Self {
        let ttl = spec.ttl;
        let state = MultiJoinState {
            output_schema: changelog_schema(&spec.output(), true),
            match_key: (0..spec.key.len()).collect(),
            keys: placeholder_key_table(),
            rows: RowStore::new(&to_arrow_schema(&spec.columns)),
            row_slots: Vec::new(),
            matches: Vec::new(),
            unmatched_retractions: 0,
            spec,
        };
        Self::from_logic(state).with_state_ttls([ttl])
    }
}

impl MultiJoinState {
    fn intern_keys(&mut self, input: usize, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let columns = key_columns(rows, self.key_columns(input))?;
        let mut keys = Vec::new();
        self.keys.intern(&columns, rows.num_rows(), &mut keys)?;

        let capacity = self.keys.capacity().max(self.row_slots.len());
        self.row_slots.resize(capacity, NO_ROW);
        self.matches.iter_mut().for_each(|matches| matches.reserve_keys(capacity));
        Ok(keys)
    }

    /// Hashes the reference columns of each row, separately for each [`MatchInput`].
    fn hash_references(&self, rows: &RecordBatch) -> OperatorResult<Vec<Vec<u64>>> {
        let mut hashes = Vec::with_capacity(self.matches.len());
        for (matches, input) in self.matches.iter().zip(&self.spec.matches) {
            hashes.push(matches.hash_references(&key_columns(rows, &input.reference)?, rows.num_rows())?);
        }
        Ok(hashes)
    }

    /// Makes `slot` the row of a key. `references` come from [`Self::hash_references`], and `row` indexes them.
    fn set_row(&mut self, key: u32, slot: u32, references: &[Vec<u64>], row: usize) {
        self.row_slots[key as usize] = slot;
        for (matches, references) in self.matches.iter_mut().zip(references) {
            matches.select(key, references[row]);
        }
    }

    /// Buffers a change of the key's result, if the key has a row and all its matches.
    fn push_result(&self, kind: i8, key: u32, pending: &mut PendingResults) {
        let row = self.row_slots[key as usize];
        if row != NO_ROW && self.matches.iter().all(|matches| matches.selected_slot(key) != NO_ROW) {
            pending.push(kind, key, row, self.matches.iter().map(|matches| matches.selected_slot(key)));
        }
    }

    /// Applies changes of input 0. Returns the slots to free once the output has been gathered.
    fn apply_row_changes(
        &mut self,
        rows: RecordBatch,
        kinds: &[i8],
        keys: &[u32],
        pending: &mut PendingResults,
    ) -> OperatorResult<Vec<u32>> {
        let references = self.hash_references(&rows)?;
        let slots = self.rows.add(rows)?;

        let mut slots_to_free = Vec::new();
        for (row, (&key, &slot)) in keys.iter().zip(&slots).enumerate() {
            self.push_result(DELETE, key, pending);
            let previous = std::mem::replace(&mut self.row_slots[key as usize], NO_ROW);
            if previous != NO_ROW {
                slots_to_free.push(previous);
            }

            if !is_retraction(kinds[row]) {
                self.set_row(key, slot, &references, row);
                self.push_result(INSERT, key, pending);
                continue;
            }

            slots_to_free.push(slot);
            if previous == NO_ROW {
                self.unmatched_retractions += 1;
                // With a TTL, the retracted row may have expired while its result is still in the sink, so
                // forward the delete.
                if !self.spec.ttl.is_zero() {
                    pending.push(DELETE, key, slot, self.matches.iter().map(|_| NO_ROW));
                }
            }
        }
        Ok(slots_to_free)
    }

    /// Like [`Self::apply_row_changes`], for the [`MatchInput`] with this index.
    fn apply_match_changes(
        &mut self,
        index: usize,
        rows: &RecordBatch,
        kinds: &[i8],
        keys: &[u32],
        pending: &mut PendingResults,
    ) -> OperatorResult<Vec<u32>> {
        let slots = self.matches[index].add(rows.columns()[self.match_key.len()..].to_vec())?;

        let mut slots_to_free = Vec::new();
        for (row, (&key, &slot)) in keys.iter().zip(&slots).enumerate() {
            let is_selected = self.matches[index].is_selected(key, slot);
            if is_selected {
                self.push_result(DELETE, key, pending);
            }
            slots_to_free.extend(self.matches[index].unlink_same_reference(key, slot));

            if is_retraction(kinds[row]) {
                slots_to_free.push(slot);
                continue;
            }
            self.matches[index].link(key, slot);
            if is_selected {
                self.push_result(INSERT, key, pending);
            }
        }
        Ok(slots_to_free)
    }

    fn remove_empty_keys(&mut self, mut keys: Vec<u32>) {
        keys.retain(|key| self.row_slots[*key as usize] == NO_ROW);
        keys.retain(|key| self.matches.iter().all(|matches| matches.slots_of_key(*key).next().is_none()));
        keys.sort_unstable();
        keys.dedup();
        self.keys.remove_all(&keys);
    }
}

impl KeyedStorage for MultiJoinState {
    fn table(&self) -> &GroupTable {
        &self.keys
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.keys
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        Ok(vec![stored::descriptor(&self.spec)])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        let spec = &self.spec;
        self.keys = GroupTable::new(&key_types(&spec.columns, &spec.key))?;
        self.rows = RowStore::new(&to_arrow_schema(&spec.columns));
        self.row_slots = Vec::new();

        let matches = spec.matches.iter().map(|input| Matches::new(&spec.columns, input));
        self.matches = matches.collect::<OperatorResult<_>>()?;
        Ok(())
    }

    fn key_columns(&self, input: usize) -> &[usize] {
        if input == 0 { &self.spec.key } else { &self.match_key }
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        let key_count = self.keys.capacity_with(extra_keys);
        let matches: usize = self.matches.iter().map(|matches| matches.memory_bytes(key_count)).sum();
        self.keys.bytes(extra_keys)
            + self.rows.memory_bytes()
            + vector_bytes(&self.row_slots, key_count)
            + matches
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        self.export(ids, owners)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        self.import(&rows)
    }

    fn forget(&mut self, ids: &[u32]) {
        for &key in ids {
            let slot = std::mem::replace(&mut self.row_slots[key as usize], NO_ROW);
            if slot != NO_ROW {
                self.rows.remove(slot);
            }
            self.matches.iter_mut().for_each(|matches| matches.clear_key(key));
        }
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.rows.compact()?;
        self.matches.iter_mut().try_for_each(|matches| matches.store.compact())
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.row_slots);
        self.rows.retain_slots(self.row_slots.iter_mut())?;
        self.matches.iter_mut().try_for_each(|matches| matches.renumber(keys))
    }
}

impl KeyedLogic for MultiJoinState {
    fn is_passive(&self) -> bool {
        true
    }

    fn take_unmatched_retractions(&mut self) -> u64 {
        std::mem::take(&mut self.unmatched_retractions)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (rows, kinds) = split_kinds(&batch, "a multi-way join")?;
        let keys = self.intern_keys(input, &rows)?;
        access.touch(0, &keys);

        let mut pending = PendingResults::new(self.matches.len());
        let match_index = input.checked_sub(1);
        let slots_to_free = match match_index {
            None => self.apply_row_changes(rows, kinds, &keys, &mut pending)?,
            Some(index) => self.apply_match_changes(index, &rows, kinds, &keys, &mut pending)?,
        };
        pending.emit(&self.output_schema, &self.rows, &self.matches, out)?;

        let store = match match_index {
            None => &mut self.rows,
            Some(index) => &mut self.matches[index].store,
        };
        slots_to_free.into_iter().for_each(|slot| store.remove(slot));
        self.remove_empty_keys(keys);
        Ok(())
    }
}
