//! Finds the sinks whose contents a [resnapshot](streamkeeper_connectors::resnapshot) can replace.

use std::collections::BTreeSet;

use streamkeeper_connector_api::sharing::SNAPSHOT_ID;
use streamkeeper_connectors::resnapshot::{stores_rows, takes_snapshot};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_planner::plan::Table;
use streamkeeper_sql_planner::plan::digest::fingerprint;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use super::tables::tables;
use crate::planner_config::PlannerConfig;

/// Whether a CDC snapshot reproduces all rows of the table. This is false for a table that exposes its
/// changes as append-only rows, because a snapshot lacks their history.
pub(crate) fn is_snapshotted(table: &Table) -> bool {
    table.jar.is_none() && table.is_changelog() && takes_snapshot(&table.options)
}

/// Whether the sink stores its rows in an external system.
pub(crate) fn is_external(sink: &SinkPlan) -> bool {
    sink.collect.is_none() && !sink.table.is_materialized() && stores_rows(&sink.table.options)
}

/// Whether the sink is external, and its query reads a CDC table that takes a snapshot.
pub(crate) fn is_mirror(sink: &SinkPlan) -> bool {
    is_external(sink) && tables(&sink.plan).into_iter().any(is_snapshotted)
}

/// Identifies the sink and the snapshots that its tables request, if any do. Such a sink shares no operator with
/// another, so that all its input is read again when the id changes.
pub(crate) fn snapshot_id(sink: &SinkPlan) -> Option<String> {
    let snapshotted = tables(&sink.plan).into_iter().filter(|table| table.capabilities().is_cdc);
    let ids = BTreeSet::from_iter(snapshotted.filter_map(|table| table.options.get(SNAPSHOT_ID)));
    (!ids.is_empty()).then(|| fingerprint(&format!("{} {ids:?}", sink.table.state_name())))
}

impl PlannerConfig {
    /// Disables the resnapshot if the job has no sink to replace, so that the job does not touch its
    /// replication slots.
    pub(crate) fn for_sinks(mut self, sinks: &[SinkPlan]) -> Self {
        if self.resnapshot {
            for sink in sinks.iter().filter(|sink| is_external(sink) && !is_mirror(sink)) {
                self.warnings.add(WarningKind::NoEffect, format!(
                    "--resnapshot does not replace the contents of '{}': its query reads no changelog from a built-in \
                     CDC table whose 'scan.startup.mode' is 'initial' or 'snapshot'",
                    sink.table.name()
                ));
            }
            self.resnapshot = sinks.iter().any(|sink| {
                sink.collect.is_none()
                    && !sink.table.is_materialized()
                    && tables(&sink.plan).into_iter().any(is_snapshotted)
            });
        }
        self
    }
}
