//! The `http` sink, which posts the rows of completed checkpoints as JSON. It takes the sink options of Flink's
//! HTTP connector.
//!
//! - `outbox`: groups rows into requests, assigns their idempotency keys, and stores them
//! - `sender`: sends requests, with retries and dead letters; `success_codes`: parses a list of statuses
//! - `sink`: ties both to checkpoints

mod outbox;
mod sender;
mod sink;
mod success_codes;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, SinkConnector};
use streamkeeper_connector_api::table::{ChangelogSupport, SinkRequest, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_diagnostics::secret_reference::has_references;
use streamkeeper_formats::declared::{OptionSpec, choice, secret, text};
use streamkeeper_formats::json::{self, JsonOptions};
use streamkeeper_formats::options::Options;
use streamkeeper_net::blocking::Method;
use streamkeeper_net::client::Tls;
use streamkeeper_net::delivery::{DeliveryClient, Endpoint, HeaderName};
use streamkeeper_tls::client_settings::{SslMode, TlsClientSettings};
use streamkeeper_types::ConnectorError;

use self::outbox::Batching;
use self::sender::{IDEMPOTENCY_KEY, Sender};
use self::sink::HttpSink;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[&OPTIONS],
    sink: Some(SinkConnector {
        accepts: |_| ChangelogSupport::InsertOnly,
        keys: |_| Some(Vec::new()),
        ..SinkConnector::new(Fencing::Lease, table_sink)
    }),
    ..Connector::new("http")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.operational_options = &["insert-method", "http.*", "sink.*"];
    capabilities.target_options = &["url"];
    capabilities.uses_commit_interval = true;
    capabilities.requires_checkpoints = true;
    capabilities
};

const HEADER_PREFIX: &str = "http.sink.header.";

/// The headers that the sink sets itself.
const RESERVED_HEADERS: [&str; 3] = [IDEMPOTENCY_KEY, "content-length", "transfer-encoding"];

/// By default, the sink applies backpressure once it has staged this many requests. At 50 ms each, they are posted
/// before the next checkpoint times out.
const BACKPRESSURE_REQUESTS: usize = 10_000;

static OPTIONS: [OptionSpec; 15] = [
    text("url", "required", "`http[s]://[USER:PASSWORD@]HOST[:PORT][/PATH]`"),
    choice("insert-method", &["POST", "PUT"], ""),
    text("format", "`json`", "the only supported format; see [its options](formats.md#json)"),
    secret("http.sink.header.*", "none", "the value of the header that `*` names"),
    choice("http.sink.writer.request.mode", &["batch", "single"], "an array of rows, or one row per request"),
    text("http.sink.request.batch.size", "500", "maximum rows per batch"),
    text("sink.flush-buffer.size", "1mb", "maximum size of a batch with several rows"),
    text("sink.requests.max-buffered", "the rows of 10,000 requests", "staged rows that cause backpressure"),
    text("http.sink.request.timeout", "30 s", "timeout of one attempt"),
    text("http.sink.success-codes", "`2XX`", "statuses and groups; `!` excludes, as in `2XX,409,!202`"),
    text("http.sink.max-retries", "10", "retries of a request before the restart strategy applies"),
    text("http.sink.retry-strategy.exponential-delay.initial-backoff", "200 ms", "delay of the first retry"),
    text("http.security.cert.server", "system CAs", "one file with the trusted CA certificates"),
    text("http.security.cert.client", "none", "file with the client's certificate, for mutual TLS"),
    text("http.security.key.client", "none", "file with the client's private key"),
];

/// Whether the sink resolves the secret references in this option.
pub(crate) fn resolves_references(option: &str) -> bool {
    option == "url" || option.starts_with(HEADER_PREFIX)
}

fn table_sink(
    table: &TableDescriptor,
    request: &SinkRequest,
    options: &Options<'_>,
) -> Result<(Arc<dyn Sink<RecordBatch>>, String), ConnectorError> {
    if let Some(format) = options.get("format").filter(|format| *format != "json") {
        return Err(options.invalid("format", format, "json"));
    }
    options.declare("json.", &[json::OPTIONS]);
    json::check(&table.columns)?;

    let batching = parse_batching(options)?;
    let default_rows = batching.max_rows.saturating_mul(BACKPRESSURE_REQUESTS);
    let sink = HttpSink {
        sender: Arc::new(parse_sender(&table.name, options)?),
        columns: table.columns.clone(),
        json: JsonOptions::from_options(options, "json")?,
        screen: RowScreen::of_table(table, request),
        batching,
        backpressure_rows: positive_number(options, "sink.requests.max-buffered", default_rows)?,
        has_periodic_checkpoints: request.commit_interval.is_some(),
    };
    // The description omits the URL, whose path can be a secret.
    Ok((Arc::new(sink), "http".to_owned()))
}

