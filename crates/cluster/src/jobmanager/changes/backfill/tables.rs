//! The parts of a backfill that are specific to a materialized table. Its rows are the state of its job, so the
//! shadow job takes over by becoming the table's job.
//!
//! A statement submits the shadow job, and names it as the table's replacement in its own catalog write. Each
//! table of a [`Group`] has its own backfill, and the first to find all of them filled promotes them all.
//!
//! Invariant: the takeover is one conditional write of the group's catalog objects, which must still name the
//! shadow jobs. A concurrent statement therefore supersedes the backfill.

use std::path::PathBuf;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{Job, JobSpec};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_queryable::TableName;

use super::handover::Handover;
use super::phases::{Shadow, Target};
use super::promotion::{
    abandonment_changes, filled_change, group_entries, observe_orphan, observe_promotion, promotion_changes,
};
use super::record::BackfillRecord;
use crate::jobmanager::documents::desired::UpgradeRequest;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::tables::supervisor::TableEntry;
use crate::tables::TableDetails;
use crate::tables::rebuilds::{Group, TableGraph};

/// How long a table's shadow job may take to catch up with its input. After that the user may confirm it.
const FILL_TIMEOUT_MS: i64 = 3_600_000;

impl JobManagerHandle {
    /// Starts the backfill that a table's catalog object requests, unless it has started.
    pub(crate) fn start_table_backfill(&self, table: &TableEntry<'_>) -> Result<()> {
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
        let id = record.shadow.to_string();
        let catalog = self.catalog()?;
        let graph = TableGraph::of(&catalog);
        // The cache may lag behind the statement that has started the shadow job.
        let group = graph.group_of(&id);
        if let Some(observed) = group.as_ref().and_then(|group| observe_orphan(record, group)) {
            return Ok(observed);
        }

        // Until its inputs are filled, a dependent waits for their backfills.
        let readable_ms = group.as_ref().and_then(|group| group.inputs_filled_ms(group.members[table]));
        let is_filled = |running: &Job| {
            Ok(readable_ms.is_some() && self.is_following(record.shadow)? && self.is_filled(&id, running, 0))
        };
        let (job, mut shadow, target) = observe_promotion(record, &details, shadow, is_filled)?;
        if shadow == Shadow::Filling
            && let Some((group, readable_ms)) = group.zip(readable_ms)
        {
            shadow = self.unfilled_shadow(&group, table, record.requested_ms.max(readable_ms))?;
        }
        Ok((job, shadow, target))
    }

    /// The state of a shadow job that has not caught up since `since_ms`. If it may never do so, the user can
    /// confirm it.
    fn unfilled_shadow(&self, group: &Group<'_>, table: &TableName, since_ms: i64) -> Result<Shadow> {
        // A member that the user has confirmed without slots cannot be read before the takeover.
        let mut needs_slots = false;
        for (name, member) in &group.members {
            needs_slots |= (*name == table || member.filled_ms.is_some())
                && self.needs_slots_of(&member.job, &group.details(name).job)?;
        }

        let awaited = if needs_slots {
            "free slots. If it takes those of the table's job instead, readers see the table fill up"
        } else if now_ms() > since_ms + FILL_TIMEOUT_MS {
            "its job to catch up with its input, which it has not within an hour"
        } else {
            return Ok(Shadow::Filling);
        };
        Ok(Shadow::Stalled(awaited.to_owned()))
    }

    /// Holds back a table's shadow job that has passed its gate until its whole group has. Its dependents can read
    /// it from now on.
    pub(super) fn await_group(&self, record: &BackfillRecord, shadow: Shadow) -> Result<Shadow> {
        let Some(table) = record.table.as_ref().filter(|_| shadow == Shadow::CaughtUp) else {
            return Ok(shadow);
        };
        let catalog = self.catalog()?;
        let graph = TableGraph::of(&catalog);
        let Some(group) = graph.group_of(&record.shadow.to_string()) else { return Ok(shadow) };
        if group.members.len() > 1 && group.members[table].filled_ms.is_none() {
            self.write_catalog(&Vec::from_iter(filled_change(&catalog, table, now_ms())))?;
        }
        Ok(if self.may_take_over(&group)? { shadow } else { Shadow::Filling })
    }

    /// Whether the other backfills of a group have passed their gates too, and their jobs still run.
    fn may_take_over(&self, group: &Group<'_>) -> Result<bool> {
        if group.members.len() == 1 {
            return Ok(true);
        }
        let Some(jobs) = self.job_documents()? else { return Ok(false) };
        let is_live = |job: &str| jobs.job(job).is_some_and(|job| job.result.is_none());
        Ok(group.is_filled() && group.members.values().all(|member| is_live(&member.job)))
    }

    /// Makes the jobs of the shadow job's group their tables' jobs, together with their definitions. Returns `false`
    /// if it was superseded, or must wait.
    pub(super) fn promote_shadow(&self, record: &BackfillRecord, observed: &Shadow) -> Result<bool> {
        // The user has accepted that the table goes back.
        if record.gate.is_confirmed && matches!(observed, Shadow::Stalled(_)) {
            return self.promote_group(record.shadow, |_| Ok(true));
        }

        let graph = TableGraph::of(&*self.catalog()?);
        let Some(group) = graph.group_of(&record.shadow.to_string()) else { return Ok(false) };
        let Some(handover) = Handover::prepare(self, &group)? else { return Ok(false) };
        self.promote_group(record.shadow, |current| Ok(current.members == group.members && handover.renew()?))
    }

    fn promote_group(
        &self,
        shadow: JobId,
        is_ready: impl FnOnce(&Group<'_>) -> Result<bool>,
    ) -> Result<bool> {
        // A takeover would invalidate the decisions of a running statement.
        let Some(statement_guard) = self.statement_lock.try_write() else { return Ok(false) };
        let catalog = self.catalog()?;
        let graph = TableGraph::of(&catalog);
        let Some(group) = graph.group_of(&shadow.to_string()) else { return Ok(false) };
        // A table may have joined since the group was observed.
        if !self.may_take_over(&group)? || !is_ready(&group)? {
            return Ok(false);
        }

        let tables = group_entries(&catalog, &group);
        self.update_tables(&promotion_changes(&tables), &tables, statement_guard).map(|()| true)
    }

    /// Abandons the shadow job's group unless it has taken over, and retires the jobs that are unused.
    pub(super) fn clean_up_table(
        &self,
        record: &BackfillRecord,
        table: &TableName,
        shadow: Option<&Job>,
    ) -> Result<()> {
        let catalog = self.catalog()?;
        let graph = TableGraph::of(&catalog);
        if let Some(group) = graph.group_of(&record.shadow.to_string()) {
            let tables = group_entries(&catalog, &group);
            self.update_tables(&abandonment_changes(&tables, table, shadow), &tables, ())?;
        }

        // An earlier leader may have died right after its catalog write.
        for job in [record.job, record.shadow] {
            if self.read_job_documents(job)?.is_some_and(|documents| documents.result.is_none()) {
                self.retire(table, job);
            }
        }
        Ok(())
    }

    /// Whether the replacement job `id` can start only if it gets the slots of the serving job.
    fn needs_slots_of(&self, id: &str, serving: &str) -> Result<bool> {
        let Ok(id) = id.parse() else { return Ok(false) };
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
