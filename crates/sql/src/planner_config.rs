//! The settings with which a job is optimized and lowered.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::processing::pacing::PacingSettings;
use streamkeeper_dataflow::snapshot::generations::{Backfill, Generations};
use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_dataflow::snapshot::sink_results::ScannedColumns;
use streamkeeper_diagnostics::{KnownFault, Limit, OptIn, WarningKind};
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_queryable::TableName;
use streamkeeper_sql_operators::account::TtlOptions;
use streamkeeper_sql_operators::gather::GatherLimits;
use streamkeeper_sql_operators::sink_kinds::{NestedEnforcer, NotNullEnforcer, TypeLengthEnforcer};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::features::PlanFeatures;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::retractions::RetractionAnalysis;
use streamkeeper_sql_planner::plan::{Node, Plan, Table};

use crate::session_rows::SessionRows;

/// The configuration options that the planner uses.
#[derive(Debug, Clone)]
pub(crate) struct PlannerConfig {
    /// Whether queries run for a PostgreSQL client, and so without checkpoints, whatever the interval is.
    pub(crate) has_postgres_client: bool,
    pub(crate) parallelism: usize,
    pub(crate) idle_timeout: Option<Duration>,
    /// `execution.checkpointing.interval`, if the session sets it.
    pub(crate) checkpoint_interval: Option<Duration>,
    /// The watermark interval. A watermark is emitted after a row that advances it by more than this
    /// duration.
    pub(crate) watermark_interval: Duration,
    pub(crate) sinks: SinkSettings,
    pub(crate) write_ahead: WriteAheadSettings,
    pub(crate) pacing: PacingSettings,
    /// `table.exec.source.cdc-events-duplicate`.
    pub(crate) duplicate_cdc_events: bool,
    /// Whether that key is explicitly `false`, which declares that no change event repeats.
    pub(crate) has_unique_cdc_events: bool,
    /// Whether `table.plan.version` is set, so that the user has chosen the behavior of that version.
    pub(crate) names_plan_version: bool,
    /// Collects the causes for which the job [must not start](PlannerConfig::reject_lossy_construct).
    pub(crate) lossy_constructs: Arc<Mutex<BTreeSet<String>>>,
    /// `table.exec.mini-batch.enabled`, if the session sets it.
    pub(crate) mini_batch: Option<bool>,
    /// The size and the latency of a mini-batch, if the session allows any latency.
    pub(crate) mini_batch_limits: Option<GatherLimits>,
    pub(crate) aggregate_phases: AggregatePhases,
    /// `table.exec.deferred-errors.timeout`.
    pub(crate) deferred_errors_timeout: Duration,
    /// The table that `table.exec.dead-letter-table` names, if it applies to the job.
    pub(crate) dead_letter_table: Option<std::sync::Arc<streamkeeper_sql_planner::plan::Table>>,
    /// Whether early or late firing is enabled. Only some windows support it.
    pub(crate) fires_early_or_late: bool,
    /// The directory against which relative table paths are resolved.
    pub(crate) base_dir: PathBuf,
    /// Batch mode: results are emitted after all input has been read.
    pub(crate) batch: bool,
    /// `table.exec.sort.default-limit`.
    pub(crate) default_sort_limit: Option<u64>,
    /// The value of `table.exec.state.ttl`. Use [`PlannerConfig::ttl`] to get an operator's TTL.
    pub(crate) state_ttl: Duration,
    /// The enabled planner features. If a release could already plan a query, any change to that query's
    /// graph or state must be gated by a feature.
    pub(crate) features: PlanFeatures,
    /// The version of `features`, and the decisions to replay.
    pub(crate) plan_record: PlanRecord,
    /// Collects the planner's warnings for the user.
    pub(crate) warnings: Warnings,
    /// The default quorum of `zookeeper` tables. It does not affect any uid.
    pub(crate) zookeeper_quorum: Option<String>,
    /// Whether the restore may drop state, so that an operator can lack earlier rows.
    pub(crate) allows_non_restored_state: bool,
    /// `execution.resnapshot`.
    pub(crate) resnapshot: bool,
    /// The generation whose sinks are being planned.
    pub(crate) generation: String,
    /// The backfill of that generation, until it is complete.
    pub(crate) backfill: Option<Backfill>,
    /// The columns that the scans of each sink read even if no query needs them, by sink name.
    pub(crate) pinned_columns: BTreeMap<String, ScannedColumns>,
    /// Maps the undo target of an INSERT to that of the earlier version whose log it continues.
    pub(crate) undo_targets: BTreeMap<String, String>,
    /// The job's sources, if this is the refresh job of a materialized table.
    pub(crate) refresh_job: Option<RefreshJobSources>,
    /// Whether a new materialized table may follow a shared reader.
    pub(crate) shares_reader: bool,
    pub(crate) session_rows: SessionRows,
}

