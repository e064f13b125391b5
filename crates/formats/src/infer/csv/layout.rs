//! Infers the layout of a CSV file: its delimiter, its header, and the lines around the data rows.

use streamkeeper_types::text::number::trim;

use super::preamble;
use crate::csv::{CsvOptions, Records};
use crate::infer::Sample;

/// Candidate delimiters, the likeliest first.
const DELIMITERS: [u8; 4] = *b",;\t|";
/// The number of records sampled to detect the delimiter.
const DELIMITER_SAMPLE_RECORDS: usize = 1_000;

/// Parses a first line such as `sep=;`, as spreadsheets do. Returns the delimiter and the line's length.
pub(super) fn parse_sep_line(bytes: &[u8]) -> Option<(u8, usize)> {
    let line = &bytes[..memchr::memchr(b'\n', bytes)?];
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let line = line.strip_prefix(b"\"").and_then(|line| line.strip_suffix(b"\"")).unwrap_or(line);
    let (name, delimiter) = line.split_at_checked(4)?;
    match delimiter {
        [delimiter] if name.eq_ignore_ascii_case(b"sep=") => {
            Some((*delimiter, memchr::memchr(b'\n', bytes)? + 1))
        }
        _ => None,
    }
}

/// The most frequent non-zero count. The largest wins a tie.
pub(super) fn most_frequent(counts: impl Iterator<Item = usize>) -> usize {
    let mut counts: Vec<usize> = counts.filter(|count| *count > 0).collect();
    counts.sort_unstable();
    let groups = counts.chunk_by(|a, b| a == b);
    groups.max_by_key(|group| group.len()).map_or(0, |group| group[0])
}

/// Scores a delimiter. Returns how many records per thousand have the most frequent width, and that width.
/// The records before `first_record` do not count.
fn score_delimiter(sample: &Sample, delimiter: u8, first_record: fn(&Records) -> usize) -> (usize, usize) {
    let options = CsvOptions { delimiter, ..CsvOptions::default() };
    let records = Records::read(&options, &sample.bytes, sample.is_whole_file, DELIMITER_SAMPLE_RECORDS);
    let widths: Vec<usize> = (first_record(&records)..records.len())
        .filter(|at| records.filled_width(*at) > 0)
        .map(|at| records.get(at).len())
        .collect();
    let common_width = most_frequent(widths.iter().copied());
    let consistent = widths.iter().filter(|width| **width == common_width).count();
    let total = widths.len() + usize::from(records.malformed.is_some());
    (consistent * 1_000 / total.max(1), common_width)
}

/// The delimiter that yields the most consistent width and the most columns; `None` if none splits the
/// records.
pub(super) fn detect_delimiter(sample: &Sample) -> Option<u8> {
    if let Some((delimiter, _)) = parse_sep_line(&sample.bytes) {
        return Some(delimiter);
    }
    let found = DELIMITERS
        .iter()
        .rev()
        .map(|delimiter| (score_delimiter(sample, *delimiter, preamble::length), *delimiter));
    found.filter(|((_, width), _)| *width > 1).max_by_key(|(score, _)| *score).map(|(_, delimiter)| delimiter)
}

/// Whether a delimiter splits all lines consistently. This identifies CSV when the file name does not.
pub(in crate::infer) fn is_csv(sample: &Sample) -> bool {
    parse_sep_line(&sample.bytes).is_some()
        || detect_delimiter(sample)
            .is_some_and(|delimiter| score_delimiter(sample, delimiter, |_| 0).0 == 1_000)
}

/// Whether a space follows each delimiter.
pub(super) fn has_space_after_delimiter(records: &Records) -> bool {
    let later_fields =
        (0..records.len().min(DELIMITER_SAMPLE_RECORDS)).flat_map(|at| records.get(at).skip(1));
    let mut total = 0;
    let mut with_space = 0;
    for field in later_fields.filter(|field| !trim(field).is_empty()) {
        total += 1;
        with_space += usize::from(field.starts_with(b" "));
    }
    total > 1 && total == with_space
}
