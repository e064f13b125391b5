//! Resolves calls of PostgreSQL functions, either by rewriting them to other expressions or by looking them
//! up in the overload table.

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::parser::TextType;

use super::casts::{cast_to, unify};
use super::operators::{
    arithmetic, cast_to_type, coerce_array_and_element, compare, concatenate, resolve_unknown,
};
use super::table::{call, resolve};
use super::types::{PgType, Target, kind_of, literal_text, no_overload_error};
use super::{Bound, flink_call, invalid, json_build};
use crate::expr::{EvalContext, ScalarExpr, literal_int, literal_null, literal_string};

/// Maps an alias to the function's name in the overload table.
fn canonical_name(name: &str) -> &str {
    match name {
        "char_length" | "character_length" => "length",
        "ceiling" => "ceil",
        "pow" => "power",
        "log10" => "log",
        "substring" => "substr",
        other => other,
    }
}

/// Binds a call by its lower-case name. Returns the arguments as the error if PostgreSQL has no matching
/// function, or if the call means Flink's function of that name.
pub(super) fn bind(name: &str, args: Vec<ScalarExpr>, ctx: &EvalContext) -> Result<Bound, Vec<ScalarExpr>> {
    let is_text = |arg: &ScalarExpr| match literal_text(arg) {
        Some(text) => text.parse::<i64>().is_err(),
        None => PgType::of_expr(arg) == PgType::Text,
    };
    Ok(match (name, &args[..]) {
        ("coalesce", [_, ..]) => unify("COALESCE", args, ctx).and_then(|args| flink_call("COALESCE", args)),
        ("greatest" | "least", [_, ..]) => greatest_or_least(name, args, ctx),
        ("nullif", [value, other]) => null_if(value, other, ctx),
        ("concat", [_, ..]) => concat([vec![literal_string("")], args].concat(), ctx),
        ("concat_ws", [_, _, ..]) => concat(args, ctx),
        ("mod", [x, y]) => arithmetic("%", x.clone(), y.clone(), ctx),
        ("substring", [_, pattern]) if is_text(pattern) => call("$substring", args, ctx),
        ("date_part", [unit, value]) => date_part(unit, value, ctx),
        ("date", [value]) => cast_to_type(value.clone(), PgType::Date, ctx),
        ("make_timestamptz", [_, _, _, _, _, _]) => {
            call("make_timestamp", args, ctx).and_then(|local| cast_to_type(local, PgType::TimestampTz, ctx))
        }
        ("make_timestamptz", [parts @ .., zone]) if parts.len() == 6 => {
            call("make_timestamp", parts.to_vec(), ctx)
                .and_then(|local| call("timezone", vec![zone.clone(), local], ctx))
        }
        ("age", [value]) => {
            flink_call("CURRENT_DATE", vec![]).and_then(|today| call(name, vec![today, value.clone()], ctx))
        }
        (
            "now" | "transaction_timestamp" | "statement_timestamp" | "clock_timestamp" | "current_timestamp",
            [],
        ) => flink_call("NOW", vec![]),
        ("random", []) => flink_call("RAND", vec![]),
        ("gen_random_uuid", []) if ctx.legacy.has_earlier_postgres_types => flink_call("UUID", vec![]),
        ("gen_random_uuid", []) => flink_call("UUID", vec![]).and_then(|text| cast_to(text, &Target::Exact(TextType::Uuid.kind()), ctx)),
        ("nextval" | "currval" | "setval" | "lastval", _) => Err(invalid(SqlState::FeatureNotSupported.error(format!(
            "{name}() is not supported: declare a SERIAL or identity column, and read its values with RETURNING"
        )))),
        ("to_json" | "to_jsonb" | "$json_agg" | "$jsonb_agg", [_]) | ("json_build_object" | "jsonb_build_object", _) => {
            json_build::bind(name, args, ctx)
        }
        ("array_cat", [left, right]) => concatenate(left.clone(), right.clone(), ctx),
        ("array_append" | "array_position" | "array_remove", [array, value])
        | ("array_prepend", [value, array])
            if PgType::of_expr(array) == PgType::Array =>
        {
            coerce_array_and_element(array.clone(), value.clone(), ctx).and_then(
                |[array, value]| match name {
                    "array_append" => concatenate(array, value, ctx),
                    "array_prepend" => concatenate(value, array, ctx),
                    _ => call(&name.replace("array_", "$"), vec![array, value], ctx),
                },
            )
        }
        // The server passes the session's user, schema or database as the argument.
        (
            "current_user" | "session_user" | "user" | "current_schema" | "current_database"
            | "current_catalog",
            [value],
        ) => cast_to_type(value.clone(), PgType::Text, ctx),
        // Leave a call with a character set as its second argument to Flink's ENCODE and DECODE.
        ("encode" | "decode", [_, format]) if literal_text(format).is_some_and(is_charset) => {
            return Err(args);
        }
        ("cast", _) => return Err(args),
        _ => return resolve(canonical_name(name), args, ctx),
    })
}

