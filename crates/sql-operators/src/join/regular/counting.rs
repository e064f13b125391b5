//! Semi and anti joins in which all rows of a key match each other, so that only the number of right rows
//! matters.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::Output;

use super::RegularJoinState;
use crate::change_buffer::is_retraction;
use crate::join::output::OUTPUT_ROWS;
use crate::join::row_store::NO_ROW;
use crate::join::rules::{InputChanges, PendingJoinOutput};
use crate::keys::NO_GROUP;

impl RegularJoinState {
    /// Processes left changes by the [number of right rows](crate::join::match_counts) of their keys.
    pub(super) fn count_left(
        &mut self,
        changes: &InputChanges,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let [left, right] = &mut self.sides;
        let mut pending = PendingJoinOutput::default();
        for (row, slot) in changes.slots.iter().enumerate() {
            left.read_ahead_contents(&changes.keys, &changes.content, row);
            let change = changes.change(row);
            let Some(counts) = self.counts.get_mut(change.key as usize) else {
                self.rules.finish_change(&change, left, 0, &mut pending);
                continue;
            };
            let count =
                || (right.slots_of_key(change.key).count() + self.wide[1].spilled.count(change.key)) as u32;
            let match_count = *counts.right_rows.get_or_insert_with(count);
            self.rules.finish_change(&change, left, match_count as usize, &mut pending);
            if *slot != NO_ROW {
                counts.add_left(left, change.key, *slot);
            }
        }
        self.rules.emit(changes, right, &mut pending, out)
    }

    /// Processes right changes, and visits the left rows only if the output may change.
    pub(super) fn count_right(
        &mut self,
        changes: &InputChanges,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        // Reloaded left rows may be spilled again at any time in this batch, so `min_count` is not recomputed
        // once `has_reloaded` is set.
        let mut pending = PendingJoinOutput::default();
        let mut has_reloaded = false;
        for row in (0..changes.keys.len()).filter(|row| changes.keys[*row] != NO_GROUP) {
            self.sides[1].read_ahead_contents(&changes.keys, &changes.content, row);
            let change = changes.change(row);
            let row_count_before = self.sides[1].rows.len();
            let key = change.key;
            let retracts = is_retraction(change.kind);
            if self.wide[0].spilled.has(key) {
                has_reloaded = true;
                self.join_wide(changes, row, &mut pending, out)?;
            } else {
                let [left, right] = &mut self.sides;
                let counts = &mut self.counts[key as usize];
                if !counts.defer(retracts) {
                    interrupt::check()?;
                    counts.flush(left, key);
                    let slots: Vec<u32> = left.slots_of_key(key).collect();
                    self.rules.join_matches(&change, false, left, &slots, &mut pending);
                    if !has_reloaded {
                        counts.min_count =
                            slots.iter().map(|slot| left.associations(*slot)).min().unwrap_or(i32::MAX);
                    }
                }
                self.rules.finish_change(&change, right, 0, &mut pending);
            }

            if let Some(count) = &mut self.counts[key as usize].right_rows {
                // A retraction decrements the count only if it removed a stored row.
                *count = if retracts {
                    *count - u32::from(self.sides[1].rows.len() < row_count_before)
                } else {
                    *count + 1
                };
            }
            if pending.len() >= OUTPUT_ROWS {
                self.rules.emit(changes, &self.sides[0], &mut pending, out)?;
            }
        }
        self.rules.emit(changes, &self.sides[0], &mut pending, out)
    }

    /// Flushes the deferred counts of `keys`, and discards their right row counts. Call it when their rows
    /// are spilled or restored.
    pub(super) fn reset_counts(&mut self, keys: &[u32]) {
        for key in keys {
            if let Some(counts) = self.counts.get_mut(*key as usize) {
                counts.flush(&mut self.sides[0], *key);
                counts.right_rows = None;
            }
        }
    }
}
