//! Finds a job by its name, and recognizes a submission that repeats a running job.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::jobs::{FileKind, Job, JobSpec};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::{FROM_NOW, REREAD, START_OVER, is_of_zookeeper_client};
use streamkeeper_dataflow::job::max_parallelism;

use crate::jobmanager::handle::JobManagerHandle;
use crate::plan_version;
use crate::sealed::{open_job, open_pipeline};

pub(crate) const RESNAPSHOT_KEY: &str = "execution.resnapshot";

impl JobManagerHandle {
    /// The job that has this id or name. A name stands for its live job, or else for its latest one.
    ///
    /// # Errors
    /// [`Error::Coordination`] if no job has the name; [`Error::InvalidJob`] if several live jobs have it.
    pub fn resolve_job(&self, id_or_name: &str) -> Result<JobId> {
        if let Ok(id) = id_or_name.parse() {
            return Ok(id);
        }

        let jobs = self.job_documents()?.unwrap_or_default();
        let has_name = |job: &Job| job.spec.as_ref().is_some_and(|spec| spec.value.name == id_or_name);
        let live = Vec::from_iter(jobs.live().filter(|(_, job)| has_name(job)).map(|(id, _)| id));
        if live.len() > 1 {
            let reason = format!("several jobs have this name, so use one of their ids: {}", live.join(", "));
            return Err(Error::invalid_job(id_or_name.to_owned(), reason));
        }

        let results = jobs.jobs().filter_map(|(id, job)| Some((id, &job.result.as_ref()?.value)));
        let ended = results.filter(|(_, result)| result.name == id_or_name);
        let latest = ended.max_by_key(|(_, result)| result.ended_ms).map(|(id, _)| id);
        let found = live.first().copied().or(latest).and_then(|id| id.parse().ok());
        found.ok_or_else(|| CoordinationError::NoJob { job: id_or_name.to_owned() }.into())
    }

    /// The ids of the live jobs that the user has named.
    pub(crate) fn named_jobs(&self) -> Result<BTreeSet<String>> {
        let jobs = self.job_documents()?.unwrap_or_default();
        let is_named = |job: &Job| job.spec.as_ref().is_some_and(|spec| spec.value.given_name().is_some());
        Ok(jobs.live().filter(|(_, job)| is_named(job)).map(|(id, _)| id.to_owned()).collect())
    }

    /// Whether a job runs the pipeline with this definition. `None` if the job has ended.
    pub(crate) fn runs_definition(&self, job: JobId, definition: &Value) -> Result<Option<bool>> {
        let live = self.spec_unless_ended(job)?;
        Ok(live.map(|live| !live.is_ending && open_pipeline(&live.spec) == *definition))
    }

    /// Whether `submitted` asks for the job that runs as `stored`, however that was started, rescaled or upgraded.
    pub(crate) fn repeats(&self, submitted: &JobSpec, stored: &JobSpec) -> bool {
        let (Ok(new), Ok(old)) = (open_job(submitted), open_job(stored)) else { return false };
        if new.name != old.name {
            return false;
        }
        // A pipeline's statements follow its source's schema.
        if new.role().is_pipeline() {
            return open_pipeline(&new) == open_pipeline(&old)
                && !new.configuration.contains_key(RESNAPSHOT_KEY);
        }

        new.statements == old.statements
            && (new.parallelism == 0 || new.parallelism == old.parallelism)
            && settings(&new, &new) == settings(&old, &new)
            && (new.details.files.is_none() || file_contents(&new) == file_contents(&old))
            && self.resolves_paths_alike(submitted, stored)
    }

    /// Whether the working directory of `submitted` would change the inputs or outputs of `stored`.
    fn resolves_paths_alike(&self, submitted: &JobSpec, stored: &JobSpec) -> bool {
        if submitted.details.directory == stored.details.directory {
            return true;
        }
        let mut moved = stored.clone();
        moved.details.directory.clone_from(&submitted.details.directory);

        let sinks = |spec: &JobSpec| Some(self.planner.plan(spec).ok()?.graph.plan_info()?.results.clone());
        let (Some(old), Some(new)) = (sinks(stored), sinks(&moved)) else { return false };
        old.iter().zip(&new).all(|(old, new)| old.address == new.address && old.has_same_rows(new))
    }
}

/// The settings of `spec` that matter. Those of a start, and those that the cluster derives, matter only if
/// `submitted` sets them.
fn settings<'a>(spec: &'a JobSpec, submitted: &JobSpec) -> BTreeMap<&'a String, &'a String> {
    let matters = |key: &str| {
        let is_optional = key.starts_with("execution.state-recovery.")
            || [RESNAPSHOT_KEY, max_parallelism::KEY, plan_version::CONFIG_KEY].contains(&key);
        let is_unstored = [FROM_NOW, REREAD, START_OVER].contains(&key) || is_of_zookeeper_client(key);
        !is_unstored && (!is_optional || submitted.configuration.contains_key(key))
    };
    spec.configuration.iter().filter(|(key, _)| matters(key)).collect()
}

/// A job's files without their paths, which differ between two checkouts.
fn file_contents(spec: &JobSpec) -> Vec<(FileKind, &[String])> {
    spec.details.files.iter().flatten().map(|file| (file.kind, &file.chunks[..])).collect()
}
