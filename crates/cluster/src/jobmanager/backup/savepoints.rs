//! Decides which savepoints and checkpoints the client must take of the running jobs.
//!
//! A savepoint lists output that the job commits with its next checkpoint. A restore would repeat that commit, which
//! fails once the sink has expired the transaction. So the backup waits for the commit, and removes the committables.
//!
//! Invariant: they are removed only if the job has not restarted since the savepoint, because a restart aborts them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::Job;
use streamkeeper_dataflow::checkpoint::disposal::dispose;
use streamkeeper_dataflow::checkpoint::savepoint;
use streamkeeper_dataflow::job::{has_pending_output, is_output_committed, remove_committed_output};
use streamkeeper_diagnostics::warn;

use super::error::BackupResult;
use super::manifest::savepoints_directory;
use super::save::SourceJob;
use crate::jobmanager::documents::{AssignmentDetails, restore_point};
use crate::jobmanager::handle::JobManagerHandle;
use crate::rest::bodies::backup::{PendingSavepoint, TakenSavepoint};

/// What the client must do next for a job.
enum Step {
    Savepoint,
    Checkpoint,
}

/// A number that grows whenever one of the job's tasks restarts.
fn attempt_count(job: &Job) -> u64 {
    let details =
        job.assignment.as_ref().and_then(|stored| AssignmentDetails::from_assignment(&stored.value).ok()?);
    details.map_or(0, |details| details.attempts.values().map(|attempt| u64::from(*attempt) + 1).sum())
}

/// Deletes a savepoint that the backup does not use.
pub(super) fn discard(path: &Path) {
    if savepoint::is_savepoint(path)
        && let Err(error) = dispose(path)
    {
        warn!(Growth, "cannot delete an unused savepoint of a backup: {error}");
    }
}

/// The path of the savepoint that the client has taken of a job, if the job still runs in that version.
pub(super) fn taken_savepoint(
    job: &SourceJob,
    taken: &BTreeMap<String, TakenSavepoint>,
    directory: &Path,
) -> Option<PathBuf> {
    let taken =
        taken.get(&job.id.to_string()).filter(|taken| Some(taken.version) == job.running_version())?;
    Some(savepoints_directory(directory).join(Path::new(&taken.name).file_name()?))
}

impl JobManagerHandle {
    /// What the client must do before a job can be saved. A job that is not running needs nothing.
    pub(super) fn pending_savepoint(
        &self,
        job: &SourceJob,
        taken: &BTreeMap<String, TakenSavepoint>,
        directory: &Path,
    ) -> BackupResult<Option<PendingSavepoint>> {
        let Some(version) = job.running_version() else { return Ok(None) };
        let attempts = taken.get(&job.id.to_string()).and_then(|taken| taken.attempts);
        let step = match (taken_savepoint(job, taken, directory), attempts) {
            (None, _) => Some(Step::Savepoint),
            (Some(path), Some(attempts)) => self.settle(job, &path, attempts)?,
            (Some(_), None) => None,
        };
        Ok(step.map(|step| PendingSavepoint {
            jobid: job.id.to_string(),
            name: job.spec.name.clone(),
            version,
            attempts: attempt_count(&job.documents),
            directory: savepoints_directory(directory),
            needs_checkpoint: matches!(step, Step::Checkpoint),
        }))
    }

    /// Removes the committables of the savepoint at `path` if the job has committed them.
    fn settle(&self, job: &SourceJob, path: &Path, attempts: u64) -> BackupResult<Option<Step>> {
        // `save_job` reports an unreadable savepoint.
        if !savepoint::read(path).is_ok_and(|manifest| has_pending_output(&manifest)) {
            return Ok(None);
        }

        let documents = self.read_job_documents(job.id)?.unwrap_or_default();
        // The job may have deleted that checkpoint already.
        let is_committed = restore_point(&documents, now_ms())
            .is_some_and(|latest| is_output_committed(path, &latest).unwrap_or(false));

        // A job stores its new attempts before they run, so this read follows that of the checkpoint.
        if attempt_count(&self.read_job_documents(job.id)?.unwrap_or_default()) != attempts {
            discard(path);
            return Ok(Some(Step::Savepoint));
        }
        if !is_committed {
            return Ok(Some(Step::Checkpoint));
        }
        remove_committed_output(path).map_err(|error| job.error(error))?;
        Ok(None)
    }
}
