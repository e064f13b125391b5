//! Saves the ended jobs that `rerun` can resume, and restores them as ended jobs.
//!
//! The state of such a job becomes a savepoint of the new cluster. A checkpoint would count as the job's latest
//! state, although the old cluster may have resumed the job after the backup.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::{
    CheckpointPointer, Job, JobKind, JobResult, JobSpec, JobState, JobStore, JobsView,
};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::export::copy_state;
use streamkeeper_dataflow::checkpoint::savepoint::is_savepoint;
use streamkeeper_zookeeper::block_on;

use super::manifest::SavedJob;
use super::save::SourceJob;
use crate::jobmanager::documents::stop_savepoint::{self, StopSavepoint};
use crate::jobmanager::documents::successors::{direct_successor, live_successor, superseding_job};
use crate::jobmanager::documents::{QUERY_KEY, expiry, is_shadow_result, retained_spec, writers};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::ended_claims::resumable_state;
use crate::tables::plain::is_table_job;

/// The ended jobs that a backup contains, oldest first. `saved_live` has the ids of its live jobs.
pub(super) fn resumable_jobs(
    jobs: &JobsView,
    saved_live: &BTreeSet<String>,
    warnings: &mut Vec<String>,
) -> Vec<SourceJob> {
    let mut ended =
        Vec::from_iter(jobs.jobs().filter_map(|(id, job)| Some((id, job, &job.result.as_ref()?.value))));
    ended.sort_by_key(|(_, _, result)| std::cmp::Reverse(result.ended_ms));

    let mut saved_ids = saved_live.clone();
    let mut later_names =
        BTreeSet::from_iter(jobs.live().filter_map(|(_, job)| Some(&job.spec.as_ref()?.value.name)));
    let mut saved = Vec::new();
    for (id, documents, result) in ended {
        let is_latest_of_name = later_names.insert(&result.name);
        let Ok(job) = id.parse::<JobId>() else { continue };
        let is_query = result.details[QUERY_KEY] == true;
        if result.kind != JobKind::Sql || is_query || is_shadow_result(result) || is_table_job(documents) {
            continue;
        }

        // A job that has failed before its first checkpoint still has its script and its start positions.
        let has_state = resumable_state(documents).is_some();
        let has_only_script = result.state == JobState::Failed
            && result.checkpoint.latest().is_none()
            && expiry::load(result).is_none();
        if !(has_state || has_only_script && is_latest_of_name) || is_continued(jobs, id, result, &saved_ids)
        {
            continue;
        }

        match retained_spec::load(result) {
            Some(spec) if spec.is_user_job() => {
                saved_ids.insert(id.to_owned());
                saved.push(SourceJob { id: job, documents: documents.clone(), spec, table: None });
            }
            None if has_state => warnings.push(format!(
                "the script of the ended job {id} ({}) was too large to retain, so the backup omits that job: \
                 `streamkeeper upgrade {id} -f FILE` resumes it",
                result.name
            )),
            _ => {}
        }
    }
    saved.reverse();
    saved
}

/// Whether another job has taken over the ended job `id`.
fn is_continued(jobs: &JobsView, id: &str, result: &JobResult, saved_ids: &BTreeSet<String>) -> bool {
    let is_stopped = stop_savepoint::load(result).is_some();
    live_successor(jobs, id).is_some()
        || superseding_job(jobs, id).is_some()
        || direct_successor(jobs, id).is_some_and(|successor| is_stopped || saved_ids.contains(successor))
}

/// The result of an ended job, without what refers to this cluster.
pub(super) fn portable_result(job: &Job) -> Option<JobResult> {
    let result = &job.result.as_ref()?.value;
    let mut details = Value::Null;
    if let Some(writer) = writers::load(job) {
        writers::store(&mut details, &writer);
    }
    Some(JobResult { checkpoint: CheckpointPointer::default(), details, ..result.clone() })
}

impl JobManagerHandle {
    /// Stores the result of a job that had ended, and copies its state below `savepoints`. Idempotent.
    pub(super) fn restore_ended_job(
        &self,
        job: JobId,
        saved: &SavedJob,
        mut result: JobResult,
        backup: &Path,
        savepoints: Option<&Path>,
    ) -> Result<()> {
        let invalid = |reason: String| Error::invalid_job(saved.spec.name.clone(), reason);
        let _deletion_guard = self.files().block_deletion();
        let spec = self.restore_spec_and_files(saved, backup)?;

        let mut state = None;
        if let Some(source) = saved.savepoint_path(backup) {
            let directory = savepoints.ok_or_else(|| {
                invalid("its state needs a directory: set execution.checkpointing.savepoint-dir".to_owned())
            })?;
            let id = job.to_string();
            let path = directory.join(format!("savepoint-{}-{}", &id[..6], &id[6..18]));
            if !is_savepoint(&path) {
                copy_state(&source, &path).map_err(|error| invalid(error.to_string()))?;
            }
            if result.state == JobState::Finished {
                stop_savepoint::store(
                    &mut result.details,
                    &StopSavepoint { path: path.clone(), is_drained: false },
                );
            }
            state = Some(path.display().to_string());
        }

        let spec = retained_spec::for_rerun(spec, state.as_deref());
        retained_spec::store(
            &mut result.details,
            &JobSpec { submitted_ms: result.submitted_ms, ..spec },
            result.state,
        );
        if !retained_spec::is_retained(&result) {
            return Err(invalid("its script is too large to retain".to_owned()));
        }
        Ok(block_on(JobStore::new(self.cluster().clone()).insert_ended(&job.to_string(), &result))?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use streamkeeper_coordination::Versioned;
    use streamkeeper_dataflow::config::RECOVERY_PATH;

    use super::*;

    fn id(number: u8) -> String {
        JobId([number; 16]).to_string()
    }

    /// An ended job that has no checkpoint of its own.
    fn ended(
        number: u8,
        name: &str,
        state: JobState,
        restored: Option<&Path>,
        reruns: Option<u8>,
    ) -> (String, Arc<Job>) {
        let mut spec =
            JobSpec { name: name.to_owned(), statements: vec!["INSERT".into()], ..JobSpec::default() };
        spec.configuration
            .extend(restored.map(|path| (RECOVERY_PATH.to_owned(), path.display().to_string())));
        spec.details.reruns = reruns.map(id);
        let mut details = Value::Null;
        retained_spec::store(&mut details, &spec, state);
        let value =
            JobResult { state, name: spec.name, ended_ms: number.into(), details, ..JobResult::default() };
        (id(number), Arc::new(Job { result: Some(Versioned { value, version: 0 }), ..Job::default() }))
    }

    #[test]
    fn only_the_last_resumable_job_of_a_succession_is_saved() {
        let state = Some(Path::new("/state"));
        let jobs = JobsView::from_iter([
            ended(1, "rerun", JobState::Failed, state, None),
            ended(2, "rerun", JobState::Failed, state, Some(1)),
            ended(3, "complete", JobState::Finished, state, None),
            ended(4, "cancelled with state", JobState::Canceled, state, None),
            ended(5, "cancelled without state", JobState::Canceled, None, None),
            ended(6, "only a script", JobState::Failed, None, None),
            ended(7, "only a script", JobState::Failed, None, None),
        ]);

        let saved = resumable_jobs(&jobs, &BTreeSet::new(), &mut Vec::new());
        assert_eq!(Vec::from_iter(saved.iter().map(|job| job.id.to_string())), [2, 4, 7].map(id));
    }
}
