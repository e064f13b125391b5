//! The runtime of one process: it executes a [`graph::JobGraph`] of tasks that exchange batches, watermarks
//! and checkpoint barriers. It knows nothing of SQL, ZooKeeper, HTTP or a cluster.
//!
//! - [`batch`]: what flows, typed [`batch::Records`] or Arrow's `RecordBatch`; [`element`]: what travels on a channel
//! - [`operator`], [`source`], [`sink`]: the three things a user of the runtime writes
//! - [`key_group`]: how a key finds its subtask, today and after a rescale
//! - [`config`]: Flink's configuration keys
//! - [`graph`]: tasks; [`exchange`]: how rows are dealt out; [`in_flight`]: how many wait for a slow consumer; [`network`]: channels to other processes; [`side_output`]: rows beside an operator's output; [`job`] runs them, [`checkpoint`] keeps their state, [`restart`] says when to try again
//! - [`interrupt`]: cancellation in the middle of a long step
//! - [`notice`]: what a job tells whoever runs it, although it goes on
//! - [`print`](mod@print): standard output, and a copy of it
//! - [`results`]: the rows of a query, for a client that fetches them; [`queryable`]: state that others read by its name
//! - [`live_config`]: what may change under a running job, at a barrier
//! - [`spill`]: state that has no room in memory; [`read_ahead`]: state that has none in the processor's caches
//! - [`store`]: the contract for keyed state; [`state`]: what an operator hands to a checkpoint and gets back from one
mod alarm;
mod arrow_batch;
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
pub mod in_flight;
pub mod interrupt;
pub mod job;
pub mod key_group;
#[doc(hidden)]
pub mod keyed_state;
pub mod live_config;
mod mailbox;
pub mod metrics;
#[doc(hidden)]
pub mod monotonic;
pub mod network;
pub mod notice;
pub mod operator;
mod output;
pub mod own_metrics;
pub mod print;
pub mod queryable;
pub mod read_ahead;
pub mod renumbering;
pub mod restart;
pub mod results;
mod scaling;
pub mod side_output;
pub mod sink;
pub mod source;
pub mod spill;
#[doc(hidden)]
pub mod stall;
pub mod state;
pub mod store;
pub mod task;
pub mod time;
#[doc(hidden)]
pub mod timers;

pub use error::{Error, OperatorError, OperatorResult};
