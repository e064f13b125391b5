//! Regular join: stores both inputs indefinitely, and joins each change on one side with the matching rows of
//! the other.
//!
//! An outer side stores a match count with each row, to know when to emit or retract its null-padded result.
//! For `orders LEFT JOIN payments`, with all rows under one key:
//!
//! ```text
//! input            left state (matches)   right state   output
//! orders   +I o1   o1 (0)                               +I (o1, NULL)
//! payments +I p1   o1 (1)                 p1            -D (o1, NULL), +I (o1, p1)
//! payments +I p2   o1 (2)                 p1, p2        +I (o1, p2)
//! payments -D p1   o1 (1)                 p2            -D (o1, p1)
//! payments -D p2   o1 (0)                               -D (o1, p2), +I (o1, NULL)
//! ```
//!
//! Invariant: at any point, the emitted changelog materializes to the join of the stored rows.
//! [`JoinChangelogRules`] determines the changes to emit.

mod candidates;
mod counting;
mod insertions;
mod write_through;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, RecordBatch, UInt32Array};
use arrow::compute::{take, take_record_batch};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::read_ahead::from_here;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::spill::wide::{WideKeyBudget, is_good_part};
use streamkeeper_sql_expr::spec::{JoinKind, RegularJoinSpec};
use streamkeeper_types::row_kind::INSERT;

use super::keyed_rows::KeyedRows;
use super::match_counts::MatchCounts;
use super::matching::ChangeHandling;
use super::not_in::NotInIndex;
use super::output::{OUTPUT_ROWS, placeholder_key_table, rows_with_null};
use super::range_trees::{IndexedRanges, RangeTrees};
use super::rekey::StoredKeys;
use super::row_store::{CapturedChunk, NO_ROW};
use super::rules::{InputChanges, JoinChangelogRules, JoinMatches, PendingJoinOutput, UpdateMatches};
use super::wide::WideRows;
use crate::calc::changelog_schema;
use crate::change_buffer::{is_retraction, split_kinds};
use crate::keyed::containers::{Container, ContainerStorage, Containers};
use crate::keyed::{Journals, KeyedLogic, KeyedOperator, LastAccess, RestoredChunks, WideSource};
use crate::keys::{GroupTable, NO_GROUP, key_columns};
use crate::row_kinds::missing_row_kind;

/// Operator that joins two changelogs without a time bound.
pub type RegularJoin = KeyedOperator<RegularJoinState>;

/// State and logic of a [`RegularJoin`].
pub struct RegularJoinState {
    rules: JoinChangelogRules,
    change_handling: ChangeHandling,
    keys: GroupTable,
    sides: [KeyedRows; 2],
    /// The spilled rows of each side's wide keys, which have too many rows to keep in memory.
    wide: [WideRows; 2],
    /// The match counts of each key; empty unless the join [only counts
    /// matches](JoinChangelogRules::only_counts_matches).
    counts: Vec<MatchCounts>,
    /// The columns that NOT IN compares; see [`RegularJoin::with_not_in_columns`].
    not_in_columns: Option<[usize; 2]>,
    /// The NOT IN index of each side. It is `None` while rows are spilled. Changes outside of batch
    /// processing also drop it, and the next batch rebuilds it.
    not_in: Option<[NotInIndex; 2]>,
    /// The range index of each side. It is empty while rows of wide keys are spilled.
    ranges: [RangeTrees; 2],
}

/// The key id and the content hash of each row of a batch.
struct RowIdentities {
    keys: Vec<u32>,
    content: Vec<u128>,
}

impl RegularJoin {
    /// Creates a join of two changelogs.
    pub fn new(spec: RegularJoinSpec) -> Self {
        let join = &spec.join;
        let left_outer = matches!(join.kind, JoinKind::Left | JoinKind::Full);
        let right_outer = matches!(join.kind, JoinKind::Right | JoinKind::Full);
        let left_counts = left_outer || matches!(join.kind, JoinKind::Semi | JoinKind::Anti);
        let left_keys = &join.left_keys;
        let right_keys = &join.right_keys;
        Self::from_logic(RegularJoinState {
            rules: JoinChangelogRules::new(join, spec.output_changelog),
            change_handling: ChangeHandling::default(),
            keys: placeholder_key_table(),
            sides: [
                KeyedRows::new("left", &join.left, left_keys, left_outer, spec.left_changelog, left_counts),
                KeyedRows::new(
                    "right",
                    &join.right,
                    right_keys,
                    right_outer,
                    spec.right_changelog,
                    right_outer,
                ),
            ],
            wide: Default::default(),
            counts: Vec::new(),
            not_in_columns: None,
            not_in: None,
            ranges: Default::default(),
        })
    }

