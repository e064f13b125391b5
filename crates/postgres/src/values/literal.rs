//! Converts a value in PostgreSQL's text format to a Flink SQL literal.
//!
//! Invariant: the literal contains only parsed values or quoted strings, never raw client input.

use chrono::{Datelike, NaiveDateTime, Timelike};
use streamkeeper_pg_catalog::{Type, parse_array};
use streamkeeper_sql::zone::Zone;
use streamkeeper_types::schema::TypeKind;

use super::{time, type_of};
use crate::error::{Error, Result, error, unsupported};

fn invalid(text: &str, data_type: Type) -> Error {
    let is_time =
        [Type::DATE, Type::TIME, Type::TIMESTAMP, Type::TIMESTAMPTZ, Type::INTERVAL].contains(&data_type);
    error(
        if is_time { "22007" } else { "22P02" },
        format!("invalid input syntax for type {}: \"{text}\"", data_type.name()),
    )
}

fn out_of_range(text: &str, data_type: Type) -> Error {
    error("22003", format!("value \"{text}\" is out of range for type {}", data_type.name()))
}

/// One that is to be of this type, whose range is not looked at.
pub(crate) fn integer(text: &str, data_type: Type) -> Result<i64> {
    let number = text.trim().parse::<i128>().map_err(|_| invalid(text, data_type))?;
    number.try_into().map_err(|_| out_of_range(text, data_type))
}

/// A literal of this kind. Numbers and times have as many digits as they need: nothing is rounded to fit a column that they are compared with.
pub(crate) fn literal(text: Option<&str>, kind: &TypeKind, zone: Zone) -> Result<String> {
    use TypeKind as T;
    let Some(whole) = text else {
        return Ok(match kind {
            T::IntervalDayTime => "NULLIF(INTERVAL '1' DAY, INTERVAL '1' DAY)".to_owned(),
            T::IntervalYearMonth => "NULLIF(INTERVAL '1' YEAR, INTERVAL '1' YEAR)".to_owned(),
            kind => format!("CAST(NULL AS {kind})"),
        });
    };
    let (text, data_type) = (whole.trim(), type_of(kind));
    let wrong = || invalid(whole, data_type);
    let timestamp =
        || time::timestamp(text).filter(|(at, _)| (1..=9999).contains(&at.year())).ok_or_else(wrong);
    Ok(match kind {
        T::Char(_) | T::Varchar(_) | T::Null => format!("'{}'", whole.replace('\'', "''")),
        T::Boolean => match &*text.to_lowercase() {
            "t" | "true" | "y" | "yes" | "on" | "1" => "TRUE".to_owned(),
            "f" | "false" | "n" | "no" | "off" | "0" => "FALSE".to_owned(),
            _ => return Err(wrong()),
        },
        T::TinyInt | T::SmallInt | T::Int | T::BigInt => match (integer(text, data_type)?, kind) {
            (number, T::BigInt) => format!("CAST({number} AS BIGINT)"),
            (number, T::Int) if i32::try_from(number).is_ok() => format!("({number})"),
            (number, _) if i16::try_from(number).is_ok() => format!("CAST({number} AS SMALLINT)"),
            _ => return Err(out_of_range(text, data_type)),
        },
        T::Float | T::Double => format!(
            "CAST('{}' AS {kind})",
            format!("{:e}", text.parse::<f64>().map_err(|_| wrong())?).replace("inf", "Infinity")
        ),
        T::Decimal { .. } => decimal(text).ok_or_else(wrong)?,
        T::Binary(_) | T::Varbinary(_) => match text.strip_prefix("\\x") {
            Some(digits)
                if digits.len() % 2 == 0 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) =>
            {
                format!("x'{digits}'")
            }
            None if !whole.contains('\\') => {
                format!("x'{}'", whole.bytes().map(|byte| format!("{byte:02x}")).collect::<String>())
            }
            _ => return Err(wrong()),
        },
        T::Date => format!("DATE '{}'", timestamp()?.0.date()),
        T::Time(_) => format!("TIME '{}'", time::time(text).ok_or_else(wrong)?.format("%H:%M:%S%.3f")),
        T::Timestamp(_) => wall_clock(timestamp()?.0),
        T::TimestampLtz(_) => instant(timestamp()?, zone),
        T::IntervalDayTime | T::IntervalYearMonth => interval(time::interval(text).ok_or_else(wrong)?)?,
        T::Array(item) if data_type != Type::JSON => {
            let items = parse_array(text)?
                .into_iter()
                .map(|text| literal(text.as_deref(), &item.kind, zone))
                .collect::<Result<Vec<_>>>()?;
            if items.is_empty() {
                format!("ARRAY_SLICE(ARRAY[{}], 2, 1)", literal(None, &item.kind, zone)?)
            } else {
                format!("ARRAY[{}]", items.join(", "))
            }
        }
        _ => return Err(unsupported(format_args!("a parameter or string literal of type {kind}"))),
    })
}

