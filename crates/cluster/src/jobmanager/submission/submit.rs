//! Checks a submitted job, and stores it. A dry run makes the same checks, and omits only the last step.

use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_cluster_scheduler::scaling::settings::ScalingSettings;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{JobKind, JobSpec, JobStore, SubmitOutcome};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::location::{RestoreSource, find};
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::{RECOVERY_PATH, parse_directory};
use streamkeeper_dataflow::job::{check_not_drained, check_restorable_from};
use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_zookeeper::block_on;

use super::claims::Claims;
use super::default_interval;
use super::key_groups;
use super::restore_refusals::state_refusal;
use crate::chain_owner::ChainOwner;
use crate::checkpoint_location::JobCheckpointLocation;
use crate::job_files::content::PackedFile;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::pipelines::abandoned;
use crate::plan_version;
use crate::planner::JobPlan;
use crate::sealed;
use crate::spec_details::event_time_reset;

/// The outcome of a job's submission.
#[derive(Debug)]
pub struct Submitted {
    /// The job that runs: the submitted one, or the live job that it repeats.
    pub job: JobId,
    /// Whether the job is new.
    pub outcome: SubmitOutcome,
    /// The notices about the job's sinks.
    pub warnings: Vec<String>,
}

impl Submitted {
    fn repetition_of(job: JobId) -> Self {
        Self { job, outcome: SubmitOutcome::AlreadyThere, warnings: Vec::new() }
    }
}

/// Whether the start decision has been applied to a job that is being submitted.
#[derive(Clone, Copy)]
pub(crate) enum Sinks<'a> {
    /// The job is only checked, as if the jobs with these ids had ended.
    Previewed(&'a [String]),
    /// Like `Previewed`, with the options of a remedy that the user may be offered.
    Remedied(&'a [String]),
    Undecided,
    /// Like `Undecided`, but the checkpoint that the job restores is [abandoned].
    Abandoned,
    /// An upgrade has compared it with the job that it resumes.
    Decided,
}

impl<'a> Sinks<'a> {
    pub(crate) fn is_dry_run(self) -> bool {
        matches!(self, Self::Previewed(_) | Self::Remedied(_))
    }

    pub(crate) fn replaced_jobs(self) -> &'a [String] {
        if let Self::Previewed(jobs) | Self::Remedied(jobs) = self { jobs } else { &[] }
    }
}

fn restore_path(spec: &JobSpec) -> Option<PathBuf> {
    // Planning reports an invalid path.
    parse_directory(spec.configuration.get(RECOVERY_PATH)?).ok()
}

impl JobManagerHandle {
    /// Validates a job by planning it, and stores it in ZooKeeper. Resubmitting the same job with the same id
    /// is idempotent, and the outcome reports it.
    ///
    /// # Errors
    /// [`Error::InvalidJob`] if planning fails; [`Error::Coordination`] if another job has the id, or the job
    /// has ended.
    pub fn submit(&self, job: JobId, spec: JobSpec) -> Result<SubmitOutcome> {
        self.submit_or_find(job, spec).map(|submitted| submitted.outcome)
    }

    /// Like [`Self::submit`], for a user's job, which may repeat a live job that has its name but another id.
    ///
    /// # Errors
    /// As [`Self::submit`], and [`Error::InvalidJob`] if a different live job has its name, or any live job
    /// has its state, or one of its replication slots or transactional id prefixes; [`Error::Resumable`] if it
    /// would repeat the output of an ended job.
    pub fn submit_or_find(&self, job: JobId, spec: JobSpec) -> Result<Submitted> {
        self.submit_job(job, spec, Sinks::Undecided)
    }

    /// Makes the checks of [`Self::submit_or_find`], as if the `replaced_jobs` had ended. Changes nothing.
    pub(crate) fn check_submission(
        &self,
        job: JobId,
        spec: JobSpec,
        replaced_jobs: &[String],
    ) -> Result<Submitted> {
        self.submit_job(job, spec, Sinks::Previewed(replaced_jobs))
    }

    pub(crate) fn submit_job(&self, job: JobId, spec: JobSpec, sinks: Sinks<'_>) -> Result<Submitted> {
        let submitted = self.try_submission(job, spec.clone(), sinks);
        submitted.map_err(|error| self.with_submission_remedies(error, job, &spec, sinks.replaced_jobs()))
    }

