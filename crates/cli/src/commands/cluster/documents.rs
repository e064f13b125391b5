//! Access to configuration documents for `streamkeeper config`, through the REST API or directly in
//! ZooKeeper.
//!
//! Invariant: both backends have the same behavior and messages.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use streamkeeper_cluster::documents::{self, DocumentPatch, DocumentUpdate, write};
use streamkeeper_cluster::rest::bodies::documents::{DocumentHistory, DocumentList, DocumentRevision};
use streamkeeper_coordination::Error;
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_coordination::config::{Document, Scope};
use streamkeeper_coordination::document::VERSION;
use streamkeeper_net::blocking::{Method, StatusCode};
use streamkeeper_net::form::encode_component;
use streamkeeper_net::response::BufferedResponse;
use streamkeeper_node::live_config;
use streamkeeper_zookeeper::block_on;

use super::ClusterTarget;
use super::client::{Client, Idempotence};
use super::discovery::{self, MetadataSource};
use crate::Failure;
use crate::rest_client::Response;

/// The REST path of configuration documents.
const CONFIG_PATH: &str = "/v1/streamkeeper/config";

/// The backend through which a cluster's documents are accessed.
pub(crate) enum DocumentStore {
    Rest(Box<Client>),
    ZooKeeper(ConfigStore),
}

/// One entry in the list of documents.
pub(crate) struct DocumentListEntry {
    pub(crate) scope: Scope,
    /// The active revision, without its content.
    pub(crate) active: Option<Document>,
    /// The reason why the document's znode content is ignored, if it is.
    pub(crate) problem: Option<String>,
}

impl DocumentStore {
    /// Opens the target cluster's documents. `servers` is a ZooKeeper connect string from the command line.
    pub(crate) fn open(servers: Option<&str>, target: &ClusterTarget) -> Result<Self, Failure> {
        let config = match discovery::choose_metadata_source(servers, target)? {
            MetadataSource::JobManager(client) => return Ok(Self::Rest(client)),
            MetadataSource::ZooKeeper(config) => config,
        };
        let store = live_config::connect(&config).map_err(Failure::live_config)?;
        block_on(store.sync()).map_err(Failure::coordination)?;
        Ok(Self::ZooKeeper(store))
    }

    /// Returns the document's active revision. If the content of the document's znode is ignored, also
    /// returns the reason.
    pub(crate) fn active_revision(&self, scope: &Scope) -> Result<(Document, Option<String>), Failure> {
        match self {
            Self::Rest(client) => {
                let revision: DocumentRevision = read(client, &document_path(CONFIG_PATH, scope))?;
                let problem = revision.problem.clone().flatten();
                Ok((to_document(revision), problem))
            }
            Self::ZooKeeper(store) => {
                let followed = block_on(store.find(scope)).map_err(Failure::coordination)?.followed();
                let not_found = || Failure::coordination(Error::NotFound(format!("there is no {scope}")));
                let problem = followed.problem().map(str::to_owned);
                followed.existing().cloned().map(|document| (document, problem)).ok_or_else(not_found)
            }
        }
    }

    /// Reads a specific revision.
    pub(crate) fn revision(&self, scope: &Scope, revision: u64) -> Result<Document, Failure> {
        match self {
            Self::Rest(client) => {
                let path = format!("{}?revision={revision}", document_path(CONFIG_PATH, scope));
                read(client, &path).map(to_document)
            }
            Self::ZooKeeper(store) => {
                block_on(store.revision(scope, revision)).map_err(Failure::coordination)
            }
        }
    }

    /// Returns up to `limit` revisions, newest first. The REST API omits their content.
    pub(crate) fn history(&self, scope: &Scope, limit: usize) -> Result<Vec<Document>, Failure> {
        match self {
            Self::Rest(client) => {
                let path = document_path("/v1/streamkeeper/config-history", scope);
                let DocumentHistory { revisions } = read(client, &path)?;
                Ok(revisions.into_iter().take(limit).map(to_document).collect())
            }
            Self::ZooKeeper(store) => {
                let history = block_on(store.history(scope, limit)).map_err(Failure::coordination)?;
                match history.is_empty() {
                    true => Err(Failure::coordination(Error::NotFound(format!("there is no {scope}")))),
                    false => Ok(history),
                }
            }
        }
    }

