//! Compares the results of short queries with Flink's: `tests/data/queries/*.case`.
//!
//! `differences.txt` must list exactly the queries whose results differ, each with the reason and our result.
//! `UPDATE_EXPECT=1` regenerates our results, but not the reasons. With `=> in the end` in place of `=>`,
//! only the final rows must match, because the intermediate updates depend on batch sizes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Output;

use crate::support::{command, data_path, run};

/// One case in a file: a `== name` line, and the lines up to the next case.
struct Case {
    name: String,
    text: String,
}

fn parse_cases(text: &str) -> Vec<Case> {
    let parse_case = |part: &str| {
        let (name, text) = part.split_once('\n')?;
        Some(Case { name: name.trim().to_owned(), text: text.trim_end().to_owned() })
    };
    format!("\n{text}").split("\n== ").skip(1).filter_map(parse_case).collect()
}

/// Splits printed output into changelog entries, and sorts them. An entry ends where the next one starts,
/// because values can span lines.
fn sorted_changes(text: &str) -> Vec<String> {
    let mut changes: Vec<String> = Vec::new();
    for line in text.lines() {
        let line = line
            .split_once("> ")
            .filter(|(task, _)| task.parse::<u32>().is_ok())
            .map_or(line, |(_, row)| row);
        let starts_entry = ["+I[", "-U[", "+U[", "-D["].iter().any(|kind| line.starts_with(kind));
        match changes.last_mut() {
            Some(last) if !starts_entry => {
                last.push('\n');
                last.push_str(line);
            }
            _ if starts_entry => changes.push(line.to_owned()),
            _ => {}
        }
    }
    changes.sort_unstable();
    changes
}

/// Applies a changelog, and returns the final rows.
fn final_rows(changes: &[String]) -> BTreeMap<&str, i32> {
    let mut rows = BTreeMap::new();
    for change in changes {
        *rows.entry(&change[2..]).or_default() += if change.starts_with('+') { 1 } else { -1 };
    }
    rows.retain(|_, count| *count != 0);
    rows
}

/// Applies a changelog, and formats the final rows, one per line.
fn format_final_rows(changes: &[String]) -> String {
    let rows = final_rows(changes);
    let lines = rows
        .iter()
        .flat_map(|(row, count)| std::iter::repeat_n(format!("+I{row}"), count.unsigned_abs() as usize));
    lines.collect::<Vec<_>>().join("\n")
}

/// Whether two results agree. With two inputs or several tasks, row order and intermediate updates are
/// nondeterministic, so equal final rows suffice.
fn results_agree(ours: &[String], flink: &[String], is_nondeterministic: bool) -> bool {
    ours == flink || (is_nondeterministic && final_rows(ours) == final_rows(flink))
}

/// Escapes control characters as the case files do.
fn escape_control_chars(text: &[u8]) -> String {
    let mut out = String::new();
    for c in String::from_utf8_lossy(text).chars() {
        match c {
            '\n' | '\t' => out.push(c),
            c if c.is_control() => write!(out, "\\x{:02X}", c as u32).expect("String write cannot fail"),
            c => out.push(c),
        }
    }
    out
}

fn execute(sql: &str, parallelism: usize) -> Output {
    let mut command = command(&["--quiet", "-p", &parallelism.to_string()]);
    command.current_dir(data_path("queries"));
    run(command, sql)
}

/// Runs all queries in one process and returns their changes. Each query uses its own database, whose name is
/// printed before the query's rows.
fn run_queries(queries: &[(&str, &str)], parallelism: usize) -> BTreeMap<String, Vec<String>> {
    let mut script = String::new();
    for (name, sql) in queries {
        write!(script, "RESET;\nCREATE DATABASE {name};\nUSE {name};\nSHOW CURRENT DATABASE;\n{sql}\n")
            .expect("String write cannot fail");
    }

    let output = execute(&script, parallelism);
    let printed = escape_control_chars(&output.stdout);

    let mut results = BTreeMap::new();
    let mut rest = printed.as_str();
    for (i, (name, _)) in queries.iter().enumerate() {
        let marker = |name: &str| format!(" {name} |\n");
        let begin = rest.find(&marker(name)).unwrap_or(rest.len());
        rest = &rest[begin..];
        let end = queries.get(i + 1).and_then(|(next, _)| rest.find(&marker(next))).unwrap_or(rest.len());
        // Skip the borders of the table that shows the next database name.
        let rows = rest[..end].lines().filter(|line| !line.starts_with("+-") && !line.starts_with('|'));
        results.insert((*name).to_owned(), sorted_changes(&rows.collect::<Vec<_>>().join("\n")));
        rest = &rest[end..];
    }

    let completed = results.iter().filter(|(_, rows)| !rows.is_empty()).count();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "after {completed} of {} queries: {stderr}", queries.len());
    results
}

/// The first line of the error, if the query fails.
fn first_error_line(sql: &str) -> Option<String> {
    let output = execute(sql, 1);
    let stderr = escape_control_chars(&output.stderr);
    let error = stderr.lines().find(|line| line.starts_with("error"));
    (!output.status.success()).then(|| error.unwrap_or("error: without a word").to_owned())
}

