//! Plans a configuration write: the new revision and its history entry, as one transaction.
//!
//! Invariants: a revision number is never reused, even if the znode was deleted or corrupted by an external
//! edit. The new revision is valid. After the transaction, the history contains every revision that was ever
//! in effect and is either among the newest [`MAX_REVISIONS`] or explicitly retained.

use std::collections::BTreeSet;

use serde_json::Value;

use super::Scope;
use super::document::Document;
use super::follow::WatchedDocument;
use crate::document::{VERSION, WARN_BYTES};
use crate::error::{Error, Result};

/// Number of revisions that are retained in the history.
pub const MAX_REVISIONS: usize = 100;

/// Maximum number of old revisions that one transaction deletes. Later transactions delete the rest.
const MAX_DELETES_PER_TRANSACTION: usize = 50;

/// The current content and history of a document, as read from ZooKeeper.
#[derive(Debug, Clone, Default)]
pub struct StoredRevisions {
    /// The content and version of the document's znode, if it exists.
    pub current: Option<(Vec<u8>, i32)>,
    /// The revisions in the history, in order.
    pub revisions: Vec<u64>,
    /// The newest valid revision in the history.
    pub newest: Option<Document>,
}

impl StoredRevisions {
    /// Returns the revision in effect, and the reason if the znode's content is ignored.
    pub fn followed(&self) -> WatchedDocument {
        let mut followed = WatchedDocument::new(self.newest.clone());
        followed.observe(self.current.as_ref().map(|(text, _)| text.as_slice()));
        followed
    }
}

/// How an edit changes the document's schema.
#[derive(Debug, Clone, PartialEq)]
pub enum SchemaEdit {
    /// Keeps the current schema.
    Keep,
    /// Replaces the schema.
    Replace(Value),
    /// Removes the schema.
    Drop,
}

/// Returns the current time in the format of documents: RFC 3339, in whole seconds.
pub fn now() -> String {
    chrono::Utc::now().to_rfc3339_opts(chrono::SecondsFormat::Secs, true)
}

/// A requested change to a configuration document.
#[derive(Debug, Clone)]
pub struct Edit {
    /// The author of the change.
    pub author: String,
    /// The time of the change, in RFC 3339 format.
    pub time: String,
    /// The author's description of the change.
    pub comment: String,
    /// The new content.
    pub data: Value,
    /// The new schema.
    pub schema: SchemaEdit,
    /// If set, the write is rejected unless this revision is in effect. 0 requires that the document does not
    /// exist.
    pub expected: Option<u64>,
}

/// The operations of the transaction that writes a revision: create or set the document, add revisions to the
/// history, and delete old ones.
#[derive(Debug, Clone, PartialEq)]
pub struct WritePlan {
    /// The new revision.
    pub document: Document,
    /// The serialized document.
    pub text: Vec<u8>,
    /// The version of the znode to replace, or `None` to create the znode.
    pub version: Option<i32>,
    /// The revisions to add to the history: the new one, and any external edit that it replaces.
    pub archive: Vec<(u64, Vec<u8>)>,
    /// The revisions to remove from the history.
    pub delete: Vec<u64>,
    /// A warning for the user.
    pub warning: Option<String>,
}

