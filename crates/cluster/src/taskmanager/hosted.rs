//! One job on a TaskManager: its executor, and its reports to the leader.
//!
//! Invariant: on each connection, reports are sent after the task inventory, and do not repeat what the
//! inventory contains.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::results;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_dataflow::base::ids::{Subtask, TaskId};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::time::SystemClock;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::executor::order::{Deployment, Inventory, Order, Report, Worker};
use streamkeeper_dataflow::executor::{ExecutionPlan, ExecutorSetup, GraphMetrics, TaskExecutor, metrics_of};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::job_config;
use streamkeeper_dataflow::job::master_snapshot::MasterSnapshot;
use streamkeeper_dataflow::monitoring::stall::BlockedTasks;
use streamkeeper_dataflow::transport::network::Network;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::identity::ExpectedIdentity;

use super::local_state::{self, LocalState};
use crate::planner::JobPlan;
use crate::process_planner::ProcessPlanner;
use crate::rpc::message::{OpenJob, TaskProgress};

/// A job whose inventory takes this long loses its lease, because the leader eventually starts the job without it.
const INVENTORY_LEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// An event that a hosted job sends to the main thread.
pub(super) enum JobEvent {
    /// A report from an instance of a hosted job.
    Report(JobId, u64, Report),
    /// The blocked tasks of a hosted job, for stall detection.
    Blocked(JobId, BlockedTasks),
    /// A job instance's idle status: the checkpoint since which it is idle, or `None` if it is active.
    Idle(JobId, u64, Option<u64>),
    /// A task inventory. The leading fields are the job, instance, connection attempt and request number.
    Inventory(JobId, u64, u64, u64, Inventory),
    /// The tasks of a job have stopped, or were abandoned.
    Closed(JobId),
}

/// The TaskManager's resources that all its jobs share.
pub(super) struct JobHost {
    pub(super) worker: Worker,
    pub(super) network: Option<Arc<dyn Network>>,
    pub(super) local_state: Option<Arc<LocalState>>,
}

/// A job that has an executor on this TaskManager.
pub(super) struct HostedJob {
    /// The command that opened the job.
    pub(super) open: OpenJob,
    /// A number that distinguishes this instance of the job from earlier, closed instances.
    pub(super) instance: u64,
    /// The connection attempt on which the inventory was sent. The job's reports are sent only on that
    /// connection.
    pub(super) inventory_attempt: Option<u64>,
    /// A copy of the job master's part of the latest checkpoint, for a new leader that cannot read it from
    /// storage.
    pub(super) master_snapshot: Option<Box<MasterSnapshot>>,
    /// Since when an inventory has been outstanding.
    pub(super) inventory_requested_at: Option<Instant>,
    lease: Lease,
    executor: TaskExecutor,
    graph: Arc<JobGraph>,
    metrics: GraphMetrics,
    /// The attempt number of each subtask deployed on this TaskManager.
    deployed_attempts: BTreeMap<Subtask, u32>,
    reported_progress: Vec<TaskProgress>,
    /// Whether the tasks' metrics have been sent since the tasks became idle; `None` while they are active.
    pub(super) idle_metrics_sent: Option<bool>,
    /// The directory with the local copies of the job's state.
    local_copies: Option<PathBuf>,
    expected_storage: Option<ExpectedIdentity>,
}

impl HostedJob {
    /// Plans the job and starts its executor. It holds no lease until [`Self::begin_lease_term`].
    pub(super) fn open(
        open: OpenJob,
        instance: u64,
        host: JobHost,
        planner: &ProcessPlanner,
        epoch: Arc<AtomicU64>,
        events: Sender<impl From<JobEvent> + Send + 'static>,
    ) -> OperatorResult<Self> {
        let JobHost { worker, network, local_state } = host;
        let expected_storage = expect_storage(&open);
        let planned = plan(&open, &worker, planner)?;
        let graph = Arc::new(planned.graph);

        let storage = CheckpointStorage::directory(&open.checkpoint_directory, &open.chain_id);
        let mut storage = storage.map_err(OperatorError::from)?;
        let local_copies =
            local_state.and_then(|local| local.directory(open.job, &open.checkpoint_directory));
        if let Some(directory) = &local_copies {
            storage = storage.with_local_copies(directory.clone());
        }

        let metrics = metrics_of(&graph);
        let config = job_config(&planned.name, open.chain_id.clone(), &planned.settings, Arc::default());
        let job = open.job;
        let sender = events.clone();
        let setup = ExecutorSetup {
            graph: graph.clone(),
            job: job.0,
            chain_id: open.chain_id.clone(),
            worker,
            lease: Lease::expired(),
            storage: Arc::new(storage),
            network,
            channel_capacity_bytes: config.channel_capacity_bytes,
            buffer_timeout: config.buffer_timeout,
            cancellation: config.cancellation,
            metrics: metrics.clone(),
            clock: Arc::new(SystemClock),
            epoch: Some(epoch),
            // The receiver is gone once the TaskManager has stopped.
            reports: Box::new(move |report| {
                drop(events.send(JobEvent::Report(job, instance, report).into()))
            }),
        };

        let executor = TaskExecutor::start(setup).map_err(OperatorError::from)?;
        let listener = sender.clone();
        executor.on_idle(move |since| drop(listener.send(JobEvent::Idle(job, instance, since).into())));
        executor.on_blocked(move |blocked| drop(sender.send(JobEvent::Blocked(job, blocked).into())));
        Ok(Self {
            open,
            instance,
            inventory_attempt: None,
            master_snapshot: None,
            inventory_requested_at: None,
            lease: Lease::expired(),
            executor,
            graph,
            metrics,
            deployed_attempts: BTreeMap::new(),
            reported_progress: Vec::new(),
            idle_metrics_sent: None,
            local_copies,
            expected_storage,
        })
    }

