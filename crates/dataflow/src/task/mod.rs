//! A task: one subtask's mail, input and timers, processed one step at a time. [`operator`] reads from
//! channels, [`source`] from an external system, and [`driver`] takes the steps of either.
//!
//! Invariants: input is consumed only while every output has capacity. A step does not block, but returns
//! what it waits for (`TaskCore::wait`). The exception is a step that has itself emitted far more than its
//! channels hold (see the `output` module).

mod aligned;
mod backlog;
mod catch_up;
pub(crate) mod driver;
mod idle_position;
pub(crate) mod inputs;
pub(crate) mod mailbox;
mod operator;
pub(crate) mod pacing_setup;
pub(crate) mod progress;
mod shared;
mod source;
mod splits;
pub(crate) mod table_events;
pub mod table_router;
pub(crate) mod table_scan;

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::mailbox::Mailbox;
pub(crate) use self::operator::operator_body;
pub(crate) use self::pacing_setup::PacingSetup;
use self::progress::ProgressReporter;
pub(crate) use self::source::{decode_split, source_body};
use crate::api::bad_rows::monitor::ErrorMonitor;
use crate::api::node::OperatorNode;
use crate::api::operator::OperatorContext;
use crate::api::rewrite::HostReturns;
use crate::api::side_output::SideOutputs;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::fencing::{FencingToken, Lease};
use crate::base::ids::{CheckpointId, TaskId, VertexId};
use crate::base::shared_file::Uploader;
use crate::base::tick::Arrivals;
use crate::base::time::{Clock, Timestamp};
use crate::data::key_group::range_of;
use crate::data::live_config::ConfigSnapshot;
use crate::monitoring::metrics::TaskMetrics;
use crate::processing::chain::ChainLink;
use crate::processing::output::MakeSidePort;
use crate::processing::pacing::queue::QueuedRows;
use crate::processing::pacing::replay::InputDecoder;
use crate::snapshot::acknowledgement::SnapshotStatus;
use crate::snapshot::event_time::EventTimeReset;
use crate::snapshot::state::{RestoredState, SnapshotFn, StateSegment};
use crate::snapshot::undo_log::UndoLogStore;
use crate::spill::memory::StateMemory;

/// Name and fingerprint of the list state that holds a source's splits.
pub(crate) const SPLITS: (&str, &str) = ("$splits", "split v1");

/// The alignment and snapshot durations of a task for one barrier, in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BarrierTimings {
    /// The time between the barrier's arrival on the first channel and on the last.
    pub aligned_ms: u64,
    /// The synchronous phase: the time to flush the operators and capture their state.
    pub captured_ms: u64,
}

/// An event that a task reports to its executor.
pub(crate) enum TaskEvent {
    /// The task has opened its operators.
    Running(TaskId),
    /// A task is loading large state, or a source is deferring a barrier: the checkpoint's timeout restarts.
    Restoring,
    /// A source's reader wants another split.
    RequestSplit(TaskId),
    /// The task has forwarded the barrier, and captured the state to write.
    Snapshot {
        task: TaskId,
        checkpoint: CheckpointId,
        timings: BarrierTimings,
        /// The base of a checkpoint that may list shared files.
        base: Option<CheckpointId>,
        /// The directory of a savepoint.
        savepoint: Option<String>,
        state: Vec<(String, SnapshotFn)>,
        status: SnapshotStatus,
        /// Set if the task pauses for a rescale: the uids of the operators that can retain their keyed state.
        rescale_pause: Option<BTreeSet<String>>,
        /// Whether the task is a source that has input left to catch up on.
        has_backlog: bool,
        /// Whether an operator has declined the checkpoint.
        is_declined: bool,
    },
    /// The task's state has changed for the first time since its last barrier.
    Changed(TaskId),
    /// The watermark of a source with watermark alignment, or `None` if it is idle.
    Progress { task: TaskId, watermark: Option<Timestamp> },
    /// Neither this split nor any other split of its reader produces records. Repeated periodically.
    Quiet { task: TaskId, split: String },
    /// Input has ended and all results are emitted.
    Finished(TaskId),
    /// The task's thread has ended.
    Exited { task: TaskId, failure: Option<OperatorError> },
}

