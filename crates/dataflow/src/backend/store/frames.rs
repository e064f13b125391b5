//! Encodes the rows of a keyed state as checkpoint frames, one key group after another.
//!
//! Invariant: the rows of a key keep their order. No row is copied before its frame is built, so a checkpoint
//! needs little additional memory.

use crate::base::error::OperatorResult;
use crate::data::batch::Batch;
use crate::data::key_group::{KeySelector, key_group};
use crate::snapshot::parts::PART_BYTES;
use crate::snapshot::state::StateWriter;
use crate::spill::reservation::{Reservation, try_buffer};

/// Maximum number of rows in a frame. Its size in bytes is bounded too.
pub(super) const FRAME_ROWS: usize = 1 << 16;
const MAX_FRAME_BYTES: usize = 4 << 20;

/// Maximum total size of the source batches of one frame, unless there is only one. The selected rows may be
/// far larger than the other rows of their batches.
const MAX_SOURCE_BYTES: usize = 256 << 20;

/// The typical overhead of a frame in addition to its rows.
const FRAME_OVERHEAD_BYTES: usize = 4 << 10;

/// Names a frame in the out-of-memory error. A frame has at least one row, which may be a huge accumulator.
const FRAME_ALLOCATION_LABEL: &str = "the checkpoint of a large state value";

/// The number of rows that are hashed at a time.
const HASH_CHUNK_ROWS: usize = 1 << 16;

/// A batch with a selection of its rows.
#[derive(Debug)]
pub struct RowSelection<B> {
    /// The batch.
    pub batch: B,
    /// The indexes of the selected rows, in order. `None` selects all rows.
    pub rows: Option<Vec<u32>>,
}

impl<B> From<B> for RowSelection<B> {
    fn from(batch: B) -> Self {
        Self { batch, rows: None }
    }
}

/// A batch, and the order in which its rows are written.
struct SortedBatch<B> {
    batch: B,
    bytes: usize,
    /// The row indexes, sorted by key group.
    rows: Vec<u32>,
    /// The unwritten key groups with their row counts, in descending order.
    groups: Vec<(u16, u32)>,
    written: usize,
}

impl<B: Batch> SortedBatch<B> {
    fn new(
        selection: RowSelection<B>,
        keys: &impl KeySelector<B>,
        max_parallelism: u16,
    ) -> OperatorResult<Self> {
        let RowSelection { batch, rows: selected_rows } = selection;
        let mut hashes = Vec::new();
        let mut row_groups = Vec::with_capacity(batch.num_rows());
        for start in (0..batch.num_rows()).step_by(HASH_CHUNK_ROWS) {
            keys.hash(&batch.slice(start, HASH_CHUNK_ROWS.min(batch.num_rows() - start)), &mut hashes)?;
            row_groups.extend(hashes.iter().map(|hash| key_group(*hash, max_parallelism)));
        }

        let selected_rows = selected_rows.unwrap_or_else(|| (0..).take(batch.num_rows()).collect());
        // Sort the rows by key group with a counting sort, which is stable.
        let mut next = vec![0u32; usize::from(max_parallelism)];
        selected_rows.iter().for_each(|row| next[usize::from(row_groups[*row as usize])] += 1);
        let counts = (0..max_parallelism).zip(next.iter().copied());
        let groups = counts.filter(|(_, count)| *count > 0).rev().collect();

        let mut offset = 0;
        next.iter_mut().for_each(|next| offset += std::mem::replace(next, offset));
        let mut rows = vec![0; selected_rows.len()];
        for row in selected_rows {
            let next = &mut next[usize::from(row_groups[row as usize])];
            rows[*next as usize] = row;
            *next += 1;
        }
        Ok(Self { bytes: batch.num_bytes(), batch, rows, groups, written: 0 })
    }

    /// The lowest key group that is not written yet.
    fn next_key_group(&self) -> Option<u16> {
        self.groups.last().map(|(group, _)| *group)
    }

    /// The rows of the next key group.
    fn rows(&self) -> &[u32] {
        &self.rows[self.written..][..self.groups.last().map_or(0, |(_, count)| *count as usize)]
    }
}

/// The rows gathered for the next frame.
struct PendingFrame<'a, B> {
    sources: Vec<&'a B>,
    source_bytes: usize,
    rows: Vec<(usize, usize)>,
    bytes: usize,
}

impl<B: Batch> PendingFrame<'_, B> {
    fn take(&mut self) -> OperatorResult<B> {
        // Reserve twice the size, because the gathered batch's buffers may grow by doubling.
        let _reservation = Reservation::new(2 * self.bytes, FRAME_ALLOCATION_LABEL)?;
        let frame = B::gather(&self.sources, &self.rows);
        self.sources.clear();
        self.rows.clear();
        (self.source_bytes, self.bytes) = (0, 0);
        frame
    }
}

/// Writes the frames of one state.
pub(super) struct FrameWriter {
    name: &'static str,
    fingerprint: String,
    /// The bytes of this state that the `StateWriter` has buffered.
    buffered_bytes: usize,
}

impl FrameWriter {
    pub(super) fn new(name: &'static str, fingerprint: String) -> Self {
        Self { name, fingerprint, buffered_bytes: 0 }
    }

