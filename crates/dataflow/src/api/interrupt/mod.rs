//! Cancellation of a task in the middle of a step.
//!
//! The task loop checks for cancellation between steps, but one step can run for hours: a cross join of two
//! large inputs, for example. The runtime therefore calls [`check`] for every batch that an operator emits.
//! An operator calls it itself only in a loop that can run long without emitting.
//!
//! Invariant: an interrupted task exits as cancelled, not as failed. Its operators are dropped, so they need
//! not be left in a consistent state.
//!
//! - `control`: wakes and cancels a task; `abort`: ends its blocking calls
//! - `wait_tracker`: publishes what a blocked task waits for

mod abort;
pub(crate) mod control;
pub(crate) mod wait_tracker;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use self::abort::AbortHook;
use self::control::TaskControl;
use self::wait_tracker::WaitTracker;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::monotonic;
use crate::monitoring::stall::Wait;

/// How often [`sleep`] checks for cancellation.
const SLEEP_POLL_INTERVAL: Duration = Duration::from_millis(50);

struct CurrentTask {
    control: Arc<TaskControl>,
    was_interrupted: bool,
}

thread_local! {
    static CURRENT: RefCell<Option<CurrentTask>> = const { RefCell::new(None) };
}

/// Makes the calling thread the thread of the task that owns `control`.
pub(crate) fn attach(control: &Arc<TaskControl>) {
    CURRENT.set(Some(CurrentTask { control: control.clone(), was_interrupted: false }));
}

/// Whether [`check`] has failed on this thread, or its calls were aborted. The error that ends the task is
/// then not a failure.
pub(crate) fn was_interrupted() -> bool {
    CURRENT.with_borrow(|task| {
        task.as_ref().is_some_and(|task| task.was_interrupted || task.control.abort_hooks.has_aborted())
    })
}

/// Registers how to abort the blocking calls of a resource, such as a database connection, that the task on this
/// thread uses. `abort` runs on another thread, if the result still exists a second after the task's cancellation.
#[must_use]
pub fn abort_on_cancellation(abort: impl Fn() + Send + Sync + 'static) -> Option<AbortHook> {
    let control = CURRENT.with_borrow(|task| Some(task.as_ref()?.control.clone()))?;
    let hook = AbortHook::new(abort);
    control.abort_hooks.add(&hook);
    if control.is_cancelled() {
        control.abort_hooks.schedule();
    }
    Some(hook)
}

/// Checks whether the task on this thread has been cancelled. It costs one atomic load, and always succeeds
/// on a thread that runs no task.
///
/// # Errors
/// When the task has been cancelled. The caller must propagate the error.
pub fn check() -> OperatorResult<()> {
    CURRENT.with_borrow_mut(|task| match task {
        Some(task) if task.control.is_cancelled() => {
            task.was_interrupted = true;
            Err(OperatorError::fatal("the task was cancelled"))
        }
        _ => Ok(()),
    })
}

/// Waits between two attempts to reach an external system, unless the task on this thread is cancelled.
///
/// # Errors
/// As [`check`].
pub fn sleep(duration: Duration) -> OperatorResult<()> {
    let begun = Instant::now();
    loop {
        check()?;
        match duration.saturating_sub(begun.elapsed()) {
            Duration::ZERO => return Ok(()),
            left => std::thread::sleep(left.min(SLEEP_POLL_INTERVAL)),
        }
    }
}

/// Blocks the task on this thread until `is_ready` holds, which is tested whenever the task is woken. Returns
/// at once on a thread that runs no task. During a long wait, the result of `describe` is published for stall
/// detection.
///
/// # Errors
/// When the task is cancelled first.
pub(crate) fn block_until(is_ready: impl Fn() -> bool, describe: impl Fn() -> Wait) -> OperatorResult<()> {
    let Some(control) = CURRENT.with_borrow(|task| Some(task.as_ref()?.control.clone())) else {
        return Ok(());
    };
    let mut tracker = WaitTracker::default();
    while !is_ready() {
        check()?;
        control.signal().wait(tracker.on_sleep(&control, monotonic::now(), &describe));
        tracker.on_wake(&control);
    }
    // Notify again, because the wait may have consumed a notification that the task loop still needs.
    control.signal().notify();
    Ok(())
}
