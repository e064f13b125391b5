//! Abbreviates the repeated subplans of a large plan, in Flink's notation. Printed in full, such a plan could
//! be exponentially long.

use std::collections::HashMap;

use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::digest::{digest, input_digest};

/// A plan with up to this many nodes is printed in full, without references to repeated subplans.
const MAX_EXPANDED_NODES: usize = 200;

/// The repeated subplans of one plan.
pub(super) struct Reuse {
    /// The reuse id of each repeated subplan, keyed by digest. `None` until the subplan has been printed.
    ids: HashMap<String, Option<usize>>,
    /// The number of reuse ids assigned so far.
    written: usize,
}

impl Reuse {
    pub(super) fn of(plan: &Plan) -> Self {
        let mut consumers: HashMap<String, usize> = HashMap::new();
        if plan.size().tree_nodes > MAX_EXPANDED_NODES {
            let mut pending = plan.input_refs();
            while let Some(input) = pending.pop() {
                let count = consumers.entry(input_digest(input)).or_default();
                *count += 1;
                if *count == 1 {
                    pending.extend(input.input_refs());
                }
            }
        }

        let repeated = consumers.into_iter().filter(|(_, count)| *count > 1);
        Self { ids: repeated.map(|(digest, _)| (digest, None)).collect(), written: 0 }
    }

    /// The `Reused(…)` line that replaces a subplan, if the subplan has already been printed.
    pub(super) fn reused_line(&self, plan: &Plan) -> Option<String> {
        let id = (*self.ids.get(&digest(plan))?)?;
        Some(format!("Reused(reference_id=[{id}])"))
    }

    /// Assigns a reuse id to a repeated subplan, and returns its `(reuse_id=…)` suffix. Empty for other
    /// subplans.
    pub(super) fn label(&mut self, plan: &Plan) -> String {
        let Some(id) = self.ids.get_mut(&digest(plan)) else { return String::new() };
        self.written += 1;
        *id = Some(self.written);
        format!("(reuse_id=[{}])", self.written)
    }
}
