//! The physical planner: translates logical plans into a job graph of operators, with exchanges where needed
//! and chains elsewhere.
//!
//! Invariants: an operator's uid depends on its logic and its inputs, never on the parallelism. If the uid
//! has changed, a stateful operator finds its state by its [semantics](meaning). Identical subplans within a
//! job are computed once, so each table is read once.

mod added_columns;
mod clock_series;
mod coalesce;
mod config;
mod deferred_errors;
mod delivery;
mod demand;
pub(crate) mod distribution;
mod event_time;
mod hash_join;
mod hazards;
mod in_order;
mod join_changes;
mod join_indexes;
mod join_keys;
mod live_config;
mod match_recognize;
mod materialized;
mod meaning;
mod named_keys;
mod node;
mod operators;
mod over;
mod pacing;
mod predict;
mod pushdown;
mod rank_limit;
mod resnapshot;
mod restore;
mod runtime_filters;
mod share;
mod sink;
mod sort;
mod source;
mod star_join;
mod state_ttl;
mod stream;
mod temporal;
mod times;
mod unbounded;
mod values;
mod watermark;
mod watermark_column;
mod watermark_options;
mod window_aggregate;
mod write_ahead;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use arrow::array::RecordBatch;
use sqlparser::tokenizer::Span;
use streamkeeper_connectors::table::{ChangelogSupport, TableDescriptor};
use streamkeeper_dataflow::graph::{JobGraph, Port};
use streamkeeper_dataflow::pacing::PacingPlan;
use streamkeeper_dataflow::plan::PlanInfo;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::MetadataColumn;

pub(crate) use self::config::{PhysicalConfig, RefreshJobSources};
pub(crate) use self::delivery::Delivery;
use self::event_time::EventTimeUse;
use self::in_order::MergingOperators;
pub(crate) use self::materialized::key_reads::read_by_key;
pub(crate) use self::materialized::plain::{SessionRows, plan_plain_table};
pub(crate) use self::materialized::shape as table_shape;
pub(crate) use self::over::prefers_batch_over;
pub(crate) use self::sink::{SinkSettings, UpsertMaterialize};
pub(crate) use self::sort::{
    input_paths, reads_only_files, reads_only_table_snapshots, unbounded_limits_to_top_n,
};
pub(crate) use self::star_join::decide_on_chains;
use self::stream::{ChainHead, Stream};
pub(crate) use self::unbounded::AggregatePhases;
pub(crate) use self::write_ahead::{WriteAheadMode, WriteAheadSettings};
use crate::error::{ErrorKind, SqlError};
use crate::expr::subset::ExprWithColumns;
use crate::expr::{EvalContext, ExprRef, ScalarExpr, compile};
use crate::operators::join::StoredKeys;
use crate::plan::batch::final_rows;
use crate::plan::describe::describe;
use crate::plan::digest::{self, canonical_text, digest, fingerprint};
use crate::plan::features::Feature;
use crate::plan::sink::{ResultDestination, SinkPlan};
use crate::plan::table::Metadata;
use crate::plan::{Plan, Table, changelog};

/// A plan with more nodes than this derives its uid from its digest, because its canonical text can be
/// exponentially long.
const MAX_CANONICAL_NODES: usize = 200;

/// Properties of a job that the planner has derived.
#[derive(Debug)]
pub(crate) struct PlannedSinks {
    /// The live configuration documents that the job reads.
    pub(crate) config_documents: BTreeSet<String>,
    /// Whether all sources of the job are bounded.
    pub(crate) bounded: bool,
    /// Whether the first sink's query updates or deletes rows.
    pub(crate) changelog: bool,
}

