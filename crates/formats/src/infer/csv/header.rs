//! Detects which record of a CSV file is the header.

use std::ops::Range;

use streamkeeper_types::text::notation::{DateOrder, Notation};
use streamkeeper_types::text::number::trim;

use crate::csv::{Records, count_titles, is_missing_marker, is_row_of_units};
use crate::value_types::TypeCandidates;

/// The number of leading records that are tested as a header, unless the file has a preamble.
const MAX_CANDIDATES: usize = 20;
/// The number of records below a header candidate that are sampled for column types.
const TYPE_SAMPLE_RECORDS: usize = 1_000;
/// Maximum plausible length of a column name.
const MAX_NAME_CHARS: usize = 64;
/// The numbers that may be years in a header.
const PLAUSIBLE_YEARS: Range<u32> = 1700..2200;
/// Maximum distance between the years of neighboring columns.
const MAX_YEAR_STEP: u32 = 50;

/// The number and date notations to try, the standard one first.
const NOTATIONS: [Notation; 3] = [
    Notation { decimal: None, dates: None },
    Notation { decimal: Some(b','), dates: Some(DateOrder::Dmy) },
    Notation { decimal: Some(b'.'), dates: Some(DateOrder::Mdy) },
];

/// The column types of the rows below a header candidate.
struct ColumnTypesBelow(Vec<(TypeCandidates, Notation)>);

impl ColumnTypesBelow {
    fn from_rows(records: &Records, rows: Range<usize>, width: usize) -> Self {
        let mut plain = Vec::new();
        let mut column = |column: usize| {
            let mut seen = |notation: Notation| {
                let mut seen = TypeCandidates::default();
                let fields =
                    rows.clone().take(TYPE_SAMPLE_RECORDS).filter_map(|at| records.field(at, column));
                fields
                    .filter(|field| !is_missing_marker(field))
                    .for_each(|field| seen.add_localized(field, notation, &mut plain));
                (seen, notation)
            };
            let mut found = NOTATIONS.iter().map(|notation| seen(*notation));
            found.find(|(seen, _)| seen.is_typed()).unwrap_or_default()
        };
        Self((0..width).map(&mut column).collect())
    }

    /// Counts a record's fields that are in number or date columns. Also counts how many of these fields
    /// match their column's type.
    fn count_matching_types(&self, record: &[&[u8]]) -> (usize, usize) {
        let typed = record
            .iter()
            .zip(&self.0)
            .filter(|(text, (seen, _))| seen.is_typed() && !is_missing_marker(text));
        typed.fold((0, 0), |(typed_count, fit), (text, (seen, notation))| {
            (typed_count + 1, fit + usize::from(seen.accepts(text, *notation)))
        })
    }
}

/// Finds the header: a record with strings above number or date columns. If all columns are strings, a record
/// that looks like names is accepted. The records above it must look like a title.
pub(super) fn find(records: &Records, rows: &Range<usize>, common_width: usize) -> Option<usize> {
    let mut above = Vec::new();
    let mut partial_header = None;
    for at in rows.clone().take(MAX_CANDIDATES) {
        let record: Vec<&[u8]> = records.get(at).collect();
        let count = record.iter().filter(|text| !trim(text).is_empty()).count();
        if count == 0 {
            continue;
        }

        let is_full = records.filled_width(at) >= common_width;
        if is_full || above.is_empty() {
            let below = ColumnTypesBelow::from_rows(records, at + 1..rows.end, record.len());
            let (typed, fitting) = below.count_matching_types(&record);
            let is_title = |(title, size): &(Vec<&[u8]>, usize)| {
                size * 2 <= count && below.count_matching_types(title).1 == 0
            };
            let is_header = if typed == 0 {
                looks_like_names(&record, records, at, rows.end)
            } else {
                fitting * 2 < typed || is_year_header(&record, records, at + 1..rows.end, &below)
            };
            match is_header && above.iter().all(is_title) {
                true if is_full => return Some(at),
                // Accept a header with missing names, unless a better one follows.
                true => partial_header = Some(at),
                false if above.is_empty() && is_full => return None,
                false => {}
            }
        }
        above.push((record, count));
    }

    let (titles, _) = count_titles(rows.clone().map(|at| records.get(at)), common_width);
    partial_header.filter(|at| *at >= rows.start + titles)
}

