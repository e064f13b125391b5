//! The physical planner: translates logical plans into a job graph of operators, with exchanges where needed
//! and chains elsewhere.
//!
//! Invariants: an operator's uid depends on its logic and its inputs, never on the parallelism. If the uid
//! has changed, a stateful operator finds its state by its [semantics](meaning). Identical subplans within a
//! job are computed once, so each table is read once.

mod added_columns;
mod coalesce;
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
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use sqlparser::tokenizer::Span;
use streamkeeper_connectors::table::{ChangelogSupport, ScanRequest, TableDescriptor};
use streamkeeper_dataflow::graph::{JobGraph, Port, Vertex};
use streamkeeper_dataflow::pacing::{PacingPlan, PacingSettings};
use streamkeeper_dataflow::plan::{PlanInfo, PlanRecord};
use streamkeeper_dataflow::source::WatermarkStrategy;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{Field, MetadataColumn};

pub(crate) use self::delivery::Delivery;
use self::event_time::EventTimeUse;
use self::in_order::MergingOperators;
pub(crate) use self::materialized::key_reads::read_by_key;
use self::node::BatchNode;
pub(crate) use self::over::prefers_batch_over;
pub(crate) use self::sink::{SinkSettings, UpsertMaterialize};
pub(crate) use self::sort::{
    input_paths, reads_only_files, reads_only_table_snapshots, unbounded_limits_to_top_n,
};
pub(crate) use self::star_join::decide_on_chains;
use self::stream::{ChainHead, HashPartitioning, Stream};
pub(crate) use self::unbounded::AggregatePhases;
pub(crate) use self::write_ahead::{WriteAheadMode, WriteAheadSettings};
use crate::error::{ErrorKind, SqlError};
use crate::expr::live_config::documents;
use crate::expr::subset::ExprWithColumns;
use crate::expr::watermark::reads_watermark;
use crate::expr::{EvalContext, ExprRef, ScalarExpr, compile};
use crate::operators::account::SqlOperator;
use crate::operators::join::StoredKeys;
use crate::operators::normalize::Normalize;
use crate::operators::project::Project;
use crate::plan::batch::final_rows;
use crate::plan::describe::describe;
use crate::plan::digest::{self, canonical_text, digest, fingerprint, table_text};
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::retractions::RetractionAnalysis;
use crate::plan::sink::{ResultDestination, SinkPlan};
use crate::plan::table::{Metadata, StreamInput};
use crate::plan::{Plan, Table, changelog};

/// The uid of a larger plan derives from its digest, because its canonical text can be exponentially long.
const MAX_CANONICAL_NODES: usize = 200;

/// Properties of a job that the planner has derived.
#[derive(Debug)]
pub(crate) struct PlannedSinks {
    /// The live configuration documents that the job reads.
    pub(crate) config_documents: BTreeSet<String>,
    /// Whether all sources of the job are bounded.
    pub(crate) bounded: bool,
    /// The rows of the first sink are updated or deleted.
    pub(crate) changelog: bool,
}

