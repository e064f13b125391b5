//! Operators for TO_CHANGELOG and FROM_CHANGELOG, which convert between row kinds and a column of operation
//! codes.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int8Array, RecordBatch, StringArray, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::{Int8Type, SchemaRef};
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::spec::OpMapping;
use streamkeeper_types::schema::Field;

use super::account::{Footprint, SqlOperator};
use super::calc::changelog_schema;

/// Sets each row's kind from the operation column, and removes that column.
pub struct FromChangelog {
    schema: SchemaRef,
    column: usize,
    codes: OpMapping,
}

impl FromChangelog {
    /// Creates the operator. `output` is the input without `column`. Row kinds are appended if `changelog` is
    /// set.
    pub fn new(output: &[Field], column: usize, codes: OpMapping, changelog: bool) -> Self {
        Self { schema: changelog_schema(output, changelog), column, codes }
    }
}

impl SqlOperator for FromChangelog {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::Stateless
    }
}

impl Operator<RecordBatch, RecordBatch> for FromChangelog {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let kind = |code: Option<&str>| match self
            .codes
            .iter()
            .find(|(op_code, _)| Some(op_code.as_str()) == code)
        {
            Some((_, kind)) => Ok(*kind),
            None => Err(OperatorError::fatal(format!(
                "FROM_CHANGELOG received the unknown op code '{}'. Defined op codes are: {}",
                code.unwrap_or("NULL"),
                self.codes.iter().map(|(code, _)| code.as_str()).collect::<Vec<_>>().join(", ")
            ))),
        };

        let mut columns = batch.columns().to_vec();
        let codes = columns.remove(self.column);
        let kinds = codes.as_string::<i32>().iter().map(kind).collect::<OperatorResult<Vec<i8>>>()?;
        if self.schema.fields().len() > columns.len() {
            columns.push(Arc::new(Int8Array::from(kinds)));
        }
        out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)
    }
}

/// Prepends a column with the operation code of each row's kind. Rows whose kind has no code are dropped.
pub struct ToChangelog {
    schema: SchemaRef,
    codes: OpMapping,
}

impl ToChangelog {
    /// Creates the operator. The first column of `output` holds the operation code.
    pub fn new(output: &[Field], codes: OpMapping) -> Self {
        Self { schema: changelog_schema(output, false), codes }
    }
}

impl SqlOperator for ToChangelog {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::Stateless
    }
}

impl Operator<RecordBatch, RecordBatch> for ToChangelog {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let width = self.schema.fields().len() - 1;
        let kinds = batch.columns().get(width).map(|kinds| kinds.as_primitive::<Int8Type>().clone());
        let code = |row: usize| {
            let kind = kinds.as_ref().map_or(0, |kinds| kinds.value(row));
            self.codes.iter().find(|(_, mapped_kind)| *mapped_kind == kind).map(|(code, _)| code.as_str())
        };
        let (rows, codes): (Vec<u32>, Vec<&str>) =
            (0..batch.num_rows()).filter_map(|row| Some((row as u32, code(row)?))).unzip();
        if rows.is_empty() {
            return Ok(());
        }

        let batch = take_record_batch(&batch, &UInt32Array::from(rows))?;
        let mut columns: Vec<ArrayRef> = vec![Arc::new(StringArray::from(codes))];
        columns.extend_from_slice(&batch.columns()[..width]);
        out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?)
    }
}
