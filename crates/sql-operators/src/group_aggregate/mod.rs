//! Unbounded `GROUP BY`: every input row immediately updates the result of its group.
//!
//! Invariant: for each key, the changelog is the same as Flink's without mini-batching, in the same order. A
//! batch is processed as a whole: the results before and after each row are computed column by column, and
//! the rows to emit are then selected from them. With mini-batching, only the net changes of a batch are
//! emitted. The input can also be the partial results of a [local phase](local).

mod local;
mod mini_batch;

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, Int8Array, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Int64Type, SchemaRef};
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::backend::store::KeyedShare;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::spill::wide::WideKeyBudget;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::batch_size;
use streamkeeper_sql_expr::spec::GroupAggregateSpec;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

pub use self::local::LocalGroupAggregate;
use super::ROW_KIND;
use super::aggregate::{
    Aggregates, Layout, RunningResults, distinct_groups, has_expiring_values, mark_differences, take_all,
};
use super::bad_rows::row_ids;
use super::calc::changelog_schema;
use super::group_rows::{GroupChange, GroupRows, GroupSlots};
use super::join::{key_types, placeholder_key_table};
use super::keyed::{
    DeferredColumns, JournalSize, Journals, KeyedLogic, KeyedOperator, KeyedStateDescriptor, KeyedStorage,
    LastAccess, Patches, RestoredChunks, StoredEntries, WideSource,
};
use super::keys::{GroupTable, key_columns};

const STATE: &str = "accState";
const OUTPUT_ROWS: usize = 8192;

/// Aggregates by key without windows, and emits the changes of the results.
pub type GroupAggregate = KeyedOperator<GroupAggregateState>;

/// State and logic of a [`GroupAggregate`].
pub struct GroupAggregateState {
    spec: GroupAggregateSpec,
    output: SchemaRef,
    /// Whether results are emitted only at the end of the input. See [`GroupAggregate::at_end`].
    emits_only_at_end: bool,
    /// Whether an unchanged result is emitted too, as is necessary to renew the TTL of downstream state.
    emits_unchanged: bool,
    /// Whether a batch emits one net change per group; see [`GroupAggregate::with_mini_batch`].
    is_mini_batch: bool,
    table: GroupTable,
    aggregates: Aggregates,
    rows: GroupRows,
    /// The clock for write times. Set if the values of a group expire individually.
    write_clock: Option<Arc<dyn Clock>>,
    /// The number of retractions for absent groups that have not been reported yet.
    unmatched_retractions: u64,
    /// The deferred errors of groups. Set if errors are deferred and an aggregate function can fail.
    errors: Option<BadRows>,
}

impl GroupAggregate {
    /// Creates a group aggregation.
    pub fn new(spec: GroupAggregateSpec) -> Self {
        Self::from_logic(GroupAggregateState::new(spec))
    }

    /// Sets the state TTL of groups. Zero disables it.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.tiers.state.emits_unchanged |= !ttl.is_zero();
        self.with_state_ttls([ttl])
    }

    /// Sets whether each batch emits one net change per group, instead of a change per row.
    #[must_use]
    pub fn with_mini_batch(mut self, is_enabled: bool) -> Self {
        self.tiers.state.is_mini_batch = is_enabled;
        self
    }

    /// Sets whether a group's result is emitted even if its rows have left it unchanged. A TTL implies this.
    #[must_use]
    pub fn with_unchanged_results(mut self, is_enabled: bool) -> Self {
        self.tiers.state.emits_unchanged |= is_enabled;
        self
    }

    /// Emits each result once, at the end of the input, which must be insert-only. A global aggregation emits
    /// a row even for empty input.
    #[must_use]
    pub fn at_end(mut self) -> Self {
        self.tiers.state.emits_only_at_end = true;
        self
    }
}

