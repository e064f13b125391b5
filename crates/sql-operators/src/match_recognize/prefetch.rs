//! Prefetches the partitions of MATCH_RECOGNIZE.
//!
//! One step of the NFA follows a chain of pointers: from the partition to its partial matches and its rows,
//! and from each row to its values. Each pass here loads one link of that chain for many partitions, so that
//! their cache misses overlap.
//!
//! Invariant: prefetching changes no state.

use std::hint::black_box;

use streamkeeper_dataflow::base::read_ahead::{is_large, read_ahead_by};
use streamkeeper_sql_expr::pattern::MatchValue;

use super::row_condition::prefetch_values;
use super::{Condition, MatchRecognizeState, Partition};

/// Maximum number of partial matches and of rows that are prefetched for each partition.
const MAX_PREFETCHED_ENTRIES: usize = 4;

/// The input columns that the conditions read from the rows of a partial match.
pub(super) fn condition_columns(conditions: &[Condition]) -> Vec<usize> {
    let mut columns = Vec::new();
    for condition in conditions {
        let Condition::Computed(condition) = condition else { continue };
        for reference in &condition.reads {
            match &reference.what {
                MatchValue::First { column, .. } | MatchValue::Last { column, .. } => columns.push(*column),
                MatchValue::Aggregate(call) => columns.extend(&call.args),
                MatchValue::Time(_) => {}
            }
        }
    }
    columns.sort_unstable();
    columns.dedup();
    columns
}

impl MatchRecognizeState {
    /// Prefetches these partitions, with the oldest partial match and the first and last row of each.
    pub(super) fn prefetch_partitions(&self, keys: impl Iterator<Item = u32> + Clone) {
        let keys = keys.map(|key| key as usize);
        read_ahead_by(&self.partitions, keys.clone(), |partition| {
            (
                partition.events.first_number,
                partition.nfa_state.size(),
                partition.counted_attempts,
                partition.deadline,
            )
        });
        read_ahead_by(&self.partitions, keys, |Partition { events, nfa_state, .. }| {
            let ends = [events.rows.front(), events.rows.back()];
            (ends.map(|event| event.map(|event| event.time)), nfa_state.first_row())
        });
    }

    /// Prefetches the data that the next NFA step reads in each of these partitions.
    pub(super) fn prefetch_steps(&self, keys: impl Iterator<Item = u32> + Clone) {
        if !is_large(&self.partitions) {
            return;
        }
        self.prefetch_partitions(keys.clone());

        let mut slots = Vec::new();
        for key in keys {
            let Partition { events, nfa_state, .. } = &self.partitions[key as usize];
            for partial in nfa_state.all().take(MAX_PREFETCHED_ENTRIES) {
                black_box(partial.rows.first().copied());
            }
            slots.extend(events.rows.iter().take(MAX_PREFETCHED_ENTRIES).map(|event| event.slot));
        }

        if !self.condition_columns.is_empty() {
            self.rows.prefetch_positions(slots.iter().copied());
        }
        for column in &self.condition_columns {
            prefetch_values(&self.rows, *column, &slots);
        }
    }
}
