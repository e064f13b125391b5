//! Sends authenticated requests to a REST catalog, and turns its failures into errors.
//!
//! Invariant: a request that changes something is sent again only if the server rejected its token.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use serde_json::value::RawValue;
use serde_json::{Map, Value};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::blocking::{Body, Client, Method, Request, Server, Uri};
use streamkeeper_net::client::{ClientSettings, RequestError, trusting};
use streamkeeper_net::failure::{FailureKind, ServiceId};
use streamkeeper_net::form;
use streamkeeper_net::response::{BufferedResponse, ResponseClass};

use super::super::format::metadata::{MAX_DOCUMENT_BYTES, texts};
use super::super::storage_options::s3_settings;
use super::History;
use super::oauth::{OAuthSession, current};
use super::signer::RequestSigner;
use crate::sigv4::Headers;

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Delays before the retries of a read-only request.
pub(super) const RETRY_DELAYS_MS: [u64; 4] = [100, 300, 1000, 2000];

pub(super) struct RestClient {
    http: Client,
    /// The server's URL, which contains no password.
    pub(super) uri: String,
    /// The user's options.
    pub(super) user_options: OptionMap,
    /// The user's options, merged with the server's configuration on first use.
    effective_options: OnceLock<OptionMap>,
    oauth: Option<OAuthSession>,
    signer: Option<RequestSigner>,
    /// Set when the server's unsupported storage options have been reported.
    pub(super) has_warned: OnceLock<()>,
}

fn is_plain_url(uri: &str, http: &Client) -> bool {
    Server::new(uri, None, http.clone()).is_some_and(|server| server.url() == uri)
}

impl RestClient {
    pub(super) fn new(options: &OptionMap) -> Result<Self, String> {
        let get = |name: &str| options.get(name).map(|value| value.to_ascii_lowercase());
        let signs = match get("rest.auth.type").as_deref() {
            Some("sigv4") => true,
            None | Some("none" | "oauth2") => get("rest.sigv4-enabled").is_some_and(|value| value == "true"),
            Some(other) => {
                return Err(format!(
                    "{other} authentication is not supported: set 'token', 'credential', \
                     'header.Authorization' or 'rest.auth.type' = 'sigv4'"
                ));
            }
        };

        let uri =
            options.get("uri").ok_or("the option 'uri' is missing: set it to the URL of the REST catalog")?;
        let http = Client::new(ClientSettings::new(REQUEST_TIMEOUT, trusting(None)), MAX_DOCUMENT_BYTES);
        if !is_plain_url(uri, &http) {
            return Err("'uri' must be http://HOST:PORT/PATH or https://…, without credentials".to_owned());
        }
        s3_settings(options)?;
        let uri = uri.trim_end_matches('/').to_owned();
        Ok(Self {
            http,
            user_options: options.clone(),
            effective_options: OnceLock::new(),
            oauth: OAuthSession::from_options(options, &uri),
            signer: signs.then(|| RequestSigner::new(options)).transpose()?,
            has_warned: OnceLock::new(),
            uri,
        })
    }

    /// The catalog's options. The first call asks the server for its defaults and overrides.
    pub(super) fn configured(&self) -> OperatorResult<&OptionMap> {
        if let Some(configured) = self.effective_options.get() {
            return Ok(configured);
        }
        let warehouse = self
            .user_options
            .get("warehouse")
            .map(|name| format!("?warehouse={}", form::encode_component(name)));
        let url = format!("{}/v1/config{}", self.uri, warehouse.unwrap_or_default());
        let config = self.parse_json(
            "return its configuration",
            &self.send_authenticated(&Method::GET, &url, "", None)?,
        )?;
        let all = texts(&config["defaults"])
            .into_iter()
            .chain(self.user_options.clone())
            .chain(texts(&config["overrides"]));
        let all: OptionMap = all.collect();

        if let Some(uri) = all.get("uri") {
            let loses_tls = self.uri.starts_with("https:") && !uri.starts_with("https:");
            if loses_tls || !is_plain_url(uri, &self.http) {
                return Err(OperatorError::fatal(format!(
                    "the Iceberg catalog at {} overrides 'uri' with a URL that is invalid, has credentials or lacks \
                     TLS: correct the catalog's configuration",
                    self.uri
                )));
            }
        }
        Ok(self.effective_options.get_or_init(|| all))
    }

