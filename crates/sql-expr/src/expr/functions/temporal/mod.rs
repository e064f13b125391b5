//! Date and time functions: [type inference](infer), [fields](fields), [formatting and parsing](text), and
//! the current time.
//!
//! Invariant: the fields of an instant are computed in the session time zone. Units are passed as upper-case
//! literals.

mod fields;
mod infer;
mod text;

use arrow::array::{ArrayRef, Int64Array};
use streamkeeper_types::schema::TypeKind;

pub(crate) use self::fields::floor;
use self::fields::{extract, stored_micros, timestamp_diff};
pub(crate) use self::infer::temporal_floor_type;
use self::infer::{
    date_format_type, extract_part, extract_type, timestamp_add, timestamp_diff_type, to_timestamp_ltz_type,
};
use self::text::{
    convert_tz, date_format, from_unixtime, to_date, to_timestamp, to_timestamp_ltz, unix_timestamp,
};
use super::Kernel;
use super::signature::ResultNullability::{Always, Never, OfArguments};
use super::signature::Volatility::ByBatch;
use super::signature::{Function, function, inferred, rewritten_as, string};
use crate::expr::eval::Args;
use crate::expr::temporal::{DAY_MS, from_millis};
use crate::expr::{EvalError, FunctionError, ScalarExpr};

pub(crate) const TABLE: &[Function] = &[
    function(
        "$MICROS",
        "the microseconds of a timestamp or an interval",
        "A",
        |_| TypeKind::BigInt,
        OfArguments,
        stored_micros,
    )
    .form("EXTRACT(EPOCH FROM time)"),
    function(
        "CONVERT_TZ",
        "the date-time string converted from the first time zone to the second",
        "SSS",
        string,
        Always,
        convert_tz,
    )
    .form("CONVERT_TZ(text, from, to)"),
    current_time_entry(
        "CURRENT_DATE",
        "the current date in the session time zone",
        |_| TypeKind::Date,
        |a| time_now(a, true),
    )
    .bare(),
    current_time_entry("CURRENT_ROW_TIMESTAMP", "the current timestamp", instant_type, |a| {
        time_now(a, false)
    }),
    current_time_entry(
        "CURRENT_TIME",
        "the current time of day in the session time zone",
        |_| TypeKind::Time(0),
        |a| time_now(a, true),
    )
    .bare(),
    current_time_entry("CURRENT_TIMESTAMP", "the current timestamp", instant_type, |a| time_now(a, false))
        .bare(),
    inferred("DATE_FORMAT", "the timestamp formatted with the pattern", "AS", date_format_type, date_format)
        .form("DATE_FORMAT(timestamp, pattern)")
        .strict_since(4),
    extract_shorthand_entry("DAYOFMONTH", "the day of the month", |args| extract_part("DAY", args)),
    extract_shorthand_entry("DAYOFWEEK", "the day of the week; Sunday is 1", |args| {
        extract_part("DOW", args)
    }),
    extract_shorthand_entry("DAYOFYEAR", "the day of the year", |args| extract_part("DOY", args)),
    inferred("EXTRACT", "a field of a time or interval, as a number", "SA", extract_type, extract)
        .form("EXTRACT(unit FROM time)")
        .total()
        .strict_since(4),
    function(
        "FROM_UNIXTIME",
        "the Unix time in seconds, formatted with the pattern in the session time zone",
        "L[S",
        string,
        Always,
        from_unixtime,
    ),
    extract_shorthand_entry("HOUR", "the hour", |args| extract_part("HOUR", args)),
    current_time_entry(
        "LOCALTIME",
        "the current time of day in the session time zone",
        |_| TypeKind::Time(0),
        |a| time_now(a, true),
    )
    .bare(),
    current_time_entry(
        "LOCALTIMESTAMP",
        "the current date and time in the session time zone",
        |_| TypeKind::Timestamp(3),
        |a| time_now(a, true),
    )
    .bare(),
    extract_shorthand_entry("MINUTE", "the minute", |args| extract_part("MINUTE", args)),
    extract_shorthand_entry("MONTH", "the month", |args| extract_part("MONTH", args)),
    current_time_entry("NOW", "the current timestamp", instant_type, |a| time_now(a, false)),
    current_time_entry("PROCTIME", "processing time", instant_type, |a| time_now(a, false)),
    extract_shorthand_entry("QUARTER", "the quarter of the year", |args| extract_part("QUARTER", args)),
    extract_shorthand_entry("SECOND", "the second", |args| extract_part("SECOND", args)),
    rewritten_as("TIMESTAMPADD", "the time plus the given number of units", "SAA", timestamp_add)
        .form("TIMESTAMPADD(unit, count, time)"),
    inferred(
        "TIMESTAMPDIFF",
        "the number of whole units from the first time to the second",
        "SAA",
        timestamp_diff_type,
        timestamp_diff,
    )
    .form("TIMESTAMPDIFF(unit, from, to)")
    .total()
    .strict_since(4),
    function(
        "TO_DATE",
        "the string parsed as a date with the pattern",
        "S[S",
        |_| TypeKind::Date,
        Always,
        to_date,
    ),
    function(
        "TO_TIMESTAMP",
        "the string parsed as a timestamp with the pattern",
        "S[S",
        |_| TypeKind::Timestamp(3),
        Always,
        to_timestamp,
    )
    .total(),
    inferred(
        "TO_TIMESTAMP_LTZ",
        "the instant parsed from the string, or from a Unix time in seconds (0) or milliseconds (3)",
        "A[AA",
        to_timestamp_ltz_type,
        to_timestamp_ltz,
    )
    .form("TO_TIMESTAMP_LTZ(number [, precision]), TO_TIMESTAMP_LTZ(text [, pattern [, zone]])"),
    function(
        "UNIX_TIMESTAMP",
        "the Unix time in seconds, of now or of the given date-time string",
        "[SS",
        |_| TypeKind::BigInt,
        OfArguments,
        unix_timestamp,
    ),
    extract_shorthand_entry("WEEK", "the week of the year", |args| extract_part("WEEK", args)),
    extract_shorthand_entry("YEAR", "the year", |args| extract_part("YEAR", args)),
];

