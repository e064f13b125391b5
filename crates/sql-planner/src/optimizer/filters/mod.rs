//! Filter pushdown: moves predicates as close to the sources as their semantics allow.
//!
//! Invariant: a filter is not pushed below an operator whose output depends on other rows (a session window,
//! a rank), unless it removes whole groups. Projections, [joins](join) and ranks absorb predicates; all other
//! nodes only [declare](crate::plan::columns) which predicates may be pushed through them.

mod equalities;
mod join;
mod shared;

use streamkeeper_sql_expr::expr::call_site::has_label;
use streamkeeper_sql_expr::expr::error_values::attempted;
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_sql_expr::spec::JoinKind;

use self::join::JoinPredicates;
pub(super) use self::shared::{common_conditions, remaining_conditions};
use super::calc::{MAX_DEPTH, calc_over, duplicated_nodes, max_depth, partition_pushable, with_filter};
use super::sharing::{TopDownRule, Walk};
use super::top_n::plan_rank;
use crate::plan::columns::RowDependency;
use crate::plan::features::PlanFeatures;
use crate::plan::legacy::PlanChange;
use crate::plan::{Node, Plan, PlanRef, Schema};

/// A condition stays above a projection if moving it below would repeat more expression nodes than this. Each
/// level of nested views would otherwise multiply the condition's size.
const MAX_DUPLICATED_NODES: usize = 200;

/// Replaces [`MAX_DUPLICATED_NODES`] for a projection that can fail. It is higher, because the query may rely
/// on the condition to prevent the error.
const MAX_DUPLICATED_GUARD_NODES: usize = 20_000;

pub(super) struct FilterPushdown {
    pub(super) features: PlanFeatures,
}

impl TopDownRule for FilterPushdown {
    /// The conditions that the consumer's rows must satisfy.
    type Demand = Vec<ScalarExpr>;

    fn unrestricted(_plan: &Plan) -> Self::Demand {
        Vec::new()
    }

    fn rewrite(&self, plan: Plan, conditions: Self::Demand, walk: &mut Walk<'_, Self>) -> Plan {
        let mut push_down =
            |input: PlanRef, conditions| PlanRef::new(walk.adapt(input.into_plan(), conditions));
        let schema = plan.schema;
        match plan.node {
            Node::Calc { input, filter, projection } => {
                let (pushed, remaining) = self.partition_inlinable(conditions, &projection);
                let mut below: Vec<ScalarExpr> = filter.iter().flat_map(conjuncts).collect();
                below.extend(pushed.iter().map(|condition| condition.inline_columns(&projection)));
                let input = walk.adapt(input.into_plan(), below);
                with_filter(calc_over(input, None, projection, schema), remaining)
            }
            node @ Node::RowNumber { .. } => {
                plan_rank(Plan { node, schema }, conditions, self.features, |input, below| {
                    walk.adapt(input, below)
                })
            }
            Node::Join { left, right, kind, condition, ttl, build, algorithm } => {
                let JoinPredicates { kind, on, pushed: [pushed_left, pushed_right], remaining } =
                    JoinPredicates::with_rules(self.features, [&left, &right], kind, condition, conditions);
                let left = push_down(left, pushed_left);
                let right = push_down(right, pushed_right);
                let node = Node::Join { left, right, kind, condition: on, ttl, build, algorithm };
                with_filter(Plan { node, schema }, remaining)
            }
            Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key } => {
                let width = left.schema.len();
                // No filter is pushed into the right input: hiding a row would expose an older version of it.
                // Filters on the result do not become join keys either.
                let (mut pushed_left, remaining) = partition_pushable(conditions, |c| c < width);
                let (left_on, on) = if kind == JoinKind::Inner {
                    partition_pushable(condition, |c| c < width)
                } else {
                    (vec![], condition)
                };
                pushed_left.extend(left_on);

                let left = push_down(left, pushed_left);
                let right = push_down(right, Vec::new());
                let node =
                    Node::TemporalJoin { left, right, kind, condition: on, left_time, right_time, key };
                with_filter(Plan { node, schema }, remaining)
            }
            Node::LookupJoin { input, table, kind, condition, stored_by } => {
                let JoinPredicates { on, pushed: [pushed_left, pushed_right], remaining, .. } =
                    JoinPredicates::new(kind, condition, conditions, input.schema.len());
                let input = push_down(input, pushed_left);
                let table = push_down(table, pushed_right);
                let node = Node::LookupJoin { input, table, kind, condition: on, stored_by };
                with_filter(Plan { node, schema }, remaining)
            }
            // Push nothing through these nodes. A rank's eligible filters were pushed down when it was
            // created.
            node @ (Node::Rank { .. } | Node::WindowRank { .. } | Node::Shared { .. }) => {
                let plan = Plan { node, schema }.map_input_refs(&mut |input| push_down(input, Vec::new()));
                with_filter(plan, conditions)
            }
            node => push_through(Plan { node, schema }, conditions, walk),
        }
    }

    fn can_share(plan: &Plan, conditions: &Self::Demand) -> bool {
        shared::can_filter_afterwards(plan, conditions)
    }

    fn merge(plan: &Plan, demands: &[&Self::Demand]) -> Option<Self::Demand> {
        shared::weakest_conditions(plan, demands)
    }

    fn can_share_nested(plan: &Plan, conditions: &Self::Demand) -> bool {
        !conditions.iter().any(|condition| shared::configures_operator(plan, condition))
    }

    fn merge_nested(_plan: &Plan, demands: &[&Self::Demand]) -> Option<Self::Demand> {
        Some(shared::common_guards(demands))
    }

    fn narrow(plan: Plan, applied: &Self::Demand, conditions: Self::Demand, schema: Schema) -> Plan {
        with_filter(Plan { node: plan.node, schema }, remaining_conditions(conditions, applied))
    }
}