fn positive_number(options: &Options<'_>, name: &str, default: usize) -> Result<usize, ConnectorError> {
    match options.number(name)? {
        Some(0) => Err(options.invalid(name, "0", "a positive number")),
        number => Ok(number.unwrap_or(default)),
    }
}

fn positive_duration(
    options: &Options<'_>,
    name: &str,
    default: Duration,
) -> Result<Duration, ConnectorError> {
    match options.duration(name, default)? {
        Duration::ZERO => Err(options.invalid(name, "0", "a positive duration")),
        duration => Ok(duration),
    }
}

fn parse_batching(options: &Options<'_>) -> Result<Batching, ConnectorError> {
    const MODE: &str = "http.sink.writer.request.mode";
    let max_rows = positive_number(options, "http.sink.request.batch.size", 500)?;
    let max_bytes = options.memory_size("sink.flush-buffer.size", 1 << 20)?.try_into().unwrap_or(usize::MAX);
    match options.get(MODE).map(str::to_ascii_lowercase).as_deref() {
        None | Some("batch") => Ok(Batching { is_array: true, max_rows, max_bytes }),
        Some("single") => Ok(Batching { is_array: false, max_rows: 1, max_bytes }),
        Some(other) => Err(options.invalid(MODE, other, "batch or single")),
    }
}

fn parse_sender(table: &str, options: &Options<'_>) -> Result<Sender, ConnectorError> {
    const SUCCESS_CODES: &str = "http.sink.success-codes";
    const INITIAL_BACKOFF: &str = "http.sink.retry-strategy.exponential-delay.initial-backoff";

    let method = match options.get("insert-method").map(str::to_ascii_uppercase).as_deref() {
        None | Some("POST") => Method::POST,
        Some("PUT") => Method::PUT,
        Some(other) => return Err(options.invalid("insert-method", other, "POST or PUT")),
    };
    let url = options.required("url")?;
    if !has_references(url)
        && let Err(failure) = Endpoint::new(method.clone(), url)
    {
        return Err(ConnectorError::invalid(format!(
            "invalid option 'url' of `{table}`: {}",
            failure.reason
        )));
    }

    let codes = options.get(SUCCESS_CODES).unwrap_or("2XX");
    let success_codes = success_codes::parse(codes)
        .ok_or_else(|| options.invalid(SUCCESS_CODES, codes, "a list of statuses, such as 2XX,409,!202"))?;
    let timeout = positive_duration(options, "http.sink.request.timeout", Duration::from_secs(30))?;
    Ok(Sender {
        table: table.to_owned(),
        client: Arc::new(DeliveryClient::new(timeout, parse_tls(table, options)?)),
        method,
        url: url.to_owned(),
        headers: parse_headers(table, options)?,
        success_codes: Arc::new(success_codes),
        max_retries: options.number("http.sink.max-retries")?.unwrap_or(10),
        initial_backoff: positive_duration(options, INITIAL_BACKOFF, Duration::from_millis(200))?,
    })
}

/// Validates only the names. A cluster's clients see encrypted values.
fn parse_headers(table: &str, options: &Options<'_>) -> Result<BTreeMap<String, String>, ConnectorError> {
    let headers = options.within(HEADER_PREFIX).rest();
    for name in headers.keys() {
        let problem = match HeaderName::try_from(name) {
            Err(_) => "that is not a valid header name",
            Ok(header) if RESERVED_HEADERS.contains(&header.as_str()) => {
                "the sink sets this header, so remove it"
            }
            Ok(_) => continue,
        };
        return Err(ConnectorError::invalid(format!(
            "invalid option '{HEADER_PREFIX}{name}' of `{table}`: {problem}"
        )));
    }
    Ok(headers)
}

fn parse_tls(table: &str, options: &Options<'_>) -> Result<Tls, ConnectorError> {
    let own = match (options.path("http.security.cert.client"), options.path("http.security.key.client")) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        _ => {
            return Err(ConnectorError::invalid(format!(
                "table `{table}`: 'http.security.cert.client' and 'http.security.key.client' must be set together"
            )));
        }
    };
    let settings = TlsClientSettings {
        mode: SslMode::VerifyFull,
        trusted: options.path("http.security.cert.server"),
        own,
        ..TlsClientSettings::default()
    };
    Ok(Arc::new(move || {
        settings.config().map(Arc::new).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
    }))
}
