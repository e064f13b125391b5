//! A configuration document: one revision of its data, as stored in a znode.
//!
//! Invariant: a document returned by [`Document::decode`] is within the size limit, has a supported format
//! version, and is valid against its own schema. [`Document::encode`] rejects whatever `decode` would reject.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::schema::Schema;
use super::secret;
use crate::document::{MAX_BYTES, VERSION};

/// The largest revision number (ten digits).
pub(crate) const MAX_REVISION: u64 = 9_999_999_999;

/// One revision of a configuration document.
///
/// `{"v":1,"revision":7,"author":"ada","time":"2026-11-24T19:43:44Z","comment":"…","schema":{…},"data":{…}}`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Document {
    /// The format version, [`VERSION`].
    pub v: u32,
    /// The revision number. It starts at 1, and each write increments it.
    pub revision: u64,
    /// The author of the revision.
    #[serde(default)]
    pub author: String,
    /// The time of the write, in RFC 3339 format.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub time: String,
    /// The author's description of the change.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// The [`Schema`] that `data` must satisfy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
    /// The configuration values that jobs read.
    pub data: Value,
}

/// The only key in the data of a tombstone.
const TOMBSTONE_KEY: &str = "$deleted";

impl Document {
    /// The data of a tombstone, the revision that deletes a document. The znode stays, so that revisions keep
    /// increasing and running jobs see the deletion at a barrier.
    pub fn tombstone() -> Value {
        serde_json::json!({ TOMBSTONE_KEY: true })
    }

    /// Whether this revision is a tombstone.
    pub fn is_deleted(&self) -> bool {
        self.data.as_object().is_some_and(|data| data.len() == 1) && self.data[TOMBSTONE_KEY] == true
    }

    /// Validates and serializes the document for its znode.
    ///
    /// # Errors
    /// Returns the validation errors, one per line.
    pub fn encode(&self) -> Result<Vec<u8>, String> {
        self.check()?;
        let text = serde_json::to_vec(self).map_err(|e| e.to_string())?;
        check_size(text.len())?;
        Ok(text)
    }

    /// Parses and validates the content of a znode.
    ///
    /// # Errors
    /// Describes why the document is invalid. The message contains no value of the document.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        check_size(bytes.len())?;

        // Check the version first, because a later format may have different fields.
        #[derive(Deserialize)]
        struct Version {
            v: u32,
        }
        let fail = |e: serde_json::Error| {
            format!(
                "it is not a configuration document: {e}; expected the form \
                 {{\"v\":{VERSION},\"revision\":1,\"data\":{{…}}}}"
            )
        };
        let Version { v } = serde_json::from_slice(bytes).map_err(fail)?;
        if v != VERSION {
            return Err(format!("it has version {v}; this build reads version {VERSION}"));
        }

        let document: Self = serde_json::from_slice(bytes).map_err(fail)?;
        document.check()?;
        Ok(document)
    }

    fn check(&self) -> Result<(), String> {
        if self.revision == 0 {
            return Err("its revision is 0; revisions count from 1".into());
        }
        if self.revision > MAX_REVISION {
            return Err(format!("its revision is {}; revisions end at {MAX_REVISION}", self.revision));
        }
        if !self.time.is_empty() {
            chrono::DateTime::parse_from_rfc3339(&self.time)
                .map_err(|e| format!("its time `{}` is not RFC 3339: {e}", self.time))?;
        }
        if !self.data.is_object() {
            return Err("its data is not a JSON object".into());
        }
        secret::check(&self.data)?;

        let Some(schema) = &self.schema else { return Ok(()) };
        let schema = Schema::parse(schema).map_err(|e| format!("its schema is invalid: {e}"))?;
        let errors = schema.validate(&self.data);
        if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
    }
}

fn check_size(bytes: usize) -> Result<(), String> {
    if bytes > MAX_BYTES {
        return Err(format!(
            "it has {bytes} bytes, the limit is {MAX_BYTES}; split it into several documents"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document(data: Value) -> Document {
        Document {
            v: VERSION,
            revision: 7,
            author: "ada".into(),
            time: "2026-11-24T19:43:44Z".into(),
            comment: String::new(),
            schema: None,
            data,
        }
    }

    #[test]
    fn document_round_trips() {
        let written = document(json!({"threshold": 5, "deep": {"a": [1, 2]}}));
        let text = written.encode().expect("valid");
        assert_eq!(Document::decode(&text), Ok(written));
        assert!(text.starts_with(br#"{"v":1,"revision":7,"author":"ada","time""#));
        let shortest = Document::decode(br#"{"v":1,"revision":1,"data":{}}"#).expect("the rest is optional");
        assert_eq!((shortest.author.as_str(), shortest.schema), ("", None));
    }

    #[test]
    fn invalid_document_is_rejected_with_a_reason() {
        for (text, reason) in [
            ("", "not a configuration document"),
            ("{\"threshold\": 5}", "missing field `v`"),
            (r#"{"v":2,"revision":1,"data":{},"new":1}"#, "version 2; this build reads version 1"),
            (r#"{"v":1,"revision":0,"data":{}}"#, "count from 1"),
            (r#"{"v":1,"revision":1,"data":[]}"#, "not a JSON object"),
            (r#"{"v":1,"revision":1,"data":{},"extra":1}"#, "unknown field `extra`"),
            (r#"{"v":1,"revision":1,"time":"yesterday","data":{}}"#, "not RFC 3339"),
            (
                r#"{"v":1,"revision":1,"schema":{"type":"objekt"},"data":{}}"#,
                "`type` at the top level must be",
            ),
            (r#"{"v":1,"revision":10000000000,"data":{}}"#, "revisions end at 9999999999"),
            (
                r#"{"v":1,"revision":1,"schema":{"properties":{"a":{"type":"integer"}}},"data":{"a":"x"}}"#,
                "/a: ",
            ),
        ] {
            let error = Document::decode(text.as_bytes()).expect_err(text);
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn a_document_that_is_too_large_is_neither_written_nor_read() {
        let large = document(json!({"text": "x".repeat(MAX_BYTES)}));
        assert!(large.encode().expect_err("too large").contains("the limit is 262144"));
        let text = serde_json::to_vec(&large).expect("JSON");
        assert!(Document::decode(&text).expect_err("too large").contains("the limit is 262144"));
    }
}
