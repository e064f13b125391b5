//! Parses a `_bulk` response into one outcome per action. Does no I/O.

use serde::Deserialize;
use serde_json::Value;

use super::bulk::{Action, BulkActionType};
use super::errors::{ErrorClass, classify, describe};

/// The request path. `filter_path` removes unused fields from the response.
pub(super) const BULK_PATH: &str = "/_bulk?filter_path=items.*.status,items.*.error";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ActionOutcome {
    Done,
    /// The action failed, with the server's description of the error.
    Failed(ErrorClass, String),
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
    #[serde(default)]
    error: Value,
}

/// Parses one outcome per action. Returns `None` if the body is not a valid response to these actions.
pub(super) fn parse_outcomes(body: &[u8], actions: &[Action]) -> Option<Vec<ActionOutcome>> {
    let BulkResponse { items } = serde_json::from_slice(body).ok()?;
    (items.len() == actions.len()).then(|| {
        items.iter().zip(actions).map(|(item, action)| action_outcome(&item.result, action)).collect()
    })
}

/// The class of the error in the response to a rejected request, if it is known.
pub(super) fn request_error(status: u16, body: &[u8]) -> Option<ErrorClass> {
    classify(status, &serde_json::from_slice::<Value>(body).unwrap_or_default()["error"])
}

fn action_outcome(ItemResult { status, error }: &ItemResult, action: &Action) -> ActionOutcome {
    match status {
        200..=299 => ActionOutcome::Done,
        // Treat the delete as done, because the document or its index does not exist.
        404 if action.is_delete() => ActionOutcome::Done,
        // A conflict is the expected result of a validation, and of a repeated commit.
        409 if matches!(action.action_type, BulkActionType::Validate | BulkActionType::Create) => {
            ActionOutcome::Done
        }
        // Blame unrecognized errors on the document: mappers and ingest processors use many error types.
        _ => {
            let class = classify(*status, error).unwrap_or(ErrorClass::Document);
            ActionOutcome::Failed(class, describe(*status, error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_response_yields_one_outcome_per_action() {
        let actions =
            [BulkActionType::Index, BulkActionType::Delete, BulkActionType::Update, BulkActionType::Update]
                .map(|action_type| Action {
                    action_type,
                    target: 0..0,
                    ambiguous_key: 0..0,
                    document: 0..0,
                    row: 0,
                });
        let body = br#"{"items":[{"index":{"status":201}},{"delete":{"status":404}},
            {"update":{"status":403,"error":{"type":"cluster_block_exception","reason":"read-only"}}},
            {"update":{"status":400,"error":{"type":"mapper_parsing_exception","reason":"field [n]","caused_by":{"reason":"no number"}}}}]}"#;
        let expected = vec![
            ActionOutcome::Done,
            ActionOutcome::Done,
            ActionOutcome::Failed(ErrorClass::Transient, "403 cluster_block_exception: read-only".into()),
            ActionOutcome::Failed(
                ErrorClass::Document,
                "400 mapper_parsing_exception: field [n]: no number".into(),
            ),
        ];
        assert_eq!(parse_outcomes(body, &actions), Some(expected));
        assert_eq!(parse_outcomes(body, &actions[1..]), None);
        assert_eq!(parse_outcomes(b"<html>", &actions), None);
    }
}
