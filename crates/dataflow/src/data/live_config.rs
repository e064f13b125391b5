//! Live configuration: JSON documents that a job's operators read, and that can change while the job runs.
//!
//! A barrier carries the snapshot that applies after it, and its checkpoint stores that snapshot. Invariant:
//! a document's revision never decreases ([`ConfigSnapshot::advance`]), and a document is never removed. Each
//! committed row was therefore computed under exactly one revision, and later rows under no earlier one.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::base::error::{ConfigError, OperatorError, OperatorResult};

/// Maximum total size of a job's documents, in bytes of JSON. Every checkpoint stores them.
pub(crate) const MAX_BYTES: usize = 4 << 20;

/// A revision of a document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigDocument {
    /// Number of the revision, from 1.
    pub revision: u64,
    /// The document's content, or null if this revision deleted the document.
    pub data: Value,
}

/// A job's live configuration: one revision of each document, keyed by the name that the job uses for it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ConfigSnapshot {
    documents: BTreeMap<String, ConfigDocument>,
}

/// Prints only names and revisions, because contents can be long.
impl fmt::Debug for ConfigSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.documents.iter().map(|(name, document)| (name, document.revision)))
            .finish()
    }
}

impl FromIterator<(String, ConfigDocument)> for ConfigSnapshot {
    fn from_iter<I: IntoIterator<Item = (String, ConfigDocument)>>(documents: I) -> Self {
        Self { documents: documents.into_iter().collect() }
    }
}

impl ConfigSnapshot {
    /// The document `name`. A shared document has two names: `rules` and `shared/rules`.
    pub fn document(&self, name: &str) -> Option<&ConfigDocument> {
        let has_own_scope = |name: &str| matches!(name, "job" | "cluster");
        self.documents.get(name).or_else(|| match name.strip_prefix("shared/") {
            Some(short) if has_own_scope(short) => None,
            Some(short) => self.documents.get(short),
            None => self.documents.iter().find_map(|(stored_name, document)| {
                (stored_name.strip_prefix("shared/") == Some(name)).then_some(document)
            }),
        })
    }

    /// The revision of the document `name`.
    pub fn revision(&self, name: &str) -> Option<u64> {
        Some(self.document(name)?.revision)
    }

    /// All documents, by name.
    pub fn documents(&self) -> impl Iterator<Item = (&str, &ConfigDocument)> {
        self.documents.iter().map(|(name, document)| (name.as_str(), document))
    }

    /// Whether the snapshot has no documents.
    pub fn is_empty(&self) -> bool {
        self.documents.is_empty()
    }

    /// The document `name` as a `T`, with its revision.
    ///
    /// # Errors
    /// When the document cannot be deserialized as `T`. The error locates the mismatch, and is fatal because
    /// a retry would fail too.
    ///
    /// ```
    /// # use streamkeeper_dataflow::data::live_config::{ConfigDocument, ConfigSnapshot};
    /// #[derive(serde::Deserialize)]
    /// struct Rules { threshold: f64 }
    /// let data = serde_json::json!({"threshold": 0.5});
    /// let config = ConfigSnapshot::from_iter([("rules".to_owned(), ConfigDocument { revision: 7, data })]);
    /// let (revision, rules) = config.get::<Rules>("rules")?.expect("it is there");
    /// assert_eq!((revision, rules.threshold), (7, 0.5));
    /// # Ok::<(), streamkeeper_dataflow::OperatorError>(())
    /// ```
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> OperatorResult<Option<(u64, T)>> {
        let Some(document) = self.document(name).filter(|document| !document.data.is_null()) else {
            return Ok(None);
        };
        let value = T::deserialize(&document.data).map_err(|e| {
            OperatorError::fatal(format!(
                "configuration document {name}, revision {}, cannot be deserialized as {}: {e}",
                document.revision,
                std::any::type_name::<T>()
            ))
        })?;
        Ok(Some((document.revision, value)))
    }

    /// Returns this snapshot updated with the documents of `newer` that have a higher revision, or `None` if
    /// there are none.
    pub fn advance(&self, newer: &Self) -> Option<Self> {
        let mut advanced = self.clone();
        let mut changed = false;
        for (name, document) in &newer.documents {
            if self.documents.get(name).is_none_or(|current| current.revision < document.revision) {
                advanced.documents.insert(name.clone(), document.clone());
                changed = true;
            }
        }
        changed.then_some(advanced)
    }

