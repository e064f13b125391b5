//! OVER: each row with aggregates of the rows around it.
//!
//! - [`timed`]: rows in the order of time, each given once when its time has come
//! - [`sorted`]: rows in the order of any column, updated when others come before them
//! - [`whole`]: partitions of which all rows are there; [`partitions`]: its functions
//!
//! As in Flink, RANK and DENSE_RANK count the rows up to the last that is equal, so that all numbers here are counts: of a frame of ROWS for
//! ROW_NUMBER, of RANGE for the others.

mod partitions;
pub mod sorted;
pub mod timed;
pub mod whole;

use streamkeeper_types::schema::Field;

use crate::plan::spec::{AggregateCall, Frame, SortKey};

/// What an OVER aggregation does. Output: the columns of the input, then the aggregates.
#[derive(Debug, Clone)]
pub struct OverSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// Rows with equal values there see each other.
    pub partition: Vec<usize>,
    /// Their order; `None`: that in which they arrive.
    pub order: Option<SortKey>,
    /// Which of them are aggregated for a row.
    pub frame: Frame,
    /// The aggregates.
    pub aggregates: Vec<AggregateCall>,
    /// Columns of the output.
    pub output: Vec<Field>,
}
