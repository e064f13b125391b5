//! Compares the catalog's behaviour with that of Flink 2.3 for the same statements.

use expect_test::{Expect, expect};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Statement, parse_script};
use streamkeeper_sql_planner::catalog::{Catalog, CatalogObject, Database, DatabasePath};

fn execute(catalog: &mut Catalog, statement: &Statement) -> Result<(), SqlError> {
    match statement {
        Statement::CreateTable(table) => catalog.create_table(table).map(drop),
        Statement::CreateView(view) => catalog.create_view(view, None).map(drop),
        Statement::CreateDatabase { if_not_exists, name, .. } => {
            catalog.create_database(name, *if_not_exists, Database::default())
        }
        Statement::Drop(drop) => catalog.drop(drop),
        Statement::AlterTable { if_exists, name, operation } => {
            catalog.alter_table(name, *if_exists, operation)
        }
        Statement::AlterView { name, operation } => catalog.alter_view(name, operation, None),
        Statement::Use(name) => catalog.use_database(name),
        Statement::UseCatalog(name) => catalog.use_catalog(name),
        other => panic!("not a catalog statement: {other}"),
    }
}

/// Runs a script. Returns the rendered error of the first statement that fails.
fn run(catalog: &mut Catalog, script: &str) -> Result<(), String> {
    let statements = parse_script(script).map_err(|e| e.render(script, None))?;
    statements.iter().try_for_each(|s| execute(catalog, &s.node)).map_err(|e| e.render(script, None))
}

fn show_create_table(catalog: &Catalog, name: &str) -> String {
    let text = format!("SHOW CREATE TABLE {name}");
    let Statement::Show(show) = streamkeeper_sql_parser::parser::parse_statement(&text).unwrap().node else {
        panic!()
    };
    let (path, object) = catalog.resolve(show.name.as_ref().unwrap()).unwrap();
    object.show_create(&path, catalog.is_temporary(&path))
}

fn describe(catalog: &Catalog, name: &str) -> String {
    let text = format!("DESCRIBE {name}");
    let Statement::Describe { name, .. } =
        streamkeeper_sql_parser::parser::parse_statement(&text).unwrap().node
    else {
        panic!()
    };
    let CatalogObject::Table(table) = catalog.resolve(&name).unwrap().1.into_owned() else {
        panic!("a view")
    };
    let text = |value: Option<String>| value.unwrap_or("null".to_string());
    let rows = table.describe().into_iter().map(|row| {
        let nullable = row.nullable;
        let name = row.name;
        let data_type = row.data_type;
        format!(
            "{name} | {data_type} | {nullable} | {} | {} | {}\n",
            text(row.key),
            text(row.extras),
            text(row.watermark)
        )
    });
    rows.collect()
}

const TABLE_DDL: &str = "CREATE TABLE t (a BIGINT, b STRING COMMENT 'it''s', ts TIMESTAMP(3), c AS a + 1 COMMENT 'cc',
    m TIMESTAMP_LTZ(3) METADATA FROM 'timestamp' VIRTUAL, v VARCHAR, d DECIMAL, ch CHAR, bi BINARY, vb VARBINARY, ti TIME,
    tt TIMESTAMP, tl TIMESTAMP_LTZ, r ROW<x INT, y STRING NOT NULL>, nn INT NOT NULL,
    WATERMARK FOR ts AS ts - INTERVAL '5' SECOND, PRIMARY KEY (a, b) NOT ENFORCED)
    COMMENT 'tbl''x' DISTRIBUTED BY HASH(a) INTO 4 BUCKETS PARTITIONED BY (b)
    WITH ('connector'='datagen', 'a' = 'it''s');";

fn catalog_with_table() -> Catalog {
    let mut catalog = Catalog::new();
    run(&mut catalog, TABLE_DDL).unwrap();
    catalog
}

