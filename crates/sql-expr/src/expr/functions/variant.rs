//! Functions on VARIANT, a semi-structured value that is stored as canonical JSON.
//!
//! Invariant: equal values have equal text. Object fields are sorted, and each number has a single
//! representation.

use arrow::array::ArrayRef;
use arrow::datatypes::Int32Type;
use streamkeeper_types::schema::TypeKind;

use super::json_index::{IndexedColumn, NodeWriter};
use super::json_text::{Json, format_number, is_canonical_number};
use super::signature::ResultNullability::{Always, OfFirst};
use super::signature::{Function, function};
use super::string::string_column;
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
    let indexed = IndexedColumn::new(args);
    let mut writer = NodeWriter::with_numbers(|source, out| {
        if is_canonical_number(source) {
            write_number(source, out);
        } else {
            write_number(&format_number(source), out);
        }
    });
    let mut failed = None;
    let result = string_column(args, |row, out| {
        if indexed.as_ref().and_then(|indexed| writer.write(indexed.root(row)?, out)).is_some() {
            return Some(());
        }
        out.clear();

        let text = text.get(row)?;
        let allows_duplicates = args.len() > 1 && args.bool(1).get(row) == Some(true);
        let parsed = match Json::parse(text) {
            None => Err(format!("'{text}' is not JSON")),
            Some(json) => canonicalize(json, allows_duplicates),
        };
        match parsed {
            Ok(json) => json.write(out),
            Err(_) if lenient => return None,
            Err(why) => failed = failed.take().or_else(|| Some(EvalError::new(why))),
        }
        Some(())
    });
    failed.map_or(result, Err)
}

/// Canonicalizes numbers and sorts object fields. Duplicate keys are an error unless `allows_duplicates` is
/// set.
fn canonicalize(json: Json, allows_duplicates: bool) -> Result<Json, String> {
    Ok(match json {
        Json::Number(digits) => {
            let mut canonical = String::new();
            write_number(&digits, &mut canonical);
            Json::Number(canonical)
        }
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

/// Appends the canonical text of a number that [`format_number`] has formatted.
fn write_number(digits: &str, out: &mut String) {
    let is_long = digits.len() > MAX_EXACT_DIGITS
        && digits.bytes().filter(u8::is_ascii_digit).count() > MAX_EXACT_DIGITS;
    if is_long || digits.bytes().any(|byte| matches!(byte, b'e' | b'E')) {
        out.push_str(&digits.parse().map_or_else(|_| digits.to_owned(), double_text));
    } else if digits.ends_with('0') && digits.contains('.') {
        out.push_str(digits.trim_end_matches('0').trim_end_matches('.'));
    } else {
        out.push_str(digits);
    }
}

/// `variant['key']` and `variant[1]`. Returns NULL for a missing field or element.
pub(super) fn item(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let by_position = args.types[1].kind == TypeKind::Int;
    let positions = by_position.then(|| args.prim::<Int32Type>(1));
    let names = (!by_position).then(|| args.str(1));
    let indexed = IndexedColumn::new(args);
    let mut writer = NodeWriter::default();
    string_column(args, |row, out| {
        let position = || usize::try_from(positions.as_ref()?.get(row)?).ok()?.checked_sub(1);
        let name = || names.as_ref()?.get(row);
        if let Some(root) = indexed.as_ref().and_then(|indexed| indexed.root(row)) {
            let found = if by_position { root.element(position()? as i64)? } else { root.field(name()?)? };
            if writer.write(found, out).is_some() {
                return Some(());
            }
            out.clear();
        }

        let found = match Json::parse(text.get(row)?)? {
            Json::Array(items) => items.into_iter().nth(position()?)?,
            Json::Object(fields) => {
                let name = name()?;
                fields.into_iter().rfind(|(field_name, _)| field_name == name)?.1
            }
            _ => return None,
        };
        found.write(out);
        Some(())
    })
}
