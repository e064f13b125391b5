//! Says of most places that a run does not have that it has not, without a look at its index or at the disk.
//!
//! A Bloom filter of lines of 32 bytes, with a bit in each of a line's eight words for each place, as in Parquet's files. A place costs one miss of the
//! processor's cache, and those of many places overlap.

/// With these about one in 60 is looked for in vain.
const BITS_A_ROW: usize = 10;

const LINE_BITS: usize = 256;

const SALTS: [u32; 8] =
    [0x47b6_137b, 0x4497_4d91, 0x8824_ad5b, 0xa2b7_289d, 0x7054_95c7, 0x2df1_424b, 0x9efc_4947, 0x5c6b_fb31];

#[derive(Debug, Clone, Copy, Default)]
#[repr(align(32))]
struct Line([u32; 8]);

#[derive(Debug)]
pub(super) struct Filter(Vec<Line>);

impl Filter {
    /// For a run of about so many rows.
    pub(super) fn new(rows: u64) -> Self {
        Self(vec![Line::default(); Self::bytes_for(rows) / size_of::<Line>()])
    }

    /// How much memory one for so many rows takes.
    pub(super) fn bytes_for(rows: u64) -> usize {
        (rows as usize * BITS_A_ROW).div_ceil(LINE_BITS).max(1) * size_of::<Line>()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len() * size_of::<Line>()
    }

    pub(super) fn add(&mut self, places: &[u64]) {
        for place in places {
            let (line, bits) = self.bits(*place);
            self.0[line].0.iter_mut().zip(bits).for_each(|(word, bit)| *word |= bit);
        }
    }

    /// Those of some places that the run may have.
    pub(super) fn sift(&self, places: &[u64]) -> Vec<u64> {
        // Without a branch on what is read, which would make each place wait for the one before.
        let (mut kept, mut count) = (vec![0; places.len()], 0);
        for place in places {
            let (line, bits) = self.bits(*place);
            let missing =
                self.0[line].0.iter().zip(bits).fold(0, |missing, (word, bit)| missing | bit & !word);
            kept[count] = *place;
            count += usize::from(missing == 0);
        }
        kept.truncate(count);
        kept
    }

    /// The line of a place, and its bit in each word.
    fn bits(&self, place: u64) -> (usize, [u32; 8]) {
        let mixed = place.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mixed = (mixed ^ mixed >> 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let line = ((mixed >> 32) * self.0.len() as u64) >> 32;
        (line as usize, SALTS.map(|salt| 1 << ((mixed as u32).wrapping_mul(salt) >> 27)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_group::hash_i64;

    #[test]
    fn what_is_there_is_found_and_little_else() {
        let of_keys: fn(i64) -> u64 = |key| hash_i64(key) & 0x007f_ffff_ffff_ffff;
        for place in [of_keys, i64::cast_unsigned] {
            let [there, others] =
                [0..10_000, 10_000..110_000].map(|keys| keys.map(place).collect::<Vec<_>>());
            let mut filter = Filter::new(10_000);
            there.chunks(130).for_each(|block| filter.add(block));
            assert_eq!(filter.sift(&there), there);
            let wrong = filter.sift(&others).len();
            assert!(wrong < 2_000, "{wrong} of 100,000");
        }
    }
}
