//! Finds the fields of a run of regular CSV records, 64 bytes at a time.
//!
//! A *separator* is a delimiter, a line feed or a carriage return outside quotes. A record is *regular* if it
//! has one field per column and no escape character, each of its closing quotes ends a field, and it ends in
//! the same way as the first record of the run.
//!
//! Invariant: the general parser finds the same fields in the indexed records.

use super::CsvOptions;
use crate::simd::{self, BLOCK_BYTES, Simd};

/// The number of bytes that one mask describes.
const MASK_BYTES: usize = 2 * BLOCK_BYTES;
/// Maximum size of a run. A run should stay in the CPU cache until its last column is converted.
const MAX_RUN_BYTES: usize = 128 << 10;
/// Offsets are written in groups of this size, which avoids a hard-to-predict branch on their count.
const OFFSETS_PER_GROUP: usize = 8;
/// Maximum length of a record's terminator: a trailing delimiter, a carriage return and a line feed.
pub(super) const MAX_TERMINATOR_BYTES: usize = 3;

/// The structural characters of a CSV file: its delimiter, quote and escape.
#[derive(Clone, Copy)]
pub(super) struct Syntax {
    delimiter: u8,
    quote: Option<u8>,
    escape: Option<u8>,
    /// Blanks may precede an opening quote.
    trims_blanks: bool,
}

/// The regular records at the start of the input.
pub(super) struct Run {
    pub(super) record_count: usize,
    /// The number of separators per record.
    pub(super) stride: usize,
    /// The quote character, if the records may contain it.
    pub(super) quote: Option<u8>,
    /// Whether the next record is irregular, or too long or incomplete.
    pub(super) is_interrupted: bool,
}

/// The result of scanning for separators.
#[derive(Default)]
struct SeparatorScan {
    separator_count: usize,
    /// The number of separators that are line feeds or carriage returns.
    line_end_count: usize,
    has_quotes: bool,
    is_interrupted: bool,
}

/// The quoting state that carries over from one 64-byte block to the next.
#[derive(Default)]
struct Quoting {
    /// All bits are set inside quotes, and none outside.
    inside_mask: u64,
    /// 1 after a closing quote, otherwise 0.
    after_closing: u64,
}

/// The quoted and the irregular bytes of one 64-byte block, as bit masks.
struct QuotedBytes {
    inside_mask: u64,
    /// The bytes that make their record irregular.
    irregular_mask: u64,
}

impl Quoting {
    /// Processes the quotes of one 64-byte block. A doubled quote counts as closing and reopening its field.
    #[inline(always)]
    fn advance(&mut self, mut quotes: u64, separators: u64, field_starts: u64, trims: bool) -> QuotedBytes {
        loop {
            let inside = prefix_parity(quotes) ^ self.inside_mask;
            let closing = quotes & !inside;
            let after_closing = closing << 1 | self.after_closing;
            let literal = quotes & inside & !(field_starts | after_closing);
            if literal == 0 || trims {
                self.inside_mask = (inside >> 63).wrapping_neg();
                self.after_closing = closing >> 63;
                return QuotedBytes {
                    inside_mask: inside,
                    irregular_mask: literal | after_closing & !(separators | quotes),
                };
            }
            // Mask out the first quote inside an unquoted field, which is literal text, and recompute the
            // parity of the later quotes.
            quotes ^= 1 << literal.trailing_zeros();
        }
    }
}

/// Sets each bit for which an odd number of the bits up to and including it are set.
#[inline(always)]
fn prefix_parity(mut bits: u64) -> u64 {
    for shift in [1, 2, 4, 8, 16, 32] {
        bits ^= bits << shift;
    }
    bits
}

#[inline(always)]
fn mask_of<const N: usize>(simd: impl Simd, bytes: &[u8; MASK_BYTES], needles: [u8; N]) -> u64 {
    let (halves, _) = bytes.as_chunks();
    u64::from(simd.needle_mask(&halves[0], needles))
        | u64::from(simd.needle_mask(&halves[1], needles)) << BLOCK_BYTES
}

impl Syntax {
    /// Derives the syntax from the options. Returns `None` if one character has two roles, or a quote can
    /// follow `=`.
    pub(super) fn new(options: &CsvOptions) -> Option<Self> {
        let CsvOptions { delimiter, quote, escape, trims, .. } = *options;
        let roles = [Some(delimiter), quote, escape, Some(b'\n'), Some(b'\r'), trims.then_some(b' ')];
        let is_ambiguous = (1..roles.len()).any(|i| roles[i].is_some() && roles[..i].contains(&roles[i]));
        (!is_ambiguous && !options.unwraps_formulas).then_some(Self {
            delimiter,
            quote,
            escape,
            trims_blanks: trims,
        })
    }

    /// The end of the single field at `at`, unless it is incomplete, or may be quoted or escaped.
    #[inline(always)]
    pub(super) fn plain_field_end(self, bytes: &[u8], mut at: usize, eof: bool) -> Option<usize> {
        let first = *bytes.get(at)?;
        if self.quote == Some(first) || self.trims_blanks && first == b' ' {
            return None;
        }
        let stops = [self.delimiter, b'\n', b'\r', self.escape.unwrap_or(self.delimiter)];
        while at < bytes.len() {
            // The last block overlaps the previous one.
            let block_start = at.min(bytes.len().saturating_sub(BLOCK_BYTES));
            let (found, length) = match simd::block_at(bytes, block_start) {
                Some(block) => (simd::any_of(block, stops) >> (at - block_start), BLOCK_BYTES),
                None => (u32::from(stops.into_iter().any(|stop| stop == bytes[at])), 1),
            };
            if found != 0 {
                let end = at + found.trailing_zeros() as usize;
                return (self.escape != Some(bytes[end])).then_some(end);
            }
            at += length;
        }
        eof.then_some(bytes.len())
    }

