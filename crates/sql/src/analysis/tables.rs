//! Describes the tables that a plan reads and writes.

use std::sync::Arc;

use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::table::{ChangelogSupport, ScanRequest, TableDescriptor};
use streamkeeper_connectors::table::create_source;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_formats::file::files::local_path;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::catalog::inferred::INFERRED_OPTION;
use streamkeeper_sql_planner::plan::clock_series::has_clock_series;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::table::Metadata;
use streamkeeper_sql_planner::plan::{Node, Plan, PlanRef, Table};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::MetadataColumn;

use super::watermark_options;

/// Builds the table description that connectors receive.
pub(crate) fn descriptor(table: &Table, base_dir: &std::path::Path) -> TableDescriptor {
    let physical = |i: &usize| {
        let name = &table.columns[*i].field.name;
        table.physical.iter().position(|f| f.name == *name)
    };
    TableDescriptor {
        name: table.name(),
        columns: table.physical.clone(),
        metadata_columns: table.metadata.iter().map(metadata_column).collect(),
        options: table
            .options
            .iter()
            .filter(|(key, _)| !watermark_options::is_watermark_option(key) && *key != INFERRED_OPTION)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
        primary_key: table.primary_key.iter().filter_map(physical).collect(),
        base_dir: base_dir.to_owned(),
        inferred: table.inferred || table.options.contains_key(INFERRED_OPTION),
        is_named_by_path: table.inferred,
        may_be_absent: table.may_be_absent,
        cuts_times: table.watermark.is_some(),
        partition_keys: table.partition_keys.clone(),
        ..TableDescriptor::default()
    }
}

pub(crate) fn metadata_column(metadata: &Metadata) -> MetadataColumn {
    let name = metadata.field.name.clone();
    let data_type = metadata.field.data_type.clone();
    MetadataColumn { name, key: metadata.key.clone(), data_type }
}

/// The changes that a table's sink accepts.
pub(crate) fn sink_accepts(
    table: &Table,
    descriptor: &TableDescriptor,
) -> Result<ChangelogSupport, streamkeeper_types::ConnectorError> {
    match &table.jar {
        Some(jar) => jar.sink_accepts(),
        None => streamkeeper_connectors::table::sink_accepts(descriptor),
    }
}

/// Whether all inputs of the plan are bounded.
///
/// # Errors
/// When the source of a table cannot be created.
pub(crate) fn has_bounded_input(plan: &Plan, base_dir: &std::path::Path) -> Result<bool, SqlError> {
    for table in tables(plan) {
        if !is_bounded(table, base_dir)? {
            return Ok(false);
        }
    }
    Ok(!has_clock_series(plan))
}

/// Whether the plan reads at least one table, and all of them are files with an inferred schema.
pub(crate) fn reads_only_files(plan: &Plan) -> bool {
    let tables = tables(plan);
    !tables.is_empty() && tables.iter().all(|table| table.inferred)
}

/// The paths of the `filesystem` tables that the plan reads, including those of lookup joins.
pub(crate) fn input_paths(plan: &Plan, base_dir: &std::path::Path) -> Vec<std::path::PathBuf> {
    let tables = tables_with_lookups(plan).into_iter();
    let paths =
        tables.filter(|table| table.capabilities().reads_files).filter_map(|table| table.options.get("path"));
    // An invalid path is reported when its source is created.
    paths.filter_map(|path| local_path(path, base_dir).ok()).collect()
}

/// Whether the plan reads at least one table, and all of them are snapshots of materialized tables.
pub(crate) fn reads_only_table_snapshots(plan: &Plan) -> bool {
    let tables = tables(plan);
    !tables.is_empty() && tables.iter().all(|table| table.is_materialized() && !table.is_changelog())
}

/// Rejects the sources that batch mode cannot read: unbounded tables and changelogs.
pub(crate) fn check_batch_sources(plan: &Plan, base_dir: &std::path::Path) -> Result<(), SqlError> {
    for table in tables(plan) {
        if table.is_changelog() {
            let message = SqlState::NotSupportedInBatchMode.error(format!(
                "Querying a table in batch mode is currently only possible for INSERT-only table sources. But the source for table '{}' \
                 produces other changelog messages than just INSERT.",
                table.name()
            ));
            return Err(SqlError::validation(message, Span::empty()));
        }
        if !is_bounded(table, base_dir)? {
            let message = SqlState::NotSupportedInBatchMode.error(format!(
                "Querying an unbounded table '{}' in batch mode is not allowed. The table source is unbounded.",
                table.name()
            ));
            return Err(SqlError::validation(message, Span::empty()));
        }
    }
    Ok(())
}

fn is_bounded(table: &Table, base_dir: &std::path::Path) -> Result<bool, SqlError> {
    if table.is_materialized() {
        return Ok(!table.is_changelog());
    }
    let scan = || match &table.jar {
        Some(jar) => jar.create_source(&descriptor(table, base_dir), &[], 1, false),
        None => create_source(&descriptor(table, base_dir), &ScanRequest::default()),
    };
    let configuration_error = |e: ConnectorError| SqlError::new(ErrorKind::Configuration, e.to_string());
    Ok(table.stream.is_none() && scan().map_err(configuration_error)?.source.is_bounded())
}

pub(crate) fn tables(plan: &Plan) -> Vec<&Table> {
    plan.nodes().into_iter().filter_map(scanned_table).collect()
}

pub(crate) fn tables_with_lookups(plan: &Plan) -> Vec<&Table> {
    plan.nodes_with_lookups().into_iter().filter_map(scanned_table).collect()
}

/// Replaces each table that an INSERT reads or writes. `change` must not alter its columns.
pub(crate) fn map_tables(insert: &SinkPlan, change: &dyn Fn(&Table) -> Table) -> SinkPlan {
    let plan = map_scanned_tables(&insert.plan, change);
    SinkPlan { table: Arc::new(change(&insert.table)), plan, ..insert.clone() }
}

fn map_scanned_tables(plan: &Plan, change: &dyn Fn(&Table) -> Table) -> Plan {
    plan.clone().rewrite_up(&mut |mut plan| {
        match &mut plan.node {
            Node::Scan { table, .. } => *table = Arc::new(change(table)),
            Node::LookupJoin { table, .. } => *table = PlanRef::new(map_scanned_tables(table, change)),
            _ => {}
        }
        plan
    })
}

fn scanned_table(plan: &Plan) -> Option<&Table> {
    match &plan.node {
        Node::Scan { table, .. } => Some(table),
        _ => None,
    }
}
