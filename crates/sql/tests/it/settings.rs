//! Tests of the `table.*` configuration keys that change results.

use crate::script_support::{Scripts, debezium};
use crate::session::lines;

#[test]
fn aggregate_of_keyed_change_events_ignores_duplicates_by_default() {
    let mut scripts = Scripts::new("SET 'parallelism.default' = '2'");
    let update = [Some((1, 10)), Some((1, 100))];
    let events = debezium(&[[None, Some((1, 10))], [None, Some((2, 20))], update, update]);
    scripts.table("fares", "id INT, n INT, PRIMARY KEY (id) NOT ENFORCED", "debezium-json", &events);

    assert_eq!(scripts.rows("SELECT COUNT(*) * 1000 + SUM(n) FROM fares"), ["2120"]);
}

#[test]
fn duplicate_change_events_count_once() {
    let mut scripts = Scripts::new("SET 'table.exec.source.cdc-events-duplicate' = 'true'");
    let create = [None, Some((1, 3))];
    let update = [Some((1, 3)), Some((1, 5))];
    let delete = [Some((2, 4)), None];
    let rekey = [Some((1, 5)), Some((9, 5))];
    let events =
        debezium(&[create, create, [None, Some((2, 4))], update, update, delete, delete, rekey, rekey]);
    scripts.table("fares", "id INT, n INT, PRIMARY KEY (id) NOT ENFORCED", "debezium-json", &events);

    assert_eq!(
        scripts.changes("SELECT * FROM fares"),
        ["+I[1, 3]", "+I[2, 4]", "-U[1, 3]", "+U[1, 5]", "-D[2, 4]", "-D[1, 5]", "+I[9, 5]"]
    );
    assert_eq!(scripts.rows("SET 'parallelism.default' = '3'; SELECT COUNT(*), SUM(n) FROM fares"), ["1, 5"]);

    scripts.table("keyless", "id INT, n INT", "debezium-json", &events);
    scripts.assert_fails("SELECT * FROM keyless", "to define a PRIMARY KEY");
}

#[test]
fn ignored_clauses_are_rejected_unless_an_older_job_has_them() {
    for (script, warning) in [
        ("SELECT n FROM v /*+ OPTIONS('path' = 'other') */", "can only be applied to tables"),
        (
            "SELECT n FROM v WHERE JSON_QUERY('{}', 'lax $.a' RETURNING ARRAY<STRING> EMPTY OBJECT ON EMPTY) IS NULL",
            "Illegal on empty behavior",
        ),
    ] {
        let mut scripts = Scripts::new("CREATE VIEW v AS SELECT 1 AS n");
        scripts.assert_fails(script, warning);
        scripts.restore_version(4);
        assert_eq!(scripts.changes_with_warning(script, warning), ["+I[1]"], "{script}");
    }
}

/// Returns a session and an INSERT that copies JSON values of type `from` into a column of type `to`.
/// `settings` are the `table.exec.sink.…-enforcer` options.
fn prepare_copy_job(
    from: &str,
    to: &str,
    values: &[&str],
    settings: &[(&str, &str)],
) -> (Scripts, &'static str) {
    let set = |(key, value): &(&str, &str)| format!("SET 'table.exec.sink.{key}-enforcer' = '{value}';");
    let mut scripts = Scripts::new(&format!(
        "{} CREATE TABLE out (c {to}) WITH ('connector' = 'filesystem', 'path' = 'out', 'format' = 'json')",
        settings.iter().map(set).collect::<String>()
    ));
    let rows: String = values.iter().map(|value| format!("{{\"c\":{value}}}\n")).collect();
    scripts.table("input", &format!("c {from}"), "json", &rows);
    (scripts, "INSERT INTO out SELECT * FROM input")
}

fn written_values((mut scripts, insert): (Scripts, &str)) -> Vec<String> {
    scripts.changes(insert);
    let values = lines(&scripts.directory.path().join("out"));
    values.iter().map(|line| line["{\"c\":".len()..line.len() - 1].to_owned()).collect()
}

