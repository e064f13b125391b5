//! The runtime of one process. It executes a [`graph::JobGraph`] of tasks that exchange batches, watermarks
//! and checkpoint barriers, and is independent of SQL, ZooKeeper, HTTP and clusters.
//!
//! - [`batch`]: the data, as typed [`batch::Records`] or Arrow's `RecordBatch`; [`element`]: the messages on
//!   a channel
//! - [`operator`], [`source`], [`sink`]: the three interfaces that users of the runtime implement
//! - [`key_group`]: assignment of keys to subtasks, stable across rescaling
//! - [`config`]: Flink's configuration keys
//! - [`graph`]: the job graph; [`exchange`]: partitioning; [`in_flight`]: buffer debloating; [`network`]:
//!   channels to other processes; [`side_output`]: side outputs
//! - [`job`]: job execution; [`checkpoint`]: checkpointing; [`restart`]: restart strategies
//! - [`interrupt`]: cancellation in the middle of a long step; `pacing`: slow operators and unaligned
//!   checkpoints
//! - [`notice`]: non-fatal warnings from a job to its user; [`sql_state`]: error codes
//! - [`print`](mod@print): standard output, and a copy of it
//! - [`results`]: query results that a client fetches; [`queryable`]: queryable state
//! - [`live_config`]: configuration that changes at a barrier while the job runs
//! - [`spill`]: spilling state to disk; [`read_ahead`]: prefetching state into the CPU caches
//! - [`store`]: the interface of keyed state stores; [`state`]: snapshotting and restoring operator state
mod alarm;
#[doc(hidden)]
pub mod arrow_batch;
pub mod arrow_codec;
pub mod batch;
pub mod calls;
mod chain;
pub mod channel;
pub mod checkpoint;
#[doc(hidden)]
pub mod codec;
pub mod config;
pub mod element;
pub mod error;
pub mod exchange;
pub mod executor;
pub mod fault;
mod gate;
pub mod graph;
pub mod hot_key;
#[doc(hidden)]
pub mod idle_time;
pub mod in_flight;
mod input_order;
pub mod interrupt;
pub mod job;
pub mod job_id;
pub mod key_group;
#[doc(hidden)]
pub mod keyed_state;
pub mod live_config;
mod mailbox;
#[doc(hidden)]
pub mod max_parallelism;
pub mod metrics;
#[doc(hidden)]
pub mod monotonic;
pub mod network;
pub mod notice;
pub mod operator;
mod output;
#[doc(hidden)]
pub mod pacing;
#[doc(hidden)]
pub mod plan;
pub mod print;
pub mod process;
pub mod queryable;
pub mod read_ahead;
pub mod renumbering;
pub mod resource_usage;
pub mod restart;
pub mod results;
mod scaling;
pub mod side_output;
pub mod sink;
pub mod source;
pub mod spill;
pub mod sql_state;
#[doc(hidden)]
pub mod stall;
pub mod state;
pub mod store;
pub mod task;
pub mod time;
#[doc(hidden)]
pub mod timers;
pub mod user_metrics;

pub use error::{Error, OperatorError, OperatorResult};

#[deprecated(note = "renamed to `user_metrics`")]
#[doc(hidden)]
pub use self::user_metrics as own_metrics;
