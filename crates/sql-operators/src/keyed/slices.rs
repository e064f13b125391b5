//! Splits a restore into slices of key groups that fit the memory budget.

use std::ops::{Range, RangeInclusive};

use streamkeeper_dataflow::snapshot::state::RestoredState;

/// The checkpoint parts at both ends of a slice are read twice, so slices much smaller than this are slow.
const EFFICIENT_SLICE_BYTES: usize = 8 << 20;

const MIN_SLICE_BYTES: usize = 4 << 10;

/// About this many subtasks of a process may restore at once, each with one slice that it cannot spill.
const CONCURRENT_RESTORES: usize = 64;

/// The ranges of key groups in which to restore a state under a memory budget.
pub(super) fn key_group_slices(restored: &RestoredState, budget: usize) -> Vec<Range<u16>> {
    split_key_groups(&restored.pieces(), slice_bytes(budget))
}

/// The maximum size of a slice, in bytes, under a memory budget.
fn slice_bytes(budget: usize) -> u64 {
    (budget / CONCURRENT_RESTORES).max((budget / 4).clamp(MIN_SLICE_BYTES, EFFICIENT_SLICE_BYTES)) as u64
}

/// Splits the key groups of `pieces` into consecutive ranges of at most `max_bytes`, or of one key group
/// if that key group alone is larger. The bytes of a piece are assumed to be spread evenly over its key
/// groups.
fn split_key_groups(pieces: &[(RangeInclusive<u16>, u64)], max_bytes: u64) -> Vec<Range<u16>> {
    let end = pieces.iter().map(|(groups, _)| usize::from(*groups.end()) + 1).max().unwrap_or(0);
    let mut sizes = vec![None; end];
    for (groups, bytes) in pieces {
        let sizes = &mut sizes[usize::from(*groups.start())..=usize::from(*groups.end())];
        let bytes_per_group = bytes.div_ceil(sizes.len().max(1) as u64);
        sizes.iter_mut().for_each(|size| *size.get_or_insert(0) += bytes_per_group);
    }

    let mut slices = Vec::<Range<u16>>::new();
    let mut filled_bytes = 0;
    for (group, size) in (0u16..).zip(sizes).filter_map(|(group, size)| Some((group, size?))) {
        match slices.last_mut() {
            Some(slice) if filled_bytes + size <= max_bytes => {
                slice.end = group + 1;
                filled_bytes += size;
            }
            _ => {
                slices.push(group..group + 1);
                filled_bytes = size;
            }
        }
    }
    slices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_slices_cover_all_key_groups_and_are_split_at_the_byte_limit() {
        assert_eq!(split_key_groups(&[(64..=71, 80), (64..=67, 40)], 40), [64..66, 66..68, 68..72]);
        assert_eq!(
            split_key_groups(&[(0..=0, 5), (1..=1, 500), (2..=2, 5), (9..=9, 0)], 40),
            [0..1, 1..2, 2..10]
        );
        assert_eq!(split_key_groups(&[(0..=32_767, 1 << 20)], 1 << 19), [0..16_384, 16_384..32_768]);
        assert_eq!(split_key_groups(&[], 40), []);
    }
}
