//! Reads the jobs of each backfill, and executes the steps that [`transitions`](super::transitions) chooses.
//!
//! Invariant: all progress is in ZooKeeper, so a new leader continues from there.

use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{Job, JobSpec, JobStore};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::backfill::{graft, is_caught_up};
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::Choice;
use streamkeeper_dataflow::job::{commit_checkpoint, has_pending_output};
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::block_on;

use super::observation::{Observation, has_recovered, observe_shadow, observe_target};
use super::phases::{Outcome, Phase, Step};
use super::record::BackfillRecord;
use super::transitions::{
    Retention, choose_step, next_record, orphaned_shadows, retention, starts_repair, unused_slots,
};
use crate::jobmanager::changes::slot_releases::ReleaseCondition;
use crate::jobmanager::documents::desired::{UpgradeRequest, cancel_request};
use crate::jobmanager::documents::shadow_spec::{BackfillVersion, shadow_spec};
use crate::jobmanager::documents::{restore_point, shadow_checkpoint};
use crate::jobmanager::handle::JobManagerHandle;

/// The limit for the steps of one backfill in one check.
const MAX_STEPS_PER_CHECK: usize = 8;

impl JobManagerHandle {
    /// Advances all backfills. An error in one does not affect the others.
    pub(crate) fn supervise_backfills(&self) -> Result<()> {
        if !self.are_intents_due(IntentKind::Backfill)? {
            return Ok(());
        }

        let jobs = self.job_documents()?.unwrap_or_default();
        let records = self.intents::<BackfillRecord>(IntentKind::Backfill)?;
        self.comparisons.retain(|job, shadow| {
            let record = records.get(&shadow.to_string()).map(|stored| &stored.value);
            record.is_some_and(|record| record.job == job && record.phase == Phase::Filling)
        });

        let mut result = Ok(());
        for (job, spec) in orphaned_shadows(&jobs, records.values().map(|stored| &stored.value)) {
            result = self.cancel_orphaned_shadow(job, spec).and(result);
        }

        for (name, Versioned { value: record, version }) in &records {
            if !matches!(record.phase, Phase::Done(_)) {
                self.revisit_intents(IntentKind::Backfill);
                result = self.advance_backfill(record.clone(), *version).and(result);
                continue;
            }

            let documents = if record.table.is_none() { self.upgraded_job(record)?.1 } else { None };
            let all = records.values().map(|stored| &stored.value);
            match retention(record, all, documents.as_ref(), now_ms()) {
                Retention::Retain => {}
                Retention::Delete => self.delete_intent(IntentKind::Backfill, name, *version)?,
                Retention::PassOnRepair(ended) => {
                    result = self.pass_on_repair(record, *version, ended).and(result)
                }
            }
        }
        result
    }

    fn cancel_orphaned_shadow(&self, job: JobId, spec: &JobSpec) -> Result<()> {
        // The cached documents may not show yet that the job has ended with its backfill.
        if self.read_job_documents(job)?.is_none_or(|documents| documents.result.is_some()) {
            return Ok(());
        }
        self.schedule_releases(&self.slots_of(spec)?, &ReleaseCondition::Unused)?;
        Ok(block_on(JobStore::new(self.cluster().clone()).desire(&job.to_string(), &cancel_request(true)))?)
    }

    /// The job that the backfill upgrades, or its successor, with its documents.
    fn upgraded_job(&self, record: &BackfillRecord) -> Result<(JobId, Option<Job>)> {
        match self.read_job_documents(record.successor)? {
            Some(documents) => Ok((record.successor, Some(documents))),
            None => Ok((record.job, self.read_job_documents(record.job)?)),
        }
    }

    /// Executes steps for as long as each enters a new phase.
    fn advance_backfill(&self, mut record: BackfillRecord, version: i32) -> Result<()> {
        for version in (version..).take(MAX_STEPS_PER_CHECK) {
            let previous = record.phase.clone();
            self.step_backfill(&mut record, version)?;
            if record.phase == previous {
                break;
            }
        }
        Ok(())
    }

