//! Resolves PostgreSQL's operators on bound operands.

use arrow::array::AsArray;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::TextType;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::zone::Zone;

use super::casts::{cast_to, constant_interval, fold_constant, narrowed_interval, unify};
use super::interval::LENGTH_FIELD;
use super::table::{call, resolve};
use super::text_types::{comparable, is_constant_of, text_type_of};
use super::types::{PgType, Target, kind_of, literal_text, max_digits, no_overload_error};
use super::{Bound, flink_call, invalid};
use crate::expr::float_keys::with_float_equality;
use crate::expr::types::MAX_PRECISION;
use crate::expr::{
    EvalContext, ScalarExpr, literal, literal_boolean, literal_int, literal_null, literal_string,
};

pub(super) const DISTINCT: &str = "IS DISTINCT FROM";
pub(super) const NOT_DISTINCT: &str = "IS NOT DISTINCT FROM";

pub(super) fn cast_to_type(expr: ScalarExpr, pg_type: PgType, ctx: &EvalContext) -> Bound {
    cast_to(expr, &Target::Plain(pg_type), ctx)
}

/// Casts an expression of unknown type to `pg_type`. Other expressions are unchanged.
pub(super) fn resolve_unknown(expr: ScalarExpr, pg_type: PgType, ctx: &EvalContext) -> Bound {
    if PgType::of_expr(&expr) == PgType::Unknown { cast_to_type(expr, pg_type, ctx) } else { Ok(expr) }
}

/// Converts two operands to the type in which they are compared or combined.
fn coerce_operands(
    left: ScalarExpr,
    right: ScalarExpr,
    ctx: &EvalContext,
) -> Result<[ScalarExpr; 2], SqlError> {
    let a = PgType::of_expr(&left);
    let b = PgType::of_expr(&right);
    let target = match (a.min(b), a.max(b)) {
        (PgType::Unknown, _) => {
            Target::without_modifiers(kind_of(if a == PgType::Unknown { &right } else { &left }))
        }
        (low, PgType::Real) if low < PgType::Real && low.is_number() => Target::Plain(PgType::Double),
        (_, PgType::Array | PgType::Other | PgType::Text) => return Ok([left, right]),
        (low, high) if low.converts_to(high) => Target::Plain(high),
        _ => return Ok([left, right]),
    };
    let convert = |expr: ScalarExpr| match PgType::of_expr(&expr) {
        PgType::Text | PgType::Array | PgType::Other => Ok(expr),
        _ => cast_to(expr, &target, ctx),
    };
    Ok([convert(left)?, convert(right)?])
}

/// The fields of a row constructor.
fn row_fields(expr: &ScalarExpr) -> Option<&[ScalarExpr]> {
    if let ScalarExpr::Call { function: "ROW", args, .. } = expr { Some(args) } else { None }
}

/// Trims insignificant trailing blanks in a comparison of a `char(n)` column with literals. Does nothing
/// unless a literal has trailing blanks.
pub(super) fn without_padding(
    operands: Vec<ScalarExpr>,
    ctx: &EvalContext,
) -> Result<Vec<ScalarExpr>, SqlError> {
    let is_char_column = |expr: &ScalarExpr| {
        matches!(expr, ScalarExpr::Column { .. }) && matches!(kind_of(expr), TypeKind::Char(_))
    };
    let is_padded = |expr: &ScalarExpr| {
        PgType::of_expr(expr) == PgType::Unknown && literal_text(expr).is_some_and(|text| text.ends_with(' '))
    };
    if !operands.iter().any(is_char_column) || !operands.iter().any(is_padded) {
        return Ok(operands);
    }

    let trim = |expr: ScalarExpr| {
        if is_char_column(&expr) || is_padded(&expr) { call("rtrim", vec![expr], ctx) } else { Ok(expr) }
    };
    operands.into_iter().map(trim).collect()
}

/// Joins conditions with AND or OR.
pub(super) fn combine_conditions(operator: &str, mut conditions: Vec<ScalarExpr>) -> Bound {
    match conditions.len() {
        0 => Ok(literal_boolean(operator == "AND")),
        1 => Ok(conditions.remove(0)),
        _ => flink_call(operator, conditions),
    }
}

