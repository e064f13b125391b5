use super::script::{Scan, Script};
use super::target::targets;
use super::validation::check_options;
use crate::definition::{Definition, UrlPipeline};
use crate::error::Result;
use crate::schema::{Column, SourceTable, TableId};
use crate::types::ColumnType;

const FILE: &str = "\
source:
  type: mysql
  hostname: db
  username: al
  password: 007
  tables: shop.\\.*
sink:
  type: kafka
  properties.bootstrap.servers: ${BROKER}
transform:
  - source-table: shop.orders
    projection: \\*, n + 1 AS m
    filter: m > 2
pipeline:
  parallelism: 2
";

fn parse(text: &str) -> Result<Definition> {
    Definition::from_yaml(text, "test", &|name| (name == "BROKER").then(|| "broker:9092".to_owned()))
}

fn expand(text: &str) -> Result<String> {
    let definition = parse(text)?;
    check_options(&definition)?;
    let tables = [SourceTable {
        id: TableId::new("shop", "orders"),
        columns: ["id", "n"]
            .map(|name| Column { name: name.to_owned(), column_type: ColumnType::Int })
            .into(),
        key: vec!["id".to_owned()],
        ..SourceTable::default()
    }];
    let mut script = Script::new(&definition, "test");
    script.add(&targets(&definition, &tables).remove(0)?, &Scan::default());
    Ok(script.into_statements().join(";\n"))
}

#[test]
fn file_means_the_same_with_a_byte_order_mark_and_crlf() {
    let sql = expand(FILE).unwrap();
    assert!(sql.contains("'password' = '007'") && sql.contains("'broker:9092'"), "{sql}");
    assert!(sql.contains("SELECT `id`, `n`, `n` + 1 FROM `shop.orders` WHERE ((`n` + 1) > 2)"), "{sql}");
    assert_eq!(expand(&format!("\u{feff}---\r\n{}", FILE.replace('\n', " # note\r\n"))).unwrap(), sql);
}

#[test]
fn mistakes_are_rejected_by_name_and_line() {
    let cases = [
        ("type: mysql", "type: oracle", 2, "`type: oracle`"),
        ("type: kafka", "type: doris", 8, "`type: doris`"),
        ("  hostname: db\n", "", 1, "`hostname`"),
        ("password: 007", "username: bo", 5, "`username` appears twice"),
        ("password: 007", "scan.unknown: 1", 5, "scan.unknown"),
        ("password: 007", "connect.timeout: soon", 5, "connect.timeout"),
        ("password: 007", "scan.startup.mode: latest-offset", 5, "exception"),
        ("shop.\\.*", "shop.*", 6, "`shop.*` is not a table pattern"),
        ("BROKER", "UNSET", 9, "UNSET"),
        ("transform:", "transforms:", 10, "did you mean `transform`"),
        ("\\*, n", "*, n", 12, "invalid YAML"),
        ("\\*, n", "n", 12, "key column `id`"),
        (" AS m", "", 12, "needs a name"),
        ("n + 1", "missing + 1", 12, "missing"),
        ("n + 1", "SUM(n)", 12, "projection"),
        ("n + 1", "__data_event_type__", 12, "__data_event_type__"),
        ("m > 2", "m + 2", 13, "must be a condition"),
        ("m > 2", "m > 2; DROP TABLE t", 13, "filter"),
        ("m > 2", "m IN (SELECT 1)", 13, "subquery"),
        ("filter: m > 2", "converter-after-transform: SOFT_DELETE", 13, "converter-after-transform"),
        ("parallelism: 2", "parallelism: many", 15, "parallelism"),
        ("parallelism: 2", "user-defined-function: [{name: f}]", 15, "user-defined-function"),
    ];
    for (old, new, line, expected) in cases {
        let error = expand(&FILE.replace(old, new)).expect_err(new);
        assert!(error.line == Some(line) && error.message.contains(expected), "{new}: {error:?}");
    }
}

#[test]
fn password_in_a_url_is_rejected_without_being_repeated() {
    for source in [
        "postgres://al:hunter2@db/shop",
        "mysql://al:hunter2/?@db/shop",
        "mysql://al@db/shop?password=hunter2",
    ] {
        let urls =
            UrlPipeline { source, target: "lake", tables: None, excluded_tables: None, behavior: "evolve" };
        let message = urls.to_definition(&|_| None).map(drop).unwrap_err().message;
        assert!(
            message.contains("STREAMKEEPER_SOURCE_PASSWORD") && !message.contains("hunter2"),
            "{message}"
        );
    }
}

#[test]
fn widened_type_holds_both_types() {
    let declared = [
        "tinyint",
        "int unsigned",
        "bigint unsigned",
        "decimal(38,30)",
        "float",
        "varchar(3)",
        "date",
        "datetime(3)",
    ];
    let types = declared.map(ColumnType::from_mysql);
    for (a, b) in types.iter().flat_map(|a| types.iter().map(move |b| (a, b))) {
        let widened = a.widened(b);
        assert!(widened == b.widened(a) && widened.holds(a) && widened.holds(b), "{a:?} and {b:?}");
    }
    assert_eq!(ColumnType::Int.widened(&ColumnType::Decimal(5, 2)), ColumnType::Decimal(12, 2));
    assert_eq!(ColumnType::BigInt.widened(&ColumnType::Double), ColumnType::String);
}
