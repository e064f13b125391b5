//! Resumes a job from its last checkpoint, with the same spec or a new one.
//!
//! A result is final, so an ended job is resumed as a new job. A job that has not ended keeps its id: it is
//! upgraded to its own spec.

use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{Job, JobKind, JobResult, JobSpec, JobState, JobStore, SubmitOutcome};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::{RECOVERY_PATH, RESET_EVENT_TIME};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::snapshot::event_time::EventTimeReset;
use streamkeeper_zookeeper::block_on;

use super::upgrades::fits_upgrade;
use crate::jobmanager::documents::desired::{self, UpgradeRequest};
use crate::jobmanager::documents::retained_spec::{for_rerun, inherit_restore_path, load};
use crate::jobmanager::documents::successors::{direct_successor, live_successor, superseding_job};
use crate::jobmanager::documents::{expiry, is_shadow_result, restore_point, stop_savepoint};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::leader::job::fallback::GRACE_PERIOD_MS;
use crate::jobmanager::submission::default_interval;
use crate::jobmanager::submission::submit::Sinks;
use crate::jobmanager::view::{CheckpointOutcome, JobView};
use crate::pending_output::{self, FirstCommitter};
use crate::tables::{TableMarker, plain};

const PARALLELISM_KEY: &str = "parallelism.default";

/// The outcome of a submission, and the path of the checkpoint that the job resumes from.
type Resumption = (SubmitOutcome, Option<String>);

/// The job that is to resume an ended one with a new spec.
struct Successor {
    spec: JobSpec,
    /// The ended job's spec, if it was retained.
    current: Option<JobSpec>,
    point: Option<CheckpointLocation>,
    /// The successor's graph, if it was checked against the checkpoint.
    graph: Option<JobGraph>,
}

impl JobManagerHandle {
    /// Reruns an ended job under the new `id`, from its stop's savepoint or its latest checkpoint, if any. The
    /// call is idempotent for the same `id`. `reset` is an optional value for the key that resets event time.
    /// `choice` is the key of the user's choice for its sinks. Also returns the notices about them.
    pub(crate) fn rerun_ended(
        &self,
        job: JobId,
        id: JobId,
        reset: Option<&str>,
        choice: Option<&str>,
        is_dry_run: bool,
    ) -> Result<(Resumption, Vec<String>)> {
        let documents = block_on(JobStore::new(self.cluster().clone()).get(&job.to_string()))?;
        let stop = documents.result.as_ref().and_then(|result| stop_savepoint::load(&result.value));
        let result = match (&documents.result, &stop) {
            (Some(result), Some(stop)) if !stop.is_drained => &result.value,
            _ => resumable_result(job, &documents)?,
        };
        let Some(mut spec) = load(result) else {
            let reason =
                format!("its script was not retained: resume it with `streamkeeper upgrade {job} -f FILE`");
            return Err(Error::invalid_job(result.name.clone(), reason));
        };

        // Even a successor that has ended has written rows that follow the savepoint of a stop.
        let later = if stop.is_some() { self.direct_successor_of(&job.to_string())? } else { None };
        if let Some(successor) =
            self.successor_of(job)?.or(later).filter(|successor| *successor != id.to_string())
        {
            let reason = format!("it was resumed as job {successor}: continue with that job");
            return Err(Error::invalid_job(result.name.clone(), reason));
        }
        spec.details.reruns = Some(job.to_string());

        let checkpoint = restore_point(&documents, now_ms()).map(|point| point.path());
        let restore_path = stop.map(|stop| stop.path).or(checkpoint).map(|path| path.display().to_string());
        if restore_path.is_none() && result.checkpoint.latest().is_some() {
            return Err(state_deleted_error(result));
        }
        if restore_path.is_some() || reset.is_some() {
            set_reset(&mut spec, reset);
        }
        spec.configuration.extend(choice.map(|key| (key.to_owned(), true.to_string())));
        let spec = for_rerun(spec, restore_path.as_deref());
        let submitted = if is_dry_run {
            self.check_submission(id, spec, &[])?
        } else {
            self.supersede_backfills(job)?;
            self.submit_or_find(id, spec)?
        };
        Ok(((submitted.outcome, restore_path), submitted.warnings))
    }

