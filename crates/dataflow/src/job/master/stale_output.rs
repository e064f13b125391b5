//! Cleans up after replaced tasks: aborts their pending output, such as open Kafka transactions, and terminates their
//! sessions. The job's [cleaner](crate::job::cleaner) repeats that in the background.
//!
//! Invariants: a sink has committed the restored checkpoint before any of its output is aborted. Only output of
//! attempts before the durable assignment is aborted, so no running task loses any.

use std::sync::Arc;
use std::time::Instant;

use super::Master;
use crate::api::cleanup::Cleanup;
use crate::api::committer::Committer;
use crate::base::error::Error;
use crate::base::fencing::FencingToken;
use crate::base::ids::VertexId;
use crate::job::cleaner::Schedule;

impl Master {
    /// Runs after the sinks of the deployed `vertices` have recovered. Also covers the sinks that an upgrade has
    /// replaced or removed.
    pub(super) fn abort_stale_output(&self, vertices: &[VertexId]) -> Result<(), Error> {
        if !self.have_all_regions_recovered(vertices) {
            return Ok(());
        }

        let attempt = self.oldest_attempt();
        // A job that starts from a checkpoint restarts its attempt numbers, so all pending output is stale.
        let is_new_run = self.latest.is_some() && attempt == 0 && vertices.len() == self.graph.vertices.len();
        if attempt == 0 && !is_new_run {
            return Ok(());
        }

        let namespaces = self.graph.committers_by_namespace();
        if !is_new_run {
            // The job must not wait for the target of a removed sink, whose outage may be the reason for the upgrade.
            for committer in self.handover.take_committers(|namespace| !namespaces.contains_key(namespace)) {
                let namespace = committer.output_namespace().unwrap_or_default();
                let resource = format!("the output of a removed sink ({namespace})");
                let cleanup = self.abort_before(resource, &committer, attempt);
                self.update_cleanups(|schedule, now| schedule.add_for_master(cleanup, Some(now), now));
            }
        }

        let before_attempt = if is_new_run { None } else { Some(attempt) };
        for (vertex, committer) in namespaces.into_values() {
            let committer = Arc::clone(committer);
            let chain_id = self.config.chain_id.clone();
            self.run_committer(move || committer.abort_stale_output(&chain_id, before_attempt)).map_err(
                |source| Error::Task { operator: vertex.name.clone(), subtask: 0, attempt, source },
            )?;
        }
        Ok(())
    }

    /// Whether no region besides those of `vertices` has yet to commit the restored checkpoint.
    fn have_all_regions_recovered(&self, vertices: &[VertexId]) -> bool {
        self.restarting.keys().all(|region| vertices.contains(region))
    }

    /// Schedules the background cleanups of `vertices`, whose sinks have recovered or were adopted.
    pub(super) fn schedule_cleanups(&self, vertices: &[VertexId]) {
        let oldest_attempt = self.have_all_regions_recovered(vertices).then(|| self.oldest_attempt());
        self.update_cleanups(|schedule, now| {
            for &v in vertices {
                let attempt = self.attempts.get(&v).copied().unwrap_or(0);
                if attempt > 0 || self.latest.is_some() {
                    schedule.on_tasks_replaced();
                }

                // The token covers other operators only once their regions have recovered.
                let token = FencingToken { oldest_running: 0, ..self.config.writer.token(attempt, 0) };
                for cleanup in self.cleanups_of(v) {
                    schedule.add(cleanup, token.clone(), now);
                }
                for cleanup in self.repeated_aborts(v, attempt, oldest_attempt) {
                    schedule.add_for_master(cleanup, None, now);
                }
            }
            if let Some(oldest) = oldest_attempt {
                schedule.raise_oldest_running(self.config.writer.token(oldest, oldest).oldest_running, now);
            }
        });
    }

    /// Schedules the termination of the sessions that sinks have left on a lost worker, before the attempts in
    /// `next_attempts`. Their locks could block the sinks' recovery, and their writes could follow the job's end.
    pub(super) fn schedule_session_cleanups(&self, next_attempts: impl IntoIterator<Item = (VertexId, u32)>) {
        self.update_cleanups(|schedule, now| {
            if !schedule.is_repeating() {
                return;
            }
            for (v, attempt) in next_attempts {
                for cleanup in &self.graph.vertices[v].session_cleanups {
                    schedule.add(
                        cleanup.clone(),
                        self.config.writer.token(attempt, self.oldest_attempt()),
                        now,
                    );
                }
            }
        });
    }

    /// The cleanups of a vertex's source and sinks.
    fn cleanups_of(&self, v: VertexId) -> Vec<Cleanup> {
        let committers = self.graph.vertices[v].committers.iter();
        let of_sinks = committers.filter_map(|(_, committer)| committer.cleanup(&self.config.chain_id));
        of_sinks.chain(self.enumerators.get(&v).and_then(|enumerator| enumerator.cleanup())).collect()
    }

    /// Repeats the aborts of the deployment, for the sinks of a vertex that have no cleanup of their own.
    fn repeated_aborts(&self, v: VertexId, attempt: u32, oldest_attempt: Option<u32>) -> Vec<Cleanup> {
        let vertex = &self.graph.vertices[v];
        let mut cleanups = Vec::new();
        for (uid, committer) in &vertex.committers {
            // Sinks of other regions can share a namespace.
            let (resource, attempt) = match committer.output_namespace() {
                Some(namespace) => (format!("the output of {namespace}"), oldest_attempt.unwrap_or(0)),
                None => (format!("the output of {} ({uid})", vertex.name), attempt),
            };
            if attempt > 0 && committer.cleanup(&self.config.chain_id).is_none() {
                cleanups.push(self.abort_before(resource, committer, attempt));
            }
        }
        cleanups
    }

    fn abort_before(&self, resource: String, committer: &Arc<dyn Committer>, attempt: u32) -> Cleanup {
        let committer = Arc::clone(committer);
        let chain_id = self.config.chain_id.clone();
        Cleanup::new(resource, move |_| committer.abort_stale_output(&chain_id, Some(attempt)))
    }

    /// Schedules the termination of the sessions that the ended job's sources have left on a lost worker.
    pub(super) fn schedule_source_cleanups_after_end(&self) {
        let next_attempt = self.attempts.values().max().map_or(0, |attempt| attempt + 1);
        let token = self.config.writer.token(next_attempt, next_attempt);
        self.update_cleanups(|schedule, now| {
            if schedule.is_repeating() {
                for cleanup in self.enumerators.values().filter_map(|enumerator| enumerator.cleanup()) {
                    schedule.add(cleanup, token.clone(), now);
                }
            }
        });
    }

    pub(super) fn start_cleaner(&self) {
        self.handover.cleaner().report_to(Some(self.notices.clone()));
        self.update_cleanups(|schedule, _| schedule.on_master_start());
    }

    /// Leaves the cleanups to the next master, or lets them outlive the job.
    pub(super) fn release_cleaner(&self) {
        self.handover.cleaner().report_to(None);
        self.update_cleanups(|schedule, now| {
            schedule.on_master_end(now);
            // No task of a local run survives it.
            if self.workers.is_in_process() {
                schedule.clear();
            }
        });
    }

    /// A simulation runs no background cleanups.
    pub(super) fn update_cleanups(&self, change: impl FnOnce(&mut Schedule, Instant)) {
        if self.has_threads {
            self.handover.cleaner().update(change);
        }
    }
}
