//! Upgrades each [pipeline job](crate::pipeline) when its controller has a new version.
//!
//! Each job has its own thread, so that an unresponsive database delays no other pipeline.
//!
//! Invariants: all durable state is in the job's spec, so a new leader simply checks again. No check waits for a
//! version that is blocked, restarts, or has stalled.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::Value;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{Job, JobRole, JobSpec, JobState};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::poll::poll_until;
use streamkeeper_dataflow::config::Choice;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_diagnostics::{CodedError, warn};

use super::status::{
    bad_values, has_checkpoint, is_blocked, is_on_trial, is_restarting, snapshot_progress, source_tables,
};
use crate::jobmanager::documents::desired::{
    UpgradeRequest, UpgradeState, last_upgrade, stored_upgrade_status, upgrade_request,
};
use crate::jobmanager::documents::{current_spec, restore_point, retained_spec};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::view::JobView;
use crate::pipeline::{PipelineAction, PipelineController, PipelineJob, RevisionCause};
use crate::plan_version::generations;
use crate::sealed::open_pipeline;

/// A job that has failed this recently is resumed if its source's schema has changed, which may be the cause.
/// The period must outlast an outage of the source, the target or the leader.
const RESUME_PERIOD_MS: u64 = 24 * 3_600_000;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A version has failed if it restarts this often before its first checkpoint.
const MAX_FAILED_STARTS: u32 = 3;
/// How long checks wait for the first checkpoint of a version whose snapshots make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a user's request waits for an upgrade that is in progress.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The threads that follow the pipeline jobs.
#[derive(Default)]
pub(crate) struct PipelineSupervisor {
    /// Each job's thread, and whether it was started after the job had failed.
    threads: BTreeMap<JobId, (JoinHandle<()>, bool)>,
}

pub(crate) fn is_pipeline(spec: &JobSpec) -> bool {
    spec.role().is_pipeline() && !generations(spec).is_shadow()
}

fn needs_controller(job: &Job) -> bool {
    let Some(result) = job.result.as_ref().map(|result| &result.value) else {
        return job.spec.as_ref().is_some_and(|spec| is_pipeline(&spec.value));
    };
    result.state == JobState::Failed
        && now_ms().unsigned_abs().abs_diff(result.ended_ms) < RESUME_PERIOD_MS
        && retained_spec::load(result).is_some_and(|spec| is_pipeline(&spec))
}

impl PipelineSupervisor {
    pub(crate) fn has_threads(&self) -> bool {
        !self.threads.is_empty()
    }

    /// Starts the missing threads.
    pub(crate) fn check(&mut self, handle: &JobManagerHandle) -> Result<()> {
        let Some(jobs) = handle.job_documents()? else { return Ok(()) };
        self.threads.retain(|id, (thread, is_for_failure)| {
            !thread.is_finished() || (*is_for_failure && jobs.job(&id.to_string()).is_some())
        });

        handle.pipelines.retain(|id| jobs.job(&id.to_string()).is_some());

        for (id, documents) in jobs.jobs() {
            let Ok(job) = id.parse::<JobId>() else { continue };
            if let Some((thread, is_for_failure)) = self.threads.get(&job) {
                // A long check interval must not delay the thread that resumes the job.
                if !is_for_failure && documents.result.is_some() {
                    thread.thread().unpark();
                }
                continue;
            }
            if !needs_controller(documents) {
                continue;
            }

            let handle = handle.clone();
            let has_failed = documents.result.is_some();
            let follow = move || handle.follow_pipeline(job, has_failed);
            let thread =
                std::thread::Builder::new().name("pipeline".into()).spawn(follow).map_err(Error::Thread)?;
            self.threads.insert(job, (thread, has_failed));
        }
        Ok(())
    }
}

impl JobManagerHandle {
    /// Whether a live job was started from a pipeline.
    pub(crate) fn runs_pipeline(&self, job: &str) -> Result<bool> {
        let jobs = self.job_documents()?;
        let spec = jobs.as_ref().and_then(|jobs| jobs.job(job)?.spec.as_ref());
        Ok(spec.is_some_and(|spec| is_pipeline(&spec.value)))
    }

    pub(crate) fn problems_of_pipeline(&self, job: JobId) -> Vec<String> {
        self.pipelines.problems().remove(&job.to_string()).flatten().unwrap_or_default()
    }

    /// The problems of each pipeline job by id, or `None` for a job that this leader has not checked yet.
    pub(crate) fn problems_of_pipelines(&self) -> BTreeMap<String, Option<Vec<String>>> {
        self.pipelines.problems()
    }

