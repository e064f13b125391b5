//! Decides the maintenance of a table from its catalog object and the jobs' documents. Performs no I/O.

use streamkeeper_coordination::catalog::{Catalog, CatalogObject, Change};
use streamkeeper_coordination::jobs::{Job, JobSpec, JobState, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_queryable::TableName;

use crate::jobmanager::documents::{current_spec, retained_spec};
use crate::tables::{Staleness, TableDetails, TableMarker, plain};

/// Maximum length of a job's error in the catalog.
pub(crate) const MAX_ERROR_CHARS: usize = 1_000;

/// An unreferenced refresh job is not cancelled for this long, because its table may be about to reference it.
const ORPHAN_GRACE_MS: i64 = 120_000;

/// For how long after its end the slots of an unreferenced refresh job are released. It spans several checks.
const ENDED_ORPHAN_WINDOW_MS: i64 = 300_000;

/// A table's catalog object, at the version that was read.
pub(crate) struct TableEntry<'a> {
    pub(crate) name: TableName,
    pub(crate) object: &'a CatalogObject,
    pub(crate) version: i32,
    pub(crate) details: TableDetails,
}

/// The maintenance that a table needs.
pub(crate) enum Step<'a> {
    /// Replace the ended job of a plain table by one that restores its rows.
    RestorePlainTable(&'a Job),
    /// Replace the failed job by a suspended one.
    ServeLastCheckpoint(&'a Job),
    StartBackfill,
    /// Record the tables that this version reads.
    RecordInputs(&'a JobSpec),
}

pub(crate) fn next_step<'a>(table: &TableEntry<'_>, jobs: &'a JobsView) -> Option<Step<'a>> {
    let details = &table.details;
    let serving = jobs.job(&details.job);
    if let Some(ended) = serving.filter(|job| job.result.is_some())
        && plain::is_plain(table.object)
    {
        return Some(Step::RestorePlainTable(ended));
    }
    if let Some(failed) = serving.filter(|job| has_failed_with_rows(job)) {
        return Some(Step::ServeLastCheckpoint(failed));
    }
    if details.next.is_some() {
        return Some(Step::StartBackfill);
    }
    if details.inputs.is_some() {
        return None;
    }
    Some(Step::RecordInputs(&serving?.spec.as_ref()?.value))
}

/// The refresh jobs that are older than the job that serves their table. Unlike other unreferenced jobs, they need no
/// grace period: no pending catalog change can still reference them.
pub(crate) fn replaced_jobs(catalog: &Catalog, jobs: &JobsView) -> Vec<(TableName, JobId)> {
    let submitted_ms = |job: JobId| Some(jobs.job(&job.to_string())?.spec.as_ref()?.value.submitted_ms);
    let mut replaced = Vec::new();
    for (id, job) in jobs.live() {
        let marker = job.spec.as_ref().and_then(|spec| TableMarker::of(&spec.value));
        let (Some(TableMarker { table, .. }), Ok(id)) = (marker, id.parse()) else { continue };
        let object =
            catalog.get(&table.database, &table.name).filter(|object| !plain::is_plain(&object.value));
        let Some(details) = object.and_then(|object| TableDetails::from_object(&object.value)) else {
            continue;
        };

        let is_referenced = details.jobs().any(|referenced| referenced == id);
        if !is_referenced && details.jobs().next().and_then(submitted_ms) > submitted_ms(id) {
            replaced.push((table, id));
        }
    }
    replaced
}

/// The refresh jobs that no table references, because their statement was interrupted. Such a job may have ended
/// before the release of its slots was stored.
pub(crate) fn orphaned_jobs(catalog: &Catalog, jobs: &JobsView, now_ms: i64) -> Vec<(TableName, JobId)> {
    let is_due = |job: &Job| match (&job.result, &job.spec) {
        (Some(result), _) => now_ms.saturating_sub_unsigned(result.value.ended_ms) < ENDED_ORPHAN_WINDOW_MS,
        (None, Some(spec)) => now_ms.saturating_sub_unsigned(spec.value.submitted_ms) > ORPHAN_GRACE_MS,
        (None, None) => false,
    };

    let mut orphans = Vec::new();
    for (id, job) in jobs.jobs().filter(|(_, job)| is_due(job)) {
        let marker = current_spec(job).as_ref().and_then(TableMarker::of);
        let (Some(TableMarker { table, .. }), Ok(id)) = (marker, id.parse()) else { continue };
        if !catalog.get(&table.database, &table.name).is_some_and(|object| references(&object.value, id)) {
            orphans.push((table, id));
        }
    }
    orphans
}

/// Whether a job serves a table, or is its replacement.
pub(crate) fn references(object: &CatalogObject, job: JobId) -> bool {
    TableDetails::from_object(object)
        .is_some_and(|details| details.jobs().any(|referenced| referenced == job))
}

/// The conditional write of a table's definition and details.
pub(crate) fn table_change(
    table: &TableEntry<'_>,
    definition: &CatalogObject,
    details: &TableDetails,
) -> Change {
    let mut details = details.clone();
    if definition.statement == table.object.statement {
        details.maintained_since = table.details.maintained_since.or(Some(table.version));
    }
    Change::Object {
        database: table.name.database.clone(),
        object: table.name.name.clone(),
        content: Some(details.attach(definition.clone())),
        version: Some(table.version),
    }
}

/// The details of a table whose `failed` job is replaced by the suspended `job`.
pub(crate) fn frozen_details(details: &TableDetails, job: JobId, failed: &Job) -> TableDetails {
    let stale = Staleness {
        reason: format!(
            "its job {}. Its rows are those of the last checkpoint; after a fix, ALTER MATERIALIZED \
                 TABLE … RESUME continues from there, and REFRESH recomputes them",
            describe_ending(failed)
        ),
        frozen_ms: details.frozen_since_ms().or(failed.result.as_ref().map(|result| result.value.ended_ms)),
    };
    TableDetails { job: job.to_string(), stale: Some(stale), outage: None, ..details.clone() }
}

/// Whether a job has failed and left a checkpoint. Suspended jobs are excluded, because a suspended
/// replacement would only fail again.
fn has_failed_with_rows(job: &Job) -> bool {
    let failed =
        job.result.as_ref().map(|result| &result.value).filter(|result| result.state == JobState::Failed);
    failed.is_some_and(|result| {
        retained_spec::load(result).is_some_and(|spec| {
            TableMarker::of(&spec).is_some_and(|marker| !marker.is_suspended)
                && (result.checkpoint.latest().is_some() || spec.configuration.contains_key(RECOVERY_PATH))
        })
    })
}

/// Describes how a job has ended, as a verb phrase.
pub(crate) fn describe_ending(job: &Job) -> String {
    match job.result.as_ref().and_then(|result| result.value.failure()) {
        Some(error) => {
            format!("has failed ({})", error.to_string().chars().take(MAX_ERROR_CHARS).collect::<String>())
        }
        None => "was cancelled or stopped".to_owned(),
    }
}
