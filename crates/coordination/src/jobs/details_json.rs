//! The stored form of [`JobDetails`]: one JSON object, in which each role has its own keys.
//!
//! Invariant: details that are read and written again give the same text, because pending upgrades store a digest
//! of it. A client may add entries of its own, so an entry of an unexpected type is retained as an unknown one.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::ser::Error as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value, json};

use super::details::{JobDetails, JobRole, TablePath};

/// The keys of stored details in their order, each with whether its value was null. Comparisons ignore it.
#[derive(Debug, Clone, Default)]
pub struct KeyOrder(Vec<(String, bool)>);

impl PartialEq for KeyOrder {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[derive(Serialize, Deserialize)]
struct TableEntry {
    #[serde(flatten)]
    table: TablePath,
    #[serde(default)]
    suspended: bool,
}

#[derive(Serialize, Deserialize)]
struct ReaderEntry {
    copies: BTreeMap<String, usize>,
}

#[derive(Serialize, Deserialize)]
struct WriteEntry {
    #[serde(skip_serializing_if = "Option::is_none")]
    creates: Option<TablePath>,
}

/// Removes and returns an entry, if it has the expected type.
fn take<T: DeserializeOwned>(entries: &mut Map<String, Value>, key: &str) -> Option<T> {
    let value = T::deserialize(entries.get(key)?).ok()?;
    entries.shift_remove(key);
    Some(value)
}

/// Removes an entry if it is `true`, and returns whether it was.
fn take_flag(entries: &mut Map<String, Value>, key: &str) -> bool {
    entries.get(key) == Some(&Value::Bool(true)) && entries.shift_remove(key).is_some()
}

fn take_role(entries: &mut Map<String, Value>) -> JobRole {
    if let Some(definition) = take(entries, "pipeline") {
        JobRole::Pipeline { definition, state: take(entries, "pipeline_state") }
    } else if let Some(TableEntry { table, suspended }) = take(entries, "table") {
        if take_flag(entries, "plain") {
            JobRole::PlainTable(table)
        } else {
            JobRole::MaterializedTable { table, is_suspended: suspended }
        }
    } else if let Some(ReaderEntry { copies }) = take(entries, "shared_reader") {
        JobRole::SharedReader { copies }
    } else if take_flag(entries, "query") {
        JobRole::Query { owner: take(entries, "owner") }
    } else if let Some(WriteEntry { creates }) = take(entries, "write") {
        JobRole::Write { creates }
    } else {
        JobRole::Ordinary
    }
}

fn role_entries(role: JobRole) -> Value {
    match role {
        JobRole::Ordinary => json!({}),
        JobRole::Query { owner } => json!({ "query": true, "owner": owner }),
        JobRole::Write { creates } => json!({ "write": WriteEntry { creates } }),
        JobRole::MaterializedTable { table, is_suspended } => {
            json!({ "table": TableEntry { table, suspended: is_suspended } })
        }
        JobRole::PlainTable(table) => {
            json!({ "plain": true, "table": TableEntry { table, suspended: false } })
        }
        JobRole::SharedReader { copies } => json!({ "shared_reader": ReaderEntry { copies } }),
        JobRole::Pipeline { definition, state } => json!({ "pipeline": definition, "pipeline_state": state }),
    }
}

impl TryFrom<Value> for JobDetails {
    type Error = String;

