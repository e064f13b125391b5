//! Rows of text values: the common representation of binlog rows and query results.

use std::ops::Range;

/// A buffer of text rows that all have the same number of values.
#[derive(Debug, Clone, Default)]
pub(super) struct TextRows {
    pub(super) bytes: Vec<u8>,
    /// Each value's range in `bytes`, or `None` for NULL.
    pub(super) values: Vec<Option<Range<usize>>>,
}

impl TextRows {
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.values.clear();
    }

    pub(super) fn num_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.values[..])
    }

    /// Views the whole buffer as a single row.
    pub(super) fn row(&self) -> Row<'_> {
        Row { bytes: &self.bytes, values: &self.values }
    }

    pub(super) fn rows(&self, width: usize) -> impl DoubleEndedIterator<Item = Row<'_>> + ExactSizeIterator {
        self.values.chunks_exact(width).map(|values| Row { bytes: &self.bytes, values })
    }
}

#[derive(Clone, Copy)]
pub(super) struct Row<'a> {
    bytes: &'a [u8],
    values: &'a [Option<Range<usize>>],
}

impl<'a> Row<'a> {
    /// The values from index `first` onward.
    pub(super) fn values(self, first: usize) -> impl Iterator<Item = Option<&'a [u8]>> {
        self.values[first..].iter().map(|value| value.clone().map(|range| &self.bytes[range]))
    }
}
