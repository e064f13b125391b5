//! Plans the bound statements of a session into a job.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_connectors::table::earlier_output;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::max_parallelism;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_operators::materialized_table::FollowedTables;
use streamkeeper_sql_parser::parser::Insert;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_types::schema::Field;

use super::statement_plan::StatementPlan;
use super::{Flow, PlannedWrite, Result, Session, StatementResult};
use crate::analysis::tables::{descriptor, input_paths, tables_with_lookups};
use crate::config;
use crate::optimizer::Purpose;

/// A job that is ready to run.
pub struct PlannedJob {
    /// The job name: `pipeline.name`, or a name derived from the sink tables.
    pub name: String,
    /// The job graph.
    pub graph: JobGraph,
    /// The names of the sink tables, in statement order.
    pub sinks: Vec<String>,
    /// The lineage of each INSERT, in statement order, and then of the dead-letter table.
    pub flows: Vec<Flow>,
    /// The descriptors of the sink tables, for [`PlannedJob::earlier_output`].
    pub(super) outputs: Vec<TableDescriptor>,
    pub(super) sources: Vec<TableDescriptor>,
    pub(super) table_options: Vec<BTreeMap<String, String>>,
    pub(super) subscriptions: BTreeMap<String, Vec<TableDescriptor>>,
    /// The paths of the `filesystem` tables that the job reads.
    pub(super) input_paths: Vec<PathBuf>,
    /// The live configuration documents that the job reads, as named in CONFIG calls.
    pub config_documents: BTreeSet<String>,
    /// The statements that create the job's tables and views in an empty catalog, in dependency order.
    pub definitions: Vec<String>,
    /// The statement that recreates the job after `definitions`, if it differs from the executed one. For
    /// CREATE TABLE … AS, this is the INSERT.
    pub statement: Option<String>,
    /// The result of a SELECT. `None` if the job only writes to tables.
    pub query: Option<QueryRows>,
    /// Set for `EXPLAIN ANALYZE`: the job discards its rows, and is run only for its metrics.
    pub analyzes: bool,
    pub(super) changelog_sample: Option<u64>,
    /// The ORDER BY of a SELECT.
    pub order: Vec<ResultSortKey>,
    /// The table of a query that supports [`PlannedJob::make_resumable`].
    pub(super) resumable_input: Option<Arc<FollowedTables>>,
    /// Set if the statement writes to a plain table. The graph is then empty.
    pub(super) write: Option<PlannedWrite>,
}

/// Describes the result of a SELECT before it runs.
#[derive(Debug, Clone)]
pub struct QueryRows {
    /// Names and types of the columns.
    pub columns: Vec<Field>,
    /// Whether rows are updated or deleted. If so, each batch has the row kind as its last column.
    pub changelog: bool,
    /// Whether the result is bounded.
    pub bounded: bool,
    /// The number of rows after which the result is complete, and the job can be cancelled even if input
    /// remains.
    pub limit: Option<u64>,
}

/// One key of the ORDER BY of a SELECT.
#[derive(Debug, Clone, Copy)]
pub struct ResultSortKey {
    /// The index of the result column, or `None` if the query does not select the key.
    pub column: Option<usize>,
    /// Whether the order is descending.
    pub descending: bool,
    /// Whether NULLs come first.
    pub nulls_first: bool,
}

impl PlannedJob {
    /// A job without tasks.
    pub(super) fn empty(name: String) -> Self {
        Self {
            name,
            graph: JobGraph::new(1),
            sinks: Vec::new(),
            flows: Vec::new(),
            outputs: Vec::new(),
            sources: Vec::new(),
            table_options: Vec::new(),
            subscriptions: BTreeMap::new(),
            input_paths: Vec::new(),
            config_documents: BTreeSet::new(),
            definitions: Vec::new(),
            statement: None,
            query: None,
            analyzes: false,
            changelog_sample: None,
            order: Vec::new(),
            resumable_input: None,
            write: None,
        }
    }

    /// The planned write, if the statement writes to a plain table. The caller runs it instead of the graph.
    pub fn write(&self) -> Option<&PlannedWrite> {
        self.write.as_ref()
    }

    /// Removes and returns the [planned write](PlannedJob::write), so that the caller can run it.
    pub fn take_write(&mut self) -> Option<PlannedWrite> {
        self.write.take()
    }

