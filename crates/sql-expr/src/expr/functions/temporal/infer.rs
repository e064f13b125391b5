//! Type inference for the date and time functions.
//!
//! Invariant: an accepted call has arguments of exactly the types that its kernel reads.

use arrow::array::{Array, AsArray};
use arrow::datatypes::Int64Type;
use streamkeeper_types::date_format::{Pattern, Style};
use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind};
use streamkeeper_types::zone::Zone;

use super::fields::Field;
use crate::expr::functions::maps;
use crate::expr::functions::math::literal_digits;
use crate::expr::functions::signature::{TypedCall, nullable};
use crate::expr::infer::{coerce, wrong_types};
use crate::expr::temporal::DAY_MS;
use crate::expr::types::{is_approximate, is_integer, is_numeric, is_string};
use crate::expr::{
    FunctionError, ScalarExpr, call, cast, literal_int, literal_interval_day_time,
    literal_interval_year_month, literal_string,
};

fn is_interval(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::IntervalDayTime | TypeKind::IntervalYearMonth)
}

fn is_date_or_timestamp(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
}

fn is_temporal(kind: &TypeKind) -> bool {
    is_date_or_timestamp(kind) || matches!(kind, TypeKind::Time(_) | TypeKind::Null)
}

fn unit_of(arg: &ScalarExpr) -> Option<String> {
    match arg {
        ScalarExpr::Literal { value, .. } => {
            let text = value.as_string_opt::<i32>().filter(|v| v.len() == 1 && v.is_valid(0))?.value(0);
            let unit = text.to_ascii_uppercase();
            Some(unit.strip_prefix("SQL_TSI_").map_or_else(|| unit.clone(), str::to_owned))
        }
        _ => None,
    }
}

fn kind(args: &[ScalarExpr], i: usize) -> TypeKind {
    args.get(i).map_or(TypeKind::Null, |arg| arg.data_type().kind.clone())
}

fn is_text_or_null(kind: &TypeKind) -> bool {
    is_string(kind) || *kind == TypeKind::Null
}

pub(super) fn extract_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let input_kind = kind(&args, 1);
    let is_valid = match unit_of(&args[0]).as_deref().and_then(Field::of) {
        Some(field) if is_interval(&input_kind) => field.is_interval_field(),
        Some(_) => is_temporal(&input_kind),
        None => false,
    };
    let data_type = DataType { kind: TypeKind::BigInt, nullable: nullable(&args) };
    Ok(is_valid.then_some((args, data_type)))
}

pub(super) fn date_format_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let value = kind(&args, 0);
    let is_valid =
        matches!(value, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)) || is_text_or_null(&value);
    Ok(if is_valid { Some((nulls_as_strings(args)?, DataType::string())) } else { None })
}

pub(super) fn to_timestamp_ltz_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let is_null_string = kind(&args, 0) == TypeKind::Null && is_string(&kind(&args, 1));
    if is_string(&kind(&args, 0)) || is_null_string {
        return parsed_instant_type(args);
    }

    let is_number = is_numeric(&kind(&args, 0)) || kind(&args, 0) == TypeKind::Null;
    let has_valid_digits = args.len() == 1 || is_integer(&kind(&args, 1)) || kind(&args, 1) == TypeKind::Null;
    if !is_number || !has_valid_digits || args.len() == 3 {
        return Ok(None);
    }

    let mut args = args.into_iter();
    let value = args.next().expect("counted");
    // As in Flink, a DECIMAL loses its fraction, but a FLOAT or DOUBLE does not.
    let value =
        if is_approximate(&value.data_type().kind) { value } else { coerce(value, &TypeKind::BigInt)? };

    let digits = coerce(args.next().unwrap_or_else(|| literal_int(3)), &TypeKind::Int)?;
    let precision = match literal_digits(&digits) {
        Some(p) if !(0..=9).contains(&p) => return Ok(None),
        Some(p) => p.max(3) as u8,
        None => 3,
    };
    Ok(Some((vec![value, digits], TypeKind::TimestampLtz(precision).into())))
}

