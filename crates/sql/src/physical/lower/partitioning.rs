//! Tracks the key by which a stream is spread over its subtasks, so that rows are shuffled only where it changes.
//!
//! An operator with keyed state stays in its input's task only if both have the same key, in the same order. The
//! subtask then owns the key groups of the operator's rows. A writer without state needs less: that all changes of
//! a row come from one subtask.
//!
//! Invariant: a rescale redistributes the rows in flight by the key of their task's shuffle. Only the head of a task
//! has that key, so no other operator before the consumer may have a queue.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::{JoinKind, JoinSpec};
use streamkeeper_sql_operators::sink_kinds::TypeLengthEnforcer;
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::Lowering;
use super::stream::Stream;
use crate::analysis::delivery::{Delivery, SinkKind};
use crate::physical::kind::OperatorKind;
use crate::physical::node::{Distribution, PhysicalNode};

/// The key whose hash has selected the subtask of each row. For each part of the key, it lists the columns that hold
/// that part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Partitioning(Vec<Vec<usize>>);

impl Partitioning {
    pub(super) fn by(key: &[usize]) -> Option<Self> {
        Self::new(key.iter().map(|column| vec![*column]).collect())
    }

    fn new(parts: Vec<Vec<usize>>) -> Option<Self> {
        let is_complete = !parts.is_empty() && parts.iter().all(|columns| !columns.is_empty());
        is_complete.then_some(Self(parts))
    }

    /// The partitioning of the output of `plan`, whose input was shuffled as it requires.
    pub(super) fn of_output(plan: &Plan) -> Option<Self> {
        match &plan.node {
            Node::Aggregate { keys, .. } => Self::by(&Vec::from_iter(0..keys.len())),
            Node::Rank { partition: keys, .. } | Node::Deduplicate { keys, .. } => Self::by(keys),
            _ => None,
        }
    }

    /// The partitioning of a regular join's output. An input that is padded with NULLs loses its key.
    pub(super) fn of_join(join: &JoinSpec) -> Option<Self> {
        let (keeps_left, keeps_right) = match join.kind {
            JoinKind::Inner => (true, true),
            JoinKind::Left | JoinKind::Semi | JoinKind::Anti => (true, false),
            JoinKind::Right => (false, true),
            JoinKind::Full => return None,
        };
        let part = |(left, right): (&usize, &usize)| {
            let left = keeps_left.then_some(*left);
            let right = keeps_right.then_some(join.left.len() + right);
            left.into_iter().chain(right).collect()
        };
        Self::new(join.left_keys.iter().zip(&join.right_keys).map(part).collect())
    }

    /// The partitioning after `projection`, if that passes on the whole key.
    pub(super) fn after(&self, projection: &[ScalarExpr]) -> Option<Self> {
        let outputs = |inputs: &Vec<usize>| {
            let is_copy = |output: &usize| matches!(&projection[*output], ScalarExpr::Column { index, .. } if inputs.contains(index));
            (0..projection.len()).filter(is_copy).collect()
        };
        Self::new(self.0.iter().map(outputs).collect())
    }

    /// Whether a shuffle by `key` would leave each row where it is.
    fn equals(&self, key: &[usize]) -> bool {
        self.0.len() == key.len() && self.0.iter().zip(key).all(|(columns, column)| columns.contains(column))
    }

    /// Whether rows with equal values in `key` are in one subtask.
    fn is_within(&self, key: &[usize]) -> bool {
        self.0.iter().all(|columns| columns.iter().any(|column| key.contains(column)))
    }
}

impl Lowering<'_> {
    /// The operator that receives the shuffle of the stream's task, if the task is open and has one.
    fn shuffled_head(&self, stream: &Stream) -> Option<&PhysicalNode> {
        let head = &self.plan.nodes[*stream.open_chain.first()?];
        let is_shuffled = head.inputs.iter().all(|edge| matches!(edge.distribution, Distribution::Hash(_)));
        (is_shuffled && !head.inputs.is_empty()).then_some(head)
    }

    /// Whether each row of `stream` is in the subtask that owns the key group of its `key`, also after a rescale.
    pub(super) fn is_partitioned_by(&self, stream: &Stream, key: &[usize]) -> bool {
        let has_queue = |id: &usize| self.plan.nodes[*id].pacing.queue.is_some();
        self.config.features.has(Feature::KeptPartitioning)
            && stream.parallelism == self.config.parallelism
            && stream.partitioning.as_ref().is_some_and(|partitioning| partitioning.equals(key))
            && self.shuffled_head(stream).is_some()
            && !stream.open_chain[1..].iter().any(has_queue)
    }

    /// Whether `node`, whose state is keyed by `key`, needs no shuffle after `stream`.
    pub(super) fn can_chain_keyed(&self, stream: &Stream, key: &[usize], node: &PhysicalNode) -> bool {
        // Other operators may need to head a task, to hold back its input.
        let can_follow =
            matches!(node.kind, OperatorKind::GroupAggregate | OperatorKind::Rank | OperatorKind::WriteAhead);
        can_follow && node.pacing.queue.is_none() && self.is_partitioned_by(stream, key)
    }

    /// Whether `writer`, which needs the changes of each of its `keys` in order, can be chained to `stream`.
    pub(super) fn can_chain_writer(
        &self,
        sink: &SinkPlan,
        delivery: &Delivery,
        stream: &Stream,
        writer: &PhysicalNode,
        keys: &[usize],
    ) -> bool {
        let features = self.config.features;
        let is_stateless =
            writer.kind == OperatorKind::Sink && writer.pacing.queue.is_none() && sink.table.jar.is_none();
        let is_eligible = |head: &PhysicalNode| {
            features.has(Feature::KeptPartitioning)
                || matches!(
                    head.kind,
                    OperatorKind::GroupAggregate | OperatorKind::Rank | OperatorKind::Deduplicate
                )
        };

        features.has(Feature::ChainedWriters)
            && delivery.kind == SinkKind::Upsert
            && is_stateless
            && self.keeps_sink_keys()
            && self.shuffled_head(stream).is_some_and(is_eligible)
            && stream.partitioning.as_ref().is_some_and(|partitioning| partitioning.is_within(keys))
    }

    /// Whether the enforcer of a sink's constraints leaves keys as they are. Trimming can make them equal.
    pub(super) fn keeps_sink_keys(&self) -> bool {
        self.config.sinks.type_length != TypeLengthEnforcer::TrimPad
    }
}
