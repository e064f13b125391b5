//! Determines how much of an aggregation's changelog its consumers need.
//!
//! An aggregation emits a change for each input row, as in Flink. Most consumers retain only the current
//! rows, and some only the final rows, so most of these changes are wasted work. Each sink states its
//! [`Demand`], and each operator derives the demand on its inputs from its own. An aggregation then uses
//! mini-batch, or emits each result once at the end of its input. A join becomes a hash join if only its
//! final rows are needed.
//!
//! Invariants: an aggregation meets the highest demand of all its consumers. An operator that is not listed here
//! demands every change, in order.

use std::collections::BTreeMap;

use super::deferred_errors::is_repeatable;
use super::delivery::{Delivery, SinkKind};
use super::digest::digest;
use super::{PhysicalConfig, sort};
use crate::expr::ScalarExpr;
use crate::operators::aggregate::sums_floats;
use crate::plan::batch::{into_hash_join, settled};
use crate::plan::changelog::is_changelog;
use crate::plan::dag::{Rewrites, Visited};
use crate::plan::features::Feature;
use crate::plan::join::{JoinStrategy, classify};
use crate::plan::keys::Keys;
use crate::plan::replay::is_replay_safe;
use crate::plan::sink::{ResultDestination, SinkPlan};
use crate::plan::spec::{AggregateCall, AggregateFunction as F};
use crate::plan::{Node, Plan, PlanRef};

/// How much of a changelog a consumer needs. Each level includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Demand {
    /// The rows at the end of the input.
    FinalRows,
    /// The final rows, plus a preview for the client. The preview shows the results of the last stateful
    /// operator.
    Preview,
    /// The current rows after each batch.
    CurrentRows,
    /// The current rows, and a change for each key that has received a row, even if its result is unchanged.
    /// The sink is written before checkpoints complete, and relies on a replay to overwrite what a failed
    /// attempt wrote.
    RewrittenRows,
    /// Every change.
    Changes,
    /// Every change, in its original order, because the order affects the consumer's results.
    OrderedChanges,
}

/// The demand on each aggregation and each join of a job.
#[derive(Debug, Default)]
pub(super) struct Demands {
    by_digest: BTreeMap<String, Demand>,
}

impl Demands {
    /// The demand on an aggregation or a join.
    pub(super) fn on(&self, plan: &Plan) -> Demand {
        self.by_digest.get(&digest(plan)).copied().unwrap_or(Demand::OrderedChanges)
    }

    /// Records the demand of a consumer of `plan`, and propagates it to the inputs.
    pub(super) fn add(&mut self, plan: &Plan, demand: Demand) {
        self.visit(plan, demand, &mut Visited::default());
    }

    fn visit<'p>(&mut self, plan: &'p Plan, demand: Demand, visited: &mut Visited<'p, Demand>) {
        if !visited.insert(plan, demand) {
            return;
        }
        if matches!(plan.node, Node::Aggregate { .. } | Node::Join { .. }) {
            let highest = self.by_digest.entry(digest(plan)).or_insert(demand);
            *highest = demand.max(*highest);
        }

        let on_inputs = demand_on_inputs(plan, demand);
        plan.inputs().into_iter().for_each(|input| self.visit(input, on_inputs, visited));
    }
}

fn demand_on_inputs(plan: &Plan, demand: Demand) -> Demand {
    let stateful_demand = if demand == Demand::Preview { Demand::FinalRows } else { demand };
    match &plan.node {
        Node::Calc { filter, projection, .. } => {
            demand.max(demand_of_expressions(projection.iter().chain(filter)))
        }
        Node::Unnest { collection, .. } => demand.max(demand_of_expressions([collection])),
        Node::Union { .. } | Node::ExactRetractions { .. } => demand,
        Node::Shared { .. } | Node::LookupJoin { .. } => demand.max(Demand::CurrentRows),
        Node::Join { condition, .. } if is_regular_join(plan) => {
            stateful_demand.max(demand_of_expressions(condition))
        }
        Node::MultiJoin { .. } => stateful_demand,
        Node::Aggregate { calls, .. } => calls.iter().map(demand_of_call).fold(stateful_demand, Demand::max),
        Node::Rank { order, newest_first: false, .. } if !order.is_empty() => stateful_demand,
        Node::Sort { order, .. } if order.is_empty() && demand == Demand::OrderedChanges => demand,
        Node::Sort { input, .. } if is_changelog(input) => Demand::FinalRows,
        Node::Sort { .. } => stateful_demand,
        _ => Demand::OrderedChanges,
    }
}

fn is_regular_join(plan: &Plan) -> bool {
    classify(plan).is_some_and(|join| join.strategy == JoinStrategy::Regular)
}

/// The minimum demand on the input of these expressions. Non-deterministic expressions raise it.
fn demand_of_expressions<'a>(expressions: impl IntoIterator<Item = &'a ScalarExpr>) -> Demand {
    let demand_of = |expression: &ScalarExpr| {
        if expression.is_deterministic() {
            Demand::FinalRows
        } else if is_repeatable(expression) {
            Demand::CurrentRows
        } else {
            Demand::OrderedChanges
        }
    };
    expressions.into_iter().map(demand_of).max().unwrap_or(Demand::FinalRows)
}

