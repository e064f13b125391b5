//! The one path from bound queries to a physical plan. Tables, results, streams and EXPLAIN all take it.

use streamkeeper_dataflow::config::ZOOKEEPER_QUORUM;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::max_parallelism;
use streamkeeper_dataflow::snapshot::generations::FIRST_GENERATION;
use streamkeeper_dataflow::snapshot::table_names::TableNames;
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Plan, changelog};
use streamkeeper_types::schema::TypeKind;

use super::{Result, Session};
use crate::analysis::renames::follow_renames;
use crate::config;
use crate::local_tables::configure_memory;
use crate::optimizer::generations::OptimizedGenerations;
use crate::optimizer::{OptimizedJob, Purpose, optimize_for_inspection};
use crate::physical::dag::PhysicalPlan;
use crate::physical::lower::lower;
use crate::physical::{probes, sink_results};
use crate::planner_config::PlannerConfig;

/// A statement at each stage of its planning.
pub(super) struct StatementPlan {
    pub(super) bound: Vec<SinkPlan>,
    pub(super) optimized: OptimizedJob,
    pub(super) physical: PhysicalPlan,
}

impl StatementPlan {
    /// Whether the first sink receives updates or deletes.
    pub(super) fn is_changelog(&self) -> bool {
        self.optimized.sinks.first().is_some_and(|(sink, _)| changelog::is_changelog(&sink.plan))
    }
}

impl Session {
    /// Plans a statement whose operators are to be added to `graph`.
    pub(super) fn plan_for_graph(
        &self,
        bound: Vec<SinkPlan>,
        graph: &JobGraph,
        purpose: Purpose,
    ) -> Result<StatementPlan> {
        self.check_plan_choice(&bound)?;
        let ctx = self.context();
        let mut inserts = bound;
        // A client displays instants in the session time zone.
        let mut displayed =
            inserts.iter().filter(|sink| sink.is_query()).flat_map(|sink| &sink.table.physical);
        if displayed.any(|column| matches!(column.data_type.kind, TypeKind::TimestampLtz(_))) {
            ctx.record_zone_use();
        }

        let mut config =
            PlannerConfig { dead_letter_table: self.dead_letter_table(&inserts)?, ..self.planner_config() };
        self.replace_by_fixtures(&mut inserts, &mut config.dead_letter_table)?;
        let previous_tables = TableNames::take_from(&mut config.plan_record);
        // A statement of a program cannot tell a renamed table from one that another statement reads.
        let tables = match purpose {
            Purpose::Embedded => TableNames::default(),
            _ => follow_renames(&mut inserts, &previous_tables, &config.base_dir),
        };

        let generations = OptimizedGenerations::new(&inserts, config, purpose)?;
        let mut physical = lower(&generations, graph, &ctx)?;
        tables.renamed().store(&mut physical.info.record);
        physical.info.tables = tables;
        let (bound, optimized) = generations.flatten();
        physical.info.results = sink_results::describe(&inserts, &optimized, &physical, ctx.time_zone);
        physical.info.probes = probes::of_job(&optimized);
        Ok(StatementPlan { bound, optimized, physical })
    }

    /// Plans a statement that is a job of its own.
    pub(super) fn plan(&self, bound: Vec<SinkPlan>, purpose: Purpose) -> Result<StatementPlan> {
        if self.lookups.lock().plain_tables.values().any(|storage| *storage != Storage::Cluster) {
            configure_memory(&self.config);
        }
        self.plan_for_graph(bound, &self.empty_graph(), purpose)
    }

    pub(super) fn empty_graph(&self) -> JobGraph {
        JobGraph::new(max_parallelism::for_planning(&self.config))
    }

    /// Optimizes a query without table statistics, for a caller that only inspects the result.
    pub(super) fn optimized(&self, plan: Plan) -> Plan {
        optimize_for_inspection(plan, &self.planner_config())
    }

    pub(super) fn planner_config(&self) -> PlannerConfig {
        PlannerConfig {
            has_postgres_client: self.has_postgres_client,
            parallelism: config::parallelism(&self.config),
            idle_timeout: config::source_idle_timeout(&self.config),
            checkpoint_interval: config::checkpoint_interval(&self.config),
            watermark_interval: config::watermark_interval(&self.config),
            sinks: config::sink_settings(&self.config),
            pacing: self.config.pacing(),
            write_ahead: config::write_ahead_settings(&self.config),
            duplicate_cdc_events: config::has_duplicate_cdc_events(&self.config),
            has_unique_cdc_events: config::has_unique_cdc_events(&self.config),
            names_plan_version: config::explicit_plan_version(&self.config).is_some(),
            lossy_constructs: Default::default(),
            deferred_errors_timeout: config::deferred_errors_timeout(&self.config),
            dead_letter_table: None,
            mini_batch: config::mini_batch(&self.config),
            mini_batch_limits: config::mini_batch_limits(&self.config),
            aggregate_phases: config::aggregate_phases(&self.config),
            fires_early_or_late: config::query_settings(&self.config, self.features()).emit.is_enabled(),
            base_dir: self.base_dir.clone(),
            batch: config::is_batch(&self.config),
            default_sort_limit: config::default_sort_limit(&self.config),
            state_ttl: config::state_ttl(&self.config),
            features: self.features(),
            plan_record: self.plan_record(),
            warnings: self.planner_warnings.clone(),
            zookeeper_quorum: self.config.get(ZOOKEEPER_QUORUM).map(str::to_owned),
            allows_non_restored_state: self.config.job().allow_non_restored_state,
            resnapshot: config::is_resnapshot(&self.config),
            generation: FIRST_GENERATION.to_owned(),
            backfill: None,
            pinned_columns: Default::default(),
            undo_targets: Default::default(),
            refresh_job: self.refresh_job.clone(),
            shares_reader: config::shares_reader(&self.config),
            session_rows: self.plain.rows.clone(),
        }
    }
}
