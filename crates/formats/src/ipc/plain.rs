//! Normalizes arrays from other programs to the Arrow types that Streamkeeper uses: no dictionaries, views or
//! 64-bit offsets.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, ArrowNativeTypeOp, AsArray, BinaryArray, GenericByteArray, ListArray, StringArray,
    StructArray, new_empty_array,
};
use arrow::buffer::{Buffer, NullBuffer, OffsetBuffer, ScalarBuffer};
use arrow::compute::{cast, take};
use arrow::datatypes::{ByteArrayType, DataType as ArrowType, Field, FieldRef, Int64Type, TimeUnit};
use arrow::error::ArrowError;

/// Converts an array to the Arrow representation of a SQL type, if there is one.
///
/// # Errors
/// When that representation cannot hold the array or one of its values.
pub(super) fn to_sql_array(array: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    Ok(match array.data_type() {
        ArrowType::Dictionary(..) => {
            let dictionary = array.as_any_dictionary();
            take(&to_sql_array(dictionary.values())?, dictionary.keys(), None)?
        }
        ArrowType::LargeUtf8 => {
            let (offsets, values, nulls) = narrow_offsets(array.as_string::<i64>())?;
            Arc::new(StringArray::try_new(offsets, values, nulls)?)
        }
        ArrowType::LargeBinary => {
            let (offsets, values, nulls) = narrow_offsets(array.as_binary::<i64>())?;
            Arc::new(BinaryArray::try_new(offsets, values, nulls)?)
        }
        ArrowType::Utf8View => Arc::new(array.as_string_view().iter().collect::<StringArray>()),
        ArrowType::BinaryView => Arc::new(array.as_binary_view().iter().collect::<BinaryArray>()),
        ArrowType::LargeList(field) => {
            let list = array.as_list::<i64>();
            let offsets = to_i32_offsets(list.value_offsets())?;
            let start = list.value_offsets()[0] as usize;
            let end = list.value_offsets()[list.len()] as usize;
            to_sql_list(field, offsets, &list.values().slice(start, end - start), list.nulls())?
        }
        ArrowType::FixedSizeList(field, size) => {
            let list = array.as_fixed_size_list();
            let offsets = OffsetBuffer::from_repeated_length(usize::try_from(*size).unwrap_or(0), list.len());
            to_sql_list(field, offsets, list.values(), list.nulls())?
        }
        ArrowType::List(field) => {
            let list = array.as_list::<i32>();
            to_sql_list(field, list.offsets().clone(), list.values(), list.nulls())?
        }
        ArrowType::Struct(fields) => {
            let rows = array.as_struct();
            let values = rows.columns().iter().map(to_sql_array).collect::<Result<Vec<_>, _>>()?;
            let fields =
                fields.iter().zip(&values).map(|(field, values)| with_value_type(field, values)).collect();
            Arc::new(StructArray::try_new_with_length(fields, values, rows.nulls().cloned(), rows.len())?)
        }
        ArrowType::Date64 => {
            let days = cast(array, &ArrowType::Int64)?.as_primitive::<Int64Type>().clone();
            cast(&days.unary::<_, Int64Type>(|ms| ms.div_euclid(86_400_000)), &ArrowType::Date32)?
        }
        // Durations are converted to milliseconds, which both INTERVAL and BIGINT columns store.
        ArrowType::Duration(unit) => {
            let values = cast(array, &ArrowType::Int64)?.as_primitive::<Int64Type>().clone();
            let per_milli = match unit {
                TimeUnit::Second | TimeUnit::Millisecond => 1,
                TimeUnit::Microsecond => 1_000,
                TimeUnit::Nanosecond => 1_000_000,
            };
            if values.iter().flatten().any(|value| value % per_milli != 0) {
                let reason = "a duration has digits beyond milliseconds, which INTERVAL cannot hold; round the \
                              column in the program that writes it";
                return Err(ArrowError::CastError(reason.to_owned()));
            }
            Arc::new(match unit {
                TimeUnit::Second => values.try_unary::<_, Int64Type, _>(|value| value.mul_checked(1_000))?,
                _ => values.unary(|value| value / per_milli),
            })
        }
        _ => array.clone(),
    })
}

/// The field with bytes in place of its strings, at any depth. Both have the same layout.
pub(super) fn strings_as_bytes(field: &FieldRef) -> FieldRef {
    Arc::new(Field::clone(field).with_data_type(bytes_type(field.data_type())))
}

fn bytes_type(data_type: &ArrowType) -> ArrowType {
    match data_type {
        ArrowType::Utf8 => ArrowType::Binary,
        ArrowType::LargeUtf8 => ArrowType::LargeBinary,
        ArrowType::Utf8View => ArrowType::BinaryView,
        ArrowType::Dictionary(keys, values) => {
            ArrowType::Dictionary(keys.clone(), Box::new(bytes_type(values)))
        }
        ArrowType::List(item) => ArrowType::List(strings_as_bytes(item)),
        ArrowType::LargeList(item) => ArrowType::LargeList(strings_as_bytes(item)),
        ArrowType::FixedSizeList(item, size) => ArrowType::FixedSizeList(strings_as_bytes(item), *size),
        ArrowType::Map(entries, is_sorted) => ArrowType::Map(strings_as_bytes(entries), *is_sorted),
        ArrowType::Struct(fields) => ArrowType::Struct(fields.iter().map(strings_as_bytes).collect()),
        other => other.clone(),
    }
}

/// Converts the items of a list, and builds a list with 32-bit offsets from them.
fn to_sql_list(
    field: &Field,
    offsets: OffsetBuffer<i32>,
    items: &ArrayRef,
    nulls: Option<&NullBuffer>,
) -> Result<ArrayRef, ArrowError> {
    let items = to_sql_array(items)?;
    Ok(Arc::new(ListArray::try_new(with_value_type(field, &items), offsets, items, nulls.cloned())?))
}

/// The field with the type of the converted `values`.
fn with_value_type(field: &Field, values: &ArrayRef) -> FieldRef {
    Arc::new(field.clone().with_data_type(values.data_type().clone()))
}

type ByteArrayParts = (OffsetBuffer<i32>, Buffer, Option<NullBuffer>);

/// The parts of an array, with its 64-bit offsets narrowed to 32 bits.
fn narrow_offsets<T: ByteArrayType<Offset = i64>>(
    array: &GenericByteArray<T>,
) -> Result<ByteArrayParts, ArrowError> {
    let all = array.value_offsets();
    let start = all[0] as usize;
    let end = all[array.len()] as usize;
    Ok((to_i32_offsets(all)?, array.values().slice_with_length(start, end - start), array.nulls().cloned()))
}

fn to_i32_offsets(from: &[i64]) -> Result<OffsetBuffer<i32>, ArrowError> {
    let first = from[0];
    if i32::try_from(from[from.len() - 1] - first).is_err() {
        return Err(ArrowError::CastError("its values take more than 2 GiB".to_owned()));
    }
    let offsets: ScalarBuffer<i32> = from.iter().map(|offset| (offset - first) as i32).collect();
    Ok(OffsetBuffer::new(offsets))
}

/// An empty array of `data_type`, converted by [`to_sql_array`].
pub(super) fn empty_array(data_type: &ArrowType) -> Result<ArrayRef, ArrowError> {
    to_sql_array(&new_empty_array(data_type))
}
