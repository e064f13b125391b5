//! Evaluates the references in DEFINE and MEASURES: values of matched rows, and aggregates over them.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions, TimestampMillisecondArray};
use arrow::compute::cast;
use arrow::datatypes::{Field as ArrowField, Schema};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::{ColumnarValue, ExprRef};
use streamkeeper_sql_expr::pattern::{MatchReference, MatchValue};
use streamkeeper_sql_expr::spec::AggregateCall;

use super::Events;
use super::pattern::PartialMatch;
use crate::aggregate::Aggregates;
use crate::join::row_store::{NO_ROW, RowStore};

/// An expression whose input columns are references to a match.
#[derive(Clone)]
pub struct MatchExpr {
    /// The expression.
    pub expr: ExprRef,
    /// The reference that supplies each input column of the expression.
    pub reads: Vec<MatchReference>,
}

/// A partial or complete match, with the rows of its partition.
pub(super) struct MatchView<'a> {
    pub(super) events: &'a Events,
    pub(super) rows: &'a PartialMatch,
    pub(super) time: Timestamp,
}

impl MatchView<'_> {
    /// The slot of the row that FIRST or LAST refers to, or [`NO_ROW`].
    pub(super) fn slot(&self, reference: &MatchReference) -> u32 {
        let rows = self.rows.rows_of(reference.variable);
        let row = match reference.what {
            MatchValue::First { offset, .. } => rows.start.checked_add(offset),
            MatchValue::Last { offset, .. } => rows.end.checked_sub(offset + 1),
            MatchValue::Aggregate(_) | MatchValue::Time(_) => None,
        };
        row.filter(|row| rows.contains(row)).map_or(NO_ROW, |row| self.events.slot(row))
    }
}

impl MatchExpr {
    /// Evaluates the expression for each match.
    pub(super) fn eval(&self, matches: &[MatchView<'_>], store: &RowStore) -> OperatorResult<ArrayRef> {
        let mut columns = Vec::with_capacity(self.reads.len());
        for reference in &self.reads {
            columns.push(read_reference(reference, matches, store)?);
        }

        let fields = columns.iter().map(|column| ArrowField::new("", column.data_type().clone(), true));
        let options = RecordBatchOptions::new().with_row_count(Some(matches.len()));
        let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
        let batch = RecordBatch::try_new_with_options(schema, columns, &options)?;

        let value = self.expr.eval(&batch).map_err(streamkeeper_sql_expr::udf::task_failure)?;
        Ok(match value {
            ColumnarValue::Array(values) => values,
            ColumnarValue::Scalar(value) => {
                arrow::compute::take(&value, &arrow::array::UInt32Array::from(vec![0; matches.len()]), None)?
            }
        })
    }

    /// Whether the condition is true for one partial match.
    pub(super) fn is_true(&self, view: MatchView<'_>, store: &RowStore) -> OperatorResult<bool> {
        let value = self.eval(&[view], store)?;
        Ok(value.as_boolean_opt().is_some_and(|value| value.iter().next() == Some(Some(true))))
    }
}

/// Returns the value of `reference` in each match.
fn read_reference(
    reference: &MatchReference,
    matches: &[MatchView<'_>],
    store: &RowStore,
) -> OperatorResult<ArrayRef> {
    let range = |view: &MatchView<'_>| view.rows.rows_of(reference.variable);
    match &reference.what {
        MatchValue::First { column, .. } | MatchValue::Last { column, .. } => {
            store.column(*column, &Vec::from_iter(matches.iter().map(|view| view.slot(reference))))
        }
        MatchValue::Aggregate(call) => {
            let mut groups = Vec::new();
            let mut slots = Vec::new();
            for (group, view) in (0u32..).zip(matches) {
                for at in range(view) {
                    groups.push(group);
                    slots.push(view.events.slot(at));
                }
            }

            // Build a batch that has only the call's arguments.
            let args = call.args.iter().map(|column| store.column(*column, &slots));
            let args = args.collect::<OperatorResult<Vec<_>>>()?;
            let fields = args.iter().map(|arg| ArrowField::new("", arg.data_type().clone(), true));
            let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
            let options = RecordBatchOptions::new().with_row_count(Some(slots.len()));
            let batch = RecordBatch::try_new_with_options(schema, args, &options)?;

            let call = AggregateCall { args: (0..call.args.len()).collect(), ..call.clone() };
            let mut aggregates = Aggregates::new(&[call], false)?;
            aggregates.grow(matches.len());
            aggregates.update(matches.len(), &groups, &batch)?;
            let results = aggregates.evaluate(&(0..matches.len() as u32).collect::<Vec<_>>())?;
            results.into_iter().next().ok_or_else(|| OperatorError::fatal("an aggregate returned no column"))
        }
        MatchValue::Time(data_type) => {
            let times = TimestampMillisecondArray::from_iter_values(matches.iter().map(|view| view.time));
            Ok(cast(&times, &data_type.to_arrow())?)
        }
    }
}
