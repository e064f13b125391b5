//! The shell of the backfill supervisor, as in `backfill/supervisor.rs`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::json;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::jobs::{Job, JobSpec};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;

use super::oracle::is_caught_up;
use super::session::{Session, compare_and_set};
use super::versions::{Defect, TARGET, backfilled_version, defect_of, slots_of};
use crate::jobmanager::changes::backfill::gate::Verdict;
use crate::jobmanager::changes::backfill::observation::{
    Observation, has_recovered, observe_shadow, observe_target,
};
use crate::jobmanager::changes::backfill::phases::{Outcome, Phase, Shadow, Step};
use crate::jobmanager::changes::backfill::record::BackfillRecord;
use crate::jobmanager::changes::backfill::transitions::{
    Retention, choose_step, next_record, orphaned_shadows, retention, starts_repair, unused_slots,
};
use crate::jobmanager::changes::slot_releases::{ReleaseCondition, replaced_slots};
use crate::jobmanager::documents::desired::{SpecDigest, UpgradeRequest, cancel_request, last_upgrade};
use crate::jobmanager::documents::shadow_spec::shadow_spec;
use crate::jobmanager::documents::successors::live_successor;
use crate::jobmanager::documents::{current_spec, shadow_checkpoint};
use crate::jobmanager::simulation::job::version_of;

fn invalid(record: &BackfillRecord, reason: &str) -> Error {
    Error::invalid_job(record.request.spec.name.clone(), reason.to_owned())
}

pub(super) fn upgrade_request(id: JobId, spec: JobSpec) -> UpgradeRequest {
    UpgradeRequest { id: id.to_string(), spec, parallelism: 0, savepoint_directory: PathBuf::new() }
}

impl Session {
    pub(super) async fn supervise_backfills(&self) -> Result<()> {
        let jobs = self.cached_jobs().await;
        let records = self.read(|zookeeper| zookeeper.backfills.clone()).await?;
        let mut result = Ok(());
        for (job, spec) in orphaned_shadows(&jobs, records.values().map(|stored| &stored.value)) {
            result = self.cancel_orphaned_shadow(job, spec).await.and(result);
        }

        for Versioned { value: record, version } in records.values() {
            if !matches!(record.phase, Phase::Done(_)) {
                result = self.advance_backfill(record.clone(), *version).await.and(result);
                continue;
            }

            let documents = if record.table.is_none() { self.upgraded_job(record).await?.1 } else { None };
            let all = records.values().map(|stored| &stored.value);
            match retention(record, all, documents.as_ref(), self.now_ms()) {
                // Only a rerun or a restore inherits a repair, and no client requests one.
                Retention::Retain | Retention::PassOnRepair(_) => {}
                Retention::Delete => self.write_backfill(record.shadow, None, Some(*version)).await?,
            }
        }
        result
    }

    async fn cancel_orphaned_shadow(&self, job: JobId, spec: &JobSpec) -> Result<()> {
        if self.read_job(job).await?.is_none_or(|documents| documents.result.is_some()) {
            return Ok(());
        }
        self.schedule_releases(&slots_of(spec), &ReleaseCondition::Unused).await?;
        self.cancel(job, cancel_request(true)).await
    }

    /// The backfills of a job, oldest first.
    pub(super) async fn backfills_of(&self, job: JobId) -> Result<Vec<Versioned<BackfillRecord>>> {
        let mut records =
            Vec::from_iter(self.read(|zookeeper| zookeeper.backfills.clone()).await?.into_values());
        records.retain(|record| record.value.concerns(job));
        records.sort_by_key(|record| record.value.requested_ms);
        Ok(records)
    }

    pub(super) async fn store_backfill(&self, record: &BackfillRecord, version: Option<i32>) -> Result<()> {
        self.write_backfill(record.shadow, Some(record), version).await
    }

    async fn write_backfill(
        &self,
        shadow: JobId,
        record: Option<&BackfillRecord>,
        version: Option<i32>,
    ) -> Result<()> {
        self.write(|zookeeper| {
            compare_and_set(&mut zookeeper.backfills, shadow, record, version)?;
            self.environment.backfill_writes.update(|count| count + 1);
            let state =
                record.map(|record| (&record.request.spec.statements, &record.phase, &record.mixed_targets));
            self.trace(|| format!("the backfill {shadow} is {state:?}"));
            Ok(())
        })
        .await
    }

    async fn upgraded_job(&self, record: &BackfillRecord) -> Result<(JobId, Option<Job>)> {
        match self.read_job(record.successor).await? {
            Some(documents) => Ok((record.successor, Some(documents))),
            None => Ok((record.job, self.read_job(record.job).await?)),
        }
    }

