//! Lowers optimized logical plans to a [`PhysicalPlan`]. [`operators`] dispatches on the logical node, and
//! [`stream`] connects the results.
//!
//! Invariant: equal operators get their uids in the order in which they are lowered, so that order must not
//! change for a released plan version.

mod aggregate;
mod backfill;
mod bad_rows;
mod calc;
mod clock_series;
mod deferred_errors;
mod failed_results;
mod hash_join;
mod input_screens;
mod join;
mod join_changes;
mod join_indexes;
mod join_keys;
mod key_deletes;
mod live_config;
mod match_recognize;
mod materialized;
mod operators;
mod over;
mod partitioning;
mod predict;
mod rank;
mod readers;
mod related_tables;
mod resnapshot;
mod runtime_filters;
mod sink;
mod sort;
mod source;
mod star_join;
mod stream;
mod subscriptions;
mod temporal;
mod transactions;
mod union;
mod unnest;
mod values;
mod window_aggregate;
mod write_ahead;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::config::IMPLIED_INTERVAL;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::snapshot::plan::ChangelogConsumer;
use streamkeeper_sql_expr::expr::subset::JoinExpr;
use streamkeeper_sql_expr::expr::{EvalContext, ExprRef, ScalarExpr, compile};
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::digest::{canonical_text, digest, fingerprint};
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan, Table, changelog};
use streamkeeper_types::filter::Filter;

pub(crate) use self::bad_rows::dead_letter_table_error;
use self::materialized::TableReads;
use self::readers::PlannedReader;
use self::related_tables::RelatedTables;
use self::runtime_filters::{KeyRequest, PlannedFilter};
use self::stream::Stream;
use self::subscriptions::PlannedCopies;
use super::added_columns::narrower_joins;
use super::dag::{Output, PhysicalPlan};
use super::hazards::Hazards;
use super::in_order::mark_ordered_tasks;
use super::kind::OperatorKind;
use super::latency::{AllowedDelays, sees_processing_time};
use super::meaning;
use super::node::{Implementation, OperatorSettings, Pacing, PhysicalNode, SourceSpec, State, StateOptions};
use super::pacing::requires_alignment;
use crate::analysis::clock_windows::clock_emitters;
use crate::analysis::copy_ttl::DeleteNeeds;
use crate::analysis::delivery::Delivery;
use crate::analysis::legacy;
use crate::analysis::legacy::converts_database_values;
use crate::analysis::mirrors::snapshot_id;
use crate::analysis::pushdown::InListPredicate;
use crate::analysis::rank_limit::RankLimit;
use crate::analysis::readers::Readers;
use crate::analysis::repeated_events::counted_plans;
use crate::analysis::source_rows::SourceRow;
use crate::analysis::table_indexes::FirstRows;
use crate::analysis::tables::descriptor;
use crate::analysis::usage::JobUsage;
use crate::optimizer::generations::OptimizedGenerations;
use crate::planner_config::{PlannerConfig, ReaderRole};

/// A plan with more nodes than this derives its uid from its digest, because its canonical text can be
/// exponentially long.
const MAX_CANONICAL_NODES: usize = 200;

/// Plans the operators of a job. `graph` holds the streams and statements that a program has added earlier.
///
/// # Errors
/// When a plan cannot be executed, or a connector rejects its options.
pub(crate) fn lower(
    generations: &OptimizedGenerations,
    graph: &JobGraph,
    ctx: &EvalContext,
) -> Result<PhysicalPlan, SqlError> {
    let OptimizedGenerations { jobs, config, .. } = generations;
    if !config.features.includes(PlanChange::ExactlyOnceAppends) {
        return lower_with(generations, graph, ctx, None);
    }
    if config.pacing.has_periodic_checkpoints {
        return lower_with(generations, graph, ctx, config.checkpoint_interval);
    }

    // Only the finished plan shows whether one of its sinks implies checkpoints, which the others then use too.
    let plan = lower_with(generations, graph, ctx, None)?;
    let is_disabled = config.checkpoint_interval.is_some_and(|interval| interval.is_zero());
    let sinks = || jobs.iter().flat_map(|job| &job.sinks).map(|(sink, _)| sink);
    let could_commit = sinks().any(|sink| sink.table.capabilities().uses_commit_interval);
    let needs_checkpoints = plan.needs_checkpoints(graph);
    if could_commit && !is_disabled && needs_checkpoints {
        return lower_with(generations, graph, ctx, Some(IMPLIED_INTERVAL));
    }

    let Some(sink) = sinks().find(|sink| sink.table.capabilities().requires_checkpoints) else {
        return Ok(plan);
    };
    let consequence = match (needs_checkpoints, &config.dead_letter_table) {
        (true, _) => "it would never write a row",
        (false, Some(_)) => "the rows that its target rejects could not become dead letters",
        (false, None) => return Ok(plan),
    };
    Err(SqlError::validation(
        format!(
            "Sink '{}' writes at checkpoints, and this job takes no periodic ones, so {consequence}: \
             SET 'execution.checkpointing.interval' = '1 s'",
            sink.table.name()
        ),
        sink.span,
    ))
}

