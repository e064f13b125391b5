//! Gathers rows by index. Indices may repeat, so the result can be much larger than the source.

use arrow::array::{Array, ArrayRef, UInt32Array, new_null_array};
use arrow::compute::interleave;
use arrow::error::ArrowError;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;

use crate::batch_size::{self, array_bytes, range_bytes, selected_bytes};

/// The index that stands for a row of NULLs.
pub const NO_ROW: u32 = u32::MAX;

/// Names the allocation in the error that is raised when memory for gathered rows cannot be reserved.
pub const WIDE_ROWS: &str = "a batch of wide rows";

/// Copies `rows` of `columns`, after reserving the memory. The index [`NO_ROW`] yields a row of NULLs.
pub fn take_rows(columns: &[ArrayRef], rows: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
    let in_order = rows.iter().zip(0u32..).all(|(row, index)| *row == index);
    if in_order && columns.first().is_none_or(|c| c.len() == rows.len()) {
        return Ok(columns.to_vec());
    }
    let bytes = columns.iter().map(|column| selected_bytes(column.as_ref(), rows)).sum();
    let _reservation = batch_size::reserve(bytes, WIDE_ROWS)?;
    let indices = if rows.contains(&NO_ROW) {
        rows.iter().map(|row| (*row != NO_ROW).then_some(*row)).collect::<UInt32Array>()
    } else {
        UInt32Array::from(rows.to_vec())
    };
    columns.iter().map(|column| Ok(take(column, &indices)?)).collect()
}

/// Reserves memory and copies the values at `positions`, which are pairs of an index into `arrays` and a row
/// of that array.
pub fn gather_from(arrays: &[&ArrayRef], positions: &[(usize, usize)]) -> OperatorResult<ArrayRef> {
    let arrays: Vec<&dyn Array> = arrays.iter().map(|array| array.as_ref()).collect();
    let bytes = match arrays.first().and_then(|array| array.data_type().primitive_width()) {
        Some(width) => width * positions.len(),
        None => positions.iter().map(|(array, row)| range_bytes(arrays[*array], *row..row + 1)).sum(),
    };
    let _reservation = batch_size::reserve(bytes, WIDE_ROWS)?;
    Ok(interleave(&arrays, positions)?)
}

/// Like Arrow's `take`, but allocates only as much as the result needs. For lists and maps, Arrow allocates
/// the average value size once per index, which can be gigabytes if the array also holds one huge value.
pub fn take(array: &ArrayRef, indices: &UInt32Array) -> Result<ArrayRef, ArrowError> {
    let estimate = || (array_bytes(array) / array.len().max(1)).saturating_mul(indices.len());
    if !array.data_type().is_nested() || estimate() <= 2 * MAX_BATCH_BYTES {
        return arrow::compute::take(array.as_ref(), indices, None);
    }
    let null = new_null_array(array.data_type(), 1);
    let positions: Vec<_> = indices.iter().map(|row| row.map_or((1, 0), |row| (0, row as usize))).collect();
    interleave(&[array.as_ref(), null.as_ref()], &positions)
}

/// Like [`Vec::retain`], but several times faster if `keep` is unpredictable.
pub fn retain_branchless(indices: &mut Vec<u32>, keep: impl Fn(u32) -> bool) {
    let mut retained_count = 0;
    for position in 0..indices.len() {
        let index = indices[position];
        indices[retained_count] = index;
        retained_count += usize::from(keep(index));
    }
    indices.truncate(retained_count);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{AsArray, ListArray, StringArray};
    use arrow::datatypes::Int64Type;

    use super::*;

    #[test]
    fn unselected_huge_list_does_not_inflate_the_allocation() {
        let lists = [Some(vec![Some(0); 200_000]), Some(vec![Some(7)])];
        let lists: ArrayRef = Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(lists));
        let rows = [vec![1; 999], vec![NO_ROW]].concat();
        let taken = take_rows(&[lists], &rows).unwrap().remove(0);
        assert_eq!(taken.as_list::<i32>().values().as_primitive::<Int64Type>().values()[..], [7; 999]);
        assert!(taken.is_null(999) && taken.get_buffer_memory_size() < 100_000);
    }

    #[test]
    fn oversized_batch_is_rejected_before_copying() {
        let text: ArrayRef = Arc::new(StringArray::from(vec!["x".repeat(1 << 20)]));
        let error = take_rows(&[text], &[0; 8192]).unwrap_err();
        assert!(error.to_string().contains("needs 8192 MiB, which exceeds the limit"), "{error}");
    }
}
