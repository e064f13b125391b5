//! PostgreSQL's casts, and the common type of the branches of CASE, UNION and the like.
//!
//! Invariant: a value that does not fit the target type is an error. A string literal is parsed while it is
//! bound, and keeps the digits that it is written with.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, StringArray};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::TextType;
use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind};
use streamkeeper_types::zone::Zone;

use super::datetime::{Unit, instant_to_local, local_to_instant};
use super::interval::{Interval, is_interval};
use super::kernel::{
    Bytes, DAY, Input, Numeric, Output, Result, element_type, fail, list_array, out_of_range,
};
use super::table::{FIRST_ARGUMENT_TYPE, Overload, TEXT, overload};
use super::text_types::{is_constant_of, normalized, text_type_of};
use super::types::{
    PARAMETER, PgType, Target, UNCONSTRAINED_NUMERIC, array_of, decimal, kind_of, literal_integer,
    literal_text, max_digits, without_trailing_zeros,
};
use super::{Bound, flink_call, has_corrections, input, invalid, output, to_sql_error};
use crate::expr::cast_text::decimal_text;
use crate::expr::eval::Args;
use crate::expr::infer::typed_call;
use crate::expr::subset::unnamed_batch;
use crate::expr::types::{MAX_PRECISION, exact_digits, scale_of};
use crate::expr::zone_use::cast_uses_zone;
use crate::expr::{EvalContext, ScalarExpr, cast, common_type, compile, fold, literal, literal_null};

const CAST: &str = "cast";
const UNPADDED: &str = "$unpadded";

pub(super) const TABLE: &[Overload] = &[
    overload(CAST, "A", FIRST_ARGUMENT_TYPE, convert_argument),
    overload(UNPADDED, "N", TEXT, strict!(|a, value: Numeric| unpadded_text(&value))),
];

pub(super) fn unpadded_text(value: &Numeric) -> String {
    let (unscaled, scale) = without_trailing_zeros(value.unscaled, value.scale);
    decimal_text(unscaled, scale)
}

/// The kernel that casts its argument to the type of its result.
pub(super) fn convert_argument(args: &Args<'_>) -> Result<ArrayRef> {
    convert(args.values[0].array(), &args.types[0], args.data_type, args.ctx.time_zone)
}

/// Evaluates a constant expression to an array of length 1.
pub fn evaluate(expr: &ScalarExpr, ctx: &EvalContext) -> std::result::Result<ArrayRef, SqlError> {
    let row = unnamed_batch(Vec::new(), 1).map_err(|error| invalid(error.to_string()))?;
    let value = compile(expr, ctx).map_err(to_sql_error)?.eval(&row).map_err(invalid)?;
    Ok(Arc::clone(value.array()))
}

/// Folds a constant expression to a literal. Other expressions are returned unchanged.
pub(super) fn fold_constant(expr: ScalarExpr, ctx: &EvalContext) -> ScalarExpr {
    let is_call = matches!(expr, ScalarExpr::Call { function, .. } if function != PARAMETER);
    if (is_call || matches!(expr, ScalarExpr::Cast { .. })) && expr.is_constant() {
        fold(&expr, ctx)
    } else {
        expr
    }
}

/// The Flink type of a cast's result.
fn result_kind(expr: &ScalarExpr, target: &Target, zone: Zone) -> Result<TypeKind> {
    let from = kind_of(expr);
    let text = literal_text(expr);
    let precision = |to| match (from, text) {
        (TypeKind::Timestamp(digits) | TypeKind::TimestampLtz(digits), _) => Ok((*digits).max(3)),
        (TypeKind::Date, _) => Ok(3),
        (_, Some(text)) => {
            input::parse_datetime(text, to).map(|at| if at.instant(zone) % 1000 == 0 { 3 } else { 6 })
        }
        _ => Ok(6),
    };
    Ok(match (target, text) {
        (Target::Exact(kind), _) => kind.clone(),
        (Target::Array(element), _) => array_of(match (from, text) {
            (TypeKind::Array(from), _) => result_kind(&literal_null((**from).clone()), element, zone)?,
            (_, Some(text)) if **element == Target::Plain(PgType::Numeric) => {
                numeric_kind(input::array(text)?.iter().flatten().map(String::as_str))?
            }
            _ => result_kind(&literal_null(TypeKind::Null.into()), element, zone)?,
        }),
        (Target::Plain(PgType::Numeric), Some(text)) => numeric_kind([text].into_iter())?,
        (Target::Plain(PgType::Numeric), None) => match from {
            TypeKind::Decimal { .. } => from.clone(),
            TypeKind::Null => decimal(1, 0),
            _ => decimal(max_digits(expr).0, max_digits(expr).1),
        },
        (Target::Plain(to @ PgType::Timestamp), _) if PgType::of(from) != *to => {
            TypeKind::Timestamp(precision(*to)?)
        }
        (Target::Plain(to @ PgType::TimestampTz), _) if PgType::of(from) != *to => {
            TypeKind::TimestampLtz(precision(*to)?)
        }
        (Target::Plain(PgType::Timestamp | PgType::TimestampTz), _) => from.clone(),
        (Target::Plain(PgType::Text), _)
            if matches!(from, TypeKind::Varchar(_)) && TextType::of(from).is_none() =>
        {
            from.clone()
        }
        (Target::Plain(to), _) => to.kind(),
    })
}

