//! Filter pushdown: moves predicates as close to the sources as their semantics allow.
//!
//! Invariant: a filter is not pushed below an operator whose output depends on other rows (a session window,
//! a rank), unless it removes whole groups. Projections, joins and ranks absorb predicates; all other nodes
//! only [declare](crate::plan::columns) which predicates may be pushed through them.

use arrow::array::AsArray;
use arrow::datatypes::{Int32Type, Int64Type};
use streamkeeper_types::schema::TypeKind;

use super::{MAX_DEPTH, calc_over, deepest};
use crate::expr::{ScalarExpr, and_all, conjuncts};
use crate::plan::changelog::is_changelog;
use crate::plan::columns::RowDependency;
use crate::plan::spec::{AggregateFunction, Bound, Frame, JoinKind, SortKey, WindowProperty};
use crate::plan::{Node, Plan, all_columns, column, number_call};

/// The rows of `plan` for which all of `conditions` are true.
pub(super) fn push_down(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    let schema = plan.schema;
    match plan.node {
        Node::Calc { input, filter, projection } => {
            // What asks for the time alone gives rows of its own to nobody: a filter on other columns may go below it.
            let deterministic = projection.iter().all(|p| p.is_deterministic() || is_proctime(p));
            let reads_proctime = |c: &ScalarExpr| c.columns().iter().any(|i| is_proctime(&projection[*i]));
            let mut below: Vec<ScalarExpr> = filter.iter().flat_map(conjuncts).collect();
            let room = if conditions.is_empty() { 0 } else { MAX_DEPTH.saturating_sub(deepest(&projection)) };
            let (down, stay): (Vec<_>, Vec<_>) = conditions.into_iter().partition(|c| {
                deterministic && c.is_deterministic() && !reads_proctime(c) && c.depth() <= room
            });
            below.extend(down.iter().map(|c| c.inline_columns(&projection)));
            let input = push_down(*input, below);
            filtered(calc_over(input, None, projection, schema), stay)
        }
        Node::RowNumber { input, function, partition, order } => {
            let plan = Plan { node: Node::RowNumber { input, function, partition, order }, schema };
            rank(plan, conditions)
        }
        Node::Join { left, right, kind, condition, ttl } => {
            let width = left.schema.len();
            let JoinPredicates { on, left_down, right_down, stay } =
                JoinPredicates::new(kind, condition, conditions, width);
            let left = Box::new(push_down(*left, left_down));
            let right = Box::new(push_down(*right, right_down));
            filtered(Plan { node: Node::Join { left, right, kind, condition: on, ttl }, schema }, stay)
        }
        Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key } => {
            let width = left.schema.len();
            // A row of the right that a filter hides would let an older version of it be seen, so none goes there; and what filters
            // the result is no key of the join.
            let (mut left_down, stay) = split(conditions, |c| c < width);
            let (left_on, on) =
                if kind == JoinKind::Inner { split(condition, |c| c < width) } else { (vec![], condition) };
            left_down.extend(left_on);
            let left = Box::new(push_down(*left, left_down));
            let right = Box::new(push_down(*right, Vec::new()));
            let node = Node::TemporalJoin { left, right, kind, condition: on, left_time, right_time, key };
            filtered(Plan { node, schema }, stay)
        }
        Node::LookupJoin { input, table, kind, condition, stored_by } => {
            let width = input.schema.len();
            let JoinPredicates { on, left_down, right_down, stay } =
                JoinPredicates::new(kind, condition, conditions, width);
            let input = Box::new(push_down(*input, left_down));
            let table = Box::new(push_down(*table, right_down));
            filtered(
                Plan { node: Node::LookupJoin { input, table, kind, condition: on, stored_by }, schema },
                stay,
            )
        }
        // What may go below a rank has gone there when it became one.
        node @ (Node::Rank { .. } | Node::WindowRank { .. }) => {
            filtered(Plan { node, schema }.map_inputs(&mut |input| push_down(input, Vec::new())), conditions)
        }
        Node::Shared { input } => {
            let input = Box::new(push_down(*input, Vec::new()));
            filtered(Plan { node: Node::Shared { input }, schema }, conditions)
        }
        node => through(Plan { node, schema }, conditions),
    }
}

/// Conditions go below a node if they read only columns that it passes on, and remove all rows that meet in it or none.
fn through(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    let origins = plan.origins();
    let origin = |column: usize| origins[column].first().copied();
    let (down, stay) = match plan.node.reach() {
        RowDependency::Itself => (conditions, Vec::new()),
        RowDependency::Row => split(conditions, |c| origin(c).is_some()),
        // Without keys an aggregation has one row, which exists whether rows come or not: nothing goes below it.
        RowDependency::Group(keys) => {
            split(conditions, |c| origin(c).is_some_and(|origin| keys.contains(&origin)))
        }
        RowDependency::Any => (Vec::new(), conditions),
    };
    let below = || down.iter().map(|c| c.remap_columns(&|at| origin(at).unwrap_or(at))).collect();
    filtered(plan.map_inputs(&mut |input| push_down(input, below())), stay)
}

fn filtered(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    if conditions.is_empty() {
        return plan;
    }
    let (projection, schema) = (all_columns(&plan.schema), plan.schema.clone());
    calc_over(plan, Some(and_all(conditions)), projection, schema)
}

