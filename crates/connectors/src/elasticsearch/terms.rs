//! Finds the documents with a term that is too long for Lucene.
//!
//! Most servers detect such a term only when they store its document, so a validation accepts it. The sink
//! therefore compares each long string with the mapping of its field.

use std::collections::HashMap;

use serde_json::Value;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::blocking::Method;
use streamkeeper_net::form::encode_component;

use super::bulk::{Action, Bulk};
use super::contents::{IndexContents, newest};
use super::sender::{BulkSender, Rejection};

const MAX_TERM_BYTES: usize = 32_766;

/// With one of these settings, an index may shorten or ignore a string although its field's mapping does not.
const OVERRIDING_SETTINGS: [&str; 4] =
    ["index.default_pipeline", "index.final_pipeline", "index.mapping.ignore_above", "index.mode"];

/// Rejects those of the validated `actions` that the server cannot store.
pub(super) fn reject_immense_terms<'a>(
    sender: &BulkSender,
    bulk: &Bulk,
    actions: impl Iterator<Item = &'a Action>,
) -> OperatorResult<Vec<Rejection>> {
    let mut rejections = Vec::new();
    let mut limits = HashMap::new();
    for action in actions.filter(|action| action.document.len() > MAX_TERM_BYTES) {
        let document: Value =
            serde_json::from_slice(&bulk.bytes[action.document.clone()]).map_err(OperatorError::fatal)?;
        let mut long_strings = Vec::new();
        find_long_strings("", &document, &mut long_strings);

        let index = sender.index(bulk.address(action)?.index);
        for (field, length) in long_strings {
            let key = (index.index.clone(), field.clone());
            if !limits.contains_key(&key) {
                limits.insert(key.clone(), sender.backoff.run(|| query_term_limit(&index, &field))?);
            }
            if length <= limits[&key] {
                let reason = format!(
                    "immense term: field [{field}] has more than {MAX_TERM_BYTES} bytes. Shorten the value, or set \
                     ignore_above in the field's mapping"
                );
                rejections.push(Rejection {
                    action: action.clone(),
                    server: sender.servers[0].clone(),
                    reason,
                });
                break;
            }
        }
    }
    Ok(rejections)
}

/// Collects the field and the UTF-16 length of each string that is too long for a term.
fn find_long_strings(field: &str, value: &Value, found: &mut Vec<(String, u64)>) {
    match value {
        Value::String(text) if text.len() > MAX_TERM_BYTES => {
            found.push((field.to_owned(), text.encode_utf16().count() as u64));
        }
        Value::Array(elements) => {
            for element in elements {
                find_long_strings(field, element, found);
            }
        }
        Value::Object(members) => {
            for (name, member) in members {
                let path = if field.is_empty() { name.clone() } else { format!("{field}.{name}") };
                find_long_strings(&path, member, found);
            }
        }
        _ => {}
    }
}

/// The [`term_limit`] of a field in the target's newest index.
fn query_term_limit(target: &IndexContents, field: &str) -> OperatorResult<u64> {
    let indexes = target.settings(&OVERRIDING_SETTINGS)?;
    let Some((name, index)) = newest(&indexes) else { return Ok(0) };
    let is_set = |setting: &&str| {
        index["settings"][*setting].as_str().is_some_and(|value| !matches!(value, "_none" | "standard"))
    };
    if OVERRIDING_SETTINGS.iter().any(is_set) {
        return Ok(0);
    }

    let endpoint = format!("_mapping/field/{}", encode_component(field));
    let response = target.request(&Method::GET, &endpoint, "")?.unwrap_or_default();
    let mappings = &response[name]["mappings"];
    // Elasticsearch 6 lists the fields by document type.
    let described = mappings.get(field).or_else(|| members(mappings).find_map(|fields| fields.get(field)));
    let mapping = described.and_then(|described| members(&described["mapping"]).next());
    Ok(mapping.map_or(0, term_limit))
}

/// The length up to which a field or one of its multi-fields stores a string as a single term.
fn term_limit(mapping: &Value) -> u64 {
    let is_indexed = mapping["index"] != false;
    let own_limit = match mapping["type"].as_str() {
        Some("keyword") if is_indexed || mapping["doc_values"] != false => {
            mapping["ignore_above"].as_u64().unwrap_or(u64::MAX)
        }
        Some("text") if is_indexed && mapping["analyzer"] == "keyword" => u64::MAX,
        _ => 0,
    };
    members(&mapping["fields"]).map(term_limit).fold(own_limit, u64::max)
}

fn members(object: &Value) -> impl Iterator<Item = &Value> {
    object.as_object().into_iter().flat_map(serde_json::Map::values)
}