/// Binds a comparison: `=`, `<>`, `<`, `<=`, `>`, `>=` or `IS [NOT] DISTINCT FROM`.
pub(super) fn compare(operator: &str, left: ScalarExpr, right: ScalarExpr, ctx: &EvalContext) -> Bound {
    if let Some((left, right)) = row_fields(&left).zip(row_fields(&right)) {
        return compare_rows(operator, left, right, ctx);
    }

    let [left_type, right_type] = [&left, &right].map(|side| PgType::of_expr(side).name());
    let text_type = text_type_of(&left).or_else(|| text_type_of(&right));
    if text_type == Some(TextType::Jsonb) && matches!(operator, "<" | "<=" | ">" | ">=") {
        let message =
            format!("the operator {operator} is not supported for jsonb: cast the result of ->> instead");
        return Err(invalid(SqlState::FeatureNotSupported.error(message)));
    }
    let [left, right] =
        coerce_operands(comparable(left, text_type, ctx)?, comparable(right, text_type, ctx)?, ctx)?;
    let both_are = |pg_type| [&left, &right].iter().all(|side| PgType::of_expr(side) == pg_type);

    if both_are(PgType::Interval) {
        let length = |side| flink_call("FIELD", vec![side, literal_string(LENGTH_FIELD)]);
        return flink_call(operator, vec![length(left)?, length(right)?]);
    }

    let left_digits = max_digits(&left);
    let right_digits = max_digits(&right);
    if both_are(PgType::Numeric)
        && left_digits.0.max(right_digits.0) + left_digits.1.max(right_digits.1) > MAX_PRECISION.into()
    {
        return compare_wide(operator, left, right, ctx);
    }

    let comparison = flink_call(operator, vec![left, right]).map_err(|_| {
        invalid(
            SqlState::UndefinedFunction
                .error(format!("operator does not exist: {left_type} {operator} {right_type}")),
        )
    })?;
    Ok(if ctx.legacy.has_signed_zero_keys { comparison } else { with_float_equality(comparison) })
}

/// Compares numbers whose common type needs more than 38 digits, which Flink would round.
fn compare_wide(operator: &str, left: ScalarExpr, right: ScalarExpr, ctx: &EvalContext) -> Bound {
    let order = call("$compare", vec![left.clone(), right.clone()], ctx)?;
    if !operator.starts_with("IS") {
        return flink_call(operator, vec![order, literal_int(0)]);
    }
    let are_null =
        flink_call("AND", vec![flink_call("IS NULL", vec![left])?, flink_call("IS NULL", vec![right])?])?;
    let same = flink_call("OR", vec![are_null, flink_call(NOT_DISTINCT, vec![order, literal_int(0)])?])?;
    if operator == DISTINCT { flink_call("NOT", vec![same]) } else { Ok(same) }
}

/// Compares two row constructors. They are equal if all fields are. Otherwise the first unequal pair of
/// fields decides.
fn compare_rows(operator: &str, left: &[ScalarExpr], right: &[ScalarExpr], ctx: &EvalContext) -> Bound {
    if left.len() != right.len() || left.is_empty() {
        return Err(invalid("unequal number of entries in row expressions"));
    }
    let compare_field =
        |operator: &str, at: usize| compare(operator, left[at].clone(), right[at].clone(), ctx);
    let compare_all = || (0..left.len()).map(|at| compare_field(operator, at)).collect::<Result<Vec<_>, _>>();
    match operator {
        "=" | NOT_DISTINCT => combine_conditions("AND", compare_all()?),
        "<>" | DISTINCT => combine_conditions("OR", compare_all()?),
        _ => {
            let mut branches = Vec::new();
            for at in 0..left.len() - 1 {
                branches.extend([
                    flink_call("IS NOT TRUE", vec![compare_field("=", at)?])?,
                    compare_field(operator, at)?,
                ]);
            }
            branches.push(compare_field(operator, left.len() - 1)?);
            if branches.len() == 1 { Ok(branches.remove(0)) } else { flink_call("CASE", branches) }
        }
    }
}

/// Builds `IS NULL` or `IS NOT NULL`. For a row constructor, the test must hold for every field.
pub(super) fn null_test(test: &str, value: ScalarExpr) -> Bound {
    match row_fields(&value) {
        Some(fields) => combine_conditions(
            "AND",
            fields.iter().map(|field| flink_call(test, vec![field.clone()])).collect::<Result<_, _>>()?,
        ),
        None => flink_call(test, vec![value]),
    }
}

