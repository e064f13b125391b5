//! Places the [runtime filters](streamkeeper_sql_operators::join::hash::RuntimeFilter) of a hash join as far upstream
//! in its probe input as the key column can be traced.
//!
//! Invariants: only that join consumes the filtered rows, and it would drop every row that derives from a
//! removed row. The filters are stateless, change no other uid, and are in the graph at every parallelism.

use std::sync::Arc;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::{JoinKind, JoinSide};
use streamkeeper_sql_operators::join::hash::{FilteredKey, HashJoinSpec, KeyChannel, RuntimeFilter};
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::join::classify;
use streamkeeper_sql_planner::plan::{JoinAlgorithm, Node, Plan};

use super::Lowering;
use super::stream::Stream;
use crate::physical::kind::OperatorKind;
use crate::physical::node::PhysicalNode;

/// A runtime filter for the output of a plan node that has not been built yet.
#[derive(Debug)]
pub(super) struct PlannedFilter {
    column: usize,
    channel: Arc<KeyChannel>,
    superset: Option<Arc<KeyChannel>>,
}

/// Asks an inner hash join that has not been built yet for the build keys that its output `column` equals.
#[derive(Debug)]
pub(super) struct KeyRequest {
    column: usize,
    channel: Arc<KeyChannel>,
}

/// The position of a join's output column among its left or right keys.
fn key_position(column: usize, left: &Plan, keys: [&[usize]; 2]) -> Option<usize> {
    match column.checked_sub(left.schema.len()) {
        None => keys[0].iter().position(|key| *key == column),
        Some(column) => keys[1].iter().position(|key| *key == column),
    }
}

/// The input and input column that `column` copies, if a filter on `column` can be pushed through the node
/// without changing the result.
fn source_column(plan: &Plan, column: usize) -> Option<(&Plan, usize)> {
    match &plan.node {
        Node::Calc { input, projection, .. } => match projection[column] {
            ScalarExpr::Column { index, .. } => Some((input, index)),
            _ => None,
        },
        Node::Join { left, right, kind, algorithm: JoinAlgorithm::Hash, .. } => {
            match (column.checked_sub(left.schema.len()), kind) {
                (_, JoinKind::Full) | (None, JoinKind::Right) | (Some(_), JoinKind::Left) => None,
                (None, _) => Some((left, column)),
                (Some(column), _) => Some((right, column)),
            }
        }
        Node::Sort { input, offset: 0, fetch: None, .. } => Some((input, column)),
        Node::Aggregate { input, keys, .. } => Some((input, *keys.get(column)?)),
        _ => None,
    }
}

impl Lowering<'_> {
    /// Plans a runtime filter for each key of a hash join that can be filtered early enough to save work.
    /// Call it before the inputs are built.
    pub(super) fn plan_runtime_filters(
        &mut self,
        spec: &HashJoinSpec,
        inputs: [&Plan; 2],
    ) -> Vec<FilteredKey> {
        let join = &spec.join;
        let (probe, probe_keys, drops_unmatched_rows) = match spec.build {
            JoinSide::Left => {
                (inputs[1], &join.right_keys, !matches!(join.kind, JoinKind::Right | JoinKind::Full))
            }
            JoinSide::Right => (
                inputs[0],
                &join.left_keys,
                matches!(join.kind, JoinKind::Inner | JoinKind::Right | JoinKind::Semi),
            ),
        };
        if !drops_unmatched_rows || !self.config.features.has(Feature::RuntimeFilters) {
            return Vec::new();
        }

        let (build, build_keys) = match spec.build {
            JoinSide::Left => (inputs[0], &join.left_keys),
            JoinSide::Right => (inputs[1], &join.right_keys),
        };
        let mut filtered_keys = Vec::new();
        // Skip computed keys, which are not columns of the probe input.
        for (key, &column) in
            probe_keys.iter().enumerate().filter(|(_, column)| **column < probe.schema.len())
        {
            let upstream = self.filter_target(probe, column);
            let is_shuffled = !spec.is_broadcast && self.is_used_once(probe);
            let Some((target, column)) = upstream.or(is_shuffled.then_some((probe, column))) else {
                continue;
            };

            let channel = Arc::new(KeyChannel::default());
            // Leave the filter inactive directly upstream of a join with one subtask, where it would only
            // repeat the join's own lookups.
            if upstream.is_some() || self.config.parallelism > 1 {
                filtered_keys.push(FilteredKey { key, channel: Arc::clone(&channel) });
            }
            let superset = self.request_superset(build, build_keys[key]);
            let filter = PlannedFilter { column, channel, superset };
            self.runtime_filters.entry(digest(target)).or_default().push(filter);
        }
        filtered_keys
    }

    /// Requests the build keys of the nearest inner join on `column`, which include all its values. They can be
    /// known long before `plan` has ended, as when it shares a scan with the filter.
    fn request_superset(&mut self, mut plan: &Plan, mut column: usize) -> Option<Arc<KeyChannel>> {
        while column < plan.schema.len() && self.is_used_once(plan) {
            if let Node::Join { left, kind: JoinKind::Inner, algorithm: JoinAlgorithm::Hash, .. } = &plan.node
                && let Some(join) = classify(plan)
                && key_position(column, left, [&join.left_keys, &join.right_keys]).is_some()
            {
                let channel = Arc::new(KeyChannel::default());
                let request = KeyRequest { column, channel: Arc::clone(&channel) };
                self.key_requests.entry(digest(plan)).or_default().push(request);
                return Some(channel);
            }
            (plan, column) = source_column(plan, column)?;
        }
        None
    }

    /// Makes a join publish the keys that the filters of downstream joins have requested.
    pub(super) fn serve_key_requests(&mut self, plan: &Plan, left: &Plan, spec: &mut HashJoinSpec) {
        for KeyRequest { column, channel } in self.key_requests.remove(&digest(plan)).unwrap_or_default() {
            if let Some(key) = key_position(column, left, [&spec.join.left_keys, &spec.join.right_keys]) {
                spec.filtered_keys.push(FilteredKey { key, channel });
            }
        }
    }

    /// Finds the most upstream join or aggregation that `column` passes through. Returns that operator's
    /// input, and the column's position in the input.
    fn filter_target<'p>(&self, mut plan: &'p Plan, mut column: usize) -> Option<(&'p Plan, usize)> {
        let mut target = None;
        let mut is_used_once = self.is_used_once(plan);
        while is_used_once && let Some((input, input_column)) = source_column(plan, column) {
            is_used_once = self.is_used_once(input);
            if is_used_once
                && matches!(plan.node, Node::Join { .. } | Node::Aggregate { .. })
                && !is_changelog(input)
            {
                target = Some((input, input_column));
            }
            plan = input;
            column = input_column;
        }
        target
    }

    /// Appends the filters that were planned for the plan with this digest.
    pub(super) fn apply_runtime_filters(&mut self, digest: &str, mut stream: Stream) -> Stream {
        let input_uid = stream.uid.clone();
        for PlannedFilter { column, channel, superset } in
            self.runtime_filters.remove(digest).unwrap_or_default()
        {
            let uid = self.uid(OperatorKind::RuntimeFilter, &column.to_string(), &[&input_uid]);
            let node = PhysicalNode::operator(OperatorKind::RuntimeFilter, uid, move |_| {
                Box::new(RuntimeFilter::new(channel.clone(), column).with_superset(superset.clone()))
            });
            let attributes = format!("column=[{}]", self.plan.nodes[stream.last].columns[column]);
            stream = self.chain(stream, node.described(&attributes));
        }
        Stream { uid: input_uid, ..stream }
    }
}
