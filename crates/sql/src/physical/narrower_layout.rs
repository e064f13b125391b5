//! The row layouts that stored state can have had before columns were added.

use std::ops::Range;

/// The maximum number of adjacent columns that one restore can insert in the middle of a row.
const MAX_INSERTED_COLUMNS: usize = 8;

/// An earlier row layout, which lacks a range of columns that were added since.
pub(super) struct NarrowerLayout {
    added: Range<usize>,
}

impl NarrowerLayout {
    /// The layout that lacks no column.
    pub(super) const COMPLETE: Self = Self { added: 0..0 };

    /// Selects the items of this layout's columns from a list that has one item per current column.
    pub(super) fn select<'a, T>(&self, columns: &'a [T]) -> impl Iterator<Item = &'a T> + use<'a, T> {
        columns[..self.added.start].iter().chain(&columns[self.added.end..])
    }

    /// Maps a current column, which must not be an added one, to its position in this layout.
    pub(super) fn position(&self, column: usize) -> usize {
        if column < self.added.start { column } else { column - self.added.len() }
    }

    /// Applies [`Self::position`] to each of the columns.
    pub(super) fn positions(&self, columns: &[usize]) -> Vec<usize> {
        columns.iter().map(|column| self.position(*column)).collect()
    }
}

/// Lists the possible earlier layouts. Each one lacks a range of adjacent columns for which `may_be_new` is
/// set.
pub(super) fn narrower_layouts(may_be_new: &[bool]) -> Vec<NarrowerLayout> {
    let mut layouts = Vec::new();
    for start in 0..may_be_new.len() {
        let last_end = start + may_be_new[start..].iter().take_while(|is_candidate| **is_candidate).count();
        let ends =
            (start + 1..=last_end).filter(|end| end - start <= MAX_INSERTED_COLUMNS || *end == last_end);
        layouts.extend(ends.map(|end| NarrowerLayout { added: start..end }));
    }
    layouts
}
