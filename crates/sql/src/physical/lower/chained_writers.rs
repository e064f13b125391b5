//! Omits the shuffle before an upsert sink, if each of its keys already comes from one subtask.
//!
//! That subtask need not own the key's key group. The writer must therefore have no keyed state, and no queue
//! that a rescale redistributes. An undo log is restored by key group, so it requires the very same key.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_operators::sink_kinds::TypeLengthEnforcer;
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::Lowering;
use super::stream::Stream;
use crate::analysis::delivery::{Delivery, SinkKind};
use crate::physical::kind::OperatorKind;
use crate::physical::node::{Distribution, PhysicalNode};

/// The keys of an aggregation or Top-N whose rows `plan` only filters and projects, and the positions of `columns`
/// among its columns. A computed column has none.
fn partition_key(plan: &Plan, columns: Vec<Option<usize>>) -> Option<(Vec<usize>, Vec<Option<usize>>)> {
    match &plan.node {
        Node::Calc { input, projection, .. } => {
            let input_column = |column: Option<usize>| match projection.get(column?) {
                Some(ScalarExpr::Column { index, .. }) => Some(*index),
                _ => None,
            };
            partition_key(input, columns.into_iter().map(input_column).collect())
        }
        Node::Aggregate { keys, .. } => Some(((0..keys.len()).collect(), columns)),
        Node::Rank { partition: keys, .. } | Node::Deduplicate { keys, .. } => Some((keys.clone(), columns)),
        _ => None,
    }
}

/// Whether `columns` include the [partition key](partition_key).
fn includes_partition_key(plan: &Plan, columns: &[usize]) -> bool {
    partition_key(plan, columns.iter().copied().map(Some).collect())
        .is_some_and(|(keys, columns)| keys.into_iter().all(|key| columns.contains(&Some(key))))
}

/// Whether `columns` are the [partition key](partition_key), in its order. They then have its hash.
fn is_partition_key(plan: &Plan, columns: &[usize]) -> bool {
    partition_key(plan, columns.iter().copied().map(Some).collect())
        .is_some_and(|(keys, columns)| keys.into_iter().map(Some).eq(columns))
}

impl Lowering<'_> {
    /// Whether `writer`, which needs the changes of each of its `keys` in order, can be chained to `stream`.
    pub(super) fn can_chain_writer(
        &self,
        sink: &SinkPlan,
        delivery: &Delivery,
        stream: &Stream,
        writer: &PhysicalNode,
        keys: &[usize],
    ) -> bool {
        let is_stateless =
            writer.kind == OperatorKind::Sink && writer.pacing.queue.is_none() && sink.table.jar.is_none();
        self.config.features.has(Feature::ChainedWriters)
            && delivery.kind == SinkKind::Upsert
            && is_stateless
            && self.is_partitioned_by_query(stream)
            && includes_partition_key(&sink.plan, keys)
    }

    /// Whether each subtask of `stream` owns the key groups of the primary `keys` that it emits.
    pub(super) fn can_chain_undo_log(&self, sink: &SinkPlan, stream: &Stream, keys: &[usize]) -> bool {
        self.config.features.has(Feature::ChainedUndoLogs)
            && self.is_partitioned_by_query(stream)
            && is_partition_key(&sink.plan, keys)
    }

    /// Whether the last shuffle is that of an aggregation or Top-N, and not that of an operator of the sink.
    fn is_partitioned_by_query(&self, stream: &Stream) -> bool {
        // Trimming can make the keys of different subtasks equal.
        if self.config.sinks.type_length == TypeLengthEnforcer::TrimPad {
            return false;
        }
        let Some(head) = stream.open_chain.first().map(|head| &self.plan.nodes[*head]) else { return false };
        matches!(head.kind, OperatorKind::GroupAggregate | OperatorKind::Rank | OperatorKind::Deduplicate)
            && head.inputs.iter().all(|edge| matches!(edge.distribution, Distribution::Hash(_)))
    }
}