/// Adapts optimized plans to their sinks and to each other, and decides how each sink receives its rows.
///
/// # Errors
/// When a plan cannot be executed, or a table cannot be written.
pub(crate) fn prepare_sinks(
    mut sinks: Vec<SinkPlan>,
    config: &PhysicalConfig,
) -> Result<Vec<(SinkPlan, Delivery)>, SqlError> {
    for sink in &mut sinks {
        if config.batch {
            sort::check_batch_sources(&sink.plan, &config.base_dir).map_err(|e| e.at(sink.span))?;
            continue;
        }
        let materialized = times::materialize(&sink.plan, &|| !is_insert_only(sink, config), config);
        sink.plan = materialized.map_err(|e| e.at(sink.span))?.0;
        if receives_final_rows(sink, config) {
            let allows_hash_joins = config.features.has(Feature::BatchHashJoin) && config.state_ttl.is_zero();
            sink.plan = final_rows(sink.plan.clone(), allows_hash_joins);
        }
    }
    if !config.batch {
        demand::emit_final_results_once(&mut sinks, config);
        join_indexes::reduce_subqueries_to_extremes(&mut sinks, config);
    }
    if config.features.has(Feature::UpsertKeys) {
        sinks.iter_mut().try_for_each(|sink| delivery::make_retractions_match(sink, config))?;
    }
    share::widen_scans(&mut sinks.iter_mut().map(|sink| &mut sink.plan).collect::<Vec<_>>());
    star_join::rewrite_chains(&mut sinks, config);
    sinks.into_iter().map(|sink| Delivery::of(&sink, config).map(|delivery| (sink, delivery))).collect()
}

/// Adds the operators of all `sinks` to a graph.
///
/// # Errors
/// When a plan cannot be executed, or a connector rejects its options. The graph must then be discarded.
pub(crate) fn plan_sinks(
    sinks: Vec<SinkPlan>,
    graph: &mut JobGraph,
    config: &PhysicalConfig,
    ctx: &EvalContext,
) -> Result<PlannedSinks, SqlError> {
    let (sinks, deliveries): (Vec<_>, Vec<_>) = prepare_sinks(sinks, config)?.into_iter().unzip();
    let uses = share::count_uses(sinks.iter().map(|sink| &sink.plan));
    let event_time = event_time::watermark_uses(sinks.iter().map(|sink| &sink.plan), EventTimeUse::None);
    let late_rows = event_time.values().any(|event_time_use| *event_time_use != EventTimeUse::None);

    let mut builder = Builder::new(graph, config, ctx, uses, event_time);
    let plans: Vec<&Plan> = sinks.iter().map(|sink| &sink.plan).collect();
    builder.plan_watermark_columns(&plans, EventTimeUse::None);
    builder.amplified_aggregations = coalesce::amplified_aggregations(sinks.iter().map(|sink| &sink.plan));
    builder.visible_history =
        deferred_errors::nodes_with_visible_history(sinks.iter().map(|sink| &sink.plan));
    builder.scan_pushdowns = pushdown::of_scans(sinks.iter().map(|sink| &sink.plan), ctx.time_zone);
    // A sink that commits partitions by partition time needs watermarks.
    let commits_by_partition_time = |sink: &SinkPlan| {
        sink.table
            .options
            .get("sink.partition-commit.trigger")
            .is_some_and(|trigger| trigger == "partition-time")
    };
    builder.waits_for_watermarks = sinks
        .iter()
        .any(|sink| event_time::waits_for_watermarks(&sink.plan) || commits_by_partition_time(sink));

    for (sink, delivery) in sinks.iter().zip(&deliveries) {
        builder.join_consumers.add(&sink.plan, delivery.shows_intermediate_changes(sink));
        builder.demands.add(&sink.plan, demand::of_sink(sink, delivery, config));
    }
    builder.exempt_star_joins_from_ttl(&sinks, &deliveries);
    for (sink, delivery) in sinks.iter().zip(&deliveries) {
        builder.sink(sink, delivery)?;
    }

    builder.enable_write_ahead();
    builder.check_resnapshot(&sinks)?;
    sinks.iter().zip(&deliveries).for_each(|(sink, delivery)| builder.warn_of_hazards(sink, delivery));
    builder.describe_plan(&sinks);
    builder.finish_pacing(sinks.iter().map(|sink| &sink.plan));

    let config_documents = builder.config_documents;
    let merging = builder.merging;
    let hash_joins = builder.hash_joins;
    let changelog = sinks.first().is_some_and(|sink| changelog::is_changelog(&sink.plan));
    let planned = PlannedSinks { config_documents, bounded: builder.unbounded_tables.is_empty(), changelog };

    merging.mark_ordered_tasks(graph, late_rows);
    hash_joins.share_broadcast_state(graph, true);
    // Raise the plan version, so that processes of earlier releases cannot run the job. They would read the
    // replication slot that the table declares, instead of the job's own slot.
    if config.features.has(Feature::ExclusiveSlots)
        && config.refresh_job.as_ref().is_some_and(RefreshJobSources::has_own_slot)
    {
        graph.set_plan_version(0, Feature::ExclusiveSlots.since());
    }

    graph.validate().map_err(|e| SqlError::new(ErrorKind::Validation, e.to_string()))?;
    Ok(planned)
}

