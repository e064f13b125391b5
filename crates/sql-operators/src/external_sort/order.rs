//! Sorts batches in memory.

use arrow::array::RecordBatch;
use arrow::compute::{SortOptions, interleave_record_batch};
use arrow::row::{RowConverter, Rows, SortField};
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::equality::in_order;
use streamkeeper_sql_expr::spec::SortKey;

/// The maximum number of rows in a sorted batch.
pub(super) const MAX_BATCH_ROWS: usize = 8192;
/// The approximate maximum size of a sorted batch.
pub(super) const MAX_BATCH_BYTES: usize = 2 << 20;

/// An order by these columns, for a caller that only needs equal rows to be adjacent.
pub(crate) fn grouping_order(columns: impl IntoIterator<Item = usize>) -> Vec<SortKey> {
    columns.into_iter().map(|column| SortKey { column, descending: false, nulls_first: true }).collect()
}

/// Encodes the sort keys of all rows as order-preserving bytes. Returns `None` if there are no sort keys or
/// no batches.
pub(crate) fn encode_keys(batches: &[RecordBatch], order: &[SortKey]) -> OperatorResult<Option<Rows>> {
    if order.is_empty() {
        return Ok(None);
    }
    let Some(first) = batches.first() else { return Ok(None) };
    let fields = order.iter().map(|key| {
        let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
        SortField::new_with_options(first.column(key.column).data_type().clone(), options)
    });
    let converter = RowConverter::new(fields.collect())?;
    let mut keys = converter.empty_rows(batches.iter().map(RecordBatch::num_rows).sum(), 0);
    for batch in batches {
        let columns = order.iter().map(|key| in_order(batch.column(key.column)));
        converter.append(&mut keys, &columns.collect::<Result<Vec<_>, _>>()?)?;
    }
    Ok(Some(keys))
}

/// The number of rows per output batch, given that `rows` rows take `bytes` in total.
pub(crate) fn rows_per_batch(bytes: usize, rows: usize) -> usize {
    (MAX_BATCH_BYTES / bytes.div_ceil(rows.max(1)).max(1)).clamp(1, MAX_BATCH_ROWS)
}

/// The rows of some batches in sorted order. Each output batch is copied only when it is requested.
pub(super) struct SortedBatches {
    batches: Vec<RecordBatch>,
    /// The batch index and the row index of each output row.
    positions: Vec<(usize, usize)>,
    next: usize,
    batch_rows: usize,
}

impl SortedBatches {
    /// Sorts `batches` stably, and retains the first `limit` rows.
    pub(super) fn new(batches: Vec<RecordBatch>, order: &[SortKey], limit: usize) -> OperatorResult<Self> {
        let rows_of = |(at, batch): (usize, &RecordBatch)| (0..batch.num_rows()).map(move |row| (at, row));
        let mut positions: Vec<(usize, usize)> = batches.iter().enumerate().flat_map(rows_of).collect();
        let batch_rows = rows_per_batch(batches.iter().map(|batch| batch.num_bytes()).sum(), positions.len());
        if let Some(keys) = encode_keys(&batches, order)? {
            let count = u32::try_from(positions.len()).map_err(|_| {
                OperatorError::fatal(
                    "cannot sort more than 4 billion rows in memory; lower taskmanager.memory.managed.size, so \
                     that they spill",
                )
            })?;
            let mut rows: Vec<u32> = (0..count).collect();
            let compare = |a: &u32, b: &u32| keys.row(*a as usize).cmp(&keys.row(*b as usize)).then(a.cmp(b));
            if limit < rows.len() {
                rows.select_nth_unstable_by(limit, compare);
                rows.truncate(limit);
            }
            rows.sort_unstable_by(compare);
            positions = rows.into_iter().map(|row| positions[row as usize]).collect();
        }
        positions.truncate(limit);
        Ok(Self { batches, positions, next: 0, batch_rows })
    }
}

impl Iterator for SortedBatches {
    type Item = OperatorResult<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        let positions = self.positions[self.next..].chunks(self.batch_rows).next()?;
        self.next += positions.len();
        let sources: Vec<&RecordBatch> = self.batches.iter().collect();
        Some(interleave_record_batch(&sources, positions).map_err(Into::into))
    }
}
