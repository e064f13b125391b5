//! A time zone's table of offset transitions, parsed from a file of the system's time zone data (TZif, RFC
//! 9636).
//!
//! Invariant: every read from a file is bounds-checked, and no file is larger than [`MAX_TZIF_BYTES`].

use streamkeeper_text::calendar::{civil_from_days, days_from_civil};

use super::posix::Rule;
use crate::text::time::DAY_MS;

/// Maximum size of a TZif file: ten times the largest in the time zone database.
pub(super) const MAX_TZIF_BYTES: usize = 64 << 10;
/// The length of the Gregorian cycle in milliseconds: 400 years, a whole number of weeks.
const CYCLE_MS: i64 = 146_097 * DAY_MS;

/// A zone's transitions and offsets, in milliseconds.
pub(super) struct Rules {
    pub(super) name: String,
    /// The transition instants, ascending. The first is the start of time.
    pub(super) starts: Vec<i64>,
    /// The offset that applies from the corresponding entry of `starts`.
    pub(super) offsets: Vec<i64>,
    /// From this instant on, the transitions of the preceding 400 years repeat.
    pub(super) repeats_from: i64,
}

/// A range of instants with the same offset, in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) from: i64,
    pub(super) until: i64,
    pub(super) offset: i64,
}

impl Rules {
    /// Returns the offset at `instant`, with its range of validity. From `repeats_from` on, the range is
    /// empty.
    pub(super) fn span(&self, instant: i64) -> Span {
        if instant >= self.repeats_from {
            let equivalent = self.repeats_from - CYCLE_MS + (instant - self.repeats_from) % CYCLE_MS;
            return Span { from: instant, until: instant, offset: self.span(equivalent).offset };
        }
        let next = self.starts.partition_point(|start| *start <= instant).max(1);
        let until = self.starts.get(next).copied().unwrap_or(self.repeats_from);
        Span { from: self.starts[next - 1], until, offset: self.offsets[next - 1] }
    }

    /// The offset, if it never changes.
    pub(super) fn fixed_offset(&self) -> Option<i64> {
        let first = self.offsets[0];
        self.offsets.iter().all(|offset| *offset == first).then_some(first)
    }

    /// Parses a TZif file. Returns `None` if it is corrupt or unsupported.
    pub(super) fn read(name: &str, bytes: &[u8]) -> Option<Self> {
        // Skip the first data block, which has 32-bit times.
        let (_, v1_header) = Header::read(bytes)?;
        let bytes = bytes.get(Header::ENCODED_BYTES + v1_header.data_block_bytes(4)?..)?;
        let (version, header) = Header::read(bytes)?;
        if version < b'2' || header.leap_second_count != 0 || header.time_type_count == 0 {
            return None;
        }

        let body = &bytes[Header::ENCODED_BYTES..];
        let (times, body) = body.split_at_checked(header.transition_count * 8)?;
        let (indices, body) = body.split_at_checked(header.transition_count)?;
        let types = body.get(..header.time_type_count * 6)?;
        let offset_of = |index: usize| {
            let entry = types.get(index * 6..index * 6 + 4)?;
            let seconds = i32::from_be_bytes(entry.try_into().ok()?);
            (seconds.unsigned_abs() < 26 * 3600).then_some(i64::from(seconds) * 1000)
        };

        let mut starts = vec![i64::MIN];
        let mut offsets = vec![offset_of(0)?];
        for (time, index) in times.chunks_exact(8).zip(indices) {
            let start = i64::from_be_bytes(time.try_into().ok()?).checked_mul(1000)?;
            if starts.last().is_some_and(|last| *last >= start) {
                return None;
            }
            starts.push(start);
            offsets.push(offset_of(usize::from(*index))?);
        }

        let footer = bytes.get(Header::ENCODED_BYTES + header.data_block_bytes(8)?..)?;
        let footer = footer.strip_prefix(b"\n")?.strip_suffix(b"\n")?;
        let mut rules = Self { name: name.to_owned(), starts, offsets, repeats_from: i64::MAX };
        if !footer.is_empty() {
            rules.extend_with_rule(&Rule::parse(std::str::from_utf8(footer).ok()?)?);
        }
        Some(rules)
    }

    /// Adds the transitions of the 400 years after the last one.
    fn extend_with_rule(&mut self, rule: &Rule) {
        let last = self.starts[self.starts.len() - 1].max(0);
        let first_year = civil_from_days(last / DAY_MS).0;
        for year in first_year..=first_year + 401 {
            for (start, offset) in rule.transitions(year) {
                if start > last {
                    self.starts.push(start);
                    self.offsets.push(offset);
                }
            }
        }
        if self.starts.last().is_some_and(|start| *start > last) {
            self.repeats_from = days_from_civil(first_year + 401, 1, 1) * DAY_MS;
        }
    }
}

/// The element counts in a TZif header.
struct Header {
    ut_flag_count: usize,
    standard_flag_count: usize,
    leap_second_count: usize,
    transition_count: usize,
    time_type_count: usize,
    abbreviation_bytes: usize,
}

impl Header {
    const ENCODED_BYTES: usize = 44;

    /// Parses a TZif header, and returns the format version and the counts.
    fn read(bytes: &[u8]) -> Option<(u8, Self)> {
        let header = bytes.get(..Self::ENCODED_BYTES)?.strip_prefix(b"TZif")?;
        let count = |at: usize| {
            let bytes = header.get(16 + at * 4..20 + at * 4)?.try_into().ok()?;
            usize::try_from(u32::from_be_bytes(bytes)).ok().filter(|count| *count <= MAX_TZIF_BYTES)
        };
        let counts = Self {
            ut_flag_count: count(0)?,
            standard_flag_count: count(1)?,
            leap_second_count: count(2)?,
            transition_count: count(3)?,
            time_type_count: count(4)?,
            abbreviation_bytes: count(5)?,
        };
        Some((header[0], counts))
    }

    /// The size of the data block after this header, given the size of a time in bytes.
    fn data_block_bytes(&self, time_bytes: usize) -> Option<usize> {
        let length = self.transition_count * (time_bytes + 1)
            + self.time_type_count * 6
            + self.abbreviation_bytes
            + self.leap_second_count * (time_bytes + 4)
            + self.standard_flag_count
            + self.ut_flag_count;
        (length <= MAX_TZIF_BYTES).then_some(length)
    }
}