/// Whether the sink receives only the final rows of a bounded, updating query. This applies to insert-only
/// sinks. It also applies to a displayed SELECT whose only inputs are files that are queried by path.
fn receives_final_rows(sink: &SinkPlan, config: &PhysicalConfig) -> bool {
    if sink.on_conflict.is_some() || !changelog::is_changelog(&sink.plan) {
        return false;
    }
    match &sink.collect {
        Some(ResultDestination::Reader(_)) => {
            return reads_only_files(&sink.plan)
                && sort::has_bounded_input(&sink.plan, &config.base_dir) == Ok(true);
        }
        Some(_) => return false,
        None => {}
    }
    is_insert_only(sink, config) && sort::has_bounded_input(&sink.plan, &config.base_dir) == Ok(true)
}

/// Whether the sink rejects updates. An invalid table is reported later, when its sink is planned.
fn is_insert_only(sink: &SinkPlan, config: &PhysicalConfig) -> bool {
    sink.collect.is_none()
        && matches!(
            sink_accepts(&sink.table, &descriptor(&sink.table, &config.base_dir)),
            Ok(ChangelogSupport::InsertOnly)
        )
}

/// The changes that a table's sink accepts.
fn sink_accepts(
    table: &Table,
    descriptor: &TableDescriptor,
) -> Result<ChangelogSupport, streamkeeper_types::ConnectorError> {
    match &table.jar {
        Some(jar) => jar.sink_accepts(),
        None => streamkeeper_connectors::table::sink_accepts(descriptor),
    }
}

/// A query that has been added to a job graph.
pub(crate) struct PlannedQuery {
    /// The output port of the query.
    pub(crate) port: Port<RecordBatch>,
    /// The uid of the query's last operator.
    pub(crate) uid: String,
    /// The live configuration documents that the query reads.
    pub(crate) config_documents: BTreeSet<String>,
    /// Whether the query updates or deletes rows.
    pub(crate) changelog: bool,
    /// For each column, whether it has lost its event-time attribute.
    pub(crate) lost_times: Vec<bool>,
}

/// Adds the operators of `plan` to a graph.
///
/// # Errors
/// As for [`plan_sinks`].
pub(crate) fn plan_query(
    plan: Plan,
    graph: &mut JobGraph,
    config: &PhysicalConfig,
    ctx: &EvalContext,
) -> Result<PlannedQuery, SqlError> {
    let (mut plan, lost_times) = times::materialize(&plan, &|| false, config)?;
    if config.features.has(Feature::UpsertKeys) {
        config.retraction_analysis().protect_operators(&mut plan);
    }
    share::widen_scans(&mut [&mut plan]);

    let event_time = event_time::watermark_uses([&plan], EventTimeUse::UNKNOWN);
    let mut builder = Builder::new(graph, config, ctx, share::count_uses([&plan]), event_time);
    builder.plan_watermark_columns(&[&plan], EventTimeUse::UNKNOWN);
    builder.visible_history = deferred_errors::nodes_with_visible_history([&plan]);
    builder.scan_pushdowns = pushdown::of_scans([&plan], ctx.time_zone);
    builder.waits_for_watermarks = event_time::waits_for_watermarks(&plan);
    builder.join_consumers.add(&plan, true);

    let stream = builder.build(&plan, true)?;
    let uid = stream.uid.clone();
    let port = builder.close(stream);
    builder.describe_plan(&[]);
    builder.finish_pacing(std::iter::once(&plan));
    let config_documents = builder.config_documents;
    builder.hash_joins.share_broadcast_state(builder.graph, false);
    graph.validate().map_err(|e| SqlError::new(ErrorKind::Validation, e.to_string()))?;
    Ok(PlannedQuery { port, uid, config_documents, changelog: changelog::is_changelog(&plan), lost_times })
}

/// The error for an updating query whose sink accepts only inserts.
pub(crate) fn unsupported_updates_error(sink: &str, plan: &Plan, span: Span) -> SqlError {
    let producer = changelog::update_producer(plan);
    let kinds = changelog::changes_of(producer);
    SqlError::validation(
        format!("{sink} doesn't support consuming {kinds} which is produced by node {}", describe(producer)),
        span,
    )
}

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
            .filter(|(key, _)| !watermark_options::is_watermark_option(key))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
        primary_key: table.primary_key.iter().filter_map(physical).collect(),
        base_dir: base_dir.to_owned(),
        inferred: table.inferred,
        may_be_absent: table.may_be_absent,
        cuts_times: table.watermark.is_some(),
        partition_keys: table.partition_keys.clone(),
        ..TableDescriptor::default()
    }
}

