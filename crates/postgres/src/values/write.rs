//! Encodes Arrow columns in PostgreSQL's text or binary format.

use std::io::Write;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, BooleanArray, ListArray, StringArray};
use arrow::buffer::NullBuffer;
use arrow::compute::cast;
use arrow::datatypes::{
    DataType as ArrowType, Date32Type, Decimal128Type, Float32Type, Float64Type, Int32Type, Int64Type,
    Time32MillisecondType,
};
use streamkeeper_formats::encode::JsonValues;
use streamkeeper_pg_catalog::Type;
use streamkeeper_sql_expr::expr::postgres::{
    Interval, UNCONSTRAINED_NUMERIC, intervals, is_interval, parse_uuid, without_trailing_zeros,
};
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::zone::Zone;

use super::time::{put, write_date, write_time, write_timestamp};
use super::{DAY_MICROS, POSTGRES_EPOCH_DAYS, type_of, write_length_prefixed};
use crate::error::{Result, error};

/// The first byte of a `jsonb` value in the binary format.
const JSONB_VERSION: u8 = 1;

enum Values<'a> {
    Nulls,
    Booleans(&'a BooleanArray),
    /// The values, and their width in bytes.
    Integers(Vec<i64>, usize),
    Floats(&'a [f32]),
    Doubles(&'a [f64]),
    /// Each unscaled value, with the scale in which it is shown.
    Decimals(Vec<(i128, u32)>),
    /// Only for the binary format.
    Uuids(Vec<u128>),
    Jsonb(&'a StringArray),
    Texts(&'a StringArray),
    Bytes(&'a BinaryArray),
    Dates(&'a [i32]),
    Times(&'a [i32]),
    /// Timestamps in microseconds. The time zone is set only for TIMESTAMP_LTZ.
    Timestamps(Vec<i64>, Option<Zone>),
    Months(&'a [i32]),
    Milliseconds(&'a [i64]),
    Intervals(Vec<Option<Interval>>),
    Arrays(&'a ListArray, Box<Writer<'a>>, Type),
    /// The concatenated JSON texts, each wrapped in `[` and `]`, and their start offsets.
    Json(Vec<u8>, Vec<usize>),
}

pub(crate) struct Writer<'a> {
    values: Values<'a>,
    nulls: Option<NullBuffer>,
    is_binary: bool,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(kind: &TypeKind, array: &'a ArrayRef, is_binary: bool, zone: Zone) -> Result<Self> {
        use TypeKind as T;
        let failed = |reason: &dyn ToString| {
            error("0A000", format!("cannot send a value of type {kind}: {}", reason.to_string()))
        };
        let numbers = |convert: fn(i64) -> i64| -> Result<Vec<i64>> {
            let numbers = cast(array, &ArrowType::Int64).map_err(|reason| failed(&reason))?;
            Ok(numbers.as_primitive::<Int64Type>().values().iter().copied().map(convert).collect())
        };
        let micros = |digits: u8| match digits {
            0..=3 => numbers(|ms| ms.saturating_mul(1000)),
            4..=6 => numbers(|micros| micros),
            _ => numbers(|nanos| nanos.div_euclid(1000)),
        };
        let values = match kind {
            T::Null => Values::Nulls,
            T::Boolean => Values::Booleans(array.as_boolean()),
            T::TinyInt | T::SmallInt | T::Int | T::BigInt => {
                Values::Integers(numbers(|number| number)?, type_of(kind).size() as usize)
            }
            T::Float => Values::Floats(array.as_primitive::<Float32Type>().values()),
            T::Double => Values::Doubles(array.as_primitive::<Float64Type>().values()),
            T::Decimal { scale, .. } => {
                let scale = u32::from(*scale);
                let is_unpadded = *kind == UNCONSTRAINED_NUMERIC;
                let shown = |value: &i128| {
                    if is_unpadded { without_trailing_zeros(*value, scale) } else { (*value, scale) }
                };
                Values::Decimals(array.as_primitive::<Decimal128Type>().values().iter().map(shown).collect())
            }
            T::Varchar(_) if is_binary && type_of(kind) == Type::UUID => {
                let uuids = array.as_string::<i32>().iter().map(|text| text.map_or(Some(0), parse_uuid));
                Values::Uuids(uuids.collect::<Option<_>>().ok_or_else(|| failed(&"it is not a uuid"))?)
            }
            T::Varchar(_) if type_of(kind) == Type::JSONB => Values::Jsonb(array.as_string()),
            T::Char(_) | T::Varchar(_) | T::Variant => Values::Texts(array.as_string()),
            T::Binary(_) | T::Varbinary(_) | T::Bitmap => Values::Bytes(array.as_binary()),
            T::Date => Values::Dates(array.as_primitive::<Date32Type>().values()),
            T::Time(_) => Values::Times(array.as_primitive::<Time32MillisecondType>().values()),
            T::Timestamp(digits) => Values::Timestamps(micros(*digits)?, None),
            T::TimestampLtz(digits) => Values::Timestamps(micros(*digits)?, Some(zone)),
            T::IntervalYearMonth => Values::Months(array.as_primitive::<Int32Type>().values()),
            T::IntervalDayTime => Values::Milliseconds(array.as_primitive::<Int64Type>().values()),
            T::Row(_) if is_interval(kind) => Values::Intervals(intervals(array)),
            T::Array(item) if type_of(kind) != Type::JSON => {
                let lists = array.as_list();
                Values::Arrays(
                    lists,
                    Box::new(Self::new(&item.kind, lists.values(), is_binary, zone)?),
                    type_of(&item.kind),
                )
            }
            T::Array(_) | T::Map(..) | T::Multiset(_) | T::Row(_) => {
                let json = JsonValues::new(std::slice::from_ref(array)).map_err(|reason| failed(&reason))?;
                let mut text = Vec::new();
                let mut starts = vec![0];
                for row in 0..array.len() {
                    json.write(row, &mut text).map_err(|reason| failed(&reason))?;
                    starts.push(text.len());
                }
                Values::Json(text, starts)
            }
        };
        Ok(Self { values, nulls: array.logical_nulls(), is_binary })
    }

    fn is_null(&self, row: usize) -> bool {
        self.nulls.as_ref().is_some_and(|nulls| nulls.is_null(row))
    }

    /// Appends a length-prefixed value.
    pub(crate) fn write_field(&self, row: usize, out: &mut Vec<u8>) {
        match self.is_null(row) {
            true => out.extend((-1i32).to_be_bytes()),
            false => write_length_prefixed(out, 0, |out| {
                if self.is_binary { self.write_binary(row, out) } else { self.write_text(row, out) }
            }),
        }
    }

    fn write_text(&self, row: usize, out: &mut Vec<u8>) {
        match &self.values {
            Values::Nulls => {}
            Values::Booleans(values) => out.push(if values.value(row) { b't' } else { b'f' }),
            Values::Integers(values, _) => put!(out, "{}", values[row]),
            Values::Floats(values) => write_float(values[row], 1e6, out),
            Values::Doubles(values) => write_float(values[row], 1e15, out),
            Values::Decimals(values) => {
                let (value, scale) = &values[row];
                let number = value.unsigned_abs();
                let scale_factor = 10u128.pow(*scale);
                put!(out, "{}{}", if *value < 0 { "-" } else { "" }, number / scale_factor);
                if *scale > 0 {
                    put!(out, ".{:0width$}", number % scale_factor, width = *scale as usize);
                }
            }
            Values::Uuids(values) => put!(out, "{:032x}", values[row]),
            Values::Texts(values) | Values::Jsonb(values) => out.extend(values.value(row).as_bytes()),
            Values::Bytes(values) => {
                out.extend(b"\\x");
                values.value(row).iter().for_each(|byte| put!(out, "{byte:02x}"));
            }
            Values::Dates(values) => write_date(values[row].into(), out, |_| {}),
            Values::Times(values) => write_time(u64::from(values[row].unsigned_abs()) * 1000, out),
            Values::Timestamps(values, zone) => write_timestamp(
                values[row],
                zone.map(|zone| zone.offset_ms(values[row].div_euclid(1000)) / 1000),
                out,
            ),
            Values::Months(values) => put!(out, "{}", Interval { months: values[row], days: 0, micros: 0 }),
            Values::Milliseconds(values) => {
                let micros = values[row].saturating_mul(1000);
                let days = (micros / DAY_MICROS) as i32;
                put!(out, "{}", Interval { months: 0, days, micros: micros % DAY_MICROS });
            }
            Values::Intervals(values) => put!(out, "{}", values[row].unwrap_or_default()),
            Values::Arrays(lists, items, _) => {
                out.push(b'{');
                for (at, item) in element_range(lists, row).enumerate() {
                    out.extend((at > 0).then_some(b','));
                    let start = out.len();
                    if items.is_null(item) {
                        out.extend(b"NULL");
                    } else {
                        items.write_text(item, out);
                        quote_element(start, out);
                    }
                }
                out.push(b'}');
            }
            Values::Json(text, starts) => out.extend(&text[starts[row] + 1..starts[row + 1] - 1]),
        }
    }

    fn write_binary(&self, row: usize, out: &mut Vec<u8>) {
        match &self.values {
            Values::Nulls | Values::Texts(_) | Values::Json(..) => self.write_text(row, out),
            Values::Booleans(values) => out.push(values.value(row).into()),
            Values::Integers(values, bytes) => out.extend(&values[row].to_be_bytes()[8 - bytes..]),
            Values::Floats(values) => out.extend(values[row].to_be_bytes()),
            Values::Doubles(values) => out.extend(values[row].to_be_bytes()),
            Values::Decimals(values) => write_numeric(values[row].0, values[row].1, out),
            Values::Uuids(values) => out.extend(values[row].to_be_bytes()),
            Values::Jsonb(_) => {
                out.push(JSONB_VERSION);
                self.write_text(row, out);
            }
            Values::Bytes(values) => out.extend(values.value(row)),
            Values::Dates(values) => {
                out.extend(values[row].saturating_sub(POSTGRES_EPOCH_DAYS as i32).to_be_bytes())
            }
            Values::Times(values) => out.extend((i64::from(values[row]) * 1000).to_be_bytes()),
            Values::Timestamps(values, _) => {
                out.extend(values[row].saturating_sub(POSTGRES_EPOCH_DAYS * DAY_MICROS).to_be_bytes())
            }
            Values::Months(values) => out.extend([0; 12].into_iter().chain(values[row].to_be_bytes())),
            Values::Milliseconds(values) => {
                let micros = values[row] % 86_400_000 * 1000;
                let days = (values[row] / 86_400_000) as i32;
                out.extend(micros.to_be_bytes().into_iter().chain(days.to_be_bytes()).chain([0; 4]));
            }
            Values::Intervals(values) => {
                let Interval { months, days, micros, .. } = values[row].unwrap_or_default();
                out.extend(
                    micros.to_be_bytes().into_iter().chain(days.to_be_bytes()).chain(months.to_be_bytes()),
                );
            }
            Values::Arrays(lists, items, element) => {
                let rows = element_range(lists, row);
                let header = [
                    u32::from(!rows.is_empty()),
                    u32::from(rows.clone().any(|item| items.is_null(item))),
                    element.0,
                    rows.len() as u32,
                    1,
                ];
                out.extend(
                    header[..if rows.is_empty() { 3 } else { 5 }]
                        .iter()
                        .flat_map(|number| number.to_be_bytes()),
                );
                rows.for_each(|item| items.write_field(item, out));
            }
        }
    }
}

fn element_range(lists: &ListArray, row: usize) -> std::ops::Range<usize> {
    lists.value_offsets()[row] as usize..lists.value_offsets()[row + 1] as usize
}

/// Quotes the array element at `out[start..]`, if the text format requires it.
pub(super) fn quote_element(start: usize, out: &mut Vec<u8>) {
    let is_special = |byte: &u8| b"{},\"\\ \t\n\r\x0b\x0c".contains(byte);
    let text = &out[start..];
    let end = out.len();
    if text.is_empty() || text.eq_ignore_ascii_case(b"null") || text.iter().any(is_special) {
        out.push(b'"');
        for at in start..end {
            let byte = out[at];
            out.extend(matches!(byte, b'"' | b'\\').then_some(b'\\').into_iter().chain([byte]));
        }
        out.push(b'"');
        out.drain(start..end);
    }
}

/// Writes the shortest text that round-trips. Scientific notation is used below 1e-4, and from
/// `scientific_threshold` upward.
fn write_float<F: Into<f64> + Copy + std::fmt::Display + std::fmt::LowerExp>(
    number: F,
    scientific_threshold: f64,
    out: &mut Vec<u8>,
) {
    let wide: f64 = number.into();
    if wide.is_infinite() {
        out.extend(if wide < 0.0 { "-Infinity" } else { "Infinity" }.as_bytes());
    } else if wide.is_nan() || wide == 0.0 || (f64::from(1e-4f32)..scientific_threshold).contains(&wide.abs())
    {
        put!(out, "{number}");
    } else {
        put!(out, "{number:e}");
        let digits = out.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        let at = out.len() - digits;
        let sign_and_padding =
            (out[at - 1] == b'e').then_some(b'+').into_iter().chain((digits == 1).then_some(b'0'));
        out.splice(at..at, sign_and_padding);
    }
}

/// Writes a binary NUMERIC: base-10,000 digits, aligned at the decimal point.
fn write_numeric(number: i128, scale: u32, out: &mut Vec<u8>) {
    let mut rest = number.unsigned_abs();
    let mut digits = [0u16; 12];
    let mut count = 0;
    let mut base = 10u128.pow((scale + 3) % 4 + 1);
    while rest > 0 {
        digits[count] = (rest % base * (10_000 / base)) as u16;
        (rest, base, count) = (rest / base, 10_000, count + 1);
    }
    let weight = if count == 0 { 0 } else { count as i16 - 1 - scale.div_ceil(4) as i16 };
    let digits = &digits[digits[..count].iter().take_while(|digit| **digit == 0).count()..count];
    let header = [digits.len() as u16, weight as u16, if number < 0 { 0x4000 } else { 0 }, scale as u16];
    out.extend(header.iter().chain(digits.iter().rev()).flat_map(|word| word.to_be_bytes()));
}
