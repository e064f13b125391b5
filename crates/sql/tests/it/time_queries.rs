//! End-to-end tests of temporal joins, lookup joins and windows.

use crate::script_support::{Scripts, debezium};

/// Declares the table `name (k, v, ts)`. In `rows`, `ts` is a number of seconds after midnight.
fn declare_events(scripts: &mut Scripts, name: &str, rows: &[(&str, i32, i32)]) {
    let line = |(k, v, second): &(&str, i32, i32)| format!("{k},{v},2026-01-01 00:00:{second:02}\n");
    let columns = "k STRING, v INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts";
    scripts.table(name, columns, "csv", &rows.iter().map(line).collect::<String>());
}

#[test]
fn temporal_join_sees_only_the_versions_that_deduplication_emits() {
    let mut scripts = Scripts::new("");
    declare_events(&mut scripts, "orders", &[("a", 1, 1), ("a", 2, 5), ("b", 3, 6), ("a", 4, 9)]);
    declare_events(&mut scripts, "rates", &[("a", 10, 2), ("a", 20, 4), ("b", 30, 6), ("a", 40, 8)]);
    let query = |order: &str| {
        format!(
            "WITH versions AS (SELECT * FROM rates QUALIFY ROW_NUMBER() OVER (PARTITION BY k ORDER BY ts {order}) = 1)
             SELECT o.v, r.v FROM orders o LEFT JOIN versions FOR SYSTEM_TIME AS OF o.ts AS r ON o.k = r.k"
        )
    };
    for parallelism in [1, 3] {
        scripts.changes(&format!("SET 'parallelism.default' = '{parallelism}'"));
        assert_eq!(scripts.rows(&query("ASC")), ["1, null", "2, 10", "3, 30", "4, 10"]);
        assert_eq!(scripts.rows(&query("DESC")), ["1, null", "2, 20", "3, 30", "4, 40"]);
    }
}

#[test]
fn lookup_join_accepts_changelogs_on_both_sides() {
    let mut scripts = Scripts::new("");
    let orders =
        [[None, Some((7, 1))], [None, Some((8, 3))], [Some((7, 1)), Some((7, 2))], [Some((8, 3)), None]];
    scripts.table("orders", "id INT, n INT, p AS PROCTIME()", "debezium-json", &debezium(&orders));
    let stock = [
        [None, Some((1, 5))],
        [None, Some((2, 6))],
        [None, Some((3, 7))],
        [Some((2, 6)), Some((2, 60))],
        [Some((3, 7)), None],
    ];
    scripts.table("stock", "id INT, n INT, seen AS PROCTIME()", "debezium-json", &debezium(&stock));

    let query = |join: &str, time: &str| {
        format!("SELECT o.id, s.n FROM orders o {join} stock FOR SYSTEM_TIME AS OF {time} AS s ON s.id = o.n")
    };

    assert_eq!(scripts.changes(&query("JOIN", "o.p")), ["+I[7, 5]", "-U[7, 5]", "+U[7, 60]"]);
    let all = ["+I[7, 5]", "+I[8, null]", "-U[7, 5]", "+U[7, 60]", "-D[8, null]"];
    assert_eq!(scripts.changes(&query("LEFT JOIN", "s.seen")), all);
    scripts.assert_fails(&query("JOIN", "s.n"), "s.n belongs to the right table");

    let counted =
        "SELECT g.id, s.n FROM (SELECT id, MAX(n) AS n, PROCTIME() AS p FROM orders GROUP BY id) AS g
                   JOIN stock FOR SYSTEM_TIME AS OF g.p AS s ON s.id = g.n";
    assert_eq!(scripts.rows(counted), ["7, 60"]);
}

#[test]
fn lookup_join_of_updating_input_retracts_its_stored_results() {
    let mut scripts = Scripts::new("");
    // The retractions have different lookup keys from the rows that they retract, which simulates a changed
    // table.
    let orders =
        [[None, Some((7, 1))], [None, Some((8, 1))], [Some((7, 2)), Some((7, 2))], [Some((8, 9)), None]];
    let keyed = "id INT, n INT, p AS PROCTIME(), PRIMARY KEY (id) NOT ENFORCED";
    scripts.table("orders", keyed, "debezium-json", &debezium(&orders));
    scripts.table("stock", keyed, "csv", "1,5\n2,60\n");

    let query = |select: &str, by: &str| {
        format!("SELECT {select} FROM orders o JOIN stock FOR SYSTEM_TIME AS OF o.p AS s ON s.{by} = o.n")
    };

    assert_eq!(
        scripts.changes(&query("o.id, s.n", "id")),
        ["+I[7, 5]", "+I[8, 5]", "-U[7, 5]", "+U[7, 60]", "-D[8, 5]"]
    );
    assert_eq!(
        scripts.rows(&format!("SET 'parallelism.default' = '3'; {}", query("SUM(s.n)", "id"))),
        ["60"]
    );
}

