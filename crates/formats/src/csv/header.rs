//! Finds the header of a CSV file whose columns are matched by name.

use std::collections::{HashMap, HashSet};

use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::text::number::trim;

use super::CsvOptions;
use super::scan::{Scan, scan_field};
use super::units::is_row_of_units;

/// The header must be among this many leading records.
pub(crate) const MAX_HEADER_SEARCH_RECORDS: usize = 1_000;

/// Maximum number of lines above the rows of a headerless file.
const MAX_TITLE_SEARCH_RECORDS: usize = 100;

/// Maximum number of single-value lines that may be a title.
const MAX_TITLE_LINES: usize = 3;

/// Derives unique column names from a header: a second `a` becomes `a_1`. An unnamed column is named after
/// its position.
pub(crate) fn column_names<'a>(header: impl Iterator<Item = &'a [u8]>) -> Vec<String> {
    let names = header.enumerate().map(|(at, name)| match trim(name) {
        [] => format!("column{at}"),
        name => String::from_utf8_lossy(name).trim().to_owned(),
    });
    let names: Vec<String> = names.collect();
    let original: HashSet<&String> = names.iter().collect();
    let mut last_suffixes: HashMap<&String, usize> = HashMap::new();
    let mut unique = Vec::with_capacity(names.len());
    for name in &names {
        let Some(suffix) = last_suffixes.get_mut(name) else {
            last_suffixes.insert(name, 0);
            unique.push(name.clone());
            continue;
        };
        unique.push(loop {
            *suffix += 1;
            let candidate = format!("{name}_{suffix}");
            if !original.contains(&candidate) {
                break candidate;
            }
        });
    }
    unique
}

/// The position of each name's first occurrence.
pub(crate) fn positions_by_name<'a>(
    names: impl IntoIterator<Item = &'a String>,
) -> HashMap<&'a String, usize> {
    let mut positions = HashMap::new();
    for (at, name) in names.into_iter().enumerate() {
        positions.entry(name).or_insert(at);
    }
    positions
}

/// Whether a record is the header of these columns. Most of its fields must be column names. At least two
/// must match, unless the record or the table has only one column.
pub(crate) fn matches_column_names(names: &[String], record: &[Vec<u8>], columns: &[Field]) -> bool {
    let non_blank = record.iter().filter(|text| !trim(text).is_empty()).count();
    let known: HashSet<&String> = columns.iter().map(|column| &column.name).collect();
    let matching =
        names.iter().zip(record).filter(|(name, text)| !trim(text).is_empty() && known.contains(name));
    let matching = matching.count();
    matching * 2 > non_blank && (matching >= 2 || record.len() == 1 || columns.len() == 1)
}

/// Counts the title lines at the start of a headerless file with `width` columns. These are a `sep=;` line,
/// lines without a delimiter, and a title followed by an empty line. Also returns whether a data row follows
/// them.
pub(crate) fn count_titles<'a>(
    records: impl Iterator<Item = impl ExactSizeIterator<Item = &'a [u8]>>,
    width: usize,
) -> (usize, bool) {
    let mut titles = 0;
    for (at, record) in records.take(MAX_TITLE_SEARCH_RECORDS).enumerate() {
        let fields = record.len();
        let non_blank: Vec<&[u8]> = record.filter(|text| !trim(text).is_empty()).collect();
        match non_blank[..] {
            [hint] if at == 0 && hint.len() <= 5 && hint.to_ascii_lowercase().starts_with(b"sep=") => {
                titles = 1
            }
            _ if width == 1 => return (titles, true),
            [] => titles = at + 1,
            [_] if fields == 1 && titles == at => titles = at + 1,
            // A line with a single value may be a data row rather than a title.
            [text]
                if text.iter().any(|byte| byte.is_ascii_alphabetic() || !byte.is_ascii())
                    && at < titles + MAX_TITLE_LINES => {}
            _ => return (titles, true),
        }
    }
    (titles, false)
}

/// The result of searching for a header.
pub(super) enum HeaderSearch {
    /// The names of the columns, and where the first row begins.
    Header(Vec<String>, usize),
    /// More input is needed.
    Incomplete,
    None,
}

