//! Classifies a join as a window join, an interval join or a regular join.

use arrow::array::{Array, AsArray};
use arrow::datatypes::Int64Type;
use streamkeeper_sql_expr::expr::error_values::split_checked;
use streamkeeper_sql_expr::expr::types::{is_approximate, is_string};
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_boolean};
use streamkeeper_sql_expr::spec::{JoinKind, WindowProperty};
use streamkeeper_types::schema::{DataType, TypeKind};

use crate::plan::{Node, Plan};

/// A join's strategy, equi-join keys and residual condition. Right-side indices are relative to the right
/// input.
#[derive(Debug, Clone)]
pub struct ClassifiedJoin {
    pub strategy: JoinStrategy,
    pub left_keys: Vec<usize>,
    pub right_keys: Vec<usize>,
    /// The remaining conditions, over the left columns followed by the right columns.
    pub residual: Vec<ScalarExpr>,
}

/// The join algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinStrategy {
    Window { left: (usize, usize), right: (usize, usize) },
    Interval { left_time: usize, right_time: usize, lower_ms: i64, upper_ms: i64 },
    Regular,
}

/// Whether this is a window join or an interval join, which never retracts a row.
pub(crate) fn is_append_join(plan: &Plan) -> bool {
    matches!(&plan.node, Node::Join { .. })
        && classify(plan).is_some_and(|c| c.strategy != JoinStrategy::Regular)
}

/// Whether a join is an *assertion*: an anti join whose condition either fails or is false. It raises the errors
/// of the right rows that its left rows meet. It is insert-only if its inputs are.
pub fn is_assertion(kind: JoinKind, condition: &[ScalarExpr]) -> bool {
    let mut checks = condition.iter().filter_map(split_checked);
    kind == JoinKind::Anti && checks.any(|(_, value)| *value == literal_boolean(false))
}

/// Whether the join discards the unmatched rows of its left input, and of its right input.
pub(crate) fn drops_unmatched_rows(kind: JoinKind) -> [bool; 2] {
    match kind {
        JoinKind::Inner | JoinKind::Semi => [true, true],
        JoinKind::Left | JoinKind::Anti => [false, true],
        JoinKind::Right => [true, false],
        JoinKind::Full => [false, false],
    }
}

/// Whether a condition on the joined row of two inputs reads several time attributes. Such a condition can
/// make the join an interval or window join.
pub(crate) fn compares_times(condition: &ScalarExpr, [left, right]: [&Plan; 2]) -> bool {
    let column = |at: usize| left.schema.get(at).unwrap_or_else(|| &right.schema[at - left.schema.len()]);
    condition.columns().into_iter().filter(|at| column(*at).is_time()).count() > 1
}

/// Whether equal values of these types are identical, so that one can replace the other. This is false for
/// floating-point types, where `0.0` equals `-0.0`.
pub(crate) fn has_exact_equality(a: &DataType, b: &DataType) -> bool {
    let is_same_type = a.kind == b.kind || (is_string(&a.kind) && is_string(&b.kind));
    is_same_type && !is_approximate(&a.kind) && !a.to_arrow().is_nested()
}

/// Splits a join's condition into keys, time bounds and a residual. Returns `None` for other nodes.
pub fn classify(plan: &Plan) -> Option<ClassifiedJoin> {
    let Node::Join { left, right, condition, kind, .. } = &plan.node else { return None };
    let left_column_count = left.schema.len();
    let (equal, residual) = equalities(condition, left_column_count);
    let (left_keys, right_keys): (Vec<usize>, Vec<usize>) = equal.into_iter().unzip();
    if let Some(classified) = as_window_join(left, right, &left_keys, &right_keys, &residual) {
        return Some(classified);
    }
    if let Some((strategy, residual)) = as_interval_join(left, right, left_column_count, &residual)
        && !matches!(kind, JoinKind::Semi | JoinKind::Anti)
        && !crate::plan::changelog::is_changelog(left)
        && !crate::plan::changelog::is_changelog(right)
    {
        return Some(ClassifiedJoin { strategy, left_keys, right_keys, residual });
    }
    Some(classify_equi_join(left, right, left_keys, right_keys, residual))
}

