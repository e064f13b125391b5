//! Buffers pending actions and builds the `_bulk` request body. Does no I/O.
//!
//! Invariant: a request contains each key at most once, so retrying any subset of its actions cannot
//! reorder a key's changes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::Write as _;
use std::ops::Range;

use serde::Deserialize;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

/// Replaces the row's top-level fields. A partial update would merge maps, and so retain their removed keys.
const REPLACE_FIELDS_SCRIPT: &str = "ctx._source.putAll(params.row)";

/// Applies a change only if the document has the row's key. It is embedded in a JSON string.
const COMPARE_KEY_SCRIPT: &str = "boolean same = true; \
    for (name in params.key) { def value = ctx._source[name]; same = same && (value == null || value == params.row[name]) } \
    if (params.action == 'delete') { ctx.op = same ? 'delete' : 'none'; return } \
    if (!same) { throw new IllegalArgumentException('another key has this id: change document-id.key-delimiter') } \
    if (params.action == 'index') { ctx._source.clear() } \
    ctx._source.putAll(params.row)";

/// A write condition that no document meets. The server maps a document before it evaluates the condition.
const UNMET_CONDITION: &str = ",\"if_seq_no\":0,\"if_primary_term\":4611686018427387904";

/// The type of a bulk action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BulkActionType {
    /// Replaces the whole document.
    Index,
    /// Sets these fields, and preserves the document's other fields.
    Update,
    Delete,
    /// Deletes the old row of an update, unless the new row is the same document.
    Retract,
    /// Stores nothing, but fails if the index would reject the document's fields.
    Validate,
    /// Adds the document, unless its id exists.
    Create,
}

#[derive(Debug, Clone)]
pub(super) struct Action {
    pub(super) action_type: BulkActionType,
    /// The range of the action's index name and id in [`Bulk::bytes`].
    pub(super) target: Range<usize>,
    /// The range of the row's key in [`Bulk::bytes`]. It is empty unless another key can have the same id.
    pub(super) ambiguous_key: Range<usize>,
    /// The range of the action's document in [`Bulk::bytes`].
    pub(super) document: Range<usize>,
    /// The number of the action's row in the writer's input.
    pub(super) row: u64,
}

impl Action {
    pub(super) fn is_delete(&self) -> bool {
        matches!(self.action_type, BulkActionType::Delete | BulkActionType::Retract)
    }
}

/// The parsed target of an action.
#[derive(Deserialize)]
pub(super) struct DocumentAddress {
    #[serde(rename = "_index")]
    pub(super) index: String,
    #[serde(rename = "_id", default)]
    pub(super) id: String,
}

impl DocumentAddress {
    pub(super) fn parse(target: &[u8]) -> OperatorResult<Self> {
        serde_json::from_slice(&[b"{", target, b"}"].concat()).map_err(OperatorError::fatal)
    }
}

/// How a table's actions are written in a request.
#[derive(Clone, Default)]
pub(super) struct BulkSyntax {
    pub(super) conflict_retries: i32,
    /// Whether the table has a map, which an update must replace.
    pub(super) has_maps: bool,
    /// A JSON array with the names of the key columns that can contain the delimiter.
    pub(super) ambiguous_columns: String,
    /// Whether to use `create` actions, because the target turned out to be a data stream. `create` is not
    /// the default, since servers before 7.5 require a document id for it.
    pub(super) uses_create_action: bool,
    /// For each target that is a data stream, the target that validates its documents.
    pub(super) backing_indexes: HashMap<Vec<u8>, Vec<u8>>,
}

#[derive(Default)]
pub(super) struct Bulk {
    pub(super) bytes: Vec<u8>,
    pub(super) actions: Vec<Action>,
}