/// Methods for operators that embed a group aggregation and control when its results are emitted.
impl GroupAggregateState {
    pub(super) fn new(spec: GroupAggregateSpec) -> Self {
        Self {
            output: changelog_schema(&spec.output, spec.output_changelog),
            emits_only_at_end: false,
            emits_unchanged: false,
            is_mini_batch: false,
            table: placeholder_key_table(),
            aggregates: Aggregates::default(),
            rows: GroupRows::new(spec.input_changelog),
            write_clock: None,
            unmatched_retractions: 0,
            errors: None,
            spec,
        }
    }

    /// Returns the group id of each row of `keys`, and creates empty groups for new keys.
    pub(super) fn intern(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<Vec<u32>> {
        let mut ids = Vec::new();
        self.table.intern(keys, rows, &mut ids)?;
        self.rows.grow(self.table.capacity(), 0);
        self.aggregates.grow(self.table.capacity());
        Ok(ids)
    }

    /// Applies each row to its group, and emits nothing. A group that loses its last row is not removed.
    pub(super) fn accumulate(&mut self, ids: &[u32], batch: &RecordBatch) -> OperatorResult<()> {
        let capacity = self.table.capacity();
        if !self.spec.input_changelog {
            self.rows.update_counts(ids, None);
            return self.insert(ids, batch);
        }

        let changes = self.rows.update_counts(ids, Some(&retraction_flags(batch)?));
        let applied_rows = (0u32..).zip(changes).filter(|(_, change)| *change != GroupChange::Ignored);
        let applied_rows = UInt32Array::from_iter_values(applied_rows.map(|(row, _)| row));
        self.unmatched_retractions += (ids.len() - applied_rows.len()) as u64;
        let ids: Vec<u32> = applied_rows.values().iter().map(|row| ids[*row as usize]).collect();
        let batch = arrow::compute::take_record_batch(batch, &applied_rows)?;
        self.aggregates.update_changes(capacity, &ids, &batch, row_kinds(&batch)?)
    }

    /// Accumulates insert-only rows, or merges partial results, into their groups.
    fn insert(&mut self, ids: &[u32], batch: &RecordBatch) -> OperatorResult<()> {
        let capacity = self.table.capacity();
        match local::partial_state(batch, &self.spec.keys) {
            Some(state) => self.aggregates.merge(capacity, ids, state),
            None => self.aggregates.update(capacity, ids, batch),
        }
    }

    pub(super) fn has_rows(&self, id: u32) -> bool {
        self.rows.get(id) > 0
    }

    /// The keys and the current results of some groups.
    pub(super) fn results(&self, ids: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let mut columns = self.table.key_columns(ids)?;
        columns.extend(self.aggregates.evaluate(ids)?);
        Ok(columns)
    }
}

fn row_kinds(batch: &RecordBatch) -> OperatorResult<&Int8Array> {
    let kinds = batch.column_by_name(ROW_KIND).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
    kinds.ok_or_else(|| OperatorError::fatal("a changelog batch has no row kind column"))
}

/// Whether each row of a changelog is a retraction.
fn retraction_flags(batch: &RecordBatch) -> OperatorResult<Vec<bool>> {
    Ok(row_kinds(batch)?.values().iter().map(|kind| matches!(*kind, UPDATE_BEFORE | DELETE)).collect())
}

impl GroupAggregateState {
    fn emit(
        &self,
        mut columns: Vec<ArrayRef>,
        kinds: Vec<i8>,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if kinds.is_empty() {
            return Ok(());
        }
        if self.spec.output_changelog {
            columns.push(Arc::new(Int8Array::from(kinds)));
        } else if kinds.iter().any(|kind| *kind != INSERT) {
            return Err(OperatorError::fatal(
                "an aggregation planned as insert-only would have to update a row",
            ));
        }
        out.emit(RecordBatch::try_new(self.output.clone(), columns)?)
    }

