//! Changelog formats: the metadata and logical types of Debezium, Canal and Maxwell.

use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_connectors::table::{create_source, metadata_type};
use streamkeeper_dataflow::api::source::{Assignment, Poll};
use streamkeeper_formats::encode::{RowEncoder, TextForm};
use streamkeeper_types::schema::{DataType, Field, MetadataColumn, TypeKind};

use crate::harness::{context, table};

/// Reads a file that contains `text`. Returns its rows as text, or the error. `format` may be followed by a
/// space and one `key=value` option.
fn read(format: &str, columns: &[(&str, TypeKind)], metadata: &[&str], text: &str) -> Result<String, String> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log.json");
    std::fs::write(&path, text).unwrap();

    let (format, format_option) = format.split_once(' ').unwrap_or((format, ""));
    let mut options = vec![("format", format)];
    options.extend(format_option.split_once('='));
    let columns =
        columns.iter().map(|(name, kind)| Field::new(*name, kind.clone().into())).collect::<Vec<_>>();
    let metadata_columns = metadata.iter().map(|key| MetadataColumn {
        name: format!("m_{key}"),
        key: (*key).to_owned(),
        data_type: metadata_type("filesystem", key).expect("a known metadata key"),
    });
    let table = TableDescriptor {
        columns: columns.clone(),
        metadata_columns: metadata_columns.collect(),
        ..table(&path, &options)
    };

    // Project in reverse, so that the order differs from the declaration.
    let width = columns.len() + metadata.len();
    let projection: Vec<usize> = (0..width).rev().collect();
    let request = ScanRequest { projection: projection.clone(), ..ScanRequest::default() };
    let source = create_source(&table, &request).map_err(|e| e.to_string())?.source;

    let all: Vec<Field> = columns
        .into_iter()
        .chain(table.metadata_columns.iter().map(|m| Field::new(&m.name, m.data_type.clone())))
        .collect();
    let output: Vec<Field> = projection.iter().map(|at| all[*at].clone()).collect();
    let mut encoder = RowEncoder::new(TextForm::Changelog, &output).unwrap();

    let mut reader = source.reader(&context(0, 1)).unwrap();
    let Assignment::Split(split) = source.enumerator(1, None).unwrap().next_split(0) else {
        panic!("expected a split")
    };
    reader.add_split(split).unwrap();

    let mut out = Vec::new();
    while let Poll::Batch { batch, .. } = reader.poll(0).map_err(|e| e.to_string())? {
        encoder.encode(&batch, &mut out).unwrap();
    }
    Ok(String::from_utf8(out).unwrap())
}

const COLUMNS: [(&str, TypeKind); 6] = [
    ("id", TypeKind::Int),
    ("price", TypeKind::Decimal { precision: 10, scale: 2 }),
    ("tax", TypeKind::Decimal { precision: 10, scale: 3 }),
    ("day", TypeKind::Date),
    ("at", TypeKind::Timestamp(3)),
    ("seen", TypeKind::TimestampLtz(3)),
];

