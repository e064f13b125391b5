//! Measures Arrow rows in bytes, and splits rows into batches of bounded size.
//!
//! An operator whose output can be larger than its input (a join, UNNEST, a running aggregate) measures the
//! rows that it is about to copy, and copies them in [`ranges`].
//!
//! Invariant: a range has at most [`MAX_BATCH_ROWS`] rows, and at most [`MAX_BATCH_BYTES`] unless it is one
//! row.

use std::ops::Range;

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::datatypes::DataType;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::spill::reservation::Reservation;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;

const MAX_BATCH_ROWS: usize = 8192;

/// Rows up to this size are not measured individually. Each is assumed to be as wide as the widest row, which
/// still allows large batches.
pub(crate) const NARROW_ROW_BYTES: usize = 16 << 10;

/// The maximum size of one array's data, because Arrow's offsets have 32 bits.
const MAX_ALLOCATION_BYTES: usize = i32::MAX as usize;

const OFFSET_BYTES: usize = size_of::<i32>();

/// Whether values of this type can differ in size.
pub fn is_variable(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Utf8 | DataType::Binary) || data_type.is_nested()
}

/// The offsets of a string, binary, list or map array. For a list or map, also returns the child array.
fn offsets_and_elements(array: &dyn Array) -> Option<(&[i32], Option<&dyn Array>)> {
    Some(match array.data_type() {
        DataType::Utf8 => (array.as_string::<i32>().value_offsets(), None),
        DataType::Binary => (array.as_binary::<i32>().value_offsets(), None),
        DataType::List(_) => {
            let lists = array.as_list::<i32>();
            (lists.value_offsets(), Some(lists.values().as_ref()))
        }
        DataType::Map(..) => (array.as_map().value_offsets(), Some(array.as_map().entries())),
        _ => return None,
    })
}

/// The size in bytes of a copy of the values in `rows`, computed in constant time.
pub(crate) fn range_bytes(array: &dyn Array, rows: Range<usize>) -> usize {
    if let Some((offsets, elements)) = offsets_and_elements(array) {
        let child_range = offsets[rows.start] as usize..offsets[rows.end] as usize;
        let values =
            elements.map_or(child_range.len(), |elements| range_bytes(elements, child_range.clone()));
        return rows.len() * OFFSET_BYTES + values;
    }
    match array.data_type() {
        DataType::Struct(_) => {
            array.as_struct().columns().iter().map(|field| range_bytes(field.as_ref(), rows.clone())).sum()
        }
        fixed => rows.len() * fixed.primitive_width().unwrap_or(1),
    }
}

/// The size in bytes of a copy of the array's values.
pub fn array_bytes(array: &ArrayRef) -> usize {
    range_bytes(array.as_ref(), 0..array.len())
}

/// The size in bytes of a copy of one row. An out-of-range index stands for a row of NULLs, of size 0.
pub fn row_bytes(columns: &[ArrayRef], row: usize) -> usize {
    let present = columns.iter().filter(|column| row < column.len());
    present.map(|column| range_bytes(column.as_ref(), row..row + 1)).sum()
}

/// The size in bytes of a copy of the values at `rows`, which may repeat. An out-of-range index stands for
/// NULL.
pub(crate) fn selected_bytes(array: &dyn Array, rows: &[u32]) -> usize {
    let length = array.len();
    let present = rows.iter().map(|row| *row as usize).filter(|row| *row < length);
    match offsets_and_elements(array) {
        Some((offsets, None)) => {
            present.map(|row| (offsets[row + 1] - offsets[row]) as usize + OFFSET_BYTES).sum()
        }
        Some((offsets, Some(elements))) if !is_variable(elements.data_type()) => {
            let width = elements.data_type().primitive_width().unwrap_or(1);
            present.map(|row| (offsets[row + 1] - offsets[row]) as usize * width + OFFSET_BYTES).sum()
        }
        _ if is_variable(array.data_type()) => present.map(|row| range_bytes(array, row..row + 1)).sum(),
        _ => rows.len() * array.data_type().primitive_width().unwrap_or(1),
    }
}

/// An upper bound of [`row_bytes`] over all rows.
pub fn widest_row(columns: &[ArrayRef]) -> usize {
    columns
        .iter()
        .map(|column| max_value_bytes(column.as_ref(), 0..column.len()))
        .fold(0, usize::saturating_add)
}

fn max_value_bytes(array: &dyn Array, rows: Range<usize>) -> usize {
    if let Some((offsets, elements)) = offsets_and_elements(array) {
        let starts = &offsets[rows.clone()];
        let ends = &offsets[rows.start + 1..rows.end + 1];
        let longest = starts.iter().zip(ends).map(|(start, end)| end - start).fold(0, i32::max) as usize;
        let child_range = offsets[rows.start] as usize..offsets[rows.end] as usize;
        let element_bytes = elements.map_or(1, |elements| max_value_bytes(elements, child_range));
        return longest.saturating_mul(element_bytes).saturating_add(OFFSET_BYTES);
    }
    match array.data_type() {
        DataType::Struct(_) => {
            let fields = array.as_struct().columns().iter();
            fields.map(|field| max_value_bytes(field.as_ref(), rows.clone())).fold(0, usize::saturating_add)
        }
        fixed => fixed.primitive_width().unwrap_or(1),
    }
}

