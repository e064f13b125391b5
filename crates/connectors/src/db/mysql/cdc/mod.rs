//! The `mysql-cdc` connector: a snapshot of MySQL or MariaDB tables, followed by their changes. It takes the
//! options of Flink CDC.
//!
//! - `reader`: reads one binlog for several SQL tables, its *outputs*; `pattern`: their tables; `failure`: their
//!   errors; `reader_progress`: their positions
//! - `prerequisites`: the server's settings; `setup`: the start position; `server`: queries to the server
//! - `follow`: streams the binlog, and reads snapshot `chunks` between its transactions; `window`: changes
//!   during a chunk; `progress`, `binlog_position`: the checkpointed position; `chunk_reader`: parallel queries
//! - `events`: binlog events; `compression`: compressed ones; `transactions`: filters committed transactions,
//!   buffering them; `xa`: finds prepared XA transactions
//! - `changes`: dispatches events; `emitter`: converts them to rows; `change_counter`: resumes inside a transaction
//! - `table_map`: a table's columns as the binlog records them; `statements`: DDL statements; `layout`: the
//!   columns that DDL defines; `tokenizer`: the SQL tokenizer; `added_columns`: columns that a job starts to
//!   read; `lookahead`: validates the columns that were fetched from the server; `labels`: ENUM and SET labels
//! - `harmless`: the statements that change no rows; `statement_writes`: all others; `indirect_writes`: the
//!   outputs that they can reach
//! - `binlog_values`, `packed`, `json`: decode binlog values into text; `projection`: converts that to batches
//! - `cascades`: derives the changes of `foreign_keys`, from the tables in `cascade_graph` and their rows in
//!   `cascade_index`, compared by `collations`; `cascade_events`, `cascade_scan` and `cascade_ddl` feed it, and
//!   `cascade_session` drives it; `cascade_resync` replaces the rows of a table that was indexed again
//! - `fence`: kills the snapshot queries of replaced readers
//! - `offline`: decodes a binlog without a server

mod added_columns;
mod binlog_position;
mod binlog_values;
mod cascade_ddl;
mod cascade_events;
mod cascade_graph;
mod cascade_index;
mod cascade_resync;
mod cascade_scan;
mod cascade_session;
mod cascades;
mod change_counter;
mod changes;
mod chunk_reader;
mod chunks;
mod collations;
mod column_type;
mod compression;
mod emitter;
mod events;
mod failure;
mod fence;
mod follow;
mod foreign_keys;
mod harmless;
mod indirect_writes;
pub(crate) mod inference;
mod json;
mod labels;
mod layout;
mod lookahead;
pub(crate) mod offline;
mod options;
mod packed;
mod pattern;
mod prerequisites;
mod progress;
mod projection;
mod reader;
mod reader_progress;
mod server;
mod setup;
mod statement_writes;
mod statements;
mod table_map;
mod tokenizer;
mod transactions;
mod window;
mod xa;

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, MetadataKeys, OptionMap, SourceConnector};
use streamkeeper_connector_api::sharing::Sharing;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::Options;
use streamkeeper_net::form::encode_component;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::zone::Zone;

