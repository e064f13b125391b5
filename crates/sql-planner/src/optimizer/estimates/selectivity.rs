//! Estimates the share of rows that satisfy a condition.

use std::collections::BTreeMap;

use arrow::array::{Array, AsArray};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float32Type, Float64Type, TimeUnit};
use streamkeeper_sql_expr::expr::types::is_numeric;
use streamkeeper_sql_expr::expr::{ScalarExpr, operands};
use streamkeeper_sql_expr::integer_columns::widen;
use streamkeeper_types::schema::TypeKind;

use super::{ColumnEstimate, key_domain};

/// The selectivity of an equality, a pattern match or a NULL test when there are no statistics.
const MATCH_SELECTIVITY: f64 = 0.1;

/// The selectivity of a condition for which there is no better estimate.
const DEFAULT_SELECTIVITY: f64 = 1.0 / 3.0;

const MILLISECONDS_PER_DAY: f64 = 86_400_000.0;

/// The share of rows for which all `conditions` are true.
pub(in crate::optimizer) fn selectivity(conditions: &[&ScalarExpr], columns: &[ColumnEstimate]) -> f64 {
    let mut share = 1.0;
    // Intersect the range bounds of each column first, because they are not independent.
    let mut ranges: BTreeMap<usize, (f64, f64)> = BTreeMap::new();
    for condition in conditions.iter().flat_map(|condition| operands("AND", condition)) {
        let Some(bound) = RangeBound::of(condition, columns) else {
            share *= conjunct_selectivity(condition, columns);
            continue;
        };
        let (low, high) = ranges.entry(bound.column).or_insert((0.0, 1.0));
        if bound.is_upper {
            *high = high.min(bound.quantile);
        } else {
            *low = low.max(bound.quantile);
        }
    }

    for (column, (low, high)) in ranges {
        share *= (high - low).max(1.0 / columns[column].max_distinct);
    }
    share
}

fn conjunct_selectivity(condition: &ScalarExpr, columns: &[ColumnEstimate]) -> f64 {
    let ScalarExpr::Call { function, args, .. } = condition else { return DEFAULT_SELECTIVITY };
    let null_fraction = || match &args[0] {
        ScalarExpr::Column { index, .. } => columns[*index].null_fraction.unwrap_or(MATCH_SELECTIVITY),
        _ => MATCH_SELECTIVITY,
    };
    match *function {
        "OR" => {
            let misses =
                operands("OR", condition).into_iter().map(|branch| 1.0 - selectivity(&[branch], columns));
            1.0 - misses.product::<f64>()
        }
        "NOT" => 1.0 - selectivity(&[&args[0]], columns),
        "IS TRUE" | "IS NOT FALSE" => selectivity(&[&args[0]], columns),
        "=" | "IS NOT DISTINCT FROM" => equality_selectivity(args, columns),
        "<>" | "IS DISTINCT FROM" => 1.0 - equality_selectivity(args, columns),
        "IS NULL" => null_fraction(),
        "IS NOT NULL" => 1.0 - null_fraction(),
        "LIKE" => MATCH_SELECTIVITY,
        "NOT LIKE" => 1.0 - MATCH_SELECTIVITY,
        _ => DEFAULT_SELECTIVITY,
    }
}

fn equality_selectivity(args: &[ScalarExpr], columns: &[ColumnEstimate]) -> f64 {
    let compared: Vec<ColumnEstimate> =
        args.iter().filter_map(cast_column).map(|(at, _)| columns[at]).collect();
    // Trust the estimate only with a distinct count or a range. Otherwise the only bound on distinct values
    // is the row count, which is too weak.
    let is_informative = |column: &ColumnEstimate| column.distinct.is_some() || column.range.is_some();
    if compared.is_empty() {
        return MATCH_SELECTIVITY;
    }

    let share = 1.0 / key_domain(compared.iter().copied());
    if compared.iter().any(is_informative) { share } else { share.max(MATCH_SELECTIVITY) }
}

/// A comparison of a column with a constant.
struct RangeBound {
    column: usize,
    is_upper: bool,
    /// The share of the column's range that is below the constant.
    quantile: f64,
}

impl RangeBound {
    fn of(condition: &ScalarExpr, columns: &[ColumnEstimate]) -> Option<Self> {
        let ScalarExpr::Call { function: function @ ("<" | "<=" | ">" | ">="), args, .. } = condition else {
            return None;
        };
        let is_mirrored = matches!(args[0], ScalarExpr::Literal { .. });
        let (column, kind) = cast_column(&args[usize::from(is_mirrored)])?;
        let value = literal_value(&args[usize::from(!is_mirrored)], kind)?;
        let (min, max) = columns[column].range?;

        let quantile = (value - min) / (max - min);
        let is_upper = function.starts_with('<') != is_mirrored;
        quantile.is_finite().then(|| Self { column, is_upper, quantile: quantile.clamp(0.0, 1.0) })
    }
}

/// The index and type of the column that an expression reads, looking through casts.
fn cast_column(expr: &ScalarExpr) -> Option<(usize, &TypeKind)> {
    match expr {
        ScalarExpr::Column { index, data_type, .. } => Some((*index, &data_type.kind)),
        ScalarExpr::Cast { input, .. } => cast_column(input),
        _ => None,
    }
}

/// Converts a literal to the unit that the statistics of a `kind` column use: days for a date, milliseconds
/// for a timestamp.
fn literal_value(expr: &ScalarExpr, kind: &TypeKind) -> Option<f64> {
    let ScalarExpr::Literal { value, .. } = expr else { return None };
    if value.is_null(0) {
        return None;
    }

    let integer = || widen(value).map(|values| values[0] as f64);
    let milliseconds = match value.data_type() {
        ArrowType::Date32 => integer()? * MILLISECONDS_PER_DAY,
        ArrowType::Timestamp(TimeUnit::Millisecond, _) => integer()?,
        ArrowType::Timestamp(TimeUnit::Microsecond, _) => integer()? / 1e3,
        ArrowType::Timestamp(TimeUnit::Nanosecond, _) => integer()? / 1e6,
        _ if !is_numeric(kind) => return None,
        ArrowType::Float32 => return Some(value.as_primitive::<Float32Type>().value(0).into()),
        ArrowType::Float64 => return Some(value.as_primitive::<Float64Type>().value(0)),
        ArrowType::Decimal128(_, scale) => {
            return Some(
                value.as_primitive::<Decimal128Type>().value(0) as f64 / 10_f64.powi((*scale).into()),
            );
        }
        _ => return integer(),
    };
    Some(if *kind == TypeKind::Date { milliseconds / MILLISECONDS_PER_DAY } else { milliseconds })
}
