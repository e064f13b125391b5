//! The operators `@>` and `<@` of `jsonb` and of arrays, and the operator `?` of `jsonb`.
//!
//! Documents are compared in their [canonical text](super::json::canonical), without building a tree. There, equal
//! strings and keys have identical texts, and equal numbers differ only in their trailing zeros.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BooleanArray};
use arrow::compute::SortOptions;
use streamkeeper_sql_parser::parser::TextType;

use super::Bound;
use super::arrays::value_comparator;
use super::casts::{cast_to, unify};
use super::json::invalid_json;
use super::kernel::{Result, or_budget_error};
use super::table::{BOOLEAN, Overload, call, overload};
use super::text_types::text_type_of;
use super::types::{PgType, Target, no_overload_error};
use crate::expr::eval::Args;
use crate::expr::functions::lists::ListArg;
use crate::expr::{EvalContext, ScalarExpr, budget};

/// The deepest nesting that is compared. It bounds the recursion for a text that Flink SQL has written.
const MAX_DEPTH: usize = 512;

pub(super) const TABLE: &[Overload] = &[
    overload("$jsonb_contains", "AA", BOOLEAN, strict!(|a, whole: &str, part: &str| contains(whole, part)?)),
    overload("$jsonb_exists", "AA", BOOLEAN, strict!(|a, json: &str, string: &str| has_string(json, string))),
    overload("$array_contains", "RR", BOOLEAN, array_contains),
];

/// Whether an operand is `jsonb`, or a text that is read as `jsonb`.
fn may_be_jsonb(operand: &ScalarExpr) -> bool {
    matches!(PgType::of_expr(operand), PgType::Text | PgType::Unknown)
        && text_type_of(operand).is_none_or(|text_type| text_type == TextType::Jsonb)
}

fn as_jsonb(operand: ScalarExpr, ctx: &EvalContext) -> Bound {
    cast_to(operand, &Target::Exact(TextType::Jsonb.kind()), ctx)
}

/// Binds `@>` or `<@`.
pub(super) fn bind_contains(operator: &str, left: ScalarExpr, right: ScalarExpr, ctx: &EvalContext) -> Bound {
    let no_overload = no_overload_error(operator, &[left.clone(), right.clone()]);
    let [whole, part] = if operator == "@>" { [left, right] } else { [right, left] };
    match [&whole, &part].map(PgType::of_expr) {
        [PgType::Array, PgType::Array | PgType::Unknown] | [PgType::Unknown, PgType::Array] => {
            call("$array_contains", unify("array", vec![whole, part], ctx)?, ctx)
        }
        _ if may_be_jsonb(&whole) && may_be_jsonb(&part) => {
            call("$jsonb_contains", vec![as_jsonb(whole, ctx)?, as_jsonb(part, ctx)?], ctx)
        }
        _ => Err(no_overload),
    }
}

/// Binds `json ? key`.
pub(super) fn bind_exists(json: ScalarExpr, key: ScalarExpr, ctx: &EvalContext) -> Bound {
    let is_text =
        matches!(PgType::of_expr(&key), PgType::Text | PgType::Unknown) && text_type_of(&key).is_none();
    if !may_be_jsonb(&json) || !is_text {
        return Err(no_overload_error("?", &[json, key]));
    }
    let string = super::json_build::bind("to_json", vec![key], ctx)?;
    call("$jsonb_exists", vec![as_jsonb(json, ctx)?, string], ctx)
}

/// The elements of an array, or the keys and values of an object in turn.
struct Items<'a>(&'a str);

impl<'a> Items<'a> {
    fn of(container: &'a str) -> Self {
        Self(container.get(1..container.len().saturating_sub(1)).unwrap_or_default())
    }

    fn pairs(mut self) -> impl Iterator<Item = (&'a str, &'a str)> {
        std::iter::from_fn(move || self.next().zip(self.next()))
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let text = self.0.trim_start();
        let mut depth = 0;
        let mut is_in_string = false;
        let mut is_escaped = false;
        let end = text.bytes().position(|byte| {
            match byte {
                _ if is_escaped => is_escaped = false,
                b'\\' => is_escaped = true,
                b'"' => is_in_string = !is_in_string,
                _ if is_in_string => {}
                b'[' | b'{' => depth += 1,
                b']' | b'}' => depth -= 1,
                b',' | b':' => return depth == 0,
                _ => {}
            }
            false
        });

        self.0 = end.map_or("", |end| &text[end + 1..]);
        Some(&text[..end.unwrap_or(text.len())]).filter(|item| !item.is_empty())
    }
}

fn is_container(json: &str) -> bool {
    json.starts_with(['[', '{'])
}

/// A scalar's text without the trailing zeros of a fraction.
fn without_padding(scalar: &str) -> &str {
    let has_fraction = !scalar.starts_with('"') && scalar.contains('.');
    if has_fraction { scalar.trim_end_matches('0').trim_end_matches('.') } else { scalar }
}

fn contains(whole: &str, part: &str) -> Result<bool> {
    // Only at the top level does an array contain a scalar.
    if whole.starts_with('[') && !is_container(part) {
        return has_element(whole, part, 0);
    }
    contains_value(whole, part, 0)
}

fn contains_value(whole: &str, part: &str, depth: usize) -> Result<bool> {
    if !is_container(whole) || !is_container(part) {
        return Ok(!is_container(whole) && without_padding(whole) == without_padding(part));
    }
    if depth > MAX_DEPTH {
        return Err(invalid_json());
    }

    match (whole.starts_with('['), part.starts_with('[')) {
        (true, true) => {
            for element in Items::of(part) {
                if !has_element(whole, element, depth)? {
                    return Ok(false);
                }
            }
        }
        (false, false) => {
            // Both objects have their keys in the same order.
            let mut fields = Items::of(whole).pairs();
            for (key, wanted) in Items::of(part).pairs() {
                let Some((_, value)) = fields.find(|(other, _)| *other == key) else { return Ok(false) };
                if !contains_value(value, wanted, depth + 1)? {
                    return Ok(false);
                }
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn has_element(array: &str, wanted: &str, depth: usize) -> Result<bool> {
    or_budget_error(budget::poll(array.len()))?;
    for element in Items::of(array) {
        if contains_value(element, wanted, depth + 1)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a JSON string is a key of an object, an element of an array, or the document itself.
fn has_string(json: &str, string: &str) -> bool {
    match json.as_bytes().first() {
        Some(b'{') => Items::of(json).pairs().any(|(key, _)| key == string),
        Some(b'[') => Items::of(json).any(|element| element == string),
        _ => json == string,
    }
}

/// Whether each element of the second array is in the first. A NULL element is in no array.
fn array_contains(args: &Args<'_>) -> Result<ArrayRef> {
    let wholes = ListArg::new(args, 0);
    let parts = ListArg::new(args, 1);
    let compare = value_comparator(args, wholes.values(), parts.values(), SortOptions::default())?;

    let eval_row = |row| -> Result<Option<bool>> {
        let Some((whole, part)) = wholes.get(row).zip(parts.get(row)) else { return Ok(None) };
        for wanted in part {
            or_budget_error(budget::poll(whole.len()))?;
            if parts.values().is_null(wanted) || !whole.clone().any(|at| compare(at, wanted).is_eq()) {
                return Ok(Some(false));
            }
        }
        Ok(Some(true))
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<Result<BooleanArray>>()?))
}
