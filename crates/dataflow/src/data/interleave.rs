//! Gathers values that are scattered over more memory than the CPU caches hold.

use std::hint::black_box;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, StringArray};
use arrow::buffer::{BooleanBuffer, NullBuffer, OffsetBuffer};
use arrow::compute::interleave;
use arrow::datatypes::DataType;
use arrow::error::ArrowError;

use crate::base::read_ahead::PREFETCH_ROWS;

/// Like Arrow's `interleave`, which waits for the cache misses of each string in turn.
///
/// # Errors
/// When the arrays differ in type, or the strings exceed 2 GiB.
pub fn interleave_scattered(arrays: &[&dyn Array], rows: &[(usize, usize)]) -> Result<ArrayRef, ArrowError> {
    if arrays.is_empty() || !arrays.iter().all(|array| matches!(array.data_type(), DataType::Utf8)) {
        return interleave(arrays, rows);
    }

    let arrays: Vec<&StringArray> = arrays.iter().map(|array| array.as_string()).collect();
    let strings: Vec<&[u8]> = rows.iter().map(|(array, row)| arrays[*array].value(*row).as_bytes()).collect();
    let length: usize = strings.iter().map(|string| string.len()).sum();
    i32::try_from(length).map_err(|_| ArrowError::OffsetOverflowError(length))?;

    let mut bytes = Vec::with_capacity(length);
    for strings in strings.chunks(PREFETCH_ROWS) {
        for string in strings {
            black_box((string.first().copied(), string.last().copied()));
        }
        strings.iter().for_each(|string| bytes.extend_from_slice(string));
    }

    let offsets = OffsetBuffer::from_lengths(strings.iter().map(|string| string.len()));
    Ok(Arc::new(StringArray::try_new(offsets, bytes.into(), interleave_nulls(&arrays, rows))?))
}

fn interleave_nulls(arrays: &[&StringArray], rows: &[(usize, usize)]) -> Option<NullBuffer> {
    if arrays.iter().all(|array| array.null_count() == 0) {
        return None;
    }
    let is_valid = |index: usize| arrays[rows[index].0].is_valid(rows[index].1);
    Some(BooleanBuffer::collect_bool(rows.len(), is_valid).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sliced_and_nullable_strings_are_gathered_as_by_arrow() {
        let nullable = StringArray::from(vec![Some("skipped"), Some("é"), None, Some("")]).slice(1, 3);
        let plain = StringArray::from(vec!["a", "bc", "def"]);
        let rows: Vec<_> = (0..3 * PREFETCH_ROWS).map(|index| (index % 2, index % 3)).collect();
        for arrays in [[&plain as &dyn Array, &plain], [&plain, &nullable]] {
            assert_eq!(&interleave_scattered(&arrays, &rows).unwrap(), &interleave(&arrays, &rows).unwrap());
        }
    }
}
