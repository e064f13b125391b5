//! Client for the Iceberg REST catalog protocol (open-api/rest-catalog-open-api.yaml in Iceberg's
//! repository).

use std::sync::Arc;

use serde_json::{Value, json};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::blocking::Method;
use streamkeeper_net::form::encode_component;

use super::super::format::metadata::{Metadata, NewTable};
use super::super::format::schema::items;
use super::super::table::Table;
use super::rest_client::RestClient;
use super::vended::table_storage;
use super::{Catalog, History, MAX_PAGES, MetadataChange};

pub(super) struct RestCatalog {
    client: Arc<RestClient>,
    base: Vec<String>,
    purges_on_drop: bool,
}

impl RestCatalog {
    pub(super) fn new(options: &OptionMap, base: Vec<String>) -> Result<Self, String> {
        let purges_on_drop = match options.get("rest.purge-on-drop") {
            Some(text) => text
                .to_ascii_lowercase()
                .parse()
                .map_err(|_| "'rest.purge-on-drop' must be 'true' or 'false'")?,
            None => false,
        };
        Ok(Self { client: Arc::new(RestClient::new(options)?), base, purges_on_drop })
    }

    /// Fetches a resource, or returns `None` if it does not exist.
    fn get(&self, what: &str, path: &str) -> OperatorResult<Option<Value>> {
        let response = self.client.request(&Method::GET, path, &Value::Null, None)?;
        if response.status == 404 { Ok(None) } else { self.client.parse_json(what, &response).map(Some) }
    }

    /// Sends a POST request. Returns the size of the response, or `None` for a conflict.
    fn post(
        &self,
        what: &str,
        path: &str,
        body: &Value,
        token: Option<&str>,
    ) -> OperatorResult<Option<usize>> {
        let response = self.client.request(&Method::POST, path, body, token)?;
        // Also treat a sequence number or row ids that another commit has made stale as a conflict. Some
        // servers report that with 400 instead of 409.
        let is_stale = response.status == 400
            && ["sequence number", "first-row-id"].iter().any(|cause| response.text().contains(cause));
        if response.status == 409 || is_stale {
            return Ok(None);
        }

        self.client.check_status(what, &response)?;
        Ok(Some(response.body.len()))
    }

    fn delete(&self, what: &str, path: &str) -> OperatorResult<()> {
        self.client.check_status(what, &self.client.request(&Method::DELETE, path, &Value::Null, None)?)
    }

    /// The items of all pages of a list.
    fn list(&self, path: &str, key: &str) -> OperatorResult<Vec<Value>> {
        let mut all = Vec::new();
        let mut next = path.to_owned();
        for _ in 0..MAX_PAGES {
            let page = self.get(&format!("list {key}"), &next)?.unwrap_or_default();
            all.extend_from_slice(items(&page[key]));
            let Some(token) = page["next-page-token"].as_str().filter(|token| !token.is_empty()) else {
                return Ok(all);
            };
            next = format!(
                "{path}{}pageToken={}",
                if path.contains('?') { '&' } else { '?' },
                encode_component(token)
            );
        }
        Err(OperatorError::fatal(format!(
            "the Iceberg catalog at {} lists more than {MAX_PAGES} pages",
            self.client.uri
        )))
    }

    fn namespace_levels<'a>(&'a self, database: &'a str) -> Vec<&'a str> {
        self.base.iter().map(String::as_str).chain([database]).collect()
    }

    fn namespace_path(&self, database: &str) -> String {
        format!("namespaces/{}", encode_component(&self.namespace_levels(database).join("\u{1f}")))
    }

    fn table_path(&self, database: &str, name: &str) -> String {
        format!("{}/tables/{}", self.namespace_path(database), encode_component(name))
    }
}

impl Catalog for RestCatalog {
    fn check_connection(&self, database: &str) -> OperatorResult<()> {
        let response =
            self.client.request(&Method::GET, &self.namespace_path(database), &Value::Null, None)?;
        if matches!(response.status.as_u16(), 403 | 404) {
            return Ok(());
        }
        self.client.check_status("load the namespace", &response)
    }

