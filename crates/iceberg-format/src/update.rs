//! Changes to table metadata, as the next metadata document or as a REST catalog's commit request.
//!
//! Invariant: an update preserves the document's unknown fields, and copies retained snapshots verbatim.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::metadata::{MAIN, Metadata};
use super::partition::PartitionSpec;
use super::retention::Expiry;
use super::schema::items;
use crate::Properties;

/// The metadata fields that list statistics files, by snapshot.
pub(super) const STATISTICS_KEYS: [&str; 2] = ["statistics", "partition-statistics"];
const DEFAULT_PREVIOUS_VERSIONS: usize = 100;

/// A snapshot that a commit adds.
#[derive(Debug, Clone)]
pub struct NewSnapshot {
    /// The snapshot id.
    pub id: i64,
    /// The id of the parent snapshot.
    pub parent: Option<i64>,
    /// The snapshot's sequence number.
    pub sequence: i64,
    /// The commit time, in milliseconds since 1970.
    pub time_ms: i64,
    /// The URI of the snapshot's manifest list.
    pub manifest_list: String,
    /// The operation and its statistics.
    pub summary: Properties,
}

/// The metadata change that a commit applies.
#[derive(Debug, Clone, Copy)]
pub enum Update<'a> {
    /// Adds a snapshot as the head of a branch.
    Snapshot(&'a str, &'a NewSnapshot),
    /// Sets some properties, and removes others.
    Properties(&'a Properties, &'a [String]),
    /// Adds a partition spec, without making it the default.
    AddSpec(&'a PartitionSpec),
    /// Removes snapshots and references.
    Expire(&'a Expiry),
}

/// An update, with the changes that format version 3 adds to it.
#[derive(Debug, Clone, Copy)]
pub struct TableUpdate<'a> {
    pub update: Update<'a>,
    /// The number of row ids that the new snapshot's manifest list assigns.
    pub assigned_row_ids: Option<i64>,
    pub upgrades_to_version_3: bool,
}

impl<'a> From<Update<'a>> for TableUpdate<'a> {
    fn from(update: Update<'a>) -> Self {
        Self { update, assigned_row_ids: None, upgrades_to_version_3: false }
    }
}

impl NewSnapshot {
    fn to_json(&self, table: &Metadata, assigned_row_ids: Option<i64>) -> Value {
        let mut json = json!({
            "snapshot-id": self.id, "sequence-number": self.sequence, "timestamp-ms": self.time_ms,
            "manifest-list": self.manifest_list, "summary": self.summary, "schema-id": table.schema.id,
        });
        if let Some(parent) = self.parent {
            json["parent-snapshot-id"] = json!(parent);
        }
        if let Some(count) = assigned_row_ids {
            json["first-row-id"] = json!(table.next_row_id());
            json["added-rows"] = json!(count);
        }
        json
    }
}

/// The JSON of a branch with a new head. The branch retains its previous retention settings.
fn branch_json(table: &Metadata, name: &str, head: i64) -> Value {
    let mut branch = table.document["refs"][name].as_object().cloned().unwrap_or_default();
    branch.extend([("snapshot-id".to_owned(), json!(head)), ("type".to_owned(), json!("branch"))]);
    Value::Object(branch)
}

fn spec_json(spec: &PartitionSpec) -> Value {
    json!({"spec-id": spec.id, "fields": spec.fields_json()})
}

impl Update<'_> {
    /// Returns the next metadata document, and the earlier metadata files that it no longer lists. `file` is
    /// the location of `base`.
    pub fn apply(self, base: &Metadata, file: &str, now_ms: i64) -> (Vec<u8>, Vec<String>) {
        TableUpdate::from(self).apply(base, file, now_ms)
    }
}