/// The minimum demand on the input of an aggregate function.
fn demand_of_call(call: &AggregateCall) -> Demand {
    if depends_on_order(call) {
        return Demand::OrderedChanges;
    }
    // Keep the input of a floating-point aggregate a changelog: only then is its result independent of the
    // row order.
    let reads_floats =
        sums_floats(call) || call.arg_types.iter().any(|argument| argument.to_arrow().is_floating());
    if reads_floats { Demand::CurrentRows } else { Demand::FinalRows }
}

/// Whether the result of a function over a changelog may depend on the order of the changes.
pub(super) fn depends_on_order(call: &AggregateCall) -> bool {
    let is_commutative =
        matches!(call.function, F::Count | F::Sum | F::Sum0 | F::Avg | F::Min | F::Max | F::SingleValue);
    call.of_user.is_some() || !(is_commutative || sums_floats(call))
}

/// The demand of a SELECT's client. Any other sink is assumed to need every change.
fn demand_of_client(sink: &SinkPlan, config: &PhysicalConfig) -> Demand {
    let shows_final_rows = matches!(sink.collect, Some(ResultDestination::Reader(_)))
        && is_changelog(&sink.plan)
        && sort::has_bounded_input(&sink.plan, &config.base_dir) == Ok(true);
    if shows_final_rows { Demand::Preview } else { Demand::Changes }
}

/// The demand of a sink on its query.
pub(super) fn of_sink(sink: &SinkPlan, delivery: &Delivery, config: &PhysicalConfig) -> Demand {
    if sink.on_conflict.is_some() {
        return Demand::OrderedChanges;
    }
    if matches!(delivery.kind, SinkKind::InsertOnly | SinkKind::Changelog) {
        return demand_of_client(sink, config);
    }

    // Demand ordered changes if several rows can have the same primary key, because the sink retains the last
    // one.
    if !delivery.key.is_empty() && !Keys::of(&sink.plan).is_unique_by(&delivery.key) {
        return Demand::OrderedChanges;
    }
    if delivery.kind == SinkKind::Table {
        return Demand::CurrentRows;
    }

    if sink.table.capabilities().needs_every_change || delivery.key.is_empty() {
        return Demand::Changes;
    }
    match (is_replay_safe(&sink.plan, &delivery.key), delivery.materializer) {
        (false, _) => Demand::CurrentRows,
        (true, None) => Demand::RewrittenRows,
        // Demand every change, because a materializer may drop one that repeats the stored row.
        (true, Some(_)) => Demand::Changes,
    }
}

/// Makes the aggregations and joins of a streaming job emit each result once, if only their final rows are needed.
pub(super) fn emit_final_results_once(sinks: &mut [SinkPlan], config: &PhysicalConfig) {
    // Skip the rewrite under a TTL: rows that a delayed result must join could expire before the input ends.
    if !config.features.has(Feature::FinalAggregation)
        || config.mini_batch == Some(false)
        || sinks.iter().any(|sink| config.ttl_options(&sink.plan).has_upstream_ttl)
    {
        return;
    }

    let mut demands = Demands::default();
    for sink in sinks.iter() {
        demands.add(&sink.plan, demand_of_client(sink, config));
    }
    if demands.by_digest.values().any(|demand| *demand == Demand::FinalRows) {
        let mut rewrites = Rewrites::default();
        for sink in sinks {
            sink.plan.replace(|plan| with_final_forms(plan, &demands, config, &mut rewrites));
        }
    }
}

fn with_final_forms(
    plan: Plan,
    demands: &Demands,
    config: &PhysicalConfig,
    rewrites: &mut Rewrites<PlanRef>,
) -> Plan {
    let has_final_form = match &plan.node {
        // Exclude an aggregation without keys: in batch form it would emit a row for empty input, unlike in
        // streaming form.
        Node::Aggregate { keys, .. } => !keys.is_empty(),
        Node::Join { .. } => config.features.has(Feature::BatchHashJoin) && is_regular_join(&plan),
        _ => false,
    };
    let is_final = has_final_form && demands.on(&plan) == Demand::FinalRows;

    let plan = plan.map_input_refs(&mut |input| {
        rewrites.of(input, |input, rewrites| PlanRef::new(with_final_forms(input, demands, config, rewrites)))
    });
    if is_final && plan.inputs().into_iter().all(|input| can_wait_for_end(input, config)) {
        return if matches!(plan.node, Node::Join { .. }) { into_hash_join(plan) } else { settled(plan) };
    }
    match buffered_input(&plan) {
        // Remove this second buffer, because the input is already buffered until its end.
        Some(input) if buffered_input(input).is_some() => {
            Plan { node: input.node.clone(), schema: plan.schema.clone() }
        }
        _ => plan,
    }
}

/// The input of `plan`, if `plan` does nothing but buffer that input until it ends.
fn buffered_input(plan: &Plan) -> Option<&Plan> {
    match &plan.node {
        Node::Sort { input, order, offset: 0, fetch: None } if order.is_empty() => Some(input),
        _ => None,
    }
}

/// Whether an operator can wait for the end of `input`, without holding back a watermark.
fn can_wait_for_end(input: &Plan, config: &PhysicalConfig) -> bool {
    !is_changelog(input)
        && sort::tables(input).iter().all(|table| table.watermark.is_none())
        && sort::has_bounded_input(input, &config.base_dir) == Ok(true)
}
