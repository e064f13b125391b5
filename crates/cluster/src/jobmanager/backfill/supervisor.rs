//! Observes the jobs of each backfill, and executes its [next step](next_step).
//!
//! Invariant: all progress is in ZooKeeper, so a new leader continues from there.

use std::path::{Path, PathBuf};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{CheckpointPointer, Job, JobSpec, JobState, JobStore};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::backfill::{graft, is_caught_up};
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::job::{commit_checkpoint, has_pending_output};
use streamkeeper_zookeeper::block_on;

use super::analysis::BackfillScope;
use super::phases::{Outcome, Phase, Shadow, Step, Target, next_step};
use super::record::BackfillRecord;
use crate::jobmanager::documents::desired::{UpgradeRequest, UpgradeState, last_upgrade};
use crate::jobmanager::documents::final_takeover::{self, FinalTakeover};
use crate::jobmanager::documents::shadow_spec::{BackfillVersion, shadow_spec};
use crate::jobmanager::documents::{AssignmentDetails, restore_point, retained_spec, shadow_checkpoint};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::slot_releases::ReleaseCondition;

/// A backfill ends if one of its new jobs restarts this often without completing any checkpoint.
const MAX_INITIAL_RESTARTS: u32 = 5;

/// How often the old version is backfilled after a rollback. Each attempt reads the whole input.
const MAX_REPAIR_ATTEMPTS: u32 = 3;

/// How long all tasks must have run before a repair takes over.
const RECOVERY_MS: i64 = 5_000;

/// For how long clients can read the outcome of a table's backfill. The table itself keeps reporting a failure.
const TABLE_OUTCOME_RETENTION_MS: i64 = 60_000;

/// The limit for the steps of one backfill in one check.
const MAX_STEPS_PER_CHECK: usize = 8;

impl JobManagerHandle {
    /// Advances all backfills. An error in one does not affect the others.
    pub(in crate::jobmanager) fn supervise_backfills(&self) -> Result<()> {
        if !self.are_intents_due(IntentKind::Backfill)? {
            return Ok(());
        }

        let records = self.intents::<BackfillRecord>(IntentKind::Backfill)?;
        let mut result = Ok(());
        for (name, Versioned { value: record, version }) in &records {
            if !matches!(record.phase, Phase::Done(_)) {
                self.revisit_intents(IntentKind::Backfill);
                result = self.advance_backfill(record.clone(), *version).and(result);
                continue;
            }

            if record.table.is_some() {
                if now_ms() > record.phase_since_ms + TABLE_OUTCOME_RETENTION_MS {
                    self.delete_intent(IntentKind::Backfill, name, *version)?;
                }
                continue;
            }

            let is_latest = !records.values().any(|other| {
                record.concerns(other.value.job) && other.value.requested_ms > record.requested_ms
            });
            let needs_repair = is_latest && !record.mixed_targets.is_empty();
            let (_, documents) = self.upgraded_job(record)?;
            if documents.is_none() || (record.is_superseded && !needs_repair) {
                self.delete_intent(IntentKind::Backfill, name, *version)?;
            } else if needs_repair && let Some(ended) = documents.and_then(|job| job.result) {
                result = self.pass_on_repair(record, *version, &ended.value).and(result);
            }
        }
        result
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
        let shadow = self.read_job_documents(record.shadow)?;
        let (job, documents) = self.upgraded_job(record)?;
        if record.awaits_restore && record.phase == Phase::Filling {
            let Some(next) = self.plan_restore_backfill(record, documents.as_ref())? else { return Ok(()) };
            *record = next;
            return self.store_backfill(record, Some(version));
        }

        let (replaced_job, progress, target) = match &record.table {
            Some(table) => self.observe_table(record, table, shadow.as_ref())?,
            None => (
                record.job,
                self.observe_shadow(record.shadow, shadow.as_ref())?,
                observe_target(record, job, documents.as_ref()),
            ),
        };
        if replaced_job != record.job {
            record.job = replaced_job;
            return self.store_backfill(record, Some(version));
        }
        let step = next_step(&record.phase, record.takeover(), progress, target);

        // The outage that has caused a rollback would fail its repair too, so wait for the job to recover.
        if record.repair_attempt > 0 && step == Step::Enter(Phase::CaughtUp) && !self.has_recovered(job)? {
            return Ok(());
        }

        let is_end_of_takeover =
            record.phase == Phase::TakingOver && documents.as_ref().is_some_and(|job| job.result.is_some());
        let observed_spec = documents.as_ref().and_then(|job| job.spec.as_ref()).map(|spec| &spec.value);
        record.phase = match self.execute_step(record, job, observed_spec, shadow.as_ref(), step) {
            Ok(None) => return Ok(()),
            Ok(Some(phase)) => phase,
            Err(error @ Error::InvalidJob { .. }) if record.phase == Phase::Finishing => {
                tracing::warn!(
                    "job {job} keeps the sink writers of its backfill until its next upgrade: {error}"
                );
                Phase::CleaningUp(Outcome::Completed)
            }
            Err(Error::InvalidJob { reason, .. }) if !matches!(record.phase, Phase::CleaningUp(_)) => {
                Phase::CleaningUp(Outcome::Abandoned(reason.to_string()))
            }
            // The next check observes that the job has ended.
            Err(Error::Coordination(streamkeeper_coordination::Error::JobEnded { .. })) => return Ok(()),
            Err(error) => return Err(error),
        };

        if let Some(takeover) =
            documents.as_ref().and_then(last_upgrade).filter(|last| last.id == record.request.id)
        {
            record.savepoint = takeover.savepoint;
        }
        match &record.phase {
            Phase::Finishing | Phase::CleaningUp(Outcome::Completed) => {
                record.mixed_targets = &record.mixed_targets - &record.targets
            }
            Phase::CleaningUp(Outcome::RolledBack(_)) => record.mixed_targets.extend(record.targets.clone()),
            // The job may have rolled back just before it ended.
            Phase::CleaningUp(Outcome::Abandoned(_)) if is_end_of_takeover => {
                record.mixed_targets.extend(record.targets.clone())
            }
            Phase::Done(Outcome::Abandoned(reason)) => {
                let entry = JournalEntry::new(Kind::JobUpgradeFailed).job(job).actor("leader");
                self.journal().record(entry.subject(&record.request.spec.name).reason(reason));
            }
            _ => {}
        }
        tracing::info!("the backfill of job {job} enters the phase {:?}", record.phase);
        streamkeeper_dataflow::base::fault::point("backfill-phase");
        record.phase_since_ms = now_ms();
        self.store_backfill(record, Some(version))
    }