/// The DECIMAL type that holds all of these numeric literals without rounding.
fn numeric_kind<'a>(texts: impl Iterator<Item = &'a str>) -> Result<TypeKind> {
    let mut whole = 0;
    let mut scale = 0;
    for text in texts {
        let value = input::numeric(text, MAX_PRECISION.into()).or_else(|_| input::numeric(text, 16))?;
        let precision = value.unscaled.unsigned_abs().checked_ilog10().map_or(0, |digits| digits + 1);
        (whole, scale) = (precision.saturating_sub(value.scale).max(whole), value.scale.max(scale));
    }
    Ok(decimal(whole, scale))
}

/// Whether PostgreSQL has the cast.
fn can_cast(from: &TypeKind, to: &TypeKind) -> bool {
    use PgType as P;
    if let TypeKind::Array(to) = to {
        let element = if let TypeKind::Array(from) = from { &from.kind } else { from };
        return matches!(P::of(from), P::Array | P::Text) && can_cast(element, &to.kind);
    }
    match (P::of(from), P::of(to)) {
        (P::Other, _) | (_, P::Other) => false,
        (P::Unknown | P::Text, _) | (_, P::Text) | (P::Boolean, P::Integer) | (P::Integer, P::Boolean) => {
            true
        }
        (P::Timestamp | P::TimestampTz | P::Interval, P::Time) | (P::Time, P::Interval) => true,
        (from, to) => {
            from == to || from.is_number() && to.is_number() || from.is_datetime() && to.is_datetime()
        }
    }
}

/// Whether Flink's cast has the same result and cannot fail, which lets the optimizer move it.
fn is_lossless(from: &TypeKind, to: &TypeKind) -> bool {
    match (from, to, exact_digits(from).zip(exact_digits(to))) {
        (TypeKind::Decimal { .. }, to, _) if PgType::of(to).is_integer() => false,
        (.., Some(((precision, scale), (to_precision, to_scale)))) => {
            scale <= to_scale && precision - scale <= to_precision - to_scale
        }
        (_, TypeKind::Double, _) => PgType::of(from).is_integer() || *from == TypeKind::Float,
        (TypeKind::Char(_) | TypeKind::Varchar(_), TypeKind::Varchar(_), _) => TextType::of(to).is_none(),
        (TypeKind::Date, TypeKind::Timestamp(..=6), _) => true,
        _ => false,
    }
}

fn is_record_to_text(from: &TypeKind, to: &TypeKind) -> bool {
    matches!(from, TypeKind::Row(_)) && !is_interval(from) && PgType::of(to) == PgType::Text
}

fn empty_list(data_type: &DataType) -> Result<ArrayRef> {
    let null = arrow::array::new_null_array(&data_type.to_arrow(), 1);
    Ok(arrow::array::make_array(null.to_data().into_builder().nulls(None).build()?))
}

