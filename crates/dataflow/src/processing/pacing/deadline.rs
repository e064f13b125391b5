//! Interruptible timers. Unlike a batch, the work of one watermark cannot be cut into slices, so an operator
//! that calls user code for each timer calls [`should_yield`] between two timers.

use std::cell::Cell;
use std::time::Instant;

use super::slice_size::SLICE_TARGET;
use crate::base::monotonic;

/// The clock is read only once per this many calls, because a read costs more than firing a cheap timer.
const CALLS_PER_CLOCK_READ: u32 = 8;

thread_local! {
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
    static CALL_COUNT: Cell<u32> = const { Cell::new(0) };
    static HAS_YIELDED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `call` with a deadline for [`should_yield`]. Returns its result, and whether it has yielded.
pub(crate) fn with_deadline<T>(call: impl FnOnce() -> T) -> (T, bool) {
    let outer_deadline = DEADLINE.replace(Some(monotonic::now() + SLICE_TARGET));
    let outer_has_yielded = HAS_YIELDED.replace(false);
    CALL_COUNT.set(0);

    let result = call();
    DEADLINE.set(outer_deadline);
    (result, HAS_YIELDED.replace(outer_has_yielded))
}

/// Whether the operator must return early from `on_watermark` or `on_processing_time`. The operator leaves
/// its remaining timers in its state. The task then ignores the returned watermark, may take a snapshot, and
/// repeats the call before the next row. Always false for an operator that is not [paced](super).
#[inline]
pub fn should_yield() -> bool {
    let calls = CALL_COUNT.get().wrapping_add(1);
    CALL_COUNT.set(calls);
    if calls.is_multiple_of(CALLS_PER_CLOCK_READ) && DEADLINE.get().is_some_and(|at| at <= monotonic::now()) {
        HAS_YIELDED.set(true);
    }
    has_yielded()
}

/// Whether [`should_yield`] has returned true during the current operator call.
#[inline]
pub fn has_yielded() -> bool {
    HAS_YIELDED.get()
}
