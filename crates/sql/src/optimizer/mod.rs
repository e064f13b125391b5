//! Optimizes the queries of one job. All rewrites of a bound plan happen here, in this order:
//!
//! | step | rules |
//! |---|---|
//! | 1 | the [relational rules](streamkeeper_sql_planner::optimizer), which know neither sinks nor sources |
//! | 2 | for the runtime mode: [`limits`], [`key_reads`], and the [batch forms](streamkeeper_sql_planner::plan::batch) |
//! | 3 | for each sink: [`times`], [`final_results`], [`over`], and exact retractions |
//! | 4 | for the whole job: [`scans`] and [`joins`] |
//!
//! Invariant: tables, results and streams take the same steps. The exception is
//! [`OptimizedJob::is_legacy_stream`].

mod final_results;
pub(crate) mod generations;
mod joins;
mod key_reads;
mod limits;
mod over;
mod scans;
mod statistics;
mod times;

use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::optimizer::{JoinAdvice, Optimizer, rank_by_variable_bounds};
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::batch::{finalize, limit_sorts, scan_snapshots};
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::SinkPlan;

use self::final_results::{is_insert_only, receives_final_rows};
use self::statistics::ConnectorStatistics;
use crate::analysis::delivery::{Delivery, continues_changelog};
use crate::analysis::tables::check_batch_sources;
use crate::planner_config::PlannerConfig;

/// What a job is planned for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A statement that writes tables.
    Write,
    /// A SELECT whose rows go to a client.
    Select,
    /// SQL in a program. No statistics are read: each cluster process builds such a graph itself, so the plan
    /// must not depend on local files.
    Embedded,
    /// A plan that does not run. No statistics are read.
    Inspection,
}

/// The final logical plans of a job.
pub(crate) struct OptimizedJob {
    /// The queries before they were adapted to their sinks.
    pub(crate) queries: Vec<Plan>,
    pub(crate) sinks: Vec<(SinkPlan, Delivery)>,
    /// The names of the sinks whose queries have a strict aggregate, on whose rows no error is a dead letter.
    pub(crate) strict_sinks: Vec<String>,
    /// The joins that are or may be quadratic.
    pub(crate) advice: Vec<JoinAdvice>,
    /// The settings, with the plan record that reproduces these plans.
    pub(crate) config: PlannerConfig,
    /// For each column of the last query, whether it has lost its event-time attribute. Empty in batch mode.
    pub(crate) lost_times: Vec<bool>,
    /// Whether a buffered OVER window is evaluated once, at the end of its input.
    pub(crate) has_batch_windows: bool,
    /// Whether this is a stream that is planned as before [`PlanChange::StreamsAsSinks`]: without the rules for the
    /// runtime mode and for sinks.
    pub(crate) is_legacy_stream: bool,
}

/// Optimizes the sinks of one job.
///
/// # Errors
/// When a plan cannot be executed, or a table cannot be written.
pub(crate) fn optimize(
    mut sinks: Vec<SinkPlan>,
    mut config: PlannerConfig,
    purpose: Purpose,
) -> Result<OptimizedJob, SqlError> {
    let is_legacy_stream = sinks.iter().any(|sink| is_legacy_stream(sink, &config));
    // The rules that replace an aggregate do not preserve its mark.
    let strict_sinks =
        sinks.iter().filter(|sink| has_strict_aggregate(&sink.plan)).map(|sink| sink.table.name()).collect();
    let bound = Vec::from_iter(sinks.iter().map(|sink| sink.plan.clone()));
    let statistics = ConnectorStatistics { base_dir: config.base_dir.clone(), purpose };
    let mut optimizer = new_optimizer(&bound, &config, &statistics);
    let queries = if is_legacy_stream {
        optimizer.optimize(bound)
    } else {
        optimize_queries(bound, &config, &mut optimizer)
    };
    for (sink, query) in sinks.iter_mut().zip(&queries) {
        query.check_height().map_err(|error| error.at(sink.span))?;
        sink.plan = query.clone();
    }

    let mut record = config.plan_record.clone();
    record.decisions = optimizer.decisions();
    if !is_legacy_stream {
        joins::decide_on_chains(&mut record, &sinks, &config);
    }
    config.plan_record = record;

    let mut job = OptimizedJob {
        queries,
        sinks: Vec::new(),
        strict_sinks,
        advice: Vec::new(),
        lost_times: Vec::new(),
        has_batch_windows: config.batch,
        is_legacy_stream,
        config: config.for_sinks(&sinks),
    };
    if is_legacy_stream {
        job.adapt_to_legacy_stream(&mut sinks[0].plan)?;
    } else {
        job.adapt_to_sinks(&mut sinks, purpose, &mut optimizer)?;
    }
    job.config.plan_record.decisions.extend(optimizer.decisions());

    job.advice = sinks.iter().flat_map(|sink| optimizer.advice(&sink.plan)).collect();
    for advice in job.advice.iter().filter(|advice| advice.is_warning) {
        job.config.warnings.add(WarningKind::Speed, advice.text.clone());
    }

    for sink in sinks {
        let delivery = Delivery::of(&sink, &job.config)?;
        job.sinks.push((sink, delivery));
    }
    Ok(job)
}

fn has_strict_aggregate(query: &Plan) -> bool {
    query.nodes().iter().flat_map(|plan| plan.aggregate_calls().0).any(|call| call.is_strict)
}