/// Infers the type of `TO_TIMESTAMP_LTZ(text [, pattern [, zone]])`. The precision is the number of trailing
/// `S` letters in a literal pattern, but at least 3.
fn parsed_instant_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    if !args.iter().all(|arg| is_text_or_null(&arg.data_type().kind)) {
        return Ok(None);
    }

    let literal = |at: usize| match args.get(at) {
        Some(ScalarExpr::Literal { value, .. }) => maps::string_constant(value),
        _ => None,
    };
    let invalid = |reason| FunctionError::invalid("TO_TIMESTAMP_LTZ", reason);

    let pattern = literal(1).unwrap_or_default();
    Pattern::new(pattern, Style::Formatter)
        .map_err(|error| invalid(format!("'{pattern}' is not a valid pattern: {error}")))?;
    if let Some(zone) = literal(2) {
        zone.parse::<Zone>()
            .map_err(|error| invalid(format!("'{zone}' is not a valid time zone: {error}")))?;
    }

    let precision = (pattern.len() - pattern.trim_end_matches('S').len()).clamp(3, 9) as u8;
    Ok(Some((nulls_as_strings(args)?, TypeKind::TimestampLtz(precision).into())))
}

fn nulls_as_strings(args: Vec<ScalarExpr>) -> Result<Vec<ScalarExpr>, FunctionError> {
    let string = TypeKind::Varchar(MAX_LENGTH);
    let coerce_null =
        |a: ScalarExpr| if a.data_type().kind == TypeKind::Null { coerce(a, &string) } else { Ok(a) };
    args.into_iter().map(coerce_null).collect()
}

/// Rewrites a shorthand such as `YEAR(x)` to `EXTRACT(YEAR FROM x)`.
pub(super) fn extract_part(unit: &str, mut args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
    args.insert(0, literal_string(unit));
    call("EXTRACT", args)
}

/// Infers the type of `CEIL(x TO unit)` and `FLOOR(x TO unit)`.
pub(crate) fn temporal_floor_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let unit = unit_of(&args[1]).as_deref().and_then(Field::of);
    if !unit.is_some_and(Field::supports_floor) || !is_temporal(&args[0].data_type().kind) {
        return Ok(None);
    }
    let data_type = args[0].data_type().clone();
    Ok(Some((args, data_type)))
}

/// Rewrites `TIMESTAMPADD(unit, n, x)` to `x + n * INTERVAL '1' unit`.
pub(super) fn timestamp_add(args: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
    let name = "TIMESTAMPADD";
    let interval = match unit_of(&args[0]).as_deref() {
        Some("YEAR") => literal_interval_year_month(12),
        Some("QUARTER") => literal_interval_year_month(3),
        Some("MONTH") => literal_interval_year_month(1),
        Some(unit) => match Field::of(unit).and_then(Field::unit_ms) {
            Some(ms) => literal_interval_day_time(ms),
            None => return Err(wrong_types(name, &args)),
        },
        None => return Err(wrong_types(name, &args)),
    };
    let [_, count, value]: [ScalarExpr; 3] = args.try_into().expect("counted");
    let is_shorter_than_day = matches!(unit_ms_of(&interval), Some(ms) if ms < DAY_MS);
    let value = if is_shorter_than_day && value.data_type().kind == TypeKind::Date {
        cast(value, TypeKind::Timestamp(6).into(), false)?
    } else {
        value
    };
    call("+", vec![value, call("*", vec![interval, count])?])
}

fn unit_ms_of(interval: &ScalarExpr) -> Option<i64> {
    match interval {
        ScalarExpr::Literal { value, .. } => value.as_primitive_opt::<Int64Type>().map(|v| v.value(0)),
        _ => None,
    }
}

pub(super) fn timestamp_diff_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let nullable = nullable(&args);
    let is_valid_unit =
        unit_of(&args[0]).as_deref().and_then(Field::of).is_some_and(Field::supports_difference);
    let all_are = |test: fn(&TypeKind) -> bool| {
        args[1..].iter().map(|a| &a.data_type().kind).all(|k| test(k) || *k == TypeKind::Null)
    };
    // A TIMESTAMP_LTZ can only be compared with a TIMESTAMP_LTZ. A TIME counts as a time on 1970-01-01.
    let are_comparable = all_are(|k| matches!(k, TypeKind::TimestampLtz(_)))
        || all_are(|k| matches!(k, TypeKind::Date | TypeKind::Time(_) | TypeKind::Timestamp(_)));
    if !is_valid_unit || !are_comparable {
        return Ok(None);
    }
    let coerce_null = |a: ScalarExpr| match a.data_type().kind {
        TypeKind::Null => coerce(a, &TypeKind::Timestamp(3)),
        _ => Ok(a),
    };
    let coerced = args.into_iter().map(coerce_null).collect::<Result<_, _>>()?;
    Ok(Some((coerced, DataType { kind: TypeKind::Int, nullable })))
}
