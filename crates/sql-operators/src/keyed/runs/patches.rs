//! A *patch* is the stored form of a [journal](crate::keyed::journal). The patches of a key follow its body, in
//! [pages](super::pages) of their own.
//!
//! For each state, a patch has its [kind](PatchKind) as a byte, the number of removed rows, the position or
//! number of each, and then the new rows as a [body](super::body) has them.
//!
//! Invariant: decoding applies the patches, so no reader of rows knows of them.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, ListArray, UInt32Array};
use arrow::buffer::OffsetBuffer;
use arrow::compute::take;
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;

use super::bytes::{Corrupt, read_array, read_unsigned, write_unsigned};
use crate::keyed::journal::PatchKind;

/// The part of the patches of some keys that precedes the new rows of one state.
pub(in crate::keyed) struct Removals {
    pub(in crate::keyed) kind: PatchKind,
    pub(in crate::keyed) by_key: Vec<Vec<u32>>,
}

impl Removals {
    pub(super) fn write(&self, key: usize, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        write_unsigned(self.by_key[key].len() as u64, out);
        for label in &self.by_key[key] {
            write_unsigned(u64::from(*label), out);
        }
    }
}

/// The decoded rows of one state that patches have superseded.
#[derive(Default)]
pub(super) struct SupersededRows {
    rows: Vec<usize>,
    /// Whether the lists of a superseded row continue in the next row.
    continues_lists: bool,
    key: PatchedKey,
}

/// The key that is being decoded.
#[derive(Default)]
struct PatchedKey {
    first_row: usize,
    removed_positions: Vec<u32>,
    /// The positions of the key's first `numbered_count` rows.
    position_by_number: HashMap<u64, u64>,
    numbered_count: usize,
}

impl PatchedKey {
    /// `numbers` has the sequence numbers of all decoded rows.
    fn take_position_of(&mut self, number: u64, numbers: &[i32]) -> Result<u64, Corrupt> {
        for number in numbers.get(self.first_row + self.numbered_count..).ok_or(Corrupt)? {
            self.position_by_number.insert(u64::from(number.unsigned_abs()), self.numbered_count as u64);
            self.numbered_count += 1;
        }
        self.position_by_number.remove(&number).ok_or(Corrupt)
    }

    fn remove(&mut self, position: u64, row_count: usize) -> Result<(), Corrupt> {
        if position >= (row_count - self.first_row) as u64 {
            return Err(Corrupt);
        }
        self.removed_positions.push(position as u32);
        Ok(())
    }
}

impl SupersededRows {
    pub(super) fn begin_key(&mut self, first_row: usize) {
        self.key.first_row = first_row;
    }

    /// Reads the [`Removals`] of a patch. So far, `row_count` rows with these `numbers` have been decoded.
    pub(super) fn read(
        &mut self,
        input: &mut &[u8],
        row_count: usize,
        numbers: &[i32],
    ) -> Result<(), Corrupt> {
        let [code] = read_array(input)?;
        let kinds = [PatchKind::RowsByPosition, PatchKind::RowsByNumber, PatchKind::Lists];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == code).ok_or(Corrupt)?;
        if kind == PatchKind::Lists {
            self.continues_lists = true;
            self.key.remove(self.key.removed_positions.len() as u64, row_count)?;
        }

        for _ in 0..read_unsigned(input)? {
            let label = read_unsigned(input)?;
            let position = match kind {
                PatchKind::RowsByPosition => label,
                PatchKind::RowsByNumber => self.key.take_position_of(label, numbers)?,
                PatchKind::Lists => return Err(Corrupt),
            };
            self.key.remove(position, row_count)?;
        }
        Ok(())
    }

    /// Returns the sorted positions of the key's removed rows.
    pub(super) fn end_key(&mut self) -> Result<Vec<u32>, Corrupt> {
        let PatchedKey { first_row, mut removed_positions, .. } = std::mem::take(&mut self.key);
        removed_positions.sort_unstable();
        if !removed_positions.is_sorted_by(|position, next| position < next) {
            return Err(Corrupt);
        }
        self.rows.extend(removed_positions.iter().map(|position| first_row + *position as usize));
        Ok(removed_positions)
    }

    /// The indices of the other rows, or `None` if no row is superseded.
    pub(super) fn live_rows(&self, row_count: usize) -> Option<UInt32Array> {
        if self.rows.is_empty() {
            return None;
        }
        let mut superseded = self.rows.iter().peekable();
        let live = (0..row_count).filter(|row| superseded.next_if_eq(&row).is_none());
        Some(UInt32Array::from(Vec::from_iter(live.map(|row| row as u32))))
    }

    /// Reduces a column of decoded values to the [live rows](Self::live_rows).
    pub(super) fn drop_from(&self, column: &ArrayRef, live: &UInt32Array) -> OperatorResult<ArrayRef> {
        let lists = match column.as_list_opt::<i32>() {
            Some(lists) if self.continues_lists => lists,
            _ => return Ok(take(column, live, None)?),
        };

        // The elements of consecutive rows are adjacent, so omitting an offset concatenates two lists.
        let rows = || live.values().iter().map(|row| *row as usize);
        let (field, offsets, elements, nulls) = lists.clone().into_parts();
        let offsets = std::iter::once(0).chain(rows().map(|row| offsets[row + 1]));
        let nulls = nulls.map(|_| rows().map(|row| lists.is_valid(row)).collect());
        Ok(Arc::new(ListArray::try_new(field, OffsetBuffer::new(offsets.collect()), elements, nulls)?))
    }
}
