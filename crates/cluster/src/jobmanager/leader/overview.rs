//! Builds the read-only cluster view from a JobManager's state.

use streamkeeper_cluster_common::time::{monotonic_ms, now_ms};
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_coordination::jobs::{Job, JobState, JobsView};
use streamkeeper_coordination::membership::TaskManagers;
use streamkeeper_dataflow::base::job_id::JobId;

use super::dispatcher::{Dispatcher, TaskManager};
use super::job::ManagedJob;
use super::job::phase::Phase;
use crate::jobmanager::view::ExecutionState;
use crate::jobmanager::view::metrics::{named_rates, named_values, operator_views};
use crate::jobmanager::view::{
    CallView, CheckpointSettingsView, ClusterView, JobView, SubtaskView, TaskManagerView, VertexView,
    view_from_documents,
};

/// A job whose tasks have run for this long is no longer suspected of a restart loop.
const SETTLE_TIME_MS: i64 = 5_000;

/// The JobManager state from which a cluster view is built.
pub(crate) struct Overview<'a> {
    pub(crate) leader: Option<&'a LeaderDocument>,
    pub(crate) task_managers: Option<&'a TaskManagers>,
    pub(crate) jobs: Option<&'a JobsView>,
    /// The leader's dispatcher; `None` on a standby.
    pub(crate) dispatcher: Option<&'a Dispatcher>,
}

