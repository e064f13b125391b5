//! Iceberg table metadata: schemas, partition specs, snapshots and branches.
//!
//! Invariant: the snapshots and the snapshot log, which grow with every commit, are never held as a JSON tree.

use std::collections::HashMap;
use std::io::Read;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::{DeserializeOwned, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use super::partition::{FIRST_FIELD_ID, PartitionField, PartitionSpec};
use super::schema::{Column, Schema, Type, int, items};
use super::update::STATISTICS_KEYS;
use crate::Properties;

/// The name of the main branch.
pub const MAIN: &str = "main";

/// Maximum size of a metadata file or manifest.
pub const MAX_DOCUMENT_BYTES: usize = 512 << 20;

/// The state of a table at one point in time.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The snapshot id.
    pub id: i64,
    /// The id of the parent snapshot.
    pub parent: Option<i64>,
    /// The sequence number, which orders its files relative to those of other snapshots.
    pub sequence: i64,
    /// The commit time, in milliseconds since 1970.
    pub time_ms: i64,
    /// The URI of the snapshot's manifest list.
    pub manifest_list: String,
    pub(super) json: Arc<RawValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct SnapshotFields {
    snapshot_id: i64,
    parent_snapshot_id: Option<i64>,
    sequence_number: Option<i64>,
    timestamp_ms: i64,
    manifest_list: String,
}

/// An entry of the snapshot log: a snapshot became the head of the main branch.
#[derive(Debug, Clone)]
pub struct LogEntry {
    /// When the head changed, in milliseconds since 1970.
    pub time_ms: i64,
    /// The id of the new head.
    pub snapshot: i64,
    pub(super) json: Arc<RawValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct LogEntryFields {
    timestamp_ms: i64,
    snapshot_id: i64,
}

/// A branch or tag, with its own retention settings.
#[derive(Debug, Clone, Copy)]
pub struct Reference<'a> {
    /// The name of the branch or tag.
    pub name: &'a str,
    /// The id of the snapshot that the branch or tag points to.
    pub snapshot: i64,
    pub(crate) is_tag: bool,
    /// The minimum number of snapshots that the branch retains.
    pub min_snapshots: Option<i64>,
    /// The age after which the branch's snapshots may expire.
    pub max_snapshot_age_ms: Option<i64>,
    pub(crate) max_age_ms: Option<i64>,
}

/// A parsed table metadata document.
#[derive(Debug, Clone)]
pub struct Metadata {
    /// The format version.
    pub version: i32,
    /// The table's UUID.
    pub uuid: String,
    /// The table's base location.
    pub location: String,
    /// The highest assigned sequence number.
    pub last_sequence: i64,
    /// The current schema.
    pub schema: Schema,
    /// All schemas, including the current one.
    pub schemas: Vec<Schema>,
    /// The default partition spec, used for new files.
    pub spec: PartitionSpec,
    /// All partition specs, including the current one.
    pub specs: Vec<PartitionSpec>,
    /// The table properties.
    pub properties: Properties,
    /// The snapshots, in document order.
    pub snapshots: Vec<Snapshot>,
    /// Indices into `snapshots`, by id.
    positions: HashMap<i64, usize>,
    /// The snapshot log.
    pub log: Vec<LogEntry>,
    /// All fields but `snapshots` and `snapshot-log`.
    pub(super) document: Value,
}

/// The definition of a table to create.
#[derive(Debug, Clone)]
pub struct NewTable {
    /// The table's schema.
    pub schema: Schema,
    /// The highest field id in the schema.
    pub last_column: i32,
    /// The table's partition spec.
    pub spec: PartitionSpec,
    /// The table properties.
    pub properties: Properties,
    /// The table's base location. `None` lets the catalog choose.
    pub location: Option<String>,
}

/// The string members of a JSON object.
pub fn texts(object: &Value) -> Properties {
    let entries = object.as_object().into_iter().flatten();
    entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

impl Snapshot {
    fn from_fields(fields: SnapshotFields, json: Arc<RawValue>) -> Self {
        Self {
            id: fields.snapshot_id,
            parent: fields.parent_snapshot_id.filter(|id| *id != -1),
            sequence: fields.sequence_number.unwrap_or(0),
            time_ms: fields.timestamp_ms,
            manifest_list: fields.manifest_list,
            json,
        }
    }

    /// Parses the snapshot's `summary` properties.
    pub fn summary(&self) -> Properties {
        texts(&serde_json::from_str::<Value>(self.json.get()).unwrap_or_default()["summary"])
    }

    /// Whether the snapshot's JSON contains this text. It is much faster than parsing the summary.
    pub fn mentions(&self, text: &str) -> bool {
        memchr::memmem::find(self.json.get().as_bytes(), text.as_bytes()).is_some()
    }

    /// The snapshot's operation: `append`, `replace`, `overwrite` or `delete`.
    pub fn operation(&self) -> String {
        self.summary().remove("operation").unwrap_or_else(|| "overwrite".to_owned())
    }
}

/// The members of a metadata document. A table's history can take hundreds of megabytes, and a commit only needs
/// a few fields of each snapshot, so the history stays text.
#[derive(Default)]
struct DocumentParts<'a> {
    fields: Map<String, Value>,
    snapshots: Vec<&'a RawValue>,
    log: Vec<&'a RawValue>,
}

impl<'a> Visitor<'a> for DocumentParts<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("table metadata")
    }

    fn visit_map<M: MapAccess<'a>>(mut self, mut members: M) -> Result<Self, M::Error> {
        while let Some(name) = members.next_key::<String>()? {
            match name.as_str() {
                "snapshots" => self.snapshots = members.next_value::<Option<_>>()?.unwrap_or_default(),
                "snapshot-log" => self.log = members.next_value::<Option<_>>()?.unwrap_or_default(),
                _ => drop(self.fields.insert(name, members.next_value()?)),
            }
        }
        Ok(self)
    }
}