    async fn advance_backfill(&self, mut record: BackfillRecord, mut version: i32) -> Result<()> {
        loop {
            let previous = record.phase.clone();
            self.step_backfill(&mut record, version).await?;
            if record.phase == previous {
                return Ok(());
            }
            version += 1;
        }
    }

    async fn step_backfill(&self, record: &mut BackfillRecord, version: i32) -> Result<()> {
        let shadow_documents = self.read_job(record.shadow).await?;
        let (job, documents) = self.upgraded_job(record).await?;
        let (replaced_job, shadow, target) = match &record.table {
            Some(table) => self.observe_table(record, table, shadow_documents.as_ref()).await?,
            None => {
                let view = self.job_view(record.shadow).await;
                let is_caught_up = |location: &CheckpointLocation| is_caught_up(Some(location.checkpoint));
                let shadow = observe_shadow(shadow_documents.as_ref(), view.as_ref(), is_caught_up);
                (record.job, shadow, observe_target(record, job, documents.as_ref()))
            }
        };
        if replaced_job != record.job {
            record.job = replaced_job;
            return self.store_backfill(record, Some(version)).await;
        }

        let stored_gate = record.gate.clone();
        let shadow = match record.gate.state_without_verdict(&record.phase, &shadow) {
            Some(shadow) => shadow,
            None => record.gate.apply(self.judge(&shadow, shadow_documents.as_ref())),
        };
        if record.gate != stored_gate {
            return self.store_backfill(record, Some(version)).await;
        }

        let has_recovered = self.job_view(job).await.is_some_and(|view| has_recovered(&view, self.now_ms()));
        let observed = Observation { job, documents, shadow_documents, shadow, target, has_recovered };
        let executed = self.execute_step(record, &observed, choose_step(record, &observed)).await;
        let Some(next) = next_record(record, &observed, executed, self.now_ms())? else { return Ok(()) };
        *record = next;
        self.store_backfill(record, Some(version)).await
    }

    /// A model of the gate's checks. A comparison takes a few checks of the supervisor.
    fn judge(&self, shadow: &Shadow, documents: Option<&Job>) -> Verdict {
        match documents.and_then(current_spec).as_ref().and_then(defect_of) {
            _ if *shadow != Shadow::CaughtUp => Verdict::Compare,
            Some(Defect::LagsBehind) => Verdict::Await("a watermark".to_owned()),
            _ if self.random_below(3) > 0 => Verdict::Compare,
            Some(Defect::DeletesRows) => Verdict::Object(vec!["it deletes all rows".to_owned()]),
            _ => Verdict::Pass,
        }
    }

    async fn execute_step(
        &self,
        record: &BackfillRecord,
        observed: &Observation,
        step: Step,
    ) -> Result<Option<Phase>> {
        match step {
            Step::Wait => {}
            Step::Enter(phase) => return Ok(Some(phase)),
            Step::SubmitShadow => {
                let parallelism = 1 + self.random_below(2) as u32;
                self.submit(record.shadow, shadow_spec(&record.request.spec, parallelism)).await?;
            }
            Step::CancelShadow => self.cancel(record.shadow, cancel_request(false)).await?,
            Step::RequestTakeover => {
                if let Some(table) = &record.table {
                    return Ok(self.promote_shadow(table, record.shadow).await?.then_some(Phase::Finishing));
                }

                let mut request = record.request.clone();
                shadow_checkpoint::store(&mut request.spec, &self.staged_checkpoint(record, observed).await?);
                self.request_upgrade(observed.job, observed.spec(), request).await?;
            }
            Step::SubmitSuccessor => {
                self.staged_checkpoint(record, observed).await?;
                self.submit_successor(record).await?;
            }
            Step::RequestFinish => {
                if !self.request_upgrade(observed.job, observed.spec(), record.finish_request()).await? {
                    return Ok(Some(Phase::CleaningUp(Outcome::Completed)));
                }
            }
            Step::CleanUp(outcome) => {
                match &record.table {
                    Some(table) => {
                        self.clean_up_table(record, table, observed.shadow_documents.as_ref()).await?
                    }
                    None => self.clean_up_backfill(record, observed.job, &outcome).await?,
                }
                return Ok(Some(Phase::Done(outcome)));
            }
        }
        Ok(None)
    }

