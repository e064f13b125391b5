//! Handles the sinks that a restored job cannot revert to its savepoint: backfills them, warns, or rejects the job.
//!
//! Invariant: a backfill deletes the rows of other writers. Unless the user asks for one, it therefore
//! applies only to a table whose whole contents the job has replaced since the savepoint.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{Job, JobSpec, JobState};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::backfill::source_progress;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::checkpoint::undo_log::{StaleSink, find_stale_sinks};
use streamkeeper_dataflow::config::{
    JobSettings, RECOVERY_PATH, RESET_EVENT_TIME, STALE_SINKS, StaleSinkPolicy,
};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::open;
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_dataflow::snapshot::sink_results::{SinkAction, SinkResult};

use super::analysis::{Analysis, BackfillScope, CurrentVersion, results};
use super::phases::{Outcome, Phase};
use super::record::BackfillRecord;
use crate::jobmanager::documents::desired::UpgradeRequest;
use crate::jobmanager::handle::JobManagerHandle;
use crate::tables::generation;

/// A backfill is stored before its job. It is abandoned if the job does not follow within this time.
const SUBMISSION_TIMEOUT_MS: i64 = 300_000;

/// A job that is being submitted, and the state that it restores.
struct Restore<'a> {
    job: JobId,
    spec: &'a JobSpec,
    graph: &'a JobGraph,
    storage: CheckpointStorage,
    manifest: Manifest,
}

impl Restore<'_> {
    fn results_of(&self, sinks: &[StaleSink]) -> Vec<&SinkResult> {
        let names = BTreeSet::from_iter(sinks.iter().map(|sink| &sink.name));
        results(self.graph).iter().filter(|sink| names.contains(&sink.name)).collect()
    }
}

impl JobManagerHandle {
    /// Applies the policy for stale sinks to a job that is about to be stored. Returns the warnings for the user.
    pub(in crate::jobmanager) fn handle_stale_sinks(
        &self,
        job: JobId,
        spec: &JobSpec,
        graph: &JobGraph,
        settings: &JobSettings,
    ) -> Result<Vec<String>> {
        let (Some(path), Some(plan)) = (&settings.recovery_path, graph.plan_info()) else {
            return Ok(Vec::new());
        };
        let has_keyed_sink = plan.results.iter().any(|sink| sink.is_upserted);
        if !has_keyed_sink || spec.role().is_table() || self.read_job_documents(job)?.is_some() {
            return Ok(Vec::new());
        }
        // A savepoint of Flink has no manifest. The caller has verified any other.
        let Ok((storage, manifest)) = open(path) else { return Ok(Vec::new()) };

        let directory = settings.checkpoint_directory.as_deref().unwrap_or(self.checkpoint_directory());
        let stale = find_stale_sinks(plan, path, &manifest, Some(directory))
            .map_err(|error| invalid(spec, error.to_string()))?;
        let restore = Restore { job, spec, graph, storage, manifest };
        // A pipeline's controller reads its tables again, without a shadow job.
        let is_pipeline = spec.role().is_pipeline();
        let obstacles = match stale.is_empty() || is_pipeline {
            true => BTreeMap::new(),
            false => self.find_obstacles(&restore, &stale)?,
        };

        let policy = StaleSinkPolicy::of(spec.configuration.get(STALE_SINKS).map(String::as_str));
        let (accepted, unaccepted): (Vec<_>, Vec<_>) =
            stale.into_iter().partition(|sink| policy.accepts(sink));
        let (backfilled, rejected): (Vec<_>, Vec<_>) = unaccepted.into_iter().partition(|sink| {
            !is_pipeline && policy != StaleSinkPolicy::Fail && !obstacles.contains_key(&sink.name)
        });
        if !rejected.is_empty() {
            return Err(invalid(spec, StaleSinkPolicy::rejection(&rejected, backfill_advice(is_pipeline))));
        }
        if !backfilled.is_empty() {
            self.store_restore_backfill(&restore, &backfilled)?;
        }

        let announce = |sink: &StaleSink| {
            format!(
                "{sink}. The job backfills it, which deletes all rows that are not in the query's result; \
                 `streamkeeper upgrade {job} --cancel` prevents that"
            )
        };
        Ok(backfilled.iter().map(announce).chain(accepted.iter().map(StaleSink::to_string)).collect())
    }

    /// The reasons for which `upgrade --reread` would be refused.
    fn find_obstacles(&self, restore: &Restore<'_>, stale: &[StaleSink]) -> Result<BTreeMap<String, String>> {
        let Restore { job, spec, graph, storage, manifest } = restore;
        let analysis = Analysis {
            planner: self.planner(),
            old: CurrentVersion::new(spec, graph),
            checkpoint: Some(manifest),
            read_progress: &|| {
                source_progress(graph, storage, manifest.checkpoint).map_err(|error| error.to_string())
            },
            mixed_targets: &BTreeSet::new(),
            other_writers: self.other_writers(&job.to_string())?,
            scope: BackfillScope::Named(stale.iter().map(|sink| sink.name.clone()).collect()),
            generation: generation::random_id(),
        };
        let next =
            if graph.is_unbounded() { analysis.run(spec) } else { Err("the job is bounded".to_owned()) };

        let changes = next.iter().flat_map(|next| &next.sinks);
        let refused = changes.filter(|change| change.action != SinkAction::Backfill);
        let reasons = BTreeMap::from_iter(refused.map(|change| (&change.sink, &change.reason)));
        let obstacle = |sink: &StaleSink| {
            let reason = reasons.get(&sink.name).copied().or(next.as_ref().err())?;
            Some((sink.name.clone(), reason.clone()))
        };
        Ok(stale.iter().filter_map(obstacle).collect())
    }

    fn store_restore_backfill(&self, restore: &Restore<'_>, sinks: &[StaleSink]) -> Result<()> {
        // An interrupted submission may have stored one already.
        self.supersede_backfills(restore.job)?;

        let request = UpgradeRequest {
            id: JobId::random().to_string(),
            spec: restore.spec.clone(),
            parallelism: 0,
            savepoint_directory: PathBuf::new(),
        };
        let sinks = restore.results_of(sinks);
        let record = BackfillRecord {
            awaits_restore: true,
            repair_attempt: 1,
            mixed_targets: sinks.iter().map(|sink| sink.target.clone()).collect(),
            addresses: sinks.iter().map(|sink| sink.address.clone()).collect(),
            ..self.new_record(restore.job, None, request)?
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
        let submitted = &record.request.spec.configuration;
        if [RECOVERY_PATH, STALE_SINKS].iter().any(|key| spec.configuration.get(*key) != submitted.get(*key))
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
        let planned = self.plan_upgrade(record.job, request, BackfillScope::Changed)?;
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

fn invalid(spec: &JobSpec, reason: String) -> Error {
    Error::invalid_job(spec.name.clone(), reason)
}

fn backfill_advice(is_pipeline: bool) -> &'static str {
    if is_pipeline {
        ", and then run `streamkeeper verify JOB --repair`"
    } else {
        ", or to REREAD for a backfill, which also deletes the rows of other writers"
    }
}