fn lower_with(
    generations: &OptimizedGenerations,
    graph: &JobGraph,
    ctx: &EvalContext,
    commit_interval: Option<Duration>,
) -> Result<PhysicalPlan, SqlError> {
    let OptimizedGenerations { jobs, config, readers, .. } = generations;
    let sinks = || jobs.iter().flat_map(|job| &job.sinks);
    let serial_configs =
        Vec::from_iter(jobs.iter().map(|job| PlannerConfig { parallelism: 1, ..job.config.clone() }));
    let mut lowering = Lowering::new(graph, config, readers, ctx);
    lowering.commit_interval = commit_interval;
    lowering.hosted_sink_count = sinks().filter(|(sink, _)| sink.table.jar.is_some()).count();
    lowering.plan.info.converts_database_values = sinks().any(|(sink, _)| converts_database_values(sink));
    if config.features.includes(PlanChange::RelatedTables) {
        lowering.related_tables = RelatedTables::new(sinks().map(|(sink, _)| sink));
    }

    let mut depends_on_late_rows = false;
    for (job, serial_config) in jobs.iter().zip(&serial_configs) {
        let first_node = lowering.plan.nodes.len();
        lowering.config = &job.config;
        lowering.has_batch_windows = job.has_batch_windows;
        lowering.usage = JobUsage::analyze(&job.sinks, &job.config, ctx.time_zone);
        depends_on_late_rows |= lowering.usage.depends_on_late_rows;
        if job.is_legacy_stream {
            lowering.usage.demand_every_change();
        }
        lowering.counted_plans = counted_plans(&job.sinks);
        lowering.clock_emitters = clock_emitters(&job.sinks);
        lowering.find_copied_scans(&job.sinks);
        lowering.find_shared_delete_keys(&job.sinks);

        for (sink, delivery) in &job.sinks {
            let first_task = lowering.plan.tasks.len();
            let packed_reader = lowering.packed_reader(sink);
            lowering.config = if packed_reader.is_some() { serial_config } else { &job.config };
            lowering.add_sink(sink, delivery)?;
            if let Some(reader) = packed_reader {
                lowering.pack_copy(&reader, first_task);
            }
            lowering.plan.requires_alignment |= requires_alignment(&sink.plan, &job.config);
        }
        lowering.finish_generation(first_node);
    }
    lowering.config = config;
    lowering.add_copy_tasks();
    lowering.plan_bad_rows(sinks().all(|(sink, _)| sink.is_query()))?;
    for (output, (sink, _)) in sinks().enumerate() {
        if jobs.iter().any(|job| job.strict_sinks.contains(&sink.table.name())) {
            lowering.fail_on_aggregated_rows(output);
        }
    }
    lowering.trace_copied_sources(sinks().map(|(sink, _)| &sink.plan));
    lowering.enable_write_ahead();
    let sink_plans = Vec::from_iter(sinks().map(|(sink, _)| sink));
    lowering.check_resnapshot(&sink_plans)?;
    lowering.finish_readers(&sink_plans)?;
    lowering.finish_subscriptions();

    let Lowering { mut plan, .. } = lowering;
    plan.pacing = Some(config.pacing);
    plan.delays = AllowedDelays {
        // Flink's periodic watermarks delay a window by as much on average.
        before_window: if config.fires_early_or_late {
            Duration::ZERO
        } else {
            config.watermark_interval / 2
        },
        mini_batch: config.mini_batch_limits,
        sees_processing_time: sinks().any(|(sink, _)| sees_processing_time(&sink.plan))
            || plan.nodes.iter().any(|node| node.pacing.may_be_slow),
    };

    mark_ordered_tasks(&mut plan, depends_on_late_rows, config);

    let hazards = Hazards {
        config,
        unbounded_tables: &plan.unbounded_tables,
        needs_checkpoints: plan.needs_checkpoints(graph),
    };
    for (sink, delivery) in sinks() {
        hazards.check_sink(sink, delivery)?;
    }
    plan.info.lossy_construct = config.lossy_construct();
    Ok(plan)
}

