//! Reacts to changes of the jobs in ZooKeeper: new jobs, and their desired state.

use std::sync::Arc;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::jobs::{DesiredState, Job, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;

use super::{Dispatcher, Effect};
use crate::jobmanager::documents::desired;
use crate::jobmanager::leader::job::ManagedJob;
use crate::jobmanager::leader::job::phase::Phase;
use crate::jobmanager::leader::job::scaling::ResourceRequest;

impl Dispatcher {
    pub(super) fn on_jobs_changed(&mut self, jobs: Arc<JobsView>) {
        if let Some(checkpointed) = jobs.checkpointed_since(&self.documents.clone()) {
            for id in checkpointed {
                if let Some(documents) = jobs.job(id).filter(|documents| documents.is_live()) {
                    self.apply_documents(id, documents);
                }
            }
        } else {
            self.ended_jobs.retain(|job| jobs.job(&job.to_string()).is_some());
            jobs.live().for_each(|(id, documents)| self.apply_documents(id, documents));
        }
        self.documents = jobs;
    }

    fn apply_documents(&mut self, id: &str, documents: &Arc<Job>) {
        let Ok(id) = id.parse::<JobId>() else {
            warn!(NoEffect, "ignoring job `{id}`: its id is not 32 hexadecimal digits");
            return;
        };
        self.on_submitted(id, String::new());
        if let Some(job) = self.jobs.get_mut(&id)
            && job.update_documents(documents)
        {
            for problem in job.documents.new_problems() {
                let entry = JournalEntry::new(Kind::JobDocumentRefused).job(id).subject(&job.name);
                self.effects.push(Effect::Record(entry.reason(problem)));
            }
            self.restore_spec(id);
        }
        if let Some(request) = documents.desired.as_ref().map(|desired| &desired.value) {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.rescale.set_requested(desired::parallelism(request));
                job.upgrade.set_requested(desired::upgrade_request(request), desired::upgrade_base(request));
                let version = documents.desired.as_ref().map_or(0, |desired| desired.version);
                let lower = desired::min_parallelism(request);
                let upper = job.wanted_parallelism();
                job.scaling.apply_request(ResourceRequest {
                    version,
                    lower_bound: lower,
                    upper_bound: upper,
                });
            }
            let latest = documents.checkpoint.as_ref().and_then(|pointer| pointer.value.latest());
            self.end_trial(id, latest);
            if request.state == DesiredState::Canceled {
                self.cancel(id, "its desired state in ZooKeeper is canceled");
            }
        }
    }

    /// Starts recovering a job, unless it is already known or has ended.
    pub(super) fn on_submitted(&mut self, id: JobId, name: String) {
        if !self.jobs.contains_key(&id) && !self.ended_jobs.contains(&id) {
            self.latest_master += 1;
            self.jobs.insert(id, ManagedJob::new(self.latest_master, name, self.now));
            self.effects.push(Effect::Recover(id, self.latest_master));
        }
    }

    /// Restores a job's spec if it was modified externally.
    pub(super) fn restore_spec(&mut self, id: JobId) {
        // Wait in other phases, because a job master may be about to store another version of the job's spec.
        let has_settled_spec = |job: &&ManagedJob| matches!(job.phase, Phase::Running(_) | Phase::Waiting(_));
        let job = self.jobs.get(&id).filter(has_settled_spec);
        if let Some(spec) = job.and_then(|job| job.documents.spec_to_restore()) {
            self.effects.push(Effect::RestoreSpec(id, spec));
        }
    }
}
