//! Restores large state lazily, while rows are already being processed.
//!
//! The state is read in slices of key groups. A slice is read immediately when a row for it arrives; the
//! others are read between batches.
//!
//! Invariants: no row is processed before the slice of its key is restored. No snapshot is taken until all
//! slices are restored, so no checkpoint is ever based on a corrupt one.

use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use arrow::array::ArrayRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::key_group::key_group;
use streamkeeper_dataflow::state::RestoredState;
use streamkeeper_dataflow::time::Timestamp;

use crate::operators::keys::hash_columns;

/// Smaller state is quick enough to restore eagerly.
const MIN_LAZY_RESTORE_BYTES: u64 = 32 << 20;

/// Maximum number of slices, regardless of the number of key groups. Extracting a slice has to inspect every
/// part of the state.
const MAX_SLICES: usize = 128;

/// Between two background slices, row processing gets this fraction (1/n) of the time that the first of them
/// took.
const PROCESSING_TIME_DIVISOR: u32 = 8;

pub(super) struct LazyRestore {
    restored: RestoredState,
    max_parallelism: u16,
    /// In their order.
    slices: Vec<Range<u16>>,
    /// When the next one is read though nobody has asked for it.
    due: Timestamp,
    begun: Instant,
}

impl LazyRestore {
    /// `None`: it is little, also beside the `memory` that state has, or cannot be read in slices.
    pub(super) fn new(restored: &RestoredState, max_parallelism: u16, memory: usize) -> Option<Self> {
        let pieces = restored.pieces();
        let bytes: u64 = pieces.iter().map(|(_, bytes)| bytes).sum();
        if bytes < MIN_LAZY_RESTORE_BYTES.min(memory as u64) {
            return None;
        }
        let slices = Some(slices(&pieces)).filter(|slices| slices.len() > 1)?;
        tracing::info!("restoring {} MiB of state lazily, while rows are processed", bytes >> 20);
        let (restored, due, begun) = (restored.clone(), Timestamp::MIN, Instant::now());
        Some(Self { restored, max_parallelism, slices, due, begun })
    }

    /// Takes the slices that the keys of some rows are in.
    pub(super) fn take_for(&mut self, keys: &[ArrayRef], rows: usize) -> OperatorResult<Vec<RestoredState>> {
        let (mut hashes, mut is_asked) = (Vec::new(), vec![false; usize::from(self.max_parallelism)]);
        hash_columns(keys, rows, &mut hashes)?;
        hashes.iter().for_each(|hash| is_asked[usize::from(key_group(*hash, self.max_parallelism))] = true);
        let asked =
            self.slices.extract_if(.., |slice| slice.clone().any(|group| is_asked[usize::from(group)]));
        Ok(asked.map(|slice| self.restored.of(&slice)).collect())
    }

    /// Takes any slice.
    pub(super) fn take_next(&mut self) -> Option<RestoredState> {
        self.slices.pop().map(|slice| self.restored.of(&slice))
    }

    /// When the next slice is to be taken.
    pub(super) fn due(&self) -> Timestamp {
        self.due
    }

    /// One that was begun at `now` has `taken` so long.
    pub(super) fn rest(&mut self, now: Timestamp, taken: Duration) {
        self.due = now.saturating_add((taken + taken / PROCESSING_TIME_DIVISOR).as_millis() as i64);
    }

    /// Whether all slices were taken, which is then told.
    pub(super) fn has_ended(&self) -> bool {
        if self.slices.is_empty() {
            tracing::info!("lazy state restore completed after {:.1} s", self.begun.elapsed().as_secs_f64());
        }
        self.slices.is_empty()
    }
}

/// Slices that have all of these pieces together, as narrow as they can be: a piece is read for each slice that it reaches into, and that may cost a
/// quarter more than to read each once.
fn slices(pieces: &[(RangeInclusive<u16>, u64)]) -> Vec<Range<u16>> {
    let first = pieces.iter().map(|(groups, _)| usize::from(*groups.start())).min().unwrap_or(0);
    let end = pieces.iter().map(|(groups, _)| usize::from(*groups.end()) + 1).max().unwrap_or(0);
    let read_with = |width: usize| -> u64 {
        let slice = |group: &u16| ((usize::from(*group) - first) / width) as u64;
        pieces.iter().map(|(groups, bytes)| bytes * (slice(groups.end()) - slice(groups.start()) + 1)).sum()
    };
    let once = read_with(usize::MAX);
    let mut width = (end - first).div_ceil(MAX_SLICES).max(1);
    while read_with(width) > once + once / 4 {
        width *= 2;
    }
    (first..end).step_by(width).map(|start| start as u16..end.min(start + width) as u16).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_as_narrow_as_the_pieces_allow() {
        let of = |width: u16, groups: Range<u16>, bytes| {
            groups.step_by(usize::from(width)).map(move |group| (group..=group + width - 1, bytes))
        };
        let narrow: Vec<_> = of(1, 64..128, 100).collect();
        assert_eq!(slices(&narrow), (64..128).map(|group| group..group + 1).collect::<Vec<_>>());
        assert_eq!(slices(&of(16, 0..32, 100).collect::<Vec<_>>()), [0..16, 16..32]);
        // Layers have all key groups in one piece.
        let layered: Vec<_> = narrow.into_iter().chain(of(64, 64..128, 600)).collect();
        assert_eq!(slices(&layered), [64..96, 96..128]);
        assert_eq!(slices(&of(1, 0..32_768, 1).collect::<Vec<_>>()).len(), MAX_SLICES);
        assert_eq!(slices(&[]), []);
    }
}
