//! The fast path of a regular join, for batches that only insert rows and need no secondary index.
//!
//! The matches of a row do not depend on the stored rows of its own side. So a first loop joins all rows,
//! skipping those without a match, and a second loop links the rows into their keys' lists.
//!
//! Invariant: the output and the state are the same as when processing one change at a time.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::read_ahead::from_here;

use super::{RegularJoinState, own_and_other};
use crate::join::output::OUTPUT_ROWS;
use crate::join::row_store::NO_ROW;
use crate::join::rules::{InputChanges, JoinMatches, PendingJoinOutput};

impl RegularJoinState {
    /// Joins consecutive inserted rows, starting at row `first_row`, with their precomputed `matches`.
    pub(super) fn join_insertions(
        &mut self,
        changes: &InputChanges,
        first_row: usize,
        matches: &JoinMatches,
        pending: &mut PendingJoinOutput,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let [own, other] = own_and_other(&mut self.sides, changes.input);
        let emits_unmatched = self.rules.emits_row_alone(changes.input, own, 0);
        let mut start = 0;
        for (row, &end) in (first_row..).zip(&matches.ends) {
            if end == start && !emits_unmatched {
                continue;
            }

            let change = changes.change(row);
            self.rules.join_matches(&change, own.outer, other, &matches.slots[start..end], pending);
            self.rules.push_row_alone(&change, own, end - start, pending);
            start = end;
            if pending.len() >= OUTPUT_ROWS {
                self.rules.emit(changes, other, pending, out)?;
            }
        }

        for (row, match_count) in (first_row..).zip(matches.counts()) {
            if let Some(keys) = from_here(&changes.keys, row) {
                own.read_ahead(keys);
                own.read_ahead_contents(&changes.keys, &changes.content, row);
            }
            let slot = changes.slots[row];
            if slot != NO_ROW {
                own.link(slot, changes.keys[row], changes.content.get(row).copied(), match_count as i32);
            }
        }
        Ok(())
    }
}