    /// Describes each sink that already has rows, in one line, to warn the user before the job starts without
    /// state.
    pub fn earlier_output(&self) -> BTreeSet<String> {
        self.outputs.iter().filter_map(earlier_output).collect()
    }

    /// The tables of built-in connectors to which the job adds rows.
    pub fn outputs(&self) -> &[TableDescriptor] {
        &self.outputs
    }

    /// The scanned tables of built-in connectors, with the options that their sources get.
    pub fn sources(&self) -> &[TableDescriptor] {
        &self.sources
    }

    /// The options of each table that the job scans, looks up or writes, with its hints.
    pub fn table_options(&self) -> &[BTreeMap<String, String>] {
        &self.table_options
    }

    /// The CDC tables that the job reads from shared readers, by the key of their database.
    pub fn subscriptions(&self) -> &BTreeMap<String, Vec<TableDescriptor>> {
        &self.subscriptions
    }

    /// The files, directories and globs that the job reads.
    pub fn input_paths(&self) -> &[PathBuf] {
        &self.input_paths
    }
}

impl std::fmt::Debug for PlannedJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let tasks: Vec<_> = self.graph.vertices.iter().map(|v| (&v.name, v.parallelism)).collect();
        f.debug_struct("PlannedJob").field("name", &self.name).field("tasks", &tasks).finish_non_exhaustive()
    }
}

impl Session {
    pub(super) fn execute_inserts(&mut self, inserts: &[Insert]) -> Result<StatementResult> {
        if config::is_resnapshot(&self.config) && self.config.job().recovery_path.is_some() {
            self.warn(
                WarningKind::NoEffect,
                "--resnapshot has no effect, because 'execution.state-recovery.path' is set".to_owned(),
            );
        }
        self.choose_job_plan(|| self.bind(inserts))?;
        let bound = self.bind_with_lookups(inserts)?;
        let mut flows = Vec::from_iter(bound.iter().map(|insert| self.flow_of(insert)));
        let sinks = Vec::from_iter(bound.into_iter().map(|insert| insert.sink));
        let names: Vec<String> = sinks.iter().map(|s| s.table.name()).collect();
        let plan = self.plan(sinks, Purpose::Write)?;
        let job = self.job_of(&plan, &format!("insert-into_{}", names.join(",")))?;
        flows.extend(self.dead_letter_flow(&plan.bound)?);
        Ok(StatementResult::Job(Box::new(PlannedJob { flows, ..job })))
    }

    /// Plans the job that writes these sinks.
    pub(super) fn job_for_sinks(&mut self, sinks: Vec<SinkPlan>, name: &str) -> Result<PlannedJob> {
        let plan = self.plan(sinks, Purpose::Write)?;
        self.job_of(&plan, name)
    }

    /// Builds the job of a plan. `name` applies unless `pipeline.name` is set.
    pub(super) fn job_of(&mut self, plan: &StatementPlan, name: &str) -> Result<PlannedJob> {
        let sinks = &plan.bound;
        let names = sinks.iter().map(|s| s.table.name()).collect();
        let outputs = sinks
            .iter()
            .filter(|s| !s.overwrites && s.table.jar.is_none())
            .map(|s| descriptor(&s.table, &self.base_dir))
            .collect();
        let input_paths = sinks.iter().flat_map(|sink| input_paths(&sink.plan, &self.base_dir)).collect();
        let tables =
            sinks.iter().flat_map(|sink| tables_with_lookups(&sink.plan).into_iter().chain([&*sink.table]));
        let table_options = tables.map(|table| table.options.clone()).collect();

        let mut graph = self.empty_graph();
        plan.physical.instantiate(&mut graph)?;
        graph.set_state_limits(self.config.state_limits());
        self.config.set_latency_budgets(&mut graph, plan.physical.delays.sees_processing_time);
        max_parallelism::resolve(&mut graph, &self.config, None);

        let config_documents = plan.physical.config_documents.clone();
        let name = self.config.get("pipeline.name").unwrap_or(name).to_owned();
        let definitions = self.required_definitions();
        self.warn_of_stale_tables();
        self.warn_of_old_plan(&graph);

        Ok(PlannedJob {
            graph,
            sinks: names,
            sources: plan.physical.sources.clone(),
            table_options,
            subscriptions: plan.physical.subscriptions.clone(),
            outputs,
            input_paths,
            config_documents,
            definitions,
            ..PlannedJob::empty(name)
        })
    }
}
