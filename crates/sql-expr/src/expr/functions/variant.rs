//! Functions on VARIANT, a semi-structured value that is stored as canonical JSON.
//!
//! Invariant: equal values have equal text. Object fields are sorted, and each number has a single
//! representation.

use std::sync::Arc;

use arrow::array::{ArrayRef, StringArray};
use arrow::datatypes::Int32Type;
use streamkeeper_types::schema::TypeKind;

use super::json_text::Json;
use super::signature::ResultNullability::{Always, OfFirst};
use super::signature::{Function, function};
use crate::expr::EvalError;
use crate::expr::cast_text::double_text;
use crate::expr::eval::Args;

pub(crate) const TABLE: &[Function] = &[
    function(
        "PARSE_JSON",
        "the JSON string parsed as a VARIANT; with TRUE, duplicate keys are allowed and the last wins",
        "S[B",
        |_| TypeKind::Variant,
        OfFirst,
        |a| parse(a, false),
    ),
    function(
        "TRY_PARSE_JSON",
        "like PARSE_JSON, but NULL if the string is not valid JSON",
        "S[B",
        |_| TypeKind::Variant,
        Always,
        |a| parse(a, true),
    ),
];

/// Maximum number of digits of an exact number. A longer number becomes a DOUBLE.
const MAX_EXACT_DIGITS: usize = 38;

fn parse(args: &Args<'_>, lenient: bool) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let eval_row = |row: usize| {
        let Some(text) = text.get(row) else { return Ok(None) };
        let allows_duplicates = args.len() > 1 && args.bool(1).get(row) == Some(true);

        let parsed = match Json::parse(text) {
            None => Err(format!("'{text}' is not JSON")),
            Some(json) => canonicalize(json, allows_duplicates),
        };

        match parsed {
            Ok(json) => {
                let mut text = String::new();
                json.write(&mut text);
                Ok(Some(text))
            }
            Err(_) if lenient => Ok(None),
            Err(why) => Err(EvalError::new(why)),
        }
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<Result<StringArray, EvalError>>()?))
}

/// Canonicalizes numbers and sorts object fields. Duplicate keys are an error unless `allows_duplicates` is
/// set.
fn canonicalize(json: Json, allows_duplicates: bool) -> Result<Json, String> {
    Ok(match json {
        Json::Number(digits) => Json::Number(canonical_number(&digits)),
        Json::Array(items) => Json::Array(
            items.into_iter().map(|item| canonicalize(item, allows_duplicates)).collect::<Result<_, _>>()?,
        ),
        Json::Object(fields) => {
            let mut sorted = std::collections::BTreeMap::new();
            for (name, value) in fields {
                if sorted.contains_key(&name) && !allows_duplicates {
                    return Err(format!("duplicate key '{name}' in a JSON object"));
                }
                sorted.insert(name, canonicalize(value, allows_duplicates)?);
            }
            Json::Object(sorted.into_iter().collect())
        }
        other => other,
    })
}

fn canonical_number(digits: &str) -> String {
    let count = digits.bytes().filter(u8::is_ascii_digit).count();
    if digits.contains(['e', 'E']) || count > MAX_EXACT_DIGITS {
        return digits.parse().map_or_else(|_| digits.to_owned(), double_text);
    }
    match digits.split_once('.') {
        Some(_) => digits.trim_end_matches('0').trim_end_matches('.').to_owned(),
        None => digits.to_owned(),
    }
}

/// `variant['key']` and `variant[1]`. Returns NULL for a missing field or element.
pub(super) fn item(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let by_position = args.types[1].kind == TypeKind::Int;
    let eval_row = |row: usize| {
        let json = Json::parse(text.get(row)?)?;

        let found = match json {
            Json::Array(items) if by_position => {
                let at = usize::try_from(args.prim::<Int32Type>(1).get(row)?).ok()?.checked_sub(1)?;
                items.into_iter().nth(at)?
            }
            Json::Object(fields) if !by_position => {
                let name = args.str(1).get(row)?;
                fields.into_iter().find(|(field_name, _)| field_name == name)?.1
            }
            _ => return None,
        };

        let mut text = String::new();
        found.write(&mut text);
        Some(text)
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<StringArray>()))
}