fn is_charset(name: &str) -> bool {
    ["utf", "iso", "us-", "windows"].iter().any(|start| name.to_ascii_lowercase().starts_with(start))
        || streamkeeper_text::Codec::named(name).is_some()
}

/// Binds `greatest` or `least`, which ignore NULLs.
fn greatest_or_least(name: &str, args: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
    let rows = unify(&name.to_uppercase(), args, ctx)?
        .into_iter()
        .map(|arg| flink_call("ROW", vec![arg.clone(), arg]));
    let rows = flink_call("ARRAY", rows.collect::<Result<_, _>>()?)?;
    let sorted = call("$sorted", vec![rows, literal_string(if name == "least" { "a" } else { "d" })], ctx)?;
    call("$element", vec![sorted, literal_int(1)], ctx)
}

/// Binds NULLIF. The result has the type that the first argument is cast to for the comparison.
fn null_if(value: &ScalarExpr, other: &ScalarExpr, ctx: &EvalContext) -> Bound {
    let value_type = PgType::of_expr(value);
    let other_type = PgType::of_expr(other);
    let value = match other_type {
        _ if value_type == PgType::Unknown => {
            cast_to(value.clone(), &Target::without_modifiers(kind_of(other)), ctx)?
        }
        PgType::Numeric if value_type.is_integer() => cast_to_type(value.clone(), other_type, ctx)?,
        PgType::Real | PgType::Double if value_type.is_number() && !value_type.is_float() => {
            cast_to_type(value.clone(), PgType::Double, ctx)?
        }
        _ => value.clone(),
    };
    let is_equal = compare("=", value.clone(), other.clone(), ctx)?;
    flink_call("CASE", vec![is_equal, literal_null(value.data_type().clone()), value])
}

/// Binds `concat_ws`, which writes a boolean as `t` or `f`.
fn concat(args: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
    let to_text = |arg: ScalarExpr| match PgType::of_expr(&arg) {
        PgType::Boolean => call("left", vec![cast_to_type(arg, PgType::Text, ctx)?, literal_int(1)], ctx),
        _ => cast_to_type(arg, PgType::Text, ctx),
    };
    flink_call("CONCAT_WS", args.into_iter().map(to_text).collect::<Result<_, _>>()?)
}

/// Binds `date_part`, which is `extract` with a float result. A date is treated as its midnight.
fn date_part(unit: &ScalarExpr, value: &ScalarExpr, ctx: &EvalContext) -> Bound {
    let is_date = PgType::of_expr(value) == PgType::Date;
    let value = if is_date { cast_to_type(value.clone(), PgType::Timestamp, ctx)? } else { value.clone() };
    cast_to_type(call("extract", vec![unit.clone(), value], ctx)?, PgType::Double, ctx)
}

/// Binds the array constructor `ARRAY[…]`.
pub(super) fn array(elements: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
    if elements.is_empty() {
        return Err(invalid("cannot determine type of empty array; write ARRAY[]::integer[], for example"));
    }
    flink_call("ARRAY", unify("ARRAY", elements, ctx)?)
}

/// Builds a CASE. `results` has one entry per condition, followed by the ELSE result.
pub(super) fn case(conditions: Vec<ScalarExpr>, results: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
    let mut conditions = conditions.into_iter();
    let mut args = Vec::new();
    for result in unify("CASE", results, ctx)? {
        args.extend(
            conditions
                .next()
                .map(|condition| resolve_unknown(condition, PgType::Boolean, ctx))
                .transpose()?,
        );
        args.push(result);
    }
    flink_call("CASE", args)
}

/// Binds a call that PostgreSQL would reject to Flink's function of that name.
pub(super) fn fall_back(name: &str, args: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
    let no_overload = no_overload_error(name, &args);
    let flink_name = match name {
        "trunc" => "TRUNCATE".to_owned(),
        other => other.to_uppercase(),
    };
    let args =
        args.into_iter().map(|arg| super::casts::narrowed_interval(super::casts::fold_constant(arg, ctx)));
    flink_call(&flink_name, args.collect()).map_err(|_| no_overload)
}
