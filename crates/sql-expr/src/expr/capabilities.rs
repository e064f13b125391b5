//! The capabilities of scalar calls: whether they propagate NULL, and whether they can fail. A function
//! declares them in its table entry, and the operators declare them here.
//!
//! Invariant: a call without a declaration can fail, and can return a value for a NULL argument.

use arrow::array::{Array, ArrayRef, AsArray};
use arrow::datatypes::{DataType as ArrowType, Float64Type};
use streamkeeper_types::schema::DataType;

use super::functions::lookup;
use super::types::is_approximate;
use super::{ScalarExpr, infallible, parameter, postgres};

impl ScalarExpr {
    /// The operands of this node that make it NULL if any of them is NULL, as far as `plan_version` relies on
    /// that.
    pub fn strict_operands(&self, plan_version: u32) -> &[Self] {
        match self {
            Self::Cast { .. } => self.children(),
            Self::Call { function: "IN", args, .. } => &args[..1],
            Self::Call { function, args, .. }
                if strict_since(function).is_some_and(|since| since <= plan_version) =>
            {
                args
            }
            _ => &[],
        }
    }
}

fn strict_since(function: &str) -> Option<u32> {
    match function {
        "="
        | "<>"
        | "<"
        | "<="
        | ">"
        | ">="
        | "+"
        | "-"
        | "*"
        | "/"
        | "%"
        | "NOT"
        | "LIKE"
        | infallible::UNCHECKED_CAST => Some(3),
        "||" | infallible::MARK => Some(4),
        id if postgres::is_strict(id) => Some(4),
        name => lookup(name)?.strict_since,
    }
}

/// Whether a call can fail for some values of its arguments.
pub(super) fn call_can_fail(function: &str, args: &[ScalarExpr], result_type: &DataType) -> bool {
    match function {
        "+" | "-" | "*" | "=" | "<>" | "<" | "<=" | ">" | ">=" | "AND" | "OR" | "NOT" | "IN" | "IS NULL"
        | "IS NOT NULL" | "||" | "CASE" => false,
        parameter::ARGUMENT | parameter::ARGUMENT_VALUE => false,
        // With an ESCAPE clause, a pattern can contain an invalid escape sequence.
        "LIKE" => args.len() > 2,
        "/" | "%" => {
            let has_safe_divisor =
                matches!(args.get(1), Some(ScalarExpr::Literal { value, .. }) if !is_zero(value));
            !is_approximate(&result_type.kind) && !has_safe_divisor
        }
        name => !lookup(name).is_some_and(|function| function.total),
    }
}

fn is_zero(value: &ArrayRef) -> bool {
    arrow::compute::cast(value, &ArrowType::Float64).is_ok_and(|value| {
        let value = value.as_primitive::<Float64Type>();
        value.is_valid(0) && value.value(0) == 0.0
    })
}