fn decimal(text: &str) -> Option<String> {
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (sign, number) =
        number.strip_prefix('-').map_or(("", number.strip_prefix('+').unwrap_or(number)), |rest| ("-", rest));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = [whole, fraction].concat();
    (!digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit())).then_some(())?;
    let scale = fraction.len() as i64 - i64::from(exponent.parse::<i8>().ok()?);
    let (digits, scale) = (
        digits.trim_start_matches('0').to_owned() + &"0".repeat((-scale).max(0) as usize),
        scale.max(0) as usize,
    );
    let precision = digits.len().max(scale).max(1);
    let padded = format!("{digits:0>width$}", width = scale.min(38) + 1);
    let (whole, fraction) = padded.split_at(padded.len().checked_sub(scale).filter(|_| precision <= 38)?);
    Some(format!(
        "CAST('{sign}{whole}{}{fraction}' AS DECIMAL({precision}, {scale}))",
        if scale > 0 { "." } else { "" }
    ))
}

fn wall_clock(at: NaiveDateTime) -> String {
    format!(
        "TIMESTAMP '{}'",
        at.format(if at.nanosecond().is_multiple_of(1_000_000) {
            "%Y-%m-%d %H:%M:%S%.3f"
        } else {
            "%Y-%m-%d %H:%M:%S%.6f"
        })
    )
}

fn instant((at, offset): (NaiveDateTime, Option<i64>), zone: Zone) -> String {
    let (local, finer) = (at.and_utc().timestamp_millis(), at.nanosecond() % 1_000_000);
    let ms = offset.map_or_else(|| zone.last_instant(local), |seconds| local - seconds * 1000);
    if finer == 0 {
        return format!("TO_TIMESTAMP_LTZ({ms}, 3)");
    }
    // Only a cast gives more digits. It goes by the wall clock, which may be ambiguous, and on a day of 1970 is not.
    let first = zone.local(chrono::DateTime::from_timestamp_nanos(finer.into()).naive_utc());
    let (days, rest) = (ms.div_euclid(86_400_000), ms.rem_euclid(86_400_000));
    format!(
        "(CAST({} AS TIMESTAMP_LTZ(6)) + {days} * INTERVAL '1' DAY + {rest} * INTERVAL '0.001' SECOND)",
        wall_clock(first)
    )
}

fn interval((months, micros): (i64, i64)) -> Result<String> {
    let sign = if months < 0 || micros < 0 { "-" } else { "" };
    match (months.unsigned_abs(), micros.unsigned_abs()) {
        (0, micros) if micros % 1000 == 0 => {
            let (seconds, ms) = (micros / 1_000_000, micros / 1000 % 1000);
            let (days, hours, minutes) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
            Ok(format!(
                "(INTERVAL {sign}'{days} {hours:02}:{minutes:02}:{:02}.{ms:03}' DAY(6) TO SECOND(3))",
                seconds % 60
            ))
        }
        (0, _) => Err(unsupported("an interval with sub-millisecond precision")),
        (months, 0) => Ok(format!("(INTERVAL {sign}'{}-{}' YEAR(4) TO MONTH)", months / 12, months % 12)),
        _ => Err(unsupported("an interval with both months and days")),
    }
}
