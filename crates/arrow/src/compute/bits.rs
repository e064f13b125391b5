//! Builds bitmaps from tests of values.

use arrow_buffer::{BooleanBuffer, Buffer};

/// Builds a bitmap with one bit per value, which is set if the value passes `test`.
pub fn pack_bits<T: Copy>(values: &[T], test: impl Fn(T) -> bool) -> BooleanBuffer {
    let words: Vec<u64> =
        values.chunks(64).map(|chunk| pack_word(chunk.iter().map(|value| test(*value)))).collect();
    BooleanBuffer::new(Buffer::from_vec(words), 0, values.len())
}

/// Packs up to 64 results into a bitmap word. The results are first stored as bytes, because that loop
/// vectorizes. A loop that shifts each bit into place does not.
#[inline]
pub(super) fn pack_word(results: impl Iterator<Item = bool>) -> u64 {
    /// Multiplying by this constant gathers the lowest bit of each byte into the highest byte.
    const GATHER_BITS: u64 = 0x0102_0408_1020_4080;

    let mut bytes = [0u8; 64];
    for (byte, result) in bytes.iter_mut().zip(results) {
        *byte = result.into();
    }
    let groups = bytes.as_chunks::<8>().0;
    let gather = |group: usize| (u64::from_le_bytes(groups[group]).wrapping_mul(GATHER_BITS) >> 56) as u8;
    u64::from_ne_bytes(std::array::from_fn(gather))
}
