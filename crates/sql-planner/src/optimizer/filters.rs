//! Filter pushdown: moves predicates as close to the sources as their semantics allow.
//!
//! Invariant: a filter is not pushed below an operator whose output depends on other rows (a session window,
//! a rank), unless it removes whole groups. Projections, joins and ranks absorb predicates; all other nodes
//! only [declare](crate::plan::columns) which predicates may be pushed through them.

use arrow::array::AsArray;
use arrow::datatypes::{Int32Type, Int64Type};
use streamkeeper_types::schema::TypeKind;

use super::{MAX_DEPTH, calc_over, max_depth};
use crate::expr::{ScalarExpr, and_all, conjuncts};
use crate::plan::changelog::is_changelog;
use crate::plan::columns::RowDependency;
use crate::plan::spec::{AggregateFunction, Bound, Frame, JoinKind, SortKey, WindowProperty};
use crate::plan::{Node, Plan, PlanRef, all_columns, column, number_call};

/// The rows of `plan` for which all of `conditions` are true.
pub(super) fn push_down(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    let schema = plan.schema;
    match plan.node {
        Node::Calc { input, filter, projection } => {
            // PROCTIME() is nondeterministic, but a filter on other columns can still be pushed below it.
            let deterministic = projection.iter().all(|p| p.is_deterministic() || is_proctime(p));
            let reads_proctime = |c: &ScalarExpr| c.columns().iter().any(|i| is_proctime(&projection[*i]));
            let mut below: Vec<ScalarExpr> = filter.iter().flat_map(conjuncts).collect();
            let depth_budget =
                if conditions.is_empty() { 0 } else { MAX_DEPTH.saturating_sub(max_depth(&projection)) };
            let (pushed, remaining): (Vec<_>, Vec<_>) = conditions.into_iter().partition(|c| {
                deterministic && c.is_deterministic() && !reads_proctime(c) && c.depth() <= depth_budget
            });
            below.extend(pushed.iter().map(|c| c.inline_columns(&projection)));
            let input = push_down(input.into_plan(), below);
            filtered(calc_over(input, None, projection, schema), remaining)
        }
        Node::RowNumber { input, function, partition, order } => {
            let plan = Plan { node: Node::RowNumber { input, function, partition, order }, schema };
            plan_rank(plan, conditions)
        }
        Node::Join { left, right, kind, condition, ttl, build, algorithm } => {
            let width = left.schema.len();
            let JoinPredicates { on, pushed_left, pushed_right, remaining } =
                JoinPredicates::new(kind, condition, conditions, width);
            let left = PlanRef::new(push_down(left.into_plan(), pushed_left));
            let right = PlanRef::new(push_down(right.into_plan(), pushed_right));
            filtered(
                Plan { node: Node::Join { left, right, kind, condition: on, ttl, build, algorithm }, schema },
                remaining,
            )
        }
        Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key } => {
            let width = left.schema.len();
            // No filter is pushed into the right input: hiding a row would expose an older version of it.
            // Filters on the result do not become join keys either.
            let (mut pushed_left, remaining) = partition_pushable(conditions, |c| c < width);
            let (left_on, on) = if kind == JoinKind::Inner {
                partition_pushable(condition, |c| c < width)
            } else {
                (vec![], condition)
            };
            pushed_left.extend(left_on);
            let left = PlanRef::new(push_down(left.into_plan(), pushed_left));
            let right = PlanRef::new(push_down(right.into_plan(), Vec::new()));
            let node = Node::TemporalJoin { left, right, kind, condition: on, left_time, right_time, key };
            filtered(Plan { node, schema }, remaining)
        }
        Node::LookupJoin { input, table, kind, condition, stored_by } => {
            let width = input.schema.len();
            let JoinPredicates { on, pushed_left, pushed_right, remaining } =
                JoinPredicates::new(kind, condition, conditions, width);
            let input = PlanRef::new(push_down(input.into_plan(), pushed_left));
            let table = PlanRef::new(push_down(table.into_plan(), pushed_right));
            filtered(
                Plan { node: Node::LookupJoin { input, table, kind, condition: on, stored_by }, schema },
                remaining,
            )
        }
        // The eligible filters were already pushed down when the rank was created.
        node @ (Node::Rank { .. } | Node::WindowRank { .. }) => {
            filtered(Plan { node, schema }.map_inputs(&mut |input| push_down(input, Vec::new())), conditions)
        }
        Node::Shared { input } => {
            let input = PlanRef::new(push_down(input.into_plan(), Vec::new()));
            filtered(Plan { node: Node::Shared { input }, schema }, conditions)
        }
        node => push_through(Plan { node, schema }, conditions),
    }
}

