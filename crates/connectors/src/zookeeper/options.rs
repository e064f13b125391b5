//! Parses the options of `'connector' = 'zookeeper'` and creates the source or sink.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::backfill::Rereading;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{
    Connector, Lookup, MetadataKeys, SinkConnector, SourceConnector,
};
use streamkeeper_connector_api::contents::ContentsSupport;
use streamkeeper_connector_api::lookup::LookupSource;
use streamkeeper_connector_api::table::{ScanRequest, ScanTable, SinkRequest, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::declared::{OptionSpec, choice, flag, ignored, secret, text};
use streamkeeper_formats::format::Format;
use streamkeeper_formats::options::{Options, TableUsage};
use streamkeeper_formats::unmatched::UnmatchedColumns;
use streamkeeper_tls::Secret;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, MetadataColumn, TypeKind};
use streamkeeper_zk_client::client::{Login, Security};
use streamkeeper_zk_client::config::ClientSettings;
use streamkeeper_zookeeper::{Options as SessionOptions, ZooKeeper, block_on};

use crate::zookeeper::commit::{OnConflict, to_operator_error};
use crate::zookeeper::mirror::Limits;
use crate::zookeeper::rows::{Cell, Metadata, TableSource, metadata_type};
use crate::zookeeper::sink::{SinkOptions, ZooKeeperSink};
use crate::zookeeper::source::ZooKeeperSource;
use crate::zookeeper::znode::Mode;

pub(crate) const QUORUM: &str = "zookeeper.quorum";
/// The option and value that make a source read the znodes once instead of watching them.
const SNAPSHOT: (&str, &str) = ("scan.mode", "snapshot");

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[OPTIONS],
    source: Some(SourceConnector::new(Fencing::Unneeded, table_source)),
    lookup: Lookup::Follows(table_lookup),
    sink: Some(SinkConnector {
        keys: |table| Some(table.primary_key.clone()),
        ..SinkConnector::new(Fencing::Commit, table_sink)
    }),
    metadata: Some(MetadataKeys { keys: METADATA_KEYS, type_of: metadata_type, written: &[] }),
    gives_changes: |options| options.get(SNAPSHOT.0).is_none_or(|mode| mode != SNAPSHOT.1),
    ..Connector::new("zookeeper")
};

/// The source does not replay changes: after a restore, it compares its state with the current znodes.
pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.operational_options =
        &[QUORUM, "zookeeper.*", "scan.max-*", "sink.max-document-size", "sink.fence-path"];
    capabilities.rereading = Some(Rereading::ALWAYS);
    capabilities.snapshot_option = Some(SNAPSHOT);
    capabilities.is_remote = false;
    capabilities.needs_every_change = false;
    capabilities.identify = Some(identify);
    capabilities.contents = Some(CONTENTS);
    capabilities.target_options = &[QUORUM, "path"];
    capabilities
};

const CONTENTS: ContentsSupport = ContentsSupport {
    open: |table, options| {
        let (sink_options, _) = sink_options(table, &SinkRequest::default(), options)?;
        Ok(Box::new(ZooKeeperSink::new(sink_options)))
    },
    replacing_sink: |table, request, options| {
        let (sink_options, description) = sink_options(table, request, options)?;
        Ok((Arc::new(ZooKeeperSink::new(SinkOptions { is_resnapshot: true, ..sink_options })), description))
    },
};

