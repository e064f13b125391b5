//! Binds the calls `` `$PG name`(…) ``, which release dfbc00b4 wrote into the job specs of PostgreSQL clients.
//!
//! Only a job with state of an older plan version can contain them. Their plans must not change.

use streamkeeper_types::schema::{DataType, TypeKind};

use crate::expr::types::{is_approximate, is_integer, is_string};
use crate::expr::{
    FunctionError, ScalarExpr, call, cast, literal_int, literal_interval_day_time, literal_string,
    live_config,
};

/// Name prefix of the functions with PostgreSQL semantics.
pub(super) const PREFIX: &str = "$PG ";

const DAY_MS: i64 = 86_400_000;

type CallResult = Result<ScalarExpr, FunctionError>;

fn cast_to(value: ScalarExpr, kind: TypeKind) -> CallResult {
    let nullable = value.data_type().nullable;
    cast(value, DataType::from(kind).with_nullable(nullable), false)
}

fn kind(value: &ScalarExpr) -> &TypeKind {
    &value.data_type().kind
}

fn is_timestamp(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
}

fn decimal_kind(precision: u8, scale: u8) -> TypeKind {
    TypeKind::Decimal { precision, scale }
}

/// Builds a call. `name` excludes [`PREFIX`].
pub(super) fn build(name: &str, mut args: Vec<ScalarExpr>) -> CallResult {
    use TypeKind as T;
    // If any argument is a timestamp, dates are cast to timestamps at midnight.
    if let Some(timestamp) = args.iter().map(kind).find(|kind| is_timestamp(kind)).cloned() {
        let widened =
            |arg: ScalarExpr| if *kind(&arg) == T::Date { cast_to(arg, timestamp.clone()) } else { Ok(arg) };
        args = args.into_iter().map(widened).collect::<Result<_, _>>()?;
    }

    let (Some(first), Some(last)) = (args.first().cloned(), args.last().cloned()) else {
        return call(name, args);
    };
    match (name, kind(&first).clone(), kind(&last).clone()) {
        ("+" | "-", T::Date, days) if is_integer(&days) => {
            call(name, vec![first, call("*", vec![last, literal_interval_day_time(DAY_MS)])?])
        }
        ("+" | "-", T::Date, T::IntervalDayTime | T::IntervalYearMonth) => {
            call(name, vec![cast_to(first, T::Timestamp(3))?, last])
        }
        ("-", T::Date, T::Date) => call("TIMESTAMPDIFF", vec![literal_string("DAY"), last, first]),
        ("-", left, right) if is_timestamp(&left) && is_timestamp(&right) => {
            let micros = |at: ScalarExpr| {
                call(
                    "$MICROS",
                    vec![if left == right
                        || [&left, &right].iter().all(|kind| matches!(kind, T::Timestamp(_)))
                    {
                        at
                    } else {
                        cast_to(at, T::TimestampLtz(6))?
                    }],
                )
            };
            let ms = call("/", vec![call("-", vec![micros(first)?, micros(last)?])?, literal_int(1000)])?;
            call("*", vec![ms, literal_interval_day_time(1)])
        }
        ("||", left, right) if is_string(&left) || is_string(&right) => {
            call(name, vec![cast_to_text(first)?, cast_to_text(last)?])
        }
        // Widen the dividend, because Flink's quotient may have as few as six decimals.
        ("/", left, right)
            if [&left, &right].iter().any(|kind| matches!(kind, T::Decimal { .. }))
                && !is_approximate(&right) =>
        {
            call(name, vec![build("AVERAGED", vec![first])?, last])
        }
        ("TEXT", ..) => cast_to_text(first),
        ("ROUND", input_kind, _) if args.len() == 1 && is_approximate(&input_kind) => round_half_even(first),
        ("WHOLE", input_kind, _) if is_approximate(&input_kind) => round_half_even(first),
        ("WHOLE", T::Decimal { .. }, _) => call("ROUND", args),
        ("NUMERIC", T::Decimal { .. }, _) => Ok(first),
        ("NUMERIC", input_kind, _) => {
            cast_to(first, if is_integer(&input_kind) { decimal_kind(19, 0) } else { decimal_kind(38, 16) })
        }
        ("SUMMED", T::BigInt, _) => cast_to(first, decimal_kind(38, 0)),
        ("SUMMED", input_kind, _) if is_integer(&input_kind) => cast_to(first, T::BigInt),
        ("AVERAGED", T::Decimal { precision, scale }, _) if precision - scale <= 22 && scale < 16 => {
            cast_to(first, decimal_kind(38, 16))
        }
        ("AVERAGED", input_kind, _) if is_integer(&input_kind) => cast_to(first, decimal_kind(38, 16)),
        ("AVERAGED", T::Float, _) => cast_to(first, T::Double),
        ("WHOLE" | "SUMMED" | "AVERAGED", ..) => Ok(first),
        ("EXTRACT", ..) => extract(&time_unit_name(&first), last),
        ("DATE_TRUNC", _, T::Date) => date_trunc(&time_unit_name(&first), cast_to(last, T::TimestampLtz(3))?),
        ("DATE_TRUNC", ..) => date_trunc(&time_unit_name(&first), last),
        _ => call(name, args),
    }
}

