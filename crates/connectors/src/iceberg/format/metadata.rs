//! Iceberg table metadata: schemas, partition specs, snapshots and branches.
//!
//! Invariant: updates preserve unknown fields of the JSON document.

use std::collections::{BTreeMap, HashMap};

use serde_json::{Value, json};

use super::partition::{FIRST_FIELD_ID, PartitionField, PartitionSpec, Transform};
use super::schema::{Column, Schema, Type, int, items};
use crate::api::catalog::ExternalTable;
use crate::api::connector::OptionMap;

/// The name of the main branch.
pub(crate) const MAIN: &str = "main";

/// The state of a table at one point in time.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Snapshot {
    pub(crate) id: i64,
    pub(crate) parent: Option<i64>,
    /// Orders its files among those of other snapshots.
    pub(crate) sequence: i64,
    pub(crate) time_ms: i64,
    pub(crate) manifest_list: String,
    pub(crate) summary: OptionMap,
}

#[derive(Debug, Clone)]
pub(crate) struct Metadata {
    pub(crate) version: i32,
    pub(crate) uuid: String,
    pub(crate) location: String,
    pub(crate) last_sequence: i64,
    pub(crate) schema: Schema,
    pub(crate) schemas: Vec<Schema>,
    /// By which new files are partitioned.
    pub(crate) spec: PartitionSpec,
    pub(crate) specs: Vec<PartitionSpec>,
    pub(crate) properties: OptionMap,
    pub(crate) snapshots: HashMap<i64, Snapshot>,
    document: Value,
}

/// The metadata change that a commit applies.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Update<'a> {
    /// A branch goes on with this snapshot.
    Snapshot(&'a str, &'a Snapshot),
    /// Properties are set, and others removed.
    Properties(&'a OptionMap, &'a [String]),
}

/// The definition of a table to create.
#[derive(Debug, Clone)]
pub(crate) struct NewTable {
    pub(crate) schema: Schema,
    last_column: i32,
    pub(crate) spec: PartitionSpec,
    pub(crate) properties: OptionMap,
    pub(crate) location: Option<String>,
}

