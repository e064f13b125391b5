//! The `postgres-cdc` connector: a snapshot of PostgreSQL tables, followed by their changes. It takes the
//! options of Flink CDC.
//!
//! One reader serves several SQL tables, its *members*. A member captures the PostgreSQL tables that its
//! options match, and has its own checkpointed progress.
//!
//! - `reader`: the entry point; `attempt`: one run of it; `follow`: reads the snapshots, and then the WAL
//! - `session`: opens connections; `prerequisites`: checks the server; `bounded`: the `snapshot` mode
//! - `start`: starts new members; `setup`: checks the tables and their `columns`; `publication`, `slot`,
//!   `temporary_slot`: create these; `identity`: detects a different server or table
//! - `progress`: a member's checkpointed position; `shared_progress`: that of all members
//! - `catalog`: the checkpointed table definitions; `catalog_query`, `catalog_watch`: read the current ones;
//!   `drift`, `added_columns`, `rewrites`: check changes to them; `membership`: adds and removes partitions
//! - `snapshot`: reads tables in parallel as of the start LSN; `range_scan`: reads a key range, in
//!   `key_order`; `rewind`: undoes later changes of the transactions that are visible according to `visibility`
//! - `withheld_keys`: the keys whose latest row is a bad row; `row_fetcher`: reads values that the WAL omits
//! - `stream`: the replication stream; `pgoutput`: its messages; `router`, `relations`: map them to members;
//!   `changes`: converts them to rows; `deferred`: reorders those of deferrable keys; `rows`: builds
//!   batches
//! - `fence`: terminates the sessions of replaced readers
//! - `orphaned_slots`: orphaned replication slots; `job_slot`: the slot of a materialized table's job
//!
//! [`cdc`] emits the batches, and reports the position of completed checkpoints so that it
//! can be confirmed to the server.

mod added_columns;
mod attempt;
mod bounded;
mod catalog;
mod catalog_query;
mod catalog_watch;
mod changes;
mod columns;
mod deferred;
mod drift;
mod fence;
mod follow;
mod identity;
pub(crate) mod inference;
pub(crate) mod job_slot;
mod key_order;
mod membership;
mod options;
pub mod orphaned_slots;
mod pgoutput;
pub mod prerequisites;
mod progress;
mod publication;
mod range_scan;
mod reader;
mod relations;
mod resnapshot;
mod rewind;
mod rewrites;
mod router;
mod row_fetcher;
mod rows;
mod session;
mod setup;
mod shared_progress;
mod slot;
mod snapshot;
mod start;
mod stream;
mod temporary_slot;
mod visibility;
mod withheld_keys;

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_connector_api::backfill::Rereading;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, MetadataKeys, OptionMap, SourceConnector};
use streamkeeper_connector_api::sharing::Sharing;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::TypeKind;

use self::reader::WalReader;
use self::relations::{Mode, WalCaptureSpec};
use self::temporary_slot::TEMPORARY_OPTION;
use crate::column_types::is_supported;
use crate::db::cdc::{
    self, APPEND_ONLY, CdcProjection, DivergenceMode, SNAPSHOT_ID, is_append_only, metadata_type,
    takes_snapshot,
};
use crate::db::postgres::client::{Address, Connection, Tls};
use crate::db::values::{LEGACY_CONVERSIONS, ReadRules, VERBATIM_TIMESTAMPS};

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[options::OPTIONS],
    source: Some(SourceConnector::new(Fencing::Sessions, cdc::table_source::<WalReader>)),
    metadata: Some(MetadataKeys { keys: METADATA_KEYS, type_of: metadata_type, written: &[] }),
    gives_changes: |options| !is_append_only(options),
    gives_upserts: |options| is_upsert(options) && !is_append_only(options),
    ..Connector::new("postgres-cdc")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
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
        "slot.*",
        "decoding.plugin.name",
        "debezium.slot.*",
        "debezium.publication.autocreate.mode",
        "scan.lsn-commit.*",
        "scan.catalog-check.interval",
    ];
    capabilities.rereading = Some(Rereading { isolate: job_slot::assign_to_backfill, ..cdc::REREADING });
    capabilities.replays_changes = true;
    capabilities.takes_snapshot = takes_snapshot;
    capabilities.legacy_conversions_option = Some(LEGACY_CONVERSIONS.name);
    capabilities.infer_schema = Some(inference::infer_schema);
    capabilities.identify = Some(identity::identify_table);
    capabilities.is_cdc = true;
    capabilities.reset_position = resnapshot::drop_slot;
    capabilities.resumes_without_old_rows = true;
    capabilities.retains_wal = true;
    capabilities.read_back = |options| {
        cdc::observe(options);
        options.insert(TEMPORARY_OPTION.to_owned(), "true".to_owned());
        options.insert("debezium.publication.autocreate.mode".to_owned(), "disabled".to_owned());
        options.remove("debezium.slot.failover");
    };
    capabilities.sharing = Some(Sharing {
        key: sharing_key,
        slot_option: Some("slot.name"),
        create: cdc::shared_source::<WalReader>,
    });
    capabilities.log_position = Some(log_position);
    capabilities
};

