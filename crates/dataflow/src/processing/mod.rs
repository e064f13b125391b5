//! The parts of a [task](crate::task). A batch passes through the [`gate`], the [`chain`] and the [`output`].
//!
//! - [`pacing`]: slow operators and unaligned checkpoints; [`alarm`]: an operator's next timer
//! - [`control`]: waking and cancelling a task; [`interrupt`]: cancellation in the middle of a long step
//! - [`wait_tracker`]: publishes what a blocked task waits for; [`abort`]: ends its blocking calls

mod abort;
pub(crate) mod alarm;
pub(crate) mod chain;
pub(crate) mod control;
pub(crate) mod gate;
pub mod interrupt;
pub(crate) mod output;
pub mod pacing;
pub(crate) mod wait_tracker;
