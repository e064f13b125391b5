//! Converts column values to and from text, for tests.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Decimal128Array, Float64Array, Int64Array, StringArray,
    TimestampMillisecondArray,
};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Float64Type, Int64Type, TimestampMillisecondType};
use chrono::{DateTime, NaiveDateTime};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::parse_decimal;

/// Formats a value, with NULL as `null`.
pub fn show(column: &dyn Array, row: usize) -> String {
    if column.logical_nulls().is_some_and(|nulls| nulls.is_null(row)) {
        return "null".into();
    }
    let show_all = |values: &dyn Array| (0..values.len()).map(|i| show(values, i)).collect::<Vec<_>>();
    match column.data_type() {
        DataType::Utf8 => column.as_string::<i32>().value(row).into(),
        DataType::Boolean => column.as_boolean().value(row).to_string(),
        DataType::Binary => column.as_binary::<i32>().value(row).iter().map(|b| format!("{b:02x}")).collect(),
        DataType::Decimal128(..) => {
            column.as_primitive::<arrow::datatypes::Decimal128Type>().value_as_string(row)
        }
        DataType::Float32 | DataType::Float64 => format_number(column, row, &DataType::Float64, |v| {
            format!("{:?}", v.as_primitive::<Float64Type>().value(0))
        }),
        DataType::Timestamp(..) => {
            let unit = DataType::Timestamp(arrow::datatypes::TimeUnit::Millisecond, None);
            format_number(column, row, &unit, |v| {
                let ms = v.as_primitive::<TimestampMillisecondType>().value(0);
                DateTime::from_timestamp_millis(ms)
                    .map_or_else(|| ms.to_string(), |t| format!("{:?}", t.naive_utc()))
            })
        }
        DataType::List(_) => format!("[{}]", show_all(&column.as_list::<i32>().value(row)).join(", ")),
        DataType::Struct(fields) => {
            let values = column.as_struct().columns().iter().zip(fields);
            let values = values.map(|(value, field)| format!("{}: {}", field.name(), show(value, row)));
            format!("{{{}}}", values.collect::<Vec<_>>().join(", "))
        }
        DataType::Map(..) => {
            let entries = column.as_map().value(row);
            let pairs = show_all(entries.column(0)).into_iter().zip(show_all(entries.column(1)));
            let pairs = pairs.map(|(key, value)| format!("{key}: {value}"));
            format!("{{{}}}", pairs.collect::<Vec<_>>().join(", "))
        }
        _ => format_number(column, row, &DataType::Int64, |v| {
            v.as_primitive::<Int64Type>().value(0).to_string()
        }),
    }
}

/// Formats one value by casting it to `wide` and passing the one-element result to `show`.
fn format_number(
    column: &dyn Array,
    row: usize,
    wide: &DataType,
    show: impl Fn(&ArrayRef) -> String,
) -> String {
    cast(&column.slice(row, 1), wide).map_or_else(|error| error.to_string(), |values| show(&values))
}

/// Parses strings into a column of type `to`. Fails on an invalid value.
pub(super) fn parse_column(texts: &[Option<&str>], to: &DataType) -> OperatorResult<ArrayRef> {
    fn parse_values<T>(
        texts: &[Option<&str>],
        to: &DataType,
        parse_value: impl Fn(&str) -> Option<T>,
    ) -> OperatorResult<Vec<Option<T>>> {
        let parse_error = |text: &str| OperatorError::fatal(format!("{text} is not of the type {to}"));
        let parse_value = |text: &Option<&str>| {
            text.map(|text| parse_value(text).ok_or_else(|| parse_error(text))).transpose()
        };
        texts.iter().map(parse_value).collect()
    }
    Ok(match to {
        DataType::Utf8 => Arc::new(texts.iter().copied().collect::<StringArray>()),
        DataType::Boolean => Arc::new(BooleanArray::from(parse_values(texts, to, |text| text.parse().ok())?)),
        DataType::Decimal128(precision, scale) => {
            let scaled =
                parse_values(texts, to, |text| parse_decimal(text, u32::from(scale.unsigned_abs())))?;
            Arc::new(Decimal128Array::from(scaled).with_precision_and_scale(*precision, *scale)?)
        }
        DataType::Timestamp(..) => {
            let read = |text: &str| NaiveDateTime::parse_from_str(text, "%Y-%m-%dT%H:%M:%S%.f").ok();
            let ms =
                parse_values(texts, to, |text| read(text).map(|time| time.and_utc().timestamp_millis()))?;
            cast(&TimestampMillisecondArray::from(ms), to)?
        }
        DataType::Float32 | DataType::Float64 => {
            cast(&Float64Array::from(parse_values(texts, to, |text| text.parse().ok())?), to)?
        }
        _ => cast(&Int64Array::from(parse_values(texts, to, |text| text.parse().ok())?), to)?,
    })
}
