//! Prefetches many values of a large vector into the CPU caches before they are used one by one.
//!
//! A cache miss costs as much as a thousand instructions. A loop that branches on each value waits for the
//! misses in sequence, whereas a loop that only loads the values has about twenty in flight at a time.

use std::hint::black_box;

/// Number of rows whose values are prefetched at a time. It is small enough that they are still in the L1
/// cache when they are used.
pub const PREFETCH_ROWS: usize = 128;

/// Whether a slice is too large to stay in the CPU caches, so that prefetching pays off.
#[inline]
pub fn is_large<T>(values: &[T]) -> bool {
    size_of_val(values) > 256 << 10
}

/// Prefetches the values at these indexes. An index out of bounds is harmless.
#[inline]
pub fn read_ahead<T: Copy>(values: &[T], indexes: impl IntoIterator<Item = usize>) {
    read_ahead_by(values, indexes, |value| *value);
}

/// Like [`read_ahead`], for larger values: only a `part` of each is loaded.
#[inline]
pub fn read_ahead_by<T, P>(values: &[T], indexes: impl IntoIterator<Item = usize>, part: impl Fn(&T) -> P) {
    if is_large(values) {
        for index in indexes {
            black_box(part(&values[index.min(values.len() - 1)]));
        }
    }
}

/// Prefetches all of `bytes`, which are about to be copied.
#[inline]
pub fn read_ahead_bytes(bytes: &[u8]) {
    const CACHE_LINE_BYTES: usize = 64;
    for line in bytes.chunks(CACHE_LINE_BYTES) {
        black_box(line[0]);
    }
    black_box(bytes.last().copied());
}

/// Converts ids to indexes.
#[inline]
pub fn places(ids: &[u32]) -> impl Iterator<Item = usize> {
    ids.iter().map(|id| *id as usize)
}

/// Returns the next ids to prefetch in a loop over rows. Returns `Some` once every [`PREFETCH_ROWS`] rows.
#[inline]
pub fn from_here(ids: &[u32], row: usize) -> Option<&[u32]> {
    row.is_multiple_of(PREFETCH_ROWS).then(|| &ids[row..ids.len().min(row + PREFETCH_ROWS)])
}
