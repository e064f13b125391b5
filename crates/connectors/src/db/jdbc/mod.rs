//! The `jdbc` connector for database tables. It takes the options of Flink's JDBC connector.
//!
//! - `catalog`: a server's tables as a catalog
//! - `clause`: predicate pushdown; `condition`: one pushed-down comparison
//! - `contents`: truncates a table, and replaces its rows
//! - `database`: a table; `stored`: its real columns; `decoder`: converts its rows
//! - `key_form`: the keys that a column keeps distinct
//! - `legacy`: the notations of older plan versions
//! - `dialect`: the differences between databases, implemented by `postgres` and `mysql`
//! - `postgres_writer`, `mysql_writer`: write rows; `copy_text`: PostgreSQL's `COPY` text format
//! - `source`: scans a table; `scan_partitions`: partitioned scans
//! - `lookup`: lookups by key; `postgres_lookup`, `mysql_lookup`: their queries
//! - `sink`: writes rows, as upserts if there is a primary key; `pool`: the connections that sinks share
//! - `fence`: keeps a replaced sink from writing
//! - `target`: the constraints of a sink's table; `postgres_target`, `mysql_target`: their queries

mod catalog;
mod clause;
mod condition;
mod contents;
mod copy_text;
mod database;
mod decoder;
mod dialect;
mod fence;
mod key_form;
mod legacy;
mod lookup;
mod mysql;
mod mysql_lookup;
mod mysql_target;
mod mysql_writer;
mod pool;
mod postgres;
mod postgres_lookup;
mod postgres_target;
mod postgres_writer;
mod scan_partitions;
mod sink;
mod source;
mod stored;
mod target;

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::backfill::Rereading;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::catalog::ExternalTable;
use streamkeeper_connector_api::connector::{Connector, Lookup, SinkConnector, SourceConnector};
use streamkeeper_connector_api::contents::ContentsSupport;
use streamkeeper_connector_api::table::{
    ChangelogSupport, ScanRequest, ScanTable, SinkRequest, TableDescriptor,
};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::declared::{OptionSpec, choice, fixed, flag, ignored, needless, secret, text};
use streamkeeper_formats::infinity::INFINITY;
use streamkeeper_formats::options::{Options, TableUsage};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::pushdown::Pushdown;

pub(crate) use self::catalog::open_catalog;
use self::database::{JdbcTable, REPLICA_MODE};
use self::scan_partitions::ScanPartitioning;
use self::sink::{CASCADE, DELIVERY_GUARANTEE, JdbcSink, LAG_TIMEOUT, ON_TIMEOUT, RELATED_TABLES};
use self::source::JdbcSource;
use crate::db::definition::{Vendor, common_definition};
use crate::db::identity::{mysql_table, postgres_table};
use crate::db::values::{INFERRED_TYPES, LEGACY_CONVERSIONS, MARK_REPLACEMENTS, VERBATIM_TIMESTAMPS};
use crate::upsert::merging_updates;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[OPTIONS, lookup::OPTIONS],
    source: Some(SourceConnector::new(Fencing::Unneeded, |table, request, options| {
        table_source(table, request, None, options)
    })),
    lookup: Lookup::Follows(lookup::table_lookup),
    sink: Some(SinkConnector {
        accepts: |table| match table.primary_key.is_empty() {
            true => ChangelogSupport::InsertOnly,
            false => ChangelogSupport::Upsert,
        },
        keys: |table| (!table.primary_key.is_empty()).then(|| table.primary_key.clone()),
        ..SinkConnector::new(Fencing::Sessions, |table, request, options| {
            table_sink(table, request, options, false)
        })
    }),
    ..Connector::new("jdbc")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = crate::db::definition::may_select_local_zone;
    capabilities.operational_options = &[
        LEGACY_CONVERSIONS.name,
        VERBATIM_TIMESTAMPS.name,
        REPLICA_MODE,
        "sink.buffer-flush.*",
        "sink.max-retries",
        "sink.related-tables*",
        "scan.partition.num",
    ];
    capabilities.rereading = Some(Rereading::ALWAYS);
    capabilities.infer_schema = Some(infer_schema);
    capabilities.identify = Some(identify);
    capabilities.url_option = Some("url");
    capabilities.pushdown =
        Some(|table, request, pushdown, options| table_source(table, request, Some(pushdown), options));
    capabilities.legacy_conversions_option = Some(LEGACY_CONVERSIONS.name);
    capabilities.uses_commit_interval = true;
    capabilities.needs_every_change = false;
    capabilities.ignores_insert_order = true;
    capabilities.contents = Some(CONTENTS);
    capabilities.target_options = &["url", "table-name"];
    capabilities.related_tables_option = Some((RELATED_TABLES, "table-name"));
    capabilities
};

const CONTENTS: ContentsSupport = ContentsSupport {
    open: |table, options| Ok(Box::new(JdbcTable::from_options(table, options)?)),
    replacing_sink: |table, request, options| table_sink(table, request, options, true),
};

/// Maximum number of partitions in a scan. Each is one query.
const MAX_SCAN_PARTITIONS: u32 = 10_000;

