//! Captures the errors below a [`Node::Shared`], such as the outer rows of a nested subquery.
//!
//! Invariant: all consumers of the node get the same rewrite of it, so that it still has one evaluation.

use streamkeeper_sql_expr::expr::ScalarExpr;

use super::capture::{CapturedPlan, Capturer, Consumer, Demand, can_raise_in};
use super::postpone::without_checks;
use crate::plan::digest::digest;
use crate::plan::volatile::contains_volatile;
use crate::plan::{Node, Plan, PlanRef};

impl Capturer<'_> {
    pub(super) fn capture_shared(&mut self, plan: &Plan, input: &PlanRef) -> CapturedPlan {
        if self.shared_nodes.is_none() || !is_rewritable(plan) {
            return without_checks(plan.clone()).into();
        }

        let columns = (0..plan.schema.len()).collect();
        let any_demand = Demand { consumer: Consumer::Grouping, columns, is_filtered: true };
        let mut captured = self.capture(input, &any_demand);
        captured.rows.plan.replace(|input| Plan {
            schema: input.schema.clone(),
            node: Node::Shared { input: PlanRef::new(input) },
        });

        self.shared_nodes.get_or_insert_default().insert(digest(&captured.rows.plan));
        captured
    }

    /// Whether a consumer may still read the original of a rewritten node, because the rewrite stopped above it.
    pub(super) fn has_split_shared_node(&self, plan: &Plan) -> bool {
        let Some(rewritten) = &self.shared_nodes else { return false };
        let is_original = |plan: &Plan| is_rewritable(plan) && !rewritten.contains(&digest(plan));
        !rewritten.is_empty() && plan.nodes().into_iter().any(is_original)
    }
}

/// A volatile node may have consumers outside the subquery, and a series on the clock must retain its form.
fn is_rewritable(plan: &Plan) -> bool {
    let reads_clock = |plan: &Plan| plan.node.expressions().into_iter().any(ScalarExpr::reads_clock);
    matches!(plan.node, Node::Shared { .. })
        && can_raise_in(plan)
        && !contains_volatile(plan)
        && !plan.nodes().into_iter().any(reads_clock)
}