/// Splits `0..rows` into batch-sized ranges. `bytes` returns the size of a row, and `widest` is an upper
/// bound of those sizes. `bytes` is called only if `widest` exceeds [`NARROW_ROW_BYTES`].
pub fn ranges(
    rows: usize,
    widest: usize,
    bytes: impl Fn(usize) -> usize,
) -> impl Iterator<Item = Range<usize>> {
    let mut start = 0;
    std::iter::from_fn(move || {
        let last = rows.min(start + MAX_BATCH_ROWS);
        let end = if widest <= NARROW_ROW_BYTES {
            last.min(start + MAX_BATCH_BYTES / widest.max(1))
        } else {
            let mut total = 0_usize;
            let overflows = |row: &usize| {
                total = total.saturating_add(bytes(*row));
                total > MAX_BATCH_BYTES && *row > start
            };
            (start..last).find(overflows).unwrap_or(last)
        };
        if start >= end {
            return None;
        }

        let range = start..end;
        start = end;
        Some(range)
    })
}

/// Like [`ranges`], but takes the size of each row.
pub fn ranges_of(bytes: &[usize]) -> impl Iterator<Item = Range<usize>> {
    ranges(bytes.len(), bytes.iter().copied().max().unwrap_or(0), |row| bytes[row])
}

/// Reserves memory for a batch of `bytes` and for the copy that the next operator makes of it. Use it for
/// batches that cannot be split. `purpose` names the operation in the error message.
///
/// # Errors
/// When `bytes` exceeds Arrow's limit of 2 GiB per array, or memory is short.
pub fn reserve(bytes: usize, purpose: &str) -> OperatorResult<Reservation> {
    if bytes > MAX_ALLOCATION_BYTES {
        return Err(OperatorError::from(SqlState::ProgramLimitExceeded.error(format!(
            "{purpose} needs {} MiB, which exceeds the limit of 2 GiB per batch. Use fewer or shorter values",
            bytes >> 20
        ))));
    }
    Reservation::new(bytes.saturating_mul(2), purpose)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Int64Array, ListBuilder, StringArray, StringBuilder, StructArray};

    use super::*;

    #[test]
    fn sizes_count_the_visible_values_of_nested_and_sliced_arrays() {
        let mut lists = ListBuilder::new(StringBuilder::new());
        for list in [vec!["outside of the slice"], vec!["ab", "c"], vec![], vec!["defgh"]] {
            lists.append_value(list.into_iter().map(Some));
        }
        let fields: Vec<(&str, ArrayRef)> = vec![
            ("list", Arc::new(lists.finish())),
            ("text", Arc::new(StringArray::from(vec![Some("outside"), Some("x"), None, Some("yz")]))),
            ("number", Arc::new(Int64Array::from(vec![1, 2, 3, 4]))),
        ];
        let columns: [ArrayRef; 1] = [Arc::new(StructArray::try_from(fields).unwrap().slice(1, 3))];

        let sizes = [0, 1, 2, 3].map(|row| row_bytes(&columns, row));
        assert_eq!(sizes, [15 + 5 + 8, 4 + 4 + 8, 13 + 6 + 8, 0]);
        assert_eq!(array_bytes(&columns[0]), sizes.iter().sum::<usize>());
        assert_eq!(selected_bytes(columns[0].as_ref(), &[2, u32::MAX, 2, 0]), 2 * sizes[2] + sizes[0]);
        assert_eq!(widest_row(&columns), (4 + 2 * 9) + 6 + 8);
        assert_eq!(row_bytes(&[columns[0].slice(0, 0)], 0), 0);
    }

    #[test]
    fn ranges_cover_all_rows_within_the_row_and_byte_limits() {
        let widths = [0, 10, 1_500, NARROW_ROW_BYTES + 1, MAX_BATCH_BYTES / 2, 3 * MAX_BATCH_BYTES];
        for (usual, rare) in widths.into_iter().flat_map(|usual| widths.map(|rare| (usual, rare))) {
            let bytes: Vec<_> = (0..20_000).map(|row| if row % 9_001 == 5 { rare } else { usual }).collect();
            let ranges: Vec<_> = ranges_of(&bytes).collect();
            assert!(ranges.iter().cloned().flatten().eq(0..bytes.len()));
            for range in &ranges {
                let total: usize = bytes[range.clone()].iter().sum();
                assert!(range.len() == 1 || (range.len() <= MAX_BATCH_ROWS && total <= MAX_BATCH_BYTES));
            }
            assert!(usual > 10 || ranges.len() <= 40, "a rare wide row does not make all batches small");
        }
    }
}
