//! Converts an insert-only stream to a changelog, so that it can be combined with one.

use std::sync::Arc;

use arrow::array::{Int8Array, RecordBatch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_types::schema::Field;

use super::account::{Footprint, SqlOperator};
use super::calc::changelog_schema;

/// Adds a row kind column that marks every row as an insert.
pub struct InsertsToChangelog(SchemaRef);

impl InsertsToChangelog {
    /// Creates the operator for rows with these columns.
    pub fn new(columns: &[Field]) -> Self {
        Self(changelog_schema(columns, true))
    }
}

impl SqlOperator for InsertsToChangelog {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::Stateless
    }
}

impl Operator<RecordBatch, RecordBatch> for InsertsToChangelog {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut columns = batch.columns().to_vec();
        columns.push(Arc::new(Int8Array::from(vec![0; batch.num_rows()])));
        out.emit(RecordBatch::try_new(Arc::clone(&self.0), columns)?)
    }
}
