//! Materializes a query's changelog, from Streamkeeper or from Flink, into its final rows.

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use parking_lot::Mutex;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql::config::{MAX_RESULT_ROWS, time_zone};
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_sql_operators::materialized::MaterializedChangelog;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::Field;

use super::difference::Row;
use crate::Failure;

/// Number of rows that are converted to text at a time.
const CHUNK_ROWS: usize = 8192;

/// Applies a query's changelog from either engine, to obtain its final rows.
#[derive(Default)]
pub(super) struct RowCollector(Mutex<Option<CollectedRows>>);

struct CollectedRows {
    rows: MaterializedChangelog,
    max_rows: usize,
    /// Whether rows were retracted, which makes the arrival order meaningless.
    has_retractions: bool,
}

impl RowCollector {
    /// Initializes the collector. Call this before the first row.
    pub(super) fn begin(&self, columns: &[Field], max_rows: usize) -> OperatorResult<()> {
        let collected =
            CollectedRows { rows: MaterializedChangelog::new(columns)?, max_rows, has_retractions: false };
        *self.0.lock() = Some(collected);
        Ok(())
    }

    /// Returns the final rows as text, and whether they are in arrival order.
    pub(super) fn finish(&self, columns: &[Field], config: &Config) -> Result<(Vec<Row>, bool), Failure> {
        let collected = self.0.lock().take();
        let Some(collected) = collected else { return Ok((Vec::new(), true)) };
        let zone = time_zone(config);
        let mut rows = Vec::with_capacity(collected.rows.len());
        for indexes in collected.rows.in_order().chunks(CHUNK_ROWS) {
            let batch = collected.rows.gather(indexes).map_err(Failure::job)?;
            for row in 0..batch.num_rows() {
                let cells = columns.iter().zip(batch.columns());
                rows.push(cells.map(|(column, array)| shown(array, &column.data_type, row, zone)).collect());
            }
        }
        Ok((rows, !collected.has_retractions))
    }
}

impl RowConsumer for RowCollector {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        let mut collected = self.0.lock();
        let collected = collected.as_mut().ok_or_else(|| {
            OperatorError::fatal("rows arrived before the result collector was initialized")
        })?;

        let kinds = batch.columns().last().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
        let has_kinds = batch.schema().fields().last().is_some_and(|last| last.name() == ROW_KIND_COLUMN);
        collected.has_retractions |=
            has_kinds && kinds.is_some_and(|kinds| kinds.values().iter().any(|kind| *kind != 0));

        collected.rows.apply(&batch)?;
        if collected.rows.len() > collected.max_rows {
            let message = format!(
                "there are more than {} rows to compare: raise {MAX_RESULT_ROWS}, or compare an aggregation of them",
                collected.max_rows
            );
            return Err(OperatorError::fatal(message));
        }
        Ok(())
    }
}
