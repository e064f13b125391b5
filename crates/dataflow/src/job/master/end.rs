//! Terminates a job and its master.
//!
//! Invariants: a job is finished when all its tasks have exited and all output of its last checkpoint is
//! committed. A job that ends in any other way leaves no external transactions open
//! ([`sink_cleanup`](super::sink_cleanup)). A master that was replaced sends no more orders. Stuck tasks do
//! not block termination indefinitely, because their workers abandon them
//! ([`cancellation`](crate::executor::cancellation)).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::{WarningKind, warn};

use super::{Master, MasterEvent, StopReason};
use crate::api::sink::COMMITTABLES;
use crate::base::error::Error;
use crate::base::notice;
use crate::checkpoint::savepoint;
use crate::executor::order::{Order, Report};
use crate::job::JobStatus;
use crate::job::cleaner::Schedule;
use crate::snapshot::state::items;

/// How long after the cancellation timeout a worker may take to report that it has abandoned tasks.
const ABANDON_REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the end of a job waits for the deletion of its expired checkpoints.
const FINAL_DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a replaced master waits for the deletion of expired checkpoints, which then continues in the
/// background.
const HANDOVER_DELETION_TIMEOUT: Duration = Duration::from_millis(200);

impl Master {
    pub(super) fn end(
        mut self,
        stop: StopReason,
        inbox: &mpsc::Receiver<MasterEvent>,
    ) -> Result<JobStatus, Error> {
        let result = match stop {
            StopReason::Abandoned => {
                self.delete_unfinished_savepoint();
                Ok(JobStatus::Suspended)
            }
            StopReason::Finished => {
                self.broadcast(&Order::Exit);
                match self.wait_for_exits(inbox, None) {
                    ExitOutcome::Failed(error) if !error.is_recoverable() => Err(error),
                    ExitOutcome::Abandoned => Ok(JobStatus::Suspended),
                    ExitOutcome::Canceled => self.cancel_tasks(inbox),
                    ExitOutcome::All { lost: false } if self.restarting.is_empty() => Ok(JobStatus::Finished),
                    // A region that failed meanwhile cannot commit its output, so the master must.
                    ExitOutcome::Failed(_) | ExitOutcome::All { .. } => self.commit_until_done(inbox),
                }
            }
            StopReason::Canceled => self.cancel_tasks(inbox),
            StopReason::Failed(error) => {
                self.stop_tasks(inbox).map_or(Ok(JobStatus::Suspended), |()| Err(error))
            }
        };
        if let Some(writing) = self.checkpoint_write.take() {
            // Make the writer thread stop retrying the checkpoint's confirmation.
            self.observed.lock().is_stopping = true;
            writing.join();
        }

        let needs_sink_cleanup = match &result {
            Ok(status) => *status == JobStatus::Canceled,
            // Leave the sinks alone after a read error: another master may still be able to restore the
            // checkpoint.
            Err(error) => !matches!(error, Error::CheckpointRead { .. }),
        };
        let is_replaced =
            matches!(result, Ok(JobStatus::Suspended)) || self.storage.fencing_error().is_some();
        let is_leader = !is_replaced && self.drain_inbox(inbox);
        if is_leader {
            self.schedule_session_cleanups(self.attempts.iter().map(|(v, attempt)| (*v, attempt + 1)));
        }
        if is_leader && needs_sink_cleanup && self.confirm_before_end() {
            self.clean_up_sinks();
        }
        if is_leader {
            self.schedule_source_cleanups_after_end();
        }
        self.release_cleaner();

        self.cleaner.wait(if is_replaced { HANDOVER_DELETION_TIMEOUT } else { FINAL_DELETION_TIMEOUT });
        self.respond_to_stop(&result);
        self.set_status(result.as_ref().map_or(JobStatus::Failed, |status| *status));
        result
    }

    /// Deletes the files of a savepoint that this master has triggered and will not write.
    fn delete_unfinished_savepoint(&self) {
        if self.checkpoint_write.is_none()
            && let Some(pending) = &self.pending
            && let Some(path) = &pending.barrier.savepoint
        {
            savepoint::abandon(path);
        }
    }

    fn cancel_tasks(&mut self, inbox: &mpsc::Receiver<MasterEvent>) -> Result<JobStatus, Error> {
        self.stop_tasks(inbox).map_or(Ok(JobStatus::Suspended), |()| Ok(JobStatus::Canceled))
    }

    /// Cancels all tasks, and waits for them up to the cancellation timeout. Returns `None` if leadership is
    /// lost.
    fn stop_tasks(&mut self, inbox: &mpsc::Receiver<MasterEvent>) -> Option<()> {
        let attempts: BTreeMap<_, _> = self.attempts.clone();
        self.broadcast(&Order::Cancel(attempts));
        let max_wait = self.config.cancellation.timeout.map(|timeout| timeout + ABANDON_REPORT_TIMEOUT);
        match self.wait_for_exits(inbox, Some(max_wait)) {
            ExitOutcome::Abandoned => None,
            ExitOutcome::All { .. } | ExitOutcome::Failed(_) | ExitOutcome::Canceled => {
                self.abort_pending_checkpoint();
                Some(())
            }
        }
    }

