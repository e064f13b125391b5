//! Measures tasks and processes.
//!
//! - [`metrics`]: built-in metrics; [`user_metrics`]: those of user functions; [`counter`]: their values
//! - [`calls`]: time per operator; [`idle_time`]: the busiest task; [`hot_key`]: skew; [`stall`]: deadlocks
//! - [`process`], [`resource_usage`]: CPU and memory; [`table_status`]: the tables of a CDC source

pub mod calls;
pub(crate) mod counter;
pub mod hot_key;
pub(crate) mod idle_time;
pub mod metrics;
pub mod process;
pub mod resource_usage;
mod source_confirmation;
pub mod stall;
pub mod table_status;
pub mod user_metrics;
