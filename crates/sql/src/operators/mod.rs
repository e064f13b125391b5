//! SQL operators on Arrow batches, and the specifications from which the planner builds them.
//!
//! Every operator is built as `X::new(spec)` and is an `Operator<RecordBatch, RecordBatch>`. Keyed operators
//! receive input that is hash-partitioned by their key columns, and write their state by key group.
//!
//! Every operator must declare its memory through [`account`], or the planner cannot use it.
//!
//! A changelog carries its row kinds in a last column named [`ROW_KIND`] (`Int8`: 0 `+I`, 1 `-U`, 2 `+U`, 3
//! `-D`, as in Flink's `RowKind`). An insert-only stream has no such column. Column indices never include it.

pub(crate) mod account;
pub mod aggregate;
pub mod calc;
mod change_buffer;
pub(crate) mod changelog_functions;
mod changelog_sort;
pub mod conflict;
pub(crate) mod deferred_errors;
pub(crate) mod exact_retractions;
mod external_sort;
pub mod first_rows;
pub mod group_aggregate;
mod group_rows;
#[doc(hidden)]
pub mod harness;
pub(crate) mod inserts;
pub mod join;
pub mod keyed;
pub mod keys;
pub mod match_recognize;
pub mod materialized;
pub mod materialized_table;
pub mod normalize;
pub(crate) mod one_split;
mod open_windows;
pub mod over;
mod parts;
pub(crate) mod predict;
pub(crate) mod processing_time;
pub(crate) mod project;
pub mod rank;
pub mod sink_kinds;
pub mod sort;
pub(crate) mod temporal_filter;
mod unmatched;
pub mod unnest;
pub(crate) mod upserts;
pub mod window;
pub mod window_rank;
mod window_rows;
#[doc(hidden)]
pub mod write_ahead;
mod write_times;

pub use crate::plan::spec;

/// Name of the row-kind column.
pub const ROW_KIND: &str = streamkeeper_types::row_kind::ROW_KIND_COLUMN;
