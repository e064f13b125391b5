//! Declares the SQL configuration options, which extend those common to all jobs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_dataflow::config::{
    CHECKPOINT_INTERVAL, Kind, Setting, ignored, parse_memory_size, setting, state_memory,
};
pub use streamkeeper_dataflow::config::{Config, JobSettings, ZOOKEEPER_QUORUM};
use streamkeeper_dataflow::key_group::MAX_MAX_PARALLELISM;
use streamkeeper_dataflow::plan::LATEST_VERSION;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_flink_connectors::JarSettings;

use crate::binder::settings::{EmitStrategy, FirePhase, QuerySettings};
use crate::models::{MAX_CONCURRENCY, PredictOptions};
use crate::operators::sink_kinds::{NestedEnforcer, NotNullEnforcer, TypeLengthEnforcer};
use crate::physical::{AggregatePhases, SinkSettings, UpsertMaterialize, WriteAheadMode, WriteAheadSettings};
use crate::plan::features::{Feature, PlanFeatures};
use crate::udf::{java, python};
use crate::zone::Zone;

/// TABLE, CHANGELOG or TABLEAU: how a SELECT is shown at a terminal.
pub const RESULT_MODE: &str = "sql-client.execution.result-mode";
/// STREAMING, BATCH or AUTOMATIC.
pub const RUNTIME_MODE: &str = "execution.runtime-mode";
const DEFERRED_ERRORS_TIMEOUT: &str = "table.exec.deferred-errors.timeout";
const MAX_PLAIN_TABLE_SIZE: &str = "table.exec.plain-table.max-size";
const MINI_BATCH: &str = "table.exec.mini-batch.enabled";
const AGGREGATE_PHASES: &str = "table.optimizer.agg-phase-strategy";
const STATE_TTL: &str = "table.exec.state.ttl";
const PYTHON_EXECUTABLE: &str = "python.executable";
const PYTHON_CLIENT_EXECUTABLE: &str = "python.client.executable";
const PYTHON_PATH: &str = "python.pythonpath";
const PYTHON_FILES: &str = "python.files";
const PYTHON_ARCHIVES: &str = "python.archives";
const PYTHON_TIMEOUT: &str = "python.fn-execution.timeout";
const JAVA_EXECUTABLE: &str = "java.executable";
const JAVA_OPTIONS: &str = "java.options";
const JAVA_FLINK_JARS: &str = "java.flink-jars";
const JAVA_CONNECTORS: &str = "java.connectors";
const JAVA_CATALOGS: &str = "java.catalogs";
const JAVA_TIMEOUT: &str = "java.fn-execution.timeout";
const ASYNC_CONCURRENCY: &str = "table.exec.async-scalar.max-concurrent-operations";
const ASYNC_TIMEOUT: &str = "table.exec.async-scalar.timeout";
const ASYNC_RETRY_STRATEGY: &str = "table.exec.async-scalar.retry-strategy";
const ASYNC_RETRY_DELAY: &str = "table.exec.async-scalar.retry-delay";
const ASYNC_RETRIES: &str = "table.exec.async-scalar.max-attempts";
const JARS: &str = "pipeline.jars";
const JOB_PARAMETERS: &str = "pipeline.global-job-parameters";
const PREDICT_CONCURRENCY: &str = "table.exec.async-ml-predict.max-concurrent-operations";
const PREDICT_TIMEOUT: &str = "table.exec.async-ml-predict.timeout";
const NOT_NULL_ENFORCER: &str = "table.exec.sink.not-null-enforcer";
const TYPE_LENGTH_ENFORCER: &str = "table.exec.sink.type-length-enforcer";
const NESTED_ENFORCER: &str = "table.exec.sink.nested-constraint-enforcer";
const UPSERT_MATERIALIZE: &str = "table.exec.sink.upsert-materialize";
const REQUIRE_ON_CONFLICT: &str = "table.exec.sink.require-on-conflict";
const UPSERT_WRITE_AHEAD: &str = "table.exec.sink.upsert-write-ahead";
const CDC_EVENTS_DUPLICATE: &str = "table.exec.source.cdc-events-duplicate";
const EARLY_FIRE_ENABLED: &str = "table.exec.emit.early-fire.enabled";
const EARLY_FIRE_DELAY: &str = "table.exec.emit.early-fire.delay";
const LATE_FIRE_ENABLED: &str = "table.exec.emit.late-fire.enabled";
const LATE_FIRE_DELAY: &str = "table.exec.emit.late-fire.delay";
const ALLOW_LATENESS: &str = "table.exec.emit.allow-lateness";
const NON_DETERMINISTIC_UPDATES: &str = "table.optimizer.non-deterministic-update.strategy";
const DISABLED_RULES: &str = "table.optimizer.disabled-rules";
const JOIN_REORDER: &str = "table.optimizer.join-reorder-enabled";
const SORT_DEFAULT_LIMIT: &str = "table.exec.sort.default-limit";
const LEGACY_CAST: &str = "table.exec.legacy-cast-behaviour";
const COLUMN_EXPANSION: &str = "table.column-expansion-strategy";
const EXCLUDE_DEFAULT_METADATA: &str = "EXCLUDE_DEFAULT_VIRTUAL_METADATA_COLUMNS";
const EXCLUDE_ALIASED_METADATA: &str = "EXCLUDE_ALIASED_VIRTUAL_METADATA_COLUMNS";
/// The key that selects the version of the planner's rules.
#[doc(hidden)]
pub const PLAN_VERSION: &str = "table.plan.version";
/// The key that `--resnapshot` sets.
pub const RESNAPSHOT: &str = "execution.resnapshot";
const FORCE_RECOMPILE: &str = "table.plan.force-recompile";
/// Maximum number of rows that are buffered for the result of an updating query.
pub const MAX_RESULT_ROWS: &str = "sql-client.execution.max-table-result.rows";

