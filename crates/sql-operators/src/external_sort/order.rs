//! Sorts batches in memory.

use arrow::array::RecordBatch;
use arrow::compute::{SortOptions, interleave_record_batch};
use arrow::row::{Row, RowConverter, Rows, SortField};
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::equality::in_order;
use streamkeeper_sql_expr::spec::SortKey;

/// The maximum number of rows in a sorted batch.
pub(super) const MAX_BATCH_ROWS: usize = 8192;
/// The approximate maximum size of a sorted batch.
pub(super) const MAX_BATCH_BYTES: usize = 2 << 20;

/// The number of key bytes in a [`SortEntry`].
const ENTRY_KEY_BYTES: usize = 12;
/// Rows whose keys are equal up to this length are sorted by comparing their whole keys.
const MAX_PREFIX_BYTES: usize = 8 * ENTRY_KEY_BYTES;

/// A part of a row's key in the high bytes, and the row's index in the low 32 bits. Comparing these integers
/// avoids the cache miss and the call to `memcmp` that comparing two keys costs.
type SortEntry = u128;

fn row_of(entry: SortEntry) -> usize {
    entry as u32 as usize
}

/// The key of an entry's row, and its index, which breaks ties.
fn whole_key(keys: &Rows, entry: SortEntry) -> (Row<'_>, usize) {
    (keys.row(row_of(entry)), row_of(entry))
}

/// Sorts entries by key and index, given that their keys are equal before byte `offset`. Short keys are
/// padded with zeros, which is safe because no encoded key is a prefix of another.
fn sort_from(entries: &mut [SortEntry], keys: &Rows, offset: usize) {
    if offset >= MAX_PREFIX_BYTES {
        entries.sort_unstable_by_key(|entry| whole_key(keys, *entry));
        return;
    }

    for entry in entries.iter_mut() {
        let rest = keys.row(row_of(*entry)).data().get(offset..).unwrap_or_default();
        let mut bytes = [0; size_of::<SortEntry>()];
        match rest.first_chunk::<ENTRY_KEY_BYTES>() {
            Some(part) => bytes[..ENTRY_KEY_BYTES].copy_from_slice(part),
            None => bytes[..rest.len()].copy_from_slice(rest),
        }
        *entry = SortEntry::from_be_bytes(bytes) | SortEntry::from(*entry as u32);
    }
    entries.sort_unstable();

    let next_offset = offset + ENTRY_KEY_BYTES;
    for ties in entries.chunk_by_mut(|a, b| *a >> u32::BITS == *b >> u32::BITS) {
        if ties.len() > 1 && keys.row(row_of(ties[0])).data().len() > next_offset {
            sort_from(ties, keys, next_offset);
        }
    }
}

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
            let mut entries: Vec<SortEntry> = (0..count).map(SortEntry::from).collect();
            if limit < entries.len() {
                entries.select_nth_unstable_by_key(limit, |entry| whole_key(&keys, *entry));
                entries.truncate(limit);
            }
            sort_from(&mut entries, &keys, 0);
            drop(keys);
            positions = entries.iter().map(|entry| positions[row_of(*entry)]).collect();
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
