//! Buffers the output of a multi-way join as slots, and gathers it column by column.

use std::sync::Arc;

use arrow::array::{Int8Array, RecordBatch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::matches::Matches;
use crate::join::output::OUTPUT_ROWS;
use crate::join::row_store::RowStore;

/// Buffered output changes. Their slots must stay allocated until [`Self::emit`].
pub(super) struct PendingResults {
    kinds: Vec<i8>,
    rows: Vec<u32>,
    /// The match slot of each change, in one vector per match input.
    matches: Vec<Vec<u32>>,
    last_key: u32,
}

impl PendingResults {
    pub(super) fn new(match_inputs: usize) -> Self {
        Self { kinds: Vec::new(), rows: Vec::new(), matches: vec![Vec::new(); match_inputs], last_key: 0 }
    }

    /// Adds an insert or a delete. A delete that is directly followed by an insert of its key becomes an update.
    pub(super) fn push(&mut self, mut kind: i8, key: u32, row: u32, matches: impl Iterator<Item = u32>) {
        if let Some(last @ &mut DELETE) = self.kinds.last_mut()
            && kind == INSERT
            && key == self.last_key
        {
            *last = UPDATE_BEFORE;
            kind = UPDATE_AFTER;
        }

        self.kinds.push(kind);
        self.rows.push(row);
        self.matches.iter_mut().zip(matches).for_each(|(slots, slot)| slots.push(slot));
        self.last_key = key;
    }

    /// Emits the changes in batches of bounded size, because a small batch of matches can complete many wide
    /// rows.
    pub(super) fn emit(
        self,
        schema: &SchemaRef,
        rows: &RowStore,
        matches: &[Matches],
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let match_bytes: usize = matches.iter().map(|matches| matches.store.widest_row()).sum();
        let batch_rows = (MAX_BATCH_BYTES / (rows.widest_row() + match_bytes).max(1)).clamp(1, OUTPUT_ROWS);

        let mut start = 0;
        while start < self.kinds.len() {
            let mut end = self.kinds.len().min(start + batch_rows);
            if self.kinds[end - 1] == UPDATE_BEFORE {
                end += 1;
            }

            let mut columns = rows.gather(&self.rows[start..end])?;
            for (matches, slots) in matches.iter().zip(&self.matches) {
                columns.extend(matches.gather(&slots[start..end])?);
            }
            columns.push(Arc::new(Int8Array::from(self.kinds[start..end].to_vec())));
            out.emit(RecordBatch::try_new(schema.clone(), columns)?)?;
            start = end;
        }
        Ok(())
    }
}