    /// Aborts the pending checkpoint and deletes its state, unless it is being written and may still
    /// complete.
    fn abort_pending_checkpoint(&mut self) {
        if self.checkpoint_write.is_some() {
            return;
        }
        let Some(pending) = self.pending.take() else { return };
        self.broadcast(&Order::Aborted(pending.barrier.checkpoint));
        if let Some(savepoint) = pending.barrier.savepoint {
            savepoint::abandon(&savepoint);
        }
    }

    /// Waits until all tasks have exited. If the tasks were cancelled, `cancelled` is `Some` and holds the
    /// optional timeout. If `cancelled` is `None`, the wait also ends when the job is cancelled.
    fn wait_for_exits(
        &mut self,
        inbox: &mpsc::Receiver<MasterEvent>,
        cancelled: Option<Option<Duration>>,
    ) -> ExitOutcome {
        let deadline = cancelled.flatten().map(|max_wait| Instant::now() + max_wait);
        let mut failure = None;
        let mut lost = false;
        while self.tasks.values().any(|task| !task.exited) {
            let event = match deadline {
                None => inbox.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(deadline) => inbox.recv_timeout(deadline.saturating_duration_since(Instant::now())),
            };
            match event {
                Ok(MasterEvent::Report(_, Report::Exited(id, reason))) => {
                    let task = self.tasks.get_mut(&(id.vertex, id.subtask));
                    if let Some(task) = task.filter(|task| task.attempt == id.attempt) {
                        task.exited = true;
                        failure = failure.or(reason.map(|reason| self.task_error(id, reason)));
                    }
                }
                Ok(MasterEvent::WorkerLost(worker)) => {
                    for task in self.tasks.values_mut().filter(|task| task.worker == worker) {
                        lost |= !std::mem::replace(&mut task.exited, true);
                    }
                    if lost {
                        self.update_cleanups(Schedule::on_tasks_lost);
                    }
                }
                Ok(MasterEvent::Written(checkpoint, result)) => {
                    self.update_restore_point(checkpoint, &result)
                }
                Ok(MasterEvent::Abandon) | Err(RecvTimeoutError::Disconnected) => {
                    return ExitOutcome::Abandoned;
                }
                Ok(MasterEvent::Cancel) if cancelled.is_none() => return ExitOutcome::Canceled,
                Ok(_) => {}
                Err(RecvTimeoutError::Timeout) => {
                    self.warn_hanging_tasks();
                    break;
                }
            }
        }
        match failure {
            Some(error) => ExitOutcome::Failed(error),
            None => ExitOutcome::All { lost },
        }
    }

    fn warn_hanging_tasks(&self) {
        let hanging = self.tasks.iter().filter(|(_, task)| !task.exited);
        let names: BTreeSet<&str> =
            hanging.map(|((v, _), _)| self.graph.vertices[*v].name.as_str()).collect();
        let names: Vec<&str> = names.into_iter().collect();
        notice::warn(
            WarningKind::Growth,
            format_args!(
                "the job is ending without waiting for tasks that did not stop: {}",
                names.join(", ")
            ),
        );
    }

    /// Commits the last checkpoint's output, retrying transient failures according to the restart strategy.
    fn commit_until_done(&mut self, inbox: &mpsc::Receiver<MasterEvent>) -> Result<JobStatus, Error> {
        loop {
            let Err(error) = self.commit_last() else {
                return Ok(JobStatus::Finished);
            };
            let delay = if self.is_stopping() {
                // Use any delay, because the loop below receives the pending `Cancel` or `Abandon` event
                // first.
                Some(1_000)
            } else if error.is_recoverable() {
                self.count_failure()
            } else {
                None
            };
            let Some(delay_ms) = delay else { return Err(error) };
            warn!(Retry, "{error}; retrying the commit in {delay_ms} ms");
            self.set_status(JobStatus::Restarting);

            let pause = Duration::from_millis(delay_ms.max(0) as u64);
            let deadline = Instant::now() + pause;
            loop {
                match inbox.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                    Ok(MasterEvent::Cancel) => return Ok(JobStatus::Canceled),
                    Ok(MasterEvent::Abandon) | Err(RecvTimeoutError::Disconnected) => {
                        return Ok(JobStatus::Suspended);
                    }
                    Ok(_) => {}
                    Err(RecvTimeoutError::Timeout) => break,
                }
            }
        }
    }

    /// Commits the last checkpoint's output on behalf of tasks that may not have done so.
    pub(super) fn commit_last(&mut self) -> Result<(), Error> {
        let Some(checkpoint) = self.latest else { return Ok(()) };
        let last =
            self.storage.read_for_graph(&self.graph, checkpoint, |entry| entry.name == COMMITTABLES.0)?;
        for vertex in &self.graph.vertices {
            for (uid, committer) in &vertex.committers {
                let committables = items(&last.segments, uid, COMMITTABLES.0);
                let committer = committer.clone();
                let chain_id = self.config.chain_id.clone();
                let commit = move || committer.commit_last(&chain_id, &committables);
                self.run_committer(commit).map_err(|source| Error::Task {
                    operator: vertex.name.clone(),
                    subtask: 0,
                    attempt: 0,
                    source,
                })?;
            }
        }
        Ok(())
    }
}

/// The outcome of waiting for a job's tasks to exit.
enum ExitOutcome {
    /// All tasks have exited. `lost` is set if some tasks were on a lost worker.
    All { lost: bool },
    /// A task exited with an error.
    Failed(Error),
    /// The job was cancelled before all tasks had exited.
    Canceled,
    /// Leadership was lost, so the outcome is unknown.
    Abandoned,
}
