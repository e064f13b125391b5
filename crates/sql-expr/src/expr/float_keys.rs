//! PostgreSQL's equality of floating-point values: `-0` equals `0`, and all NaNs are equal.
//!
//! Operators hash and sort keys by their bits. These expressions give equal values the same bits.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, make_array};
use arrow::datatypes::{DataType as ArrowType, Float32Type, Float64Type, Int64Type};
use arrow::error::ArrowError;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::eval::Args;
use super::functions::signature::{Function, internal};
use super::infer::typed_call;
use super::types::is_approximate;
use super::{EvalError, ScalarExpr};

const NORMALIZED: &str = "$NORMALIZED";
const FLOAT_BITS: &str = "$FLOAT_BITS";

pub(crate) const TABLE: &[Function] = &[
    internal(NORMALIZED, "the value with one zero and one NaN", |args| {
        Ok(normalize(args.values[0].array())?)
    })
    .total(),
    internal(FLOAT_BITS, "the bits of a normalized float", float_bits).total(),
];

/// The value with `0` for each `-0`, and the same bits for each NaN, also inside arrays and rows.
pub fn normalized(value: ScalarExpr) -> ScalarExpr {
    let data_type = value.data_type().clone();
    if !contains_floats(&data_type.to_arrow()) {
        return value;
    }
    typed_call(NORMALIZED, vec![value], data_type)
}

/// Rewrites a comparison to have PostgreSQL's result, both as a filter and as a join key.
pub fn with_float_equality(comparison: ScalarExpr) -> ScalarExpr {
    let ScalarExpr::Call { function, args, data_type } = comparison else { return comparison };
    let are_floats = args.iter().all(|arg| is_approximate(&arg.data_type().kind));
    let key: fn(ScalarExpr) -> ScalarExpr = match function {
        // A comparison with a constant is never a join key, and sources recognize it as it is.
        "=" | "<>" if are_floats && args.iter().any(ScalarExpr::is_constant) => std::convert::identity,
        "=" | "<>" if are_floats => bits,
        "=" | "<>" | "IS DISTINCT FROM" | "IS NOT DISTINCT FROM" => normalized,
        _ => std::convert::identity,
    };
    typed_call(function, args.into_iter().map(key).collect(), data_type)
}

/// Reverts [`with_float_equality`] for an equality, so that it compares the stored values.
pub fn with_stored_equality(mut condition: ScalarExpr) -> ScalarExpr {
    let ScalarExpr::Call { function: "=", args: operands, .. } = &mut condition else { return condition };
    for operand in operands {
        if let ScalarExpr::Call { function: NORMALIZED | FLOAT_BITS, args, .. } = operand {
            *operand = args.swap_remove(0);
        }
    }
    condition
}

fn bits(value: ScalarExpr) -> ScalarExpr {
    let data_type = DataType { kind: TypeKind::BigInt, nullable: value.data_type().nullable };
    typed_call(FLOAT_BITS, vec![value], data_type)
}

fn contains_floats(data_type: &ArrowType) -> bool {
    match data_type {
        ArrowType::List(item) => contains_floats(item.data_type()),
        ArrowType::Struct(fields) => fields.iter().any(|field| contains_floats(field.data_type())),
        other => other.is_floating(),
    }
}

/// Evaluates [`normalized`]. Adding zero turns `-0` into `0`, and changes no other value.
pub(super) fn normalize(values: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    if let Some(floats) = values.as_primitive_opt::<Float32Type>() {
        return Ok(Arc::new(floats.unary::<_, Float32Type>(|x| if x.is_nan() { f32::NAN } else { x + 0.0 })));
    }
    if let Some(floats) = values.as_primitive_opt::<Float64Type>() {
        return Ok(Arc::new(floats.unary::<_, Float64Type>(|x| if x.is_nan() { f64::NAN } else { x + 0.0 })));
    }
    if !contains_floats(values.data_type()) {
        return Ok(Arc::clone(values));
    }

    let data = values.to_data();
    let mut children = Vec::new();
    for child in data.child_data() {
        children.push(normalize(&make_array(child.clone()))?.to_data());
    }
    Ok(make_array(data.into_builder().child_data(children).build()?))
}

fn float_bits(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let doubles = normalize(&arrow::compute::cast(args.values[0].array(), &ArrowType::Float64)?)?;
    Ok(Arc::new(doubles.as_primitive::<Float64Type>().unary::<_, Int64Type>(|x| x.to_bits() as i64)))
}
