//! Optimizer rule that lets a window aggregation slice time although its window table functions are below a
//! union, as with `ROLLUP`, `CUBE` and `GROUPING SETS`. A row is then copied for each grouping set, but no longer
//! for each window.
//!
//! Invariant: the rule applies only if the window columns serve solely as the aggregation's window. Each
//! window therefore has the same rows as before.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::{AggregateCall, WindowKind};

use super::calc::calc_over;
use crate::plan::{Node, Plan, PlanRef, Window, WindowSource, all_columns, column};

/// How a column depends on the window of its row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WindowRole {
    Independent,
    Start,
    End,
    Derived,
}

/// A relation without its window table functions. The columns that depended on the window hold the event time.
struct Unwindowed {
    plan: Plan,
    roles: Vec<WindowRole>,
}

/// Moves the window table functions below unions into the window aggregations over them.
pub(super) fn slice_windows(plan: Plan) -> Plan {
    plan.rewrite_up(&mut slice_aggregation)
}

fn slice_aggregation(mut plan: Plan) -> Plan {
    let Node::WindowAggregate { input, keys, calls, source, window, .. } = &mut plan.node else {
        return plan;
    };
    let WindowSource::Attached { start, end } = *source else { return plan };

    // Skip the windows that cannot be sliced: early and late firing need state per window, sessions depend on
    // their keys, and with processing time each union branch would read the clock again.
    if window.firing.is_some() || window.proctime || matches!(window.kind, WindowKind::Session { .. }) {
        return plan;
    }
    if !calls.iter().all(ignores_order) {
        return plan;
    }
    let Some(Unwindowed { plan: rows, roles }) = remove_window_functions(input, *window) else { return plan };

    let mut read = keys.iter().chain(calls.iter().flat_map(|call| call.args.iter().chain(&call.filter)));
    let reads_no_window = read.all(|column| roles[*column] == WindowRole::Independent);
    if reads_no_window && roles[start] == WindowRole::Start && roles[end] == WindowRole::End {
        *input = PlanRef::new(rows);
        *source = WindowSource::Time { column: start };
    }
    plan
}

/// Whether a function has the same result if its rows are added slice by slice, instead of in order of arrival.
fn ignores_order(call: &AggregateCall) -> bool {
    let has_floats = call.arg_types.iter().any(|argument| argument.to_arrow().is_floating());
    match call.function {
        _ if call.of_user.is_some() => false,
        F::Count => true,
        F::Sum | F::Sum0 | F::Avg | F::Min | F::Max => !has_floats,
        _ => false,
    }
}

/// Removes the table functions that assign `window`. Returns `None` if the rows would then differ in more than
/// their windows.
fn remove_window_functions(plan: &Plan, window: Window) -> Option<Unwindowed> {
    match &plan.node {
        Node::WindowTvf { input, time, window: assigned, .. } if *assigned == window => {
            let mut projection = all_columns(&input.schema);
            let mut schema = input.schema.clone();
            let mut roles = vec![WindowRole::Independent; schema.len()];
            for role in [WindowRole::Start, WindowRole::End, WindowRole::Derived] {
                projection.push(column(&input.schema, *time));
                schema.push(input.schema[*time].clone());
                roles.push(role);
            }
            Some(Unwindowed { plan: calc_over(Plan::clone(input), None, projection, schema), roles })
        }
        Node::Calc { input, filter, projection } => {
            unwindowed_calc(plan, remove_window_functions(input, window)?, filter.as_ref(), projection)
        }
        Node::Union { inputs } => {
            let branches =
                inputs.iter().map(|input| remove_window_functions(input, window)).collect::<Option<_>>()?;
            unwindowed_union(plan, branches)
        }
        _ => None,
    }
}

fn unwindowed_calc(
    calc: &Plan,
    input: Unwindowed,
    filter: Option<&ScalarExpr>,
    projection: &[ScalarExpr],
) -> Option<Unwindowed> {
    let window_column =
        |expr: &ScalarExpr| expr.columns().into_iter().find(|at| input.roles[*at] != WindowRole::Independent);
    let is_deterministic = projection.iter().chain(filter).all(ScalarExpr::is_deterministic);
    if !is_deterministic || filter.and_then(window_column).is_some() {
        return None;
    }

    let mut projection = projection.to_vec();
    let mut schema = calc.schema.clone();
    let mut roles = vec![WindowRole::Independent; schema.len()];
    for (at, expr) in projection.iter_mut().enumerate() {
        let Some(time) = window_column(expr) else { continue };
        roles[at] =
            if matches!(expr, ScalarExpr::Column { .. }) { input.roles[time] } else { WindowRole::Derived };
        schema[at] = input.plan.schema[time].clone();
        *expr = column(&input.plan.schema, time);
    }
    Some(Unwindowed { plan: calc_over(input.plan, filter.cloned(), projection, schema), roles })
}

fn unwindowed_union(union: &Plan, branches: Vec<Unwindowed>) -> Option<Unwindowed> {
    let first = branches.first()?;
    let roles = first.roles.clone();
    if branches.iter().any(|branch| branch.roles != roles) {
        return None;
    }

    let mut schema = union.schema.clone();
    for at in (0..roles.len()).filter(|at| roles[*at] != WindowRole::Independent) {
        let time = &first.plan.schema[at];
        let is_same_time = |branch: &Unwindowed| {
            let other = &branch.plan.schema[at];
            other.data_type == time.data_type && other.rowtime == time.rowtime
        };
        if !branches.iter().all(is_same_time) {
            return None;
        }
        schema[at] = time.clone();
    }

    let inputs = branches.into_iter().map(|branch| branch.plan).collect();
    Some(Unwindowed { plan: Plan::union(inputs, schema), roles })
}
