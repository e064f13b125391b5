//! Optimizer rule that merges a window table function into the aggregation above it. If the windows are only
//! used as grouping keys, the aggregation slices time itself, and rows need not be duplicated for each
//! window.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::WindowKind;

use super::calc::calc_over;
use crate::plan::{Node, Plan, PlanRef, WindowSource, all_columns, column};

/// Fuses a window aggregation with the window function below it.
pub(super) fn fuse(plan: Plan) -> Plan {
    match plan.node {
        Node::WindowAggregate {
            input,
            keys,
            calls,
            source: WindowSource::Attached { start, end },
            window,
            properties,
        } => {
            let used = keys
                .iter()
                .chain(calls.iter().flat_map(|c| c.args.iter().chain(&c.filter)))
                .copied()
                .collect::<Vec<_>>();
            let (input, source) = match without_window_function(&input, start, end, &keys, &used) {
                Some(input) => (input, WindowSource::Time { column: start }),
                None => (input.into_plan(), WindowSource::Attached { start, end }),
            };
            let node =
                Node::WindowAggregate { input: PlanRef::new(input), keys, calls, source, window, properties };
            Plan { node, schema: plan.schema }
        }
        node => Plan { node, schema: plan.schema },
    }
}

/// The aggregation's input without the window function. The time column replaces the window columns.
fn without_window_function(
    input: &Plan,
    start: usize,
    end: usize,
    keys: &[usize],
    used: &[usize],
) -> Option<Plan> {
    let (tvf, filter, projection) = match &input.node {
        Node::Calc { input: tvf, filter, projection } => (&**tvf, filter.clone(), projection.clone()),
        _ => (input, None, all_columns(&input.schema)),
    };
    let Node::WindowTvf { input: source, time, window, keys: session_keys } = &tvf.node else { return None };

    let width = source.schema.len();
    let is_column =
        |expr: &ScalarExpr, at: usize| matches!(expr, ScalarExpr::Column { index, .. } if *index == at);
    let reads_no_window = |expr: &ScalarExpr| expr.columns().into_iter().all(|c| c < width);
    let windows_are_only_grouped_by = is_column(&projection[start], width)
        && is_column(&projection[end], width + 1)
        && used.iter().all(|c| reads_no_window(&projection[*c]))
        && filter.as_ref().is_none_or(reads_no_window);
    // Do not fuse with early or late firing, which needs state per window, not per slice.
    if !windows_are_only_grouped_by || window.firing.is_some() {
        return None;
    }

    if matches!(window.kind, WindowKind::Session { .. }) {
        let mut grouped: Vec<usize> = Vec::new();
        for key in keys {
            match &projection[*key] {
                ScalarExpr::Column { index, .. } => grouped.push(*index),
                _ => return None,
            }
        }
        let mut session = session_keys.clone();
        session.sort_unstable();
        grouped.sort_unstable();
        if filter.is_some() || session != grouped {
            return None;
        }
    }

    let mut schema = input.schema.clone();
    let projection = projection
        .into_iter()
        .enumerate()
        .map(|(i, expr)| {
            if reads_no_window(&expr) {
                return expr;
            }
            schema[i] = source.schema[*time].clone();
            column(&source.schema, *time)
        })
        .collect();
    Some(calc_over((**source).clone(), filter, projection, schema))
}