    /// Processes a batch in slices whose results fit one output batch. With LISTAGG, for example, each input
    /// row emits all values of its group.
    fn process(
        &mut self,
        batch: &RecordBatch,
        ids: &[u32],
        retract: Option<&[bool]>,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let Some(bytes) = self.aggregates.running_bytes(self.rows.capacity(), ids, batch) else {
            return self.process_slice(batch, ids, retract, out);
        };
        batch_size::ranges_of(&bytes).try_for_each(|rows| {
            let retract = retract.map(|retract| &retract[rows.clone()]);
            self.process_slice(&batch.slice(rows.start, rows.len()), &ids[rows], retract, out)
        })
    }

    fn process_slice(
        &mut self,
        batch: &RecordBatch,
        ids: &[u32],
        retract: Option<&[bool]>,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let keys = key_columns(batch, &self.spec.keys)?;
        let changes = self.rows.update_counts(ids, retract);
        if retract.is_some() {
            let ignored = changes.iter().filter(|change| **change == GroupChange::Ignored);
            self.unmatched_retractions += ignored.count() as u64;
        }

        if self.spec.aggregates.is_empty() {
            let output_change = |(row, change): (usize, &GroupChange)| match change {
                GroupChange::Created => Some((row as u32, INSERT)),
                GroupChange::Deleted => Some((row as u32, DELETE)),
                GroupChange::Updated | GroupChange::Ignored => None,
            };
            let (rows, kinds): (Vec<u32>, Vec<i8>) =
                changes.iter().enumerate().filter_map(output_change).unzip();
            return self.emit(take_all(&keys, rows)?, kinds, out);
        }

        if changes.contains(&GroupChange::Ignored) {
            let applied_rows = (0u32..).zip(&changes).filter(|(_, change)| **change != GroupChange::Ignored);
            let applied_rows = applied_rows.map(|(row, _)| row).collect::<Vec<_>>();
            let to_index = |row: &u32| *row as usize;
            let ids = applied_rows.iter().map(|row| ids[to_index(row)]).collect::<Vec<_>>();
            let retract = retract
                .map(|retract| applied_rows.iter().map(|row| retract[to_index(row)]).collect::<Vec<_>>());
            let changes = applied_rows.iter().map(|row| changes[to_index(row)]).collect::<Vec<_>>();
            let batch = arrow::compute::take_record_batch(batch, &UInt32Array::from(applied_rows))?;
            return self.update(&batch, &ids, retract.as_deref(), &changes, out);
        }
        self.update(batch, ids, retract, &changes, out)
    }