    async fn staged_checkpoint(
        &self,
        record: &BackfillRecord,
        observed: &Observation,
    ) -> Result<CheckpointLocation> {
        let staged = observed.staged_checkpoint();
        let oracle = &self.environment.oracle;
        self.read(|zookeeper| oracle.borrow().check_staged(zookeeper, record.shadow, staged.as_ref()))
            .await?;
        let is_deleted =
            self.environment.ledger.lock().unstaged_versions.contains(&version_of(&record.request.spec));
        staged
            .filter(|_| !is_deleted)
            .ok_or_else(|| invalid(record, "the checkpoint of its backfill no longer exists"))
    }

    async fn submit_successor(&self, record: &BackfillRecord) -> Result<()> {
        let resumed = record.job.to_string();
        let jobs = self.read(|zookeeper| zookeeper.jobs()).await?;
        if live_successor(&jobs, &resumed).is_some_and(|successor| successor != record.successor.to_string())
        {
            return Err(invalid(record, "it was resumed as another job"));
        }

        let mut spec = record.request.spec.clone();
        spec.details.resumes = Some(resumed);
        self.submit(record.successor, spec).await
    }

    async fn clean_up_backfill(&self, record: &BackfillRecord, job: JobId, outcome: &Outcome) -> Result<()> {
        self.schedule_releases(&unused_slots(record, outcome), &ReleaseCondition::Unused).await?;
        if *outcome == Outcome::Unknown {
            self.environment
                .oracle
                .borrow_mut()
                .report_retained(record.old_slots.iter().chain(&record.new_slots));
        }

        self.environment.ledger.lock().unstaged_versions.insert(version_of(&record.request.spec));

        if starts_repair(record, outcome) {
            match self.start_repair(record, job).await {
                Err(Error::InvalidJob { .. }) => self.environment.oracle.borrow_mut().report_failed_repair(),
                started => started?,
            }
        }
        Ok(())
    }

    async fn start_repair(&self, failed: &BackfillRecord, job: JobId) -> Result<()> {
        let records = self.backfills_of(job).await?;
        if records.iter().any(|later| later.value.requested_ms > failed.requested_ms) {
            return Ok(());
        }

        let Some(current) = self.spec_of(job).await? else { return Ok(()) };
        let mixed_targets = self.mixed_targets(job).await?;
        if mixed_targets.is_empty() {
            return Ok(());
        }
        let defect = self.is_faulty(4).then_some(Defect::FailsAtSink);
        let repair = BackfillRecord {
            repair_attempt: failed.repair_attempt + 1,
            resumes_job: false,
            ..self.new_backfill(job, &current, mixed_targets, defect).await?
        };
        self.store_backfill(&repair, None).await
    }

    pub(super) async fn mixed_targets(&self, job: JobId) -> Result<BTreeSet<String>> {
        Ok(self.backfills_of(job).await?.pop().map(|last| last.value.mixed_targets).unwrap_or_default())
    }

    /// The record of a backfill that starts now, without its sinks and slots.
    pub(super) async fn new_record(&self, job: JobId, request: UpgradeRequest) -> Result<BackfillRecord> {
        let earliest_ms = self.backfills_of(job).await?.pop().map_or(0, |last| last.value.requested_ms + 1);
        let successor: JobId = request.id.parse().expect("a job id");
        let record = json!({
            "job": job, "shadow": self.new_id(), "successor": successor, "request": request, "phase": Phase::Filling,
            "sinks": [], "requested_ms": earliest_ms.max(now_ms()), "parallelism": 2, "resumes_job": false,
            "repair_attempt": 0, "is_superseded": false, "targets": [], "mixed_targets": [], "old_slots": [],
            "new_slots": [],
        });
        Ok(serde_json::from_value(record).expect("a record"))
    }

    pub(super) async fn new_backfill(
        &self,
        job: JobId,
        current: &JobSpec,
        mixed_targets: BTreeSet<String>,
        defect: Option<Defect>,
    ) -> Result<BackfillRecord> {
        let documents = self.read_job(job).await?.unwrap_or_default();
        if last_upgrade(&documents).is_some_and(|upgrade| !upgrade.has_ended()) {
            return Err(switching_error(job));
        }

        let spec = backfilled_version(current, self.new_number(), defect);
        let new_slots = slots_of(&spec);
        Ok(BackfillRecord {
            base: Some(SpecDigest::of(current)),
            resumes_job: documents.result.is_some(),
            targets: BTreeSet::from([TARGET.to_owned()]),
            mixed_targets,
            old_slots: replaced_slots(slots_of(current), &new_slots),
            new_slots,
            ..self.new_record(job, upgrade_request(self.new_id(), spec)).await?
        })
    }
}

pub(super) fn switching_error(job: JobId) -> Error {
    Error::invalid_job(job.to_string(), "another upgrade is switching its version".to_owned())
}
