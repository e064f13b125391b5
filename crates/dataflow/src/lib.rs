//! The runtime of one process. It executes a [`graph::JobGraph`] of tasks that exchange batches, watermarks
//! and checkpoint barriers, and is independent of SQL, ZooKeeper, HTTP and clusters.
//!
//! The source is arranged in layers, each of which imports only from those before it. The public modules of
//! a private layer are re-exported here.
//!
//! 1. `base`: ids, [`error`]s, [`time`] and [`notice`]s; [`sql_state`]: error codes
//! 2. `data`: a [`batch`] of rows, the other [`element`]s on a channel, [`key_group`]s and [`live_config`]
//! 3. [`spill`]: the memory budget, and spilling state to disk
//! 4. `transport`: an [`exchange`] partitions rows among [`channel`]s, also over the [`network`]
//! 5. `monitoring`: [`metrics`], hot keys and deadlock detection
//! 6. `snapshot`: the [`state`] and the manifest that a checkpoint holds
//! 7. `api`: [`operator`], [`source`] and [`sink`], the interfaces that users of the runtime implement
//! 8. `backend`: keyed state [`store`]s, and [`queryable`] state
//! 9. `processing`: the input gate, the operator chain and the output; [`interrupt`]: their cancellation
//! 10. [`task`]: the loop of one subtask
//! 11. [`graph`]: the job graph, which creates tasks
//! 12. [`checkpoint`]: scheduling and storing checkpoints
//! 13. [`executor`]: runs the tasks of one process
//! 14. [`restart`]: restart strategies; [`config`]: Flink's configuration keys
//! 15. [`job`]: the job master, and the handle of a running job

mod api;
mod backend;
mod base;
pub mod checkpoint;
pub mod config;
mod data;
pub mod executor;
pub mod graph;
pub mod job;
mod monitoring;
mod processing;
pub mod restart;
mod snapshot;
pub mod spill;
pub mod sql_state;
pub mod task;
mod transport;

pub use self::api::bad_rows;
pub use self::api::{operator, results, side_output, sink, source};
pub use self::backend::byte_state;
pub use self::backend::{queryable, store};
pub use self::base::error::{Error, OperatorError, OperatorResult};
pub use self::base::{error, fault, job_id, notice, print, read_ahead, renumbering, time};
pub use self::base::{monotonic, shared_file};
pub use self::data::{arrow_batch, codec};
pub use self::data::{arrow_codec, batch, element, key_group, live_config};
pub use self::job::max_parallelism;
pub use self::monitoring::{calls, hot_key, metrics, process, resource_usage, user_metrics};
pub use self::monitoring::{idle_time, stall, table_status};
pub use self::processing::interrupt;
pub use self::snapshot::plan;
pub use self::snapshot::state;
pub use self::snapshot::undo_log;
pub use self::transport::{channel, exchange, in_flight, network};

/// The comparison of two versions of a SQL job, and the state transfer of a backfill.
pub mod backfill {
    pub use crate::checkpoint::backfill::{
        SourceProgress, graft, has_unpublished_backfill, inheriting_operators, is_caught_up,
        recorded_generations, restore_warnings, source_progress, unneeded_operators,
    };
    pub use crate::checkpoint::undo_log::{StaleCause, StaleSink, find_stale_sinks};
    pub use crate::snapshot::generations::{Backfill, FIRST_GENERATION, Generations};
    pub use crate::snapshot::sink_results::{
        ScannedColumns, SinkAction, SinkChange, SinkResult, compare_sinks,
    };
}

/// Sources that read several tables through one connection.
pub mod shared_source {
    pub use crate::api::shared_source::{FREQUENT_CUT_ROWS, SharedReader, SharedSource, TableBatch};
    pub use crate::graph::shared_source::ScanChain;
    pub use crate::task::table_router::{SharedTable, TableRouter};
}

/// The pacing of slow operators, for planners and for operators that call user code.
pub mod pacing {
    pub use crate::graph::pacing::aligned_timeout;
    pub use crate::processing::pacing::{
        PacedOperator, PacingPlan, PacingSettings, has_yielded, overtaken_operator, should_yield,
    };
}
