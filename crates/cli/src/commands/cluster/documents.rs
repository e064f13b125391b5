//! Access to configuration documents for `streamkeeper config`, through the REST API or directly in
//! ZooKeeper.
//!
//! Invariant: both backends have the same behavior and messages.

use serde_json::{Value, json};
use streamkeeper_cluster::documents::{self, DocumentPatch, DocumentUpdate, write};
use streamkeeper_coordination::Error;
use streamkeeper_coordination::config::document::VERSION;
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_coordination::config::{Document, Scope};
use streamkeeper_net::blocking::{Method, StatusCode};
use streamkeeper_net::form::encode_component;
use streamkeeper_node::live_config;
use streamkeeper_zookeeper::block_on;

use super::ClusterTarget;
use super::client::{Client, Idempotence};
use super::discovery::{self, MetadataSource};
use super::jobs::{array, text};
use crate::Failure;
use crate::commands::config::failure;

/// The REST path of configuration documents.
const PATH: &str = "/v1/streamkeeper/config";

/// The backend through which a cluster's documents are accessed.
pub(crate) enum DocumentStore {
    Rest(Box<Client>),
    ZooKeeper(ConfigStore),
}

/// One entry in the list of documents.
pub(crate) struct DocumentListEntry {
    pub(crate) scope: Scope,
    /// The active revision, without its content.
    pub(crate) in_force: Option<Document>,
    /// Why the znode's content is ignored.
    pub(crate) problem: Option<String>,
}

impl DocumentStore {
    /// Opens the target cluster's documents. `servers` is a ZooKeeper connect string from the command line.
    pub(crate) fn open(servers: Option<&str>, target: &ClusterTarget) -> Result<Self, Failure> {
        let config = match discovery::whom_to_ask(servers, target)? {
            MetadataSource::JobManager(client) => return Ok(Self::Rest(client)),
            MetadataSource::ZooKeeper(config) => config,
        };
        let store = live_config::connect(&config).map_err(Failure::live_config)?;
        block_on(store.sync()).map_err(failure)?;
        Ok(Self::ZooKeeper(store))
    }

    /// Returns the active revision, and the reason if the znode's content is ignored.
    pub(crate) fn in_force(&self, scope: &Scope) -> Result<(Document, Option<String>), Failure> {
        match self {
            Self::Rest(client) => {
                let found = ask(client, Method::GET, &path(PATH, scope), None)?;
                Ok((document(&found), found["problem"].as_str().map(str::to_owned)))
            }
            Self::ZooKeeper(store) => {
                let followed = block_on(store.find(scope)).map_err(failure)?.followed();
                let none = || failure(Error::NotFound(format!("there is no {scope}")));
                let problem = followed.problem().map(str::to_owned);
                followed.existing().cloned().map(|document| (document, problem)).ok_or_else(none)
            }
        }
    }

    /// Reads a specific revision.
    pub(crate) fn revision(&self, scope: &Scope, revision: u64) -> Result<Document, Failure> {
        match self {
            Self::Rest(client) => {
                let path = format!("{}?revision={revision}", path(PATH, scope));
                ask(client, Method::GET, &path, None).map(|found| document(&found))
            }
            Self::ZooKeeper(store) => block_on(store.revision(scope, revision)).map_err(failure),
        }
    }

    /// Returns up to `limit` revisions, newest first. The REST API omits their content.
    pub(crate) fn history(&self, scope: &Scope, limit: usize) -> Result<Vec<Document>, Failure> {
        match self {
            Self::Rest(client) => {
                let found = ask(client, Method::GET, &path("/v1/streamkeeper/config-history", scope), None)?;
                Ok(array(&found, "revisions").take(limit).map(document).collect())
            }
            Self::ZooKeeper(store) => {
                let history = block_on(store.history(scope, limit)).map_err(failure)?;
                match history.is_empty() {
                    true => Err(failure(Error::NotFound(format!("there is no {scope}")))),
                    false => Ok(history),
                }
            }
        }
    }