    /// Writes rows of any key groups.
    pub(super) fn write_sorted<B: Batch>(
        &mut self,
        writer: &mut StateWriter<'_>,
        batches: Vec<RowSelection<B>>,
        keys: &impl KeySelector<B>,
        max_parallelism: u16,
    ) -> OperatorResult<()> {
        let batches = batches.into_iter().map(|selection| SortedBatch::new(selection, keys, max_parallelism));
        let mut batches = batches.collect::<OperatorResult<Vec<_>>>()?;
        while let Some(group) = batches.iter().filter_map(SortedBatch::next_key_group).min() {
            self.write_group(
                writer,
                group,
                batches.iter().filter(|sorted| sorted.next_key_group() == Some(group)),
            )?;
            for sorted in batches.iter_mut().filter(|sorted| sorted.next_key_group() == Some(group)) {
                sorted.written += sorted.rows().len();
                sorted.groups.pop();
            }
            self.store_if_large(writer)?;
        }
        Ok(())
    }

    /// Writes the rows of one key group from the given batches.
    fn write_group<'a, B: Batch>(
        &mut self,
        writer: &mut StateWriter<'_>,
        group: u16,
        batches: impl Iterator<Item = &'a SortedBatch<B>>,
    ) -> OperatorResult<()> {
        let mut frame = PendingFrame { sources: Vec::new(), source_bytes: 0, rows: Vec::new(), bytes: 0 };
        for sorted in batches {
            let row_bytes = sorted.bytes.div_ceil(sorted.batch.num_rows()).max(1);
            for rows in sorted.rows().chunks((MAX_FRAME_BYTES / row_bytes).clamp(1, FRAME_ROWS)) {
                let is_full = frame.rows.len() + rows.len() > FRAME_ROWS
                    || frame.bytes + rows.len() * row_bytes > MAX_FRAME_BYTES
                    || frame.source_bytes + sorted.bytes > MAX_SOURCE_BYTES;
                if is_full && !frame.rows.is_empty() {
                    self.write(writer, group, &frame.take()?)?;
                }
                frame.rows.extend(rows.iter().map(|row| (frame.sources.len(), *row as usize)));
                frame.sources.push(&sorted.batch);
                frame.bytes += rows.len() * row_bytes;
                frame.source_bytes += sorted.bytes;
            }
        }
        self.write(writer, group, &frame.take()?)
    }

    /// Writes a frame.
    pub(super) fn write(
        &mut self,
        writer: &mut StateWriter<'_>,
        group: u16,
        rows: &impl Batch,
    ) -> OperatorResult<()> {
        let capacity = rows.num_bytes() / 32 * 33 + FRAME_OVERHEAD_BYTES;
        // Reserve twice the capacity, because encoding or shrinking may copy the frame once more.
        let _reservation = Reservation::new(2 * capacity, FRAME_ALLOCATION_LABEL)?;
        let mut bytes = try_buffer(capacity, FRAME_ALLOCATION_LABEL)?;
        rows.encode(&mut bytes)?;
        bytes.shrink_to_fit();
        self.buffered_bytes += bytes.len();
        writer.keyed_rows(self.name, &self.fingerprint, group, rows.num_rows(), bytes);
        Ok(())
    }

    /// Flushes the buffered frames once they fill a checkpoint part of [`PART_BYTES`].
    pub(super) fn store_if_large(&mut self, writer: &mut StateWriter<'_>) -> OperatorResult<()> {
        if self.buffered_bytes < PART_BYTES {
            return Ok(());
        }
        self.buffered_bytes = 0;
        writer.complete(self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::batch::Records;
    use crate::data::key_group::hash_i64;

    struct ByKey;

    impl KeySelector<Records<(i64, u32)>> for ByKey {
        fn hash(&self, batch: &Records<(i64, u32)>, hashes: &mut Vec<u64>) -> OperatorResult<()> {
            hashes.clear();
            hashes.extend(batch.values.iter().map(|(key, _)| hash_i64(*key)));
            Ok(())
        }
    }

    #[test]
    fn selected_rows_are_written_in_order_by_key_group_and_a_hot_key_spans_several_frames() {
        let row = |n: u32| (if n.is_multiple_of(3) { i64::from(n % 50) } else { 7 }, n);
        let batch =
            |rows: std::ops::Range<u32>| Records::new(rows.clone().map(row).collect(), vec![0; rows.len()]);
        let selections = vec![
            batch(0..100_000).into(),
            batch(0..0).into(),
            RowSelection { batch: batch(100_000..100_010), rows: Some(vec![0, 8]) },
            RowSelection { batch: batch(0..10), rows: Some(Vec::new()) },
        ];

        let mut writer = StateWriter::new("op");
        FrameWriter::new("rows", "f".into())
            .write_sorted(&mut writer, selections, &ByKey, 16)
            .expect("the values are serializable");

        let mut found = Vec::new();
        for (group, frame) in writer.into_segments().remove(0).frames {
            let rows = Records::<(i64, u32)>::decode(&frame).expect("a frame").values;
            assert!((1..=FRAME_ROWS).contains(&rows.len()));
            found.extend(rows.into_iter().map(|row| (group, row)));
        }

        let rows = (0..=100_000).chain([100_008]).map(row);
        let mut expected: Vec<_> = rows.map(|row| (key_group(hash_i64(row.0), 16), row)).collect();
        expected.sort_by_key(|(group, _)| *group);
        assert!(found == expected);
    }
}
