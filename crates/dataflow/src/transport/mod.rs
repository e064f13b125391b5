//! Moves elements from one task to another.
//!
//! - [`exchange`]: partitions rows among channels
//! - [`channel`]: channels within a process; [`network`]: channels to other processes
//! - [`in_flight`]: buffer debloating
//! - `shared_watermarks`: the watermarks of wide edges

pub mod channel;
pub mod exchange;
pub mod in_flight;
pub mod network;
mod shared_watermarks;