/// The configuration options that the physical planner uses.
#[derive(Debug, Clone)]
pub(crate) struct PhysicalConfig {
    pub(crate) parallelism: usize,
    pub(crate) idle_timeout: Option<Duration>,
    /// `execution.checkpointing.interval`, if the session sets it.
    pub(crate) checkpoint_interval: Option<Duration>,
    /// A watermark is emitted after a row that advances it by more than this.
    pub(crate) watermark_interval: Duration,
    pub(crate) sinks: SinkSettings,
    pub(crate) write_ahead: WriteAheadSettings,
    pub(crate) pacing: PacingSettings,
    /// `table.exec.source.cdc-events-duplicate`.
    pub(crate) duplicate_cdc_events: bool,
    /// `table.exec.mini-batch.enabled`, if the session sets it.
    pub(crate) mini_batch: Option<bool>,
    pub(crate) aggregate_phases: AggregatePhases,
    /// `table.exec.deferred-errors.timeout`.
    pub(crate) deferred_errors_timeout: Duration,
    /// Early or late firing is enabled, which only some windows support.
    pub(crate) fires_early_or_late: bool,
    /// The directory against which relative table paths are resolved.
    pub(crate) base_dir: PathBuf,
    /// Batch mode: results are emitted after all input has been read.
    pub(crate) batch: bool,
    /// `table.exec.state.ttl`. Operators take theirs from [`PhysicalConfig::ttl`].
    pub(crate) state_ttl: Duration,
    /// The enabled planner features. Any change to the graph or state of a query that a release could plan
    /// must be gated by a feature.
    pub(crate) features: PlanFeatures,
    /// The version of `features`, and the decisions to replay.
    pub(crate) plan_record: PlanRecord,
    /// Collects the planner's warnings for the user.
    pub(crate) warnings: Warnings,
    /// The default quorum of `zookeeper` tables. It does not affect any uid.
    pub(crate) zookeeper_quorum: Option<String>,
    /// `execution.resnapshot`.
    pub(crate) resnapshot: bool,
    /// Set for the refresh job of a materialized table.
    pub(crate) refresh_job: Option<RefreshJobSources>,
}

/// The sources of a materialized table's refresh job.
#[derive(Debug, Clone)]
pub(crate) struct RefreshJobSources {
    pub(crate) slot_suffix: Option<String>,
    /// Receives the options of each planned source.
    pub(crate) planned: Arc<std::sync::Mutex<BTreeSet<BTreeMap<String, String>>>>,
}

impl RefreshJobSources {
    /// Whether a planned source reads a replication slot that belongs to the job.
    fn has_own_slot(&self) -> bool {
        let planned = self.planned.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        planned.iter().any(|options| options.contains_key("slot.suffix"))
    }

    /// Adapts the options of a source to the job. Its uid is derived from the declared options, and stays the same.
    fn adapt(&self, options: &mut BTreeMap<String, String>) {
        streamkeeper_connectors::change_logs::adapt_to_refresh_job(options, self.slot_suffix.as_deref());
        self.planned.lock().unwrap_or_else(std::sync::PoisonError::into_inner).insert(options.clone());
    }
}

impl PhysicalConfig {
    /// The state TTL of an operator, given its `STATE_TTL` hint. Zero disables it: as in Flink, nothing
    /// expires in batch mode.
    fn ttl(&self, hint: Option<Duration>) -> Duration {
        if self.batch { Duration::ZERO } else { hint.unwrap_or(self.state_ttl) }
    }

    fn retraction_analysis(&self) -> RetractionAnalysis {
        RetractionAnalysis { normalizes_sources: self.duplicate_cdc_events }
    }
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
        let materialized = times::materialize(sink.plan.clone(), false).or_else(|error| {
            // With bounded input, the time attribute stays valid if the watermark is held back until the end.
            if sort::has_bounded_input(&sink.plan, &config.base_dir)? {
                times::materialize(sink.plan.clone(), true)
            } else {
                Err(error)
            }
        });
        sink.plan = materialized.map_err(|e| e.at(sink.span))?.0;
        if receives_final_rows(sink, config) {
            let allows_hash_joins = config.features.has(Feature::BatchHashJoin) && config.state_ttl.is_zero();
            sink.plan = final_rows(sink.plan.clone(), allows_hash_joins);
        }
    }
    if !config.batch {
        demand::emit_final_results_once(&mut sinks, config);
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
    let event_time = event_time::uses(sinks.iter().map(|sink| &sink.plan), EventTimeUse::None);
    let late_rows = event_time.values().any(|event_time_use| *event_time_use != EventTimeUse::None);

    let mut builder = Builder::new(graph, config, ctx, uses, event_time);
    let plans: Vec<&Plan> = sinks.iter().map(|sink| &sink.plan).collect();
    builder.plan_watermark_columns(&plans, EventTimeUse::None);
    builder.amplified_aggregations = coalesce::amplified_aggregations(sinks.iter().map(|sink| &sink.plan));
    builder.visible_history =
        deferred_errors::nodes_with_visible_history(sinks.iter().map(|sink| &sink.plan));
    builder.scan_pushdowns = pushdown::of_scans(sinks.iter().map(|sink| &sink.plan), ctx.time_zone);
    // A sink may commit partitions by their time.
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
    merging.mark(graph, late_rows);
    hash_joins.mark(graph, true);
    // A process of an earlier release would read the slot that the table declares, so it must not share the job.
    if config.features.has(Feature::ExclusiveSlots)
        && config.refresh_job.as_ref().is_some_and(RefreshJobSources::has_own_slot)
    {
        graph.set_plan_version(0, Feature::ExclusiveSlots.since());
    }
    graph.validate().map_err(|e| SqlError::new(ErrorKind::Validation, e.to_string()))?;
    Ok(planned)
}