    fn try_from(json: Value) -> Result<Self, String> {
        let Value::Object(mut entries) = json else { return Ok(Self::default()) };
        let key_order = KeyOrder(entries.iter().map(|(key, value)| (key.clone(), value.is_null())).collect());
        entries.retain(|_, value| !value.is_null());

        // A job must not start without files that its submitter has listed.
        let files = entries.shift_remove("files").map(serde_json::from_value).transpose();
        let files = files.map_err(|error| format!("the list of the job's files is malformed: {error}"))?;
        Ok(Self {
            role: take_role(&mut entries),
            directory: take(&mut entries, "directory"),
            script_directory: take(&mut entries, "script_directory"),
            files,
            file_store: take(&mut entries, "file_store"),
            plan_version: take(&mut entries, "plan_version"),
            plan_decisions: take(&mut entries, "plan_decisions").unwrap_or_default(),
            generation: take(&mut entries, "generation"),
            subscriber: take(&mut entries, "subscriber"),
            rereading_subscriber: take(&mut entries, "rereading_subscriber"),
            input_jobs: take(&mut entries, "input_jobs").unwrap_or_default(),
            fetched_by: take(&mut entries, "fetched_by"),
            resumes: take(&mut entries, "resumes"),
            reruns: take(&mut entries, "reruns"),
            predecessor: take(&mut entries, "predecessor"),
            shadow_checkpoint: take(&mut entries, "shadow_checkpoint"),
            start_positions: take(&mut entries, "start_positions").unwrap_or_default(),
            known_sinks: take(&mut entries, "known_sinks").unwrap_or_default(),
            unknown: entries,
            key_order,
        })
    }
}

impl JobDetails {
    /// Fails if a path is not UTF-8.
    fn to_json(&self) -> serde_json::Result<Map<String, Value>> {
        use serde_json::to_value;

        let mut known: Map<String, Value> = serde_json::from_value(role_entries(self.role.clone()))?;
        let fields = [
            ("directory", to_value(&self.directory)?),
            ("script_directory", to_value(&self.script_directory)?),
            ("files", to_value(&self.files)?),
            ("file_store", to_value(&self.file_store)?),
            ("plan_version", json!(self.plan_version)),
            ("plan_decisions", json!(Some(&self.plan_decisions).filter(|decisions| !decisions.is_empty()))),
            ("generation", json!(self.generation)),
            ("subscriber", json!(self.subscriber)),
            ("rereading_subscriber", json!(self.rereading_subscriber)),
            ("input_jobs", json!(Some(&self.input_jobs).filter(|jobs| !jobs.is_empty()))),
            ("fetched_by", json!(self.fetched_by)),
            ("resumes", json!(self.resumes)),
            ("reruns", json!(self.reruns)),
            ("predecessor", json!(self.predecessor)),
            ("shadow_checkpoint", to_value(&self.shadow_checkpoint)?),
            ("start_positions", json!(Some(&self.start_positions).filter(|positions| !positions.is_empty()))),
            ("known_sinks", json!(Some(&self.known_sinks).filter(|sinks| !sinks.is_empty()))),
        ];
        known.extend(fields.map(|(key, value)| (key.to_owned(), value)));
        known.retain(|_, value| !value.is_null());

        let mut unordered = self.unknown.clone();
        unordered.extend(known);
        let mut entries = Map::new();
        for (key, was_null) in &self.key_order.0 {
            if let Some(value) = unordered.shift_remove(key).or(was_null.then_some(Value::Null)) {
                entries.insert(key.clone(), value);
            }
        }
        entries.extend(unordered);
        Ok(entries)
    }
}

impl Serialize for JobDetails {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let entries = self.to_json().map_err(S::Error::custom)?;
        Some(entries).filter(|entries| !entries.is_empty()).serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses details, and checks that they are written back as the same text.
    fn round_trip(stored: Value) -> JobDetails {
        let details = JobDetails::deserialize(&stored).expect("valid details");
        assert_eq!(serde_json::to_string(&details).expect("JSON"), stored.to_string());
        details
    }

    #[test]
    fn each_role_is_read_from_its_stored_keys_and_written_back() {
        let table = || TablePath { database: "d".into(), name: "t".into() };
        let entry = |suspended: bool| json!({ "database": "d", "name": "t", "suspended": suspended });
        let roles = [
            (json!(null), JobRole::Ordinary),
            (json!({ "query": true }), JobRole::Query { owner: None }),
            (json!({ "owner": "ann", "query": true }), JobRole::Query { owner: Some("ann".into()) }),
            (json!({ "write": {} }), JobRole::Write { creates: None }),
            (json!({ "write": { "creates": table() } }), JobRole::Write { creates: Some(table()) }),
            (
                json!({ "table": entry(true) }),
                JobRole::MaterializedTable { table: table(), is_suspended: true },
            ),
            (json!({ "plain": true, "table": entry(false) }), JobRole::PlainTable(table())),
            (
                json!({ "shared_reader": { "copies": { "a_1": 1 } } }),
                JobRole::SharedReader { copies: [("a_1".into(), 1)].into() },
            ),
            (
                json!({ "pipeline": { "z": 1, "a": 2 }, "pipeline_state": [3] }),
                JobRole::Pipeline { definition: json!({ "z": 1, "a": 2 }), state: Some(json!([3])) },
            ),
        ];
        for (stored, role) in roles {
            assert_eq!(round_trip(stored), JobDetails::with_role(role));
        }
    }

    #[test]
    fn every_field_is_read_in_any_order() {
        let details = round_trip(json!({
            "start_positions": { "b": "AA==", "a": "AQ==" },
            "shadow_checkpoint": ["/c", "l", 7],
            "resumes": "ab",
            "rereading_subscriber": "r",
            "subscriber": "s",
            "generation": "g",
            "plan_decisions": { "a": "b" },
            "plan_version": 4,
            "file_store": "/f",
            "files": [{ "kind": "python-modules", "path": "/m", "chunks": ["0f"] }],
            "script_directory": "/s",
            "directory": "/d",
        }));
        assert_eq!(details.unknown, Map::new());
    }

    #[test]
    fn unknown_null_and_mistyped_entries_survive_a_change() {
        let stored = json!({ "later": [1], "plan_decisions": null, "resumes": "ab", "query": "SELECT 1" });
        let mut details = round_trip(stored);
        assert_eq!(details.role, JobRole::Ordinary);

        details.resumes = None;
        details.plan_version = Some(4);
        let changed = json!({ "later": [1], "plan_decisions": null, "query": "SELECT 1", "plan_version": 4 });
        assert_eq!(json!(details).to_string(), changed.to_string());
    }

    #[test]
    fn malformed_file_list_is_rejected() {
        let error = JobDetails::try_from(json!({ "files": [{ "kind": "jar" }] })).expect_err("malformed");
        assert!(error.contains("the list of the job's files is malformed"), "{error}");
    }
}
