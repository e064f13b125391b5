//! The keys under which records are stored.
//!
//! Invariant: two keys have the same bytes exactly if a [`GroupTable`] gives them the same id.

use arrow::array::ArrayRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::spill::place;
use streamkeeper_dataflow::spill::runs::Key;
use streamkeeper_sql_expr::expr::equality::in_order;

use super::bytes::ByteStrings;
use super::layout::RunLayout;
use super::row_codec::{RowDecoder, RowEncoder};
use crate::keys::{GroupTable, NO_GROUP, hash_columns};

/// The byte after the key in the suffix of a [page](super::pages).
pub(super) const PAGE_TAG: u8 = 1;
/// The byte after the key in the suffix of a [chunk](super::chunks).
pub(super) const CHUNK_TAG: u8 = 2;
/// A bit in the first byte of the value of a page or a chunk. No record has it.
pub(super) const PART_MARKER: u8 = 0x80;

/// A list of stored keys.
#[derive(Default)]
pub(crate) struct EncodedKeys {
    positions: Vec<u64>,
    suffixes: ByteStrings,
}

impl EncodedKeys {
    pub(crate) fn new(keys: &[ArrayRef], count: usize, max_parallelism: u16) -> OperatorResult<Self> {
        let mut positions = Vec::new();
        hash_columns(keys, count, &mut positions)?;
        positions.iter_mut().for_each(|hash| *hash = place(*hash, max_parallelism));

        let canonical = keys.iter().map(in_order).collect::<Result<Vec<_>, _>>()?;
        let encoder = RowEncoder::new(&canonical)?;
        let mut suffixes = ByteStrings::default();
        for row in 0..count {
            suffixes.push_with(|bytes| encoder.write(row, bytes));
        }
        Ok(Self { positions, suffixes })
    }

    pub(in crate::keyed) fn len(&self) -> usize {
        self.positions.len()
    }

    pub(in crate::keyed) fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    pub(crate) fn get(&self, index: usize) -> Key<'_> {
        Key { position: self.positions[index], suffix: self.suffixes.get(index) }
    }

    pub(in crate::keyed) fn iter(&self) -> impl Iterator<Item = Key<'_>> {
        (0..self.len()).map(|index| self.get(index))
    }

    pub(super) fn push(&mut self, key: Key<'_>) {
        self.positions.push(key.position);
        self.suffixes.push(key.suffix);
    }

    pub(in crate::keyed) fn decode(&self, layout: &RunLayout) -> OperatorResult<Vec<ArrayRef>> {
        let mut decoder = RowDecoder::new(layout.key_types())?;
        self.iter().try_for_each(|mut key| decoder.read(&mut key.suffix))?;
        decoder.finish()
    }

    /// The indices of the keys that are not in `table`.
    pub(in crate::keyed) fn missing_from(
        &self,
        table: &GroupTable,
        layout: &RunLayout,
    ) -> OperatorResult<Vec<usize>> {
        let mut ids = Vec::new();
        table.lookup(&self.decode(layout)?, self.len(), &mut ids)?;
        Ok((0..self.len()).filter(|index| ids[*index] == NO_GROUP).collect())
    }
}
