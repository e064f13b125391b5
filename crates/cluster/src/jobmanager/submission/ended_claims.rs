//! Keeps a new job from repeating the output of an ended job of its name, while that one can be resumed.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::resumable::{Interface, ResumableJob};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{Job, JobSpec, JobState, JobStore};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::storage::MANIFEST_FILE;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_dataflow::job::open;
use streamkeeper_dataflow::snapshot::manifest::StoredPlan;
use streamkeeper_dataflow::snapshot::sink_results::{SinkResult, respell_sinks};
use streamkeeper_files::disk;
use streamkeeper_zookeeper::block_on;

use super::claims::{Claims, is_same_table};
use crate::jobmanager::documents::successors::direct_successor;
use crate::jobmanager::documents::{current_spec, expiry, restore_point, stop_savepoint};
use crate::jobmanager::handle::JobManagerHandle;

/// An ended job that has had state, and has not read all its input.
struct EndedJob {
    id: JobId,
    ended_ms: u64,
    /// The checkpoint or savepoint from which the job would resume, unless it can no longer be resumed.
    state: Option<PathBuf>,
    /// Whether the job was stopped with a savepoint.
    is_stopped: bool,
    spec: Option<JobSpec>,
}

impl EndedJob {
    fn of(id: JobId, documents: &Job) -> Option<Self> {
        let result = &documents.result.as_ref()?.value;
        let spec = current_spec(documents);
        let savepoint = stop_savepoint::load(result);
        let is_stopped = savepoint.is_some();
        let state = match savepoint {
            Some(savepoint) => {
                (!savepoint.is_drained && !is_deleted(&savepoint.path)).then_some(savepoint.path)
            }
            None if result.state == JobState::Finished => return None,
            None if result.checkpoint.latest().is_some() || expiry::load(result).is_some() => {
                restore_point(documents, now_ms()).map(|point| point.path()).filter(|path| !is_deleted(path))
            }
            // A job without a checkpoint of its own resumes from the state that it has restored.
            None => Some(spec.as_ref()?.configuration.get(RECOVERY_PATH)?.into()),
        };
        Some(Self { id, ended_ms: result.ended_ms, state, is_stopped, spec })
    }
}

/// The checkpoint or savepoint from which an ended job would resume.
pub(crate) fn resumable_state(documents: &Job) -> Option<PathBuf> {
    EndedJob::of(JobId([0; 16]), documents)?.state
}

/// Whether a checkpoint or savepoint is known to be gone. Storage that does not respond may still have it.
fn is_deleted(path: &Path) -> bool {
    disk::try_is_file(&path.join(MANIFEST_FILE)).is_ok_and(|exists| !exists)
}

/// Whether the state at `path` shows that its job has written none of the `sinks`. This needs no plan, which may be
/// impossible once the job's other tables are gone.
fn has_other_sinks(path: &Path, sinks: &[SinkResult]) -> bool {
    // An unreadable state shows nothing, so the job's plan decides.
    let Some(StoredPlan { mut results, .. }) =
        open(path).ok().and_then(|(_, manifest)| StoredPlan::from_manifest(&manifest))
    else {
        return false;
    };
    respell_sinks(&mut results, sinks);
    !results.is_empty() && !results.iter().any(|theirs| sinks.iter().any(|ours| is_same_table(ours, theirs)))
}

impl JobManagerHandle {
    /// Rejects a job that would write the output of an ended one again, while that one can be resumed.
    pub(crate) fn check_ended_claims(&self, job: JobId, spec: &JobSpec, claims: &Claims) -> Result<()> {
        let sinks = &claims.restarted_sinks;
        if sinks.is_empty() {
            return Ok(());
        }
        let ids = block_on(JobStore::new(self.cluster().clone()).ids())?.ids;
        // The store compares a job that is submitted again under its id.
        if ids.contains(&job.to_string()) {
            return Ok(());
        }

        let mut ended = self.ended_jobs(&ids, &spec.name)?;
        ended.retain(|ended| ended.state.as_ref().is_none_or(|state| !has_other_sinks(state, sinks)));
        ended.sort_by_key(|ended| Reverse(ended.ended_ms));
        let candidate_count =
            ended.iter().rposition(|ended| ended.state.is_some()).map_or(0, |last| last + 1);

        // Only the latest writer counts, because a job that has started over replaces the earlier ones.
        let latest_writer = ended[..candidate_count]
            .iter()
            .find(|ended| ended.spec.as_ref().is_none_or(|theirs| self.shares_output(spec, sinks, theirs)));
        match latest_writer {
            Some(ended) if ended.state.is_some() => Err(Error::Resumable(ResumableJob {
                name: spec.name.clone(),
                id: ended.id,
                is_stopped: ended.is_stopped,
                can_rerun: ended.spec.is_some(),
                is_mirror: spec.role().is_pipeline(),
                interface: Interface::Sql,
            })),
            _ => Ok(()),
        }
    }

    /// Those of the jobs `ids` that have ended under this name, and that no other job has continued.
    fn ended_jobs(&self, ids: &[String], name: &str) -> Result<Vec<EndedJob>> {
        let cached = self.job_documents()?.unwrap_or_default();
        let mut ended = Vec::new();
        for id in ids {
            let Ok(job) = id.parse::<JobId>() else { continue };
            let documents = match cached.job(id) {
                Some(known) if known.result.is_some() => Some(known.clone()),
                Some(known) if known.spec.as_ref().is_some_and(|live| live.value.name != name) => None,
                // The cache may lack the result of a job that has ended a moment ago.
                _ => self.read_job_documents(job)?.map(Arc::new),
            };
            if let Some(documents) = documents
                && documents.result.as_ref().is_some_and(|result| result.value.name == name)
                && let Some(job) = EndedJob::of(job, &documents)
                && direct_successor(&cached, id).is_none()
            {
                ended.push(job);
            }
        }
        Ok(ended)
    }
}
