//! Column handling that all window table functions share: reads the time column, and appends the three window
//! columns.

use arrow::array::{Array, ArrayRef, RecordBatch};
use arrow::compute::{filter_record_batch, is_not_null};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::spec::{WindowProperty, WindowTableFunctionSpec};
use streamkeeper_types::schema::Field;

use super::assign::LocalClock;
use super::pane::property_column;
use crate::calc::changelog_schema;

/// Reads the times of rows, and appends `window_start`, `window_end` and `window_time`.
pub(super) struct WindowColumns {
    pub(super) clock: LocalClock,
    time_column: usize,
    input_width: usize,
    output: Vec<Field>,
    /// The output schema without and with the row kind column.
    schemas: [SchemaRef; 2],
}

impl WindowColumns {
    pub(super) fn new(spec: &WindowTableFunctionSpec, time_column: usize, clock: LocalClock) -> Self {
        let schemas = [false, true].map(|changelog| changelog_schema(&spec.output, changelog));
        Self { clock, time_column, input_width: spec.input.len(), output: spec.output.clone(), schemas }
    }

    /// The rows whose time is not NULL, and their local times. As in Flink, the other rows belong to no
    /// window.
    pub(super) fn timed_rows(&self, batch: RecordBatch) -> OperatorResult<(RecordBatch, Vec<i64>)> {
        let time = batch.column(self.time_column);
        let batch =
            if time.null_count() > 0 { filter_record_batch(&batch, &is_not_null(time)?)? } else { batch };
        let times =
            self.clock.local_times(batch.column(self.time_column), &self.output[self.time_column].name)?;
        Ok((batch, times))
    }

    /// Appends each row's window columns to the input `columns`. A row kind column, if any, stays last.
    pub(super) fn append_window_columns(
        &self,
        mut columns: Vec<ArrayRef>,
        starts: &[i64],
        ends: &[i64],
    ) -> OperatorResult<RecordBatch> {
        let kinds = columns.split_off(self.input_width);
        for property in [WindowProperty::Start, WindowProperty::End, WindowProperty::Time] {
            columns.push(property_column(property, starts, ends, self.clock, &self.output[columns.len()]));
        }
        let schema = self.schemas[kinds.len()].clone();
        columns.extend(kinds);
        Ok(RecordBatch::try_new(schema, columns)?)
    }
}
