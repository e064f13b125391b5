//! Decides which revision of a configuration document is in effect for a reader that watches its znode.
//!
//! Invariant: the revision in effect never decreases, and its content never changes. An update that would
//! violate this, or is not a valid document, is ignored and recorded as a problem. A deleted document stays
//! in effect.

use super::document::Document;

/// The outcome of reading the znode again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpdateOutcome {
    /// The znode holds the revision that is already in effect.
    Unchanged,
    /// A newer revision has taken effect.
    Changed,
    /// The znode's content is ignored, for the given reason.
    Ignored(String),
}

/// A watched document: the revision in effect, and the current problem, if any.
#[derive(Debug, Clone, Default)]
pub struct WatchedDocument {
    current_document: Option<Document>,
    problem: Option<String>,
}

impl WatchedDocument {
    /// Starts from `current`, which is the newest valid revision in the history.
    pub fn new(current: Option<Document>) -> Self {
        Self { current_document: current, problem: None }
    }

    /// The revision in effect.
    pub fn in_force(&self) -> Option<&Document> {
        self.current_document.as_ref()
    }

    /// The revision in effect, unless it is a tombstone.
    pub fn existing(&self) -> Option<&Document> {
        self.in_force().filter(|document| !document.is_deleted())
    }

    /// The reason why the znode's content is ignored, if it is.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Processes the znode's current content, which is `None` if the znode does not exist.
    pub(crate) fn observe(&mut self, text: Option<&[u8]>) -> UpdateOutcome {
        let outcome = match (text, &self.current_document) {
            (None, None) => UpdateOutcome::Unchanged,
            (None, Some(current)) => UpdateOutcome::Ignored(format!(
                "the document was deleted; revision {} stays in effect",
                current.revision
            )),
            (Some(text), current) => match validate_update(current.as_ref(), text) {
                Ok(None) => UpdateOutcome::Unchanged,
                Ok(Some(document)) => {
                    self.current_document = Some(document);
                    UpdateOutcome::Changed
                }
                Err(reason) => {
                    let fallback = current.as_ref().map_or("no revision is in effect".into(), |current| {
                        format!("revision {} stays in effect", current.revision)
                    });
                    UpdateOutcome::Ignored(format!("the znode's content is ignored: {reason}; {fallback}"))
                }
            },
        };

        self.problem = match &outcome {
            UpdateOutcome::Ignored(reason) => Some(reason.clone()),
            _ => None,
        };
        outcome
    }
}

/// Decodes `text`. Returns the document if it is newer than `current`, and `None` if it equals `current`.
fn validate_update(current: Option<&Document>, text: &[u8]) -> Result<Option<Document>, String> {
    let document = Document::decode(text)?;
    let Some(current) = current else { return Ok(Some(document)) };
    if document.revision > current.revision {
        Ok(Some(document))
    } else if document.revision < current.revision {
        Err(format!(
            "its revision {} is older than {}; to restore old content, write it as a new revision \
             (config rollback)",
            document.revision, current.revision
        ))
    } else if document == *current {
        Ok(None)
    } else {
        Err(format!(
            "revision {} already exists with different content; a change requires a new revision",
            document.revision
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded_document(revision: u64, threshold: u64) -> Vec<u8> {
        format!(r#"{{"v":1,"revision":{revision},"data":{{"threshold":{threshold}}}}}"#).into_bytes()
    }

    fn in_force(followed: &WatchedDocument) -> Option<(u64, u64)> {
        let document = followed.in_force()?;
        Some((document.revision, document.data["threshold"].as_u64()?))
    }

    #[test]
    fn newer_revisions_take_effect() {
        let mut followed = WatchedDocument::default();
        assert_eq!((followed.observe(None), in_force(&followed)), (UpdateOutcome::Unchanged, None));
        assert_eq!(
            (followed.observe(Some(&encoded_document(1, 5))), in_force(&followed)),
            (UpdateOutcome::Changed, Some((1, 5)))
        );
        assert_eq!(
            (followed.observe(Some(&encoded_document(1, 5))), in_force(&followed)),
            (UpdateOutcome::Unchanged, Some((1, 5)))
        );
        assert_eq!(
            (followed.observe(Some(&encoded_document(9, 6))), in_force(&followed)),
            (UpdateOutcome::Changed, Some((9, 6)))
        );
    }

    #[test]
    fn invalid_edit_leaves_the_last_valid_revision_in_effect() {
        let mut followed = WatchedDocument::new(Document::decode(&encoded_document(4, 5)).ok());
        let with_schema =
            br#"{"v":1,"revision":5,"schema":{"properties":{"threshold":{"maximum":9}}},"data":{"threshold":10}}"#;
        for (edit, reason) in [
            (Some(b"threshold = 6".to_vec()), "not a configuration document"),
            (Some(encoded_document(3, 6)), "older than 4"),
            (Some(encoded_document(4, 6)), "with different content"),
            (Some(with_schema.to_vec()), "more than the maximum 9"),
            (None, "deleted"),
        ] {
            assert!(matches!(followed.observe(edit.as_deref()), UpdateOutcome::Ignored(_)), "{reason}");
            let problem = followed.problem().expect("a problem");
            assert!(problem.contains(reason) && problem.contains("revision 4 stays in effect"), "{problem}");
            assert_eq!(in_force(&followed), Some((4, 5)));
        }
        followed.observe(Some(&encoded_document(5, 7)));
        assert_eq!((in_force(&followed), followed.problem()), (Some((5, 7)), None));
    }
}
