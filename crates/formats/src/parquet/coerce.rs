//! Converts a file's column to the table's column type, which must be the same or able to hold all its
//! values.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BinaryArray, ListArray, MapArray, PrimitiveArray, StringArray, StructArray,
    make_array, new_null_array,
};
use arrow::datatypes::{
    ArrowPrimitiveType, DataType as ArrowType, Decimal128Type, Float16Type, Float32Type, Float64Type,
    Int8Type, Int16Type, Int32Type, Int64Type, Time32MillisecondType, Time32SecondType, TimeUnit, UInt8Type,
    UInt16Type, UInt32Type, UInt64Type,
};
use arrow::error::ArrowError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::local::LocalClock;
use super::types::sql_type;
use crate::codec::SUBMILLISECOND_TIME_REASON;
use crate::widening::DOUBLE_DIGITS;

/// Converts `array` to the type `to`.
///
/// # Errors
/// When the types are incompatible, or a value does not fit.
pub fn held(array: &ArrayRef, to: &DataType) -> Result<ArrayRef, ArrowError> {
    coerce(array, to, &mut None)
}

/// Converts `array` to the SQL type that holds its values unchanged, if there is one.
pub(crate) fn to_stored_type(array: &ArrayRef) -> Option<(DataType, ArrayRef)> {
    let data_type = DataType::from(sql_type(array.data_type())?);
    let values = held(array, &data_type).ok()?;
    Some((data_type, values))
}