/// Binds `value IN (list)`.
pub(super) fn is_in(value: ScalarExpr, list: Vec<ScalarExpr>, ctx: &EvalContext) -> Bound {
    let text_type = list.iter().chain([&value]).find_map(text_type_of);
    let value = comparable(value, text_type, ctx)?;
    let list: Vec<_> =
        list.into_iter().map(|item| comparable(item, text_type, ctx)).collect::<Result<_, _>>()?;

    let pg_type = PgType::of_expr(&value);
    let can_use_flink_in =
        pg_type.is_integer() || matches!(pg_type, PgType::Text | PgType::Date | PgType::Boolean);
    let is_compatible = |item: &ScalarExpr| {
        let other = PgType::of_expr(item);
        other == pg_type || other == PgType::Unknown || other.is_integer() && pg_type.is_integer()
    };
    if can_use_flink_in && !list.is_empty() && list.iter().all(is_compatible) {
        let items = list.into_iter().map(|item| resolve_unknown(item, pg_type, ctx));
        return flink_call("IN", std::iter::once(Ok(value)).chain(items).collect::<Result<_, _>>()?);
    }
    combine_conditions(
        "OR",
        list.into_iter().map(|item| compare("=", value.clone(), item, ctx)).collect::<Result<_, _>>()?,
    )
}

/// Coerces an array and a value to a common element type.
pub(super) fn coerce_array_and_element(
    array: ScalarExpr,
    value: ScalarExpr,
    ctx: &EvalContext,
) -> Result<[ScalarExpr; 2], SqlError> {
    let array = match PgType::of_expr(&array) {
        PgType::Unknown => {
            cast_to(array, &Target::Array(Box::new(Target::without_modifiers(kind_of(&value)))), ctx)?
        }
        _ => array,
    };
    let TypeKind::Array(element) = kind_of(&array) else {
        return Err(invalid(format!("expected an array, found {}", PgType::of_expr(&array).name())));
    };
    let value = unify("array", vec![value, literal_null((**element).clone())], ctx)?.swap_remove(0);
    let kind = super::types::array_of(kind_of(&value).clone());
    Ok([cast_to(array, &Target::Exact(kind), ctx)?, value])
}

/// The elements of an array that is a constructor or a constant.
pub(super) fn elements(array: &ScalarExpr) -> Option<Vec<ScalarExpr>> {
    match (array, kind_of(array)) {
        (ScalarExpr::Call { function: "ARRAY", args, .. }, _) => Some(args.clone()),
        (ScalarExpr::Literal { value, .. }, TypeKind::Array(element)) => {
            let values = value.as_list::<i32>().iter().next()??;
            let data_type = (**element).clone().with_nullable(true);
            Some((0..values.len()).map(|at| literal(values.slice(at, 1), data_type.clone())).collect())
        }
        _ => None,
    }
}

/// Binds `value operator ANY (array)`, or `ALL (array)` if `is_all`.
pub(super) fn quantified(
    operator: &str,
    value: ScalarExpr,
    array: ScalarExpr,
    is_all: bool,
    ctx: &EvalContext,
) -> Bound {
    let [array, converted] = coerce_array_and_element(array, value.clone(), ctx)?;
    let array = fold_constant(array, ctx);
    match (elements(&array), operator, is_all) {
        (Some(list), "=", false) => is_in(value, list, ctx),
        (Some(list), "<>", true) => flink_call("NOT", vec![is_in(value, list, ctx)?]),
        _ => call(
            "$quantified",
            vec![array, converted, literal_string(operator), literal_boolean(is_all)],
            ctx,
        ),
    }
}

/// The value and the array of a bound `value = ANY (array)` whose elements are not known yet.
pub fn any_equality(condition: &ScalarExpr) -> Option<[&ScalarExpr; 2]> {
    let ScalarExpr::Call { function: "$quantified", args, .. } = condition else { return None };
    let [array, value, operator, is_all] = &args[..] else { return None };
    (literal_text(operator) == Some("=") && *is_all == literal_boolean(false)).then_some([value, array])
}

