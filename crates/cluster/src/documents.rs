//! Updates of configuration documents, shared by the REST API and by `streamkeeper config` when it writes to
//! ZooKeeper directly.
//!
//! Invariant: invalid alert settings are never written.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::edit::{Edit, SchemaEdit, WritePlan, now, rollback};
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_coordination::{Error, Result};
use streamkeeper_zookeeper::block_on;

use crate::alerts::settings::Settings;

/// A requested update of a document. A null field differs from an omitted one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DocumentUpdate {
    /// The new content; left out, it stays.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub data: Option<Value>,
    /// The revision whose content and schema are to be in force again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_to: Option<u64>,
    /// The new schema; left out, it stays; null: there is none from now on.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
    /// Why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comment: Option<String>,
    /// Who says that he wants it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// The revision that was looked at, 0 for none: the change is refused if another is in force.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected_revision: Option<u64>,
}

/// A field that is there, also when it is null.
fn present<'de, D: Deserializer<'de>>(value: D) -> std::result::Result<Option<Value>, D::Error> {
    Value::deserialize(value).map(Some)
}

/// Writes the next revision of a document.
///
/// # Errors
/// Those of [`ConfigStore::write`], and [`Error::NotFound`] when there is nothing that could stay or come back.
pub fn write(
    store: &ConfigStore,
    scope: &Scope,
    change: DocumentUpdate,
    author: String,
) -> Result<WritePlan> {
    let DocumentUpdate { data, rollback_to, schema, comment, expected_revision, .. } = change;
    let refused = |reason: String| Error::InvalidDocument { scope: scope.to_string(), reason };
    let comment = comment.unwrap_or_default();
    let edit = if let Some(revision) = rollback_to {
        if data.is_some() || schema.is_some() {
            return Err(refused(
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
                let document =
                    found.in_force().ok_or_else(|| Error::NotFound(format!("there is no {scope}")))?;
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
        Settings::read(&edit.data).map_err(refused)?;
    }
    block_on(store.write(scope, edit, &BTreeSet::new()))
}

#[deprecated(note = "renamed to `DocumentUpdate`")]
#[doc(hidden)]
pub use self::DocumentUpdate as Change;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_is_not_left_out() {
        let read = |value: Value| serde_json::from_value::<DocumentUpdate>(value).expect("a change");
        let change = read(json!({ "data": null, "comment": "c" }));
        assert_eq!((change.data, change.schema), (Some(Value::Null), None));
        let change = DocumentUpdate { schema: Some(Value::Null), ..DocumentUpdate::default() };
        assert_eq!(json!(change), json!({ "schema": null }));
        assert_eq!(read(json!(change)), change);
    }
}