    fn step_backfill(&self, record: &mut BackfillRecord, version: i32) -> Result<()> {
        let shadow_documents = self.read_job_documents(record.shadow)?;
        let (job, documents) = self.upgraded_job(record)?;
        if record.awaits_restore && record.phase == Phase::Filling {
            let Some(next) = self.plan_restore_backfill(record, documents.as_ref())? else { return Ok(()) };
            *record = next;
            return self.store_backfill(record, Some(version));
        }

        let (replaced_job, shadow, target) = match &record.table {
            Some(table) => self.observe_table(record, table, shadow_documents.as_ref())?,
            None => {
                let view = self.job(record.shadow)?;
                let shadow =
                    observe_shadow(shadow_documents.as_ref(), view.as_ref(), is_checkpoint_caught_up);
                (record.job, shadow, observe_target(record, job, documents.as_ref()))
            }
        };
        if replaced_job != record.job {
            record.job = replaced_job;
            return self.store_backfill(record, Some(version));
        }

        let stored_gate = record.gate.clone();
        let shadow = self.apply_gate(record, shadow)?;
        if record.gate != stored_gate {
            return self.store_backfill(record, Some(version));
        }
        let shadow = self.await_group(record, shadow)?;

        let has_recovered = self.has_recovered(job)?;
        let observed = Observation { job, documents, shadow_documents, shadow, target, has_recovered };
        let executed = self.execute_step(record, &observed, choose_step(record, &observed));
        let Some(next) = next_record(record, &observed, executed, now_ms())? else { return Ok(()) };
        *record = next;

        if let Phase::Done(Outcome::Abandoned(reason)) = &record.phase {
            let entry = JournalEntry::new(Kind::JobUpgradeFailed).job(job).actor("leader");
            self.journal().record(entry.subject(&record.request.spec.name).reason(reason));
        }
        tracing::info!("the backfill of job {job} enters the phase {:?}", record.phase);
        streamkeeper_dataflow::base::fault::point("backfill-phase");
        self.store_backfill(record, Some(version))
    }

    /// Whether the job runs, and has not failed recently.
    pub(crate) fn has_recovered(&self, job: JobId) -> Result<bool> {
        Ok(self.job(job)?.is_some_and(|view| has_recovered(&view, now_ms())))
    }

    /// Returns the phase to enter, if it changes.
    fn execute_step(
        &self,
        record: &BackfillRecord,
        observed: &Observation,
        step: Step,
    ) -> Result<Option<Phase>> {
        let staged = || -> Result<CheckpointLocation> {
            let checkpoint = observed
                .staged_checkpoint()
                .ok_or_else(|| invalid(record, &"the checkpoint of its backfill no longer exists"))?;
            self.commit_dead_letters(record, &checkpoint)?;
            Ok(checkpoint)
        };
        match step {
            Step::Wait => {}
            Step::Enter(phase) => return Ok(Some(phase)),
            Step::SubmitShadow => {
                // At parallelism 1, a shadow job takes no slot.
                let view = self.view()?;
                let connected = view.task_managers.iter().filter(|worker| worker.connected);
                let free_slots: usize = connected.map(|worker| worker.free_slots).sum();
                let parallelism =
                    record.parallelism.min(u32::try_from(free_slots).unwrap_or(u32::MAX)).max(1);
                let mut spec = shadow_spec(&record.request.spec, parallelism);
                spec.details.predecessor = Some(record.job.to_string());
                self.submit(record.shadow, spec)?;
            }
            Step::CancelShadow => {
                block_on(JobStore::new(self.cluster().clone()).cancel(&record.shadow.to_string()))?
            }
            Step::RequestTakeover => {
                if record.table.is_some() {
                    // Record the success at once, because the next statement may already be replacing the job.
                    return Ok(self.promote_shadow(record, &observed.shadow)?.then_some(Phase::Finishing));
                }

                let mut request = record.request.clone();
                shadow_checkpoint::store(&mut request.spec, &staged()?);
                self.request_upgrade(observed.job, observed.spec(), request)?;
            }
            Step::SubmitSuccessor => self.submit_successor(record, &staged()?)?,
            Step::RequestFinish => {
                if !self.request_upgrade(observed.job, observed.spec(), record.finish_request())? {
                    return Ok(Some(Phase::CleaningUp(Outcome::Completed)));
                }
            }
            Step::CleanUp(outcome) => {
                let shadow = observed.shadow_documents.as_ref();
                match &record.table {
                    Some(table) => self.clean_up_table(record, table, shadow)?,
                    None => self.clean_up_backfill(record, observed.job, shadow, &outcome)?,
                }
                return Ok(Some(Phase::Done(outcome)));
            }
        }
        Ok(None)
    }

