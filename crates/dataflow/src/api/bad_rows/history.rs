//! Finds the source position of a copied row by its values, after an exchange or in a sink's buffer.
//!
//! The source retains its latest batches. A row has no match if it is older, or if another
//! process has read it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};

use arrow::array::{ArrayRef, RecordBatch, make_comparator};
use arrow::compute::SortOptions;

use super::position::{Position, PositionedBatch};
use crate::base::sync::lock;

/// Maximum size of the retained batches of a source, apart from the latest one.
const MAX_BYTES: usize = 16 << 20;

/// The minimum size that a row counts for, which bounds the duration of a search.
const MIN_ROW_BYTES: usize = 128;

/// The minimum size that a batch counts for, for the same reason.
const MIN_BATCH_BYTES: usize = 16 << 10;

/// The histories of this process, by lineage and source uid.
static HISTORIES: Mutex<BTreeMap<(String, String), Weak<SourceHistory>>> = Mutex::new(BTreeMap::new());

/// Relates the rows of an operator to the source that they copy.
#[derive(Debug, Clone)]
pub struct CopiedSource {
    pub uid: String,
    /// The name of each source column that the rows copy, with the index of its copy. Empty for the source itself.
    pub columns: Vec<(String, usize)>,
}

/// The latest batches of a source's subtasks.
#[derive(Default)]
pub(super) struct SourceHistory(Mutex<RetainedBatches>);

#[derive(Default)]
struct RetainedBatches {
    /// Each batch with its size, oldest first.
    batches: VecDeque<(Arc<PositionedBatch>, usize)>,
    num_bytes: usize,
}

impl SourceHistory {
    pub(super) fn shared(lineage: &str, source_uid: &str) -> Arc<Self> {
        let mut histories = lock(&HISTORIES);
        histories.retain(|_, history| history.strong_count() > 0);

        let entry = histories.entry((lineage.to_owned(), source_uid.to_owned())).or_default();
        let history = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&history);
        history
    }

    pub(super) fn push(&self, batch: Arc<PositionedBatch>) {
        let min_bytes = MIN_BATCH_BYTES.max(batch.rows.num_rows() * MIN_ROW_BYTES);
        let bytes = batch.rows.get_array_memory_size().max(min_bytes);

        let mut retained = lock(&self.0);
        while retained.num_bytes > MAX_BYTES
            && let Some((_, evicted_bytes)) = retained.batches.pop_front()
        {
            retained.num_bytes -= evicted_bytes;
        }
        retained.num_bytes += bytes;
        retained.batches.push_back((batch, bytes));
    }

    /// The position of the latest source row of which `values` are a copy.
    pub(super) fn locate(&self, source: &CopiedSource, values: &[ArrayRef]) -> Option<Position> {
        if source.columns.is_empty() {
            return None;
        }

        let (batch, row) = lock(&self.0).batches.iter().rev().find_map(|(batch, _)| {
            find_row(&batch.rows, source, values).map(|row| (Arc::clone(batch), row))
        })?;
        Some(batch.position_of(row).map_or_else(|| batch.end(), Position::OfEqualRow))
    }
}

fn find_row(rows: &RecordBatch, source: &CopiedSource, values: &[ArrayRef]) -> Option<usize> {
    let mut comparators = Vec::new();
    for (name, index) in &source.columns {
        let column = rows.column_by_name(name)?;
        let value = values.get(*index).filter(|value| value.data_type() == column.data_type())?;
        comparators.push(make_comparator(column, value, SortOptions::default()).ok()?);
    }
    (0..rows.num_rows()).rfind(|row| comparators.iter().all(|compare| compare(*row, 0).is_eq()))
}
