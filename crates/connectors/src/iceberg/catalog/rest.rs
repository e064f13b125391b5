//! Client for the Iceberg REST catalog protocol (open-api/rest-catalog-open-api.yaml in Iceberg's
//! repository).

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use serde_json::{Value, json};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::blocking::{Body, Client, Method, Request, Server};
use streamkeeper_net::client::{ClientSettings, RequestError, trusting};
use streamkeeper_net::form;
use streamkeeper_net::response::{BufferedResponse, ResponseClass};

use super::super::format::metadata::{Metadata, NewTable, Update, texts};
use super::super::format::schema::items;
use super::super::storage::{MAX_DOCUMENT_BYTES, Storage};
use super::super::table::Table;
use super::Catalog;
use crate::api::connector::OptionMap;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Delays before the retries of a read-only request. Requests that change something are sent only once.
const RETRY_DELAYS_MS: [u64; 4] = [100, 300, 1000, 2000];
/// Maximum number of pages in a paginated listing.
const MAX_PAGES: usize = 10_000;

pub(super) struct RestCatalog {
    client: Client,
    /// Without a password.
    uri: String,
    base: Vec<String>,
    given: OptionMap,
    /// The same with what the server says, once it was asked.
    configured: OnceLock<OptionMap>,
    /// The one that was last given for the credential.
    token: Mutex<Option<String>>,
}

impl RestCatalog {
    pub(super) fn new(options: &OptionMap, base: Vec<String>) -> Result<Self, String> {
        let get = |name: &str| options.get(name).map(|value| value.to_ascii_lowercase());
        let kind = get("rest.auth.type").filter(|kind| !matches!(kind.as_str(), "none" | "oauth2"));
        if let Some(kind) =
            kind.or(get("rest.sigv4-enabled").filter(|is| is == "true").map(|_| "sigv4".into()))
        {
            return Err(format!(
                "{kind} authentication is not supported: set 'token', 'credential' or \
                 'header.Authorization'"
            ));
        }
        let uri =
            options.get("uri").ok_or("the option 'uri' is missing: set it to the URL of the REST catalog")?;
        let client = Client::new(ClientSettings::new(TIMEOUT, trusting(None)), MAX_DOCUMENT_BYTES);
        if Server::new(uri, None, client.clone()).is_none_or(|server| server.url() != uri) {
            return Err("'uri' must be http://HOST:PORT/PATH or https://…, without credentials".to_owned());
        }
        let uri = uri.trim_end_matches('/').to_owned();
        Ok(Self {
            client,
            uri,
            base,
            given: options.clone(),
            configured: OnceLock::new(),
            token: Mutex::default(),
        })
    }

    fn unanswered(&self, error: &RequestError) -> OperatorError {
        let text = format!("no response from the Iceberg catalog at {}: {}", self.uri, error.reason);
        if error.is_transient() { OperatorError::recoverable(text) } else { OperatorError::fatal(text) }
    }

    fn refused(&self, what: &str, answer: &BufferedResponse) -> OperatorError {
        let said: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let said = match said["error"]["message"].as_str() {
            Some(message) => BufferedResponse { body: message.to_owned().into(), ..answer.clone() }.said(),
            None => answer.said(),
        };
        let text = format!("the Iceberg catalog at {} failed to {what}: {said}", self.uri);
        match answer.meaning() {
            ResponseClass::Again(_) => OperatorError::recoverable(text),
            ResponseClass::Refused => OperatorError::fatal(format!("{text}; check 'token' or 'credential'")),
            ResponseClass::Done | ResponseClass::Wrong => OperatorError::fatal(text),
        }
    }

    /// What an answer says, if it is a yes.
    fn document(&self, what: &str, answer: &BufferedResponse) -> OperatorResult<Value> {
        match answer.meaning() {
            ResponseClass::Done if answer.body.is_empty() => Ok(Value::Null),
            ResponseClass::Done => {
                serde_json::from_slice(&answer.body).map_err(|_| self.refused(what, answer))
            }
            _ => Err(self.refused(what, answer)),
        }
    }

    fn send(
        &self,
        method: &Method,
        url: &str,
        token: Option<&str>,
        (kind, body): (&str, &str),
    ) -> OperatorResult<BufferedResponse> {
        let mut pauses = RETRY_DELAYS_MS.iter().filter(|_| method == Method::GET);
        loop {
            let mut request = Request::builder().method(method).uri(url).header("content-type", kind);
            for (name, value) in self.configured.get().unwrap_or(&self.given) {
                if let Some(name) = name.strip_prefix("header.") {
                    request = request.header(name, value);
                }
            }
            if let Some(token) = token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let request = request.body(Body::from(body.to_owned()));
            let request =
                request.map_err(|error| RequestError::wrong(format!("cannot build the request: {error}")));
            let answer = request.and_then(|request| self.client.ask(request));
            let is_transient = answer
                .as_ref()
                .map_or_else(RequestError::is_transient, |a| matches!(a.meaning(), ResponseClass::Again(_)));
            match pauses.next().filter(|_| is_transient) {
                Some(pause) => std::thread::sleep(Duration::from_millis(*pause)),
                None => return answer.map_err(|error| self.unanswered(&error)),
            }
        }
    }