impl Overview<'_> {
    /// The view of the whole cluster.
    pub(crate) fn cluster(&self) -> ClusterView {
        let members = self.task_managers.iter().flat_map(|members| members.iter());
        let task_managers = members.map(|(id, member)| {
            let registered = self.dispatcher.and_then(|dispatcher| dispatcher.task_manager(id));
            let slots = member.slots as usize;
            let used = self.dispatcher.map_or(0, |dispatcher| dispatcher.used_slots(id));
            TaskManagerView {
                id: id.to_owned(),
                exchange_address: member.data_address.clone(),
                slots,
                free_slots: if registered.is_some_and(TaskManager::is_draining) {
                    0
                } else {
                    slots.saturating_sub(used)
                },
                started_ms: member.started_ms,
                connected: registered.is_some(),
                process: registered.map(|registered| registered.process).unwrap_or_default(),
                ahead_ms: registered.map_or(0, |registered| registered.clock_ahead_ms),
                last_heartbeat_ms: registered.map_or(0, |registered| registered.last_message_ms),
            }
        });
        let jobs = self.jobs.iter().flat_map(|jobs| jobs.jobs());
        ClusterView {
            leader: self.leader.cloned(),
            is_leader: self.dispatcher.is_some(),
            task_managers: task_managers.collect(),
            jobs: jobs.map(|(id, job)| self.with_runtime_details(view_from_documents(id, job))).collect(),
        }
    }

    /// The view of one job.
    pub(crate) fn job(&self, job: JobId) -> Option<JobView> {
        let id = job.to_string();
        match self.jobs.and_then(|jobs| jobs.job(&id)) {
            Some(documents) => Some(self.with_runtime_details(view_from_documents(&id, documents))),
            // The job was submitted here, and the ZooKeeper watch has not fired yet.
            None => {
                self.dispatcher?.jobs().get(&job)?;
                Some(self.with_runtime_details(view_from_documents(&id, &Job::default())))
            }
        }
    }

    /// The views of the live jobs that are not running, have started a task within [`SETTLE_TIME_MS`], or have a source
    /// that is not confirmed as current. Unlike the view of the cluster, it costs little while all jobs are well.
    pub(crate) fn disturbed_jobs(&self) -> Vec<JobView> {
        let settled_ms = now_ms() - SETTLE_TIME_MS;
        let is_disturbed = |job: &ManagedJob| {
            let mut tasks = job.graph.executions.values();
            job.state() != JobState::Running
                || job.graph.executions.is_empty()
                || tasks.any(|task| task.source.unconfirmed.is_some() || task.has_started_after(settled_ms))
        };
        let jobs = self.dispatcher.iter().flat_map(|dispatcher| dispatcher.jobs());
        jobs.filter(|(_, job)| is_disturbed(job)).filter_map(|(id, _)| self.job(*id)).collect()
    }

    /// Adds the job's runtime details, which only the leader has, to `view`.
    fn with_runtime_details(&self, mut view: JobView) -> JobView {
        let (Some(dispatcher), Ok(id)) = (self.dispatcher, view.id.parse::<JobId>()) else { return view };
        // The job's result may be visible before the leader has archived the job.
        let running = dispatcher.jobs().get(&id);
        let Some(job) = running.or_else(|| dispatcher.archived_job(id)) else { return view };

        if running.is_some() && !view.state.is_terminal() {
            view.state = job.state();
            view.slot_shortage = job.slot_shortage();
            let wait_reasons = job.wait_reasons(monotonic_ms()).into_iter();
            let wait_reasons: Vec<String> =
                wait_reasons.filter(|reason| !view.problems.contains(reason)).collect();
            view.problems.extend(wait_reasons);
            view.problems.extend(dispatcher.drain_wait_reason(id));
        }
        if view.name.is_empty() {
            view.name.clone_from(&job.name);
        }

        let now = monotonic_ms();
        let graph = &job.graph;
        view.max_parallelism = graph.max_parallelism;
        if job.rescale.current_parallelism != 0 {
            view.parallelism = job.rescale.current_parallelism;
        }
        view.wanted_parallelism = match job.upper_bound() {
            0 => view.parallelism,
            wanted => wanted,
        };

        view.settings.clone_from(&graph.settings);
        view.checkpointing = graph.settings.as_ref().map(CheckpointSettingsView::from).or(view.checkpointing);
        view.history = graph.checkpoints.clone();
        view.failures = graph.failures.clone();
        view.notices = graph.notices.clone();
        view.plan = graph.plan.clone();
        view.flows = graph.flows.clone();
        view.next_try_ms = match job.phase {
            Phase::Waiting(until) => now_ms().saturating_add_unsigned(until.saturating_sub(now)),
            _ if view.state == JobState::Restarting => graph.next_try_ms,
            _ => 0,
        };

        view.vertices = graph
            .vertices
            .iter()
            .enumerate()
            .map(|(v, shape)| VertexView {
                shape: shape.clone(),
                subtasks: (0..shape.parallelism).map(|s| subtask_view(job, v, s, now)).collect(),
            })
            .collect();
        view
    }
}

fn subtask_view(job: &ManagedJob, vertex: usize, subtask: usize, now: u64) -> SubtaskView {
    let call = |(call, reported_ms)| {
        let shape = job.graph.vertices.get(vertex)?;
        Some(CallView::new(call, now.saturating_sub(reported_ms), shape))
    };
    match job.graph.executions.get(&(vertex, subtask)) {
        Some(execution) => {
            let values = execution.samples.values();
            let rates = execution.samples.rates(now);
            SubtaskView {
                state: execution.state(),
                since: execution.transitions.clone(),
                attempt: execution.attempt,
                worker: execution.worker.clone(),
                metrics: named_values(values),
                rates: named_rates(&rates),
                operators: operator_views(values, &rates),
                call: if execution.is_terminal() { None } else { execution.call.and_then(call) },
                hot_key: execution.hot_key.clone(),
                own: execution.user_metrics.clone(),
                source: execution.source.clone(),
            }
        }
        None => SubtaskView {
            state: ExecutionState::Created,
            since: vec![(ExecutionState::Created, job.graph.created_ms)],
            attempt: 0,
            worker: String::new(),
            metrics: Vec::new(),
            rates: Vec::new(),
            operators: Vec::new(),
            call: None,
            hot_key: None,
            own: Vec::new(),
            source: Default::default(),
        },
    }
}
