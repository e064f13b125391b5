//! Passes each batch through several branches of stateless operators, and emits the rows of all of them. It runs
//! grouping sets, and the branches of a UNION ALL that read one input.
//!
//! Invariant: each branch's rows stay in order, and precede the next watermark. The operators of the branches keep
//! their uids, so each has its own bad rows.

use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::{Batch, Rows};
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_types::schema::Field;

use crate::account::{Footprint, SqlOperator};
use crate::row_kinds::changelog_schema;

/// The outputs of the branches are concatenated up to this many rows, or [`COALESCED_BYTES`].
const COALESCED_ROWS: usize = 1024;
const COALESCED_BYTES: usize = 1 << 20;

type BoxedOperator = Box<dyn Operator<RecordBatch, RecordBatch>>;

/// The operators of one branch, in order. They must be stateless.
pub type Branch = Vec<OperatorNode<RecordBatch, RecordBatch>>;

pub struct Expand {
    nodes: Arc<[Branch]>,
    /// The operators of `nodes`. Empty until the operator is opened.
    branches: Vec<Vec<BoxedOperator>>,
    schema: SchemaRef,
}

impl Expand {
    /// All branches must emit the types of `output`, and a row kind if `is_changelog` is set.
    pub fn new(nodes: Arc<[Branch]>, output: &[Field], is_changelog: bool) -> Self {
        Self { nodes, branches: Vec::new(), schema: changelog_schema(output, is_changelog) }
    }
}

impl SqlOperator for Expand {
    fn footprint(&self) -> Footprint<'_> {
        Footprint::Stateless
    }
}

impl Operator<RecordBatch, RecordBatch> for Expand {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let context = context.without_state();
        for nodes in self.nodes.iter() {
            let mut operators = Vec::new();
            for node in nodes {
                let mut operator = (node.factory)();
                operator.open(&context.part(&node.uid, &node.name)?)?;
                operators.push(operator);
            }
            self.branches.push(operators);
        }
        Ok(())
    }

    fn on_config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.branches.iter_mut().flatten().try_for_each(|operator| operator.on_config(config))
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        for operator in self.branches.iter_mut().flatten() {
            let forwarded = operator.on_watermark(watermark, out)?;
            debug_assert_eq!(forwarded, watermark, "a stateless operator holds no watermark back");
        }
        Ok(watermark)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut merged = MergedOutput { schema: &self.schema, pending: Vec::new(), rows: 0, bytes: 0, out };
        for operators in &mut self.branches {
            BranchOutput { rest: operators, out: &mut merged }.emit(batch.clone())?;
        }
        merged.flush()
    }
}

/// Passes a batch to the remaining operators of a branch.
struct BranchOutput<'a> {
    rest: &'a mut [BoxedOperator],
    out: &'a mut dyn Output<RecordBatch>,
}

impl Output<RecordBatch> for BranchOutput<'_> {
    fn emit(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        if batch.num_rows() == 0 {
            return Ok(());
        }
        match self.rest.split_first_mut() {
            None => self.out.emit(batch),
            Some((first, rest)) => first.on_batch(0, batch, &mut BranchOutput { rest, out: self.out }),
        }
    }
}

/// Gives the batches of all branches one schema, and concatenates the small ones.
struct MergedOutput<'a> {
    schema: &'a SchemaRef,
    pending: Vec<RecordBatch>,
    rows: usize,
    bytes: usize,
    out: &'a mut dyn Output<RecordBatch>,
}

impl MergedOutput<'_> {
    fn flush(&mut self) -> OperatorResult<()> {
        (self.rows, self.bytes) = (0, 0);
        if self.pending.len() > 1 {
            return self.out.emit(RecordBatch::concat(std::mem::take(&mut self.pending))?);
        }
        self.pending.pop().map_or(Ok(()), |batch| self.out.emit(batch))
    }
}

impl Output<RecordBatch> for MergedOutput<'_> {
    fn emit(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let (rows, bytes) = (batch.num_rows(), batch.num_bytes());
        if self.rows + rows > COALESCED_ROWS || self.bytes + bytes > COALESCED_BYTES {
            self.flush()?;
        }

        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        let columns = batch.columns().to_vec();
        self.pending.push(RecordBatch::try_new_with_options(Arc::clone(self.schema), columns, &options)?);
        self.rows += rows;
        self.bytes += bytes;
        Ok(())
    }
}