/// The name of a time unit. It defaults to DAY, because a parameter has no value while a query is being
/// described.
fn time_unit_name(name: &ScalarExpr) -> String {
    live_config::text(name)
        .map_or("DAY".to_owned(), |name| name.to_uppercase().trim_end_matches('S').to_owned())
}

fn cast_to_text(value: ScalarExpr) -> CallResult {
    let input_kind = kind(&value).clone();
    let text = cast_to(value, DataType::string().kind)?;
    match input_kind {
        TypeKind::Boolean => call("LOWER", vec![text]),
        TypeKind::Timestamp(1..) => {
            call("REGEXP_REPLACE", vec![text, literal_string(r"\.?0*$"), literal_string("")])
        }
        TypeKind::Float | TypeKind::Double => {
            call("REGEXP_REPLACE", vec![text, literal_string(r"\.0$"), literal_string("")])
        }
        _ => Ok(text),
    }
}

/// Rounds half to even.
fn round_half_even(value: ScalarExpr) -> CallResult {
    let twice = |value| call("*", vec![value, literal_int(2)]);
    let fraction = call("-", vec![value.clone(), call("FLOOR", vec![value.clone()])?])?;
    let even = twice(call("ROUND", vec![call("/", vec![value.clone(), literal_int(2)])?])?)?;
    call("CASE", vec![call("=", vec![twice(fraction)?, literal_int(1)])?, even, call("ROUND", vec![value])?])
}

fn extract(unit: &str, time: ScalarExpr) -> CallResult {
    let part = |unit: &str| call("EXTRACT", vec![literal_string(unit), time.clone()]);
    let micros = || {
        call(
            "+",
            vec![
                call("*", vec![part("SECOND")?, literal_int(1_000_000)])?,
                call("MOD", vec![part("MICROSECOND")?, literal_int(1_000_000)])?,
            ],
        )
    };
    let in_units = |micros, micros_per_unit: i32, scale| {
        cast_to(
            call("/", vec![cast_to(micros, decimal_kind(19, 0))?, literal_int(micros_per_unit)])?,
            decimal_kind(20, scale),
        )
    };
    match unit {
        "EPOCH" if *kind(&time) == TypeKind::Date => cast_to(part(unit)?, decimal_kind(19, 0)),
        "EPOCH" if !is_timestamp(kind(&time)) && *kind(&time) != TypeKind::IntervalDayTime => part(unit),
        "EPOCH" => in_units(call("$MICROS", vec![time])?, 1_000_000, 6),
        "SECOND" => in_units(micros()?, 1_000_000, 6),
        "MILLISECOND" => in_units(micros()?, 1_000, 3),
        "MICROSECOND" => cast_to(micros()?, decimal_kind(19, 0)),
        "DOW" => cast_to(call("-", vec![part(unit)?, literal_int(1)])?, decimal_kind(19, 0)),
        _ => cast_to(part(unit)?, decimal_kind(19, 0)),
    }
}

fn date_trunc(unit: &str, time: ScalarExpr) -> CallResult {
    if unit != "WEEK" {
        return call("FLOOR", vec![time, literal_string(unit)]);
    }
    // PostgreSQL's weeks begin on Monday and Flink's on Sunday, so shift by a day before and after FLOOR. The
    // shift uses local time, in which all days are equally long.
    let input_kind = kind(&time).clone();
    let day = || literal_interval_day_time(DAY_MS);
    let sunday = call(
        "FLOOR",
        vec![call("-", vec![cast_to(time, TypeKind::Timestamp(3))?, day()])?, literal_string(unit)],
    )?;
    cast_to(call("+", vec![sunday, day()])?, input_kind)
}