use self::binlog_position::{Gtids, Offset};
use self::emitter::BinlogCaptureSpec;
use self::options::IDENTICAL_COPIES;
use self::pattern::{NamePattern, Pattern};
use self::progress::BinlogPosition;
use self::reader::BinlogReader;
use self::server::Server;
use crate::column_types::is_supported;
use crate::db::cdc::{
    self, APPEND_ONLY, CdcProjection, DivergenceMode, is_append_only, metadata_type, takes_snapshot,
};
use crate::db::mysql::client::Address;
use crate::db::mysql::values::zone;
use crate::db::values::{LEGACY_CONVERSIONS, ReadRules, VERBATIM_TIMESTAMPS};

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[options::OPTIONS],
    source: Some(SourceConnector::new(Fencing::Sessions, cdc::table_source::<BinlogReader>)),
    metadata: Some(MetadataKeys {
        keys: "'table_name', 'database_name', 'op_ts' and 'row_kind'",
        type_of: |key| if key == "schema_name" { None } else { metadata_type(key) },
        written: &[],
    }),
    gives_changes: |options| !is_append_only(options),
    ..Connector::new("mysql-cdc")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = crate::db::definition::may_select_local_zone;
    capabilities.operational_options = &[
        LEGACY_CONVERSIONS.name,
        VERBATIM_TIMESTAMPS.name,
        "hostname",
        "port",
        "connect.*",
        "debezium.database.ssl*",
        "scan.transaction.*",
        "scan.newly-added-table.enabled",
        "scan.divergence.*",
        "jdbc.properties.*",
        "scan.incremental.snapshot.*",
        options::IDENTICAL_COPIES,
        options::CASCADES,
        "scan.ddl-lookahead.enabled",
    ];
    capabilities.rereading = Some(cdc::REREADING);
    capabilities.replays_changes = true;
    capabilities.takes_snapshot = takes_snapshot;
    capabilities.legacy_conversions_option = Some(LEGACY_CONVERSIONS.name);
    capabilities.infer_schema = Some(inference::infer_schema);
    capabilities.is_cdc = true;
    capabilities.read_back = cdc::observe;
    capabilities.sharing =
        Some(Sharing { key: sharing_key, slot_option: None, create: cdc::shared_source::<BinlogReader> });
    capabilities.log_position = Some(log_position);
    capabilities
};

/// The startup mode, used when there is no checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MySqlStartupMode {
    /// Reads the snapshot, and then the binlog.
    Initial,
    /// Reads only the snapshot.
    Snapshot,
    /// Reads only new changes.
    Latest,
    /// Reads from the oldest available binlog, optionally skipping changes before a time in epoch
    /// milliseconds.
    Earliest(Option<i64>),
    At(BinlogPosition),
}

impl MySqlStartupMode {
    fn reads_binlog(&self) -> bool {
        *self != Self::Snapshot
    }
}

/// The parsed options of a `mysql-cdc` table.
#[derive(Clone)]
struct Settings {
    address: Address,
    /// The patterns of databases and tables, for messages.
    names: String,
    startup_mode: MySqlStartupMode,
    spec: BinlogCaptureSpec,
    /// The `server-time-zone` option. `None` uses the server's setting.
    zone: Option<Zone>,
    chunk_rows: usize,
    /// Whether the user has turned the derivation of cascades off.
    ignores_cascades: bool,
    derives_cascades: bool,
    /// Maximum number of retries after a lost connection.
    retries: u32,
}

