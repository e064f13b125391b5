//! Iceberg's `NessieCatalog`, through version 2 of Nessie's REST API.
//!
//! Invariant: a commit states the Nessie commit hash at which its content key was read, so Nessie rejects it
//! if that key has changed since.

use serde_json::{Value, json};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::blocking::Method;
use streamkeeper_net::form::encode_component;
use streamkeeper_net::response::BufferedResponse;

use super::super::format::metadata::{MAIN, texts};
use super::super::format::schema::items;
use super::super::random_uuid_text;
use super::MAX_PAGES;
use super::metastore::{Metastore, NextMetadata, TablePointer};
use super::rest_client::RestClient;

const NAMESPACE: &str = "NAMESPACE";
const TABLE: &str = "ICEBERG_TABLE";

pub(super) struct Nessie {
    client: RestClient,
    base: Vec<String>,
    /// The reference to read, as a path segment.
    reference: String,
    /// Whether the reference is pinned to a commit.
    is_pinned: bool,
}

/// Looks up an option, with or without the prefix `nessie.`.
fn option<'a>(options: &'a OptionMap, name: &str) -> Option<&'a str> {
    options.get(name).or_else(|| options.get(&format!("nessie.{name}"))).map(String::as_str)
}

/// Translates Nessie's options into those of [`RestClient`].
fn client_options(options: &OptionMap) -> Result<OptionMap, String> {
    let required = |name: &str| {
        option(options, name).ok_or_else(|| format!("a Nessie catalog needs the option '{name}'"))
    };
    let mut translated = options.clone();
    let mut set = |name: &str, value: &str| {
        translated.insert(name.to_owned(), value.to_owned());
    };

    let uri = required("uri")?.trim_end_matches('/');
    set("uri", &uri.strip_suffix("/v1").map_or_else(|| uri.to_owned(), |api| format!("{api}/v2")));
    match option(options, "authentication.type").map(str::to_ascii_uppercase).as_deref() {
        None | Some("NONE") => {}
        Some("BEARER") => set("token", required("authentication.token")?),
        Some("OAUTH2") => {
            let id = required("authentication.oauth2.client-id")?;
            set("credential", &format!("{id}:{}", required("authentication.oauth2.client-secret")?));
            set("oauth2-server-uri", required("authentication.oauth2.token-endpoint")?);
            set("scope", option(options, "authentication.oauth2.client-scopes").unwrap_or_default());
        }
        Some(other) => {
            return Err(format!(
                "'authentication.type' = '{other}' is not supported: use NONE, BEARER or OAUTH2"
            ));
        }
    }
    Ok(translated)
}

/// The content in the response of [`Nessie::read_content`], or null.
fn content(response: &Value) -> &Value {
    &response["contents"][0]["content"]
}

impl Nessie {
    pub(super) fn new(options: &OptionMap, base: Vec<String>) -> Result<Self, String> {
        let hash = option(options, "ref.hash");
        let reference = match (option(options, "ref"), hash) {
            (None, None) => "-".to_owned(),
            (Some(name), None) if !name.contains('/') => encode_component(name),
            (name, _) => {
                encode_component(&format!("{}@{}", name.unwrap_or_default(), hash.unwrap_or_default()))
            }
        };
        Ok(Self {
            client: RestClient::new(&client_options(options)?)?,
            base,
            reference,
            is_pinned: hash.is_some(),
        })
    }

