//! The optimizer: rewrites the logical plans of a job into cheaper ones with the same final rows.
//!
//! | step | rules |
//! |---|---|
//! | 0 | [`postpone_checks`] places the errors of subqueries; [`volatile`] protects volatile subplans |
//! | 1 | [`filters`] moves predicates to the sources, with [`disjunctions`], [`outer_joins`] and [`top_n`] |
//! | 2 | [`transitive`] copies predicates across join keys; [`group_reduction`] reuses joins as filters |
//! | 3 | [`windows`] merges window functions into aggregations; [`accumulators`] adapts aggregate UDFs |
//! | 4 | [`columns`] prunes unused columns |
//! | 5 | [`joins`] orders joins and chooses their build sides, from [`estimates`] or stored [`decisions`] |
//! | 6 | [`window_slices`] moves window functions past the unions of grouping sets |
//!
//! Steps 1, 2 and 4 adapt a node to its consumers, so they run through [`sharing`]. In streaming mode,
//! [`variable_top_n`] runs afterwards.
//!
//! Invariant: a rule that was added after a release never evaluates a fallible expression on a row that the
//! query as written would not evaluate it on.

mod accumulators;
mod calc;
mod columns;
mod decisions;
mod disjunctions;
mod estimates;
mod filters;
mod group_reduction;
mod joins;
mod outer_joins;
mod sharing;
mod top_n;
mod transitive;
mod variable_top_n;
mod window_slices;
mod windows;

use std::collections::BTreeMap;

use streamkeeper_connector_api::statistics::TableStatistics;

pub use self::calc::calc_over;
use self::columns::ColumnPruning;
use self::decisions::Decisions;
use self::estimates::Estimator;
use self::filters::FilterPushdown;
use self::group_reduction::reduce_groups;
use self::sharing::TopDownRule;
pub use self::top_n::rank_bounds;
use self::transitive::TransitivePredicates;
pub use self::variable_top_n::rank_by_variable_bounds;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::subquery_errors::postpone_checks;
use crate::plan::{Node, Plan, Table, volatile};

/// Reads the statistics of a table, if it has any.
pub type StatisticsSource<'a> = &'a dyn Fn(&Table) -> Option<TableStatistics>;

/// Optimizes the plans of one job together.
pub struct Optimizer<'a> {
    features: PlanFeatures,
    decisions: Decisions,
    estimator: Estimator<'a>,
}

impl<'a> Optimizer<'a> {
    /// Creates an optimizer. `stored` holds the decisions of an earlier planning of the job, and is empty for
    /// a new job.
    pub fn new(
        features: PlanFeatures,
        stored: BTreeMap<String, String>,
        statistics: StatisticsSource<'a>,
    ) -> Self {
        Self { features, decisions: Decisions::new(stored), estimator: Estimator::new(statistics) }
    }

    /// Optimizes the plans. Their output columns do not change.
    pub fn optimize(&mut self, plans: Vec<Plan>) -> Vec<Plan> {
        let mut plans: Vec<Plan> = plans.into_iter().map(postpone_checks).collect();
        if self.features.has(Feature::VolatileQueries) {
            volatile::separate_statements(&mut plans);
            volatile::share_copies(&mut plans);
        }

        let has_joins = plans.iter().any(contains_join);
        if has_joins && self.features.has(Feature::DeepViews) {
            self.decisions.mark_as_planned();
        }

        plans = self.apply(&FilterPushdown { features: self.features }, plans);
        if has_joins && self.features.has(Feature::TransitivePredicates) {
            plans = self.apply(&TransitivePredicates, plans);
        }
        if has_joins && self.features.has(Feature::GroupReduction) && self.features.has(Feature::SharedJoins)
        {
            plans = plans.into_iter().map(|plan| reduce_groups(plan, &mut self.decisions)).collect();
            // A reused join has a new consumer.
            volatile::share_copies(&mut plans);
        }
        let fused = plans.into_iter().map(|plan| plan.rewrite_up(&mut windows::fuse));
        let fused = fused.map(|plan| plan.rewrite_up(&mut accumulators::use_accumulators));
        plans = self.apply(&ColumnPruning, fused.collect());

        if has_joins && self.features.has(Feature::JoinReordering) {
            let is_changed = joins::reorder(&mut plans, &mut self.estimator, &mut self.decisions);
            if is_changed {
                plans = self.apply(&ColumnPruning, plans);
            }
        }
        if has_joins && self.features.has(Feature::BatchHashJoin) {
            joins::choose_build_sides(&mut plans, &mut self.estimator, &mut self.decisions);
        }
        if self.features.has(Feature::WindowSlices) {
            plans = plans.into_iter().map(window_slices::slice_windows).collect();
        }
        plans
    }

    /// Returns the decisions to store with the job, so that it is planned in the same way again.
    pub fn into_decisions(self) -> BTreeMap<String, String> {
        self.decisions.into_map()
    }

    fn apply(&mut self, rule: &impl TopDownRule, plans: Vec<Plan>) -> Vec<Plan> {
        sharing::apply(rule, plans, self.features, &mut self.decisions)
    }
}

/// Optimizes a plan with only the rules that all plan versions have. The properties that the binder derives
/// from the result are therefore the same in every version.
pub(crate) fn optimize(plan: Plan) -> Plan {
    let mut optimizer = Optimizer::new(PlanFeatures::of_version(0), BTreeMap::new(), &|_| None);
    optimizer.optimize(vec![plan]).swap_remove(0)
}

fn contains_join(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct ContainsJoin(bool);

    matches!(plan.node, Node::Join { .. })
        || plan.input_refs().iter().any(|input| input.property(|input| ContainsJoin(contains_join(input))).0)
}