/// Plans the transaction for `edit`. Revisions in `pinned_revisions`, which retained checkpoints refer to,
/// stay in the history regardless of their age.
///
/// # Errors
/// [`Error::Conflict`] if the expected revision is not in effect; [`Error::InvalidDocument`] if the new
/// revision is invalid.
pub(crate) fn plan(
    scope: &Scope,
    stored: &StoredRevisions,
    edit: Edit,
    pinned_revisions: &BTreeSet<u64>,
) -> Result<WritePlan> {
    let followed = stored.followed();
    let in_force = followed.in_force();
    let current_revision = in_force.map_or(0, |document| document.revision);
    let is_deleted = in_force.is_some_and(Document::is_deleted);
    if let Some(expected) = edit.expected
        && expected != current_revision
        && !(is_deleted && expected == 0)
    {
        return Err(Error::Conflict { scope: scope.to_string(), expected, found: current_revision });
    }

    let schema = match edit.schema {
        SchemaEdit::Keep => in_force.and_then(|document| document.schema.clone()),
        SchemaEdit::Replace(schema) => Some(schema),
        SchemaEdit::Drop => None,
    };
    let document = Document {
        v: VERSION,
        revision: current_revision.max(stored.revisions.last().copied().unwrap_or(0)) + 1,
        author: edit.author,
        time: edit.time,
        comment: edit.comment,
        schema,
        data: edit.data,
    };
    debug_assert!(stored.revisions.iter().all(|used| *used < document.revision), "a revision is used twice");
    let text =
        document.encode().map_err(|reason| Error::InvalidDocument { scope: scope.to_string(), reason })?;

    let mut archive = vec![(document.revision, text.clone())];
    if let Some((external_edit, _)) = &stored.current
        && current_revision > 0
        && !stored.revisions.contains(&current_revision)
    {
        archive.push((current_revision, external_edit.clone()));
    }

    let mut revisions: BTreeSet<u64> = stored.revisions.iter().copied().collect();
    revisions.extend(archive.iter().map(|(revision, _)| *revision));
    let excess = revisions.len().saturating_sub(MAX_REVISIONS);
    let delete = revisions
        .into_iter()
        .take(excess)
        .filter(|r| !pinned_revisions.contains(r))
        .take(MAX_DELETES_PER_TRANSACTION)
        .collect();

    let warning = (text.len() > WARN_BYTES).then(|| {
        format!(
            "{scope} has {} bytes; every change sends the whole document to each job that reads it",
            text.len()
        )
    });
    let version = stored.current.as_ref().map(|(_, version)| *version);
    Ok(WritePlan { document, text, version, archive, delete, warning })
}

