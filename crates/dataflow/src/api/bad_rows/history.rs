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
    /// Whether the columns identify a source row. Equal rows are then its versions, of which the latest matches.
    /// Otherwise, only a unique row matches.
    pub is_identifying: bool,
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

    /// The source rows of which `values` may be a copy. It stops at two, which make the position ambiguous.
    fn candidates(&self, source: &CopiedSource, values: &[ArrayRef]) -> Vec<(Arc<PositionedBatch>, usize)> {
        if source.columns.is_empty() {
            return Vec::new();
        }

        let retained = lock(&self.0);
        let matches = retained.batches.iter().rev().flat_map(|(batch, _)| {
            let rows = equal_rows(&batch.rows, source, values).into_iter().flatten();
            rows.map(move |row| (Arc::clone(batch), row))
        });
        matches.take(if source.is_identifying { 1 } else { 2 }).collect()
    }
}

/// The position of the source row of which `values` are a copy, unless it is ambiguous.
pub(super) fn locate<'a>(
    sources: impl Iterator<Item = (&'a Arc<SourceHistory>, &'a CopiedSource)>,
    values: &[ArrayRef],
) -> Option<Position> {
    let candidates = sources.flat_map(|(history, source)| history.candidates(source, values));
    let mut positions = candidates
        .map(|(batch, row)| batch.position_of(row).map_or_else(|| batch.end(), Position::OfEqualRow));

    let first = positions.next()?;
    positions.all(|other| other == first).then_some(first)
}

/// The indices of the rows that have these `values`, last first. `None` if they cannot be compared.
fn equal_rows(
    rows: &RecordBatch,
    source: &CopiedSource,
    values: &[ArrayRef],
) -> Option<impl Iterator<Item = usize> + use<>> {
    let mut comparators = Vec::new();
    for (name, index) in &source.columns {
        let column = rows.column_by_name(name)?;
        let value = values.get(*index).filter(|value| value.data_type() == column.data_type())?;
        comparators.push(make_comparator(column, value, SortOptions::default()).ok()?);
    }
    Some(
        (0..rows.num_rows())
            .rev()
            .filter(move |row| comparators.iter().all(|compare| compare(*row, 0).is_eq())),
    )
}
