//! Compares a block of 32 bytes at once. Bit `i` of a result describes byte `i`.
//!
//! x86-64 uses SSE2, which every such processor has, so no run-time dispatch is needed. Other processors use
//! the portable code, which the compiler vectorizes. Tests compare the two.

#[cfg(not(all(target_arch = "x86_64", target_feature = "sse2")))]
pub(crate) use portable::{any_of, equal};
#[cfg(all(target_arch = "x86_64", target_feature = "sse2"))]
pub(crate) use sse2::{any_of, equal};

/// The length of a [`Block`].
pub(crate) const BLOCK_BYTES: usize = 32;

/// The bytes that are compared at once.
pub(crate) type Block = [u8; BLOCK_BYTES];

/// The block that starts at `at`, unless the bytes end within it.
#[inline(always)]
pub(crate) fn block(bytes: &[u8], at: usize) -> Option<&Block> {
    bytes.get(at..)?.first_chunk()
}

#[cfg(all(target_arch = "x86_64", target_feature = "sse2"))]
#[expect(unsafe_code, reason = "stable Rust has no safe vector types")]
mod sse2 {
    use std::arch::x86_64::{
        __m128i, _mm_cmpeq_epi8, _mm_movemask_epi8, _mm_or_si128, _mm_set1_epi8, _mm_setzero_si128,
    };

    use super::Block;

    #[inline(always)]
    fn halves(block: &Block) -> [__m128i; 2] {
        // SAFETY: both types are 32 bytes of plain data, and the block is copied, so alignment does not matter.
        unsafe { std::mem::transmute::<Block, [__m128i; 2]>(*block) }
    }

    /// The highest bit of each byte.
    #[inline(always)]
    fn high_bits(bytes: __m128i) -> u32 {
        // SAFETY: as in `any_of`; the assembly is only a comment.
        unsafe {
            let mut bits = _mm_movemask_epi8(bytes) as u32;
            // Otherwise LLVM merges several masks into one wide vector, and assembles that byte by byte.
            std::arch::asm!("/* {0:e} */", inout(reg) bits, options(pure, nomem, nostack, preserves_flags));
            bits
        }
    }

    /// The bytes that are among `needles`.
    #[inline(always)]
    pub(crate) fn any_of<const N: usize>(block: &Block, needles: [u8; N]) -> u32 {
        let [low, high] = halves(block);
        // SAFETY: this module is compiled only with SSE2, and none of these intrinsics accesses memory.
        unsafe {
            let mut in_low = _mm_setzero_si128();
            let mut in_high = _mm_setzero_si128();
            for needle in needles {
                let needle = _mm_set1_epi8(needle as i8);
                in_low = _mm_or_si128(in_low, _mm_cmpeq_epi8(low, needle));
                in_high = _mm_or_si128(in_high, _mm_cmpeq_epi8(high, needle));
            }
            high_bits(in_low) | high_bits(in_high) << 16
        }
    }

    /// The positions at which two blocks have the same byte.
    #[inline(always)]
    pub(crate) fn equal(a: &Block, b: &Block) -> u32 {
        let a = halves(a);
        let b = halves(b);
        // SAFETY: as in `any_of`.
        unsafe {
            let low = _mm_cmpeq_epi8(a[0], b[0]);
            let high = _mm_cmpeq_epi8(a[1], b[1]);
            high_bits(low) | high_bits(high) << 16
        }
    }
}

#[cfg(any(test, not(all(target_arch = "x86_64", target_feature = "sse2"))))]
mod portable {
    use super::Block;

    /// Packs bytes that are 0 or 1 into bits.
    #[inline(always)]
    fn pack(flags: Block) -> u32 {
        // The product has the lowest bits of all eight bytes in its highest byte.
        let bits =
            |word: &[u8; 8]| (u64::from_le_bytes(*word).wrapping_mul(0x0102_0408_1020_4080) >> 56) as u32;
        flags.as_chunks::<8>().0.iter().rev().fold(0, |all, word| all << 8 | bits(word))
    }

    /// The bytes that are among `needles`.
    #[inline(always)]
    pub(crate) fn any_of<const N: usize>(block: &Block, needles: [u8; N]) -> u32 {
        pack(block.map(|byte| needles.iter().fold(0, |found, needle| found | u8::from(byte == *needle))))
    }

    /// The positions at which two blocks have the same byte.
    #[inline(always)]
    pub(crate) fn equal(a: &Block, b: &Block) -> u32 {
        pack(std::array::from_fn(|i| u8::from(a[i] == b[i])))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn byte() -> impl Strategy<Value = u8> {
        proptest::sample::select(vec![0, 1, b'"', 0x7f, 0x80, 0xa2, 0xff])
    }

    fn bits(is_set: impl Fn(usize) -> bool) -> u32 {
        (0..BLOCK_BYTES).map(|i| u32::from(is_set(i)) << i).sum()
    }

    proptest! {
        #[test]
        fn vector_and_portable_code_agree_with_a_loop(
            a in proptest::array::uniform32(byte()),
            b in proptest::array::uniform32(byte()),
            needles in proptest::array::uniform2(byte()),
        ) {
            let expected = bits(|i| needles.contains(&a[i]));
            prop_assert_eq!((any_of(&a, needles), portable::any_of(&a, needles)), (expected, expected));
            let expected = bits(|i| a[i] == b[i]);
            prop_assert_eq!((equal(&a, &b), portable::equal(&a, &b)), (expected, expected));
        }
    }
}
