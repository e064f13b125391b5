//! Tests of the statements for partitions, modules, statistics, plans and views.

use crate::script_support::Scripts;

const TABLES: &str = "
CREATE TABLE sales (n INT, ts TIMESTAMP(3), p AS PROCTIME(), region STRING, shop INT, WATERMARK FOR ts AS ts)
PARTITIONED BY (region, shop) WITH ('connector' = 'datagen');
CREATE VIEW recent AS SELECT ts AS sold, p, CAST(ts AS DATE) AS d FROM sales";

#[test]
fn partitions_are_added_listed_and_dropped() {
    let mut scripts = Scripts::new(TABLES);
    let add = "ALTER TABLE sales ADD PARTITION (shop = 2, region = 'west')";
    scripts.changes(&format!("{add}; ALTER TABLE sales ADD PARTITION (region = 'east', shop = 1)"));
    scripts.assert_fails(
        add,
        "partition region=west/shop=2 of table `default_catalog.default_database.sales` already exists",
    );
    scripts.changes(&add.replace("ADD", "ADD IF NOT EXISTS"));
    assert_eq!(scripts.changes("SHOW PARTITIONS sales"), ["region=east/shop=1", "region=west/shop=2"]);
    assert_eq!(scripts.changes("SHOW PARTITIONS sales PARTITION (shop = 2)"), ["region=west/shop=2"]);
    scripts.assert_fails("ALTER TABLE sales ADD PARTITION (shop = 3)", "needs a value for its key `region`");
    scripts.assert_fails("ALTER TABLE sales DROP PARTITION (n = 3)", "'n' is not a partition column");
    scripts.assert_fails("SHOW PARTITIONS recent", "is a view");

    let drop = add.replace("ADD", "DROP");
    scripts.assert_fails(&format!("{drop}; {drop}"), "does not exist");
    assert_eq!(
        scripts.changes("ALTER TABLE sales RENAME TO old; SHOW PARTITIONS `old`"),
        ["region=east/shop=1"]
    );
    assert!(
        scripts
            .changes(&format!("DROP TABLE `old`; DROP VIEW recent; {TABLES}; SHOW PARTITIONS sales"))
            .is_empty()
    );
}

#[test]
fn analyze_table_rejects_views_missing_tables_and_non_physical_columns() {
    let mut scripts = Scripts::new(TABLES);
    scripts.changes(
        "ANALYZE TABLE sales PARTITION (region = 'west', shop) COMPUTE STATISTICS FOR COLUMNS n, ts",
    );
    scripts.assert_fails("ANALYZE TABLE sales COMPUTE STATISTICS FOR COLUMNS p", "not a physical column");
    scripts.assert_fails("ANALYZE TABLE recent COMPUTE STATISTICS", "is a view");
    scripts.assert_fails("ANALYZE TABLE missing COMPUTE STATISTICS", "does not exist");
}

#[test]
fn module_statements_support_only_the_core_module() {
    let mut scripts = Scripts::new("");
    scripts.assert_fails("LOAD MODULE core", "already exists");
    scripts.assert_fails("LOAD MODULE hive", "`hive`, is not supported");
    assert!(scripts.changes("UNLOAD MODULE core; SHOW MODULES").is_empty());
    scripts.assert_fails("USE MODULES core", "No module with name 'core' exists");
    assert_eq!(scripts.changes("LOAD MODULE core; USE MODULES core; SHOW FULL MODULES"), ["core|TRUE"]);
}

#[test]
fn explain_of_create_table_as_creates_nothing() {
    let mut scripts = Scripts::new(TABLES);
    let plan =
        scripts.changes("EXPLAIN CREATE TABLE copy WITH ('connector' = 'print') AS SELECT n FROM sales");
    assert!(plan[0].contains("Sink(table=[default_catalog.default_database.copy], fields=[n])"), "{plan:?}");
    scripts.changes("EXPLAIN CREATE OR REPLACE TABLE sales WITH ('connector' = 'print') AS SELECT 1 AS one");
    assert_eq!(scripts.changes("SHOW TABLES"), ["recent", "sales"]);
    assert_eq!(scripts.changes("DESCRIBE sales").len(), 5);
    scripts
        .assert_fails("EXPLAIN CREATE TABLE copy WITH ('connector' = 'none') AS SELECT n FROM sales", "none");
}

#[test]
fn compiled_plan_is_overwritten_only_with_force_recompile() {
    let mut scripts = Scripts::new("CREATE TABLE out (n INT) WITH ('connector' = 'blackhole')");
    let compile = |n: i32| format!("COMPILE PLAN 'plan.json' FOR INSERT INTO out VALUES ({n})");
    scripts.assert_fails(&format!("{}; {}", compile(1), compile(2)), "Cannot overwrite");
    scripts.changes(&format!("SET 'table.plan.force-recompile' = 'true'; {}", compile(33)));
    assert!(std::fs::read_to_string(scripts.directory.path().join("plan.json")).unwrap().contains("(33)"));
}

#[test]
fn describe_view_shows_time_attributes() {
    let mut scripts = Scripts::new(TABLES);
    let types = |rows: Vec<String>| {
        rows.iter().map(|row| row.split('|').nth(1).unwrap().to_owned()).collect::<Vec<_>>()
    };
    let expected = ["TIMESTAMP(3) *ROWTIME*", "TIMESTAMP_LTZ(3) *PROCTIME*", "DATE"];
    assert_eq!(types(scripts.changes("DESCRIBE recent")), expected);
    assert_eq!(types(scripts.changes("SHOW COLUMNS FROM recent LIKE 'p'")), expected[1..2]);
    assert_eq!(scripts.changes("DROP TABLE sales; DESCRIBE recent").len(), 3);
}

#[test]
fn errors_name_the_unsupported_feature() {
    let mut scripts = Scripts::new(TABLES);
    for (statement, expected) in [
        ("UPDATE sales SET n = 1", "UPDATE of a table with a connector is not supported"),
        ("EXPLAIN DELETE FROM sales", "DELETE from a table with a connector is not supported"),
        ("CALL sys.compact('sales')", "Only Iceberg catalogs have procedures"),
        (
            "SELECT * FROM sales, LATERAL TABLE(VECTOR_SEARCH(TABLE sales, DESCRIPTOR(n), 1, 2))",
            "VECTOR_SEARCH is not supported",
        ),
        (
            "SELECT * FROM recent FOR SYSTEM_TIME AS OF TIMESTAMP '2026-01-01 00:00:00'",
            "only for 'iceberg' tables",
        ),
        (
            "SELECT * FROM TO_CHANGELOG(TABLE sales, op_mapping => MAP['INSERT', 'a', 'INSERT', 'b'])",
            "Duplicate change",
        ),
    ] {
        scripts.assert_fails(statement, expected);
    }
}