/// Builds an explicit or implicit cast. If PostgreSQL lacks the cast, Flink's is used.
pub fn cast_to(expr: ScalarExpr, target: &Target, ctx: &EvalContext) -> Bound {
    let clock = literal_text(&expr).and_then(|text| match text {
        "now" => Some("NOW"),
        "today" => Some("CURRENT_DATE"),
        _ => None,
    });
    if let (Some(clock), Target::Plain(to)) = (clock, target)
        && to.is_datetime()
    {
        return cast_to(flink_call(clock, vec![])?, target, ctx);
    }

    let kind = result_kind(&expr, target, ctx.time_zone).map_err(invalid)?;
    let to = DataType { kind, nullable: expr.data_type().nullable };
    if cast_uses_zone(kind_of(&expr), &to.kind) {
        ctx.record_zone_use();
    }

    match &expr {
        ScalarExpr::Call { function: PARAMETER, args, .. } => {
            let index = literal_integer(&args[0]).unwrap_or_default() as usize;
            let inferred = ctx.parameters.as_ref().map(|parameters| parameters.infer(index, &to));
            cast_to(literal_null(inferred.unwrap_or(to)), target, ctx)
        }
        _ if *kind_of(&expr) == to.kind => Ok(expr),
        _ if *kind_of(&expr) == TypeKind::Null => Ok(literal_null(to)),
        _ if PgType::of(kind_of(&expr)) != PgType::Text && TextType::of(&to.kind).is_some() => {
            let name = TextType::of(&to.kind).map_or("text", TextType::name);
            Err(invalid(
                SqlState::CannotCoerce
                    .error(format!("cannot cast type {} to {name}", PgType::of_expr(&expr).name())),
            ))
        }
        _ if *kind_of(&expr) == UNCONSTRAINED_NUMERIC
            && PgType::of(&to.kind) == PgType::Text
            && !ctx.legacy.has_earlier_postgres_types =>
        {
            cast_to(
                typed_call(UNPADDED, vec![expr], DataType::string().with_nullable(to.nullable)),
                target,
                ctx,
            )
        }
        // Build an empty array directly, because a ROW element type has no cast from text.
        _ if matches!(to.kind, TypeKind::Array(_)) && literal_text(&expr) == Some("{}") => {
            Ok(literal(empty_list(&to).map_err(invalid)?, to))
        }
        _ if is_record_to_text(kind_of(&expr), &to.kind) && has_corrections(ctx) => {
            Ok(typed_call(CAST, vec![expr], to))
        }
        _ if !can_cast(kind_of(&expr), &to.kind) => {
            let from = PgType::of_expr(&expr).name();
            let name = PgType::of(&to.kind).name();
            cast(expr, to, false).map_err(|_| {
                invalid(SqlState::CannotCoerce.error(format!("cannot cast type {from} to {name}")))
            })
        }
        ScalarExpr::Literal { value, data_type } => match convert(value, data_type, &to, ctx.time_zone) {
            Ok(value) => Ok(literal(value, to)),
            Err(error) => Err(invalid(error)),
        },
        _ if is_lossless(kind_of(&expr), &to.kind) => cast(expr, to, false).map_err(to_sql_error),
        _ => Ok(typed_call(CAST, vec![expr], to)),
    }
}

/// Applies PostgreSQL's assignment cast for a table column. Without such a cast, the value is left to
/// INSERT's type check.
pub fn assign(expr: ScalarExpr, column: &TypeKind, ctx: &EvalContext) -> Bound {
    let from = PgType::of_expr(&expr);
    let to = PgType::of(column);
    let is_same_category = from.is_number() && to.is_number() || from.is_datetime() && to.is_datetime();
    match to {
        _ if TextType::of(column).is_some() => cast_to(expr, &Target::Exact(column.clone()), ctx),
        // Cast to text without a length limit, because the sink enforces the column's length.
        PgType::Text if !matches!(from, PgType::Text | PgType::Other) => {
            cast_to(expr, &Target::Plain(to), ctx)
        }
        _ if is_same_category || from == PgType::Unknown || from == to && to == PgType::Interval => {
            cast_to(expr, &Target::Exact(column.clone()), ctx)
        }
        _ => Ok(expr),
    }
}

