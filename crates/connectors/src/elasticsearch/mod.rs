//! The sinks for all versions of Elasticsearch and OpenSearch, such as `elasticsearch-7`. They write rows as
//! documents of an index, and take the options of Flink's connectors.
//!
//! - `target`: computes a row's index and document id
//! - `bulk`: buffers actions into a request; `response`: parses the outcome of each action
//! - `contents`: deletes all documents of an index; `identity`: identifies the cluster and the index
//! - `errors`: classifies the server's errors
//! - `sink`: buffers rows; `sender`: sends requests, and retries until all actions are accepted
//! - `staging`: writes appended rows exactly once; `terms`: finds the overlong terms that its validation misses

mod bulk;
mod contents;
mod errors;
mod identity;
mod response;
mod sender;
mod sink;
mod staging;
mod target;
mod terms;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, SinkConnector};
use streamkeeper_connector_api::contents::ContentsSupport;
use streamkeeper_connector_api::table::{ChangelogSupport, SinkRequest, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_diagnostics::secret_reference;
use streamkeeper_formats::declared::{OptionSpec, choice, flag, ignored, needless, only, secret, text};
use streamkeeper_formats::json::{self, JsonOptions};
use streamkeeper_formats::options::Options;
use streamkeeper_net::blocking::{Client, Server};
use streamkeeper_net::client::{ClientSettings, Tls};
use streamkeeper_net::liveness::ACK_TIMEOUT;
use streamkeeper_types::ConnectorError;

use self::bulk::BulkSyntax;
use self::contents::IndexContents;
use self::sender::{BulkSender, RetryPolicy};
use self::sink::SearchSink;
use self::staging::Staging;
use self::target::{DocumentTarget, has_merged_map};
use crate::flush_size::FlushInterval;
use crate::upsert::merging_updates;
use streamkeeper_tls::client_settings::{SslMode, TlsClientSettings};

/// The kernel must discard a keyed request that a partition holds up, before a successor writes. It does so even if the
/// process is frozen. This is less than the default time between the expiry of a lease and the replacement of its tasks.
const KEYED_ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Defines the connector under the given name. All Elasticsearch versions use the same `_bulk` API.
pub(crate) const fn named(name: &'static str) -> Connector {
    Connector { name, ..CONNECTOR }
}

/// Whether a connector's name denotes some version of Elasticsearch or OpenSearch.
pub(crate) fn is_family_name(name: &str) -> bool {
    name.starts_with("elasticsearch") || name.starts_with("opensearch")
}

const CONNECTOR: Connector = Connector {
    options: &[&OPTIONS],
    sink: Some(SinkConnector {
        accepts: |table| match table.primary_key.is_empty() {
            true => ChangelogSupport::InsertOnly,
            false => ChangelogSupport::Upsert,
        },
        keys: |table| (!table.primary_key.is_empty()).then(|| table.primary_key.clone()),
        ..SinkConnector::new(Fencing::Lease, |table, request, options| {
            table_sink(table, request, options, None)
        })
    }),
    ..Connector::new("")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.operational_options =
        &["hosts", "ssl.*", "allow-insecure", "connection.*", "socket.timeout", "sink.*", "failure-handler"];
    capabilities.needs_every_change = false;
    capabilities.uses_commit_interval = true;
    capabilities.upserts_immediately = true;
    capabilities.identify = Some(identity::identify);
    capabilities.contents = Some(CONTENTS);
    capabilities.target_options = &["hosts", "index"];
    capabilities.moves_rows = moves_documents;
    capabilities
};

const CONTENTS: ContentsSupport = ContentsSupport {
    open: |table, options| Ok(Box::new(index_contents(table, options)?)),
    replacing_sink: |table, request, options| {
        table_sink(table, request, options, Some(index_contents(table, options)?))
    },
};

/// Maximum request size, regardless of the options: servers reject requests of 100 MB.
const MAX_BULK_BYTES: u64 = 32 << 20;
/// Maximum response size.
const MAX_BULK_RESPONSE_BYTES: usize = 256 << 20;
/// Maximum actions per request. This bounds the response size, since each action may return an error.
const MAX_ACTIONS: usize = 100_000;

static OPTIONS: [OptionSpec; 30] = [
    text(
        "hosts",
        "required",
        "`http://HOST:PORT` or `https://…`; separate several hosts with `;`, and they are used round-robin",
    ),
    text("index", "required", "the index name, which may contain [a column value](#dynamic-indexes)"),
    text(
        "index.suffix.field.name",
        "none",
        "alternatively, the column whose value is appended to the index name",
    ),
    text("index.suffix.field.length", "all", "number of characters of that value to use"),
    text("document-id.key-delimiter", "`_`", "separates the PRIMARY KEY columns in a document id"),
    text("document-type", "none", "required for `elasticsearch-6`; later servers have no types"),
    text("username", "none", ""),
    secret("password", "none", ""),
    text(
        "ssl.certificate-authorities",
        "system CAs",
        "PEM file with the trusted CA certificates, such as `http_ca.crt`; not in Flink",
    ),
    text("ssl.certificate-fingerprint", "none", "not supported: use `ssl.certificate-authorities`"),
    flag(
        "allow-insecure",
        "`false`",
        "skips certificate verification: traffic is encrypted, but the server can be impersonated",
    ),
    text("connection.path-prefix", "none", "path prefix before `/_bulk`"),
    text("connection.timeout", "30 s", "connect timeout"),
    text("socket.timeout", "2 min", "response timeout"),
    text(
        "sink.bulk-flush.max-actions",
        "1000",
        "maximum actions per bulk request; 0 means the hard limit of 100,000",
    ),
    text("sink.bulk-flush.max-size", "2mb", "maximum size of a bulk request; 0 means the hard limit of 32mb"),
    text(
        "sink.bulk-flush.interval",
        "adaptive",
        "flush interval, by default 20 ms to 1 s with the server's speed, and 1 ms after a pause; 0 flushes only on the size limits and at checkpoints",
    ),
    choice(
        "sink.bulk-flush.backoff.strategy",
        &["EXPONENTIAL", "CONSTANT", "DISABLED"],
        "backoff between retries; `DISABLED` makes a single attempt",
    ),
    text(
        "sink.bulk-flush.backoff.max-retries",
        "8",
        "maximum consecutive retries in which the server accepts no action",
    ),
    text("sink.bulk-flush.backoff.delay", "100 ms", "initial backoff delay"),
    text("sink.retry-on-conflicts", "0", "how often the server retries an update after a version conflict"),
    choice(
        "failure-handler",
        &["fail", "retry-rejected", "ignore"],
        "`retry-rejected` acts like `fail`; `ignore` counts a permanently rejected document as lost \
         and continues",
    ),
    text("format", "`json`", "the only supported format; see [its options](formats.md#json)"),
    text(
        "sink.delivery-guarantee",
        "[automatic](#exactly-once)",
        "without a PRIMARY KEY, `exactly-once` writes at checkpoints; `at-least-once` and `none` write at once",
    ),
    only("sink.flush-on-checkpoint", "true"),
    ignored("sink.parallelism"),
    needless("connection.request-timeout"),
    needless("connection.max-retry-timeout"),
    needless("sink.bulk-flush.max-buffered-actions"),
    needless("sink.bulk-flush.max-in-flight-actions"),
];

/// Whether an update can move a document to another index, because the index name depends on a column outside
/// the primary key.
fn moves_documents(table: &TableDescriptor) -> bool {
    let option = |name: &str| table.options.get(name).map_or("", String::as_str);
    let column_name = match option("index").split_once('{') {
        Some((_, placeholder)) => placeholder.split(['|', '}']).next().unwrap_or_default(),
        None => option("index.suffix.field.name"),
    };
    let column = table.columns.iter().position(|column| column.name == column_name);
    column.is_some_and(|column| !table.primary_key.contains(&column))
}

fn table_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
    replaced: Option<IndexContents>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    if let Some(format) = options.get("format").filter(|format| *format != "json") {
        return Err(options.invalid("format", format, "json"));
    }
    options.declare("json.", &[json::OPTIONS]);
    json::check(&table.columns)?;
    if !table.primary_key.is_empty() {
        request.warn_of_emptied(table, options);
    }

    let max_actions = options.number::<i64>("sink.bulk-flush.max-actions")?.unwrap_or(1000);
    let max_bytes = options.memory_size("sink.bulk-flush.max-size", 2 << 20)?;
    let max_actions = usize::try_from(max_actions)
        .ok()
        .filter(|limit| *limit > 0)
        .map_or(MAX_ACTIONS, |limit| limit.min(MAX_ACTIONS));
    let ignores_failures = parse_failure_handler(options)?;

    let target = DocumentTarget::new(table, request, options)?;
    let ambiguous_columns = target.ambiguous_columns.iter().map(|at| table.columns[*at].name.as_str());
    let sender = BulkSender {
        servers: parse_servers(table, options)?,
        next_server: 0,
        lease: Lease::permanent(),
        backoff: parse_retry_policy(options)?,
        syntax: BulkSyntax {
            conflict_retries: options.number::<i32>("sink.retry-on-conflicts")?.unwrap_or(0).max(0),
            has_maps: table.columns.iter().any(|column| has_merged_map(&column.data_type.kind)),
            ambiguous_columns: serde_json::Value::from_iter(ambiguous_columns).to_string(),
            ..BulkSyntax::default()
        },
        has_ids: target.has_ids(),
        has_index_per_row: target.has_index_per_row(),
    };
    let staging = Staging {
        index: staging::index_name(options.required("index")?),
        uid: request.uid.clone(),
        sender: sender.clone(),
        has_types: options.is_of("elasticsearch-6"),
        max_actions,
        ignores_failures,
    };

    let sink = SearchSink {
        sender,
        staging: is_exactly_once(table, request, options)?.then(|| Arc::new(staging)),
        screen: RowScreen::of_table(table, request),
        index: index_contents(table, options).ok(),
        replaced,
        target,
        columns: table.columns.clone(),
        json: JsonOptions::from_options(options, "json")?,
        has_kinds: request.changelog,
        max_actions,
        max_bytes: if max_bytes == 0 { MAX_BULK_BYTES } else { max_bytes.min(MAX_BULK_BYTES) } as usize,
        flush_interval: FlushInterval::from_option(options, "sink.bulk-flush.interval")?,
        ignores_failures,
    };
    let hosts: Vec<&str> = sink.sender.servers.iter().map(Server::url).collect();
    let description = format!(
        "{} {} ({})",
        options.whole("connector").unwrap_or_default(),
        hosts.join(";"),
        options.required("index")?
    );
    if moves_documents(table) {
        return Ok((Arc::new(sink), description));
    }
    Ok((merging_updates(Arc::new(sink), &table.primary_key, request), description))
}

