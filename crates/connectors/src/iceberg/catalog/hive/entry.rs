//! A table's entry in the metastore: the pointer to its metadata, and a description for Hive's tools.
//!
//! Invariant: a commit retains what other engines have set, unless the commit outdates it.

use streamkeeper_connector_api::connector::OptionMap;

use super::super::hive_columns::{hive_comment, hive_type};
use super::super::metastore::NextMetadata;
use super::settings::HiveSettings;
use super::thrift::Struct;
use crate::iceberg::format::metadata::{MAIN, Metadata};
use crate::iceberg::format::schema::Column;

// The fields of `Table`.
const NAME: i16 = 1;
const DATABASE: i16 = 2;
const OWNER: i16 = 3;
const STORAGE: i16 = 7;
const PARTITION_KEYS: i16 = 8;
const PARAMETERS: i16 = 9;
const TABLE_TYPE: i16 = 12;

// The fields of `StorageDescriptor`.
const COLUMNS: i16 = 1;
const LOCATION: i16 = 2;
const INPUT_FORMAT: i16 = 3;
const OUTPUT_FORMAT: i16 = 4;
const SERDE: i16 = 7;

pub(super) const METADATA_LOCATION: &str = "metadata_location";
const OWNER_PROPERTY: &str = "hive.metastore.table.owner";
/// Some of the metastore's database schemas reject longer parameters.
const MAX_PARAMETER_BYTES: usize = 4_000;

/// Hive's statistics, and the keys of a snapshot's summary that provide them.
const STATISTICS: [(&str, &str); 3] =
    [("numFiles", "total-data-files"), ("numRows", "total-records"), ("totalSize", "total-files-size")];

/// The Java classes with which Hive accesses a table.
struct StorageClasses {
    input_format: &'static str,
    output_format: &'static str,
    serde: &'static str,
    handler: Option<&'static str>,
}

const ICEBERG_CLASSES: StorageClasses = StorageClasses {
    input_format: "org.apache.iceberg.mr.hive.HiveIcebergInputFormat",
    output_format: "org.apache.iceberg.mr.hive.HiveIcebergOutputFormat",
    serde: "org.apache.iceberg.mr.hive.HiveIcebergSerDe",
    handler: Some("org.apache.iceberg.mr.hive.HiveIcebergStorageHandler"),
};

/// With these classes, a Hive without Iceberg's JAR can describe and drop the table, but not read it.
const PLACEHOLDER_CLASSES: StorageClasses = StorageClasses {
    input_format: "org.apache.hadoop.mapred.FileInputFormat",
    output_format: "org.apache.hadoop.mapred.FileOutputFormat",
    serde: "org.apache.hadoop.hive.serde2.lazy.LazySimpleSerDe",
    handler: None,
};

pub(super) fn name(table: &Struct) -> Option<&str> {
    table.text(NAME)
}

/// The current metadata file. `None` if this is not an Iceberg table.
pub(super) fn metadata_file(table: &Struct) -> Option<String> {
    let mut parameters = table.text_map(PARAMETERS);
    if !parameters.get("table_type")?.eq_ignore_ascii_case("iceberg") {
        return None;
    }
    parameters.remove(METADATA_LOCATION)
}

pub(super) fn flag(metadata: &Metadata, property: &str) -> Option<bool> {
    metadata.property(property).map(|value| value.eq_ignore_ascii_case("true"))
}

pub(super) fn created(
    database: &str,
    name: &str,
    next: &NextMetadata<'_>,
    settings: &HiveSettings,
) -> Struct {
    let table = Struct::new()
        .with(NAME, name)
        .with(DATABASE, database)
        .with(OWNER, next.metadata.property(OWNER_PROPERTY).unwrap_or(&settings.user))
        .with(PARTITION_KEYS, Vec::<Struct>::new())
        .with(PARAMETERS, OptionMap::from([("EXTERNAL".to_owned(), "TRUE".to_owned())]))
        .with(TABLE_TYPE, "EXTERNAL_TABLE");
    updated(table, next, settings)
}