    fn databases(&self) -> OperatorResult<Vec<String>> {
        let parent = (!self.base.is_empty())
            .then(|| format!("?parent={}", encode_component(&self.base.join("\u{1f}"))));
        let all = self.list(&format!("namespaces{}", parent.unwrap_or_default()), "namespaces")?;
        Ok(all.iter().filter_map(|levels| Some(items(levels).last()?.as_str()?.to_owned())).collect())
    }

    fn has_database(&self, database: &str) -> OperatorResult<bool> {
        Ok(self.get("load the namespace", &self.namespace_path(database))?.is_some())
    }

    fn create_database(&self, database: &str, properties: &OptionMap) -> OperatorResult<()> {
        let body = json!({"namespace": self.namespace_levels(database), "properties": properties});
        self.post("create the namespace", "namespaces", &body, None).map(drop)
    }

    fn drop_database(&self, database: &str) -> OperatorResult<()> {
        self.delete("drop the namespace", &self.namespace_path(database))
    }

    fn tables(&self, database: &str) -> OperatorResult<Vec<String>> {
        let all = self.list(&format!("{}/tables", self.namespace_path(database)), "identifiers")?;
        Ok(all.iter().filter_map(|table| Some(table["name"].as_str()?.to_owned())).collect())
    }

    fn load(&self, database: &str, name: &str, history: History) -> OperatorResult<Option<Table>> {
        let path = self.table_path(database, name);
        let Some((json, fields)) = self.client.load_table(&path, history)? else { return Ok(None) };
        let name = format!("{database}.{name}");
        let unreadable =
            |reason| OperatorError::fatal(format!("Iceberg table `{name}` cannot be read: {reason}"));
        let metadata = Metadata::parse(&json).map_err(unreadable)?;
        Ok(Some(Table {
            storage: table_storage(&self.client, &path, &metadata.uuid, &fields)?,
            file: fields["metadata-location"].as_str().unwrap_or_default().to_owned(),
            token: fields["config"]["token"].as_str().map(str::to_owned),
            is_partial: history == History::Heads,
            name,
            metadata,
        }))
    }

    fn create(&self, database: &str, name: &str, table: &NewTable) -> OperatorResult<bool> {
        let mut body = json!({
            "name": name, "schema": table.schema.to_json(), "partition-spec": {"spec-id": 0, "fields": table.spec.fields_json()},
            "stage-create": false, "properties": table.properties,
        });
        body["properties"]["format-version"] =
            json!(table.properties.get("format-version").map_or("2", String::as_str));
        if let Some(location) = &table.location {
            body["location"] = json!(location);
        }

        let path = format!("{}/tables", self.namespace_path(database));
        let mut response = self.client.request(&Method::POST, &path, &body, None)?;
        // Send a location only after the server has asked for one: AWS Glue assigns none, whereas other
        // servers reject a location that they have not chosen.
        if response.status == 400
            && table.location.is_none()
            && response.text().to_lowercase().contains("location")
        {
            let namespace =
                self.get("load the namespace", &self.namespace_path(database))?.unwrap_or_default();
            let properties = &namespace["properties"];
            let Some(parent) = properties["location"].as_str().or(properties["locationUri"].as_str()) else {
                return Err(OperatorError::fatal(format!(
                    "cannot create `{database}.{name}`: {}. Set the option 'location' of the table or of its database",
                    response.said()
                )));
            };
            body["location"] = json!(format!("{}/{name}", parent.trim_end_matches('/')));
            response = self.client.request(&Method::POST, &path, &body, None)?;
        }

        if response.status == 409 {
            return Ok(false);
        }
        self.client.check_status("create the table", &response)?;
        Ok(true)
    }

    fn drop_table(&self, database: &str, name: &str) -> OperatorResult<()> {
        let query = if self.purges_on_drop { "?purgeRequested=true" } else { "" };
        self.delete("drop the table", &format!("{}{query}", self.table_path(database, name)))
    }

    fn commit(
        &self,
        database: &str,
        name: &str,
        base: &Table,
        change: MetadataChange<'_>,
    ) -> OperatorResult<Option<usize>> {
        let mut body = match change {
            MetadataChange::Update(update) => update.to_request(&base.metadata),
            MetadataChange::Schema(update) => update.to_request(&base.metadata),
        };
        body["identifier"] = json!({"namespace": self.namespace_levels(database), "name": name});
        self.post("apply the commit", &self.table_path(database, name), &body, base.token.as_deref())
    }
}
