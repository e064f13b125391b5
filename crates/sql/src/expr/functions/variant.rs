//! VARIANT: a value of any type, held as its JSON.
//!
//! Invariant: equal values have equal texts. The fields of objects are in order, and a number has one form.

use std::sync::Arc;

use arrow::array::{ArrayRef, StringArray};
use arrow::datatypes::Int32Type;
use streamkeeper_types::schema::TypeKind;

use super::json_text::Json;
use super::signature::Nulls::{Always, OfFirst};
use super::signature::{Function, function};
use crate::expr::EvalError;
use crate::expr::cast_text::double_text;
use crate::expr::eval::Args;

pub(crate) const TABLE: &[Function] = &[
    function(
        "PARSE_JSON",
        "the JSON as a VARIANT; with TRUE an object may have a key twice, and the last counts",
        "S[B",
        |_| TypeKind::Variant,
        OfFirst,
        |a| parse(a, false),
    ),
    function(
        "TRY_PARSE_JSON",
        "the same, NULL where the text is no JSON",
        "S[B",
        |_| TypeKind::Variant,
        Always,
        |a| parse(a, true),
    ),
];

/// How many digits a number keeps; one with more is a DOUBLE.
const DIGITS: usize = 38;

fn parse(a: &Args<'_>, lenient: bool) -> Result<ArrayRef, EvalError> {
    let text = a.str(0);
    let one = |row: usize| {
        let Some(text) = text.get(row) else { return Ok(None) };
        let repeats = a.len() > 1 && a.bool(1).get(row) == Some(true);
        let parsed = match Json::parse(text) {
            None => Err(format!("'{text}' is not JSON")),
            Some(json) => normal(json, repeats),
        };
        match parsed {
            Ok(json) => {
                let mut text = String::new();
                json.write(&mut text);
                Ok(Some(text))
            }
            Err(_) if lenient => Ok(None),
            Err(why) => Err(EvalError(why)),
        }
    };
    Ok(Arc::new((0..a.rows).map(one).collect::<Result<StringArray, EvalError>>()?))
}

/// The value with each number in its one form.
fn normal(json: Json, repeats: bool) -> Result<Json, String> {
    Ok(match json {
        Json::Number(digits) => Json::Number(number(&digits)),
        Json::Array(items) => {
            Json::Array(items.into_iter().map(|item| normal(item, repeats)).collect::<Result<_, _>>()?)
        }
        Json::Object(fields) => {
            let mut known = std::collections::BTreeMap::new();
            for (name, value) in fields {
                if known.contains_key(&name) && !repeats {
                    return Err(format!("an object has the key '{name}' twice"));
                }
                known.insert(name, normal(value, repeats)?);
            }
            Json::Object(known.into_iter().collect())
        }
        other => other,
    })
}

fn number(digits: &str) -> String {
    let count = digits.bytes().filter(u8::is_ascii_digit).count();
    if digits.contains(['e', 'E']) || count > DIGITS {
        return digits.parse().map_or_else(|_| digits.to_owned(), double_text);
    }
    match digits.split_once('.') {
        Some(_) => digits.trim_end_matches('0').trim_end_matches('.').to_owned(),
        None => digits.to_owned(),
    }
}

/// `variant['key']` and `variant[1]`: NULL where there is none.
pub(super) fn item(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = a.str(0);
    let by_position = a.types[1].kind == TypeKind::Int;
    let one = |row: usize| {
        let json = Json::parse(text.get(row)?)?;
        let found = match json {
            Json::Array(items) if by_position => {
                let at = usize::try_from(a.prim::<Int32Type>(1).get(row)?).ok()?.checked_sub(1)?;
                items.into_iter().nth(at)?
            }
            Json::Object(fields) if !by_position => {
                let name = a.str(1).get(row)?;
                fields.into_iter().find(|(known, _)| known == name)?.1
            }
            _ => return None,
        };
        let mut text = String::new();
        found.write(&mut text);
        Some(text)
    };
    Ok(Arc::new((0..a.rows).map(one).collect::<StringArray>()))
}