pub(super) fn updated(table: Struct, next: &NextMetadata<'_>, settings: &HiveSettings) -> Struct {
    let metadata = next.metadata;
    let mut parameters = table.text_map(PARAMETERS);
    copy_properties(next, &mut parameters);
    describe_snapshot(metadata, &mut parameters);
    parameters.extend(metadata_file(&table).map(|file| ("previous_metadata_location".to_owned(), file)));
    // Without `DO_NOT_UPDATE_STATS`, the server would list the table's directory.
    let fixed = [
        (METADATA_LOCATION, next.file),
        ("table_type", "ICEBERG"),
        ("uuid", &metadata.uuid),
        ("DO_NOT_UPDATE_STATS", "true"),
    ];
    parameters.extend(fixed.map(|(key, value)| (key.to_owned(), value.to_owned())));

    let mut storage = table.child(STORAGE).clone().with(LOCATION, &*metadata.location);
    if next.changes_schema() {
        storage = storage.with(COLUMNS, metadata.schema.columns.iter().map(field_schema).collect::<Vec<_>>());
        parameters.remove("current-schema");
    }

    let enables_hive =
        |metadata| flag(metadata, "engine.hive.enabled").unwrap_or(settings.enables_hive_engine);
    if next.base.map(enables_hive) != Some(enables_hive(metadata)) {
        let classes = if enables_hive(metadata) { ICEBERG_CLASSES } else { PLACEHOLDER_CLASSES };
        storage = storage
            .with(INPUT_FORMAT, classes.input_format)
            .with(OUTPUT_FORMAT, classes.output_format)
            .with(SERDE, Struct::new().with(2, classes.serde).with(3, OptionMap::new()));
        set_or_remove(&mut parameters, "storage_handler", classes.handler.map(str::to_owned));
    }
    table.with(STORAGE, storage).with(PARAMETERS, parameters)
}

fn field_schema(column: &Column) -> Struct {
    let field = Struct::new().with(1, &*column.name).with(2, &*hive_type(&column.data_type));
    match &column.doc {
        Some(comment) => field.with(3, &*hive_comment(comment)),
        None => field,
    }
}

fn set_or_remove(parameters: &mut OptionMap, key: &str, value: Option<String>) {
    match value.filter(|value| value.len() <= MAX_PARAMETER_BYTES) {
        Some(value) => parameters.insert(key.to_owned(), value),
        None => parameters.remove(key),
    };
}

/// Applies the commit's changes of table properties.
fn copy_properties(next: &NextMetadata<'_>, parameters: &mut OptionMap) {
    let base_keys = next.base.into_iter().flat_map(|base| base.properties.keys());
    for key in base_keys.chain(next.metadata.properties.keys()) {
        let value = next.metadata.property(key);
        if key == OWNER_PROPERTY || value == next.base.and_then(|base| base.property(key)) {
            continue;
        }
        let parameter = if key == "gc.enabled" { "external.table.purge" } else { key };
        set_or_remove(parameters, parameter, value.map(str::to_owned));
    }
}

fn describe_snapshot(metadata: &Metadata, parameters: &mut OptionMap) {
    let head = metadata.reference(MAIN).and_then(|id| metadata.find(id));
    let summary = head.map(|head| head.summary()).unwrap_or_default();
    for (statistic, key) in STATISTICS {
        set_or_remove(parameters, statistic, summary.get(key).cloned());
    }
    parameters.remove("COLUMN_STATS_ACCURATE");

    set_or_remove(parameters, "current-snapshot-id", head.map(|head| head.id.to_string()));
    set_or_remove(parameters, "current-snapshot-timestamp-ms", head.map(|head| head.time_ms.to_string()));
    set_or_remove(
        parameters,
        "current-snapshot-summary",
        head.map(|_| serde_json::json!(summary).to_string()),
    );
    parameters.insert("snapshot-count".to_owned(), metadata.snapshots.len().to_string());
}