/// Pushes conditions through a node if they read only columns that it forwards, and remove either all or none
/// of the rows that it combines.
fn push_through(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    let origins = plan.origins();
    let origin = |column: usize| origins[column].first().copied();
    let (pushed, remaining) = match plan.node.reach() {
        RowDependency::Itself => (conditions, Vec::new()),
        RowDependency::Row => partition_pushable(conditions, |c| origin(c).is_some()),
        // An aggregation without keys has a row even for empty input, so nothing is pushed below it.
        RowDependency::Group(keys) => {
            partition_pushable(conditions, |c| origin(c).is_some_and(|origin| keys.contains(&origin)))
        }
        RowDependency::Any => (Vec::new(), conditions),
    };
    let below = || pushed.iter().map(|c| c.remap_columns(&|at| origin(at).unwrap_or(at))).collect();
    filtered(plan.map_inputs(&mut |input| push_down(input, below())), remaining)
}

fn filtered(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    if conditions.is_empty() {
        return plan;
    }
    let projection = all_columns(&plan.schema);
    let schema = plan.schema.clone();
    calc_over(plan, Some(and_all(conditions)), projection, schema)
}

/// Conditions that read only columns for which `below` holds, and the others.
fn partition_pushable(
    conditions: Vec<ScalarExpr>,
    below: impl Fn(usize) -> bool,
) -> (Vec<ScalarExpr>, Vec<ScalarExpr>) {
    conditions.into_iter().partition(|c| {
        let columns = c.columns();
        !columns.is_empty() && c.is_deterministic() && columns.into_iter().all(&below)
    })
}

fn is_proctime(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::Call { function: "PROCTIME", .. })
}

/// The predicates of a join and of the filters above it, partitioned by where they are evaluated.
struct JoinPredicates {
    /// The predicates that remain in the join condition.
    on: Vec<ScalarExpr>,
    /// The predicates pushed into the left input.
    pushed_left: Vec<ScalarExpr>,
    /// The predicates pushed into the right input, remapped to its columns.
    pushed_right: Vec<ScalarExpr>,
    /// The predicates that are evaluated on the join's result.
    remaining: Vec<ScalarExpr>,
}

impl JoinPredicates {
    fn new(kind: JoinKind, on: Vec<ScalarExpr>, filter: Vec<ScalarExpr>, width: usize) -> Self {
        // Filters above an inner join are merged into its condition. A nondeterministic filter is evaluated
        // where it was written.
        let (mut on, mut remaining) = if kind == JoinKind::Inner {
            let (condition, remaining): (Vec<_>, Vec<_>) =
                filter.into_iter().partition(ScalarExpr::is_deterministic);
            (on.into_iter().chain(condition).collect::<Vec<_>>(), remaining)
        } else {
            (on, filter)
        };
        let mut pushed_left = Vec::new();
        let mut pushed_right = Vec::new();
        if matches!(kind, JoinKind::Inner | JoinKind::Right | JoinKind::Semi) {
            (pushed_left, on) = partition_pushable(on, |c| c < width);
        }
        if matches!(kind, JoinKind::Inner | JoinKind::Left | JoinKind::Semi | JoinKind::Anti) {
            (pushed_right, on) = partition_pushable(on, |c| c >= width);
        }
        if kind == JoinKind::Left {
            let left_filter;
            (left_filter, remaining) = partition_pushable(remaining, |c| c < width);
            pushed_left.extend(left_filter);
        }
        if kind == JoinKind::Right {
            let right_filter;
            (right_filter, remaining) = partition_pushable(remaining, |c| c >= width);
            pushed_right.extend(right_filter);
        }
        let pushed_right = pushed_right.iter().map(|c| c.remap_columns(&|i| i - width)).collect();
        Self { on, pushed_left, pushed_right, remaining }
    }
}