/// Converts expressions to their common type. `construct`, such as `CASE`, is named in the error message.
pub fn unify(
    construct: &str,
    exprs: Vec<ScalarExpr>,
    ctx: &EvalContext,
) -> std::result::Result<Vec<ScalarExpr>, SqlError> {
    let mismatch = |a: PgType, b: PgType| {
        invalid(SqlState::DatatypeMismatch.error(format!(
            "{construct} types {} and {} cannot be matched",
            a.name(),
            b.name()
        )))
    };
    let widest = exprs.iter().max_by_key(|expr| PgType::of_expr(expr));
    let Some((common, target)) =
        widest.map(|expr| (PgType::of_expr(expr), Target::without_modifiers(kind_of(expr))))
    else {
        return Ok(exprs);
    };
    if let Some(other) = exprs.iter().map(PgType::of_expr).find(|other| !other.converts_to(common)) {
        return Err(mismatch(other, common));
    }

    let target = common_text_type(&exprs).map_or(target, Target::Exact);
    let convert = |expr: ScalarExpr| match (PgType::of_expr(&expr), common) {
        (PgType::Array | PgType::Other, _) => Ok(expr),
        _ => cast_to(expr, &target, ctx),
    };
    let exprs: Vec<_> = exprs.into_iter().map(convert).collect::<std::result::Result<_, _>>()?;
    let kind = match common {
        PgType::Numeric => {
            let (whole, scale) =
                exprs.iter().map(max_digits).fold((0, 0), |a, b| (a.0.max(b.0), a.1.max(b.1)));
            decimal(whole, scale)
        }
        _ => {
            let types: Vec<_> = exprs.iter().map(|expr| expr.data_type().clone()).collect();
            common_type(&types).ok_or_else(|| mismatch(common, common))?.kind
        }
    };
    exprs.into_iter().map(|expr| cast_to(expr, &Target::Exact(kind.clone()), ctx)).collect()
}

/// The common type of expressions of which one is a `uuid`, `json` or `jsonb`. Constants take that type, because a
/// client's parameters arrive as `text`.
fn common_text_type(exprs: &[ScalarExpr]) -> Option<TypeKind> {
    let text_type = exprs.iter().find_map(text_type_of)?;
    let converts = |expr: &ScalarExpr| {
        text_type_of(expr).map_or(is_constant_of(text_type, expr), |other| other == text_type)
    };
    Some(if exprs.iter().all(converts) { text_type.kind() } else { PgType::Text.kind() })
}

/// Converts a constant `interval` to one of Flink's interval types, which windows require, if that is
/// lossless. Other expressions are returned unchanged.
pub(super) fn narrowed_interval(expr: ScalarExpr) -> ScalarExpr {
    constant_interval(&expr).and_then(Interval::flink_literal).unwrap_or(expr)
}

pub(super) fn constant_interval(expr: &ScalarExpr) -> Option<Interval> {
    match expr {
        ScalarExpr::Literal { value, data_type } if is_interval(&data_type.kind) => {
            *Interval::read(value).ok()?.first()?
        }
        _ => None,
    }
}

fn map_values<'a, T: Input<'a>, R: Output>(
    array: &'a ArrayRef,
    to: &DataType,
    convert: impl Fn(T) -> Result<R>,
) -> Result<ArrayRef> {
    let values = T::read(array)?.into_iter().map(|value| value.map(&convert).transpose());
    R::finish(values.collect::<Result<_>>()?, to)
}

/// Evaluates a cast that [`can_cast`] accepts.
fn convert(array: &ArrayRef, from: &DataType, to: &DataType, zone: Zone) -> Result<ArrayRef> {
    use PgType as P;
    if let (P::Text, Some(text_type)) = (P::of(&from.kind), TextType::of(&to.kind)) {
        return map_values(array, to, |text: &str| normalized(text_type, text));
    }
    match (P::of(&from.kind), P::of(&to.kind)) {
        (P::Unknown, _) => Ok(arrow::array::new_null_array(&to.to_arrow(), array.len())),
        (P::Boolean, P::Text) => {
            map_values(array, to, |value: bool| Ok(truncate_to_length(value.to_string(), &to.kind)))
        }
        (_, P::Text) => {
            let texts = output::format_values(array, from, zone)?.into_iter();
            String::finish(texts.map(|text| Some(truncate_to_length(text?, &to.kind))).collect(), to)
        }
        (P::Text, _) => parse(array, to, zone),
        (P::Array, _) => {
            let lists = array.as_list::<i32>();
            let rows = super::arrays::ranges(lists);
            let elements =
                super::arrays::take_rows(lists.values(), rows.iter().flatten().cloned().flatten())?;
            let lengths: Vec<_> = rows.iter().map(|rows| rows.as_ref().map(ExactSizeIterator::len)).collect();
            list_array(&lengths, convert(&elements, element_type(from)?, element_type(to)?, zone)?, to)
        }
        (P::Boolean, P::Integer) => map_values(array, to, |value: bool| Ok(i64::from(value))),
        (P::Integer, P::Boolean) => map_values(array, to, |value: i64| Ok(value != 0)),
        (P::Interval, P::Time) => map_values(array, to, |value: Interval| Ok(value.micros.rem_euclid(DAY))),
        (P::Interval, _) => map_values(array, to, |value: Interval| Ok(value)),
        (P::Time, P::Interval) => map_values(array, to, |micros: i64| Interval::new(0, 0, micros)),
        (from, _) if from.is_number() => convert_number(array, from, to),
        (P::Boolean | P::Bytea, _) => Ok(Arc::clone(array)),
        (from, target) => map_values(array, to, |value: i64| {
            let wall = match from {
                _ if from == target => return Ok(value),
                P::Date => value.checked_mul(DAY).ok_or_else(|| out_of_range(PgType::Timestamp))?,
                P::TimestampTz => instant_to_local(zone, value),
                _ => value,
            };
            Ok(match target {
                P::Date => wall.div_euclid(DAY),
                P::Time => wall.rem_euclid(DAY),
                P::TimestampTz => local_to_instant(zone, wall),
                _ => wall,
            })
        }),
    }
}

