//! Validates, normalizes and compares the values of `uuid`, `json` and `jsonb`.
//!
//! Unlike in PostgreSQL, they can be mixed with `text`, which is their type in tables with a connector, and in plain
//! tables of earlier releases.

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::parser::TextType;

use super::Bound;
use super::casts::{cast_to, fold_constant};
use super::json::{canonical, invalid_json, is_valid};
use super::kernel::Result;
use super::table::{Overload, ResultTypeRule, call, overload};
use super::types::{PgType, Target, kind_of, literal_text};
use crate::expr::{EvalContext, EvalError, ScalarExpr};

pub(super) const TABLE: &[Overload] = &[
    overload(
        "$as_uuid",
        "S",
        ResultTypeRule::Derived(|_| TextType::Uuid.kind()),
        strict!(|a, text: &str| normalized_if_valid(TextType::Uuid, text)),
    ),
    overload(
        "$as_jsonb",
        "S",
        ResultTypeRule::Derived(|_| TextType::Jsonb.kind()),
        strict!(|a, text: &str| normalized_if_valid(TextType::Jsonb, text)),
    ),
];

pub(super) fn text_type_of(expr: &ScalarExpr) -> Option<TextType> {
    TextType::of(kind_of(expr))
}

/// Parses 32 hexadecimal digits, which may be in braces, and may have a hyphen after any group of four.
pub fn parse_uuid(text: &str) -> Option<u128> {
    let digits = text.strip_prefix('{').map_or(Some(text), |rest| rest.strip_suffix('}'))?;
    let mut value = 0;
    let mut count = 0;
    for group in digits.split('-') {
        if group.is_empty() || !group.len().is_multiple_of(4) {
            return None;
        }
        for digit in group.chars() {
            value = value << 4 | u128::from(digit.to_digit(16)?);
        }
        count += group.len();
    }
    (count == 32).then_some(value)
}

/// The stored form of a value.
///
/// # Errors
/// When the text is not a value of the type.
pub fn normalized(text_type: TextType, text: &str) -> Result<String> {
    if text_type == TextType::Uuid {
        let invalid = || {
            SqlState::InvalidTextRepresentation
                .error(format!("invalid input syntax for type uuid: \"{text}\""))
        };
        let digits = format!("{:032x}", parse_uuid(text).ok_or_else(|| EvalError::new(invalid()))?);
        return Ok([0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &digits[group]).join("-"));
    }

    if text_type == TextType::Jsonb {
        return canonical(text);
    }
    if is_valid(text) { Ok(text.to_owned()) } else { Err(invalid_json()) }
}

fn normalized_if_valid(text_type: TextType, text: &str) -> String {
    normalized(text_type, text).unwrap_or_else(|_| text.to_owned())
}

/// Whether an expression is a parameter or a constant, other than a literal that is invalid for `text_type`.
pub(super) fn is_constant_of(text_type: TextType, expr: &ScalarExpr) -> bool {
    let is_constant = expr.is_constant() || PgType::of_expr(expr) == PgType::Unknown;
    is_constant && literal_text(expr).is_none_or(|text| normalized(text_type, text).is_ok())
}

/// Converts an operand for a comparison with values of `text_type`. An invalid `text` equals none of them.
pub(super) fn comparable(operand: ScalarExpr, text_type: Option<TextType>, ctx: &EvalContext) -> Bound {
    let Some(text_type @ (TextType::Uuid | TextType::Jsonb)) = text_type else { return Ok(operand) };
    match PgType::of_expr(&operand) {
        PgType::Unknown if !is_constant_of(text_type, &operand) => {
            cast_to(operand, &Target::Plain(PgType::Text), ctx)
        }
        PgType::Unknown => cast_to(operand, &Target::Exact(text_type.kind()), ctx),
        PgType::Text if text_type_of(&operand).is_none() => {
            Ok(fold_constant(call(&format!("$as_{}", text_type.name()), vec![operand], ctx)?, ctx))
        }
        _ => Ok(operand),
    }
}
