//! Restores a large full snapshot lazily, while rows are already being processed.
//!
//! The state is read in slices of key groups. A slice is read immediately when a row for it arrives; the
//! others are read between batches.
//!
//! Invariants: no row is processed before the slice of its key is restored. No snapshot is taken until all
//! slices are restored, so a new checkpoint is never based on a checkpoint that turns out to be corrupt.

use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use arrow::array::ArrayRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::key_group::key_group;
use streamkeeper_dataflow::snapshot::state::RestoredState;

use crate::keys::hash_columns;

/// State below this size is restored eagerly, which is quick enough.
const MIN_LAZY_RESTORE_BYTES: u64 = 32 << 20;

/// Maximum number of slices, regardless of the number of key groups. Extracting a slice has to inspect every
/// part of the state.
const MAX_SLICES: usize = 128;

/// After each background slice, row processing gets this fraction (1/n) of the time that the slice took.
const PROCESSING_TIME_DIVISOR: u32 = 8;

pub(super) struct LazyRestore {
    restored: RestoredState,
    max_parallelism: u16,
    /// The key group ranges that are not restored yet, in ascending order.
    slices: Vec<Range<u16>>,
    /// When the next slice is restored in the background.
    next_slice_at: Timestamp,
    started_at: Instant,
}

impl LazyRestore {
    /// Returns `None` if the state is small and fits in `memory_limit`, or cannot be read in slices.
    pub(super) fn new(restored: &RestoredState, max_parallelism: u16, memory_limit: usize) -> Option<Self> {
        let pieces = restored.pieces();
        let bytes: u64 = pieces.iter().map(|(_, bytes)| bytes).sum();
        if bytes < MIN_LAZY_RESTORE_BYTES.min(memory_limit as u64) {
            return None;
        }
        let slices = slices(&pieces);
        if slices.len() <= 1 {
            return None;
        }

        tracing::info!("restoring {} MiB of state lazily, while rows are processed", bytes >> 20);
        Some(Self {
            restored: restored.clone(),
            max_parallelism,
            slices,
            next_slice_at: Timestamp::MIN,
            started_at: Instant::now(),
        })
    }

    /// Removes and returns the pending slices that contain these keys.
    pub(super) fn take_slices_for_keys(
        &mut self,
        keys: &[ArrayRef],
        rows: usize,
    ) -> OperatorResult<Vec<RestoredState>> {
        let mut hashes = Vec::new();
        let mut is_needed = vec![false; usize::from(self.max_parallelism)];
        hash_columns(keys, rows, &mut hashes)?;
        for hash in hashes {
            is_needed[usize::from(key_group(hash, self.max_parallelism))] = true;
        }

        let needed =
            self.slices.extract_if(.., |slice| slice.clone().any(|group| is_needed[usize::from(group)]));
        Ok(needed.map(|slice| self.restored.of(&slice)).collect())
    }

    /// Removes and returns the next slice to restore in the background.
    pub(super) fn take_next(&mut self) -> Option<RestoredState> {
        self.slices.pop().map(|slice| self.restored.of(&slice))
    }

    /// When the next background slice is due.
    pub(super) fn next_slice_at(&self) -> Timestamp {
        self.next_slice_at
    }

    /// Schedules the next background slice, after a slice that started at `now` and took `elapsed`.
    pub(super) fn schedule_next(&mut self, now: Timestamp, elapsed: Duration) {
        self.next_slice_at =
            now.saturating_add((elapsed + elapsed / PROCESSING_TIME_DIVISOR).as_millis() as i64);
    }

    /// Whether no slice is pending. It also logs the end of the restore in that case.
    pub(super) fn has_ended(&self) -> bool {
        if self.slices.is_empty() {
            tracing::info!(
                "lazy state restore completed after {:.1} s",
                self.started_at.elapsed().as_secs_f64()
            );
        }
        self.slices.is_empty()
    }
}

/// Splits the key groups of `pieces` into the narrowest slices that keep read amplification within 25%. A
/// piece is read once for each slice that it overlaps.
fn slices(pieces: &[(RangeInclusive<u16>, u64)]) -> Vec<Range<u16>> {
    let first = pieces.iter().map(|(groups, _)| usize::from(*groups.start())).min().unwrap_or(0);
    let end = pieces.iter().map(|(groups, _)| usize::from(*groups.end()) + 1).max().unwrap_or(0);
    let bytes_read = |width: usize| -> u64 {
        let slice = |group: &u16| ((usize::from(*group) - first) / width) as u64;
        pieces.iter().map(|(groups, bytes)| bytes * (slice(groups.end()) - slice(groups.start()) + 1)).sum()
    };

    let min_bytes = bytes_read(usize::MAX);
    let mut width = (end - first).div_ceil(MAX_SLICES).max(1);
    while bytes_read(width) > min_bytes + min_bytes / 4 {
        width *= 2;
    }
    (first..end).step_by(width).map(|start| start as u16..end.min(start + width) as u16).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_slices_span_as_few_key_groups_as_the_checkpoint_pieces_allow() {
        let pieces = |width: u16, groups: Range<u16>, bytes| {
            groups.step_by(usize::from(width)).map(move |group| (group..=group + width - 1, bytes))
        };
        let narrow: Vec<_> = pieces(1, 64..128, 100).collect();
        assert_eq!(slices(&narrow), (64..128).map(|group| group..group + 1).collect::<Vec<_>>());
        assert_eq!(slices(&pieces(16, 0..32, 100).collect::<Vec<_>>()), [0..16, 16..32]);
        // A delta stores all key groups in one piece.
        let with_delta: Vec<_> = narrow.into_iter().chain(pieces(64, 64..128, 600)).collect();
        assert_eq!(slices(&with_delta), [64..96, 96..128]);
        assert_eq!(slices(&pieces(1, 0..32_768, 1).collect::<Vec<_>>()).len(), MAX_SLICES);
        assert_eq!(slices(&[]), []);
    }
}
