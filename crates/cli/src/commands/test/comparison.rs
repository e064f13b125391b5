//! Compares an expectation with the actual rows. The order of rows does not matter, but their number does.

use std::cmp::Ordering;

use super::file::Replacement;
use super::grid::{Cell, format_rows};

/// Maximum number of rows that a difference shows.
const MAX_SHOWN_ROWS: usize = 40;

/// An expectation that does not hold.
pub(super) struct Mismatch {
    /// The location and the difference, for the user.
    pub(super) message: String,
    /// The expectation that would hold.
    pub(super) replacement: Replacement,
}

/// Sorts rows for display: numbers by value, before other text.
pub(super) fn sort_rows(rows: &mut [Vec<Cell>]) {
    rows.sort_by(|left, right| compare_rows(left, right));
}

fn compare_rows(left: &[Cell], right: &[Cell]) -> Ordering {
    let number = |cell: &Cell| cell.as_ref().and_then(|text| text.parse().ok()).unwrap_or(f64::INFINITY);
    let compare =
        |(left, right): (&Cell, &Cell)| number(left).total_cmp(&number(right)).then_with(|| left.cmp(right));
    left.iter().zip(right).map(compare).find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

/// Formats the difference of two sorted lists of rows. `-` marks a missing row, and `+` an unexpected one.
pub(super) fn format_difference(columns: &[String], expected: &[Vec<Cell>], actual: &[Vec<Cell>]) -> String {
    let mut marked = Vec::new();
    let (mut expected, mut actual) = (expected.iter().peekable(), actual.iter().peekable());
    loop {
        let order = match (expected.peek(), actual.peek()) {
            (Some(left), Some(right)) => compare_rows(left, right),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => break,
        };
        marked.extend(match order {
            Ordering::Less => expected.next().map(|row| ('-', row)),
            Ordering::Greater => actual.next().map(|row| ('+', row)),
            Ordering::Equal => expected.next().and(actual.next()).map(|row| (' ', row)),
        });
    }

    let total = marked.len();
    if total > MAX_SHOWN_ROWS {
        marked.retain(|(mark, _)| *mark != ' ');
        marked.truncate(MAX_SHOWN_ROWS);
    }
    let lines = format_rows(columns, marked.iter().map(|(_, row)| *row));
    let marks = std::iter::once(' ').chain(marked.iter().map(|(mark, _)| *mark));
    let mut lines = Vec::from_iter(marks.zip(lines).map(|(mark, line)| format!("{mark} {line}")));
    if marked.len() < total {
        lines.push(format!("  and {} more rows", total - marked.len()));
    }
    lines.join("\n")
}
