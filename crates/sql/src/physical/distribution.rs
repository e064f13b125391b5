//! Determines how the inputs of an operator are partitioned among its subtasks.
//!
//! Invariant: rows that must be processed together have equal values in the partitioning columns.

use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::columns::RowDependency;
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify, equalities};
use streamkeeper_sql_planner::plan::{Node, Plan, WindowSource};

/// The columns by which each input of `plan` is hash-partitioned. An empty list sends all rows to one
/// subtask. Returns `None` if the operator needs no exchange. A join may have [computed
/// keys](streamkeeper_sql_planner::plan::join_keys) as well.
pub(crate) fn distribution(plan: &Plan) -> Option<Vec<Vec<usize>>> {
    // Rows without a key are partitioned by their window.
    let or_window = |keys: &[usize], window: Option<(usize, usize)>| match window {
        Some((start, end)) if keys.is_empty() => vec![start, end],
        _ => keys.to_vec(),
    };
    match &plan.node {
        Node::WindowAggregate { keys, source: WindowSource::Attached { start, end }, window, .. }
            if window.firing.is_some() =>
        {
            Some(vec![[keys.as_slice(), &[*start, *end]].concat()])
        }
        Node::WindowAggregate { keys, source, .. } => {
            let window = match source {
                WindowSource::Attached { start, end } => Some((*start, *end)),
                WindowSource::Time { .. } => None,
            };
            Some(vec![or_window(keys, window)])
        }
        Node::WindowRank { partition, start, end, .. } => {
            Some(vec![or_window(partition, Some((*start, *end)))])
        }
        Node::Join { .. } => {
            let join = classify(plan)?;
            Some(join_partitioning(join.strategy, [&join.left_keys, &join.right_keys]).into())
        }
        Node::MultiJoin { key, references, .. } => {
            let dimension_keys = references.iter().map(|_| Vec::from_iter(0..key.len()));
            Some(std::iter::once(key.clone()).chain(dimension_keys).collect())
        }
        Node::TemporalJoin { left, condition, .. } => {
            let (equal, _) = equalities(condition, left.schema.len());
            let (left, right) = equal.into_iter().unzip();
            Some(vec![left, right])
        }
        // This node needs no exchange: it only holds back the watermark, which each subtask can do
        // independently.
        Node::Sort { input, order, offset: 0, fetch: None } if order.is_empty() && !is_changelog(input) => {
            None
        }
        Node::Sort { .. } => Some(vec![Vec::new()]),
        Node::TemporalFilter { .. } => Some(vec![(0..plan.schema.len()).collect()]),
        Node::RowNumber { .. } => None,
        node => match node.reach() {
            RowDependency::Itself | RowDependency::Row => None,
            RowDependency::Group(keys) => Some(vec![keys.to_vec()]),
            RowDependency::Any => Some(vec![Vec::new(); plan.inputs().len()]),
        },
    }
}

/// The columns by which the inputs of a join are hash-partitioned. A window join without keys is partitioned
/// by window.
pub(crate) fn join_partitioning(strategy: JoinStrategy, keys: [&[usize]; 2]) -> [Vec<usize>; 2] {
    match strategy {
        JoinStrategy::Window { left, right } if keys[0].is_empty() => {
            [vec![left.0, left.1], vec![right.0, right.1]]
        }
        _ => keys.map(<[usize]>::to_vec),
    }
}