    /// Like [`Self::submit_job`], but a refusal has no remedies.
    pub(crate) fn try_submission(&self, job: JobId, spec: JobSpec, sinks: Sinks<'_>) -> Result<Submitted> {
        let store = JobStore::new(self.cluster().clone());
        let existing = self.stored_spec(job)?;
        let _deletion_guard = self.files().block_deletion();
        let (mut spec, local_files) = self.complete_submission(spec)?;
        let settled = self.settle_defaults(&mut spec, existing.as_ref());
        // The savepoint from which the running job has started may be gone, and the planning needs it.
        let claims = Claims::of_spec(&spec).replacing(sinks.replaced_jobs());
        if let Some(running) = self.check_claims(job, &spec, &claims)? {
            return Ok(Submitted::repetition_of(running));
        }
        settled?;
        let plan = self.plan_submission(&mut spec, existing.as_ref())?;
        let fail = |reason: String| Error::invalid_job(spec.name.clone(), reason);
        let JobPlan { graph, settings, .. } = &plan;
        ScalingSettings::check(&spec.configuration).map_err(fail)?;

        // A compiled program plans its SQL before it knows whether it recovers a job.
        if spec.kind == JobKind::Program
            && settings.recovery_path.is_none()
            && let Some(info) = graph.plan_info()
            && let Err(error) = PlanRecord::default().moved_to(info.record.version)
            && self.read_job_documents(job)?.is_none()
        {
            return Err(fail(error.to_string()));
        }

        let resets_event_time = event_time_reset(&spec).is_some();
        if let Some(path) = &settings.recovery_path
            && let Err(reason) = check_restorable_from(graph, path, settings.allow_non_restored_state)
                .and_then(|()| if resets_event_time { Ok(()) } else { check_not_drained(path) })
                .map_err(|error| error.to_string())
                .and_then(|()| if settings.claim { check_claim(&store, path) } else { Ok(()) })
            // An existing job may already have claimed and deleted its savepoint.
            && self.read_job_documents(job)?.is_none()
        {
            return Err(match state_refusal(&plan, path) {
                Some(refusal) => Error::refused_job(spec.name, refusal),
                None => fail(reason),
            });
        }

        if let (Sinks::Abandoned, Some(path)) = (sinks, &settings.recovery_path) {
            let ending = self.planner.take_plan(&spec).map_err(|error| fail(error.to_string()))?;
            abandoned::end_job(&ending.graph, path).map_err(|error| fail(error.to_string()))?;
        }

        // The decision on a restored job has the more precise refusal: it names the sink that is still written.
        let claims = self.claims_of(&spec, &plan)?.replacing(sinks.replaced_jobs());
        if settings.recovery_path.is_none()
            && let Some(running) = self.check_claims(job, &spec, &claims)?
        {
            return Ok(Submitted::repetition_of(running));
        }
        let warnings = match sinks {
            Sinks::Decided => Vec::new(),
            _ => self.decide_submission(job, &mut spec, &plan, sinks)?,
        };
        self.check_ended_claims(job, &spec, &claims)?;
        if sinks.is_dry_run() {
            let running = self.check_claims(job, &spec, &claims)?;
            return Ok(running
                .map_or(Submitted { job, outcome: SubmitOutcome::New, warnings }, Submitted::repetition_of));
        }

        // Store the files again: if this is a standby, the leader may have deleted them during planning.
        self.files().add(&local_files)?;
        if spec.submitted_ms == 0 {
            spec.submitted_ms = u64::try_from(now_ms()).unwrap_or(0);
        }

        let outcome = match self.store_claiming(job, &spec, &claims) {
            Ok((running, _)) if running != job => return Ok(Submitted::repetition_of(running)),
            // The stored spec may be the same, but encrypted with another key or not at all.
            Err(Error::Coordination(CoordinationError::JobExists { .. }))
                if self.stored_spec(job)?.is_some_and(|stored| sealed::is_same_job(&stored, &spec)) =>
            {
                SubmitOutcome::AlreadyThere
            }
            stored => stored?.1,
        };

        if settings.recovery_path.is_some() {
            // The job may inherit the repair of a failed takeover.
            self.revisit_intents(IntentKind::Backfill);
        }

        self.announce_submission(job, spec.name);
        Ok(Submitted { job, outcome, warnings })
    }

    /// The spec of a job that has not ended.
    fn stored_spec(&self, job: JobId) -> Result<Option<JobSpec>> {
        Ok(self.read_job_documents(job)?.and_then(|documents| documents.spec).map(|spec| spec.value))
    }

    /// Adds the cluster's settings and the job's files to a submitted spec. Also returns the files that were read on
    /// this host.
    pub(super) fn complete_submission(&self, spec: JobSpec) -> Result<(JobSpec, Vec<PackedFile>)> {
        let pinned_plan = plan_version::pinned(&spec);
        let mut spec = self.planner.resolve(spec);
        sealed::check_job(&spec, self.planner())?;
        self.files().claim_uploads(&spec);
        let local_files = self.admit_files(&mut spec, None)?;
        plan_version::store_initial(&mut spec, pinned_plan);
        Ok((spec, local_files))
    }