    /// Applies the storage id of a later command for this job. The leader may have accepted new storage.
    pub(super) fn update_storage_id(&mut self, open: &OpenJob) {
        if open.checkpoint_directory == self.open.checkpoint_directory {
            self.expected_storage = expect_storage(open);
            self.open.storage_id.clone_from(&open.storage_id);
        }
    }

    /// Derives a new lease for the job. The current tasks hold none until a job master adopts them.
    pub(super) fn begin_lease_term(&mut self, process_lease: &Lease) {
        self.lease.end();
        self.lease = process_lease.derive();
        self.executor.set_lease(self.lease.clone());
    }

    /// Ends the lease of the current tasks if their inventory is overdue.
    pub(super) fn end_lease_if_unresponsive(&mut self, process_lease: &Lease) {
        if self.inventory_requested_at.take_if(|at| at.elapsed() >= INVENTORY_LEASE_TIMEOUT).is_some() {
            self.begin_lease_term(process_lease);
        }
    }

    /// Whether `open` is for the same run and version of the job, ignoring parallelism.
    pub(super) fn is_replanned_by(&self, open: &OpenJob) -> bool {
        let storage_location = |open: &OpenJob| (open.checkpoint_directory.clone(), open.chain_id.clone());
        let spec_without_parallelism = |open: &OpenJob| {
            let spec = serde_json::from_str::<JobSpec>(&open.spec).ok()?;
            Some(JobSpec { parallelism: 0, ..spec })
        };
        storage_location(open) == storage_location(&self.open)
            && spec_without_parallelism(open) == spec_without_parallelism(&self.open)
    }

    /// Switches to a new plan. Paused tasks are reused when the new plan is deployed; all others are stopped.
    pub(super) fn replan(&mut self, open: OpenJob, planned: JobPlan) {
        let config = job_config(&planned.name, open.chain_id.clone(), &planned.settings, Arc::default());
        self.graph = Arc::new(planned.graph);
        self.metrics = metrics_of(&self.graph);
        self.executor.replan(ExecutionPlan {
            graph: self.graph.clone(),
            channel_capacity_bytes: config.channel_capacity_bytes,
            buffer_timeout: config.buffer_timeout,
            metrics: self.metrics.clone(),
        });
        self.open = open;
        self.deployed_attempts.clear();
        self.reported_progress.clear();
    }

    /// Forwards an order to the executor.
    pub(super) fn forward_order(&mut self, worker: &Worker, order: Order) {
        if let Order::Deploy(deployment) = &order {
            let tasks = tasks_of(deployment, worker);
            let exists = |task: &TaskId| {
                self.graph.vertices.get(task.vertex).is_some_and(|v| task.subtask < v.parallelism)
            };
            for task in tasks.filter(exists) {
                self.deployed_attempts.insert((task.vertex, task.subtask), task.attempt);
            }
        }
        self.executor.order(order);
    }

    /// Fetches a query's rows.
    pub(super) fn fetch(&self, request: &results::Request) -> results::Reply {
        match &self.graph.results {
            Some(results) => results.fetch(request),
            None => results::Reply::Refused("the job is not a query whose rows can be fetched".into()),
        }
    }

    /// Requests the executor's list of tasks. This inventory reaches the main thread after the reports that
    /// it covers, and before later reports.
    pub(super) fn take_inventory(
        &mut self,
        attempt: u64,
        request: u64,
        events: &Sender<impl From<JobEvent> + Send + 'static>,
    ) {
        self.inventory_requested_at.get_or_insert_with(Instant::now);
        let job = self.open.job;
        let instance = self.instance;
        let events = events.clone();
        self.executor.with_inventory(move |inventory| {
            // The receiver is gone once the TaskManager has stopped.
            let _ = events.send(JobEvent::Inventory(job, instance, attempt, request, inventory).into());
        });
    }