    /// Whether the job runs, and has not failed recently.
    pub(in crate::jobmanager) fn has_recovered(&self, job: JobId) -> Result<bool> {
        let Some(view) = self.job(job)? else { return Ok(false) };
        let mut subtasks = view.vertices.iter().flat_map(|vertex| &vertex.subtasks);
        let is_stable = subtasks
            .all(|task| task.state.is_running_or_finished() && task.start_ms() + RECOVERY_MS < now_ms());
        Ok(view.state == JobState::Running && is_stable)
    }

    /// Returns the phase to enter, if it changes. The step may replace only the job's version `observed_spec`.
    fn execute_step(
        &self,
        record: &BackfillRecord,
        job: JobId,
        observed_spec: Option<&JobSpec>,
        shadow: Option<&Job>,
        step: Step,
    ) -> Result<Option<Phase>> {
        let staged = || -> Result<CheckpointLocation> {
            let checkpoint =
                shadow.and_then(|shadow| latest_checkpoint(&shadow.result.as_ref()?.value.checkpoint));
            let checkpoint = checkpoint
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
                self.submit(record.shadow, shadow_spec(&record.request.spec, parallelism))?;
            }
            Step::CancelShadow => {
                block_on(JobStore::new(self.cluster().clone()).cancel(&record.shadow.to_string()))?
            }
            Step::RequestTakeover => {
                if let Some(table) = &record.table {
                    // Record the success at once, because the next statement may already be replacing the job.
                    return Ok(self.promote_shadow(table, record.shadow)?.then_some(Phase::Finishing));
                }

                let mut request = record.request.clone();
                shadow_checkpoint::store(&mut request.spec, &staged()?);
                self.request_upgrade(job, observed_spec, request)?;
            }
            Step::SubmitSuccessor => self.submit_successor(record, &staged()?)?,
            Step::RequestFinish => {
                if !self.request_upgrade(job, observed_spec, record.finish_request())? {
                    return Ok(Some(Phase::CleaningUp(Outcome::Completed)));
                }
            }
            Step::CleanUp(outcome) => {
                match &record.table {
                    Some(table) => self.clean_up_table(record, table, shadow)?,
                    None => self.clean_up_backfill(record, job, shadow, &outcome)?,
                }
                return Ok(Some(Phase::Done(outcome)));
            }
        }
        Ok(None)
    }

    fn observe_shadow(&self, id: JobId, documents: Option<&Job>) -> Result<Shadow> {
        let Some(documents) = documents else { return Ok(Shadow::Missing) };
        if let Some(result) = &documents.result {
            let failure = result.value.failure().map(|error| format!("the backfill failed: {error}"));
            return Ok(Shadow::Ended(failure.unwrap_or_else(|| "the backfill was cancelled".to_owned())));
        }

        let Some(latest) =
            documents.checkpoint.as_ref().and_then(|pointer| latest_checkpoint(&pointer.value))
        else {
            let failing = self.job(id)?.filter(|view| view.restarts >= MAX_INITIAL_RESTARTS);
            return Ok(match failing.as_ref().and_then(|view| view.failures.entries.back()) {
                Some(failure) => Shadow::Failing(format!("the backfill failed: {}", failure.message)),
                None => Shadow::Filling,
            });
        };

        // The read fails if a newer checkpoint has replaced this one. The shadow job reports any other cause.
        let storage = CheckpointStorage::unchecked(&latest.directory, &latest.lineage);
        let manifest = storage.and_then(|storage| storage.manifest(latest.checkpoint));
        Ok(if manifest.is_ok_and(|manifest| is_caught_up(&manifest)) {
            Shadow::CaughtUp
        } else {
            Shadow::Filling
        })
    }

    /// Commits the dead letters of the shadow job's last checkpoint, which no job restores.
    fn commit_dead_letters(&self, record: &BackfillRecord, staged: &CheckpointLocation) -> Result<()> {
        let failed = |error| invalid(record, &format!("cannot commit the backfill's checkpoint: {error}"));
        let storage = CheckpointStorage::directory(&staged.directory, &staged.lineage).map_err(failed)?;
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
            let storage = CheckpointStorage::directory(&last.directory, &last.lineage)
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
        match outcome {
            Outcome::Completed => {
                self.schedule_releases(&record.old_slots, &ReleaseCondition::Unused)?;
                self.schedule_releases(&record.merged_slots, &ReleaseCondition::Unused)?;
            }
            // The job drops the merged slots itself, once it no longer needs them.
            Outcome::Interrupted(_) => {
                self.schedule_releases(&record.old_slots, &ReleaseCondition::Unused)?
            }
            Outcome::Abandoned(_) | Outcome::RolledBack(_) => {
                self.schedule_releases(&record.new_slots, &ReleaseCondition::Unused)?
            }
            Outcome::Unknown => {
                for slot in record.old_slots.iter().chain(&record.new_slots) {
                    tracing::warn!(
                        "job {job} may need the replication slot {slot} to resume, so it still retains WAL"
                    );
                }
            }
        }

        if let Some(pointer) = shadow.and_then(|shadow| Some(&shadow.result.as_ref()?.value.checkpoint))
            && !pointer.retained.is_empty()
        {
            let storage = CheckpointStorage::unchecked(Path::new(&pointer.directory), &pointer.lineage);
            storage.map_err(|error| invalid(record, &error))?.delete_after_end(&pointer.retained, &[], false);
        }

        if matches!(outcome, Outcome::RolledBack(_)) && record.repair_attempt < MAX_REPAIR_ATTEMPTS {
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
        let planned = self.plan_upgrade(job, request, BackfillScope::Changed)?;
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

fn latest_checkpoint(pointer: &CheckpointPointer) -> Option<CheckpointLocation> {
    let directory = PathBuf::from(&pointer.directory);
    Some(CheckpointLocation { directory, lineage: pointer.lineage.clone(), checkpoint: pointer.latest()? })
}

fn observe_target(record: &BackfillRecord, job: JobId, documents: Option<&Job>) -> Target {
    let Some(documents) = documents else { return Target::Ended(Outcome::Unknown) };
    if let Some(result) = documents.result.as_ref().map(|result| &result.value) {
        let ending = format!(
            "job {job} has ended: {}",
            result.failure().map_or_else(|| result.state.to_string(), |error| error.to_string())
        );
        let may_resume =
            record.resumes_job || (result.state == JobState::Failed && record.repair_attempt == 0);
        if result.state == JobState::Finished {
            return Target::Ended(match final_takeover::load(result, &record.request.spec) {
                FinalTakeover::Complete => Outcome::Completed,
                FinalTakeover::Incomplete => Outcome::Abandoned(ending),
                FinalTakeover::Unknown if job == record.successor => Outcome::Completed,
                FinalTakeover::Unknown => Outcome::Unknown,
            });
        }

        // A job without a checkpoint has no state to keep, and its retained spec has gained its start positions.
        let has_state = result.checkpoint.latest().is_some();
        return match retained_spec::load(result) {
            None => Target::Ended(Outcome::Unknown),
            Some(spec) if record.is_new_version(&spec) => Target::Ended(Outcome::Interrupted(ending)),
            Some(spec) if has_state && record.is_overtaken_by(&spec) => overtaken(),
            Some(_) if may_resume => Target::Resumable,
            Some(_) => Target::Ended(Outcome::Abandoned(ending)),
        };
    }

    if job == record.successor && record.phase == Phase::TakingOver {
        let details = documents
            .assignment
            .as_ref()
            .and_then(|found| AssignmentDetails::from_assignment(&found.value).ok()?);
        let latest = documents.checkpoint.as_ref().and_then(|pointer| pointer.value.latest());
        let has_checkpoint = details.is_some_and(|details| latest > details.restored);
        if has_checkpoint {
            return Target::Upgraded(Outcome::Completed);
        }
        // There is no version to roll back to, so end the backfill, which would block a corrected upgrade.
        if documents.status.as_ref().is_some_and(|status| status.value.restarts >= MAX_INITIAL_RESTARTS) {
            return Target::Upgraded(Outcome::Interrupted(format!("job {job} keeps restarting")));
        }
        return Target::Upgrading;
    }

    let id = if record.phase == Phase::Finishing { record.finish_id() } else { record.request.id.clone() };
    let Some(upgrade) = last_upgrade(documents).filter(|last| last.id == id) else {
        let is_overtaken = documents.spec.as_ref().is_some_and(|spec| record.is_overtaken_by(&spec.value));
        return if is_overtaken { overtaken() } else { Target::Live };
    };
    let reason = upgrade.reason.unwrap_or_default();
    match upgrade.state {
        UpgradeState::InProgress => Target::Upgrading,
        UpgradeState::Completed => Target::Upgraded(Outcome::Completed),
        UpgradeState::Refused => Target::Upgraded(Outcome::Abandoned(reason)),
        UpgradeState::RolledBack => Target::Upgraded(Outcome::RolledBack(reason)),
    }
}

fn overtaken() -> Target {
    let reason = "another upgrade has since changed the job's version: repeat the command";
    Target::Ended(Outcome::Abandoned(reason.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use streamkeeper_coordination::jobs::{JobKind, JobResult};

    use super::*;
    use crate::jobmanager::documents::desired::SpecDigest;
    use crate::plan_version::{generations, store_generations};

    fn version(statement: &str, generation: &str) -> JobSpec {
        let statements = vec![statement.to_owned()];
        let mut spec = JobSpec { kind: JobKind::Sql, statements, ..JobSpec::default() };
        let mut generations = generations(&spec);
        generations.sinks.insert("sink".to_owned(), generation.to_owned());
        store_generations(&mut spec, &generations);
        spec
    }

    /// A record as releases without `base` store it.
    fn backfill_to(spec: JobSpec) -> BackfillRecord {
        let request = UpgradeRequest {
            id: "new".to_owned(),
            spec,
            parallelism: 0,
            savepoint_directory: PathBuf::new(),
        };
        let stored = json!({
            "job": JobId::random(), "shadow": JobId::random(), "successor": JobId::random(),
            "request": request, "phase": Phase::TakingOver, "sinks": [], "requested_ms": 0, "parallelism": 1,
            "resumes_job": false, "repair_attempt": 0, "is_superseded": false, "targets": [],
            "mixed_targets": [], "old_slots": [], "new_slots": [],
        });
        serde_json::from_value(stored).unwrap()
    }

    fn running(spec: &JobSpec) -> Job {
        Job { spec: Some(Versioned { value: spec.clone(), version: 0 }), ..Job::default() }
    }

    fn failed(spec: &JobSpec, checkpoints: &[u64]) -> Job {
        let mut result = JobResult { state: JobState::Failed, details: json!({}), ..JobResult::default() };
        result.checkpoint.retained = checkpoints.to_vec();
        retained_spec::store(&mut result.details, spec, JobState::Failed);
        Job { result: Some(Versioned { value: result, version: 0 }), ..Job::default() }
    }

    #[test]
    fn backfill_takes_over_only_the_version_that_it_was_compared_with() {
        let old = version("old", "1");
        let other = version("other", "1");
        let new = version("new", "2");
        let without_base = backfill_to(new.clone());
        let record = BackfillRecord { base: Some(SpecDigest::of(&old)), ..without_base.clone() };
        let observe = |record: &BackfillRecord, job: Job| observe_target(record, record.job, Some(&job));

        assert_eq!(observe(&record, running(&old)), Target::Live);
        assert_eq!(observe(&record, running(&new)), Target::Live);
        assert_eq!(observe(&record, running(&other)), overtaken());

        assert_eq!(observe(&record, failed(&old, &[1])), Target::Resumable);
        assert_eq!(observe(&record, failed(&other, &[1])), overtaken());
        assert_eq!(observe(&record, failed(&other, &[])), Target::Resumable);

        assert_eq!(observe(&without_base, running(&other)), Target::Live);
    }
}