/// Covers windows over updated, deleted and late rows, and deleted versions. The result for an event time
/// must not depend on rows that arrive after that time.
#[test]
fn event_time_results_over_updates_do_not_depend_on_input_speed() {
    let text =
        std::fs::read_to_string(data_path("queries/changing_times.case")).expect("file should be readable");
    let cases = parse_cases(&text);
    let cases: Vec<(&str, &str, Vec<String>)> = cases
        .iter()
        .map(|case| {
            let (sql, answer) = case.text.split_once("\n=>\n").expect("case should have an expected result");
            (case.name.as_str(), sql, sorted_changes(answer))
        })
        .collect();
    assert!(cases.len() > 20, "{} queries", cases.len());
    for (rate, parallelism) in streamkeeper_test_rounds::sample([(4_000, 3), (1_000, 1)], 2) {
        let file = "'connector'='filesystem'";
        let paced = |sql: &str| sql.replace(file, &format!("{file},'source.max-rows-per-second'='{rate}'"));
        let slow: Vec<(&str, String)> = cases.iter().map(|(name, sql, _)| (*name, paced(sql))).collect();
        let slow: Vec<(&str, &str)> = slow.iter().map(|(name, sql)| (*name, sql.as_str())).collect();
        let ours = run_queries(&slow, parallelism);
        for (name, _, flink) in &cases {
            let ours = &ours[*name];
            assert!(
                results_agree(ours, flink, true),
                "{name} at {rate} rows/s, with {parallelism} tasks: {ours:#?}"
            );
        }
    }
}

/// Keywords that give a query two inputs. Subqueries become joins.
const TWO_INPUT_KEYWORDS: [&str; 11] = [
    " JOIN ",
    " UNION ",
    " INTERSECT ",
    " EXCEPT ",
    "LATERAL",
    "EXISTS (",
    "IN (SELECT",
    "= (SELECT",
    "> (SELECT",
    ", (SELECT",
    "ANY (SELECT",
];

/// Functions that depend on row order, which matches the file only at parallelism 1.
const ORDER_SENSITIVE_FUNCTIONS: [&str; 5] =
    ["LISTAGG", "ARRAY_AGG", "ARRAYAGG", "FIRST_VALUE", "LAST_VALUE"];

#[test]
fn short_queries_match_flink_except_for_listed_differences() {
    let mut cases = Vec::new();
    for file in std::fs::read_dir(data_path("queries")).expect("directory should be readable") {
        let path = file.expect("directory entry should be readable").path();
        if path.extension().is_some_and(|extension| extension == "case") {
            cases.extend(parse_cases(&std::fs::read_to_string(path).expect("file should be readable")));
        }
    }
    cases.sort_by(|a, b| a.name.cmp(&b.name));

    let cases: Vec<(&str, &str, Vec<String>, bool)> = cases
        .iter()
        .map(|case| {
            if let Some((sql, answer)) = case.text.split_once("\n=> in the end\n") {
                return (case.name.as_str(), sql, sorted_changes(answer), true);
            }
            let (sql, answer) =
                case.text.split_once("\n=>\n").unwrap_or((case.text.trim_end_matches("\n=>"), ""));
            (case.name.as_str(), sql, sorted_changes(answer), false)
        })
        .collect();
    assert!(cases.len() > 500, "{} queries", cases.len());

    let path = data_path("queries/differences.txt");
    let text = std::fs::read_to_string(&path).expect("file should be readable");
    let (head, _) = text.split_once("== ").unwrap_or((&text, ""));
    let listed = parse_cases(&text);
    let listed: BTreeMap<&str, (&str, &str)> = listed
        .iter()
        .map(|case| (case.name.as_str(), case.text.split_once('\n').unwrap_or((&case.text, ""))))
        .collect();
    let fails = |name: &str| listed.get(name).is_some_and(|(_, ours)| ours.starts_with("error"));

    let runnable: Vec<(&str, &str)> =
        cases.iter().filter(|(name, ..)| !fails(name)).map(|(name, sql, ..)| (*name, *sql)).collect();
    let serial_results = run_queries(&runnable, 1);
    let parallel_results = run_queries(&streamkeeper_test_rounds::sample(runnable.iter().copied(), 8), 2);
    let mut differences = head.to_owned();
    let mut mismatches = String::new();
    for (name, sql, flink, final_rows_only) in &cases {
        let answer = if fails(name) {
            first_error_line(sql)
        } else {
            let is_nondeterministic =
                *final_rows_only || TWO_INPUT_KEYWORDS.iter().any(|word| sql.contains(word));
            let serial = &serial_results[*name];
            if let Some(parallel) = parallel_results.get(*name)
                && !ORDER_SENSITIVE_FUNCTIONS.iter().any(|word| sql.contains(word))
                && !results_agree(parallel, serial, true)
            {
                writeln!(mismatches, "{name}: with two tasks {parallel:#?}\nwith one {serial:#?}")
                    .expect("String write cannot fail");
            }
            if results_agree(serial, flink, is_nondeterministic) {
                None
            } else if is_nondeterministic {
                Some(format_final_rows(serial))
            } else {
                Some(serial.join("\n"))
            }
        };
        match (answer, listed.get(name)) {
            (None, None) => {}
            (None, Some(_)) => writeln!(mismatches, "{name}: agrees with Flink now; take it off the list")
                .expect("String write cannot fail"),
            (Some(answer), difference) => {
                let (reason, expected) = difference.copied().unwrap_or(("why?", ""));
                if answer != expected {
                    writeln!(mismatches, "{name}: {answer}\nFlink: {}", flink.join("\n"))
                        .expect("String write cannot fail");
                }
                write!(differences, "== {name}\n{reason}\n{answer}\n\n").expect("String write cannot fail");
            }
        }
    }
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(&path, differences).expect("file should be written");
    } else {
        assert!(mismatches.is_empty(), "{mismatches}");
    }
}