#[test]
fn show_create_table_matches_flink() {
    // The exact output of Flink 2.3.0.
    let flink = expect![[r#"
        CREATE TABLE `default_catalog`.`default_database`.`t` (
          `a` BIGINT NOT NULL,
          `b` VARCHAR(2147483647) NOT NULL COMMENT 'it''s',
          `ts` TIMESTAMP(3),
          `c` AS `a` + 1 COMMENT 'cc',
          `m` TIMESTAMP(3) WITH LOCAL TIME ZONE METADATA FROM 'timestamp' VIRTUAL,
          `v` VARCHAR(2147483647),
          `d` DECIMAL(10, 0),
          `ch` CHAR(1),
          `bi` BINARY(1),
          `vb` VARBINARY(2147483647),
          `ti` TIME(0),
          `tt` TIMESTAMP(6),
          `tl` TIMESTAMP(6) WITH LOCAL TIME ZONE,
          `r` ROW<`x` INT, `y` VARCHAR(2147483647) NOT NULL>,
          `nn` INT NOT NULL,
          WATERMARK FOR `ts` AS `ts` - INTERVAL '5' SECOND,
          CONSTRAINT `PK_a_b` PRIMARY KEY (`a`, `b`) NOT ENFORCED
        )
        COMMENT 'tbl''x'
        DISTRIBUTED BY HASH(`a`) INTO 4 BUCKETS
        PARTITIONED BY (`b`)
        WITH (
          'a' = 'it''s',
          'connector' = 'datagen'
        )
    "#]];
    flink.assert_eq(&show_create_table(&catalog_with_table(), "t"));
}

#[test]
fn show_create_table_output_recreates_the_table() {
    let catalog = catalog_with_table();
    let mut recreated = Catalog::new();
    run(&mut recreated, &show_create_table(&catalog, "t")).unwrap();
    assert_eq!(show_create_table(&recreated, "t"), show_create_table(&catalog, "t"));
}

#[test]
fn describe_matches_flink() {
    let mut catalog = catalog_with_table();
    run(&mut catalog, "CREATE TABLE p (x BIGINT, pt AS PROCTIME())").unwrap();
    let flink = expect![[r#"
        x | BIGINT | true | null | null | null
        pt | TIMESTAMP_LTZ(3) *PROCTIME* | false | null | AS PROCTIME() | null
    "#]];
    flink.assert_eq(&describe(&catalog, "p"));
    let rows = describe(&catalog, "t");
    let row = |start: &str| rows.lines().find(|row| row.starts_with(start)).unwrap().to_string();
    assert_eq!(row("a |"), "a | BIGINT | false | PRI(a, b) | null | null");
    assert_eq!(row("ts |"), "ts | TIMESTAMP(3) *ROWTIME* | true | null | null | `ts` - INTERVAL '5' SECOND");
    assert_eq!(row("m |"), "m | TIMESTAMP_LTZ(3) | true | null | METADATA FROM 'timestamp' VIRTUAL | null");
    assert_eq!(row("tt |"), "tt | TIMESTAMP(6) | true | null | null | null");
}

#[test]
fn create_table_like_inherits_the_same_features_as_in_flink() {
    let mut catalog = catalog_with_table();
    run(&mut catalog, "CREATE TABLE l2 (z INT) WITH ('connector'='print') LIKE t").unwrap();
    let text = show_create_table(&catalog, "l2");
    assert!(text.contains("  `nn` INT NOT NULL,\n  `z` INT,\n  WATERMARK FOR `ts`"), "{text}");
    assert!(text.contains("'a' = 'it''s',\n  'connector' = 'print'"), "{text}");
    assert!(!text.contains("\nCOMMENT"), "as in Flink, LIKE must not inherit the comment: {text}");
    let overriding_ddl = "CREATE TABLE l6 (c AS a * 2, WATERMARK FOR ts AS ts) LIKE t (OVERWRITING GENERATED OVERWRITING WATERMARKS
        EXCLUDING CONSTRAINTS EXCLUDING OPTIONS EXCLUDING METADATA)";
    run(&mut catalog, overriding_ddl).unwrap();
    let text = show_create_table(&catalog, "l6");
    assert!(text.contains("`ts` TIMESTAMP(3),\n  `c` AS `a` * 2,\n  `v` "), "{text}");
    assert!(text.contains("WATERMARK FOR `ts` AS `ts`\n)"), "{text}");
    assert!(!text.contains("WITH (") && !text.contains("METADATA") && !text.contains("PRIMARY"), "{text}");
}

fn assert_rejected(script: &str, expected: &Expect) {
    let error = run(&mut catalog_with_table(), script).expect_err(script);
    expected.assert_eq(&error);
}

#[test]
fn create_table_like_rejects_the_same_conflicts_as_flink() {
    for (script, hint) in [
        ("CREATE TABLE l (z INT, c AS z * 2) LIKE t", "OVERWRITING GENERATED"),
        ("CREATE TABLE l (WATERMARK FOR ts AS ts) LIKE t", "OVERWRITING WATERMARKS"),
        ("CREATE TABLE l (a INT) LIKE t", "`a` already exists in the base table"),
        ("CREATE TABLE l WITH ('a'='z') LIKE t (INCLUDING ALL)", "the option 'a'"),
        ("CREATE TABLE l (PRIMARY KEY (a) NOT ENFORCED) LIKE t", "EXCLUDING CONSTRAINTS"),
        ("CREATE TABLE l PARTITIONED BY (a) LIKE t", "EXCLUDING PARTITIONS"),
        ("CREATE TABLE l LIKE nope", "`default_catalog.default_database.nope` does not exist"),
    ] {
        let error = run(&mut catalog_with_table(), script).expect_err(script);
        assert!(error.contains(hint), "{script}\n{error}");
    }
}

#[test]
fn invalid_tables_are_rejected_with_a_source_location() {
    assert_rejected(
        "CREATE TABLE e (a INT, a STRING)",
        &expect![[r#"
            1:24: column `a` is defined twice
               |
             1 | CREATE TABLE e (a INT, a STRING)
               |                        ^"#]],
    );
    assert_rejected(
        "CREATE TABLE e (a INT, WATERMARK FOR zz AS zz)",
        &expect![[r#"
            1:38: the rowtime column `zz` of the watermark is not defined in the table, which has `a`
               |
             1 | CREATE TABLE e (a INT, WATERMARK FOR zz AS zz)
               |                                      ^^"#]],
    );
    for (script, hint) in [
        ("CREATE TABLE e (a INT, PRIMARY KEY (a)) WITH ('connector' = 'print')", "NOT ENFORCED"),
        ("CREATE TABLE e (a INT PRIMARY KEY) WITH ('connector' = 'print')", "NOT ENFORCED"),
        ("CREATE TABLE e (a INT, PRIMARY KEY (zz) NOT ENFORCED)", "`zz` is not defined"),
        ("CREATE TABLE e (a INT, c AS a + 1, PRIMARY KEY (c) NOT ENFORCED)", "`c` is not physical"),
        ("CREATE TABLE e (a STRING, WATERMARK FOR a AS a)", "but is STRING"),
        ("CREATE TABLE e (a TIMESTAMP(6), WATERMARK FOR a AS a)", "but is TIMESTAMP(6)"),
        ("CREATE TABLE e (a TIMESTAMP(3), WATERMARK FOR a AS 5)", "must be a timestamp"),
        ("CREATE TABLE e (a AS PROCTIME(), WATERMARK FOR a AS a)", "processing-time"),
        ("CREATE TABLE e (a INT) PARTITIONED BY (zz)", "`zz` is not a physical column"),
        ("CREATE TABLE t (a INT)", "already exists"),
        ("CREATE TABLE nodb.t (a INT)", "database `nodb` does not exist"),
        ("CREATE TABLE nocat.db.t (a INT)", "catalog `nocat` does not exist"),
        ("CREATE VIEW t AS SELECT 1", "the table `default_catalog.default_database.t` already exists"),
    ] {
        let error = run(&mut catalog_with_table(), script).expect_err(script);
        assert!(error.contains(hint), "{script}\n{error}");
    }
}

#[test]
fn drop_statements_behave_as_in_flink() {
    for (script, hint) in [
        ("DROP TABLE zz", "table `default_catalog.default_database.zz` does not exist"),
        ("DROP VIEW t", "view `default_catalog.default_database.t` does not exist"),
        ("CREATE TEMPORARY TABLE tmp (a INT); DROP TABLE tmp", "DROP TEMPORARY TABLE"),
        ("DROP TEMPORARY TABLE t", "temporary table `default_catalog.default_database.t` does not exist"),
        ("DROP DATABASE default_database", "is the current database"),
        ("CREATE DATABASE d; CREATE TABLE d.x (a INT); DROP DATABASE d", "is not empty"),
        ("CREATE DATABASE default_database", "already exists"),
        ("USE nope", "database `nope` does not exist"),
        ("USE CATALOG nope", "catalog `nope` does not exist"),
    ] {
        let error = run(&mut catalog_with_table(), script).expect_err(script);
        assert!(error.contains(hint), "{script}\n{error}");
    }
    let mut catalog = catalog_with_table();
    let valid_script = "DROP TABLE IF EXISTS zz; CREATE DATABASE d; CREATE TABLE d.x (a INT); DROP DATABASE d CASCADE;
        DROP DATABASE IF EXISTS d; CREATE TABLE IF NOT EXISTS t (other INT); CREATE TEMPORARY TABLE t (hides INT);";
    run(&mut catalog, valid_script).unwrap();
    assert!(
        show_create_table(&catalog, "t")
            .starts_with("CREATE TEMPORARY TABLE `default_catalog`.`default_database`.`t` (\n  `hides`")
    );
    run(&mut catalog, "DROP TEMPORARY TABLE t").unwrap();
    assert!(show_create_table(&catalog, "t").contains("`nn` INT NOT NULL"));
    assert_eq!(catalog.names(&DatabasePath::of_default("default_database")), [("t".to_string(), false)]);
}

#[test]
fn object_names_resolve_with_one_two_or_three_parts() {
    let mut catalog = catalog_with_table();
    run(&mut catalog, "CREATE DATABASE d; USE d; CREATE TABLE u (a INT); CREATE VIEW v AS SELECT 1 AS x")
        .unwrap();
    for name in ["u", "d.u", "`default_catalog`.d.`u`", "default_database.t"] {
        assert!(!show_create_table(&catalog, name).is_empty());
    }
    assert_eq!(
        catalog.names(&DatabasePath::of_default("d")),
        [("u".to_string(), false), ("v".to_string(), true)]
    );
    let error = run(&mut catalog, "CREATE TABLE l LIKE U").unwrap_err();
    assert!(error.contains("did you mean `u`?"), "{error}");
}

#[test]
fn alter_table_applies_valid_changes_and_rejects_invalid_ones_atomically() {
    let mut catalog = catalog_with_table();
    let valid_script = "ALTER TABLE t SET ('connector'='print', 'x'='y'); ALTER TABLE t RESET ('a');
        ALTER TABLE t ADD (first_one INT FIRST, after_v INT AFTER v); ALTER TABLE t MODIFY (nn STRING);
        ALTER TABLE t DROP (ti, tt); ALTER TABLE t RENAME tl TO renamed; ALTER TABLE t DROP WATERMARK;
        ALTER TABLE t RENAME TO t2; ALTER TABLE IF EXISTS nope SET ('a'='b')";
    run(&mut catalog, valid_script).unwrap();
    let flink = expect![[r#"
        CREATE TABLE `default_catalog`.`default_database`.`t2` (
          `first_one` INT,
          `a` BIGINT NOT NULL,
          `b` VARCHAR(2147483647) NOT NULL COMMENT 'it''s',
          `ts` TIMESTAMP(3),
          `c` AS `a` + 1 COMMENT 'cc',
          `m` TIMESTAMP(3) WITH LOCAL TIME ZONE METADATA FROM 'timestamp' VIRTUAL,
          `v` VARCHAR(2147483647),
          `after_v` INT,
          `d` DECIMAL(10, 0),
          `ch` CHAR(1),
          `bi` BINARY(1),
          `vb` VARBINARY(2147483647),
          `renamed` TIMESTAMP(6) WITH LOCAL TIME ZONE,
          `r` ROW<`x` INT, `y` VARCHAR(2147483647) NOT NULL>,
          `nn` VARCHAR(2147483647),
          CONSTRAINT `PK_a_b` PRIMARY KEY (`a`, `b`) NOT ENFORCED
        )
        COMMENT 'tbl''x'
        DISTRIBUTED BY HASH(`a`) INTO 4 BUCKETS
        PARTITIONED BY (`b`)
        WITH (
          'connector' = 'print',
          'x' = 'y'
        )
    "#]];
    flink.assert_eq(&show_create_table(&catalog, "t2"));
    let before = catalog.clone();
    for (script, hint) in [
        ("ALTER TABLE t2 RESET ('connector')", "'connector'"),
        ("ALTER TABLE t2 DROP a", "used by the primary key"),
        ("ALTER TABLE t2 ADD a INT", "defined twice"),
        ("ALTER TABLE t2 ADD WATERMARK FOR zz AS zz", "`zz`"),
        ("ALTER TABLE t2 DROP WATERMARK", "no watermark"),
        ("ALTER TABLE nope SET ('a'='b')", "does not exist"),
        ("ALTER TABLE t2 RENAME ts TO a", "already exists"),
    ] {
        let error = run(&mut catalog, script).expect_err(script);
        assert!(error.contains(hint), "{script}\n{error}");
        assert_eq!(catalog, before, "{script} changed the catalog");
    }
}
