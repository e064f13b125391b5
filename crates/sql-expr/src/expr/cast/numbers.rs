//! Casts between numbers and booleans. A cast to an integer truncates, and one to a DECIMAL rounds half up.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Decimal128Array, Float32Array, Float64Array, make_array,
};
use arrow::compute::cast as arrow_cast;
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float64Type, Int64Type};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::schema::{DataType, TypeKind};
use streamkeeper_types::zone::Zone;

use super::{OnError, decimal_array};
use crate::expr::EvalError;
use crate::expr::cast_text::{double_to_decimal, value_text};
use crate::expr::decimal::{pow10, rescale, rescale_narrow};
use crate::expr::types::is_integer;

pub(super) fn cast(
    array: &ArrayRef,
    from: &DataType,
    to: &DataType,
    on_error: OnError,
) -> Result<ArrayRef, EvalError> {
    let result = cast_or_null(array, &from.kind, to)?;
    if on_error == OnError::Null || result.null_count() == array.null_count() {
        return Ok(result);
    }

    if on_error == OnError::Saturate {
        return Ok(make_array(result.to_data().into_builder().nulls(array.nulls().cloned()).build()?));
    }

    let row = (0..array.len()).find(|row| array.is_valid(*row) && result.is_null(*row)).unwrap_or_default();
    let value = value_text(array, from, row, Zone::UTC);
    Err(EvalError::new(SqlState::NumericValueOutOfRange.error(format!(
        "CAST: {value} is out of range for {}; use a wider type, or TRY_CAST to get NULL instead",
        to.kind
    ))))
}

/// Returns NULL for each number that does not fit, as Arrow's casts to integers do.
fn cast_or_null(array: &ArrayRef, from: &TypeKind, to: &DataType) -> Result<ArrayRef, EvalError> {
    match (from, &to.kind) {
        (_, TypeKind::Decimal { precision, scale }) => to_decimal(array, from, *precision, *scale),
        (TypeKind::Decimal { precision, scale }, TypeKind::Float | TypeKind::Double) => {
            let divisor = pow10(u32::from(*scale)) as f64;
            // Up to a precision of 18, Flink uses floating-point division. Above that, Flink rounds
            // correctly. The division also rounds correctly if both operands are exact doubles.
            let convert = |v: i128| match *precision <= 18 || (v.unsigned_abs() <= 1 << 53 && *scale <= 22) {
                true => Some(v as f64 / divisor),
                false => format!("{v}e-{scale}").parse().ok(),
            };
            let values = array.as_primitive::<Decimal128Type>().iter().map(|v| v.and_then(convert));
            Ok(arrow_cast(&values.collect::<Float64Array>(), &to.to_arrow())?)
        }
        (TypeKind::Decimal { .. }, TypeKind::Boolean) => {
            let values = array.as_primitive::<Decimal128Type>().iter();
            Ok(Arc::new(values.map(|v| v.map(|v| v != 0)).collect::<BooleanArray>()))
        }
        (TypeKind::Decimal { scale, .. }, kind) if is_integer(kind) => {
            let divisor = pow10(u32::from(*scale));
            let values = array.as_primitive::<Decimal128Type>();
            let whole = values.unary_opt::<_, Int64Type>(|value| i64::try_from(value / divisor).ok());
            Ok(arrow_cast(&whole, &to.to_arrow())?)
        }
        (TypeKind::Double, TypeKind::Float) => {
            let floats: Float32Array = array.as_primitive::<Float64Type>().unary_opt(to_float);
            Ok(Arc::new(floats))
        }
        _ => Ok(arrow_cast(array, &to.to_arrow())?),
    }
}

/// Rounds a DOUBLE to a FLOAT, unless that would make it infinite.
pub(super) fn to_float(value: f64) -> Option<f32> {
    let rounded = value as f32;
    (rounded.is_finite() || !value.is_finite()).then_some(rounded)
}

fn to_decimal(array: &ArrayRef, from: &TypeKind, precision: u8, scale: u8) -> Result<ArrayRef, EvalError> {
    let to_scale = u32::from(scale);
    let rescaled = |values: &Decimal128Array, from| match rescale_narrow(values, (from, to_scale), precision)
    {
        Some(values) => Ok(Arc::new(values) as ArrayRef),
        None => decimal_array(values.iter().map(|value| rescale(value?, from, to_scale)), precision, scale),
    };
    match from {
        TypeKind::Decimal { scale, .. } => rescaled(array.as_primitive(), (*scale).into()),
        TypeKind::Float | TypeKind::Double => {
            let wide = arrow_cast(array, &ArrowType::Float64)?;
            let values = wide.as_primitive::<Float64Type>().iter();
            decimal_array(values.map(|v| double_to_decimal(v?, to_scale)), precision, scale)
        }
        _ => {
            let wide = arrow_cast(array, &ArrowType::Int64)?;
            rescaled(&wide.as_primitive::<Int64Type>().unary(i128::from), 0)
        }
    }
}