/// Receives the events of tasks.
pub(crate) type TaskEvents = Arc<dyn Fn(TaskEvent) + Send + Sync>;

/// The parameters for creating a task body.
pub(crate) struct TaskSetup {
    pub(crate) id: TaskId,
    pub(crate) parallelism: usize,
    pub(crate) max_parallelism: u16,
    pub(crate) chain_id: String,
    pub(crate) token: FencingToken,
    pub(crate) lease: Lease,
    pub(crate) host_returns: Option<HostReturns>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) memory: Arc<StateMemory>,
    pub(crate) metrics: Arc<TaskMetrics>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) events: TaskEvents,
    /// The edges of each output port: the main output first, then the side outputs.
    pub(crate) outputs: Vec<Vec<Box<dyn Any + Send>>>,
    /// The factory for the side output of each port; `None` for the main output.
    pub(crate) ports: Vec<Option<MakeSidePort>>,
    pub(crate) inputs: Vec<Box<dyn Any + Send>>,
    /// Whether channels are read in watermark order: see
    /// [`Vertex::reads_in_order`](crate::graph::Vertex::reads_in_order).
    pub(crate) reads_in_order: bool,
    /// The input that is read to its end before the others.
    pub(crate) first_input: Option<usize>,
    /// Whether the task emits or forwards transaction boundaries.
    pub(crate) aligns_transactions: bool,
    /// Whether a source emits small batches, each followed by a transaction boundary if it emits any.
    pub(crate) cuts_frequently: bool,
    /// The vertices whose transaction boundaries the task aligns.
    pub(crate) marked_producers: Vec<VertexId>,
    /// Whether the task reports changes and backlog, so that its job can skip checkpoints while it is idle.
    pub(crate) tracks_activity: bool,
    pub(crate) pacing: PacingSetup,
    pub(crate) errors: ErrorMonitor,
    pub(crate) progress: ProgressReporter,
    /// The current live configuration.
    pub(crate) config: Arc<ConfigSnapshot>,
    /// State of the restored checkpoint; empty on a fresh start.
    pub(crate) restored: Arc<Vec<StateSegment>>,
    pub(crate) undo_logs: Arc<dyn UndoLogStore>,
    pub(crate) uploader: Uploader,
    /// Whether the restored checkpoint was taken after this task had finished.
    pub(crate) restored_finished: bool,
    pub(crate) event_time_reset: Option<EventTimeReset>,
    /// Whether the task is deployed without a checkpoint.
    pub(crate) is_fresh_start: bool,
    /// Whether the job is unbounded, and takes periodic checkpoints.
    pub(crate) expects_checkpoints: bool,
    /// How long a source may delay its rows.
    pub(crate) latency_budget: Duration,
    /// When the task's input arrives, if the sources upstream take steps.
    pub(crate) arrivals: Option<Arrivals>,
    /// Whether the first barrier may wait for a snapshot that replaces the contents of a sink.
    pub(crate) awaits_resnapshot: bool,
    /// The operators that a backfill adds to the restored job. They start as if there were no checkpoint.
    pub(crate) fresh_operators: Arc<BTreeSet<String>>,
    /// Whether a source marks the checkpoints at which it has a [`BACKLOG`].
    pub(crate) records_backlog: bool,
    /// For a reassigned task: the retained key groups, and the uids of the reused operators.
    pub(crate) kept: (Range<u16>, BTreeSet<String>),
}

/// The name and fingerprint of the empty state by which a source of a shadow job records that it has not caught up.
pub(crate) const BACKLOG: (&str, &str) = ("$backlog", "backlog v1");

/// Creates the body of one subtask. The second argument holds operators reused from another task's body
/// ([`TaskBody::into_operators`]).
pub(crate) type BodyFactory =
    Arc<dyn Fn(TaskSetup, Option<Box<dyn Any>>) -> OperatorResult<Box<dyn TaskBody>> + Send + Sync>;

/// The part of a vertex that its running tasks need.
pub(crate) struct TaskFactory {
    /// The vertex's name, for the log.
    pub(crate) name: String,
    pub(crate) body: BodyFactory,
}