const OPTIONS: &[OptionSpec] = &[
    text(
        QUORUM,
        "[the cluster's](#the-clusters-zookeeper)",
        "`host:port,host:port/chroot`; paths are relative to the chroot, which a sink creates if it \
         is missing",
    ),
    text("path", "required", "the znode"),
    choice("mode", &["node", "children", "tree"], "which znodes are rows"),
    text("format", "required", "`raw` or `json`"),
    text("zookeeper.session-timeout", "60 s", "the ZooKeeper session timeout"),
    text(
        "zookeeper.connection-timeout",
        "15 s",
        "how long a connection may be unresponsive, at most 3/5 of the session timeout",
    ),
    secret("zookeeper.digest", "none", "`user:password` for the `digest` scheme"),
    secret("zookeeper.sasl", "none", "`user:password` for SASL DIGEST-MD5"),
    flag(
        "zookeeper.client.secure",
        "false",
        "connects with TLS. The files in the next options are read on each machine",
    ),
    text(
        "zookeeper.ssl.trustStore.location",
        "system CAs",
        "the trusted CA certificates: JKS, PKCS12 or PEM",
    ),
    secret("zookeeper.ssl.trustStore.password", "none", "its password"),
    text("zookeeper.ssl.keyStore.location", "none", "the client certificate and its key"),
    secret("zookeeper.ssl.keyStore.password", "none", "its password"),
    flag("zookeeper.ssl.hostnameVerification", "true", "the server's certificate must match its host name"),
    choice(
        SNAPSHOT.0,
        &["changes", SNAPSHOT.1],
        "`snapshot` reads the znodes once, and is the default in batch mode",
    ),
    text("scan.max-znodes", "100000", "a source fails if there are more znodes"),
    text("scan.max-bytes", "256 MB", "a source fails if the paths and data together are larger"),
    text("sink.max-document-size", "256 KB", "a sink rejects larger documents"),
    choice(
        "sink.on-conflict",
        &["overwrite", "fail"],
        "how to handle a znode that another client has changed",
    ),
    text("sink.fence-path", "`/streamkeeper-sinks`", "where the sink records what it has written"),
    ignored("sink.parallelism"),
];

/// The keys of `METADATA FROM`.
const METADATA_KEYS: &str = "path, version, czxid, mzxid, ctime, mtime, ephemeral-owner";

/// The parsed options that the source and the sink share.
struct ZooKeeperTableConfig {
    session: SessionOptions,
    root: String,
    mode: Mode,
    format: Format,
    /// The column that names the znode, as an index into the physical columns.
    key: Option<usize>,
    /// The indices of the physical columns that the format encodes in the znode's data.
    values: Vec<usize>,
}

impl ZooKeeperTableConfig {
    fn from_options(table: &TableDescriptor, options: &Options<'_>) -> Result<Self, ConnectorError> {
        let session = session_options(options)?;
        let root = options.required("path")?;
        let is_path = root == "/" || (root.starts_with('/') && !root.ends_with('/') && !root.contains("//"));
        if !is_path {
            return Err(options.invalid("path", root, "a znode's path such as /a/b"));
        }

        let mode = match options.get("mode").unwrap_or("node") {
            "node" => Mode::Node,
            "children" => Mode::Children,
            "tree" => Mode::Tree,
            other => return Err(options.invalid("mode", other, "one of node, children, tree")),
        };
        let key = key_column(table, mode)?;
        let values: Vec<usize> = (0..table.columns.len()).filter(|column| Some(*column) != key).collect();
        let format = Format::from_options(options)?;
        if matches!(format, Format::Csv(_)) {
            return Err(options.invalid("format", "csv", "one of json, raw: a znode holds one document"));
        }
        format.check(&values.iter().map(|column| table.columns[*column].clone()).collect::<Vec<_>>())?;
        Ok(Self { session, root: root.to_owned(), mode, format, key, values })
    }

    fn value_fields(&self, table: &TableDescriptor) -> Vec<Field> {
        self.values.iter().map(|column| table.columns[*column].clone()).collect()
    }
}

/// The session with which a table with these options connects.
///
/// # Errors
/// When one of the session's options is invalid.
pub fn session_of_table(options: &BTreeMap<String, String>) -> Result<SessionOptions, ConnectorError> {
    let table = TableDescriptor { options: options.clone(), ..TableDescriptor::default() };
    session_options(&streamkeeper_connector_api::create::options(&table, &CONNECTOR))
}

fn session_options(options: &Options<'_>) -> Result<SessionOptions, ConnectorError> {
    let mut session = SessionOptions::new(options.get(QUORUM).unwrap_or_default());
    session.session_timeout = options.duration("zookeeper.session-timeout", session.session_timeout)?;
    session.connection_timeout =
        options.duration("zookeeper.connection-timeout", session.connection_timeout)?;
    session.operation_timeout = session.operation_timeout.max(session.connection_timeout);
    if session.session_timeout < Duration::from_millis(1) {
        return Err(options.invalid("zookeeper.session-timeout", "0", "at least 1 ms"));
    }
    session.digest = credentials(options, "zookeeper.digest")?;
    session.security = security(options)?;
    Ok(session)
}

/// Parses an option of the form `user:password`.
fn credentials(options: &Options<'_>, name: &str) -> Result<Option<(String, String)>, ConnectorError> {
    let Some(credentials) = options.get(name) else { return Ok(None) };
    match credentials.split_once(':') {
        Some((user, password)) => Ok(Some((user.to_owned(), password.to_owned()))),
        None => Err(options.invalid(name, "(hidden)", "user:password")),
    }
}

