//! Compute kernels that operate on whole arrays.

mod bits;
mod cast;
mod compare;
mod logic;

pub use arrow_schema::SortOptions;
pub use arrow_select::concat::{concat, concat_batches};
pub use arrow_select::filter::{FilterBuilder, filter, filter_record_batch, prep_null_mask_filter};
pub use arrow_select::interleave::{interleave, interleave_record_batch};
pub use arrow_select::nullif::nullif;
pub use arrow_select::take::{take, take_record_batch};

pub use self::bits::pack_bits;
pub use self::cast::cast;
pub use self::logic::{and_kleene, binary, is_not_null, is_null, not, or_kleene};

/// Kernels that callers import by their module path.
pub mod kernels {
    pub use arrow_select::zip;

    /// Comparisons.
    pub mod cmp {
        pub use crate::compute::compare::{distinct, eq, gt, gt_eq, lt, lt_eq, neq, not_distinct};
    }
}
