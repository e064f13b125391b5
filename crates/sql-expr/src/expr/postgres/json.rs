//! The canonical text of `jsonb`, and the operators `->`, `->>`, `#>` and `#>>`.
//!
//! An operator returns a part of its operand's text, so `json` retains its formatting, and `jsonb` stays canonical.
//! A `text` operand is read as `json`.

use std::collections::BTreeMap;

use arrow::array::{ArrayRef, AsArray};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::parser::TextType;

use super::Bound;
use super::casts::cast_to;
use super::kernel::{Column, Output, Result};
use super::table::{Overload, ResultTypeRule, TEXT, call, overload};
use super::types::{PgType, Target, kind_of};
use crate::expr::eval::Args;
use crate::expr::functions::json_index::{Miss, Node, select_in_document, with_document};
use crate::expr::functions::json_text::{Json, is_canonical_number, members};
use crate::expr::{EvalContext, EvalError, ScalarExpr, budget};

/// The largest exponent of a `jsonb` number, which is written out in full. It covers all floats.
const MAX_EXPONENT: usize = 400;

const JSON: ResultTypeRule =
    ResultTypeRule::Derived(|args| TextType::of(kind_of(&args[0])).unwrap_or(TextType::Json).kind());

pub(super) const TABLE: &[Overload] = &[
    overload("->.field", "AS", JSON, strict!(|a, json: &str, name: &str| member(json, Some(name), None)?)),
    overload("->.element", "AI", JSON, strict!(|a, json: &str, index: i64| member(json, None, Some(index))?)),
    overload("#>.path", "AR", JSON, at_paths),
    overload("$json_text", "A", TEXT, strict!(|a, json: &str| unquoted(json)?)),
];

pub(super) fn invalid_json() -> EvalError {
    EvalError::new(
        SqlState::InvalidTextRepresentation
            .error("invalid input syntax for type json, or more than 128 levels"),
    )
}

/// Binds `->`, `->>`, `#>` or `#>>`.
pub(super) fn extract(operator: &str, json: ScalarExpr, step: ScalarExpr, ctx: &EvalContext) -> Bound {
    let is_text = matches!(PgType::of_expr(&json), PgType::Text | PgType::Unknown);
    if !is_text || TextType::of(kind_of(&json)) == Some(TextType::Uuid) {
        return Err(super::types::no_overload_error(operator, &[json, step]));
    }

    let part = if operator.starts_with('#') {
        let path = cast_to(step, &Target::Array(Box::new(Target::Plain(PgType::Text))), ctx)?;
        call("#>", vec![json, path], ctx)?
    } else {
        call("->", vec![json, step], ctx)?
    };
    if operator.ends_with(">>") { call("$json_text", vec![part], ctx) } else { Ok(part) }
}

/// Binds `json[step]`, which is a path of one step.
pub(super) fn subscript(json: ScalarExpr, step: ScalarExpr, ctx: &EvalContext) -> Bound {
    let step = cast_to(step, &Target::Plain(PgType::Text), ctx)?;
    extract("#>", json, super::flink_call("ARRAY", vec![step])?, ctx)
}

/// An object's last field with this name, or an array's element. A negative index counts from the end.
fn member<'a>(json: &'a str, name: Option<&str>, index: Option<i64>) -> Result<Option<&'a str>> {
    let indexed =
        select_in_document(
            json,
            |root| if root.is_array() { root.element(index?) } else { root.field(name?) },
        );
    if indexed != Err(Miss::Unknown) {
        return Ok(indexed.ok());
    }

    let members = members(json).ok_or_else(invalid_json)?;
    let index = index.map(|index| if index < 0 { index + members.len() as i64 } else { index });
    let found = members.iter().enumerate().rfind(|(position, (field, _))| match field {
        Some(field) => Some(field.as_str()) == name,
        None => Some(*position as i64) == index,
    });
    Ok(found.map(|(_, (_, value))| *value))
}

fn at_paths(args: &Args<'_>) -> Result<ArrayRef> {
    let documents = Column::<&str>::read(args.values.first())?;
    let paths: Vec<Option<ArrayRef>> = args.values[1].array().as_list::<i32>().iter().collect();

    let mut parts = Vec::with_capacity(args.rows);
    for (row, path) in paths.iter().cycle().take(args.rows).enumerate() {
        let mut part = documents.get(row).filter(|_| path.is_some());
        for step in path.iter().flat_map(|path| path.as_string::<i32>()) {
            part = match (part, step) {
                (Some(json), Some(step)) => member(json, Some(step), step.parse().ok())?,
                _ => None,
            };
        }
        parts.push(part);
    }
    Output::finish(parts, args.data_type)
}

/// A JSON value as `text`: a string loses its quotes, and `null` is NULL.
fn unquoted(json: &str) -> Result<Option<String>> {
    match json.trim() {
        "null" => Ok(None),
        string if string.starts_with('"') => serde_json::from_str(string).map_err(|_| invalid_json()),
        other => Ok(Some(other.to_owned())),
    }
}

