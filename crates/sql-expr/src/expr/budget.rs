//! The memory budget of expression evaluation.
//!
//! Expressions can expand their input without bound: `REPEAT`, a long constant that is copied to every row, a
//! cast to `CHAR(1000000)`. So every node of an expression opens a [`Frame`], which counts the bytes of the
//! values that are alive. A call is charged for its arguments before its kernel runs, which covers every
//! kernel whose result is linear in them. Other kernels call [`allow`] or [`push`] before they allocate.
//!
//! When a batch exceeds [`SLICE_BYTES`], the [`Slicer`] evaluates it again in smaller slices. An evaluation
//! that cannot be split (one row, or after [`forbid_retry`]) may grow to [`MAX_BYTES`], if memory can be
//! reserved.
//!
//! Invariant: once a request is denied, the evaluation fails, whatever the kernel returns. A kernel may
//! therefore give up by returning `None`.

use std::cell::RefCell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::spill::reservation::Reservation;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::planning;

use super::EvalError;

/// The memory budget for evaluating a slice that has several rows.
const SLICE_BYTES: usize = 2 * MAX_BATCH_BYTES;

/// The budget of an evaluation that cannot be sliced. It equals PostgreSQL's limit on a value.
const MAX_BYTES: usize = 1 << 30;

/// Memory that is reserved per byte of budget: buffers double as they grow, and results are copied.
const RESERVATION_FACTOR: usize = 4;

/// The minimum number of bytes that a loop iteration must scan for [`poll`] to count it.
const MIN_POLLED_BYTES: usize = 256;

/// The number of scanned bytes that count as one step of the planner's work limit ([`planning::spend`]).
pub(super) const BYTES_PER_STEP: usize = 4096;

/// Why the evaluation has to stop.
enum StopReason {
    /// The slice exceeds its memory budget, and must be retried with fewer rows.
    Split,
    Failed(EvalError),
}

struct Budget {
    /// The number of open frames. Memory is accounted only inside a frame.
    depth: usize,
    used_bytes: usize,
    peak_bytes: usize,
    granted_bytes: usize,
    may_split: bool,
    /// The time at which an evaluation that cannot be cancelled is abandoned.
    deadline: Option<Instant>,
    reservation: Option<Reservation>,
    stop: Option<StopReason>,
}

thread_local! {
    static BUDGET: RefCell<Budget> = const { RefCell::new(Budget::new(0, false)) };
}

impl Budget {
    const fn new(depth: usize, may_split: bool) -> Self {
        Self {
            depth,
            used_bytes: 0,
            peak_bytes: 0,
            granted_bytes: SLICE_BYTES,
            may_split,
            deadline: None,
            reservation: None,
            stop: None,
        }
    }

    fn request(&mut self, bytes: usize) {
        if self.depth > 0 && self.stop.is_none() {
            self.peak_bytes = self.peak_bytes.max(self.used_bytes.saturating_add(bytes));
            if self.peak_bytes > self.granted_bytes {
                self.stop = self.grow().err();
            }
        }
    }

    #[cold]
    fn grow(&mut self) -> Result<(), StopReason> {
        if self.may_split {
            return Err(StopReason::Split);
        }
        if self.peak_bytes > MAX_BYTES {
            return Err(StopReason::Failed(EvalError::aborted(SqlState::ProgramLimitExceeded.error(format!(
                "the expression needs at least {} MiB, which exceeds the limit of {} MiB. Use shorter values",
                self.peak_bytes >> 20,
                MAX_BYTES >> 20
            )))));
        }
        // Reserve 25% extra, so that a growing value does not query the system's limits at every step.
        let granted = MAX_BYTES.min(self.peak_bytes + self.peak_bytes / 4);
        self.reservation = None;
        let reservation = Reservation::new(granted.saturating_mul(RESERVATION_FACTOR), "the expression");
        self.reservation = Some(reservation.map_err(|error| StopReason::Failed(EvalError::aborted(error)))?);
        self.granted_bytes = granted;
        Ok(())
    }

    fn check_cancellation(&mut self) {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            self.stop = Some(StopReason::Failed(EvalError::aborted("the evaluation has timed out")));
        }
        if let Err(error) = interrupt::check()
            && self.depth > 0
        {
            self.stop = Some(StopReason::Failed(EvalError::aborted(error)));
        }
    }

    fn status(&self) -> Result<(), EvalError> {
        match &self.stop {
            None => Ok(()),
            Some(StopReason::Split) => {
                Err(EvalError::aborted("the batch must be evaluated in smaller slices"))
            }
            Some(StopReason::Failed(error)) => Err(error.clone()),
        }
    }
}

/// The memory accounting for one expression node. The results of its operands stay charged until the node
/// replaces them with its own result.
pub(super) struct Frame {
    /// The bytes that were in use when the frame was opened.
    base_bytes: usize,
}

impl Frame {
    pub(super) fn open() -> Self {
        BUDGET.with_borrow_mut(|budget| {
            budget.depth += 1;
            Self { base_bytes: budget.used_bytes }
        })
    }

