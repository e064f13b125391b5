//! The format of a znode's content: one JSON object with a format version, `{"v":1,…}`.
//!
//! Invariants: a written document is at most [`MAX_BYTES`] long, or compressed, and can be read back. A
//! document that is read is within the same limit and has a supported version. Unknown fields are tolerated,
//! so that a later release can add some. Only an embedded cluster [lifts the limit](lift_size_limits).

use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use streamkeeper_diagnostics::warn;

use crate::error::{Error, Result};
use crate::packed;

/// The version of all formats that this build writes and reads.
pub const VERSION: u32 = 1;

/// Maximum size of a document, in bytes.
pub const MAX_BYTES: usize = 256 * 1024;

/// Size above which writing a document logs a warning, in bytes.
pub(crate) const WARN_BYTES: usize = 64 * 1024;

static IS_UNLIMITED: AtomicBool = AtomicBool::new(false);

/// Lets this process write and read documents of any size. Its only cluster must be in its own memory.
pub fn lift_size_limits() {
    IS_UNLIMITED.store(true, Ordering::Relaxed);
}

fn exceeds(text: &[u8], max_bytes: usize) -> bool {
    text.len() > max_bytes && !IS_UNLIMITED.load(Ordering::Relaxed)
}

/// A document, and the version of its znode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned<T> {
    /// The decoded content of the znode.
    pub value: T,
    /// The znode's data version.
    pub version: i32,
}

/// Serializes `value` for the znode `path`, with the format version as the first field. `value` must be a
/// JSON object. A field `v` in it overrides [`VERSION`].
///
/// # Errors
/// [`Error::InvalidDocument`] when the document is too large.
pub(crate) fn encode<T: Serialize>(path: &str, value: &T) -> Result<Vec<u8>> {
    let text = serialize_with_version(path, value)?;
    if exceeds(&text, MAX_BYTES) {
        return Err(Error::InvalidDocument {
            scope: path.to_owned(),
            reason: format!("it has {} bytes, the limit is {MAX_BYTES}; make it smaller", text.len()),
        });
    }
    if exceeds(&text, WARN_BYTES) {
        warn!(Growth, "{path} has {} bytes; documents over {MAX_BYTES} bytes are rejected", text.len());
    }
    Ok(text)
}

/// Like [`encode`], but compresses a document that exceeds [`MAX_BYTES`] (see [packed]).
///
/// # Errors
/// [`Error::InvalidDocument`] if the document is too large even with compression.
pub(crate) fn encode_large<T: Serialize>(path: &str, value: &T) -> Result<Vec<u8>> {
    let text = serialize_with_version(path, value)?;
    if !exceeds(&text, MAX_BYTES) {
        return Ok(text);
    }
    packed::pack(&text).map_err(|reason| Error::InvalidDocument { scope: path.to_owned(), reason })
}

/// Serializes `value` as a field of another document, in about `max_bytes` at most. A larger value is
/// compressed into a string. Returns `None` if that is still too large.
pub fn embed<T: Serialize>(value: &T, max_bytes: usize) -> Option<Value> {
    let text = serde_json::to_vec(value).ok()?;
    if !exceeds(&text, max_bytes) {
        return serde_json::to_value(value).ok();
    }
    // Leave room for the other fields of a document that is compressed as a whole.
    if text.len() > packed::MAX_TEXT_BYTES - MAX_BYTES {
        return None;
    }
    let compressed = String::from_utf8(packed::pack(&text).ok()?).ok()?;
    (compressed.len() <= max_bytes).then_some(Value::String(compressed))
}

/// Reads a field that [`embed`] has written.
pub fn extract<T: DeserializeOwned>(field: &Value) -> Option<T> {
    match field {
        Value::String(compressed) => {
            serde_json::from_slice(&packed::unpack(compressed.as_bytes()).ok()??).ok()
        }
        plain => T::deserialize(plain).ok(),
    }
}

fn serialize_with_version<T: Serialize>(path: &str, value: &T) -> Result<Vec<u8>> {
    let invalid = |reason: String| Error::InvalidDocument { scope: path.to_owned(), reason };
    let Value::Object(fields) = serde_json::to_value(value).map_err(|error| invalid(error.to_string()))?
    else {
        return Err(invalid("it is not a JSON object".into()));
    };

    let mut object = serde_json::Map::new();
    object.insert("v".into(), VERSION.into());
    object.extend(fields);
    serde_json::to_vec(&object).map_err(|error| invalid(error.to_string()))
}

/// Decodes the content of a znode.
///
/// # Errors
/// Describes why the content is invalid.
pub fn decode<T: DeserializeOwned>(text: &[u8]) -> std::result::Result<T, String> {
    let unpacked = packed::unpack(text)?;
    if unpacked.is_none() && exceeds(text, MAX_BYTES) {
        return Err(format!("it has {} bytes, the limit is {MAX_BYTES}", text.len()));
    }

    let text = unpacked.as_deref().unwrap_or(text);
    let value: Value =
        serde_json::from_slice(text).map_err(|error| format!("it is not valid JSON: {error}"))?;
    match value.get("v").and_then(Value::as_u64) {
        Some(version) if version == u64::from(VERSION) => {}
        Some(version) => {
            return Err(format!("its format has version {version}; this build reads version {VERSION}"));
        }
        None => return Err(format!("it has no version; documents look like {{\"v\":{VERSION},…}}")),
    }
    serde_json::from_value(value).map_err(|error| error.to_string())
}

/// Like [`decode`], with an error that names the znode `path`.
///
/// # Errors
/// [`Error::UnreadableDocument`].
pub(crate) fn read<T: DeserializeOwned>(path: &str, text: &[u8]) -> Result<T> {
    decode(text).map_err(|reason| Error::UnreadableDocument { path: path.to_owned(), reason })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn document_starts_with_its_version_and_round_trips() {
        let value = BTreeMap::from([("a", "b")]);
        let text = encode("/x", &value).expect("valid");
        assert_eq!(text, br#"{"v":1,"a":"b"}"#);
        let read: BTreeMap<String, Value> = decode(&text).expect("valid");
        assert_eq!(read["a"], "b");
        assert!(encode("/x", &7).is_err(), "no object");
    }

    #[test]
    fn invalid_document_is_rejected_with_a_reason() {
        for (text, reason) in [
            ("", "not valid JSON"),
            ("{}", "no version"),
            (r#"{"v":2}"#, "has version 2"),
            ("[1]", "no version"),
        ] {
            let error = decode::<Value>(text.as_bytes()).expect_err(text);
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn a_document_that_is_too_large_is_neither_written_nor_read() {
        let large = BTreeMap::from([("text", "x".repeat(MAX_BYTES))]);
        let invalid = encode("/x", &large).expect_err("too large").to_string();
        assert!(invalid.contains("cannot write /x") && invalid.contains("the limit is 262144"), "{invalid}");
        let text = serde_json::to_vec(&large).expect("JSON");
        assert!(decode::<Value>(&text).expect_err("too large").contains("the limit is 262144"));
        let fits = BTreeMap::from([("text", "x".repeat(WARN_BYTES + 1))]);
        assert!(encode("/x", &fits).is_ok(), "a document above the warning size should be accepted");
        let packed = encode_large("/x", &large).expect("the compressed document should fit");
        assert!(packed.len() < WARN_BYTES);
        assert_eq!(decode::<BTreeMap<String, Value>>(&packed).expect("whole")["text"], large["text"]);
    }
}