/// Creates a history entry from each element's parsed fields and its text.
fn parse_each<F: DeserializeOwned, T>(
    elements: &[&RawValue],
    create: impl Fn(F, Arc<RawValue>) -> T,
) -> Result<Vec<T>, String> {
    let parse = |json: &&RawValue| {
        let fields =
            serde_json::from_str(json.get()).map_err(|error| format!("invalid history entry: {error}"))?;
        Ok(create(fields, Arc::from((*json).to_owned())))
    };
    elements.iter().map(parse).collect()
}

impl Metadata {
    /// Parses a metadata file, which may be compressed with gzip.
    pub fn parse_file(bytes: Vec<u8>) -> Result<Self, String> {
        if !bytes.starts_with(&[0x1f, 0x8b]) {
            return Self::parse(&bytes);
        }
        let mut plain = Vec::new();
        let mut decoder = flate2::read::GzDecoder::new(&*bytes).take(MAX_DOCUMENT_BYTES as u64);
        decoder.read_to_end(&mut plain).map_err(|error| error.to_string())?;
        Self::parse(&plain)
    }

    /// Parses a table metadata document.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        let parsed = deserializer.deserialize_map(DocumentParts::default());
        let DocumentParts { fields, snapshots, log } = parsed
            .and_then(|parts| deserializer.end().map(|()| parts))
            .map_err(|error| format!("invalid JSON: {error}"))?;

        let snapshots: Vec<Snapshot> = parse_each(&snapshots, Snapshot::from_fields)?;
        let log = parse_each(&log, |fields: LogEntryFields, json| LogEntry {
            time_ms: fields.timestamp_ms,
            snapshot: fields.snapshot_id,
            json,
        })?;

        let document = Value::Object(fields);
        let version = int(&document, "format-version")?;
        if !(1..=3).contains(&version) {
            return Err(format!("format version {version} is not supported; versions 1 to 3 are"));
        }

