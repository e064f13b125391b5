//! Drops the rows that cannot be among the first rows of a sort with a limit, before they are buffered.
//!
//! Once the sort has as many rows as its limit, the first sort key of the last one is a *cutoff*. One comparison
//! of a column with it usually removes almost all further rows.
//!
//! Invariant: a row is dropped only if it sorts strictly after the cutoff. Ties and NULLs are left to the sort.

use arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch, Scalar};
use arrow::compute::filter_record_batch;
use arrow::compute::kernels::cmp::{gt_eq, lt_eq};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::spec::SortKey;

/// The value of the first sort key in the last row within the limit.
pub(super) struct Cutoff {
    key: SortKey,
    value: Scalar<ArrayRef>,
}

impl Cutoff {
    /// The cutoff at the last row of a sorted batch, if its key can be compared directly.
    pub(super) fn at_last_row(sorted: &RecordBatch, key: SortKey) -> Option<Self> {
        let value = sorted.column(key.column).slice(sorted.num_rows().checked_sub(1)?, 1);
        let is_comparable = value.data_type().is_primitive() || value.data_type() == &ArrowType::Utf8;
        (is_comparable && value.is_valid(0)).then(|| Self { key, value: Scalar::new(value) })
    }

    /// Returns the rows that may be within the limit: those up to the cutoff, and those with a NULL key.
    pub(super) fn filter(&self, batch: &RecordBatch) -> OperatorResult<RecordBatch> {
        let compare = if self.key.descending { gt_eq } else { lt_eq };
        let (is_before, nulls) = compare(batch.column(self.key.column), &self.value)?.into_parts();
        let is_retained = match nulls {
            Some(nulls) => &is_before | &!nulls.inner(),
            None => is_before,
        };
        Ok(filter_record_batch(batch, &BooleanArray::new(is_retained, None))?)
    }
}
