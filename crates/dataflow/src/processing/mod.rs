//! The parts of a [task](crate::task). A batch passes through the [`gate`], the [`chain`] and the [`output`].
//!
//! - [`pacing`]: slow operators and unaligned checkpoints; [`alarm`]: an operator's next timer

pub(crate) mod alarm;
pub(crate) mod chain;
pub(crate) mod gate;
pub(crate) mod output;
pub mod pacing;