const DEFAULT_PORT: u16 = 5432;
const MAX_SLOT_SUFFIX_CHARS: usize = 40;
const IGNORE_INHERITING_OPTION: &str = "scan.divergence.ignore-inheriting-tables";

const METADATA_KEYS: &str = "'table_name', 'schema_name', 'database_name', 'op_ts' and 'row_kind'";

/// The startup mode, used when there is no checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PostgresStartupMode {
    /// Reads the snapshot, and then the WAL.
    Initial,
    /// Reads only the snapshot.
    Snapshot,
    /// Reads only new changes.
    Latest,
    /// Reads from the slot's confirmed LSN.
    Committed,
}

impl PostgresStartupMode {
    /// Whether any new slot will do.
    fn creates_slot(self) -> bool {
        matches!(self, Self::Initial | Self::Latest)
    }
}

/// Whether and how the publication is created automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Publication {
    /// The job publishes the captured tables.
    Tables,
    /// The job publishes all tables.
    All,
    /// The user must create the publication.
    Existing,
}

/// The parsed options of a `postgres-cdc` table.
#[derive(Clone)]
struct Settings {
    address: Address,
    /// The schema name or pattern.
    schema: String,
    /// The table name or pattern.
    table: String,
    slot: String,
    /// The slot name suffix to use if the job starts without a checkpoint.
    slot_suffix: String,
    is_slot_temporary: bool,
    /// Whether the snapshot replaces the rows of an earlier one.
    is_reread: bool,
    /// Whether to create a failover slot, which is synchronized to standbys.
    failover: bool,
    publication: String,
    create: Publication,
    start: PostgresStartupMode,
    spec: WalCaptureSpec,
    /// Whether the user has chosen to omit the rows of inheriting tables.
    ignores_inheriting_tables: bool,
    catalog_check_interval: Duration,
    /// Maximum number of retries after a lost connection.
    retries: u32,
    /// The number of completed checkpoints, besides the latest, for which the server retains the WAL.
    retained_checkpoints: usize,
}

impl Settings {
    fn endpoint(&self) -> String {
        self.address.place()
    }

    /// Whether an error of this table suspends it, instead of failing the job.
    fn suspends(&self) -> bool {
        self.spec.divergence == DivergenceMode::Suspend
    }
}

/// Tables with equal keys can share a reader.
fn sharing_key(options: &OptionMap) -> Option<String> {
    let mut names = vec![
        "hostname",
        "port",
        "database-name",
        "username",
        "debezium.database.ssl*",
        "debezium.publication.*",
        "debezium.slot.failover",
        TEMPORARY_OPTION,
        LEGACY_CONVERSIONS.name,
    ];
    if options.get("scan.startup.mode").is_some_and(|mode| mode.eq_ignore_ascii_case("committed-offset")) {
        names.push("slot.name");
    }

    let mut options = options.clone();
    options.entry("port".to_owned()).or_insert_with(|| DEFAULT_PORT.to_string());
    cdc::sharing_key(&options, &names)
}

