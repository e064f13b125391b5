//! Builds result columns without the per-row costs of collecting an iterator into an Arrow array.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, ArrowPrimitiveType, NullBufferBuilder, PrimitiveArray, StringArray};
use arrow::buffer::OffsetBuffer;

use super::EvalError;

/// Collects optional values into a primitive array. Allocates the validity bitmap only if there is a NULL.
#[inline]
pub(super) fn primitives<T: ArrowPrimitiveType>(
    rows: impl Iterator<Item = Option<T::Native>>,
) -> PrimitiveArray<T> {
    let mut nulls = NullBufferBuilder::new(rows.size_hint().0);
    let value = |row: Option<T::Native>| {
        nulls.append(row.is_some());
        row.unwrap_or_default()
    };
    let values: Vec<_> = rows.map(value).collect();
    PrimitiveArray::new(values.into(), nulls.finish())
}

/// Builds a string column by calling `write` for each non-NULL value of `input`. `write` appends directly to
/// the column's buffer.
///
/// # Errors
/// When the strings exceed 2 GiB together, or are not UTF-8.
pub(super) fn build_string_column(
    input: &dyn Array,
    expected_bytes: usize,
    mut write: impl FnMut(usize, &mut Vec<u8>),
) -> Result<ArrayRef, EvalError> {
    let nulls = input.nulls();
    let mut bytes = Vec::with_capacity(expected_bytes);
    let mut offsets = Vec::with_capacity(input.len() + 1);
    offsets.push(0);

    for row in 0..input.len() {
        if nulls.is_none_or(|nulls| nulls.is_valid(row)) {
            write(row, &mut bytes);
        }
        let end = i32::try_from(bytes.len());
        offsets.push(end.map_err(|_| EvalError::new("the strings of one batch exceed 2 GiB"))?);
    }

    Ok(Arc::new(StringArray::try_new(OffsetBuffer::new(offsets.into()), bytes.into(), nulls.cloned())?))
}
