//! The operators that convert records to Arrow batches and back.
//!
//! Invariant: rows and watermarks keep their relative order.

use std::marker::PhantomData;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, RecordBatch, TimestampMillisecondArray};
use arrow::datatypes::{Field as ArrowField, Schema as ArrowSchema};
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::{Batch, Records};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::timestamp_millis;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::record::{StreamRow, TableRow};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

fn conversion_error(context: &str, e: &ConnectorError) -> OperatorError {
    OperatorError::fatal(format!("{context}: {e}"))
}

/// A column with the event times of the records: TIMESTAMP_LTZ(3) NOT NULL.
pub(crate) fn rowtime_field(name: &str) -> Field {
    Field::new(name, DataType::from(TypeKind::TimestampLtz(3)).not_null())
}

/// Converts records to Arrow batches.
pub(crate) struct ToTable<T> {
    /// The name of the column to append with the records' event times, if any.
    pub(crate) rowtime: Option<String>,
    pub(crate) records: PhantomData<fn(T)>,
}

impl<T: StreamRow + 'static> Operator<Records<T>, RecordBatch> for ToTable<T>
where
    Records<T>: Batch,
{
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: Records<T>,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let columns = T::encode(&batch.values)
            .map_err(|e| conversion_error("cannot convert a record to a table row", &e))?;
        match &self.rowtime {
            None => out.emit(columns),
            Some(name) => out.emit(with_rowtime(columns, name, T::CHANGELOG, batch.timestamps)?),
        }
    }
}

/// Inserts the event-time column after the data columns, and before the row kind.
fn with_rowtime(
    batch: RecordBatch,
    name: &str,
    changelog: bool,
    timestamps: Vec<Timestamp>,
) -> OperatorResult<RecordBatch> {
    if timestamps.contains(&MIN_WATERMARK) {
        return Err(OperatorError::fatal(format!(
            "a record has no event time for the rowtime column `{name}`; call \
             assign_timestamps_and_watermarks on the stream first"
        )));
    }

    let times: ArrayRef = Arc::new(TimestampMillisecondArray::from(timestamps).with_timezone("UTC"));
    let index = batch.num_columns() - usize::from(changelog);
    let mut fields: Vec<Arc<ArrowField>> = batch.schema().fields().iter().cloned().collect();
    fields.insert(index, Arc::new(rowtime_field(name).data_type.to_arrow_field(name)));
    let mut columns = batch.columns().to_vec();
    columns.insert(index, times);
    Ok(RecordBatch::try_new(Arc::new(ArrowSchema::new(fields)), columns)?)
}

/// Converts Arrow batches to records.
pub(crate) struct FromTable<T> {
    /// Names of the columns, without the row kind.
    pub(crate) column_names: Arc<[String]>,
    /// The index of the event-time column, if there is one.
    pub(crate) rowtime: Option<usize>,
    pub(crate) records: PhantomData<fn() -> T>,
}

impl<T: TableRow + 'static> Operator<RecordBatch, Records<T>> for FromTable<T>
where
    Records<T>: Batch,
{
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<Records<T>>,
    ) -> OperatorResult<()> {
        let timestamps = match self.rowtime {
            Some(column) => event_times(batch.column(column), &self.column_names[column])?,
            None => vec![MIN_WATERMARK; batch.num_rows()],
        };
        let values = T::decode(&batch, &self.column_names)
            .map_err(|e| conversion_error("cannot convert a table row to a record", &e))?;
        out.emit(Records::new(values, timestamps))
    }
}

/// Converts a rowtime column to milliseconds, rounding down.
fn event_times(column: &ArrayRef, name: &str) -> OperatorResult<Vec<Timestamp>> {
    if column.null_count() > 0 {
        return Err(OperatorError::fatal(format!(
            "the rowtime attribute `{name}` is NULL in a row; filter such rows with WHERE {name} IS NOT NULL"
        )));
    }

    let kind = column.data_type();
    let not_timestamp =
        || OperatorError::fatal(format!("the rowtime attribute `{name}` must be a timestamp, not {kind}"));
    Ok(timestamp_millis(column.as_ref()).ok_or_else(not_timestamp)?.into_owned())
}