        // Format version 1 has a single schema and partition spec; the lists are optional.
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
        let schema_id = int(&document, "current-schema-id").ok();
        let spec_id = int(&document, "default-spec-id").ok();
        let schema = schemas.iter().find(|schema| schema_id.is_none_or(|id| schema.id == id));
        let spec = specs.iter().find(|spec| spec_id.is_none_or(|id| spec.id == id));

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
            positions: snapshots.iter().enumerate().map(|(at, snapshot)| (snapshot.id, at)).collect(),
            snapshots,
            log,
            schemas,
            specs,
            document,
        })
    }

    /// The value of a table property.
    pub fn property(&self, name: &str) -> Option<&str> {
        self.properties.get(name).map(String::as_str)
    }

    /// The id of the snapshot that a branch or a tag points to.
    pub fn reference(&self, name: &str) -> Option<i64> {
        let current = self.document["current-snapshot-id"].as_i64().filter(|id| name == MAIN && *id != -1);
        self.document["refs"][name]["snapshot-id"].as_i64().or(current)
    }

    /// Whether `name` is a tag.
    pub fn is_tag(&self, name: &str) -> bool {
        self.document["refs"][name]["type"] == "tag"
    }

    /// All branches and tags. Old writers record the main branch only as the current snapshot.
    pub fn references(&self) -> Vec<Reference<'_>> {
        let refs = &self.document["refs"];
        let others =
            refs.as_object().into_iter().flat_map(Map::keys).map(String::as_str).filter(|name| *name != MAIN);
        let reference = |name| {
            let number = |key: &str| refs[name][key].as_i64();
            Some(Reference {
                name,
                snapshot: self.reference(name)?,
                is_tag: self.is_tag(name),
                min_snapshots: number("min-snapshots-to-keep"),
                max_snapshot_age_ms: number("max-snapshot-age-ms"),
                max_age_ms: number("max-ref-age-ms"),
            })
        };
        std::iter::once(MAIN).chain(others).filter_map(reference).collect()
    }

    /// The snapshot with this id, unless it has expired.
    pub fn find(&self, id: i64) -> Option<&Snapshot> {
        self.snapshots.get(*self.positions.get(&id)?)
    }

    /// The snapshot with this id, or an error if there is none.
    pub fn snapshot(&self, id: i64) -> Result<&Snapshot, String> {
        self.find(id).ok_or_else(|| format!("there is no snapshot {id}; it may have expired"))
    }

    /// A snapshot and its unexpired ancestors, newest first.
    pub fn ancestors(&self, snapshot_id: Option<i64>) -> impl Iterator<Item = &Snapshot> {
        let find = |id: Option<i64>| self.find(id?);
        std::iter::successors(find(snapshot_id), move |snapshot| find(snapshot.parent))
            .take(self.snapshots.len())
    }

    /// Whether any snapshot with a sequence number strictly between `after` and `before` has expired.
    /// Sequence numbers always show such a gap. Parent ids may not: some writers clear them on expiry.
    pub fn has_expired_between(&self, after: i64, before: i64) -> bool {
        let retained = self.snapshots.iter().filter(|s| after < s.sequence && s.sequence < before).count();
        (retained as i64) < before.saturating_sub(after).saturating_sub(1)
    }

    /// The id of the snapshot that was current at this time.
    pub fn as_of(&self, time_ms: i64) -> Option<i64> {
        self.log.iter().rfind(|entry| entry.time_ms <= time_ms).map(|entry| entry.snapshot)
    }

    /// The earlier metadata files, oldest first, each with the time when it was written.
    pub fn previous_files(&self) -> Vec<(i64, &str)> {
        let entries = items(&self.document["metadata-log"]).iter();
        entries
            .filter_map(|entry| entry["timestamp-ms"].as_i64().zip(entry["metadata-file"].as_str()))
            .collect()
    }

    /// The paths of the table's statistics files.
    pub fn statistics_files(&self) -> impl Iterator<Item = &str> {
        let files = STATISTICS_KEYS.into_iter().flat_map(|list| items(&self.document[list]));
        files.filter_map(|file| file["statistics-path"].as_str())
    }

    /// The partition spec with this id, or an error if there is none.
    pub fn spec_of(&self, id: i32) -> Result<&PartitionSpec, String> {
        self.specs.iter().find(|spec| spec.id == id).ok_or_else(|| format!("there is no partition spec {id}"))
    }

    /// Finds a column in the current schema, or in an earlier one if it was dropped.
    pub fn column(&self, id: i32) -> Option<&Column> {
        self.schema.find(id).or_else(|| self.schemas.iter().rev().find_map(|schema| schema.find(id)))
    }

    /// The result type of each partition field of `spec`.
    pub fn partition_types(&self, spec: &PartitionSpec) -> Vec<Type> {
        let result_type = |field: &PartitionField| {
            let unknown = Type::Other("unknown".to_owned());
            field
                .transform
                .result_type(self.column(field.source).map_or(&unknown, |column| &column.data_type))
        };
        spec.fields.iter().map(result_type).collect()
    }

    /// The lowest row id that no snapshot has assigned, in format version 3.
    pub(crate) fn next_row_id(&self) -> i64 {
        self.document["next-row-id"].as_i64().unwrap_or(0)
    }

    /// The table's `last-updated-ms`. A later change must not have an earlier time.
    pub fn updated_ms(&self) -> i64 {
        self.document["last-updated-ms"].as_i64().unwrap_or(0)
    }
}

impl NewTable {
    /// The table's initial metadata document. It has format version 2, unless the property `format-version` is 3.
    pub fn document(&self, uuid: &str, location: &str, now_ms: i64) -> Value {
        let mut properties = self.properties.clone();
        let version = properties.remove("format-version");
        let mut document = json!({
            "format-version": 2, "table-uuid": uuid, "location": location, "last-sequence-number": 0, "last-updated-ms": now_ms,
            "last-column-id": self.last_column, "current-schema-id": 0, "schemas": [self.schema.to_json()],
            "default-spec-id": 0, "partition-specs": [{"spec-id": 0, "fields": self.spec.fields_json()}],
            "last-partition-id": FIRST_FIELD_ID - 1 + self.spec.fields.len() as i32,
            "default-sort-order-id": 0, "sort-orders": [{"order-id": 0, "fields": []}], "properties": properties,
            "current-snapshot-id": -1, "refs": {}, "snapshots": [], "snapshot-log": [], "metadata-log": [],
        });
        if version.as_deref() == Some("3") {
            document["format-version"] = json!(3);
            document["next-row-id"] = json!(0);
        }
        document
    }
}