    /// All documents, in order.
    pub(crate) fn list(&self) -> Result<Vec<DocumentListEntry>, Failure> {
        let client = match self {
            Self::Rest(client) => client,
            Self::ZooKeeper(store) => {
                let mut entries = Vec::new();
                for scope in block_on(store.list()).map_err(failure)? {
                    let followed = block_on(store.find(&scope)).map_err(failure)?.followed();
                    let problem = followed.problem().map(str::to_owned);
                    entries.push(DocumentListEntry {
                        scope,
                        in_force: followed.in_force().cloned(),
                        problem,
                    });
                }
                entries.retain(|entry| !entry.in_force.as_ref().is_some_and(Document::is_deleted));
                return Ok(entries);
            }
        };
        let found = ask(client, Method::GET, PATH, None)?;
        if found.get("in_force").is_none() {
            return Err(Failure::job(
                "the JobManager is too old for this request: connect to ZooKeeper directly with \
                 --zookeeper SERVERS",
            ));
        }
        let listed = |found: &Value| {
            let scope = Scope::parse(text(found, "scope")).map_err(failure)?;
            let in_force = found.get("revision").map(|_| document(found));
            Ok(DocumentListEntry { scope, in_force, problem: found["problem"].as_str().map(str::to_owned) })
        };
        array(&found, "in_force").map(listed).collect()
    }

    /// Writes the next revision. Returns it without its content, along with any warning.
    pub(crate) fn write(
        &self,
        scope: &Scope,
        change: DocumentUpdate,
    ) -> Result<(Document, Option<String>), Failure> {
        match self {
            Self::Rest(client) => {
                let written = ask(client, Method::PUT, &path(PATH, scope), Some(&json!(change)))?;
                Ok((document(&written), written["warning"].as_str().map(str::to_owned)))
            }
            Self::ZooKeeper(store) => {
                let author = change.author.clone().unwrap_or_default();
                let written = write(store, scope, change, author).map_err(failure)?;
                Ok((written.document, written.warning))
            }
        }
    }

    /// Sets or removes the keys of `patch`; without any, deletes the document. Returns as [`Self::write`].
    pub(crate) fn patch(
        &self,
        scope: &Scope,
        patch: &DocumentPatch,
    ) -> Result<(Document, Option<String>), Failure> {
        let deletes = patch.set.is_empty() && patch.unset.is_empty();
        match self {
            Self::Rest(client) => {
                let method = if deletes { Method::DELETE } else { Method::PATCH };
                let written = ask(client, method, &path(PATH, scope), Some(&json!(patch)))?;
                Ok((document(&written), written["warning"].as_str().map(str::to_owned)))
            }
            Self::ZooKeeper(store) => {
                let apply = if deletes { documents::delete } else { documents::patch };
                let written = apply(store, scope, patch, patch.author.as_deref().unwrap_or_default())
                    .map_err(failure)?;
                Ok((written.document, written.warning))
            }
        }
    }

    /// Ends a session with ZooKeeper.
    pub(crate) fn close(self) {
        if let Self::ZooKeeper(store) = self {
            live_config::close(store.zookeeper());
        }
    }
}

/// Builds a document's URL-encoded REST path. A name may contain any character except a slash.
fn path(route: &str, scope: &Scope) -> String {
    let names: Vec<String> = scope.to_string().split('/').map(encode_component).collect();
    format!("{route}/{}", names.join("/"))
}

/// Parses a revision from a REST response.
fn document(told: &Value) -> Document {
    Document {
        v: VERSION,
        revision: told["revision"].as_u64().unwrap_or_default(),
        author: text(told, "author").to_owned(),
        time: text(told, "time").to_owned(),
        comment: text(told, "comment").to_owned(),
        schema: told.get("schema").filter(|schema| !schema.is_null()).cloned(),
        data: told.get("data").cloned().unwrap_or_default(),
    }
}

fn ask(client: &Client, method: Method, path: &str, body: Option<&Value>) -> Result<Value, Failure> {
    // If it were sent again, a removal or a change that expects a revision would conflict with itself.
    let expects = method == Method::DELETE
        || body.is_some_and(|body| !body["expected_revision"].is_null() || !body["unset"].is_null());
    let answer =
        client.send(if expects { Idempotence::Wrong } else { Idempotence::Harmless }, method, path, body)?;
    client.judge(&answer).map_err(|failure| match answer.status {
        // These errors come from the cluster's state, so they are not usage errors.
        StatusCode::NOT_FOUND | StatusCode::CONFLICT => Failure { code: 1, ..failure },
        StatusCode::METHOD_NOT_ALLOWED => Failure::job(
            "the cluster runs an earlier release, which cannot change single keys or delete documents: \
             upgrade it, or use --zookeeper SERVERS",
        ),
        _ => failure,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_names_are_encoded_as_path_segments() {
        let scope = Scope::parse("job/a b?c%ü").expect("a scope");
        assert_eq!(path(PATH, &scope), "/v1/streamkeeper/config/job/a%20b%3Fc%25%C3%BC");
        assert_eq!(path(PATH, &Scope::Cluster), "/v1/streamkeeper/config/cluster");
    }
}