/// Converts an array to a column's type. With `clock`, timestamps are also shifted by this machine's time
/// zone offset.
///
/// # Errors
/// When the types are incompatible, or a value does not fit.
pub(super) fn coerce(
    array: &ArrayRef,
    to: &DataType,
    clock: &mut Option<LocalClock>,
) -> Result<ArrayRef, ArrowError> {
    let target = to.to_arrow();
    let from = array.data_type();
    if *from == target && clock.is_none() {
        return Ok(array.clone());
    }

    macro_rules! integer {
        ($from:ty) => {
            match &target {
                ArrowType::Int8 => {
                    convert_values::<$from, Int8Type>(array, to, |value| value.try_into().ok())
                }
                ArrowType::Int16 => {
                    convert_values::<$from, Int16Type>(array, to, |value| value.try_into().ok())
                }
                ArrowType::Int32 => {
                    convert_values::<$from, Int32Type>(array, to, |value| value.try_into().ok())
                }
                ArrowType::Int64 => {
                    convert_values::<$from, Int64Type>(array, to, |value| value.try_into().ok())
                }
                ArrowType::Float64 => convert_values::<$from, Float64Type>(array, to, |value| {
                    let value = i128::from(value);
                    Some(value as f64).filter(|double| *double as i128 == value)
                }),
                ArrowType::Decimal128(precision, scale @ 0..) => {
                    let (limit, factor) = (10i128.pow(u32::from(*precision)), 10i128.pow(*scale as u32));
                    let rescale =
                        |value| i128::from(value).checked_mul(factor).filter(|value| value.abs() < limit);
                    reinterpret(&convert_values::<$from, Decimal128Type>(array, to, rescale)?, &target)
                }
                _ => Err(conversion_error(from, to)),
            }
        };
    }

    match (from, &target) {
        (ArrowType::Null, _) => Ok(new_null_array(&target, array.len())),
        (ArrowType::Int8, _) => integer!(Int8Type),
        (ArrowType::Int16, _) => integer!(Int16Type),
        (ArrowType::Int32, _) => integer!(Int32Type),
        (ArrowType::Int64, _) => integer!(Int64Type),
        (ArrowType::UInt8, _) => integer!(UInt8Type),
        (ArrowType::UInt16, _) => integer!(UInt16Type),
        (ArrowType::UInt32, _) => integer!(UInt32Type),
        (ArrowType::UInt64, _) => integer!(UInt64Type),
        (ArrowType::Float16, ArrowType::Float32) => {
            convert_values::<Float16Type, Float32Type>(array, to, |value| Some(value.to_f32()))
        }
        (ArrowType::Float32, ArrowType::Float64) => {
            convert_values::<Float32Type, Float64Type>(array, to, |value| Some(value.into()))
        }
        (ArrowType::Float16, ArrowType::Float64) => {
            convert_values::<Float16Type, Float64Type>(array, to, |value| Some(value.to_f64()))
        }
        (ArrowType::Decimal128(..=DOUBLE_DIGITS, scale @ 0..), ArrowType::Float64) => {
            let factor = 10f64.powi(i32::from(*scale));
            convert_values::<Decimal128Type, Float64Type>(array, to, |value| Some(value as f64 / factor))
        }
        (ArrowType::Decimal128(_, scale), ArrowType::Decimal128(precision, wider)) if wider >= scale => {
            let factor = 10i128.pow((wider - scale) as u32);
            let limit = 10i128.pow(u32::from(*precision));
            let rescale = |value: i128| value.checked_mul(factor).filter(|value| value.abs() < limit);
            reinterpret(&convert_values::<Decimal128Type, Decimal128Type>(array, to, rescale)?, &target)
        }
        (ArrowType::Time32(TimeUnit::Second), ArrowType::Time32(_)) => {
            convert_values::<Time32SecondType, Time32MillisecondType>(array, to, |value| {
                value.checked_mul(1_000)
            })
        }
        (ArrowType::Time64(TimeUnit::Microsecond), ArrowType::Int64) => reinterpret(array, &target),
        (ArrowType::Time64(unit), ArrowType::Time32(_)) => {
            let ticks = reinterpret(array, &ArrowType::Int64)?;
            let per_milli = units_per_second(*unit) / 1_000;
            let is_inexact = |value: i64| value % per_milli != 0;
            if matches!(to.kind, TypeKind::Time(4..))
                && ticks.as_primitive::<Int64Type>().iter().flatten().any(is_inexact)
            {
                return Err(ArrowError::CastError(SUBMILLISECOND_TIME_REASON.to_owned()));
            }
            let millis = |value: i64| i32::try_from(value / per_milli).ok();
            convert_values::<Int64Type, Time32MillisecondType>(&ticks, to, millis)
        }
        (ArrowType::Timestamp(unit, _), ArrowType::Timestamp(target_unit, _)) => {
            let from = units_per_second(*unit);
            let per_second = units_per_second(*target_unit);
            if from == per_second && clock.is_none() {
                return reinterpret(array, &target);
            }
            let mut clock = clock.as_mut();
            let scaled = |value: i64| {
                let value = if per_second >= from {
                    value.checked_mul(per_second / from)?
                } else {
                    value.div_euclid(from / per_second)
                };
                match &mut clock {
                    None => Some(value),
                    Some(clock) => value.checked_add(clock.offset(value, per_second)),
                }
            };
            let numbers = reinterpret(array, &ArrowType::Int64)?;
            reinterpret(&convert_values::<Int64Type, Int64Type>(&numbers, to, scaled)?, &target)
        }
        (ArrowType::Binary, ArrowType::Utf8) => {
            let (offsets, values, nulls) = array.as_binary::<i32>().clone().into_parts();
            let not_utf8 =
                |_| ArrowError::CastError("a string is not valid UTF-8; declare it as BYTES".to_owned());
            Ok(Arc::new(StringArray::try_new(offsets, values, nulls).map_err(not_utf8)?))
        }
        (ArrowType::Utf8, ArrowType::Binary) => {
            let (offsets, values, nulls) = array.as_string::<i32>().clone().into_parts();
            Ok(Arc::new(BinaryArray::try_new(offsets, values, nulls)?))
        }
        (ArrowType::FixedSizeBinary(_), ArrowType::Binary) => {
            Ok(Arc::new(array.as_fixed_size_binary().iter().collect::<BinaryArray>()))
        }
        _ => coerce_nested(array, to, &target, clock),
    }
}

