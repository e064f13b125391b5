//! The data that flows through a job, and its encodings.
//!
//! - [`batch`]: typed records, which [`codec`] serializes; [`arrow_batch`], [`arrow_codec`]: Arrow's batches
//! - [`element`]: the messages on a channel; [`live_config`]: the configuration that a barrier carries
//! - `interleave`: gathers scattered values of Arrow arrays
//! - `transaction_marker`: where a channel is between two transactions of a database
//! - [`key_group`]: assignment of keys to subtasks, stable across rescaling

pub mod arrow_batch;
pub mod arrow_codec;
pub mod batch;
pub mod codec;
pub mod element;
mod interleave;
pub mod key_group;
pub mod live_config;
pub(crate) mod transaction_marker;