/// Conditions that read only columns for which `below` holds, and the others.
fn split(conditions: Vec<ScalarExpr>, below: impl Fn(usize) -> bool) -> (Vec<ScalarExpr>, Vec<ScalarExpr>) {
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
    /// Stays the join's condition.
    on: Vec<ScalarExpr>,
    /// Filters the left.
    left_down: Vec<ScalarExpr>,
    /// Filters the right, over its own columns.
    right_down: Vec<ScalarExpr>,
    /// Filters the result.
    stay: Vec<ScalarExpr>,
}

impl JoinPredicates {
    fn new(kind: JoinKind, on: Vec<ScalarExpr>, filter: Vec<ScalarExpr>, width: usize) -> Self {
        // What filters the result may become part of an inner join's condition; then both are treated alike. A filter that is
        // not deterministic is evaluated where it was written.
        let (mut on, mut stay) = if kind == JoinKind::Inner {
            let (condition, stay): (Vec<_>, Vec<_>) =
                filter.into_iter().partition(ScalarExpr::is_deterministic);
            (on.into_iter().chain(condition).collect::<Vec<_>>(), stay)
        } else {
            (on, filter)
        };
        let (mut left_down, mut right_down) = (Vec::new(), Vec::new());
        if matches!(kind, JoinKind::Inner | JoinKind::Right | JoinKind::Semi) {
            (left_down, on) = split(on, |c| c < width);
        }
        if matches!(kind, JoinKind::Inner | JoinKind::Left | JoinKind::Semi | JoinKind::Anti) {
            (right_down, on) = split(on, |c| c >= width);
        }
        if kind == JoinKind::Left {
            let left_filter;
            (left_filter, stay) = split(stay, |c| c < width);
            left_down.extend(left_filter);
        }
        if kind == JoinKind::Right {
            let right_filter;
            (right_filter, stay) = split(stay, |c| c >= width);
            right_down.extend(right_filter);
        }
        let right_down = right_down.iter().map(|c| c.remap_columns(&|i| i - width)).collect();
        Self { on, left_down, right_down, stay }
    }
}

/// `ROW_NUMBER()` with a bound on it becomes a rank, per window or of all rows.
fn rank(plan: Plan, conditions: Vec<ScalarExpr>) -> Plan {
    let Plan { node: Node::RowNumber { input, function, partition, order }, schema } = plan else {
        return plan;
    };
    let number = schema.len() - 1;
    let (mut first, mut last) = (1, u64::MAX);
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
    let (below, stay) = split(rest, |c| partition.contains(&c));
    let input = push_down(*input, below);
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
    let is_top = last < u64::MAX && function == AggregateFunction::RowNumber;
    let Some((start, end)) = bounds.filter(|_| is_top) else {
        if let ([by], 1, 1, true) = (order.as_slice(), first, last, is_top)
            && input.schema[by.column].rowtime
            && (!partition.is_empty() || !by.descending)
            && (by.descending || !is_changelog(&input))
        {
            let (time, input_schema, first) = (by.column, input.schema.clone(), !by.descending);
            let mut projection = all_columns(&input_schema);
            projection.push(crate::expr::literal_bigint(1));
            let node = Node::Deduplicate { input: Box::new(input), keys: partition, time, first };
            let latest = Plan { node, schema: input_schema };
            return filtered(calc_over(latest, None, projection, schema), stay);
        }
        if is_top {
            // Processing time is the order in which rows arrive, and what comes behind it decides nothing.
            let clock = order.iter().position(|key| input.schema[key.column].proctime);
            let newest_first = clock.is_some_and(|at| order[at].descending);
            let order = order[..clock.unwrap_or(order.len())].to_vec();
            let (input, output_rank) = (Box::new(input), true);
            let (rank_start, rank_end) = (first, last);
            let node =
                Node::Rank { input, partition, order, newest_first, rank_start, rank_end, output_rank };
            return filtered(Plan { node, schema }, stay);
        }
        let node = if last < u64::MAX {
            Node::RowNumber { input: Box::new(input), function, partition, order }
        } else {
            numbered(input, function, partition, order)
        };
        let mut conditions = stay;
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
        input: Box::new(input),
        partition,
        start,
        end,
        order,
        rank_start: first,
        rank_end: last,
        output_rank: true,
    };
    filtered(Plan { node, schema }, stay)
}

/// The numbers of all rows, without a bound on them.
fn numbered(input: Plan, function: AggregateFunction, partition: Vec<usize>, order: Vec<SortKey>) -> Node {
    let rows = function == AggregateFunction::RowNumber;
    let frame = Frame { rows, start: Bound::Unbounded, end: Bound::Offset(0) };
    Node::Over {
        input: Box::new(input),
        partition,
        order,
        frame,
        frame_scale: 0,
        calls: vec![number_call(function)],
    }
}

/// The first and the last number that `condition` lets pass.
pub fn rank_bounds(condition: &ScalarExpr, number: usize) -> Option<(u64, u64)> {
    let ScalarExpr::Call { function, args, .. } = condition else { return None };
    let [a, b] = args.as_slice() else { return None };
    let is_number = |e: &ScalarExpr| matches!(e, ScalarExpr::Column { index, .. } if *index == number);
    let (value, operator) = if is_number(a) {
        (integer(b)?, *function)
    } else if is_number(b) {
        let flipped = match *function {
            "<" => ">",
            "<=" => ">=",
            ">" => "<",
            ">=" => "<=",
            other => other,
        };
        (integer(a)?, flipped)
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

fn integer(expr: &ScalarExpr) -> Option<i64> {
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