#[test]
fn hop_window_counts_are_correct_for_any_window_size() {
    let seconds = [0, 1, 4, 5, 6, 11, 12, 13, 19, 30, 31, 47];
    let mut scripts = Scripts::new("");
    declare_events(&mut scripts, "events", &seconds.map(|second| ("a", second, second)));
    for (slide, size, parallelism) in [(4, 10, 1), (4, 10, 3), (5, 2, 1), (3, 6, 3), (6, 7, 2)] {
        let window = |start: i32| {
            let inside = seconds.iter().filter(|second| (start..start + size).contains(*second)).count();
            (inside > 0).then(|| format!("{}, {inside}", (start + size) % 60))
        };
        let mut expected: Vec<String> = (-60..60).step_by(slide).filter_map(window).collect();
        expected.sort();
        let hop = format!("(ts, INTERVAL '{slide}' SECOND, INTERVAL '{size}' SECOND)");
        let query = format!(
            "SET 'parallelism.default' = '{parallelism}';
             SELECT SECOND(HOP_END{hop}), COUNT(*) FROM events GROUP BY k, HOP{hop}"
        );
        assert_eq!(scripts.rows(&query), expected, "{query}");
    }
}

#[test]
fn cascaded_timestamp_ltz_windows_work_in_any_time_zone() {
    let mut scripts = Scripts::new("");
    let columns = "k STRING, s BIGINT, ts AS TO_TIMESTAMP_LTZ(1767225600 + s, 0), WATERMARK FOR ts AS ts";
    scripts.table("events", columns, "csv", "a,1\nb,2\na,3\na,11\na,21\nb,22\nc,23\na,40000\n");
    // Include a zone west of UTC, where local window ends are behind the watermark.
    for zone in ["UTC", "America/Los_Angeles", "Asia/Kolkata"] {
        let query = format!(
            "SET 'table.local-time-zone' = '{zone}';
             SELECT TIMESTAMPDIFF(SECOND, TO_TIMESTAMP_LTZ(1767225600, 0), window_time), COUNT(*), SUM(n) FROM (
               SELECT window_start, window_end, window_time, k, COUNT(*) AS n
               FROM TUMBLE(TABLE events, DESCRIPTOR(ts), INTERVAL '10' SECOND) GROUP BY window_start, window_end, window_time, k
             ) GROUP BY window_start, window_end, window_time"
        );
        assert_eq!(scripts.rows(&query), ["19, 1, 1", "29, 3, 3", "40009, 1, 1", "9, 2, 3"], "{zone}");
    }
}

#[test]
fn batch_mode_assigns_no_window_to_a_null_timestamp() {
    let mut scripts = Scripts::new("SET 'execution.runtime-mode' = 'batch'");
    scripts.table("events", "ts TIMESTAMP(3)", "json", "{\"ts\": \"2026-01-01 00:00:01\"}\n{}\n");
    let size = "INTERVAL '5' SECOND";
    for parallelism in [1, 2] {
        for (from, by) in [
            ("events".to_owned(), format!("TUMBLE(ts, {size})")),
            ("events".to_owned(), format!("SESSION(ts, {size})")),
            ("events".to_owned(), format!("HOP(ts, INTERVAL '1' MINUTE, {size})")),
            (
                format!("CUMULATE(TABLE events, DESCRIPTOR(ts), {size}, {size})"),
                "window_start, window_end".to_owned(),
            ),
        ] {
            let query = format!(
                "SET 'parallelism.default' = '{parallelism}'; SELECT COUNT(*) FROM {from} GROUP BY {by}"
            );
            assert_eq!(scripts.rows(&query), ["1"], "{query}");
        }
    }
}

