//! Finds the source position of a bad row.
//!
//! Rows carry no position, which would slow down every valid row. A source instead registers its latest batch.
//! An operator of the same task isolates a bad row by slicing, so the address of a value yields the row's index.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::DataType;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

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

/// The position of a batch in a file or partition whose rows are counted.
pub struct NumberedRows {
    pub split: String,
    /// The number of rows that had been read before and after the batch.
    pub read: Range<u64>,
    /// The size of the batch. If the reader has dropped rows, only a bound is known.
    pub row_count: usize,
}

impl SourcePosition for NumberedRows {
    fn of_row(&self, row: usize) -> Option<String> {
        let is_complete = self.read.start + self.row_count as u64 == self.read.end;
        is_complete.then(|| format!("{}, row {}", self.split, self.read.start + row as u64 + 1))
    }

    fn end(&self) -> String {
        format!("{}, row {}", self.split, self.read.end)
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

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Position {
    Exact(String),
    /// The position of a source row with the same values. A replay may find another, or none.
    OfEqualRow(String),
    /// The source had read no further when the row failed.
    UpTo(String),
    Unknown,
}

pub(super) struct PositionedBatch {
    pub(super) rows: RecordBatch,
    position: Mutex<Box<dyn SourcePosition>>,
}

impl PositionedBatch {
    pub(super) fn new(rows: RecordBatch, position: Box<dyn SourcePosition>) -> Self {
        Self { rows, position: Mutex::new(position) }
    }

    pub(super) fn position_of(&self, row: usize) -> Option<String> {
        self.position.lock().of_row(row)
    }

    pub(super) fn end(&self) -> Position {
        Position::UpTo(self.position.lock().end())
    }
}

/// The latest batch of a task's source.
#[derive(Clone, Default)]
pub(super) struct SourceBatch(Arc<Mutex<Option<Arc<PositionedBatch>>>>);

impl SourceBatch {
    pub(super) fn set(&self, batch: Arc<PositionedBatch>) {
        *self.0.lock() = Some(batch);
    }

    /// The position of the row whose columns are `values`, if they were sliced from the batch.
    pub(super) fn locate(&self, values: &[ArrayRef]) -> Option<Position> {
        let batch = self.0.lock().clone()?;
        let index_of = |value| batch.rows.columns().iter().find_map(|column| slice_offset(column, value));
        let row = values.iter().find_map(index_of)?;
        Some(batch.position_of(row).map_or_else(|| batch.end(), Position::Exact))
    }

    pub(super) fn end(&self) -> Position {
        self.0.lock().as_ref().map_or(Position::Unknown, |batch| batch.end())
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