/// The texts in an object.
pub(crate) fn texts(object: &Value) -> OptionMap {
    let entries = object.as_object().into_iter().flatten();
    entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

impl Snapshot {
    fn parse(snapshot: &Value) -> Result<Self, String> {
        Ok(Self {
            id: snapshot["snapshot-id"].as_i64().ok_or("a snapshot has no id")?,
            parent: snapshot["parent-snapshot-id"].as_i64().filter(|id| *id != -1),
            sequence: snapshot["sequence-number"].as_i64().unwrap_or(0),
            time_ms: snapshot["timestamp-ms"].as_i64().ok_or("a snapshot has no timestamp")?,
            manifest_list: snapshot["manifest-list"]
                .as_str()
                .ok_or("a snapshot has no manifest list")?
                .to_owned(),
            summary: texts(&snapshot["summary"]),
        })
    }

    /// `append`, `replace`, `overwrite` or `delete`.
    pub(crate) fn operation(&self) -> &str {
        self.summary.get("operation").map_or("overwrite", String::as_str)
    }
}

impl Metadata {
    pub(crate) fn parse(document: Value) -> Result<Self, String> {
        let version = int(&document, "format-version")?;
        if !(1..=3).contains(&version) {
            return Err(format!(
                "format version {version} is not supported; versions 1 and 2 are, and most of \
                 version 3 can be read"
            ));
        }
        // The first version has one of each, and may have lists as well.
        let schemas = match items(&document["schemas"]) {
            [] => vec![Schema::parse(&document["schema"])?],
            all => all.iter().map(Schema::parse).collect::<Result<_, _>>()?,
        };
        let specs = match items(&document["partition-specs"]) {
            [] => vec![PartitionSpec::parse(0, &document["partition-spec"])?],
            all => all
                .iter()
                .map(|spec| PartitionSpec::parse(int(spec, "spec-id")?, &spec["fields"]))
                .collect::<Result<_, _>>()?,
        };
        let (schema, spec) =
            (int(&document, "current-schema-id").ok(), int(&document, "default-spec-id").ok());
        let schema = schemas.iter().find(|known| schema.is_none_or(|id| known.id == id));
        let spec = specs.iter().find(|known| spec.is_none_or(|id| known.id == id));
        let snapshots = items(&document["snapshots"]).iter().map(|s| Snapshot::parse(s).map(|s| (s.id, s)));
        Ok(Self {
            version,
            uuid: document["table-uuid"].as_str().unwrap_or_default().to_owned(),
            location: document["location"]
                .as_str()
                .ok_or("the metadata has no table location")?
                .trim_end_matches('/')
                .to_owned(),
            last_sequence: document["last-sequence-number"].as_i64().unwrap_or(0),
            schema: schema.ok_or("its current schema is missing")?.clone(),
            spec: spec.ok_or("its default partition spec is missing")?.clone(),
            properties: texts(&document["properties"]),
            snapshots: snapshots.collect::<Result<_, _>>()?,
            schemas,
            specs,
            document,
        })
    }

    pub(crate) fn property(&self, name: &str) -> Option<&str> {
        self.properties.get(name).map(String::as_str)
    }

    /// The id of the snapshot that a branch or a tag names.
    pub(crate) fn reference(&self, name: &str) -> Option<i64> {
        let current = self.document["current-snapshot-id"].as_i64().filter(|id| name == MAIN && *id != -1);
        self.document["refs"][name]["snapshot-id"].as_i64().or(current)
    }

    pub(crate) fn is_tag(&self, name: &str) -> bool {
        self.document["refs"][name]["type"] == "tag"
    }

    pub(crate) fn snapshot(&self, id: i64) -> Result<&Snapshot, String> {
        self.snapshots.get(&id).ok_or_else(|| format!("there is no snapshot {id}; it may have expired"))
    }

    /// A snapshot and those before it, the newest first, as far as they have not expired.
    pub(crate) fn ancestors(&self, of: Option<i64>) -> impl Iterator<Item = &Snapshot> {
        let find = |id: Option<i64>| self.snapshots.get(&id?);
        std::iter::successors(find(of), move |snapshot| find(snapshot.parent)).take(self.snapshots.len())
    }

    /// The snapshots behind `from` up to `to`, the oldest first; without `from` all that there are.
    pub(crate) fn between(&self, from: Option<i64>, to: Option<i64>) -> Result<Vec<&Snapshot>, String> {
        let mut found: Vec<_> = self.ancestors(to).take_while(|snapshot| Some(snapshot.id) != from).collect();
        found.reverse();
        let before = found.first().map_or(to, |first| first.parent);
        match from {
            Some(from) if before != Some(from) => Err(format!(
                "snapshot {from} is not an ancestor of the latest snapshot: later snapshots have \
                 expired, or the table was rolled back"
            )),
            _ => Ok(found),
        }
    }

    /// The id of the snapshot that was the table at this time.
    pub(crate) fn as_of(&self, time_ms: i64) -> Option<i64> {
        let is_before = |entry: &&Value| entry["timestamp-ms"].as_i64().is_some_and(|time| time <= time_ms);
        items(&self.document["snapshot-log"]).iter().rfind(is_before)?["snapshot-id"].as_i64()
    }

    pub(crate) fn spec_of(&self, id: i32) -> Result<&PartitionSpec, String> {
        self.specs.iter().find(|spec| spec.id == id).ok_or_else(|| format!("there is no partition spec {id}"))
    }

    /// A column as it is, or as it was before it was dropped.
    pub(crate) fn column(&self, id: i32) -> Option<&Column> {
        self.schema.find(id).or_else(|| self.schemas.iter().rev().find_map(|schema| schema.find(id)))
    }

    /// The types of the values of a partition.
    pub(crate) fn partition_types(&self, spec: &PartitionSpec) -> Vec<Type> {
        let of = |field: &PartitionField| {
            let unknown = Type::Other("unknown".to_owned());
            field.transform.result(self.column(field.source).map_or(&unknown, |column| &column.data_type))
        };
        spec.fields.iter().map(of).collect()
    }

    /// A snapshot as a document has it.
    pub(crate) fn snapshot_json(&self, snapshot: &Snapshot) -> Value {
        let mut json = json!({
            "snapshot-id": snapshot.id, "sequence-number": snapshot.sequence, "timestamp-ms": snapshot.time_ms,
            "manifest-list": snapshot.manifest_list, "summary": snapshot.summary, "schema-id": self.schema.id,
        });
        if let Some(parent) = snapshot.parent {
            json["parent-snapshot-id"] = json!(parent);
        }
        json
    }

    /// A branch that has gone on to this snapshot, and is kept for as long as before.
    pub(crate) fn branch_json(&self, name: &str, snapshot: i64) -> Value {
        let mut branch = self.document["refs"][name].as_object().cloned().unwrap_or_default();
        branch.extend([("snapshot-id".to_owned(), json!(snapshot)), ("type".to_owned(), json!("branch"))]);
        Value::Object(branch)
    }

    /// When it was last changed. No later change may have an earlier time.
    pub(crate) fn updated_ms(&self) -> i64 {
        self.document["last-updated-ms"].as_i64().unwrap_or(0)
    }

    /// The next document, if this one is in `file`; and the files of earlier ones that it names no more.
    pub(crate) fn updated(&self, update: Update<'_>, file: &str, now_ms: i64) -> (Value, Vec<String>) {
        let mut next = self.document.clone();
        let with =
            |list: &str, item: Value| items(&self.document[list]).iter().cloned().chain([item]).collect();
        let mut time_ms = now_ms.max(self.updated_ms());
        match update {
            Update::Snapshot(branch, snapshot) => {
                time_ms = snapshot.time_ms;
                next["snapshots"] = Value::Array(with("snapshots", self.snapshot_json(snapshot)));
                next["last-sequence-number"] = json!(snapshot.sequence);
                let mut refs = self.document["refs"].as_object().cloned().unwrap_or_default();
                refs.insert(branch.to_owned(), self.branch_json(branch, snapshot.id));
                next["refs"] = Value::Object(refs);
                if branch == MAIN {
                    next["current-snapshot-id"] = json!(snapshot.id);
                    let entry = json!({"timestamp-ms": time_ms, "snapshot-id": snapshot.id});
                    next["snapshot-log"] = Value::Array(with("snapshot-log", entry));
                }
            }
            Update::Properties(set, removed) => {
                let all = self.properties.iter().chain(set).filter(|(key, _)| !removed.contains(key));
                next["properties"] = json!(all.collect::<BTreeMap<_, _>>());
            }
        }
        let mut log: Vec<Value> =
            with("metadata-log", json!({"timestamp-ms": self.updated_ms(), "metadata-file": file}));
        let kept = self.property("write.metadata.previous-versions-max").and_then(|kept| kept.parse().ok());
        let over = log.len().saturating_sub(kept.unwrap_or(100usize).max(1));
        let gone =
            log.drain(..over).filter_map(|entry| Some(entry["metadata-file"].as_str()?.to_owned())).collect();
        next["metadata-log"] = Value::Array(log);
        next["last-updated-ms"] = json!(time_ms);
        (next, gone)
    }
}

impl NewTable {
    /// The table that a statement declares; its options are its properties.
    pub(crate) fn of(table: &ExternalTable) -> Result<Self, String> {
        let (schema, last_column) = Schema::of_sql(&table.columns, &table.primary_key)?;
        let field = |(id, name): (i32, &String)| {
            let column = schema.named(name).filter(|column| column.data_type.inner().is_empty());
            let source = column.ok_or_else(|| format!("a table cannot be partitioned by `{name}`"))?.id;
            Ok(PartitionField { id, name: name.clone(), source, transform: Transform::Identity })
        };
        let fields =
            (FIRST_FIELD_ID..).zip(&table.partition_keys).map(field).collect::<Result<_, String>>()?;
        let mut properties = table.options.clone();
        if let Some(version) = properties.remove("format-version").filter(|version| version != "2") {
            return Err(format!(
                "'format-version' = '{version}' is not supported: tables are written in version 2"
            ));
        }
        properties.extend(table.comment.clone().map(|comment| ("comment".to_owned(), comment)));
        let location = properties.remove("location");
        Ok(Self { schema, last_column, spec: PartitionSpec { id: 0, fields }, properties, location })
    }

    /// Its first document.
    pub(crate) fn document(&self, uuid: &str, location: &str, now_ms: i64) -> Value {
        json!({
            "format-version": 2, "table-uuid": uuid, "location": location, "last-sequence-number": 0, "last-updated-ms": now_ms,
            "last-column-id": self.last_column, "current-schema-id": 0, "schemas": [self.schema.to_json()],
            "default-spec-id": 0, "partition-specs": [{"spec-id": 0, "fields": self.spec.fields_json()}],
            "last-partition-id": FIRST_FIELD_ID - 1 + self.spec.fields.len() as i32,
            "default-sort-order-id": 0, "sort-orders": [{"order-id": 0, "fields": []}], "properties": self.properties,
            "current-snapshot-id": -1, "refs": {}, "snapshots": [], "snapshot-log": [], "metadata-log": [],
        })
    }
}
