//! Finds the operators that consume processing-time windows which an upstream operator has assigned.
//!
//! A row can be in transit when its window ends, so such a consumer must not close the window by its own clock.
//! The operator that assigns the windows sends its clock downstream as a watermark instead.

use std::collections::HashSet;

use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, WindowSource};

use super::delivery::Delivery;

/// Whether the node waits for the end of processing-time windows that its input has assigned. A window with early
/// firing does not: it accepts rows for a while after its end.
pub(crate) fn consumes_clock_windows(plan: &Plan) -> bool {
    let is_clock_window =
        |input: &Plan, at: usize| input.schema[at].window.is_some_and(|(_, window)| window.proctime);
    match &plan.node {
        Node::WindowAggregate { window, source: WindowSource::Attached { .. }, .. } => {
            window.proctime && window.firing.is_none()
        }
        Node::WindowRank { input, start, .. } => is_clock_window(input, *start),
        Node::Join { left, .. } => matches!(
            classify(plan).map(|join| join.strategy),
            Some(JoinStrategy::Window { left: (start, _), .. }) if is_clock_window(left, start)
        ),
        _ => false,
    }
}

/// The operators whose clocks close the windows of `consumer`. `None` if a row can be emitted after the watermark
/// of its window, as by a regular join.
pub(crate) fn clock_sources(consumer: &Plan) -> Option<Vec<&Plan>> {
    let mut sources = Vec::new();
    let mut pending = consumer.inputs();
    while let Some(plan) = pending.pop() {
        match &plan.node {
            Node::WindowTvf { window, .. }
            | Node::WindowAggregate { window, source: WindowSource::Time { .. }, .. }
                if window.proctime =>
            {
                sources.push(plan);
            }
            Node::Join { .. } | Node::MultiJoin { .. } if !consumes_clock_windows(plan) => return None,
            _ if plan.inputs().is_empty() => return None,
            _ => pending.extend(plan.inputs()),
        }
    }
    Some(sources)
}

/// The digests of the operators that must emit their clock as a watermark.
pub(crate) fn clock_emitters(sinks: &[(SinkPlan, Delivery)]) -> HashSet<String> {
    let nodes = sinks.iter().flat_map(|(sink, _)| sink.plan.nodes());
    nodes
        .filter(|plan| consumes_clock_windows(plan))
        .filter_map(clock_sources)
        .flatten()
        .map(digest)
        .collect()
}