/// Plans the job that holds the rows of a plain table.
pub(crate) fn lower_plain_table(
    table: &Table,
    graph: &JobGraph,
    config: &PlannerConfig,
    ctx: &EvalContext,
) -> PhysicalPlan {
    let readers = Readers::default();
    let mut lowering = Lowering::new(graph, config, &readers, ctx);
    let stream = lowering.plain_table(table);
    lowering.add_output(stream);
    lowering.plan
}

/// What the only consumer of a node asks of it. The node may ignore everything but `needs_before`.
#[derive(Default)]
struct Request {
    /// Whether the consumer needs the old rows of updates.
    needs_before: bool,
    /// The comparisons that the needed rows of a scan satisfy.
    filters: Vec<Filter>,
    in_lists: Vec<InListPredicate>,
    /// The number of rows that suffices.
    limit: Option<u64>,
    /// The whole filter on a scan of a materialized table.
    condition: Option<ScalarExpr>,
    /// The rows that suffice, among those that satisfy `condition`.
    first_rows: Option<FirstRows>,
    rank_limit: Option<RankLimit>,
    /// The columns of a join or an UNNEST that the consumer reads. `None` stands for all.
    read_columns: Option<BTreeSet<usize>>,
    /// The columns that suffice for the consumer to apply a retraction. `None` stands for all.
    delete_key: Option<Vec<usize>>,
}

impl Request {
    /// Requests all rows and columns.
    fn changes(needs_before: bool) -> Self {
        Self { needs_before, ..Self::default() }
    }
}

/// A physical plan under construction.
struct Lowering<'a> {
    graph: &'a JobGraph,
    config: &'a PlannerConfig,
    ctx: &'a EvalContext,
    readers: &'a Readers,
    /// The readers whose tables have been lowered, by key.
    planned_readers: BTreeMap<String, PlannedReader>,
    /// The [snapshot id](snapshot_id) of the sink that is being lowered.
    snapshot_id: Option<String>,
    usage: JobUsage,
    /// Whether a buffered OVER window is evaluated once, at the end of its input.
    has_batch_windows: bool,
    plan: PhysicalPlan,
    /// The output of each subplan that has several consumers, by digest. [`key_deletes`] can add a second one.
    shared_outputs: HashMap<String, Stream>,
    /// The [`Request::delete_key`] of the Calcs that have several consumers, by digest.
    shared_delete_keys: HashMap<String, Vec<usize>>,
    /// The source rows from which each operator's rows stem, by uid. Empty without a dead-letter table.
    source_rows: HashMap<String, Vec<SourceRow>>,
    /// How often each uid has been derived, to distinguish identical operators.
    uid_counts: HashMap<String, usize>,
    /// The uids that the graph already has.
    existing_uids: HashSet<String>,
    /// The [state name](Table::state_name) of the sink that is being lowered.
    current_sink_name: String,
    /// The filters for the outputs of nodes that have not been lowered yet, by digest.
    runtime_filters: HashMap<String, Vec<PlannedFilter>>,
    /// The requests of those filters to joins that have not been lowered yet, by digest.
    key_requests: HashMap<String, Vec<KeyRequest>>,
    table_reads: TableReads,
    copies: PlannedCopies,
    related_tables: RelatedTables,
    /// The checkpoint interval, if appending sinks commit at checkpoints by default.
    commit_interval: Option<Duration>,
    /// The number of sinks that run from JARs.
    hosted_sink_count: usize,
    /// The names of the sinks that need an undo log, but lack one at this plan version.
    unlogged_sinks: Vec<String>,
    /// How a restart reverts each sink that copies a CDC snapshot, with the key of the snapshot's reader.
    snapshot_rollbacks: BTreeSet<(String, write_ahead::Rollback)>,
    /// The scans that a keyed sink copies, by digest. Empty in a job without a state TTL.
    copied_scans: HashMap<String, DeleteNeeds>,
    /// The digests of the changelogs that must not repeat an event.
    counted_plans: HashSet<String>,
    /// The digests of the operators that emit their clock as a watermark.
    clock_emitters: HashSet<String>,
}

