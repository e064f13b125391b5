//! A vector that grows without copying.
//!
//! A doubling vector writes each value about twice to fresh memory, whose page faults cost more than the
//! write, and leaves its old buffers behind. This vector adds a segment instead.
//!
//! Invariant: all segments but the last are full.

use std::hint::black_box;
use std::ops::{Index, IndexMut};

use streamkeeper_dataflow::base::read_ahead::is_large;
use streamkeeper_dataflow::base::renumbering::{Renumbering, shrink};

/// The number of values in a full segment. Only the first segment starts smaller.
const SEGMENT_LEN: usize = 1 << 16;

/// A value for each slot of a row store.
#[derive(Default)]
pub(super) struct SegmentedVec<T> {
    segments: Vec<Vec<T>>,
    len: usize,
}

impl<T: Copy> SegmentedVec<T> {
    /// The allocated memory.
    pub(super) fn memory_bytes(&self) -> usize {
        let Some((first, others)) = self.segments.split_first() else { return 0 };
        (first.capacity() + others.len() * SEGMENT_LEN) * size_of::<T>()
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&T> {
        self.segments.get(index / SEGMENT_LEN)?.get(index % SEGMENT_LEN)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.segments.iter_mut().flatten()
    }

    /// Appends copies of `value` until there are at least `len` values.
    pub(super) fn grow(&mut self, len: usize, value: T) {
        while self.len < len {
            let position = self.len / SEGMENT_LEN;
            if position == self.segments.len() {
                self.segments.push(Vec::with_capacity(if position == 0 { 0 } else { SEGMENT_LEN }));
            }

            let segment = &mut self.segments[position];
            let segment_len = SEGMENT_LEN.min(len - position * SEGMENT_LEN);
            if segment_len > segment.capacity() {
                segment.reserve_exact(segment_len.next_power_of_two() - segment.len());
            }
            segment.resize(segment_len, value);
            self.len = position * SEGMENT_LEN + segment_len;
        }
    }

    /// Whether the vector is too large for the CPU caches.
    #[inline]
    pub(super) fn is_large(&self) -> bool {
        self.segments.len() > 1 || self.segments.first().is_some_and(|first| is_large(first))
    }

    /// [Prefetches](streamkeeper_dataflow::base::read_ahead) the values at these indexes, which may be out of
    /// bounds.
    #[inline]
    pub(super) fn read_ahead(&self, indexes: impl IntoIterator<Item = usize>) {
        if self.is_large() {
            for index in indexes {
                black_box(self[index.min(self.len - 1)]);
            }
        }
    }

    /// Moves the values of the retained ids to their new ids, and frees the memory of the others.
    pub(super) fn renumber(&mut self, ids: &Renumbering) {
        let mut len = 0;
        for old in 0..self.len {
            if ids.get(old as u32).is_some() {
                self[len] = self[old];
                len += 1;
            }
        }

        self.len = len;
        self.segments.truncate(len.div_ceil(SEGMENT_LEN));
        if let Some(last) = self.segments.get_mut(len / SEGMENT_LEN) {
            last.truncate(len % SEGMENT_LEN);
        }
        if let [only] = self.segments.as_mut_slice() {
            shrink(only);
        }
    }
}

impl<T> Index<usize> for SegmentedVec<T> {
    type Output = T;

    #[inline]
    fn index(&self, index: usize) -> &T {
        &self.segments[index / SEGMENT_LEN][index % SEGMENT_LEN]
    }
}

impl<T> IndexMut<usize> for SegmentedVec<T> {
    #[inline]
    fn index_mut(&mut self, index: usize) -> &mut T {
        &mut self.segments[index / SEGMENT_LEN][index % SEGMENT_LEN]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_agree_with_a_vector_while_it_grows_and_is_renumbered() {
        let mut values = SegmentedVec::<u32>::default();
        let mut model = Vec::new();
        let lengths =
            [0, 3, SEGMENT_LEN - 1, SEGMENT_LEN, 2 * SEGMENT_LEN, SEGMENT_LEN + 1, 3 * SEGMENT_LEN + 7];
        for (len, step) in lengths.into_iter().zip([1, 2, 1, 1, 2, 1_000, 2]) {
            values.grow(len, 7);
            model.resize(len, 7);
            values.iter_mut().zip(0..).for_each(|(value, index)| *value += index);
            model.iter_mut().zip(0..).for_each(|(value, index)| *value += index);

            let ids = Renumbering::new((0..len).map(|id| id % step == 0));
            values.renumber(&ids);
            ids.apply(&mut model);
            values.read_ahead([0, usize::MAX]);
            assert!((0..=model.len()).all(|index| values.get(index) == model.get(index)), "{len}");
            assert!(
                (model.len()..=2 * model.len()).contains(&(values.memory_bytes() / size_of::<u32>())),
                "{len}"
            );
        }
    }
}