fn coerce_nested(
    array: &ArrayRef,
    to: &DataType,
    target: &ArrowType,
    clock: &mut Option<LocalClock>,
) -> Result<ArrayRef, ArrowError> {
    match (array.data_type(), &to.kind, target) {
        (from, _, _) if from == target && !from.is_nested() => Ok(array.clone()),
        (ArrowType::List(_), TypeKind::Array(item), ArrowType::List(field)) => {
            let list = array.as_list::<i32>();
            let items = coerce(list.values(), item, clock)?;
            let list =
                ListArray::try_new(field.clone(), list.offsets().clone(), items, list.nulls().cloned())?;
            Ok(Arc::new(list))
        }
        (ArrowType::Map(..), TypeKind::Map(..) | TypeKind::Multiset(_), ArrowType::Map(entries, sorted)) => {
            let int = DataType::from(TypeKind::Int);
            let (key, value) = match &to.kind {
                TypeKind::Map(key, value) => (key.as_ref(), value.as_ref()),
                TypeKind::Multiset(item) => (item.as_ref(), &int),
                _ => return Err(conversion_error(array.data_type(), to)),
            };
            let ArrowType::Struct(fields) = entries.data_type() else {
                return Err(conversion_error(array.data_type(), to));
            };
            let map = array.as_map();
            let pairs = vec![coerce(map.keys(), key, clock)?, coerce(map.values(), value, clock)?];
            let pairs = StructArray::try_new(fields.clone(), pairs, None)?;
            let offsets = map.offsets().clone();
            let nulls = map.nulls().cloned();
            Ok(Arc::new(MapArray::try_new(entries.clone(), offsets, pairs, nulls, *sorted)?))
        }
        (ArrowType::Struct(_), TypeKind::Row(fields), ArrowType::Struct(types)) => {
            let rows = array.as_struct();
            let field = |field: &Field| match rows.column_by_name(&field.name) {
                Some(values) => coerce(values, &field.data_type, clock),
                None => Ok(new_null_array(&field.data_type.to_arrow(), rows.len())),
            };
            let values = fields.iter().map(field).collect::<Result<Vec<_>, _>>()?;
            let nulls = rows.nulls().cloned();
            Ok(Arc::new(StructArray::try_new_with_length(types.clone(), values, nulls, rows.len())?))
        }
        (from, _, _) => Err(conversion_error(from, to)),
    }
}

pub(super) fn units_per_second(unit: TimeUnit) -> i64 {
    match unit {
        TimeUnit::Second => 1,
        TimeUnit::Millisecond => 1_000,
        TimeUnit::Microsecond => 1_000_000,
        TimeUnit::Nanosecond => 1_000_000_000,
    }
}

#[cold]
fn conversion_error(from: &ArrowType, to: &DataType) -> ArrowError {
    let from = sql_type(from).map_or_else(|| from.to_string(), |kind| kind.to_string());
    ArrowError::CastError(format!(
        "the file has values of type {from}, which cannot be converted to the table's type {to}"
    ))
}

/// Reinterprets an array as another type with the same physical layout.
pub(super) fn reinterpret(array: &ArrayRef, to: &ArrowType) -> Result<ArrayRef, ArrowError> {
    Ok(make_array(array.to_data().into_builder().data_type(to.clone()).build()?))
}

fn convert_values<F: ArrowPrimitiveType, T: ArrowPrimitiveType>(
    array: &ArrayRef,
    to: &DataType,
    mut convert: impl FnMut(F::Native) -> Option<T::Native>,
) -> Result<ArrayRef, ArrowError> {
    let array = array.as_primitive::<F>();
    let is_valid = |row: usize| array.nulls().is_none_or(|nulls| nulls.is_valid(row));
    let mut values = Vec::with_capacity(array.len());
    for (row, value) in array.values().iter().enumerate() {
        match convert(*value) {
            Some(value) => values.push(value),
            None if is_valid(row) => {
                return Err(ArrowError::CastError(format!("{value:?} is out of range for {to}")));
            }
            None => values.push(T::Native::default()),
        }
    }
    Ok(Arc::new(PrimitiveArray::<T>::try_new(values.into(), array.nulls().cloned())?))
}
