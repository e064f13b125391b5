//! SQL operators on Arrow batches, and the specifications from which the planner builds them.
//!
//! Every operator is built as `X::new(spec)` and is an `Operator<RecordBatch, RecordBatch>`. Keyed operators
//! receive input that is hash-partitioned by their key columns, and write their state by key group.
//!
//! Every operator must declare its memory through [`account`], or the planner cannot use it.
//!
//! A changelog carries its row kinds in a last column named [`ROW_KIND`] (`Int8`: 0 `+I`, 1 `-U`, 2 `+U`, 3
//! `-D`, as in Flink's `RowKind`). An insert-only stream has no such column. Column indices never include it.

pub mod account;
pub mod aggregate;
pub mod backfill_stage;
pub mod bad_rows;
pub mod calc;
mod change_buffer;
pub mod changelog_functions;
mod changelog_sort;
pub mod conflict;
mod early_retractions;
pub mod exact_retractions;
pub mod expand;
mod external_sort;
pub mod first_rows;
pub mod gather;
pub mod group_aggregate;
mod group_rows;
pub mod harness;
pub mod input_screen;
pub mod inserts;
pub mod join;
pub mod keyed;
pub mod keys;
pub mod latest_changes;
pub mod match_recognize;
pub mod materialized;
pub mod materialized_table;
pub mod normalize;
pub mod one_split;
mod open_windows;
pub mod over;
mod packed_rows;
mod parts;
pub mod predict;
pub mod processing_time;
pub mod project;
mod quiet_timer;
pub mod rank;
pub mod result_screen;
pub mod row_kinds;
pub mod sink_kinds;
pub mod sort;
mod sorted_map;
pub mod temporal_filter;
pub mod transaction_buffer;
mod unmatched;
pub mod unnest;
pub mod upserts;
pub mod window;
mod window_buffer;
pub mod window_rank;
mod window_rows;
pub mod write_ahead;
mod write_times;

/// Name of the row-kind column.
const ROW_KIND: &str = streamkeeper_types::row_kind::ROW_KIND_COLUMN;