    /// Checks a live job until it ends, or a failed job until one check has succeeded.
    fn follow_pipeline(&self, job: JobId, has_failed: bool) {
        let Ok(mut controller) = self.planner().sql().map(|sql| sql.pipeline_controller()) else { return };
        let entry = self.pipelines.entry(job);
        let mut delay = Duration::ZERO;
        while matches!(self.leadership(), Ok((true, _)))
            && let Ok(Some(jobs)) = self.job_documents()
            && let Some(documents) = jobs.job(&job.to_string())
            && documents.result.is_some() == has_failed
            && needs_controller(documents)
        {
            if self.postpones_check(job, documents).unwrap_or(true) {
                std::thread::park_timeout(POLL_INTERVAL);
                continue;
            }

            let step_guard = entry.step_lock.lock();
            let checked = if has_failed {
                self.resume_pipeline(job, &mut *controller)
            } else {
                self.check_pipeline(job, documents, &mut *controller)
            };
            drop(step_guard);

            // A rollback has made this check obsolete, and the job may fail until the next one.
            if !has_failed && !matches!(checked, Ok(true)) && self.has_other_version(job, documents) {
                continue;
            }

            let mut problems = controller.problems();
            let mut error = checked.as_ref().err().map(|error| match error {
                Error::InvalidJob { reason, .. } => reason.to_string(),
                other => other.to_string(),
            });
            let is_upgraded = matches!(checked, Ok(true));
            // Back off after an attempt that has failed, because each one interrupts the job.
            let setback = last_upgrade(documents)
                .filter(|last| is_upgraded && last.has_ended() && last.state != UpgradeState::Completed);
            delay = if error.is_some() || setback.is_some() {
                (delay * 2 + controller.interval()).min(MAX_RETRY_DELAY)
            } else {
                Duration::ZERO
            };
            // The problem of a paused table explains a rollback better.
            if let Some(last) =
                setback.filter(|last| last.state == UpgradeState::Refused || problems.is_empty())
            {
                error = last.reason;
            }
            problems.extend(error.map(|reason| format!("cannot follow the source's schema: {reason}")));

            // A problem is solved only once the version that retries its table has a checkpoint.
            let is_solution_pending = is_upgraded && problems.is_empty();
            // A failed job's successor reports the problems that remain.
            let is_resumed = has_failed && is_upgraded;
            if !is_solution_pending && !is_resumed {
                self.report_problems(job, problems);
            }
            if has_failed {
                entry.has_tried_resuming.store(true, Ordering::Release);
                if checked.is_ok() {
                    break;
                }
            }
            std::thread::park_timeout(
                if is_upgraded { POLL_INTERVAL } else { controller.interval() }.max(delay),
            );
        }
        *entry.problems.lock() = Some(Vec::new());
    }

    /// Whether the job's spec has changed since it had these `documents`.
    fn has_other_version(&self, job: JobId, documents: &Job) -> bool {
        let version = |documents: &Job| documents.spec.as_ref().map(|spec| spec.version);
        let latest = self.job_documents().ok().flatten();
        latest.is_some_and(|jobs| {
            jobs.job(&job.to_string()).is_some_and(|now| version(now) != version(documents))
        })
    }

    /// Whether a check would come too early.
    fn postpones_check(&self, job: JobId, documents: &Job) -> Result<bool> {
        if documents.result.is_some() {
            // The controller would take a job that is still ending for a running one.
            return Ok(self.job(job)?.is_some_and(|view| !view.state.is_terminal()));
        }
        if last_upgrade(documents).is_some() {
            return self.awaits_upgrade(job, documents);
        }
        let is_reading = |view: &JobView| !has_checkpoint(view) && snapshot_progress(view).unread_tables > 0;
        Ok(self.job(job)?.is_some_and(|view| is_reading(&view) && self.may_complete_checkpoint(job, &view)))
    }

    /// Whether a version's first checkpoint is worth waiting for. It follows the tables that are read again, which
    /// frequent DDL must not starve.
    fn may_complete_checkpoint(&self, job: JobId, view: &JobView) -> bool {
        let stalled_for = self.pipelines.entry(job).stalled_for(snapshot_progress(view));
        !is_blocked(view) && !is_restarting(view) && stalled_for < STALL_TIMEOUT
    }

    fn report_problems(&self, job: JobId, problems: Vec<String>) {
        let known = self.pipelines.entry(job).problems.lock().replace(problems.clone()).unwrap_or_default();
        for problem in problems.iter().filter(|problem| !known.contains(problem)) {
            warn!(Retry, "job {job}: {problem}");
            self.journal()
                .record(JournalEntry::new(Kind::JobWarning).job(job).actor("leader").reason(problem));
        }
    }

