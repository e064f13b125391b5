//! A checksum of a multiset of text rows, which inserts and deletes update in any order.

use std::num::Wrapping;

use streamkeeper_dataflow::data::key_group::hash_bytes;

/// The sum of the rows' hashes. It depends neither on the order of the columns, nor on those that are NULL.
pub(crate) type Checksum = Wrapping<u64>;

#[derive(Default)]
pub(crate) struct ChecksumBuilder {
    pub(crate) sum: Checksum,
    row: u64,
}

impl ChecksumBuilder {
    pub(crate) fn add_value(&mut self, column: &str, text: &[u8]) {
        self.row = self.row.wrapping_add(hash_bytes(text).wrapping_mul(hash_bytes(column.as_bytes()) | 1));
    }

    pub(crate) fn end_row(&mut self, is_delete: bool) {
        let hash = Wrapping(hash_bytes(&std::mem::take(&mut self.row).to_le_bytes()));
        self.sum += if is_delete { -hash } else { hash };
    }
}