impl Bulk {
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.actions.clear();
    }

    pub(super) fn address(&self, action: &Action) -> OperatorResult<DocumentAddress> {
        DocumentAddress::parse(&self.bytes[action.target.clone()])
    }

    /// Merges the actions on each key into one equivalent action.
    pub(super) fn merged_actions(&self) -> Vec<Action> {
        let mut merged: Vec<Action> = Vec::with_capacity(self.actions.len());
        // For each document: the index of its merged action, and whether an earlier action deleted it.
        let mut by_document: HashMap<&[u8], (usize, bool)> = HashMap::with_capacity(self.actions.len());
        for action in &self.actions {
            match by_document.entry(&self.bytes[action.target.start..action.ambiguous_key.end]) {
                Entry::Vacant(entry) => {
                    entry.insert((merged.len(), action.action_type == BulkActionType::Delete));
                    merged.push(action.clone());
                }
                Entry::Occupied(entry) => {
                    let (at, was_deleted) = entry.into_mut();
                    *was_deleted |= action.action_type == BulkActionType::Delete;
                    let action_type = if action.action_type == BulkActionType::Update && *was_deleted {
                        BulkActionType::Index
                    } else {
                        action.action_type
                    };
                    merged[*at] = Action { action_type, ..action.clone() };
                }
            }
        }
        merged
    }

    /// The body of a request with these actions.
    pub(super) fn body(&self, actions: &[Action], syntax: &BulkSyntax) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.bytes.len() + 64 * actions.len());
        for action in actions {
            self.write_action(action, syntax, &mut body);
        }
        body
    }

    fn write_action(&self, action: &Action, syntax: &BulkSyntax, body: &mut Vec<u8>) {
        let mut target = &self.bytes[action.target.clone()];
        let document = &self.bytes[action.document.clone()];
        let name = match action.action_type {
            BulkActionType::Index if syntax.uses_create_action => "create",
            BulkActionType::Create => "create",
            BulkActionType::Index | BulkActionType::Validate => "index",
            BulkActionType::Update => "update",
            BulkActionType::Delete | BulkActionType::Retract => "delete",
        };
        let is_update = action.action_type == BulkActionType::Update;
        let script = match action.ambiguous_key.is_empty() {
            true => (is_update && syntax.has_maps).then_some(REPLACE_FIELDS_SCRIPT),
            false => Some(COMPARE_KEY_SCRIPT),
        };

        // Write the action's line.
        let is_validation = action.action_type == BulkActionType::Validate;
        if is_validation && let Some(backing_index) = syntax.backing_indexes.get(target) {
            target = backing_index;
        }
        let operation = if script.is_some() { "update" } else { name };
        append(body, &[b"{\"", operation.as_bytes(), b"\":{", target]);
        if is_validation {
            // The id spreads the work over the shards.
            let _ = write!(body, ",\"_id\":\"{}\"{UNMET_CONDITION}", action.row);
        }
        if (is_update || script.is_some()) && syntax.conflict_retries > 0 {
            let _ = write!(body, ",\"retry_on_conflict\":{}", syntax.conflict_retries);
        }
        body.extend_from_slice(b"}}\n");

        // Write the document's line.
        if let Some(script) = script {
            let key = &syntax.ambiguous_columns;
            let _ = write!(
                body,
                r#"{{"script":{{"source":"{script}","params":{{"action":"{name}","key":{key},"row":"#
            );
            append(body, &[document, b"}}"]);
            if !action.is_delete() {
                append(body, &[b",\"upsert\":", document]);
            }
            body.extend_from_slice(b"}\n");
        } else if is_update {
            append(body, &[b"{\"doc\":", document, b",\"doc_as_upsert\":true}\n"]);
        } else if !action.is_delete() {
            append(body, &[document, b"\n"]);
        }
    }
}

fn append(body: &mut Vec<u8>, parts: &[&[u8]]) {
    for part in parts {
        body.extend_from_slice(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_actions_on_the_same_document_are_merged() {
        let mut bulk = Bulk::default();
        let changes = [
            (BulkActionType::Update, "a", "1"),
            (BulkActionType::Retract, "b", ""),
            (BulkActionType::Delete, "c", ""),
            (BulkActionType::Update, "b", "2"),
            (BulkActionType::Update, "c", "3"),
            (BulkActionType::Retract, "a", ""),
            (BulkActionType::Retract, "c", ""),
            (BulkActionType::Update, "c", "4"),
        ];
        for (action_type, target, document) in changes {
            let at = bulk.bytes.len();
            bulk.bytes.extend([target, document].concat().bytes());
            bulk.actions.push(Action {
                action_type,
                target: at..at + 1,
                ambiguous_key: at + 1..at + 1,
                document: at + 1..bulk.bytes.len(),
                row: 0,
            });
        }
        let expected = "{\"delete\":{a}}\n{\"update\":{b,\"retry_on_conflict\":2}}\n{\"doc\":2,\"doc_as_upsert\":true}\n{\"index\":{c}}\n4\n";
        let syntax = BulkSyntax { conflict_retries: 2, ..BulkSyntax::default() };
        assert_eq!(String::from_utf8_lossy(&bulk.body(&bulk.merged_actions(), &syntax)), expected);
    }
}