/// The sources of a materialized table's refresh job.
#[derive(Debug, Clone)]
pub(crate) struct RefreshJobSources {
    pub(crate) slot_suffix: Option<String>,
    pub(crate) reader_role: Option<ReaderRole>,
    /// The ids of the replacement jobs that the job reads instead of their tables.
    pub(crate) input_jobs: Arc<[String]>,
    /// Collects the options of each planned source.
    pub(crate) planned: Arc<Mutex<BTreeSet<BTreeMap<String, String>>>>,
}

/// A job's relation to the readers that the materialized tables of a cluster share.
#[derive(Debug, Clone)]
pub(crate) enum ReaderRole {
    /// It may subscribe to them, under names with this prefix.
    Subscriber(TableName),
    /// It is one. Holds the shard number of each copy, by table name.
    Reader(Arc<BTreeMap<String, usize>>),
}

impl RefreshJobSources {
    /// Adapts the options of a source to the job. The source's uid does not change, because it is derived
    /// from the declared options.
    pub(crate) fn adapt_source_options(&self, options: &mut BTreeMap<String, String>) {
        streamkeeper_connectors::change_logs::adapt_to_refresh_job(options, self.slot_suffix.as_deref());
        self.planned.lock().insert(options.clone());
    }
}

impl PlannerConfig {
    pub(crate) fn reader_role(&self) -> Option<&ReaderRole> {
        self.refresh_job.as_ref()?.reader_role.as_ref()
    }

    /// Whether the job has a dead-letter table, or had one before a restore.
    pub(crate) fn may_have_skipped_rows(&self) -> bool {
        self.dead_letter_table.is_some() || Generations::of(&self.plan_record).has_skipped_rows
    }

    /// Whether the job is the shadow job of a backfill, which writes no sink.
    pub(crate) fn is_shadow(&self) -> bool {
        self.backfill.as_ref().is_some_and(|backfill| backfill.is_shadow)
    }

    /// The state TTL of an operator, given its `STATE_TTL` hint. Zero means that state never expires. As in
    /// Flink, the TTL is always zero in batch mode.
    pub(crate) fn ttl(&self, hint: Option<Duration>) -> Duration {
        if self.batch { Duration::ZERO } else { hint.unwrap_or(self.state_ttl) }
    }

    /// The TTL options of an operator that computes or consumes `plan`.
    pub(crate) fn ttl_options(&self, plan: &Plan) -> TtlOptions {
        TtlOptions {
            expires_entries: self.features.includes(PlanChange::EntryTtl),
            has_upstream_ttl: self.has_ttl(plan),
            skipping_option: self.skipping_option(plan),
        }
    }

    /// An option with which the user skips some of the changes that `plan` consumes.
    fn skipping_option(&self, plan: &Plan) -> Option<(&'static str, WarningKind)> {
        let of_scan = |plan: &Plan| match &plan.node {
            Node::Scan { table, .. } if table.is_changelog() => skipping_option(table),
            _ => None,
        };
        plan.nodes()
            .into_iter()
            .find_map(of_scan)
            .or(self.dead_letter_table.is_some().then_some(chosen(OptIn::DeadLetterTable)))
            .or(self.allows_non_restored_state.then_some(chosen(OptIn::AllowNonRestoredState)))
    }

    /// As [`EvalContext::reject_unless_restored`](streamkeeper_sql_expr::expr::EvalContext::reject_unless_restored).
    pub(crate) fn reject_unless_restored(
        &self,
        kind: WarningKind,
        message: impl Into<String>,
    ) -> Result<(), SqlError> {
        if self.features.includes(PlanChange::StrictStatements) {
            return Err(SqlError::validation(message.into(), Span::empty()));
        }
        self.warnings.add(kind, message);
        Ok(())
    }

