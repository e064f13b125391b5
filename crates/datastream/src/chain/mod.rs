//! Operator chains: the operators of one task, composed at compile time.
//!
//! A [`Stage`] describes an operator, and its [`Logic`] is the instance in one subtask. A [`Pipeline`] is a
//! task's input ([`Begin`]) and its stages, and can be started in any subtask. In a running chain each
//! operator owns the next one, so a record passes through direct calls that the compiler inlines. Only whole
//! batches cross task boundaries.
mod emit;
mod feed;
mod fused;
mod linked;
mod logic;
mod running;

pub use self::emit::Emit;
pub use self::feed::Feed;
pub use self::fused::Fused;
pub use self::linked::Linked;
pub use self::logic::{Logic, OperatorMeta, Stage};
pub use self::running::{Push, Running};
pub use crate::boxed::Boxed;
pub use crate::pipeline::{Begin, Pipeline, Rest, Then};