    /// Restarts a job that has not ended, as the upgrade `id`.
    ///
    /// # Errors
    /// [`Error::StillRuns`] if the job is healthy, and its event time is not to be reset.
    pub(crate) fn rerun_in_place(&self, job: JobId, id: &str, reset: Option<&str>) -> Result<()> {
        let store = JobStore::new(self.cluster().clone());
        let (Some(view), Some(spec)) = (self.job(job)?, block_on(store.get(&job.to_string()))?.spec) else {
            return Err(Error::StillRuns(job));
        };
        if view.upgrade.as_ref().is_some_and(|last| last.id == id) {
            return Ok(());
        }

        let current = spec.value;
        let mut spec = current.clone();
        let is_supported = !view.is_query && plain::table_of(&spec).is_none() && fits_upgrade(&spec);
        if !is_supported || (reset.is_none() && is_healthy(&view)) {
            return Err(Error::StillRuns(job));
        }
        if view.upgrade.as_ref().is_some_and(|last| !last.has_ended() && last.restored.is_none()) {
            let reason =
                "an upgrade is in progress: wait for it, or replace it with another upgrade".to_owned();
            return Err(Error::invalid_job(spec.name, reason));
        }

        set_reset(&mut spec, reset);
        let request =
            UpgradeRequest { id: id.to_owned(), spec, parallelism: 0, savepoint_directory: PathBuf::new() };
        let change = |details| {
            desired::with_upgrade_request(details, &request, Some(&current), view.wanted_parallelism)
        };
        Ok(block_on(store.desire_of_running(&job.to_string(), change))?)
    }

    /// Resumes a failed or cancelled job with a new spec, under the new `id`. Idempotent for the same `id`.
    ///
    /// # Errors
    /// As [`Self::upgrade`] and [`Self::rerun`].
    pub(crate) fn upgrade_ended(&self, job: JobId, id: JobId, wanted: UpgradeRequest) -> Result<Resumption> {
        let Successor { spec, current, point, graph } = self.plan_successor(job, &id.to_string(), wanted)?;
        if let (Some(current), Some(point), Some(graph)) = (&current, &point, &graph) {
            let fail = |reason: String| Error::invalid_job(spec.name.clone(), reason);
            let storage = CheckpointStorage::directory(&point.directory, &point.chain_id);
            let storage = storage.map_err(|error| fail(error.to_string()))?;
            let plan_current = || Ok(self.planner.take_plan(current)?.graph);
            pending_output::commit(&storage, point.checkpoint, graph, &plan_current, FirstCommitter::Next)
                .map_err(fail)?;
        }

        let sinks =
            if is_decided(current.as_ref(), point.as_ref()) { Sinks::Decided } else { Sinks::Undecided };
        let restore_path = point.map(|point| point.path().display().to_string());
        let spec = if restore_path.is_some() { for_rerun(spec, restore_path.as_deref()) } else { spec };
        Ok((self.submit_job(id, spec, sinks)?.outcome, restore_path))
    }

    /// Makes the checks of [`Self::upgrade_ended`], and changes nothing.
    pub(crate) fn check_resumption(&self, job: JobId, wanted: UpgradeRequest) -> Result<()> {
        let id = wanted.id.clone();
        let Successor { spec, current, point, .. } = self.plan_successor(job, &id, wanted)?;
        if is_decided(current.as_ref(), point.as_ref()) {
            return Ok(());
        }

        let restore_path = point.map(|point| point.path().display().to_string());
        let spec = if restore_path.is_some() { for_rerun(spec, restore_path.as_deref()) } else { spec };
        self.try_submission(id.parse().unwrap_or_else(|_| JobId::random()), spec, Sinks::Previewed(&[]))
            .map(drop)
    }

