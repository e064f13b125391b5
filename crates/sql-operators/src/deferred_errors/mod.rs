//! Defers the errors of rows that may still be retracted.
//!
//! A changelog passes through transient states that its input never had: between the `-U` and `+U` of an
//! update, while one input of a join is ahead of the other, or while a table is partly read. An operator
//! therefore withholds a row that fails, and records the error. The row's retraction cancels the error.
//!
//! - [`ledger`]: the pending errors, and when they fail the job
//! - [`isolate_failing_rows`]: finds the rows of a batch that fail
//!
//! Invariant: while an error is pending, the operator declines checkpoints and cannot finish. So pending
//! errors are never stored, and no checkpoint commits or publishes a result that lacks a withheld row.

mod ledger;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{DataType as ArrowType, Int8Type};
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::idle_time::IdleTimeMeter;
use streamkeeper_dataflow::key_group::hash_bytes;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};

use self::ledger::Ledger;
use crate::expr::budget::{self, Slicer};
use crate::expr::equality::in_order;
use crate::row_kinds::missing_row_kind;

/// How often pending errors are checked.
const CHECK_INTERVAL_MS: i64 = 250;

/// How long an error may be pending.
#[derive(Debug, Clone, Copy)]
pub struct ErrorTimeout {
    /// The timeout in an idle job.
    pub idle: Duration,
    /// The factor by which the timeout grows while the job is processing a backlog.
    pub backlog_factor: u32,
}

/// The pending errors of one subtask's operator. Clones share them.
#[derive(Debug, Clone)]
pub struct DeferredErrors(Arc<Mutex<Ledger>>);

impl DeferredErrors {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[doc(hidden)]
    pub fn is_empty(&self) -> bool {
        self.ledger().is_empty()
    }

    /// Records that one row of a retract stream has failed. `columns` are the columns that the failing
    /// expression reads, and identify the row.
    #[doc(hidden)]
    pub fn record(&self, columns: &[ArrayRef], kind: i8, error: OperatorError) -> OperatorResult<()> {
        let id = row_ids(columns, 1)?[0];
        if matches!(kind, UPDATE_BEFORE | DELETE) {
            return self.ledger().retract(id, error);
        }
        self.ledger().add(id, error);
        Ok(())
    }

    /// Replaces the error of each key. `None` means that the key has no failing row.
    #[doc(hidden)]
    pub fn replace(
        &self,
        keys: &[ArrayRef],
        errors: impl ExactSizeIterator<Item = Option<OperatorError>>,
    ) -> OperatorResult<()> {
        let ids = row_ids(keys, errors.len())?;
        let mut ledger = self.ledger();
        ids.into_iter().zip(errors).try_for_each(|(id, error)| ledger.replace(id, error))
    }
}

/// A hash of each row's values.
fn row_ids(columns: &[ArrayRef], row_count: usize) -> OperatorResult<Vec<u64>> {
    let columns = columns.iter().filter(|column| *column.data_type() != ArrowType::Null);
    let columns = columns.map(in_order).collect::<Result<Vec<_>, _>>()?;
    if columns.is_empty() {
        return Ok(vec![0; row_count]);
    }

    let fields = columns.iter().map(|column| SortField::new(column.data_type().clone()));
    let rows = RowConverter::new(fields.collect())?.convert_columns(&columns)?;
    Ok(rows.iter().map(|row| hash_bytes(row.data())).collect())
}

/// The row kind of the first row of a changelog batch.
pub(crate) fn first_row_kind(batch: &RecordBatch) -> OperatorResult<i8> {
    let kinds = batch.columns().last().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
    Ok(kinds.ok_or_else(|| missing_row_kind("an expression"))?.value(0))
}

/// Like [`Slicer::for_each`], but bisects a slice that fails. `consume` receives all rows in order. It
/// receives each failed row alone, with its error. An error that is not caused by a row's values is returned
/// at once.
pub(crate) fn isolate_failing_rows<T>(
    slicer: &Slicer,
    batch: &RecordBatch,
    evaluate: &impl Fn(&RecordBatch) -> OperatorResult<T>,
    consume: &mut impl FnMut(&RecordBatch, OperatorResult<T>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let attempt = |slice: &RecordBatch| match evaluate(slice) {
        Err(error) if error.is_recoverable() || budget::has_stopped() => Err(error),
        result => Ok(result),
    };
    slicer.for_each(batch, attempt, |slice, result| {
        let half = slice.num_rows() / 2;
        if result.is_ok() || half == 0 {
            return consume(slice, result);
        }
        isolate_failing_rows(slicer, &slice.slice(0, half), evaluate, consume)?;
        isolate_failing_rows(slicer, &slice.slice(half, slice.num_rows() - half), evaluate, consume)
    })
}

/// Fails an operator whose errors remain pending for too long. Only this type creates [`DeferredErrors`].
pub(crate) struct ErrorMonitor {
    errors: DeferredErrors,
    timeout: ErrorTimeout,
    clock: Arc<dyn Clock>,
    idle_time: IdleTimeMeter,
    /// The processing time of the latest check. `None` while there is nothing to check.
    checked_at: Option<Timestamp>,
    /// How long errors have been pending at every consecutive check.
    pending_duration: Duration,
    has_warned: bool,
}

impl ErrorMonitor {
    pub(crate) fn new(timeout: ErrorTimeout, context: &OperatorContext) -> Self {
        Self {
            errors: DeferredErrors(Arc::new(Mutex::new(Ledger::new(timeout.idle)))),
            timeout,
            clock: Arc::clone(&context.clock),
            idle_time: IdleTimeMeter::new(&context.lineage),
            checked_at: None,
            pending_duration: Duration::ZERO,
            has_warned: false,
        }
    }

    pub(crate) fn errors(&self) -> &DeferredErrors {
        &self.errors
    }

    /// Starts the checks if an error is pending.
    pub(crate) fn schedule_checks(&mut self) {
        if self.checked_at.is_none() && !self.errors.is_empty() {
            self.checked_at = Some(self.clock.now_ms());
            self.idle_time.sample();
        }
    }

    pub(crate) fn next_check(&self) -> Option<Timestamp> {
        self.checked_at.map(|checked_at| checked_at + CHECK_INTERVAL_MS)
    }

    pub(crate) fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        let Some(checked_at) = self.checked_at.filter(|at| at + CHECK_INTERVAL_MS <= now_ms) else {
            return Ok(());
        };
        let elapsed = Duration::from_millis(now_ms.abs_diff(checked_at));
        let idle = self.idle_time.sample().unwrap_or(elapsed);

        let mut ledger = self.errors.ledger();
        ledger.advance(idle.max(elapsed / self.timeout.backlog_factor))?;
        self.checked_at = ledger.needs_checks().then(|| self.clock.now_ms());

        self.pending_duration =
            if ledger.is_empty() { Duration::ZERO } else { self.pending_duration + elapsed };
        if self.pending_duration / 2 > self.timeout.idle
            && !self.has_warned
            && let Err(error) = ledger.require_empty()
        {
            self.has_warned = true;
            notice::warn(format_args!(
                "a row of an updating result has failed: {error}. No checkpoint completes until the row is \
                 retracted, and the job fails if it remains (table.exec.deferred-errors.timeout)"
            ));
        }
        Ok(())
    }

    pub(crate) fn on_barrier(&self) -> OperatorResult<()> {
        self.errors.ledger().on_barrier()
    }

    pub(crate) fn on_end(&self) -> OperatorResult<()> {
        self.errors.ledger().require_empty()
    }
}