impl<'a> Lowering<'a> {
    fn new(
        graph: &'a JobGraph,
        config: &'a PlannerConfig,
        readers: &'a Readers,
        ctx: &'a EvalContext,
    ) -> Self {
        let mut plan = PhysicalPlan::default();
        plan.info.record = config.plan_record.clone();
        plan.info.withheld_features = config.features.withheld().map(str::to_owned).collect();
        let corrections = config.features.missing_changes().filter(|change| change.is_correction());
        plan.info.missing_corrections = corrections.map(|change| change.description().to_owned()).collect();

        Self {
            graph,
            config,
            ctx,
            readers,
            planned_readers: BTreeMap::new(),
            snapshot_id: None,
            usage: JobUsage::default(),
            has_batch_windows: false,
            plan,
            shared_outputs: HashMap::new(),
            shared_delete_keys: HashMap::new(),
            source_rows: HashMap::new(),
            uid_counts: HashMap::new(),
            existing_uids: graph
                .vertices
                .iter()
                .flat_map(|vertex| vertex.operators.iter().cloned())
                .collect(),
            current_sink_name: String::new(),
            runtime_filters: HashMap::new(),
            key_requests: HashMap::new(),
            table_reads: TableReads::new(config),
            copies: PlannedCopies::default(),
            related_tables: RelatedTables::default(),
            commit_interval: None,
            hosted_sink_count: 0,
            unlogged_sinks: Vec::new(),
            snapshot_rollbacks: BTreeSet::new(),
            copied_scans: HashMap::new(),
            counted_plans: HashSet::new(),
            clock_emitters: HashSet::new(),
        }
    }

    fn add_sink(&mut self, sink: &SinkPlan, delivery: &Delivery) -> Result<(), SqlError> {
        let first_node = self.plan.nodes.len();
        self.snapshot_id = snapshot_id(sink);
        let outputs_of_others = self.snapshot_id.is_some().then(|| std::mem::take(&mut self.shared_outputs));

        let stream = match self.config.reader_role() {
            Some(ReaderRole::Reader(copies)) => self.write_copy(sink, copies[&sink.table.path[2]])?,
            _ => self.sink(sink, delivery)?,
        };
        self.add_output(stream);

        if let Some((id, outputs)) = self.snapshot_id.take().zip(outputs_of_others) {
            self.salt_state(first_node, &id);
            self.shared_outputs = outputs;
            self.plan.requires_alignment = true;
        }
        Ok(())
    }

    fn add_output(&mut self, stream: Stream) {
        let Stream { last, uid, .. } = self.close(stream);
        self.plan.outputs.push(Output { node: last, uid });
    }

    /// Builds the stream of `plan`. `need_before` is set if its consumer needs the old rows of updates.
    fn build(&mut self, plan: &Plan, need_before: bool) -> Result<Stream, SqlError> {
        let stream = self.build_with_watermarks(plan, Request::changes(need_before))?;
        Ok(self.drop_watermark_column(plan, stream))
    }

    /// Like [`Self::build`], but the stream keeps its [watermark column](crate::analysis::watermark_column).
    fn build_with_watermarks(&mut self, plan: &Plan, request: Request) -> Result<Stream, SqlError> {
        let digest = digest(plan);
        let delete_key = request.delete_key.as_ref().and(self.shared_delete_keys.get(&digest)).cloned();
        let output_id = if delete_key.is_some() { format!("{digest} by key") } else { digest.clone() };
        if let Some(stream) = self.shared_outputs.get(&output_id) {
            return Ok(stream.clone());
        }
        if self.is_used_once(plan) {
            let stream = self.build_operator(plan, request)?;
            return Ok(self.apply_runtime_filters(&digest, stream));
        }

        // Another consumer may need what this one does not.
        let stream = self.build_operator(plan, Request { delete_key, ..Request::changes(true) })?;
        let stream = self.close(stream);
        self.shared_outputs.insert(output_id, stream.clone());
        Ok(stream)
    }

    fn is_used_once(&self, plan: &Plan) -> bool {
        !self.usage.of(plan).is_shared
    }

    fn source_node(&mut self, plan: &Plan, kind: OperatorKind, source: SourceSpec) -> PhysicalNode {
        let uid = self.plan_uid(kind, plan, &[]);
        let mut node = PhysicalNode::new(kind, uid, Implementation::Source(source)).computing(plan);
        if let Node::Scan { table, .. } = &plan.node {
            node.source_table = Some(table.path[2].clone());
            node.error_timeout = self.error_timeout(plan);
        }
        node
    }