    /// Lists all documents, in order.
    pub(crate) fn list(&self) -> Result<Vec<DocumentListEntry>, Failure> {
        let client = match self {
            Self::Rest(client) => client,
            Self::ZooKeeper(store) => {
                let mut entries = Vec::new();
                for scope in block_on(store.list()).map_err(Failure::coordination)? {
                    let followed = block_on(store.find(&scope)).map_err(Failure::coordination)?.followed();
                    let problem = followed.problem().map(str::to_owned);
                    entries.push(DocumentListEntry { scope, active: followed.in_force().cloned(), problem });
                }
                entries.retain(|entry| !entry.active.as_ref().is_some_and(Document::is_deleted));
                return Ok(entries);
            }
        };

        let to_entry = |revision: DocumentRevision| {
            let scope = Scope::parse(&revision.scope).map_err(Failure::coordination)?;
            let problem = revision.problem.clone().flatten();
            Ok(DocumentListEntry {
                scope,
                problem,
                active: revision.revision.is_some().then(|| to_document(revision)),
            })
        };
        read::<DocumentList>(client, CONFIG_PATH)?.in_force.into_iter().map(to_entry).collect()
    }

    /// Writes the next revision of a document. Returns the revision's metadata and any warning.
    pub(crate) fn write(
        &self,
        scope: &Scope,
        change: DocumentUpdate,
    ) -> Result<(Document, Option<String>), Failure> {
        match self {
            Self::Rest(client) => {
                write_revision(client, Method::PUT, scope, &json!(change), change.expected_revision.is_some())
            }
            Self::ZooKeeper(store) => {
                let author = change.author.clone().unwrap_or_default();
                let written = write(store, scope, change, author).map_err(Failure::coordination)?;
                Ok((written.document, written.warning))
            }
        }
    }

    /// Sets or removes the keys of `patch`. An empty patch deletes the document. Returns the new revision and
    /// any warning, like [`Self::write`].
    pub(crate) fn patch(
        &self,
        scope: &Scope,
        patch: &DocumentPatch,
    ) -> Result<(Document, Option<String>), Failure> {
        let is_delete = patch.set.is_empty() && patch.unset.is_empty();
        match self {
            Self::Rest(client) => {
                let method = if is_delete { Method::DELETE } else { Method::PATCH };
                let is_conditional =
                    is_delete || patch.expected_revision.is_some() || !patch.unset.is_empty();
                write_revision(client, method, scope, &json!(patch), is_conditional)
            }
            Self::ZooKeeper(store) => {
                let apply = if is_delete { documents::delete } else { documents::patch };
                let written = apply(store, scope, patch, patch.author.as_deref().unwrap_or_default())
                    .map_err(Failure::coordination)?;
                Ok((written.document, written.warning))
            }
        }
    }

    /// Closes the ZooKeeper session, if there is one.
    pub(crate) fn close(self) {
        if let Self::ZooKeeper(store) = self {
            live_config::close(store.zookeeper());
        }
    }
}

/// Builds a document's URL-encoded REST path. A name may contain any character except a slash.
fn document_path(route: &str, scope: &Scope) -> String {
    let names: Vec<String> = scope.to_string().split('/').map(encode_component).collect();
    format!("{route}/{}", names.join("/"))
}

fn to_document(revision: DocumentRevision) -> Document {
    Document {
        v: VERSION,
        revision: revision.revision.unwrap_or_default(),
        author: revision.author.unwrap_or_default(),
        time: revision.time.unwrap_or_default(),
        comment: revision.comment.unwrap_or_default(),
        schema: revision.schema,
        data: revision.data.unwrap_or_default(),
    }
}

fn read<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, Failure> {
    let response = client.send(Idempotence::Idempotent, Method::GET, path, None)?;
    Ok(Response::parse(parse_response(client, &response)?)?.body)
}

/// Returns the new revision and any warning. A removal or a conditional write `is_conditional`, and is not
/// retried, because the retry would conflict with the first attempt.
fn write_revision(
    client: &Client,
    method: Method,
    scope: &Scope,
    body: &Value,
    is_conditional: bool,
) -> Result<(Document, Option<String>), Failure> {
    let idempotence = if is_conditional { Idempotence::NonIdempotent } else { Idempotence::Idempotent };
    let response = client.send(idempotence, method, &document_path(CONFIG_PATH, scope), Some(body))?;
    let written: DocumentRevision = Response::parse(parse_response(client, &response)?)?.body;
    let warning = written.warning.clone().flatten();
    Ok((to_document(written), warning))
}

fn parse_response(client: &Client, response: &BufferedResponse) -> Result<Value, Failure> {
    client.parse_response(response).map_err(|failure| match response.status {
        // These errors come from the cluster's state, so they are not usage errors.
        StatusCode::NOT_FOUND | StatusCode::CONFLICT => Failure { code: 1, ..failure },
        _ => failure,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_names_are_encoded_as_path_segments() {
        let scope = Scope::parse("job/a b?c%ü").expect("scope should parse");
        assert_eq!(document_path(CONFIG_PATH, &scope), "/v1/streamkeeper/config/job/a%20b%3Fc%25%C3%BC");
        assert_eq!(document_path(CONFIG_PATH, &Scope::Cluster), "/v1/streamkeeper/config/cluster");
    }
}
