//! The functions of the PostgreSQL dialect that the planner knows to be total or strict, by overload id.
//!
//! Invariant: plans depend on these lists from plan version 4, so they must not change after its release.

use streamkeeper_types::schema::TypeKind;

use super::types::{kind_of, literal_text};
use crate::expr::ScalarExpr;
use crate::expr::types::{is_integer, is_string};

const TOTAL_AND_STRICT: [&str; 12] = [
    "btrim",
    "initcap",
    "left",
    "length",
    "lower",
    "ltrim",
    "md5",
    "octet_length",
    "reverse",
    "right",
    "rtrim",
    "upper",
];

const DATE_TRUNC: [&str; 2] = ["date_trunc.timestamp", "date_trunc.timestamptz"];

/// Whether no value of its arguments can make a call fail.
pub(crate) fn is_total(id: &str, args: &[ScalarExpr], result: &TypeKind) -> bool {
    let is_timestamp =
        |kind: &TypeKind| matches!(kind, TypeKind::Timestamp(..=6) | TypeKind::TimestampLtz(..=6));
    match args {
        [value] if id == "cast" => {
            let from = kind_of(value);
            (is_timestamp(from) && *result == TypeKind::Date) || (is_integer(from) && is_string(result))
        }
        [unit, _] if DATE_TRUNC.contains(&id) && is_timestamp(result) => matches!(
            literal_text(unit),
            Some("second" | "minute" | "hour" | "day" | "week" | "month" | "quarter" | "year")
        ),
        _ => TOTAL_AND_STRICT.contains(&id),
    }
}

/// Whether a function returns NULL if any argument is NULL.
pub(crate) fn is_strict(id: &str) -> bool {
    matches!(id, "cast" | "+.integer" | "-.integer" | "*.integer" | "/.integer" | "%.integer")
        || DATE_TRUNC.contains(&id)
        || TOTAL_AND_STRICT.contains(&id)
}
