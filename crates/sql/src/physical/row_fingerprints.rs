//! Fingerprints the rows that INSERTs write to a table.
//!
//! Invariant: the spelled fingerprint of a script never changes, because checkpoints of 0.3.0 store only that one.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_operators::sink_kinds::TypeLengthEnforcer;
use streamkeeper_sql_planner::plan::digest::{fingerprint, list, quoted, table_text};
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};
use streamkeeper_types::zone::Zone;

use super::derivation::{Derivation, table_definition, type_text};
use crate::analysis::event_time::{EventTimeUse, watermark_uses};
use crate::analysis::tables::{input_paths, map_tables, tables, tables_with_lookups};
use crate::planner_config::PlannerConfig;

/// What the rows of a table's INSERTs depend on, apart from their derivation.
pub(super) struct RowContext<'a> {
    config: &'a PlannerConfig,
    zone: Zone,
    /// The configuration, and the watermarks that operators wait for.
    settings: BTreeSet<String>,
    input_paths: BTreeSet<String>,
    has_zoned_watermark: bool,
}

impl<'a> RowContext<'a> {
    pub(super) fn new(zone: Zone, config: &'a PlannerConfig) -> Self {
        let pads_values = config.sinks.type_length == TypeLengthEnforcer::TrimPad;
        let settings =
            BTreeSet::from([format!("{} {pads_values} {}", config.batch, config.duplicate_cdc_events)]);
        Self { config, zone, settings, input_paths: BTreeSet::new(), has_zoned_watermark: false }
    }

    /// Adds the final plan of an INSERT.
    pub(super) fn add(&mut self, plan: &Plan) {
        let paths = input_paths(plan, &self.config.base_dir);
        self.input_paths.extend(paths.iter().map(|path| path.display().to_string()));

        let uses = watermark_uses([plan], EventTimeUse::None);
        for table in tables(plan) {
            if let Some(watermark) = &table.watermark
                && uses.get(&table_text(table)) != Some(&EventTimeUse::None)
            {
                let mut scan = Derivation::of_scan(table, &Vec::from_iter(0..table.scanned().count()));
                self.settings.insert(format!(
                    "{} {}",
                    table.state_name(),
                    scan.expression(&watermark.expression)
                ));
                self.has_zoned_watermark |= watermark.expression.may_use_zone();
            }
        }
    }

    /// Identifies the rows by the options as the user wrote them, and by the time zone.
    pub(super) fn spelled_fingerprint(&self, inserts: &[&SinkPlan]) -> String {
        let mut settings = &self.settings | &self.input_paths;
        settings.insert(format!("zone {}", self.zone));
        rows_fingerprint(inserts.iter().copied(), &settings)
    }

    /// Identifies the rows independently of the options' spelling, and of a time zone that they do not use.
    pub(super) fn canonical_fingerprint(&self, inserts: &[&SinkPlan]) -> String {
        let mut settings = self.settings.clone();
        if self.has_zoned_watermark || inserts.iter().copied().any(may_use_zone) {
            settings.insert(format!("zone {}", self.zone));
        }

        let respell = |table: &Table| canonical(table, &self.config.base_dir);
        let mut inserts = Vec::from_iter(inserts.iter().map(|insert| map_tables(insert, &respell)));
        for insert in &mut inserts {
            remove_target(Arc::make_mut(&mut insert.table));
        }
        rows_fingerprint(inserts.iter(), &settings)
    }
}

/// The table with its options in their canonical spelling.
pub(super) fn canonical(table: &Table, base_dir: &Path) -> Table {
    let mut table =
        Table { options: table.provider.canonical_options(&table.options, base_dir), ..table.clone() };
    // Only a directory's partitions supply values. A catalog can change the others at any time.
    if !table.capabilities().reads_files {
        table.partition_keys.clear();
    }
    table
}

/// Removes the options that select a sink's table. They alter no row, and the decision to start a job compares the
/// tables themselves.
fn remove_target(table: &mut Table) {
    let capabilities = *table.capabilities();
    table.options.retain(|name, value| {
        if capabilities.url_option != Some(name.as_str()) {
            return !capabilities.target_options.contains(&name.as_str());
        }

        // The other parameters of a URL can alter values.
        if let Some((location, query)) = value.split_once('?') {
            let parameters = query.split('&').filter(|parameter| !parameter.starts_with("currentSchema="));
            *value = format!("{location}?{}", Vec::from_iter(parameters).join("&"));
        }
        true
    });
}

fn rows_fingerprint<'p>(inserts: impl Iterator<Item = &'p SinkPlan>, settings: &BTreeSet<String>) -> String {
    let mut texts = Vec::from_iter(inserts.map(insert_text));
    texts.sort_unstable();
    fingerprint(&format!("{texts:?} {settings:?}"))
}

fn insert_text(sink: &SinkPlan) -> String {
    let table = &sink.table;
    let columns =
        table.physical.iter().map(|field| format!("{} {}", quoted(&field.name), type_text(&field.data_type)));
    let columns = list(columns.chain(table.written_metadata().map(|metadata| quoted(&metadata.key))));
    let SinkPlan { on_conflict, overwrites, unnamed, .. } = sink;
    let rows = Derivation::of(&sink.plan).id();
    format!("{} {columns} {on_conflict:?} {overwrites} {unnamed:?} {rows}", table_definition(table))
}

fn may_use_zone(insert: &SinkPlan) -> bool {
    let node_may_use_zone = |plan: &Plan| match &plan.node {
        Node::WindowTvf { window, .. } | Node::WindowAggregate { window, .. } => {
            window.ltz || window.proctime
        }
        Node::TemporalFilter { condition, .. } => condition.bound.may_use_zone(),
        node => node.all_expressions().into_iter().any(ScalarExpr::may_use_zone),
    };
    let mut tables = tables_with_lookups(&insert.plan).into_iter().chain([&*insert.table]);
    tables.any(|table| (table.capabilities().uses_time_zone)(&table.options))
        || insert.plan.nodes_with_lookups().into_iter().any(node_may_use_zone)
}
