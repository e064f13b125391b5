//! Determines which tasks must read their inputs in event-time order: those that merge several tables, and
//! those downstream of parallel subtasks that forward late rows or emit retractions.
//!
//! Invariant: whether a row is late depends only on the preceding rows of its own table, not on how fast
//! other tables are read or how many subtasks the row passes through. An input that is ahead therefore waits
//! for the others, which works only if all tables are bounded.

use super::dag::PhysicalPlan;
use super::kind::{Lateness, OperatorKind};
use crate::planner_config::PlannerConfig;

/// What the rows that leave a task have passed through.
#[derive(Debug, Clone, Copy, Default)]
struct Upstream {
    /// A union. Its subtasks can hold rows of different tables, so its consumers merge tables too.
    merges_tables: bool,
    delays_watermarks: bool,
    /// Parallel subtasks that forward late rows.
    forwards_late_rows: bool,
}

/// Marks the tasks that must read in event-time order. `late_rows` is set if any result depends on which rows are
/// late.
pub(super) fn mark_ordered_tasks(plan: &mut PhysicalPlan, late_rows: bool, config: &PlannerConfig) {
    if !plan.unbounded_tables.is_empty()
        || plan.nodes.iter().any(|node| node.kind == OperatorKind::ClockSeries)
    {
        return;
    }

    // An idle table does not hold back the watermark, and may resume later.
    let mut strategies = plan.nodes.iter().filter_map(|node| node.source()?.watermarks.as_ref());
    let has_idle_timeout =
        config.idle_timeout.is_some() || strategies.any(|strategy| strategy.idle_timeout().is_some());
    // Ordered reads can deadlock if a task has several consumers: one that waits for a delayed watermark would
    // block the input that the others need to advance that watermark. So delayed inputs are read in order only
    // if the plan is a tree.
    let is_tree = plan.consumer_counts().iter().all(|count| *count < 2);

    let mut outputs = vec![Upstream::default(); plan.nodes.len()];
    for task in &mut plan.tasks {
        let mut input = Upstream::default();
        for edge in &plan.nodes[task.nodes[0]].inputs {
            input.merges_tables |= outputs[edge.from].merges_tables;
            input.delays_watermarks |= outputs[edge.from].delays_watermarks;
            input.forwards_late_rows |= outputs[edge.from].forwards_late_rows && !has_idle_timeout;
        }

        let mut output = input;
        let mut joins_by_time = false;
        for &id in &task.nodes {
            match plan.nodes[id].lateness {
                Lateness::Neutral => {}
                Lateness::MergesTables => output.merges_tables = true,
                Lateness::ForwardsLateRows => output.forwards_late_rows |= task.parallelism > 1,
                Lateness::HoldsWatermarks => output.delays_watermarks = true,
                Lateness::JoinsByInterval => {
                    joins_by_time = true;
                    output.delays_watermarks = true;
                }
                Lateness::JoinsByVersion => {
                    joins_by_time = true;
                    output.forwards_late_rows |= task.parallelism > 1;
                }
            }
            outputs[id] = output;
        }

        let needs_order = joins_by_time || (late_rows && (output.merges_tables || input.forwards_late_rows));
        task.reads_in_order = needs_order && (is_tree || !input.delays_watermarks);
    }
}
