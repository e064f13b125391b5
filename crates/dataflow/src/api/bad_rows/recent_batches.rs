//! Finds the source position of a copied row by its values, after an exchange or in a sink's buffer.
//!
//! The source retains its latest batches. A row has no match if it is older.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, RecordBatch, make_comparator};
use arrow::compute::SortOptions;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::position::{Position, PositionedBatch};

/// Maximum size of the retained batches of a source, apart from the latest one.
const MAX_BYTES: usize = 16 << 20;

/// The minimum size that a row counts for, which bounds the duration of a search.
const MIN_ROW_BYTES: usize = 128;

/// The minimum size that a batch counts for, for the same reason.
const MIN_BATCH_BYTES: usize = 16 << 10;

/// The histories of this process, by checkpoint chain and source uid.
static HISTORIES: Mutex<BTreeMap<(String, String), Weak<RecentBatches>>> = Mutex::new(BTreeMap::new());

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

impl CopiedSource {
    /// The `values` of a row that are copies, under the source's column names. `None` if there are none.
    fn copy_in(&self, values: &[ArrayRef]) -> Option<RecordBatch> {
        let mut columns = Vec::new();
        for (name, index) in &self.columns {
            columns.push((name, Arc::clone(values.get(*index)?), true));
        }
        RecordBatch::try_from_iter_with_nullable(columns).ok()
    }
}

/// A source row of which a bad row may be a copy.
#[derive(Serialize, Deserialize)]
pub(super) struct Candidate {
    position: Position,
    /// The time since the source read it. Unlike a timestamp, it is comparable between processes.
    age: Duration,
}

/// The latest batches of a source's subtasks in this process.
#[derive(Default)]
pub(super) struct RecentBatches(Mutex<RetainedBatches>);

#[derive(Default)]
struct RetainedBatches {
    /// Oldest first.
    batches: VecDeque<RetainedBatch>,
    num_bytes: usize,
}

struct RetainedBatch {
    batch: Arc<PositionedBatch>,
    num_bytes: usize,
    read_at: Instant,
}

impl RecentBatches {
    pub(super) fn shared(chain_id: &str, source_uid: &str) -> Arc<Self> {
        let mut histories = HISTORIES.lock();
        histories.retain(|_, history| history.strong_count() > 0);

        let entry = histories.entry((chain_id.to_owned(), source_uid.to_owned())).or_default();
        let history = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&history);
        history
    }

    pub(super) fn push(&self, batch: Arc<PositionedBatch>) {
        let min_bytes = MIN_BATCH_BYTES.max(batch.rows.num_rows() * MIN_ROW_BYTES);
        let bytes = batch.rows.get_array_memory_size().max(min_bytes);

        let mut retained = self.0.lock();
        while retained.num_bytes > MAX_BYTES
            && let Some(evicted) = retained.batches.pop_front()
        {
            retained.num_bytes -= evicted.num_bytes;
        }
        retained.num_bytes += bytes;
        retained.batches.push_back(RetainedBatch { batch, num_bytes: bytes, read_at: Instant::now() });
    }

    /// The latest source rows that have the values of `copy`. It stops at two, which make the position ambiguous.
    pub(super) fn candidates(&self, copy: &RecordBatch, is_identifying: bool) -> Vec<Candidate> {
        let now = Instant::now();
        let retained = self.0.lock();
        let matches = retained.batches.iter().rev().flat_map(|RetainedBatch { batch, read_at, .. }| {
            equal_rows(&batch.rows, copy).into_iter().flatten().map(move |row| Candidate {
                position: batch.position_of(row).map_or_else(|| batch.end(), Position::OfEqualRow),
                age: now.saturating_duration_since(*read_at),
            })
        });
        matches.take(if is_identifying { 1 } else { 2 }).collect()
    }
}

/// The position of the source row of which `values` are a copy, unless it is ambiguous. `of_peers` returns the
/// candidates of the other processes, if they are known.
pub(super) fn locate<'a>(
    sources: impl Iterator<Item = (&'a Arc<RecentBatches>, &'a CopiedSource)>,
    values: &[ArrayRef],
    of_peers: impl Fn(&CopiedSource, &RecordBatch) -> Option<Vec<Candidate>>,
) -> Option<Position> {
    let mut positions = Vec::new();
    for (history, source) in sources {
        let Some(copy) = source.copy_in(values) else { continue };
        let mut candidates = history.candidates(&copy, source.is_identifying);
        candidates.extend(of_peers(source, &copy)?);
        if source.is_identifying {
            candidates.sort_by_key(|candidate| candidate.age);
            candidates.truncate(1);
        }
        positions.extend(candidates.into_iter().map(|candidate| candidate.position));
    }

    let last = positions.pop()?;
    positions.iter().all(|other| *other == last).then_some(last)
}

/// The indices of the rows that have the values of `copy`, last first. `None` if they cannot be compared.
fn equal_rows(rows: &RecordBatch, copy: &RecordBatch) -> Option<impl Iterator<Item = usize> + use<>> {
    let mut comparators = Vec::new();
    for (field, value) in copy.schema_ref().fields().iter().zip(copy.columns()) {
        let column = rows.column_by_name(field.name())?;
        if column.data_type() != value.data_type() || value.is_empty() {
            return None;
        }
        comparators.push(make_comparator(column, value, SortOptions::default()).ok()?);
    }
    Some(
        (0..rows.num_rows())
            .rev()
            .filter(move |row| comparators.iter().all(|compare| compare(*row, 0).is_eq())),
    )
}
