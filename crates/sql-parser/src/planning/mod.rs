//! Runs parsing and planning under resource limits: on a thread whose stack is large enough for any statement
//! that the parser accepts, and with a limit on the size of a statement after its views, subqueries and
//! functions are expanded.
//!
//! Invariant: the limit counts steps, not bytes or seconds, so every process that plans a statement reaches
//! the same result.

mod spare_stack;

use std::cell::Cell;
use std::panic::resume_unwind;
use std::sync::{Mutex, PoisonError};

use streamkeeper_dataflow::sql_state::SqlState;

use self::spare_stack::SpareStack;
use crate::error::{ErrorKind, SqlError};

/// Stack size of the planner thread. Only touched pages use memory. In a debug build, each tree level takes a
/// few kilobytes.
const STACK_BYTES: usize = 256 << 20;

/// Maximum number of expressions and relations that planning may create or copy. Each takes a few hundred
/// bytes.
const MAX_STEPS: usize = 4_000_000;

thread_local! {
    /// The steps that are left to the work on this thread; `None`: they are not counted.
    static LEFT: Cell<Option<usize>> = const { Cell::new(None) };
}

static SPARE_STACK: SpareStack = SpareStack::new();

/// Sets aside address space for one planner thread. For servers whose address space is limited.
#[doc(hidden)]
pub fn reserve_stack() {
    SPARE_STACK.reserve(STACK_BYTES);
}

/// Panic payload that unwinds the planner thread at the step limit, because the code that copies trees cannot
/// return errors.
struct StepLimitExceeded;

/// Does work on a user's text on a thread that has room for it. What is bounded within it shares its limit.
///
/// # Errors
/// When the work grows too large, or the system gives no thread.
pub fn bounded<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, SqlError> {
    if LEFT.get().is_some() {
        return Ok(work());
    }
    // A spawn that fails drops its closure, which therefore only borrows the work.
    let work = Mutex::new(Some(work));
    let run = || {
        LEFT.set(Some(MAX_STEPS));
        let work = work.lock().unwrap_or_else(PoisonError::into_inner).take();
        work.expect("only one thread is started")()
    };
    std::thread::scope(|scope| {
        let builder = || std::thread::Builder::new().name("planner".into()).stack_size(STACK_BYTES);
        let thread = SPARE_STACK.spawn(|| builder().spawn_scoped(scope, run)).map_err(|e| {
            SqlError::new(
                ErrorKind::Configuration,
                SqlState::InsufficientResources.tag(format!("cannot start a thread for planning: {e}")),
            )
        })?;
        let joined = thread.join();
        SPARE_STACK.replenish();
        match joined {
            Ok(done) => Ok(done),
            Err(panic) if panic.is::<StepLimitExceeded>() => Err(SqlError::new(
                ErrorKind::Validation,
                SqlState::StatementTooComplex.tag(format!(
                    "the statement is too large: with its views, subqueries and functions expanded, \
                     it has more than {MAX_STEPS} nodes, or constants of equivalent size; split it \
                     into several jobs, or use smaller views"
                )),
            )),
            Err(panic) => resume_unwind(panic),
        }
    })
}

/// Counts parts that are made. Does not return when there are too many.
#[doc(hidden)]
pub fn spend(steps: usize) {
    let Some(left) = LEFT.get() else { return };
    match left.checked_sub(steps) {
        Some(left) => LEFT.set(Some(left)),
        None => {
            // What is dropped on the way out may make parts as well.
            LEFT.set(Some(usize::MAX));
            resume_unwind(Box::new(StepLimitExceeded));
        }
    }
}

/// Whether a statement is planned on this thread.
#[doc(hidden)]
pub fn counts() -> bool {
    LEFT.get().is_some()
}

/// Counts the bytes of a constant that is computed: a part takes more.
#[doc(hidden)]
pub fn spend_bytes(bytes: usize) {
    spend(bytes / 16);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_grows_too_large_is_refused_and_no_other() {
        let spent = |steps| bounded(|| (0..4).for_each(|_| spend(steps)));
        assert_eq!(spent(MAX_STEPS / 4), Ok(()));
        let refused = spent(MAX_STEPS / 4 + 1).expect_err("too large");
        assert!(refused.message.contains("4000000 nodes"), "{refused}");
        // Its limit holds for all that is in it.
        let together = bounded(|| spent(MAX_STEPS / 4).and_then(|()| spent(1)));
        assert_eq!(together, Err(refused));
        spend(usize::MAX);
    }
}
