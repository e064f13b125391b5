//! Confluent Schema Registry client: fetches schemas by id, and registers them.
//!
//! Invariant: transient failures are retried, and then left to the restart strategy; a rejection is reported
//! immediately.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use serde_json::{Value, json};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{secret_reference, warn};
use streamkeeper_net::blocking::{self, Client, Method};
use streamkeeper_net::client::{ClientSettings, Tls};
use streamkeeper_net::failure::FailureKind;
use streamkeeper_net::form::encode_component;
use streamkeeper_net::response::ResponseClass;
use streamkeeper_tls::client_stores::ClientStores;
use streamkeeper_types::ConnectorError;

use super::schema::{NamedTypes, Schema, WriterSchema};
use crate::codec::{DocumentError, shorten};
use crate::options::Options;

/// Delays between retries. The calling task is blocked meanwhile.
const RETRY_DELAYS_MS: [u64; 6] = [100, 200, 500, 1000, 2000, 4000];

/// Timeout of a registry request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REGISTRY_RESPONSE_BYTES: usize = 16 << 20;

/// The content type of requests.
const REGISTRY_CONTENT_TYPE: &str = "application/vnd.schemaregistry.v1+json";

/// The registry's error code for an unknown schema, sent with status 404.
const UNKNOWN_SCHEMA_CODE: u64 = 40403;
const UNKNOWN_SUBJECT_CODE: u64 = 40401;

/// Maximum number of schemas that a schema references, transitively.
const MAX_REFERENCES: usize = 200;

#[derive(Clone)]
pub(super) struct Registry {
    /// The prefix of the format's options, for error messages.
    prefix: String,
    /// The registry's servers, which are tried in order.
    servers: Vec<Server>,
    /// The subject under which a sink registers its schema.
    subject: Option<String>,
}

#[derive(Clone)]
struct Server {
    http: blocking::Server,
    /// Host and port, without a password.
    name: String,
}

/// An error response from the registry.
struct RegistryError {
    server: String,
    status: u16,
    /// The registry's error code.
    code: Option<u64>,
    reason: String,
}

impl fmt::Display for RegistryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, status, reason, .. } = self;
        write!(f, "the schema registry at {server} returned {status}: {reason}")
    }
}

impl RegistryError {
    fn new(server: &str, status: u16, response: &str) -> Self {
        let response: Value = serde_json::from_str(response).unwrap_or_else(|_| response.trim().into());
        let text = |key| response.get(key).and_then(Value::as_str);
        let reason = text("message").or(response.as_str()).unwrap_or("no details");
        // Extract the description: the message for an incompatible schema also holds the whole previous
        // schema.
        let reason = match reason.split_once("description:'") {
            Some((_, rest)) => rest.split("', ").next().unwrap_or(rest),
            None => reason,
        };
        let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
        let code = response.get("error_code").and_then(Value::as_u64);
        Self { server: server.to_owned(), status, code, reason: shorten(reason.as_bytes()) }
    }

    /// Converts this response to the error that fails the job.
    fn to_operator_error(&self, prefix: &str) -> OperatorError {
        let advice = match self.status {
            401 | 403 => {
                format!("'{prefix}basic-auth.user-info' must be credentials that permit this request")
            }
            404 if self.code == Some(UNKNOWN_SUBJECT_CODE) => format!("is '{prefix}subject' right?"),
            200 | 404 => format!("is '{prefix}url' right?"),
            409 => "the table's columns are incompatible with the subject's earlier schemas, under its \
                 compatibility setting"
                .to_owned(),
            _ => return OperatorError::fatal(self),
        };
        OperatorError::fatal(format!("{self}; {advice}"))
    }
}

impl fmt::Debug for Registry {
    /// Formats the registry without its passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").field("subject", &self.subject).finish_non_exhaustive()
    }
}

