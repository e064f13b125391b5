//! Finds the expressions whose result can exceed its type, which is an error of the row.
//!
//! The optimizer moves such expressions freely, as PostgreSQL's does, so [`ScalarExpr::can_fail`] ignores them.
//! Conditional expressions and the handling of bad rows use [`ScalarExpr::can_fail_or_overflow`].

use std::fmt::Display;

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::schema::TypeKind;

use super::types::{MAX_PRECISION, exact_digits, is_approximate, is_integer};
use super::{EvalError, ScalarExpr};

impl ScalarExpr {
    /// Whether a row can be bad for this expression.
    pub fn can_fail_or_overflow(&self) -> bool {
        self.can_fail() || self.can_overflow()
    }

    pub(super) fn can_overflow(&self) -> bool {
        self.node_can_overflow() || self.children().iter().any(Self::can_overflow)
    }

    fn node_can_overflow(&self) -> bool {
        match self {
            Self::Cast { input, data_type, try_cast: false } => {
                is_narrowing(&input.data_type().kind, &data_type.kind)
            }
            Self::Call { function: "+" | "-" | "*" | "/", data_type, .. } => match &data_type.kind {
                // A derived precision has room for every result, unless it has reached the maximum.
                TypeKind::Decimal { precision, .. } => *precision == MAX_PRECISION,
                kind => !is_approximate(kind),
            },
            Self::Call { function: "ABS" | "ROUND" | "SIGN", data_type, .. } => {
                !is_approximate(&data_type.kind)
            }
            _ => false,
        }
    }
}

/// Whether both types are numeric, and `to` lacks some magnitudes of `from`.
fn is_narrowing(from: &TypeKind, to: &TypeKind) -> bool {
    let Some((to_digits, to_scale)) = exact_digits(to) else {
        return *from == TypeKind::Double && *to == TypeKind::Float;
    };
    let Some((digits, scale)) = exact_digits(from) else { return is_approximate(from) };

    // Rounding can add a digit, and an integer type lacks some numbers of its greatest length.
    let needs_spare_digit = to_scale < scale || (is_integer(to) && !is_integer(from));
    digits - scale + u32::from(needs_spare_digit) > to_digits - to_scale
}

/// The error of an operation whose result does not fit its type.
pub(super) fn overflow_error(operation: impl Display, kind: &TypeKind) -> EvalError {
    let remedy = match kind {
        TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int => "; cast an operand to BIGINT",
        TypeKind::BigInt => "; cast an operand to DECIMAL(38, 0)",
        TypeKind::Decimal { .. } => "; cast an operand to a wider DECIMAL, or to DOUBLE",
        _ => "",
    };
    EvalError::new(
        SqlState::NumericValueOutOfRange.error(format!("{operation} is out of range for {kind}{remedy}")),
    )
}