/// Converts `ROW_NUMBER()` with an upper bound into a Top-N, a window Top-N or a deduplication.
fn plan_rank(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    let Plan { node: Node::RowNumber { input, function, partition, order }, schema } = plan else {
        return plan;
    };
    let number = schema.len() - 1;
    let mut first = 1;
    let mut last = u64::MAX;
    let mut rest = Vec::new();
    for condition in conditions {
        match rank_bounds(&condition, number) {
            Some((from, to)) => {
                first = first.max(from);
                last = last.min(to);
            }
            None => rest.push(condition),
        }
    }

    let (below, remaining) = partition_pushable(rest, |c| partition.contains(&c));
    let input = push_down(input.into_plan(), below);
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
    let window_bounds = if is_top_n { bounds } else { None };
    let Some((start, end)) = window_bounds else {
        if let ([by], 1, 1, true) = (order.as_slice(), first, last, is_top_n)
            && input.schema[by.column].rowtime
            && (!partition.is_empty() || !by.descending)
            && (by.descending || !is_changelog(&input))
        {
            let time = by.column;
            let input_schema = input.schema.clone();
            let first = !by.descending;
            let mut projection = all_columns(&input_schema);
            projection.push(crate::expr::literal_bigint(1));
            let node = Node::Deduplicate { input: PlanRef::new(input), keys: partition, time, first };
            let latest = Plan { node, schema: input_schema };
            return filtered(calc_over(latest, None, projection, schema), remaining);
        }
        if is_top_n {
            // Processing time is the order of arrival, which leaves no ties for later sort keys.
            let clock = order.iter().position(|key| input.schema[key.column].proctime);
            let newest_first = clock.is_some_and(|at| order[at].descending);
            let order = order[..clock.unwrap_or(order.len())].to_vec();
            let input = PlanRef::new(input);
            let output_rank = true;
            let rank_start = first;
            let rank_end = last;
            let node =
                Node::Rank { input, partition, order, newest_first, rank_start, rank_end, output_rank };
            return filtered(Plan { node, schema }, remaining);
        }
        let node = if last < u64::MAX {
            Node::RowNumber { input: PlanRef::new(input), function, partition, order }
        } else {
            ranking_over(input, function, partition, order)
        };
        let mut conditions = remaining;
        let number = column(&schema, number);
        let limit = |op, value: u64| {
            let value = crate::expr::literal_bigint(i64::try_from(value).unwrap_or(i64::MAX));
            crate::expr::call(op, vec![number.clone(), value]).ok()
        };
        conditions.extend((first > 1).then(|| limit(">=", first)).flatten());
        conditions.extend((last < u64::MAX).then(|| limit("<=", last)).flatten());
        return filtered(Plan { node, schema }, conditions);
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
    filtered(Plan { node, schema }, remaining)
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
        calls: vec![number_call(function)],
    }
}

/// The inclusive range of ranks that `condition` accepts. `number` is the position of the rank column.
pub fn rank_bounds(condition: &ScalarExpr, number: usize) -> Option<(u64, u64)> {
    let ScalarExpr::Call { function, args, .. } = condition else { return None };
    let [a, b] = args.as_slice() else { return None };
    let is_number = |e: &ScalarExpr| matches!(e, ScalarExpr::Column { index, .. } if *index == number);
    let (value, operator) = if is_number(a) {
        (integer_literal(b)?, *function)
    } else if is_number(b) {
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
