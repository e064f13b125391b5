//! Decides from a sample whether a large state is worth searching for wide keys, which visits all its
//! entries.
//!
//! A sample would miss a few wide keys. It therefore estimates the size of the other keys, which is bounded
//! for each of them, and attributes the rest of the state to wide keys.

use streamkeeper_dataflow::data::key_group::hash_i64;

/// A state with fewer keys and entries is always searched.
const MIN_SAMPLED_ENTRIES: usize = 1 << 18;

const SAMPLE_KEYS: usize = 1 << 10;

/// Whether wide keys may have a good part of the `entry_count` entries. `narrow_entries` counts those of an
/// id below `id_count`, and returns 0 for a wide key.
pub(crate) fn may_have_wide_keys(
    id_count: usize,
    entry_count: usize,
    narrow_entries: impl Fn(u32) -> usize,
) -> bool {
    if id_count <= SAMPLE_KEYS || id_count + entry_count < MIN_SAMPLED_ENTRIES {
        return true;
    }

    // The sample varies with the state, so that an unlucky one is not repeated.
    let draws = (entry_count..entry_count + SAMPLE_KEYS).map(|seed| hash_i64(seed as i64));
    let sampled: usize = draws.map(|draw| narrow_entries((draw % id_count as u64) as u32)).sum();
    let wide_entries = entry_count.saturating_sub(sampled * id_count / SAMPLE_KEYS);
    wide_entries > entry_count.max(id_count / 2) / 8
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn bounded_sample_detects_a_single_wide_key_among_millions() {
        const ID_COUNT: usize = 30_000_000;
        let visits = Cell::new(0);
        let narrow_entries = |id: u32| {
            visits.set(visits.get() + 1);
            id as usize % 3
        };
        assert!(!may_have_wide_keys(ID_COUNT, ID_COUNT, narrow_entries));
        assert!(may_have_wide_keys(ID_COUNT, ID_COUNT + ID_COUNT / 3, narrow_entries));
        assert_eq!(visits.get(), 2 * SAMPLE_KEYS);
    }
}
