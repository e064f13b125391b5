//! Applies the start decision to a job that is being submitted, and backfills the sinks of a restored one.
//!
//! Invariant: a sink that needs a backfill is marked as mixed in the job's spec, and so in its checkpoints, before
//! the job writes. A later start therefore repeats a backfill that has not completed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{Job, JobKind, JobRole, JobSpec, JobState};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::backfill::source_progress;
use streamkeeper_dataflow::checkpoint::liveness::is_alive_elsewhere;
use streamkeeper_dataflow::checkpoint::plan::EmptyOperators;
use streamkeeper_dataflow::checkpoint::undo_log::find_stale_sinks;
use streamkeeper_dataflow::config::Choice;
use streamkeeper_dataflow::config::{RECOVERY_PATH, RESET_EVENT_TIME};
use streamkeeper_dataflow::job::{is_flink_savepoint, open};
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_dataflow::snapshot::plan::PlanInfo;
use streamkeeper_dataflow::snapshot::table_identity::SinkRows;
use streamkeeper_start::decision::{Backfills, Decision, SinkFindings, Start};
use streamkeeper_start::findings::{
    RestoredVersion, discount_logged_rows, doubt_stale_sinks, mark_live_run, probe_sinks,
};
use streamkeeper_start::sink_change::{SinkAction, SinkChange, notices};

use super::analysis::{Analysis, CurrentVersion, identify_udfs};
use super::phases::{Outcome, Phase};
use super::record::BackfillRecord;
use crate::jobmanager::documents::desired::UpgradeRequest;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::restore_refusals::restore_refusal;
use crate::jobmanager::submission::submit::Sinks;
use crate::plan_version::{generations, known_sinks, store_decision};
use crate::planner::JobPlan;
use crate::tables::generation;

/// A backfill is stored before its job. It is abandoned if the job does not follow within this time.
const SUBMISSION_TIMEOUT_MS: i64 = 300_000;

impl JobManagerHandle {
    /// Decides on each sink of a job that is about to be stored, and records the outcome in its spec. Returns the
    /// notices for the user.
    pub(crate) fn decide_submission(
        &self,
        job: JobId,
        spec: &mut JobSpec,
        plan: &JobPlan,
        sinks: Sinks<'_>,
    ) -> Result<Vec<String>> {
        // A shared reader's copies never change, a plain table has no query, and a shadow job writes no sink.
        let is_decided = matches!(spec.role(), JobRole::SharedReader { .. } | JobRole::PlainTable(_))
            || generations(spec).is_shadow();
        let Some(info) = plan.graph.plan_info().filter(|info| !is_decided && !info.results.is_empty()) else {
            return Ok(Vec::new());
        };
        // A repeated submission must equal the stored one.
        if self.read_job_documents(job)?.is_some() {
            store_decision(spec, &known_sinks(spec));
            return Ok(Vec::new());
        }

        let mut decision = match &plan.settings.recovery_path {
            // The job continues the output of one on Flink, which has left no description of its sinks.
            Some(path) if is_flink_savepoint(path) => Decision::default(),
            Some(path) => self.decide_restore(job, spec, plan, info, path, sinks)?,
            None => self.decide_new_job(spec, plan, info)?,
        };
        if let Some(refusal) = decision.refusal(None) {
            return Err(Error::refused_job(spec.name.clone(), refusal));
        }

        let is_backfilled = |change: &&SinkChange| change.action == SinkAction::Backfill;
        let backfilled = Vec::from_iter(decision.changes.iter().filter(is_backfilled).cloned());
        for change in &backfilled {
            decision.known.entry(change.sink.clone()).or_default().rows = SinkRows::Mixed;
        }
        store_decision(spec, &decision.known);
        if !backfilled.is_empty() && !sinks.is_dry_run() {
            self.store_restore_backfill(job, spec, info, backfilled)?;
        }
        // A pipeline's controller has reported its changes.
        Ok(if spec.role().is_pipeline() { Vec::new() } else { notices(&decision.changes) })
    }

