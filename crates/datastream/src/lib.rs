//! The typed DataStream API: jobs written in Rust, with Flink's names.
//!
//! A [`StreamExecutionEnvironment`] creates [`DataStream`]s from sources. A job transforms these streams,
//! ends them in sinks, and runs with `execute`.
//!
//! ```
//! use streamkeeper_datastream::StreamExecutionEnvironment;
//!
//! let env = StreamExecutionEnvironment::new();
//! let counts = env
//!     .from_collection(["to be or", "not to be"].map(String::from))
//!     .flat_map_with(|line, out| line.split(' ').for_each(|word| out.collect((word.to_owned(), 1))))
//!     .key_by_ref(|(word, _)| word.as_str())
//!     .reduce(|(word, a), (_, b)| (word, a + b))
//!     .filter(|(word, _)| word == "be")
//!     .collect();
//! env.execute("word count")?;
//! assert_eq!(counts.take(), [("be".to_owned(), 1), ("be".to_owned(), 2)]);
//! # Ok::<(), streamkeeper_datastream::Error>(())
//! ```
//!
//! # How a job runs
//!
//! Methods on streams only build the job graph. Consecutive operators are chained into one **task**, which is
//! compiled as one function ([`chain`]). A task ends at a repartitioning ([`DataStream::key_by`],
//! [`DataStream::rebalance`] and similar), at a change of parallelism, or where several operators read one
//! stream ([`DataStream::shared`]). `execute` runs each task as parallel **subtasks**, one thread each.
//! Batches of records move between them through bounded channels, so a slow consumer causes backpressure.
//!
//! **Keys** route all records with the same key to one subtask, where a function sees only the current key's
//! [`state`]. **Event time** comes from the records: a [`WatermarkStrategy`] tracks its progress, which fires
//! windows and timers. A watermark never overtakes records, so results do not depend on the job's speed.
//!
//! **Checkpoints** are taken while the job runs: barriers flow with the records, and each subtask snapshots
//! its state when a barrier passes. After a failure, the affected region restarts from the latest checkpoint
//! and its sources rewind, so state is exactly-once. Sinks with a committer make the output exactly-once too
//! ([`connector`]). With a checkpoint directory, a job can resume in another process at any parallelism
//! ([`StreamExecutionEnvironment::restore_from`]). State is matched to operators by uid.
//!
//! An error or a panic in user code fails the task, never the process. The message names the operator,
//! subtask and attempt.
//!
//! # Overview of the API
//!
//! - [`StreamExecutionEnvironment`]: sources and execution
//! - [`DataStream`] and [`KeyedStream`]: transformations and sinks
//! - [`process`] and [`state`]: functions with state, timers and side outputs
//! - [`ConnectedStreams`], [`broadcast`] and [`interval_join`]: operators with two inputs
//! - [`WatermarkStrategy`] and [`window`]: event time, windows, triggers, evictors and window joins
//! - [`async_io`]: concurrent requests to external systems
//! - [`connector`]: custom sources and sinks
//! - [`OperatorHarness`]: unit tests of operators
//! - [`chain`]: how operators are chained
#![warn(missing_docs)]

mod aggregate;
mod aggregations;
pub mod async_io;
mod boxed;
pub mod broadcast;
pub mod chain;
mod co_process;
mod collector;
mod config_source;
mod connect;
pub mod connector;
mod current_key;
mod env;
mod error;
mod executor;
mod fallback_log;
mod feed;
mod harness;
pub mod interval_join;
mod key;
mod keyed;
pub mod metrics;
mod parallelism;
mod partition;
mod pipeline;
mod ports;
pub mod process;
mod side_output;
mod sink;
mod source;
mod stages;
pub mod state;
mod stream;
mod task_input;
mod watermark;
pub mod window;
mod with_state;

pub use aggregate::AggregateFunction;
pub use async_io::{AsyncDataStream, AsyncFn, AsyncFunction, AsyncRetryStrategy};
pub use broadcast::{
    BroadcastConnectedStream, BroadcastDescriptor, BroadcastProcessFunction, BroadcastState, BroadcastStream,
    KeyedBroadcastConnectedStream, KeyedBroadcastContext, KeyedBroadcastProcessFunction, MapStateDescriptor,
};
pub use co_process::{CoProcessFunction, KeyedCoProcessFunction};
pub use collector::Collector;
pub use config_source::{ConfigSource, Follow};
pub use connect::{Connect, ConnectedStreams, KeyedConnectedStreams, KeyedTwo, Two};
pub use env::StreamExecutionEnvironment;
pub use error::{Error, Result};
pub use executor::{PipelineExecutor, StreamGraph};
pub use harness::{HarnessOutput, HarnessSnapshot, OperatorHarness};
pub use interval_join::{IntervalJoin, IntervalJoined, JoinContext, ProcessJoinFunction};
pub use key::{Key, KeyFn, KeyHash, KeyRef, KeySelector};
pub use keyed::{Keyed, KeyedStream};
pub use ports::StreamInputs;
pub use process::{
    Config, KeyedContext, KeyedProcessFunction, OpenContext, ProcessContext, ProcessFunction, TimeDomain,
};
pub use side_output::{OutputTag, Sides};
pub use sink::Collected;
pub use stream::{DataStream, DataStreamSink};
pub use streamkeeper_dataflow::data::batch::{Either, Records};
#[doc(hidden)]
pub use streamkeeper_dataflow::data::key_group::fold as __fold_key_hash;
pub use streamkeeper_dataflow::data::live_config::{ConfigDocument, ConfigSnapshot};
/// ```
/// use serde::{Deserialize, Serialize};
/// use streamkeeper_datastream::{KeyHash, StreamExecutionEnvironment};
///
/// #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, KeyHash)]
/// # #[key_hash(crate = "streamkeeper_datastream")]
/// struct Route {
///     from: u32,
///     to: u32,
/// }
///
/// let env = StreamExecutionEnvironment::new();
/// let flights = env.from_collection([(1, 2), (2, 1), (1, 2)].map(|(from, to)| (Route { from, to }, 1)));
/// let counts = flights.key_by_ref(|(route, _)| route).sum(|(_, n)| n).map(|(_, n)| n).collect();
/// env.execute("routes")?;
/// assert_eq!(counts.take(), [1, 1, 2]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
pub use streamkeeper_derive::KeyHash;
pub use task_input::{FromPorts, FromSource, FromTwo};
pub use watermark::{
    AssignLogic, AssignTimestampsAndWatermarks, BoundedOutOfOrderness, NoWatermarks, RecordTimestamps,
    TimestampAssigner, WatermarkGenerator, WatermarkOutput, WatermarkStrategy,
};

/// A type that can be a stream record or a state value: it can be cloned, sent to another thread, and
/// serialized. Derive `Clone`, and serde's `Serialize` and `Deserialize`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a record of a stream",
    label = "not a record",
    note = "a record must be cloneable, `Send` and serializable: derive `Clone`, `serde::Serialize` and `serde::Deserialize` for its type",
    note = "use `try_map` for a function that returns a `Result`, and `flat_map_with` for one that borrows from the record"
)]
pub trait Data: Clone + Send + serde::Serialize + serde::de::DeserializeOwned + 'static {}

impl<T: Clone + Send + serde::Serialize + serde::de::DeserializeOwned + 'static> Data for T {}
