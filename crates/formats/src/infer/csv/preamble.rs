//! Finds a table below a preamble, such as the account details and notes of a bank statement.
//!
//! The preamble can have more lines than the table, so the most frequent width does not identify the rows.

use streamkeeper_types::text::number::trim;

use super::header::{looks_like_names, names_typed_columns};
use crate::csv::{MAX_HEADER_SEARCH_RECORDS, Records};

/// The number of rows that confirm a header.
const MAX_CONFIRMING_ROWS: usize = 20;
/// The number of rows that must confirm a header if all columns are strings.
const MIN_UNTYPED_ROWS: usize = 20;

/// The number of records above the header, or 0 if the file has no preamble.
///
/// Each line of a preamble has at most two thirds as many values as the header. The first table wins, unless it
/// is a summary of one row.
pub(super) fn length(records: &Records) -> usize {
    let mut widest = 0;
    let mut summary = None;
    let first = usize::from(starts_with_placeholders(records));
    for at in first..records.len().min(MAX_HEADER_SEARCH_RECORDS) {
        let width = value_count(records, at);
        if width > 1 && width * 2 >= widest * 3 {
            match confirming_rows(records, at) {
                0 => {}
                1 => summary = Some(at),
                _ => return at,
            }
        }
        widest = widest.max(width);
    }
    summary.unwrap_or(0)
}

/// Whether a title is below the names `Column1`, `Column2`, …, which Excel adds when it imports a text file.
fn starts_with_placeholders(records: &Records) -> bool {
    let is_placeholder = |(at, name): (usize, &[u8])| name == format!("Column{}", at + 1).as_bytes();
    records.len() > 2 && value_count(records, 1) == 1 && records.get(0).enumerate().all(is_placeholder)
}

fn value_count(records: &Records, at: usize) -> usize {
    records.get(at).filter(|field| !trim(field).is_empty()).count()
}

/// The number of rows that confirm the record `at` as their header.
fn confirming_rows(records: &Records, at: usize) -> usize {
    let record: Vec<&[u8]> = records.get(at).collect();
    let is_value = |field: &&[u8]| {
        let text = String::from_utf8_lossy(trim(field));
        !text.is_empty() && !text.contains(char::is_alphabetic) && text != "#" || text.ends_with([':', '：'])
    };
    if record.iter().any(is_value) {
        return 0;
    }

    let is_row = |row: &usize| {
        value_count(records, *row) > 1 && records.filled_width(*row) <= records.filled_width(at)
    };
    let count = (at + 1..records.len()).take_while(is_row).take(MAX_CONFIRMING_ROWS).count();
    let end = at + 1 + count;
    let is_confirmed = names_typed_columns(records, at, at + 1..end)
        || count >= MIN_UNTYPED_ROWS && looks_like_names(&record, records, at, end);
    if is_confirmed { count } else { 0 }
}
