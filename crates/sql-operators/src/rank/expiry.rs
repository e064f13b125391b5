//! State TTL for the individual rows of a Top-N partition.
//!
//! Invariant: an expired row is not retracted, but the rows that move up in its place are emitted. So the
//! consumer has every unexpired row at its current rank, and receives no retraction of a row that it never
//! had.

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::output::RankOutput;
use super::partitions::Partitions;
use super::position::Position;
use super::stored::StoredRows;

impl<P: Position> Partitions<P> {
    /// Drops the rows of a partition that were written before `cutoff`.
    pub(super) fn expire_rows(
        &mut self,
        key: u32,
        cutoff: Timestamp,
        stored: &StoredRows,
        output: &mut RankOutput<'_>,
    ) {
        let Some(write_times) = &stored.packed.write_times else { return };
        let is_live = |slot: u32| write_times.get(slot) >= cutoff;

        let freed_before = output.slots_to_free.len();
        output.slots_to_free.extend(self.slots_of(key).filter(|slot| !is_live(*slot)));
        if output.slots_to_free.len() == freed_before {
            return;
        }

        let top = &mut self.top_rows[key as usize];
        let old_slots: Vec<u32> = top.slots().collect();
        top.retain(is_live);
        let survivors = top.len();
        if let Some(rest) = self.rest_rows.get_mut(key as usize) {
            rest.retain(is_live, &stored.contents);
        }
        self.rebalance(key, &stored.contents);
        if !self.spec.output_changelog {
            return;
        }

        let mut new_slots = self.top_rows[key as usize].slots();
        if !self.exposes_ranks() {
            new_slots.skip(survivors).for_each(|slot| output.push(INSERT, slot, 1));
            return;
        }
        for (rank, old) in (1..).zip(old_slots) {
            match (is_live(old), new_slots.next()) {
                (true, Some(new)) if new != old => output.update(old, new, rank),
                (true, None) => output.push(DELETE, old, rank),
                (false, Some(new)) => output.push(INSERT, new, rank),
                _ => {}
            }
        }
    }
}