/// The SQL configuration options.
pub const SETTINGS: &[Setting] = &[
    setting(
        crate::parser::DIALECT_KEY,
        Kind::Text,
        "default",
        "`postgres` reads queries in the [PostgreSQL dialect](../guides/postgres-dialect.md); any other value selects Flink SQL",
    ),
    setting(
        "table.local-time-zone",
        Kind::Checked(check_time_zone),
        "UTC",
        "session time zone for `TIMESTAMP_LTZ`: a [name or an offset](../sql/sql-types.md#time-zones), such as \
         `Europe/Berlin` or `GMT+08:00`",
    ),
    setting(
        "pipeline.auto-watermark-interval",
        Kind::Duration,
        "200 ms",
        "a watermark is emitted after a row that advances it by more than this; for unbounded \
         tables, after every row that advances it",
    ),
    setting(
        "table.exec.source.idle-timeout",
        Kind::Duration,
        "0 ms",
        "a source that is idle for this long no longer holds back the watermark, unless it is known \
         to have more rows; 0: never",
    ),
    setting(
        "table.exec.resource.default-parallelism",
        Kind::Integer(-1, MAX_MAX_PARALLELISM as i64),
        "-1",
        "parallelism of SQL jobs, if greater than 0",
    ),
    setting(
        "table.dml-sync",
        Kind::Boolean,
        "",
        "`false`: an INSERT in the shell [runs in the background](../sql/sql-client.md#the-shell), and stops when \
         the shell exits",
    )
    .otherwise("true"),
    // Any value is accepted, because scripts set this key before it had an effect.
    setting(
        RESULT_MODE,
        Kind::Text,
        "TABLE",
        "how a terminal shows a SELECT: `CHANGELOG` shows each change, `TABLE` and `TABLEAU` the \
         final rows of bounded input",
    ),
    setting(
        MAX_RESULT_ROWS,
        Kind::Integer(1, u32::MAX as i64),
        "1000000",
        "maximum number of result rows buffered for an updating SELECT; a query with more fails",
    ),
    setting(
        NOT_NULL_ENFORCER,
        Kind::OneOf(&["ERROR", "DROP"]),
        "ERROR",
        "how a NULL in a NOT NULL column is handled: `ERROR` fails the job, `DROP` drops the row",
    ),
    setting(
        TYPE_LENGTH_ENFORCER,
        Kind::OneOf(&["IGNORE", "TRIM_PAD", "ERROR"]),
        "IGNORE",
        "how a value that does not fit the [length of a sink column](../sql/sql-changelogs.md#sink-constraints) is handled",
    ),
    setting(
        NESTED_ENFORCER,
        Kind::OneOf(&["IGNORE", "ROWS", "ROWS_AND_COLLECTIONS"]),
        "IGNORE",
        "the nested types in which NOT NULL and lengths are [enforced](../sql/sql-changelogs.md#sink-constraints)",
    ),
    setting(
        UPSERT_MATERIALIZE,
        Kind::OneOf(&["NONE", "AUTO", "FORCE"]),
        "",
        "when a keyed sink gets a [materializer](../sql/sql-changelogs.md#keyed-sinks)",
    )
    .otherwise("AUTO; NONE before plan version 3"),
    setting(
        REQUIRE_ON_CONFLICT,
        Kind::Boolean,
        "false",
        "rejects an INSERT without `ON CONFLICT` if several rows can have the same primary key",
    ),
    setting(
        UPSERT_WRITE_AHEAD,
        Kind::OneOf(&["NONE", "AUTO", "FORCE"]),
        "AUTO",
        "when the changes for an upsert sink [wait for their \
         checkpoint](../sql/sql-changelogs.md#upsert-sinks-after-a-failure); not in Flink",
    ),
    setting(
        CDC_EVENTS_DUPLICATE,
        Kind::Boolean,
        "false",
        "removes [duplicate change events](../sql/sql-changelogs.md#duplicate-change-events) from CDC tables, by primary key",
    ),
    setting(
        EARLY_FIRE_ENABLED,
        Kind::Boolean,
        "false",
        "group windows emit [results before they close](../sql/sql-windows.md#early-and-late-firing)",
    ),
    setting(EARLY_FIRE_DELAY, Kind::Duration, "", "delay of an early result; 0: one for every row"),
    setting(
        LATE_FIRE_ENABLED,
        Kind::Boolean,
        "false",
        "[late rows update](../sql/sql-windows.md#early-and-late-firing) the results of group windows",
    ),
    setting(LATE_FIRE_DELAY, Kind::Duration, "", "delay of a late result; 0: one for every row"),
    setting(ALLOW_LATENESS, Kind::Duration, "", "how long a closed window accepts rows, with late firing")
        .otherwise("the state TTL"),
    setting(
        NON_DETERMINISTIC_UPDATES,
        Kind::OneOf(&["IGNORE", "TRY_RESOLVE"]),
        "IGNORE",
        "whether a [lookup join](../sql/sql-joins.md#lookup-joins) of updating input stores its results, to retract them exactly",
    ),
    setting(
        DISABLED_RULES,
        Kind::Checked(check_rule_names),
        "",
        "the [optimizer rules](../sql/sql-optimizer.md#rules) to switch off, separated by `;`, or `all`",
    ),
    setting(
        JOIN_REORDER,
        Kind::Boolean,
        "true",
        "`false`: tables are [joined](../sql/sql-optimizer.md#join-order) in the order in which they are written",
    ),
    setting(
        SORT_DEFAULT_LIMIT,
        Kind::Integer(-1, i32::MAX as i64),
        "-1",
        "limit of an ORDER BY without LIMIT in batch mode, if greater than 0",
    ),
    setting(
        LEGACY_CAST,
        Kind::OneOf(&["DISABLED", "ENABLED"]),
        "DISABLED",
        "`ENABLED`: CAST in a query returns NULL instead of failing, and neither trims nor pads",
    ),
    setting(
        COLUMN_EXPANSION,
        Kind::Checked(check_column_expansion),
        "",
        "columns of a table that `*` omits: `EXCLUDE_DEFAULT_VIRTUAL_METADATA_COLUMNS`, \
         `EXCLUDE_ALIASED_VIRTUAL_METADATA_COLUMNS` (those with `FROM`), or both, separated by `;`",
    ),
    setting(
        PLAN_VERSION,
        Kind::Integer(0, LATEST_VERSION as i64),
        "3",
        "the [plan version](../operations/upgrading.md#plan-versions) of a job; if not set, a restored job keeps that of its state",
    ),
    setting(
        RESNAPSHOT,
        Kind::Boolean,
        "false",
        "a CDC job that starts without state [replaces the contents of its sinks](../connectors/resnapshot.md)",
    ),
    setting(FORCE_RECOMPILE, Kind::Boolean, "false", "COMPILE PLAN overwrites an existing file"),
    setting(
        DEFERRED_ERRORS_TIMEOUT,
        Kind::Duration,
        "5 s",
        "how long a [failed row](../guides/deferred-errors.md) of updating input may wait for its retraction; 0: the job fails at once",
    ),
    setting(
        MAX_PLAIN_TABLE_SIZE,
        Kind::Checked(|size| parse_memory_size(size).map(drop)),
        "1 gb",
        "the maximum size of a [table without a connector](../guides/plain-tables.md), and of a process's uncommitted rows",
    ),
    setting(
        RUNTIME_MODE,
        Kind::OneOf(&["streaming", "batch", "automatic"]),
        "streaming",
        "`batch`: results are [emitted once](../sql/sql.md#batch-mode), after all input has been read",
    ),
    setting(
        STATE_TTL,
        Kind::Duration,
        "0 ms",
        "the [state TTL](../sql/sql.md#state-ttl): the state of a key expires this long after its last update; 0: never",
    ),
    setting(PYTHON_EXECUTABLE, Kind::Text, "python3", "interpreter for [Python UDFs](../sql/functions.md#python)"),
    setting(PYTHON_CLIENT_EXECUTABLE, Kind::Text, "", "interpreter for a [PyFlink program](../guides/flink-programs.md)")
        .otherwise("`python.executable`"),
    setting(
        PYTHON_PATH,
        Kind::Text,
        "",
        "further module directories of Python UDFs, separated by `:`; unlike `python.files`, they are not uploaded",
    ),
    setting(
        PYTHON_FILES,
        Kind::Text,
        "",
        "comma-separated files, directories and archives that contain the modules of Python UDFs",
    ),
    setting(
        PYTHON_ARCHIVES,
        Kind::Text,
        "",
        "comma-separated ZIP or tar files, as `FILE` or `FILE#DIRECTORY`, to unpack in the working directory of Python UDFs",
    ),
    setting(PYTHON_TIMEOUT, Kind::Duration, "5 min", "timeout of one call of a Python UDF"),
    ignored("python.execution-mode"),
    ignored("python.fn-execution.arrow.batch.size"),
    ignored("python.fn-execution.bundle.size"),
    ignored("python.fn-execution.bundle.time"),
    ignored("python.fn-execution.memory.managed"),
    ignored("python.logging.default.level"),
    ignored("python.logging.level.overrides"),
    ignored("python.map-state.iterate-response-batch-size"),
    ignored("python.map-state.read-cache-size"),
    ignored("python.map-state.write-cache-size"),
    ignored("python.metric.enabled"),
    ignored("python.operator-chaining.enabled"),
    ignored("python.profile.enabled"),
    ignored("python.requirements"),
    ignored("python.state.cache-size"),
    ignored("python.systemenv.enabled"),
    setting(JAVA_EXECUTABLE, Kind::Text, "", "JVM executable for [Java UDFs](../sql/functions.md#java)")
        .otherwise("from `JAVA_HOME`, or `java`"),
    setting(
        JAVA_OPTIONS,
        Kind::Text,
        "",
        "space-separated JVM options; `-Xmx2g` raises the heap limit from 512 MB",
    ),
    setting(JAVA_FLINK_JARS, Kind::Text, "", "directory with Flink's jars, which Java UDFs require")
        .otherwise("`FLINK_HOME`, or Maven's cache"),
    setting(
        JAVA_CONNECTORS,
        Kind::Text,
        "",
        "connectors that run from [Flink's JARs](../connectors/flink-connectors.md) although they are built in, separated by `;`",
    ),
    setting(
        JAVA_CATALOGS,
        Kind::Text,
        "",
        "catalog types that run from [Flink's JARs](../connectors/flink-catalogs.md) although they are built in, separated by `;`",
    ),
    setting(JAVA_TIMEOUT, Kind::Duration, "5 min", "timeout of one call of a Java UDF"),
    setting(
        ASYNC_CONCURRENCY,
        Kind::Integer(1, 100_000),
        "10",
        "maximum number of in-flight calls of an \
         [asynchronous UDF](../sql/functions.md#asynchronous-functions) per subtask",
    )
    .or_by(&["table.exec.async-scalar.buffer-capacity"]),
    setting(
        ASYNC_TIMEOUT,
        Kind::Duration,
        "3 min",
        "timeout of an asynchronous UDF for one row, including all retries; 0: none",
    ),
    setting(
        ASYNC_RETRY_STRATEGY,
        Kind::OneOf(&["FIXED_DELAY", "NO_RETRY"]),
        "FIXED_DELAY",
        "`NO_RETRY`: the first failed call of an asynchronous UDF fails the job",
    ),
    setting(
        ASYNC_RETRY_DELAY,
        Kind::Duration,
        "100 ms",
        "delay before a failed call of an asynchronous UDF is retried",
    ),
    setting(
        ASYNC_RETRIES,
        Kind::Integer(0, i32::MAX as i64),
        "3",
        "maximum number of retries of an asynchronous UDF for one row",
    ),
    setting(
        JARS,
        Kind::Text,
        "",
        "jars that contain UDFs, connectors, formats or catalogs, as with `ADD JAR`, separated by `;`",
    ),
    setting(
        JOB_PARAMETERS,
        Kind::Text,
        "",
        "job parameters that UDFs read with `getJobParameter`: `key:value,key:'a,b'`",
    ),
    setting(
        PREDICT_CONCURRENCY,
        Kind::Integer(1, MAX_CONCURRENCY as i64),
        "10",
        "maximum number of in-flight requests per [ML_PREDICT](../sql/models.md) subtask",
    ),
    setting(
        PREDICT_TIMEOUT,
        Kind::Duration,
        "3 min",
        "timeout of ML_PREDICT for one row, including all retries",
    ),
    // ML_PREDICT always preserves the order of rows.
    ignored("table.exec.async-ml-predict.output-mode"),
    setting(
        MINI_BATCH,
        Kind::Boolean,
        "",
        "`GROUP BY` emits [one change per key and batch](../sql/sql-changelogs.md#mini-batch), instead of one per row",
    )
    .otherwise("where the changes cannot be seen"),
    setting(
        AGGREGATE_PHASES,
        Kind::OneOf(&["AUTO", "ONE_PHASE", "TWO_PHASE"]),
        "AUTO",
        "whether rows are [aggregated before a shuffle](../sql/sql-optimizer.md#local-aggregation)",
    ),
    // Each input batch is one mini-batch, so its latency and size are not configurable.
    ignored("table.exec.mini-batch.allow-latency"),
    ignored("table.exec.mini-batch.size"),
];