/// The table entry of a function that returns the current time.
const fn current_time_entry(
    name: &'static str,
    about: &'static str,
    kind: fn(&[ScalarExpr]) -> TypeKind,
    kernel: Kernel,
) -> Function {
    function(name, about, "", kind, Never, kernel).varies(ByBatch)
}

fn instant_type(_: &[ScalarExpr]) -> TypeKind {
    TypeKind::TimestampLtz(3)
}

/// The table entry of a function that is shorthand for EXTRACT with one unit, such as `YEAR(x)`.
const fn extract_shorthand_entry(
    name: &'static str,
    about: &'static str,
    rewrite: fn(Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError>,
) -> Function {
    rewritten_as(name, about, "A", rewrite)
}

/// The current instant or, if `local`, the wall-clock time in the session time zone. The clock is read once
/// per batch.
fn time_now(args: &Args<'_>, local: bool) -> Result<ArrayRef, EvalError> {
    let instant = args.ctx.now_ms();
    let value = if local { instant + args.ctx.time_zone.offset_ms(instant) } else { instant };
    let value = match args.data_type.kind {
        TypeKind::Time(_) => value.rem_euclid(DAY_MS) / 1000 * 1000,
        _ => value,
    };
    from_millis(&Int64Array::from(vec![value; args.rows]), &args.data_type.to_arrow())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{
        Array, AsArray, Date32Array, Int32Array, RecordBatch, StringArray, TimestampMillisecondArray,
    };
    use arrow::datatypes::{Int64Type, Schema};
    use streamkeeper_types::date_format::{Moment, Pattern, Style};
    use streamkeeper_types::zone::Zone;

    use super::*;
    use crate::expr::{EvalContext, ExprRef, call, compile, literal_int, literal_string};

    fn column(index: usize, kind: TypeKind) -> ScalarExpr {
        ScalarExpr::Column { index, name: format!("c{index}"), data_type: kind.into() }
    }

    fn evaluate(expr: &ExprRef, columns: Vec<ArrayRef>) -> ArrayRef {
        let fields: Vec<_> =
            columns.iter().map(|c| arrow::datatypes::Field::new("c", c.data_type().clone(), true)).collect();
        let batch = RecordBatch::try_new(Arc::new(Schema::new(fields)), columns).unwrap();
        expr.eval(&batch).unwrap().into_array(batch.num_rows()).unwrap()
    }

    fn compile_in_berlin(expr: &ScalarExpr) -> ExprRef {
        compile(expr, &EvalContext::new("Europe/Berlin".parse().unwrap())).unwrap()
    }

    #[test]
    fn date_format_handles_nulls_and_per_row_patterns() {
        let format =
            call("DATE_FORMAT", vec![column(0, TypeKind::TimestampLtz(3)), column(1, TypeKind::Varchar(20))]);
        let stamps = TimestampMillisecondArray::from(vec![Some(0), None, Some(1_720_000_000_000), Some(0)]);
        let patterns = StringArray::from(vec![Some("yyyy-MM-dd HH:mm"), Some("HH"), Some("HH:mm"), None]);
        let texts = evaluate(
            &compile_in_berlin(&format.unwrap()),
            vec![Arc::new(stamps.with_timezone("UTC")), Arc::new(patterns)],
        );
        let expected = StringArray::from(vec![Some("1970-01-01 01:00"), None, Some("11:46"), None]);
        assert_eq!(*texts.as_string::<i32>(), expected);
    }

    #[test]
    fn week_is_extracted_from_a_date_column() {
        let week = call("WEEK", vec![column(0, TypeKind::Date)]).unwrap();
        let dates = Date32Array::from(vec![Some(0), None, Some(20_087)]);
        let weeks = evaluate(&compile_in_berlin(&week), vec![Arc::new(dates)]);
        assert_eq!(*weeks.as_primitive::<Int64Type>(), Int64Array::from(vec![Some(1), None, Some(1)]));
    }

    #[test]
    fn seeded_random_sequence_continues_in_the_next_batch() {
        let rand = compile_in_berlin(&call("RAND_INTEGER", vec![literal_int(7), literal_int(1000)]).unwrap());
        let rows = |n| Arc::new(Int32Array::from(vec![0; n])) as ArrayRef;
        let first = evaluate(&rand, vec![rows(2)]);
        let second = evaluate(&rand, vec![rows(1)]);
        let restarted =
            compile_in_berlin(&call("RAND_INTEGER", vec![literal_int(7), literal_int(1000)]).unwrap());
        let all = evaluate(&restarted, vec![rows(3)]);
        assert_eq!(arrow::compute::concat(&[&first, &second]).unwrap().as_ref(), all.as_ref());
        assert_eq!(all.as_primitive::<arrow::datatypes::Int32Type>().value(0), 236);
    }

    #[test]
    fn current_time_functions_are_not_constant() {
        let now = call("UNIX_TIMESTAMP", vec![]).unwrap();
        assert!(!now.is_constant());
        let then = call("UNIX_TIMESTAMP", vec![literal_string("2024-01-01 00:00:00")]).unwrap();
        assert!(then.is_constant());
        for name in ["NOW", "CURRENT_DATE", "CURRENT_TIME", "LOCALTIME", "LOCALTIMESTAMP", "PROCTIME"] {
            assert!(!call(name, vec![]).unwrap().is_constant(), "{name}");
        }
    }

    #[test]
    fn malformed_input_does_not_panic_the_date_parser() {
        for pattern in ["", "'", "[", "]", "yyyyMMdd", "MMM", "EEEE", "a", "SSS", "yyyy[-MM]", "é"] {
            for style in [Style::Formatter, Style::Simple] {
                let Ok(pattern) = Pattern::new(pattern, style) else { continue };
                for text in
                    ["", "é", "Jé", "20é", "99999999999999999999", "999999999", "-", "A", "Jan", "2024-"]
                {
                    let _ = pattern.read(text);
                    let _ = pattern.read_instant(text, Zone::UTC);
                }
                pattern.write(Moment::of_millis(-1), &mut String::new());
            }
        }
    }
}
