//! The aggregates of DEFINE conditions, which a partial match updates with each of its rows. Computing them anew
//! would take time that is cubic in the length of a partition.
//!
//! Invariant: a running aggregate is only a cache of a function of a range of rows. It is not stored in
//! checkpoints, and starts again if the range does not continue the cached one.

use std::cell::RefCell;
use std::ops::Range;

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction::{self, Avg, Count, Max, Min, Sum};
use streamkeeper_sql_expr::expr::decimal;
use streamkeeper_sql_expr::expr::types::exact_digits;
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_types::schema::TypeKind;

use super::Events;
use super::scalar::{Value, stored_value, value_reader};
use crate::join::row_store::RowStore;

/// Whether [`RunningAggregates::result`] can compute this call.
pub(super) fn is_supported(call: &AggregateCall) -> bool {
    let is_plain = !call.distinct && call.filter.is_none() && call.of_user.is_none();
    is_plain
        && match (call.function, call.arg_types.as_slice()) {
            (Count, []) => call.args.is_empty(),
            (Count | Min | Max, [argument]) => value_reader(&argument.to_arrow()).is_some(),
            (Sum | Avg, [argument]) => match argument.kind {
                TypeKind::Int | TypeKind::BigInt | TypeKind::Double => argument.kind == call.data_type.kind,
                TypeKind::Decimal { .. } => matches!(call.data_type.kind, TypeKind::Decimal { .. }),
                _ => false,
            },
            _ => false,
        }
}

/// The result of an aggregate.
pub(super) enum AggregateResult {
    /// A computed number, or NULL.
    Number(Option<Value<'static>>),
    /// The value of a stored row in a column.
    Stored { slot: u32, column: usize },
    /// The result may not fit its type. The general evaluator decides, and reports the error.
    Overflow,
}

/// The running aggregates of one partial match.
#[derive(Debug, Clone, Default)]
pub(crate) struct RunningAggregates(RefCell<Vec<RunningAggregate>>);

#[derive(Debug, Clone, Copy)]
struct RunningAggregate {
    variable: Option<usize>,
    function: AggregateFunction,
    column: usize,
    /// The aggregated rows are `first_row..end_row`.
    first_row: u64,
    end_row: u64,
    /// The number of values that are not NULL.
    count: i64,
    total: Total,
}

#[derive(Debug, Clone, Copy)]
enum Total {
    Empty,
    ExactSum(i128),
    DoubleSum(f64),
    Overflow,
    /// The number of the first row with the minimum or maximum.
    Extreme(u64),
}

impl RunningAggregates {
    /// Copies `other` into the existing allocation.
    pub(super) fn copy_from(&mut self, other: &Self) {
        self.0.get_mut().clone_from(&other.0.borrow());
    }

    /// The result of a [supported](is_supported) call over `rows`, which are those of `variable`.
    pub(super) fn result(
        &self,
        variable: Option<usize>,
        call: &AggregateCall,
        rows: Range<u64>,
        events: &Events,
        store: &RowStore,
    ) -> AggregateResult {
        debug_assert!(is_supported(call));
        let Some(&column) = call.args.first() else {
            return AggregateResult::Number(Some(Value::Exact((rows.end - rows.start).into())));
        };
        let function = call.function;
        let empty = RunningAggregate {
            variable,
            function,
            column,
            first_row: rows.start,
            end_row: rows.start,
            count: 0,
            total: Total::Empty,
        };

        let mut aggregates = self.0.borrow_mut();
        let is_same = |other: &RunningAggregate| {
            other.variable == variable && other.function == function && other.column == column
        };
        let index = aggregates.iter().position(is_same).unwrap_or_else(|| {
            aggregates.reserve_exact(1);
            aggregates.push(empty);
            aggregates.len() - 1
        });
        let cached = &mut aggregates[index];
        if cached.first_row != rows.start || cached.end_row > rows.end {
            *cached = empty;
        }

        // The last row may only be on trial, so it is added to a copy.
        cached.extend_to(rows.end.saturating_sub(1), events, store);
        let mut whole = *cached;
        whole.extend_to(rows.end, events, store);
        whole.result(call, events)
    }
}

impl RunningAggregate {
    fn extend_to(&mut self, end_row: u64, events: &Events, store: &RowStore) {
        let column = self.column;
        let value_in = |row: u64| stored_value(store, events.slot(row), column);
        for row in self.end_row..end_row {
            streamkeeper_sql_expr::work::count(1);
            self.end_row = row + 1;
            let Some(value) = value_in(row) else { continue };
            self.count += 1;
            self.total = match (self.function, self.total, value) {
                (Min | Max, Total::Empty, _) => Total::Extreme(row),
                (Min, Total::Extreme(best), _) if Some(value) < value_in(best) => Total::Extreme(row),
                (Max, Total::Extreme(best), _) if Some(value) > value_in(best) => Total::Extreme(row),
                (Sum | Avg, Total::Empty, Value::Exact(value)) => Total::ExactSum(value),
                (Sum | Avg, Total::Empty, Value::Double(value)) => Total::DoubleSum(value),
                (_, Total::ExactSum(sum), Value::Exact(value)) => {
                    sum.checked_add(value).map_or(Total::Overflow, Total::ExactSum)
                }
                (_, Total::DoubleSum(sum), Value::Double(value)) => Total::DoubleSum(sum + value),
                (_, total, _) => total,
            };
        }
    }

    fn result(&self, call: &AggregateCall, events: &Events) -> AggregateResult {
        if self.function == Count {
            return AggregateResult::Number(Some(Value::Exact(self.count.into())));
        }
        let divisor = if self.function == Avg { self.count } else { 1 };
        match self.total {
            Total::Empty => AggregateResult::Number(None),
            Total::Extreme(row) => AggregateResult::Stored { slot: events.slot(row), column: self.column },
            Total::Overflow => AggregateResult::Overflow,
            Total::DoubleSum(sum) => AggregateResult::Number(Some(Value::Double(sum / divisor as f64))),
            Total::ExactSum(sum) => match exact_quotient(sum, divisor, call).map(Value::Exact) {
                Some(value) if value.fits(&call.data_type.kind) => AggregateResult::Number(Some(value)),
                _ => AggregateResult::Overflow,
            },
        }
    }
}

/// Divides a sum of the call's arguments, at the scale of its result.
fn exact_quotient(sum: i128, divisor: i64, call: &AggregateCall) -> Option<i128> {
    let TypeKind::Decimal { scale, .. } = call.data_type.kind else { return Some(sum / i128::from(divisor)) };
    let (_, argument_scale) = exact_digits(&call.arg_types.first()?.kind)?;
    decimal::divide((sum, argument_scale), (divisor.into(), 0), u32::from(scale))
}
