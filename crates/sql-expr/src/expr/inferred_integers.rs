//! Tracks integers whose type was inferred from data, and not declared.
//!
//! Such a column would be a DOUBLE if one of its values had a fraction, and a quotient or an average must not
//! depend on that. The binder therefore divides these integers as fractional numbers.

use streamkeeper_types::schema::{DataType, TypeKind};

use super::ScalarExpr;
use super::bind::Scope;
use super::types::is_integer;

/// Whether the type is an integer type, or contains one.
pub fn has_integers(data_type: &DataType) -> bool {
    match &data_type.kind {
        TypeKind::Array(element) | TypeKind::Map(_, element) => has_integers(element),
        TypeKind::Row(fields) => fields.iter().any(|field| has_integers(&field.data_type)),
        kind => is_integer(kind),
    }
}

/// Whether the value of `expr` is an inferred integer, or contains one. `is_inferred_column` tests a column
/// reference.
pub fn is_inferred(expr: &ScalarExpr, is_inferred_column: &dyn Fn(&ScalarExpr) -> bool) -> bool {
    if !has_integers(expr.data_type()) {
        return false;
    }
    match expr {
        ScalarExpr::Column { .. } | ScalarExpr::Outer { .. } => is_inferred_column(expr),
        ScalarExpr::Call { args, .. } => args.iter().any(|arg| is_inferred(arg, is_inferred_column)),
        // An implicit cast always widens. Any other cast declares the type.
        ScalarExpr::Cast { input, data_type, .. } => {
            is_widening(input.data_type(), data_type) && is_inferred(input, is_inferred_column)
        }
        _ => false,
    }
}

/// Whether both operands of a division are integers, and at least one is inferred.
pub(super) fn keeps_fraction(operands: [&ScalarExpr; 2], scope: &dyn Scope) -> bool {
    operands.iter().all(|operand| is_integer(&operand.data_type().kind))
        && operands.iter().any(|operand| is_inferred(operand, &|column| scope.is_inferred(column)))
}

fn is_widening(from: &DataType, to: &DataType) -> bool {
    let integers = [TypeKind::TinyInt, TypeKind::SmallInt, TypeKind::Int, TypeKind::BigInt];
    let width = |data_type: &DataType| integers.iter().position(|kind| *kind == data_type.kind);
    width(from).zip(width(to)).is_some_and(|(from, to)| from < to)
}
