//! The parts of a backfill that are specific to a materialized table. Its rows are the state of its job, so the
//! shadow job takes over by becoming the table's job.
//!
//! A statement submits the shadow job, and names it as the table's [`Replacement`] in its own catalog write.
//!
//! Invariant: the takeover is one conditional write of the table's catalog object, which must still name the
//! shadow job. A concurrent statement therefore supersedes the backfill.

use std::path::PathBuf;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{Job, JobSpec};
use streamkeeper_dataflow::backend::queryable::{ExpectedSchema, ShardError, ShardQuery, TableName};
use streamkeeper_dataflow::base::job_id::JobId;

use super::phases::{Shadow, Target};
use super::promotion::{abandoned_details, observe_promotion, promoted_details};
use super::record::BackfillRecord;
use crate::jobmanager::documents::desired::UpgradeRequest;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::table_supervisor::TableEntry;
use crate::tables::{Replacement, TableDetails};

/// How long a table's shadow job may take to catch up with its input. After that the user may confirm it.
const FILL_TIMEOUT_MS: i64 = 3_600_000;

impl JobManagerHandle {
    /// Starts the backfill that a table's catalog object requests, unless it has started.
    pub(in crate::jobmanager) fn start_table_backfill(&self, table: &TableEntry<'_>) -> Result<()> {
        let [job, shadow] = Vec::from_iter(table.details.jobs())[..] else { return Ok(()) };
        let id = shadow.to_string();
        if self.has_intent(IntentKind::Backfill, &id)? {
            return Ok(());
        }

        let spec = JobSpec { name: format!("materialized table {}", table.name), ..JobSpec::default() };
        let request = UpgradeRequest { id, spec, parallelism: 0, savepoint_directory: PathBuf::new() };
        let record = BackfillRecord {
            shadow,
            successor: shadow,
            table: Some(table.name.clone()),
            ..self.new_record(job, self.read_job_documents(job)?.as_ref(), request)?
        };
        self.store_backfill(&record, None)
    }

    /// Observes a table and its shadow job. Also returns the job that is to be replaced, which a failure or a
    /// RESUME can change.
    pub(super) fn observe_table(
        &self,
        record: &BackfillRecord,
        table: &TableName,
        shadow: Option<&Job>,
    ) -> Result<(JobId, Shadow, Target)> {
        let object = self.current_object(table)?;
        let details = object.and_then(|(object, _)| TableDetails::from_object(&object)).unwrap_or_default();
        let is_filled = |running: &Job| Ok(self.is_filled(&record.shadow.to_string(), running));
        let (job, mut shadow, target) = observe_promotion(record, &details, shadow, is_filled)?;
        if shadow == Shadow::Filling {
            shadow = self.unfilled_shadow(record, &details.job)?;
        }
        Ok((job, shadow, target))
    }

    /// The state of a shadow job that has not caught up. If it may never do so, the user can confirm it.
    fn unfilled_shadow(&self, record: &BackfillRecord, serving: &str) -> Result<Shadow> {
        let awaited = if self.needs_slots_of(record.shadow, serving)? {
            "free slots. If it takes those of the table's job instead, readers see the table fill up"
        } else if now_ms() > record.requested_ms + FILL_TIMEOUT_MS {
            "its job to catch up with its input, which it has not within an hour"
        } else {
            return Ok(Shadow::Filling);
        };
        Ok(Shadow::Stalled(awaited.to_owned()))
    }

    /// Makes the shadow job the table's job, together with its definition. Returns `false` if it was superseded.
    pub(super) fn promote_shadow(&self, table: &TableName, shadow: JobId) -> Result<bool> {
        self.resolve_replacement(table, shadow, |table, next| {
            self.update_table(table, &next.definition, &promoted_details(&next))
        })
    }

    /// Retires the job that the table does not use. If the shadow job has ended by itself, the table is stale.
    pub(super) fn clean_up_table(
        &self,
        record: &BackfillRecord,
        table: &TableName,
        shadow: Option<&Job>,
    ) -> Result<()> {
        self.resolve_replacement(table, record.shadow, |table, _| {
            self.update_table(table, table.object, &abandoned_details(&table.details, shadow))
        })?;

        // An earlier leader may have died right after its catalog write.
        for job in [record.job, record.shadow] {
            if self.read_job_documents(job)?.is_some_and(|documents| documents.result.is_none()) {
                self.retire(table, job);
            }
        }
        Ok(())
    }

    /// Calls `resolve` if the table's replacement is still the job `shadow`, and returns whether it is.
    fn resolve_replacement(
        &self,
        table: &TableName,
        shadow: JobId,
        resolve: impl FnOnce(&TableEntry<'_>, Replacement) -> Result<()>,
    ) -> Result<bool> {
        let Some((object, version)) = self.current_object(table)? else { return Ok(false) };
        let details = TableDetails::from_object(&object).unwrap_or_default();
        match details.next.clone() {
            Some(next) if next.job == shadow.to_string() => {
                resolve(&TableEntry { name: table.clone(), object: &object, version, details }, next)
                    .map(|()| true)
            }
            _ => Ok(false),
        }
    }

    /// Whether all shards of a job are readable and have caught up with its input.
    fn is_filled(&self, id: &str, job: &Job) -> bool {
        let query_shards = || -> std::result::Result<bool, ShardError> {
            let location = self.directory().locate_job(id, job)?;
            let mut is_filled = true;
            for (_, response) in location.ask_all(&ExpectedSchema::default(), &ShardQuery::Status)? {
                is_filled &= response.details().is_some_and(|details| details.is_caught_up);
                response.read(&mut |_| true)?;
            }
            Ok(is_filled)
        };
        // Treat an error as not caught up: a job that is starting or restarting does not respond.
        query_shards().unwrap_or(false)
    }

    /// Whether the replacement job `id` can start only if it gets the slots of the serving job.
    fn needs_slots_of(&self, id: JobId, serving: &str) -> Result<bool> {
        let Some(job) = self.job(id)? else { return Ok(false) };
        if job.started_ms > 0 || job.slot_shortage.is_none() {
            return Ok(false);
        }
        let view = self.view()?;
        let free: usize = view.task_managers.iter().map(|task_manager| task_manager.free_slots).sum();
        let serving_parallelism =
            view.jobs.iter().find(|job| job.id == serving).map_or(0, |job| job.parallelism as usize);
        Ok(serving_parallelism > 1 && free + serving_parallelism >= job.parallelism as usize)
    }
}
