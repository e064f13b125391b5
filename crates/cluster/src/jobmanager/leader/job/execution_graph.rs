//! The leader's record of a job's tasks, checkpoints and failures, used for display and for journal events.
//! Performs no I/O.
//!
//! Invariant: no decision depends on it, except the autoscaler's, where to fetch a query's rows, and when to stop
//! waiting for a barrier.

use std::collections::BTreeMap;
use std::sync::Arc;

use streamkeeper_cluster_common::time::ClockReading;
use streamkeeper_dataflow::base::ids::{CheckpointId, Subtask, TaskId, VertexId, WorkerId};
use streamkeeper_dataflow::base::notice::Notice;
use streamkeeper_dataflow::checkpoint::coordinator::DECLINED;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::executor::order::{Report, TaskState};
use streamkeeper_dataflow::processing::pacing::overtaken_operator;
use streamkeeper_dataflow::snapshot::manifest::StateEntry;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;

use super::execution::Execution;
use super::execution::ExecutionState;
use super::messages::MasterAction;
use crate::jobmanager::view::{
    CheckpointHistory, CheckpointedSize, Failure, Failures, NoticeHistory, VertexDescription,
};
use crate::lineage::Flow;
use crate::rpc::TaskProgress;

/// A job's tasks and their history. It outlives individual job masters.
pub(crate) struct ExecutionGraph {
    /// When this leader first saw the job, in Unix milliseconds.
    pub(crate) created_ms: i64,
    /// The job's vertices; empty before the job is planned.
    pub(crate) vertices: Vec<Arc<VertexDescription>>,
    /// The tables that the job reads and writes; empty before the job is planned.
    pub(crate) flows: Arc<[Flow]>,
    pub(crate) max_parallelism: u16,
    /// The job's settings; `None` before the job is planned.
    pub(crate) settings: Option<JobSettings>,
    pub(crate) checkpoints: Arc<CheckpointHistory>,
    pub(crate) failures: Arc<Failures>,
    pub(crate) notices: Arc<NoticeHistory>,
    /// The planner's information about the job's current plan.
    pub(crate) plan: Option<Arc<PlanInfo>>,
    /// When failed tasks restart, in Unix milliseconds.
    pub(crate) next_try_ms: i64,
    pub(crate) executions: BTreeMap<Subtask, Execution>,
}

impl ExecutionGraph {
    pub(crate) fn new(now: ClockReading) -> Self {
        Self {
            created_ms: now.unix_ms,
            vertices: Vec::new(),
            flows: Arc::default(),
            max_parallelism: 0,
            settings: None,
            checkpoints: Arc::default(),
            failures: Arc::default(),
            notices: Arc::default(),
            plan: None,
            next_try_ms: 0,
            executions: BTreeMap::new(),
        }
    }

    /// Updates the tasks and checkpoints from a TaskManager's report.
    pub(crate) fn on_report(&mut self, worker: &WorkerId, report: &Report, now: ClockReading) {
        match report {
            Report::Running(task) => self.enter(worker, *task, ExecutionState::Running, now),
            Report::Finished(task) => self.enter(worker, *task, ExecutionState::Finished, now),
            Report::Exited(task, Some(error)) => {
                self.enter(worker, *task, ExecutionState::Failed, now);
                let name = self.vertices.get(task.vertex).map(|vertex| vertex.name.clone());
                Arc::make_mut(&mut self.failures).add(Failure {
                    at_ms: now.unix_ms,
                    message: error.to_string(),
                    is_deadlock: false,
                    bad_value: error.bad_value().cloned(),
                    task: Some((name.unwrap_or_default(), task.subtask, task.attempt)),
                    worker: worker.clone(),
                });
            }
            Report::Exited(task, None) => {
                let execution = self.executions.get(&(task.vertex, task.subtask));
                let finished = execution
                    .is_some_and(|e| e.attempt == task.attempt && e.state() == ExecutionState::Finished);
                let finished = finished || self.checkpoints.has_final_checkpoint();
                self.enter(
                    worker,
                    *task,
                    if finished { ExecutionState::Finished } else { ExecutionState::Canceled },
                    now,
                );
            }
            Report::Passed(task, checkpoint, passage) => {
                let subtask = (task.vertex, task.subtask);
                Arc::make_mut(&mut self.checkpoints).record_barrier(
                    *checkpoint,
                    subtask,
                    *passage,
                    now.unix_ms,
                );
            }
            Report::Declined(checkpoint) => {
                Arc::make_mut(&mut self.checkpoints).record_abort(*checkpoint, DECLINED, now.unix_ms);
            }
            Report::Snapshot { checkpoint, tasks, state, .. } => {
                self.on_snapshot(*checkpoint, tasks, &state.entries, now);
            }
            Report::SnapshotFailed { checkpoint, reason } => {
                let reason = format!("TaskManager {worker}: {reason}");
                Arc::make_mut(&mut self.checkpoints).record_abort(*checkpoint, &reason, now.unix_ms);
            }
            Report::Notice(notice) => self.on_notice(notice, now),
            Report::RequestSplit(_)
            | Report::Progress(..)
            | Report::Quiet(..)
            | Report::Restoring
            | Report::WriteBacklog(_) => {}
        }
    }

