//! The sequences of a plain table's identity columns. Performs no I/O.
//!
//! A sequence counts positions from 0, and the client maps them to values. Checkpoints store a limit that is ahead
//! of the used positions, so most reservations wait for none. A restore continues from that limit.
//!
//! Invariant: a client uses a position only after a checkpoint has stored a limit above it. So no position is used
//! twice.

use std::collections::BTreeMap;

use crate::materialized_table::rows::Epoch;

/// How far a new limit is ahead, which is the largest gap that a restore leaves.
const POSITIONS_AHEAD: u64 = 32;

/// The next unused position of each sequence, by the position of its column.
pub type SequencePositions = BTreeMap<u32, u64>;

#[derive(Default)]
struct Sequence {
    next: u64,
    limit: u64,
    /// The epoch whose checkpoint first stores `limit`.
    epoch: Epoch,
}

#[derive(Default)]
pub(in crate::materialized_table) struct Sequences(BTreeMap<u32, Sequence>);

impl Sequences {
    pub(super) fn starting_at(positions: impl IntoIterator<Item = (u32, u64)>) -> Self {
        Self(
            positions
                .into_iter()
                .map(|(column, next)| (column, Sequence { next, limit: next, epoch: 0 }))
                .collect(),
        )
    }

    /// Restores the sequences from a [`Sequences::snapshot`].
    pub(in crate::materialized_table) fn restored(snapshot: &[u8]) -> Self {
        let (numbers, _) = snapshot.as_chunks();
        let (pairs, _) = numbers.as_chunks();
        Self::starting_at(
            pairs
                .iter()
                .map(|[column, limit]| (u64::from_le_bytes(*column) as u32, u64::from_le_bytes(*limit))),
        )
    }

    /// The column and the limit of each sequence, as little-endian 64-bit numbers.
    pub(in crate::materialized_table) fn snapshot(&self) -> Vec<u8> {
        let numbers = self.0.iter().flat_map(|(column, sequence)| [u64::from(*column), sequence.limit]);
        numbers.flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn positions(&self) -> SequencePositions {
        self.0.iter().map(|(column, sequence)| (*column, sequence.next)).collect()
    }

    /// Reserves positions. Returns the first, and the epoch that must be durable before they are used.
    pub(super) fn reserve(&mut self, column: u32, count: u64, current: Epoch) -> (u64, Epoch) {
        let sequence = self.0.entry(column).or_default();
        let first = sequence.next;
        sequence.next = first.saturating_add(count);
        if sequence.next > sequence.limit {
            sequence.limit = sequence.next.saturating_add(POSITIONS_AHEAD);
            sequence.epoch = current;
        }
        (first, sequence.epoch)
    }
}