    /// `is_stale`: the last one was refused.
    fn token(&self, is_stale: bool) -> OperatorResult<Option<String>> {
        let get = |name: &str| self.given.get(name).map(String::as_str);
        let Some(credential) = get("credential") else { return Ok(get("token").map(str::to_owned)) };
        let mut token = self.token.lock().unwrap_or_else(PoisonError::into_inner);
        if token.is_none() || is_stale {
            let (client, secret) =
                credential.split_once(':').map_or((None, credential), |(c, s)| (Some(c), s));
            let fields = [
                ("grant_type", Some("client_credentials")),
                ("client_id", client),
                ("client_secret", Some(secret)),
                ("scope", get("scope").or(Some("catalog"))),
                ("audience", get("audience")),
                ("resource", get("resource")),
            ];
            let fields: Vec<String> = fields
                .iter()
                .filter_map(|(name, value)| Some(format!("{name}={}", form::encoded((*value)?))))
                .collect();
            let url = get("oauth2-server-uri")
                .map_or_else(|| format!("{}/v1/oauth/tokens", self.uri), str::to_owned);
            let answer = self.send(
                &Method::POST,
                &url,
                None,
                ("application/x-www-form-urlencoded", &fields.join("&")),
            )?;
            *token = self.document("issue a token", &answer)?["access_token"].as_str().map(str::to_owned);
        }
        Ok(token.clone())
    }

    fn ask_at(&self, method: &Method, url: &str, body: &Value) -> OperatorResult<BufferedResponse> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let send =
            |is_stale| self.send(method, url, self.token(is_stale)?.as_deref(), ("application/json", &body));
        let answer = send(false)?;
        let is_stale = matches!(answer.status.as_u16(), 401 | 419) && self.given.contains_key("credential");
        if is_stale { send(true) } else { Ok(answer) }
    }

    fn configured(&self) -> OperatorResult<&OptionMap> {
        if let Some(configured) = self.configured.get() {
            return Ok(configured);
        }
        let warehouse =
            self.given.get("warehouse").map(|name| format!("?warehouse={}", form::encode_component(name)));
        let url = format!("{}/v1/config{}", self.uri, warehouse.unwrap_or_default());
        let said =
            self.document("return its configuration", &self.ask_at(&Method::GET, &url, &Value::Null)?)?;
        let all =
            texts(&said["defaults"]).into_iter().chain(self.given.clone()).chain(texts(&said["overrides"]));
        Ok(self.configured.get_or_init(|| all.collect()))
    }

    fn ask(&self, method: &Method, path: &str, body: &Value) -> OperatorResult<BufferedResponse> {
        let prefix = self.configured()?.get("prefix").map(|prefix| prefix.trim_matches('/'));
        let prefix = prefix.filter(|prefix| !prefix.is_empty()).map(|prefix| format!("/{prefix}"));
        self.ask_at(method, &format!("{}/v1{}/{path}", self.uri, prefix.unwrap_or_default()), body)
    }

    /// What is at a path, if there is anything.
    fn get(&self, what: &str, path: &str) -> OperatorResult<Option<Value>> {
        let answer = self.ask(&Method::GET, path, &Value::Null)?;
        if answer.status == 404 { Ok(None) } else { self.document(what, &answer).map(Some) }
    }

    /// False: it conflicts with what is there.
    fn post(&self, what: &str, path: &str, body: &Value) -> OperatorResult<bool> {
        let answer = self.ask(&Method::POST, path, body)?;
        // A commit to another branch has taken the number: some servers call the request wrong.
        let is_taken = answer.status == 400 && answer.text().contains("sequence number");
        if answer.status == 409 || is_taken { Ok(false) } else { self.document(what, &answer).map(|_| true) }
    }

    fn delete(&self, what: &str, path: &str) -> OperatorResult<()> {
        self.document(what, &self.ask(&Method::DELETE, path, &Value::Null)?).map(drop)
    }

    /// The items of all pages of a list.
    fn list(&self, path: &str, key: &str) -> OperatorResult<Vec<Value>> {
        let (mut all, mut next) = (Vec::new(), path.to_owned());
        for _ in 0..MAX_PAGES {
            let page = self.get(&format!("list {key}"), &next)?.unwrap_or_default();
            all.extend_from_slice(items(&page[key]));
            let Some(token) = page["next-page-token"].as_str().filter(|token| !token.is_empty()) else {
                return Ok(all);
            };
            next = format!(
                "{path}{}pageToken={}",
                if path.contains('?') { '&' } else { '?' },
                form::encode_component(token)
            );
        }
        Err(OperatorError::fatal(format!(
            "the Iceberg catalog at {} lists more than {MAX_PAGES} pages",
            self.uri
        )))
    }

    fn levels<'a>(&'a self, database: &'a str) -> Vec<&'a str> {
        self.base.iter().map(String::as_str).chain([database]).collect()
    }

    fn namespace(&self, database: &str) -> String {
        format!("namespaces/{}", form::encode_component(&self.levels(database).join("\u{1f}")))
    }

    fn table(&self, database: &str, name: &str) -> String {
        format!("{}/tables/{}", self.namespace(database), form::encode_component(name))
    }
}

