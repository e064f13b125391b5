//! The ZooKeeper table source: row kinds, metadata columns and options.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array, AsArray, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Int8Type, Int32Type, Int64Type};
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_connectors::table::create_source;
use streamkeeper_dataflow::api::source::Source;
use streamkeeper_keeper::server::Keeper;
use streamkeeper_types::schema::{DataType, Field, MetadataColumn, TypeKind};

use super::server::{ExternalClient, ReaderDriver, quorum, start_server};

fn table(keeper: &Keeper, columns: Vec<Field>, extra_options: &[(&str, &str)]) -> TableDescriptor {
    let quorum = quorum(keeper);
    let options = [("connector", "zookeeper"), ("zookeeper.quorum", quorum.as_str()), ("path", "/t")];
    let options: BTreeMap<_, _> = options
        .iter()
        .chain(extra_options)
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect();
    TableDescriptor { name: "t".into(), columns, options, ..TableDescriptor::default() }
}

fn source(table: &TableDescriptor, projection: &[usize]) -> Result<Arc<dyn Source<RecordBatch>>, String> {
    let request = ScanRequest { projection: projection.to_vec(), ..ScanRequest::default() };
    create_source(table, &request).map(|table| table.source).map_err(|error| error.to_string())
}

fn render_cell(column: &dyn Array, row: usize) -> String {
    match column.data_type() {
        _ if column.is_null(row) => "NULL".into(),
        ArrowType::Int32 => column.as_primitive::<Int32Type>().value(row).to_string(),
        ArrowType::Int64 => column.as_primitive::<Int64Type>().value(row).to_string(),
        _ => column.as_string::<i32>().value(row).into(),
    }
}

/// The rows as Flink prints them.
fn render_rows(batch: &RecordBatch) -> Vec<String> {
    let (kinds, columns) = batch.columns().split_last().unwrap();
    let kinds = kinds.as_primitive::<Int8Type>();
    let row = |row: usize| {
        let kind = ["+I", "-U", "+U", "-D"][kinds.value(row) as usize];
        let cells: Vec<String> = columns.iter().map(|column| render_cell(column, row)).collect();
        format!("{kind}[{}]", cells.join(", "))
    };
    (0..kinds.len()).map(row).collect()
}

fn keyed_columns() -> Vec<Field> {
    vec![
        Field::new("n", TypeKind::BigInt.into()),
        Field::new("name", DataType::string().not_null()),
        Field::new("s", DataType::string()),
    ]
}

#[test]
fn child_znode_changes_become_row_inserts_updates_and_deletes() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    client.create("/t", "");
    client.create("/t/a", "{\"n\": 1,\n \"s\": \"x\"}\n");
    client.create("/t/empty", "");

    let mut table = table(&keeper, keyed_columns(), &[("mode", "children"), ("format", "json")]);
    table.primary_key = vec![1];
    let metadata = |name: &str, key: &str, kind: TypeKind| MetadataColumn {
        name: name.into(),
        key: key.into(),
        data_type: DataType::from(kind),
    };
    table.metadata_columns =
        vec![metadata("v", "version", TypeKind::Int), metadata("p", "path", DataType::string().kind)];

    let source = source(&table, &[1, 3, 0, 4]).unwrap();
    let mut reader = ReaderDriver::start(source.as_ref(), None);
    let first = reader.next().unwrap();
    assert_eq!(render_rows(&first), ["+I[a, 0, 1, /t/a]", "+I[empty, 0, NULL, /t/empty]"]);

    client.set("/t/a", r#"{"n": 2}"#);
    assert_eq!(render_rows(&reader.next().unwrap()), ["-U[a, 0, 1, /t/a]", "+U[a, 1, 2, /t/a]"]);

    let checkpoint = reader.checkpoint();
    client.delete("/t/a");
    assert_eq!(render_rows(&reader.next().unwrap()), ["-D[a, 1, 2, /t/a]"]);

    // After a restore, the retraction equals the row that was emitted before.
    let mut restored = ReaderDriver::start(source.as_ref(), Some(checkpoint));
    assert_eq!(render_rows(&restored.next().unwrap()), ["-D[a, 1, 2, /t/a]"]);
}

#[test]
fn raw_znode_with_several_lines_is_one_row() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    client.create("/t", "two\nlines");
    let table = table(&keeper, vec![Field::new("v", DataType::string())], &[("format", "raw")]);
    let mut reader = ReaderDriver::start(source(&table, &[0]).unwrap().as_ref(), None);
    assert_eq!(render_rows(&reader.next().unwrap()), ["+I[two\nlines]"]);
}

#[test]
fn malformed_documents_fail_unless_parse_errors_are_ignored() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    client.create("/t", "{nonsense");
    let columns = || vec![Field::new("n", TypeKind::BigInt.into())];
    let strict = table(&keeper, columns(), &[("format", "json")]);
    let error = ReaderDriver::start(source(&strict, &[0]).unwrap().as_ref(), None).next().unwrap_err();
    assert!(error.to_string().starts_with("/t: malformed document") && !error.is_recoverable(), "{error}");
    let lenient = table(&keeper, columns(), &[("format", "json"), ("json.ignore-parse-errors", "true")]);
    let mut reader = ReaderDriver::start(source(&lenient, &[0]).unwrap().as_ref(), None);
    client.set("/t", r#"{"n": 1}"#);
    assert_eq!(render_rows(&reader.next().unwrap()), ["+I[1]"]);
    client.set("/t", "[");
    assert_eq!(render_rows(&reader.next().unwrap()), ["-D[1]"]);
}

#[test]
fn invalid_table_definitions_are_rejected_with_the_cause() {
    let keeper = start_server(None, None);
    let text = || vec![Field::new("v", DataType::string())];
    for (columns, key, extra_options, expected) in [
        (text(), vec![], vec![("format", "csv")], "one of json, raw"),
        (text(), vec![], vec![("format", "raw"), ("mode", "all")], "one of node, children, tree"),
        (text(), vec![], vec![("format", "raw"), ("path", "t/")], "a znode's path"),
        (text(), vec![0], vec![("format", "raw")], "has no key"),
        (text(), vec![], vec![("format", "raw"), ("zookeeper.digest", "secret")], "user:password"),
        (text(), vec![], vec![("format", "raw"), ("zookeeper.sasl", "secret")], "user:password"),
        (
            text(),
            vec![],
            vec![
                ("format", "raw"),
                ("zookeeper.client.secure", "true"),
                ("zookeeper.ssl.trustStore.location", "/no/such"),
            ],
            "zookeeper.ssl.trustStore.location /no/such",
        ),
        (
            text(),
            vec![],
            vec![("format", "raw"), ("zookeeper.sesion-timeout", "1 s")],
            "zookeeper.session-timeout",
        ),
        (keyed_columns(), vec![0], vec![("format", "json"), ("mode", "tree")], "one STRING column"),
        (keyed_columns(), vec![], vec![("format", "raw")], "single physical column"),
    ] {
        let mut table = table(&keeper, columns, &extra_options);
        table.primary_key = key;
        let error = source(&table, &[0]).err().unwrap();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
}
