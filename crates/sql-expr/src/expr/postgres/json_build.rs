//! Converts values to JSON: `to_json`, `json_build_object`, the final step of `json_agg`, and their `jsonb` forms.
//!
//! Invariant: a `json` result has PostgreSQL's white space. A `jsonb` result is that text, cast to `jsonb`.

use arrow::array::{Array, ArrayRef, AsArray};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::parser::TextType;
use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::zone::Zone;

use super::casts::{cast_to, unpadded_text};
use super::interval::is_interval;
use super::json::write_string;
use super::kernel::{Input, Numeric, Output, Result, element_type, fail, or_budget_error};
use super::operators::resolve_unknown;
use super::output::format_values;
use super::table::{Overload, ResultTypeRule, overload};
use super::types::{PgType, Target, UNCONSTRAINED_NUMERIC, kind_of};
use super::{Bound, invalid};
use crate::expr::eval::Args;
use crate::expr::infer::typed_call;
use crate::expr::{EvalContext, ScalarExpr, budget};

const VALUE: &str = "$json_value";
const AGGREGATE: &str = "$json_aggregate";
/// It takes any number of keys and values.
const OBJECT: &str = "$json_object";

const JSON: ResultTypeRule = ResultTypeRule::Derived(|_| TextType::Json.kind());

pub(super) const TABLE: &[Overload] = &[
    overload(VALUE, "A", JSON, |a| {
        String::finish(json_texts(a.values[0].array(), &a.types[0], a.ctx.time_zone)?, a.data_type)
    }),
    overload(AGGREGATE, "R", JSON, aggregate),
    overload(OBJECT, "", JSON, object),
];

/// The number of array elements that are converted at once. Their separate texts take many times their memory.
const ELEMENTS_PER_STEP: usize = 1024;

/// Binds a call of one of this module's functions.
pub(super) fn bind(name: &str, args: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
    let args = args.into_iter().map(|arg| resolve_unknown(arg, PgType::Text, ctx));
    let args = args.collect::<std::result::Result<Vec<_>, _>>()?;
    if let Some(kind) = args.iter().map(kind_of).find(|kind| !has_json_form(kind)) {
        let name = name.trim_start_matches('$');
        let message = format!("{name} does not support the type {kind}: convert the value with JSON_STRING");
        return Err(invalid(SqlState::FeatureNotSupported.error(message)));
    }

    let id = match name {
        "to_json" | "to_jsonb" => VALUE,
        "$json_agg" | "$jsonb_agg" => AGGREGATE,
        _ => OBJECT,
    };
    if id == OBJECT && !args.len().is_multiple_of(2) {
        let message = format!("argument list of {name} must have even number of elements");
        return Err(invalid(SqlState::InvalidParameterValue.error(message)));
    }
    if id == OBJECT && !args.iter().step_by(2).all(|key| is_scalar(kind_of(key))) {
        let message = "key value must be scalar, not array, composite, or json";
        return Err(invalid(SqlState::InvalidParameterValue.error(message)));
    }

    let json = typed_call(id, args, TextType::Json.kind().into());
    if name.contains("jsonb") { cast_to(json, &Target::Exact(TextType::Jsonb.kind()), ctx) } else { Ok(json) }
}

fn has_json_form(kind: &TypeKind) -> bool {
    match kind {
        TypeKind::Array(element) => has_json_form(&element.kind),
        TypeKind::Row(fields) => fields.iter().all(|field| has_json_form(&field.data_type.kind)),
        other => PgType::of(other) != PgType::Other,
    }
}

/// Whether the values of a type are arrays or records.
fn is_structured(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::Array(_) | TypeKind::Row(_)) && !is_interval(kind)
}

fn is_json(kind: &TypeKind) -> bool {
    matches!(TextType::of(kind), Some(TextType::Json | TextType::Jsonb))
}

fn is_scalar(kind: &TypeKind) -> bool {
    !is_structured(kind) && !is_json(kind)
}

fn push(out: &mut String, text: &str) -> Result<()> {
    or_budget_error(budget::push(out, text))
}

fn quoted(text: &str) -> String {
    let mut out = String::new();
    write_string(text, &mut out);
    out
}

/// The JSON text of each value, or `None` for NULL.
fn json_texts(values: &ArrayRef, data_type: &DataType, zone: Zone) -> Result<Vec<Option<String>>> {
    match &data_type.kind {
        TypeKind::Array(element) => {
            let to_json = |list: ArrayRef| array_text(&list, element, zone, |_| ",");
            values.as_list::<i32>().iter().map(|list| list.map(to_json).transpose()).collect()
        }
        TypeKind::Row(fields) if !is_interval(&data_type.kind) => record_texts(values, fields, zone),
        kind if *kind == UNCONSTRAINED_NUMERIC => {
            Ok(Numeric::read(values)?.iter().map(|value| value.as_ref().map(unpadded_text)).collect())
        }
        kind if is_json(kind) => format_values(values, data_type, zone),
        kind => {
            let pg_type = PgType::of(kind);
            let texts = format_values(values, data_type, zone)?;
            Ok(texts.into_iter().map(|text| Some(scalar_text(text?, pg_type))).collect())
        }
    }
}

