//! The shell of the table supervisor, as in `tables/supervisor.rs`, `tables/catalog_changes.rs` and
//! `backfill/tables.rs`.

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::catalog::{Catalog, CatalogObject, Change};
use streamkeeper_coordination::jobs::{Job, JobRole, JobSpec};
use streamkeeper_coordination::{Error as CoordinationError, Versioned};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_queryable::TableName;

use super::backfills::upgrade_request;
use super::oracle::{details_of, is_caught_up};
use super::session::{Session, compare_and_set};
use crate::jobmanager::changes::backfill::phases::{Shadow, Target};
use crate::jobmanager::changes::backfill::promotion::{
    abandoned_details, observe_promotion, promoted_details,
};
use crate::jobmanager::changes::backfill::record::BackfillRecord;
use crate::jobmanager::documents::desired::cancel_request;
use crate::jobmanager::documents::retained_spec::for_rerun;
use crate::jobmanager::documents::{current_spec, restore_point};
use crate::jobmanager::tables::supervisor::steps::{
    Step, TableEntry, frozen_details, next_step, orphaned_jobs, references, replaced_jobs, table_change,
};
use crate::tables::{Replacement, TableDetails, table_path};

pub(super) const DATABASE: &str = "db";

/// How often a task reads a cancelled job's documents before it stops waiting for the job's end.
const MAX_END_POLLS: usize = 200;

fn entry<'a>(name: &TableName, object: &'a Versioned<CatalogObject>) -> TableEntry<'a> {
    let details = details_of(Some(object));
    TableEntry { name: name.clone(), object: &object.value, version: object.version, details }
}

impl Session {
    pub(super) async fn current_object(&self, table: &TableName) -> Result<Option<Versioned<CatalogObject>>> {
        self.read(|zookeeper| zookeeper.tables.get(&table.name).cloned()).await
    }

    async fn catalog(&self) -> Result<Catalog> {
        let tables = self.read(|zookeeper| zookeeper.tables.clone()).await?;
        let objects = tables
            .into_iter()
            .map(|(name, object)| ((DATABASE.to_owned(), name), object.value, object.version));
        Ok(Catalog::from_entries(std::iter::empty(), objects))
    }

    /// Applies the changes atomically.
    pub(super) async fn write_catalog(&self, changes: &[Change]) -> Result<()> {
        self.write(|zookeeper| {
            let mut tables = zookeeper.tables.clone();
            for change in changes {
                let Change::Object { object, content, version, .. } = change else { continue };
                compare_and_set(&mut tables, object.clone(), content.as_ref(), *version)?;
                let jobs = Vec::from_iter(details_of(tables.get(object)).jobs().map(|job| job.to_string()));
                self.trace(|| format!("the table {object} has the jobs {jobs:?}"));
            }
            if self.environment.table_drops.get() != self.earlier_table_drops {
                // A known gap: a table's version restarts when it is created again, so a write that was prepared before
                // a DROP can succeed after it, and reference jobs that have been retired since.
                for object in tables.values() {
                    let mut oracle = self.environment.oracle.borrow_mut();
                    details_of(Some(object)).jobs().for_each(|job| oracle.allow_cancellation(job));
                }
            }
            self.environment
                .table_drops
                .update(|drops| drops + zookeeper.tables.len().saturating_sub(tables.len()));
            zookeeper.tables = tables;
            Ok(())
        })
        .await
    }

    pub(super) async fn maintain_tables(&self, is_new_epoch: bool) -> Result<()> {
        let jobs = self.cached_jobs().await;
        let catalog = self.catalog().await?;
        if is_new_epoch {
            for (table, job) in replaced_jobs(&catalog, &jobs) {
                self.retire(&table, job).await;
            }
        }

        let mut result = Ok(());
        for (database, name, object) in catalog.objects() {
            let table = entry(&TableName { database: database.to_owned(), name: name.to_owned() }, object);
            let executed = match next_step(&table, &jobs) {
                None => continue,
                Some(Step::ServeLastCheckpoint(failed)) => self.serve_last_checkpoint(&table, failed).await,
                Some(Step::StartBackfill) => self.start_table_backfill(&table).await,
                Some(Step::RecordInputs(_)) => {
                    let details = TableDetails { inputs: Some(Vec::new()), ..table.details.clone() };
                    self.update_table(&table, table.object, &details).await
                }
                Some(Step::RestorePlainTable(_)) => panic!("{name} is not a plain table"),
            };
            result = executed.and(result);
        }
        result
    }

    async fn update_table(
        &self,
        table: &TableEntry<'_>,
        definition: &CatalogObject,
        details: &TableDetails,
    ) -> Result<()> {
        for job in table.details.jobs() {
            self.schedule_table_releases(&table.name, job).await?;
        }
        let written = self.write_catalog(&[table_change(table, definition, details)]).await;
        for job in table.details.jobs().chain(details.jobs()) {
            self.retire(&table.name, job).await;
        }
        written
    }

