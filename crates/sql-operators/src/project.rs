//! A zero-copy projection that selects some columns of a stream.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};

use super::account::{Footprint, SqlOperator};

/// Forwards the columns at the given positions.
#[derive(Debug, Clone)]
pub struct Project {
    pub columns: Vec<usize>,
}

impl SqlOperator for Project {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::Stateless
    }
}

impl Operator<RecordBatch, RecordBatch> for Project {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        out.emit(batch.project(&self.columns)?)
    }
}
