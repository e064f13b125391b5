//! Declares the table options of `postgres-cdc`.

use streamkeeper_formats::declared::{OptionSpec, choice, fixed, flag, needless, secret, text};
use streamkeeper_formats::infinity::INFINITY;

use super::job_slot::SUFFIX_OPTION;
use super::temporary_slot::TEMPORARY_OPTION;
use crate::db::cdc::{APPEND_ONLY, BLOCKS_CHECKPOINTS, DIVERGENCE_MODE, MAX_CHECKPOINT_DELAY, SNAPSHOT_ID};
use crate::db::values::{INFERRED_TYPES, LEGACY_CONVERSIONS, MARK_REPLACEMENTS, VERBATIM_TIMESTAMPS};

pub(super) const OPTIONS: &[OptionSpec] = &[
    text("hostname", "required", ""),
    text("port", "5432", ""),
    text("username", "required", ""),
    secret("password", "required", ""),
    text("database-name", "required", ""),
    text("schema-name", "required", "a name or a pattern"),
    text("table-name", "required", "a name or a pattern; several tables with the same columns can match"),
    text(
        "slot.name",
        "required",
        "the replication slot, which is created if it does not exist. Each job needs its own",
    ),
    text(
        "slot.prefix",
        "none",
        "in place of `slot.name`, derives [a slot for each job](connections.md#replication-slots)",
    ),
    text(SUFFIX_OPTION, "none", "appended to `slot.name`; a materialized table sets it to get its own slot"),
    flag(TEMPORARY_OPTION, "`false`", "uses a [temporary slot](#temporary-slots) in place of `slot.name`"),
    choice(
        "changelog-mode",
        &["all", "upsert"],
        "`upsert` reads only the new row of each PRIMARY KEY, for tables without REPLICA IDENTITY \
         FULL. The job keeps the rows in state to derive the old values",
    ),
    choice(
        "scan.startup.mode",
        &["initial", "latest-offset", "committed-offset", "snapshot"],
        "`initial` reads a snapshot and then changes, `latest-offset` only new changes, \
         `committed-offset` changes from the slot's confirmed LSN, and `snapshot` only the snapshot",
    ),
    text(
        "scan.lsn-commit.checkpoints-num-delay",
        "3",
        "number of checkpoints before the latest that remain restorable; the server retains the WAL \
         for them",
    ),
    APPEND_ONLY,
    LEGACY_CONVERSIONS,
    MARK_REPLACEMENTS,
    INFERRED_TYPES,
    VERBATIM_TIMESTAMPS,
    MAX_CHECKPOINT_DELAY,
    SNAPSHOT_ID,
    INFINITY,
    text("connect.timeout", "30 s", ""),
    text("connect.max-retries", "3", "retries after a lost connection"),
    text("decoding.plugin.name", "`pgoutput`", "the only supported plugin"),
    text(
        "debezium.publication.name",
        "`dbz_publication`",
        "the publication of the captured tables. It is created, or the table is added to it",
    ),
    choice(
        "debezium.publication.autocreate.mode",
        &["filtered", "all_tables", "disabled"],
        "`all_tables` publishes all tables, and requires a superuser; `disabled` requires an \
         existing publication",
    ),
    flag(
        "debezium.slot.failover",
        "`false`",
        "uses a failover slot, which is synchronized to standbys so that the job survives a \
         failover; PostgreSQL 17 or later",
    ),
    text("debezium.database.sslmode", "`prefer`", "see [TLS](jdbc.md#tls), also for the next four"),
    text("debezium.database.sslrootcert", "none", ""),
    text("debezium.database.sslcert", "none", ""),
    text("debezium.database.sslkey", "none", ""),
    text("debezium.database.sslfactory", "none", ""),
    flag(
        "scan.include-partitioned-tables.enabled",
        "`true`",
        "partitioned tables are captured with either value",
    ),
    text("scan.catalog-check.interval", "5 s", "how often the job checks for DDL and new partitions"),
    choice(
        DIVERGENCE_MODE,
        &["fail", "warn", "suspend"],
        "what the job does after [changes that the WAL lacks](#schema-changes)",
    ),
    BLOCKS_CHECKPOINTS,
    flag(
        super::IGNORE_INHERITING_OPTION,
        "`false`, or `true` with `suspend`",
        "reads only a table's own rows, although `table-name` omits tables that inherit from it",
    ),
    text("debezium.snapshot.mode", "none", "must agree with `scan.startup.mode`"),
    text("debezium.slot.name", "none", "must equal `slot.name`"),
    needless("chunk-key.even-distribution.factor.lower-bound"),
    needless("chunk-key.even-distribution.factor.upper-bound"),
    needless("chunk-meta.group.size"),
    needless("connection.pool.size"),
    needless("heartbeat.interval.ms"),
    needless("scan.incremental.close-idle-reader.enabled"),
    needless("scan.incremental.snapshot.backfill.skip"),
    needless("scan.incremental.snapshot.chunk.key-column"),
    needless("scan.incremental.snapshot.chunk.size"),
    needless("scan.incremental.snapshot.enabled"),
    needless("scan.incremental.snapshot.unbounded-chunk-first.enabled"),
    needless("scan.newly-added-table.enabled"),
    needless("scan.snapshot.fetch.size"),
    needless("table-id.include-database"),
    // Debezium options that affect only performance, and not the data that is read.
    needless("debezium.database.tcpKeepAlive"),
    needless("debezium.heartbeat.interval.ms"),
    needless("debezium.max.batch.size"),
    needless("debezium.max.queue.size"),
    needless("debezium.max.queue.size.in.bytes"),
    needless("debezium.poll.interval.ms"),
    needless("debezium.provide.transaction.metadata"),
    needless("debezium.slot.max.retries"),
    needless("debezium.slot.retry.delay.ms"),
    needless("debezium.snapshot.fetch.size"),
    needless("debezium.snapshot.isolation.mode"),
    needless("debezium.snapshot.lock.timeout.ms"),
    needless("debezium.snapshot.locking.mode"),
    needless("debezium.status.update.interval.ms"),
    // Debezium options that ask for what happens anyway.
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
    fixed("debezium.slot.drop.on.stop", "false"),
    fixed("debezium.slot.drop_on_stop", "false"),
    fixed("debezium.plugin.name", "pgoutput"),
    needless("debezium.decimal.handling.mode"),
    fixed("debezium.time.precision.mode", "adaptive|adaptive_time_microseconds"),
    needless("debezium.include.schema.changes"),
    fixed("debezium.include.unknown.datatypes", "true"),
    needless("debezium.schema.refresh.mode"),
    fixed("debezium.flush.lsn.source", "true"),
];
