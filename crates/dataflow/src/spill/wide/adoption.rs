//! Adds restored entries to a store, in the [chunks](super::chunks) under which a checkpoint has them.
//!
//! Invariant: a key continues its stored series only if the hash of each entry belongs to its stored chunk.
//! Otherwise, as after a change of the columns that identify a row, it starts a series that is written whole.

use parking_lot::Mutex;

use super::chunks::{ChunkPiece, encode_header};
use super::{HASH_BITS, SpilledEntries, WideKeyBudget, WideKeyStore, check_ids, hash_of, place};
use crate::base::error::OperatorResult;
use crate::spill::RowBytes;

/// Later generations are not continued, so that a restart replenishes exhausted ids.
const MAX_ADOPTED_GENERATION: u32 = u32::MAX / 2;

/// Describes a restored entry.
#[derive(Debug, Clone, Copy)]
pub struct AdoptedEntry<'a> {
    /// The id of the entry's key.
    pub key: u32,
    /// The hash by which the entry is reloaded.
    pub hash: u64,
    /// The piece of a chunk from which the entry was read.
    pub piece: &'a ChunkPiece,
}

impl WideKeyStore {
    /// Spills restored entries, which are encoded in `encoded`. Their keys must have only adopted entries.
    ///
    /// # Errors
    /// When the disk is full. The store is unusable afterwards.
    pub fn adopt(
        &mut self,
        budget: &WideKeyBudget<'_>,
        entries: &[AdoptedEntry<'_>],
        encoded: &RowBytes,
    ) -> OperatorResult<()> {
        debug_assert_eq!(entries.len(), encoded.len());
        if entries.is_empty() {
            return Ok(());
        }
        self.prepare(budget);
        self.remove_dropped()?;

        let mut rows = Vec::with_capacity(entries.len());
        for (&AdoptedEntry { key, hash, piece }, bytes) in entries.iter().zip(encoded.iter()) {
            let spilled = self.keys.entry(key).or_insert_with(|| {
                self.next_key_number += 1;
                let adopted_series = Some(piece.series);
                SpilledEntries {
                    number: self.next_key_number,
                    count: 0,
                    adopted_series,
                    versions: Mutex::default(),
                }
            });
            spilled.count += 1;

            let hash_bits = HASH_BITS.saturating_sub(piece.prefix_bits.into());
            let is_in_chunk = hash_of(hash) >> hash_bits << hash_bits == piece.chunk.first_hash;
            let generation = piece.chunk.generation.min(MAX_ADOPTED_GENERATION);
            if !is_in_chunk
                || generation != piece.chunk.generation
                || spilled.adopted_series != Some(piece.series)
            {
                spilled.adopted_series = None;
            }
            self.next_generation = self.next_generation.max(generation + 1);
            rows.push((place(spilled.number, hash), encode_header(generation, hash_bits), bytes));
        }
        check_ids(self.next_key_number, self.next_generation)?;
        rows.sort_by_key(|(place, ..)| *place);

        let Some((spilled, memory)) = &mut self.disk else { unreachable!("the store is prepared") };
        let mut row = Vec::new();
        spilled.add(*memory, rows.len() as u64, self.next_generation - 1, |out| {
            for (place, header, bytes) in &rows {
                row.clear();
                row.extend_from_slice(header);
                row.extend_from_slice(bytes);
                out.push(*place, &row)?;
            }
            Ok(())
        })
    }
}