    /// Records the sizes of the state that `tasks` have written.
    fn on_snapshot(
        &mut self,
        checkpoint: CheckpointId,
        tasks: &[TaskId],
        reported: &[StateEntry],
        now: ClockReading,
    ) {
        let mut subtasks: BTreeMap<VertexId, Vec<Subtask>> = BTreeMap::new();
        for task in tasks {
            subtasks.entry(task.vertex).or_default().push((task.vertex, task.subtask));
        }

        let sizes = StateSizes::new(reported, checkpoint);
        for (vertex, subtasks) in subtasks {
            let shape = self.vertices.get(vertex);
            let size = sizes.total(shape.map_or(&[][..], |shape| &shape.operators));
            let checkpoints = Arc::make_mut(&mut self.checkpoints);
            if size.in_flight > 0 {
                checkpoints.unaligned.record(checkpoint, &subtasks, size.in_flight);
            }

            let bytes = CheckpointedSize { bytes: size.bytes, written: size.written };
            checkpoints.record_acknowledgement(checkpoint, &subtasks, bytes, now.unix_ms);
            for (index, operator) in shape.iter().flat_map(|shape| &shape.chain).enumerate() {
                checkpoints.add_state_size(checkpoint, (vertex, index), sizes.total(&operator.uids).bytes);
            }
        }
    }

    /// Records a task's metrics and status.
    pub(crate) fn on_progress(&mut self, worker: &WorkerId, progress: TaskProgress, now: ClockReading) {
        let TaskProgress { task, metrics, call, hot_key, own, source } = progress;
        let subtask = (task.vertex, task.subtask);
        let execution = self.executions.get(&subtask).filter(|execution| execution.attempt == task.attempt);
        let state = execution
            .map(Execution::state)
            .filter(|state| *state != ExecutionState::Deploying)
            .unwrap_or(ExecutionState::Running);
        self.enter(worker, task, state, now);
        if let Some(execution) = self.executions.get_mut(&subtask)
            && execution.attempt == task.attempt
        {
            execution.samples.add(metrics, now.ms);
            execution.call = call.map(|call| (call, now.ms));
            execution.hot_key = hot_key;
            execution.user_metrics = own;
            execution.source = source;
        }
    }

    /// Records an action of the job master.
    pub(crate) fn on_action(&mut self, action: MasterAction, now: ClockReading) {
        let at = now.unix_ms;
        match action {
            MasterAction::Deploy { worker, tasks, restore, attempts } => {
                tasks.into_iter().for_each(|task| self.enter(&worker, task, ExecutionState::Deploying, now));
                if let Some(checkpoint) = restore {
                    Arc::make_mut(&mut self.checkpoints).record_restore(checkpoint, &attempts, at);
                }
            }
            MasterAction::TriggerCheckpoint(checkpoint, kind, savepoint) => {
                Arc::make_mut(&mut self.checkpoints).record_trigger(checkpoint, kind, savepoint, at);
            }
            MasterAction::CompleteCheckpoint(checkpoint) => {
                Arc::make_mut(&mut self.checkpoints).record_completion(checkpoint, at);
            }
            MasterAction::AbortCheckpoint(checkpoint) => {
                let reason = "The checkpoint was aborted: a task failed, or it timed out.";
                Arc::make_mut(&mut self.checkpoints).record_abort(checkpoint, reason, at);
            }
            MasterAction::Restart { reason: message, is_deadlock } => {
                let failure = Failure {
                    at_ms: at,
                    message,
                    is_deadlock,
                    bad_value: None,
                    task: None,
                    worker: String::new(),
                };
                Arc::make_mut(&mut self.failures).add(failure);
            }
            MasterAction::NextTry(in_ms) => self.next_try_ms = at.saturating_add(in_ms),
            MasterAction::Idle(is_idle) => Arc::make_mut(&mut self.checkpoints).record_idleness(is_idle, at),
            MasterAction::Notice(notice) => self.on_notice(&notice, now),
        }
    }

