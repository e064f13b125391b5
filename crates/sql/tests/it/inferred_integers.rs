//! Averages and quotients keep the fraction of integers whose type was inferred.

use crate::script_support::Scripts;

fn scripts() -> Scripts {
    let mut scripts = Scripts::new("");
    scripts.table("declared", "x INT", "csv", "1\n2\n");
    std::fs::write(scripts.directory.path().join("f.csv"), "k,x\na,1\na,2\n").unwrap();
    std::fs::write(scripts.directory.path().join("n.json"), r#"{"r": {"x": 3}, "a": [1, 2]}"#).unwrap();
    scripts.changes(
        "CREATE VIEW v AS SELECT x + 1 - 1 AS y FROM 'f.csv';
         CREATE TABLE completed WITH ('connector' = 'filesystem', 'path' = 'f.csv', 'format' = 'csv')",
    );
    scripts
}

#[test]
fn inferred_integers_keep_their_fraction() {
    let mut scripts = scripts();
    for query in [
        "SELECT AVG(x) FROM 'f.csv'",
        "SELECT AVG(x) FROM completed",
        "SELECT AVG(y) FROM v",
        "SELECT SUM(x) / COUNT(*) FROM 'f.csv' GROUP BY k",
        "SELECT 3 / x FROM 'f.csv' WHERE x = 2",
        "SELECT VAR_POP(x) * 6 FROM 'f.csv'",
        "SELECT (SELECT SUM(y) FROM v) / 2",
        "SELECT (SELECT 3 / f.x FROM declared d WHERE d.x = f.x) FROM 'f.csv' f WHERE x = 2",
        "WITH s AS (SELECT COALESCE(MAX(x), 0) + 1 AS m FROM 'f.csv') SELECT m / 2 FROM s",
        "SELECT AVG(f.x) FROM declared d LEFT JOIN 'f.csv' f ON d.x = f.x",
        "SELECT AVG(x) FROM (SELECT x FROM declared UNION ALL SELECT y FROM v)",
        "SELECT MAX(s / 2) FROM (SELECT SUM(x) OVER (ORDER BY x) AS s FROM 'f.csv')",
        "SELECT MAX(3 / x) FILTER (WHERE x = 2) FROM (SELECT x FROM 'f.csv' GROUP BY ROLLUP (x))",
        "SELECT r.x / 2 FROM 'n.json'",
        "SELECT AVG(e) FROM 'n.json', UNNEST(a) AS u (e)",
    ] {
        assert_eq!(scripts.rows(query), ["1.5"], "{query}");
    }
    assert_eq!(scripts.rows("SELECT FROM_UNIXTIME(x * 1700 / 1000, 'ss') FROM 'f.csv'"), ["01", "03"]);
}

#[test]
fn declared_integers_and_older_jobs_truncate() {
    let mut scripts = scripts();
    for query in [
        "SELECT AVG(x) FROM declared",
        "SELECT AVG(d.x) FROM declared d JOIN 'f.csv' f ON d.x = f.x",
        "SELECT AVG(CAST(x AS BIGINT)) FROM 'f.csv'",
        "SELECT 3 / COUNT(x) FROM 'f.csv'",
    ] {
        assert_eq!(scripts.rows(query), ["1"], "{query}");
    }

    scripts.restore_version(4);
    assert_eq!(scripts.rows("SELECT AVG(x) FROM 'f.csv'"), ["1"]);
}
