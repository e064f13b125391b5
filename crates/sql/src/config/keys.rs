//! Declares the SQL configuration keys, with their defaults and checks.

use streamkeeper_dataflow::api::bad_rows::DEAD_LETTER_TABLE;
use streamkeeper_dataflow::config::{Kind, Setting, ignored, parse_memory_size, setting};
use streamkeeper_dataflow::data::key_group::MAX_MAX_PARALLELISM;
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;
use streamkeeper_sql_expr::models::MAX_CONCURRENCY;
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_types::zone::Zone;

use super::zone::{HOST_ZONE, JVM_ZONE, TIME_ZONE};
use crate::planner_config::{CONVERT_EQUALITY_DELETES, PLAN_VERSION};

/// TABLE, CHANGELOG or TABLEAU: how a SELECT is shown at a terminal.
pub const RESULT_MODE: &str = "sql-client.execution.result-mode";
/// STREAMING, BATCH or AUTOMATIC.
pub const RUNTIME_MODE: &str = "execution.runtime-mode";
pub(super) const DEFERRED_ERRORS_TIMEOUT: &str = "table.exec.deferred-errors.timeout";
pub(super) const MAX_PLAIN_TABLE_SIZE: &str = "table.exec.plain-table.max-size";
pub(super) const MINI_BATCH: &str = "table.exec.mini-batch.enabled";
pub(super) const MINI_BATCH_LATENCY: &str = "table.exec.mini-batch.allow-latency";
pub(super) const MINI_BATCH_SIZE: &str = "table.exec.mini-batch.size";
pub(super) const AGGREGATE_PHASES: &str = "table.optimizer.agg-phase-strategy";
pub(super) const SHARED_READER: &str = "materialized-table.shared-reader.enabled";
pub(crate) const STATE_TTL: &str = "table.exec.state.ttl";
pub(super) const PYTHON_EXECUTABLE: &str = "python.executable";
const PYTHON_CLIENT_EXECUTABLE: &str = "python.client.executable";
pub(super) const PYTHON_PATH: &str = "python.pythonpath";
pub(super) const PYTHON_FILES: &str = "python.files";
pub(super) const PYTHON_ARCHIVES: &str = "python.archives";
pub(super) const PYTHON_REQUIREMENTS: &str = "python.requirements";
pub(super) const PYTHON_TIMEOUT: &str = "python.fn-execution.timeout";
pub(super) const JAVA_EXECUTABLE: &str = "java.executable";
pub(super) const JAVA_OPTIONS: &str = "java.options";
pub(super) const JAVA_FLINK_JARS: &str = "java.flink-jars";
pub(super) const JAVA_CONNECTORS: &str = "java.connectors";
pub(super) const JAVA_CATALOGS: &str = "java.catalogs";
pub(super) const JAVA_TIMEOUT: &str = "java.fn-execution.timeout";
pub(super) const ASYNC_CONCURRENCY: &str = "table.exec.async-scalar.max-concurrent-operations";
pub(super) const ASYNC_TIMEOUT: &str = "table.exec.async-scalar.timeout";
pub(super) const ASYNC_RETRY_STRATEGY: &str = "table.exec.async-scalar.retry-strategy";
pub(super) const ASYNC_RETRY_DELAY: &str = "table.exec.async-scalar.retry-delay";
pub(super) const ASYNC_RETRIES: &str = "table.exec.async-scalar.max-attempts";
pub(super) const JARS: &str = "pipeline.jars";
pub(super) const JOB_PARAMETERS: &str = "pipeline.global-job-parameters";
pub(super) const PREDICT_CONCURRENCY: &str = "table.exec.async-ml-predict.max-concurrent-operations";
pub(super) const PREDICT_TIMEOUT: &str = "table.exec.async-ml-predict.timeout";
pub(super) const NOT_NULL_ENFORCER: &str = "table.exec.sink.not-null-enforcer";
pub(super) const TYPE_LENGTH_ENFORCER: &str = "table.exec.sink.type-length-enforcer";
pub(super) const NESTED_ENFORCER: &str = "table.exec.sink.nested-constraint-enforcer";
pub(super) const UPSERT_MATERIALIZE: &str = "table.exec.sink.upsert-materialize";
pub(super) const REQUIRE_ON_CONFLICT: &str = "table.exec.sink.require-on-conflict";
pub(super) const UPSERT_WRITE_AHEAD: &str = "table.exec.sink.upsert-write-ahead";
pub(crate) const CDC_EVENTS_DUPLICATE: &str = "table.exec.source.cdc-events-duplicate";
pub(super) const EARLY_FIRE_ENABLED: &str = "table.exec.emit.early-fire.enabled";
pub(super) const EARLY_FIRE_DELAY: &str = "table.exec.emit.early-fire.delay";
pub(super) const LATE_FIRE_ENABLED: &str = "table.exec.emit.late-fire.enabled";
pub(super) const LATE_FIRE_DELAY: &str = "table.exec.emit.late-fire.delay";
pub(super) const ALLOW_LATENESS: &str = "table.exec.emit.allow-lateness";
/// Only jobs below plan version 5 read this key.
pub(super) const NON_DETERMINISTIC_UPDATES: &str = "table.optimizer.non-deterministic-update.strategy";
pub(super) const DISABLED_RULES: &str = "table.optimizer.disabled-rules";
pub(super) const JOIN_REORDER: &str = "table.optimizer.join-reorder-enabled";
pub(super) const SORT_DEFAULT_LIMIT: &str = "table.exec.sort.default-limit";
pub(super) const LEGACY_CAST: &str = "table.exec.legacy-cast-behaviour";
pub(super) const COLUMN_EXPANSION: &str = "table.column-expansion-strategy";
pub(super) const EXCLUDE_DEFAULT_METADATA: &str = "EXCLUDE_DEFAULT_VIRTUAL_METADATA_COLUMNS";
pub(super) const EXCLUDE_ALIASED_METADATA: &str = "EXCLUDE_ALIASED_VIRTUAL_METADATA_COLUMNS";
/// [`LATEST_VERSION`] as text.
const DEFAULT_PLAN_VERSION: &str = "6";
const _: () =
    assert!(matches!(DEFAULT_PLAN_VERSION.as_bytes(), [digit] if *digit == b'0' + LATEST_VERSION as u8));
