//! Finds the scans of change events whose duplicates would corrupt a result.
//!
//! CDC tools deliver at least once. `SELECT SUM(amount) FROM debezium` would add a repeated update twice, so
//! that scan is deduplicated by its primary key. A copy into an upsert sink is not: it tolerates duplicates, and
//! must forward the deletes of rows that it has never read.

use std::collections::HashSet;

use streamkeeper_connector_api::connector::changes_by_format;
use streamkeeper_dataflow::snapshot::plan::{CONTINUED_CHANGELOG, UNCHECKED_EVENTS};
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};

use super::delivery::{Delivery, SinkKind};
use crate::planner_config::PlannerConfig;

/// Whether the planner deduplicates the table's events wherever their duplicates matter.
pub(crate) fn can_deduplicate(table: &Table, config: &PlannerConfig) -> bool {
    config.features.includes(PlanChange::DeduplicatedEvents)
        && table.is_changelog()
        && changes_by_format(&table.options)
        && !table.primary_key.is_empty()
        // These jobs lack the earlier rows, and would drop their retractions.
        && !config.plan_record.decisions.contains_key(CONTINUED_CHANGELOG)
        && !config.plan_record.decisions.contains_key(UNCHECKED_EVENTS)
}

/// The digests of the plans whose rows an operator or a sink counts.
pub(crate) fn counted_plans(sinks: &[(SinkPlan, Delivery)]) -> HashSet<String> {
    let mut counted = HashSet::new();
    for (sink, delivery) in sinks {
        if sink_counts_rows(sink, delivery) {
            add_forwarded(&sink.plan, &mut counted);
        }
        for plan in sink.plan.nodes().into_iter().filter(|plan| counts_rows(&plan.node)) {
            plan.inputs().into_iter().for_each(|input| add_forwarded(input, &mut counted));
        }
    }
    counted
}

/// Whether a repeated insert or retraction changes the operator's result.
pub(crate) fn counts_rows(node: &Node) -> bool {
    matches!(
        node,
        Node::Aggregate { .. }
            | Node::WindowAggregate { .. }
            | Node::Join { .. }
            | Node::Rank { .. }
            | Node::Over { .. }
            | Node::Sort { .. }
    )
}

/// Whether a sink or its materializer stores each copy of a row.
fn sink_counts_rows(sink: &SinkPlan, delivery: &Delivery) -> bool {
    match delivery.kind {
        _ if delivery.materializer.is_some() => delivery.identity.is_none(),
        SinkKind::Table => delivery.key.is_empty(),
        SinkKind::Changelog => !delivery.shows_intermediate_changes(sink),
        SinkKind::InsertOnly | SinkKind::Upsert | SinkKind::KeyedRetract => false,
    }
}

/// Adds a changelog, and the changelogs from which it is computed.
fn add_forwarded(plan: &Plan, counted: &mut HashSet<String>) {
    if is_changelog(plan) && counted.insert(digest(plan)) {
        plan.inputs().into_iter().for_each(|input| add_forwarded(input, counted));
    }
}
