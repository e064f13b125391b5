//! Parses SQL Gateway responses: a page of rows with its columns, or an error.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int8Array, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use streamkeeper_cluster::rest::bodies::cluster::ErrorResponse;
use streamkeeper_formats::decode::RowDecoder;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use crate::rest_client::parse_text;

/// Flink's names of the row kinds, indexed by Streamkeeper's row kind number.
const ROW_KINDS: [&str; 4] = ["INSERT", "UPDATE_BEFORE", "UPDATE_AFTER", "DELETE"];

/// One page of a statement's result.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ResultPage {
    /// The token of the next page, or `None` on the last page.
    pub(super) next_token: Option<u64>,
    /// The id of the job that the statement started.
    pub(super) job: Option<String>,
    /// Whether the rows are a SELECT's result.
    pub(super) is_query: bool,
    pub(super) columns: Vec<Field>,
    /// The rows, with the row kind as the last column.
    pub(super) rows: RecordBatch,
}

/// Why a response could not be parsed.
#[derive(Debug, PartialEq)]
pub(super) enum ResponseError {
    /// The response is not in the SQL Gateway's format.
    Malformed,
    /// A value is not of its column's type, for this reason.
    Value(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response<'a> {
    result_type: String,
    #[serde(borrow)]
    results: Option<&'a RawValue>,
    next_result_uri: Option<String>,
    #[serde(rename = "jobID")]
    job_id: Option<String>,
    is_query_result: Option<bool>,
}

#[derive(Deserialize)]
struct Results<'a> {
    columns: Vec<Value>,
    #[serde(borrow)]
    data: Vec<Row<'a>>,
}

#[derive(Deserialize)]
struct Row<'a> {
    kind: String,
    /// The values stay text, because a DECIMAL can have more digits than `serde_json` preserves.
    #[serde(borrow)]
    fields: Vec<&'a RawValue>,
}

/// Parses a result page, or returns `None` if it is not ready. Unless `is_typed`, all values are strings as
/// Flink formats them.
pub(super) fn parse_page(text: &str, is_typed: bool) -> Result<Option<ResultPage>, ResponseError> {
    let response: Response<'_> = serde_json::from_str(text).map_err(|_| ResponseError::Malformed)?;
    if response.result_type == "NOT_READY" {
        return Ok(None);
    }

    let results = response.results.ok_or(ResponseError::Malformed)?;
    let Results { columns, data } =
        serde_json::from_str(results.get()).map_err(|_| ResponseError::Malformed)?;
    let column = |column: &Value| {
        let name = column["name"].as_str().ok_or(ResponseError::Malformed)?;
        let description = &column["logicalType"];
        let unknown =
            || ResponseError::Value(format!("column `{name}` has the unsupported type {description}"));
        let data_type =
            if is_typed { parse_data_type(description).ok_or_else(unknown)? } else { DataType::string() };
        Ok(Field::new(name, data_type))
    };
    let columns: Vec<Field> = columns.iter().map(column).collect::<Result<_, _>>()?;

    Ok(Some(ResultPage {
        next_token: response.next_result_uri.and_then(|next| page_token(&next)),
        job: response.job_id,
        is_query: response.is_query_result.unwrap_or_default(),
        rows: decode_rows(&data, &columns)?,
        columns,
    }))
}

/// Extracts the page token from a URI of the form `…/result/TOKEN?…`.
fn page_token(uri: &str) -> Option<u64> {
    let (_, rest) = uri.rsplit_once("/result/")?;
    rest.split('?').next()?.parse().ok()
}

