//! Computes the changelog that a regular join emits for a change on one of its inputs.
//!
//! Invariant: the row kinds and their order match Flink's, for each matching row. When an inserted row is the
//! first match, the other row's null-padded result is deleted before the match is inserted. When a retracted
//! row was the last match, the match is deleted before the null-padded result is inserted again. Outer sides,
//! and the left side of semi and anti joins, count the matches of each row to detect the first and the last.
//! With [netting](super::netting), an update instead stays one update for each row that matches both its `-U`
//! and its `+U`.

use std::collections::BTreeSet;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::{JoinKind, JoinSpec};
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::keyed_rows::KeyedRows;
use super::output::{JoinOutputBuilder, RowSource, pair_ranges};
use super::pair_monitor::PairMonitor;
use super::row_store::NO_ROW;
use crate::change_buffer::is_retraction;
use crate::keys::NO_GROUP;

/// Computes the output changelog of a regular join.
pub(super) struct JoinChangelogRules {
    kind: JoinKind,
    output_builder: JoinOutputBuilder,
    output_changelog: bool,
}

/// The changes in an input batch.
pub(super) struct InputChanges {
    pub(super) input: usize,
    pub(super) rows: RecordBatch,
    /// The row kinds, or `None` if all rows are inserts.
    pub(super) kinds: Option<Vec<i8>>,
    pub(super) keys: Vec<u32>,
    /// The content hash of each row. Empty if the input has no content index.
    pub(super) content: Vec<u128>,
    /// The slot of each row, or [`NO_ROW`] if it is not stored.
    pub(super) slots: Vec<u32>,
}

/// One change in an input batch.
pub(super) struct InputChange {
    input: usize,
    pub(super) kind: i8,
    row: u32,
    pub(super) key: u32,
    /// The row's slot, or [`NO_ROW`] if the row is not stored.
    slot: u32,
    content: Option<u128>,
}

/// The matching rows on the other side, for consecutive rows of a batch.
#[derive(Default)]
pub(super) struct JoinMatches {
    pub(super) slots: Vec<u32>,
    /// For each row, the end offset of its matches in `slots`.
    pub(super) ends: Vec<usize>,
}

/// Buffered output changes: the row kind, the row in the input batch, and the slot on the other side.
#[derive(Default)]
pub(super) struct PendingJoinOutput {
    kinds: Vec<i8>,
    own_rows: Vec<u32>,
    other_slots: Vec<u32>,
}

/// The matches of an update that keeps its join key.
#[derive(Default)]
pub(super) struct UpdateMatches {
    pub(super) only_old: Vec<u32>,
    pub(super) old_and_new: Vec<u32>,
    pub(super) only_new: Vec<u32>,
    sorted_new: Vec<u32>,
}

impl JoinMatches {
    /// The number of matches of each row.
    pub(super) fn counts(&self) -> impl Iterator<Item = usize> {
        let starts = std::iter::once(&0).chain(&self.ends);
        self.ends.iter().zip(starts).map(|(end, start)| end - start)
    }
}

impl UpdateMatches {
    /// Sorts the matches of an update into `only_old`, `old_and_new` and `only_new`. `old` and `new` are the
    /// slots of `other` that match the old and the new row.
    pub(super) fn partition_matches(&mut self, old: &[u32], new: &[u32], other: &KeyedRows) {
        self.only_old.clear();
        self.old_and_new.clear();
        self.only_new.clear();
        // Skip rows whose match count is zero: they arrived after the update's old row had expired, and were
        // never joined with it.
        let was_joined = |slot: u32| !other.counts_associations || other.associations(slot) > 0;
        if old == new && old.iter().all(|slot| was_joined(*slot)) {
            return self.old_and_new.extend(old);
        }

        new.clone_into(&mut self.sorted_new);
        self.sorted_new.sort_unstable();
        for &slot in old.iter().filter(|slot| was_joined(**slot)) {
            let matches_new = self.sorted_new.binary_search(&slot).is_ok();
            if matches_new { self.old_and_new.push(slot) } else { self.only_old.push(slot) }
        }
        self.old_and_new.sort_unstable();
        self.only_new.extend(new.iter().filter(|slot| self.old_and_new.binary_search(slot).is_err()));
    }
}

impl InputChanges {
    /// Whether `row` and the next row are an update that keeps its join key.
    #[inline]
    pub(super) fn begins_update(&self, row: usize) -> bool {
        self.kinds.as_ref().is_some_and(|kinds| kinds[row..].starts_with(&[UPDATE_BEFORE, UPDATE_AFTER]))
            && self.keys[row] == self.keys[row + 1]
    }