    /// Notifies the executor that the leader connection is lost; see [`TaskExecutor::leader_lost`].
    pub(super) fn leader_lost(&self) {
        self.executor.leader_lost();
    }

    /// Pauses or resumes the job's sources; see [`TaskExecutor::pause_sources`].
    pub(super) fn pause_sources(&self, pause: bool) {
        self.executor.pause_sources(pause);
    }

    /// Returns the tasks' progress if it has changed since the last report, and records it as reported.
    pub(super) fn changed_progress(&mut self) -> Option<Vec<TaskProgress>> {
        let is_unchanged =
            self.idle_metrics_sent.as_mut().is_some_and(|is_sent| std::mem::replace(is_sent, true));
        // A source can lose its server, and find it again, while the job stays idle.
        let has_outage = || self.metrics.iter().flatten().any(|task| task.is_source_unconfirmed());
        let had_outage = self.reported_progress.iter().any(|task| task.source.unconfirmed.is_some());
        if is_unchanged && !had_outage && !has_outage() {
            return None;
        }
        let progress: Vec<_> = self
            .deployed_attempts
            .iter()
            .filter_map(|((vertex, subtask), attempt)| {
                let metrics = self.metrics.get(*vertex)?.get(*subtask)?;
                let task = TaskId { vertex: *vertex, subtask: *subtask, attempt: *attempt };
                let call = metrics.lasting_call();
                let hot_key = metrics.keys.hottest();
                let own = metrics.own.snapshot();
                let source = metrics.source_status();
                Some(TaskProgress { task, metrics: metrics.values(), call, hot_key, own, source })
            })
            .collect();
        if progress == self.reported_progress {
            return None;
        }
        self.reported_progress.clone_from(&progress);
        Some(progress)
    }

    /// Ensures that the next progress report is sent, because a new leader has none yet.
    pub(super) fn reset_reported_progress(&mut self) {
        self.idle_metrics_sent = None;
        self.reported_progress.clear();
    }

    /// Stops the tasks on a background thread, which sends [`JobEvent::Closed`]. Returns `false` if no thread
    /// could be spawned: the tasks were then stopped synchronously.
    pub(super) fn close(self, events: Sender<impl From<JobEvent> + Send + 'static>) -> bool {
        self.lease.end();
        let Self { executor, open, local_copies, expected_storage, .. } = self;
        let close = move || {
            executor.close();
            drop(expected_storage);
            if let Some(directory) = local_copies {
                local_state::discard(&directory);
            }
            // The receiver is gone once the TaskManager has stopped.
            let _ = events.send(JobEvent::Closed(open.job).into());
        };
        std::thread::Builder::new().name("job-close".into()).spawn(close).is_ok()
    }

    /// Stops the tasks in the background with a short timeout, for process shutdown.
    pub(super) fn stop_for_shutdown(self) -> Option<JoinHandle<()>> {
        let Self { executor, expected_storage, .. } = self;
        std::thread::Builder::new()
            .name("job-leave".into())
            .spawn(move || drop((executor, expected_storage)))
            .ok()
    }
}

fn expect_storage(open: &OpenJob) -> Option<ExpectedIdentity> {
    Some(ExpectedIdentity::new(&open.checkpoint_directory, open.storage_id.as_deref()?))
}

/// Plans a job, and checks that its fingerprint matches the leader's.
pub(super) fn plan(open: &OpenJob, worker: &Worker, planner: &ProcessPlanner) -> OperatorResult<JobPlan> {
    let spec: JobSpec = serde_json::from_str(&open.spec)
        .map_err(|e| OperatorError::fatal(format!("the job's spec is corrupt: {e}")))?;
    let planned = planner.take_plan(&spec).map_err(|error| {
        let is_transient = error.may_pass;
        OperatorError::coded(error, is_transient)
    })?;
    let fingerprint = planned.graph.fingerprint();
    if fingerprint != open.fingerprint {
        // The error is recoverable, so that the job retries until the upgrade of the cluster is complete.
        return Err(OperatorError::plan_mismatch(format!(
            "TaskManager {} planned a different job graph (fingerprint {fingerprint:016x}, the JobManager's is \
             {:016x}); run the same version of Streamkeeper everywhere",
            worker.id, open.fingerprint
        )));
    }
    Ok(planned)
}

/// The tasks of a deployment in `worker`'s slots. Subtasks beyond a vertex's parallelism are not filtered
/// out.
pub(super) fn tasks_of(deployment: &Deployment, worker: &Worker) -> impl Iterator<Item = TaskId> {
    let own_slots: Vec<usize> =
        (0..deployment.slots.len()).filter(|s| deployment.slots[*s].id == worker.id).collect();
    let vertices = deployment.vertices.clone();
    vertices.into_iter().flat_map(move |(vertex, attempt)| {
        own_slots.clone().into_iter().map(move |subtask| TaskId { vertex, subtask, attempt })
    })
}
