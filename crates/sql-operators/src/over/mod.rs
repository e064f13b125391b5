//! OVER aggregation: appends to each row aggregates over a frame of neighboring rows.
//!
//! - [`timed`]: ordered by a time attribute; each row is emitted once, when its time is reached
//! - [`sorted`]: any other order or frame; results are updated when rows arrive. [`sorted_rows`] orders the
//!   rows; [`neighborhood`], [`stored_peers`] and [`top_ranks`] find the affected ones, and [`changes`]
//!   derives the changelog
//! - [`unused`]: what remains of a [`timed`] window without functions in an older plan
//! - [`whole`]: batch mode, on complete partitions
//! - [`partitions`]: the window functions of a complete partition; [`range_keys`]: their RANGE frames;
//!   [`extended_frames`]: GROUPS and EXCLUDE; [`frame_tree`]: aggregates without subtraction
//!
//! In the streaming windows that Flink supports, RANK and DENSE_RANK count the rows up to the last peer, as
//! they do in Flink. Running ranks are therefore counts: over a ROWS frame for ROW_NUMBER, and over a RANGE
//! frame for the other two.

mod changes;
mod extended_frames;
mod frame_tree;
mod neighborhood;
mod partitions;
mod range_keys;
pub mod sorted;
mod sorted_rows;
mod stored_peers;
#[cfg(test)]
mod tests;
pub mod timed;
mod top_ranks;
pub mod unused;
pub mod whole;

use streamkeeper_sql_expr::spec::{AggregateCall, Frame, SortKey};
use streamkeeper_types::schema::Field;

/// Specification of an OVER aggregation. Output: the input columns, then the aggregates.
#[derive(Debug, Clone)]
pub struct OverSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// The PARTITION BY columns.
    pub partition: Vec<usize>,
    /// The ORDER BY key, or `None` for arrival order.
    pub order: Option<SortKey>,
    /// The frame of rows that are aggregated for each row.
    pub frame: Frame,
    /// The aggregates.
    pub aggregates: Vec<AggregateCall>,
    /// Columns of the output.
    pub output: Vec<Field>,
}

/// Whether a change to a partition affects only the results of nearby rows.
pub fn has_bounded_reach(frame: Frame, calls: &[AggregateCall]) -> bool {
    neighborhood::DependencyRange::for_calls(frame, calls).is_some()
}
