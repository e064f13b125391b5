//! The source for VALUES. It has a single split, which is assigned to the first reader that requests one.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::compute::concat;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_sql_expr::expr::{ColumnarValue, ScalarExpr};
use streamkeeper_sql_operators::one_split::one_split;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::{Plan, fields};
use streamkeeper_types::schema::to_arrow_schema;

use super::Lowering;
use super::stream::Stream;
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::SourceSpec;

/// A source of constant rows.
#[derive(Debug)]
pub(crate) struct ValuesSource {
    pub(crate) rows: RecordBatch,
}

const SPLIT_ID: &str = "values";

impl Source<RecordBatch> for ValuesSource {
    fn enumerator(
        &self,
        _parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(one_split(SPLIT_ID, restored))
    }

    fn reader(&self, _context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(Reader { rows: self.rows.clone(), state: State::Empty }))
    }

    fn is_bounded(&self) -> bool {
        true
    }
}

enum State {
    Empty,
    /// The split, and whether its rows have been emitted.
    Reading(Split, bool),
}

struct Reader {
    rows: RecordBatch,
    state: State,
}

impl SourceReader<RecordBatch> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let is_emitted = !split.payload.is_empty();
        self.state = State::Reading(split, is_emitted);
        Ok(())
    }

    fn poll(&mut self, _now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        match &mut self.state {
            State::Empty => Ok(Poll::NeedSplit),
            State::Reading(split, is_emitted) if !*is_emitted => {
                *is_emitted = true;
                split.payload = vec![1];
                Ok(Poll::Batch { split: SPLIT_ID.to_owned(), batch: self.rows.clone() })
            }
            State::Reading(..) => {
                self.state = State::Empty;
                Ok(Poll::SplitEnd(SPLIT_ID.to_owned()))
            }
        }
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(match &self.state {
            State::Empty => Vec::new(),
            State::Reading(split, _) => vec![split.clone()],
        })
    }
}

impl Lowering<'_> {
    pub(super) fn build_values(&mut self, plan: &Plan, rows: &[Vec<ScalarExpr>]) -> Result<Stream, SqlError> {
        let single_row = RecordBatch::try_new_with_options(
            Arc::new(arrow::datatypes::Schema::empty()),
            vec![],
            &RecordBatchOptions::new().with_row_count(Some(1)),
        );
        let validation_error =
            |e: &dyn std::fmt::Display| SqlError::new(ErrorKind::Validation, e.to_string());
        let single_row = single_row.map_err(|e| validation_error(&e))?;

        let mut columns: Vec<ArrayRef> = Vec::new();
        for i in 0..plan.schema.len() {
            let mut values: Vec<ArrayRef> = Vec::new();
            for row in rows {
                match self
                    .compile(&row[i])?
                    .eval(&single_row)
                    .map_err(|e| SqlError::new(ErrorKind::Validation, e))?
                {
                    ColumnarValue::Array(value) | ColumnarValue::Scalar(value) => values.push(value),
                }
            }
            let parts: Vec<&dyn arrow::array::Array> = values.iter().map(|v| &**v).collect();
            columns.push(concat(&parts).map_err(|e| validation_error(&e))?);
        }
        let rows = RecordBatch::try_new_with_options(
            to_arrow_schema(&fields(&plan.schema)),
            columns,
            &RecordBatchOptions::new().with_row_count(Some(rows.len())),
        )
        .map_err(|e| validation_error(&e))?;

        let node =
            self.source_node(plan, OperatorKind::Values, SourceSpec::new(Arc::new(ValuesSource { rows })));
        Ok(self.start(node.with_state(meaning::of_values(plan)), 1))
    }
}