fn decode_rows(rows: &[Row<'_>], columns: &[Field]) -> Result<RecordBatch, ResponseError> {
    // Name the columns by index, because their names may not be unique.
    let numbered: Vec<Field> = (0..)
        .zip(columns)
        .map(|(number, column): (usize, &Field)| Field::new(number.to_string(), column.data_type.clone()))
        .collect();

    let mut lines = String::new();
    let mut kinds = Vec::new();
    for row in rows {
        kinds
            .push(ROW_KINDS.iter().position(|name| *name == row.kind).ok_or(ResponseError::Malformed)? as i8);
        lines.push('{');
        for (number, value) in row.fields.iter().enumerate() {
            let comma = if number > 0 { "," } else { "" };
            lines.push_str(&format!("{comma}\"{number}\":{}", value.get()));
        }
        lines.push_str("}\n");
    }

    let mut decoder = RowDecoder::new(&numbered).map_err(|e| ResponseError::Value(e.to_string()))?;
    let decoded = decoder.decode(lines.as_bytes()).map_err(|e| ResponseError::Value(e.to_string()))?;
    let mut fields: Vec<_> = to_arrow_schema(columns).fields().iter().cloned().collect();
    fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
    let mut arrays = decoded.columns().to_vec();
    arrays.push(Arc::new(Int8Array::from(kinds)) as ArrayRef);
    RecordBatch::try_new(Arc::new(Schema::new(fields)), arrays)
        .map_err(|e| ResponseError::Value(e.to_string()))
}

/// Converts Flink's type description, or returns `None` if there is no equivalent type.
fn parse_data_type(description: &Value) -> Option<DataType> {
    use TypeKind as T;
    let number = |key: &str| description[key].as_u64();
    let digits = |key: &str| number(key).and_then(|digits| u8::try_from(digits).ok());
    let length = || number("length").and_then(|length| u32::try_from(length).ok());
    let nested = |key: &str| parse_data_type(&description[key]).map(Box::new);
    let kind = match description["type"].as_str()? {
        "CHAR" => T::Char(length()?),
        "VARCHAR" => T::Varchar(length()?),
        "BOOLEAN" => T::Boolean,
        "BINARY" => T::Binary(length()?),
        "VARBINARY" => T::Varbinary(length()?),
        "DECIMAL" => T::Decimal { precision: digits("precision")?, scale: digits("scale")? },
        "TINYINT" => T::TinyInt,
        "SMALLINT" => T::SmallInt,
        "INTEGER" => T::Int,
        "BIGINT" => T::BigInt,
        "FLOAT" => T::Float,
        "DOUBLE" => T::Double,
        "DATE" => T::Date,
        "TIME_WITHOUT_TIME_ZONE" => T::Time(digits("precision")?),
        "TIMESTAMP_WITHOUT_TIME_ZONE" => T::Timestamp(digits("precision")?),
        "TIMESTAMP_WITH_LOCAL_TIME_ZONE" => T::TimestampLtz(digits("precision")?),
        "INTERVAL_YEAR_MONTH" => T::IntervalYearMonth,
        "INTERVAL_DAY_TIME" => T::IntervalDayTime,
        "ARRAY" => T::Array(nested("elementType")?),
        "MULTISET" => T::Multiset(nested("elementType")?),
        "MAP" => T::Map(nested("keyType")?, nested("valueType")?),
        "ROW" => {
            let field = |field: &Value| {
                Some(Field::new(field["name"].as_str()?, parse_data_type(&field["fieldType"])?))
            };
            T::Row(description["fields"].as_array()?.iter().map(field).collect::<Option<_>>()?)
        }
        "NULL" => T::Null,
        _ => return None,
    };
    Some(DataType { kind, nullable: description["nullable"].as_bool().unwrap_or(true) })
}

/// Why a request was rejected: the root cause in Flink's stack trace, and its location in the statement if
/// given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RootCause {
    pub(super) message: String,
    /// The 1-based line and column in the statement.
    pub(super) location: Option<(u64, u64)>,
}

/// Extracts the root cause from an error response.
pub(super) fn parse_root_cause(text: &str) -> Option<RootCause> {
    let ErrorResponse { errors, .. } = parse_text(text)?;
    let trace = errors.iter().rfind(|error| error.contains("\n\tat ")).or(errors.last())?;
    Some(innermost_cause(trace))
}

/// The innermost cause in a Java stack trace.
pub(super) fn innermost_cause(trace: &str) -> RootCause {
    // Ignore the indented causes, which belong to the failures of other threads.
    let last_cause = trace.split("\nCaused by: ").last().unwrap_or(trace);
    // Drop the stack frames and the parser's list of expected tokens.
    let message = last_cause.split("\n\t").next().unwrap_or(last_cause);
    let message = message.split("\nWas expecting").next().unwrap_or(message).trim();
    let is_class = |name: &str| name.contains('.') && !name.contains(char::is_whitespace);
    let message = match message.split_once(": ") {
        Some((class, message)) if is_class(class) => {
            let class = class.rsplit(['.', '$']).next().unwrap_or(class);
            // Omit the class name of Flink's own exceptions, whose messages are clear without it.
            let flink_exceptions =
                ["ValidationException", "TableException", "SqlValidatorException", "CalciteException"];
            if flink_exceptions.contains(&class) || class.starts_with("Sql") || class.starts_with("Parse") {
                message.to_owned()
            } else {
                format!("{class}: {message}")
            }
        }
        _ => message.to_owned(),
    };
    RootCause { message, location: find_location(trace) }
}

/// Finds a source location such as `At line 1, column 18` in any of the messages.
fn find_location(trace: &str) -> Option<(u64, u64)> {
    let location_after = |start: &str| {
        let (_, rest) = trace.split_once(start)?;
        let (line, rest) = rest.split_once(", column ")?;
        let column = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        Some((line.parse().ok()?, column.parse().ok()?))
    };
    ["At line ", "at line ", "From line "].into_iter().find_map(location_after)
}

#[cfg(test)]
mod tests;
