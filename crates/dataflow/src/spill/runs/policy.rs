//! Decides which runs to merge, and which Bloom filters to fold.
//!
//! Runs of similar size are merged to bound the cost of a lookup. All runs are merged when a third of their
//! bytes are garbage, which leaves room for the writes during that merge within twice the live state.

use std::ops::Range;

use super::key::OwnedKey;
use super::lookup;
use super::run::{Run, Slice, total_bytes};
use crate::base::error::OperatorResult;
use crate::base::time::Timestamp;
use crate::data::key_group::hash_i64;

/// The number of similar runs that are worth merging.
pub(super) const MERGE_FAN_IN: usize = 5;

/// With more runs, the cheapest ones are merged even if their sizes differ.
pub(super) const MAX_IDLE_RUNS: usize = 16;

/// All runs are merged once this fraction (1/n) of their bytes is garbage.
const GARBAGE_DIVISOR: usize = 3;

/// With the maximum number of samples, the standard error of the estimated garbage is 4% of the store.
const MAX_GARBAGE_SAMPLES: u64 = 160;
const MIN_GARBAGE_SAMPLES: u64 = 16;

/// Selects adjacent runs to merge, given their sizes from the oldest. Unless there are too many runs, only the
/// newest ones that total at most `allowance` bytes are considered.
pub(super) fn select_similar_runs(sizes: &[u64], allowance: u64) -> Option<Range<usize>> {
    let mut first = sizes.len();
    let mut newest_bytes = 0;
    while first > 0 && newest_bytes + sizes[first - 1] <= allowance {
        first -= 1;
        newest_bytes += sizes[first];
    }

    let mut end = sizes.len();
    while end >= first + MERGE_FAN_IN {
        let mut start = end - 1;
        let mut largest = sizes[start];
        while start > first && sizes[start - 1] <= 2 * largest {
            start -= 1;
            largest = largest.max(sizes[start]);
        }
        if end - start >= MERGE_FAN_IN {
            return Some(start..end);
        }
        end = start;
    }

    if sizes.len() <= MAX_IDLE_RUNS {
        return None;
    }
    let windows = (MERGE_FAN_IN..=sizes.len()).map(|end| end - MERGE_FAN_IN..end);
    windows.min_by_key(|window| sizes[window.clone()].iter().sum::<u64>())
}

/// Whether so many bytes are superseded, deleted or expired that all runs should be merged.
///
/// It samples bytes, because counts would mislead: one tombstone can delete most of the state, and a run of
/// inserts supersedes nothing.
pub(super) fn has_too_much_garbage(runs: &[Run], now: Timestamp, seed: u64) -> OperatorResult<bool> {
    let entry_count: u64 = runs.iter().map(|run| run.entry_count).sum();
    let stride = (total_bytes(runs) / (entry_count + MIN_GARBAGE_SAMPLES).min(MAX_GARBAGE_SAMPLES)).max(8);
    let offset_of = |stratum: u64| stratum * stride + hash_i64((seed << 16 ^ stratum) as i64) % stride;
    let mut offsets = (0..).map(offset_of).peekable();

    let mut sample_count = 0;
    let mut live_count = 0;
    let mut slice_start = 0;
    for (level, run) in runs.iter().enumerate() {
        let mut unexpired = Vec::new();
        for slice in run.slices() {
            while let Some(offset) = offsets.next_if(|offset| *offset < slice_start + slice.bytes) {
                let fraction = (offset - slice_start) as f64 / slice.bytes as f64;
                let Some(sample) = sample_at(slice, fraction, now)? else { continue };
                sample_count += 1;
                if sample.is_unexpired {
                    unexpired.push(sample.key);
                }
            }
            slice_start += slice.bytes;
        }

        let keys: Vec<_> = unexpired.iter().map(OwnedKey::as_key).collect();
        live_count += keys.len();
        lookup::get(&runs[level + 1..], &keys, &mut |first, newer| {
            live_count -= keys[first..].iter().take_while(|key| **key == newer.key).count();
            Ok(())
        })?;
    }
    Ok((sample_count - live_count) * GARBAGE_DIVISOR > sample_count)
}

struct Sample {
    key: OwnedKey,
    is_unexpired: bool,
}

/// The entry at a fraction of a slice's bytes, if a visible one is there.
fn sample_at(slice: &Slice, fraction: f64, now: Timestamp) -> OperatorResult<Option<Sample>> {
    let index = &slice.file.trailer()?.index;
    let visible = index.byte_range(index.blocks_in(&slice.range));
    let offset = visible.start + ((visible.end - visible.start) as f64 * fraction) as u64;
    let number = index.block_at_offset(offset).min(index.len() - 1);

    let mut bytes = Vec::new();
    slice.file.read(index.byte_range(number..number + 1), &mut bytes)?;
    let block_start = index.offset(number);
    slice.file.parse_block(&bytes, block_start, |block| {
        let Some(index) = block.index_at_byte((offset - block_start) as usize) else { return Some(None) };
        let entry = block.entry(index)?;
        let sample = Sample { key: entry.key.into(), is_unexpired: entry.is_live_at(now) };
        Some(slice.range.contains(entry.key).then_some(sample))
    })
}

/// Folds Bloom filters until they fit `budget`. The folds that cause the fewest reads come first.
pub(super) fn fit_filters(runs: &[Run], budget: usize) {
    loop {
        let mut total_bytes = 0;
        let mut candidates = Vec::new();
        for run in runs {
            for slice in run.slices() {
                let Some(trailer) = slice.file.loaded_trailer() else { continue };
                let filter = trailer.filter.lock();
                if filter.memory_bytes() == 0 {
                    continue;
                }
                let lookup_fraction = slice.bytes as f64 / run.bytes.max(1) as f64;
                total_bytes += filter.memory_bytes();
                candidates.push((filter.cost_of_folding(slice.entry_count) * lookup_fraction, trailer));
            }
        }
        match candidates.into_iter().min_by(|a, b| a.0.total_cmp(&b.0)) {
            Some((_, cheapest)) if total_bytes > budget => cheapest.fold_filter(),
            _ => return,
        }
    }
}