/// Whether the sink stages its rows until a checkpoint. By default, an appending sink of a checkpointed job does.
fn is_exactly_once(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<bool, ConnectorError> {
    const OPTION: &str = "sink.delivery-guarantee";
    let is_wanted =
        match options.get(OPTION).map(|name| name.to_ascii_lowercase().replace('_', "-")).as_deref() {
            None => request.commit_interval.is_some(),
            Some("exactly-once") => true,
            Some("at-least-once" | "none") => false,
            Some(other) => {
                return Err(options.invalid(OPTION, other, "exactly-once, at-least-once or none"));
            }
        };
    // An upsert is idempotent, so it need not wait.
    Ok(is_wanted && table.primary_key.is_empty())
}

/// Whether the table drops the documents that the server rejects.
fn parse_failure_handler(options: &Options<'_>) -> Result<bool, ConnectorError> {
    match options.get("failure-handler").map(|name| name.to_ascii_lowercase().replace('_', "-")).as_deref() {
        None | Some("fail" | "retry-rejected") => Ok(false),
        Some("ignore") => Ok(true),
        Some(other) => Err(options.invalid("failure-handler", other, "fail, retry-rejected or ignore")),
    }
}

fn index_contents(table: &TableDescriptor, options: &Options<'_>) -> Result<IndexContents, ConnectorError> {
    let index = options.required("index")?;
    let is_pattern = index.is_empty() || index.contains(['{', '*', ',', '<']) || index.starts_with('_');
    if is_pattern || options.get("index.suffix.field.name").is_some() {
        return Err(ConnectorError::invalid(format!(
            "cannot delete the documents of `{}`, because it does not name a single index: delete its indexes \
             yourself, and start the job without --resnapshot",
            table.name
        )));
    }
    Ok(IndexContents { servers: parse_servers(table, options)?, index: index.to_owned() })
}

fn parse_retry_policy(options: &Options<'_>) -> Result<RetryPolicy, ConnectorError> {
    let options = options.within("sink.bulk-flush.backoff.");
    let retries = options.number("max-retries")?.unwrap_or(8);
    let delay = options.duration("delay", Duration::from_millis(100))?;
    match options.get("strategy").map(str::to_ascii_uppercase).as_deref() {
        None | Some("EXPONENTIAL") => Ok(RetryPolicy { retries, delay, is_exponential: true }),
        Some("CONSTANT") => Ok(RetryPolicy { retries, delay, is_exponential: false }),
        Some("DISABLED" | "NONE") => Ok(RetryPolicy { retries: 0, delay, is_exponential: false }),
        Some(other) => Err(options.invalid("strategy", other, "EXPONENTIAL, CONSTANT or DISABLED")),
    }
}

fn parse_servers(table: &TableDescriptor, options: &Options<'_>) -> Result<Vec<Server>, ConnectorError> {
    let ack_timeout = if table.primary_key.is_empty() { ACK_TIMEOUT } else { KEYED_ACK_TIMEOUT };
    let table = &table.name;
    options.refuse(
        "ssl.certificate-fingerprint",
        "set 'ssl.certificate-authorities' to the certificate's file instead",
    )?;

    let mode = if options.bool("allow-insecure", false)? { SslMode::Require } else { SslMode::VerifyFull };
    let trust = TlsClientSettings {
        mode,
        trusted: options.path("ssl.certificate-authorities"),
        ..TlsClientSettings::default()
    };
    let tls: Tls = Arc::new(move || {
        trust.config().map(Arc::new).map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))
    });

    let timeout = |name, seconds| {
        let default = Duration::from_secs(seconds);
        options.duration(name, default).map(|timeout| if timeout.is_zero() { default } else { timeout })
    };
    let settings = ClientSettings {
        idleness: timeout("socket.timeout", 120)?,
        ack_timeout,
        ..ClientSettings::new(timeout("connection.timeout", 30)?, tls)
    };
    let client = Client::new(settings, MAX_BULK_RESPONSE_BYTES);
    let non_empty = |name| options.get(name).filter(|text| !text.is_empty());
    let credentials = match (non_empty("username"), non_empty("password")) {
        (Some(user), Some(password)) => Some(format!("{user}:{password}")),
        (None, None) => None,
        _ => {
            return Err(ConnectorError::invalid(format!(
                "table `{table}`: 'username' and 'password' must be set at the same time"
            )));
        }
    };

    let prefix = non_empty("connection.path-prefix")
        .map(|prefix| format!("/{}", prefix.trim_matches('/')))
        .unwrap_or_default();
    let hosts = options.required("hosts")?;
    let server = |host: &str| {
        Server::new(
            &format!("{}{prefix}", host.trim().trim_end_matches('/')),
            credentials.as_deref(),
            client.clone(),
        )
        .map(|server| server.with_login_resolver(secret_reference::resolve))
    };
    let servers: Option<Vec<Server>> =
        hosts.split(';').filter(|host| !host.trim().is_empty()).map(server).collect();
    servers.filter(|servers| !servers.is_empty()).ok_or_else(|| {
        options.invalid("hosts", hosts, "http://HOST:PORT, or a list of such URLs separated by ;")
    })
}
