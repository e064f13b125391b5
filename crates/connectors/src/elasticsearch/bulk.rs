//! Buffers pending actions and builds the `_bulk` request body. Does no I/O.
//!
//! Invariant: a request contains each document at most once, so retrying any subset of its actions cannot
//! reorder a document's changes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::Write as _;
use std::ops::Range;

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
}

#[derive(Debug, Clone)]
pub(super) struct Action {
    pub(super) action_type: BulkActionType,
    /// The range of the action's index name and id in [`Bulk::bytes`].
    pub(super) target: Range<usize>,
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

    /// Merges the actions on each document into one equivalent action.
    pub(super) fn merged_actions(&self) -> Vec<Action> {
        let mut merged: Vec<Action> = Vec::with_capacity(self.actions.len());
        // For each document: the index of its merged action, and whether an earlier action deleted it.
        let mut by_document: HashMap<&[u8], (usize, bool)> = HashMap::with_capacity(self.actions.len());
        for action in &self.actions {
            match by_document.entry(&self.bytes[action.target.clone()]) {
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

    /// The body of a request with these actions. With `uses_create_action`, documents are added by `create`
    /// actions.
    pub(super) fn body(
        &self,
        actions: &[Action],
        conflict_retries: i32,
        uses_create_action: bool,
    ) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.bytes.len() + 64 * actions.len());
        for Action { action_type, target, document, .. } in actions {
            let (name, before, after) = match action_type {
                BulkActionType::Index if uses_create_action => ("{\"create\":{", "", "\n"),
                BulkActionType::Index => ("{\"index\":{", "", "\n"),
                BulkActionType::Update => ("{\"update\":{", "{\"doc\":", ",\"doc_as_upsert\":true}\n"),
                BulkActionType::Delete | BulkActionType::Retract => ("{\"delete\":{", "", ""),
            };
            body.extend_from_slice(name.as_bytes());
            body.extend_from_slice(&self.bytes[target.clone()]);
            if *action_type == BulkActionType::Update && conflict_retries > 0 {
                let _ = write!(body, ",\"retry_on_conflict\":{conflict_retries}");
            }
            for part in [b"}}\n", before.as_bytes(), &self.bytes[document.clone()], after.as_bytes()] {
                body.extend_from_slice(part);
            }
        }
        body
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
                document: at + 1..bulk.bytes.len(),
                row: 0,
            });
        }
        let expected = "{\"delete\":{a}}\n{\"update\":{b,\"retry_on_conflict\":2}}\n{\"doc\":2,\"doc_as_upsert\":true}\n{\"index\":{c}}\n4\n";
        assert_eq!(String::from_utf8_lossy(&bulk.body(&bulk.merged_actions(), 2, false)), expected);
    }
}
