//! Reads the SQL configuration options, which extend those common to all jobs.

mod keys;
pub(crate) mod legacy;
mod runtimes;
mod zone;

use std::time::Duration;

use streamkeeper_dataflow::config::{Config, parse_memory_size};
use streamkeeper_sql_operators::gather::GatherLimits;
use streamkeeper_sql_operators::sink_kinds::{NestedEnforcer, NotNullEnforcer, TypeLengthEnforcer};
use streamkeeper_sql_planner::binder::settings::{EmitStrategy, FirePhase, QuerySettings};
use streamkeeper_sql_planner::plan::features::{Feature, PlanFeatures};
use streamkeeper_sql_planner::plan::legacy::PlanChange;

use self::keys::{
    AGGREGATE_PHASES, ALLOW_LATENESS, COLUMN_EXPANSION, DEFERRED_ERRORS_TIMEOUT, DISABLED_RULES,
    EARLY_FIRE_DELAY, EARLY_FIRE_ENABLED, EXCLUDE_ALIASED_METADATA, EXCLUDE_DEFAULT_METADATA,
    FORCE_RECOMPILE, JOIN_REORDER, LATE_FIRE_DELAY, LATE_FIRE_ENABLED, LEGACY_CAST, MAX_PLAIN_TABLE_SIZE,
    MINI_BATCH, MINI_BATCH_LATENCY, MINI_BATCH_SIZE, NESTED_ENFORCER, NON_DETERMINISTIC_UPDATES,
    NOT_NULL_ENFORCER, REQUIRE_ON_CONFLICT, SHARED_READER, SORT_DEFAULT_LIMIT, TYPE_LENGTH_ENFORCER,
    UPSERT_MATERIALIZE, UPSERT_WRITE_AHEAD, list_items,
};
pub(crate) use self::keys::{CDC_EVENTS_DUPLICATE, STATE_TTL};
pub use self::keys::{MAX_RESULT_ROWS, RESNAPSHOT, RESULT_MODE, RUNTIME_MODE, SETTINGS};
pub use self::runtimes::java_settings;
pub(crate) use self::runtimes::{
    jar_catalog_types, jar_connectors, predict_options, python_archives, python_requirements,
    python_settings, temporary_directory,
};
pub use self::zone::time_zone;
pub use self::zone::{TIME_ZONE, jvm_zone, pin_time_zone};
pub(crate) use self::zone::{has_time_zone, unset_zone_warning};
pub use crate::planner_config::PLAN_VERSION;
use crate::planner_config::{
    AggregatePhases, CONVERT_EQUALITY_DELETES, SinkSettings, UpsertMaterialize, WriteAheadMode,
    WriteAheadSettings,
};

/// Creates an empty configuration that accepts the SQL keys.
pub fn new() -> Config {
    Config::with_keys(&[SETTINGS])
}

/// The features of a plan version, without the rules that the configuration switches off.
pub(crate) fn plan_features(config: &Config, version: u32) -> PlanFeatures {
    let mut features = PlanFeatures::of_version(version);
    for name in list_items(config.get(DISABLED_RULES).unwrap_or_default()) {
        let named = Feature::ALL.iter().copied().filter(|rule| name == "all" || rule.rule_name() == name);
        features = named.fold(features, PlanFeatures::without);
    }
    if has_value(config, JOIN_REORDER, "false") {
        features = features.without(Feature::JoinReordering);
    }
    features
}

/// Whether `execution.runtime-mode` is BATCH, in which results are emitted after all input has been read.
pub fn is_batch(config: &Config) -> bool {
    config.get(RUNTIME_MODE).is_some_and(|mode| mode.eq_ignore_ascii_case("batch"))
}

/// How long a failed row may wait for its retraction (`table.exec.deferred-errors.timeout`).
pub(crate) fn deferred_errors_timeout(config: &Config) -> Duration {
    config.duration(DEFERRED_ERRORS_TIMEOUT)
}

/// The value of `materialized-table.shared-reader.enabled`.
pub(crate) fn shares_reader(config: &Config) -> bool {
    has_value(config, SHARED_READER, "true")
}

/// The value of `table.exec.plain-table.max-size`.
pub(crate) fn max_plain_table_bytes(config: &Config) -> u64 {
    config.get(MAX_PLAIN_TABLE_SIZE).and_then(|size| parse_memory_size(size).ok()).unwrap_or(0)
}

