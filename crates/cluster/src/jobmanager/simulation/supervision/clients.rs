//! The requests of clients, with the reads and writes of `backfill/requests.rs` and `tables/catalog_changes.rs`.

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::catalog::{CatalogObject, Change, ObjectKind};
use streamkeeper_coordination::jobs::JobRole;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_queryable::TableName;

use super::backfills::{switching_error, upgrade_request};
use super::oracle::details_of;
use super::session::Session;
use super::tables::DATABASE;
use super::versions::{Defect, reduced_version, rereading_version, slots_of};
use crate::jobmanager::changes::backfill::phases::{Outcome, Phase};
use crate::jobmanager::changes::backfill::record::BackfillRecord;
use crate::jobmanager::changes::slot_releases::{ReleaseCondition, replaced_slots};
use crate::jobmanager::documents::desired::{cancel_request, with_parallelism};
use crate::jobmanager::leader::dispatcher;
use crate::jobmanager::leader::event::Event;
use crate::plan_version::generations;
use crate::tables::{Replacement, TableDetails, table_path};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    /// An upgrade that changes the sink's query.
    Backfill,
    /// An upgrade that removes a source, and needs a backfill only if the sink may be mixed.
    RemoveSource,
    CancelBackfill,
    /// Confirms or cancels a backfill that the gate holds back.
    Decide,
    /// Cancels any job, even a shadow job.
    CancelJob,
    Rescale,
    /// Creates or recomputes the table.
    RefreshTable,
    DropTable,
}

pub(super) const JOB_REQUESTS: &[Request] = &[
    Request::Backfill,
    Request::Backfill,
    Request::Backfill,
    Request::RemoveSource,
    Request::RemoveSource,
    Request::CancelBackfill,
    Request::Decide,
    Request::CancelJob,
    Request::Rescale,
];

pub(super) const TABLE_REQUESTS: &[Request] = &[
    Request::RefreshTable,
    Request::RefreshTable,
    Request::RefreshTable,
    Request::RefreshTable,
    Request::DropTable,
    Request::Decide,
    Request::CancelJob,
    Request::Rescale,
];

fn abandoned(reason: &str) -> Phase {
    Phase::CleaningUp(Outcome::Abandoned(reason.to_owned()))
}

impl Session {
    pub(super) async fn serve(&self, request: Request) -> Result<()> {
        self.trace(|| "begins".into());
        match request {
            Request::Backfill => self.upgrade(true).await,
            Request::RemoveSource => self.upgrade(false).await,
            Request::CancelBackfill => self.cancel_backfill().await,
            Request::Decide => self.decide_on_backfill().await,
            Request::CancelJob => {
                let Some(job) = self.pick_live_job().await? else { return Ok(()) };
                self.environment.oracle.borrow_mut().allow_cancellation(job);
                self.cancel(job, cancel_request(false)).await
            }
            Request::Rescale => {
                let Some(job) = self.pick_live_job().await? else { return Ok(()) };
                let parallelism = 1 + self.random_below(3) as u32;
                let change = |details| with_parallelism(details, parallelism);
                self.write(|zookeeper| Ok(zookeeper.desire_of_running(job, change)?)).await
            }
            Request::RefreshTable => self.change_table(true).await,
            Request::DropTable => self.change_table(false).await,
        }
    }

    async fn pick_live_job(&self) -> Result<Option<JobId>> {
        let mut jobs = self.read(|zookeeper| zookeeper.jobs.clone()).await?;
        jobs.retain(|_, documents| documents.is_live());
        Ok(jobs.keys().nth(self.random_below(jobs.len().max(1))).copied())
    }

    fn pick_defect(&self) -> Option<Defect> {
        let defects = [
            Defect::FailsAtSink,
            Defect::FailsAtSink,
            Defect::RestartsInShadow,
            Defect::DeletesRows,
            Defect::LagsBehind,
        ];
        defects.get(self.random_below(11)).copied()
    }

    async fn upgrade(&self, changes_query: bool) -> Result<()> {
        let job = self.environment.oracle.borrow().current_job();
        let records = self.backfills_of(job).await?;
        if let Some(switching) = records.into_iter().find(|record| record.value.phase.is_switching()) {
            return self.abort_switch(job, switching).await;
        }

        let mixed_targets = self.mixed_targets(job).await?;
        let current = self.spec_of(job).await?.expect("an ended job should retain its spec");
        let has_ended = self.read(|zookeeper| zookeeper.live_job(job).is_err()).await?;
        let needs_backfill = changes_query
            || has_ended
            || !mixed_targets.is_empty()
            || generations(&current).backfill.is_some();
        let record = match needs_backfill {
            true => Some(self.new_backfill(job, &current, mixed_targets, self.pick_defect()).await?),
            false => None,
        };
        if self.spec_of(job).await?.as_ref() != Some(&current) {
            return Err(switching_error(job));
        }

        self.supersede_backfills(job).await?;
        if let Some(record) = record {
            return self.store_backfill(&record, None).await;
        }

        let request =
            upgrade_request(self.new_id(), reduced_version(&current, self.new_number(), self.pick_defect()));
        let slots = replaced_slots(slots_of(&current), &slots_of(&request.spec));
        let condition =
            ReleaseCondition::Upgraded { job, upgrade: request.id.clone(), requested_ms: self.now_ms() };
        self.schedule_releases(&slots, &condition).await?;
        self.request_upgrade(job, Some(&current), request).await.map(drop)
    }