    /// Sets the state TTL of each side's rows. Zero disables it.
    #[must_use]
    pub fn with_ttl(self, ttl: [Duration; 2]) -> Self {
        self.with_state_ttls(ttl)
    }

    /// Declares that the join has no keys, and that its condition rejects a pair of rows whose values in
    /// these columns differ and are not NULL.
    pub fn with_not_in_columns(mut self, columns: Option<[usize; 2]>) -> Self {
        self.tiers.state.not_in_columns = columns;
        self
    }

    /// Sets the inequalities by which the rows of each side are indexed. The join's condition must not be
    /// able to raise an error, because the index changes which pairs it is evaluated for. The state format is
    /// unaffected.
    pub fn with_range_indexes(mut self, ranges: [IndexedRanges; 2]) -> Self {
        let state = &mut self.tiers.state;
        let [left, right] = ranges;
        state.ranges = [RangeTrees::new(left, state.has_final_matches()), RangeTrees::new(right, false)];
        self
    }

    /// Emits only these output columns. The others are placeholders of Arrow's null type,
    /// which the consumer must not read. The state format is unaffected.
    pub fn with_read_columns(mut self, columns: &BTreeSet<usize>) -> Self {
        self.tiers.state.rules.retain_columns(columns);
        self
    }

    /// Sets the text of the condition, with which the join warns if it tests far more pairs than it has rows.
    #[must_use]
    pub fn with_condition_text(mut self, text: Arc<str>) -> Self {
        self.tiers.state.rules.monitor().condition = Some(text);
        self
    }

    /// Sets how retractions are matched, and whether opposite changes cancel. The state format is unaffected.
    pub fn with_change_handling(mut self, handling: ChangeHandling) -> Self {
        for (side, identity) in self.tiers.state.sides.iter_mut().zip(&handling.identities) {
            if let Some(identity) = identity {
                side.identify_by(&identity.columns);
            }
        }
        self.tiers.state.change_handling = handling;
        self
    }

    /// Sets how checkpoints describe the join keys, so that rows that were stored under other keys can be
    /// restored.
    pub fn with_stored_keys(mut self, keys: &Arc<StoredKeys>) -> Self {
        for (input, side) in self.tiers.state.sides.iter_mut().enumerate() {
            side.fingerprint = keys.fingerprint(input);
        }
        self.stored_keys = Some(Arc::clone(keys));
        self
    }
}

impl RegularJoinState {
    /// Interns the key of each row, and returns the ids. A key that contains NULL gets [`NO_GROUP`].
    fn intern_keys(&mut self, input: usize, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let columns = key_columns(rows, &self.sides[input].keys)?;
        let mut keys = Vec::new();
        match rows_with_null(&columns, rows.num_rows()) {
            None => self.keys.intern(&columns, rows.num_rows(), &mut keys)?,
            Some(nulls) => {
                let non_null_rows = (0u32..).zip(&nulls).filter(|(_, null)| !**null).map(|(row, _)| row);
                let non_null_rows = UInt32Array::from_iter_values(non_null_rows);
                let take = |column| Ok(take(column, &non_null_rows, None)?);
                let columns = columns.iter().map(|c| take(c.as_ref())).collect::<OperatorResult<Vec<_>>>()?;
                self.keys.intern(&columns, non_null_rows.len(), &mut keys)?;
                let mut interned = keys.iter();
                let key_id = |is_null| if is_null { NO_GROUP } else { *interned.next().unwrap_or(&NO_GROUP) };
                keys = nulls.into_iter().map(key_id).collect();
            }
        }

        for side in &mut self.sides {
            side.reserve_keys(self.keys.capacity());
        }
        if self.rules.only_counts_matches() {
            self.counts.resize(self.keys.capacity().max(self.counts.len()), MatchCounts::default());
        }
        Ok(keys)
    }

