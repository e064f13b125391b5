//! Buffers retractions that arrive before their rows, as happens when the two come from different upstream
//! subtasks.
//!
//! Invariant: between batches, each waiting retraction has a copy of its row, so that it can be checkpointed
//! and spilled.

use std::collections::HashMap;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::gather::take_rows;

use crate::join::row_store::RowStore;

/// The retractions of one row value that wait for their inserts.
#[derive(Default)]
struct WaitingRetractions {
    count: usize,
    /// The slot of the retracted row. It is `None` during the batch in which the first retraction arrives.
    slot: Option<u32>,
}

pub(crate) struct EarlyRetractions {
    schema: SchemaRef,
    by_content: HashMap<u128, WaitingRetractions>,
    rows: RowStore,
    /// The content hash and the row index of each retraction that the current batch has added.
    added_in_batch: Vec<(u128, u32)>,
}

impl EarlyRetractions {
    pub(crate) fn new(schema: &SchemaRef) -> Self {
        Self {
            schema: schema.clone(),
            by_content: HashMap::new(),
            rows: RowStore::new(schema),
            added_in_batch: Vec::new(),
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.by_content.capacity() * size_of::<(u128, WaitingRetractions)>() + self.rows.memory_bytes()
    }

    /// Adds the retraction at index `row` of the current batch. Call [`Self::store_rows`] at the end of the
    /// batch.
    pub(crate) fn add(&mut self, content: u128, row: usize) {
        self.by_content.entry(content).or_default().count += 1;
        self.added_in_batch.push((content, row as u32));
    }

    /// Removes one retraction of a row that has now arrived. Returns whether there was one.
    pub(crate) fn cancel(&mut self, content: u128) -> bool {
        let Some(waiting) = self.by_content.get_mut(&content) else { return false };
        waiting.count -= 1;
        if waiting.count == 0 {
            if let Some(slot) = waiting.slot {
                self.rows.remove(slot);
            }
            self.by_content.remove(&content);
        }
        true
    }

    /// Copies the rows of the current batch's retractions that are still waiting.
    pub(crate) fn store_rows(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let mut added = std::mem::take(&mut self.added_in_batch);
        added.retain(|(content, _)| {
            self.by_content.get(content).is_some_and(|waiting| waiting.slot.is_none())
        });
        added.sort_unstable();
        added.dedup_by_key(|(content, _)| *content);
        if added.is_empty() {
            return Ok(());
        }

        let indexes: Vec<u32> = added.iter().map(|(_, row)| *row).collect();
        let rows = RecordBatch::try_new(self.schema.clone(), take_rows(batch.columns(), &indexes)?)?;
        for ((content, _), slot) in added.into_iter().zip(self.rows.add(rows)?) {
            self.by_content.entry(content).or_default().slot = Some(slot);
        }
        Ok(())
    }

    /// One row for each retraction, in batches of at most `batch_rows`.
    pub(crate) fn batches(&self, batch_rows: usize) -> OperatorResult<Vec<RecordBatch>> {
        let mut slots = Vec::new();
        for waiting in self.by_content.values() {
            slots.extend(std::iter::repeat_n(waiting.slot, waiting.count).flatten());
        }

        let batch = |slots| Ok(RecordBatch::try_new(self.schema.clone(), self.rows.gather(slots)?)?);
        slots.chunks(batch_rows).map(batch).collect()
    }
}
