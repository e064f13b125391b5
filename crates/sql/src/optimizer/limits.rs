//! Rewrites ORDER BY with LIMIT for unbounded input, whose first rows are never final.

use streamkeeper_sql_planner::plan::{Node, Plan, changelog};

use crate::analysis::tables::has_bounded_input;

/// Rewrites a LIMIT on unbounded input as a Top-N, if later changes can displace the first rows.
pub(super) fn unbounded_limits_to_top_n(plan: Plan, base_dir: &std::path::Path) -> Plan {
    plan.rewrite_up(&mut |node| unbounded_limit_to_top_n(node, base_dir))
}

fn unbounded_limit_to_top_n(Plan { node, schema }: Plan, base_dir: &std::path::Path) -> Plan {
    let node = match node {
        Node::Sort { input, order, offset, fetch: Some(fetch @ 1..) }
            if (!order.is_empty() || changelog::is_changelog(&input))
                && has_bounded_input(&input, base_dir) == Ok(false) =>
        {
            Node::Rank {
                input,
                partition: Vec::new(),
                order,
                newest_first: false,
                rank_start: offset.saturating_add(1),
                rank_end: offset.saturating_add(fetch),
                output_rank: false,
            }
        }
        node => node,
    };
    Plan { node, schema }
}