    fn update(
        &mut self,
        batch: &RecordBatch,
        ids: &[u32],
        retract: Option<&[bool]>,
        changes: &[GroupChange],
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let changed = self.aggregates.apply_with_results(self.rows.capacity(), ids, batch, retract)?;
        let is_unchanged =
            if self.emits_unchanged { None } else { find_unchanged_rows(&changed, ids.len())? };

        // For each output change: its input row and its row kind.
        let max_changes = 2 * ids.len();
        let mut rows = Vec::with_capacity(max_changes);
        let mut kinds = Vec::with_capacity(max_changes);
        for (row, change) in changes.iter().enumerate() {
            match change {
                GroupChange::Created => {
                    rows.push(row as u32);
                    kinds.push(INSERT);
                }
                GroupChange::Updated
                    if is_unchanged.as_ref().is_some_and(|is_unchanged| is_unchanged[row]) => {}
                GroupChange::Updated => {
                    if self.spec.emit_update_before {
                        rows.push(row as u32);
                        kinds.push(UPDATE_BEFORE);
                    }
                    rows.push(row as u32);
                    kinds.push(UPDATE_AFTER);
                }
                GroupChange::Deleted => {
                    rows.push(row as u32);
                    kinds.push(DELETE);
                }
                GroupChange::Ignored => {}
            }
        }

        let mut columns = key_columns(batch, &self.spec.keys)?;
        let positions = changed.result_indices.iter().map(|positions| {
            let position = |(row, kind): (&u32, &i8)| {
                let before = matches!(*kind, UPDATE_BEFORE | DELETE);
                if before { positions.before[*row as usize] } else { positions.after[*row as usize] }
            };
            UInt32Array::from_iter_values(rows.iter().zip(&kinds).map(position))
        });
        let positions = positions.collect::<Vec<_>>();
        let values = changed.results.iter().map(|(values, at)| Ok(take(values, &positions[*at], None)?));
        let values = values.collect::<OperatorResult<Vec<_>>>()?;
        columns = take_all(&columns, rows)?;
        columns.extend(values);
        self.emit(columns, kinds, out)
    }
}

/// Whether each row leaves all results unchanged. `None` if every row changes one.
fn find_unchanged_rows(changed: &RunningResults, rows: usize) -> OperatorResult<Option<Vec<bool>>> {
    if changed.counts_every_row {
        return Ok(None);
    }
    let mut is_unchanged = vec![true; rows];
    for (values, at) in &changed.results {
        let positions = &changed.result_indices[*at];
        let before = take(values, &UInt32Array::from(positions.before.clone()), None)?;
        let after = take(values, &UInt32Array::from(positions.after.clone()), None)?;
        mark_differences(&before, &after, &mut is_unchanged)?;
    }
    Ok(Some(is_unchanged))
}

impl GroupAggregateState {
    /// Empties all spare slots (see [`GroupSlots`]), after moving each group that ended the batch in a spare
    /// slot back to its own slot.
    fn release_spare_slots(&mut self, slots: &GroupSlots) -> OperatorResult<()> {
        for (groups, moved) in
            slots.moved_groups.chunks(OUTPUT_ROWS).zip(slots.moved_slots.chunks(OUTPUT_ROWS))
        {
            let state = self.aggregates.state(moved)?;
            for (group, slot) in groups.iter().zip(moved) {
                self.aggregates.reset(*group);
                self.rows.set(*group, self.rows.get(*slot));
            }
            self.aggregates.merge(self.rows.capacity(), groups, &state)?;
        }

        slots.spare.clone().for_each(|slot| self.aggregates.reset(slot));
        self.rows.grow(self.table.capacity(), 0);
        Ok(())
    }

    /// Updates the deferred errors of the groups that a batch has changed.
    fn record_errors(&self, ids: &[u32]) -> OperatorResult<()> {
        let Some(errors) = &self.errors else { return Ok(()) };
        let (groups, _) = distinct_groups(ids, self.table.capacity());
        let error_of = |group: &u32| self.aggregates.error(*group).filter(|_| self.has_rows(*group));
        if !errors.has_pending() && groups.iter().all(|group| error_of(group).is_none()) {
            return Ok(());
        }

        for (group, id) in groups.iter().zip(row_ids(&self.table.key_columns(&groups)?, groups.len())?) {
            match error_of(group) {
                Some(error) => {
                    errors.withhold_key(id, error, || unreachable!("a group has no dead letter"))?
                }
                None => errors.clear_keys([id]),
            }
        }
        Ok(())
    }

    /// Removes the groups among `ids` that have no rows left.
    fn remove_empty_groups(&mut self, ids: &[u32]) {
        let mut empty = ids.iter().copied().filter(|id| self.rows.get(*id) == 0).collect::<Vec<_>>();
        empty.sort_unstable();
        empty.dedup();
        self.forget(&empty);
    }

    fn layout(&self) -> OperatorResult<Layout> {
        let types = key_types(&self.spec.input, &self.spec.keys);
        let keys = (0..).map(|i| format!("$key{i}")).zip(&types);
        let mut state = keys.map(|(name, t)| ArrowField::new(name, t.clone(), true)).collect::<Vec<_>>();
        state.push(ArrowField::new("$rows", ArrowType::Int64, true));

        let changelog = if self.spec.input_changelog { " of a changelog" } else { "" };
        let head = format!("groups{changelog} by {types:?}:");
        let layout = Layout::new(head, state, &self.spec.aggregates, self.spec.input_changelog)?;
        if self.write_clock.is_some() {
            layout.with_write_times(self.empty_aggregates()?)
        } else {
            Ok(layout)
        }
    }