    /// Creates the node of an operator that implements `plan` or a part of it.
    fn operator_node(
        &mut self,
        plan: &Plan,
        kind: OperatorKind,
        make: impl Fn(OperatorSettings) -> Box<dyn SqlOperator> + Send + Sync + 'static,
    ) -> PhysicalNode {
        let uid = self.plan_uid(kind, plan, &[]);
        let mut node = PhysicalNode::operator(kind, uid, make).computing(plan);
        node.pacing = Pacing::of_operator(kind, plan, self.config);
        node.error_timeout = self.error_timeout(plan);
        node.state_options = Some(self.state_options(plan));
        self.screen_event_times(plan, &mut node);
        if let Node::Calc { input, .. } | Node::Unnest { input, .. } = &plan.node {
            node.inexact_columns = self.inexact_columns(input);
        }

        if let Some(description) = &mut node.description
            && matches!(plan.node, Node::Join { .. })
        {
            description.insert_str(description.len() - 1, &self.join_attributes(plan));
        }
        if let Some(semantics) = meaning::of_operator(plan, kind, &self.current_sink_name) {
            node.canonical_state = Some(meaning::canonical_state(plan, kind, self.config.features));
            let reads_changelog = plan.inputs().into_iter().any(changelog::is_changelog);
            node.state = Some(State {
                semantics,
                migrates_from: narrower_joins(plan, kind),
                consumer: reads_changelog.then_some(ChangelogConsumer::Explicit),
                sink: None,
            });
        }
        node
    }

    /// The state options of an operator that computes or consumes `plan`.
    fn state_options(&self, plan: &Plan) -> StateOptions {
        StateOptions { ttl: self.config.ttl_options(plan) }
    }

    /// Reports that the plan can lose rows because its version lacks a feature. `cause` is a sentence that names
    /// the sink or operator. The job's warning and alert add the repair steps.
    fn report_lossy_plan(&mut self, cause: String) {
        self.plan.info.loss_causes.insert(cause);
    }

    /// As [`Self::report_lossy_plan`], for a sink. The job then does not start, unless it continues the changelog
    /// of a Flink savepoint and has already done so in an earlier release.
    fn report_lossy_sink(&mut self, cause: String) {
        let features = self.config.features;
        self.plan.info.has_unprotected_sink |=
            !features.includes(PlanChange::UpsertKeys) || features.includes(PlanChange::StrictStatements);
        self.report_lossy_plan(cause);
    }

    /// Like [`descriptor`], but with the job's time zone, warnings and default ZooKeeper quorum.
    fn descriptor(&self, table: &Table) -> TableDescriptor {
        let warnings = self.config.warnings.clone();
        let mut descriptor = descriptor(table, &self.config.base_dir);
        if let Some(quorum) = &self.config.zookeeper_quorum {
            streamkeeper_connectors::table::default_to_quorum(&mut descriptor.options, quorum);
        }
        descriptor.options.extend(legacy::conversions_option(table, self.config.features));
        TableDescriptor { warnings, time_zone: self.ctx.time_zone, ..descriptor }
    }

    fn compile(&self, expr: &ScalarExpr) -> Result<ExprRef, SqlError> {
        if let Some(function) = expr.operator_supplied_function() {
            return Err(SqlError::new(
                ErrorKind::Unsupported,
                format!(
                    "{function} in `{expr}`: it can be used in SELECT lists and WHERE, not in join conditions, VALUES, UNNEST or watermarks"
                ),
            ));
        }
        compile(expr, self.ctx).map_err(SqlError::from)
    }

    /// Compiles a join condition together with the list of columns that it reads, so that the join gathers
    /// only those.
    fn compile_condition(&self, condition: &ScalarExpr) -> Result<ExprRef, SqlError> {
        Ok(Arc::new(JoinExpr::new(self.compile(condition)?, condition)))
    }

    /// The uid of the operator `kind` of a plan node.
    fn plan_uid(&mut self, kind: OperatorKind, plan: &Plan, inputs: &[&str]) -> String {
        let is_too_large = plan.size().tree_nodes > MAX_CANONICAL_NODES;
        if is_too_large && self.config.features.includes(PlanChange::DeepViews) {
            return self.uid(kind, &digest(plan), inputs);
        }
        self.uid(kind, &canonical_text(plan), inputs)
    }

    /// Derives a unique operator uid that is the same in every process that plans the same statement.
    fn uid(&mut self, kind: OperatorKind, specification: &str, inputs: &[&str]) -> String {
        let text = format!(
            "{}{}{}\n{specification}\n{}",
            self.config.generation,
            self.snapshot_id.as_deref().unwrap_or_default(),
            kind.traits().label,
            inputs.join("\n")
        );
        let base = fingerprint(&text);
        let count = self.uid_counts.entry(base.clone()).or_default();
        loop {
            *count += 1;
            let uid = if *count == 1 { base.clone() } else { fingerprint(&format!("{text}\n#{count}")) };
            if !self.existing_uids.contains(&uid) {
                return uid;
            }
        }
    }
}