/// Parses the TLS and SASL options.
fn security(options: &Options<'_>) -> Result<Security, ConnectorError> {
    const CLIENT_TLS_OPTIONS: [&str; 6] = [
        "zookeeper.client.secure",
        "zookeeper.ssl.trustStore.location",
        "zookeeper.ssl.trustStore.password",
        "zookeeper.ssl.keyStore.location",
        "zookeeper.ssl.keyStore.password",
        "zookeeper.ssl.hostnameVerification",
    ];
    let tls_options: Vec<_> =
        CLIENT_TLS_OPTIONS.into_iter().filter_map(|name| Some((name, options.get(name)?))).collect();
    let invalid = |error: &dyn std::fmt::Display| ConnectorError::invalid(error.to_string());
    let settings = ClientSettings::read(tls_options, None, []).map_err(|error| invalid(&error))?;
    let sasl = credentials(options, "zookeeper.sasl")?;
    Ok(Security {
        sasl: sasl.map(|(user, password)| Login { user, password: Secret(password) }),
        ..Security::of(&settings).map_err(|error| invalid(&error))?
    })
}

fn key_column(table: &TableDescriptor, mode: Mode) -> Result<Option<usize>, ConnectorError> {
    let name = &table.name;
    match (mode, table.primary_key.as_slice()) {
        (Mode::Node, []) | (_, []) => Ok(None),
        (Mode::Node, _) => Err(ConnectorError::invalid(format!(
            "table `{name}`: 'mode' = 'node' is one row and has no key; drop the PRIMARY KEY, or read 'children'"
        ))),
        (_, [key])
            if matches!(table.columns[*key].data_type.kind, TypeKind::Char(_) | TypeKind::Varchar(_)) =>
        {
            Ok(Some(*key))
        }
        _ => Err(ConnectorError::invalid(format!(
            "table `{name}`: the PRIMARY KEY of a 'zookeeper' table must be one STRING column, which \
             holds the znode's name relative to 'path'"
        ))),
    }
}

fn metadata_cell(table: &TableDescriptor, column: &MetadataColumn) -> Result<(Field, Cell), ConnectorError> {
    let invalid = |reason: String| {
        ConnectorError::invalid(format!(
            "Invalid metadata key '{}' in column '{}' of table `{}`: {reason}",
            column.key, column.name, table.name
        ))
    };
    let metadata = Metadata::from_key(&column.key)
        .ok_or_else(|| invalid(format!("connector 'zookeeper' has {METADATA_KEYS}")))?;
    let expected_kind = metadata_type(&column.key).map(|data_type| data_type.kind);
    if expected_kind.as_ref() != Some(&column.data_type.kind) {
        return Err(invalid(format!("its type is {}, not {}", metadata.kind(), column.data_type)));
    }
    Ok((Field::new(column.name.clone(), column.data_type.clone()), Cell::Metadata(metadata)))
}

/// Identifies a sink's table by the creation of the znode that holds its rows, because an ensemble has no id. A
/// source has no identity: it compares its state with the znodes of any ensemble.
fn identify(
    table: &TableDescriptor,
    usage: TableUsage,
    options: &Options<'_>,
) -> OperatorResult<Option<TableIdentity>> {
    let ZooKeeperTableConfig { session, root, mode, .. } =
        ZooKeeperTableConfig::from_options(table, options).map_err(OperatorError::fatal)?;
    if usage != TableUsage::Sink || session.quorum.is_empty() {
        return Ok(None);
    }

    // In the mode `node`, the sink itself deletes and creates the znode at `path`.
    let (parent, child) = match root.rsplit_once('/') {
        Some((parent, child)) if mode == Mode::Node => (if parent.is_empty() { "/" } else { parent }, child),
        _ => (root.as_str(), ""),
    };
    // Until the sink creates the znode, only the quorum distinguishes it.
    let name = format!("{}{root}", session.quorum);
    let zookeeper = ZooKeeper::open(session).map_err(to_operator_error)?;
    let id = match block_on(zookeeper.exists(parent)).map_err(to_operator_error)? {
        // The root znode is alike in all ensembles.
        Some(stat) if stat.ctime == 0 => return Ok(None),
        stat => stat.map(|stat| format!("{:x}@{}/{child}", stat.czxid, stat.ctime)),
    };
    Ok(Some(TableIdentity { server: "zookeeper".to_owned(), name, id }))
}