/// Creates an empty configuration that accepts the SQL keys.
pub fn new() -> Config {
    Config::with_keys(&[SETTINGS])
}

/// Whether a release accepted any value for this key, so that an invalid one must not fail a script.
pub(crate) fn was_unchecked(key: &str) -> bool {
    const PREFIXES: [&str; 3] = ["job.autoscaler.", "table.exec.async-scalar.", "table.exec.emit."];
    const KEYS: &[&str] = &[
        AGGREGATE_PHASES,
        CDC_EVENTS_DUPLICATE,
        COLUMN_EXPANSION,
        FORCE_RECOMPILE,
        JOIN_REORDER,
        LEGACY_CAST,
        NESTED_ENFORCER,
        NON_DETERMINISTIC_UPDATES,
        REQUIRE_ON_CONFLICT,
        SORT_DEFAULT_LIMIT,
        TYPE_LENGTH_ENFORCER,
        UPSERT_MATERIALIZE,
        "execution.savepoint-restore-mode",
        "savepoints.state.backend.fs.dir",
        "state.backend.fs.checkpointdir",
        "state.checkpoints.num-retained",
        "task.cancellation-interval",
        "taskmanager.memory.size",
    ];

    KEYS.contains(&key) || PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

fn check_time_zone(value: &str) -> Result<(), String> {
    value.parse::<Zone>().map(|_| ()).map_err(|error| error.to_string())
}

fn check_rule_names(value: &str) -> Result<(), String> {
    let known: Vec<&str> = Feature::rules().filter_map(Feature::rule_name).collect();
    match list_items(value).find(|name| *name != "all" && !known.contains(name)) {
        Some(unknown) => Err(format!("`{unknown}` is not a rule; the rules are {}", known.join(", "))),
        None => Ok(()),
    }
}

/// The features of a plan version, without the rules that the configuration switches off.
pub(crate) fn plan_features(config: &Config, version: u32) -> PlanFeatures {
    let mut features = PlanFeatures::of_version(version);
    for name in list_items(config.get(DISABLED_RULES).unwrap_or_default()) {
        let named = Feature::rules().filter(|rule| name == "all" || rule.rule_name() == Some(name));
        features = named.fold(features, PlanFeatures::without);
    }
    if has_value(config, JOIN_REORDER, "false") {
        features = features.without(Feature::JoinReordering);
    }
    features
}

/// The session time zone (`table.local-time-zone`).
pub fn time_zone(config: &Config) -> Zone {
    config.get("table.local-time-zone").and_then(|zone| zone.parse().ok()).unwrap_or(Zone::UTC)
}

/// Whether `execution.runtime-mode` is BATCH, in which results are emitted after all input has been read.
pub fn is_batch(config: &Config) -> bool {
    config.get(RUNTIME_MODE).is_some_and(|mode| mode.eq_ignore_ascii_case("batch"))
}

/// How long a failed row may wait for its retraction (`table.exec.deferred-errors.timeout`).
pub(crate) fn deferred_errors_timeout(config: &Config) -> Duration {
    config.duration(DEFERRED_ERRORS_TIMEOUT)
}

/// The value of `table.exec.plain-table.max-size`.
pub(crate) fn max_plain_table_bytes(config: &Config) -> u64 {
    config.get(MAX_PLAIN_TABLE_SIZE).and_then(|size| parse_memory_size(size).ok()).unwrap_or(0)
}

/// The value of `table.exec.mini-batch.enabled`, if it is set.
pub(crate) fn mini_batch(config: &Config) -> Option<bool> {
    config.get(MINI_BATCH).map(|_| has_value(config, MINI_BATCH, "true"))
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

/// The dialect in which a session's statements are read.
#[doc(hidden)]
pub fn dialect(config: &Config) -> crate::parser::Dialect {
    config.get(crate::parser::DIALECT_KEY).map(crate::parser::Dialect::named).unwrap_or_default()
}

/// The parallelism of SQL jobs: `table.exec.resource.default-parallelism`, or else `parallelism.default`.
pub fn parallelism(config: &Config) -> usize {
    match usize::try_from(config.integer("table.exec.resource.default-parallelism")) {
        Ok(table_parallelism) if table_parallelism > 0 => table_parallelism,
        _ => config.parallelism(),
    }
}

/// The state TTL (`table.exec.state.ttl`). Zero means that state never expires.
pub fn state_ttl(config: &Config) -> Duration {
    config.duration(STATE_TTL)
}

/// The settings of Python UDFs. The module search path consists of the entries of `python.files` (for a `.py`
/// file, its directory), `base_dir` and the entries of `python.pythonpath`.
pub(crate) fn python(config: &Config, base_dir: &Path) -> python::Settings {
    let files = config.get(PYTHON_FILES).unwrap_or_default().split(',').map(str::trim);
    let search_path = |file: &str| {
        let path = base_dir.join(file.strip_prefix("file://").unwrap_or(file));
        match path.parent() {
            Some(parent) if path.extension().is_some_and(|extension| extension == "py") => parent.to_owned(),
            _ => path,
        }
    };

    let paths = files.filter(|file| !file.is_empty()).map(search_path).chain([base_dir.to_owned()]);
    let installed = config.get(PYTHON_PATH).unwrap_or_default().split(':').filter(|entry| !entry.is_empty());
    let paths = paths.chain(installed.map(|entry| base_dir.join(entry)));
    let or_current_dir = |path: PathBuf| if path.as_os_str().is_empty() { PathBuf::from(".") } else { path };

    python::Settings {
        executable: config.get(PYTHON_EXECUTABLE).unwrap_or("python3").to_owned(),
        paths: paths.map(or_current_dir).collect(),
        timeout: config.duration(PYTHON_TIMEOUT).max(Duration::from_millis(1)),
        parameters: job_parameters(config),
    }
}

/// The entries of `python.archives`.
pub(crate) fn python_archives(config: &Config, base_dir: &Path) -> Vec<python::Archive> {
    python::Archive::parse_list(config.get(PYTHON_ARCHIVES).unwrap_or_default(), base_dir)
}

/// The directory for temporary files. It leaves the process's memory settings open until the first job.
pub(crate) fn temporary_directory(config: &Config) -> PathBuf {
    if StateMemory::is_configured() {
        StateMemory::of_process().directory().to_owned()
    } else {
        state_memory(config, None).directory().to_owned()
    }
}

/// The entries of `pipeline.global-job-parameters`, as alternating keys and values.
fn job_parameters(config: &Config) -> Vec<String> {
    let parameters = separated(config.get(JOB_PARAMETERS).unwrap_or_default(), ',');
    let pairs = parameters.iter().filter_map(|pair| pair.split_once(':'));
    pairs.flat_map(|(key, value)| [key, value].map(|part| part.trim().to_owned())).collect()
}

/// The settings of Java UDFs. Relative paths are resolved against `base_dir`.
pub(crate) fn java(config: &Config, base_dir: &Path) -> java::Settings {
    let text = |key| config.get(key).filter(|text| !text.is_empty());
    let path = |file: &str| {
        base_dir.join(file.strip_prefix("file://").or(file.strip_prefix("file:")).unwrap_or(file))
    };
    let jars = separated(text(JARS).unwrap_or_default(), ';');

    java::Settings {
        executable: text(JAVA_EXECUTABLE).map(str::to_owned),
        options: text(JAVA_OPTIONS).unwrap_or_default().split_whitespace().map(str::to_owned).collect(),
        flink_jars: text(JAVA_FLINK_JARS).map(path),
        jars: jars.iter().map(|jar| path(jar).to_string_lossy().into_owned()).collect(),
        parameters: job_parameters(config),
        timeout: config.duration(JAVA_TIMEOUT).max(Duration::from_millis(1)),
        asynchronous: java::AsyncOptions {
            concurrency: usize::try_from(config.integer(ASYNC_CONCURRENCY)).unwrap_or(1),
            timeout: config.duration(ASYNC_TIMEOUT),
            retries: match config.get(ASYNC_RETRY_STRATEGY) {
                Some(strategy) if strategy.trim().eq_ignore_ascii_case("NO_RETRY") => 0,
                _ => config.integer(ASYNC_RETRIES),
            },
            retry_delay: config.duration(ASYNC_RETRY_DELAY),
        },
    }
}

/// The settings of connector JARs: those of Java UDFs, plus the jars that the session has `added`.
pub(crate) fn jar_connectors(config: &Config, java: &java::Settings, added: &[String]) -> JarSettings {
    // Flink's connectors read these keys. Others may have values that Flink does not parse.
    const VISIBLE: [&str; 2] = ["table.local-time-zone", "execution.checkpointing.interval"];
    let configured = java.jars.iter().map(|jar| match std::path::absolute(jar) {
        Ok(path) => path.to_string_lossy().into_owned(),
        Err(_) => jar.clone(),
    });
    let visible =
        VISIBLE.iter().filter_map(|key| Some(((*key).to_owned(), config.entries().get(*key)?.clone())));

    JarSettings {
        executable: java.executable.clone(),
        options: java.options.clone(),
        flink_jars: java.flink_jars.clone(),
        jars: configured.filter(|jar| !added.contains(jar)).chain(added.iter().cloned()).collect(),
        forced: separated(config.get(JAVA_CONNECTORS).unwrap_or_default(), ';'),
        configuration: visible.collect(),
    }
}

/// The catalog types for which a JAR replaces the built-in catalog.
pub(crate) fn jar_catalog_types(config: &Config) -> Vec<String> {
    separated(config.get(JAVA_CATALOGS).unwrap_or_default(), ';')
}

/// The concurrency and timeout of ML_PREDICT requests.
pub(crate) fn predict_options(config: &Config) -> PredictOptions {
    let concurrency = usize::try_from(config.integer(PREDICT_CONCURRENCY)).unwrap_or(1);
    PredictOptions { concurrency, timeout: config.duration(PREDICT_TIMEOUT) }
}

/// Splits a list at each `separator` outside quotes, and removes the quotes.
#[doc(hidden)]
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
pub fn source_idle_timeout(config: &Config) -> Option<Duration> {
    Some(config.duration("table.exec.source.idle-timeout")).filter(|timeout| !timeout.is_zero())
}

/// The watermark interval (`pipeline.auto-watermark-interval`).
pub fn watermark_interval(config: &Config) -> Duration {
    config.duration("pipeline.auto-watermark-interval")
}

/// The checkpoint interval, if it is set. Zero disables checkpoints.
pub(crate) fn checkpoint_interval(config: &Config) -> Option<Duration> {
    config.get(CHECKPOINT_INTERVAL).map(|_| config.duration(CHECKPOINT_INTERVAL))
}

/// Whether `table.exec.sink.not-null-enforcer` is DROP.
pub fn drops_null_for_not_null(config: &Config) -> bool {
    has_value(config, NOT_NULL_ENFORCER, "DROP")
}

/// Whether a key has this value, ignoring case.
fn has_value(config: &Config, key: &str, value: &str) -> bool {
    config.get(key).is_some_and(|set| set.trim().eq_ignore_ascii_case(value))
}

/// The `table.exec.sink.…` keys.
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
    }
}