/// The result of reading one record.
enum HeaderRecordRead {
    /// The record's fields, and the offset of the next record.
    Record(Vec<Vec<u8>>, usize),
    Incomplete,
    Malformed,
}

fn read_record(
    options: &CsvOptions,
    bytes: &[u8],
    mut at: usize,
    eof: bool,
    scratch: &mut Vec<u8>,
) -> HeaderRecordRead {
    let mut record = Vec::new();
    loop {
        let (end, unescaped) = match scan_field(options, bytes, at, eof, scratch) {
            Ok((Scan::Field(end), unescaped)) => (end, unescaped),
            Ok((Scan::Incomplete, _)) => return HeaderRecordRead::Incomplete,
            // A line above the header may have invalid quoting.
            Err(_) => match memchr::memchr2(b'\n', b'\r', &bytes[at..]) {
                Some(end) => (at + end, false),
                None => return HeaderRecordRead::Malformed,
            },
        };
        record.push(if unescaped { scratch.clone() } else { bytes[at..end].to_vec() });
        at = end + 1;
        if bytes.get(end) != Some(&options.delimiter) {
            break;
        }
    }

    match bytes.get(at - 1) {
        Some(b'\r') if at == bytes.len() && !eof => return HeaderRecordRead::Incomplete,
        Some(b'\r') if bytes.get(at) == Some(&b'\n') => at += 1,
        _ => {}
    }
    HeaderRecordRead::Record(record, at.min(bytes.len()))
}

/// Searches for a header that names these columns.
pub(super) fn find(options: &CsvOptions, columns: &[Field], bytes: &[u8], eof: bool) -> HeaderSearch {
    let mut at = 0;
    let mut scratch = Vec::new();
    let positional_names = column_names(columns.iter().map(|_| &b""[..]));
    let is_headerless = columns.iter().map(|column| &column.name).eq(&positional_names);

    // The records above the header, with their offsets.
    let mut above: Vec<(Vec<Vec<u8>>, usize)> = Vec::new();
    for _ in 0..MAX_HEADER_SEARCH_RECORDS {
        let (record, next) = match read_record(options, bytes, at, eof, &mut scratch) {
            HeaderRecordRead::Record(record, next) => (record, next),
            HeaderRecordRead::Incomplete => return HeaderSearch::Incomplete,
            HeaderRecordRead::Malformed => return HeaderSearch::None,
        };

        let names = column_names(record.iter().map(Vec::as_slice));
        // A single name could also be the label of a value in a preamble.
        let names_all_columns =
            columns.len() >= 2 && !is_headerless && columns.iter().all(|column| names.contains(&column.name));
        if matches_column_names(&names, &record, columns) || names_all_columns {
            return match read_record(options, bytes, next, eof, &mut scratch) {
                HeaderRecordRead::Record(units, after_units) if is_unit_row(&names, &units, columns) => {
                    HeaderSearch::Header(names, after_units)
                }
                HeaderRecordRead::Incomplete => HeaderSearch::Incomplete,
                _ => HeaderSearch::Header(names, next),
            };
        }

        if is_headerless {
            above.push((record, at));
            let records = above.iter().map(|(record, _)| record.iter().map(Vec::as_slice));
            let (titles, has_row) = count_titles(records, columns.len());
            if has_row || above.len() == MAX_TITLE_SEARCH_RECORDS || eof && next >= bytes.len() {
                return HeaderSearch::Header(
                    positional_names,
                    above.get(titles).map_or(next, |(_, begin)| *begin),
                );
            }
        }
        at = next;
        if at >= bytes.len() {
            return if eof { HeaderSearch::None } else { HeaderSearch::Incomplete };
        }
    }
    HeaderSearch::None
}

fn is_unit_row(names: &[String], record: &[Vec<u8>], columns: &[Field]) -> bool {
    let positions = positions_by_name(columns.iter().map(|column| &column.name));
    let is_typed = |name: &String| {
        let column = positions.get(name).map(|at| &columns[*at]);
        column
            .is_some_and(|column| !matches!(column.data_type.kind, TypeKind::Char(_) | TypeKind::Varchar(_)))
    };
    is_row_of_units(record.iter().zip(names).map(|(text, name)| (text.as_slice(), is_typed(name))))
}
