//! Inspects an index, and counts and deletes its documents. Its mappings, settings and aliases remain.

use std::collections::HashSet;

use serde_json::{Map, Value, json};
use streamkeeper_connector_api::contents::TableContents;
use streamkeeper_dataflow::api::fencing::wait_for_lease;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::blocking::{Method, Server};
use streamkeeper_net::form::encode_component;
use streamkeeper_net::response::ResponseClass;

/// Maximum attempts of a deletion that conflicts with concurrent writes.
const MAX_DELETE_ROUNDS: usize = 5;

/// Maximum number of ids in one search.
const MAX_SEARCHED_IDS: usize = 1000;

const CREATION_DATE: &str = "index.creation_date";

#[derive(Clone)]
pub(super) struct IndexContents {
    pub(super) servers: Vec<Server>,
    pub(super) index: String,
}

/// The latest of the indexes that [`IndexContents::settings`] has returned.
pub(super) fn newest(indexes: &Map<String, Value>) -> Option<(&String, &Value)> {
    indexes.iter().max_by_key(|(_, index)| index["settings"][CREATION_DATE].as_str()?.parse::<i64>().ok())
}

impl IndexContents {
    /// Fails if the name stands for several indexes, as after a rollover. Document ids are unique only within each.
    pub(super) fn require_single_index(&self) -> OperatorResult<()> {
        match self.request(&Method::GET, "_field_caps?fields=_id", "") {
            Ok(Some(response)) if response["indices"].get(1).is_some() => Err(OperatorError::fatal(format!(
                "cannot write to '{}' by key: it has several indexes, and a key's document would remain in an older \
                 one. Write to a single index, or remove the table's PRIMARY KEY to append rows",
                self.index
            ))),
            Ok(_) => Ok(()),
            // Writing needs no privilege for this request, and reports an outage itself.
            Err(error) => {
                tracing::debug!("cannot inspect the index: {error}");
                Ok(())
            }
        }
    }

    /// The creation date and these settings of each index that the name stands for.
    pub(super) fn settings(&self, names: &[&str]) -> OperatorResult<Map<String, Value>> {
        let endpoint =
            format!("_settings/{}?flat_settings=true", [&[CREATION_DATE], names].concat().join(","));
        match self.request(&Method::GET, &endpoint, "")? {
            Some(Value::Object(indexes)) => Ok(indexes),
            _ => Ok(Map::new()),
        }
    }

    /// The name of a data stream's newest backing index.
    pub(super) fn newest_index(&self) -> OperatorResult<String> {
        let indexes = self.settings(&[])?;
        let (name, _) = newest(&indexes).ok_or_else(|| {
            OperatorError::recoverable(format!("data stream '{}' has no index", self.index))
        })?;
        Ok(name.clone())
    }

    /// Those of the `ids` that exist in any index of an alias or a data stream. It returns none for a plain index,
    /// which rejects a repeated id itself.
    pub(super) fn find_in_any_index(&self, ids: &[&str]) -> OperatorResult<HashSet<String>> {
        let mut found = HashSet::new();
        if self.settings(&[])?.keys().all(|name| *name == self.index) {
            return Ok(found);
        }

        // A search sees only the documents written before the last refresh.
        self.post("_refresh?ignore_unavailable=true", "")?;
        for ids in ids.chunks(MAX_SEARCHED_IDS) {
            let search = json!({"size": ids.len(), "_source": false, "query": {"ids": {"values": ids}}});
            let response =
                self.post("_search?ignore_unavailable=true", &search.to_string())?.unwrap_or_default();
            let hits = response["hits"]["hits"].as_array().into_iter().flatten();
            found.extend(hits.filter_map(|hit| hit["_id"].as_str().map(str::to_owned)));
        }
        Ok(found)
    }

    /// Deletes all documents, while the lease is held.
    pub(super) fn delete_documents(&self, lease: &Lease) -> OperatorResult<()> {
        let query = json!({"query": {"match_all": {}}}).to_string();
        for _ in 0..MAX_DELETE_ROUNDS {
            // Refresh first, because a query sees only the documents written before the last refresh.
            self.post("_refresh", "")?;
            if !self.has_rows()? {
                return Ok(());
            }
            wait_for_lease(lease)?;
            self.post("_delete_by_query?conflicts=proceed", &query)?;
        }
        Err(OperatorError::recoverable(format!(
            "cannot delete all documents of index '{}': stop the other clients that write to it",
            self.index
        )))
    }

    fn post(&self, endpoint: &str, body: &str) -> OperatorResult<Option<Value>> {
        self.request(&Method::POST, endpoint, body)
    }

    /// Calls an endpoint of the index, on the first server that responds. Returns `None` if the index does
    /// not exist. A missing document and an index that already exists are no errors.
    pub(super) fn request(
        &self,
        method: &Method,
        endpoint: &str,
        body: &str,
    ) -> OperatorResult<Option<Value>> {
        let path = format!("/{}/{endpoint}", encode_component(&self.index));
        let mut last_failure = String::new();
        for server in &self.servers {
            let (reason, is_transient) =
                match server.ask(method.clone(), &path, "application/json", body.to_owned()) {
                    Ok(response) => {
                        let document: Value = serde_json::from_slice(&response.body).unwrap_or_default();
                        if document["error"]["type"] == "index_not_found_exception" {
                            return Ok(None);
                        }
                        if document["found"] == false
                            || document["result"] == "not_found"
                            || document["error"]["type"] == "resource_already_exists_exception"
                        {
                            return Ok(Some(document));
                        }
                        let has_failed_shards = document["_shards"]["failed"].as_u64() > Some(0);
                        if response.meaning() == ResponseClass::Done && !has_failed_shards {
                            return Ok(Some(document));
                        }
                        let is_blocked = document["error"]["type"] == "cluster_block_exception";
                        (
                            response.said(),
                            has_failed_shards
                                || is_blocked
                                || matches!(response.meaning(), ResponseClass::Again(_)),
                        )
                    }
                    Err(error) => (error.reason.to_string(), error.is_transient()),
                };
            last_failure = format!("{method} {path} failed at {server}: {reason}");
            if !is_transient {
                return Err(OperatorError::service(last_failure, false));
            }
        }
        Err(OperatorError::recoverable(last_failure))
    }
}

impl TableContents for IndexContents {
    fn has_rows(&self) -> OperatorResult<bool> {
        Ok(self.post("_count", "")?.is_some_and(|response| response["count"] != 0))
    }

    fn count_rows(&self) -> OperatorResult<Option<u64>> {
        // A count sees only the documents written before the last refresh.
        self.post("_refresh", "")?;
        Ok(self.post("_count", "")?.map_or(Some(0), |response| response["count"].as_u64()))
    }

    fn truncate(&self) -> OperatorResult<()> {
        self.delete_documents(&Lease::permanent())
    }
}
