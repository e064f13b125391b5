//! Handles user requests to the leader: checkpoints, savepoints, TaskManager logs, and query results.
//!
//! Invariant: a query's job does not outlive its client. It is cancelled when no rows were fetched for
//! `client.heartbeat.timeout`.

use std::sync::mpsc::Sender;

use streamkeeper_dataflow::api::results;
use streamkeeper_dataflow::base::ids::{CheckpointId, WorkerId};
use streamkeeper_dataflow::base::job_id::JobId;

use super::operations::OperationKind;
use super::{Dispatcher, Effect};
use crate::jobmanager::leader::job::messages::TriggerPurpose;
use crate::rpc::message::{Command, LogReply, LogRequest};

impl Dispatcher {
    /// Starts an asynchronous operation. Returns `false` if it is rejected.
    pub(super) fn start_operation(&mut self, id: &str, kind: OperationKind) -> bool {
        match kind {
            OperationKind::Trigger(job, trigger) => self.queue_trigger(id, job, trigger),
            OperationKind::Disposal => self.operations.begin(id, kind),
        }
    }

    /// Handles the outcome of a requested checkpoint or savepoint.
    pub(super) fn on_trigger_result(
        &mut self,
        purpose: TriggerPurpose,
        outcome: Result<CheckpointId, String>,
    ) {
        match purpose {
            TriggerPurpose::Rescale(job, master) => self.on_rescale(job, master, outcome),
            TriggerPurpose::Upgrade(job, master) => self.on_upgrade(job, master, outcome),
            TriggerPurpose::Operation(id) => self.on_operation_result(&id, outcome),
        }
    }

    /// Requests part of a TaskManager's log. Dropping `reply` signals that no response will come.
    pub(super) fn read_log(&mut self, worker: WorkerId, request: LogRequest, reply: Sender<LogReply>) {
        if self.is_reachable(&worker) {
            let number = self.log_requests.begin(worker.clone(), reply);
            self.effects.push(Effect::Send(worker, Command::ReadLog(number, request)));
        }
    }

    /// Requests a query's rows from the TaskManager that runs its sink. Dropping `reply` signals that no
    /// response will come.
    pub(super) fn fetch_results(
        &mut self,
        id: JobId,
        request: results::Request,
        reply: Sender<results::Reply>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let Some(last_fetch_ms) = &mut job.last_fetch_ms else {
            let is_planned = job.graph.settings.is_some();
            let rejection = results::Reply::Refused(format!(
                "job {id} is not a query: it writes its rows to sink tables"
            ));
            return drop(reply.send(if is_planned { rejection } else { results::Reply::NotYet }));
        };
        *last_fetch_ms = self.now.ms;

        let sink = job.graph.vertices.iter().position(|vertex| vertex.is_sink);
        let worker =
            sink.and_then(|sink| job.graph.executions.get(&(sink, 0))).map(|task| task.worker.clone());
        match worker.filter(|worker| self.is_reachable(worker)) {
            Some(worker) => {
                let number = self.result_requests.begin(worker.clone(), reply);
                self.effects.push(Effect::Send(worker, Command::FetchResults(number, id, request)));
            }
            // The job is being placed or adopted, or its TaskManager is gone.
            None => drop(reply.send(results::Reply::NotYet)),
        }
    }

    /// Cancels the queries whose clients have timed out.
    pub(super) fn cancel_abandoned_queries(&mut self) {
        let now = self.now.ms;
        let abandoned = self.jobs.iter().filter(|(_, job)| job.client_deadline().is_some_and(|at| at <= now));
        let abandoned: Vec<_> = abandoned.map(|(id, _)| *id).collect();
        for id in abandoned {
            self.cancel(id, "the client stopped fetching rows (client.heartbeat.timeout)");
        }
    }
}