/// The value of `table.exec.mini-batch.enabled`, if it is set.
pub(crate) fn mini_batch(config: &Config) -> Option<bool> {
    config.get(MINI_BATCH).map(|_| has_value(config, MINI_BATCH, "true"))
}

/// The limits of a mini-batch, if a streaming job enables mini-batch and allows it any latency.
pub(crate) fn mini_batch_limits(config: &Config) -> Option<GatherLimits> {
    let latency = config.duration(MINI_BATCH_LATENCY);
    if mini_batch(config) != Some(true) || latency.is_zero() || is_batch(config) {
        return None;
    }
    // Flink's default is -1.
    let rows = usize::try_from(config.integer(MINI_BATCH_SIZE)).unwrap_or(usize::MAX);
    Some(GatherLimits { rows, latency })
}

/// The value of `table.optimizer.agg-phase-strategy`.
pub(crate) fn aggregate_phases(config: &Config) -> AggregatePhases {
    if has_value(config, AGGREGATE_PHASES, "ONE_PHASE") {
        AggregatePhases::One
    } else if has_value(config, AGGREGATE_PHASES, "TWO_PHASE") {
        AggregatePhases::Two
    } else {
        AggregatePhases::Auto
    }
}

/// The SQL dialect in which a session's statements are parsed.
pub fn dialect(config: &Config) -> streamkeeper_sql_parser::parser::Dialect {
    config
        .get(streamkeeper_sql_parser::parser::DIALECT_KEY)
        .map(streamkeeper_sql_parser::parser::Dialect::named)
        .unwrap_or_default()
}

/// The parallelism of SQL jobs: `table.exec.resource.default-parallelism`, or else `parallelism.default`.
pub fn parallelism(config: &Config) -> usize {
    match usize::try_from(config.integer("table.exec.resource.default-parallelism")) {
        Ok(table_parallelism) if table_parallelism > 0 => table_parallelism,
        _ => config.parallelism(),
    }
}

/// The state TTL (`table.exec.state.ttl`). Zero means that state never expires.
pub(crate) fn state_ttl(config: &Config) -> Duration {
    config.duration(STATE_TTL)
}

/// Splits a list at each `separator` outside quotes, and removes the quotes.
pub fn separated(list: &str, separator: char) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut quote = None;
    for c in list.chars() {
        match quote {
            None if c == separator => parts.push(std::mem::take(&mut part)),
            None if c == '\'' || c == '"' => quote = Some(c),
            Some(open) if c == open => quote = None,
            _ => part.push(c),
        }
    }
    parts.push(part);
    parts.iter().map(|part| part.trim().to_owned()).filter(|part| !part.is_empty()).collect()
}

/// `table.exec.source.idle-timeout`; `None` when it is 0.
pub(crate) fn source_idle_timeout(config: &Config) -> Option<Duration> {
    Some(config.duration("table.exec.source.idle-timeout")).filter(|timeout| !timeout.is_zero())
}

/// The watermark interval (`pipeline.auto-watermark-interval`).
pub(crate) fn watermark_interval(config: &Config) -> Duration {
    config.duration("pipeline.auto-watermark-interval")
}

/// The checkpoint interval, if it is set or the cluster has a default. Zero disables checkpoints.
pub(crate) fn checkpoint_interval(config: &Config) -> Option<Duration> {
    config.expected_checkpoint_interval()
}

/// Whether `table.exec.sink.not-null-enforcer` is DROP.
pub(crate) fn drops_null_for_not_null(config: &Config) -> bool {
    has_value(config, NOT_NULL_ENFORCER, "DROP")
}

/// Whether a key has this value, ignoring case.
fn has_value(config: &Config, key: &str, value: &str) -> bool {
    config.get(key).is_some_and(|actual| actual.trim().eq_ignore_ascii_case(value))
}

