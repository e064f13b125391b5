//! Optimizer rule that chooses the order of joins.
//!
//! Adjacent joins are flattened into a [`graph`] of relations and predicates, in which it no longer matters how
//! they were written. [`search`] finds a [`tree`] for it, by [`cost`] if all relations have statistics, and
//! [`rebuild`] turns that into a plan. Afterwards, [`build_side`] chooses the input that each hash join stores.
//!
//! Invariant: the written order is retained unless another order is clearly better.

mod build_side;
mod cost;
mod flatten;
mod graph;
mod partial_keys;
mod rebuild;
mod search;
pub mod tree;

use std::collections::{BTreeSet, HashMap};

pub(super) use self::build_side::choose_build_sides;
use self::cost::CostModel;
use self::flatten::{flatten, is_reorderable};
use self::graph::JoinGraph;
use self::partial_keys::RelationKeys;
use self::tree::JoinTree;
use super::decisions::Decisions;
use super::estimates::Estimator;
use super::sharing::common_subplans;
use crate::plan::digest::input_digest;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::legacy::PlanChange;
use crate::plan::{Plan, PlanRef};

/// Reorders the joins of a job's plans. Returns whether any join order has changed.
pub(super) fn reorder(
    plans: &mut [Plan],
    features: PlanFeatures,
    estimator: &mut Estimator<'_>,
    decisions: &mut Decisions,
) -> bool {
    let common = common_subplans(plans).into_keys().collect();
    let mut reordering =
        Reordering { features, estimator, decisions, reordered: HashMap::new(), is_changed: false };
    for plan in plans {
        plan.replace(|plan| reordering.reorder_node(plan, &common));
    }
    reordering.is_changed
}

struct Reordering<'r, 'a> {
    features: PlanFeatures,
    estimator: &'r mut Estimator<'a>,
    decisions: &'r mut Decisions,
    /// The common subplans that have already been reordered, by digest.
    reordered: HashMap<String, PlanRef>,
    is_changed: bool,
}

impl Reordering<'_, '_> {
    fn reorder_input(&mut self, input: PlanRef, common: &BTreeSet<String>) -> PlanRef {
        let digest = input_digest(&input);
        if let Some(cached) = self.reordered.get(&digest) {
            return PlanRef::new(Plan { node: cached.node.clone(), schema: input.schema.clone() });
        }

        let reordered = PlanRef::new(self.reorder_node(input.into_plan(), common));
        if common.contains(&digest) {
            self.reordered.insert(digest, reordered.clone());
        }
        reordered
    }

    fn reorder_node(&mut self, plan: Plan, common: &BTreeSet<String>) -> Plan {
        if !is_reorderable(&plan, self.features) {
            return plan.map_input_refs(&mut |input| self.reorder_input(input, common));
        }

        let (mut graph, as_written) =
            flatten(plan, self.features, common, &mut |relation| self.reorder_input(relation, common));
        if graph.relations.len() < 3 || graph.compares_times() {
            return as_written;
        }
        if self.features.includes(PlanChange::ManyToManyEstimates) {
            graph.keys = RelationKeys::new(&graph);
        }

        let tree = self.choose_join_tree(&graph, &as_written);
        let gains_keys = self.features.has(Feature::ImpliedKeys) && graph.has_implied_keys();
        if tree == graph.written && !gains_keys {
            return as_written;
        }

        self.is_changed = true;
        rebuild::rebuild(&graph, &tree, as_written.schema)
    }

    fn choose_join_tree(&mut self, graph: &JoinGraph, plan: &Plan) -> JoinTree {
        let by_cost = || {
            // A hint refers to the join as it was written, so hinted joins are not reordered by cost.
            if graph.relations.iter().any(|relation| relation.hint.is_some()) {
                return None;
            }
            let model = CostModel::new(graph, self.features, self.estimator)?;
            Some(search::cheapest_order(graph, &model).to_string())
        };
        let decided = self.decisions.decide("order", &graph.shape(), plan, by_cost);
        let tree = decided.and_then(|text| JoinTree::parse(&text));
        tree.filter(|tree| graph.is_valid(tree)).unwrap_or_else(|| search::order_without_statistics(graph))
    }
}