/// The keys that decide whether the changes for an upsert sink wait for their checkpoint.
pub(crate) fn write_ahead_settings(config: &Config) -> WriteAheadSettings {
    let mode = match config.get(UPSERT_WRITE_AHEAD).unwrap_or_default().trim().to_ascii_uppercase().as_str() {
        "NONE" => WriteAheadMode::None,
        "FORCE" => WriteAheadMode::Force,
        _ => WriteAheadMode::Auto,
    };
    let has_interval = config.entries().contains_key(CHECKPOINT_INTERVAL);
    WriteAheadSettings {
        mode,
        checkpoint_interval: has_interval.then(|| config.duration(CHECKPOINT_INTERVAL)),
    }
}

/// The keys that change what a query means.
pub(crate) fn query_settings(config: &Config, features: PlanFeatures) -> QuerySettings {
    let duration = |key| config.get(key).map(|_| config.duration(key));
    let phase = |enabled, delay| FirePhase {
        enabled: has_value(config, enabled, "true")
            && !is_batch(config)
            && features.has(Feature::WindowFiring),
        delay: duration(delay),
    };
    let excludes = |strategy: &str| {
        let mut set = list_items(config.get(COLUMN_EXPANSION).unwrap_or_default());
        set.any(|set| set.eq_ignore_ascii_case(strategy))
    };

    QuerySettings {
        features,
        emit: EmitStrategy {
            early: phase(EARLY_FIRE_ENABLED, EARLY_FIRE_DELAY),
            late: phase(LATE_FIRE_ENABLED, LATE_FIRE_DELAY),
            allowed_lateness: duration(ALLOW_LATENESS).unwrap_or_else(|| state_ttl(config)),
        },
        legacy_casts: has_value(config, LEGACY_CAST, "ENABLED"),
        resolves_updates: has_value(config, NON_DETERMINISTIC_UPDATES, "TRY_RESOLVE") && !is_batch(config),
        excludes_default_metadata: excludes(EXCLUDE_DEFAULT_METADATA),
        excludes_aliased_metadata: excludes(EXCLUDE_ALIASED_METADATA),
    }
}