/// Whether the sink receives only the final rows of a bounded, updating query. This applies to insert-only
/// sinks, and to a displayed SELECT that reads only files by path.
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
    // An invalid table is reported later, when its sink is planned.
    let accepts = sink_accepts(&sink.table, &descriptor(&sink.table, &config.base_dir));
    matches!(accepts, Ok(ChangelogSupport::InsertOnly))
        && sort::has_bounded_input(&sink.plan, &config.base_dir) == Ok(true)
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
    let (mut plan, lost_times) = times::materialize(plan, false)?;
    if config.features.has(Feature::UpsertKeys) {
        config.retraction_analysis().protect_operators(&mut plan);
    }
    share::widen_scans(&mut [&mut plan]);
    let event_time = event_time::uses([&plan], EventTimeUse::UNKNOWN);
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
    builder.hash_joins.mark(builder.graph, false);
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

/// The connector's view of a table.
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

pub(crate) struct Builder<'a> {
    graph: &'a mut JobGraph,
    config: &'a PhysicalConfig,
    ctx: &'a EvalContext,
    /// Describes the whole graph, including the statements that were added to it before.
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
    shared: HashMap<String, (Port<RecordBatch>, usize, String)>,
    /// How often each uid has been derived, to distinguish identical operators.
    uids: HashMap<String, usize>,
    /// The documents that CONFIG names.
    config_documents: BTreeSet<String>,
    /// The digests of the tables that are unbounded, or not known to be bounded.
    unbounded_tables: BTreeSet<String>,
    /// The uids that were in the graph before.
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
    /// See [`deferred_errors::nodes_with_visible_history`].
    visible_history: BTreeSet<String>,
    /// The rank limit to push down into the next operator.
    rank_limit: Option<rank_limit::RankLimit>,
    /// See [`coalesce::amplified_aggregations`].
    amplified_aggregations: BTreeSet<String>,
    demands: demand::Demands,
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
            shared: HashMap::new(),
            uids: HashMap::new(),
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
        if let Some((port, parallelism, uid)) = self.shared.get(&digest) {
            return Ok(Stream {
                head: ChainHead::Port(*port),
                rest: vec![],
                parallelism: *parallelism,
                uid: uid.clone(),
            });
        }
        if self.is_used_once(&digest) {
            let stream = self.operator(plan, need_before)?;
            return Ok(self.apply_runtime_filters(&digest, stream));
        }

        let stream = self.operator(plan, true)?;
        let uid = stream.uid.clone();
        let parallelism = stream.parallelism;
        let port = self.close(stream);
        self.shared.insert(digest, (port, parallelism, uid.clone()));
        Ok(Stream { head: ChainHead::Port(port), rest: vec![], parallelism, uid })
    }

    /// Whether the subplan with this digest has a single consumer.
    fn is_used_once(&self, digest: &str) -> bool {
        self.uses.get(digest).is_none_or(|uses| *uses < 2)
    }

    fn source(&mut self, plan: &Plan, table: &Table, columns: &[usize]) -> Result<Stream, SqlError> {
        if let Some(stream) = table.stream {
            self.merging.has_unbounded_table = true;
            return self.stream(plan, table, columns, stream);
        }
        if table.is_materialized() {
            return Ok(self.scan_materialized_table(plan, table, columns));
        }

        let event_time_use = self.event_time.get(&table_text(table)).copied().unwrap_or(EventTimeUse::ANY);
        let mut descriptor = TableDescriptor {
            in_order: table.watermark.is_some() && event_time_use != EventTimeUse::None,
            ..self.descriptor(table)
        };
        if let Some(job) = &self.config.refresh_job {
            job.adapt(&mut descriptor.options);
        }

        // Normalization needs the primary key.
        let upserts = table.gives_upserts() || self.has_duplicate_events(table);
        let mut read = columns.to_vec();
        read.extend(descriptor.primary_key.iter().filter(|key| upserts && !columns.contains(key)));
        // Filters are not pushed down if the rows that they drop could advance a watermark that is used.
        let ignores_watermarks =
            table.watermark.is_none() || self.config.batch || event_time_use == EventTimeUse::None;
        let filters = if ignores_watermarks && !upserts {
            std::mem::take(&mut self.pushed_filters)
        } else {
            Vec::new()
        };
        let request = ScanRequest { projection: read.clone(), filters, limit: self.limit.take() };
        let has_pushdown = self.config.features.has(Feature::SourcePredicates) && !upserts;
        let mut pushdown = self.scan_pushdowns.remove(&digest(plan)).filter(|_| has_pushdown);
        if let Some(pushdown) = pushdown.as_mut().filter(|_| !ignores_watermarks) {
            pushdown.predicate = Predicate::TRUE;
        }

        // A connector JAR reads in one subtask. The order of a changelog's splits matters, so it is not spread.
        let parallelism = if table.jar.is_some() || self.reads_files_in_sequence(plan, table) {
            1
        } else {
            self.config.parallelism
        };
        let spreads = parallelism < self.config.parallelism && !table.is_changelog();
        let scan = match &table.jar {
            Some(jar) => jar.create_source(&descriptor, &read, self.config.parallelism, spreads),
            None => self.built_in_source(&descriptor, &request, pushdown.as_ref()),
        };
        let scan = scan.map_err(|e| SqlError::new(ErrorKind::Configuration, e.to_string()))?;
        self.merging.has_unbounded_table |= !scan.source.is_bounded();
        if !scan.source.is_bounded() {
            self.unbounded_tables.insert(table_text(table));
        }

        let watermarks: Option<Arc<dyn WatermarkStrategy<RecordBatch>>> = match &table.watermark {
            None => {
                watermark_options::warn_of_ignored_options(table, &self.config.warnings);
                None
            }
            // No row is late in batch mode, where only the final watermark is emitted.
            Some(_) if self.config.batch => None,
            Some(watermark) => {
                let at = |physical: usize| read.iter().position(|c| *c == physical).unwrap_or(0);
                let expression = self.compile(&watermark.expression.remap_columns(&at))?;
                let time = &table.columns[watermark.column].value;
                let is_read = time.columns().iter().all(|column| columns.contains(column));
                let time = is_read.then(|| self.compile(&time.remap_columns(&at))).transpose()?;
                let options = watermark_options::read(table, &self.config.warnings)?;
                self.merging.has_idle_timeout |= options.idle_timeout.is_some();
                let column = self.watermark_columns.field(plan);
                Some(Arc::new(watermark::ExpressionWatermark {
                    expression,
                    time,
                    row_kind: table.is_changelog().then_some(read.len()),
                    event_time_use: match column {
                        Some(_) => self.watermark_columns.remaining_use(table),
                        None => event_time_use,
                    },
                    column,
                    is_waited_for: self.waits_for_watermarks || event_time_use != EventTimeUse::None,
                    // An unbounded table may go idle, so a small advance cannot be deferred until its next
                    // row.
                    interval: if scan.source.is_bounded() && !options.on_event {
                        self.config.watermark_interval
                    } else {
                        Duration::ZERO
                    },
                    idle_timeout: options.idle_timeout.or(self.config.idle_timeout),
                    alignment: options.alignment,
                }))
            }
        };

        self.plan_info.has_cdc_source |= added_columns::is_cdc(table);
        let uid = self.plan_uid("Source", plan, &[]);
        self.graph.meanings.insert(uid.clone(), meaning::of_source(table));
        self.graph.descriptions.insert(uid.clone(), meaning::description(plan));
        let name = format!("{}[Source]", table.path[2]);
        let head = ChainHead::Source { name, uid: uid.clone(), source: scan.source, watermarks };
        let stream = Stream { head, rest: vec![], parallelism, uid };
        if spreads {
            return Ok(self.spread_by_split(stream, read.len()));
        }
        if !upserts {
            return Ok(stream);
        }
        let keys = descriptor.primary_key.iter();
        let keys: Vec<usize> = keys.filter_map(|key| read.iter().position(|column| column == key)).collect();
        self.normalize(plan, table, stream, (&read, columns.len()), keys)
    }

    /// Whether one subtask reads all files of the table. The changes of a row can be in any of them.
    fn reads_files_in_sequence(&mut self, scan: &Plan, table: &Table) -> bool {
        if table.connector() != "filesystem" || !table.is_changelog() {
            return false;
        }
        if self.config.features.has(Feature::OrderedChangeFiles) {
            return true;
        }

        let is_one_file = input_paths(scan, &self.config.base_dir).iter().all(|path| path.is_file());
        if self.config.parallelism > 1 && !is_one_file {
            self.report_lossy_plan(format!(
                "Table '{}' can lose changes: its files are read in parallel, so the changes of a row can arrive \
                 out of order",
                table.name()
            ));
        }
        false
    }

    /// Distributes a source's rows by the split column after their `width` columns, which keeps each split in
    /// order. The stream keeps its uid, so that state does not depend on the parallelism.
    fn spread_by_split(&mut self, stream: Stream, width: usize) -> Stream {
        let source_uid = stream.uid.clone();
        let uid = self.uid("Splits", "", &[&stream.uid]);
        let make = move || -> Box<dyn SqlOperator> { Box::new(Project { columns: (0..width).collect() }) };
        let node = BatchNode::new(uid, "Splits", make);
        Stream { uid: source_uid, ..self.connect(vec![(stream, HashPartitioning(vec![width]))], node) }
    }

    /// Whether the table is a full changelog whose repeated events are to be removed.
    fn has_duplicate_events(&self, table: &Table) -> bool {
        let has_duplicates = self.config.duplicate_cdc_events && table.is_changelog();
        if has_duplicates && table.primary_key.is_empty() {
            self.config.warnings.add(format!(
                "the events of `{}` are not deduplicated: 'table.exec.source.cdc-events-duplicate' requires the \
                 changelog sources to define a PRIMARY KEY",
table.name()));
            return false;
        }
        has_duplicates
    }

    /// The full changelog of a source of upserts or of duplicate events, with the first `width` of the columns
    /// that were read.
    fn normalize(
        &mut self,
        plan: &Plan,
        table: &Table,
        stream: Stream,
        (read, width): (&[usize], usize),
        keys: Vec<usize>,
    ) -> Result<Stream, SqlError> {
        let scanned: Vec<Field> = table.scanned().cloned().collect();
        let fields: Vec<Field> = read.iter().map(|column| scanned[*column].clone()).collect();
        let ttl = self.config.ttl(None);
        let count = read.len();
        let uid = self.plan_uid("ChangelogNormalize", plan, &[&stream.uid]);
        self.merging.register("ChangelogNormalize", &uid);
        self.graph.meanings.insert(uid.clone(), meaning::of_normalized_source(table, &fields, &keys));
        self.declare_narrower_normalizers(&uid, table, read, &fields, &keys);

        let make = {
            let keys = keys.clone();
            let deduplicates = !table.gives_upserts();
            let has_placeholders = table.resumes_without_old_rows();
            let has_early_writes = self.write_ahead.has_early_writes();
            move || -> Box<dyn SqlOperator> {
                // A placeholder only serves to delete a row that was written before its checkpoint.
                let normalize = Normalize::new(fields.clone(), keys.clone(), ttl)
                    .skipping_placeholders(has_placeholders && !has_early_writes());
                Box::new(if deduplicates { normalize.deduplicating(ttl.is_zero()) } else { normalize })
            }
        };
        let node = BatchNode::new(uid, "ChangelogNormalize", make);
        let stream = self.connect(vec![(stream, HashPartitioning(keys))], node);
        if count == width {
            return Ok(stream);
        }

        let columns: Vec<usize> = (0..width).chain([count]).collect();
        let uid = self.plan_uid("Project", plan, &[&stream.uid]);
        let make = move || -> Box<dyn SqlOperator> { Box::new(Project { columns: columns.clone() }) };
        Ok(self.chain(stream, BatchNode::new(uid, "Project", make)))
    }

    /// Reads `columns` of a registered DataStream, which is already in the graph.
    fn stream(
        &mut self,
        plan: &Plan,
        table: &Table,
        columns: &[usize],
        stream: StreamInput,
    ) -> Result<Stream, SqlError> {
        let vertex = self.graph.vertices.get(stream.port.vertex());
        let is_same = |v: &&Vertex| table.options.get("stream").is_some_and(|uid| v.operators.contains(uid));
        let Some(Vertex { parallelism, .. }) = vertex.filter(is_same) else {
            return Err(SqlError::catalog(format!(
                "the stream of table `{}` belongs to another job, which has already started; drop \
                 the table and register a stream of this job",
                table.name()
            )));
        };
        let parallelism = *parallelism;
        self.unbounded_tables.insert(table_text(table));
        let uid = self.uid("Stream", &table_text(table), &[]);
        let input = Stream { head: ChainHead::Port(stream.port), rest: vec![], parallelism, uid };
        if columns.iter().copied().eq(0..table.physical.len()) {
            return Ok(input);
        }
        let mut projection = columns.to_vec();
        projection.extend(stream.changelog.then_some(table.physical.len()));
        let node = self.node(plan, "Project", move || Box::new(Project { columns: projection.clone() }));
        Ok(self.chain(input, node))
    }

    fn compile(&self, expr: &ScalarExpr) -> Result<ExprRef, SqlError> {
        if !documents(expr).is_empty() || reads_watermark(expr) {
            let function = if reads_watermark(expr) { "CURRENT_WATERMARK" } else { "CONFIG" };
            return Err(SqlError::new(
                ErrorKind::Unsupported,
                format!(
                    "{function} in `{expr}`: it can be used in SELECT lists and WHERE, not in join conditions, VALUES, UNNEST or watermarks"
                ),
            ));
        }
        compile(expr, self.ctx).map_err(|e| SqlError::new(ErrorKind::Validation, e.to_string()))
    }

    /// Compiles the condition of a join, which gathers only the columns that it reads.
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

    /// A uid that is the same in every process that plans the same statement.
    fn uid(&mut self, kind: &str, specification: &str, inputs: &[&str]) -> String {
        let text = format!("{kind}\n{specification}\n{}", inputs.join("\n"));
        let base = fingerprint(&text);
        let count = self.uids.entry(base.clone()).or_default();
        loop {
            *count += 1;
            let uid = if *count == 1 { base.clone() } else { fingerprint(&format!("{text}\n#{count}")) };
            if !self.existing_uids.contains(&uid) {
                return uid;
            }
        }
    }
}