/// The key that `--resnapshot` sets.
pub const RESNAPSHOT: &str = "execution.resnapshot";
pub(super) const FORCE_RECOMPILE: &str = "table.plan.force-recompile";
/// Maximum number of rows that are buffered for the result of an updating query.
pub const MAX_RESULT_ROWS: &str = "sql-client.execution.max-table-result.rows";

/// The SQL configuration options.
pub const SETTINGS: &[Setting] = &[
    setting(
        streamkeeper_sql_parser::parser::DIALECT_KEY,
        Kind::Text,
        "default",
        "`postgres` reads queries in the [PostgreSQL dialect](../guides/postgres-dialect.md); any other value selects Flink SQL",
    ),
    setting(
TIME_ZONE,
        Kind::Checked(|value| Ok(check_time_zone(value)?)),
        "UTC",
        "session time zone for `TIMESTAMP_LTZ`: a [name or an offset](../sql/sql-types.md#time-zones), such as \
         `Europe/Berlin` or `GMT+08:00`, or `default` for the host's",
    ),
setting(JVM_ZONE, Kind::Text, "", "replaces the default of `table.local-time-zone`, as does `-Duser.timezone` in `env.java.opts.*`"),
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
    // Accept any value, because existing scripts set this key from before it had an effect.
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
        "when a keyed sink gets a [materializer](../sql/sql-changelogs.md#keyed-sinks); `NONE` means `AUTO` in a new job",
    )
    .otherwise("AUTO; NONE below plan version 3"),
    setting(CONVERT_EQUALITY_DELETES, Kind::Boolean, "true", "Iceberg sinks commit position deletes or deletion vectors instead of equality deletes"),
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
        "what the [undo log of an upsert \
         sink](../sql/sql-changelogs.md#upsert-sinks-after-a-failure) records; not in Flink",
    ),
    setting(
        CDC_EVENTS_DUPLICATE,
        Kind::Boolean,
        "false",
        "removes [duplicate change events](../sql/sql-changelogs.md#duplicate-change-events) from all keyed changelog sources, even in copies; an explicit `false` declares that a topic without a key has none",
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
        DISABLED_RULES,
        Kind::Checked(|value| Ok(check_rule_names(value)?)),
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
        Kind::Checked(|value| Ok(check_column_expansion(value)?)),
        "",
        "columns of a table that `*` omits: `EXCLUDE_DEFAULT_VIRTUAL_METADATA_COLUMNS`, \
         `EXCLUDE_ALIASED_VIRTUAL_METADATA_COLUMNS` (those with `FROM`), or both, separated by `;`",
    ),
    setting(
        PLAN_VERSION,
        Kind::Integer(0, LATEST_VERSION as i64),
        DEFAULT_PLAN_VERSION,
        "moves a restored job to a later [plan version](../operations/upgrading.md#plan-versions) than that of its state",
    ),
    setting(
        RESNAPSHOT,
        Kind::Boolean,
        "false",
        "a CDC job that starts without state [replaces the contents of its sinks](../connectors/resnapshot.md)",
    ),
    setting(FORCE_RECOMPILE, Kind::Boolean, "false", "COMPILE PLAN overwrites an existing file"),
    setting(
        DEAD_LETTER_TABLE,
        Kind::Text,
        "",
        "the table that receives the [bad rows](../guides/bad-rows.md) of an INSERT; without it, they fail the job",
    ),
    setting(
        DEFERRED_ERRORS_TIMEOUT,
        Kind::Duration,
        "5 s",
        "how long a [bad row](../guides/bad-rows.md) of updating input may wait for its correction; 0: it does not wait",
    ),
    setting(
        SHARED_READER,
        Kind::Boolean,
        "true",
        "a new materialized table [shares the reader](../connectors/shared-readers.md#materialized-tables) of its database",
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
    setting(
        PYTHON_REQUIREMENTS,
        Kind::Text,
        "",
        "a requirements file that pip installs for Python UDFs; `FILE#DIRECTORY` installs offline from that directory",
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
    // Ignored, because ML_PREDICT always preserves the order of rows.
    ignored("table.exec.async-ml-predict.output-mode"),
    setting(
        MINI_BATCH,
        Kind::Boolean,
        "",
        "`GROUP BY` emits [one change per key and batch](../sql/sql-changelogs.md#mini-batch), instead of one per row",
    )
    .otherwise("where the changes cannot be seen"),
    setting(MINI_BATCH_LATENCY, Kind::Duration, "0 ms", "how long rows may wait to form a larger mini-batch"),
    setting(
        MINI_BATCH_SIZE,
        Kind::Integer(-1, i64::MAX),
        "-1",
        "the rows after which a `GROUP BY` stops waiting for more; -1: only the latency limits a mini-batch",
    ),
    setting(
        AGGREGATE_PHASES,
        Kind::OneOf(&["AUTO", "ONE_PHASE", "TWO_PHASE"]),
        "AUTO",
        "whether rows are [aggregated before a shuffle](../sql/sql-optimizer.md#local-aggregation)",
    ),
];

fn check_time_zone(value: &str) -> Result<(), String> {
    if value == HOST_ZONE {
        return Ok(());
    }
    value.parse::<Zone>().map(|_| ()).map_err(|error| error.to_string())
}

fn check_rule_names(value: &str) -> Result<(), String> {
    let known: Vec<&str> = Feature::ALL.iter().map(|rule| rule.rule_name()).collect();
    match list_items(value).find(|name| *name != "all" && !known.contains(name)) {
        Some(unknown) => Err(format!("`{unknown}` is not a rule; the rules are {}", known.join(", "))),
        None => Ok(()),
    }
}

/// The items of a list in either of Flink's forms: `a;b` and `[a, b]`.
pub(super) fn list_items(list: &str) -> impl Iterator<Item = &str> {
    list.split([';', ',', '[', ']']).map(str::trim).filter(|item| !item.is_empty())
}

fn check_column_expansion(value: &str) -> Result<(), String> {
    let known = [EXCLUDE_DEFAULT_METADATA, EXCLUDE_ALIASED_METADATA];
    match list_items(value).find(|item| !known.iter().any(|known| known.eq_ignore_ascii_case(item))) {
        Some(unknown) => Err(format!("expected {}, but found {unknown}", known.join(" or "))),
        None => Ok(()),
    }
}