fn truncate_to_length(mut text: String, kind: &TypeKind) -> String {
    if let TypeKind::Varchar(length @ ..MAX_LENGTH) = kind
        && let Some((end, _)) = text.char_indices().nth(*length as usize)
    {
        text.truncate(end);
    }
    text
}

/// Converts a float to `numeric`, with 6 significant digits for `real` and 15 for `double precision`.
pub(super) fn float_to_numeric(value: f64, from: PgType, scale: u32) -> Result<Numeric> {
    if !value.is_finite() {
        return fail("cannot convert NaN or infinity to numeric");
    }
    input::numeric(&format!("{value:.*e}", if from == PgType::Real { 5 } else { 14 }), scale)
}

fn convert_number(array: &ArrayRef, from: PgType, to: &DataType) -> Result<ArrayRef> {
    let target = PgType::of(&to.kind);
    match (from.is_float(), target) {
        (true, PgType::Real | PgType::Double) => map_values(array, to, |value: f64| Ok(value)),
        (true, PgType::Numeric) => {
            map_values(array, to, |value: f64| float_to_numeric(value, from, scale_of(to)))
        }
        (true, _) => map_values(array, to, |value: f64| match value.round_ties_even() {
            whole if (i64::MIN as f64..i64::MAX as f64).contains(&whole) => Ok(whole as i64),
            _ => Err(out_of_range(target)),
        }),
        (false, PgType::Real | PgType::Double) => map_values(array, to, |value: Numeric| match value {
            // Divide directly if both operands are exact doubles, which rounds correctly.
            Numeric { unscaled, scale: ..=22 } if unscaled.abs() < 1 << 53 && target == PgType::Double => {
                Ok(unscaled as f64 / 10i128.pow(value.scale) as f64)
            }
            _ => input::float(&decimal_text(value.unscaled, value.scale), target),
        }),
        (false, _) => map_values(array, to, |value: Numeric| Ok(value)),
    }
}

fn parse(array: &ArrayRef, to: &DataType, zone: Zone) -> Result<ArrayRef> {
    let target = PgType::of(&to.kind);
    let datetime = |text: &str| input::parse_datetime(text, target);
    match target {
        PgType::Boolean => map_values(array, to, input::boolean),
        PgType::Numeric => map_values(array, to, |text: &str| input::numeric(text, scale_of(to))),
        PgType::Real | PgType::Double => map_values(array, to, |text: &str| input::float(text, target)),
        PgType::Bytea => map_values(array, to, |text: &str| input::bytea(text).map(Bytes)),
        PgType::Date => map_values(array, to, |text: &str| Ok(datetime(text)?.days)),
        PgType::Time => map_values(array, to, |text: &str| Ok(datetime(text)?.time)),
        PgType::Timestamp => map_values(array, to, |text: &str| Ok(datetime(text)?.local())),
        PgType::TimestampTz => map_values(array, to, |text: &str| Ok(datetime(text)?.instant(zone))),
        PgType::Interval => map_values(array, to, |text: &str| input::interval(text, Unit::Second)),
        PgType::Array => {
            let lists = super::kernel::parse_text_argument(array, input::array)?;
            let lengths: Vec<_> = lists.iter().map(|list| list.as_ref().map(Vec::len)).collect();
            let texts: ArrayRef = Arc::new(lists.into_iter().flatten().flatten().collect::<StringArray>());
            list_array(&lengths, convert(&texts, &DataType::string(), element_type(to)?, zone)?, to)
        }
        _ => map_values(array, to, |text: &str| input::integer(text, target)),
    }
}
