//! Lets the processor start on a field before it has found the end of the previous value.
//!
//! Finding that end takes a chain of about 25 dependent cycles, and each field waits for the one before. But many
//! fields, such as dates, codes and ids, keep their length. Their end is computed from that length, and the search
//! then only feeds a branch, which the processor predicts.

use std::hint::black_box;

/// A length is predicted after this many repetitions.
const MIN_REPETITIONS: u32 = 8;

/// Predicts the length of one field's values.
#[derive(Default)]
pub(super) struct LengthPredictor {
    length: usize,
    repetitions: u32,
}

impl LengthPredictor {
    /// Returns `length`. While the length repeats, the result has no data dependency on it, so the CPU can
    /// run ahead.
    #[inline(always)]
    pub(super) fn predict(&mut self, length: usize) -> usize {
        let previous = self.length;
        // Without `black_box`, the compiler would see that `previous` equals `length`, and could return
        // `length` in both cases.
        if self.repetitions >= MIN_REPETITIONS && black_box(previous) == length {
            return previous;
        }

        self.repetitions = (self.repetitions + 1) * u32::from(previous == length);
        self.length = length;
        length
    }
}