    fn empty_aggregates(&self) -> OperatorResult<Aggregates> {
        let mut aggregates = Aggregates::new(&self.spec.aggregates, self.spec.input_changelog)?;
        if let Some(clock) = &self.write_clock {
            aggregates.track_write_times(&self.spec.aggregates, self.spec.input_changelog, clock)?;
        }
        Ok(aggregates)
    }

    /// The state columns that precede the accumulators: the keys and the row count.
    fn key_and_count_columns(&self, ids: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let mut columns = self.table.key_columns(ids)?;
        columns.push(Arc::new(Int64Array::from_iter_values(ids.iter().map(|id| self.rows.get(*id)))));
        Ok(columns)
    }
}

impl Journals for GroupAggregateState {
    fn start(&mut self, id: u32, stored: &StoredEntries) {
        self.aggregates.start_journal(id, stored);
    }

    fn end(&mut self, id: u32) {
        self.aggregates.end_journal(id);
    }

    fn size(&self, _state: usize, id: u32) -> Option<JournalSize> {
        self.aggregates.journal_size(id)
    }

    fn take(&mut self, _state: usize, ids: &[u32]) -> OperatorResult<Patches> {
        self.aggregates.take_patches(ids, self.key_and_count_columns(ids)?)
    }
}

impl KeyedStorage for GroupAggregateState {
    fn table(&self) -> &GroupTable {
        &self.table
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.table
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let keys = (0..self.spec.keys.len()).collect();
        Ok(vec![KeyedStateDescriptor::for_accumulators(STATE, self.layout()?, keys)])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.table = GroupTable::new(&key_types(&self.spec.input, &self.spec.keys))?;
        self.aggregates = self.empty_aggregates()?;
        self.rows = GroupRows::new(self.spec.input_changelog);
        if self.errors.is_some() && !self.aggregates.defer_errors() {
            self.errors = None;
        }
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.spec.keys
    }

    fn bytes(&self, new_keys: usize) -> usize {
        let groups = self.table.capacity_with(new_keys);
        self.table.bytes(new_keys) + self.rows.memory_bytes(groups) + self.aggregates.memory_bytes(groups)
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        owners.extend(0..ids.len() as u32);
        let mut columns = self.key_and_count_columns(ids)?;
        columns.extend(self.aggregates.state(ids)?);
        Ok(columns)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let keys = self.spec.keys.len();
        let mut ids = Vec::new();
        self.table.intern(&rows.columns()[..keys], rows.num_rows(), &mut ids)?;
        self.rows.grow(self.table.capacity(), 0);
        for (id, count) in ids.iter().zip(rows.column(keys).as_primitive::<Int64Type>().values()) {
            self.rows.set(*id, *count);
        }
        self.aggregates.merge(self.table.capacity(), &ids, &rows.columns()[keys + 1..])
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            self.rows.set(*id, 0);
            self.aggregates.reset(*id);
        }
        self.table.remove_all(ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.rows.renumber(keys);
        self.aggregates.renumber(keys)
    }
}

impl KeyedLogic for GroupAggregateState {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.errors = bad_rows.is_tolerant().then_some(bad_rows);
    }

    fn deferred_rows(&self, _state: usize, ids: &[u32]) -> OperatorResult<Option<DeferredColumns>> {
        let Some(state) = self.aggregates.deferred_state(ids)? else { return Ok(None) };
        let columns = self.key_and_count_columns(ids)?;
        Ok(Some(Box::new(move || Ok([columns, state()?].concat()))))
    }

    fn journals(&mut self, _ids: &[u32]) -> Option<&mut dyn Journals> {
        if self.aggregates.has_journals { Some(self) } else { None }
    }

    fn split(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        self.aggregates.spill_wide_groups(budget)
    }

