//! Tells the job graph which SQL operators tolerate delayed input, from which it derives the
//! [latency budget](streamkeeper_dataflow::graph::latency).

use std::time::Duration;

use streamkeeper_dataflow::graph::latency::{DelayReason, LatencyBudget};
use streamkeeper_sql_operators::gather::GatherLimits;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::dag::{PhysicalPlan, Task};
use super::kind::OperatorKind;
use super::node::PhysicalNode;

/// The delays that a plan's settings allow. By default, there are none.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AllowedDelays {
    /// The delay of the input of an event-time window that fires once.
    pub(crate) before_window: Duration,
    /// The size and the total latency of the job's mini-batches.
    pub(crate) mini_batch: Option<GatherLimits>,
    /// Whether a result can depend on when a row arrives.
    pub(crate) sees_processing_time: bool,
}

/// Whether a query can read the clock.
pub(crate) fn sees_processing_time(query: &Plan) -> bool {
    query.nodes().into_iter().any(|plan| {
        has_processing_time_window(plan)
            || plan.node.all_expressions().iter().any(|expr| !expr.is_deterministic())
    })
}

pub(super) fn has_processing_time_window(plan: &Plan) -> bool {
    matches!(&plan.node, Node::WindowTvf { window, .. } | Node::WindowAggregate { window, .. } if window.proctime)
}

/// A large batch would defeat the pacing of a slow operator.
fn gathers_input(node: &PhysicalNode) -> bool {
    node.kind == OperatorKind::GroupAggregate && !node.pacing.may_be_slow
}

impl PhysicalPlan {
    /// The longest delay of its input that an operator of `task` tolerates.
    pub(super) fn tolerated_delay(&self, task: &Task) -> Option<LatencyBudget> {
        let delays = task.nodes.iter().filter_map(|id| self.tolerated_by(self.nodes[*id].kind));
        delays.max_by_key(|delay| delay.duration)
    }

    fn tolerated_by(&self, kind: OperatorKind) -> Option<LatencyBudget> {
        use OperatorKind as K;
        match kind {
            K::WindowAggregate | K::GlobalWindowAggregate | K::WindowRank | K::WindowJoin
                if !self.delays.sees_processing_time =>
            {
                Some(LatencyBudget { duration: self.delays.before_window, reason: DelayReason::WindowEnd })
            }
            // The aggregations spend the other half.
            K::GroupAggregate | K::Rank | K::Deduplicate | K::Join | K::MultiJoin => {
                let duration = self.delays.mini_batch?.latency / 2;
                Some(LatencyBudget { duration, reason: DelayReason::MiniBatch })
            }
            _ => None,
        }
    }

    /// The limits up to which `node` gathers its input into one mini-batch.
    pub(super) fn gather_limits(&self, node: &PhysicalNode) -> Option<GatherLimits> {
        if !gathers_input(node) {
            return None;
        }
        let limits = self.delays.mini_batch?;
        let aggregations = self.nodes.iter().filter(|node| gathers_input(node)).count() as u32;
        Some(GatherLimits { latency: limits.latency / 2 / aggregations, ..limits })
    }
}