    /// Indexes the regular records of `width` fields from `at` on, and stops soon after `max_separators`.
    /// Afterwards, `starts` begins with `at` and the offset after each separator.
    #[inline(always)]
    pub(super) fn index_run(
        self,
        simd: impl Simd,
        (bytes, at): (&[u8], usize),
        width: usize,
        max_separators: usize,
        starts: &mut Vec<u32>,
    ) -> Run {
        let capacity = 1 + max_separators + MASK_BYTES;
        if starts.len() < capacity {
            starts.resize(capacity, 0);
        }

        let end = bytes.len().min(at + MAX_RUN_BYTES).min(u32::MAX as usize - MASK_BYTES);
        let scan =
            self.scan(simd, bytes.get(at..end).unwrap_or_default(), at as u32, &mut starts[..capacity]);
        self.find_regular_run(bytes, &starts[..=scan.separator_count], width, &scan)
    }

    #[inline(always)]
    fn scan(self, simd: impl Simd, text: &[u8], mut offset: u32, starts: &mut [u32]) -> SeparatorScan {
        let specials = [self.quote.or(self.escape), self.escape.or(self.quote)];
        let has_specials = if specials[0].is_some() { u64::MAX } else { 0 };
        let specials = specials.map(Option::unwrap_or_default);

        let mut scan = SeparatorScan::default();
        let mut quoting = Quoting::default();
        starts[0] = offset;
        for bytes in text.as_chunks::<MASK_BYTES>().0 {
            let Some((previous, room)) = starts[scan.separator_count..].split_first_mut() else { break };
            let Some(room) = room.first_chunk_mut::<MASK_BYTES>() else { break };
            let mut line_ends = mask_of(simd, bytes, *b"\n\r");
            let mut separators = mask_of(simd, bytes, [self.delimiter]) | line_ends;

            let found = mask_of(simd, bytes, specials) & has_specials;
            if found | quoting.inside_mask | quoting.after_closing != 0 {
                let escapes = match self.escape {
                    Some(escape) => mask_of(simd, bytes, [escape]),
                    None => 0,
                };
                let field_starts = separators << 1 | u64::from(*previous == offset);
                let quoted = quoting.advance(found & !escapes, separators, field_starts, self.trims_blanks);
                let irregular = quoted.irregular_mask | escapes;
                let before_irregular = irregular.wrapping_sub(1) & !irregular;
                separators &= !quoted.inside_mask & before_irregular;
                line_ends &= separators;
                scan.has_quotes = true;
                scan.is_interrupted = irregular != 0;
            }

            scan.separator_count += separators.count_ones() as usize;
            scan.line_end_count += line_ends.count_ones() as usize;
            for group in room.as_chunks_mut::<OFFSETS_PER_GROUP>().0 {
                for start in group {
                    *start = offset + 1 + separators.trailing_zeros();
                    separators &= separators.wrapping_sub(1);
                }
                if separators == 0 {
                    break;
                }
            }
            if scan.is_interrupted {
                break;
            }
            offset += MASK_BYTES as u32;
        }
        scan
    }

    /// Counts the leading records that have `width` fields and the same terminator.
    fn find_regular_run(self, bytes: &[u8], starts: &[u32], width: usize, scan: &SeparatorScan) -> Run {
        let quote = if scan.has_quotes { self.quote } else { None };
        let terminator = starts.get(width).and_then(|next| self.terminator(&bytes[*next as usize - 1..]));
        let Some(terminator) = terminator else {
            return Run { record_count: 0, stride: width, quote, is_interrupted: true };
        };
        let stride = width - 1 + terminator.len();

        let mask = u32::MAX >> (32 - 8 * terminator.len());
        let expected = terminator.iter().rfold(0, |word, byte| word << 8 | u32::from(*byte));
        let is_terminated = |record: &&[u32]| {
            let found = bytes.get(record[width - 1] as usize - 1..).and_then(<[u8]>::first_chunk);
            found.is_some_and(|found| u32::from_le_bytes(*found) & mask == expected)
        };
        let records = starts[1..].chunks_exact(stride);
        let mut record_count = records.clone().take_while(is_terminated).count();

        // Count the line ends to detect several short lines that together have one record's field count.
        let is_line_end = |next: &u32| bytes[*next as usize - 1] != self.delimiter;
        let per_record = terminator.iter().filter(|byte| **byte != self.delimiter).count();
        let after_records =
            starts[1 + record_count * stride..].iter().filter(|next| is_line_end(next)).count();
        if record_count * per_record + after_records != scan.line_end_count {
            let is_one_line = |record: &&[u32]| !record[..width - 1].iter().any(is_line_end);
            record_count = records.clone().take(record_count).take_while(is_one_line).count();
        }

        let is_interrupted = scan.is_interrupted || record_count == 0 || record_count < records.len();
        Run { record_count, stride, quote, is_interrupted }
    }

    /// The terminator of a record at the start of `bytes`.
    fn terminator(self, bytes: &[u8]) -> Option<&[u8]> {
        let delimiter_bytes = usize::from(bytes.first() == Some(&self.delimiter));
        match bytes[delimiter_bytes..] {
            [b'\n', ..] => Some(&bytes[..delimiter_bytes + 1]),
            [b'\r', b'\n', ..] => Some(&bytes[..delimiter_bytes + 2]),
            _ => None,
        }
    }
}
