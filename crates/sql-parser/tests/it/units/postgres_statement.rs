//! Tests of `sql-parser/src/parser/postgres/statement.rs`.

use streamkeeper_sql_parser::parser::postgres::statement::canonical_statement;

#[test]
fn postgres_statements_are_rewritten_to_canonical_flink_sql() {
    let spelling = |name: &str| name.eq_ignore_ascii_case("sales").then(|| "Sales".to_owned());
    for (written, canonical) in [
        ("SELECT 'a' /*+ note */ || 1", "POSTGRES 'SELECT ''a'' /*+ note */ || 1'"),
        ("SELECT * FROM t /*+ OPTIONS('a' = 'b') */", "SELECT * FROM t /*+ OPTIONS('a' = 'b') */"),
        (
            r#"create materialized view "shop"."public"."V" (a) as select 1 with data"#,
            "create materialized TABLE `public`.`V` as POSTGRES 'SELECT * FROM (select 1) AS query (a)'",
        ),
        ("CREATE MATERIALIZED TABLE t AS SELECT 1", "CREATE MATERIALIZED TABLE t AS SELECT 1"),
        ("CREATE TEMP VIEW v (a) AS (SELECT 1)", "CREATE TEMPORARY VIEW v (a) AS POSTGRES '(SELECT 1)'"),
        ("CREATE VIEW v AS SELECT `a` FROM t", "CREATE VIEW v AS SELECT `a` FROM t"),
        ("DROP MATERIALIZED VIEW IF EXISTS sales", "CALL POSTGRES 'DROP MATERIALIZED VIEW IF EXISTS sales'"),
        (
            "REFRESH MATERIALIZED VIEW CONCURRENTLY public.SALES",
            "ALTER MATERIALIZED TABLE public.`Sales` REFRESH",
        ),
        (
            "INSERT INTO t (a) VALUES (1) ON CONFLICT DO NOTHING",
            "INSERT INTO t (a) POSTGRES 'VALUES (1)' ON CONFLICT DO NOTHING",
        ),
        ("delete from t using u", "EXECUTE POSTGRES 'delete from t using u'"),
        ("UPDATE t SET `a` = 1", "UPDATE t SET `a` = 1"),
        ("TRUNCATE SALES", "TRUNCATE `Sales`"),
        (
            r#"CREATE TABLE t ("a b" int4 PRIMARY KEY NOT NULL, f float, n numeric[] NULL, m MAP<INT, INT>)"#,
            "CREATE TABLE t (`a b` INT NOT NULL PRIMARY KEY, f DOUBLE, n ARRAY<DECIMAL(38, 16)>, m MAP<INT, INT>)",
        ),
        (
            "CREATE TABLE t (f float, v text) WITH ('connector' = 'print')",
            "CREATE TABLE t (f float, v STRING) WITH ('connector' = 'print')",
        ),
    ] {
        assert_eq!(canonical_statement(written, &spelling).as_deref(), Ok(canonical));
    }
}
