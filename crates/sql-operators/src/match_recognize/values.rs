//! Evaluates the references in DEFINE and MEASURES: values of matched rows, and aggregates over them.

use arrow::array::{ArrayRef, AsArray, TimestampMillisecondArray};
use arrow::compute::cast;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::subset::unnamed_batch;
use streamkeeper_sql_expr::expr::{ColumnarValue, ExprRef};
use streamkeeper_sql_expr::pattern::{MatchReference, MatchValue};
use streamkeeper_sql_expr::spec::AggregateCall;

use super::Events;
use super::pattern::PartialMatch;
use super::running::{self, AggregateResult};
use super::scalar::number_array;
use super::snapshots::ReferenceId;
use crate::aggregate::Aggregates;
use crate::calc::to_operator_error;
use crate::join::row_store::{NO_ROW, RowStore};

/// From this length of a match on, accumulators are worth their second call to the UDF.
const MIN_ACCUMULATED_ROWS: u64 = 128;

/// An expression whose input columns are references to a match.
#[derive(Clone)]
pub struct MatchExpr {
    /// The expression.
    pub expr: ExprRef,
    /// The reference that supplies each input column of the expression.
    pub reads: Vec<MatchReference>,
    /// An equivalent condition whose aggregate UDFs use their accumulators, instead of receiving all rows.
    pub with_accumulators: Option<Box<Self>>,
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

    /// The result of a [supported](running::is_supported) aggregate over the rows of a variable.
    pub(super) fn running_aggregate(
        &self,
        variable: Option<usize>,
        call: &AggregateCall,
        store: &RowStore,
    ) -> AggregateResult {
        self.rows.aggregates.result(variable, call, self.rows.rows_of(variable), self.events, store)
    }

    /// The value of a condition's reference. An aggregate continues from its previous value.
    pub(super) fn read(
        &self,
        id: ReferenceId,
        reference: &MatchReference,
        store: &RowStore,
    ) -> OperatorResult<ArrayRef> {
        if let MatchValue::Aggregate(call) = &reference.what {
            if !running::is_supported(call) {
                let rows = self.rows.rows_of(reference.variable);
                return self.rows.snapshots.result(id, call, rows, self.events, store);
            }
            let array = match self.running_aggregate(reference.variable, call, store) {
                AggregateResult::Number(value) => number_array(value, &call.data_type.to_arrow()),
                AggregateResult::Stored { slot, column } => Some(store.column(column, &[slot])?),
                AggregateResult::Overflow => None,
            };
            if let Some(array) = array {
                return Ok(array);
            }
        }
        read_reference(reference, std::slice::from_ref(self), store)
    }
}

impl MatchExpr {
    /// Evaluates the expression for each match.
    pub(super) fn eval(&self, matches: &[MatchView<'_>], store: &RowStore) -> OperatorResult<ArrayRef> {
        let columns = self.reads.iter().map(|reference| read_reference(reference, matches, store));
        self.eval_columns(columns.collect::<OperatorResult<_>>()?, matches.len())
    }

    /// Evaluates the expression on the values of its references.
    fn eval_columns(&self, columns: Vec<ArrayRef>, row_count: usize) -> OperatorResult<ArrayRef> {
        let batch = unnamed_batch(columns, row_count)?;
        let value = self.expr.eval(&batch).map_err(to_operator_error)?;
        Ok(match value {
            ColumnarValue::Array(values) => values,
            ColumnarValue::Scalar(value) => {
                arrow::compute::take(&value, &arrow::array::UInt32Array::from(vec![0; row_count]), None)?
            }
        })
    }

    /// The [form with accumulators](Self::with_accumulators), if it is faster for this match.
    pub(super) fn accumulating_form(&self, view: &MatchView<'_>) -> Option<&Self> {
        let rows = view.rows.rows_of(None);
        self.with_accumulators.as_deref().filter(|_| rows.end - rows.start >= MIN_ACCUMULATED_ROWS)
    }

    /// Whether this condition, which defines the variable `condition`, is true for one partial match.
    pub(super) fn is_true(
        &self,
        condition: usize,
        view: &MatchView<'_>,
        store: &RowStore,
    ) -> OperatorResult<bool> {
        // After an error, the original form decides: it may skip the call, and it stores no accumulator.
        if let Some(Ok(holds)) = self.accumulating_form(view).map(|form| form.is_true(condition, view, store))
        {
            return Ok(holds);
        }

        let reads = self.reads.iter().enumerate();
        let columns = reads
            .map(|(position, reference)| view.read(ReferenceId { condition, position }, reference, store));
        let value = self.eval_columns(columns.collect::<OperatorResult<_>>()?, 1)?;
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

            let mut accumulator = CallAccumulator::new(call, matches.len())?;
            accumulator.update(&groups, &slots, store)?;
            accumulator.results()
        }
        MatchValue::Time(data_type) => {
            let times = TimestampMillisecondArray::from_iter_values(matches.iter().map(|view| view.time));
            Ok(cast(&times, &data_type.to_arrow())?)
        }
    }
}

/// Aggregates stored rows for one call, in groups.
pub(super) struct CallAccumulator<'a> {
    call: &'a AggregateCall,
    group_count: usize,
    pub(super) aggregates: Aggregates,
}

impl<'a> CallAccumulator<'a> {
    pub(super) fn new(call: &'a AggregateCall, group_count: usize) -> OperatorResult<Self> {
        // The accumulator reads batches that have only the call's arguments, and then its filter.
        let on_arguments = AggregateCall {
            args: (0..call.args.len()).collect(),
            filter: call.filter.map(|_| call.args.len()),
            ..call.clone()
        };
        let mut aggregates = Aggregates::new(&[on_arguments], false)?;
        aggregates.grow(group_count);
        Ok(Self { call, group_count, aggregates })
    }

    /// Adds the row in `slots[i]` to `groups[i]`.
    pub(super) fn update(&mut self, groups: &[u32], slots: &[u32], store: &RowStore) -> OperatorResult<()> {
        let args = self.call.args.iter().chain(&self.call.filter).map(|column| store.column(*column, slots));
        let batch = unnamed_batch(args.collect::<OperatorResult<_>>()?, slots.len())?;
        self.aggregates.update(self.group_count, groups, &batch)
    }

    /// The result of each group.
    pub(super) fn results(&self) -> OperatorResult<ArrayRef> {
        let results = self.aggregates.evaluate(&Vec::from_iter(0..self.group_count as u32))?;
        results.into_iter().next().ok_or_else(|| OperatorError::fatal("an aggregate returned no column"))
    }
}