/// Converts a value from PostgreSQL's text format.
fn scalar_text(text: String, pg_type: PgType) -> String {
    match pg_type {
        PgType::Boolean => (text == "t").to_string(),
        // NaN and the infinities become strings.
        _ if pg_type.is_number() && text.ends_with(|last: char| last.is_ascii_digit()) => text,
        PgType::Timestamp | PgType::TimestampTz => {
            let mut iso = text.replacen(' ', "T", 1);
            // The offset always has minutes.
            let end = iso.trim_end_matches(" BC").len();
            if pg_type == PgType::TimestampTz && iso[..end].rfind(['+', '-']) == end.checked_sub(3) {
                iso.insert_str(end, ":00");
            }
            quoted(&iso)
        }
        _ => quoted(&text),
    }
}

/// `separator` returns the text before an element other than the first, given whether that element is NULL.
fn array_text(
    elements: &ArrayRef,
    data_type: &DataType,
    zone: Zone,
    separator: impl Fn(bool) -> &'static str,
) -> Result<String> {
    let mut out = String::from("[");
    for start in (0..elements.len()).step_by(ELEMENTS_PER_STEP) {
        let part = elements.slice(start, ELEMENTS_PER_STEP.min(elements.len() - start));
        for (position, text) in (start..).zip(json_texts(&part, data_type, zone)?) {
            if position > 0 {
                push(&mut out, separator(text.is_none()))?;
            }
            push(&mut out, text.as_deref().unwrap_or("null"))?;
        }
    }
    out.push(']');
    Ok(out)
}

fn record_texts(records: &ArrayRef, fields: &[Field], zone: Zone) -> Result<Vec<Option<String>>> {
    let mut members = Vec::new();
    for (position, (field, column)) in fields.iter().zip(records.as_struct().columns()).enumerate() {
        let is_unnamed = field.name == format!("EXPR${position}");
        let name = if is_unnamed { format!("\"f{}\"", position + 1) } else { quoted(&field.name) };
        members.push((name, json_texts(column, &field.data_type, zone)?));
    }

    let mut bytes = 0;
    let mut to_json = |row: usize| -> Result<String> {
        let pairs = members.iter().map(|(name, values)| (name.as_str(), values[row].as_deref()));
        let text = object_text(pairs, ":", ",")?;
        // The names are repeated in each row, so the result can be much larger than the records.
        bytes += text.len();
        budget::require(bytes).map(|()| text)
    };
    (0..records.len()).map(|row| records.is_valid(row).then(|| to_json(row)).transpose()).collect()
}

/// Writes an object, given the JSON texts of its keys and values.
fn object_text<'a>(
    pairs: impl Iterator<Item = (&'a str, Option<&'a str>)>,
    colon: &str,
    comma: &str,
) -> Result<String> {
    let mut out = String::from("{");
    for (position, (key, value)) in pairs.enumerate() {
        let separator = if position == 0 { "" } else { comma };
        for part in [separator, key, colon, value.unwrap_or("null")] {
            push(&mut out, part)?;
        }
    }
    out.push('}');
    Ok(out)
}

/// `json_agg` of the array that holds a group's values. An array or a record starts on a new line.
fn aggregate(args: &Args<'_>) -> Result<ArrayRef> {
    let element = element_type(&args.types[0])?;
    let starts_line = is_structured(&element.kind);
    let separator = |is_null: bool| if starts_line && !is_null { ", \n " } else { ", " };

    let to_json = |list: ArrayRef| array_text(&list, element, args.ctx.time_zone, separator);
    let lists = args.values[0].array().as_list::<i32>().iter();
    let texts = lists.map(|list| list.filter(|list| !list.is_empty()).map(to_json).transpose());
    String::finish(texts.collect::<Result<_>>()?, args.data_type)
}

fn object(args: &Args<'_>) -> Result<ArrayRef> {
    let mut columns = Vec::with_capacity(args.len());
    for (value, data_type) in args.values.iter().zip(args.types) {
        columns.push(json_texts(value.array(), data_type, args.ctx.time_zone)?);
    }

    for (position, keys) in columns.iter_mut().enumerate().step_by(2) {
        for key in keys {
            let Some(key) = key else {
                let message = format!("argument {}: key must not be null", position + 1);
                return fail(SqlState::InvalidParameterValue.error(message));
            };
            if !key.starts_with('"') {
                *key = quoted(key);
            }
        }
    }

    let to_json = |row: usize| {
        // A constant has one text for all rows.
        let text = |at: usize| columns[at][row.min(columns[at].len() - 1)].as_deref();
        let pairs = (0..columns.len()).step_by(2).map(|at| (text(at).unwrap_or_default(), text(at + 1)));
        object_text(pairs, " : ", ", ").map(Some)
    };
    String::finish((0..args.rows).map(to_json).collect::<Result<_>>()?, args.data_type)
}