    /// The base URL of requests. The server's configuration can override that of the user.
    fn effective_uri(&self) -> &str {
        let configured = self.effective_options.get().and_then(|options| options.get("uri"));
        configured.map_or(self.uri.as_str(), |uri| uri.trim_end_matches('/'))
    }

    /// Sends a request to a path below the catalog's prefix. `table_token` replaces the catalog's token.
    pub(super) fn request(
        &self,
        method: &Method,
        path: &str,
        body: &Value,
        table_token: Option<&str>,
    ) -> OperatorResult<BufferedResponse> {
        let prefix = self.configured()?.get("prefix").map(|prefix| prefix.trim_matches('/'));
        let prefix = prefix.filter(|prefix| !prefix.is_empty()).map(|prefix| format!("/{prefix}"));
        let url = format!("{}/v1{}/{path}", self.effective_uri(), prefix.unwrap_or_default());
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.send_authenticated(method, &url, &body, table_token)
    }

    /// Returns a table's metadata as text, and the other fields of the response; `None` if it does not exist.
    pub(super) fn load_table(
        &self,
        path: &str,
        history: History,
    ) -> OperatorResult<Option<(Vec<u8>, Value)>> {
        let query = if history == History::Heads { "?snapshots=refs" } else { "" };
        let response = self.request(&Method::GET, &format!("{path}{query}"), &Value::Null, None)?;
        if response.status == 404 {
            return Ok(None);
        }
        self.check_status("load the table", &response)?;

        let invalid = |reason: String| {
            OperatorError::fatal(format!(
                "the Iceberg catalog at {} returned an invalid table: {reason}",
                self.uri
            ))
        };

        let mut metadata = None;
        let mut fields = Map::new();
        let invalid_json = |error: serde_json::Error| invalid(format!("invalid JSON: {error}"));
        let members: BTreeMap<String, &RawValue> =
            serde_json::from_slice(&response.body).map_err(invalid_json)?;
        for (name, value) in members {
            match name.as_str() {
                "metadata" => metadata = Some(value.get().as_bytes().to_vec()),
                _ => drop(fields.insert(name, serde_json::from_str(value.get()).map_err(invalid_json)?)),
            }
        }
        Ok(Some((metadata.ok_or_else(|| invalid("it has no metadata".to_owned()))?, Value::Object(fields))))
    }

    /// Fails unless the response reports success. It does not parse the body, which may be large.
    pub(super) fn check_status(&self, what: &str, response: &BufferedResponse) -> OperatorResult<()> {
        let is_json = matches!(response.body.trim_ascii_start(), [] | [b'{', ..] | b"null");
        if response.meaning() == ResponseClass::Done && is_json {
            self.service().record_success();
            Ok(())
        } else {
            Err(self.response_error(what, response))
        }
    }