/// Whether a text is one JSON value.
pub(super) fn is_valid(text: &str) -> bool {
    with_document(text, |_| ()).is_some() || Json::parse_complete(text).is_some()
}

/// A document as PostgreSQL prints `jsonb`: shorter names come first, and the last duplicate wins.
pub(super) fn canonical(text: &str) -> Result<String> {
    // Leave room for a space after each comma and colon of a typical compact document.
    let mut out = String::with_capacity(text.len() + text.len() / 4);
    match with_document(text, |root| write_indexed(root, &mut Vec::new(), &mut out)) {
        Some(written) => written?,
        None => write_parsed(text, &mut out)?,
    }
    Ok(out)
}

fn separator(position: usize) -> &'static str {
    if position == 0 { "" } else { ", " }
}

/// Like [`write_canonical`], without a tree. `fields` has the sorted fields of the enclosing objects.
fn write_indexed<'a>(node: Node<'a>, fields: &mut Vec<(&'a str, Node<'a>)>, out: &mut String) -> Result<()> {
    let source = node.source();
    match source.as_bytes() {
        [b'[', ..] => {
            out.push('[');
            for (position, item) in node.children().enumerate() {
                out.push_str(separator(position));
                write_indexed(item, fields, out)?;
            }
            out.push(']');
        }
        [b'{', ..] => write_indexed_object(node, fields, out)?,
        [b'"', rest @ ..] if !rest.contains(&b'\\') => out.push_str(source),
        [b't' | b'f' | b'n', ..] => out.push_str(source),
        _ if is_canonical_number(source) => out.push_str(source),
        _ => write_parsed(source, out)?,
    }
    Ok(())
}

fn write_indexed_object<'a>(
    object: Node<'a>,
    fields: &mut Vec<(&'a str, Node<'a>)>,
    out: &mut String,
) -> Result<()> {
    let first = fields.len();
    fields.extend(object.children().map(|value| (value.name(), value)));
    fields[first..].sort_by_key(|(name, _)| (name.len(), *name));

    out.push('{');
    let mut written_count = 0;
    for position in first..fields.len() {
        let (name, value) = fields[position];
        if fields.get(position + 1).is_some_and(|(next, _)| *next == name) {
            continue;
        }
        out.push_str(separator(written_count));
        written_count += 1;
        out.push('"');
        out.push_str(name);
        out.push_str("\": ");
        write_indexed(value, fields, out)?;
    }
    out.push('}');
    fields.truncate(first);
    Ok(())
}

fn write_parsed(text: &str, out: &mut String) -> Result<()> {
    write_canonical(&Json::parse_complete(text).ok_or_else(invalid_json)?, out)
}

/// Appends a value in its [`canonical`] form.
fn write_canonical(value: &Json, out: &mut String) -> Result<()> {
    match value {
        Json::Null | Json::Bool(_) => value.write(out),
        Json::Number(number) => write_without_exponent(number, out)?,
        Json::Text(text) => write_string(text, out),
        Json::Array(items) => {
            out.push('[');
            for (position, item) in items.iter().enumerate() {
                out.push_str(separator(position));
                write_canonical(item, out)?;
            }
            out.push(']');
        }
        Json::Object(fields) => {
            let mut sorted = BTreeMap::new();
            sorted.extend(fields.iter().map(|(name, value)| ((name.len(), name), value)));

            out.push('{');
            for (position, ((_, name), value)) in sorted.into_iter().enumerate() {
                out.push_str(separator(position));
                write_string(name, out);
                out.push_str(": ");
                write_canonical(value, out)?;
            }
            out.push('}');
        }
    }
    Ok(())
}

pub(super) fn write_string(text: &str, out: &mut String) {
    out.push_str(&serde_json::Value::from(text).to_string());
}

/// Appends a number in positional notation. If it has an exponent, its mantissa has one integer digit.
fn write_without_exponent(number: &str, out: &mut String) -> Result<()> {
    let Some((mantissa, exponent)) = number.split_once(['E', 'e']) else {
        out.push_str(number);
        return Ok(());
    };
    let shift = exponent.trim_start_matches('-').parse::<usize>().ok().filter(|shift| *shift <= MAX_EXPONENT);
    let shift = shift.ok_or_else(|| super::kernel::out_of_range(PgType::Numeric))?;
    super::kernel::or_budget_error(budget::allow(shift))?;

    let sign = if mantissa.starts_with('-') { "-" } else { "" };
    let digits = mantissa.replace(['-', '.'], "");
    let text = if exponent.starts_with('-') {
        format!("{sign}0.{}{digits}", "0".repeat(shift.saturating_sub(1)))
    } else if digits == "0" {
        digits
    } else {
        format!("{sign}{digits:0<width$}", width = shift + 1)
    };
    out.push_str(&text);
    Ok(())
}
