//! Starts a job of a backup: from its savepoint, or from a new snapshot if its change log has moved on.
//!
//! Invariant: a job gives up its state only if its inputs reproduce its result, or the user has accepted the loss.

use std::path::Path;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{JobRole, JobSpec, JobState, JobStore};
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::refusal::{StartOption, Syntax};
use streamkeeper_dataflow::checkpoint::backfill::source_progress;
use streamkeeper_dataflow::config::{FROM_NOW, REREAD};
use streamkeeper_dataflow::job::{has_pending_output, open};
use streamkeeper_dataflow::snapshot::sink_results::SinkResult;
use streamkeeper_zookeeper::block_on;

use super::manifest::{SavedJob, read_chunk};
use super::readiness::latest_successor;
use crate::job_files::files_of;
use crate::jobmanager::documents::retained_spec::{CLAIM_MODE_KEY, for_rerun};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::names::RESNAPSHOT_KEY;
use crate::plan_version::clear_decisions;
use crate::planner::{PlanError, ReplicationSlot};
use crate::rest::bodies::backup::{RestoreOutcome, RestoreRequest, RestoredJob};
use crate::tables::{Staleness, TableMarker, generation, subscriptions};

impl RestoredJob {
    pub(super) fn new(
        saved: &SavedJob,
        job: Option<JobId>,
        outcome: RestoreOutcome,
        reason: Option<String>,
    ) -> Self {
        let jobid = job.map(|job| job.to_string());
        Self {
            saved_id: saved.id.clone(),
            jobid,
            name: saved.spec.name.clone(),
            outcome,
            reason,
            warnings: Vec::new(),
        }
    }

    pub(super) fn earlier(saved: &SavedJob, job: JobId) -> Self {
        Self::new(saved, Some(job), RestoreOutcome::Earlier, None)
    }

    pub(super) fn failed(saved: &SavedJob, reason: String) -> Self {
        Self::new(saved, None, RestoreOutcome::Failed, Some(reason))
    }

    /// The mark of a table that the restore has suspended.
    pub(super) fn staleness(&self) -> Option<Staleness> {
        let reason = self.reason.clone().filter(|_| self.outcome == RestoreOutcome::Suspended)?;
        Some(Staleness { reason, frozen_ms: Some(now_ms().unsigned_abs()) })
    }
}

/// What a job's sources and sinks allow.
#[derive(Default)]
struct Findings {
    /// Why the job cannot resume from its savepoint.
    lost_changes: Option<String>,
    progress: Vec<SourceProgress>,
    sinks: Vec<SinkResult>,
}

impl JobManagerHandle {
    /// Stores the files of a saved job, and returns its spec with this cluster's defaults.
    pub(super) fn restore_spec_and_files(&self, saved: &SavedJob, directory: &Path) -> Result<JobSpec> {
        let files = files_of(&saved.spec)
            .map_err(|error| Error::invalid_job(saved.spec.name.clone(), String::from(error)))?;
        for name in files.into_iter().flat_map(|file| file.chunks) {
            self.files().restore(&read_chunk(directory, &name).map_err(|error| error.at(directory))?)?;
        }

        let mut spec = self.planner().resolve(saved.spec.clone());
        spec.details.plan_version = saved.spec.details.plan_version;
        self.files().check(&mut spec)?;
        Ok(spec)
    }

    /// Reruns a job that an earlier attempt has restored as `job`, if it has failed since. It continues from its own
    /// last checkpoint, so it repeats no output.
    pub(super) fn rerun_if_failed(
        &self,
        job: JobId,
        saved: &SavedJob,
        request: &RestoreRequest,
    ) -> Result<RestoredJob> {
        let jobs = block_on(JobStore::new(self.cluster().clone()).list())?;
        let latest = latest_successor(&jobs, job, saved);
        let result = jobs.job(&latest.to_string()).and_then(|job| job.result.as_ref());
        if result.is_none_or(|result| result.value.state != JobState::Failed) {
            return Ok(RestoredJob::earlier(saved, latest));
        }

        let successor = JobId::random();
        let choice = request.allow_non_restored_state.then_some(StartOption::DiscardState.key());
        let (_, warnings) = self.rerun_ended(latest, successor, None, choice, false)?;
        Ok(RestoredJob {
            warnings,
            ..RestoredJob::new(saved, Some(successor), RestoreOutcome::Resumed, None)
        })
    }

