//! A Bloom filter per spill run, which rules out most absent keys without reading the run's index or the
//! disk.
//!
//! It is a blocked Bloom filter with lines of 32 bytes. Each [key position](super) sets one bit in each of
//! the four words of a line, so a lookup costs one cache miss, and the misses of many lookups overlap. Under
//! memory pressure a filter is folded to half its size, which increases false positives but never causes
//! false negatives.
//!
//! Checkpoints store these filters, so the bits of a position must never change.

use crate::base::read_ahead::{PREFETCH_ROWS, read_ahead_by};

/// Bloom filter bits per row. The false-positive rate is about 1 in 100. It is 1 in 14 with half as many
/// bits, and 1 in 3 with a quarter.
const BITS_PER_ROW: usize = 12;

const WORDS_PER_LINE: usize = 4;

/// The number of lines is a multiple of this, so that the filter can be folded four times.
const LINE_COUNT_MULTIPLE: usize = 16;

#[derive(Debug, Clone, Copy, Default)]
#[repr(align(32))]
struct FilterLine([u64; WORDS_PER_LINE]);

/// A blocked Bloom filter. An empty filter matches every key.
#[derive(Debug)]
pub(super) struct BloomFilter(Vec<FilterLine>);

impl BloomFilter {
    /// Creates a filter of at most `bytes` bytes.
    pub(super) fn new(bytes: usize) -> Self {
        Self(vec![
            FilterLine::default();
            bytes / size_of::<FilterLine>() / LINE_COUNT_MULTIPLE * LINE_COUNT_MULTIPLE
        ])
    }

    /// The preferred filter size for this many rows.
    pub(super) fn preferred_bytes(rows: u64) -> usize {
        (rows as usize * BITS_PER_ROW / 8).next_multiple_of(LINE_COUNT_MULTIPLE * size_of::<FilterLine>())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.len() * size_of::<FilterLine>()
    }

    /// Appends the filter's words, little-endian.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for line in &self.0 {
            out.extend_from_slice(line.0.map(u64::to_le_bytes).as_flattened());
        }
    }

    /// Returns `None` unless the bytes are whole lines.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let (lines, []) = words.as_chunks::<WORDS_PER_LINE>() else { return None };
        Some(Self(lines.iter().map(|line| FilterLine(line.map(u64::from_le_bytes))).collect()))
    }

    pub(super) fn add(&mut self, positions: &[u64]) {
        for positions in positions.chunks(PREFETCH_ROWS) {
            self.read_ahead(positions);
            for position in positions {
                let (line, bits) = self.line_and_bits(*position);
                let Some(line) = self.0.get_mut(line) else { return };
                line.0.iter_mut().zip(bits).for_each(|(word, bit)| *word |= bit);
            }
        }
    }

    fn read_ahead(&self, positions: &[u64]) {
        let mut lines = [0; PREFETCH_ROWS];
        lines.iter_mut().zip(positions).for_each(|(line, position)| *line = self.line_and_bits(*position).0);
        read_ahead_by(&self.0, lines[..positions.len()].iter().copied(), |line| line.0[0]);
    }

    /// Returns the key positions that pass the filter, and so may be in the run.
    pub(super) fn possible_matches(&self, positions: &[u64]) -> Vec<u64> {
        self.matching_indexes(positions).into_iter().map(|index| positions[index]).collect()
    }

    /// Returns the indexes of the key positions that pass the filter.
    pub(super) fn matching_indexes(&self, positions: &[u64]) -> Vec<usize> {
        let mut matches: Vec<usize> = (0..positions.len()).collect();
        if self.0.is_empty() {
            return matches;
        }
        let mut count = 0;
        let mut index = 0;
        for positions in positions.chunks(PREFETCH_ROWS) {
            self.read_ahead(positions);
            // This loop is branch-free, because the CPU cannot predict which positions pass the filter.
            for position in positions {
                let (line, bits) = self.line_and_bits(*position);
                let missing =
                    self.0[line].0.iter().zip(bits).fold(0, |missing, (word, bit)| missing | bit & !word);
                matches[count] = index;
                index += 1;
                count += usize::from(missing == 0);
            }
        }
        matches.truncate(count);
        matches
    }

    /// Halves the filter's size, or empties it if it cannot be folded further.
    pub(super) fn fold(&mut self) {
        let (pairs, []) = self.0.as_chunks() else { return self.0 = Vec::new() };
        self.0 = pairs
            .iter()
            .map(|[first, second]: &[FilterLine; 2]| {
                FilterLine(std::array::from_fn(|at| first.0[at] | second.0[at]))
            })
            .collect();
    }

    /// The increase of the false-positive rate per byte that [`BloomFilter::fold`] would free.
    pub(super) fn cost_of_folding(&self, rows: u64) -> f64 {
        let false_positive_rate = |bytes: usize| {
            (1.0 - (-(WORDS_PER_LINE as f64) * rows as f64 / (8 * bytes) as f64).exp())
                .powi(WORDS_PER_LINE as i32)
        };
        match self.memory_bytes() {
            0 => f64::INFINITY,
            bytes => (false_positive_rate(bytes / 2) - false_positive_rate(bytes)) / (bytes / 2) as f64,
        }
    }

    /// The filter line for a key position, and the bit to set in each of its words. Folding halves the line
    /// index.
    fn line_and_bits(&self, position: u64) -> (usize, [u64; WORDS_PER_LINE]) {
        let mixed = position.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mixed = (mixed ^ mixed >> 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let line = ((mixed >> 32) * self.0.len() as u64) >> 32;
        (line as usize, [8, 14, 20, 26].map(|shift| 1 << (mixed >> shift & 63)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::key_group::hash_i64;

    #[test]
    fn folding_causes_no_false_negatives_and_few_false_positives() {
        let hashed_position: fn(i64) -> u64 = |key| hash_i64(key) & 0x007f_ffff_ffff_ffff;
        for position_of in [hashed_position, i64::cast_unsigned] {
            let [present, absent] =
                [0..10_000, 10_000..60_000].map(|keys| keys.map(position_of).collect::<Vec<_>>());
            let mut filter = BloomFilter::new(BloomFilter::preferred_bytes(10_000));
            present.chunks(130).for_each(|block| filter.add(block));
            for max_false_positives in [600, 4_000, 17_000, 50_000, 50_000, 50_000, 50_000] {
                assert_eq!(filter.possible_matches(&present), present);
                let false_positives = filter.possible_matches(&absent).len();
                assert!(
                    false_positives <= max_false_positives,
                    "{false_positives} false positives of 50,000"
                );
                filter.fold();
            }
            assert_eq!(filter.memory_bytes(), 0);
        }
    }
}
