//! Window Top-N: emits the first rows per window and partition when the window closes.
//!
//! Invariant: each [open window](super::open_windows) retains at least the first `rank_end` rows of every
//! partition, with ties in arrival order. The other rows are pruned whenever the window has doubled in size.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::{SortOptions, concat_batches, take_record_batch};
use arrow::datatypes::SchemaRef;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::WindowRankSpec;
use streamkeeper_types::schema::to_arrow_schema;

use super::keys::{GroupTable, key_columns};
use super::window_buffer::{WindowBuffer, WindowLogic};
use super::window_rows::Input;

const STATE: &str = "window-rank";
const OUTPUT_ROWS: usize = 8192;

/// Keeps the first rows per window and partition.
pub type WindowRank = WindowBuffer<WindowRankLogic>;

/// Ranks the rows of a window.
pub struct WindowRankLogic {
    spec: WindowRankSpec,
    schema: SchemaRef,
    last_of_equals: bool,
}

impl WindowRank {
    /// Creates the window Top-N operator for `spec`.
    pub fn new(spec: WindowRankSpec) -> Self {
        let input = Input::new(STATE, &spec.input, &spec.partition, (spec.window_start, spec.window_end));
        let has_keys = !spec.partition.is_empty();
        let logic = WindowRankLogic { schema: to_arrow_schema(&spec.output), spec, last_of_equals: false };
        Self::with_logic(logic, vec![input], has_keys)
    }

    /// Sets whether ties rank the latest arrival first, as keep-last window deduplication requires.
    #[must_use]
    pub fn with_last_of_equals(mut self, last_of_equals: bool) -> Self {
        self.logic.last_of_equals = last_of_equals;
        self
    }
}

impl WindowLogic for WindowRankLogic {
    const CAN_PRUNE: bool = true;

    fn prune(&self, batches: &[RecordBatch]) -> OperatorResult<Option<RecordBatch>> {
        let (rows, mut order, _) = rank(&self.spec, self.last_of_equals, batches)?;
        if self.last_of_equals {
            // Ties must remain in arrival order.
            order.sort_unstable();
        }
        Ok(Some(take_record_batch(&rows, &UInt32Array::from(order))?))
    }

    /// Ranks the rows of a closed window, and emits those within the rank range.
    fn fire(&self, rows: &[Vec<RecordBatch>], out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let rows = &rows[0];
        if rows.is_empty() {
            return Ok(());
        }

        let (rows, order, ranks) = rank(&self.spec, self.last_of_equals, rows)?;
        let mut output_rows = Vec::new();
        let mut output_ranks = Vec::new();
        for (row, rank) in order.into_iter().zip(ranks) {
            if rank as u64 >= self.spec.rank_start {
                output_rows.push(row);
                output_ranks.push(rank);
            }
        }

        for (chunk_rows, chunk_ranks) in output_rows.chunks(OUTPUT_ROWS).zip(output_ranks.chunks(OUTPUT_ROWS))
        {
            let chunk = take_record_batch(&rows, &UInt32Array::from(chunk_rows.to_vec()))?;
            let mut columns = chunk.columns().to_vec();
            if self.spec.output_rank {
                columns.push(Arc::new(Int64Array::from(chunk_ranks.to_vec())));
            }
            out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)?;
        }
        Ok(())
    }
}

/// Ranks the rows within each partition. Returns all rows as one batch, the indices of each partition's first
/// `rank_end` rows in sort order, and the ranks of those rows.
fn rank(
    spec: &WindowRankSpec,
    last_of_equals: bool,
    batches: &[RecordBatch],
) -> OperatorResult<(RecordBatch, Vec<u32>, Vec<i64>)> {
    let schema = batches
        .first()
        .ok_or_else(|| OperatorError::fatal("cannot rank a window that has no rows"))?
        .schema();
    let rows = concat_batches(&schema, batches)?;
    let count = u32::try_from(rows.num_rows())
        .map_err(|_| OperatorError::fatal("a window holds more than 4 billion rows to rank"))?;

    let partition = key_columns(&rows, &spec.partition)?;
    let types = partition.iter().map(|c| c.data_type().clone()).collect::<Vec<_>>();
    let mut partition_ids = Vec::new();
    GroupTable::new(&types)?.intern(&partition, rows.num_rows(), &mut partition_ids)?;

    let mut order = (0..count).collect::<Vec<_>>();
    let sort_columns =
        spec.order.iter().map(|key| rows.column(key.column)).cloned().collect::<Vec<ArrayRef>>();
    if sort_columns.is_empty() {
        order.sort_by_key(|row| partition_ids[*row as usize]);
    } else {
        let fields = spec.order.iter().zip(&sort_columns).map(|(key, column)| {
            let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
            SortField::new_with_options(column.data_type().clone(), options)
        });
        let encoded = RowConverter::new(fields.collect())?.convert_columns(&sort_columns)?;
        order.sort_unstable_by(|a, b| {
            let arrival = if last_of_equals { b.cmp(a) } else { a.cmp(b) };
            partition_ids[*a as usize]
                .cmp(&partition_ids[*b as usize])
                .then_with(|| encoded.row(*a as usize).cmp(&encoded.row(*b as usize)))
                .then(arrival)
        });
    }

    let mut ranks = Vec::new();
    let mut previous = None;
    let mut current_rank = 0i64;
    order.retain(|row| {
        let partition = partition_ids[*row as usize];
        current_rank = if previous == Some(partition) { current_rank + 1 } else { 1 };
        previous = Some(partition);
        let keep = current_rank as u64 <= spec.rank_end;
        if keep {
            ranks.push(current_rank);
        }
        keep
    });
    Ok((rows, order, ranks))
}
