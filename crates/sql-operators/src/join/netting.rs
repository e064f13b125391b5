//! Cancels opposite changes within an input batch of a join, before the join multiplies them by their
//! matches.
//!
//! ```text
//! -U a, +U b, +I x, -U b, +U c, -U y, +U y    becomes    +I x, -U a, +U c
//! ```
//!
//! Invariants: the result has the same effect as the batch. The first retractions and the last additions of a
//! row survive, and the changes of a join key stay in order, so every upsert key of the join's output still
//! holds. A `-U` is directly followed by its `+U`.

use std::sync::Arc;

use arrow::array::{Int8Array, RecordBatch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::content::{ContentHasher, first_equal_content, first_equal_indices};
use super::output::rows_with_null;
use crate::change_buffer::{is_retraction, split_kinds};
use crate::keys::{hash_columns, key_columns};

/// Which changes cancel each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Netting {
    /// Cancels only rows that the batch adds and then retracts. A no-op update is retained, because it must
    /// renew the TTL.
    TransientRows,
    /// Cancels transient rows, and also the rows that the batch retracts and then adds again.
    All,
}

impl Netting {
    /// The net changes of a batch whose retractions equal the rows that they retract. `join_keys` are its key
    /// columns.
    pub(super) fn apply(self, batch: RecordBatch, join_keys: &[usize]) -> OperatorResult<RecordBatch> {
        let (rows, kinds) = split_kinds(&batch, "a join")?;
        if !kinds.iter().any(|kind| is_retraction(*kind)) {
            return Ok(batch);
        }

        let keys = key_columns(&rows, join_keys)?;
        let null_keys = rows_with_null(&keys, kinds.len());
        let mut key_hashes = Vec::new();
        hash_columns(&keys, kinds.len(), &mut key_hashes)?;
        let contents = ContentHasher::new().hash_rows(rows.columns(), kinds.len())?;
        let survivors = self.survivors(kinds, &first_equal_content(&contents), null_keys.as_deref());
        let (surviving_rows, kinds): (Vec<u32>, Vec<i8>) =
            survivors.pair_into_updates(kinds, &key_hashes).into_iter().unzip();

        let is_unchanged = surviving_rows.iter().copied().eq(0..rows.num_rows() as u32);
        let mut columns =
            if is_unchanged { rows.columns().to_vec() } else { take_rows(rows.columns(), &surviving_rows)? };
        columns.push(Arc::new(Int8Array::from(kinds)));
        Ok(RecordBatch::try_new(batch.schema(), columns)?)
    }

    /// Finds the changes that are not cancelled. `contents` gives equal rows the same id, which is less than
    /// the number of changes.
    fn survivors(self, kinds: &[i8], contents: &[usize], null_keys: Option<&[bool]>) -> Survivors {
        let count = kinds.len();
        let mut survives = vec![true; count];
        let mut origins = vec![None; count];

        // The additions of equal rows that are not cancelled yet form a stack.
        let mut tops: Vec<Option<usize>> = vec![None; count];
        let mut below = vec![None; count];
        let mut previous_origin = None;
        for (row, &content) in contents.iter().enumerate() {
            if !is_retraction(kinds[row]) {
                below[row] = tops[content].replace(row);
                origins[row] = previous_origin.take();
            } else if let Some(addition) = tops[content] {
                tops[content] = below[addition];
                survives[addition] = false;
                survives[row] = false;
                previous_origin = origins[addition];
            } else {
                previous_origin = Some(row);
            }
        }

        if self == Self::All {
            for (row, &content) in contents.iter().enumerate() {
                // Do not cancel a retraction with a NULL key: its row is not stored, so the retraction may
                // carry the new row's metadata.
                let is_exact = null_keys.is_none_or(|is_null| !is_null[row]);
                if survives[row]
                    && is_exact
                    && is_retraction(kinds[row])
                    && let Some(addition) = tops[content]
                {
                    tops[content] = below[addition];
                    survives[addition] = false;
                    survives[row] = false;
                }
            }
        }
        Survivors { survives, origin_retractions: origins }
    }
}

/// The changes of a batch that are not cancelled.
struct Survivors {
    survives: Vec<bool>,
    /// For each addition, the retraction that began its chain of updates.
    origin_retractions: Vec<Option<usize>>,
}

impl Survivors {
    /// Returns the surviving rows with their kinds. The first retraction and the last addition of an update
    /// chain become one update, unless another change of their join key lies between them.
    fn pair_into_updates(&self, kinds: &[i8], key_hashes: &[u64]) -> Vec<(u32, i8)> {
        let surviving = || (0..kinds.len()).filter(|row| self.survives[*row]);
        let keys = first_equal_indices(key_hashes);
        let mut latest_of_key = vec![None; kinds.len()];
        let mut is_paired = vec![false; kinds.len()];
        for row in surviving() {
            let previous = latest_of_key[keys[row]].replace(row);
            if let Some(origin) = self.origin_retractions[row]
                && previous == Some(origin)
            {
                is_paired[origin] = true;
                is_paired[row] = true;
            }
        }

        let mut changes = Vec::with_capacity(kinds.len());
        for row in surviving() {
            if !is_paired[row] {
                changes.push((row as u32, if is_retraction(kinds[row]) { DELETE } else { INSERT }));
            } else if let Some(origin) = self.origin_retractions[row] {
                changes.extend([(origin as u32, UPDATE_BEFORE), (row as u32, UPDATE_AFTER)]);
            }
        }
        changes
    }
}
