//! Parses SQL Gateway responses: a page of rows with its columns, or an error.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int8Array, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema};
use serde_json::Value;
use streamkeeper_connectors::table::ROW_KIND_COLUMN;
use streamkeeper_formats::decode::RowDecoder;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::json::RawJson;

/// Flink's row kinds, indexed by their numbers here.
const KINDS: [&str; 4] = ["INSERT", "UPDATE_BEFORE", "UPDATE_AFTER", "DELETE"];

/// One page of a statement's result.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ResultPage {
    /// The token of the next page, or `None` on the last page.
    pub(super) next: Option<u64>,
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
    Answer,
    /// A value is not of its column's type, for this reason.
    Value(String),
}

/// Parses a result page, or returns `None` if it is not ready. Without `types`, all values are strings as
/// Flink formats them.
pub(super) fn page(text: &str, types: bool) -> Result<Option<ResultPage>, ResponseError> {
    let answer = RawJson::new(text).ok_or(ResponseError::Answer)?;
    let state: String = answer.get("resultType").and_then(RawJson::read).ok_or(ResponseError::Answer)?;
    if state == "NOT_READY" {
        return Ok(None);
    }
    let results = answer.get("results").ok_or(ResponseError::Answer)?;
    let columns: Vec<Value> = results.get("columns").and_then(RawJson::read).ok_or(ResponseError::Answer)?;
    let column = |column: &Value| {
        let name = column["name"].as_str().ok_or(ResponseError::Answer)?;
        let described = &column["logicalType"];
        let unknown =
            || ResponseError::Value(format!("column `{name}` has the unsupported type {described}"));
        let data_type = if types { data_type(described).ok_or_else(unknown)? } else { DataType::string() };
        Ok(Field::new(name, data_type))
    };
    let columns: Vec<Field> = columns.iter().map(column).collect::<Result<_, _>>()?;
    let data = results.get("data").ok_or(ResponseError::Answer)?;
    let next = answer.get("nextResultUri").and_then(RawJson::read::<Option<String>>).flatten();
    Ok(Some(ResultPage {
        next: next.and_then(|next| token(&next)),
        job: answer.get("jobID").and_then(RawJson::read),
        is_query: answer.get("isQueryResult").and_then(RawJson::read).unwrap_or_default(),
        rows: rows(data, &columns)?,
        columns,
    }))
}

/// The token in `…/result/TOKEN?…`.
fn token(uri: &str) -> Option<u64> {
    let (_, rest) = uri.rsplit_once("/result/")?;
    rest.split('?').next()?.parse().ok()
}

fn rows(data: RawJson<'_>, columns: &[Field]) -> Result<RecordBatch, ResponseError> {
    // Name the columns by index, because their names may not be unique.
    let numbered: Vec<Field> = (0..)
        .zip(columns)
        .map(|(number, column): (usize, &Field)| Field::new(number.to_string(), column.data_type.clone()))
        .collect();
    let (mut lines, mut kinds) = (String::new(), Vec::new());
    for row in data.elements() {
        let kind: String = row.get("kind").and_then(RawJson::read).ok_or(ResponseError::Answer)?;
        kinds.push(KINDS.iter().position(|known| *known == kind).ok_or(ResponseError::Answer)? as i8);
        lines.push('{');
        let fields = row.get("fields").ok_or(ResponseError::Answer)?;
        for (number, value) in fields.elements().enumerate() {
            let comma = if number > 0 { "," } else { "" };
            lines.push_str(&format!("{comma}\"{number}\":{}", value.text()));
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
fn data_type(described: &Value) -> Option<DataType> {
    use TypeKind as T;
    let number = |key: &str| described[key].as_u64();
    let digits = |key: &str| number(key).and_then(|digits| u8::try_from(digits).ok());
    let length = || number("length").and_then(|length| u32::try_from(length).ok());
    let within = |key: &str| data_type(&described[key]).map(Box::new);
    let kind = match described["type"].as_str()? {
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
        "ARRAY" => T::Array(within("elementType")?),
        "MULTISET" => T::Multiset(within("elementType")?),
        "MAP" => T::Map(within("keyType")?, within("valueType")?),
        "ROW" => {
            let field =
                |field: &Value| Some(Field::new(field["name"].as_str()?, data_type(&field["fieldType"])?));
            T::Row(described["fields"].as_array()?.iter().map(field).collect::<Option<_>>()?)
        }
        "NULL" => T::Null,
        _ => return None,
    };
    Some(DataType { kind, nullable: described["nullable"].as_bool().unwrap_or(true) })
}

/// Why a request was rejected: the root cause in Flink's stack trace, and its location in the statement if
/// given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RootCause {
    pub(super) message: String,
    /// Line and column, from 1.
    pub(super) place: Option<(u64, u64)>,
}

/// Extracts the root cause from an error response.
pub(super) fn cause(text: &str) -> Option<RootCause> {
    let answer: Value = serde_json::from_str(text).ok()?;
    let errors: Vec<&str> = answer["errors"].as_array()?.iter().filter_map(Value::as_str).collect();
    let whole = errors.iter().rfind(|error| error.contains("\n\tat ")).or(errors.last())?;
    Some(root(whole))
}

/// The innermost cause in a Java stack trace.
pub(super) fn root(trace: &str) -> RootCause {
    // Other threads may have failed as well: their traces are indented.
    let last = trace.split("\nCaused by: ").last().unwrap_or(trace);
    // Drop the stack frames and the parser's list of expected tokens.
    let message = last.split("\n\t").next().unwrap_or(last);
    let message = message.split("\nWas expecting").next().unwrap_or(message).trim();
    let is_class = |name: &str| name.contains('.') && !name.contains(char::is_whitespace);
    let message = match message.split_once(": ") {
        Some((class, message)) if is_class(class) => {
            let class = class.rsplit(['.', '$']).next().unwrap_or(class);
            // Flink's own exception messages are clear without the class name.
            let is_known =
                ["ValidationException", "TableException", "SqlValidatorException", "CalciteException"];
            if is_known.contains(&class) || class.starts_with("Sql") || class.starts_with("Parse") {
                message.to_owned()
            } else {
                format!("{class}: {message}")
            }
        }
        _ => message.to_owned(),
    };
    RootCause { message, place: place(trace) }
}

/// Finds a source location such as `At line 1, column 18` in any of the messages.
fn place(trace: &str) -> Option<(u64, u64)> {
    let found = |start: &str| {
        let (_, rest) = trace.split_once(start)?;
        let (line, rest) = rest.split_once(", column ")?;
        let column = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        Some((line.parse().ok()?, column.parse().ok()?))
    };
    ["At line ", "at line ", "From line "].into_iter().find_map(found)
}

#[cfg(test)]
mod tests;