/// The edit that makes the content and schema of `old` a new revision.
pub fn rollback(old: &Document, author: String, time: String, comment: String) -> Edit {
    Edit {
        author,
        time,
        comment: if comment.is_empty() { format!("rollback to revision {}", old.revision) } else { comment },
        data: old.data.clone(),
        schema: old.schema.clone().map_or(SchemaEdit::Drop, SchemaEdit::Replace),
        expected: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn scope() -> Scope {
        Scope::Shared("rules".into())
    }

    fn edit(data: Value) -> Edit {
        Edit {
            author: "ada".into(),
            time: "2026-11-24T19:43:44Z".into(),
            comment: String::new(),
            data,
            schema: SchemaEdit::Keep,
            expected: None,
        }
    }

    fn document(revision: u64) -> Document {
        let text = format!(r#"{{"v":1,"revision":{revision},"data":{{"threshold":{revision}}}}}"#);
        Document::decode(text.as_bytes()).expect("valid")
    }

    /// The stored state after `revisions` were written.
    fn state_with_revisions(revisions: std::ops::RangeInclusive<u64>) -> StoredRevisions {
        let newest = document(*revisions.end());
        let current = Some((newest.encode().expect("valid"), 3));
        StoredRevisions { current, revisions: revisions.collect(), newest: Some(newest) }
    }

    fn plan_write(found: &StoredRevisions, edit: Edit) -> WritePlan {
        plan(&scope(), found, edit, &BTreeSet::new()).expect("valid")
    }

    #[test]
    fn first_write_creates_the_znode_and_later_writes_check_its_version() {
        let first = plan_write(&StoredRevisions::default(), edit(json!({"threshold": 5})));
        assert_eq!((first.document.revision, first.version), (1, None));
        assert_eq!(first.archive, [(1, first.text.clone())]);
        let next = plan_write(&state_with_revisions(1..=1), edit(json!({"threshold": 6})));
        assert_eq!((next.document.revision, next.version, next.delete), (2, Some(3), vec![]));
        assert_eq!(next.archive.len(), 1, "revision 1 is in the history");
    }

    #[test]
    fn write_with_stale_expected_revision_is_rejected() {
        let expecting = |expected| {
            let edit = Edit { expected: Some(expected), ..edit(json!({})) };
            plan(&scope(), &state_with_revisions(1..=7), edit, &BTreeSet::new())
        };
        assert!(expecting(7).is_ok());
        assert!(matches!(expecting(6), Err(Error::Conflict { expected: 6, found: 7, .. })));
        assert!(matches!(expecting(0), Err(Error::Conflict { .. })));
    }

    #[test]
    fn the_schema_stays_until_it_is_replaced_or_dropped() {
        let schema = json!({"properties": {"threshold": {"type": "integer"}}});
        let first = plan_write(
            &StoredRevisions::default(),
            Edit { schema: SchemaEdit::Replace(schema.clone()), ..edit(json!({"threshold": 5})) },
        );
        let found = StoredRevisions {
            current: Some((first.text, 0)),
            revisions: vec![1],
            newest: Some(first.document),
        };

        let rejected = plan(&scope(), &found, edit(json!({"threshold": "x"})), &BTreeSet::new());
        assert!(
            matches!(rejected, Err(Error::InvalidDocument { reason, .. }) if reason.contains("/threshold"))
        );

        let next = plan_write(&found, edit(json!({"threshold": 6})));
        assert_eq!(next.document.schema, Some(schema));

        let dropped =
            plan_write(&found, Edit { schema: SchemaEdit::Drop, ..edit(json!({"threshold": "x"})) });
        assert_eq!(dropped.document.schema, None);
    }

    #[test]
    fn revision_is_not_reused_after_znode_is_corrupted_or_deleted() {
        let mut corrupt = state_with_revisions(1..=7);
        corrupt.current = Some((b"oops".to_vec(), 9));
        let repaired = plan_write(&corrupt, edit(json!({})));
        assert_eq!((repaired.document.revision, repaired.version, repaired.archive.len()), (8, Some(9), 1));
        let deleted = StoredRevisions { current: None, ..state_with_revisions(1..=7) };
        assert_eq!(plan_write(&deleted, edit(json!({}))).document.revision, 8);
    }

    #[test]
    fn valid_external_edit_is_archived() {
        let mut found = state_with_revisions(1..=7);
        let external_edit = document(12).encode().expect("valid");
        found.current = Some((external_edit.clone(), 9));
        let plan = plan_write(&found, edit(json!({})));
        assert_eq!(plan.document.revision, 13);
        assert_eq!(plan.archive, [(13, plan.text.clone()), (12, external_edit)]);
    }

    #[test]
    fn history_retains_last_hundred_and_checkpointed_revisions() {
        let full = plan_write(&state_with_revisions(1..=100), edit(json!({})));
        assert_eq!(full.delete, [1]);
        let with_pinned =
            plan(&scope(), &state_with_revisions(1..=103), edit(json!({})), &BTreeSet::from([2, 4]))
                .expect("valid");
        assert_eq!(with_pinned.delete, [1, 3]);
        let backlog = plan_write(&state_with_revisions(1..=1000), edit(json!({})));
        assert_eq!((backlog.delete.len(), backlog.delete[0]), (50, 1), "bounded");
    }

    #[test]
    fn a_rollback_is_a_new_revision_with_the_old_content() {
        let plan = plan_write(
            &state_with_revisions(1..=7),
            rollback(&document(3), "ada".into(), String::new(), String::new()),
        );
        assert_eq!((plan.document.revision, &plan.document.data), (8, &json!({"threshold": 3})));
        assert_eq!(plan.document.comment, "rollback to revision 3");
    }

    #[test]
    fn large_document_causes_a_warning() {
        let warning =
            plan_write(&StoredRevisions::default(), edit(json!({"x": "y".repeat(WARN_BYTES)}))).warning;
        assert!(warning.expect("a warning").contains("sends the whole document"));
    }
}
