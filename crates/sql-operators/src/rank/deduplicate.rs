//! The fast path for deduplication: a Top-1 of insert-only input, whose consumer needs no `-U`.
//!
//! Its changelog has only rows of the input batch, so it is a filter of that batch. Only the best row of each
//! key in the batch is stored, and the others never get a slot.
//!
//! Invariant: the state is that of inserting one row at a time. So is the output, except that a mini-batch emits
//! only the stored rows.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::gather::{NO_ROW, retain_branchless};
use streamkeeper_types::row_kind::{INSERT, UPDATE_AFTER};

use super::output::RankOutput;
use super::partitions::{Partitions, RankInput};
use super::position::Position;
use super::ranked::{RankEntry, RankedRows};
use crate::packed_rows::PackedRows;

/// The slot of a row that is not stored yet, and whose key had no row before the batch.
const NEW_KEY_SLOT: u32 = NO_ROW - 1;

impl<P: Position> Partitions<P> {
    /// Whether [`Self::deduplicate`] applies.
    pub(super) fn can_deduplicate_by_filter(&self) -> bool {
        self.spec.rank_end == 1
            && !self.spec.emit_update_before
            && !self.exposes_ranks()
            && !self.keeps_rest()
    }

    /// Applies a batch, and emits the changes. Returns the indices of the rows that were stored.
    pub(super) fn deduplicate(
        &mut self,
        input: &RankInput<'_>,
        sort_keys: &P::SortKeys,
        packed: &mut PackedRows,
        output: &mut RankOutput<'_>,
    ) -> OperatorResult<Vec<u32>> {
        let mut emitted_rows = Vec::with_capacity(input.keys.len());
        let mut kinds = Vec::with_capacity(input.keys.len());
        let mut replaced_slots = Vec::with_capacity(input.keys.len());

        // Until it is stored, a row of this batch has the slot `NO_ROW` or `NEW_KEY_SLOT`.
        for (row, key) in input.keys.iter().enumerate() {
            self.prefetch(input.keys, row);
            let number = self.sequence_number(row);
            let top = &mut self.top_rows[*key as usize];
            let slot = if let RankedRows::One(old) = top {
                if !old.position.sorts_after(sort_keys, row, number) {
                    continue;
                }
                replaced_slots.push(old.slot);
                kinds.push(UPDATE_AFTER);
                if old.slot == NEW_KEY_SLOT { NEW_KEY_SLOT } else { NO_ROW }
            } else {
                debug_assert!(top.is_empty(), "a partition has at most one row");
                kinds.push(INSERT);
                NEW_KEY_SLOT
            };
            *top = RankedRows::One(RankEntry { position: P::new(sort_keys, row, number), slot });
            emitted_rows.push(row as u32);
        }

        let mut stored_rows = emitted_rows.clone();
        retain_branchless(&mut stored_rows, |row| {
            let top = &self.top_rows[input.keys[row as usize] as usize];
            top.last().map(P::number) == Some(self.sequence_number(row as usize))
        });

        // Free the replaced rows first, so that the new rows reuse their memory.
        retain_branchless(&mut replaced_slots, |slot| slot < NEW_KEY_SLOT);
        packed.remove_all(&replaced_slots);
        let slots = packed.stage(input.rows.columns(), &stored_rows)?;
        packed.commit()?;
        let mut net_kinds = Vec::with_capacity(stored_rows.len());
        for (row, slot) in stored_rows.iter().zip(slots) {
            if let RankedRows::One(entry) = &mut self.top_rows[input.keys[*row as usize] as usize] {
                net_kinds.push(if entry.slot == NEW_KEY_SLOT { INSERT } else { UPDATE_AFTER });
                entry.slot = slot;
            }
        }

        if input.is_mini_batch {
            output.emit_input_rows(input.rows, &stored_rows, net_kinds)?;
        } else {
            output.emit_input_rows(input.rows, &emitted_rows, kinds)?;
        }
        Ok(stored_rows)
    }
}
