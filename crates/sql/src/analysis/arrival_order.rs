//! Determines whether the final rows of a sink can depend on the order in which inserted rows arrive.
//!
//! Invariant: a query counts as independent of that order only if all its nodes are known to be.

use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::keys::Keys;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::delivery::Delivery;
use super::demand::{Demand, demand_on_inputs};

pub(super) fn depends_on_arrival_order(sink: &SinkPlan, delivery: &Delivery) -> bool {
    // If several rows can have the sink's key, the latest one wins. Nothing enforces the key of an insert-only table.
    let has_unique_rows = || is_changelog(&sink.plan) && Keys::of(&sink.plan).is_unique_by(&delivery.key);
    if !delivery.key.is_empty() && !has_unique_rows() {
        return true;
    }

    let mut operators = sink.plan.nodes().into_iter().filter(|plan| !plan.inputs().is_empty());
    operators.any(|plan| demand_on_inputs(plan, Demand::FinalRows) == Demand::OrderedChanges)
}
