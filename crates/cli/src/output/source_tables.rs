//! Formats the phase, rows and lag of a job's CDC tables.

use streamkeeper_mirror::short_name;

use super::numbers::count;
use super::results::grid;

/// One row of [`format()`].
pub(crate) fn row(table: &str, phase: &str, rows: u64, lag_ms: u64) -> Vec<String> {
    vec![
        short_name(table).to_owned(),
        phase.to_owned(),
        count(rows),
        format!("{:.1} s", lag_ms as f64 / 1000.0),
    ]
}

pub(crate) fn format(rows: &[Vec<String>]) -> String {
    let table = grid::table(&["table", "phase", "rows", "lag"].map(str::to_owned), rows);
    table.trim_end_matches(&grid::row_count_footer(rows.len() as u64)).to_owned()
}
