//! Optimizer rule that turns a rank with an upper bound into an operator that stores only the first rows.

use arrow::array::AsArray;
use arrow::datatypes::{Int32Type, Int64Type};
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{Bound, Frame, SortKey, WindowProperty, number_call};
use streamkeeper_types::schema::TypeKind;

use super::calc::{calc_over, partition_pushable, with_filter};
use crate::plan::changelog::is_changelog;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::{Node, Plan, PlanRef, all_columns, column};

/// Converts `ROW_NUMBER()` with an upper bound into a Top-N, a window Top-N or a deduplication.
/// `push_down` receives the input, and the conditions that remove whole partitions.
pub(super) fn plan_rank(
    plan: Plan,
    conditions: Vec<ScalarExpr>,
    features: PlanFeatures,
    push_down: impl FnOnce(Plan, Vec<ScalarExpr>) -> Plan,
) -> Plan {
    let Plan { node: Node::RowNumber { input, function, mut partition, order }, schema } = plan else {
        return plan;
    };

    // Intersect the conditions on the rank into one range.
    let rank_column = schema.len() - 1;
    let mut first = 1;
    let mut last = u64::MAX;
    let mut rest = Vec::new();
    for condition in conditions {
        match rank_bounds(&condition, rank_column) {
            Some((from, to)) => {
                first = first.max(from);
                last = last.min(to);
            }
            None => rest.push(condition),
        }
    }

    let (below, remaining) = partition_pushable(rest, |c| partition.contains(&c));
    let input = push_down(input.into_plan(), below);

    // A Top-N is a window Top-N if it is partitioned by the start and the end of one window.
    let window = partition.iter().find_map(|p| {
        input.schema[*p].window.filter(|(r, _)| *r == WindowProperty::Start).map(|w| (*p, w.1))
    });
    let bounds = window.and_then(|(start, window)| {
        let end = partition
            .iter()
            .copied()
            .find(|p| input.schema[*p].window == Some((WindowProperty::End, window)))?;
        Some((start, end))
    });

    let is_top_n = last < u64::MAX && function == AggregateFunction::RowNumber;
    if is_top_n && features.has(Feature::KeptPartitioning) {
        // A key's hash depends on the order of its columns, and most keys list them in the order of their table.
        partition.sort_unstable();
    }
    let window_bounds = if is_top_n { bounds } else { None };
    let Some((start, end)) = window_bounds else {
        // The first or the last row by event time is a deduplication.
        if let ([sort_key], 1, 1, true) = (order.as_slice(), first, last, is_top_n)
            && input.schema[sort_key.column].rowtime
            && (!partition.is_empty() || !sort_key.descending)
            && (sort_key.descending || !is_changelog(&input))
        {
            let time = sort_key.column;
            let input_schema = input.schema.clone();
            let first = !sort_key.descending;
            let mut projection = all_columns(&input_schema);
            projection.push(streamkeeper_sql_expr::expr::literal_bigint(1));
            let node = Node::Deduplicate { input: PlanRef::new(input), keys: partition, time, first };
            let deduplicated = Plan { node, schema: input_schema };
            return with_filter(calc_over(deduplicated, None, projection, schema), remaining);
        }

        if is_top_n {
            // Drop the sort keys from processing time on: it is the arrival order, which leaves no ties.
            let proctime_key = order.iter().position(|key| input.schema[key.column].proctime);
            let newest_first = proctime_key.is_some_and(|at| order[at].descending);
            let order = order[..proctime_key.unwrap_or(order.len())].to_vec();
            let input = PlanRef::new(input);
            let output_rank = true;
            let rank_start = first;
            let rank_end = last;
            let node =
                Node::Rank { input, partition, order, newest_first, rank_start, rank_end, output_rank };
            return with_filter(Plan { node, schema }, remaining);
        }

        // No Top-N operator applies, so rank all rows and filter them afterwards.
        let node = if last < u64::MAX {
            Node::RowNumber { input: PlanRef::new(input), function, partition, order }
        } else {
            ranking_over(input, function, partition, order)
        };

        let mut conditions = remaining;
        let rank = column(&schema, rank_column);
        let limit = |op, value: u64| {
            let value = streamkeeper_sql_expr::expr::literal_bigint(i64::try_from(value).unwrap_or(i64::MAX));
            streamkeeper_sql_expr::expr::call(op, vec![rank.clone(), value]).ok()
        };
        if first > 1 {
            conditions.extend(limit(">=", first));
        }
        if last < u64::MAX {
            conditions.extend(limit("<=", last));
        }
        return with_filter(Plan { node, schema }, conditions);
    };

    let partition = partition.into_iter().filter(|p| *p != start && *p != end).collect();
    let node = Node::WindowRank {
        input: PlanRef::new(input),
        partition,
        start,
        end,
        order,
        rank_start: first,
        rank_end: last,
        output_rank: true,
    };
    with_filter(Plan { node, schema }, remaining)
}

/// An OVER aggregation that ranks all rows, for a rank without an upper bound.
fn ranking_over(
    input: Plan,
    function: AggregateFunction,
    partition: Vec<usize>,
    order: Vec<SortKey>,
) -> Node {
    let rows = function == AggregateFunction::RowNumber;
    let frame = Frame { rows, start: Bound::Unbounded, end: Bound::Offset(0) };
    Node::Over {
        input: PlanRef::new(input),
        partition,
        order,
        frame,
        frame_scale: 0,
        extended_frame: None,
        calls: vec![number_call(function)],
    }
}

/// The inclusive range of ranks that `condition` accepts. `rank_column` is the position of the rank column.
pub fn rank_bounds(condition: &ScalarExpr, rank_column: usize) -> Option<(u64, u64)> {
    let ScalarExpr::Call { function, args, .. } = condition else { return None };
    let [a, b] = args.as_slice() else { return None };
    let is_rank = |e: &ScalarExpr| matches!(e, ScalarExpr::Column { index, .. } if *index == rank_column);
    let (value, operator) = if is_rank(a) {
        (integer_literal(b)?, *function)
    } else if is_rank(b) {
        let flipped = match *function {
            "<" => ">",
            "<=" => ">=",
            ">" => "<",
            ">=" => "<=",
            other => other,
        };
        (integer_literal(a)?, flipped)
    } else {
        return None;
    };
    let at_least = |v: i64| u64::try_from(v).unwrap_or(0).max(1);
    match operator {
        "=" => Some((at_least(value), u64::try_from(value).unwrap_or(0))),
        "<=" => Some((1, u64::try_from(value).unwrap_or(0))),
        "<" => Some((1, u64::try_from(value.saturating_sub(1)).unwrap_or(0))),
        ">=" => Some((at_least(value), u64::MAX)),
        ">" => Some((at_least(value.saturating_add(1)), u64::MAX)),
        _ => None,
    }
}

fn integer_literal(expr: &ScalarExpr) -> Option<i64> {
    let ScalarExpr::Literal { value, data_type } = expr else { return None };
    if value.is_null(0) {
        return None;
    }
    match data_type.kind {
        TypeKind::Int => Some(value.as_primitive::<Int32Type>().value(0).into()),
        TypeKind::BigInt => Some(value.as_primitive::<Int64Type>().value(0)),
        _ => None,
    }
}