#[test]
fn group_windows_fire_early_and_late() {
    let mut scripts = Scripts::new("");
    let rows = [("a", 1, 1), ("a", 2, 2), ("a", 4, 12), ("a", 8, 3), ("a", 16, 17), ("a", 32, 4)];
    declare_events(&mut scripts, "events", &rows);
    let query = "SELECT SECOND(TUMBLE_END(ts, INTERVAL '10' SECOND)), SUM(v) FROM events GROUP BY TUMBLE(ts, INTERVAL '10' SECOND)";
    assert_eq!(scripts.changes(query), ["+I[10, 3]", "+I[20, 20]"]);

    scripts.assert_fails(
        &format!("SET 'table.exec.emit.late-fire.enabled' = 'true'; {query}"),
        "late-fire.delay",
    );
    scripts
        .assert_fails(&format!("SET 'table.exec.emit.late-fire.delay' = '0 s'; {query}"), "allow-lateness");
    let late = scripts.changes(&format!("SET 'table.exec.emit.allow-lateness' = '7 s'; {query}"));
    assert_eq!(late, ["+I[10, 3]", "-U[10, 3]", "+U[10, 11]", "+I[20, 20]"], "the last row is too late");
    assert_eq!(scripts.rows(&format!("SET 'parallelism.default' = '3'; {query}")), ["10, 11", "20, 20"]);

    scripts.changes(
        "SET 'parallelism.default' = '1'; RESET 'table.exec.emit.late-fire.enabled';
         SET 'table.exec.emit.early-fire.enabled' = 'true'; SET 'table.exec.emit.early-fire.delay' = '0 s'",
    );
    let early = ["+I[10, 1]", "-U[10, 1]", "+U[10, 3]", "+I[20, 4]", "-U[20, 4]", "+U[20, 20]"];
    assert_eq!(scripts.changes(query), early);
    assert_eq!(scripts.session.take_warnings(), [""; 0]);

    let window_tvf_query = "SELECT SUM(v) FROM TUMBLE(TABLE events, DESCRIPTOR(ts), INTERVAL '10' SECOND) GROUP BY window_start, window_end";
    scripts.assert_fails(window_tvf_query, "applies only to GROUP BY TUMBLE");
}

#[test]
fn end_of_input_emits_the_pending_results_of_processing_time() {
    let mut scripts = Scripts::new("");
    scripts.table("t", "a INT, p AS PROCTIME()", "csv", "1\n2\n4\n");
    let windows = |function: &str| format!("{function}(TABLE t, DESCRIPTOR(p), INTERVAL '1' DAY)");
    let (tumble, session) = (windows("TUMBLE"), windows("SESSION"));
    for parallelism in [1, 3] {
        scripts.changes(&format!("SET 'parallelism.default' = '{parallelism}'"));
        for query in [
            format!("SELECT SUM(a) AS a FROM {tumble} GROUP BY window_start, window_end"),
            format!("SELECT SUM(a) AS a FROM {session} GROUP BY window_start, window_end"),
            "SELECT SUM(a) AS a FROM t GROUP BY TUMBLE(p, INTERVAL '1' DAY)".to_owned(),
            format!(
                "SELECT a FROM {tumble} QUALIFY ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY a) <= 3"
            ),
            "SELECT l.a FROM t l LEFT JOIN t r ON l.a = r.a + 9 AND l.p BETWEEN r.p AND r.p + INTERVAL '1' DAY"
                .to_owned(),
        ] {
            assert_eq!(scripts.rows(&format!("SELECT SUM(a) FROM ({query})")), ["7"], "{query}");
        }
    }
}

#[test]
fn processing_time_window_time_is_not_a_grouping_key_and_can_be_windowed_again() {
    let mut scripts = Scripts::new("");
    scripts.table("t", "a INT, p AS PROCTIME()", "csv", "1\n");
    let plan = scripts.changes(
        "CREATE VIEW v AS SELECT window_time AS wt, SUM(a) AS s
         FROM TUMBLE(TABLE t, DESCRIPTOR(p), INTERVAL '1' SECOND) GROUP BY window_start, window_end, window_time;
         EXPLAIN SELECT SUM(s) FROM TUMBLE(TABLE v, DESCRIPTOR(wt), INTERVAL '2' SECOND)
         GROUP BY window_start, window_end",
    );
    let plan = plan.concat();
    assert!(plan.contains("time_col=[wt]") && !plan.contains("groupBy=[window_time]"), "{plan}");
}

#[test]
fn rows_in_transit_are_not_late_for_their_processing_time_windows() {
    let mut scripts = Scripts::new(
        "CREATE TABLE t (a INT, p AS PROCTIME())
         WITH ('connector' = 'datagen', 'number-of-rows' = '3000', 'rows-per-second' = '10000');
         CREATE VIEW w AS SELECT * FROM TUMBLE(TABLE t, DESCRIPTOR(p), INTERVAL '0.01' SECOND);
         CREATE VIEW counts AS
         SELECT window_start, window_end, COUNT(*) AS n FROM w GROUP BY window_start, window_end, MOD(a, 10);
         SET 'parallelism.default' = '3'",
    );
    for query in [
        "SELECT SUM(n) AS n FROM counts GROUP BY window_start, window_end",
        "SELECT n FROM counts QUALIFY ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY n) <= 99",
        "SELECT 1 AS n FROM w QUALIFY ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY a) <= 9999",
    ] {
        assert_eq!(scripts.rows(&format!("SELECT SUM(n) FROM ({query})")), ["3000"], "{query}");
    }
    scripts.assert_fails(
        "SELECT COUNT(*) FROM w JOIN t ON w.a = t.a GROUP BY window_start, window_end",
        "apply the window after the join",
    );
}
