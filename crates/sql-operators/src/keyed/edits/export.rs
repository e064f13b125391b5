//! Exports the rows of a state for a checkpoint, and updates the [images](super::images) of its large keys.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::RecordBatch;
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::store::ChunkReader;

use super::images::{Image, ImagedKey, StateImages};
use super::sequences::EntryCounter;
use super::write::{ExportedChunk, LargeKey, StateExport};
use crate::keyed::incremental::IncrementalTracker;
use crate::keyed::{KeyedLogic, TieredState, cold, rows_of};
use crate::keys::GroupTable;

/// A key with fewer entries in a state is written whole, which costs about as much as an edit.
const MIN_LARGE_KEY_ENTRIES: usize = 64;

/// A full checkpoint takes images if large keys have at least this fraction (1/n) of the rows. Otherwise the
/// state is captured without a copy, and each large key is written whole once more.
const LARGE_KEY_ROWS_DIVISOR: usize = 8;

impl<S: KeyedLogic> TieredState<S> {
    /// Whether the only key of a state without key columns would be written as an edit of `base`, or as a
    /// wide key. Only these two forms mark the key's earlier rows as replaced.
    pub(in crate::keyed) fn can_edit_only_key(&self, base: CheckpointId) -> bool {
        let states = self.images.0.get(&base).into_iter().flat_map(|images| images.states.values());
        let has_image = states.flat_map(|state| &state.keys).any(|key| key.image.get().is_some());
        (has_image || !self.state.wide_keys().is_empty()) && !self.state.table().is_empty()
    }

    /// Whether a full checkpoint should take images, for which it must copy the rows.
    fn is_worth_imaging(&self) -> bool {
        let rows = self.state.rows_kept();
        let has_large_keys = rows >= self.state.table().len().max(1) * MIN_LARGE_KEY_ENTRIES
            || self.images.max_checkpoint_total(|key| key.rows) > rows / LARGE_KEY_ROWS_DIVISOR;
        has_large_keys && self.check_room_to_export(self.state.table().len()).is_ok()
    }

    /// Returns a reader of the same rows as [`Self::export`], if the operator can capture them without a
    /// copy, and no key needs an edit.
    pub(in crate::keyed) fn export_reader(
        &mut self,
        state_index: usize,
        incremental: &IncrementalTracker,
    ) -> Option<ChunkReader<RecordBatch>> {
        if incremental.checkpoint_with_edits().is_some() && (self.is_worth_imaging() || !self.has_keys()) {
            return None;
        }
        let ids = |table: &GroupTable| self.access.ids_since(table, incremental.base_turn());
        self.state.captured_reader(state_index, &ids, self.max_parallelism)
    }

    /// Captures the in-memory rows of a state that belong in a checkpoint, and registers its large keys.
    pub(in crate::keyed) fn export(
        &mut self,
        state_index: usize,
        incremental: &IncrementalTracker,
    ) -> OperatorResult<StateExport> {
        let since = incremental.base_turn();
        let Some(checkpoint) = incremental.checkpoint_with_edits() else {
            return Ok(self.capture_resident_rows(state_index, since)?.into());
        };
        if since.is_none()
            && !self.is_worth_imaging()
            && let Some(rows) = self.state.captured(state_index)
        {
            return Ok(rows.into());
        }

        let ids = self.ids_since(since);
        if let Some(rows) = self.state.captured_keys(state_index, &ids) {
            return Ok(rows.into());
        }
        self.check_room_to_export(ids.len())?;

        let base = self.images.0.get(&checkpoint.base).and_then(|images| images.states.get(&state_index));
        let mut previous = HashMap::default();
        let mut imaged = Vec::new();
        if let (Some(since), Some(base)) = (since, base) {
            previous = base.keys_by_id(self.state.table())?;
            imaged.extend(previous.extract_if(|id, _| !self.access.is_accessed_after(since, *id)));
        }

        let mut export = StateExport::default();
        for ids in ids.chunks(cold::keys_per_chunk(&self.state)) {
            let (rows, owners) = rows_of(&self.state, state_index, &self.states[state_index], ids)?;
            let ranges =
                if self.has_keys() { large_ranges(&rows, &owners) } else { vec![(0, 0..owners.len())] };

            let mut large_keys = Vec::new();
            for (owner, rows) in ranges {
                let id = ids[owner];
                let image = Image::default();
                if !rows.is_empty() {
                    imaged.push((id, ImagedKey { image: Arc::clone(&image), rows: rows.len() }));
                }
                large_keys.push(LargeKey {
                    rows,
                    previous: previous.remove(&id).map(|key| key.image),
                    image,
                });
            }
            export.push(ExportedChunk { rows, large_keys });
        }

        let (ids, keys): (Vec<u32>, Vec<ImagedKey>) = imaged.into_iter().unzip();
        let images = StateImages { key_columns: self.state.table().key_columns(&ids)?, keys };
        self.images.0.entry(checkpoint.checkpoint).or_default().states.insert(state_index, images);
        Ok(export)
    }
}

/// The owner (the key's index in the exported chunk) and the row range of each key with many entries.
fn large_ranges(rows: &RecordBatch, owners: &[u32]) -> Vec<(usize, Range<usize>)> {
    let entries = EntryCounter::new(rows);
    let mut ranges = Vec::new();
    let mut start = 0;
    for run in owners.chunk_by(|one, other| one == other) {
        let range = start..start + run.len();
        start = range.end;
        if entries.count(&range) >= MIN_LARGE_KEY_ENTRIES {
            ranges.push((run[0] as usize, range));
        }
    }
    ranges
}
