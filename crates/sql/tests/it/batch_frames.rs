//! Compares OVER frames, LAG and LEAD with reference implementations on random rows, mostly in batch mode.

use crate::script_support::Scripts;
use crate::window::Random;

const ROWS: usize = 30;

/// Creates a session with the table `t (id, k, back)`. Also returns the values of `k`, in multiples of 0.25,
/// and of `back`. Some values are NULL.
fn session_with_random_table(seed: u64) -> (Scripts, Vec<Option<i64>>, Vec<Option<i64>>) {
    let mut random = Random(seed);
    let mut column = |count: u64, min_value: i64| -> Vec<Option<i64>> {
        (0..ROWS).map(|_| (random.below(5) > 0).then(|| random.below(count) as i64 + min_value)).collect()
    };
    let keys = column(40, -10);
    let backs = column(7, -2);

    let json = |value: Option<f64>| value.map_or("null".to_owned(), |value| value.to_string());
    let line = |id: usize| {
        let k = json(keys[id].map(|k| k as f64 / 4.0));
        let back = json(backs[id].map(|back| back as f64));
        format!("{{\"id\":{id},\"k\":{k},\"back\":{back}}}\n")
    };

    let mut scripts = Scripts::new("SET 'execution.runtime-mode' = 'batch'");
    scripts.table("t", "id INT, k DECIMAL(6, 2), back INT", "json", &(0..ROWS).map(line).collect::<String>());
    (scripts, keys, backs)
}

fn sorted(rows: impl Iterator<Item = String>) -> Vec<String> {
    let mut rows: Vec<String> = rows.collect();
    rows.sort();
    rows
}

/// The SQL of a frame bound whose offset is given in multiples of 0.25. `None` means unbounded.
fn frame_bound_sql(quarters: Option<i64>, unbounded: &str, distance: fn(i64) -> String) -> String {
    match quarters {
        None => format!("UNBOUNDED {unbounded}"),
        Some(0) => "CURRENT ROW".to_owned(),
        Some(quarters) => {
            format!("{} {}", distance(quarters.abs()), if quarters < 0 { "PRECEDING" } else { "FOLLOWING" })
        }
    }
}

#[test]
fn range_frame_holds_rows_within_its_offsets_and_null_keys_match_only_nulls() {
    const FRAMES: [(Option<i64>, Option<i64>); 6] = [
        (Some(-6), Some(0)),
        (Some(-4), Some(9)),
        (Some(3), None),
        (None, Some(-5)),
        (Some(2), Some(7)),
        (Some(-9), Some(-1)),
    ];
    type Distance = fn(i64) -> String;
    let types: [(&str, Distance); 4] = [
        ("k", |quarters| (quarters as f64 / 4.0).to_string()),
        ("CAST(k AS DOUBLE)", |quarters| (quarters as f64 / 4.0).to_string()),
        ("CAST(k * 4 AS INT)", |quarters| format!("{quarters}.0")),
        ("TIMESTAMPADD(SECOND, CAST(k * 4 AS INT), TIMESTAMP '2026-01-01 00:00:00.000001')", |quarters| {
            format!("INTERVAL '{quarters}' SECOND")
        }),
    ];
    for (seed, (key, distance)) in (1..).zip(types) {
        let (mut scripts, keys, _) = session_with_random_table(seed);
        for (direction, sign) in [("ASC", 1), ("DESC", -1)] {
            for (nulls, null_position) in [("FIRST", -1_000), ("LAST", 1_000)] {
                let call = |(start, end)| {
                    let start = frame_bound_sql(start, "PRECEDING", distance);
                    let end = frame_bound_sql(end, "FOLLOWING", distance);
                    format!(
                        "COUNT(*) OVER (ORDER BY v {direction} NULLS {nulls} RANGE BETWEEN {start} AND {end})"
                    )
                };
                let position = |key: &Option<i64>| key.map_or(null_position, |key| key * sign);
                let count = |current_key: &Option<i64>, (start, end): (Option<i64>, Option<i64>)| {
                    let edge = |offset: i64| position(current_key) + offset;
                    let is_inside = |at: &i64| {
                        start.is_none_or(|start| *at >= edge(start)) && end.is_none_or(|end| *at <= edge(end))
                    };
                    keys.iter().map(position).filter(is_inside).count().to_string()
                };
                let row = |(id, current_key)| {
                    format!("{id}, {}", FRAMES.map(|frame| count(current_key, frame)).join(", "))
                };
                let query =
                    format!("SELECT id, {} FROM (SELECT id, {key} AS v FROM t)", FRAMES.map(call).join(", "));
                assert_eq!(scripts.rows(&query), sorted(keys.iter().enumerate().map(row)), "{query}");
            }
        }
    }
}