    /// Rejects a construct that loses or retains rows of valid input. A job of an earlier release is still planned,
    /// so that it can be inspected and upgraded, but it starts only if the user names its plan version.
    pub(crate) fn reject_lossy_construct(&self, cause: impl Into<String>) -> Result<(), SqlError> {
        let cause = cause.into();
        self.reject_unless_restored(WarningKind::Limit(Limit::RestoredPlan), cause.as_str())?;
        if !self.names_plan_version {
            self.lossy_constructs.lock().insert(cause);
        }
        Ok(())
    }

    /// One of the causes for which the job must not start, if it has any.
    pub(crate) fn lossy_construct(&self) -> Option<String> {
        self.lossy_constructs.lock().first().cloned()
    }

    /// Whether the job has a TTL, or a hint sets one anywhere in `plan`.
    pub(crate) fn has_ttl(&self, plan: &Plan) -> bool {
        let hints = plan.nodes().into_iter().flat_map(|plan| match &plan.node {
            Node::Join { ttl, .. } => *ttl,
            Node::Aggregate { ttl, .. } => [*ttl; 2],
            _ => [None; 2],
        });
        hints.map(|hint| self.ttl(hint)).any(|ttl| !ttl.is_zero())
    }

    pub(crate) fn retraction_analysis(&self) -> RetractionAnalysis {
        RetractionAnalysis { normalizes_sources: self.duplicate_cdc_events }
    }
}

fn chosen(option: OptIn) -> (&'static str, WarningKind) {
    (option.name(), WarningKind::Chosen(option))
}

/// An option with which a table starts in the middle of its input, or skips records.
fn skipping_option(table: &Table) -> Option<(&'static str, WarningKind)> {
    const COMPLETE_STARTS: [&str; 4] = ["initial", "snapshot", "earliest-offset", "group-offsets"];
    table.options.iter().find_map(|(name, value)| {
        match (name.as_str(), value.to_ascii_lowercase().as_str()) {
            ("scan.startup.mode", mode) if !COMPLETE_STARTS.contains(&mode) => {
                Some(chosen(OptIn::StartupMode))
            }
            ("properties.auto.offset.reset", "latest") => {
                Some(("properties.auto.offset.reset", WarningKind::Fault(KnownFault::OffsetReset)))
            }
            (name, "true") if name.ends_with(".ignore-parse-errors") => {
                Some(chosen(OptIn::IgnoreParseErrors))
            }
            _ => None,
        }
    })
}

/// The key that selects the version of the planner's rules.
pub const PLAN_VERSION: &str = "table.plan.version";

/// A configuration key that provides the default of the sink option with the same name.
pub(crate) const CONVERT_EQUALITY_DELETES: &str = "flink-maintenance.convert-equality-deletes.enabled";

/// The sink settings from the `table.exec.sink.…` configuration keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SinkSettings {
    pub(crate) not_null: NotNullEnforcer,
    pub(crate) type_length: TypeLengthEnforcer,
    pub(crate) nested: NestedEnforcer,
    /// When to add a materializer. `None` if the key is not set, because the default depends on the plan
    /// version.
    pub(crate) upsert_materialize: Option<UpsertMaterialize>,
    pub(crate) requires_on_conflict: bool,
    /// The value of [`CONVERT_EQUALITY_DELETES`].
    pub(crate) converts_equality_deletes: bool,
}

/// When a keyed sink without an ON CONFLICT clause gets a materializer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpsertMaterialize {
    None,
    /// The sink gets a materializer if the query is updating, and the sink's key includes none of the query's
    /// upsert keys.
    Auto,
    Force,
}

/// `table.exec.sink.upsert-write-ahead`: what the undo log of an upsert sink records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteAheadMode {
    None,
    /// Old rows are logged if the query is not [replay-safe](streamkeeper_sql_planner::plan::replay).
    Auto,
    Force,
}

/// The configuration of write-ahead undo logs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteAheadSettings {
    pub(crate) mode: WriteAheadMode,
    /// The checkpoint interval, or `None` if it is not set. Zero disables checkpoints.
    pub(crate) checkpoint_interval: Option<Duration>,
}

/// `table.optimizer.agg-phase-strategy`: whether an aggregation has a local phase before its shuffle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AggregatePhases {
    /// A local phase is added where possible, and bypassed at run time while it removes few rows.
    Auto,
    One,
    /// A local phase is added where possible, and never bypassed.
    Two,
}