const OPTIONS: &[OptionSpec] = &[
    text(
        "url",
        "required",
        "`jdbc:postgresql://HOST:PORT/DATABASE`, or the same with `mysql` or `mariadb`; \
         [parameters](#tls) follow a `?`",
    ),
    text("table-name", "required", "may be qualified with a schema: `sales.orders`"),
    text("username", "from the URL", ""),
    secret("password", "from the URL", ""),
    text(
        "scan.partition.column",
        "none",
        "numeric column whose ranges are read in parallel; used with the next three options. Rows \
         outside the bounds are read as well",
    ),
    text("scan.partition.num", "none", "number of partitions"),
    text("scan.partition.lower-bound", "none", ""),
    text("scan.partition.upper-bound", "none", ""),
    INFINITY,
    LEGACY_CONVERSIONS,
    MARK_REPLACEMENTS,
    INFERRED_TYPES,
    VERBATIM_TIMESTAMPS,
    text(
        DELIVERY_GUARANTEE,
        "[automatic](#exactly-once-appends)",
        "`exactly-once` commits appended rows at checkpoints; `at-least-once` writes them at once",
    ),
    text("sink.buffer-flush.max-rows", "5000", "flushes when this many rows are buffered"),
    text(
        "sink.buffer-flush.interval",
        "adaptive",
        "flush interval, by default 20 ms to 1 s with the server's speed, and 1 ms after a pause; 0 flushes only on the row limit and at checkpoints",
    ),
    text("sink.max-retries", "3", "retries after transient database errors, with increasing backoff"),
    flag(REPLICA_MODE, "`false`", "writes [as a replica does](#replica-mode), without triggers"),
    text(
        RELATED_TABLES,
        "the job's tables; none below plan version 4",
        "`;`-separated tables whose changes the sink [waits for](#unique-and-foreign-keys)",
    ),
    text(LAG_TIMEOUT, "1 min", "how long a change waits for them; 12 times as long while input arrives"),
    choice(ON_TIMEOUT, &["FAIL", "BAD-ROW"], "`BAD-ROW` permits dead letters, also of late rows"),
    choice(CASCADE, &["NONE", "UPDATES", "ALL"], "the changes that may cascade to them"),
    needless("connection.max-retry-timeout"),
    needless("driver"),
    needless("scan.auto-commit"),
    needless("scan.fetch-size"),
    ignored("scan.parallelism"),
    ignored("sink.parallelism"),
    fixed("filter.handling.policy", "always"),
];

fn infer_schema(table: &TableDescriptor, options: &Options<'_>) -> Result<ExternalTable, ConnectorError> {
    let database = JdbcTable::from_options(table, options)?;
    let vendor = Vendor::of_url(&database.redacted_url);
    let definition = database.dialect.connect().and_then(|mut session| {
        common_definition(vendor, std::slice::from_ref(&database.table), |query| session.query(query))
    });
    definition.map_err(|failure| ConnectorError::invalid(failure.during(&database.redacted_url).to_string()))
}

fn identify(
    table: &TableDescriptor,
    usage: TableUsage,
    options: &Options<'_>,
) -> OperatorResult<Option<TableIdentity>> {
    let database = JdbcTable::from_options(table, options).map_err(OperatorError::fatal)?;
    let identify_table = match Vendor::of_url(&database.redacted_url) {
        Vendor::Postgres => postgres_table,
        Vendor::MySql if usage == TableUsage::Sink => mysql_table,
        // A scan can continue on a replica, which has another UUID.
        Vendor::MySql => return Ok(None),
    };

    let parts = Vec::from_iter(options.required("table-name").map_err(OperatorError::fatal)?.split('.'));
    let session =
        if usage == TableUsage::Sink { database.connect_to_write() } else { database.dialect.connect() };
    let identity = session.and_then(|mut session| identify_table(&mut |query| session.query(query), &parts));
    identity.map(Some).map_err(|error| database.operation_error("cannot identify it", error))
}

fn table_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    pushdown: Option<&Pushdown>,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    let database = JdbcTable::from_options(table, options)?;

    let bound =
        |name: &str| options.number::<i64>(name)?.map_or_else(|| options.required(name).map(|_| 0), Ok);
    let partitioning = match options.get("scan.partition.column") {
        None => None,
        Some(column) => Some(ScanPartitioning {
            column: column.to_owned(),
            count: match options.number("scan.partition.num")? {
                Some(count @ 1..=MAX_SCAN_PARTITIONS) => count,
                Some(count) => {
                    let expected = format!("from 1 to {MAX_SCAN_PARTITIONS}");
                    return Err(options.invalid("scan.partition.num", &count.to_string(), &expected));
                }
                None => options.required("scan.partition.num").map(|_| 1)?,
            },
            bounds: (bound("scan.partition.lower-bound")?, bound("scan.partition.upper-bound")?),
        }),
    };
    options.finish()?;

    let description = format!("jdbc {} ({})", database.redacted_url, database.table);
    let mut source = JdbcSource::new(database, table, request, partitioning)?;
    if let Some(pushdown) = pushdown {
        source.push_down(&pushdown.predicate);
    }
    Ok(ScanTable { source: Arc::new(source), description })
}

fn table_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
    is_resnapshot: bool,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let database = JdbcTable::from_options(table, options)?;
    let description = format!("jdbc {} ({})", database.redacted_url, database.table);
    let sink = JdbcSink::new(database, table, request, options, is_resnapshot)?;
    Ok((merging_updates(Arc::new(sink), &table.primary_key, request), description))
}
