//! Decides how a regular join treats the changes on its inputs: how it matches retractions, and whether opposite
//! changes within a batch cancel.
//!
//! Invariant: without mini-batch, a join whose intermediate changes are visible emits the same changes as
//! Flink, unless it compares with the extreme or [the summary of a subquery](streamkeeper_sql_planner::plan::subquery_summaries).

use streamkeeper_sql_operators::join::{ChangeHandling, Netting};
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::exists_extremes::compares_with_extreme;
use streamkeeper_sql_planner::plan::keys::partition_columns;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::subquery_summaries::compares_with_summary;

use super::Lowering;

impl Lowering<'_> {
    /// How the regular join `plan` handles the changes of its inputs.
    pub(super) fn change_handling(&self, plan: &Plan) -> ChangeHandling {
        let mut handling = ChangeHandling::default();
        let inputs = plan.inputs();
        if !self.config.features.includes(PlanChange::UpsertKeys)
            || !inputs.iter().any(|input| is_changelog(input))
        {
            return handling;
        }

        for (side, partition) in partition_columns(plan).iter().enumerate() {
            let retractions = self.config.retraction_analysis().of(inputs[side]);
            handling.identities[side] = retractions.identity(inputs[side], partition);
        }

        handling.has_ttl = self.usage.has_ttl_hints || !self.config.ttl(None).is_zero();
        let is_hidden = !self.usage.of(plan).needs.shows_changes;
        if self.config.mini_batch == Some(true)
            || is_hidden
            || compares_with_extreme(plan)
            || compares_with_summary(plan)
        {
            handling.netting = Some(if handling.has_ttl { Netting::TransientRows } else { Netting::All });
        }
        handling
    }
}
