//! Preserves the row order of a subquery, view or common table expression.
//!
//! PostgreSQL returns such rows in order, and queries rely on that under LIMIT and in `string_agg`. A
//! parallel or streaming plan has no implicit order, so the sort keys become hidden columns, by which the
//! enclosing SELECT sorts again. A sort without a limit therefore remains only at the top of a plan.

use sqlparser::ast::{Expr, Ident, OrderByExpr};
use streamkeeper_sql_expr::spec::SortKey;

use super::sort_key;
use crate::binder::scope::{Relation, Scope};
use crate::plan::volatile::is_volatile;
use crate::plan::{Node, Plan, PlanRef, all_columns, column};

/// The name prefix of the hidden columns that hold sort keys.
const PREFIX: &str = "$sorted";

/// Removes the sorts that have no LIMIT or OFFSET.
pub(in crate::binder) fn unordered(plan: Plan) -> Plan {
    plan.rewrite_up(&mut without_sort)
}

fn without_sort(Plan { node, schema }: Plan) -> Plan {
    match node {
        Node::Sort { input, order, offset: 0, fetch: None } if !order.is_empty() => {
            Plan { node: input.into_plan().node, schema }
        }
        node => Plan { node, schema },
    }
}

/// Removes the sorts without a limit, except for the one that orders the plan's result.
pub(super) fn ordered_at_top(plan: Plan) -> Plan {
    match plan.node {
        Node::Calc { .. } => plan.map_inputs(&mut ordered_at_top),
        _ => plan.map_inputs(&mut unordered),
    }
}

/// The sort keys that order a plan's rows, and whether that sort has a limit.
fn top_sort(plan: &Plan) -> Option<(&[SortKey], bool)> {
    match &plan.node {
        Node::Calc { input, .. } => top_sort(input),
        Node::Sort { order, offset, fetch, .. } if !order.is_empty() => {
            Some((order, *offset > 0 || fetch.is_some()))
        }
        _ => None,
    }
}

/// Makes the volatile projections above a limited sort forward its keys. A consumer can then inherit the order
/// without changing them, which would give it an evaluation of its own.
pub(in crate::binder) fn with_visible_sort_keys(mut plan: Plan) -> Plan {
    if top_sort(&plan).is_none() || !matches!(plan.node, Node::Calc { .. }) {
        return plan;
    }
    if !is_volatile(&plan) {
        return plan.map_inputs(&mut with_visible_sort_keys);
    }

    let schema = plan.schema.clone();
    if sort_key_columns(&plan).is_some() || top_sort(&plan).is_some_and(|(_, is_limited)| !is_limited) {
        return plan;
    }
    append_sort_keys(&mut plan, PREFIX);
    Plan {
        node: Node::Calc { input: PlanRef::new(plan), filter: None, projection: all_columns(&schema) },
        schema,
    }
}

/// The output columns that hold the keys of the plan's [`top_sort`], if it has them all.
fn sort_key_columns(plan: &Plan) -> Option<Vec<usize>> {
    fn sorted_column(plan: &Plan, at: usize) -> Option<usize> {
        let Node::Calc { input, .. } = &plan.node else { return Some(at) };
        sorted_column(input, plan.origin(at)?.1)
    }

    let (keys, _) = top_sort(plan)?;
    keys.iter()
        .map(|key| (0..plan.schema.len()).find(|at| sorted_column(plan, *at) == Some(key.column)))
        .collect()
}

/// Appends the keys of the plan's [`top_sort`] to its columns.
fn append_sort_keys(plan: &mut Plan, prefix: &str) {
    let must_not_change = is_volatile(plan) && sort_key_columns(plan).is_some();
    if !must_not_change && let Node::Calc { input, projection, .. } = &mut plan.node {
        let width = input.schema.len();
        append_sort_keys(input, prefix);
        projection.extend(all_columns(&input.schema).drain(width..));
        plan.schema.extend_from_slice(&input.schema[width..]);
        return;
    }
    let keys = sort_key_columns(plan).unwrap_or_default();
    let mut names: Vec<String> = plan.schema.iter().map(|column| column.name.clone()).collect();
    names.extend((0..keys.len()).map(|at| format!("{prefix}{at}")));
    let values = all_columns(&plan.schema)
        .into_iter()
        .chain(keys.iter().map(|key| column(&plan.schema, *key)))
        .collect();
    plan.replace(|sorted| unordered(sorted).calc(None, values, names));
}

/// Moves the sort keys of the FROM input into hidden columns, and returns the ORDER BY keys that restore the
/// order. A sort with a limit is inherited only if `includes_limited_sorts` is set.
pub(super) fn inherit_input_order(
    plan: &mut Plan,
    scope: &mut Scope,
    includes_limited_sorts: bool,
) -> Vec<OrderByExpr> {
    let start = scope.schema.len();
    let sort = top_sort(plan)
        .filter(|(_, is_limited)| (includes_limited_sorts || !is_limited) && plan.schema.len() == start);
    let Some(keys) = sort.map(|(keys, _)| keys.to_vec()) else { return Vec::new() };
    append_sort_keys(plan, PREFIX);
    scope.schema.extend_from_slice(&plan.schema[start..]);
    scope.relations.push(Relation { name: Vec::new(), start, len: keys.len() });
    scope.unexpanded.extend(start..plan.schema.len());
    let name = |at: usize| Expr::Identifier(Ident::new(format!("{PREFIX}{at}")));
    keys.iter().enumerate().map(|(at, key)| sort_key(name(at), key.descending, key.nulls_first)).collect()
}