impl Registry {
    pub(super) fn from_options(format: &str, options: &Options<'_>) -> Result<Self, ConnectorError> {
        // For Kafka, the default subject is the topic's key or value subject.
        let part = if options.prefix() == "key." { "key" } else { "value" };
        let is_kafka = options.is_of("kafka") || options.is_of("upsert-kafka");
        let default_subject = match options.whole("topic") {
            Some(topic) if is_kafka => Some(format!("{topic}-{part}")),
            _ => None,
        };

        let options = options.within(&format!("{format}."));
        let urls = match options.get("url").or(options.get("schema-registry.url")) {
            Some(urls) => urls,
            None => options.required("url")?,
        };

        let user_info = options.get("basic-auth.user-info");
        if options.get("basic-auth.credentials-source") == Some("SASL_INHERIT") {
            options.warn_ignored("basic-auth.credentials-source");
        }

        let client = Client::new(
            ClientSettings::new(REQUEST_TIMEOUT, tls_settings(&options)?),
            MAX_REGISTRY_RESPONSE_BYTES,
        );
        let server = |url: &str| {
            let http = blocking::Server::new(url, user_info, client.clone());
            let http = http.ok_or_else(|| options.invalid("url", url, "http://HOST:PORT"))?;
            let host = url.split_once("://").map_or(url, |(_, rest)| rest).split('/').next().unwrap_or(url);
            let name = host.rsplit_once('@').map_or(host, |(_, host)| host).trim().to_owned();
            Ok(Server { http: http.with_login_resolver(secret_reference::resolve), name })
        };
        let servers = urls.split(',').map(server).collect::<Result<_, _>>()?;
        let subject = options.get("subject").or(options.get("schema-registry.subject"));
        Ok(Self {
            prefix: options.prefix().to_owned(),
            servers,
            subject: subject.map(str::to_owned).or(default_subject),
        })
    }

    /// Returns the response of the first available server, or an error if none is available.
    fn request_once(&self, path: &str, body: Option<&str>) -> OperatorResult<Result<Value, RegistryError>> {
        let mut last_failure = "there is no schema registry".to_owned();
        let mut is_transient = false;
        let method = if body.is_some() { Method::POST } else { Method::GET };
        for Server { http, name } in &self.servers {
            let response = match http.ask(
                method.clone(),
                path,
                REGISTRY_CONTENT_TYPE,
                body.unwrap_or_default().to_owned(),
            ) {
                Ok(response) => response,
                Err(error) => {
                    last_failure =
                        format!("no response from the schema registry at {name}: {}", error.reason);
                    is_transient |= http.service().is_transient(FailureKind::of_request(&error));
                    continue;
                }
            };
            if response.meaning() == ResponseClass::Done
                && let Ok(document) = serde_json::from_slice(&response.body)
            {
                http.service().record_success();
                return Ok(Ok(document));
            }

            let error = RegistryError::new(name, response.status.as_u16(), &response.text());
            let kind = match error.code {
                // With these codes, the registry reports a missing subject, version or schema. A retry cannot
                // help.
                Some(40401..=40499) => FailureKind::Permanent,
                _ => FailureKind::of_status(response.status),
            };
            if !http.service().is_transient(kind) {
                return Ok(Err(error));
            }
            last_failure = error.to_string();
            is_transient = true;
        }
        Err(OperatorError::service(last_failure, is_transient))
    }

    /// Sends a request, and retries while the registry is unavailable. Gives up sooner on a registry that
    /// accepts connections but does not respond.
    fn request_with_retries(
        &self,
        path: &str,
        body: Option<&str>,
    ) -> OperatorResult<Result<Value, RegistryError>> {
        let started_at = Instant::now();
        for pause in RETRY_DELAYS_MS {
            match self.request_once(path, body) {
                Err(error) if error.is_recoverable() && started_at.elapsed() < REQUEST_TIMEOUT => {
                    warn!(Retry, "{error}; retrying");
                }
                result => return result,
            }
            interrupt::sleep(Duration::from_millis(pause))?;
        }
        self.request_once(path, body)
    }