    fn decide_new_job(&self, spec: &JobSpec, plan: &JobPlan, info: &PlanInfo) -> Result<Decision> {
        let mut findings = probe_sinks(info, |sink| plan.graph.is_unbounded() || sink.adds_snapshot);
        discount_logged_rows(info, self.directory_of(plan), &mut findings)
            .map_err(|error| invalid(spec, error.to_string()))?;
        identify_udfs(spec, &info.results, &mut findings).map_err(|reason| invalid(spec, reason))?;
        let start = Start {
            sinks: &info.results,
            findings: &findings,
            previous: None,
            choice: &plan.settings.choice,
            backfills: Backfills::Impossible("the job has no state"),
        };
        let mut decision = start.decide().map_err(|reason| invalid(spec, reason.into()))?;

        // The rerun of a job without a checkpoint finds that job's rows.
        for (name, first) in known_sinks(spec) {
            decision.known.entry(name).or_default().rows = first.rows;
        }
        Ok(decision)
    }

    fn decide_restore(
        &self,
        job: JobId,
        spec: &JobSpec,
        plan: &JobPlan,
        info: &PlanInfo,
        path: &Path,
        sinks: Sinks<'_>,
    ) -> Result<Decision> {
        let (storage, manifest) = open(path).map_err(|error| invalid(spec, error.to_string()))?;
        let mut findings = probe_sinks(info, |_| true);
        let restored = RestoredVersion::read(info, &manifest, &mut findings);
        self.examine_restore(spec, plan, path, &manifest, &mut findings)?;

        let backfills = if spec.role().is_pipeline() {
            Backfills::Impossible(
                "a mirror is repaired by `streamkeeper verify JOB --repair` instead, once it runs",
            )
        } else if spec.role().is_table() {
            Backfills::Impossible("a materialized table is backfilled by REFRESH instead")
        } else if spec.kind != JobKind::Sql {
            Backfills::Impossible("a compiled program cannot be backfilled")
        } else if !plan.graph.is_unbounded() {
            Backfills::Impossible("a bounded job cannot be backfilled")
        } else {
            Backfills::WhileWriting
        };
        let id = job.to_string();
        let analysis = Analysis {
            planner: self.planner(),
            old: CurrentVersion::new(spec, &plan.graph),
            previous: restored.version(),
            checkpoint: Some(&manifest),
            restored: Some(&manifest),
            read_progress: &|| {
                source_progress(&plan.graph, &storage, manifest.checkpoint).map_err(|error| error.to_string())
            },
            find_writers: &|findings| match backfills {
                Backfills::Impossible(_) => Ok(()),
                _ => self.find_other_writers(&id, info, findings).map_err(|error| error.to_string()),
            },
            mixed_targets: &BTreeSet::new(),
            choice: &plan.settings.choice,
            backfills,
            generation: generation::random_id(),
        };
        let decision = analysis.run(spec, plan, findings).map_err(|reason| invalid(spec, reason))?.decision;
        if decision.changes.iter().any(|change| change.action == SinkAction::Backfill) {
            check_runs_until_takeover(spec, plan, &manifest, sinks)?;
        }
        Ok(decision)
    }

    /// Adds to the `findings` what has happened to the sinks since the state at `path`.
    pub(super) fn examine_restore(
        &self,
        spec: &JobSpec,
        plan: &JobPlan,
        path: &Path,
        manifest: &Manifest,
        findings: &mut [SinkFindings],
    ) -> Result<()> {
        let Some(info) = plan.graph.plan_info() else { return Ok(()) };
        if info.results.iter().any(|sink| sink.is_upserted) {
            let stale = find_stale_sinks(info, path, manifest, Some(self.directory_of(plan)))
                .map_err(|error| invalid(spec, error.to_string()))?;
            doubt_stale_sinks(info, &stale, findings);
        }
        // A compiled program is its cluster's only job.
        if spec.kind == JobKind::Sql && info.results.iter().any(|sink| sink.is_external) {
            self.find_live_runs(info, manifest, findings)?;

            let is_own_job = self.view()?.jobs.iter().any(|job| job.id == manifest.chain_id);
            if !is_own_job
                && is_alive_elsewhere(path, manifest).map_err(|error| invalid(spec, error.to_string()))?
            {
                mark_live_run(info, findings);
            }
        }
        Ok(())
    }

    fn directory_of<'a>(&'a self, plan: &'a JobPlan) -> &'a Path {
        plan.settings.checkpoint_directory.as_deref().unwrap_or(self.checkpoint_directory())
    }

