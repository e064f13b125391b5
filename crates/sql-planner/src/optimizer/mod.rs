//! The optimizer: rewrites the logical plans of a job into cheaper ones with the same final rows.
//!
//! | step | rules |
//! |---|---|
//! | 0 | [`postpone_checks`] places the errors of subqueries; [`volatile`] protects volatile subplans |
//! | 1 | [`filters`] moves predicates to the sources, with [`disjunctions`], [`outer_joins`] and [`top_n`] |
//! | 2 | [`transitive`] copies predicates across join keys; [`group_reduction`] reuses joins as filters |
//! | 3 | [`windows`] merges window functions into aggregations; [`accumulators`] adapts aggregate UDFs |
//! | 4 | [`as_of`] bounds the joins of as-of lookups; [`columns`] prunes unused columns |
//! | 5 | [`joins`] orders joins and chooses their build sides, from [`estimates`] or stored [`decisions`] |
//! | 6 | [`window_slices`] moves window functions past the unions of grouping sets |
//!
//! Steps 1, 2 and 4 adapt a node to its consumers, so they run through [`sharing`]. In streaming mode,
//! [`variable_top_n`] runs afterwards. [`quadratic`] inspects the final plans.
//!
//! Invariant: a rule that was added after a release never evaluates a fallible expression on a row that the
//! query as written would not evaluate it on.

mod accumulators;
mod as_of;
mod calc;
pub mod columns;
mod decisions;
mod disjunctions;
pub mod estimates;
mod filters;
mod group_reduction;
pub mod joins;
mod outer_joins;
mod quadratic;
mod sharing;
mod top_n;
mod transitive;
mod variable_top_n;
mod window_slices;
mod windows;

use std::collections::BTreeMap;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::statistics::TableStatistics;

use self::accumulators::use_accumulators;
pub use self::calc::calc_over;
use self::columns::ColumnPruning;
use self::decisions::{Decisions, shape};
use self::estimates::Estimator;
use self::filters::FilterPushdown;
use self::group_reduction::reduce_groups;
pub use self::quadratic::JoinAdvice;
use self::sharing::TopDownRule;
pub use self::top_n::rank_bounds;
use self::transitive::TransitivePredicates;
pub use self::variable_top_n::rank_by_variable_bounds;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::join_keys::all_keys;
use crate::plan::legacy::PlanChange;
use crate::plan::subquery_errors::postpone_checks;
use crate::plan::{Node, Plan, Table, volatile};

/// With up to this many rows per key, a join tests all pairs of a key faster than a rewrite could avoid them.
const MAX_FEW_ROWS_PER_KEY: f64 = 16.0;

/// Reads what is known about the contents of tables.
pub trait StatisticsSource {
    /// The statistics of a table, if it has any.
    fn statistics(&self, table: &Table) -> Option<TableStatistics>;

    /// Some consecutive rows of the physical `columns` of a table that has statistics.
    fn sample(&self, table: &Table, columns: &[usize]) -> Option<RecordBatch>;
}

struct NoStatistics;

impl StatisticsSource for NoStatistics {
    fn statistics(&self, _table: &Table) -> Option<TableStatistics> {
        None
    }

    fn sample(&self, _table: &Table, _columns: &[usize]) -> Option<RecordBatch> {
        None
    }
}

/// Optimizes the plans of one job together.
pub struct Optimizer<'a> {
    features: PlanFeatures,
    decisions: Decisions,
    estimator: Estimator<'a>,
    has_state_ttl: bool,
}

impl<'a> Optimizer<'a> {
    /// Creates an optimizer. `stored` holds the decisions of an earlier planning of the job, and is empty for
    /// a new job.
    pub fn new(
        features: PlanFeatures,
        stored: BTreeMap<String, String>,
        statistics: &'a dyn StatisticsSource,
    ) -> Self {
        Self {
            features,
            decisions: Decisions::new(stored),
            estimator: Estimator::new(statistics),
            has_state_ttl: false,
        }
    }

