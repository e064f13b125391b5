//! Declares the table options of `mysql-cdc`.

use streamkeeper_formats::declared::{OptionSpec, choice, fixed, flag, needless, only, secret, text};

use crate::db::cdc::{APPEND_ONLY, BLOCKS_CHECKPOINTS, DIVERGENCE_MODE, MAX_CHECKPOINT_DELAY, SNAPSHOT_ID};
use crate::db::values::{INFERRED_TYPES, LEGACY_CONVERSIONS, MARK_REPLACEMENTS, VERBATIM_TIMESTAMPS};

/// The option that names the tables which RENAME TABLE may swap in for a captured one.
pub(super) const IDENTICAL_COPIES: &str = "scan.table-swap.identical-copies";

/// The option that derives the changes of cascading foreign keys.
pub(super) const CASCADES: &str = "scan.cascades.enabled";

pub(super) const OPTIONS: &[OptionSpec] = &[
    text("hostname", "required", ""),
    text("port", "3306", ""),
    text("username", "required", ""),
    secret("password", "required", ""),
    text("database-name", "required", "a name or a regular expression, case-insensitive"),
    text(
        "table-name",
        "required",
        "a name or a regular expression; several tables with the same columns can match",
    ),
    text(
        "server-time-zone",
        "server setting",
        "the zone used to read a `timestamp` as TIMESTAMP, and a `datetime` as TIMESTAMP_LTZ: \
         `Asia/Shanghai`, `+08:00`",
    ),
    choice(
        "scan.startup.mode",
        &["initial", "latest-offset", "earliest-offset", "specific-offset", "timestamp", "snapshot"],
        "`initial` reads the snapshot and then the binlog, `snapshot` only the snapshot, and the others \
         only the binlog",
    ),
    text(
        "scan.startup.specific-offset.file",
        "none",
        "with the next option: the binlog offset of the start of a transaction",
    ),
    text("scan.startup.specific-offset.pos", "none", ""),
    text(
        "scan.startup.specific-offset.gtid-set",
        "none",
        "instead of file and position: the GTIDs of all transactions before the start",
    ),
    text("scan.startup.specific-offset.skip-events", "0", "only 0 is supported"),
    text("scan.startup.specific-offset.skip-rows", "0", "only 0 is supported"),
    text(
        "scan.startup.timestamp-millis",
        "none",
        "epoch milliseconds; the binlog has a precision of seconds",
    ),
    text("scan.incremental.snapshot.chunk.size", "8096", "rows per snapshot query"),
    text(
        IDENTICAL_COPIES,
        "none",
        "a regular expression for the names of tables that have the same rows as the captured table that they \
         replace by RENAME TABLE, such as `_.+_gho`",
    ),
    choice(
        DIVERGENCE_MODE,
        &["fail", "warn", "suspend"],
        "the response to [changes that the binlog lacks](#schema-changes), and to a newly read column that \
         already has values",
    ),
    BLOCKS_CHECKPOINTS,
    flag(
        CASCADES,
        "`true` with `initial`, unless append-only",
        "captures [foreign key cascades](#foreign-key-cascades)",
    ),
    SNAPSHOT_ID,
    APPEND_ONLY,
    LEGACY_CONVERSIONS,
    MARK_REPLACEMENTS,
    INFERRED_TYPES,
    VERBATIM_TIMESTAMPS,
    MAX_CHECKPOINT_DELAY,
    text("connect.timeout", "30 s", ""),
    text("connect.max-retries", "3", "retries after a lost connection"),
    text(
        "jdbc.properties.*",
        "none",
        "the parameters of a [URL](jdbc.md#mysql-and-mariadb), such as those of [TLS](jdbc.md#tls)",
    ),
    text("debezium.database.ssl.mode", "`preferred`", "alias of `jdbc.properties.sslMode`"),
    text("debezium.snapshot.mode", "none", "must agree with `scan.startup.mode`"),
    only("use.legacy.json.format", "false"),
    needless("chunk-key.even-distribution.factor.lower-bound"),
    needless("chunk-key.even-distribution.factor.upper-bound"),
    needless("chunk-meta.group.size"),
    needless("connection.pool.size"),
    needless("heartbeat.interval"),
    needless("scan.ddl-lookahead.enabled"),
    needless("scan.incremental.close-idle-reader.enabled"),
    needless("scan.incremental.snapshot.backfill.skip"),
    needless("scan.incremental.snapshot.chunk.key-column"),
    needless("scan.incremental.snapshot.enabled"),
    needless("scan.incremental.snapshot.unbounded-chunk-first.enabled"),
    needless("scan.newly-added-table.enabled"),
    needless("scan.parse.online.schema.changes.enabled"),
    needless("scan.snapshot.fetch.size"),
    needless("server-id"),
    // Debezium options that affect how values are fetched, but not the resulting column values.
    needless("debezium.bigint.unsigned.handling.mode"),
    needless("debezium.connect.keep.alive"),
    needless("debezium.connect.keep.alive.interval.ms"),
    needless("debezium.decimal.handling.mode"),
    needless("debezium.heartbeat.interval.ms"),
    needless("debezium.include.schema.changes"),
    needless("debezium.max.batch.size"),
    needless("debezium.max.queue.size"),
    needless("debezium.min.row.count.to.stream.results"),
    needless("debezium.poll.interval.ms"),
    needless("debezium.snapshot.fetch.size"),
    needless("debezium.snapshot.locking.mode"),
    fixed("debezium.binary.handling.mode", "bytes"),
    fixed("debezium.event.processing.failure.handling.mode", "fail"),
    fixed("debezium.skipped.operations", "none"),
    needless("debezium.tombstones.on.delete"),
    needless("debezium.database.server.name"),
    needless("debezium.topic.prefix"),
    needless("debezium.snapshot.max.threads"),
    fixed("debezium.snapshot.delay.ms", "0"),
    needless("debezium.incremental.snapshot.chunk.size"),
    needless("debezium.retriable.restart.connector.wait.ms"),
    fixed("debezium.time.precision.mode", "adaptive_time_microseconds"),
    fixed("debezium.event.deserialization.failure.handling.mode", "fail"),
    fixed("debezium.inconsistent.schema.handling.mode", "fail"),
    needless("debezium.database.history.store.only.captured.tables.ddl"),
    fixed("debezium.database.history.skip.unparseable.ddl", "false"),
    needless("debezium.include.query"),
    needless("debezium.max.queue.size.in.bytes"),
    needless("debezium.provide.transaction.metadata"),
    needless("debezium.snapshot.lock.timeout.ms"),
    fixed("scan.binlog.newly-added-table.enabled", "false"),
    needless("split-key.even-distribution.factor.lower-bound"),
    needless("split-key.even-distribution.factor.upper-bound"),
];