/// The sink settings, from the `table.exec.sink.…` keys.
pub(crate) fn sink_settings(config: &Config) -> SinkSettings {
    let upper = |key| config.get(key).unwrap_or_default().trim().to_ascii_uppercase();
    SinkSettings {
        not_null: if drops_null_for_not_null(config) {
            NotNullEnforcer::Drop
        } else {
            NotNullEnforcer::Error
        },
        type_length: match upper(TYPE_LENGTH_ENFORCER).as_str() {
            "TRIM_PAD" => TypeLengthEnforcer::TrimPad,
            "ERROR" => TypeLengthEnforcer::Error,
            _ => TypeLengthEnforcer::Ignore,
        },
        nested: match upper(NESTED_ENFORCER).as_str() {
            "ROWS" => NestedEnforcer::Rows,
            "ROWS_AND_COLLECTIONS" => NestedEnforcer::RowsAndCollections,
            _ => NestedEnforcer::Ignore,
        },
        upsert_materialize: match upper(UPSERT_MATERIALIZE).as_str() {
            "NONE" => Some(UpsertMaterialize::None),
            "AUTO" => Some(UpsertMaterialize::Auto),
            "FORCE" => Some(UpsertMaterialize::Force),
            _ => None,
        },
        requires_on_conflict: has_value(config, REQUIRE_ON_CONFLICT, "true"),
        converts_equality_deletes: !has_value(config, CONVERT_EQUALITY_DELETES, "false"),
    }
}

/// The settings that decide whether changes for an upsert sink are buffered until their checkpoint completes.
pub(crate) fn write_ahead_settings(config: &Config) -> WriteAheadSettings {
    let mode = match config.get(UPSERT_WRITE_AHEAD).unwrap_or_default().trim().to_ascii_uppercase().as_str() {
        "NONE" => WriteAheadMode::None,
        "FORCE" => WriteAheadMode::Force,
        _ => WriteAheadMode::Auto,
    };
    WriteAheadSettings { mode, checkpoint_interval: checkpoint_interval(config) }
}

/// The settings that affect query semantics.
pub(crate) fn query_settings(config: &Config, features: PlanFeatures) -> QuerySettings {
    let duration = |key| config.get(key).map(|_| config.duration(key));
    let phase = |enabled, delay| FirePhase {
        enabled: has_value(config, enabled, "true")
            && !is_batch(config)
            && features.includes(PlanChange::WindowFiring),
        delay: duration(delay),
    };
    let excludes = |strategy: &str| {
        let mut strategies = list_items(config.get(COLUMN_EXPANSION).unwrap_or_default());
        strategies.any(|item| item.eq_ignore_ascii_case(strategy))
    };

    QuerySettings {
        features,
        emit: EmitStrategy {
            early: phase(EARLY_FIRE_ENABLED, EARLY_FIRE_DELAY),
            late: phase(LATE_FIRE_ENABLED, LATE_FIRE_DELAY),
            allowed_lateness: duration(ALLOW_LATENESS).unwrap_or_else(|| state_ttl(config)),
        },
        legacy_casts: has_value(config, LEGACY_CAST, "ENABLED"),
        resolves_updates: has_value(config, NON_DETERMINISTIC_UPDATES, "TRY_RESOLVE")
            && !is_batch(config)
            && !features.includes(PlanChange::ExactSinks),
        excludes_default_metadata: excludes(EXCLUDE_DEFAULT_METADATA),
        excludes_aliased_metadata: excludes(EXCLUDE_ALIASED_METADATA),
    }
}

/// Whether `table.exec.source.cdc-events-duplicate` is true.
pub(crate) fn has_duplicate_cdc_events(config: &Config) -> bool {
    has_value(config, CDC_EVENTS_DUPLICATE, "true")
}

/// Whether the user has declared that no change event repeats, by setting that key to `false`.
pub(crate) fn has_unique_cdc_events(config: &Config) -> bool {
    config.entries().contains_key(CDC_EVENTS_DUPLICATE) && has_value(config, CDC_EVENTS_DUPLICATE, "false")
}

/// `table.exec.sort.default-limit`, if it is positive.
pub(crate) fn default_sort_limit(config: &Config) -> Option<u64> {
    u64::try_from(config.integer(SORT_DEFAULT_LIMIT)).ok().filter(|limit| *limit > 0)
}

/// `table.plan.version`, if the user has set it.
pub fn explicit_plan_version(config: &Config) -> Option<u32> {
    config.entries().get(PLAN_VERSION)?;
    u32::try_from(config.integer(PLAN_VERSION)).ok()
}

/// Whether `table.plan.force-recompile` is true.
pub(crate) fn forces_recompile(config: &Config) -> bool {
    has_value(config, FORCE_RECOMPILE, "true")
}

pub(crate) fn is_resnapshot(config: &Config) -> bool {
    has_value(config, RESNAPSHOT, "true")
}