impl TableUpdate<'_> {
    /// The `requirements` and `updates` of a REST commit.
    pub fn to_request(self, base: &Metadata) -> Value {
        let assert_unchanged = |name: &str| json!({"type": "assert-ref-snapshot-id", "ref": name, "snapshot-id": base.reference(name)});
        let mut requirements = vec![json!({"type": "assert-table-uuid", "uuid": base.uuid})];
        let mut updates = match self.update {
            Update::Snapshot(branch, snapshot) => {
                requirements.push(assert_unchanged(branch));
                let mut set_ref = branch_json(base, branch, snapshot.id);
                (set_ref["action"], set_ref["ref-name"]) = (json!("set-snapshot-ref"), json!(branch));
                vec![
                    json!({"action": "add-snapshot", "snapshot": snapshot.to_json(base, self.assigned_row_ids)}),
                    set_ref,
                ]
            }
            Update::Properties(set, removed) => vec![
                json!({"action": "set-properties", "updates": set}),
                json!({"action": "remove-properties", "removals": removed}),
            ],
            Update::AddSpec(spec) => {
                requirements.push(json!({"type": "assert-default-spec-id", "default-spec-id": base.spec.id}));
                vec![json!({"action": "add-spec", "spec": spec_json(spec)})]
            }
            Update::Expire(expiry) => {
                requirements
                    .extend(base.references().iter().map(|reference| assert_unchanged(reference.name)));
                let references = expiry
                    .references
                    .iter()
                    .map(|name| json!({"action": "remove-snapshot-ref", "ref-name": name}));
                // Send one update per snapshot, because older REST catalogs accept only one id per update.
                let snapshots = expiry
                    .snapshots
                    .iter()
                    .map(|id| json!({"action": "remove-snapshots", "snapshot-ids": [id]}));
                references.chain(snapshots).collect()
            }
        };
        if self.upgrades_to_version_3 {
            updates.push(json!({"action": "upgrade-format-version", "format-version": 3}));
        }
        json!({"requirements": requirements, "updates": updates})
    }

    /// Like [`Update::apply`].
    pub fn apply(self, base: &Metadata, file: &str, now_ms: i64) -> (Vec<u8>, Vec<String>) {
        let mut next = base.document.clone();
        let mut time_ms = now_ms.max(base.updated_ms());
        let mut added_snapshot = None;
        let mut added_entry = None;
        let mut expiry = &Expiry::default();
        let mut refs = base.document["refs"].as_object().cloned().unwrap_or_default();

        match self.update {
            Update::Snapshot(branch, snapshot) => {
                time_ms = snapshot.time_ms;
                added_snapshot = Some(snapshot.to_json(base, self.assigned_row_ids).to_string());
                next["last-sequence-number"] = json!(snapshot.sequence);
                refs.insert(branch.to_owned(), branch_json(base, branch, snapshot.id));
                next["refs"] = Value::Object(refs);
                if branch == MAIN {
                    next["current-snapshot-id"] = json!(snapshot.id);
                    added_entry =
                        Some(json!({"timestamp-ms": time_ms, "snapshot-id": snapshot.id}).to_string());
                }
            }
            Update::Properties(set, removed) => {
                let all = base.properties.iter().chain(set).filter(|(key, _)| !removed.contains(key));
                next["properties"] = json!(all.collect::<BTreeMap<_, _>>());
            }
            Update::AddSpec(spec) => {
                let specs = items(&base.document["partition-specs"]).iter().cloned();
                next["partition-specs"] = specs.chain([spec_json(spec)]).collect();
            }
            Update::Expire(expired) => {
                expiry = expired;
                if !expired.references.is_empty() {
                    refs.retain(|name, _| !expired.references.contains(name));
                    next["refs"] = Value::Object(refs);
                }
                for list in STATISTICS_KEYS {
                    if let Some(files) = next.get_mut(list).and_then(Value::as_array_mut) {
                        files.retain(|file| {
                            file["snapshot-id"].as_i64().is_none_or(|id| !expired.snapshots.contains(&id))
                        });
                    }
                }
            }
        }

        if self.upgrades_to_version_3 {
            next["format-version"] = json!(3);
        }
        if next["format-version"] == 3 {
            next["next-row-id"] =
                json!(base.next_row_id().saturating_add(self.assigned_row_ids.unwrap_or(0)));
        }

        let dropped_files = log_previous_version(&mut next, base, file);
        next["last-updated-ms"] = json!(time_ms);

        let is_expired = |id: i64| expiry.snapshots.contains(&id);
        let snapshots = base.snapshots.iter().filter(|snapshot| !is_expired(snapshot.id));
        // Time travel needs a log without gaps, so the entries before an expired one are removed too.
        let log_start = base.log.iter().rposition(|entry| is_expired(entry.snapshot)).map_or(0, |at| at + 1);
        let mut text = next.to_string().into_bytes();
        append_array(
            &mut text,
            "snapshots",
            snapshots.map(|snapshot| snapshot.json.get().as_bytes()),
            added_snapshot,
        );
        append_array(
            &mut text,
            "snapshot-log",
            base.log[log_start..].iter().map(|entry| entry.json.get().as_bytes()),
            added_entry,
        );
        (text, dropped_files)
    }
}

/// Adds `file` to the metadata log, and returns the files that no longer fit into it.
fn log_previous_version(next: &mut Value, base: &Metadata, file: &str) -> Vec<String> {
    let mut log = items(&base.document["metadata-log"]).to_vec();
    log.push(json!({"timestamp-ms": base.updated_ms(), "metadata-file": file}));
    let limit = base.property("write.metadata.previous-versions-max").and_then(|limit| limit.parse().ok());
    let excess = log.len().saturating_sub(limit.unwrap_or(DEFAULT_PREVIOUS_VERSIONS).max(1));
    let dropped =
        log.drain(..excess).filter_map(|entry| Some(entry["metadata-file"].as_str()?.to_owned())).collect();
    next["metadata-log"] = Value::Array(log);
    dropped
}

/// Appends the array member `name`, holding `items` and then `last`, to a serialized non-empty JSON object.
fn append_array<'a>(
    object: &mut Vec<u8>,
    name: &str,
    items: impl Iterator<Item = &'a [u8]>,
    last: Option<String>,
) {
    object.pop();
    object.extend(format!(",\"{name}\":[").bytes());

    let mut append = |item: &[u8]| {
        object.extend_from_slice(item);
        object.push(b',');
    };
    items.for_each(&mut append);
    last.iter().for_each(|item| append(item.as_bytes()));

    if object.last() == Some(&b',') {
        object.pop();
    }
    object.extend(b"]}");
}