fn metadata_column(metadata: &Metadata) -> MetadataColumn {
    let name = metadata.field.name.clone();
    let data_type = metadata.field.data_type.clone();
    MetadataColumn { name, key: metadata.key.clone(), data_type }
}

/// Translates logical plans into operators, and adds them to one job graph.
pub(crate) struct Builder<'a> {
    graph: &'a mut JobGraph,
    config: &'a PhysicalConfig,
    ctx: &'a EvalContext,
    /// The planner's description of the whole graph, including the statements that were added to it earlier.
    plan_info: PlanInfo,
    pacing: PacingPlan,
    /// The number of consumers of each subplan, by digest.
    uses: BTreeMap<String, usize>,
    /// How the watermarks of each table are used, by table digest.
    event_time: BTreeMap<String, EventTimeUse>,
    watermark_columns: watermark_column::WatermarkColumns,
    /// Whether any operator or sink waits for watermarks.
    waits_for_watermarks: bool,
    /// The output port, parallelism and uid of each reused subplan, by digest.
    shared_outputs: HashMap<String, (Port<RecordBatch>, usize, String)>,
    /// How often each uid has been derived, to distinguish identical operators.
    uid_counts: HashMap<String, usize>,
    /// The live configuration documents that `CONFIG` calls read.
    config_documents: BTreeSet<String>,
    /// The digests of the tables that are unbounded, or not known to be bounded.
    unbounded_tables: BTreeSet<String>,
    /// The uids that the graph already had before this statement was planned.
    existing_uids: HashSet<String>,
    /// The target table of the INSERT that is being planned.
    current_sink_name: String,
    join_consumers: join_changes::JoinConsumers,
    hash_joins: hash_join::HashJoins,
    /// The filters for the outputs of nodes that have not been built yet, by digest.
    runtime_filters: HashMap<String, Vec<runtime_filters::PlannedFilter>>,
    /// The columns that the only consumer of a join reads, by the digest of the join.
    read_join_columns: HashMap<String, BTreeSet<usize>>,
    merging: MergingOperators,
    table_reads: materialized::TableReads,
    write_ahead: write_ahead::WriteAheadSinks,
    /// The keys of the joins whose vertices are not in the graph yet, by uid.
    stored_keys: HashMap<String, Arc<StoredKeys>>,
    /// The uids of the joins that are partitioned by computed keys.
    joins_by_computed_keys: HashSet<String>,
    /// The rows and fields that the consumers of each scan need, by its digest.
    scan_pushdowns: BTreeMap<String, Pushdown>,
    /// The filters to push down into the next scan.
    pushed_filters: Vec<Filter>,
    /// The IN-list predicates to push down into the next scan.
    in_lists: Vec<pushdown::InListPredicate>,
    /// The row limit to push down into the next scan.
    limit: Option<u64>,
    /// The digests of the nodes that must not withhold rows. See
    /// [`deferred_errors::nodes_with_visible_history`].
    visible_history: BTreeSet<String>,
    /// The rank limit to push down into the next operator.
    rank_limit: Option<rank_limit::RankLimit>,
    /// The digests of the aggregations that emit one net change per batch. See
    /// [`coalesce::amplified_aggregations`].
    amplified_aggregations: BTreeSet<String>,
    demands: demand::Demands,
    /// The digests of the nodes whose state must not expire.
    exempt_from_ttl: HashSet<String>,
}