    fn content_key<'a>(&'a self, names: &[&'a str]) -> Vec<&'a str> {
        self.base.iter().map(String::as_str).chain(names.iter().copied()).collect()
    }

    fn get(&self, what: &str, path: &str) -> OperatorResult<Value> {
        let url = format!("{}/trees/{}/{path}", self.client.uri, self.reference);
        self.client.parse_json(what, &self.client.send_authenticated(&Method::GET, &url, "", None)?)
    }

    /// Reads the content of a key, together with the reference's current hash.
    fn read_content(&self, names: &[&str]) -> OperatorResult<Value> {
        // Escape dots within a name as the ASCII group separator, because dots separate the key's elements.
        let elements: Vec<String> =
            self.content_key(names).iter().map(|name| name.replace('.', "\u{1d}")).collect();
        self.get(
            &format!("load `{}`", names.join(".")),
            &format!("contents?key={}", encode_component(&elements.join("."))),
        )
    }

    /// The names of the entries of one type directly below `parent`.
    fn children(&self, parent: &[&str], content_type: &str) -> OperatorResult<Vec<String>> {
        let parent = self.content_key(parent);
        let mut names = Vec::new();
        let mut path = "entries".to_owned();
        for _ in 0..MAX_PAGES {
            let page = self.get("list its entries", &path)?;
            for entry in items(&page["entries"]).iter().filter(|entry| entry["type"] == content_type) {
                if let [prefix @ .., Value::String(name)] = items(&entry["name"]["elements"])
                    && prefix == parent.as_slice()
                {
                    names.push(name.clone());
                }
            }
            match page["token"].as_str() {
                Some(token) if page["hasMore"] == true => {
                    path = format!("entries?page-token={}", encode_component(token))
                }
                _ => return Ok(names),
            }
        }
        Err(OperatorError::fatal(format!("Nessie at {} lists more than {MAX_PAGES} pages", self.client.uri)))
    }

    /// Sets a key's content, or deletes the key if `new_content` is `None`. `base` is the response of
    /// [`Self::read_content`].
    fn commit(
        &self,
        names: &[&str],
        base: &Value,
        new_content: Option<Value>,
    ) -> OperatorResult<BufferedResponse> {
        let reference = &base["effectiveReference"];
        let is_writable = reference["type"] == "BRANCH" && !self.is_pinned;
        let (Some(branch), Some(hash), true) =
            (reference["name"].as_str(), reference["hash"].as_str(), is_writable)
        else {
            return Err(OperatorError::fatal(
                "a Nessie tag or commit is read-only: set 'ref' to a branch, without 'ref.hash'",
            ));
        };

        let key = json!({"elements": self.content_key(names)});
        let (verb, operation) = match new_content {
            Some(content) => ("Update", json!({"type": "PUT", "key": key, "content": content})),
            None => ("Drop", json!({"type": "DELETE", "key": key})),
        };
        let body = json!({
            "commitMeta": {"message": format!("{verb} {}", names.join(".")), "properties": {"application-type": "iceberg"}},
            "operations": [operation],
        });

        let url = format!(
            "{}/trees/{}/history/commit",
            self.client.uri,
            encode_component(&format!("{branch}@{hash}"))
        );
        self.client.send_authenticated(&Method::POST, &url, &body.to_string(), None)
    }

    fn delete(&self, names: &[&str]) -> OperatorResult<()> {
        let response = self.commit(names, &self.read_content(names)?, None)?;
        self.client.check_status(&format!("drop `{}`", names.join(".")), &response)
    }
}

impl Metastore for Nessie {
    const SHARES_FILES: bool = true;

    fn check_connection(&self) -> OperatorResult<()> {
        self.get("load the reference", "entries?max-records=1").map(drop)
    }

    fn databases(&self) -> OperatorResult<Vec<String>> {
        self.children(&[], NAMESPACE)
    }

    fn database(&self, database: &str) -> OperatorResult<Option<OptionMap>> {
        let response = self.read_content(&[database])?;
        let namespace = content(&response);
        Ok((namespace["type"] == NAMESPACE).then(|| texts(&namespace["properties"])))
    }

    fn create_database(&self, database: &str, properties: &OptionMap) -> OperatorResult<()> {
        let base = self.read_content(&[database])?;
        if content(&base)["type"] == NAMESPACE {
            return Ok(());
        }

        let namespace =
            json!({"type": NAMESPACE, "elements": self.content_key(&[database]), "properties": properties});
        let response = self.commit(&[database], &base, Some(namespace))?;
        if response.status == 409 && self.database(database)?.is_some() {
            return Ok(());
        }
        self.client.check_status("create the namespace", &response)
    }

    fn drop_database(&self, database: &str) -> OperatorResult<()> {
        self.delete(&[database])
    }

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>> {
        self.children(&[database], TABLE)
    }

    fn database_directory(&self, database: &str) -> String {
        self.content_key(&[database]).join(".")
    }

    /// Returns a unique directory, because other branches may have a different table of the same name.
    fn table_directory(&self, name: &str) -> OperatorResult<String> {
        Ok(format!("{}_{}", name.replace('/', "_"), random_uuid_text()?))
    }

    fn pointer(&self, database: &str, name: &str) -> OperatorResult<TablePointer> {
        let response = self.read_content(&[database, name])?;
        let table = content(&response);
        if !table.is_null() && table["type"] != TABLE {
            return Err(OperatorError::fatal(format!(
                "`{database}.{name}` is not an Iceberg table: its type is {}",
                table["type"]
            )));
        }
        Ok(TablePointer { metadata_file: table["metadataLocation"].as_str().map(str::to_owned), response })
    }

    fn swap_pointer(
        &self,
        database: &str,
        name: &str,
        expected: &TablePointer,
        next: &NextMetadata<'_>,
    ) -> OperatorResult<bool> {
        let NextMetadata { file, metadata, .. } = next;
        let table = json!({
            "type": TABLE,
            "id": content(&expected.response)["id"],
            "metadataLocation": file,
            "snapshotId": metadata.reference(MAIN).unwrap_or(-1),
            "schemaId": metadata.schema.id,
            "specId": metadata.spec.id,
            "sortOrderId": metadata.sort_order_id(),
        });

        let response = self.commit(&[database, name], &expected.response, Some(table))?;
        if response.status == 409 {
            return Ok(false);
        }
        self.client.check_status("apply the commit", &response)?;
        Ok(true)
    }

    fn drop_table(&self, database: &str, name: &str) -> OperatorResult<()> {
        self.delete(&[database, name])
    }
}