/// Optimizes a query without statistics, for a caller that only inspects the result.
pub(crate) fn optimize_for_inspection(plan: Plan, config: &PlannerConfig) -> Plan {
    let plans = vec![plan];
    let statistics = ConnectorStatistics { base_dir: config.base_dir.clone(), purpose: Purpose::Inspection };
    let mut optimizer = new_optimizer(&plans, config, &statistics);
    optimize_queries(plans, config, &mut optimizer).swap_remove(0)
}

/// Applies the rules that do not depend on the sinks.
fn optimize_queries(
    mut plans: Vec<Plan>,
    config: &PlannerConfig,
    optimizer: &mut Optimizer<'_>,
) -> Vec<Plan> {
    if config.batch {
        plans = plans.into_iter().map(|plan| with_batch_options(plan, config)).collect();
    }
    optimizer.optimize(plans).into_iter().map(|plan| for_runtime_mode(plan, config)).collect()
}

fn is_legacy_stream(sink: &SinkPlan, config: &PlannerConfig) -> bool {
    if !sink.is_stream() {
        return false;
    }
    if !config.features.includes(PlanChange::StreamsAsSinks) {
        return true;
    }

    // A stream can carry changes in batch mode too, so such a query is not rejected as an INSERT is.
    let ignores_batch_mode =
        config.batch && check_batch_sources(&scan_snapshots(sink.plan.clone()), &config.base_dir).is_err();
    if ignores_batch_mode {
        config.warnings.add(WarningKind::NoEffect,
            "this query reads a stream, a changelog or an unbounded table, so it emits its changes despite batch \
             mode: set 'execution.runtime-mode' to 'streaming'",
        );
    }
    ignores_batch_mode
}

/// Makes scans read snapshots, and applies the default sort limit. This must precede the relational rules, which
/// push filters below a sort that has no limit.
fn with_batch_options(plan: Plan, config: &PlannerConfig) -> Plan {
    let plan = scan_snapshots(plan);
    match config.default_sort_limit {
        Some(limit) => limit_sorts(plan, limit),
        None => plan,
    }
}

fn new_optimizer<'a>(
    plans: &[Plan],
    config: &PlannerConfig,
    statistics: &'a ConnectorStatistics,
) -> Optimizer<'a> {
    let optimizer = Optimizer::new(config.features, config.plan_record.decisions.clone(), statistics);
    if plans.iter().any(|plan| config.has_ttl(plan)) { optimizer.with_state_ttl() } else { optimizer }
}

fn for_runtime_mode(plan: Plan, config: &PlannerConfig) -> Plan {
    if !config.batch {
        let plan = final_results::with_hashed_assertions(plan, config);
        return limits::unbounded_limits_to_top_n(rank_by_variable_bounds(plan), &config.base_dir);
    }
    let plan = if config.features.includes(PlanChange::TableReadsByKey) {
        key_reads::read_by_key(plan)
    } else {
        plan
    };
    finalize(plan, config.features)
}

impl OptimizedJob {
    /// Adapts the queries to their sinks and to each other.
    fn adapt_to_sinks(
        &mut self,
        sinks: &mut [SinkPlan],
        purpose: Purpose,
        optimizer: &mut Optimizer<'_>,
    ) -> Result<(), SqlError> {
        let config = &self.config;
        let has_several_sinks = sinks.len() > 1;
        for sink in sinks.iter_mut() {
            if config.batch {
                check_batch_sources(&sink.plan, &config.base_dir).map_err(|error| error.at(sink.span))?;
                continue;
            }

            let materialized = times::materialize(&sink.plan, &|| !is_insert_only(sink, config), config);
            (sink.plan, self.lost_times) = materialized.map_err(|error| error.at(sink.span))?;

            if receives_final_rows(sink, config) {
                sink.plan.replace(|plan| final_results::only_final_rows(plan, has_several_sinks, config));
            }
            if purpose == Purpose::Select && config.features.includes(PlanChange::BoundedWindows) {
                self.has_batch_windows = over::buffer_windows(sink, config);
            }
        }

        if !config.batch {
            final_results::emit_final_results_once(sinks, config);
            joins::summarize_subqueries(sinks, config, optimizer);
        }
        if config.features.includes(PlanChange::UpsertKeys) {
            sinks.iter_mut().try_for_each(|sink| make_retractions_match(sink, config))?;
        }

        let pinned =
            Vec::from_iter(sinks.iter().filter_map(|sink| config.pinned_columns.get(&sink.table.name())));
        scans::widen_scans(&mut Vec::from_iter(sinks.iter_mut().map(|sink| &mut sink.plan)), &pinned);
        joins::rewrite_chains(sinks, config);
        Ok(())
    }

    /// The steps must not change, because the checkpoints of released programs depend on them.
    fn adapt_to_legacy_stream(&mut self, plan: &mut Plan) -> Result<(), SqlError> {
        (*plan, self.lost_times) = times::materialize(plan, &|| false, &self.config)?;
        if self.config.features.includes(PlanChange::UpsertKeys) {
            self.config.retraction_analysis().protect_operators(plan);
        }
        scans::widen_scans(&mut [plan], &[]);
        Ok(())
    }
}

/// Rewrites the query so that every retraction matches its row, both in the query's operators and in the
/// sink.
fn make_retractions_match(sink: &mut SinkPlan, config: &PlannerConfig) -> Result<(), SqlError> {
    if continues_changelog(&sink.plan, config) {
        return Ok(());
    }
    let analysis = config.retraction_analysis();
    let retractions = analysis.protect_operators(&mut sink.plan);
    if !retractions.is_exact() && Delivery::of(sink, config)?.may_retain_rows {
        sink.plan.replace(|plan| analysis.make_exact(plan));
    }
    Ok(())
}