    /// Submits a saved job under the id `job`.
    pub(super) fn start_saved_job(
        &self,
        job: JobId,
        saved: &SavedJob,
        request: &RestoreRequest,
    ) -> Result<RestoredJob> {
        let invalid = |reason: String| Error::invalid_job(saved.spec.name.clone(), reason);
        let mut spec = self.restore_spec_and_files(saved, &request.directory)?;

        let Some(savepoint) = saved.savepoint_path(&request.directory) else {
            return self.recompute(job, saved, spec, "it had no state".to_owned());
        };
        spec.configuration.remove(RESNAPSHOT_KEY);
        let findings =
            self.examine(&spec, &savepoint).map_err(|error| Error::invalid_job(spec.name.clone(), error))?;
        let mut resumed = for_rerun(spec.clone(), Some(&savepoint.display().to_string()));
        // Whatever the cluster's default is, no job may delete a part of the backup.
        resumed.configuration.insert(CLAIM_MODE_KEY.to_owned(), "NO_CLAIM".to_owned());
        if request.allow_non_restored_state
            && open(&savepoint).is_ok_and(|(_, state)| has_pending_output(&state))
        {
            resumed.configuration.insert(StartOption::DiscardState.key().to_owned(), true.to_string());
        }
        let Some(loss) = findings.lost_changes.clone() else {
            if !request.allow_repeated_rows && !spec.role().is_pipeline() {
                check_no_rows_repeat(&findings.sinks).map_err(invalid)?;
            }
            return match self.resume(job, saved, resumed, request) {
                // A mirror equals its source, whatever has happened to its targets.
                Err(Error::InvalidJob { .. }) if spec.role().is_pipeline() => self.recompute(
                    job,
                    saved,
                    spec,
                    "its targets can have rows from after the backup".to_owned(),
                ),
                outcome => outcome,
            };
        };

        let harm = self.harm_of_new_snapshot(&spec, findings, request.reread);
        let Some(harm) = harm.map_err(|error| Error::invalid_job(spec.name.clone(), error))? else {
            return self.recompute(job, saved, spec, loss);
        };
        let JobRole::MaterializedTable { is_suspended, .. } = &mut resumed.details.role else {
            return Err(invalid(format!("{loss}, and {harm}")));
        };
        *is_suspended = true;
        let restored = self.resume(job, saved, resumed, request)?;
        let reason = format!(
            "{loss}, so it has the rows of the backup. ALTER MATERIALIZED TABLE … REFRESH recomputes them"
        );
        Ok(RestoredJob { reason: Some(reason), ..restored })
    }

    fn examine(&self, spec: &JobSpec, savepoint: &Path) -> std::result::Result<Findings, PlanError> {
        // Such a job reads no input.
        if matches!(spec.role(), JobRole::PlainTable(_))
            || TableMarker::of(spec).is_some_and(|marker| marker.is_suspended)
        {
            return Ok(Findings::default());
        }
        let graph = self.planner().plan(spec)?.graph;
        let progress = open(savepoint)
            .and_then(|(storage, manifest)| source_progress(&graph, &storage, manifest.checkpoint))
            .map_err(|error| error.to_string())?;
        let sinks = graph.plan_info().map(|info| info.results.clone()).unwrap_or_default();
        Ok(Findings { lost_changes: self.planner().lost_changes(spec, progress.clone())?, progress, sinks })
    }

    /// Describes what a start without state would lose or duplicate, and the remedy.
    fn harm_of_new_snapshot(
        &self,
        spec: &JobSpec,
        findings: Findings,
        accepts_loss: bool,
    ) -> std::result::Result<Option<String>, PlanError> {
        if spec.role().is_pipeline() {
            return Ok(None);
        }
        if !spec.role().is_table() {
            let plan = self.planner().plan(&without_state(spec.clone()))?;
            let mut sinks = plan.graph.plan_info().into_iter().flat_map(|info| &info.results);
            if let Some(sink) = sinks.find(|sink| sink.is_external && !sink.replaces_contents) {
                return Ok(Some(format!(
                    "a new snapshot cannot replace the rows of {}: empty that table, and run the job's script again",
                    sink.name
                )));
            }
        }
        if accepts_loss {
            return Ok(None);
        }

        let gap = self.planner().input_gaps(spec, findings.progress)?.into_values().next();
        let loss = findings.sinks.into_iter().find_map(|sink| sink.irreproducible).or(gap);
        Ok(loss.map(|loss| {
            format!("a new snapshot would lose rows: {loss}. To accept that, restore with --reread")
        }))
    }

