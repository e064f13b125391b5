//! REST handlers for configuration documents and their history.
//!
//! Invariant: a document is written the same way as by `streamkeeper config`: validated first, and stored
//! together with its history entry.

use axum::http::StatusCode;
use serde_json::{Value, json};
use streamkeeper_cluster_alerts::settings;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::document::Document;
use streamkeeper_coordination::config::edit::WritePlan;
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_dataflow::config::numbers::check_json_numbers;
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestRequest, invalid_parameter};
use crate::documents::{self, DocumentPatch, DocumentUpdate};

/// Maximum number of revisions in a response, which is as many as ZooKeeper stores.
const MAX_HISTORY: usize = 100;

pub(super) fn store(api: &ApiState) -> ConfigStore {
    let cluster = api.handle.cluster();
    ConfigStore::new(cluster.zookeeper().clone(), cluster.layout().clone())
}

/// Returns the document store after a ZooKeeper sync, so that reads see writes made through other servers.
fn synced_store(api: &ApiState) -> Result<ConfigStore, RestError> {
    let store = store(api);
    block_on(store.sync()).map_err(streamkeeper_cluster_common::error::Error::from)?;
    Ok(store)
}

fn scope(request: &RestRequest) -> Result<Scope, RestError> {
    Scope::parse(request.param("scope")).map_err(|e| RestError::bad_request(e.to_string()))
}

fn document_json(scope: &Scope, document: &Document, with_content: bool) -> Value {
    let mut object = json!({
        "scope": scope.to_string(),
        "revision": document.revision,
        "author": document.author,
        "time": document.time,
        "comment": document.comment,
    });

    if with_content {
        object["schema"] = document.schema.clone().unwrap_or(Value::Null);
        object["data"] = match scope {
            Scope::Alerts => settings::shown(document.data.clone()),
            _ => document.data.clone(),
        };
        // JavaScript rounds the numbers of `data` when it parses the response.
        object["text"] = format!("{:#}", object["data"]).into();
    }
    object
}

/// `GET /v1/streamkeeper/config`: lists the documents with their current revisions.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let store = synced_store(api)?;
    let mut scopes = Vec::new();
    let mut in_force = Vec::new();
    let mut deleted = Vec::new();
    for scope in &block_on(store.list()).map_err(streamkeeper_cluster_common::error::Error::from)? {
        let resolved =
            block_on(store.find(scope)).map_err(streamkeeper_cluster_common::error::Error::from)?.followed();
        if resolved.in_force().is_some_and(Document::is_deleted) {
            deleted.push(scope.to_string());
            continue;
        }
        scopes.push(scope.to_string());
        let scope_only = || json!({ "scope": scope.to_string() });
        let mut document =
            resolved.in_force().map_or_else(scope_only, |document| document_json(scope, document, false));
        document["problem"] = resolved.problem().into();
        in_force.push(document);
    }
    Ok(json!({ "documents": scopes, "in_force": in_force, "deleted": deleted }).into())
}

/// `GET /v1/streamkeeper/config/:scope`: the current revision, or the one that `revision` selects.
pub(super) fn get(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let store = synced_store(api)?;
    let scope = scope(request)?;
    if let Some(text) = request.query("revision") {
        let revision = text.parse().map_err(|_| invalid_parameter("query", "revision", text))?;
        let document = block_on(store.revision(&scope, revision))
            .map_err(streamkeeper_cluster_common::error::Error::from)?;
        return Ok(document_json(&scope, &document, true).into());
    }
    let resolved =
        block_on(store.find(&scope)).map_err(streamkeeper_cluster_common::error::Error::from)?.followed();
    let Some(document) = resolved.existing() else {
        return Err(RestError::not_found(format!("there is no {scope}")));
    };
    let mut response = document_json(&scope, document, true);
    response["problem"] = resolved.problem().into();
    Ok(response.into())
}

/// `GET /v1/streamkeeper/config-history/:scope`: a document's revisions, newest first.
pub(super) fn history(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let scope = scope(request)?;
    let documents = block_on(synced_store(api)?.history(&scope, MAX_HISTORY))
        .map_err(streamkeeper_cluster_common::error::Error::from)?;
    if documents.is_empty() {
        return Err(RestError::not_found(format!("there is no {scope}")));
    }
    let revisions: Vec<Value> =
        documents.iter().map(|document| document_json(&scope, document, false)).collect();
    Ok(json!({ "revisions": revisions }).into())
}

/// `PUT /v1/streamkeeper/config/:scope`: writes the next revision.
pub(super) fn put(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let scope = scope(request)?;
    let change: DocumentUpdate = serde_json::from_slice(&request.body).map_err(|e| {
        RestError::bad_request(format!("invalid request body for a configuration document: {e}"))
    })?;
    reject_rounded_numbers(&request.body)?;
    if change == DocumentUpdate::default() {
        return Err(RestError::bad_request(
            "invalid request body for a configuration document: `data` is missing",
        ));
    }
    let author = request.author(change.author.clone());
    let written = documents::write(&store(api), &scope, change, author)
        .map_err(streamkeeper_cluster_common::error::Error::from)?;
    Ok(write_reply(&scope, written))
}

/// `PATCH /v1/streamkeeper/config/:scope`: sets and removes single keys.
pub(super) fn patch(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let scope = scope(request)?;
    let patch = patch_body(request)?;
    reject_rounded_numbers(&request.body)?;
    if patch.set.is_empty() && patch.unset.is_empty() {
        return Err(RestError::bad_request("the request must have `set` or `unset`"));
    }
    let author = request.author(patch.author.clone());
    Ok(write_reply(
        &scope,
        documents::patch(&store(api), &scope, &patch, &author)
            .map_err(streamkeeper_cluster_common::error::Error::from)?,
    ))
}

/// `DELETE /v1/streamkeeper/config/:scope`: deletes the document, and retains its history.
pub(super) fn delete(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let scope = scope(request)?;
    let patch = patch_body(request)?;
    if !patch.set.is_empty() || !patch.unset.is_empty() {
        return Err(RestError::bad_request("DELETE removes the whole document; use PATCH for single keys"));
    }
    let author = request.author(patch.author.clone());
    Ok(write_reply(
        &scope,
        documents::delete(&store(api), &scope, &patch, &author)
            .map_err(streamkeeper_cluster_common::error::Error::from)?,
    ))
}

fn reject_rounded_numbers(json: &[u8]) -> Result<(), RestError> {
    check_json_numbers(&String::from_utf8_lossy(json)).map_err(RestError::bad_request)
}

fn patch_body(request: &RestRequest) -> Result<DocumentPatch, RestError> {
    if request.body.is_empty() {
        return Ok(DocumentPatch::default());
    }
    serde_json::from_slice(&request.body).map_err(|e| {
        RestError::bad_request(format!("invalid request body for a configuration document: {e}"))
    })
}

fn write_reply(scope: &Scope, written: WritePlan) -> Reply {
    let mut response = document_json(scope, &written.document, false);
    response["warning"] = written.warning.into();
    Reply::Json(StatusCode::OK, response)
}