    /// Replaces the retractions of a changelog batch by the [rows that they retract](super::matching). A
    /// batch that only adds new rows is returned unchanged. The row identities are returned too, if they are
    /// known.
    fn match_retractions(
        &mut self,
        input: usize,
        batch: RecordBatch,
    ) -> OperatorResult<(RecordBatch, Option<RowIdentities>)> {
        let Some(matching) = self.change_handling.retraction_matching(input) else {
            return Ok((batch, None));
        };
        let (rows, kinds) = split_kinds(&batch, "a join")?;
        let has_retractions = kinds.iter().any(|kind| is_retraction(*kind));
        if !matching.is_unique && !has_retractions {
            return Ok((batch, None));
        }

        // With retractions, only look the keys up, so that no key is interned that may never get a row.
        let mut keys = Vec::new();
        if has_retractions {
            self.keys.lookup(&key_columns(&rows, &self.sides[input].keys)?, kinds.len(), &mut keys)?;
        } else {
            keys = self.intern_keys(input, &rows)?;
        }

        let side = &mut self.sides[input];
        let identities = side.content_hashes(&rows)?;
        if !self.wide[input].spilled.is_empty() {
            let rows_to_match =
                (0..kinds.len()).filter(|row| matching.is_unique || is_retraction(kinds[*row]));
            self.not_in = None;
            self.wide[input].reload_rows(side, &rows, &keys, rows_to_match)?;
        }

        if !has_retractions && side.are_all_new(&keys, &identities) {
            return Ok((batch, Some(RowIdentities { keys, content: identities })));
        }

        let matched = matching.apply(side, &rows, kinds, &keys, &identities)?;
        side.unmatched_retractions += matched.dropped_retractions as u64;
        let batch = matched.changes.into_batch(changelog_schema(&side.columns, true), &rows, &side.rows)?;

        // A matched row has the identity of its retraction.
        let has_same_rows = matched.dropped_retractions == 0 && batch.num_rows() == keys.len();
        if has_same_rows && !keys.contains(&NO_GROUP) {
            return Ok((batch, Some(RowIdentities { keys, content: identities })));
        }
        Ok((batch, None))
    }

    /// Splits off the row kinds, and adds the inserted rows to the row store without linking them.
    fn prepare_changes(
        &mut self,
        input: usize,
        batch: RecordBatch,
        identities: Option<RowIdentities>,
    ) -> OperatorResult<InputChanges> {
        let (rows, kinds) = if self.sides[input].changelog {
            let kind_column = batch.num_columns().saturating_sub(1);
            let kinds = batch.columns().get(kind_column).and_then(|c| c.as_primitive_opt::<Int8Type>());
            let kinds = kinds.ok_or_else(|| missing_row_kind("a join"))?.values().to_vec();
            let inserts_only = kinds.iter().all(|kind| *kind == INSERT);
            (batch.project(&(0..kind_column).collect::<Vec<_>>())?, (!inserts_only).then_some(kinds))
        } else {
            (batch, None)
        };

        let RowIdentities { keys, content } = match identities {
            Some(identities) => identities,
            None => RowIdentities {
                keys: self.intern_keys(input, &rows)?,
                content: self.sides[input].content_hashes(&rows)?,
            },
        };
        let side = &mut self.sides[input];
        if let Some(kinds) = &kinds
            && !self.wide[input].spilled.is_empty()
        {
            let retracted = (0..keys.len()).filter(|row| is_retraction(kinds[*row]));
            self.not_in = None;
            self.wide[input].reload_rows(side, &rows, &keys, retracted)?;
        }

        if kinds.is_none() && !keys.contains(&NO_GROUP) {
            let slots = side.add(rows.clone())?;
            return Ok(InputChanges { input, rows, kinds, keys, content, slots });
        }

        let is_stored = |row: usize| {
            keys[row] != NO_GROUP && kinds.as_ref().is_none_or(|kinds| !is_retraction(kinds[row]))
        };
        let stored_rows =
            (0..keys.len()).filter(|row| is_stored(*row)).map(|row| row as u32).collect::<Vec<_>>();
        let mut slots = vec![NO_ROW; keys.len()];
        if stored_rows.len() == keys.len() {
            slots = side.add(rows.clone())?;
        } else if !stored_rows.is_empty() {
            let added = side.add(take_record_batch(&rows, &UInt32Array::from(stored_rows.clone()))?)?;
            for (row, slot) in stored_rows.iter().zip(added) {
                slots[*row as usize] = slot;
            }
        }
        Ok(InputChanges { input, rows, kinds, keys, content, slots })
    }

