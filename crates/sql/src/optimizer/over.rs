//! Evaluates the OVER windows of a bounded SELECT as batch mode does: once, at the end of the input.
//!
//! Recomputing a partition for each row takes quadratic time. The
//! rest of the query stays in streaming mode, so it reads changelogs and drops late rows as before.

use streamkeeper_sql_planner::plan::batch::{settled, with_buffer};
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::{Node, Plan};

use crate::analysis::over::{has_ascending_rank, is_better_in_batch_mode};
use crate::analysis::rank_limit::RankLimit;
use crate::analysis::tables::has_bounded_input;
use crate::planner_config::PlannerConfig;

/// Buffers the windows that need it. Returns whether there were any.
pub(super) fn buffer_windows(sink: &mut SinkPlan, config: &PlannerConfig) -> bool {
    let shows_final_rows = matches!(sink.collect, Some(ResultDestination::Reader(_)));
    // A client that sees the changelog gets Flink's, except for ranks. A window in time order
    // appends its rows while it reads.
    let needs_buffer = |plan: &Plan| {
        if shows_final_rows {
            is_better_in_batch_mode(plan)
        } else {
            has_ascending_rank(plan) && is_changelog(plan)
        }
    };
    if !sink.plan.nodes().into_iter().any(needs_buffer)
        || has_bounded_input(&sink.plan, &config.base_dir) != Ok(true)
    {
        return false;
    }

    sink.plan.replace(|plan| {
        plan.rewrite_up(&mut |plan| {
            if needs_buffer(&plan) {
                with_buffer(plan.map_inputs(&mut settled))
            } else {
                without_top_n_buffer(plan)
            }
        })
    });
    true
}

/// Removes the buffer of a Top-N by standard ranks, whose streaming form stores only the first ranks.
fn without_top_n_buffer(mut plan: Plan) -> Plan {
    if let Node::Calc { input, filter: Some(filter), .. } = &mut plan.node
        && let Node::Sort { input: window, order, offset: 0, fetch: None } = &input.node
        && order.is_empty()
        && matches!(RankLimit::of(window, filter), Some(RankLimit::Constant(_)))
        && !has_ascending_rank(window)
    {
        *input = window.clone();
    }
    plan
}