impl<'a> Builder<'a> {
    fn new(
        graph: &'a mut JobGraph,
        config: &'a PhysicalConfig,
        ctx: &'a EvalContext,
        uses: BTreeMap<String, usize>,
        event_time: BTreeMap<String, EventTimeUse>,
    ) -> Self {
        let existing_uids = graph.vertices.iter().flat_map(|v| v.operators.iter().cloned()).collect();
        Self {
            plan_info: restore::initial_plan_info(graph, config),
            pacing: graph.pacing().cloned().unwrap_or_default(),
            graph,
            config,
            ctx,
            uses,
            event_time,
            watermark_columns: watermark_column::WatermarkColumns::default(),
            waits_for_watermarks: false,
            shared_outputs: HashMap::new(),
            uid_counts: HashMap::new(),
            config_documents: BTreeSet::new(),
            unbounded_tables: BTreeSet::new(),
            existing_uids,
            current_sink_name: String::new(),
            join_consumers: join_changes::JoinConsumers::default(),
            hash_joins: hash_join::HashJoins::default(),
            runtime_filters: HashMap::new(),
            read_join_columns: HashMap::new(),
            merging: MergingOperators {
                has_idle_timeout: config.idle_timeout.is_some(),
                ..MergingOperators::default()
            },
            table_reads: materialized::TableReads::default(),
            write_ahead: write_ahead::WriteAheadSinks::default(),
            stored_keys: HashMap::new(),
            joins_by_computed_keys: HashSet::new(),
            scan_pushdowns: BTreeMap::new(),
            pushed_filters: Vec::new(),
            in_lists: Vec::new(),
            limit: None,
            visible_history: BTreeSet::new(),
            rank_limit: None,
            amplified_aggregations: BTreeSet::new(),
            demands: demand::Demands::default(),
            exempt_from_ttl: HashSet::new(),
        }
    }
}

impl Builder<'_> {
    /// Like [`descriptor`], but with the job's time zone, warnings and default ZooKeeper quorum.
    fn descriptor(&self, table: &Table) -> TableDescriptor {
        let warnings = self.config.warnings.clone();
        let mut descriptor = descriptor(table, &self.config.base_dir);
        if let Some(quorum) = &self.config.zookeeper_quorum {
            streamkeeper_connectors::table::default_to_quorum(&mut descriptor.options, quorum);
        }
        TableDescriptor { warnings, time_zone: self.ctx.time_zone, ..descriptor }
    }

    /// Builds the stream of `plan`. `need_before` is set if its consumer needs the old rows of updates.
    pub(crate) fn build(&mut self, plan: &Plan, need_before: bool) -> Result<Stream, SqlError> {
        let stream = self.build_with_watermarks(plan, need_before)?;
        Ok(self.drop_watermark_column(plan, stream))
    }

    /// Like [`Self::build`], but the stream keeps its [watermark column](watermark_column) if it has one.
    fn build_with_watermarks(&mut self, plan: &Plan, need_before: bool) -> Result<Stream, SqlError> {
        let digest = digest(plan);
        if let Some((port, parallelism, uid)) = self.shared_outputs.get(&digest) {
            return Ok(Stream {
                head: ChainHead::Port(*port),
                rest: vec![],
                parallelism: *parallelism,
                uid: uid.clone(),
            });
        }
        if self.is_used_once(&digest) {
            let stream = self.build_operator(plan, need_before)?;
            return Ok(self.apply_runtime_filters(&digest, stream));
        }

        let stream = self.build_operator(plan, true)?;
        let uid = stream.uid.clone();
        let parallelism = stream.parallelism;
        let port = self.close(stream);
        self.shared_outputs.insert(digest, (port, parallelism, uid.clone()));
        Ok(Stream { head: ChainHead::Port(port), rest: vec![], parallelism, uid })
    }

    /// Whether the subplan with this digest has a single consumer.
    fn is_used_once(&self, digest: &str) -> bool {
        self.uses.get(digest).is_none_or(|uses| *uses < 2)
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
        compile(expr, self.ctx).map_err(|e| SqlError::new(ErrorKind::Validation, e.to_string()))
    }

    /// Compiles a join condition together with the list of columns that it reads, so that the join gathers
    /// only those.
    fn compile_condition(&self, condition: &ScalarExpr) -> Result<ExprRef, SqlError> {
        Ok(Arc::new(ExprWithColumns { expr: self.compile(condition)?, columns: condition.columns() }))
    }

    /// The uid of the operator `kind` of a plan node.
    fn plan_uid(&mut self, kind: &str, plan: &Plan, inputs: &[&str]) -> String {
        let is_too_large = plan.size().tree_nodes > MAX_CANONICAL_NODES;
        if is_too_large && self.config.features.has(Feature::DeepViews) {
            return self.uid(kind, &digest(plan), inputs);
        }
        self.uid(kind, &canonical_text(plan), inputs)
    }

    /// Derives a unique operator uid that is the same in every process that plans the same statement.
    fn uid(&mut self, kind: &str, specification: &str, inputs: &[&str]) -> String {
        let text = format!("{kind}\n{specification}\n{}", inputs.join("\n"));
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