impl FilterPushdown {
    /// Splits the conditions into those that can be evaluated below a projection and the rest.
    fn partition_inlinable(
        &self,
        conditions: Vec<ScalarExpr>,
        projection: &[ScalarExpr],
    ) -> (Vec<ScalarExpr>, Vec<ScalarExpr>) {
        // An attempt admits the filters that its operand admits, unless they read its result.
        let written = projection.iter().map(|output| attempted(output).unwrap_or(output));
        if conditions.is_empty() || !admits_filters(written) {
            return (Vec::new(), conditions);
        }

        let depth_budget = MAX_DEPTH.saturating_sub(max_depth(projection));
        let node_budget = if !self.features.includes(PlanChange::DeepViews) {
            usize::MAX
        } else if projection.iter().any(ScalarExpr::can_fail) {
            MAX_DUPLICATED_GUARD_NODES
        } else {
            MAX_DUPLICATED_NODES
        };
        conditions.into_iter().partition(|condition| {
            condition.is_deterministic()
                && condition.columns().iter().all(|column| projection[*column].is_deterministic())
                && condition.depth() <= depth_budget
                && duplicated_nodes(condition, projection) <= node_budget
        })
    }
}

/// Pushes the eligible conditions through a node. An eligible condition reads only columns that the node
/// forwards. It must also remove either all or none of the rows that the node combines into one result.
pub(super) fn push_through<R>(plan: Plan, conditions: Vec<ScalarExpr>, walk: &mut Walk<'_, R>) -> Plan
where
    R: TopDownRule<Demand = Vec<ScalarExpr>>,
{
    let origins = plan.origins();
    let origin = |column: usize| origins[column].first().copied();
    let (pushed, remaining) = match plan.node.reach() {
        // Equal inputs of a union would share one evaluation of a volatile condition.
        RowDependency::Itself if plan.inputs().len() > 1 => {
            conditions.into_iter().partition(|condition| !has_label(condition))
        }
        RowDependency::Itself => (conditions, Vec::new()),
        RowDependency::Row => partition_pushable(conditions, |c| origin(c).is_some()),
        // An aggregation without keys has a row even for empty input, so nothing is pushed below it.
        RowDependency::Group(keys) => {
            partition_pushable(conditions, |c| origin(c).is_some_and(|origin| keys.contains(&origin)))
        }
        RowDependency::Any => (Vec::new(), conditions),
    };
    let below = || pushed.iter().map(|c| c.remap_columns(&|at| origin(at).unwrap_or(at))).collect();
    with_filter(plan.map_inputs(&mut |input| walk.adapt(input, below())), remaining)
}

/// Whether filters may be pushed below a projection, which requires deterministic expressions. PROCTIME() is
/// the exception, because its value does not depend on which rows it sees.
pub(super) fn admits_filters<'a>(projection: impl IntoIterator<Item = &'a ScalarExpr>) -> bool {
    projection.into_iter().all(|expr| expr.is_deterministic() || expr.is_proctime())
}