    fn wide_keys(&self) -> Vec<u32> {
        self.aggregates.wide_groups()
    }

    fn add_chunks(&mut self, _state: usize, chunks: RestoredChunks<'_>) -> OperatorResult<()> {
        let keys = self.spec.keys.len();
        let ids = self.intern(&chunks.rows.columns()[..keys], chunks.rows.num_rows())?;
        self.aggregates.add_chunks(&ids, keys + 1, chunks)
    }

    fn wide_sources(&self, _state: usize, ids: &[u32]) -> OperatorResult<Vec<WideSource<'_>>> {
        self.aggregates.wide_sources(&self.key_and_count_columns(ids)?, &self.layout()?)
    }

    fn is_passive(&self) -> bool {
        !self.emits_only_at_end
    }

    fn track_write_times(&mut self, _state: usize, clock: &Arc<dyn Clock>) -> bool {
        if self.spec.aggregates.iter().any(|call| has_expiring_values(call, self.spec.input_changelog)) {
            self.write_clock = Some(Arc::clone(clock));
        }
        self.write_clock.is_some()
    }

    fn expire_entries(
        &mut self,
        _state: usize,
        ids: &[u32],
        cutoff: Timestamp,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        ids.iter().try_for_each(|id| self.aggregates.expire(*id, cutoff))
    }

    fn take_unmatched_retractions(&mut self) -> u64 {
        std::mem::take(&mut self.unmatched_retractions)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.is_mini_batch {
            let ids = self.intern(&key_columns(&batch, &self.spec.keys)?, batch.num_rows())?;
            access.touch(0, &ids);
            self.process_mini_batch(&batch, &ids, out)?;
            self.record_errors(&ids)?;
            self.remove_empty_groups(&ids);
            return Ok(());
        }

        let mut ids = Vec::new();
        if !self.spec.input_changelog {
            self.table.intern(&key_columns(&batch, &self.spec.keys)?, batch.num_rows(), &mut ids)?;
            access.touch(0, &ids);
            if !self.emits_only_at_end {
                debug_assert!(local::partial_state(&batch, &self.spec.keys).is_none());
                self.rows.grow(self.table.capacity(), 0);
                return self.process(&batch, &ids, None, out);
            }
            self.rows.grow(self.table.capacity(), 1);
            return self.insert(&ids, &batch);
        }

        let retract = retraction_flags(&batch)?;
        self.table.intern(&key_columns(&batch, &self.spec.keys)?, batch.num_rows(), &mut ids)?;
        access.touch(0, &ids);

        let groups = self.table.capacity();
        self.rows.grow(groups, 0);
        let slots = self.rows.assign_slots(&ids, &retract, groups as u32);
        self.rows.grow(slots.spare.end as usize, 0);
        self.aggregates.grow(slots.spare.end as usize);

        self.process(&batch, &slots.row_slots, Some(&retract), out)?;
        self.release_spare_slots(&slots)?;
        self.record_errors(&ids)?;
        self.remove_empty_groups(&ids);
        Ok(())
    }

    fn waits_for_end(&self) -> bool {
        self.emits_only_at_end
    }

    fn give(&mut self, share: &KeyedShare, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let mut ids = self.table.ids();
        if ids.is_empty() && self.spec.keys.is_empty() && share.owns(0) {
            self.aggregates.grow(1);
            ids.push(0);
        }

        let key_bytes = self.table.bytes(0) / self.table.capacity().max(1);
        for ids in ids.chunks(OUTPUT_ROWS) {
            let mut bytes = self.aggregates.result_bytes(ids);
            bytes.iter_mut().for_each(|bytes| *bytes += key_bytes);
            for groups in batch_size::ranges_of(&bytes) {
                let mut columns = self.table.key_columns(&ids[groups.clone()])?;
                columns.extend(self.aggregates.evaluate(&ids[groups])?);
                out.emit(RecordBatch::try_new(self.output.clone(), columns)?)?;
            }
        }
        Ok(())
    }
}
