//! Finds the source position of a bad row.
//!
//! Rows carry no position, which would slow down every valid row. A source instead registers its latest batch.
//! An operator of the same task isolates a bad row by slicing, so the address of a value yields the row's index.

use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Mutex};

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::DataType;

use crate::base::sync::lock;

/// Describes the positions of a source's batch.
pub trait SourcePosition: Send {
    /// The position of a row, if it is known exactly.
    fn of_row(&self, row: usize) -> Option<String>;

    /// A position that no emitted row of the split exceeds.
    fn end(&self) -> String;
}

/// A position that is known only for the batch as a whole.
impl SourcePosition for String {
    fn of_row(&self, _row: usize) -> Option<String> {
        None
    }

    fn end(&self) -> String {
        self.clone()
    }
}

/// The line numbers or offsets of a batch's rows, as runs.
#[derive(Debug, Default)]
pub struct RowNumbers(Vec<(Range<usize>, RangeInclusive<u64>)>);

impl RowNumbers {
    /// Records that `rows` were decoded from the records with these `numbers`.
    pub fn push(&mut self, rows: Range<usize>, numbers: RangeInclusive<u64>) {
        self.0.push((rows, numbers));
    }

    /// The number of a row's record. `None` if its run has several records, and not as many rows.
    pub fn of_row(&self, row: usize) -> Option<u64> {
        let (rows, numbers) = self.0.get(self.0.partition_point(|(rows, _)| rows.end <= row))?;
        let record_count = numbers.end() - numbers.start() + 1;
        if record_count == 1 {
            return Some(*numbers.start());
        }
        let offset = row.checked_sub(rows.start)? as u64;
        (record_count == rows.len() as u64).then_some(numbers.start() + offset)
    }

    pub fn last(&self) -> u64 {
        self.0.last().map_or(0, |(_, numbers)| *numbers.end())
    }
}

#[derive(Debug)]
pub(super) enum Position {
    Exact(String),
    /// The source had read no further when the row failed.
    UpTo(String),
    Unknown,
}

struct PositionedBatch {
    rows: RecordBatch,
    position: Box<dyn SourcePosition>,
}

/// The latest batch of a task's source.
#[derive(Clone, Default)]
pub(super) struct SourceBatch(Arc<Mutex<Option<PositionedBatch>>>);

impl SourceBatch {
    pub(super) fn set(&self, rows: RecordBatch, position: Box<dyn SourcePosition>) {
        *lock(&self.0) = Some(PositionedBatch { rows, position });
    }

    /// The position of the row whose columns are `values`.
    pub(super) fn locate(&self, values: &[ArrayRef]) -> Position {
        let batch = lock(&self.0);
        let Some(PositionedBatch { rows, position }) = &*batch else { return Position::Unknown };

        let index_of = |value| rows.columns().iter().find_map(|column| slice_offset(column, value));
        match values.iter().find_map(index_of).and_then(|row| position.of_row(row)) {
            Some(exact) => Position::Exact(exact),
            None => Position::UpTo(position.end()),
        }
    }
}

/// The index at which `slice` starts in `column`, if it was sliced from it.
fn slice_offset(column: &ArrayRef, slice: &ArrayRef) -> Option<usize> {
    let width = match column.data_type() {
        DataType::Utf8 | DataType::Binary | DataType::List(_) | DataType::Map(..) => size_of::<i32>(),
        other => other.primitive_width()?,
    };
    let address = |array: &ArrayRef| Some(array.to_data().buffers().first()?.as_ptr().addr());

    let index = address(slice)?.checked_sub(address(column)?)? / width;
    (index < column.len() && column.data_type() == slice.data_type()).then_some(index)
}