#[test]
fn lag_and_lead_use_the_offset_of_each_row() {
    let (mut scripts, _, backs) = session_with_random_table(9);
    let shifted = |id: usize, direction: i64| match backs[id].map(|back| id as i64 + back * direction) {
        None => "null".to_owned(),
        Some(at) => (if (0..ROWS as i64).contains(&at) { at } else { -1 }).to_string(),
    };
    assert_eq!(
        scripts.rows(
            "SELECT id, LAG(id, back, -1) OVER w, LEAD(id, back, -1) OVER w FROM t WINDOW w AS (ORDER BY id)"
        ),
        sorted((0..ROWS).map(|id| format!("{id}, {}, {}", shifted(id, -1), shifted(id, 1))))
    );
}

#[test]
fn fractional_offset_is_allowed_only_in_a_numeric_range_frame() {
    let (mut scripts, ..) = session_with_random_table(1);
    let count = |start: &str| {
        format!("SELECT id, COUNT(*) OVER (ORDER BY k RANGE BETWEEN {start} AND 1 FOLLOWING) FROM t")
    };
    assert_eq!(scripts.rows(&count("-0.5 FOLLOWING")), scripts.rows(&count("0.5 PRECEDING")));
    scripts.assert_fails(
        "SELECT COUNT(*) OVER (ORDER BY k ROWS 1.5 PRECEDING) FROM t",
        "needs a number of rows",
    );
    let plan = scripts.changes(
        "EXPLAIN SELECT COUNT(*) OVER (ORDER BY k RANGE BETWEEN 0.05 PRECEDING AND 2 FOLLOWING) FROM t",
    );
    assert!(plan[0].contains("RANGE BETWEEN 0.05 PRECEDING AND 2.00 FOLLOWING"), "{plan:?}");
}

#[test]
fn streaming_top_n_with_a_column_limit_matches_batch_mode() {
    let (mut scripts, ..) = session_with_random_table(3);
    for (order, bound) in [("id DESC", "n <= back"), ("k, id", "back > n"), ("k DESC, id", "n = back")] {
        let query = format!(
            "SELECT id, n FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY MOD(id, 7) ORDER BY {order}) AS n FROM t) WHERE {bound}"
        );
        let expected = scripts.rows(&format!("SET 'execution.runtime-mode' = 'batch'; {query}"));
        assert!(!expected.is_empty(), "{query}");
        assert_eq!(scripts.rows(&format!("SET 'execution.runtime-mode' = 'streaming'; {query}")), expected);
    }
}

#[test]
fn floating_point_over_aggregate_is_unaffected_by_rows_outside_its_frame() {
    // Frames without an outlier hold small integers, whose sums are exact in any order.
    let value = |id: usize| match id {
        3 => 1e300,
        150 => -1e20,
        _ => (id * id % 11) as f64,
    };
    let rows = 400;
    let mut scripts = Scripts::new("SET 'parallelism.default' = '1'");
    let lines: String = (0..rows).map(|id| format!("{id},{:e}\n", value(id))).collect();
    scripts.table("t", "id INT, x DOUBLE", "csv", &lines);
    for (unit, preceding, following) in
        [("ROWS", 1, 0), ("ROWS", 70, 20), ("RANGE", 9, 30), ("ROWS", 0, rows)]
    {
        let frame = |id: usize| id.saturating_sub(preceding)..rows.min(id + following + 1);
        let has_no_outlier = |id: &usize| frame(*id).all(|row| value(row).abs() < 11.0);
        let expected = (0..rows).filter(has_no_outlier).map(|id| {
            let sum = frame(id).map(value).sum::<f64>();
            let count = frame(id).len() as f64;
            let scaled_variance = frame(id).map(|row| value(row).powi(2)).sum::<f64>() * count - sum * sum;
            format!("{id}, {sum:?}, {:?}, {scaled_variance}", sum / count)
        });
        let query = format!(
            "SELECT id, s, a, CAST(v * n * n + 0.5 AS BIGINT) FROM (SELECT id, SUM(x) OVER w s, AVG(x) OVER w a, \
             VAR_POP(x) OVER w v, COUNT(*) OVER w n, MAX(ABS(x)) OVER w m FROM t \
             WINDOW w AS (ORDER BY id {unit} BETWEEN {preceding} PRECEDING AND {following} FOLLOWING)) WHERE m < 11"
        );
        assert_eq!(scripts.rows(&query), sorted(expected), "{query}");
    }
}

#[test]
fn a_streaming_lag_uses_the_offset_of_each_row() {
    let mut scripts = Scripts::new("");
    scripts.table("t", "id INT, back INT", "csv", "1,2\n2,2\n3,2\n4,0\n5,1\n");
    assert_eq!(
        scripts.rows("SELECT id, LAG(id, back, -1) OVER (ORDER BY id) FROM t"),
        ["1, -1", "2, -1", "3, 1", "4, 4", "5, 4"]
    );
}

#[test]
fn a_streaming_lag_fails_if_its_offset_reaches_a_discarded_row() {
    let mut scripts = Scripts::new("");
    scripts.table("t", "id INT, back INT, arrival AS PROCTIME()", "csv", "1,1\n2,1\n3,1\n4,3\n");
    let error = scripts.try_rows("SELECT id, LAG(id, back, -1) OVER (ORDER BY arrival) FROM t").unwrap_err();
    assert!(error.contains("the offset of LAG has grown from 1 to 3"), "{error}");
}
