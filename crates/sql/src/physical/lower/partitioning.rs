//! Omits the shuffle before an upsert sink, if each of its keys already comes from one subtask.
//!
//! That subtask need not own the key's key group. The writer must therefore have no keyed state, and no queue
//! that a rescale redistributes.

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

/// Whether `columns` include the keys of an aggregation or Top-N, whose rows `plan` only filters and projects.
fn includes_partition_key(plan: &Plan, columns: &[usize]) -> bool {
    match &plan.node {
        Node::Calc { input, projection, .. } => {
            let input_column = |column: &usize| match projection.get(*column) {
                Some(ScalarExpr::Column { index, .. }) => Some(*index),
                _ => None,
            };
            includes_partition_key(input, &Vec::from_iter(columns.iter().filter_map(input_column)))
        }
        Node::Aggregate { keys, .. } => (0..keys.len()).all(|key| columns.contains(&key)),
        Node::Rank { partition: keys, .. } | Node::Deduplicate { keys, .. } => {
            keys.iter().all(|key| columns.contains(key))
        }
        _ => false,
    }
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
        // Trimming can make the keys of different subtasks equal.
        let preserves_keys = self.config.sinks.type_length != TypeLengthEnforcer::TrimPad;

        self.config.features.has(Feature::ChainedWriters)
            && delivery.kind == SinkKind::Upsert
            && is_stateless
            && preserves_keys
            && self.is_partitioned_by_query(stream)
            && includes_partition_key(&sink.plan, keys)
    }

    /// Whether the last shuffle is that of an aggregation or Top-N, and not that of an operator of the sink.
    fn is_partitioned_by_query(&self, stream: &Stream) -> bool {
        let Some(head) = stream.open_chain.first().map(|head| &self.plan.nodes[*head]) else { return false };
        matches!(head.kind, OperatorKind::GroupAggregate | OperatorKind::Rank | OperatorKind::Deduplicate)
            && head.inputs.iter().all(|edge| matches!(edge.distribution, Distribution::Hash(_)))
    }
}