    async fn abort_switch(&self, job: JobId, stored: Versioned<BackfillRecord>) -> Result<()> {
        let Versioned { value: mut record, version } = stored;
        let reason = "another upgrade was requested".to_owned();
        let upgrade = match record.phase {
            Phase::TakingOver if job == record.successor => {
                record.phase = Phase::CleaningUp(Outcome::Interrupted(reason));
                return self.store_backfill(&record, Some(version)).await;
            }
            Phase::TakingOver => record.request.id,
            Phase::Finishing => record.finish_id(),
            _ => return Ok(()),
        };
        self.send(Event::Request(dispatcher::Event::AbortTrial { job, upgrade, reason }));
        Ok(())
    }

    async fn supersede_backfills(&self, job: JobId) -> Result<()> {
        for Versioned { value: mut earlier, version } in self.backfills_of(job).await? {
            if earlier.phase.is_switching() {
                return Err(switching_error(job));
            }
            if earlier.phase.can_abandon() {
                earlier.phase = abandoned("another upgrade was requested");
            }
            if !std::mem::replace(&mut earlier.is_superseded, true) {
                self.store_backfill(&earlier, Some(version)).await?;
            }
        }
        Ok(())
    }

    async fn cancel_backfill(&self) -> Result<()> {
        let job = self.environment.oracle.borrow().current_job();
        let running = self.backfills_of(job).await?.pop().filter(|last| last.value.phase.can_abandon());
        let Some(Versioned { value: mut record, version }) = running else { return Ok(()) };
        record.phase = abandoned("the backfill was cancelled");
        self.store_backfill(&record, Some(version)).await
    }

    async fn decide_on_backfill(&self) -> Result<()> {
        let is_blocked = |record: &BackfillRecord| record.phase.is_before_gate() && record.gate.is_blocking();
        let records = self.read(|zookeeper| zookeeper.backfills.clone()).await?;
        let blocked = records.into_values().find(|stored| is_blocked(&stored.value));
        let Some(Versioned { value: mut record, version }) = blocked else { return Ok(()) };
        if self.random_below(4) == 0 {
            record.phase = abandoned("the backfill was cancelled");
        } else {
            record.gate.is_confirmed = true;
            self.environment.oracle.borrow_mut().confirm(record.shadow);
        }
        self.store_backfill(&record, Some(version)).await
    }

    /// Gives the table a new job, or drops it.
    async fn change_table(&self, is_refresh: bool) -> Result<()> {
        let table = TableName { database: DATABASE.to_owned(), name: "totals".to_owned() };
        let existing = self.current_object(&table).await?;
        let mut jobs = Vec::from_iter(details_of(existing.as_ref()).jobs());
        let content = match is_refresh {
            true => self.start_refresh(&table, existing.as_ref(), &mut jobs).await.map(Some),
            false => Ok(None),
        };

        let written = async {
            let content = content?;
            for job in &jobs {
                self.schedule_table_releases(&table, *job).await?;
            }
            let TableName { database, name: object } = table.clone();
            let version = existing.as_ref().map(|object| object.version);
            self.write_catalog(&[Change::Object { database, object, content, version }]).await
        };
        let written = written.await;
        for job in jobs {
            self.retire(&table, job).await;
        }
        written
    }

    /// Submits a new job for the table, and adds it to `jobs`. Returns the catalog object that references it.
    async fn start_refresh(
        &self,
        table: &TableName,
        existing: Option<&Versioned<CatalogObject>>,
        jobs: &mut Vec<JobId>,
    ) -> Result<CatalogObject> {
        let serving = match jobs.first() {
            Some(job) => self.read_job(*job).await?,
            None => None,
        };
        let can_serve = serving.and_then(|job| job.checkpoint?.value.latest()).is_some();

        let number = self.new_number();
        let mut spec = rereading_version(&self.environment.template, number, self.pick_defect());
        spec.details.generation = Some(number.to_string());
        spec.details.role =
            JobRole::MaterializedTable { table: table_path(table.clone()), is_suspended: false };
        let statement = format!("CREATE MATERIALIZED TABLE AS {}", spec.statements.concat());
        spec.statements = vec![statement.clone()];
        let job = self.new_id();
        jobs.push(job);
        self.submit(job, spec).await?;

        let definition = CatalogObject { kind: ObjectKind::Table, statement, details: Default::default() };
        let job = job.to_string();
        Ok(match existing {
            Some(object) if can_serve => {
                let next = Some(Replacement {
                    job,
                    inputs: Vec::new(),
                    definition,
                    input_jobs: Vec::new(),
                    filled_ms: None,
                });
                TableDetails { next, ..details_of(existing) }.attach(object.value.clone())
            }
            _ => TableDetails { job, ..TableDetails::default() }.attach(definition),
        })
    }
}