    /// Joins a change whose matches are spilled, loading one page of matches at a time.
    fn join_wide(
        &mut self,
        changes: &InputChanges,
        row: usize,
        pending: &mut PendingJoinOutput,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let input = changes.input;
        let change = changes.change(row);
        let rules = &self.rules;
        let [own, other] = own_and_other(&mut self.sides, input);
        // Emit first: paging reuses the other side's slots, which pending output refers to.
        rules.emit(changes, other, pending, out)?;

        let mut match_count = 0;
        self.wide[1 - input].for_each_page(other, change.key, |other, slots| {
            interrupt::check()?;
            let mut matches = JoinMatches { ends: vec![slots.len()], slots };
            rules.apply_condition(changes, other, row, &mut matches)?;
            match_count += matches.slots.len();
            rules.join_matches(&change, own.outer, other, &matches.slots, pending);
            rules.emit(changes, other, pending, out)
        })?;
        rules.finish_change(&change, own, match_count, pending);
        Ok(())
    }

    /// Joins each change with all its matches.
    fn join_changes(
        &mut self,
        changes: &InputChanges,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let input = changes.input;
        let mut pending = PendingJoinOutput::default();
        let not_in_hashes = self.not_in_values(changes)?;
        let queries = self.range_queries(changes)?;
        let range_entries = self.ranges[input].entries(&changes.rows)?;
        let has_final_matches = self.has_final_matches();
        let has_index = self.not_in.is_some() || !queries.is_empty() || !range_entries.is_empty();
        let mut row = 0;
        let mut update = UpdateMatches::default();
        while row < changes.keys.len() {
            // Check for cancellation here, because a semi or anti join can visit many matches without
            // emitting.
            interrupt::check()?;
            let matches = self.find_matches(changes, &not_in_hashes, &queries, row)?;
            if matches.ends.is_empty() {
                self.join_wide(changes, row, &mut pending, out)?;
                row += 1;
            } else if changes.kinds.is_none() && !has_index {
                self.join_insertions(changes, row, &matches, &mut pending, out)?;
                row += matches.ends.len();
                continue;
            }

            let [own, other] = own_and_other(&mut self.sides, input);
            let mut start = 0;
            let mut ends_update = false;
            for (index, end) in matches.ends.iter().enumerate() {
                if let Some(keys) = from_here(&changes.keys, row) {
                    own.read_ahead(keys);
                    own.read_ahead_contents(&changes.keys, &changes.content, row);
                    if changes.kinds.is_some() {
                        own.read_ahead_retractions(keys);
                    }
                    let last = (index + keys.len()).min(matches.ends.len()) - 1;
                    other.read_ahead_associations(&matches.slots[start..matches.ends[last]]);
                }
                let change = changes.change(row);
                let mut row_matches = &matches.slots[start..*end];
                if std::mem::take(&mut ends_update) {
                    self.rules.update_matches(&change, &update.old_and_new, &mut pending);
                    row_matches = &update.only_new;
                } else if self.change_handling.netting.is_some() && changes.begins_update(row) {
                    update.partition_matches(
                        row_matches,
                        &matches.slots[*end..matches.ends[index + 1]],
                        other,
                    );
                    row_matches = &update.only_old;
                    ends_update = true;
                }

                self.rules.join_matches(&change, own.outer, other, row_matches, &mut pending);
                let retracted = self.rules.finish_change(&change, own, *end - start, &mut pending);
                match (&mut self.not_in, retracted, changes.slots[row]) {
                    (None, ..) | (_, None, NO_ROW) => {}
                    (Some(indexes), Some(slot), _) => indexes[input].remove(slot),
                    (Some(indexes), None, slot) => indexes[input].insert(slot, not_in_hashes[row]),
                }
                match (range_entries.get(row), retracted, changes.slots[row]) {
                    (None, ..) | (_, None, NO_ROW) => {}
                    (Some(_), Some(slot), _) => self.ranges[input].remove(change.key, slot),
                    (Some(_), None, _) if has_final_matches && input == 0 && *end > start => {}
                    (Some(entry), None, slot) => self.ranges[input].insert(change.key, slot, *entry),
                }
                if has_final_matches && input == 1 && !queries.is_empty() {
                    row_matches.iter().for_each(|slot| self.ranges[0].remove(change.key, *slot));
                }
                start = *end;
                row += 1;
                if pending.len() >= OUTPUT_ROWS {
                    self.rules.emit(changes, other, &mut pending, out)?;
                }
            }
        }
        self.rules.emit(changes, &self.sides[1 - input], &mut pending, out)
    }