/// The items of a list in either of Flink's forms: `a;b` and `[a, b]`.
fn list_items(list: &str) -> impl Iterator<Item = &str> {
    list.split([';', ',', '[', ']']).map(str::trim).filter(|item| !item.is_empty())
}

fn check_column_expansion(value: &str) -> Result<(), String> {
    let known = [EXCLUDE_DEFAULT_METADATA, EXCLUDE_ALIASED_METADATA];
    match list_items(value).find(|item| !known.iter().any(|known| known.eq_ignore_ascii_case(item))) {
        Some(unknown) => Err(format!("expected {}, but found {unknown}", known.join(" or "))),
        None => Ok(()),
    }
}

/// Whether `table.exec.source.cdc-events-duplicate` is true.
pub(crate) fn has_duplicate_cdc_events(config: &Config) -> bool {
    has_value(config, CDC_EVENTS_DUPLICATE, "true")
}

/// `table.exec.sort.default-limit`, if it is positive.
pub(crate) fn default_sort_limit(config: &Config) -> Option<u64> {
    u64::try_from(config.integer(SORT_DEFAULT_LIMIT)).ok().filter(|limit| *limit > 0)
}

/// `table.plan.version`, if the user has set it.
pub(crate) fn explicit_plan_version(config: &Config) -> Option<u32> {
    config.entries().get(PLAN_VERSION)?;
    u32::try_from(plan_version(config)).ok()
}

