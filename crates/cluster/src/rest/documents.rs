//! REST handlers for configuration documents and their history.
//!
//! Invariant: a document is written the same way as by `streamkeeper config`: validated first, and stored
//! together with its history entry.

use streamkeeper_cluster_alerts::settings;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::document::Document;
use streamkeeper_coordination::config::edit::WritePlan;
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_dataflow::config::numbers::check_json_numbers;
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::documents::{DocumentHistory, DocumentList, DocumentRevision};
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
    block_on(store.sync())?;
    Ok(store)
}

fn scope(request: &RestRequest) -> Result<Scope, RestError> {
    Scope::parse(request.param("scope")).map_err(|e| RestError::bad_request(e.to_string()))
}

fn without_content(scope: &Scope, document: &Document) -> DocumentRevision {
    DocumentRevision {
        scope: scope.to_string(),
        revision: Some(document.revision),
        author: Some(document.author.clone()),
        time: Some(document.time.clone()),
        comment: Some(document.comment.clone()),
        ..DocumentRevision::default()
    }
}

fn with_content(scope: &Scope, document: &Document) -> DocumentRevision {
    let data = match scope {
        Scope::Alerts => settings::shown(document.data.clone()),
        _ => document.data.clone(),
    };
    DocumentRevision {
        schema: Some(document.schema.clone().unwrap_or_default()),
        text: Some(format!("{data:#}")),
        data: Some(data),
        ..without_content(scope, document)
    }
}

/// `GET /v1/streamkeeper/config`: lists the documents with their current revisions.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let store = synced_store(api)?;
    let mut scopes = Vec::new();
    let mut in_force = Vec::new();
    let mut deleted = Vec::new();
    for scope in &block_on(store.list())? {
        let resolved = block_on(store.find(scope))?.followed();
        if resolved.in_force().is_some_and(Document::is_deleted) {
            deleted.push(scope.to_string());
            continue;
        }
        scopes.push(scope.to_string());
        let scope_only = || DocumentRevision { scope: scope.to_string(), ..DocumentRevision::default() };
        let revision =
            resolved.in_force().map_or_else(scope_only, |document| without_content(scope, document));
        in_force.push(DocumentRevision { problem: Some(resolved.problem().map(str::to_owned)), ..revision });
    }
    Ok(Reply::ok(&DocumentList { documents: scopes, in_force, deleted }))
}

/// `GET /v1/streamkeeper/config/:scope`: the current revision, or the one that `revision` selects.
pub(super) fn get(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let store = synced_store(api)?;
    let scope = scope(request)?;
    if let Some(revision) = request.parse_query("revision")? {
        let document = block_on(store.revision(&scope, revision))?;
        return Ok(Reply::ok(&with_content(&scope, &document)));
    }
    let resolved = block_on(store.find(&scope))?.followed();
    let Some(document) = resolved.existing() else {
        return Err(RestError::not_found(format!("there is no {scope}")));
    };
    let problem = Some(resolved.problem().map(str::to_owned));
    Ok(Reply::ok(&DocumentRevision { problem, ..with_content(&scope, document) }))
}

/// `GET /v1/streamkeeper/config-history/:scope`: a document's revisions, newest first.
pub(super) fn history(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let scope = scope(request)?;
    let documents = block_on(synced_store(api)?.history(&scope, MAX_HISTORY))?;
    if documents.is_empty() {
        return Err(RestError::not_found(format!("there is no {scope}")));
    }
    let revisions = documents.iter().map(|document| without_content(&scope, document)).collect();
    Ok(Reply::ok(&DocumentHistory { revisions }))
}

/// `PUT /v1/streamkeeper/config/:scope`: writes the next revision.
pub(super) fn put(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let scope = scope(request)?;
    let change: DocumentUpdate = request.parse_body("a configuration document")?;
    reject_rounded_numbers(&request.body)?;
    if change == DocumentUpdate::default() {
        return Err(RestError::bad_request(
            "invalid request body for a configuration document: `data` is missing",
        ));
    }
    let author = request.author(change.author.clone());
    let written = documents::write(&store(api), &scope, change, author)?;
    Ok(write_reply(&scope, written))
}

/// `PATCH /v1/streamkeeper/config/:scope`: sets and removes single keys.
pub(super) fn patch(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let scope = scope(request)?;
    let patch: DocumentPatch = request.parse_body("a configuration document")?;
    reject_rounded_numbers(&request.body)?;
    if patch.set.is_empty() && patch.unset.is_empty() {
        return Err(RestError::bad_request("the request must have `set` or `unset`"));
    }
    let author = request.author(patch.author.clone());
    let written = documents::patch(&store(api), &scope, &patch, &author)?;
    Ok(write_reply(&scope, written))
}

/// `DELETE /v1/streamkeeper/config/:scope`: deletes the document, and retains its history.
pub(super) fn delete(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let scope = scope(request)?;
    let patch: DocumentPatch = request.parse_body("a configuration document")?;
    if !patch.set.is_empty() || !patch.unset.is_empty() {
        return Err(RestError::bad_request("DELETE removes the whole document; use PATCH for single keys"));
    }
    let author = request.author(patch.author.clone());
    let written = documents::delete(&store(api), &scope, &patch, &author)?;
    Ok(write_reply(&scope, written))
}

fn reject_rounded_numbers(json: &[u8]) -> Result<(), RestError> {
    check_json_numbers(&String::from_utf8_lossy(json)).map_err(RestError::bad_request)
}

fn write_reply(scope: &Scope, written: WritePlan) -> Reply {
    Reply::ok(&DocumentRevision {
        warning: Some(written.warning),
        ..without_content(scope, &written.document)
    })
}