/// Chooses the strategy of an equi-join. An equality of the two rowtimes is an interval of length zero.
fn classify_equi_join(
    left: &Plan,
    right: &Plan,
    left_keys: Vec<usize>,
    right_keys: Vec<usize>,
    residual: Vec<ScalarExpr>,
) -> ClassifiedJoin {
    let rowtime_key = left_keys
        .iter()
        .zip(&right_keys)
        .position(|(l, r)| left.schema[*l].rowtime && right.schema[*r].rowtime);
    let strategy = match rowtime_key {
        Some(at) => JoinStrategy::Interval {
            left_time: left_keys[at],
            right_time: right_keys[at],
            lower_ms: 0,
            upper_ms: 0,
        },
        None => JoinStrategy::Regular,
    };
    ClassifiedJoin { strategy, left_keys, right_keys, residual }
}

/// Splits a condition into pairs of equated left and right columns, and the other conjuncts. Right positions
/// are relative to the right input.
pub fn equalities(
    condition: &[ScalarExpr],
    left_column_count: usize,
) -> (Vec<(usize, usize)>, Vec<ScalarExpr>) {
    let mut equal = Vec::new();
    let mut others = Vec::new();
    for conjunct in condition {
        match equated_columns(conjunct, left_column_count) {
            Some(pair) => equal.push(pair),
            None => others.push(conjunct.clone()),
        }
    }
    (equal, others)
}

fn equated_columns(expr: &ScalarExpr, left_column_count: usize) -> Option<(usize, usize)> {
    let ScalarExpr::Call { function: "=", args, .. } = expr else { return None };
    let [
        ScalarExpr::Column { index: a, data_type: ta, .. },
        ScalarExpr::Column { index: b, data_type: tb, .. },
    ] = args.as_slice()
    else {
        return None;
    };
    if ta.to_arrow() != tb.to_arrow() {
        return None;
    }
    match (*a < left_column_count, *b < left_column_count) {
        (true, false) => Some((*a, *b - left_column_count)),
        (false, true) => Some((*b, *a - left_column_count)),
        _ => None,
    }
}

fn as_window_join(
    left: &Plan,
    right: &Plan,
    left_keys: &[usize],
    right_keys: &[usize],
    residual: &[ScalarExpr],
) -> Option<ClassifiedJoin> {
    let find = |role: WindowProperty| {
        left_keys.iter().zip(right_keys).position(|(l, r)| {
            let l = left.schema[*l].window;
            let r = right.schema[*r].window;
            l.is_some_and(|(property, _)| property == role) && l == r
        })
    };

    let start = find(WindowProperty::Start)?;
    let end = find(WindowProperty::End)?;

    let without_window_keys = |keys: &[usize]| {
        keys.iter().enumerate().filter(|(i, _)| *i != start && *i != end).map(|(_, k)| *k).collect()
    };
    Some(ClassifiedJoin {
        strategy: JoinStrategy::Window {
            left: (left_keys[start], left_keys[end]),
            right: (right_keys[start], right_keys[end]),
        },
        left_keys: without_window_keys(left_keys),
        right_keys: without_window_keys(right_keys),
        residual: residual.to_vec(),
    })
}

