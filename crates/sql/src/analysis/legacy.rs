//! Lets a job below plan version 5 convert database values as it did when it wrote its state and its sinks.
//! A retraction must repeat those values.

use streamkeeper_connector_api::capabilities::LEGACY_NOTATIONS;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::features::PlanFeatures;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Table};

use super::tables::tables;

fn option_name(table: &Table) -> Option<&'static str> {
    table.capabilities().legacy_conversions_option.filter(|_| table.jar.is_none())
}

/// The option that selects the conversions of the job's plan version. `None` if these are the current ones, or
/// the table sets the option.
pub(crate) fn conversions_option(table: &Table, features: PlanFeatures) -> Option<(String, String)> {
    let name = option_name(table).filter(|name| !table.options.contains_key(*name))?;
    let value = if !features.includes(PlanChange::DatabaseConversions) {
        "true"
    } else if !features.includes(PlanChange::CdcNotations) && !table.capabilities().is_cdc {
        LEGACY_NOTATIONS
    } else {
        return None;
    };
    Some((name.to_owned(), value.to_owned()))
}

/// Rejects a table that asks for older conversions. `false` asks for the current ones, and is accepted because
/// the uids of existing mirrors contain it.
pub(crate) fn reject_conversions_option(sink: &SinkPlan) -> Result<(), SqlError> {
    let check = |table: &Table| {
        let Some(name) = option_name(table) else { return Ok(()) };
        if table.options.get(name).is_none_or(|value| value.eq_ignore_ascii_case("false")) {
            return Ok(());
        }
        let message = format!(
            "table `{}` sets '{name}', which only a job that restores state below plan version {} supports. \
             Remove the option, or run ALTER TABLE … RESET ('{name}'). If the sink already has rows with the old \
             values, run the job with --resnapshot",
            table.name(),
            PlanChange::CdcNotations.since()
        );
        Err(SqlError::new(ErrorKind::Configuration, message).at(sink.span))
    };
    tables_of(sink).into_iter().try_for_each(check)
}

/// Whether a statement reads or writes a table whose values depend on the plan version.
pub(crate) fn converts_database_values(sink: &SinkPlan) -> bool {
    tables_of(sink).into_iter().any(|table| option_name(table).is_some())
}

fn tables_of(sink: &SinkPlan) -> Vec<&Table> {
    let mut found: Vec<&Table> = vec![&sink.table];
    for plan in sink.plan.nodes() {
        match &plan.node {
            Node::Scan { table, .. } => found.push(table),
            Node::LookupJoin { table, .. } => found.extend(tables(table)),
            _ => {}
        }
    }
    found
}