/// Binds `+`, `-`, `*`, `/`, `%` or a bitwise operator.
pub(super) fn arithmetic(operator: &str, left: ScalarExpr, right: ScalarExpr, ctx: &EvalContext) -> Bound {
    use PgType as P;
    let a = P::of_expr(&left);
    let b = P::of_expr(&right);
    let is_time_point = |pg_type: P| pg_type.is_datetime() || pg_type == P::Time;
    let is_swapped = match operator {
        "+" => is_time_point(b) && !is_time_point(a) || (a, b) == (P::Time, P::Date),
        "*" => b == P::Interval && a != P::Interval,
        _ => false,
    };
    if is_swapped {
        return arithmetic(operator, right, left, ctx);
    }

    let operands = match (a, b) {
        (P::Interval, P::Unknown) if matches!(operator, "*" | "/") => [left, right],
        (P::Timestamp | P::TimestampTz | P::Time, P::Unknown) => {
            let is_time_point = operator == "-"
                && literal_text(&right).is_some_and(|text| super::input::parse_datetime(text, a).is_ok());
            [left, cast_to_type(right, if is_time_point { a } else { P::Interval }, ctx)?]
        }
        (P::Date, P::Unknown) if literal_text(&right).is_none() => {
            [left, cast_to_type(right, P::Integer, ctx)?]
        }
        (P::Date, P::Interval) => [cast_to_type(left, P::Timestamp, ctx)?, right],
        (P::Unknown, _) | (_, P::Unknown) => coerce_operands(left, right, ctx)?,
        _ => [left, right],
    };
    let [left, right] = operands;
    let right = if P::of_expr(&right) == P::Interval { fold_constant(right, ctx) } else { right };
    if matches!(operator, "+" | "-") && is_fixed_shift(&left, &right, ctx) {
        return flink_call(operator, vec![left, narrowed_interval(right)]);
    }
    resolve(operator, vec![left, right], ctx).unwrap_or_else(|args| {
        let no_overload = no_overload_error(operator, &args);
        flink_call(operator, args).map_err(|_| no_overload)
    })
}

/// Whether `interval` is a constant that Flink's `+` and `-` apply to `timestamp` as PostgreSQL does.
/// Interval joins and temporal filters recognize only Flink's operators.
fn is_fixed_shift(timestamp: &ScalarExpr, interval: &ScalarExpr, ctx: &EvalContext) -> bool {
    let Some(interval) = constant_interval(interval)
        .filter(|interval| interval.months == 0 && interval.flink_literal().is_some())
    else {
        return false;
    };
    match kind_of(timestamp) {
        TypeKind::Timestamp(3..) => true,
        TypeKind::TimestampLtz(3..) => interval.days == 0 || ctx.time_zone == Zone::UTC,
        _ => false,
    }
}

/// Binds `||`, which concatenates texts or arrays.
pub(super) fn concatenate(left: ScalarExpr, right: ScalarExpr, ctx: &EvalContext) -> Bound {
    let is_jsonb = |side: &ScalarExpr| text_type_of(side) == Some(TextType::Jsonb);
    let may_be_jsonb = |side: &ScalarExpr| is_jsonb(side) || is_constant_of(TextType::Jsonb, side);
    if (is_jsonb(&left) || is_jsonb(&right)) && may_be_jsonb(&left) && may_be_jsonb(&right) {
        let message = "the operator || is not supported for jsonb: to concatenate texts, cast it to text";
        return Err(invalid(SqlState::FeatureNotSupported.error(message)));
    }

    let singleton_array = |value| flink_call("ARRAY", vec![value]);
    match [&left, &right].map(PgType::of_expr) {
        [PgType::Array, PgType::Array | PgType::Unknown] | [PgType::Unknown, PgType::Array] => {
            call("array_cat", unify("array", vec![left, right], ctx)?, ctx)
        }
        [PgType::Array, _] => concatenate(left, singleton_array(right)?, ctx),
        [_, PgType::Array] => concatenate(singleton_array(left)?, right, ctx),
        types
            if types.contains(&PgType::Bytea)
                || !types.iter().any(|t| matches!(t, PgType::Text | PgType::Unknown)) =>
        {
            Err(no_overload_error("||", &[left, right]))
        }
        _ => flink_call(
            "||",
            vec![cast_to_type(left, PgType::Text, ctx)?, cast_to_type(right, PgType::Text, ctx)?],
        ),
    }
}

/// Binds `text LIKE pattern [ESCAPE escape]`, or ILIKE if `ignores_case`.
pub(super) fn like(
    text: ScalarExpr,
    pattern: Vec<ScalarExpr>,
    ignores_case: bool,
    ctx: &EvalContext,
) -> Bound {
    let mut args = vec![resolve_unknown(text, PgType::Text, ctx)?, call("$like_pattern", pattern, ctx)?];
    if ignores_case {
        args = args.into_iter().map(|arg| call("lower", vec![arg], ctx)).collect::<Result<_, _>>()?;
    }

    args[1] = fold_constant(args[1].clone(), ctx);
    if literal_text(&args[1]).is_none_or(|pattern| pattern.contains('\\')) {
        args.push(literal_string("\\"));
    }

    let no_overload = no_overload_error("~~", &args[..2]);
    flink_call("LIKE", args).map_err(|_| no_overload)
}