    /// Chooses the plan version and the checkpoint interval of a submitted job. `existing` is the stored job of its
    /// id. Even after an error, the spec can be compared with those of running jobs.
    pub(super) fn settle_defaults(&self, spec: &mut JobSpec, existing: Option<&JobSpec>) -> Result<()> {
        let inherited = self.inherit_plan(spec, existing, restore_path(spec).as_deref());
        // A repeated submission must equal the stored one, which an earlier release may have accepted.
        if existing.is_some_and(default_interval::is_unset) {
            return inherited;
        }
        inherited.and(default_interval::apply(&self.planner, spec))
    }

    /// Gives a submitted job the plan version and the decisions that its state requires.
    fn inherit_plan(
        &self,
        spec: &mut JobSpec,
        existing: Option<&JobSpec>,
        path: Option<&Path>,
    ) -> Result<()> {
        if !plan_version::is_versioned(spec) || plan_version::pinned(spec).is_some() {
            return Ok(());
        }
        let name = spec.name.clone();
        let state_plan = match (existing, path) {
            // An existing job no longer needs the savepoint that it started from.
            (Some(stored), _) => Some(plan_version::plan_record(stored)),
            (None, Some(path)) => {
                plan_version::plan_at_path(&self.planner, &default_interval::trial_spec(spec), path)
                    .map_err(|error| Error::invalid_job(name.clone(), error))?
            }
            (None, None) => Some(PlanRecord::default()),
        };
        let Some(state_plan) = state_plan else { return Ok(()) };
        plan_version::inherit(spec, &state_plan).map_err(|error| Error::invalid_job(name, error.to_string()))
    }

    /// Plans a submitted job whose defaults are settled, and stores the decisions in the spec.
    pub(super) fn plan_submission(&self, spec: &mut JobSpec, existing: Option<&JobSpec>) -> Result<JobPlan> {
        let name = spec.name.clone();
        let invalid = |error| Error::invalid_job(name.clone(), error);
        let mut plan = key_groups::plan_submission(&self.planner, spec, existing).map_err(invalid)?;
        // The job's statements can set another restore path.
        if plan.settings.recovery_path != restore_path(spec) {
            self.inherit_plan(spec, existing, plan.settings.recovery_path.as_deref())?;
            plan = key_groups::plan_submission(&self.planner, spec, existing).map_err(invalid)?;
        }
        self.planner.read_config(spec, &plan).map_err(|error| invalid(error.reason))?;
        plan_version::store_planned(spec, &plan.graph);
        Ok(plan)
    }
}

/// Checks that the snapshot at `path` can be claimed. A checkpoint cannot be claimed while its own job may
/// still need it.
fn check_claim(store: &JobStore, path: &Path) -> std::result::Result<(), String> {
    let Ok(RestoreSource::Checkpoint(checkpoint)) = find(path) else { return Ok(()) };
    let in_use = |user: &str| {
        Err(format!(
            "checkpoint {} cannot be claimed: {user} has not ended, and may need it; start without \
             --claim (execution.state-recovery.claim-mode), which leaves it untouched",
            path.display()
        ))
    };

    if checkpoint.is_of_a_run() {
        let is_alive = CheckpointStorage::directory(&checkpoint.directory, &checkpoint.chain_id)
            .and_then(|run| run.has_live_owner());
        return if is_alive.map_err(|error| error.to_string())? {
            in_use("the run that wrote it")
        } else {
            Ok(())
        };
    }

    let location = JobCheckpointLocation { directory: checkpoint.directory, chain_id: checkpoint.chain_id };
    let owner = ChainOwner::read(&location)
        .map_err(|error| format!("cannot read the owner of {}: {error}", path.display()))?;
    // Earlier releases wrote no owner file, and named each checkpoint chain after its job.
    let Ok(id) = owner.as_ref().map_or(&location.chain_id, |owner| &owner.job).parse::<JobId>() else {
        return Ok(());
    };

    let result = match block_on(store.get(&id.to_string())) {
        Ok(job) if job.result.is_none() => return in_use(&format!("job {id}")),
        Ok(job) => job.result.map(|result| result.value),
        Err(CoordinationError::NoJob { .. }) => None,
        Err(error) => return Err(error.to_string()),
    };

    // Also check the job's result, because the owner file is marked as ended only after the result is
    // written.
    let has_result =
        |owner: &ChainOwner| result.as_ref().is_some_and(|result| result.submitted_ms == owner.submitted_ms);
    match owner {
        Some(owner) if !owner.has_ended && !has_result(&owner) => {
            in_use(&format!("job {id} of the cluster at {}", owner.cluster))
        }
        _ => Ok(()),
    }
}
