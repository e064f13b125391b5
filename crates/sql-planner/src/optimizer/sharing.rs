//! Runs a rule that adapts each node to its consumer, on plans whose nodes can have several consumers.
//!
//! Six INSERTs read different columns of one join. Pruning each plan alone gives six different joins, and the job
//! stores all of them. So the rule runs twice. The first run only collects the *demands* that reach each common
//! subplan, consumers first. The second rewrites the subplan once, for a demand that covers them all, and each
//! consumer narrows that result:
//!
//! ```text
//! INSERT 1 wants (a, b) --> Calc (a, b) --+
//!                                         +--> Join, pruned to (a, b, c)
//! INSERT 2 wants (a, c) --> Calc (a, c) --+
//! ```
//!
//! The physical planner then finds the identical copies by their digest, and builds one.
//!
//! Invariant: the demands that a rule passes to a node's inputs do not depend on the rewritten inputs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use super::contains_join;
use super::decisions::{Decisions, shape};
use crate::plan::digest::{digest, input_digest};
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::legacy::PlanChange;
use crate::plan::versions::projected_table;
use crate::plan::volatile::is_shared_volatile;
use crate::plan::{Plan, Schema};

/// A subplan [is nested](is_nested) if it has this many times more nodes as a tree than as a DAG.
const NESTED_EXPANSION: usize = 3;

/// More distinct demands on a subplan are merged where possible. Each copy would have its own tasks and state.
const MAX_COPIES: usize = 8;

/// A rule that rewrites a plan from the top down.
pub(super) trait TopDownRule: Sized {
    /// A consumer's requirement on a node's output, such as the columns that it reads or the filter that it
    /// applies.
    type Demand: Clone + PartialEq;

    /// The demand for all rows and columns.
    fn unrestricted(plan: &Plan) -> Self::Demand;

    /// Rewrites the top node. Implementations rewrite its inputs with [`Walk::adapt`].
    fn rewrite(&self, plan: Plan, demand: Self::Demand, walk: &mut Walk<'_, Self>) -> Plan;

    /// Whether the demand can be met by [narrowing](Self::narrow) a plan that also serves other consumers.
    fn can_share(plan: &Plan, demand: &Self::Demand) -> bool;

    /// Whether the demands on the plan must be merged at any cost, because copies would have different rows.
    fn must_merge(_plan: &Plan) -> bool {
        false
    }

    /// Returns a demand that covers all `demands`, or `None` if separate copies of the plan are cheaper.
    fn merge(plan: &Plan, demands: &[&Self::Demand]) -> Option<Self::Demand>;

    /// Replaces [`Self::can_share`] for a [nested](is_nested) plan.
    fn can_share_nested(plan: &Plan, demand: &Self::Demand) -> bool {
        Self::can_share(plan, demand)
    }

    /// Replaces [`Self::merge`] for a [nested](is_nested) plan. The result must not grow with each level.
    fn merge_nested(plan: &Plan, demands: &[&Self::Demand]) -> Option<Self::Demand> {
        Self::merge(plan, demands)
    }

    /// Adapts a plan that was rewritten for the demand `applied` to one consumer's `demand`. `schema` has the
    /// consumer's names for the columns of the original plan.
    fn narrow(plan: Plan, applied: &Self::Demand, demand: Self::Demand, schema: Schema) -> Plan;
}

/// A subplan that occurs more than once.
struct CommonSubplan<D> {
    plan: Plan,
    /// Whether the subplan [is nested](is_nested), and is therefore shared even if it has no state.
    is_nested: bool,
    /// The distinct demands of its consumers.
    demands: Vec<D>,
    /// The merged demand, which replaces all demands that can share one plan.
    merged: Option<D>,
    /// The cached result of rewriting the subplan for each demand.
    rewritten: Vec<(D, Plan)>,
}

/// The traversal of a [`TopDownRule`].
pub(super) struct Walk<'r, R: TopDownRule> {
    rule: &'r R,
    /// The subplans with several consumers, by digest.
    common: BTreeMap<String, CommonSubplan<R::Demand>>,
    /// Whether this is the first run, which only collects demands.
    is_collecting: bool,
}

/// Applies a rule to the plans of a job.
pub(super) fn apply<R: TopDownRule>(
    rule: &R,
    plans: Vec<Plan>,
    features: PlanFeatures,
    decisions: &mut Decisions,
) -> Vec<Plan> {
    let mut walk = Walk { rule, common: BTreeMap::new(), is_collecting: false };
    if features.includes(PlanChange::DeepViews) {
        for (digest, plan) in common_subplans(&plans) {
            let subplan = CommonSubplan {
                plan: plan.clone(),
                is_nested: features.has(Feature::SharedViews) && is_nested(plan),
                demands: Vec::new(),
                merged: None,
                rewritten: Vec::new(),
            };
            walk.common.insert(digest, subplan);
        }
    }

    if !walk.common.is_empty() {
        let mut may_merge = |plan: &Plan| {
            features.has(Feature::SharedJoins)
                && contains_join(plan)
                && decisions.allows("share", &shape(plan))
        };
        let limits_copies =
            features.includes(PlanChange::FusedBranches) && features.has(Feature::SharedViews);
        walk.collect_demands(&plans, limits_copies, &mut may_merge);
    }
    plans.into_iter().map(|plan| walk.adapt_root(plan)).collect()
}