    fn plan_successor(&self, job: JobId, id: &str, wanted: UpgradeRequest) -> Result<Successor> {
        let store = JobStore::new(self.cluster().clone());
        let documents = block_on(store.get(&job.to_string()))?;
        let result = resumable_result(job, &documents)?;
        let fail = |reason: String| Error::invalid_job(result.name.clone(), reason);
        if expiry::has_expired(result, now_ms()) {
            return Err(state_deleted_error(result));
        }
        if wanted.spec.role().is_table() {
            return Err(fail(format!("job {job} does not refresh a materialized table")));
        }
        if let Some(successor) = self.successor_of(job)?.filter(|successor| successor != id) {
            return Err(fail(format!("it was resumed as job {successor}: upgrade that job")));
        }

        let current = load(result);
        let mut spec = self.resolve_upgrade(&store, &job.to_string(), wanted.spec, current.as_ref())?;
        spec.parallelism = if wanted.parallelism > 0 { wanted.parallelism } else { result.parallelism };
        if wanted.parallelism == 0
            && let Some(parallelism) =
                current.as_ref().and_then(|current| current.configuration.get(PARALLELISM_KEY))
        {
            spec.configuration.insert(PARALLELISM_KEY.to_owned(), parallelism.clone());
        }
        spec.details.resumes = Some(job.to_string());
        spec.details.reruns = None;
        {
            let _deletion_guard = self.files().block_deletion();
            self.admit_files(&mut spec, current.as_ref())?;
        }

        let point = restore_point(&documents, now_ms());
        let mut graph = None;
        // Without the old spec, only the submission can derive the plan and the key groups from the checkpoint.
        match (&current, &point) {
            (None, _) => {}
            (Some(current), None) => inherit_restore_path(&mut spec, current),
            (Some(_), Some(_)) => {
                default_interval::apply(self.planner(), &mut spec)?;
                let next = self
                    .planner
                    .plan(&spec)
                    .map_err(|error| Error::invalid_job(result.name.clone(), error))?;
                let allow = next.settings.allow_non_restored_state;
                self.check_state(&store, &job.to_string(), &next.graph, allow)?.map_err(fail)?;
                graph = Some(next.graph);
            }
        }
        Ok(Successor { spec, current, point, graph })
    }

    /// The id of the job as which an upgrade or a rerun has resumed `job`, if it is live or has made progress.
    pub(crate) fn successor_of(&self, job: JobId) -> Result<Option<String>> {
        // The cached documents may lack a successor that was submitted a moment ago.
        let jobs = block_on(JobStore::new(self.cluster().clone()).list())?;
        let job = job.to_string();
        Ok(live_successor(&jobs, &job).or_else(|| superseding_job(&jobs, &job)).map(str::to_owned))
    }

    /// The warning about the event time at which a job would resume from its last checkpoint.
    pub(crate) fn event_time_warning(
        &self,
        job: JobId,
        reset: Option<EventTimeReset>,
    ) -> Result<Option<String>> {
        let read = |directory: &Path, chain_id: &str, checkpoint| {
            let storage = CheckpointStorage::directory(directory, chain_id)?;
            storage.event_time_warning(checkpoint, reset, now_ms())
        };
        let warning =
            self.read_latest_checkpoint(&JobStore::new(self.cluster().clone()), &job.to_string(), read)?;
        // The restore reports an unreadable checkpoint.
        Ok(warning.unwrap_or_default().flatten())
    }

    /// The spec with which an ended job can be resumed.
    pub(crate) fn retained_spec(&self, job: &str) -> Result<Option<JobSpec>> {
        let documents = block_on(JobStore::new(self.cluster().clone()).get(job))?;
        Ok(documents.result.and_then(|result| load(&result.value)))
    }

