//! The capabilities that a connector declares to the planner.
//!
//! Invariant: the defaults are conservative. Omitting a declaration can cost speed or a feature, but never
//! correct results.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_formats::options::{Options, TableUsage};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::pushdown::Pushdown;

use crate::backfill::Rereading;
use crate::catalog::ExternalTable;
use crate::connector::{Connector, OptionMap};
use crate::contents::ContentsSupport;
use crate::sharing::Sharing;
use crate::statistics::TableStatistics;
use crate::table::{ScanRequest, ScanTable, TableDescriptor};

/// The value of [`Capabilities::legacy_conversions_option`] for the notations of plan version 4.
pub const LEGACY_NOTATIONS: &str = "notations";

/// Like [`Connector::source`], but applies a [`Pushdown`] in place of the request's filters.
pub type PushdownFn =
    fn(&TableDescriptor, &ScanRequest, &Pushdown, &Options<'_>) -> Result<ScanTable, ConnectorError>;

/// Estimates the contents of a table. Returns `None` if the table is unbounded, or its size is unknown.
pub type StatisticsFn = fn(&TableDescriptor, &Options<'_>) -> OperatorResult<Option<TableStatistics>>;

/// Reads some consecutive rows of the physical columns with the given indices. Returns `None` if that is not cheap.
pub type SampleFn = fn(&TableDescriptor, &[usize], &Options<'_>) -> OperatorResult<Option<RecordBatch>>;

/// Reads the columns and keys of a table from the external system. The result's options are those that the table
/// needs besides its own, such as the delimiter of its files.
pub type InferSchemaFn = fn(&TableDescriptor, &Options<'_>) -> Result<ExternalTable, ConnectorError>;

/// Asks the server which table the options denote. The identity must survive restarts, `ALTER TABLE`, and the
/// replacement of the table's contents. A scanned table's identity may change only if a source cannot continue from
/// its stored position. Returns `None` if the server has nothing that stable.
pub type IdentifyFn = fn(&TableDescriptor, TableUsage, &Options<'_>) -> OperatorResult<Option<TableIdentity>>;

/// The optional features and the guarantees of a [`Connector`]. Start with [`Capabilities::new`], and set the
/// fields that apply.
#[derive(Debug, Clone, Copy)]
pub struct Capabilities {
    /// Creates a source that prunes its input by a predicate tree and by nested projections. Default: none.
    pub pushdown: Option<PushdownFn>,
    /// Provides the statistics by which joins are ordered. Default: none.
    pub statistics: Option<StatisticsFn>,
    /// Provides the rows from which the distinct counts of join keys are estimated. Default: none.
    pub sample: Option<SampleFn>,
    /// The option with which the source reads the table as of a time in epoch milliseconds. Time travel
    /// (`FOR SYSTEM_TIME AS OF`) sets it. Default: none.
    pub time_travel_option: Option<&'static str>,
    /// Whether a restored source emits every change since the checkpoint again. Otherwise, the undo log of an
    /// upsert sink stores old rows as well as keys. Default: false.
    pub replays_changes: bool,
    /// Whether the source starts with a snapshot that a resnapshot can use. Such a source has a single split,
    /// and its reader's `has_unread` is true until the snapshot has been emitted. Default: false.
    pub takes_snapshot: fn(&OptionMap) -> bool,

    /// Whether lookups and writes wait for a server that processes each row. They then get their input in
    /// slices, so that checkpoints need not wait. Default: true.
    pub is_remote: bool,
    /// Whether a sink with a primary key needs the intermediate rows of a key, and not only the latest.
    /// Default: true.
    pub needs_every_change: bool,
    /// Whether a sink without a primary key accepts inserts in any order. Default: false.
    pub ignores_insert_order: bool,
    /// Whether the sink stores rows, which a resnapshot must replace. Default: true.
    pub stores_rows: bool,
    /// Implements `TRUNCATE TABLE`, and the sink of a resnapshot. Default: both are rejected.
    pub contents: Option<ContentsSupport>,
    /// How the sink replaces a changelog, by appending retractions. Unlike `contents`, this is used only for a
    /// requested snapshot, never for a backfill or `TRUNCATE TABLE`.
    pub changelog_contents: Option<ContentsSupport>,
    /// The options that identify the sink's target in the external system. A resnapshot rejects several sinks
    /// with one target. Default: none, so all tables of the connector count as one target.
    pub target_options: &'static [&'static str],
    /// The options that cannot alter any row, such as hosts and buffer sizes. An upgrade that changes only these
    /// keeps the job's state. A leading or trailing `*` matches any text. Default: only credentials.
    pub operational_options: &'static [&'static str],
    /// The option with a URL whose host and credentials are operational, but whose path selects the data.
    pub url_option: Option<&'static str>,
    /// Identifies a table at its server when a job starts. Default: only its options identify it.
    pub identify: Option<IdentifyFn>,
    /// Whether the table's rows depend on [`TableDescriptor::time_zone`]. Default: true.
    pub uses_time_zone: fn(&OptionMap) -> bool,
    /// How a backfill reads the table again. Default: it cannot.
    pub rereading: Option<Rereading>,
    /// Supplies the columns of a `CREATE TABLE` that declares none. Default: the table has no columns.
    pub infer_schema: Option<InferSchemaFn>,
    /// How several tables share one reader. Default: they do not.
    pub sharing: Option<Sharing>,
    /// Queries the current end of the server's change log.
    pub log_position: Option<fn(&OptionMap) -> OperatorResult<u64>>,
    /// Sets the options with which a verification reads the table without affecting any job. A sink's table is
    /// then scanned once, as a whole.
    pub read_back: fn(&mut OptionMap),

    /// The option and value with which the source reads its table once, instead of following its changes.
    pub snapshot_option: Option<(&'static str, &'static str)>,
    /// Discards the server's position of an unbounded source before a resnapshot. The flag is set in the
    /// job's first attempt.
    pub reset_position: fn(&OptionMap, bool) -> OperatorResult<()>,
    /// Whether the source reads the files under the option `path`, in no order across subtasks.
    pub reads_files: bool,
    /// Whether the source reads a database's log, and verifies the columns that were added since a checkpoint.
    pub is_cdc: bool,
    /// Whether an upsert source that resumes its snapshot lacks the old values of rows that have changed.
    pub resumes_without_old_rows: bool,
    /// Whether the producers of the source's change events commonly deliver them more than once.
    pub redelivers_changes: bool,
    /// Whether the sink commits at checkpoints if its request has a
    /// [commit interval](crate::table::SinkRequest::commit_interval).
    pub uses_commit_interval: bool,
    /// Whether the sink writes only when a checkpoint completes, and learns only then which rows are bad. An
    /// unbounded job, and a job with dead letters, must then take periodic checkpoints.
    pub requires_checkpoints: bool,
    /// Whether a sink with a primary key writes at once, whatever its `sink.delivery-guarantee`.
    pub upserts_immediately: bool,
    /// Whether the server retains its write-ahead log until a checkpoint of the source completes.
    pub retains_wal: bool,
    /// Whether an upsert sink stores a row at a location that depends on a column outside the primary key.
    pub moves_rows: fn(&TableDescriptor) -> bool,
    /// The option that names the table in the external system, if it defaults to the SQL table's name.
    pub name_option: Option<&'static str>,
    /// The option and value with which `INSERT OVERWRITE` fails after a concurrent write.
    pub serializable_option: Option<(&'static str, &'static str)>,
    /// The option that older plan versions set to `true` or [`LEGACY_NOTATIONS`], to retain their values.
    pub legacy_conversions_option: Option<&'static str>,
    /// The option that defaults to a `;`-separated list of the job's keyed tables, and the option that names each.
    pub related_tables_option: Option<(&'static str, &'static str)>,
    /// The remedy in the error that rejects a resnapshot into a sink without [`Self::contents`].
    pub resnapshot_remedy: &'static str,
}

impl Capabilities {
    /// The conservative defaults.
    pub const fn new() -> Self {
        Self {
            pushdown: None,
            statistics: None,
            sample: None,
            time_travel_option: None,
            replays_changes: false,
            takes_snapshot: |_| false,
            is_remote: true,
            needs_every_change: true,
            ignores_insert_order: false,
            stores_rows: true,
            contents: None,
            changelog_contents: None,
            target_options: &[],
            operational_options: &[],
            url_option: None,
            identify: None,
            uses_time_zone: |_| true,
            rereading: None,
            infer_schema: None,
            sharing: None,
            log_position: None,
            read_back: |_| (),
            snapshot_option: None,
            reset_position: |_, _| Ok(()),
            reads_files: false,
            is_cdc: false,
            resumes_without_old_rows: false,
            redelivers_changes: false,
            uses_commit_interval: false,
            requires_checkpoints: false,
            upserts_immediately: false,
            retains_wal: false,
            moves_rows: |_| false,
            name_option: None,
            serializable_option: None,
            legacy_conversions_option: None,
            related_tables_option: None,
            resnapshot_remedy: "Empty the target, or choose a new one",
        }
    }
}

impl Default for Capabilities {
    fn default() -> Self {
        Self::new()
    }
}

/// The connector of a table, as the planner sees it.
#[derive(Clone, Copy)]
pub struct ResolvedConnector {
    /// The built-in or registered connector that the table names, if there is one.
    pub definition: Option<&'static Connector>,
    /// The capabilities that apply to the table.
    pub capabilities: Capabilities,
}

/// Omits the capabilities, whose function addresses differ between processes.
impl std::fmt::Debug for ResolvedConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ResolvedConnector").field(&self.definition.map(|connector| connector.name)).finish()
    }
}