/// Whether a plan consists of several levels that each read the level below more than once. A copy for each
/// consumer would multiply its size at every level.
fn is_nested(plan: &Plan) -> bool {
    let mut digests = HashSet::new();
    let mut pending = plan.input_refs();
    while let Some(input) = pending.pop() {
        if digests.insert(input_digest(input)) {
            pending.extend(input.input_refs());
        }
    }
    plan.size().tree_nodes >= NESTED_EXPANSION * (digests.len() + 1)
}

/// The subplans with several consumers, by digest. Scans and their projections are omitted, because they hold
/// no state.
pub(super) fn common_subplans(plans: &[Plan]) -> BTreeMap<String, &Plan> {
    // A plan without branches, such as a lookup by key, shares nothing, so skip computing digests.
    if let [plan] = plans
        && plan.size().tree_nodes == plan.size().height
    {
        return BTreeMap::new();
    }

    let mut consumers: HashMap<String, usize> = HashMap::new();
    let mut common = BTreeMap::new();
    let mut pending: Vec<(String, &Plan)> = plans.iter().map(|plan| (digest(plan), plan)).collect();
    while let Some((digest, plan)) = pending.pop() {
        let count = consumers.entry(digest.clone()).or_default();
        *count += 1;
        if *count == 1 {
            pending.extend(plan.input_refs().into_iter().map(|input| (input_digest(input), &**input)));
            // Its only consumer may itself be copied for several others.
            if is_shared_volatile(plan) {
                common.insert(digest, plan);
            }
        } else if *count == 2 && projected_table(plan).is_none() {
            common.insert(digest, plan);
        }
    }
    common
}

impl<R: TopDownRule> Walk<'_, R> {
    /// Rewrites a plan for one consumer.
    pub(super) fn adapt(&mut self, plan: Plan, demand: R::Demand) -> Plan {
        let rule = self.rule;
        if self.common.is_empty() {
            return rule.rewrite(plan, demand, self);
        }
        let digest = digest(&plan);
        let Some(common) = self.common.get_mut(&digest) else { return rule.rewrite(plan, demand, self) };

        if self.is_collecting {
            if !common.demands.contains(&demand) {
                common.demands.push(demand.clone());
            }
            let everything = R::unrestricted(&plan);
            let schema = plan.schema.clone();
            return R::narrow(plan, &everything, demand, schema);
        }

        let applied = common.applied_demand::<R>(&demand).clone();
        let rewritten = self.rewrite_once(&digest, &plan, &applied);
        R::narrow(rewritten, &applied, demand, plan.schema)
    }

    fn adapt_root(&mut self, plan: Plan) -> Plan {
        let demand = R::unrestricted(&plan);
        self.adapt(plan, demand)
    }

    fn rewrite_once(&mut self, digest: &str, plan: &Plan, demand: &R::Demand) -> Plan {
        if let Some((_, rewritten)) =
            self.common[digest].rewritten.iter().find(|(cached, _)| cached == demand)
        {
            return rewritten.clone();
        }

        let rewritten = self.rule.rewrite(plan.clone(), demand.clone(), self);
        if let Some(common) = self.common.get_mut(digest) {
            common.rewritten.push((demand.clone(), rewritten.clone()));
        }
        rewritten
    }

    fn collect_demands(
        &mut self,
        plans: &[Plan],
        limits_copies: bool,
        may_merge: &mut dyn FnMut(&Plan) -> bool,
    ) {
        self.is_collecting = true;
        for plan in plans {
            self.adapt_root(plan.clone());
        }

        // Visit the subplans from the top down. A consumer has a greater height than its input, so all
        // demands on a subplan are known when it is visited.
        let mut digests: Vec<String> = self.common.keys().cloned().collect();
        digests.sort_by_cached_key(|digest| Reverse(self.common[digest].plan.size().height));
        for digest in digests {
            let Some(common) = self.common.get_mut(&digest) else { continue };
            let has_many_demands = limits_copies && common.demands.len() > MAX_COPIES;
            let plan = common.plan.clone();
            for demand in common.merge_demands::<R>(&mut |plan| has_many_demands || may_merge(plan)) {
                self.rule.rewrite(plan.clone(), demand, self);
            }
        }
        self.is_collecting = false;
    }
}

impl<D: Clone + PartialEq> CommonSubplan<D> {
    fn can_share<R: TopDownRule<Demand = D>>(&self, demand: &D) -> bool {
        if self.is_nested {
            R::can_share_nested(&self.plan, demand)
        } else {
            R::can_share(&self.plan, demand)
        }
    }

    /// Merges the demands where possible. Returns the demands for which the subplan will be rewritten.
    fn merge_demands<R: TopDownRule<Demand = D>>(
        &mut self,
        may_merge: &mut dyn FnMut(&Plan) -> bool,
    ) -> Vec<D> {
        let (shareable, separate): (Vec<&D>, Vec<&D>) =
            self.demands.iter().partition(|demand| self.can_share::<R>(demand));
        if shareable.len() > 1 && self.is_nested {
            self.merged = R::merge_nested(&self.plan, &shareable);
        } else if shareable.len() > 1 && (R::must_merge(&self.plan) || may_merge(&self.plan)) {
            self.merged = R::merge(&self.plan, &shareable);
        }

        match &self.merged {
            Some(merged) => separate.into_iter().chain([merged]).cloned().collect(),
            None => self.demands.clone(),
        }
    }

    /// Maps a consumer's `demand` to the demand for which its subplan is rewritten.
    fn applied_demand<'d, R: TopDownRule<Demand = D>>(&'d self, demand: &'d D) -> &'d D {
        match &self.merged {
            Some(merged) if self.can_share::<R>(demand) => merged,
            _ => demand,
        }
    }
}
