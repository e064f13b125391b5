//! Executes the leader's commands: opens, replans and closes jobs, and forwards orders to them.
//!
//! Planning a job and stopping its tasks take place on other threads. Meanwhile its commands wait in a
//! [`PendingJob`], so that they take effect in order.

use std::io;

use serde_json::Value;
use streamkeeper_dataflow::api::results::Reply;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::{Order, Report};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;

use super::{Event, TaskManagerThread};
use crate::leader_report::{HANDOVER_KEY, UNSHARED_STORAGE_KEY};
use crate::planner::JobPlan;
use crate::rpc::message::{Command, FromTaskManager, LogRequest, OpenJob};
use crate::taskmanager::hosted::{HostedJob, JobHost, plan, tasks_of};
use crate::taskmanager::pending::PendingJob;

fn spawn_error(error: &io::Error) -> OperatorError {
    OperatorError::recoverable(format!("cannot start a thread for planning: {error}"))
}

impl TaskManagerThread {
    pub(super) fn on_command(&mut self, attempt: u64, command: Command) {
        let target_job = match &command {
            Command::Open(open) => Some(open.job),
            Command::Order(job, _)
            | Command::Close(job)
            | Command::TakeInventory(job, _)
            | Command::KeepMasterSnapshot(job, _) => Some(*job),
            Command::Heartbeat
            | Command::ReadLog(..)
            | Command::FetchResults(..)
            | Command::Release
            | Command::ProbeStorage(..)
            | Command::ProbeEndpoints(..)
            | Command::AbandonConnections(_)
            | Command::RequestHandover
            | Command::StorageShared(_)
            | Command::Survey
            | Command::GrantLease(_)
            | Command::ConfirmLeader(_)
            | Command::ProbePeer(_) => None,
        };
        let command = match target_job.and_then(|job| self.pending_jobs.get_mut(&job)) {
            None => command,
            Some(pending) => match pending.enqueue(attempt, command) {
                None => return,
                Some(command) => command,
            },
        };
        match command {
            Command::Heartbeat | Command::ConfirmLeader(_) => {}
            Command::GrantLease(grant) => self.on_lease_granted(grant),
            Command::Release => self.is_released = true,
            Command::ProbeStorage(file, storage_id) => self.probe_storage(attempt, file, storage_id),
            Command::ProbeEndpoints(probe_id, all) => self.probe_endpoints(attempt, probe_id, all),
            Command::AbandonConnections(job) => streamkeeper_net::endpoints::abandon(job.to_string()),
            Command::RequestHandover => self.publish_detail(HANDOVER_KEY, self.link.epoch().into()),
            Command::StorageShared(true) => self.publish_detail(UNSHARED_STORAGE_KEY, Value::Null),
            Command::StorageShared(false) => {
                self.publish_detail(UNSHARED_STORAGE_KEY, self.link.epoch().into())
            }
            Command::Survey => self.start_survey(),
            Command::ProbePeer(address) => {
                if let Some(exchange) = &self.exchange {
                    exchange.probe(address);
                }
            }
            Command::Open(open) => self.open(attempt, *open),
            Command::Order(job, order) => match self.jobs.get_mut(&job) {
                Some(hosted) => hosted.forward_order(&self.setup.worker, order),
                None => self.reject_deployment(attempt, job, &order),
            },
            Command::KeepMasterSnapshot(job, snapshot) => {
                if let Some(hosted) = self.jobs.get_mut(&job) {
                    hosted.master_snapshot = Some(snapshot);
                }
            }
            Command::Close(job) => {
                self.failed_jobs.remove(&job);
                self.close(job);
            }
            Command::ReadLog(request_id, request) => self.read_log(request_id, request),
            Command::FetchResults(request_id, job, request) => {
                let reply = self.jobs.get(&job).map_or(Reply::NotYet, |hosted| hosted.fetch(&request));
                self.send(attempt, &FromTaskManager::Results(request_id, reply));
            }
            Command::TakeInventory(job, request) => match self.jobs.get_mut(&job) {
                Some(hosted) => {
                    hosted.inventory_attempt = None;
                    hosted.take_inventory(attempt, request, &self.events);
                }
                None => self.send(attempt, &FromTaskManager::Inventory(job, request, None)),
            },
        }
    }

    /// Reads the log on a separate thread, because the disk may be slow.
    fn read_log(&self, request_id: u64, request: LogRequest) {
        let Some(connection) = self.connection.as_ref().map(|(_, connection)| connection.clone()) else {
            return;
        };
        let files = self.setup.log_files.clone();
        let read = move || {
            let reply = request.serve(files.as_ref());
            connection.send(&FromTaskManager::Log(request_id, reply));
        };
        if let Err(error) = std::thread::Builder::new().name("log-read".into()).spawn(read) {
            warn!(NoEffect, "cannot read the log: {error}");
        }
    }