    /// Whether any side has rows of a key.
    fn has_rows(&self, key: u32) -> bool {
        self.sides.iter().zip(&self.wide).any(|(side, wide)| side.has_rows(key) || wide.spilled.has(key))
    }

    fn clear_key(&mut self, side: usize, key: u32) {
        self.drop_indexes();
        self.sides[side].clear_key(key);
        self.wide[side].spilled.forget(key);
        self.reset_counts(&[key]);
    }

    /// The slot and the match count of each left row of a key, including the deferred change of the count.
    fn left_match_counts(&self, key: u32) -> impl Iterator<Item = (u32, i32)> {
        let left = &self.sides[0];
        left.slots_of_key(key)
            .map(move |slot| (slot, left.associations(slot) + self.counts[key as usize].deferred_delta))
    }

    /// Removes the keys whose last row was retracted by these changes.
    fn remove_empty_keys(&mut self, changes: &InputChanges) {
        let Some(kinds) = &changes.kinds else { return };
        let retracted = kinds.iter().zip(&changes.keys).filter(|(kind, _)| is_retraction(**kind));
        let mut keys = retracted.map(|(_, key)| *key).filter(|key| *key != NO_GROUP).collect::<Vec<_>>();
        keys.sort_unstable();
        keys.dedup();

        for key in keys {
            if !self.has_rows(key) {
                self.keys.remove(key);
            }
        }
    }
}

fn own_and_other(sides: &mut [KeyedRows; 2], input: usize) -> [&mut KeyedRows; 2] {
    let [left, right] = sides;
    if input == 0 { [left, right] } else { [right, left] }
}

impl ContainerStorage for RegularJoinState {
    type Containers = [KeyedRows; 2];

    fn storage(&self) -> (&GroupTable, &Self::Containers) {
        (&self.keys, &self.sides)
    }

    fn storage_mut(&mut self) -> (&mut GroupTable, &mut Self::Containers) {
        (&mut self.keys, &mut self.sides)
    }

    fn clear(&mut self) -> OperatorResult<()> {
        (self.wide, self.counts) = Default::default();
        self.drop_indexes();
        self.sides.reset(&mut self.keys)
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        let wide_bytes: usize = self.wide.iter().map(|wide| wide.spilled.bytes()).sum();
        let counts = vector_bytes(&self.counts, self.counts.len());
        let indexes: usize = self.not_in.iter().flatten().map(NotInIndex::memory_bytes).sum();
        self.sides.total_bytes(&self.keys, extra_keys)
            + counts
            + indexes
            + self.ranges.iter().map(RangeTrees::memory_bytes).sum::<usize>()
            + wide_bytes
    }

    fn rows(&self, state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        if state == 1 || self.counts.is_empty() {
            return self.sides[state].export(ids, owners);
        }
        self.sides[0].rows.export_numbered(ids, owners, |key| self.left_match_counts(key))
    }

    fn captured(&self, state: usize) -> Option<Vec<CapturedChunk>> {
        if state == 1 || self.counts.is_empty() {
            return Some(self.sides[state].capture());
        }
        let rows = (0..self.counts.len() as u32).flat_map(|key| self.left_match_counts(key));
        Some(self.sides[0].rows.capture_numbered(rows))
    }

    fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
        self.drop_indexes();
        let keys = self.intern_keys(state, &rows)?;
        self.reset_counts(&keys);
        self.sides[state].import(&keys, rows)
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            (0..2).for_each(|side| self.clear_key(side, *id));
        }
        self.keys.remove_all(ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.drop_indexes();
        keys.apply(&mut self.counts);
        self.wide.iter_mut().for_each(|wide| wide.spilled.renumber(keys));
        self.sides.iter_mut().try_for_each(|side| side.renumber(keys))
    }
}

