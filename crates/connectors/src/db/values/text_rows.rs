//! Rows of text values: the common representation of binlog rows and query results.

use std::ops::Range;

/// A buffer of text rows that all have the same number of values.
#[derive(Debug, Clone, Default)]
pub(crate) struct TextRows {
    pub(crate) bytes: Vec<u8>,
    /// Each value's range in `bytes`, or `None` for NULL.
    pub(crate) values: Vec<Option<Range<usize>>>,
}

impl TextRows {
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.values.clear();
    }

    /// Appends a value, or NULL.
    pub(crate) fn push(&mut self, text: Option<&[u8]>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(text.unwrap_or_default());
        self.values.push(text.map(|_| start..self.bytes.len()));
    }

    pub(crate) fn num_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.values[..])
    }

    /// Views the whole buffer as a single row.
    pub(crate) fn row(&self) -> Row<'_> {
        Row { bytes: &self.bytes, values: &self.values }
    }

    pub(crate) fn rows(&self, width: usize) -> impl DoubleEndedIterator<Item = Row<'_>> + ExactSizeIterator {
        self.values.chunks_exact(width).map(|values| Row { bytes: &self.bytes, values })
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Row<'a> {
    bytes: &'a [u8],
    values: &'a [Option<Range<usize>>],
}

impl<'a> Row<'a> {
    pub(crate) fn value(self, index: usize) -> Option<&'a [u8]> {
        self.values[index].clone().map(|range| &self.bytes[range])
    }

    /// The values from index `first` onward.
    pub(crate) fn values(self, first: usize) -> impl Iterator<Item = Option<&'a [u8]>> {
        self.values[first..].iter().map(|value| value.clone().map(|range| &self.bytes[range]))
    }
}
