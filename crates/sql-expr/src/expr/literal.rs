//! Constructors for literal expressions.
//!
//! Invariant: a literal's array has length 1 and exactly the Arrow type of its `DataType`.

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, Int32Array, Int64Array, StringArray, new_null_array};
use streamkeeper_types::schema::{DataType, TypeKind};

use super::ScalarExpr;

/// A constant of the given type; `value` has length 1.
pub fn literal(value: ArrayRef, data_type: DataType) -> ScalarExpr {
    ScalarExpr::Literal { value, data_type }
}

fn not_null(value: ArrayRef, kind: TypeKind) -> ScalarExpr {
    literal(value, DataType::from(kind).not_null())
}

/// An INT literal.
pub fn literal_int(value: i32) -> ScalarExpr {
    not_null(Arc::new(Int32Array::from(vec![value])), TypeKind::Int)
}

/// A BIGINT literal.
pub fn literal_bigint(value: i64) -> ScalarExpr {
    not_null(Arc::new(Int64Array::from(vec![value])), TypeKind::BigInt)
}

/// A BOOLEAN literal.
pub fn literal_boolean(value: bool) -> ScalarExpr {
    not_null(Arc::new(BooleanArray::from(vec![value])), TypeKind::Boolean)
}

/// A CHAR literal, whose length is the number of code points in `value`.
pub fn literal_string(value: &str) -> ScalarExpr {
    let length = u32::try_from(value.chars().count()).unwrap_or(u32::MAX);
    not_null(Arc::new(StringArray::from(vec![value])), TypeKind::Char(length))
}

/// An INTERVAL DAY TO SECOND literal.
pub fn literal_interval_day_time(milliseconds: i64) -> ScalarExpr {
    not_null(Arc::new(Int64Array::from(vec![milliseconds])), TypeKind::IntervalDayTime)
}

/// An INTERVAL YEAR TO MONTH literal.
pub(crate) fn literal_interval_year_month(months: i32) -> ScalarExpr {
    not_null(Arc::new(Int32Array::from(vec![months])), TypeKind::IntervalYearMonth)
}

/// NULL of the given type.
pub fn literal_null(data_type: DataType) -> ScalarExpr {
    let data_type = data_type.with_nullable(true);
    literal(new_null_array(&data_type.to_arrow(), 1), data_type)
}
