//! Converts between cells and values. Scalars use the engine's casts in UTC, and other types its JSON format.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch, RecordBatchOptions, new_null_array};
use arrow::datatypes::{DataType as ArrowType, Schema, TimeUnit, TimestampMillisecondType};
use streamkeeper_formats::codec::projected_schema;
use streamkeeper_formats::format::Format;
use streamkeeper_formats::json;
use streamkeeper_formats::options::Options;
use streamkeeper_formats::print::cell_texts;
use streamkeeper_sql_expr::expr::{
    ColumnarValue, EvalContext, ScalarExpr, cast, compile, literal, literal_string,
};
use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::zone::Zone;

use super::grid::Cell;

const STRING: TypeKind = TypeKind::Varchar(i32::MAX as u32);

/// How the values of a type are written in a cell.
enum Notation {
    /// The string itself, which is neither trimmed nor padded.
    Text,
    /// The text of a cast, with at most this many fractional digits.
    Cast(Option<u8>),
    Base64,
    Json,
    /// The text of the `print` connector, which cannot be parsed.
    Printed,
}

fn notation(kind: &TypeKind) -> Notation {
    match kind {
        TypeKind::Char(_) | TypeKind::Varchar(_) => Notation::Text,
        TypeKind::Boolean | TypeKind::Float | TypeKind::Double | TypeKind::Date => Notation::Cast(None),
        TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int | TypeKind::BigInt => Notation::Cast(Some(0)),
        TypeKind::Decimal { scale: digits, .. }
        | TypeKind::Time(digits)
        | TypeKind::Timestamp(digits)
        | TypeKind::TimestampLtz(digits) => Notation::Cast(Some(*digits)),
        TypeKind::Binary(_) | TypeKind::Varbinary(_) => Notation::Base64,
        _ if json::check(&json_columns(kind)).is_ok() => Notation::Json,
        _ => Notation::Printed,
    }
}

/// Parses a cell into an array of one value.
pub(super) fn parse(cell: &Cell, column: &Field) -> Result<ArrayRef, String> {
    let kind = &column.data_type.kind;
    let Some(text) = cell else { return Ok(new_null_array(&column.data_type.to_arrow(), 1)) };

    let value = match notation(kind) {
        Notation::Text => evaluate_cast(literal_string(text), STRING),
        // A cast would round the value, and an expectation would then match a different one.
        Notation::Cast(Some(digits)) if fractional_digits(text) > usize::from(digits) => {
            Err("it has too many fractional digits".to_owned())
        }
        Notation::Cast(_) => evaluate_cast(literal_string(text), kind.clone()),
        Notation::Base64 => decode_json(&serde_json::Value::from(text.as_str()).to_string(), kind),
        Notation::Json => decode_json(text, kind),
        Notation::Printed => Err("a fixture cannot have values of this type".to_owned()),
    };
    let value = value.and_then(|value| match value.is_null(0) {
        true => Err("write NULL for a missing value".to_owned()),
        false => Ok(value),
    });
    value.map_err(|reason| format!("'{text}' is not a valid {kind} for `{}`: {reason}", column.name))
}

/// Formats an array of one value.
pub(super) fn format(value: &ArrayRef, data_type: &DataType) -> Result<Cell, String> {
    if value.logical_null_count() > 0 {
        return Ok(None);
    }
    match notation(&data_type.kind) {
        Notation::Text | Notation::Printed => printed(value),
        Notation::Cast(_) => printed(&evaluate_cast(literal(value.clone(), data_type.clone()), STRING)?),
        Notation::Base64 => Ok(Some(encode_json(value, &data_type.kind)?.trim_matches('"').to_owned())),
        Notation::Json => encode_json(value, &data_type.kind).map(Some),
    }
}

/// The spelling that [`format`] gives to a cell's value, so that `1.5` equals `1.50`.
pub(super) fn normalize(cell: &Cell, column: &Field) -> Result<Cell, String> {
    match notation(&column.data_type.kind) {
        Notation::Printed => Ok(cell.clone()),
        _ => format(&parse(cell, column)?, &column.data_type),
    }
}

/// Parses a timestamp into milliseconds since the epoch.
pub(super) fn parse_time(text: &str, keyword: &str) -> Result<i64, String> {
    let value = parse(&Some(text.to_owned()), &Field::new(keyword, TypeKind::Timestamp(3).into()))?;
    let millis = arrow::compute::cast(&value, &ArrowType::Timestamp(TimeUnit::Millisecond, None));
    Ok(millis.map_err(|error| error.to_string())?.as_primitive::<TimestampMillisecondType>().value(0))
}

fn fractional_digits(text: &str) -> usize {
    let fraction = text.split_once('.').map_or("", |(_, fraction)| fraction);
    let digits = fraction.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
    digits.trim_end_matches('0').len()
}

fn printed(value: &ArrayRef) -> Result<Cell, String> {
    Ok(cell_texts(value).map_err(|error| error.to_string())?.pop().flatten())
}

fn evaluate_cast(value: ScalarExpr, kind: TypeKind) -> Result<ArrayRef, String> {
    static CONTEXT: LazyLock<EvalContext> = LazyLock::new(|| EvalContext::new(Zone::UTC));

    let expression = cast(value, kind.into(), false).map_err(|error| error.to_string())?;
    let compiled = compile(&expression, &CONTEXT).map_err(|error| error.to_string())?;
    let one_row = RecordBatchOptions::new().with_row_count(Some(1));
    let batch = RecordBatch::try_new_with_options(Arc::new(Schema::empty()), Vec::new(), &one_row);
    match compiled.eval(&batch.map_err(|error| error.to_string())?).map_err(|error| error.to_string())? {
        ColumnarValue::Array(value) | ColumnarValue::Scalar(value) => Ok(value),
    }
}

/// The schema of the JSON object that wraps a value.
fn json_columns(kind: &TypeKind) -> [Field; 1] {
    [Field::new("value", DataType { kind: kind.clone(), nullable: true })]
}

fn json_format() -> Result<Format, String> {
    let options = BTreeMap::from([("format".to_owned(), "json".to_owned())]);
    let format = Format::from_options(&Options::new("", "", &options)).map_err(|error| error.to_string())?;
    Ok(format.exact(false))
}

fn decode_json(text: &str, kind: &TypeKind) -> Result<ArrayRef, String> {
    serde_json::from_str::<serde::de::IgnoredAny>(text).map_err(|error| format!("expected JSON: {error}"))?;

    let object = format!("{{\"value\":{text}}}");
    let mut decoder = json_format()?.decoder(&json_columns(kind), &[0]);
    decoder.decode(object.as_bytes(), true, usize::MAX, usize::MAX).map_err(|error| error.reason)?;
    Ok(decoder.finish().map_err(|error| error.to_string())?.column(0).clone())
}

fn encode_json(value: &ArrayRef, kind: &TypeKind) -> Result<String, String> {
    let columns = json_columns(kind);
    let batch = RecordBatch::try_new(projected_schema(&columns, &[0]), vec![value.clone()]);
    let mut object = Vec::new();
    let encoded =
        json_format()?.encoder(&columns).encode(&batch.map_err(|error| error.to_string())?, &mut object);
    encoded.map_err(|error| error.to_string())?;

    let object = String::from_utf8_lossy(&object);
    let text = object.trim_end().strip_prefix("{\"value\":").and_then(|text| text.strip_suffix('}'));
    text.map(str::to_owned).ok_or_else(|| format!("cannot format a value of type {kind}"))
}