    fn open(&mut self, attempt: u64, open: OpenJob) {
        let id = open.job;
        if let Some(job) = self.jobs.get_mut(&id) {
            job.update_storage_id(&open);
        }
        if self.jobs.get(&id).is_some_and(|job| job.open == open) {
            return;
        }
        if self.jobs.get(&id).is_some_and(|job| job.is_replanned_by(&open)) {
            return self.start_replanning(attempt, open);
        }
        // Close any instance of another run or version of the job, because it cannot be reused.
        self.close(id);
        // Wait for the old tasks to stop, because the new ones write files with the same names.
        if let Some(pending) = self.pending_jobs.get_mut(&id) {
            // Ignore the result: the queue always has room for its first command.
            let _ = pending.enqueue(attempt, Command::Open(Box::new(open)));
            return;
        }

        self.last_instance_id += 1;
        let instance = self.last_instance_id;
        let host = JobHost {
            worker: self.setup.worker.clone(),
            network: self.setup.network.clone(),
            local_state: self.setup.local_state.clone(),
        };
        let planner = self.planner.clone();
        let epoch = self.epoch.clone();
        let events = self.events.clone();
        let plan = move || {
            let result_sender = events.clone();
            let opened = HostedJob::open(open, instance, host, planner.as_ref(), epoch, events);
            // The receiver is gone once the TaskManager has stopped.
            let _ = result_sender.send(Event::Opened(id, Box::new(opened)));
        };
        match std::thread::Builder::new().name("job-open".into()).spawn(plan) {
            Ok(_) => drop(self.pending_jobs.insert(id, PendingJob::opening(attempt))),
            Err(error) => drop(self.failed_jobs.insert(id, spawn_error(&error))),
        }
    }

    /// Replans a hosted job on a separate thread, so that the leader's other commands are not blocked. Its
    /// tasks stay running or paused meanwhile.
    fn start_replanning(&mut self, attempt: u64, open: OpenJob) {
        let id = open.job;
        let worker = self.setup.worker.clone();
        let planner = self.planner.clone();
        let events = self.events.clone();
        let plan = move || {
            let planned = plan(&open, &worker, planner.as_ref());
            // The receiver is gone once the TaskManager has stopped.
            let _ = events.send(Event::Replanned(attempt, Box::new((open, planned))));
        };
        match std::thread::Builder::new().name("job-replan".into()).spawn(plan) {
            Ok(_) => drop(self.pending_jobs.insert(id, PendingJob::opening(attempt))),
            Err(error) => self.fail_job(id, spawn_error(&error)),
        }
    }

    pub(super) fn on_replanned(&mut self, attempt: u64, open: OpenJob, planned: OperatorResult<JobPlan>) {
        let id = open.job;
        let queued = self.pending_jobs.remove(&id).map(PendingJob::into_commands).unwrap_or_default();
        // After a reconnect the tasks may have resumed, so discard the plan and let the current leader
        // decide.
        if self.is_current_connection(attempt) {
            match (self.jobs.get_mut(&id), planned) {
                (Some(job), Ok(planned)) => job.replan(open, planned),
                (_, Err(reason)) => self.fail_job(id, reason),
                (None, Ok(_)) => {}
            }
        }
        self.execute_queued(queued);
    }

    /// Closes a job that cannot run here, and records the cause.
    fn fail_job(&mut self, id: JobId, reason: OperatorError) {
        warn!(Retry, "giving up job {id} on this TaskManager: {reason}");
        self.close(id);
        self.failed_jobs.insert(id, reason);
    }

    fn is_current_connection(&self, attempt: u64) -> bool {
        self.connection.as_ref().is_some_and(|(current, _)| *current == attempt)
    }

    pub(super) fn on_opened(&mut self, id: JobId, opened: OperatorResult<HostedJob>) {
        let connected = self.connection.as_ref().map(|(attempt, _)| *attempt);
        let is_known = |pending: &PendingJob| connected.is_some_and(|attempt| pending.is_known_to(attempt));
        let is_wanted = self.pending_jobs.get(&id).is_some_and(is_known);
        match opened {
            // Close the job now: the connection that requested it is gone, so no leader would close it.
            Ok(job) if !is_wanted => {
                self.pending_jobs.remove(&id);
                if job.close(self.events.clone()) {
                    self.pending_jobs.insert(id, PendingJob::default());
                }
                return;
            }
            Ok(mut job) => {
                // The job has no tasks yet, so reports need not wait for an inventory.
                job.inventory_attempt = self.connection.as_ref().map(|(attempt, _)| *attempt);
                job.begin_lease_term(&self.lease);
                self.failed_jobs.remove(&id);
                self.jobs.insert(id, job);
            }
            Err(reason) => {
                warn!(Retry, "cannot run job {id} on this TaskManager: {reason}");
                self.failed_jobs.insert(id, reason);
            }
        }
        self.finish_pending(id);
    }

    fn close(&mut self, job: JobId) {
        if let Some(hosted) = self.jobs.remove(&job)
            && hosted.close(self.events.clone())
        {
            self.pending_jobs.insert(job, PendingJob::default());
        }
    }

    /// Executes a job's queued commands, except those from earlier connections.
    pub(super) fn finish_pending(&mut self, job: JobId) {
        let queued = self.pending_jobs.remove(&job).map(PendingJob::into_commands).unwrap_or_default();
        self.execute_queued(queued);
    }

    fn execute_queued(&mut self, queued: Vec<(u64, Command)>) {
        for (attempt, command) in queued {
            if self.is_current_connection(attempt) {
                self.on_command(attempt, command);
            }
        }
    }

    /// Rejects a deployment by reporting each of its tasks as failed.
    fn reject_deployment(&self, attempt: u64, job: JobId, order: &Order) {
        let Order::Deploy(deployment) = order else { return };
        let unknown = || OperatorError::recoverable("the TaskManager does not know the job");
        let failure = self.failed_jobs.get(&job).cloned().unwrap_or_else(unknown);
        for task in tasks_of(deployment, &self.setup.worker) {
            let report = Report::Exited(task, Some(failure.clone()));
            self.send(attempt, &FromTaskManager::Report(job, report));
        }
    }
}
