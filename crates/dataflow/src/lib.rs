//! The runtime of one process. It executes a [`graph::JobGraph`] of tasks that exchange batches, watermarks
//! and checkpoint barriers, and is independent of ZooKeeper, HTTP and clusters. It stores the SQL planner's records in
//! each checkpoint, but the crate `start` decides from them whether a job may start.
//!
//! The modules form layers, each of which imports only from those before it.
//!
//! 1. [`base`]: ids, errors, time and notices
//! 2. [`data`]: a batch of rows, the other elements on a channel, key groups and live configuration
//! 3. [`spill`]: the memory budget, and spilling state to disk
//! 4. [`transport`]: an exchange partitions rows among channels, also over the network
//! 5. [`monitoring`]: metrics, hot keys and deadlock detection
//! 6. [`snapshot`]: the state and the manifest that a checkpoint holds
//! 7. [`api`]: the interfaces that operators, sources and sinks implement
//! 8. [`backend`]: keyed state stores
//! 9. [`processing`]: the input gate, the operator chain and the output
//! 10. [`task`]: the loop of one subtask
//! 11. [`graph`]: the job graph, which creates tasks
//! 12. [`checkpoint`]: scheduling and storing checkpoints
//! 13. [`executor`]: runs the tasks of one process
//! 14. [`restart`]: restart strategies; [`config`]: Flink's configuration keys
//! 15. [`job`]: the job master, and the handle of a running job

pub mod api;
pub mod backend;
pub mod base;
pub mod checkpoint;
pub mod config;
pub mod data;
pub mod executor;
pub mod graph;
pub mod job;
pub mod monitoring;
pub mod processing;
pub mod restart;
pub mod snapshot;
pub mod spill;
pub mod task;
pub mod transport;

pub use self::base::error::{Error, OperatorError, OperatorResult};