fn parse_settings(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<Settings, ConnectorError> {
    // A SET column may be read as an array of its labels.
    let is_readable = |kind: &TypeKind| {
        is_supported(kind)
            || matches!(kind, TypeKind::Array(item) if matches!(item.kind, TypeKind::Varchar(_) | TypeKind::Char(_)))
    };
    if let Some(column) = table.columns.iter().find(|column| !is_readable(&column.data_type.kind)) {
        return Err(ConnectorError::invalid(format!(
            "table `{}`: connector 'mysql-cdc' does not support column `{}` of type {}",
            table.name, column.name, column.data_type
        )));
    }

    let zone = options.get("server-time-zone").map(|name| {
        name.parse::<Zone>().ok().ok_or_else(|| {
            options.invalid("server-time-zone", name, "a zone such as 'Asia/Shanghai' or '+08:00'")
        })
    });
    let chunk_rows = match options.number::<u32>("scan.incremental.snapshot.chunk.size")? {
        Some(0) => {
            return Err(options.invalid(
                "scan.incremental.snapshot.chunk.size",
                "0",
                "a positive number of rows",
            ));
        }
        rows => rows.unwrap_or(8096) as usize,
    };

    let has_kinds = !options.bool(APPEND_ONLY.name, false)?;
    let mut projection = CdcProjection::new(table, request, None, has_kinds)?;
    projection.rules = ReadRules::without_infinity(table, options)?;

    let mut address = address(&table.name, options)?;
    let mut zone = zone.transpose()?;
    if zone.is_none() && !projection.rules.is_legacy() {
        zone = zone::take_from_url(&parameters_url(options), &mut address, table.time_zone);
    }
    for name in &address.ignored {
        options.warn_ignored(&format!("jdbc.properties.{name}"));
    }

    let startup_mode = startup_mode(options)?;
    check_snapshot_mode(&startup_mode, options)?;
    let derives_cascades =
        options.bool(options::CASCADES, has_kinds && startup_mode == MySqlStartupMode::Initial)?;
    let settings = Settings {
        address,
        names: format!("{}.{}", options.required("database-name")?, options.required("table-name")?),
        startup_mode,
        derives_cascades,
        spec: BinlogCaptureSpec {
            pattern: table_pattern(options)?,
            projection: Arc::new(projection),
            key: table.primary_key.iter().map(|at| table.columns[*at].name.clone()).collect(),
            divergence: DivergenceMode::from_options(options)?.unwrap_or(DivergenceMode::Fail),
        },
        zone,
        chunk_rows,
        ignores_cascades: !options.bool(options::CASCADES, true)?,
        retries: options.number("connect.max-retries")?.unwrap_or(3),
    };
    options.finish()?;
    Ok(settings)
}

fn table_pattern(options: &Options<'_>) -> Result<Pattern, ConnectorError> {
    Ok(Pattern {
        database: parse_pattern("database-name", options)?,
        table: parse_pattern("table-name", options)?,
        identical_copies: match options.get(IDENTICAL_COPIES) {
            None | Some("") => NamePattern::Exact(String::new()),
            Some(_) => parse_pattern(IDENTICAL_COPIES, options)?,
        },
    })
}

/// Equal for the tables that can share a binlog connection.
fn sharing_key(options: &OptionMap) -> Option<String> {
    cdc::sharing_key(
        options,
        &["hostname", "port", "username", "jdbc.properties.*", "debezium.database.ssl*", "scan.startup.*"],
    )
}

/// The current end of the binlog of a table's server.
fn log_position(options: &OptionMap) -> OperatorResult<u64> {
    let address = address("", &Options::new("", CONNECTOR.name, options))
        .map_err(|error| OperatorError::fatal(error.to_string()))?;
    Ok(Server::open(&address)?.binlog_end()?.to_number())
}

/// Checks the server of a `mysql-cdc` table with these options, as a job does when it starts.
///
/// # Errors
/// When the server cannot be reached, or its binlog would lack changes of the table.
pub fn check_prerequisites(options: &OptionMap) -> OperatorResult<()> {
    let options = Options::new("", CONNECTOR.name, options);
    let invalid = |error: ConnectorError| OperatorError::fatal(error.to_string());
    let pattern = table_pattern(&options).map_err(invalid)?;
    let reads_binlog = startup_mode(&options).map_err(invalid)?.reads_binlog();
    let mut server = Server::open(&address("", &options).map_err(invalid)?)?;
    prerequisites::check_server(std::iter::once(&pattern), reads_binlog, &mut server).map(drop)
}

/// Compiles a required option into a case-insensitive regular expression that matches whole names.
fn parse_pattern(option: &str, options: &Options<'_>) -> Result<NamePattern, ConnectorError> {
    let text = options.required(option)?;
    NamePattern::parse(text)
        .map_err(|_| options.invalid(option, text, "a name, or a regular expression without lookaround"))
}

/// Rejects a Debezium snapshot mode that asks for other rows than `scan.startup.mode` reads.
fn check_snapshot_mode(start: &MySqlStartupMode, options: &Options<'_>) -> Result<(), ConnectorError> {
    const OPTION: &str = "debezium.snapshot.mode";
    let Some(mode) = options.get(OPTION) else { return Ok(()) };
    let agrees = match mode.to_ascii_lowercase().as_str() {
        "initial" | "when_needed" => *start == MySqlStartupMode::Initial,
        "initial_only" => *start == MySqlStartupMode::Snapshot,
        "never" | "no_data" | "schema_only" | "schema_only_recovery" => {
            !matches!(start, MySqlStartupMode::Initial | MySqlStartupMode::Snapshot)
        }
        _ => false,
    };
    if agrees { Ok(()) } else { options.refuse(OPTION, "set 'scan.startup.mode' instead") }
}

fn startup_mode(options: &Options<'_>) -> Result<MySqlStartupMode, ConnectorError> {
    Ok(match options.get("scan.startup.mode").map(str::to_ascii_lowercase).as_deref() {
        None | Some("initial") => MySqlStartupMode::Initial,
        Some("snapshot") => MySqlStartupMode::Snapshot,
        Some("latest-offset") => MySqlStartupMode::Latest,
        Some("earliest-offset") => MySqlStartupMode::Earliest(None),
        Some("timestamp") => {
            options.required("scan.startup.timestamp-millis")?;
            MySqlStartupMode::Earliest(options.number("scan.startup.timestamp-millis")?)
        }
        Some("specific-offset") => {
            MySqlStartupMode::At(specific_position(&options.within("scan.startup.specific-offset."))?)
        }
        Some(other) => {
            let modes = "initial, latest-offset, earliest-offset, specific-offset, timestamp or snapshot";
            return Err(options.invalid("scan.startup.mode", other, modes));
        }
    })
}

fn specific_position(options: &Options<'_>) -> Result<BinlogPosition, ConnectorError> {
    for name in ["skip-events", "skip-rows"] {
        if let Some(count) = options.get(name).filter(|count| *count != "0") {
            return Err(options.invalid(name, count, "0: reading must start at a transaction boundary"));
        }
    }
    if let Some(text) = options.get("gtid-set") {
        let gtids = Gtids::parse_mysql(text).or_else(|| Gtids::parse_mariadb(text));
        let gtids = gtids.ok_or_else(|| options.invalid("gtid-set", text, "a GTID set"))?;
        return Ok(BinlogPosition { gtids: Some(gtids), ..BinlogPosition::default() });
    }
    let file = options.required("file")?.to_owned();
    options.required("pos")?;
    let bytes = options.number::<u32>("pos")?.unwrap_or_default().max(4).into();
    Ok(BinlogPosition { offset: Offset { file, bytes }, ..BinlogPosition::default() })
}

/// A URL with the table's connection parameters.
fn parameters_url(options: &Options<'_>) -> String {
    let mode = options.get("debezium.database.ssl.mode").map(|mode| ("sslMode".to_owned(), mode.to_owned()));
    let parameters = mode.into_iter().chain(options.within("jdbc.properties.").rest());
    let parameters: Vec<String> =
        parameters.map(|(name, value)| format!("{name}={}", encode_component(&value))).collect();
    format!("///?{}", parameters.join("&"))
}

/// Parses the server's address and credentials.
fn address(table: &str, options: &Options<'_>) -> Result<Address, ConnectorError> {
    let mut address = Address::of_url(&parameters_url(options)).map_err(|expected| {
        ConnectorError::invalid(format!("table `{table}`: 'jdbc.properties.*' is not {expected}"))
    })?;

    address.hosts = vec![(options.required("hostname")?.to_owned(), options.number("port")?.unwrap_or(3306))];
    options.required("username")?.clone_into(&mut address.user);
    address.password = Some(options.required("password")?.to_owned());
    address.connect_timeout = options.duration("connect.timeout", address.connect_timeout)?;

    // Use a long timeout, because a query may wait for a table that is being altered.
    address.answer_timeout.get_or_insert(Duration::from_secs(600));
    // Make queries return values as stored, so that they match the binlog.
    address.settings.push("time_zone = '+00:00', sql_mode = '', character_set_results = NULL".to_owned());
    Ok(address)
}