/// The new identity and setup of a paused task that is reused as another subtask.
pub(crate) struct Reassignment {
    /// The factory of the vertex in the rescaled job graph.
    pub(crate) factory: TaskFactory,
    pub(crate) setup: TaskSetup,
}

impl fmt::Debug for Reassignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.setup.id)
    }
}

impl TaskSetup {
    /// Opens an operator with its input queue. A barrier overtakes no rows of the `aligned_inputs`.
    fn open_link<I: QueuedRows, O>(
        &self,
        node: &OperatorNode<I, O>,
        reused: Option<ChainLink<I, O>>,
        side_outputs: &SideOutputs,
        decoders: &[InputDecoder<I>],
        aligned_inputs: Vec<usize>,
    ) -> OperatorResult<ChainLink<I, O>> {
        let context = self.context(&node.uid, &node.name, side_outputs)?;
        let mut link = Self::open_or_reassign(node, reused, &context)?;
        link.queue = self.pacing.queue(&context, decoders, aligned_inputs)?;
        Ok(link)
    }

    /// Opens a new operator, or reassigns `reused` if it retains key groups.
    fn open_or_reassign<I, O>(
        node: &OperatorNode<I, O>,
        reused: Option<ChainLink<I, O>>,
        context: &OperatorContext,
    ) -> OperatorResult<ChainLink<I, O>> {
        if context.kept.is_empty() {
            return ChainLink::open(node, context);
        }
        let Some(reused) = reused.filter(|reused| reused.uid == node.uid) else {
            // Fail instead of opening a new operator: the context lacks the state of the retained key groups.
            return Err(OperatorError::recoverable(format!(
                "operator `{}` was expected to be reused, but is missing",
                node.name
            )));
        };
        reused.reassign(context)
    }

    /// Builds the context of the operator `uid`.
    fn context(&self, uid: &str, name: &str, side_outputs: &SideOutputs) -> OperatorResult<OperatorContext> {
        OperatorContext {
            uid: String::new(),
            name: String::new(),
            subtask: self.id.subtask,
            parallelism: self.parallelism,
            max_parallelism: self.max_parallelism,
            key_groups: range_of(self.id.subtask, self.parallelism, self.max_parallelism),
            kept: if self.kept.1.contains(uid) { self.kept.0.clone() } else { 0..0 },
            attempt: self.id.attempt,
            lineage: self.chain_id.clone(),
            token: self.token.clone(),
            lease: self.lease.clone(),
            host_returns: self.host_returns.clone(),
            config: self.config.clone(),
            clock: self.clock.clone(),
            memory: self.memory.clone(),
            metrics: self.metrics.clone(),
            waker: self.mailbox.control.signal().clone(),
            restored: RestoredState::empty(self.is_fresh_start || self.fresh_operators.contains(uid))
                .with_event_time_reset(self.event_time_reset)
                .with_uploader(self.uploader.clone()),
            segments: self.restored.clone(),
            side_outputs: side_outputs.clone(),
        }
        .with_undo_logs(self.undo_logs.clone())
        .with_expected_checkpoints(self.expects_checkpoints)
        .with_latency_budget(self.latency_budget)
        .with_awaited_resnapshot(self.awaits_resnapshot)
        .part(uid, name)
    }
}

/// The processing loop of one subtask, with its batch types erased.
pub(crate) trait TaskBody {
    /// Handles the pending mail and at most one element of input.
    fn step(&mut self) -> OperatorResult<Step>;

    /// Returns the operators, for reuse by another task body of the same types.
    fn into_operators(self: Box<Self>) -> Box<dyn Any>;
}

/// The wait of a task whose last input came from a step of the sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExpectedStep {
    pub(crate) arrivals: Arrivals,
    pub(crate) last_rows_at: Instant,
    pub(crate) deadline: Option<Instant>,
}

/// The outcome of a step.
#[must_use]
pub(crate) enum Step {
    Continue,
    /// There is nothing to do until the task's signal is notified, or until the deadline.
    Wait(Option<Instant>),
    /// Like `Wait`, but the task sleeps through the arrivals of the sources' next step.
    AwaitArrivals(ExpectedStep),
    Exit,
    /// The task continues as another subtask, reusing its operators.
    Reassign(Box<Reassignment>),
}
