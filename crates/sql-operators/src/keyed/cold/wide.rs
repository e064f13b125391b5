//! Loads the [chunks](crate::keyed::runs) of restored wide keys into the operator's scratch files.
//!
//! Invariant: loading writes nothing to the runs. The stored chunks remain the base of the key's next write.

use std::collections::BTreeMap;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::wide::WideKeyBudget;

use super::state::ColdState;
use crate::keyed::runs::{ChunkRows, DecodedKeys, StoredChunks, read_chunks};
use crate::keyed::{KeyedLogic, RestoredChunks};

/// Chunks are decoded in portions of this fraction (1/n) of the operator's memory, within a range of sizes.
const PORTION_MEMORY_DIVISOR: usize = 64;
const PORTION_BYTES: (usize, usize) = (32 << 10, 4 << 20);

impl ColdState {
    /// Adds the chunks of the wide keys among `decoded`, and returns them by the index of their key.
    pub(super) fn load_chunks(
        &self,
        state: &mut impl KeyedLogic,
        decoded: &DecodedKeys,
    ) -> OperatorResult<BTreeMap<usize, StoredChunks>> {
        let mut stored = BTreeMap::<usize, StoredChunks>::new();
        let wide: Vec<usize> =
            (0..decoded.keys.len()).filter(|index| decoded.headers[*index].has_chunks).collect();
        if wide.is_empty() {
            return Ok(stored);
        }

        let keys: Vec<_> = wide.iter().map(|index| decoded.keys.get(*index)).collect();
        let portion_bytes =
            (self.share.part() / PORTION_MEMORY_DIVISOR).clamp(PORTION_BYTES.0, PORTION_BYTES.1);
        let has_disk = self.records.check_disk().is_ok();
        read_chunks(&self.records.reader(), &self.layout, &keys, portion_bytes, |chunks| {
            for part in &chunks.parts {
                stored.entry(wide[part.owner as usize]).or_default().add_restored(part);
            }
            self.add_chunk_rows(state, chunks, has_disk)
        })?;

        resume_series(state, decoded, &mut stored)?;
        Ok(stored)
    }

    /// Without a usable disk, the entries are loaded into memory.
    fn add_chunk_rows(
        &self,
        state: &mut impl KeyedLogic,
        chunks: ChunkRows,
        has_disk: bool,
    ) -> OperatorResult<()> {
        let budget = WideKeyBudget { directory: self.share.memory().directory(), bytes: self.share.part() };
        for (state_index, rows) in chunks.rows.into_iter().enumerate().filter(|(_, rows)| rows.num_rows() > 0)
        {
            if has_disk {
                let pieces =
                    chunks.part_indices[state_index].iter().map(|part| &chunks.parts[*part as usize]);
                state.add_chunks(state_index, RestoredChunks { rows, pieces: pieces.collect(), budget })?;
            } else {
                self.share.check(state.bytes(0))?;
                state.add(state_index, rows)?;
            }
        }
        Ok(())
    }
}

/// Makes the operator's stores track the changes to the `stored` chunks.
fn resume_series(
    state: &impl KeyedLogic,
    decoded: &DecodedKeys,
    stored: &mut BTreeMap<usize, StoredChunks>,
) -> OperatorResult<()> {
    let mut all_ids = Vec::new();
    state.table().lookup(&decoded.key_columns, decoded.keys.len(), &mut all_ids)?;
    let ids: Vec<u32> = stored.keys().map(|index| all_ids[*index]).collect();
    let mut chunks: Vec<&mut StoredChunks> = stored.values_mut().collect();

    for state_index in 0..decoded.rows.len() {
        for source in state.wide_sources(state_index, &[])? {
            let Some((_, deltas)) = source.store.deltas(&ids, &|_| None) else { continue };
            for delta in deltas {
                chunks[delta.owner as usize].resume_series(delta.version)?;
            }
        }
    }
    Ok(())
}
