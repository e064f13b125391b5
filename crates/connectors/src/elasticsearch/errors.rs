//! Classifies the errors of Elasticsearch and OpenSearch, for single actions and for whole requests.
//!
//! Invariant: an error is classified as a document error only if it is specific to that document, because
//! `'failure-handler' = 'ignore'` drops such documents.

use serde_json::Value;
use streamkeeper_formats::codec::shorten;

/// The cause of a server error, which determines how the sink handles it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorClass {
    /// The cluster or the index cannot take writes now.
    Transient,
    /// The table or the index is misconfigured. The text is the remedy.
    Configuration(&'static str),
    /// The target is a data stream, which accepts only `create` actions.
    DataStream,
    /// The index name is invalid. It depends on the document if the index is dynamic.
    IndexName,
    /// The server will never accept this document.
    Document,
}

use ErrorClass::{Configuration, DataStream, Document, IndexName, Transient};

const CHECK_CREDENTIALS: ErrorClass =
    Configuration("Check 'username' and 'password', and the user's privileges");

const ALLOW_SCRIPTS: ErrorClass = Configuration(
    "Maps, and keys that contain the delimiter, need a server that allows inline Painless scripts",
);

/// Known errors, recognized by a part of their type or reason. The first match applies. Servers use the type
/// `illegal_argument_exception` for many causes, so those errors are recognized by their reason.
const KNOWN_ERRORS: &[(Pattern, ErrorClass)] = &[
    // A full disk, or an index that is read-only or closed.
    (Pattern::Type("cluster_block_exception"), Transient),
    (Pattern::Type("index_closed_exception"), Transient),
    // Automatic index creation is disabled, or another writer is creating the index concurrently.
    (Pattern::Type("index_not_found_exception"), Transient),
    (Pattern::Type("resource_already_exists_exception"), Transient),
    // The cluster has reached its shard limit.
    (Pattern::Reason("Validation Failed: 1: this action would add"), Transient),
    (Pattern::Reason("no write index is defined for"), Transient),
    (Pattern::Reason("pipeline with id ["), Transient),
    (Pattern::Reason("only write ops with an op_type of create"), DataStream),
    (Pattern::Type("invalid_index_name_exception"), IndexName),
    (Pattern::Type("security_exception"), CHECK_CREDENTIALS),
    (
        Pattern::Type("routing_missing_exception"),
        Configuration("The sink sets no routing, so the index must not require it"),
    ),
    (
        Pattern::Type("document_source_missing_exception"),
        Configuration("Upserts need an index with _source enabled"),
    ),
    (Pattern::Reason("Failed to parse mapping"), Configuration("Correct the index template")),
    (Pattern::Cause("[script] Too many dynamic script compilations"), Transient),
    (Pattern::Cause("cannot execute"), ALLOW_SCRIPTS),
    (Pattern::Cause("script_lang not supported"), ALLOW_SCRIPTS),
    // The server rejects a whole request for one invalid id, but the cause is a single document.
    (Pattern::Validation("is too long, must be no longer than"), Document),
    (Pattern::Validation("id is missing"), Document),
    (Pattern::Validation("_id is specified it must not be empty"), Document),
];

enum Pattern {
    /// The error's type.
    Type(&'static str),
    /// The start of the reason. Later parts may quote the document.
    Reason(&'static str),
    /// The start of the reason of the error's direct cause.
    Cause(&'static str),
    /// Words in the reason of a failed request validation.
    Validation(&'static str),
}

impl Pattern {
    fn matches(&self, error: &Value) -> bool {
        let reason = error["reason"].as_str().unwrap_or_default();
        match self {
            Self::Type(name) => error["type"] == *name,
            Self::Reason(start) => reason.starts_with(start),
            Self::Cause(start) => {
                error["caused_by"]["reason"].as_str().is_some_and(|cause| cause.starts_with(start))
            }
            Self::Validation(words) => reason.starts_with("Validation Failed") && reason.contains(words),
        }
    }
}

/// Iterates over an error and at most two levels of its `caused_by` chain.
fn causes(error: &Value) -> impl Iterator<Item = &Value> {
    std::iter::successors(Some(error), |error| error.get("caused_by")).take(3)
}

/// Classifies an error by its body, or else by its HTTP status. Returns `None` if neither is recognized.
pub(super) fn classify(status: u16, error: &Value) -> Option<ErrorClass> {
    let known = KNOWN_ERRORS.iter().find(|(pattern, _)| pattern.matches(error));
    known.map(|(_, class)| *class).or(match status {
        // A timeout, a version conflict, too many requests or an unavailable shard.
        408 | 409 | 429 | 500.. => Some(Transient),
        401 | 403 => Some(CHECK_CREDENTIALS),
        413 => Some(Document),
        _ => None,
    })
}

/// Formats an error's status, type and reasons for a message.
pub(super) fn describe(status: u16, error: &Value) -> String {
    let reasons = causes(error).filter_map(|cause| cause["reason"].as_str().or(cause.as_str()));
    let head = format!("{status} {}", error["type"].as_str().unwrap_or_default());
    reasons.fold(head, |all, reason| format!("{all}: {}", shorten(reason.as_bytes())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn index_errors_are_not_classified_as_document_errors() {
        let illegal = "illegal_argument_exception";
        let shards = "Validation Failed: 1: this action would add [2] total shards, but this cluster …";
        let empty_id = "Validation Failed: 1: if _id is specified it must not be empty;";
        for (status, kind, reason, class) in [
            (400, "validation_exception", shards, Some(Transient)),
            (400, illegal, shards, Some(Transient)),
            (400, illegal, "no write index is defined for alias [a]", Some(Transient)),
            (400, illegal, "pipeline with id [p] does not exist", Some(Transient)),
            (404, "index_not_found_exception", "no such index [a]", Some(Transient)),
            (403, "cluster_block_exception", "index [a] blocked", Some(Transient)),
            (403, "security_exception", "no permissions", Some(CHECK_CREDENTIALS)),
            (
                400,
                illegal,
                "only write ops with an op_type of create are allowed in data streams",
                Some(DataStream),
            ),
            (400, "action_request_validation_exception", empty_id, Some(Document)),
            (400, "mapper_parsing_exception", "failed to parse value 'no write index is defined for'", None),
        ] {
            assert_eq!(classify(status, &json!({"type": kind, "reason": reason})), class, "{reason}");
        }
    }
}
