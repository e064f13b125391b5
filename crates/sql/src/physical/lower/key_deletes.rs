//! Passes the deletes that have only a key through the Calcs that several consumers share.
//!
//! If such a delete fails, a Calc emits it with placeholders. Only a sink that deletes by key can apply that row.
//! Where other consumers need whole rows, the sinks therefore get their own copy of the Calc.

use std::collections::{HashMap, HashSet};

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::Lowering;
use super::sink::delete_key;
use crate::analysis::copied_columns::key_only_retractions;
use crate::analysis::delivery::Delivery;

/// The input columns from which a projection computes its outputs `key`.
pub(super) fn input_key(projection: &[ScalarExpr], key: &[usize]) -> Vec<usize> {
    key.iter().flat_map(|column| projection[*column].columns()).collect()
}

/// The consecutive Calcs at the top of `plan`.
fn top_calcs(mut plan: &Plan) -> Vec<&Plan> {
    let mut calcs = Vec::new();
    while let Node::Calc { input, .. } = &plan.node {
        calcs.push(plan);
        plan = input;
    }
    calcs
}

/// The digests of the Calcs that have a consumer of whole rows.
fn calcs_needed_whole(sinks: &[(SinkPlan, Delivery)]) -> HashSet<String> {
    let mut consumed = Vec::new();
    for (sink, delivery) in sinks {
        let operators = sink.plan.nodes().into_iter().filter(|plan| !matches!(plan.node, Node::Calc { .. }));
        consumed.extend(operators.flat_map(Plan::inputs));
        if delete_key(sink, delivery).is_none() {
            consumed.push(&sink.plan);
        }
    }
    consumed.into_iter().flat_map(top_calcs).map(digest).collect()
}

/// Whether a delete can fail in these Calcs, and a copy of them computes the same rows.
fn needs_copy(plan: &Plan) -> bool {
    let mut expressions = Vec::new();
    for calc in top_calcs(plan) {
        if let Node::Calc { filter, projection, .. } = &calc.node {
            expressions.extend(projection.iter().chain(filter));
        }
    }
    expressions.iter().any(|expr| expr.can_fail()) && expressions.iter().all(|expr| expr.is_deterministic())
}

impl Lowering<'_> {
    /// Finds the columns that suffice for the sinks of each Calc to apply a retraction.
    pub(super) fn find_shared_delete_keys(&mut self, sinks: &[(SinkPlan, Delivery)]) {
        self.shared_delete_keys = HashMap::new();
        if sinks.len() < 2 {
            return;
        }

        let needed_whole = calcs_needed_whole(sinks);
        for (sink, delivery) in sinks {
            let Some(mut key) = delete_key(sink, delivery) else { continue };
            let mut plan = &sink.plan;
            while let Node::Calc { input, projection, .. } = &plan.node
                && key_only_retractions(plan, &key).is_some()
            {
                if needed_whole.contains(&digest(plan)) {
                    if !self.config.features.includes(PlanChange::SeparateKeyDeletes) || !needs_copy(plan) {
                        break;
                    }
                    self.usage.share(input);
                }

                self.shared_delete_keys.entry(digest(plan)).or_default().extend(&key);
                key = input_key(projection, &key);
                plan = input;
            }
        }
    }
}
