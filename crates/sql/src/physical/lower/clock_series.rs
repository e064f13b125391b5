//! The source for a `generate_series` that ends at the current time. It emits each element once the clock has
//! reached it. Its only split stores the next element to emit.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, TimestampMicrosecondArray};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::ExprRef;
use streamkeeper_sql_expr::expr::clock_bound::{ClockBound, ordinals};
use streamkeeper_sql_expr::expr::postgres::{ClockSeries, evaluate};
use streamkeeper_sql_operators::one_split::one_split;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::{Plan, fields};
use streamkeeper_types::schema::to_arrow_schema;

use super::Lowering;
use super::stream::Stream;
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::SourceSpec;

const SPLIT_ID: &str = "series";
const MAX_BATCH_ROWS: usize = 1024;

impl Lowering<'_> {
    pub(super) fn clock_series(&mut self, plan: &Plan, series: &ClockSeries<'_>) -> Result<Stream, SqlError> {
        let start = first_element(&evaluate(series.start, self.ctx)?)
            .map_err(|error| SqlError::new(ErrorKind::Validation, error))?;
        let source = ClockSeriesSource {
            schema: to_arrow_schema(&fields(&plan.schema)),
            start,
            successor: self.compile(&series.successor(self.ctx)?)?,
            bound: ClockBound(self.compile(series.bound)?),
        };

        let node = self.source_node(plan, OperatorKind::ClockSeries, SourceSpec::new(Arc::new(source)));
        Ok(self.start(node.with_state(meaning::of_values(plan)), 1))
    }
}

fn first_element(array: &ArrayRef) -> OperatorResult<i64> {
    ordinals(array)?.pop().ok_or_else(|| OperatorError::fatal("generate_series has no value"))
}

/// The source of a `generate_series` that is bounded by the clock. Its elements are timestamps in
/// microseconds.
#[derive(Clone)]
struct ClockSeriesSource {
    schema: SchemaRef,
    start: i64,
    successor: ExprRef,
    bound: ClockBound,
}

impl ClockSeriesSource {
    fn to_batch(&self, elements: Vec<i64>) -> OperatorResult<RecordBatch> {
        let data_type = self.schema.field(0).data_type().clone();
        let column = TimestampMicrosecondArray::from(elements).with_data_type(data_type);
        Ok(RecordBatch::try_new(self.schema.clone(), vec![Arc::new(column)])?)
    }

    /// The element after `element`. The step is added to one element at a time, as in PostgreSQL, since
    /// months differ in length.
    fn next_element(&self, element: i64) -> OperatorResult<i64> {
        let next = self
            .successor
            .eval(&self.to_batch(vec![element])?)
            .map_err(|error| OperatorError::coded(error, false))?;
        let next = first_element(next.array())?;
        if next <= element {
            return Err(OperatorError::fatal("the step of generate_series does not advance the series"));
        }
        Ok(next)
    }
}

impl Source<RecordBatch> for ClockSeriesSource {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(one_split(SPLIT_ID, restored))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(Reader { series: self.clone(), split: None, next: self.start }))
    }
}

struct Reader {
    series: ClockSeriesSource,
    split: Option<Split>,
    next: i64,
}

impl SourceReader<RecordBatch> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        if !split.payload.is_empty() {
            let position = split.payload.as_slice().try_into();
            let position =
                position.map_err(|_| OperatorError::fatal("the position of a series is corrupt"))?;
            self.next = i64::from_le_bytes(position);
        }
        self.split = Some(split);
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        if self.split.is_none() {
            return Ok(Poll::NeedSplit);
        }

        let bound = self.series.bound.at(now_ms)?;
        let mut elements = Vec::new();
        while self.next <= bound && elements.len() < MAX_BATCH_ROWS {
            elements.push(self.next);
            self.next = self.series.next_element(self.next)?;
        }

        if elements.is_empty() {
            return Ok(Poll::WaitUntil(self.series.bound.reaches(self.next, now_ms)?));
        }
        Ok(Poll::Batch { split: SPLIT_ID.to_owned(), batch: self.series.to_batch(elements)? })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let payload = self.next.to_le_bytes().to_vec();
        Ok(Vec::from_iter(self.split.clone().map(|split| Split { payload, ..split })))
    }
}