#[test]
fn nested_not_null_is_enforced_to_the_configured_depth() {
    let from = "ROW<a INT, b ARRAY<ROW<x INT>>>";
    let to = "ROW<a INT NOT NULL, b ARRAY<ROW<x INT NOT NULL>>>";
    let rows = [
        "null",
        r#"{"a":1,"b":[null,{"x":1}]}"#,
        r#"{"a":2,"b":[{"x":1},{"x":null}]}"#,
        r#"{"a":null,"b":null}"#,
    ];
    for (depth, written_count) in [("IGNORE", 4), ("rows", 3), ("ROWS_AND_COLLECTIONS", 2)] {
        let settings = [("nested-constraint", depth), ("not-null", "drop")];
        assert_eq!(
            written_values(prepare_copy_job(from, to, &rows, &settings)),
            rows[..written_count],
            "{depth}"
        );
    }
    for (depth, column) in [("ROWS", "c.a"), ("ROWS_AND_COLLECTIONS", "c.b[1].x")] {
        let (mut scripts, insert) = prepare_copy_job(from, to, &rows, &[("nested-constraint", depth)]);
        scripts.assert_fails(insert, &format!("Column '{column}' is NOT NULL"));
    }
    let settings = [("nested-constraint", "ROWS_AND_COLLECTIONS")];
    let (mut scripts, insert) =
        prepare_copy_job("MAP<STRING, INT>", "MAP<STRING, INT NOT NULL>", &[r#"{"k":null}"#], &settings);
    scripts.assert_fails(insert, "Column 'c[value]' is NOT NULL");
}

#[test]
fn type_lengths_are_enforced_when_the_enforcer_is_configured() {
    let row = "ROW<f CHAR(3), v VARCHAR(2)>";
    let rows = [r#"{"f":"é","v":"abc"}"#, "null"];
    let trim = [("type-length", "TRIM_PAD"), ("nested-constraint", "ROWS")];
    assert_eq!(written_values(prepare_copy_job(row, row, &rows, &trim)), ["null", r#"{"f":"é  ","v":"ab"}"#]);
    assert_eq!(written_values(prepare_copy_job(row, row, &rows, &trim[..1])), ["null", rows[0]]);
    assert_eq!(
        written_values(prepare_copy_job("VARCHAR(2)", "VARCHAR(2)", &["\"abc\""], &trim[..1])),
        ["\"ab\""]
    );
    let array = "ARRAY<VARCHAR(2)>";
    let deep = ("nested-constraint", "ROWS_AND_COLLECTIONS");
    let (mut scripts, insert) =
        prepare_copy_job(array, array, &[r#"["a","abc"]"#], &[("type-length", "ERROR"), deep]);
    scripts.assert_fails(insert, "Column 'c[1]' is VARCHAR(2), however, a string of length 3");
    let (mut scripts, insert) = prepare_copy_job(array, array, &[], &[trim[0], deep]);
    scripts.assert_fails(insert, "Trimming and/or padding is not supported");
}

#[test]
fn upsert_sink_with_another_key_is_materialized_or_rejected_as_configured() {
    let mut scripts = Scripts::new(
        "CREATE TABLE out (n INT, id INT, PRIMARY KEY (n) NOT ENFORCED)
         WITH ('connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1/unused', 'table-name' = 'out')",
    );
    scripts.table("input", "id INT, n INT, PRIMARY KEY (id) NOT ENFORCED", "debezium-json", "");
    let explain =
        |columns| format!("EXPLAIN JSON_EXECUTION_PLAN INSERT INTO out SELECT {columns} FROM input");
    for (mode, expected) in [("NONE", [true, false]), ("AUTO", [true, false]), ("FORCE", [true, true])] {
        scripts.changes(&format!("SET 'table.exec.sink.upsert-materialize' = '{mode}'"));
        let has_materializer = |columns| scripts.changes(&explain(columns))[0].contains("SinkMaterializer");
        assert_eq!(["n, id", "id, n"].map(has_materializer), expected, "{mode}");
    }
    scripts.changes(&format!("SET 'table.exec.sink.require-on-conflict' = 'true'; {}", explain("id, n")));
    scripts.assert_fails(&explain("n, id"), "upsert key that differs from the primary key");
    scripts.changes(&format!("{} ON CONFLICT DO DEDUPLICATE", explain("n, id")));
}

#[test]
fn default_sort_limit_applies_in_batch_mode() {
    let mut scripts = Scripts::new("SET 'table.exec.sort.default-limit' = '2'");
    let query = "SELECT n FROM (VALUES (3), (1), (2), (4)) AS t (n) ORDER BY n";
    assert_eq!(scripts.rows(query).len(), 4);
    assert_eq!(scripts.rows(&format!("SET 'execution.runtime-mode' = 'batch'; {query}")), ["1", "2"]);
    assert_eq!(scripts.rows(&format!("{query} LIMIT 3")), ["1", "2", "3"]);
}

#[test]
fn legacy_cast_neither_fails_nor_truncates() {
    let mut scripts = Scripts::new("");
    scripts.table("t", "s STRING", "csv", "12\nwxyz\n");
    let query = "SELECT CAST(s AS INT), CAST(s AS CHAR(3)) FROM t";
    scripts.assert_fails(query, "wxyz");
    let legacy = format!("SET 'table.exec.legacy-cast-behaviour' = 'enabled'; {query}");
    assert_eq!(scripts.rows(&legacy), ["12, 12", "null, wxyz"]);
}

#[test]
fn select_star_omits_virtual_metadata_when_configured() {
    let mut scripts = Scripts::new("");
    let columns = "n INT, `file.size` BIGINT METADATA VIRTUAL, name STRING METADATA FROM 'file.name' VIRTUAL";
    scripts.table("t", columns, "csv", "7\n");
    let [default, aliased] =
        ["DEFAULT", "ALIASED"].map(|kind| format!("EXCLUDE_{kind}_VIRTUAL_METADATA_COLUMNS"));
    for (strategy, expected) in
        [(default.clone(), "7, t"), (aliased.clone(), "7, 2"), (format!("{default};{aliased}"), "7")]
    {
        let query = format!("SET 'table.column-expansion-strategy' = '{strategy}'; SELECT * FROM t");
        assert_eq!(scripts.rows(&query), [expected]);
    }
    assert_eq!(scripts.rows("SELECT * FROM (SELECT b.*, b.name FROM t AS a, t AS b)"), ["7, t"]);
    scripts.assert_fails("SET 'table.column-expansion-strategy' = 'NONE'", "but found NONE");
}