impl Catalog for RestCatalog {
    fn databases(&self) -> OperatorResult<Vec<String>> {
        let parent = (!self.base.is_empty())
            .then(|| format!("?parent={}", form::encode_component(&self.base.join("\u{1f}"))));
        let all = self.list(&format!("namespaces{}", parent.unwrap_or_default()), "namespaces")?;
        Ok(all.iter().filter_map(|levels| Some(items(levels).last()?.as_str()?.to_owned())).collect())
    }

    fn has_database(&self, database: &str) -> OperatorResult<bool> {
        Ok(self.get("load the namespace", &self.namespace(database))?.is_some())
    }

    fn create_database(&self, database: &str, properties: &OptionMap) -> OperatorResult<()> {
        let body = json!({"namespace": self.levels(database), "properties": properties});
        self.post("create the namespace", "namespaces", &body).map(drop)
    }

    fn drop_database(&self, database: &str) -> OperatorResult<()> {
        self.delete("drop the namespace", &self.namespace(database))
    }

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>> {
        let all = self.list(&format!("{}/tables", self.namespace(database)), "identifiers")?;
        Ok(all.iter().filter_map(|table| Some(table["name"].as_str()?.to_owned())).collect())
    }

    fn load(&self, database: &str, name: &str) -> OperatorResult<Option<Table>> {
        let Some(mut said) = self.get("load the table", &self.table(database, name))? else {
            return Ok(None);
        };
        let name = format!("{database}.{name}");
        let metadata = Metadata::parse(said.get_mut("metadata").map(Value::take).unwrap_or_default());
        let metadata = metadata
            .map_err(|why| OperatorError::fatal(format!("Iceberg table `{name}` cannot be read: {why}")))?;
        let (mut options, of_table) = (self.configured()?.clone(), texts(&said["config"]));
        if of_table.contains_key("s3.access-key-id") {
            options.remove("s3.session-token");
        }
        options.extend(of_table);
        let file = said["metadata-location"].as_str().unwrap_or_default().to_owned();
        Ok(Some(Table { name, metadata, file, storage: Storage::of(&options) }))
    }

    fn create(&self, database: &str, name: &str, table: &NewTable) -> OperatorResult<bool> {
        let mut body = json!({
            "name": name, "schema": table.schema.to_json(), "partition-spec": {"spec-id": 0, "fields": table.spec.fields_json()},
            "stage-create": false, "properties": table.properties,
        });
        body["properties"]["format-version"] = json!("2");
        if let Some(location) = &table.location {
            body["location"] = json!(location);
        }
        self.post("create the table", &format!("{}/tables", self.namespace(database)), &body)
    }

    fn drop_table(&self, database: &str, name: &str) -> OperatorResult<()> {
        self.delete("drop the table", &format!("{}?purgeRequested=true", self.table(database, name)))
    }

    fn commit(&self, database: &str, name: &str, base: &Table, update: Update<'_>) -> OperatorResult<bool> {
        let metadata = &base.metadata;
        let mut requirements = vec![json!({"type": "assert-table-uuid", "uuid": metadata.uuid})];
        let updates = match update {
            Update::Snapshot(branch, snapshot) => {
                let head = metadata.reference(branch);
                requirements
                    .push(json!({"type": "assert-ref-snapshot-id", "ref": branch, "snapshot-id": head}));
                let mut moved = metadata.branch_json(branch, snapshot.id);
                (moved["action"], moved["ref-name"]) = (json!("set-snapshot-ref"), json!(branch));
                json!([{"action": "add-snapshot", "snapshot": metadata.snapshot_json(snapshot)}, moved])
            }
            Update::Properties(set, removed) => {
                json!([{"action": "set-properties", "updates": set}, {"action": "remove-properties", "removals": removed}])
            }
        };
        let identifier = json!({"namespace": self.levels(database), "name": name});
        let body = json!({"identifier": identifier, "requirements": requirements, "updates": updates});
        self.post("apply the commit", &self.table(database, name), &body)
    }
}
