//! Derives how the versioned table of a temporal join produces its row versions, and the keys by which
//! operators store rows.
//!
//! Invariant: the state layout of released versions depends on these keys, so their derivation must never
//! change. [`super::keys`] finds all keys.

use std::sync::Arc;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::{WindowKind, WindowProperty};

use super::{Node, Plan, PlanRef, Table, changelog};

/// The columns by which a row replaces an earlier one: a primary key, a deduplication key or the grouping
/// keys.
pub(crate) fn unique_key(plan: &Plan) -> Option<Vec<usize>> {
    match &plan.node {
        Node::Scan { table, columns } if !table.primary_key.is_empty() => {
            let scanned = |key: &usize| match &table.columns[*key].value {
                ScalarExpr::Column { index, .. } => columns.iter().position(|c| c == index),
                _ => None,
            };
            table.primary_key.iter().map(scanned).collect()
        }
        Node::Calc { input, projection, .. } => {
            let copy = |key: usize| projection.iter().position(|p| is_column(p, key));
            unique_key(input)?.into_iter().map(copy).collect()
        }
        Node::Deduplicate { keys, .. } => Some(keys.clone()),
        Node::Aggregate { keys, .. } if !keys.is_empty() => Some((0..keys.len()).collect()),
        _ => None,
    }
}

/// The columns that an update never changes. A sink with exactly this key needs no UPDATE_BEFORE rows.
pub fn update_key(plan: &Plan) -> Option<Vec<usize>> {
    match &plan.node {
        Node::Calc { input, projection, .. } => {
            let copy = |key: usize| projection.iter().position(|p| is_column(without_casts(p), key));
            update_key(input)?.into_iter().map(copy).collect()
        }
        Node::Aggregate { keys, .. } => Some((0..keys.len()).collect()),
        Node::Rank { partition, rank_end: 1, .. } => Some(partition.clone()),
        Node::Rank { input, partition, output_rank: true, .. } => {
            Some(partition.iter().copied().chain([input.schema.len()]).collect())
        }
        Node::TemporalJoin { left, .. } => update_key(left),
        Node::WindowAggregate { window, .. } if window.firing.is_some() => row_key(plan),
        _ => unique_key(plan),
    }
}

/// The columns that are unique in a relation at all times. Unlike [`update_key`], this does not look through
/// casts, which may be lossy, or trust the declared key of an insert-only table.
pub fn row_key(plan: &Plan) -> Option<Vec<usize>> {
    match &plan.node {
        Node::Calc { input, projection, .. } => {
            let copy = |key: usize| projection.iter().position(|p| is_column(p, key));
            row_key(input)?.into_iter().map(copy).collect()
        }
        Node::WindowAggregate { keys, calls, properties, window, .. } if !window.ltz => {
            let bound = |bound| {
                Some(keys.len() + calls.len() + properties.iter().position(|property| *property == bound)?)
            };
            let bounds = match window.kind {
                WindowKind::Tumble { .. } => {
                    vec![bound(WindowProperty::Start).or(bound(WindowProperty::End))?]
                }
                _ => vec![bound(WindowProperty::Start)?, bound(WindowProperty::End)?],
            };
            Some((0..keys.len()).chain(bounds).collect())
        }
        Node::Aggregate { .. } | Node::Rank { .. } | Node::Deduplicate { .. } => update_key(plan),
        Node::ExactRetractions { input, .. } => row_key(input),
        Node::Scan { table, .. } if table.is_changelog() => unique_key(plan),
        _ => None,
    }
}

/// Whether a filter on a changelog can hide a newer version of a row, leaving an older one visible.
pub(crate) fn hides_versions(plan: &Plan) -> bool {
    match &plan.node {
        Node::Calc { input, filter, .. } => {
            (filter.is_some() && changelog::is_changelog(input)) || hides_versions(input)
        }
        _ => false,
    }
}

/// The input from which a temporal join builds the versions of `plan`. If `plan` is a keep-last
/// deduplication, this is the deduplication's input, and its time column is returned too. The join then
/// ignores rows that are older than their key's latest version.
pub fn rows_of_versions(plan: &Plan) -> (Plan, Option<usize>) {
    match &plan.node {
        Node::Deduplicate { input, time, first: false, .. } => ((**input).clone(), Some(*time)),
        Node::Calc { input, filter, projection } => {
            let (rows, time) = rows_of_versions(input);
            let time = time.and_then(|time| projection.iter().position(|p| is_column(p, time)));
            let filter = filter.clone();
            let projection = projection.clone();
            let node = Node::Calc { input: PlanRef::new(rows), filter, projection };
            (Plan { node, schema: plan.schema.clone() }, time)
        }
        _ => (plan.clone(), None),
    }
}

/// The table that `plan` scans, if only projections and filters are applied to it.
pub fn projected_table(plan: &Plan) -> Option<&Arc<Table>> {
    match &plan.node {
        Node::Scan { table, .. } => Some(table),
        Node::Calc { input, .. } => projected_table(input),
        _ => None,
    }
}

fn without_casts(expr: &ScalarExpr) -> &ScalarExpr {
    match expr {
        ScalarExpr::Cast { input, .. } => without_casts(input),
        _ => expr,
    }
}

fn is_column(expr: &ScalarExpr, at: usize) -> bool {
    matches!(expr, ScalarExpr::Column { index, .. } if *index == at)
}