    /// Returns whether the job gets a new version.
    fn check_pipeline(
        &self,
        job: JobId,
        documents: &Job,
        controller: &mut dyn PipelineController,
    ) -> Result<bool> {
        let Some(spec) = documents.spec.as_ref().map(|spec| &spec.value) else { return Ok(false) };
        match self.run_controller(controller, job, spec, RevisionCause::Check)? {
            PipelineAction::Fail(reason) => self.fail_job(job, reason).map(|()| false),
            // The controller has prepared the targets, but the job has since failed or got another version.
            PipelineAction::Upgrade(..) if !self.is_current(job, spec, false)? => Ok(false),
            action => self.apply_revision(controller, action, job, spec, JobId::random(), false),
        }
    }

    /// Returns whether the job gets a successor.
    fn resume_pipeline(&self, job: JobId, controller: &mut dyn PipelineController) -> Result<bool> {
        let Some(spec) = self.spec_of(job)? else { return Ok(false) };
        if self.is_superseded(job, &spec, controller)? {
            return Ok(false);
        }
        match self.run_controller(controller, job, &spec, RevisionCause::Check)? {
            PipelineAction::Fail(_) => Ok(false),
            action => self.apply_revision(controller, action, job, &spec, JobId::random(), true),
        }
    }

    /// Whether a later job may have taken a failed job's place. An unrelated one may reuse its name.
    fn is_superseded(&self, job: JobId, spec: &JobSpec, controller: &dyn PipelineController) -> Result<bool> {
        let view = self.view()?;
        let is_later = |other: &&JobView| other.name == spec.name && other.submitted_ms > spec.submitted_ms;
        for id in view.jobs.iter().filter(is_later).filter_map(|other| other.id.parse::<JobId>().ok()) {
            let other = self.spec_of(id)?;
            if other.as_ref().is_some_and(|other| other.details.resumes == Some(job.to_string())) {
                return Ok(true);
            }

            if other.is_none_or(|other| controller.may_overlap(&open_pipeline(spec), &open_pipeline(&other)))
            {
                let problem = format!(
                    "it is not resumed, because job {id} has its name and may write to its targets. If that \
                     job is unrelated, run `streamkeeper rerun {job}`"
                );
                self.report_problems(job, vec![problem]);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Serves a user's request as the upgrade `id`, which also becomes the id of a job that had ended.
    /// Returns whether the job gets a new version.
    pub(crate) fn revise_pipeline(
        &self,
        job: JobId,
        id: JobId,
        cause: RevisionCause,
        definition: Option<Value>,
        has_ended: bool,
    ) -> Result<bool> {
        let last = self.read_job_documents(job)?.as_ref().and_then(last_upgrade);
        if last.is_some_and(|last| last.id == id.to_string()) || self.job(id)?.is_some() {
            return Ok(true);
        }

        let entry = self.pipelines.entry(job);
        let _step_guard = entry.step_lock.lock();
        poll_until(POLL_INTERVAL, UPGRADE_TIMEOUT, || {
            self.is_upgrading(job).map(|is_upgrading| !is_upgrading)
        })?;

        let spec = self.spec_of(job)?.filter(is_pipeline);
        let (Some(spec), Ok(mut controller)) =
            (spec, self.planner().sql().map(|sql| sql.pipeline_controller()))
        else {
            let reason = "it was not started from a pipeline, or its script was not retained".to_owned();
            return Err(Error::invalid_job(job.to_string(), reason));
        };
        let check_is_current = || match self.is_current(job, &spec, has_ended)? {
            true => Ok(()),
            false => {
                Err(invalid(&spec, "another upgrade is in progress: retry once that has ended".to_owned()))
            }
        };
        check_is_current()?;

        let mut wanted = spec.clone();
        if let (Some(edited), JobRole::Pipeline { definition, .. }) = (definition, &mut wanted.details.role) {
            *definition = edited;
        }
        let action = self.run_controller(&mut *controller, job, &wanted, cause)?;
        check_is_current()?;
        self.apply_revision(&mut *controller, action, job, &spec, id, has_ended)
    }

    fn run_controller(
        &self,
        controller: &mut dyn PipelineController,
        job: JobId,
        spec: &JobSpec,
        cause: RevisionCause,
    ) -> Result<PipelineAction> {
        let view = self.job(job)?;
        let view = view.as_ref();
        let has_ended = view.is_none_or(|view| view.state.is_terminal());
        let starts_over = has_ended
            && !spec.configuration.contains_key(RECOVERY_PATH)
            && self
                .read_job_documents(job)?
                .is_some_and(|documents| restore_point(&documents, now_ms()).is_none());
        let current = PipelineJob {
            spec,
            definition: open_pipeline(spec),
            tables: view.filter(|_| !has_ended).map(source_tables),
            has_checkpoint: view.is_some_and(has_checkpoint),
            is_blocked: view.is_some_and(is_blocked),
            is_restarting: view.is_some_and(is_restarting),
            starts_over,
            bad_values: view.map(bad_values).unwrap_or_default(),
            failed_version: view.map_or(Ok(None), |view| self.failed_version(view, spec))?,
        };
        controller.revise(&current, cause).map_err(|reason| invalid(spec, reason))
    }

    /// The version that was rolled back, or the first version of a resumed job, which has none to roll back to.
    fn failed_version(&self, view: &JobView, spec: &JobSpec) -> Result<Option<(JobSpec, String)>> {
        if let Some(last) = view.upgrade.as_ref().filter(|last| last.state == UpgradeState::RolledBack) {
            let jobs = self.job_documents()?;
            let desired = jobs.as_ref().and_then(|jobs| jobs.job(&view.id)?.desired.as_ref());
            let request = desired.and_then(|desired| upgrade_request(&desired.value));
            return Ok(request.map(|request| request.spec).zip(last.reason.clone()));
        }

        let may_recover =
            view.state != JobState::Failed && (is_on_trial(view) || view.restarts < MAX_FAILED_STARTS);
        if has_checkpoint(view) || may_recover {
            return Ok(None);
        }
        let last_failure = view.failures.entries.back().map(|failure| failure.message.clone());
        Ok(last_failure.or(view.error.as_ref().map(ToString::to_string)).map(|cause| (spec.clone(), cause)))
    }

    fn is_upgrading(&self, job: JobId) -> Result<bool> {
        let live = self.read_job_documents(job)?.filter(|documents| documents.result.is_none());
        live.map_or(Ok(false), |documents| self.awaits_upgrade(job, &documents))
    }

    /// Whether an upgrade is in progress, and can end. A new version that gets no checkpoint must be replaced
    /// instead.
    fn awaits_upgrade(&self, job: JobId, documents: &Job) -> Result<bool> {
        let Some(last) = last_upgrade(documents).filter(|last| !last.has_ended()) else { return Ok(false) };
        let stored = documents.status.as_ref().and_then(|status| stored_upgrade_status(&status.value));
        let has_switched = stored.is_some_and(|stored| stored.id == last.id);
        Ok(!has_switched || self.job(job)?.is_none_or(|view| self.may_complete_checkpoint(job, &view)))
    }

    /// Whether the job still has `spec` and is live or ended as before, and no upgrade is about to change that.
    fn is_current(&self, job: JobId, spec: &JobSpec, has_ended: bool) -> Result<bool> {
        let Some(documents) = self.read_job_documents(job)? else { return Ok(false) };
        Ok(documents.result.is_some() == has_ended
            && current_spec(&documents).as_ref() == Some(spec)
            && (has_ended || !self.awaits_upgrade(job, &documents)?))
    }

    /// Returns whether the job gets a new version. Unless `resumes` is set, a job that has ended stays so.
    fn apply_revision(
        &self,
        controller: &mut dyn PipelineController,
        action: PipelineAction,
        job: JobId,
        current: &JobSpec,
        id: JobId,
        resumes: bool,
    ) -> Result<bool> {
        let (mut spec, reason) = match action {
            PipelineAction::Keep => return Ok(false),
            PipelineAction::Fail(reason) => return Err(invalid(current, reason)),
            PipelineAction::Upgrade(spec, reason) => (*spec, reason),
        };
        controller.before_upgrade().map_err(|reason| invalid(current, reason))?;
        tracing::info!("the pipeline of job {job} ({}) has changed: {reason}", spec.name);

        if resumes {
            // The new job gets a submission time of its own.
            spec.submitted_ms = 0;
        }
        // The upgrade derives the decisions from those of the current version.
        spec.details.plan_decisions.clear();
        let request =
            UpgradeRequest { id: id.to_string(), spec, parallelism: 0, savepoint_directory: PathBuf::new() };
        let planned = self.plan_upgrade(job, request, Choice::FromNow)?;
        if self.begin_upgrade(job, &planned)? {
            return Ok(true);
        }

        if resumes {
            return self.upgrade_ended(job, id, planned.request).map(|_| true);
        }
        self.request_planned_upgrade(job, Some(current), planned.request, planned.new_plan)
    }
}

fn invalid(spec: &JobSpec, reason: impl Into<CodedError>) -> Error {
    Error::invalid_job(spec.name.clone(), reason)
}
