//! Single values of stored rows, which DEFINE conditions read without building Arrow arrays.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, Decimal128Array, Float64Array, Int32Array, Int64Array, new_null_array,
};
use arrow::datatypes::{
    DataType as ArrowType, Date32Type, Decimal128Type, Float64Type, Int8Type, Int16Type, Int32Type,
    Int64Type, TimeUnit, TimestampMillisecondType,
};
use streamkeeper_sql_expr::expr::decimal;
use streamkeeper_types::schema::TypeKind;

use crate::join::row_store::RowStore;

/// A value that is not NULL. The operands of an operation have the same type.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum Value<'a> {
    Boolean(bool),
    /// An integer, a time, or an unscaled decimal.
    Exact(i128),
    Double(f64),
    Text(&'a str),
}

/// Reads a value that is not NULL.
pub(super) type Reader = fn(&ArrayRef, usize) -> Value<'_>;

pub(super) fn value_reader(data_type: &ArrowType) -> Option<Reader> {
    Some(match data_type {
        ArrowType::Boolean => |array, row| Value::Boolean(array.as_boolean().value(row)),
        ArrowType::Int8 => |array, row| Value::Exact(array.as_primitive::<Int8Type>().value(row).into()),
        ArrowType::Int16 => |array, row| Value::Exact(array.as_primitive::<Int16Type>().value(row).into()),
        ArrowType::Int32 => |array, row| Value::Exact(array.as_primitive::<Int32Type>().value(row).into()),
        ArrowType::Int64 => |array, row| Value::Exact(array.as_primitive::<Int64Type>().value(row).into()),
        ArrowType::Date32 => |array, row| Value::Exact(array.as_primitive::<Date32Type>().value(row).into()),
        ArrowType::Timestamp(TimeUnit::Millisecond, _) => {
            |array, row| Value::Exact(array.as_primitive::<TimestampMillisecondType>().value(row).into())
        }
        ArrowType::Decimal128(..) => {
            |array, row| Value::Exact(array.as_primitive::<Decimal128Type>().value(row))
        }
        ArrowType::Float64 => |array, row| Value::Double(array.as_primitive::<Float64Type>().value(row)),
        ArrowType::Utf8 => |array, row| Value::Text(array.as_string::<i32>().value(row)),
        _ => return None,
    })
}

pub(super) fn value_at(array: &ArrayRef, row: usize) -> Option<Value<'_>> {
    if array.is_null(row) { None } else { Some(value_reader(array.data_type())?(array, row)) }
}

/// The value of a stored row in a column, or `None` for NULL or a missing row.
pub(super) fn stored_value(store: &RowStore, slot: u32, column: usize) -> Option<Value<'_>> {
    let (array, row) = store.cell(slot, column)?;
    value_at(array, row)
}

impl Value<'_> {
    pub(super) fn as_exact(self) -> Option<i128> {
        if let Self::Exact(value) = self { Some(value) } else { None }
    }

    /// Whether a computed number is within the range of its type.
    pub(super) fn fits(self, kind: &TypeKind) -> bool {
        match (self, kind) {
            (Self::Exact(value), TypeKind::Int) => i32::try_from(value).is_ok(),
            (Self::Exact(value), TypeKind::BigInt) => i64::try_from(value).is_ok(),
            (Self::Exact(value), TypeKind::Decimal { precision, .. }) => {
                value.unsigned_abs() < decimal::pow10(u32::from(*precision)).unsigned_abs()
            }
            _ => true,
        }
    }
}

/// An array with one number, which must [fit](Value::fits) the type. Returns `None` for other types.
pub(super) fn number_array(value: Option<Value<'_>>, data_type: &ArrowType) -> Option<ArrayRef> {
    let Some(value) = value else { return Some(new_null_array(data_type, 1)) };
    Some(match (value, data_type) {
        (Value::Exact(value), ArrowType::Int32) => Arc::new(Int32Array::from(vec![value as i32])),
        (Value::Exact(value), ArrowType::Int64) => Arc::new(Int64Array::from(vec![value as i64])),
        (Value::Exact(value), ArrowType::Decimal128(..)) => {
            Arc::new(Decimal128Array::from(vec![value]).with_data_type(data_type.clone()))
        }
        (Value::Double(value), ArrowType::Float64) => Arc::new(Float64Array::from(vec![value])),
        _ => return None,
    })
}
