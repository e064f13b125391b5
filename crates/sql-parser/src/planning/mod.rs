//! Runs parsing and planning under resource limits: on a thread whose stack is large enough for any statement
//! that the parser accepts, and with a limit on the size of a statement after its views, subqueries and
//! functions are expanded.
//!
//! Invariant: the limit counts steps, not bytes or seconds, so every process that plans a statement reaches
//! the same result.

pub mod spare_stack;

use std::cell::Cell;
use std::panic::resume_unwind;

use parking_lot::Mutex;
use streamkeeper_diagnostics::sql_state::SqlState;

use self::spare_stack::SpareStack;
use crate::error::{ErrorKind, SqlError};

/// Stack size of the planner thread. Only touched pages use memory. In a debug build, each tree level takes a
/// few kilobytes.
const STACK_BYTES: usize = 256 << 20;

/// Maximum number of expressions and relations that planning may create or copy. Each takes a few hundred
/// bytes.
pub const MAX_STEPS: usize = 4_000_000;

/// The number of plan node visits that count as one step. A visit is cheaper than a step, because it retains
/// no memory.
const VISITS_PER_STEP: usize = 4;

thread_local! {
    /// The number of plan node visits on this thread that have not been charged to the step budget yet.
    static UNCHARGED_VISITS: Cell<usize> = const { Cell::new(0) };
    /// The remaining step budget of this thread, or `None` if steps are not counted.
    static REMAINING_STEPS: Cell<Option<usize>> = const { Cell::new(None) };
}

static SPARE_STACK: SpareStack = SpareStack::new();

/// Reserves address space for one planner thread's stack. A server needs this if its address space is
/// limited.
pub fn reserve_stack() {
    SPARE_STACK.reserve(STACK_BYTES);
}

/// The panic payload that unwinds the planner thread at the step limit. A panic is used because the code that
/// copies trees cannot return errors.
struct StepLimitExceeded;

/// Runs parsing or planning on a thread with a large stack, under the step limit. Nested calls share that
/// thread and its limit.
///
/// # Errors
/// When the step limit is exceeded, or the thread cannot be started.
pub fn bounded<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, SqlError> {
    if REMAINING_STEPS.get().is_some() {
        return Ok(work());
    }
    // A failed spawn drops its closure. The closure only borrows `work`, so that a retry can still run it.
    let work = Mutex::new(Some(work));
    let result = Mutex::new(None);
    run_on_planner_thread(&|| {
        let work = work.lock().take();
        *result.lock() = work.map(|work| work());
    })?;
    Ok(result.into_inner().expect("the thread has run the work"))
}

fn run_on_planner_thread(work: &(dyn Fn() + Sync)) -> Result<(), SqlError> {
    let run = || {
        REMAINING_STEPS.set(Some(MAX_STEPS));
        work();
    };
    std::thread::scope(|scope| {
        let builder = || std::thread::Builder::new().name("planner".into()).stack_size(STACK_BYTES);
        let thread = SPARE_STACK.spawn(|| builder().spawn_scoped(scope, run)).map_err(|e| {
            SqlError::new(
                ErrorKind::Configuration,
                SqlState::InsufficientResources.error(format!("cannot start a thread for planning: {e}")),
            )
        })?;
        let joined = thread.join();
        SPARE_STACK.replenish();
        match joined {
            Ok(()) => Ok(()),
            Err(panic) if panic.is::<StepLimitExceeded>() => Err(SqlError::new(
                ErrorKind::Validation,
                SqlState::StatementTooComplex.error(format!(
                    "the statement is too large: with its views, subqueries and functions expanded, \
                     it has more than {MAX_STEPS} nodes, or constants of equivalent size; split it \
                     into several jobs, or use smaller views"
                )),
            )),
            Err(panic) => resume_unwind(panic),
        }
    })
}

/// Charges the step budget for nodes that planning creates. Unwinds the planner thread if the limit is
/// exceeded.
pub fn spend(steps: usize) {
    let Some(remaining) = REMAINING_STEPS.get() else { return };
    match remaining.checked_sub(steps) {
        Some(remaining) => REMAINING_STEPS.set(Some(remaining)),
        None => {
            // Lift the limit, because destructors may spend steps during unwinding.
            REMAINING_STEPS.set(Some(usize::MAX));
            resume_unwind(Box::new(StepLimitExceeded));
        }
    }
}

/// Charges the step budget for a visit to a plan node. This bounds a traversal that revisits the shared
/// inputs of a plan.
pub fn spend_visit() {
    let visits = UNCHARGED_VISITS.get() + 1;
    UNCHARGED_VISITS.set(visits % VISITS_PER_STEP);
    spend(visits / VISITS_PER_STEP);
}

/// Whether this thread is planning a statement, and so counts steps.
pub fn counts() -> bool {
    REMAINING_STEPS.get().is_some()
}

/// Charges for the size of a computed constant: one step per 16 bytes, which is less than the size of a node.
pub fn spend_bytes(bytes: usize) {
    spend(bytes / 16);
}
