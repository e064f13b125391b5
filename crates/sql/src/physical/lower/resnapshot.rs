//! Plans a [resnapshot](streamkeeper_connectors::resnapshot), and rejects one that would lose rows.
//!
//! Invariant: a resnapshot changes no uid and no state, so its checkpoints restore without it.

use std::collections::HashSet;

use streamkeeper_connector_api::sharing::SNAPSHOT_ID;
use streamkeeper_connector_api::table::{ScanRequest, ScanTable, SinkRequest, SinkTable, TableDescriptor};
use streamkeeper_connectors::resnapshot;
use streamkeeper_connectors::resnapshot::takes_snapshot;
use streamkeeper_connectors::table::{create_sink, create_source, create_source_with_pushdown};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::pushdown::Pushdown;

use super::Lowering;
use crate::analysis::mirrors::{is_mirror, is_snapshotted, snapshot_id};
use crate::analysis::tables::tables;

impl Lowering<'_> {
    pub(super) fn replaces_contents(&self, sink: &SinkPlan) -> bool {
        if snapshot_id(sink).is_some() && is_mirror(sink) {
            return true;
        }
        match &self.config.backfill {
            Some(backfill) => backfill.replaced_sinks.contains(&sink.table.name()),
            None => self.config.resnapshot && is_mirror(sink),
        }
    }

    /// Whether a start without a checkpoint discards the table's slot, and replaces sinks with its snapshot.
    pub(super) fn resnapshots(&self, table: &TableDescriptor) -> bool {
        // A job without any checkpoint cannot take over the state of a backfill, and takes the snapshot itself.
        let takes_over = self.config.backfill.is_some() && !self.config.is_shadow();
        (self.config.resnapshot || takes_over) && takes_snapshot(&table.options)
    }

    pub(super) fn built_in_source(
        &self,
        table: &TableDescriptor,
        request: &ScanRequest,
        pushdown: Option<&Pushdown>,
    ) -> Result<ScanTable, ConnectorError> {
        if self.resnapshots(table) {
            return resnapshot::create_source(table, request);
        }
        match pushdown {
            Some(pushdown) => create_source_with_pushdown(table, request, pushdown),
            None => create_source(table, request),
        }
    }

    pub(super) fn built_in_sink(
        &self,
        sink: &SinkPlan,
        table: &TableDescriptor,
        request: &SinkRequest,
    ) -> Result<SinkTable, ConnectorError> {
        if self.replaces_contents(sink) {
            return resnapshot::create_sink(table, request);
        }
        create_sink(table, request)
    }

    /// Rejects a resnapshot that cannot safely replace a sink's contents. Call it after all sinks are
    /// planned.
    pub(super) fn check_resnapshot(&self, sinks: &[&SinkPlan]) -> Result<(), SqlError> {
        let mut targets = HashSet::new();
        let all_targets = sinks.iter().map(|sink| sink.table.target());
        let shared_targets: HashSet<_> =
            all_targets.filter(|target| !targets.insert(target.clone())).collect();

        for sink in sinks.iter().filter(|sink| self.replaces_contents(sink)) {
            if sink.table.jar.is_some() && !sink.table.is_hosted_lake_table() {
                let error = resnapshot::cannot_replace(&self.descriptor(&sink.table));
                return Err(SqlError::validation(error.to_string(), sink.span));
            }

            let reason = if let Some(unsnapshotted) =
                tables(&sink.plan).into_iter().find(|table| !is_snapshotted(table))
            {
                format!(
                    "its query also reads '{}', which has no CDC snapshot. Run TRUNCATE TABLE, drop the replication \
                     slot of a PostgreSQL source, and start the job without --resnapshot",
                    unsnapshotted.name()
                )
            } else if shared_targets.contains(&sink.table.target()) {
                "several INSERTs write to it. Combine them with UNION ALL".to_owned()
            } else if !self.plan.unbounded_tables.is_empty() && !self.plan.has_periodic_checkpoints {
                "that happens at the first checkpoint, and the job takes none. Set 'execution.checkpointing.interval'".to_owned()
            } else {
                continue;
            };
            let request = if snapshot_id(sink).is_some() { SNAPSHOT_ID } else { "--resnapshot" };
            let message =
                format!("{request} cannot replace the contents of '{}': {reason}", sink.table.name());
            return Err(SqlError::validation(message, sink.span));
        }
        Ok(())
    }
}
