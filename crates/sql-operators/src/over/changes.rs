//! Derives the changelog of an updating OVER window from its results before and after a batch.

use arrow::array::ArrayRef;
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use crate::aggregate::mark_differences;

/// Stored rows with their results.
#[derive(Default)]
pub(super) struct Results {
    pub(super) slots: Vec<u32>,
    /// The index of each row's result in `values`. Peers can share a result.
    pub(super) value_indices: Vec<u32>,
    /// One result column per call. It may be empty if there are no rows.
    pub(super) values: Vec<ArrayRef>,
}

impl Results {
    pub(super) fn one_per_row(slots: Vec<u32>, values: Vec<ArrayRef>) -> Self {
        Self { value_indices: (0..slots.len() as u32).collect(), slots, values }
    }
}

/// Buffered output changes: the kind and slot of each row, and the index of its result among the old or the
/// new results.
#[derive(Default)]
pub(super) struct PendingOverOutput {
    pub(super) kinds: Vec<i8>,
    pub(super) slots: Vec<u32>,
    pub(super) results: Vec<(usize, usize)>,
}

impl PendingOverOutput {
    /// Appends row `at` of `results`. `side` is 0 for the old results and 1 for the new results.
    fn push(&mut self, kind: i8, results: &Results, at: usize, side: usize) {
        self.kinds.push(kind);
        self.slots.push(results.slots[at]);
        self.results.push((side, results.value_indices[at] as usize));
    }
}

/// The changes that turn `before` into `after`: the deletes, followed by the inserts and updates in the order
/// of `after`.
pub(super) fn diff_results(before: &Results, after: &Results) -> OperatorResult<PendingOverOutput> {
    let mut deleted: HashMap<u32, usize> = before.slots.iter().copied().zip(0..).collect();
    let old_rows: Vec<Option<usize>> = after.slots.iter().map(|slot| deleted.remove(slot)).collect();
    let pairs = old_rows
        .iter()
        .zip(&after.value_indices)
        .filter_map(|(old, value_index)| Some((before.value_indices[(*old)?], *value_index)));
    let (old_indices, new_indices): (Vec<u32>, Vec<u32>) = pairs.unzip();

    // A row that is in both `before` and `after` is updated only if one of its results differs.
    let mut same = vec![true; old_indices.len()];
    for (old, new) in
        take_rows(&before.values, &old_indices)?.iter().zip(&take_rows(&after.values, &new_indices)?)
    {
        mark_differences(old, new, &mut same)?;
    }

    let mut pending = PendingOverOutput::default();
    for (at, _) in before.slots.iter().enumerate().filter(|(_, slot)| deleted.contains_key(slot)) {
        pending.push(DELETE, before, at, 0);
    }

    let mut same = same.into_iter();
    for (at, old) in old_rows.into_iter().enumerate() {
        match old {
            None => pending.push(INSERT, after, at, 1),
            Some(old) if same.next() == Some(false) => {
                pending.push(UPDATE_BEFORE, before, old, 0);
                pending.push(UPDATE_AFTER, after, at, 1);
            }
            Some(_) => {}
        }
    }
    Ok(pending)
}
