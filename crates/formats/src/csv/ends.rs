//! Finds field ends with a cached bitmask of the delimiters and line ends in each 64-byte block.
//!
//! Fields are short, so starting a separate search for each would cost more than the search itself.

use memchr::memchr3;

use crate::simd;

/// Finds field ends in a buffer that is scanned from front to back.
pub(super) struct FieldEndFinder {
    terminators: [u8; 3],
    /// The offset of the 64 bytes that `bits` describes. The lowest bit is the first byte.
    base: usize,
    bits: u64,
}

const BLOCK: usize = 64;
/// A sentinel offset so large that no byte is within a block of it.
const NO_OFFSET: usize = usize::MAX / 2;

impl FieldEndFinder {
    pub(super) fn new(delimiter: u8) -> Self {
        Self { terminators: [delimiter, b'\n', b'\r'], base: NO_OFFSET, bits: 0 }
    }

    /// Invalidates the cached mask. Call it before scanning another buffer.
    pub(super) fn restart(&mut self) {
        self.base = NO_OFFSET;
    }

    /// The first field end at or after `at`.
    #[inline(always)]
    pub(super) fn next(&mut self, bytes: &[u8], at: usize) -> Option<usize> {
        let offset = at.wrapping_sub(self.base);
        if offset >= BLOCK {
            return self.seek(bytes, at);
        }
        match self.bits >> offset {
            0 => self.seek(bytes, self.base + BLOCK),
            rest => Some(at + rest.trailing_zeros() as usize),
        }
    }

    fn seek(&mut self, bytes: &[u8], mut at: usize) -> Option<usize> {
        while let Some(block) = bytes.get(at..).and_then(|rest| rest.first_chunk::<BLOCK>()) {
            (self.base, self.bits) = (at, bits(block, self.terminators));
            if self.bits != 0 {
                return Some(at + self.bits.trailing_zeros() as usize);
            }
            at += BLOCK;
        }
        self.base = NO_OFFSET;
        let [delimiter, feed, carriage_return] = self.terminators;
        memchr3(delimiter, feed, carriage_return, bytes.get(at..)?).map(|found| at + found)
    }
}

/// Returns a mask in which bit `i` is set if byte `i` is in `terminators`.
#[inline(always)]
fn bits(block: &[u8; BLOCK], terminators: [u8; 3]) -> u64 {
    let (halves, _) = block.as_chunks();
    u64::from(simd::any_of(&halves[0], terminators)) | u64::from(simd::any_of(&halves[1], terminators)) << 32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_field_end_is_found_from_every_offset() {
        let mut bytes = vec![b'x'; 300];
        for at in [0, 1, 63, 64, 65, 130, 131, 290, 299] {
            bytes[at] = [b',', b'\n', b'\r'][at % 3];
        }
        let mut ends = FieldEndFinder::new(b',');
        for at in (0..bytes.len()).chain([10, 0, 290]) {
            let expected = memchr3(b',', b'\n', b'\r', &bytes[at..]).map(|found| at + found);
            assert_eq!(ends.next(&bytes, at), expected, "from {at}");
        }
        ends.restart();
        assert_eq!(ends.next(b"abc,", 1), Some(3));
        assert_eq!(ends.next(b"abc,", 4), None);
    }
}