    /// Fetches the schema with this id, and the schemas that it references.
    pub(super) fn schema(&self, id: u32) -> Result<WriterSchema, DocumentError> {
        let response = match self
            .request_with_retries(&format!("/schemas/ids/{id}"), None)
            .map_err(DocumentError::Unavailable)?
        {
            Ok(response) => response,
            // An unknown schema id makes the record malformed. Other 404 responses mean that the URL is not a
            // registry.
            Err(RegistryError { server, code: Some(UNKNOWN_SCHEMA_CODE), .. }) => {
                return Err(DocumentError::Malformed(format!(
                    "the schema registry at {server} has no schema {id}, which the record refers to"
                )));
            }
            Err(rejection) => {
                return Err(DocumentError::Unavailable(rejection.to_operator_error(&self.prefix)));
            }
        };
        let malformed = |reason: String| {
            DocumentError::Malformed(format!("schema {id} of the schema registry: {reason}"))
        };
        let mut references = Vec::new();
        self.add_references(&response, &mut references, &mut Vec::new())?;

        let mut names = NamedTypes::default();
        for text in references {
            Schema::parse(&text, &mut names)
                .map_err(|reason| malformed(format!("in a reference: {reason}")))?;
        }
        WriterSchema::parse(schema_text(&response).map_err(malformed)?, names).map_err(malformed)
    }

    /// Fetches the texts of the subject's latest schema and its references, each after those that it uses.
    pub(super) fn latest_schema(&self) -> OperatorResult<Vec<String>> {
        let path = format!("/subjects/{}/versions/latest", encode_component(self.subject()?));
        let response = self.request_with_retries(&path, None)?;
        let response = response.map_err(|rejection| rejection.to_operator_error(&self.prefix))?;

        let mut texts = Vec::new();
        self.add_references(&response, &mut texts, &mut Vec::new())
            .map_err(|error| error.failure(OperatorError::fatal))?;
        texts.push(schema_text(&response).map_err(OperatorError::fatal)?.to_owned());
        Ok(texts)
    }

    fn subject(&self) -> OperatorResult<&str> {
        self.subject
            .as_deref()
            .ok_or_else(|| OperatorError::fatal(format!("'{}subject' is missing", self.prefix)))
    }

    /// Adds the texts of the referenced schemas. `visited` holds the subject and version of each schema
    /// that was already added.
    fn add_references(
        &self,
        response: &Value,
        texts: &mut Vec<String>,
        visited: &mut Vec<(String, u64)>,
    ) -> Result<(), DocumentError> {
        for reference in response.get("references").and_then(Value::as_array).into_iter().flatten() {
            let subject = reference.get("subject").and_then(Value::as_str).unwrap_or_default();
            let version = reference.get("version").and_then(Value::as_u64).unwrap_or_default();
            let key = (subject.to_owned(), version);
            if visited.contains(&key) {
                continue;
            }
            if visited.len() == MAX_REFERENCES {
                let reason = format!("a schema refers to more than {MAX_REFERENCES} others");
                return Err(DocumentError::Malformed(reason));
            }
            visited.push(key);

            let path = format!("/subjects/{}/versions/{version}", encode_component(subject));
            let response = self.request_with_retries(&path, None).map_err(DocumentError::Unavailable)?;
            let response = response
                .map_err(|rejection| DocumentError::Unavailable(rejection.to_operator_error(&self.prefix)))?;
            self.add_references(&response, texts, visited)?;
            let text = schema_text(&response).map_err(|reason| {
                DocumentError::Malformed(format!("schema `{subject}`, version {version}: {reason}"))
            })?;
            texts.push(text.to_owned());
        }
        Ok(())
    }

    /// Registers a schema and returns its id. An already registered schema keeps its id.
    pub(super) fn register(&self, schema: &str) -> OperatorResult<u32> {
        let subject = self.subject()?;
        let path = format!("/subjects/{}/versions", encode_component(subject));
        let response = self.request_with_retries(&path, Some(&json!({"schema": schema}).to_string()))?;
        let response = response.map_err(|rejection| {
            let reason = rejection.to_operator_error(&self.prefix);
            OperatorError::fatal(format!("cannot register the table's schema for `{subject}`: {reason}"))
        })?;
        let id = response.get("id").and_then(Value::as_u64).and_then(|id| u32::try_from(id).ok());
        id.ok_or_else(|| OperatorError::fatal("the schema registry returned no id for the table's schema"))
    }
}