    fn store_restore_backfill(
        &self,
        job: JobId,
        spec: &JobSpec,
        info: &PlanInfo,
        backfilled: Vec<SinkChange>,
    ) -> Result<()> {
        // An interrupted submission may have stored one already.
        self.supersede_backfills(job)?;

        let request = UpgradeRequest {
            id: JobId::random().to_string(),
            spec: spec.clone(),
            parallelism: 0,
            savepoint_directory: PathBuf::new(),
        };
        let names = BTreeSet::from_iter(backfilled.iter().map(|change| change.sink.clone()));
        let sinks = Vec::from_iter(info.results.iter().filter(|sink| names.contains(&sink.name)));
        let record = BackfillRecord {
            awaits_restore: true,
            repair_attempt: 1,
            sinks: backfilled,
            mixed_targets: sinks.iter().map(|sink| sink.target.clone()).collect(),
            addresses: sinks.iter().map(|sink| sink.address.clone()).collect(),
            ..self.new_record(job, None, request)?
        };
        self.store_backfill(&record, None)
    }

    /// Plans the backfill of a restored job once that runs. Returns the next record, unless it has to wait.
    pub(super) fn plan_restore_backfill(
        &self,
        record: &BackfillRecord,
        documents: Option<&Job>,
    ) -> Result<Option<BackfillRecord>> {
        let abandoned = |reason: &str| BackfillRecord {
            phase: Phase::CleaningUp(Outcome::Abandoned(reason.to_owned())),
            ..record.clone()
        };
        if documents.is_none() && now_ms() < record.requested_ms + SUBMISSION_TIMEOUT_MS {
            return Ok(None);
        }
        let Some(mut spec) = documents.and_then(|job| Some(job.spec.clone()?.value)) else {
            return Ok(Some(abandoned("the job has ended")));
        };
        let submitted = &record.request.spec;
        if spec.configuration.get(RECOVERY_PATH) != submitted.configuration.get(RECOVERY_PATH)
            || spec.details.known_sinks != submitted.details.known_sinks
        {
            return Ok(Some(BackfillRecord {
                mixed_targets: BTreeSet::new(),
                ..abandoned("another job has taken its id")
            }));
        }
        if self.job(record.job)?.is_none_or(|view| view.state != JobState::Running) {
            return Ok(None);
        }

        spec.configuration.remove(RESET_EVENT_TIME);
        match self.replan(record, spec) {
            Err(Error::InvalidJob { reason, .. }) => Ok(Some(abandoned(&reason.to_string()))),
            planned => planned.map(Some),
        }
    }

    fn replan(&self, record: &BackfillRecord, spec: JobSpec) -> Result<BackfillRecord> {
        let request = UpgradeRequest { spec, ..record.request.clone() };
        // The submission has weighed what these backfills lose.
        let names = Vec::from_iter(record.sinks.iter().map(|change| change.sink.clone()));
        let choice = if names.is_empty() { Choice::Automatic } else { Choice::Reread(names) };
        let planned = self.plan_upgrade(record.job, request, choice)?;
        if !planned.has_backfill() {
            let reasons = Vec::from_iter(planned.sinks.iter().map(ToString::to_string));
            return Err(invalid(&record.request.spec, reasons.join("; ")));
        }
        Ok(BackfillRecord {
            shadow: record.shadow,
            repair_attempt: record.repair_attempt,
            resumes_job: false,
            ..self.new_backfill(record.job, &planned)?
        })
    }
}

/// Rejects a restored job that could fail at an unmatched retraction while it waits for its backfill. The user may
/// accept that, but wrong results are no remedy to offer.
fn check_runs_until_takeover(
    spec: &JobSpec,
    plan: &JobPlan,
    manifest: &Manifest,
    sinks: Sinks<'_>,
) -> Result<()> {
    let empty = EmptyOperators::of(&plan.graph, manifest);
    let operators = match (plan.settings.allow_non_restored_state, sinks) {
        (false, _) => empty.tolerated,
        (true, Sinks::Remedied(_)) => empty.incomplete.into_values().collect(),
        (true, _) => Vec::new(),
    };
    if operators.is_empty() {
        return Ok(());
    }

    let reason = format!(
        "the restored job would run until its backfill takes over, but has no state for these operators, which \
         could not match the retractions of earlier rows: {}",
        operators.join("; ")
    );
    Err(Error::refused_job(spec.name.clone(), restore_refusal(reason)))
}

fn invalid(spec: &JobSpec, reason: String) -> Error {
    Error::invalid_job(spec.name.clone(), reason)
}