    /// The documents of `newer` that are ignored because their revision is not higher, although their content
    /// differs. This happens when a job moves to a new ZooKeeper ensemble. Yields each document's name, its
    /// ignored revision and the current revision.
    pub fn not_taken<'a>(&'a self, newer: &'a Self) -> impl Iterator<Item = (&'a str, u64, u64)> {
        newer.documents.iter().filter_map(|(name, document)| {
            let current = self.documents.get(name)?;
            let is_ignored = document.revision <= current.revision && document.data != current.data;
            is_ignored.then_some((name.as_str(), document.revision, current.revision))
        })
    }

    /// Checks that the snapshot's size is within [`MAX_BYTES`].
    ///
    /// # Errors
    /// When the snapshot is too large. The message states its size.
    pub fn check_size(&self) -> Result<(), ConfigError> {
        let bytes = serde_json::to_vec(self).map_err(|e| e.to_string())?.len();
        if bytes > MAX_BYTES {
            return Err(format!(
                "the job's configuration documents have {bytes} bytes in total; the limit is {MAX_BYTES}"
            )
            .into());
        }
        Ok(())
    }
}

/// Serializes a snapshot as JSON text, because not every message codec can represent JSON values.
pub(crate) mod as_text {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serializer, de, ser};

    use super::ConfigSnapshot;

    pub(crate) fn serialize<S: Serializer>(config: &Arc<ConfigSnapshot>, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&serde_json::to_string(config.as_ref()).map_err(ser::Error::custom)?)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<ConfigSnapshot>, D::Error> {
        let text = String::deserialize(from)?;
        serde_json::from_str(&text).map(Arc::new).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn snapshot(documents: &[(&str, u64)]) -> ConfigSnapshot {
        let document = |revision| ConfigDocument { revision, data: json!({"threshold": revision}) };
        documents.iter().map(|(name, revision)| ((*name).to_owned(), document(*revision))).collect()
    }

    #[test]
    fn revisions_never_decrease_and_documents_are_never_removed() {
        let current = snapshot(&[("a", 5), ("b", 2)]);
        assert_eq!(current.advance(&snapshot(&[("a", 4), ("b", 2)])), None);
        assert_eq!(current.advance(&ConfigSnapshot::default()), None);
        let next = current.advance(&snapshot(&[("a", 4), ("b", 3), ("c", 1)])).expect("b and c are newer");
        assert_eq!(next, snapshot(&[("a", 5), ("b", 3), ("c", 1)]));
    }

    #[test]
    fn document_is_found_with_or_without_the_shared_prefix() {
        let current = snapshot(&[("a", 5), ("shared/b", 2), ("job", 1)]);
        let revisions = ["shared/a", "b", "shared/job"].map(|name| current.revision(name));
        assert_eq!(revisions, [Some(5), Some(2), None]);
    }

    #[test]
    fn deleted_document_is_read_as_none() {
        let deleted = ConfigDocument { revision: 3, data: Value::Null };
        let config = ConfigSnapshot::from_iter([("a".to_owned(), deleted)]);
        assert_eq!(config.get::<BTreeMap<String, u8>>("a"), Ok(None));
    }

    #[test]
    fn documents_with_an_older_revision_are_reported_as_ignored() {
        let current = snapshot(&[("a", 5), ("b", 2)]);
        let newer = snapshot(&[("a", 4), ("b", 2), ("c", 1)]);
        assert_eq!(current.not_taken(&newer).collect::<Vec<_>>(), [("a", 4, 5)]);
    }

    #[test]
    fn document_type_mismatch_is_reported_with_its_location() {
        #[derive(Debug, Deserialize)]
        struct Rules {
            threshold: String,
        }
        let error = snapshot(&[("rules", 3)]).get::<Rules>("rules").expect_err("a number is not a string");
        let text = error.to_string();
        assert!(text.contains("document rules, revision 3") && text.contains("integer `3`"), "{text}");
        assert!(!error.is_recoverable());
        assert!(
            snapshot(&[])
                .get::<Rules>("rules")
                .expect("a missing document is not an error")
                .is_none_or(|(_, r)| r.threshold.is_empty())
        );
    }

    #[test]
    fn oversized_configuration_is_rejected() {
        assert!(snapshot(&[("a", 1)]).check_size().is_ok());
        let data = json!("x".repeat(MAX_BYTES));
        let large = ConfigSnapshot::from_iter([("a".to_owned(), ConfigDocument { revision: 1, data })]);
        assert!(large.check_size().expect_err("too large").to_string().contains("the limit is 4194304"));
    }
}