    async fn serve_last_checkpoint(&self, table: &TableEntry<'_>, failed: &Job) -> Result<()> {
        if self.current_object(&table.name).await?.is_none_or(|object| object.version != table.version) {
            return Ok(());
        }

        let spec = current_spec(failed).expect("a failed job should retain its spec");
        let path = restore_point(failed, self.now_ms()).map(|point| point.path().display().to_string());
        let mut spec = for_rerun(spec, path.as_deref());
        spec.details.role =
            JobRole::MaterializedTable { table: table_path(table.name.clone()), is_suspended: true };
        let job = self.new_id();
        self.submit(job, spec).await?;
        self.update_table(table, table.object, &frozen_details(&table.details, job, failed)).await
    }

    async fn start_table_backfill(&self, table: &TableEntry<'_>) -> Result<()> {
        let [job, shadow] = Vec::from_iter(table.details.jobs())[..] else { return Ok(()) };
        if self.read(|zookeeper| zookeeper.backfills.contains_key(&shadow)).await? {
            return Ok(());
        }

        let record = self.new_record(job, upgrade_request(shadow, JobSpec::default())).await?;
        self.store_backfill(&BackfillRecord { shadow, table: Some(table.name.clone()), ..record }, None).await
    }

    pub(super) async fn observe_table(
        &self,
        record: &BackfillRecord,
        table: &TableName,
        shadow: Option<&Job>,
    ) -> Result<(JobId, Shadow, Target)> {
        let details = details_of(self.current_object(table).await?.as_ref());
        observe_promotion(record, &details, shadow, |running| {
            Ok(is_caught_up(running.checkpoint.as_ref().and_then(|pointer| pointer.value.latest())))
        })
    }

    /// The table's catalog object and replacement, if that is still the job `shadow`.
    async fn replacement(
        &self,
        table: &TableName,
        shadow: JobId,
    ) -> Result<Option<(Versioned<CatalogObject>, Replacement)>> {
        let object = self.current_object(table).await?;
        let next = details_of(object.as_ref()).next.filter(|next| next.job == shadow.to_string());
        Ok(object.zip(next))
    }

    pub(super) async fn promote_shadow(&self, table: &TableName, shadow: JobId) -> Result<bool> {
        let Some((object, next)) = self.replacement(table, shadow).await? else { return Ok(false) };
        self.update_table(&entry(table, &object), &next.definition, &promoted_details(&next)).await?;
        Ok(true)
    }

    pub(super) async fn clean_up_table(
        &self,
        record: &BackfillRecord,
        table: &TableName,
        shadow: Option<&Job>,
    ) -> Result<()> {
        if let Some((object, _)) = self.replacement(table, record.shadow).await? {
            let table = entry(table, &object);
            self.update_table(&table, table.object, &abandoned_details(&table.details, shadow)).await?;
        }

        for job in [record.job, record.shadow] {
            if self.read_job(job).await?.is_some_and(|documents| documents.result.is_none()) {
                self.retire(table, job).await;
            }
        }
        Ok(())
    }

    /// Cancels a job unless its table references it, waits for it to end, and releases its slots.
    pub(super) async fn retire(&self, table: &TableName, job: JobId) {
        let spec = self.spec_of(job).await;
        let ended = self.end_unless_referenced(table, job).await;
        let released = match spec {
            Ok(Some(spec)) => self.release_sources(table, job, &spec).await,
            other => other.map(drop),
        };
        if let Err(error) = ended.and(released) {
            self.trace(|| format!("cannot retire {job}: {error}"));
        }
    }

    async fn end_unless_referenced(&self, table: &TableName, job: JobId) -> Result<()> {
        if self.cancel_unless_referenced(table, job, true).await? {
            for _ in 0..MAX_END_POLLS {
                if self.read(|zookeeper| zookeeper.live_job(job).is_err()).await? {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn cancel_unless_referenced(&self, table: &TableName, job: JobId, discards: bool) -> Result<bool> {
        if self.current_object(table).await?.is_some_and(|object| references(&object.value, job)) {
            return Ok(false);
        }
        self.schedule_table_releases(table, job).await?;
        match self.cancel(job, cancel_request(discards)).await {
            Err(Error::Coordination(
                CoordinationError::NoJob { .. } | CoordinationError::JobEnded { .. },
            )) => Ok(false),
            cancelled => cancelled.map(|()| true),
        }
    }

    pub(super) async fn cancel_unreferenced(&self) -> Result<()> {
        let catalog = self.catalog().await?;
        let jobs = self.cached_jobs().await;
        for (table, job) in orphaned_jobs(&catalog, &jobs, self.now_ms()) {
            self.cancel_unless_referenced(&table, job, false).await?;
        }
        Ok(())
    }
}