    /// Submits a job that has a restore path. The user's choice applies only if the job would be refused.
    fn resume(
        &self,
        job: JobId,
        saved: &SavedJob,
        mut spec: JobSpec,
        request: &RestoreRequest,
    ) -> Result<RestoredJob> {
        let is_suspended = TableMarker::of(&spec).is_some_and(|marker| marker.is_suspended);
        let submitted = match self.submit_or_find(job, spec.clone()) {
            Err(Error::InvalidJob { .. })
                if (request.reread || request.from_now) && !spec.role().is_pipeline() =>
            {
                let choice = if request.reread { REREAD } else { FROM_NOW };
                spec.configuration.insert(choice.to_owned(), true.to_string());
                self.submit_or_find(job, spec)
            }
            submitted => submitted,
        };
        let submitted = submitted.map_err(|error| {
            let Some(mut refusal) = error.refusal().cloned() else { return error };
            // `restore` has flags for only these options.
            refusal
                .remedies
                .retain(|remedy| matches!(remedy.with[..], [StartOption::FromNow | StartOption::Reread]));
            Error::invalid_job(saved.spec.name.clone(), refusal.describe(Syntax::Flags))
        })?;
        let outcome = if is_suspended { RestoreOutcome::Suspended } else { RestoreOutcome::Resumed };
        let restored = RestoredJob::new(saved, Some(submitted.job), outcome, None);
        Ok(RestoredJob { warnings: submitted.warnings, ..restored })
    }

    fn recompute(&self, job: JobId, saved: &SavedJob, spec: JobSpec, reason: String) -> Result<RestoredJob> {
        // A recomputed table gets new slots.
        let old_slots = if spec.role().is_table() { self.slots_of(&spec)? } else { Vec::new() };
        let is_unstarted = saved.savepoint.is_none() && !spec.role().is_table() && !spec.role().is_pipeline();
        let spec = if is_unstarted { for_rerun(spec, None) } else { without_state(spec) };

        let mut submitted = self.submit_or_find(job, spec)?;
        submitted.warnings.extend(self.drop_unused_slots(&old_slots));
        let restored = RestoredJob::new(saved, Some(submitted.job), RestoreOutcome::Recomputed, Some(reason));
        Ok(RestoredJob { warnings: submitted.warnings, ..restored })
    }

    /// Drops those slots whose names the lost cluster has derived. Returns a message for each one that remains.
    pub(super) fn drop_unused_slots(&self, slots: &[ReplicationSlot]) -> Vec<String> {
        let derived = slots.iter().filter(|slot| slot.is_exclusive);
        derived
            .filter_map(|slot| self.planner().drop_slot(&slot.name, slot).err())
            .map(|error| error.to_string())
            .collect()
    }
}

/// The spec of a job that computes its result again, and replaces its earlier one.
fn without_state(spec: JobSpec) -> JobSpec {
    let mut spec = for_rerun(spec, None);
    spec.details.known_sinks.clear();
    spec.details.start_positions.clear();
    if spec.role().is_table() {
        generation::renew(&mut spec);
        subscriptions::renew(&mut spec);
        clear_decisions(&mut spec);
    } else {
        spec.configuration.insert(RESNAPSHOT_KEY.to_owned(), true.to_string());
    }
    spec
}

/// Nothing records what an append-only sink has received since the backup, so only the user can accept its repetition.
fn check_no_rows_repeat(sinks: &[SinkResult]) -> std::result::Result<(), String> {
    let appended = sinks.iter().filter(|sink| sink.is_external && !sink.is_upserted);
    let names = Vec::from_iter(appended.map(|sink| sink.name.as_str()));
    if names.is_empty() {
        return Ok(());
    }
    Err(format!(
        "it would write the rows again that {} received after the backup. Remove those rows, or accept the \
         duplicates, and then restore with --allow-repeated-rows",
        names.join(" and ")
    ))
}
