//! Parses a `_bulk` response into one outcome per action. Does no I/O.

use serde::Deserialize;
use serde_json::Value;
use streamkeeper_formats::codec::shorten;

use super::bulk::Action;

/// The request path. `filter_path` removes unused fields from the response.
pub(super) const PATH: &str = "/_bulk?filter_path=items.*.status,items.*.error";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ActionOutcome {
    Done,
    /// It may be taken later.
    Again(String),
    /// The user may not: no document is to blame.
    Refused(String),
    /// It will never be taken as it is.
    Wrong(String),
}

#[derive(Deserialize)]
struct BulkResponse {
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    #[serde(alias = "index", alias = "create", alias = "update", alias = "delete")]
    result: ItemResult,
}

#[derive(Deserialize)]
struct ItemResult {
    status: u16,
    error: Option<Value>,
}

/// One for each action; `None`: it is no answer to them.
pub(super) fn outcomes(body: &[u8], actions: &[Action]) -> Option<Vec<ActionOutcome>> {
    let BulkResponse { items } = serde_json::from_slice(body).ok()?;
    (items.len() == actions.len())
        .then(|| items.iter().zip(actions).map(|(item, action)| outcome(&item.result, action)).collect())
}

/// Whether a whole request was refused since one of its ids is too long or empty.
pub(super) fn is_of_an_id(refusal: &str) -> bool {
    ["is too long, must be no longer than", "id is missing", "_id is specified it must not be empty"]
        .iter()
        .any(|words| refusal.contains(words))
}

fn outcome(ItemResult { status, error }: &ItemResult, action: &Action) -> ActionOutcome {
    let kind = error.as_ref().and_then(|error| error["type"].as_str()).unwrap_or_default();
    let said = || {
        let causes = std::iter::successors(error.as_ref(), |error| error.get("caused_by"));
        let reasons = causes.filter_map(|cause| cause["reason"].as_str().or(cause.as_str())).take(3);
        reasons
            .fold(format!("{status} {kind}"), |all, reason| format!("{all}: {}", shorten(reason.as_bytes())))
    };
    match (status, kind) {
        (200..=299, _) => ActionOutcome::Done,
        // It is not there, or its index is not.
        (404, _) if action.deletes() => ActionOutcome::Done,
        // A full disk, an index that is closed for a while.
        (_, "cluster_block_exception" | "index_closed_exception") => ActionOutcome::Again(said()),
        // Somebody else has changed it, too many requests, a shard that is not there.
        (408 | 409 | 429 | 500.., _) => ActionOutcome::Again(said()),
        (401 | 403, _) => ActionOutcome::Refused(said()),
        _ => ActionOutcome::Wrong(said()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::bulk::BulkActionType;
    use super::*;

    #[test]
    fn each_change_has_its_own_outcome() {
        let actions =
            [BulkActionType::Index, BulkActionType::Delete, BulkActionType::Update, BulkActionType::Update]
                .map(|verb| Action { verb, target: 0..0, document: 0..0 });
        let body = br#"{"items":[{"index":{"status":201}},{"delete":{"status":404}},
            {"update":{"status":403,"error":{"type":"cluster_block_exception","reason":"read-only"}}},
            {"update":{"status":400,"error":{"type":"mapper_parsing_exception","reason":"field [n]","caused_by":{"reason":"no number"}}}}]}"#;
        let expected = vec![
            ActionOutcome::Done,
            ActionOutcome::Done,
            ActionOutcome::Again("403 cluster_block_exception: read-only".into()),
            ActionOutcome::Wrong("400 mapper_parsing_exception: field [n]: no number".into()),
        ];
        assert_eq!(outcomes(body, &actions), Some(expected));
        assert_eq!(outcomes(body, &actions[1..]), None);
        assert_eq!(outcomes(b"<html>", &actions), None);
    }
}