    #[inline]
    pub(super) fn change(&self, row: usize) -> InputChange {
        InputChange {
            input: self.input,
            kind: self.kinds.as_ref().map_or(INSERT, |kinds| kinds[row]),
            row: row as u32,
            key: self.keys[row],
            slot: self.slots[row],
            content: self.content.get(row).copied(),
        }
    }
}

impl JoinChangelogRules {
    pub(super) fn new(join: &JoinSpec, output_changelog: bool) -> Self {
        let mut output_builder = JoinOutputBuilder::new(join, output_changelog);
        // The assertion of an insert-only subquery cannot retract a left row, so the failed row is ignored.
        output_builder.matches_failed_pairs &= output_changelog;
        Self { kind: join.kind, output_builder, output_changelog }
    }

    pub(super) fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.output_builder.bad_rows = bad_rows;
    }

    pub(super) fn monitor(&mut self) -> &mut PairMonitor {
        &mut self.output_builder.monitor
    }

    /// Emits only these output columns; see [`JoinOutputBuilder::retain_columns`].
    pub(super) fn retain_columns(&mut self, columns: &BTreeSet<usize>) {
        self.output_builder.retain_columns(columns);
    }

    /// Whether this is a semi or anti join, which emits only left columns.
    pub(super) fn is_left_only(&self) -> bool {
        matches!(self.kind, JoinKind::Semi | JoinKind::Anti)
    }

    /// Whether this is a semi or anti join in which all rows of a key match each other.
    pub(super) fn only_counts_matches(&self) -> bool {
        self.is_left_only() && !self.output_builder.has_condition()
    }

    /// Removes the matches that the join condition rejects. `matches` starts at row `first_row` of the batch.
    pub(super) fn apply_condition(
        &self,
        changes: &InputChanges,
        other: &KeyedRows,
        first_row: usize,
        matches: &mut JoinMatches,
    ) -> OperatorResult<()> {
        if !self.output_builder.has_condition() {
            return Ok(());
        }

        let mut rows = Vec::with_capacity(matches.slots.len());
        for (row, end) in (first_row as u32..).zip(&matches.ends) {
            rows.resize(*end, row);
        }

        let mut accepted = Vec::with_capacity(rows.len());
        for range in pair_ranges((&changes.rows, &rows), (&other.rows, &matches.slots)) {
            let rows = &rows[range.clone()];
            let slots = &matches.slots[range];
            let own = (RowSource::Columns(changes.rows.columns()), rows);
            let others = (RowSource::Store(&other.rows), slots);
            let sides = if changes.input == 0 { [own, others] } else { [others, own] };
            let kind_of = |pair: usize| Ok(changes.change(rows[pair] as usize).kind);
            let mask = self.output_builder.evaluate_condition_of_changes(sides, kind_of)?;
            accepted.extend(mask.iter().map(|a| a == Some(true)));
        }

        let mut accepted_slots = Vec::new();
        let mut start = 0;
        for end in &mut matches.ends {
            accepted_slots.extend((start..*end).filter(|i| accepted[*i]).map(|i| matches.slots[i]));
            start = *end;
            *end = accepted_slots.len();
        }
        matches.slots = accepted_slots;
        Ok(())
    }

    /// Buffers the output for a change and some of its matches, and updates their match counts. `is_outer` is
    /// set if the change's own side is an outer side.
    #[inline]
    pub(super) fn join_matches(
        &self,
        change: &InputChange,
        is_outer: bool,
        other: &mut KeyedRows,
        matches: &[u32],
        pending: &mut PendingJoinOutput,
    ) {
        let retracts = is_retraction(change.kind);
        if self.is_left_only() {
            if change.input == 1 {
                self.update_left_matches(change, other, matches, pending);
            }
        } else if !other.outer {
            let kind = match (is_outer, retracts) {
                (true, true) => DELETE,
                (true, false) => INSERT,
                (false, _) => change.kind,
            };
            pending.push_pairs(kind, change.row, matches);
        } else if retracts {
            let kind = if is_outer { DELETE } else { change.kind };
            for slot in matches {
                // Skip a row that arrived after the retracted row had expired: the two were never joined.
                if other.associations(*slot) == 0 {
                    continue;
                }
                pending.push(kind, change.row, *slot);
                if other.associations(*slot) == 1 {
                    pending.push(INSERT, NO_ROW, *slot);
                }
                other.add_association(change.key, *slot, -1);
            }
        } else {
            for slot in matches {
                if other.associations(*slot) == 0 {
                    pending.push(DELETE, NO_ROW, *slot);
                }
                other.add_association(change.key, *slot, 1);
                pending.push(INSERT, change.row, *slot);
            }
        }
    }

    /// Updates the results of the rows that match both halves of an update. `new` is the `+U` half. These
    /// rows retain their match counts, so no null-padded result is emitted between the halves.
    pub(super) fn update_matches(&self, new: &InputChange, matches: &[u32], pending: &mut PendingJoinOutput) {
        if self.is_left_only() {
            return;
        }
        pending.kinds.extend(matches.iter().flat_map(|_| [UPDATE_BEFORE, UPDATE_AFTER]));
        pending.own_rows.extend(matches.iter().flat_map(|_| [new.row - 1, new.row]));
        pending.other_slots.extend(matches.iter().flat_map(|slot| [*slot; 2]));
    }

    /// [`Self::join_matches`] for a change on the right input of a semi or anti join.
    fn update_left_matches(
        &self,
        change: &InputChange,
        left: &mut KeyedRows,
        matches: &[u32],
        pending: &mut PendingJoinOutput,
    ) {
        let retracts = is_retraction(change.kind);
        let (transition_count, delta) = if retracts { (1, -1) } else { (0, 1) };
        let kind = match self.kind {
            JoinKind::Anti if retracts => INSERT,
            JoinKind::Anti => DELETE,
            _ => change.kind,
        };
        for slot in matches {
            if left.associations(*slot) == transition_count {
                pending.push(kind, NO_ROW, *slot);
            }
            // The retraction of an expired row must not make a count negative.
            if !retracts || left.associations(*slot) > 0 {
                left.add_association(change.key, *slot, delta);
            }
        }
    }

    /// Whether a row of this input with `match_count` matches has a null-padded, semi or anti result.
    #[inline]
    pub(super) fn emits_row_alone(&self, input: usize, own: &KeyedRows, match_count: usize) -> bool {
        if self.is_left_only() {
            return input == 0 && (match_count == 0) == (self.kind == JoinKind::Anti);
        }
        match_count == 0 && own.outer
    }

    /// Buffers the null-padded, semi or anti result of a change, if it has one.
    #[inline]
    pub(super) fn push_row_alone(
        &self,
        change: &InputChange,
        own: &KeyedRows,
        match_count: usize,
        pending: &mut PendingJoinOutput,
    ) {
        if !self.emits_row_alone(change.input, own, match_count) {
            return;
        }

        let padded_kind = if is_retraction(change.kind) { DELETE } else { INSERT };
        pending.push(if self.is_left_only() { change.kind } else { padded_kind }, change.row, NO_ROW);
    }

    /// Completes a change after all its matches were joined. It buffers the change's null-padded, semi or
    /// anti result, and applies the change to its own side's state. Returns the slot of the retracted row, if
    /// any.
    #[inline]
    pub(super) fn finish_change(
        &self,
        change: &InputChange,
        own: &mut KeyedRows,
        match_count: usize,
        pending: &mut PendingJoinOutput,
    ) -> Option<u32> {
        self.push_row_alone(change, own, match_count, pending);

        let retracts = is_retraction(change.kind);
        match change.content {
            Some(content) if retracts && change.key != NO_GROUP => return own.retract(change.key, content),
            _ if change.slot != NO_ROW => {
                own.link(change.slot, change.key, change.content, match_count as i32)
            }
            _ => {}
        }
        None
    }

    /// Emits and clears the buffered output.
    pub(super) fn emit(
        &self,
        changes: &InputChanges,
        other: &KeyedRows,
        pending: &mut PendingJoinOutput,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if !self.output_changelog && pending.kinds.iter().any(|kind| *kind != INSERT) {
            return Err(OperatorError::fatal(
                "a join planned as insert-only has to retract a row; this is a planner bug",
            ));
        }

        for range in pair_ranges((&changes.rows, &pending.own_rows), (&other.rows, &pending.other_slots)) {
            let own = (RowSource::Columns(changes.rows.columns()), &pending.own_rows[range.clone()]);
            let others = (RowSource::Store(&other.rows), &pending.other_slots[range.clone()]);
            let sides = if changes.input == 0 { [own, others] } else { [others, own] };
            let kinds = self.output_changelog.then_some(&pending.kinds[range]);
            out.emit(self.output_builder.gather_batch(sides, kinds)?)?;
        }
        pending.clear();
        Ok(())
    }
}

impl PendingJoinOutput {
    pub(super) fn len(&self) -> usize {
        self.kinds.len()
    }

    fn clear(&mut self) {
        self.kinds.clear();
        self.own_rows.clear();
        self.other_slots.clear();
    }

    #[inline]
    fn push(&mut self, kind: i8, own: u32, other: u32) {
        self.kinds.push(kind);
        self.own_rows.push(own);
        self.other_slots.push(other);
    }

    #[inline]
    fn push_pairs(&mut self, kind: i8, own: u32, others: &[u32]) {
        match others {
            [] => return,
            [other] => return self.push(kind, own, *other),
            _ => {}
        }
        let length = self.kinds.len() + others.len();
        self.kinds.resize(length, kind);
        self.own_rows.resize(length, own);
        self.other_slots.extend_from_slice(others);
    }
}