/// The value of `table.plan.version`, or its default.
#[doc(hidden)]
pub fn plan_version(config: &Config) -> i64 {
    config.integer(PLAN_VERSION)
}

/// Whether `table.plan.force-recompile` is true.
pub(crate) fn forces_recompile(config: &Config) -> bool {
    has_value(config, FORCE_RECOMPILE, "true")
}

pub(crate) fn is_resnapshot(config: &Config) -> bool {
    has_value(config, RESNAPSHOT, "true")
}

#[cfg(test)]
mod tests {
    #[test]
    fn job_parameters_can_be_quoted() {
        let mut config = super::new();
        config.set(super::JOB_PARAMETERS, "a: 1, url:'http://h:1/x,y',").expect("valid");
        assert_eq!(super::java(&config, "".as_ref()).parameters, ["a", "1", "url", "http://h:1/x,y"]);
    }

    #[test]
    fn sql_keys_are_validated_and_override_common_keys() {
        let mut config = super::new();
        assert!(config.set("table.local-time-zone", "Mars/Phobos").is_err());
        config.set("parallelism.default", "4").expect("valid");
        assert_eq!(super::parallelism(&config), 4);
        config.set("table.exec.resource.default-parallelism", "2").expect("valid");
        assert_eq!(super::parallelism(&config), 2);
    }
}