    /// The body of a successful response.
    pub(super) fn parse_json(&self, what: &str, response: &BufferedResponse) -> OperatorResult<Value> {
        self.check_status(what, response)?;
        if response.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&response.body).map_err(|_| self.response_error(what, response))
    }

    fn response_error(&self, what: &str, response: &BufferedResponse) -> OperatorError {
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let reason = match body["error"]["message"].as_str().or(body["message"].as_str()) {
            Some(message) => BufferedResponse { body: message.to_owned().into(), ..response.clone() }.said(),
            None => response.said(),
        };
        let text = format!("the Iceberg catalog at {} failed to {what}: {reason}", self.uri);
        let advice = match response.meaning() {
            ResponseClass::Refused if self.signer.is_some() => {
                "; check the AWS credentials, 'rest.signing-name' and 'rest.signing-region'"
            }
            ResponseClass::Refused => "; check 'token' or 'credential'",
            _ => "",
        };
        let kind = match response.status.as_u16() {
            // The catalog itself, not a gateway, reports a missing privilege, table or feature.
            403 | 404 | 406 if body["error"].is_object() => FailureKind::Permanent,
            _ => FailureKind::of_status(response.status),
        };
        OperatorError::service(text + advice, self.service().is_transient(kind))
    }

    fn service(&self) -> ServiceId {
        ServiceId::new(&self.user_options)
    }

    /// Sends a request to an absolute URL.
    pub(super) fn send_authenticated(
        &self,
        method: &Method,
        url: &str,
        body: &str,
        table_token: Option<&str>,
    ) -> OperatorResult<BufferedResponse> {
        let send = |token: Option<&str>| self.send(method, url, token, ("application/json", body));
        let (Some(oauth), None) = (&self.oauth, table_token) else {
            let token = self.user_options.get("token").map(|token| current(token)).transpose()?;
            return send(table_token.or(token.as_deref()));
        };

        let request_token = || {
            let body = oauth.form()?;
            let form = ("application/x-www-form-urlencoded", body.as_str());
            self.parse_json("issue a token", &self.send(&Method::POST, &oauth.url, None, form)?)
        };

        let token = oauth.token(None, request_token)?;
        let response = send(Some(&token))?;
        // The specification reports an expired token with 401 or 419, but gateways also use 403.
        match response.status.as_u16() {
            401 | 403 | 419 => send(Some(&oauth.token(Some(&token), request_token)?)),
            _ => Ok(response),
        }
    }

    fn send(
        &self,
        method: &Method,
        url: &str,
        token: Option<&str>,
        content: (&str, &str),
    ) -> OperatorResult<BufferedResponse> {
        let mut delays = RETRY_DELAYS_MS.iter();
        loop {
            let response = self.http.ask(self.build_request(method, url, token, content)?);
            let is_transient = response
                .as_ref()
                .map_or_else(RequestError::is_transient, |r| matches!(r.meaning(), ResponseClass::Again(_)));
            if is_transient
                && method == Method::GET
                && let Some(delay) = delays.next()
            {
                streamkeeper_dataflow::api::interrupt::sleep(Duration::from_millis(*delay))?;
                continue;
            }
            return response.map_err(|error| {
                let text = format!("no response from the Iceberg catalog at {}: {}", self.uri, error.reason);
                OperatorError::service(text, self.service().is_transient(FailureKind::of_request(&error)))
            });
        }
    }

    fn build_request(
        &self,
        method: &Method,
        url: &str,
        token: Option<&str>,
        (content_type, body): (&str, &str),
    ) -> OperatorResult<Request<Body>> {
        let invalid = |error: &dyn std::fmt::Display| {
            OperatorError::fatal(format!(
                "cannot build a request to the Iceberg catalog at {}: {error}",
                self.uri
            ))
        };

        let options = self.effective_options.get().unwrap_or(&self.user_options).iter();
        let mut headers: Headers = options
            .filter_map(|(name, value)| {
                Some((name.strip_prefix("header.")?.to_ascii_lowercase(), value.clone()))
            })
            .collect();
        headers.insert("content-type".to_owned(), content_type.to_owned());
        if let Some(token) = token {
            headers.entry("authorization".to_owned()).or_insert_with(|| format!("Bearer {token}"));
        }

        let uri: Uri = url.parse().map_err(|error| invalid(&error))?;
        // Sign only catalog requests, so that a separate OAuth server does not receive the AWS session token.
        if let Some(signer) = &self.signer
            && [self.uri.as_str(), self.effective_uri()]
                .iter()
                .any(|base| url.starts_with(&format!("{base}/v1/")))
        {
            signer.sign(method, &uri, &mut headers, body)?;
        }
        let request = Request::builder().method(method).uri(uri);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        request.body(Body::from(body.to_owned())).map_err(|error| invalid(&error))
    }
}
