//! Compares each query's rows with Flink's recorded results, at parallelism 1 and 2.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use crate::support::{assert_rows, data_path, lines, repository_root, rows, succeed};

fn script(suite: &str, query: &str, input: &Path, sink: &str) -> String {
    let queries = data_path(&format!("{suite}/queries"));
    let read = |name: &str| lines(&queries.join(format!("{name}.sql"))).join("\n");
    let text = format!("{}\n{}", read("ddl"), read(query));
    let placeholders = [
        ("${IN}", input.display().to_string()),
        ("${FMT}", "csv".into()),
        ("${SINK}", sink.into()),
        ("${MODE}", "streaming".into()),
        ("${CKPT}", "200ms".into()),
        ("${P}", "1".into()),
        ("${NAME}", query.into()),
    ];
    placeholders.iter().fold(text, |text, (from, to)| text.replace(from, to))
}

fn with_parallelism(sql: &str, parallelism: usize) -> String {
    sql.replace("'parallelism.default' = '1'", &format!("'parallelism.default' = '{parallelism}'"))
}

fn check_files(suite: &str, query: &str, input: &Path) {
    let answer = |extension: &str| data_path(&format!("{suite}/answers/{query}.{extension}"));
    for parallelism in streamkeeper_test_rounds::sample([2, 1], 2) {
        let out = tempfile::tempdir().expect("temp dir");
        let sink = format!(
            "'connector' = 'filesystem', 'path' = 'file://{}', 'format' = 'csv'",
            out.path().display()
        );
        succeed(&with_parallelism(&script(suite, query, input, &sink), parallelism), &["--quiet"]);
        let name = format!("{suite} {query} at {parallelism}");
        let rows = rows(out.path());
        if answer("xxh3").exists() {
            // The expected result is too large to store, so compare its row count and the XXH3-128 of its
            // sorted rows.
            let digest = xxhash_rust::xxh3::xxh3_128(rows.join("\n").as_bytes());
            assert_eq!(format!("{} {digest:032x}", rows.len()), lines(&answer("xxh3"))[0], "{name}");
        } else {
            let gz = answer("csv.gz");
            assert_rows(&name, &rows, &lines(&if gz.exists() { gz } else { answer("csv") }));
        }
    }
}

fn check_nexmark_query(query: &str) {
    check_files("nexmark", query, &data_path("nexmark"));
}

fn check_flights_query(query: &str) {
    check_files("flights", query, &repository_root().join("examples/flights/data"));
}

#[test]
fn nexmark_q0_matches_flink() {
    check_nexmark_query("q0");
}

#[test]
fn nexmark_q1_matches_flink() {
    check_nexmark_query("q1");
}

#[test]
fn nexmark_q2_matches_flink() {
    check_nexmark_query("q2");
}

#[test]
fn nexmark_q5_matches_flink() {
    check_nexmark_query("q5");
}

#[test]
fn nexmark_q7_as_window_join_matches_flink() {
    check_nexmark_query("q7w");
}

#[test]
fn nexmark_q8_matches_flink() {
    check_nexmark_query("q8");
}

#[test]
fn nexmark_q12_matches_flink() {
    check_nexmark_query("q12");
}

#[test]
fn nexmark_cumulate_matches_flink() {
    check_nexmark_query("cumul");
}

#[test]
fn flights_hourly_matches_flink() {
    check_flights_query("f1");
}

#[test]
fn flights_top_carriers_matches_flink() {
    check_flights_query("f2");
}

#[test]
fn flights_alerts_with_weather_matches_flink() {
    check_flights_query("f3");
}

/// Groups printed changes by key, preserving their order. The print sink's subtask prefix is removed.
fn changes_by_key(printed: &str) -> HashMap<String, Vec<String>> {
    let mut by_key: HashMap<String, Vec<String>> = HashMap::new();
    for line in printed.lines() {
        let change = line.split_once("> ").map_or(line, |(_, change)| change);
        let (_, fields) = change.split_once('[').expect("line should be a changelog entry");
        let key = fields.split([',', ']']).next().expect("change should have a key");
        by_key.entry(key.to_owned()).or_default().push(change.to_owned());
    }
    by_key
}

/// Applies a printed changelog, and returns the final rows as CSV.
fn final_state(printed: &str) -> Vec<String> {
    let mut rows: BTreeMap<String, i64> = BTreeMap::new();
    for change in changes_by_key(printed).into_values().flatten() {
        let (kind, fields) = change.split_once('[').expect("line should be a changelog entry");
        let row = fields.trim_end_matches(']').replace(", ", ",");
        *rows.entry(row).or_default() += if kind.starts_with('+') { 1 } else { -1 };
    }
    let remaining = rows.into_iter().filter(|(_, count)| *count != 0);
    remaining
        .flat_map(|(row, count)| {
            std::iter::repeat_n(row, usize::try_from(count).expect("row count should not be negative"))
        })
        .collect()
}

fn check_changelog(query: &str, compare_each_change: bool) {
    let answers = data_path("nexmark/answers");
    let expected = lines(&answers.join(format!("{query}.csv.gz")));
    for parallelism in [1, 2] {
        let sql = with_parallelism(
            &script("nexmark", query, &data_path("nexmark"), "'connector' = 'print'"),
            parallelism,
        );
        let printed = succeed(&sql, &["--quiet"]);
        let unquoted: Vec<String> = expected.iter().map(|row| row.replace('"', "")).collect();
        let mut unquoted = unquoted;
        unquoted.sort_unstable();
        assert_rows(&format!("{query} at {parallelism}"), &final_state(&printed), &unquoted);
        if compare_each_change {
            let flink = lines(&answers.join(format!("{query}.changelog.gz"))).join("\n");
            let ours = changes_by_key(&printed);
            let flink = changes_by_key(&flink);
            assert_eq!(ours.len(), flink.len(), "{query}: number of keys");
            for (key, changes) in flink {
                assert_eq!(ours.get(&key), Some(&changes), "{query}: changes of {key}");
            }
        }
    }
}

#[test]
fn nexmark_q3_changelog_matches_flink() {
    check_changelog("q3", false);
}

#[test]
fn nexmark_count_per_bidder_changelog_matches_flink() {
    check_changelog("agg", true);
}

#[test]
fn nexmark_word_count_changelog_matches_flink() {
    check_changelog("wordcount", false);
}
