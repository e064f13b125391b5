//! Formats the status of materialized and plain tables for the command line.

use streamkeeper_cluster::TableReport;
use streamkeeper_text::one_line;

use crate::output::numbers::{count, format_size};

/// Formats the tables that `list` prints below the jobs.
pub(super) fn format_reports(tables: &[TableReport]) -> String {
    let (plain, materialized): (Vec<_>, Vec<_>) = tables.iter().partition(|table| table.is_plain);
    format_section("MATERIALIZED TABLE", &format!("{:>8}  {:>8}", "AGE", "LAG"), &materialized)
        + &format_section("PLAIN TABLE", "JOB", &plain)
}

/// Formats tables of one kind. The last columns have a plain table's job, or else the age and the lag.
fn format_section(title: &str, last_columns: &str, tables: &[&TableReport]) -> String {
    if tables.is_empty() {
        return String::new();
    }

    let line = |[name, state, rows, size, last]: [&str; 5]| {
        format!("{name:32}  {state:12}  {rows:>13}  {size:>9}  {last}\n")
    };
    let mut lines = "\n".to_owned() + &line([title, "STATE", "ROWS", "SIZE", last_columns]);
    for TableReport { status: table, stale, refreshing, is_plain, .. } in tables {
        let seconds = |ms: f64| format!("{:.1} s", ms / 1e3);
        let numbers = [
            table.rows.map(count),
            table.bytes.map(format_size),
            table.age_ms.map(|ms| seconds(ms as f64)),
            table.lag_ms.map(|ms| seconds(ms as f64)),
        ];
        let [rows, size, age, lag] = numbers.map(|number| number.unwrap_or_else(|| "-".to_owned()));
        let last = if *is_plain { table.jobid.clone() } else { format!("{age:>8}  {lag:>8}") };
        lines += &line([&one_line(&table.table.to_string()), &table.state, &rows, &size, &last]);
        for (label, text) in
            [("problem", &table.problem), ("stale", stale), ("recomputed by job", refreshing)]
        {
            lines.extend(text.as_ref().map(|text| format!("{:32}  {label}: {}\n", "", one_line(text))));
        }
    }
    lines
}
