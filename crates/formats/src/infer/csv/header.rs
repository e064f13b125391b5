//! Detects which record of a CSV file is the header.

use std::ops::Range;

use streamkeeper_types::text::notation::{DateOrder, Notation};
use streamkeeper_types::text::number::trim;

use super::layout::filled;
use crate::csv::{Records, count_titles, is_row_of_units};
use crate::value_types::TypeCandidates;

/// The number of leading records searched for a header.
const HEADER_RECORDS: usize = 20;
/// The number of records below a header candidate that are sampled for column types.
const TYPE_SAMPLE_RECORDS: usize = 1_000;
/// Maximum plausible length of a column name.
const NAME_CHARS: usize = 64;

/// The number and date notations to try, the standard one first.
const NOTATIONS: [Notation; 3] = [
    Notation { decimal: None, dates: None },
    Notation { decimal: Some(b','), dates: Some(DateOrder::Dmy) },
    Notation { decimal: Some(b'.'), dates: Some(DateOrder::Mdy) },
];

/// The column types of the rows below a header candidate.
struct ColumnTypesBelow(Vec<(TypeCandidates, Notation)>);

impl ColumnTypesBelow {
    fn of(records: &Records, rows: Range<usize>, width: usize) -> Self {
        let mut plain = Vec::new();
        let mut column = |column: usize| {
            let mut seen = |written: Notation| {
                let mut seen = TypeCandidates::default();
                let fields =
                    rows.clone().take(TYPE_SAMPLE_RECORDS).filter_map(|at| records.field(at, column));
                fields
                    .filter(|field| !trim(field).is_empty())
                    .for_each(|field| seen.add_written(field, written, &mut plain));
                (seen, written)
            };
            let mut found = NOTATIONS.iter().map(|written| seen(*written));
            found.find(|(seen, _)| seen.is_typed()).unwrap_or_default()
        };
        Self((0..width).map(&mut column).collect())
    }

    /// Of the fields in columns of numbers and dates: how many there are, and how many are of that kind.
    fn fitting(&self, record: &[&[u8]]) -> (usize, usize) {
        let typed =
            record.iter().zip(&self.0).filter(|(text, (seen, _))| seen.is_typed() && !trim(text).is_empty());
        typed.fold((0, 0), |(all, fit), (text, (seen, written))| {
            (all + 1, fit + usize::from(seen.takes(text, *written)))
        })
    }
}

/// The record that names the columns: where those below are numbers or dates, it has texts. If all are texts, it is taken for names when it
/// looks like names, as in every published file. What stands above it has to look like a title.
pub(super) fn find(records: &Records, rows: &Range<usize>, usual: usize) -> Option<usize> {
    let (mut above, mut first) = (Vec::new(), None);
    for at in rows.clone().take(HEADER_RECORDS) {
        let record: Vec<&[u8]> = records.get(at).collect();
        let count = record.iter().filter(|text| !trim(text).is_empty()).count();
        if count == 0 {
            continue;
        }
        let is_full = filled(records, at) >= usual;
        if is_full || above.is_empty() {
            let below = ColumnTypesBelow::of(records, at + 1..rows.end, record.len());
            let (typed, fitting) = below.fitting(&record);
            let is_title =
                |(title, size): &(Vec<&[u8]>, usize)| size * 2 <= count && below.fitting(title).1 == 0;
            let is_header = if typed == 0 {
                looks_like_names(&record, records, at, rows.end)
            } else {
                fitting * 2 < typed
            };
            match is_header && above.iter().all(is_title) {
                true if is_full => return Some(at),
                // It may lack names, if nothing below is a better one.
                true => first = Some(at),
                false if above.is_empty() && is_full => return None,
                false => {}
            }
        }
        above.push((record, count));
    }
    let (titles, _) = count_titles(rows.clone().map(|at| records.get(at)), usual);
    first.filter(|at| *at >= rows.start + titles)
}

/// Whether the first of these rows says in which units the others are.
pub(super) fn begins_with_units(records: &Records, rows: &Range<usize>) -> bool {
    if rows.len() < 2 {
        return false;
    }
    let units: Vec<&[u8]> = records.get(rows.start).collect();
    let below = ColumnTypesBelow::of(records, rows.start + 1..rows.end, units.len());
    is_row_of_units(units.into_iter().zip(below.0.iter().map(|(seen, _)| seen.is_typed())))
}

fn looks_like_names(record: &[&[u8]], records: &Records, at: usize, end: usize) -> bool {
    let looks_like_one = |text: &&[u8]| {
        let text = String::from_utf8_lossy(trim(text)).into_owned();
        text.chars().next().is_some_and(|first| first.is_alphabetic() || first == '_')
            && text.chars().count() <= NAME_CHARS
            && !text.contains(['\n', '@', '/'])
    };
    let is_again = |(field, name): (&[u8], &&[u8])| !name.is_empty() && field == *name;
    let comes_again = || (at + 1..end).any(|row| records.get(row).zip(record).any(is_again));
    // What stands behind the last name is no column.
    let last = record.iter().rposition(|text| !trim(text).is_empty()).unwrap_or(0);
    record[..=last].iter().all(looks_like_one) && !comes_again()
}