/// The TLS configuration of the `ssl.*` options. A store's format is detected from its content.
fn tls_settings(options: &Options<'_>) -> Result<Tls, ConnectorError> {
    let get = |name: &str| match name.rsplit('.').next() {
        Some("location") => options.path(name).map(|path| path.to_string_lossy().into_owned()),
        Some("password") => options.get(name).map(str::to_owned),
        _ => None,
    };
    let stores =
        ClientStores::from_properties(get).map_err(|error| ConnectorError::invalid(error.to_string()))?;
    Ok(Arc::new(move || stores.config().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))))
}

/// Extracts the schema text from a response.
fn schema_text(response: &Value) -> Result<&str, String> {
    match response.get("schemaType").and_then(Value::as_str) {
        None | Some("AVRO") => {
            response.get("schema").and_then(Value::as_str).ok_or("the response contains no schema".into())
        }
        Some(other) => Err(format!("its type is {other}, not Avro")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::TcpListener;
    use std::thread::{JoinHandle, spawn};

    use super::*;

    /// Serves exactly these requests, in order. Each entry is a request line prefix, a status and a body.
    fn serve(listener: TcpListener, responses: Vec<(&'static str, u16, String)>) -> JoinHandle<()> {
        spawn(move || {
            for (wanted, status, body) in responses {
                let (mut stream, _) = listener.accept().expect("a connection");
                let mut reader = BufReader::new(stream.try_clone().expect("a socket"));
                let mut first = String::new();
                let mut length = 0;
                reader.read_line(&mut first).expect("a request");
                assert!(first.starts_with(wanted), "{first}");
                loop {
                    let mut line = String::new();
                    reader.read_line(&mut line).expect("a header");
                    if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                        length = value.trim().parse().expect("a number");
                    }
                    if line.trim().is_empty() {
                        break;
                    }
                }
                reader.read_exact(&mut vec![0; length]).expect("a body");
                let head = format!(
                    "HTTP/1.1 {status} X\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                    body.len()
                );
                stream.write_all((head + &body).as_bytes()).expect("the response is sent");
            }
        })
    }

    fn registry(urls: &str) -> Registry {
        let options = [("avro-confluent.url", urls), ("topic", "orders")];
        let options: BTreeMap<String, String> =
            options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Registry::from_options("avro-confluent", &Options::new("t", "kafka", &options)).expect("options")
    }

    /// Starts a mock registry with these responses, and returns its client and address.
    fn mock_registry(responses: Vec<(&'static str, u16, String)>) -> (Registry, String, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        (registry(&format!("http://al:secret@{address}")), address, serve(listener, responses))
    }

    fn malformed_reason(result: Result<WriterSchema, DocumentError>) -> String {
        match result {
            Err(DocumentError::Malformed(reason)) => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn unavailable_registry_is_retried() {
        let schema = json!({"schema": "\"string\""}).to_string();
        let responses = vec![
            ("GET /schemas/ids/7 ", 503, "Service Unavailable".into()),
            ("GET /schemas/ids/7 ", 500, json!({"error_code": 50003, "message": "no leader"}).to_string()),
            ("GET /schemas/ids/7 ", 200, schema.clone()),
        ];

        let (client, _, server) = mock_registry(responses);
        assert_eq!(client.schema(7).expect("a schema").root, Schema::Text);
        server.join().expect("the mock registry received all expected requests");

        // If the first server is down, the client fails over to the second.
        let closed = TcpListener::bind("127.0.0.1:0").and_then(|port| port.local_addr()).expect("a port");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let server = serve(listener, vec![("GET /schemas/ids/8 ", 200, schema)]);
        let both = registry(&format!("http://{closed},http://{address}"));
        assert_eq!(both.schema(8).expect("a schema").root, Schema::Text);
        server.join().expect("the mock registry received all expected requests");

        let error = registry(&format!("http://{closed}"))
            .request_once("/", None)
            .map(|_| ())
            .expect_err("the port is closed");
        let error = error.to_string();
        assert!(error.starts_with(&format!("no response from the schema registry at {closed}: ")), "{error}");
    }

    #[test]
    fn registry_rejections_fail_without_retry() {
        let error_body =
            |code: u64, message: &str| json!({"error_code": code, "message": message}).to_string();
        let incompatible = format!(
            "Schema being registered is incompatible with an earlier schema for subject \"orders-value\", details: \
             [{{errorType:'READER_FIELD_MISSING_DEFAULT_VALUE', description:'The field 'extra' has no default value', \
             additionalInfo:'extra'}}, {{oldSchema: '{}'}}]",
            "x".repeat(2000)
        );

        let responses = vec![
            ("GET /schemas/ids/7 ", 404, error_body(40403, "Schema 7 not found")),
            ("GET /schemas/ids/7 ", 404, error_body(404, "Could not find\n resource")),
            ("GET /schemas/ids/7 ", 401, error_body(401, "Unauthorized")),
            ("POST /subjects/orders-value/versions ", 409, error_body(409, &incompatible)),
            ("POST /subjects/orders-value/versions ", 422, error_body(42201, "Invalid schema")),
            ("GET /schemas/ids/9 ", 200, json!({"schemaType": "PROTOBUF", "schema": ""}).to_string()),
        ];

        let (registry, address, server) = mock_registry(responses);
        let prefix = format!("the schema registry at {address}");
        let unknown = malformed_reason(registry.schema(7));
        assert_eq!(unknown, format!("{prefix} has no schema 7, which the record refers to"));

        let failure = || match registry.schema(7) {
            Err(DocumentError::Unavailable(error)) if !error.is_recoverable() => error.to_string(),
            other => panic!("{other:?}"),
        };
        assert_eq!(
            failure(),
            format!("{prefix} returned 404: Could not find resource; is 'avro-confluent.url' right?")
        );
        let credentials_advice =
            "'avro-confluent.basic-auth.user-info' must be credentials that permit this request";
        assert_eq!(failure(), format!("{prefix} returned 401: Unauthorized; {credentials_advice}"));

        let registration_error =
            || registry.register("\"string\"").expect_err("the registry rejects the schema");
        let prefix = format!("cannot register the table's schema for `orders-value`: {prefix}");
        assert_eq!(
            registration_error().to_string(),
            format!(
                "{prefix} returned 409: The field 'extra' has no default value; the table's columns are incompatible with the subject's earlier \
                 schemas, under its compatibility setting"
            )
        );

        let invalid = registration_error();
        assert_eq!(
            (invalid.to_string(), invalid.is_recoverable()),
            (format!("{prefix} returned 422: Invalid schema"), false)
        );

        assert!(malformed_reason(registry.schema(9)).ends_with("its type is PROTOBUF, not Avro"));
        server.join().expect("the mock registry received all expected requests");
    }

    #[test]
    fn schema_references_are_resolved() {
        let reference =
            |name: &str, version: u64| json!([{"name": name, "subject": name, "version": version}]);
        let order = r#"{"type": "record", "name": "Order", "namespace": "shop", "fields": [{"name": "by", "type": "Customer"}]}"#;
        let customer = r#"{"type": "record", "name": "shop.Customer", "fields": [{"name": "at", "type": "shop.Place"}]}"#;
        let place = r#"{"type": "enum", "name": "Place", "namespace": "shop", "symbols": ["HERE"]}"#;

        let responses = vec![
            (
                "GET /schemas/ids/1 ",
                200,
                json!({"schema": order, "references": reference("shop.Customer", 3)}).to_string(),
            ),
            (
                "GET /subjects/shop.Customer/versions/3 ",
                200,
                json!({"id": 2, "schema": customer, "references": reference("a place", 1)}).to_string(),
            ),
            ("GET /subjects/a%20place/versions/1 ", 200, json!({"id": 3, "schema": place}).to_string()),
        ];

        let (registry, _, server) = mock_registry(responses);
        let writer_schema = registry.schema(1).expect("a schema");
        server.join().expect("the mock registry received all expected requests");

        let Schema::Record(order) = &writer_schema.root else { panic!("{writer_schema:?}") };
        let Schema::Record(customer) = writer_schema.resolve(&order[0].schema) else {
            panic!("{writer_schema:?}")
        };
        assert_eq!(writer_schema.resolve(&customer[0].schema), &Schema::Enum(vec!["HERE".into()]));
    }
}
