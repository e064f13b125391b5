//! State TTL for the individual rows of a Top-N partition.
//!
//! Invariant: an expired row is not retracted, but the rows that move up in its place are emitted. So the
//! consumer has every unexpired row at its current rank, and receives no retraction of a row that it never
//! had.

use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::{PendingRankOutput, RankState};

impl RankState {
    /// Drops the rows of a partition that were written before `cutoff`.
    pub(super) fn expire_rows(&mut self, key: u32, cutoff: Timestamp, pending: &mut PendingRankOutput) {
        let last_rank = self.last_rank(key);
        let exposes_ranks = self.exposes_ranks();
        let is_live = |slot: u32| !self.stored.rows.is_expired(slot, cutoff);
        let partition = &mut self.partitions[key as usize];

        let dead_before = pending.dead.len();
        pending.dead.extend(partition.values().map(|entry| entry.slot).filter(|slot| !is_live(*slot)));
        if pending.dead.len() == dead_before {
            return;
        }

        let old_slots: Vec<u32> = partition.top.values().map(|entry| entry.slot).collect();
        partition.top.retain(is_live);
        if let Some(rest) = &mut partition.rest {
            rest.retain(is_live);
        }
        let survivors = partition.top.len();
        partition.rebalance(last_rank);
        if !self.spec.output_changelog {
            return;
        }

        let mut new_slots = partition.top.values().map(|entry| entry.slot);
        if !exposes_ranks {
            new_slots.skip(survivors).for_each(|slot| pending.push(INSERT, slot, 1));
            return;
        }
        for (rank, old) in (1..).zip(old_slots) {
            match (is_live(old), new_slots.next()) {
                (true, Some(new)) if new != old => pending.update(old, new, rank),
                (true, None) => pending.push(DELETE, old, rank),
                (false, Some(new)) => pending.push(INSERT, new, rank),
                _ => {}
            }
        }
    }
}
