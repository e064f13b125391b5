//! Marks expressions that cannot fail, although [`ScalarExpr::can_fail`] assumes that they can.
//!
//! That test decides the join keys of released plans, so it cannot become more precise. From plan version 4, the
//! optimizer [marks](marked) the operands of join conditions instead, and the test is precise below a mark.
//!
//! Invariants: a mark changes neither a value, nor a uid, nor `EXPLAIN`. It stays valid if a fallible expression
//! is inlined below it. Plans depend on [`is_total`], so it must not change once plan version 4 is released.

use streamkeeper_types::schema::TypeKind;

use super::error_values::{calls_udf, can_raise};
use super::infer::typed_call;
use super::types::is_string;
use super::{ScalarExpr, postgres};

pub(super) const MARK: &str = "$INFALLIBLE";
pub(super) const UNCHECKED_CAST: &str = "$UNCHECKED_CAST";

/// Marks an expression, if that makes it infallible.
pub fn marked(expr: ScalarExpr) -> ScalarExpr {
    if !expr.is_guarded_as_join_key() || !never_fails(&expr) || !expr.is_deterministic() {
        return expr;
    }
    let data_type = expr.data_type().clone();
    typed_call(MARK, vec![expr], data_type)
}

/// Marks a cast between integer types, so that a value out of range yields an arbitrary one instead of an error. This
/// suits a lookup key whose matches are checked again. Unlike TRY_CAST, it retains the uids of released plans.
pub fn unchecked_cast(cast: ScalarExpr) -> ScalarExpr {
    let data_type = cast.data_type().clone();
    typed_call(UNCHECKED_CAST, vec![cast], data_type)
}

/// The operand of a mark.
pub fn marked_operand(expr: &ScalarExpr) -> Option<&ScalarExpr> {
    let ScalarExpr::Call { function: MARK | UNCHECKED_CAST, args, .. } = expr else { return None };
    args.first()
}

/// Whether no row can make the expression fail.
pub fn never_fails(expr: &ScalarExpr) -> bool {
    !can_raise(expr) && !calls_udf(expr)
}

/// Whether the root of `expr` is one of the total operations that [`ScalarExpr::can_fail`] does not know.
pub(super) fn is_total(expr: &ScalarExpr) -> bool {
    match expr {
        ScalarExpr::Cast { input, data_type, .. } => is_total_cast(&input.data_type().kind, &data_type.kind),
        ScalarExpr::Call {
            function:
                MARK
                | UNCHECKED_CAST
                | "IS TRUE"
                | "IS NOT TRUE"
                | "IS FALSE"
                | "IS NOT FALSE"
                | "IS DISTINCT FROM"
                | "IS NOT DISTINCT FROM",
            ..
        } => true,
        ScalarExpr::Call { function, args, data_type } => postgres::is_total(function, args, &data_type.kind),
        _ => false,
    }
}

fn is_total_cast(from: &TypeKind, to: &TypeKind) -> bool {
    use TypeKind::{Date, Timestamp, TimestampLtz};
    match from {
        // Only timestamps with nanoseconds have a narrower range.
        Date | Timestamp(_) | TimestampLtz(_) => {
            matches!(to, Date | Timestamp(..=6) | TimestampLtz(..=6)) || is_string(to)
        }
        _ => is_string(from) && is_string(to),
    }
}