/// Derives the bounds of `left_time - right_time` from comparisons of two event times, or of two processing
/// times.
fn as_interval_join(
    left: &Plan,
    right: &Plan,
    left_column_count: usize,
    conditions: &[ScalarExpr],
) -> Option<(JoinStrategy, Vec<ScalarExpr>)> {
    let column =
        |i: usize| if i < left_column_count { &left.schema[i] } else { &right.schema[i - left_column_count] };
    let are_times = |a: usize, b: usize| {
        (column(a).rowtime && column(b).rowtime) || (column(a).proctime && column(b).proctime)
    };

    let mut times: Option<(usize, usize)> = None;
    let mut lower = None::<i64>;
    let mut upper = None::<i64>;
    let mut residual = Vec::new();

    for condition in conditions {
        let Some((l, r, bound)) = time_bound(condition, left_column_count, &are_times) else {
            residual.push(condition.clone());
            continue;
        };
        if times.is_some_and(|t| t != (l, r)) {
            residual.push(condition.clone());
            continue;
        }

        times = Some((l, r));
        match bound {
            Bound::AtLeast(ms) => lower = Some(lower.map_or(ms, |b| b.max(ms))),
            Bound::AtMost(ms) => upper = Some(upper.map_or(ms, |b| b.min(ms))),
        }
    }

    let (left_time, right_time) = times?;
    let lower_ms = lower?;
    let upper_ms = upper?;
    Some((JoinStrategy::Interval { left_time, right_time, lower_ms, upper_ms }, residual))
}

enum Bound {
    AtLeast(i64),
    AtMost(i64),
}

/// Converts `left.time + x <= right.time + y` to a bound on `left.time - right.time`.
fn time_bound(
    condition: &ScalarExpr,
    left_column_count: usize,
    are_times: &dyn Fn(usize, usize) -> bool,
) -> Option<(usize, usize, Bound)> {
    let ScalarExpr::Call { function, args, .. } = condition else { return None };
    let [a, b] = args.as_slice() else { return None };
    let (a, a_offset) = column_with_offset(a)?;
    let (b, b_offset) = column_with_offset(b)?;
    if !are_times(a, b) || (a < left_column_count) == (b < left_column_count) {
        return None;
    }

    // Move the offsets to the right-hand side: `a - b <op> b_offset - a_offset`.
    let limit = b_offset.checked_sub(a_offset)?;
    let bound = match *function {
        "<=" => Bound::AtMost(limit),
        "<" => Bound::AtMost(limit.checked_sub(1)?),
        ">=" => Bound::AtLeast(limit),
        ">" => Bound::AtLeast(limit.checked_add(1)?),
        _ => return None,
    };
    if a < left_column_count {
        return Some((a, b - left_column_count, bound));
    }

    let mirrored = match bound {
        Bound::AtMost(ms) => Bound::AtLeast(ms.checked_neg()?),
        Bound::AtLeast(ms) => Bound::AtMost(ms.checked_neg()?),
    };
    Some((b, a - left_column_count, mirrored))
}

/// Splits an expression into a column and a constant offset in milliseconds.
fn column_with_offset(expr: &ScalarExpr) -> Option<(usize, i64)> {
    match expr {
        ScalarExpr::Column { index, .. } => Some((*index, 0)),
        ScalarExpr::Cast { input, data_type, .. } => {
            let is_timestamp = |k: &TypeKind| matches!(k, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_));
            let is_same_kind =
                std::mem::discriminant(&input.data_type().kind) == std::mem::discriminant(&data_type.kind);
            if is_timestamp(&data_type.kind) && is_same_kind { column_with_offset(input) } else { None }
        }
        ScalarExpr::Call { function: function @ ("+" | "-"), args, .. } => {
            let [a, b] = args.as_slice() else { return None };
            let (time, interval) = match (interval_literal_ms(a), interval_literal_ms(b)) {
                (None, Some(ms)) => (a, ms),
                (Some(ms), None) if *function == "+" => (b, ms),
                _ => return None,
            };
            let (column, offset) = column_with_offset(time)?;
            let offset = if *function == "+" {
                offset.checked_add(interval)?
            } else {
                offset.checked_sub(interval)?
            };
            Some((column, offset))
        }
        _ => None,
    }
}

fn interval_literal_ms(expr: &ScalarExpr) -> Option<i64> {
    match expr {
        ScalarExpr::Literal { value, data_type } if data_type.kind == TypeKind::IntervalDayTime => {
            let value = value.as_primitive::<Int64Type>();
            (value.len() == 1 && value.is_valid(0)).then(|| value.value(0))
        }
        _ => None,
    }
}