    /// Commits the dead letters of the shadow job's last checkpoint, which no job restores.
    fn commit_dead_letters(&self, record: &BackfillRecord, staged: &CheckpointLocation) -> Result<()> {
        let failed = |error| invalid(record, &format!("cannot commit the backfill's checkpoint: {error}"));
        let storage = CheckpointStorage::directory(&staged.directory, &staged.chain_id).map_err(failed)?;
        if !has_pending_output(&storage.manifest(staged.checkpoint).map_err(failed)?) {
            return Ok(());
        }

        let shadow = self
            .planner
            .plan(&shadow_spec(&record.request.spec, 1))
            .map_err(|error| invalid(record, &error))?;
        commit_checkpoint(&shadow.graph, &storage, staged.checkpoint).map_err(failed)
    }

    /// Resumes an ended job with the new version.
    fn submit_successor(&self, record: &BackfillRecord, staged: &CheckpointLocation) -> Result<()> {
        let documents = self.read_job_documents(record.job)?;
        if let Some(last) = documents.and_then(|documents| restore_point(&documents, now_ms())) {
            let graph =
                self.planner.plan(&record.request.spec).map_err(|error| invalid(record, &error))?.graph;
            let storage = CheckpointStorage::directory(&last.directory, &last.chain_id)
                .map_err(|error| invalid(record, &error))?;
            if let Some(current) = self.spec_of(record.job)? {
                let current = self.planner.plan(&current).map_err(|error| invalid(record, &error))?;
                BackfillVersion { planner: self.planner(), spec: &record.request.spec, graph: &graph }
                    .check_takeover(&current.graph, &storage, last.checkpoint)
                    .map_err(|error| invalid(record, &error))?;
            }
            graft(&graph, &storage, last.checkpoint, staged).map_err(|error| invalid(record, &error))?;
        }
        self.upgrade_ended(record.job, record.successor, record.request.clone()).map(drop)
    }

    fn clean_up_backfill(
        &self,
        record: &BackfillRecord,
        job: JobId,
        shadow: Option<&Job>,
        outcome: &Outcome,
    ) -> Result<()> {
        self.schedule_releases(&unused_slots(record, outcome), &ReleaseCondition::Unused)?;
        if *outcome == Outcome::Unknown {
            for slot in record.old_slots.iter().chain(&record.new_slots) {
                warn!(
                    Growth,
                    "job {job} may need the replication slot {slot} to resume, so it still retains WAL"
                );
            }
        }

        if let Some(pointer) = shadow.and_then(|shadow| Some(&shadow.result.as_ref()?.value.checkpoint))
            && !pointer.retained.is_empty()
        {
            let storage = CheckpointStorage::unchecked(Path::new(&pointer.directory), &pointer.chain_id);
            storage.map_err(|error| invalid(record, &error))?.delete_after_end(&pointer.retained, &[], false);
        }

        if starts_repair(record, outcome) {
            match self.start_repair(record, job) {
                Err(error @ Error::InvalidJob { .. }) => {
                    tracing::error!("cannot restore the sinks of job {job}: {error}")
                }
                started => started?,
            }
        }
        Ok(())
    }

    /// Backfills the old version after a rollback, because the new one may have written to its sinks.
    fn start_repair(&self, failed: &BackfillRecord, job: JobId) -> Result<()> {
        let has_started =
            self.backfills_of(job)?.iter().any(|later| later.value.requested_ms > failed.requested_ms);
        if has_started {
            return Ok(());
        }

        let Some(spec) = self.spec_of(job)? else { return Ok(()) };
        let request = UpgradeRequest {
            id: JobId::random().to_string(),
            spec,
            parallelism: 0,
            savepoint_directory: PathBuf::new(),
        };
        let planned = self.plan_upgrade(job, request, Choice::Automatic)?;
        if !planned.has_backfill() {
            return Ok(());
        }
        let repair = BackfillRecord {
            repair_attempt: failed.repair_attempt + 1,
            resumes_job: false,
            ..self.new_backfill(job, &planned)?
        };
        self.store_backfill(&repair, None)
    }
}

fn invalid(record: &BackfillRecord, reason: &dyn ToString) -> Error {
    Error::invalid_job(record.request.spec.name.clone(), reason.to_string())
}

fn is_checkpoint_caught_up(location: &CheckpointLocation) -> bool {
    // The read fails if a newer checkpoint has replaced this one. The shadow job reports any other cause.
    let storage = CheckpointStorage::unchecked(&location.directory, &location.chain_id);
    let manifest = storage.and_then(|storage| storage.manifest(location.checkpoint));
    manifest.is_ok_and(|manifest| is_caught_up(&manifest))
}
