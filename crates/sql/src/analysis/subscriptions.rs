//! Decides whether a materialized table follows the cluster's shared readers, instead of reading its databases.
//!
//! A shared reader passes on the net change of each key, in no order. The query must therefore depend only on the
//! current rows of its CDC tables.
//!
//! Invariant: the decision stays for as long as the job keeps its state.

use streamkeeper_connectors::change_logs::is_copyable;
use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::keys::Keys;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};
use streamkeeper_types::zone::Zone;

use super::delivery::Delivery;
use super::event_time::EventTimeUse;
use super::readers::Readers;
use super::tables::tables;
use super::usage::JobUsage;
use crate::planner_config::{PlannerConfig, ReaderRole};

/// The decision that records whether the job subscribes to shared readers.
const DECISION_KEY: &str = "subscribes";

/// Removes the decision from a record, where the optimizer would take it for its own.
pub(crate) fn take_decision(record: &mut PlanRecord) -> Option<bool> {
    record.decisions.remove(DECISION_KEY)?.parse().ok()
}

/// Returns whether the job subscribes, and stores that in the plan record of `config`.
///
/// # Errors
/// When a job that has subscribed no longer can.
pub(crate) fn decide(
    sinks: &[(SinkPlan, Delivery)],
    readers: &Readers,
    recorded: Option<bool>,
    config: &mut PlannerConfig,
) -> Result<bool, SqlError> {
    let (Some(ReaderRole::Subscriber(_)), [(sink, delivery)]) = (config.reader_role(), sinks) else {
        return Ok(false);
    };
    if tables(&sink.plan).into_iter().all(|table| readers.key(table, config).is_none()) {
        return Ok(false);
    }

    let usage = JobUsage::analyze(sinks, config, Zone::UTC);
    let is_possible = has_unique_key(&sink.plan, &delivery.key)
        && !sink.plan.nodes().into_iter().any(|plan| needs_change_log(plan, readers, &usage, config));
    // A TTL is meant to bound the state, and only the reader of a database can write its bad rows as dead letters.
    let is_preferred = config.shares_reader
        && config.state_ttl.is_zero()
        && !usage.has_ttl_hints
        && config.dead_letter_table.is_none()
        && !readers.has_earlier_slots();

    let subscribes = recorded.unwrap_or(is_possible && is_preferred);
    if subscribes && !is_possible {
        let message = format!(
            "materialized table `{}` cannot keep its state: it follows a shared reader, but its new query or source \
             options need a reader of their own. Recompute it with ALTER MATERIALIZED TABLE … REFRESH or AS",
            sink.table.path[2]
        );
        return Err(SqlError::new(ErrorKind::Unsupported, message));
    }
    config.plan_record.decisions.insert(DECISION_KEY.to_owned(), subscribes.to_string());
    Ok(subscribes)
}

/// Whether no two rows compete for a key of the table. Otherwise their order chooses the winner.
fn has_unique_key(query: &Plan, key: &[usize]) -> bool {
    key.is_empty()
        || Keys::of(query).unique().iter().any(|unique| unique.iter().all(|column| key.contains(column)))
}

fn needs_change_log(plan: &Plan, readers: &Readers, usage: &JobUsage, config: &PlannerConfig) -> bool {
    match &plan.node {
        Node::Scan { table, columns } if readers.key(table, config).is_some() => {
            let uses_time = usage.waits_for_watermarks || usage.event_time(table) != EventTimeUse::None;
            let reads_metadata = columns.iter().any(|column| *column >= table.physical.len());
            reads_metadata
                || table.physical.is_empty()
                || table.primary_key.iter().any(|column| !table.columns[*column].is_physical)
                || (table.watermark.is_some() && uses_time)
                || usage.of(plan).needs.reads_history
                || !is_copyable(&table.options, !table.primary_key.is_empty())
        }
        Node::Aggregate { calls, .. } => calls.iter().any(|call| {
            call.of_user.is_some()
                || matches!(
                    call.function,
                    AggregateFunction::FirstValue
                        | AggregateFunction::LastValue
                        | AggregateFunction::Postgres(_)
                )
        }),
        Node::Rank { order, newest_first, .. } => order.is_empty() || *newest_first,
        Node::Deduplicate { .. }
        | Node::Match { .. }
        | Node::TemporalJoin { .. }
        | Node::WindowTvf { .. } => true,
        _ => false,
    }
}