/// Creates the source of a table.
fn table_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    let (source, description) = create_table_source(table, request, options)?;
    Ok(ScanTable { source: Arc::new(source), description })
}

/// Creates the lookup source of a table.
fn table_lookup(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<Arc<dyn LookupSource>, ConnectorError> {
    let (mut source, _) = create_table_source(table, request, options)?;
    // Lookup joins always watch for changes, so ignore `scan.mode`.
    source.source.reads_once = false;
    Ok(Arc::new(source))
}

fn create_table_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<(TableSource, String), ConnectorError> {
    let config = ZooKeeperTableConfig::from_options(table, options)?;
    let defaults = Limits::default();
    let max_znodes = options.number::<usize>("scan.max-znodes")?.unwrap_or(defaults.max_znodes);
    let max_bytes = options.memory_size("scan.max-bytes", defaults.max_bytes as u64)?;
    let reads_once = match options.get(SNAPSHOT.0).unwrap_or("changes") {
        "changes" => false,
        mode if mode == SNAPSHOT.1 => true,
        other => return Err(options.invalid(SNAPSHOT.0, other, "one of changes, snapshot")),
    };
    options.finish()?;

    let mut projection = Vec::new();
    let mut columns = Vec::new();
    for column in &request.projection {
        columns.push(if let Some(metadata) = column.checked_sub(table.columns.len()) {
            metadata_cell(table, &table.metadata_columns[metadata])?
        } else {
            let cell = match config.values.iter().position(|value| value == column) {
                None => Cell::Key,
                Some(value) => {
                    projection.push(value);
                    Cell::Value(projection.len() - 1)
                }
            };
            (table.columns[*column].clone(), cell)
        });
    }

    let values = config.value_fields(table);
    let description =
        format!("zookeeper {}{} ({})", config.session.quorum, config.root, config.format.name());
    let source = ZooKeeperSource {
        options: config.session,
        root: config.root,
        mode: config.mode,
        reads_once,
        limits: Limits { max_znodes, max_bytes: usize::try_from(max_bytes).unwrap_or(usize::MAX) },
    };
    let unmatched_columns = UnmatchedColumns::new(&table.name, &values, &projection);
    Ok((
        TableSource { source, format: config.format, values, projection, columns, unmatched_columns },
        description,
    ))
}

/// Creates the sink of a table.
fn table_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    let (sink_options, description) = sink_options(table, request, options)?;
    Ok((Arc::new(ZooKeeperSink::new(sink_options)), description))
}

/// Parses the options of a sink. Also returns its description.
fn sink_options(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(SinkOptions, String), ConnectorError> {
    let config = ZooKeeperTableConfig::from_options(table, options)?;
    if config.key.is_none() && config.mode != Mode::Node {
        return Err(ConnectorError::invalid(format!(
            "table `{}`: a 'zookeeper' sink with 'mode' = 'children' or 'tree' needs a PRIMARY KEY (one STRING column) \
             NOT ENFORCED, which names the znode",
            table.name
        )));
    }
    request.warn_of_emptied(table, options);

    let max_document_bytes = options.memory_size("sink.max-document-size", 256 << 10)?;
    let on_conflict = match options.get("sink.on-conflict").unwrap_or("overwrite") {
        "overwrite" => OnConflict::Overwrite,
        "fail" => OnConflict::Fail,
        other => return Err(options.invalid("sink.on-conflict", other, "one of overwrite, fail")),
    };
    let fence = options.get("sink.fence-path").unwrap_or("/streamkeeper-sinks").to_owned();
    if !fence.starts_with('/') || fence.ends_with('/') {
        return Err(options.invalid("sink.fence-path", &fence, "a znode's path such as /a/b"));
    }

    let description =
        format!("zookeeper {}{} ({})", config.session.quorum, config.root, config.format.name());
    let sink_options = SinkOptions {
        screen: RowScreen::of_table(table, request),
        values: config.value_fields(table),
        value_columns: config.values,
        key_column: config.key,
        changelog: request.changelog.then_some(table.columns.len()),
        session: config.session,
        root: config.root,
        mode: config.mode,
        format: config.format,
        uid: request.uid.clone(),
        max_document_bytes: usize::try_from(max_document_bytes).unwrap_or(usize::MAX),
        on_conflict,
        fence,
        is_resnapshot: false,
    };
    Ok((sink_options, description))
}
