//! Determines how much of an aggregation's changelog its consumers need.
//!
//! An aggregation emits a change for each input row, as in Flink. Most consumers retain only the current
//! rows, and some only the final rows, so most of these changes are wasted work. Each sink states its
//! [`Demand`], and each operator derives the demand on its inputs from its own. An aggregation then uses
//! mini-batch, or emits each result once at the end of its input. A join becomes a hash join if only its
//! final rows are needed.
//!
//! Invariant: an aggregation meets the highest demand of all its consumers.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_sql_operators::aggregate::sums_floats;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::keys::Keys;
use streamkeeper_sql_planner::plan::replay::is_replay_safe;
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::delivery::{Delivery, SinkKind};
use super::tables::has_bounded_input;
use crate::planner_config::PlannerConfig;

/// How much of a changelog a consumer needs. Each level includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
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

/// The demand of a node on its inputs, given the demand on its own changelog.
pub(crate) fn demand_on_inputs(plan: &Plan, demand: Demand) -> Demand {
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
        Node::Scan { .. }
        | Node::Values { .. }
        | Node::WindowTvf { .. }
        | Node::WindowAggregate { .. }
        | Node::RowNumber { .. }
        | Node::Over { .. }
        | Node::Rank { .. }
        | Node::WindowRank { .. }
        | Node::Join { .. }
        | Node::TemporalJoin { .. }
        | Node::Match { .. }
        | Node::Deduplicate { .. }
        | Node::TemporalFilter { .. }
        | Node::Predict { .. }
        | Node::ChangeCodes { .. } => Demand::OrderedChanges,
    }
}

pub(crate) fn is_regular_join(plan: &Plan) -> bool {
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
pub(crate) fn depends_on_order(call: &AggregateCall) -> bool {
    let is_commutative =
        matches!(call.function, F::Count | F::Sum | F::Sum0 | F::Avg | F::Min | F::Max | F::SingleValue);
    call.of_user.is_some() || !(is_commutative || sums_floats(call))
}

/// The demand of a SELECT's client. Any other sink is assumed to need every change.
pub(crate) fn demand_of_client(sink: &SinkPlan, config: &PlannerConfig) -> Demand {
    let shows_final_rows = matches!(sink.collect, Some(ResultDestination::Reader(_)))
        && is_changelog(&sink.plan)
        && has_bounded_input(&sink.plan, &config.base_dir) == Ok(true);
    if shows_final_rows { Demand::Preview } else { Demand::Changes }
}

/// The demand of a sink on its query.
pub(crate) fn of_sink(sink: &SinkPlan, delivery: &Delivery, config: &PlannerConfig) -> Demand {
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

/// Whether the expression may be evaluated a second time, to find the rows of a batch on which it fails.
pub(crate) fn is_repeatable(expr: &ScalarExpr) -> bool {
    let has_side_effects = matches!(expr, ScalarExpr::User { function, .. } if !function.deterministic);
    !has_side_effects && expr.children().iter().all(is_repeatable)
}
