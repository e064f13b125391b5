//! The calls `` `$PG name`(…) ``, which earlier releases wrote into INSERTs from the PostgreSQL port.
//!
//! Stored job specs contain them, so their plans must not change. New statements use [`crate::expr::postgres`].

use streamkeeper_types::schema::{DataType, TypeKind};

use crate::expr::types::{is_approximate, is_integer, is_string};
use crate::expr::{
    FunctionError, ScalarExpr, call, cast, literal_int, literal_interval_day_time, literal_string,
    live_config,
};

/// Name prefix of the functions with PostgreSQL semantics.
pub const PREFIX: &str = "$PG ";

const DAY_MS: i64 = 86_400_000;

type CallResult = Result<ScalarExpr, FunctionError>;

fn to(value: ScalarExpr, kind: TypeKind) -> CallResult {
    let nullable = value.data_type().nullable;
    cast(value, DataType::from(kind).with_nullable(nullable), false)
}

fn kind(value: &ScalarExpr) -> &TypeKind {
    &value.data_type().kind
}

fn is_timestamp(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
}

fn decimal(precision: u8, scale: u8) -> TypeKind {
    TypeKind::Decimal { precision, scale }
}

/// The call of this name, without the prefix.
pub(super) fn build(name: &str, mut args: Vec<ScalarExpr>) -> CallResult {
    use TypeKind as T;
    // A date is its midnight beside a timestamp.
    if let Some(other) = args.iter().map(kind).find(|kind| is_timestamp(kind)).cloned() {
        let widened = |arg: ScalarExpr| if *kind(&arg) == T::Date { to(arg, other.clone()) } else { Ok(arg) };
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
            call(name, vec![to(first, T::Timestamp(3))?, last])
        }
        ("-", T::Date, T::Date) => call("TIMESTAMPDIFF", vec![literal_string("DAY"), last, first]),
        ("-", one, other) if is_timestamp(&one) && is_timestamp(&other) => {
            let micros = |at: ScalarExpr| {
                call(
                    "$MICROS",
                    vec![
                        if one == other || [&one, &other].iter().all(|kind| matches!(kind, T::Timestamp(_))) {
                            at
                        } else {
                            to(at, T::TimestampLtz(6))?
                        },
                    ],
                )
            };
            let ms = call("/", vec![call("-", vec![micros(first)?, micros(last)?])?, literal_int(1000)])?;
            call("*", vec![ms, literal_interval_day_time(1)])
        }
        ("||", one, other) if is_string(&one) || is_string(&other) => {
            call(name, vec![text(first)?, text(last)?])
        }
        // Flink's quotient may have as few as six decimals.
        ("/", one, other)
            if [&one, &other].iter().any(|kind| matches!(kind, T::Decimal { .. }))
                && !is_approximate(&other) =>
        {
            call(name, vec![build("AVERAGED", vec![first])?, last])
        }
        ("TEXT", ..) => text(first),
        ("ROUND", of, _) if args.len() == 1 && is_approximate(&of) => to_even(first),
        ("WHOLE", of, _) if is_approximate(&of) => to_even(first),
        ("WHOLE", T::Decimal { .. }, _) => call("ROUND", args),
        ("NUMERIC", T::Decimal { .. }, _) => Ok(first),
        ("NUMERIC", of, _) => to(first, if is_integer(&of) { decimal(19, 0) } else { decimal(38, 16) }),
        ("SUMMED", T::BigInt, _) => to(first, decimal(38, 0)),
        ("SUMMED", of, _) if is_integer(&of) => to(first, T::BigInt),
        ("AVERAGED", T::Decimal { precision, scale }, _) if precision - scale <= 22 && scale < 16 => {
            to(first, decimal(38, 16))
        }
        ("AVERAGED", of, _) if is_integer(&of) => to(first, decimal(38, 16)),
        ("AVERAGED", T::Float, _) => to(first, T::Double),
        ("WHOLE" | "SUMMED" | "AVERAGED", ..) => Ok(first),
        ("EXTRACT", ..) => extract(&unit(&first), last),
        ("DATE_TRUNC", _, T::Date) => truncated(&unit(&first), to(last, T::TimestampLtz(3))?),
        ("DATE_TRUNC", ..) => truncated(&unit(&first), last),
        _ => call(name, args),
    }
}

/// That of a parameter is not known while a query is described.
fn unit(name: &ScalarExpr) -> String {
    live_config::text(name)
        .map_or("DAY".to_owned(), |name| name.to_uppercase().trim_end_matches('S').to_owned())
}

fn text(value: ScalarExpr) -> CallResult {
    let of = kind(&value).clone();
    let text = to(value, DataType::string().kind)?;
    match of {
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

/// Halves go to the even neighbour.
fn to_even(value: ScalarExpr) -> CallResult {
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
    let in_units = |micros, each: i32, scale| {
        to(call("/", vec![to(micros, decimal(19, 0))?, literal_int(each)])?, decimal(20, scale))
    };
    match unit {
        "EPOCH" if *kind(&time) == TypeKind::Date => to(part(unit)?, decimal(19, 0)),
        "EPOCH" if !is_timestamp(kind(&time)) && *kind(&time) != TypeKind::IntervalDayTime => part(unit),
        "EPOCH" => in_units(call("$MICROS", vec![time])?, 1_000_000, 6),
        "SECOND" => in_units(micros()?, 1_000_000, 6),
        "MILLISECOND" => in_units(micros()?, 1_000, 3),
        "MICROSECOND" => to(micros()?, decimal(19, 0)),
        "DOW" => to(call("-", vec![part(unit)?, literal_int(1)])?, decimal(19, 0)),
        _ => to(part(unit)?, decimal(19, 0)),
    }
}

fn truncated(unit: &str, time: ScalarExpr) -> CallResult {
    if unit != "WEEK" {
        return call("FLOOR", vec![time, literal_string(unit)]);
    }
    // Its weeks begin on Mondays. Days are counted on the wall clock, where all are equally long.
    let (of, day) = (kind(&time).clone(), || literal_interval_day_time(DAY_MS));
    let sunday = call(
        "FLOOR",
        vec![call("-", vec![to(time, TypeKind::Timestamp(3))?, day()])?, literal_string(unit)],
    )?;
    to(call("+", vec![sunday, day()])?, of)
}
