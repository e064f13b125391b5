//! Counts and deletes the documents of an index. Its mappings, settings and aliases remain.

use serde_json::{Value, json};
use streamkeeper_connector_api::contents::TableContents;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_net::blocking::{Method, Server};
use streamkeeper_net::form::encode_component;
use streamkeeper_net::response::ResponseClass;

/// Maximum attempts of a deletion that conflicts with concurrent writes.
const MAX_DELETE_ROUNDS: usize = 5;

#[derive(Clone)]
pub(super) struct IndexContents {
    pub(super) servers: Vec<Server>,
    pub(super) index: String,
}

impl IndexContents {
    /// Warns if the name stands for several indexes, as after a rollover. Document ids are unique only within each.
    pub(super) fn warn_of_several_indexes(&self) {
        match self.request(&Method::GET, "_field_caps?fields=_id", "") {
            Ok(Some(response)) if response["indices"].get(1).is_some() => notice::warn(
                WarningKind::Unreviewed,
                format_args!(
                    "'{}' is an alias of several indexes, but updates and deletes reach only its write index, so a key \
                 can have several documents. Write to a single index",
                    self.index
                ),
            ),
            Ok(_) => {}
            // Writing needs no privilege for this request, and reports an outage itself.
            Err(error) => tracing::debug!("cannot inspect the index: {error}"),
        }
    }

    fn post(&self, endpoint: &str, body: &str) -> OperatorResult<Option<Value>> {
        self.request(&Method::POST, endpoint, body)
    }

    /// Calls an endpoint of the index, on the first server that responds. Returns `None` if the index does
    /// not exist.
    fn request(&self, method: &Method, endpoint: &str, body: &str) -> OperatorResult<Option<Value>> {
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
                        let has_failed_shards = document["_shards"]["failed"].as_u64() > Some(0);
                        if response.meaning() == ResponseClass::Done && !has_failed_shards {
                            return Ok(Some(document));
                        }
                        (
                            response.said(),
                            has_failed_shards || matches!(response.meaning(), ResponseClass::Again(_)),
                        )
                    }
                    Err(error) => (error.reason.to_string(), error.is_transient()),
                };
            last_failure = format!("{method} {path} failed at {server}: {reason}");
            if !is_transient {
                return Err(OperatorError::fatal(last_failure));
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
        let query = json!({"query": {"match_all": {}}}).to_string();
        for _ in 0..MAX_DELETE_ROUNDS {
            // Refresh first, because a query sees only the documents written before the last refresh.
            self.post("_refresh", "")?;
            if !self.has_rows()? {
                return Ok(());
            }
            self.post("_delete_by_query?conflicts=proceed", &query)?;
        }
        Err(OperatorError::recoverable(format!(
            "cannot delete all documents of index '{}': stop the other clients that write to it",
            self.index
        )))
    }
}