impl KeyedLogic for RegularJoinState {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.rules.set_bad_rows(bad_rows);
    }

    fn journals(&mut self, ids: &[u32]) -> Option<&mut dyn Journals> {
        for key in ids {
            if let Some(counts) = self.counts.get_mut(*key as usize)
                && counts.deferred_delta != 0
            {
                counts.flush(&mut self.sides[0], *key);
            }
        }
        Some(&mut self.sides)
    }

    fn split(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        let budget = WideKeyBudget { bytes: budget.bytes / 2, ..*budget };
        let candidates = [0, 1]
            .map(|side| self.wide[side].spill_candidates(&self.sides[side], self.keys.capacity(), &budget));
        if !is_good_part(
            candidates[0].1 + candidates[1].1,
            self.sides[0].rows.len() + self.sides[1].rows.len(),
        ) {
            return Ok(false);
        }

        self.drop_indexes();
        self.reset_counts(&candidates[0].0);
        for ((wide, side), (keys, _)) in self.wide.iter_mut().zip(&mut self.sides).zip(candidates) {
            wide.spilled.prepare(&budget);
            wide.spill(side, &keys)?;
        }
        Ok(true)
    }

    fn wide_keys(&self) -> Vec<u32> {
        self.wide.iter().flat_map(|wide| wide.spilled.keys()).collect()
    }

    fn add_chunks(&mut self, state: usize, mut chunks: RestoredChunks<'_>) -> OperatorResult<()> {
        self.drop_indexes();
        let keys = self.intern_keys(state, &chunks.rows)?;
        self.reset_counts(&keys);
        chunks.budget.bytes /= 2;
        self.wide[state].add_chunks(&self.sides[state], &keys, &chunks)
    }

    fn wide_sources(&self, state: usize, _ids: &[u32]) -> OperatorResult<Vec<WideSource<'_>>> {
        Ok(Vec::from_iter(self.wide[state].checkpoint_source(&self.sides[state])?))
    }

    fn expire(&mut self, state: usize, ids: &[u32]) {
        for id in ids {
            self.clear_key(state, *id);
            if !self.has_rows(*id) {
                self.keys.remove(*id);
            }
        }
    }

    fn is_passive(&self) -> bool {
        true
    }

    fn track_write_times(&mut self, state: usize, clock: &Arc<dyn Clock>) -> bool {
        self.sides[state].track_write_times(clock);
        true
    }

    fn expire_entries(
        &mut self,
        state: usize,
        ids: &[u32],
        cutoff: Timestamp,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        for &key in ids {
            let has_expired = self.sides[state].expire(key, cutoff);
            let is_wide = self.wide[state].spilled.has(key);
            if has_expired || is_wide {
                self.drop_indexes();
                self.reset_counts(&[key]);
            }
            if is_wide {
                self.wide[state].expire(&mut self.sides[state], key, cutoff)?;
            }
        }
        self.wide[state].end_batch();
        Ok(())
    }

    fn take_unmatched_retractions(&mut self) -> u64 {
        self.sides.iter_mut().map(|side| std::mem::take(&mut side.unmatched_retractions)).sum()
    }

    fn on_batch(
        &mut self,
        input: usize,
        mut batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.rules.monitor().input_rows += batch.num_rows() as u64;
        let mut identities = None;
        if self.sides[input].changelog {
            (batch, identities) = self.match_retractions(input, batch)?;
            if let Some(netting) = self.change_handling.netting {
                let netted = netting.apply(batch.clone(), &self.sides[input].keys)?;
                // Netting copies the columns if it drops or moves a row.
                if !Arc::ptr_eq(netted.column(0), batch.column(0)) {
                    identities = None;
                }
                batch = netted;
            }
        }

        let changes = self.prepare_changes(input, batch, identities)?;
        let appended = self.touch_keys(&changes, access);
        match (self.rules.only_counts_matches(), input) {
            (true, 0) => self.count_left(&changes, out)?,
            (true, _) => self.count_right(&changes, out)?,
            (false, _) => self.join_changes(&changes, out)?,
        }
        self.write_through(&changes, appended, access)?;
        self.wide[1 - input].end_batch();
        self.remove_empty_keys(&changes);
        Ok(())
    }
}