    /// Marks the checkpoint in progress as aborted, because the job continues from an earlier one.
    pub(crate) fn abandon_checkpoint(&mut self, now: ClockReading) {
        if let Some(id) = self.checkpoints.in_progress().map(|checkpoint| checkpoint.id) {
            let reason = "The checkpoint was aborted: the job continues from its last completed one.";
            Arc::make_mut(&mut self.checkpoints).record_abort(id, reason, now.unix_ms);
        }
    }

    /// Records a new or repeated notice.
    pub(crate) fn on_notice(&mut self, notice: &Notice, now: ClockReading) {
        Arc::make_mut(&mut self.notices).add(notice, now.unix_ms);
    }

    /// Records a task's state from an inventory.
    pub(crate) fn on_inventory(
        &mut self,
        worker: &WorkerId,
        task: TaskId,
        state: &TaskState,
        now: ClockReading,
    ) {
        let state = match state {
            TaskState::Running => ExecutionState::Running,
            TaskState::Finished => ExecutionState::Finished,
            TaskState::Exited(Some(_)) => ExecutionState::Failed,
            TaskState::Exited(None) => ExecutionState::Canceled,
        };
        self.enter(worker, task, state, now);
    }

    /// Marks the active tasks of a lost TaskManager as failed.
    pub(crate) fn on_loss(&mut self, worker: &WorkerId, now: ClockReading) {
        let mut has_failed_tasks = false;
        for task in self.executions.values_mut().filter(|task| task.worker == *worker && !task.is_terminal())
        {
            task.transition_to(ExecutionState::Failed, now.unix_ms);
            has_failed_tasks = true;
        }
        if has_failed_tasks {
            Arc::make_mut(&mut self.failures).add(Failure {
                at_ms: now.unix_ms,
                message: format!("TaskManager {worker} was lost"),
                is_deadlock: false,
                bad_value: None,
                task: None,
                worker: worker.clone(),
            });
        }
    }

    /// Moves all tasks of an ended job to a terminal state, even without a report. If the job finished,
    /// cancelled tasks are corrected to finished. A leader that adopted tasks while they were exiting may
    /// have recorded them as cancelled.
    pub(crate) fn on_end(&mut self, finished: bool, now: ClockReading) {
        for task in self.executions.values_mut() {
            match task.state() {
                ExecutionState::Canceled if finished => task.correct_to_finished(),
                _ if task.is_terminal() => {}
                _ => task.transition_to(
                    if finished { ExecutionState::Finished } else { ExecutionState::Canceled },
                    now.unix_ms,
                ),
            }
        }
    }

    /// Records a task's state. Reports from earlier attempts are ignored.
    fn enter(&mut self, worker: &WorkerId, task: TaskId, state: ExecutionState, now: ClockReading) {
        let new = |created_ms| Execution::new(worker.clone(), task.attempt, created_ms);
        let created_ms = self.created_ms;
        let execution = self.executions.entry((task.vertex, task.subtask)).or_insert_with(|| new(created_ms));
        if execution.attempt < task.attempt {
            *execution = new(now.unix_ms);
        }
        if execution.attempt == task.attempt {
            execution.worker.clone_from(worker);
            execution.transition_to(state, now.unix_ms);
        }
    }
}

/// The bytes that some operators have in a checkpoint.
#[derive(Default)]
struct StateSize {
    bytes: u64,
    /// The part of `bytes` that was written for this checkpoint.
    written: u64,
    in_flight: u64,
}

/// The state sizes of a snapshot, by uid. A mirror has thousands of operators in one vertex.
struct StateSizes<'a>(BTreeMap<&'a String, StateSize>);

impl<'a> StateSizes<'a> {
    fn new(states: &'a [StateEntry], checkpoint: CheckpointId) -> Self {
        let mut sizes: BTreeMap<&String, StateSize> = BTreeMap::new();
        for state in states {
            let size = sizes.entry(&state.uid).or_default();
            size.bytes += state.length;
            if state.is_written_for(checkpoint) {
                size.written += state.length;
            }
            if let Some(uid) = overtaken_operator(state) {
                sizes.entry(uid).or_default().in_flight += state.length;
            }
        }
        Self(sizes)
    }

    fn total(&self, uids: &[String]) -> StateSize {
        let mut total = StateSize::default();
        for size in uids.iter().filter_map(|uid| self.0.get(uid)) {
            total.bytes += size.bytes;
            total.written += size.written;
            total.in_flight += size.in_flight;
        }
        total
    }
}