#[test]
fn debezium_logical_types_are_decoded_with_the_embedded_schema() {
    let field = |name: &str, logical: &str| format!(r#"{{"type":"x","field":"{name}","name":"{logical}"}}"#);
    let fields = [
        r#"{"type":"int32","field":"id"}"#.to_owned(),
        r#"{"type":"bytes","field":"price","name":"org.apache.kafka.connect.data.Decimal","parameters":{"scale":"2"}}"#.into(),
        field("tax", "io.debezium.data.VariableScaleDecimal"),
        field("day", "io.debezium.time.Date"),
        field("at", "io.debezium.time.MicroTimestamp"),
        field("seen", "io.debezium.time.ZonedTimestamp"),
    ];

    let schema =
        format!(r#"{{"type":"struct","fields":[{{"field":"after","fields":[{}]}}]}}"#, fields.join(","));
    let row = r#"{"id":1,"price":"AfA=","tax":{"scale":1,"value":"/w=="},"day":20000,"at":1766000000123456,"seen":"2026-05-01T10:00:00Z"}"#;
    let null = r#"{"id":2,"price":null,"tax":null,"day":null,"at":null,"seen":null}"#;

    let payload = |row: &str| format!(r#"{{"before":null,"after":{row},"op":"c","ts_ms":1766000000000}}"#);
    let with_schema = |row: &str| format!("{{\"schema\":{schema},\"payload\":{}}}\n", payload(row));
    let text = with_schema(row) + &with_schema(null);
    let read_log = |text: &str| read("debezium-json debezium-json.schema-include=true", &COLUMNS, &[], text);

    assert_eq!(
        read_log(&text).unwrap(),
        "+I[2026-05-01T10:00:00Z, 2025-12-17T19:33:20.123, 2024-10-04, -0.100, 4.96, 1]\n+I[null, null, null, null, null, 2]\n"
    );

    // Without a schema, the decimal scale and the timestamp unit are unknown.
    let error = read("debezium-json", &COLUMNS[..2], &[], &payload(row)).unwrap_err();
    assert!(error.contains("decimal.handling.mode=string"), "{error}");
    assert!(error.contains("'debezium-json.schema-include' = 'true'"), "{error}");
    let error = read("debezium-json", &COLUMNS[4..5], &[], &payload(row)).unwrap_err();
    assert!(error.contains("the unit in the record's schema"), "{error}");

    let unambiguous = [COLUMNS[0].clone(), COLUMNS[3].clone(), COLUMNS[5].clone()];
    assert_eq!(
        read("debezium-json", &unambiguous, &[], &payload(row)).unwrap(),
        "+I[2026-05-01T10:00:00Z, 2024-10-04, 1]\n"
    );
}

#[test]
fn changelog_formats_expose_source_metadata_columns() {
    let id = [("id", TypeKind::Int)];
    let text = r#"{"before":{"id":1},"after":{"id":2},"op":"u","ts_ms":1766000000001,"source":{"db":"shop","schema":"s","table":"t","ts_ms":5,"lsn":7}}
{"before":null,"after":{"id":3},"op":"c"}"#;
    let keys = [
        "ingestion-timestamp",
        "source.timestamp",
        "source.database",
        "value.source.schema",
        "source.table",
        "schema",
    ];
    let first = "null, t, s, shop, 1970-01-01T00:00:00.005Z, 2025-12-17T19:33:20.001Z";
    let nulls = "null, null, null, null, null, null";
    assert_eq!(
        read("debezium-json", &id, &keys, text).unwrap(),
        format!("-U[{first}, 1]\n+U[{first}, 2]\n+I[{nulls}, 3]\n")
    );

    let all = read("debezium-json", &id, &["source.properties"], text).unwrap();
    let first = all.lines().next().unwrap_or_default();
    assert!(
        ["db=shop", "schema=s", "table=t", "ts_ms=5", "lsn=7"].iter().all(|part| first.contains(part)),
        "{all}"
    );

    let enveloped = format!("{{\"schema\":{{\"a\": 1}},\"payload\":{}}}", text.lines().last().unwrap());
    let schema = read("debezium-json debezium-json.schema-include=true", &id, &["schema"], &enveloped);
    assert_eq!(schema.unwrap(), "+I[{\"a\":1}, 3]\n");

    let canal = r#"{"data":[{"id":"1"},{"id":"2"}],"type":"INSERT","database":"d","table":"t","sqlType":{"id":4},"pkNames":["id"],"ts":1000,"es":2000}"#;
    let keys = ["database", "table", "sql-type", "pk-names", "ingestion-timestamp", "event-timestamp"];
    let expected = "1970-01-01T00:00:02Z, 1970-01-01T00:00:01Z, [id], {id=4}, t, d";
    assert_eq!(
        read("canal-json", &id, &keys, canal).unwrap(),
        format!("+I[{expected}, 1]\n+I[{expected}, 2]\n")
    );

    let maxwell =
        r#"{"database":"d","table":"t","type":"insert","ts":3,"data":{"id":1},"primary_key_columns":["id"]}"#;
    let keys = ["database", "primary-key-columns", "ingestion-timestamp"];
    assert_eq!(read("maxwell-json", &id, &keys, maxwell).unwrap(), "+I[1970-01-01T00:00:03Z, [id], d, 1]\n");
    let error = read("maxwell-json", &id, &["source.table"], maxwell).unwrap_err();
    assert!(error.contains("'maxwell-json' are: 'database', 'table'"), "{error}");

    assert_eq!(metadata_type("kafka", "value.source.table"), Some(DataType::string()));
    assert_eq!(metadata_type("kafka", "source.table"), None);
}