    /// The savepoint with which a job was stopped.
    pub(crate) fn savepoint_of_stop(&self, job: &str) -> Result<Option<PathBuf>> {
        let jobs = self.job_documents()?;
        Ok(jobs.and_then(|jobs| Some(stop_savepoint::load(&jobs.job(job)?.result.as_ref()?.value)?.path)))
    }

    /// The id of the job that has continued an ended one, whether or not it still runs.
    pub(crate) fn direct_successor_of(&self, job: &str) -> Result<Option<String>> {
        let Some(jobs) = self.job_documents()? else { return Ok(None) };
        Ok(direct_successor(&jobs, job).or_else(|| superseding_job(&jobs, job)).map(str::to_owned))
    }

    /// When the checkpoints of an ended job expire, in milliseconds since 1970.
    pub(crate) fn checkpoint_expiry_ms(&self, job: &str) -> Result<Option<u64>> {
        let jobs = self.job_documents()?;
        Ok(jobs.and_then(|jobs| expiry::load(&jobs.job(job)?.result.as_ref()?.value)))
    }
}

/// Whether the upgrade has decided on the sinks. Without the `current` spec, only the checkpoint describes them. And
/// the sinks may have moved on since a state that the job has never restored. The submission then decides.
fn is_decided(current: Option<&JobSpec>, point: Option<&CheckpointLocation>) -> bool {
    current.is_some_and(|current| point.is_some() || !current.configuration.contains_key(RECOVERY_PATH))
}

/// The result of a job that can be resumed as a new one.
fn resumable_result(job: JobId, documents: &Job) -> Result<&JobResult> {
    let Some(result) = documents.result.as_ref().map(|result| &result.value) else {
        return Err(Error::StillRuns(job));
    };
    let reason = if stop_savepoint::load(result).is_some_and(|savepoint| savepoint.is_drained) {
        "it was drained, so its event time has ended: start it anew with `streamkeeper run`".to_owned()
    } else if result.state == JobState::Finished {
        "it finished successfully, so there is nothing to rerun".to_owned()
    } else if is_shadow_result(result) {
        "it is the shadow job of a backfill: to backfill again, upgrade the job that writes the sinks"
            .to_owned()
    } else if result.kind != JobKind::Sql {
        "it is a compiled program: restart it with --from-checkpoint".to_owned()
    } else if let Some(TableMarker { table, .. }) = load(result).as_ref().and_then(TableMarker::of) {
        format!("resume it with ALTER MATERIALIZED TABLE {table} RESUME")
    } else {
        return Ok(result);
    };
    Err(Error::invalid_job(result.name.clone(), reason))
}

fn state_deleted_error(result: &JobResult) -> Error {
    let reason =
        "it has ended, and its checkpoints are no longer retained: start it anew with `streamkeeper run`";
    Error::invalid_job(result.name.clone(), reason)
}

/// Sets the reset of event time. The one with which the job was submitted must not be repeated.
fn set_reset(spec: &mut JobSpec, reset: Option<&str>) {
    spec.configuration.remove(RESET_EVENT_TIME);
    spec.configuration.extend(reset.map(|value| (RESET_EVENT_TIME.to_owned(), value.to_owned())));
}

/// Whether a job runs, has not failed since its last checkpoint, and is not struggling with the next one.
fn is_healthy(job: &JobView) -> bool {
    let checkpointed_ms = job.history.latest_completed().map(|checkpoint| checkpoint.triggered_ms);
    let has_failed = job.failures.entries.back().map(|failure| failure.at_ms) > checkpointed_ms;
    let is_stuck = job.history.checkpoints.back().is_some_and(|latest| match latest.outcome {
        CheckpointOutcome::Completed(_) => false,
        CheckpointOutcome::Failed(..) => true,
        CheckpointOutcome::InProgress => now_ms().abs_diff(latest.triggered_ms) >= GRACE_PERIOD_MS,
    });
    job.state != JobState::Restarting && !has_failed && !is_stuck
}