    /// Replaces this frame's charge with `bytes`, and checks for cancellation.
    pub(super) fn retain(&self, bytes: usize) -> Result<(), EvalError> {
        BUDGET.with_borrow_mut(|budget| {
            budget.used_bytes = self.base_bytes;
            budget.request(bytes);
            budget.used_bytes = self.base_bytes.saturating_add(bytes);
            budget.check_cancellation();
            budget.status()
        })
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        BUDGET.with_borrow_mut(|budget| {
            budget.depth -= 1;
            if budget.depth == 0 {
                *budget = Budget::new(0, false);
            }
        });
    }
}

/// Requests memory for the running kernel: `bytes` in total, not counting its arguments.
///
/// # Errors
/// When this or an earlier request was denied.
pub(super) fn require(bytes: usize) -> Result<(), EvalError> {
    BUDGET.with_borrow_mut(|budget| {
        budget.request(bytes);
        budget.status()
    })
}

/// Like [`require`], but returns `None` if the request is denied.
pub(super) fn allow(bytes: usize) -> Option<()> {
    require(bytes).ok()
}

/// The number of bytes that the running kernel may allocate without a further request.
pub(super) fn available() -> usize {
    BUDGET.with_borrow(|budget| budget.granted_bytes.saturating_sub(budget.used_bytes))
}

/// Appends to a string within the memory budget, which is checked only when the buffer has to grow.
#[inline]
pub(super) fn push(out: &mut String, text: &str) -> Option<()> {
    if text.len() > out.capacity() - out.len() {
        allow(out.len() + text.len())?;
    }
    out.push_str(text);
    Some(())
}

/// Checks for cancellation, and returns `None` if the task was cancelled. A kernel with superlinear running
/// time calls this once per iteration that scans up to `bytes`. Constant folding cannot be cancelled, so
/// there the iterations count as planning steps.
#[inline]
pub(super) fn poll(bytes: usize) -> Option<()> {
    if bytes < MIN_POLLED_BYTES {
        return Some(());
    }
    planning::spend(bytes.div_ceil(BYTES_PER_STEP));
    BUDGET.with_borrow_mut(|budget| {
        budget.check_cancellation();
        budget.stop.is_none().then_some(())
    })
}

/// Forbids repeating the current evaluation, because it has a side effect: a UDF call, or a seeded `RAND`.
pub(super) fn forbid_retry() {
    BUDGET.with_borrow_mut(|budget| budget.may_split = false);
}

/// Runs evaluations outside of a task, where they cannot be cancelled. Returns `None` if they take longer than
/// `timeout`, or need more memory than a slice.
pub fn with_small_budget<T>(timeout: Duration, evaluate: impl FnOnce() -> T) -> Option<T> {
    let budget = Budget { deadline: Some(Instant::now() + timeout), ..Budget::new(1, true) };
    let outer_budget = BUDGET.replace(budget);
    let result = evaluate();
    BUDGET.replace(outer_budget).stop.is_none().then_some(result)
}

/// Evaluates expressions on slices of batches that fit the budget. It remembers the slice length, so that
/// only the first oversized batch is evaluated twice.
#[derive(Debug)]
pub struct Slicer {
    /// Atomic only to keep the operators that own a slicer `Sync`.
    max_rows: AtomicUsize,
}

impl Default for Slicer {
    fn default() -> Self {
        Self { max_rows: AtomicUsize::new(usize::MAX) }
    }
}

impl Slicer {
    /// Calls `evaluate` on consecutive slices of `batch`, and `consume` with each slice and its result.
    /// `evaluate` may be repeated on shorter slices; `consume` sees each row once.
    pub fn for_each<T>(
        &self,
        batch: &RecordBatch,
        evaluate: impl Fn(&RecordBatch) -> OperatorResult<T>,
        mut consume: impl FnMut(&RecordBatch, T) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut start = 0;
        while start < batch.num_rows() {
            let max_rows = self.max_rows.load(Ordering::Relaxed);
            let rows = max_rows.min(batch.num_rows() - start);
            let part = (rows < batch.num_rows()).then(|| batch.slice(start, rows));
            let slice = part.as_ref().unwrap_or(batch);
            let outer_budget = BUDGET.replace(Budget::new(1, rows > 1));
            let result = evaluate(slice);
            let Budget { peak_bytes, stop, .. } = BUDGET.replace(outer_budget);
            let must_split = matches!(stop, Some(StopReason::Split));
            let next_max_rows = if peak_bytes > SLICE_BYTES {
                // Shrink an aborted slice at least fourfold, because its peak is only a lower bound.
                rows / peak_bytes.div_ceil(SLICE_BYTES).max(if must_split { 4 } else { 1 })
            } else if rows == max_rows && peak_bytes <= SLICE_BYTES / 2 {
                rows.saturating_mul(2)
            } else {
                max_rows
            };
            self.max_rows.store(next_max_rows.max(1), Ordering::Relaxed);
            if !must_split {
                consume(slice, result?)?;
                start += rows;
            }
        }
        Ok(())
    }
}

/// Runs `project`, and then charges the budget with the bytes that `growth` returns, in place of the computed
/// values. This covers a column that is selected many times: its buffers are shared only until the next
/// operator copies them.
pub fn charge_growth<T>(
    project: impl FnOnce() -> Result<T, EvalError>,
    growth: impl FnOnce(&T) -> usize,
) -> Result<T, EvalError> {
    let frame = Frame::open();
    let projected = project()?;
    frame.retain(growth(&projected))?;
    Ok(projected)
}