/// Whether the record `at` consists of words, and has a number or date column in the `rows` below it.
pub(super) fn names_typed_columns(records: &Records, at: usize, rows: Range<usize>) -> bool {
    let record: Vec<&[u8]> = records.get(at).collect();
    let (typed, fitting) =
        ColumnTypesBelow::from_rows(records, rows, record.len()).count_matching_types(&record);
    typed > 0 && fitting == 0
}

fn parse_year(field: &[u8]) -> Option<u32> {
    let year = std::str::from_utf8(trim(field)).ok().filter(|text| text.len() == 4)?.parse().ok()?;
    PLAUSIBLE_YEARS.contains(&year).then_some(year)
}

/// Whether a record names its number columns by years, as in `country,2022,2023`. The years must be in order,
/// and the values below must not be years. A single year counts only if the values below have fractions.
fn is_year_header(record: &[&[u8]], records: &Records, rows: Range<usize>, below: &ColumnTypesBelow) -> bool {
    let is_number = |field: &[u8]| {
        below.0.iter().any(|(seen, notation)| seen.is_typed() && seen.accepts(field, *notation))
    };
    let mut years = Vec::new();
    for (column, field) in record.iter().enumerate() {
        match parse_year(field) {
            Some(year) => years.push((column, year)),
            None if is_number(field) => return false,
            None => {}
        }
    }
    let values = || {
        let rows = rows.clone().take(TYPE_SAMPLE_RECORDS);
        let fields =
            rows.flat_map(|at| years.iter().filter_map(move |(column, _)| records.field(at, *column)));
        fields.filter(|field| !is_missing_marker(field))
    };
    let follows = |earlier: u32, later: u32| (1..=MAX_YEAR_STEP).contains(&later.saturating_sub(earlier));
    let is_ordered =
        years.is_sorted_by(|a, b| follows(a.1, b.1)) || years.is_sorted_by(|a, b| follows(b.1, a.1));
    match years.len() {
        0 => false,
        1 => values().next().is_some() && values().all(|field| field.iter().any(|byte| b".,".contains(byte))),
        _ => {
            is_ordered && values().filter(|field| parse_year(field).is_some()).count() * 2 < values().count()
        }
    }
}

/// Whether a column's name is a year.
pub(super) fn is_year(name: &str) -> bool {
    parse_year(name.as_bytes()).is_some()
}

/// Whether the first of these rows is a row of units.
pub(super) fn begins_with_units(records: &Records, rows: &Range<usize>) -> bool {
    if rows.len() < 2 {
        return false;
    }
    let units: Vec<&[u8]> = records.get(rows.start).collect();
    let below = ColumnTypesBelow::from_rows(records, rows.start + 1..rows.end, units.len());
    is_row_of_units(units.into_iter().zip(below.0.iter().map(|(seen, _)| seen.is_typed())))
}

pub(super) fn looks_like_names(record: &[&[u8]], records: &Records, at: usize, end: usize) -> bool {
    let looks_like_name = |text: &&[u8]| {
        let text = String::from_utf8_lossy(trim(text)).into_owned();
        text.chars().next().is_some_and(|first| first.is_alphabetic() || first == '_')
            && text.chars().count() <= MAX_NAME_CHARS
            && !text.contains(['\n', '@'])
// A slash marks a path or a URL, except in a name such as `收/支`.
&& !(text.contains('/') && text.contains(|c: char| c.is_ascii_alphabetic()))
    };
    let repeats_name = |(field, name): (&[u8], &&[u8])| !name.is_empty() && field == *name;
    let is_repeated_below = || (at + 1..end).any(|row| records.get(row).zip(record).any(repeats_name));
    // Ignore empty fields after the last name, which are not columns.
    let last = record.iter().rposition(|text| !trim(text).is_empty()).unwrap_or(0);
    record[..=last].iter().all(looks_like_name) && !is_repeated_below()
}