/// A WAL position after all visible transactions, which a reader reaches even if the database is idle.
fn log_position(options: &OptionMap) -> OperatorResult<u64> {
    let address = address_of(options).map_err(OperatorError::fatal)?;
    let operation = format!("{}: cannot write a marker to the WAL", address.place());
    let rows = Connection::open(&address).and_then(|mut connection| connection.query(setup::MARKER_QUERY));
    let rows = rows.map_err(|error| error.during(&operation))?;
    let position = setup::first_value(&rows).and_then(pgoutput::parse_lsn);
    position.ok_or_else(|| OperatorError::fatal(format!("{operation}: the server returned no position")))
}

fn is_readable(kind: &TypeKind) -> bool {
    match kind {
        TypeKind::Array(element) => is_readable(&element.kind),
        kind => is_supported(kind),
    }
}

fn is_upsert(options: &OptionMap) -> bool {
    options.get("changelog-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("upsert"))
}

fn parse_settings(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<Settings, ConnectorError> {
    let address = address(&table.name, options)?;
    if let Some(plugin) = options.get("decoding.plugin.name").filter(|plugin| *plugin != "pgoutput") {
        return Err(options.invalid(
            "decoding.plugin.name",
            plugin,
            "pgoutput, which is built into every server",
        ));
    }

    let start = match options.get("scan.startup.mode").map(str::to_ascii_lowercase).as_deref() {
        None | Some("initial") => PostgresStartupMode::Initial,
        Some("snapshot") => PostgresStartupMode::Snapshot,
        Some("latest-offset") => PostgresStartupMode::Latest,
        Some("committed-offset") => PostgresStartupMode::Committed,
        Some(other) => {
            let modes = "initial, latest-offset, committed-offset or snapshot";
            return Err(options.invalid("scan.startup.mode", other, modes));
        }
    };

    let mode = match options.get("changelog-mode").map(str::to_ascii_lowercase).as_deref() {
        None | Some("all") => Mode::All,
        Some("upsert") if table.primary_key.is_empty() => {
            let name = &table.name;
            return Err(ConnectorError::invalid(format!(
                "Primary key must be present when upsert mode is selected (table `{name}`)."
            )));
        }
        Some("upsert") => Mode::Upsert,
        Some(other) => return Err(options.invalid("changelog-mode", other, "all or upsert")),
    };
    options.bool("scan.include-partitioned-tables.enabled", true)?;
    if let Some(column) = table.columns.iter().find(|column| !is_readable(&column.data_type.kind)) {
        return Err(ConnectorError::invalid(format!(
            "table `{}`: connector 'postgres-cdc' does not support column `{}` of type {}",
            table.name, column.name, column.data_type
        )));
    }

    let debezium = options.within("debezium.");
    let (publication, create) = publication(&debezium)?;
    let has_kinds = !options.bool(APPEND_ONLY.name, false)?;
    let mut projection = CdcProjection::new(table, request, Some(&address.database), has_kinds)?;
    projection.marks_unchanged = mode == Mode::Upsert && has_kinds;
    projection.rules = ReadRules::from_options(table, options)?;
    let divergence = DivergenceMode::from_options(options)?.unwrap_or(DivergenceMode::Fail);
    let settings = Settings {
        schema: options.required("schema-name")?.to_owned(),
        table: options.required("table-name")?.to_owned(),
        slot: options.required("slot.name")?.to_owned(),
        slot_suffix: options.get(job_slot::SUFFIX_OPTION).unwrap_or_default().to_owned(),
        is_slot_temporary: options.bool(TEMPORARY_OPTION, false)?,
        is_reread: options.get(SNAPSHOT_ID.name).is_some(),
        failover: debezium.bool("slot.failover", false)?,
        publication,
        create,
        start,
        spec: WalCaptureSpec {
            mode,
            projection: Arc::new(projection),
            key: table.primary_key.iter().map(|at| table.columns[*at].name.clone()).collect(),
            skips_snapshot: matches!(start, PostgresStartupMode::Latest | PostgresStartupMode::Committed),
            divergence,
        },
        ignores_inheriting_tables: options
            .bool(IGNORE_INHERITING_OPTION, divergence == DivergenceMode::Suspend)?,
        catalog_check_interval: options.duration("scan.catalog-check.interval", Duration::from_secs(5))?,
        retries: options.number("connect.max-retries")?.unwrap_or(3),
        retained_checkpoints: options.number("scan.lsn-commit.checkpoints-num-delay")?.unwrap_or(3),
        address,
    };

    let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    if settings.slot.is_empty() || !settings.slot.chars().all(is_name_char) {
        return Err(options.invalid(
            "slot.name",
            &settings.slot,
            "a name of lower-case letters, digits and underscores",
        ));
    }
    if settings.slot_suffix.len() > MAX_SLOT_SUFFIX_CHARS || !settings.slot_suffix.chars().all(is_name_char) {
        let expected = format!("at most {MAX_SLOT_SUFFIX_CHARS} lower-case letters, digits and underscores");
        return Err(options.invalid(job_slot::SUFFIX_OPTION, &settings.slot_suffix, &expected));
    }
    if settings.is_slot_temporary && start == PostgresStartupMode::Committed {
        let expected = "false in 'committed-offset' mode, which reads the slot that 'slot.name' names";
        return Err(options.invalid(TEMPORARY_OPTION, "true", expected));
    }
    check_repeated_options(options, &settings)?;
    options.finish()?;
    Ok(settings)
}

/// Rejects Debezium options that contradict the connector's own.
fn check_repeated_options(options: &Options<'_>, settings: &Settings) -> Result<(), ConnectorError> {
    if options.get("debezium.slot.name").is_some_and(|name| name != settings.slot) {
        options.refuse("debezium.slot.name", "set only 'slot.name'")?;
    }

    let Some(mode) = options.get("debezium.snapshot.mode") else { return Ok(()) };
    let agrees = match mode.to_ascii_lowercase().as_str() {
        "initial" | "exported" => settings.start == PostgresStartupMode::Initial,
        "initial_only" => settings.start == PostgresStartupMode::Snapshot,
        "never" | "no_data" => settings.spec.skips_snapshot,
        _ => false,
    };
    if agrees { Ok(()) } else { options.refuse("debezium.snapshot.mode", "set 'scan.startup.mode' instead") }
}

/// The address and credentials in a table's options.
fn address_of(table_options: &OptionMap) -> Result<Address, ConnectorError> {
    let options = Options::new("", CONNECTOR.name, table_options);
    options.declare("", CONNECTOR.options);
    address("", &options)
}

/// Parses the database's address and credentials.
fn address(table: &str, options: &Options<'_>) -> Result<Address, ConnectorError> {
    let port = options.number::<u16>("port")?.unwrap_or(DEFAULT_PORT);
    let mut address = Address::new(options.required("hostname")?, port, options.required("database-name")?);
    options.required("username")?.clone_into(&mut address.user);
    address.password = Some(options.required("password")?.to_owned());
    address.connect_timeout = options.duration("connect.timeout", Duration::from_secs(30))?;
    let debezium = options.within("debezium.");
    let ssl = ["sslmode", "sslrootcert", "sslcert", "sslkey", "sslfactory"];
    let ssl = ssl.map(|name| (name, debezium.get(&format!("database.{name}"))));
    address.tls =
        Tls::new(ssl.into_iter().filter_map(|(name, value)| Some((name, value?)))).map_err(|expected| {
            ConnectorError::invalid(format!("table `{}`: 'debezium.database.ssl…' is not {expected}", table))
        })?;
    Ok(address)
}

/// Parses the publication's name and creation mode. The default differs from Debezium's FOR ALL TABLES, which
/// needs a superuser and blocks updates of tables without a key.
fn publication(debezium: &Options<'_>) -> Result<(String, Publication), ConnectorError> {
    let create = match debezium.get("publication.autocreate.mode") {
        None | Some("filtered") => Publication::Tables,
        Some("all_tables") => Publication::All,
        Some("disabled") => Publication::Existing,
        Some(other) => {
            let modes = "filtered, all_tables or disabled";
            return Err(debezium.invalid("publication.autocreate.mode", other, modes));
        }
    };
    Ok((debezium.get("publication.name").unwrap_or("dbz_publication").to_owned(), create))
}
