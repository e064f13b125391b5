//! The responses of the routes for configuration documents. Their requests are in [`crate::documents`].

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A revision of a document. Each route writes only the fields that it documents; `Some(None)` is `null`.
#[derive(Default, Serialize, Deserialize)]
pub struct DocumentRevision {
    pub scope: String,
    /// `None`, like the author, the time and the comment, if the document has no valid revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comment: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Value>,
    /// `data` as text, because JavaScript rounds numbers when it parses the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// Why the content of the document's znode is ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<Option<String>>,
}

#[derive(Serialize, Deserialize)]
pub struct DocumentList {
    /// The scopes of `in_force`.
    pub documents: Vec<String>,
    pub in_force: Vec<DocumentRevision>,
    pub deleted: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct DocumentHistory {
    pub revisions: Vec<DocumentRevision>,
}
