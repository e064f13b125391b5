//! Updates of configuration documents, shared by the REST API and by `streamkeeper config` when it writes to
//! ZooKeeper directly.
//!
//! Invariant: invalid alert settings are never written.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use streamkeeper_cluster_alerts::settings::Settings;
use streamkeeper_coordination::config::edit::{Edit, SchemaEdit, WritePlan, now, rollback};
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_coordination::config::{Document, Scope, keys};
use streamkeeper_coordination::document::VERSION;
use streamkeeper_coordination::{Error, Result};
use streamkeeper_zookeeper::block_on;

/// A requested update of a document. A null field differs from an omitted one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DocumentUpdate {
    /// The new content. If it is omitted, the content is unchanged.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub data: Option<Value>,
    /// The revision whose content and schema are restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_to: Option<u64>,
    /// The new schema. If it is omitted, the schema is unchanged; null removes it.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
    /// The reason for the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comment: Option<String>,
    /// The author that the client claims.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// The update is rejected unless this is the current revision; 0 expects no document.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected_revision: Option<u64>,
}

/// Maximum attempts of an update of single keys that conflicts with concurrent writes.
const MAX_PATCH_ATTEMPTS: usize = 50;

/// A requested update of single keys. For a deletion, it holds only the comment, the author and the expected
/// revision.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DocumentPatch {
    /// The new value of each key. It applies after `unset`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<String, Value>,
    /// The keys to remove, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unset: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comment: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected_revision: Option<u64>,
}

/// Deserializes a present field as `Some`, even if it is null.
fn present<'de, D: Deserializer<'de>>(value: D) -> std::result::Result<Option<Value>, D::Error> {
    Value::deserialize(value).map(Some)
}

/// Writes the next revision of a document.
///
/// # Errors
/// Those of [`ConfigStore::write`], and [`Error::NotFound`] when there is no content to keep, or no revision
/// to restore.
pub fn write(
    store: &ConfigStore,
    scope: &Scope,
    change: DocumentUpdate,
    author: String,
) -> Result<WritePlan> {
    let DocumentUpdate { data, rollback_to, schema, comment, expected_revision, .. } = change;
    let invalid = |reason: String| Error::InvalidDocument { scope: scope.to_string(), reason };
    let comment = comment.unwrap_or_default();
    let edit = if let Some(revision) = rollback_to {
        if data.is_some() || schema.is_some() {
            return Err(invalid(
                "a rollback restores the content and schema of the old revision; do not specify either"
                    .into(),
            ));
        }
        let old = block_on(store.revision(scope, revision))?;
        Edit { expected: expected_revision, ..rollback(&old, author, now(), comment) }
    } else {
        let (data, expected) = match data {
            Some(data) => (data, expected_revision),
            None => {
                let found = block_on(store.find(scope))?.followed();
                let document = found.existing().ok_or_else(|| not_found(scope))?;
                (document.data.clone(), Some(expected_revision.unwrap_or(document.revision)))
            }
        };
        let schema = match schema {
            None => SchemaEdit::Keep,
            Some(Value::Null) => SchemaEdit::Drop,
            Some(schema) => SchemaEdit::Replace(schema),
        };
        Edit { author, time: now(), comment, data, schema, expected }
    };

    if *scope == Scope::Alerts {
        Settings::read_new(&edit.data).map_err(invalid)?;
    }
    block_on(store.write(scope, edit, &BTreeSet::new()))
}

/// Validates a document as [`write()`] would.
pub(crate) fn check(scope: &Scope, data: Value, schema: Option<Value>) -> std::result::Result<(), String> {
    if *scope == Scope::Alerts {
        Settings::read_new(&data)?;
    }
    let author = String::new();
    let document =
        Document { v: VERSION, revision: 1, author, time: now(), comment: String::new(), schema, data };
    document.encode().map(drop)
}

/// Sets and removes single keys. Concurrent changes to other keys are preserved.
///
/// # Errors
/// Those of [`write()`], and [`Error::InvalidDocument`] when a key cannot be set or does not exist.
pub fn patch(store: &ConfigStore, scope: &Scope, patch: &DocumentPatch, author: &str) -> Result<WritePlan> {
    let invalid = |reason: String| Error::InvalidDocument { scope: scope.to_string(), reason };
    modify(store, scope, patch, author, |current| {
        let mut data = match current {
            Some(document) => document.data.clone(),
            None if patch.unset.is_empty() => serde_json::json!({}),
            None => return Err(not_found(scope)),
        };
        patch.unset.iter().try_for_each(|key| keys::remove(&mut data, key)).map_err(invalid)?;
        patch
            .set
            .iter()
            .try_for_each(|(key, value)| keys::set(&mut data, key, value.clone()))
            .map_err(invalid)?;
        Ok(DocumentUpdate { data: Some(data), ..DocumentUpdate::default() })
    })
}

/// Deletes a document and its schema by writing a tombstone. The alert settings are reset to their defaults instead.
///
/// # Errors
/// Those of [`write()`].
pub fn delete(store: &ConfigStore, scope: &Scope, note: &DocumentPatch, author: &str) -> Result<WritePlan> {
    let comment =
        note.comment.clone().filter(|comment| !comment.is_empty()).unwrap_or_else(|| "deleted".into());
    modify(store, scope, &DocumentPatch { comment: Some(comment), ..note.clone() }, author, |current| {
        current.ok_or_else(|| not_found(scope))?;
        let data = if *scope == Scope::Alerts { serde_json::json!({}) } else { Document::tombstone() };
        Ok(DocumentUpdate { data: Some(data), schema: Some(Value::Null), ..DocumentUpdate::default() })
    })
}

/// Writes the update that `derive` computes from the current document, and repeats that after a concurrent write.
fn modify(
    store: &ConfigStore,
    scope: &Scope,
    note: &DocumentPatch,
    author: &str,
    derive: impl Fn(Option<&Document>) -> Result<DocumentUpdate>,
) -> Result<WritePlan> {
    for _ in 0..MAX_PATCH_ATTEMPTS {
        block_on(store.sync())?;
        let found = block_on(store.find(scope))?.followed();
        let read_revision = found.in_force().map_or(0, |document| document.revision);
        let expected = note.expected_revision.unwrap_or(read_revision);

        // The update must be derived from the revision that it replaces.
        if expected != read_revision && (expected != 0 || found.existing().is_some()) {
            return Err(Error::Conflict { scope: scope.to_string(), expected, found: read_revision });
        }

        let update = DocumentUpdate {
            comment: note.comment.clone(),
            expected_revision: Some(read_revision),
            ..derive(found.existing())?
        };
        match write(store, scope, update, author.to_owned()) {
            Err(Error::Conflict { .. }) => {}
            result => return result,
        }
    }
    Err(Error::Contended { scope: scope.to_string(), attempts: MAX_PATCH_ATTEMPTS })
}

fn not_found(scope: &Scope) -> Error {
    Error::NotFound(format!("there is no {scope}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_field_differs_from_an_omitted_field() {
        let read = |value: Value| serde_json::from_value::<DocumentUpdate>(value).expect("a change");
        let change = read(json!({ "data": null, "comment": "c" }));
        assert_eq!((change.data, change.schema), (Some(Value::Null), None));
        let change = DocumentUpdate { schema: Some(Value::Null), ..DocumentUpdate::default() };
        assert_eq!(json!(change), json!({ "schema": null }));
        assert_eq!(read(json!(change)), change);
    }
}