    /// Declares that the job's state expires. A new job then omits the rules that make one operator depend on the
    /// rows that another has stored. A job that has already started replays its decisions instead.
    #[must_use]
    pub fn with_state_ttl(mut self) -> Self {
        self.has_state_ttl = true;
        if !self.decisions.is_replay() {
            self.features = self.features.without(Feature::GroupReduction);
        }
        self
    }

    /// Optimizes the plans. Their output columns do not change.
    pub fn optimize(&mut self, plans: Vec<Plan>) -> Vec<Plan> {
        let mut plans: Vec<Plan> = plans.into_iter().map(postpone_checks).collect();
        if self.features.includes(PlanChange::VolatileQueries) {
            volatile::separate_statements(&mut plans);
            volatile::share_copies(&mut plans);
        }

        let has_joins = plans.iter().any(contains_join);
        if has_joins && self.features.includes(PlanChange::DeepViews) {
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
        let fused = fused.map(|plan| plan.rewrite_up(&mut |plan| use_accumulators(plan, self.features)));
        plans = fused.collect();
        if has_joins && self.features.has(Feature::AsOfJoins) {
            plans = plans
                .into_iter()
                .map(|plan| plan.rewrite_up(&mut |node| self.with_as_of_join(node)))
                .collect();
        }
        plans = self.apply(&ColumnPruning { features: self.features }, plans);

        if has_joins && self.features.has(Feature::JoinReordering) {
            let is_changed =
                joins::reorder(&mut plans, self.features, &mut self.estimator, &mut self.decisions);
            if is_changed {
                plans = self.apply(&ColumnPruning { features: self.features }, plans);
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
    pub fn decisions(&self) -> BTreeMap<String, String> {
        self.decisions.to_map()
    }

    /// Decides whether a join tests all pairs of a key, in place of a rewrite that avoids this at a cost per row.
    /// It does so if its input with the index `side` is known to have few rows per key, or its state expires.
    pub fn tests_all_pairs(&mut self, join: &Plan, side: usize) -> bool {
        let decide = || {
            let rows_per_key = self.estimator.rows_per_key(join.inputs()[side], &all_keys(join)?.keys[side]);
            let has_few_rows = rows_per_key.is_some_and(|rows| rows <= MAX_FEW_ROWS_PER_KEY);
            (has_few_rows || self.has_state_ttl).then(String::new)
        };
        self.decisions.decide("pairs", &shape(join), join, decide).is_some()
    }

    /// The advice for the joins of a final plan that are or may be quadratic.
    pub fn advice(&mut self, plan: &Plan) -> Vec<JoinAdvice> {
        let mut estimator = if self.decisions.is_replay() { None } else { Some(&mut self.estimator) };
        let nodes = plan.nodes().into_iter();
        nodes.filter_map(|node| quadratic::advice(node, self.features, estimator.as_deref_mut())).collect()
    }

    fn with_as_of_join(&mut self, plan: Plan) -> Plan {
        as_of::join_nearest_rows(&plan, |join, side| !self.tests_all_pairs(join, side)).unwrap_or(plan)
    }

    fn apply(&mut self, rule: &impl TopDownRule, plans: Vec<Plan>) -> Vec<Plan> {
        sharing::apply(rule, plans, self.features, &mut self.decisions)
    }
}

/// Optimizes a plan with only the rules that all plan versions have. The properties that the binder derives
/// from the result are therefore the same in every version.
pub(crate) fn optimize(plan: Plan) -> Plan {
    let mut optimizer = Optimizer::new(PlanFeatures::of_version(0), BTreeMap::new(), &NoStatistics);
    optimizer.optimize(vec![plan]).swap_remove(0)
}

fn contains_join(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct ContainsJoin(bool);

    matches!(plan.node, Node::Join { .. })
        || plan.input_refs().iter().any(|input| input.property(|input| ContainsJoin(contains_join(input))).0)
}
