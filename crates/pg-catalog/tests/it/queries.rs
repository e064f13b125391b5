//! Tests queries against their expected results. These match PostgreSQL 15's results, except for errors with
//! the code 0A000 or 54000.

use streamkeeper_pg_catalog::{
    Catalog, Column, Error, ReferencedTables, Relation, Session, Type, Value, parse, parse_array, prepare,
    reads,
};

struct TestSession;

impl Session for TestSession {
    fn user(&self) -> &str {
        "ada"
    }
    fn database(&self) -> &str {
        "shop"
    }
    fn search_path(&self) -> &[String] {
        static PATH: std::sync::LazyLock<[String; 1]> = std::sync::LazyLock::new(|| ["public".to_owned()]);
        &*PATH
    }
    fn transaction_start(&self) -> std::time::SystemTime {
        std::time::SystemTime::now()
    }
    fn process_id(&self) -> i32 {
        7
    }
    fn setting(&self, _: &str) -> Option<String> {
        None
    }
    fn settings(&self) -> Vec<(String, String)> {
        Vec::new()
    }
    fn set(&self, _: &str, _: &str, _: bool) -> Result<(), Error> {
        Ok(())
    }
    fn size(&self, _: &Relation) -> Option<(u64, u64)> {
        Some((3, 20_480))
    }
}

fn table(schema: &str, name: &str) -> Relation {
    let column = |name: &str, data_type, modifier, not_null| Column {
        name: name.to_owned(),
        data_type,
        modifier,
        not_null,
        comment: (name == "n").then(|| "count".to_owned()),
    };
    let columns = vec![
        column("country", Type::TEXT, -1, true),
        column("n", Type::INT8, -1, true),
        column("amount", Type::NUMERIC, (10 << 16) + 2 + 4, false),
        column("t", Type::TIMESTAMP, 3, false),
        column("tags", Type(1009), -1, false),
    ];
    let schema = schema.to_owned();
    let name = name.to_owned();
    Relation { schema, name, columns, primary_key: vec![0], comment: Some("Sales".to_owned()), view: None }
}

fn sample_catalog() -> Catalog {
    Catalog::new(Vec::new(), vec![table("public", "sales"), table("old", "Order")])
}

/// Runs a query. Returns its rows, separated by `;` and with `|` between values, or the error's SQLSTATE.
fn run_query(catalog: &Catalog, query: &str, parameters: &[&str]) -> String {
    let parameters: Vec<_> = parameters.iter().map(|text| Some(text.to_string())).collect();
    let result = || {
        let prepared = prepare(&*parse(query)?, &[])?;
        let text = |(value, column): (&Value, &(String, Type))| {
            let mut bytes = if *value == Value::Null { b"NULL".to_vec() } else { Vec::new() };
            value.write(column.1, false, &mut bytes);
            String::from_utf8(bytes).unwrap()
        };
        let row =
            |row: &Vec<Value>| row.iter().zip(&prepared.columns).map(text).collect::<Vec<_>>().join("|");
        Ok(prepared
            .run(&|| catalog, &TestSession, &parameters)?
            .iter()
            .map(row)
            .collect::<Vec<_>>()
            .join(";"))
    };
    result().unwrap_or_else(|error: Error| error.code.to_owned())
}

#[test]
fn query_results_match_the_expected_results_file() {
    let catalog = sample_catalog();
    let cases = include_str!("answers.txt").lines().filter_map(|line| line.split_once(" ==>"));
    let results: Vec<_> =
        cases.map(|(query, expected)| (query, expected.trim(), run_query(&catalog, query, &[]))).collect();
    let mismatches: Vec<_> = results.iter().filter(|(_, expected, result)| expected != result).collect();
    assert!(results.len() > 50 && mismatches.is_empty(), "{mismatches:#?}");
}

#[test]
fn parameter_and_column_types_are_inferred() {
    let query = "SELECT relname, relnatts + $3, $4::int2 FROM pg_class WHERE oid = $1::regclass AND relkind = ANY($2) LIMIT $5";
    let prepared = prepare(&parse(query).unwrap(), &[Type::UNKNOWN, Type::UNKNOWN, Type::INT8]).unwrap();
    assert_eq!(prepared.parameters, [Type::REGCLASS, Type(1002), Type::INT8, Type::INT2, Type::INT8]);
    let columns = [("relname", Type::NAME), ("?column?", Type::INT8), ("int2", Type::INT2)];
    assert_eq!(prepared.columns, columns.map(|(name, data_type)| (name.to_owned(), data_type)));
    assert_eq!(run_query(&sample_catalog(), query, &["sales", "{r,v}", "1", "2", "9"]), "sales|6|2");
    assert_eq!(run_query(&sample_catalog(), query, &["sales"]), "08P01");
}

#[test]
fn arrays_are_read_as_text_and_written_in_binary() {
    let items = parse_array(r#"{ a b , "c,\"", NULL, "NULL" ,""}"#).unwrap();
    assert_eq!(
        items,
        [Some("a b"), Some("c,\""), None, Some("NULL"), Some("")].map(|it| it.map(String::from))
    );
    for bad in ["", "{", "{a,}", "{\"a}", "{\"a\"b}", "{{1}}"] {
        assert!(parse_array(bad).is_err(), "{bad}");
    }
    let mut bytes = Vec::new();
    Value::Array(1, [Value::Int(5), Value::Null].into()).write(Type(1007), true, &mut bytes);
    assert_eq!(bytes, [1, 1, 23, 2, 1, 4, 5, -1].map(i32::to_be_bytes).concat());
}

#[test]
fn referenced_tables_are_classified_as_none_system_or_user() {
    for (query, expected) in [
        (
            "WITH a AS (SELECT 1), b AS (SELECT * FROM a) SELECT * FROM b, generate_series(1, 2)",
            ReferencedTables::Nothing,
        ),
        ("SELECT (SELECT 1 FROM PG_CLASS) FROM information_schema.tables", ReferencedTables::Catalog),
        ("WITH sales AS (SELECT * FROM sales) SELECT * FROM sales", ReferencedTables::Users),
        ("SELECT * FROM pg_class, pg_mine", ReferencedTables::Users),
    ] {
        assert_eq!(reads(&parse(query).unwrap()), expected, "{query}");
    }
}

#[test]
fn join_of_ten_thousand_tables_stays_within_limits_and_oids_are_stable() {
    let tables = (0..10_000).map(|number| table("public", &format!("t{number}")));
    let many = Catalog::new(Vec::new(), tables.chain([table("public", "sales")]).collect());
    let joined = "SELECT count(*) FROM pg_class c, pg_index i, pg_attribute a
        LEFT JOIN pg_description d ON d.objoid = a.attrelid AND d.objsubid = a.attnum
        WHERE a.attrelid = c.oid AND i.indrelid = c.oid AND EXISTS (SELECT 1 FROM pg_constraint WHERE conrelid = c.oid)";
    assert_eq!(run_query(&many, joined, &[]), "50005");
    let oid = "SELECT 'sales'::regclass::oid";
    assert_eq!(run_query(&many, oid, &[]), run_query(&sample_catalog(), oid, &[]));
}

#[test]
fn each_table_of_the_catalog_can_be_read() {
    let catalog = sample_catalog();
    let names = run_query(&catalog, "SELECT oid::regclass FROM pg_class WHERE oid < 16384", &[]);
    assert!(names.split(';').count() > 40);
    for name in names.split(';') {
        let result = run_query(&catalog, &format!("SELECT count(*) >= 0 FROM (SELECT * FROM {name}) t"), &[]);
        assert_eq!(result, "t", "{name}");
    }
}
