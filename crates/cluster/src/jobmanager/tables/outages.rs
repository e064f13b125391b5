//! Marks the materialized tables whose updates are interrupted, and describes the causes of stale tables for alerts.
//!
//! The mark is the `outage` in a table's catalog object, so every JobManager and session sees it, and the next leader
//! continues from it. [`staleness`](crate::tables) derives the state of the dependents.
//!
//! Invariant: a table is marked only while a cause is observed, and unmarked only once its jobs have settled. A
//! restart loop is therefore one outage, however long each attempt runs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::catalog::Catalog;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{JobRole, JobState, JobsView};
use streamkeeper_queryable::TableName;

use super::supervisor::describe_ending;
use super::supervisor::steps::MAX_ERROR_CHARS;
use crate::jobmanager::documents::current_spec;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::view::JobView;
use crate::tables::reader_registry::{REGISTRY_NAME, ReaderRegistry};
use crate::tables::{
    Outage, StaleTable, TableDetails, TableGraph, TableMarker, is_materialized, stale_tables, subscriptions,
    table_graph,
};

pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An interruption that is shorter than this, such as an ordinary restart, does not make a table stale.
const GRACE_PERIOD_MS: u64 = 5_000;

/// A job that has failed this recently counts as restarting, even if its next attempt has begun.
const RECENT_FAILURE_MS: i64 = 2_000;

/// How often the stored reasons follow the observed ones. Each restart may have another error.
const REASON_UPDATE_INTERVAL_MS: u64 = 30_000;

/// Maximum number of further tables that an alert names.
const MAX_NAMED_TABLES: usize = 5;

/// The state of a table's updates.
#[derive(Debug, Clone, PartialEq)]
enum Health {
    Healthy,
    /// A job is starting, and may fail again.
    Settling,
    Down {
        job: String,
        reason: String,
    },
}

/// The jobs of the cluster at one check.
struct Observation<'a> {
    jobs: &'a JobsView,
    /// The live jobs that are not running undisturbed, by id.
    disturbed: BTreeMap<String, JobView>,
    /// The shared readers. It is empty unless one of them is disturbed.
    registry: ReaderRegistry,
    now_ms: i64,
}

/// The leader's record of interrupted tables.
#[derive(Default)]
pub(crate) struct OutageMonitor {
    /// When each interruption was first observed, by the id of the table's job.
    interrupted_ms: BTreeMap<String, u64>,
    reasons_updated_ms: u64,
    /// Whether there is a materialized table. Its job can be disturbed without a change in ZooKeeper.
    pub(crate) has_tables: bool,
    /// The catalog and the jobs at the last check that left nothing to do.
    last_idle_inputs: Option<(Weak<Catalog>, Weak<JobsView>)>,
}

impl OutageMonitor {
    /// Updates the marks of all tables. An error in one table does not affect the others.
    pub(crate) fn check(&mut self, handle: &JobManagerHandle) -> Result<()> {
        let Some(jobs) = handle.job_documents()? else { return Ok(()) };
        let catalog = handle.catalog()?;
        let disturbed = handle.disturbed_jobs()?;
        let inputs = (Arc::downgrade(&catalog), Arc::downgrade(&jobs));
        let last_inputs = self.last_idle_inputs.as_ref();
        if disturbed.is_empty()
            && last_inputs.is_some_and(|last| last.0.ptr_eq(&inputs.0) && last.1.ptr_eq(&inputs.1))
        {
            return Ok(());
        }

        let observation = Observation::new(handle, &jobs, disturbed)?;
        let now = observation.now_ms.unsigned_abs();
        let updates_reasons = now.abs_diff(self.reasons_updated_ms) >= REASON_UPDATE_INTERVAL_MS;
        if updates_reasons {
            self.reasons_updated_ms = now;
        }

        let mut tables =
            table_graph(catalog.objects().map(|(database, name, object)| (database, name, &object.value)));
        self.has_tables = catalog.objects().any(|(.., object)| is_materialized(&object.value));
        let earlier = std::mem::take(&mut self.interrupted_ms);
        let mut is_idle = true;
        let mut result = Ok(());
        for (database, name, object) in
            catalog.objects().filter(|(.., object)| is_materialized(&object.value))
        {
            let table = TableName { database: database.to_owned(), name: name.to_owned() };
            let Some(details) = tables.get(&table) else { continue };
            let health = observation.table_health(details, &tables);
            if health == Health::Healthy && details.outage.is_none() {
                continue;
            }
            is_idle = false;

            let since_ms = earlier.get(&details.job).copied();
            let observed = current_outage(health.clone(), details.outage.as_ref(), since_ms.unwrap_or(now));
            if health != Health::Healthy {
                let since_ms = observed.as_ref().map(|outage| outage.since_ms).or(since_ms);
                self.interrupted_ms.extend(since_ms.map(|since_ms| (details.job.clone(), since_ms)));
            }
            if must_store(details.outage.as_ref(), observed.as_ref(), updates_reasons, now) {
                let mark = |details: &mut TableDetails| details.outage.clone_from(&observed);
                result = handle.mark_table(&table, object.version, mark).and(result);
            }

            // Alerts have their own delay, and must know the cause before any of its effects fires.
            tables.entry(table).and_modify(|details| details.outage = observed);
        }

        *handle.stale_causes.lock() = describe_causes(&stale_tables(&tables));
        self.last_idle_inputs = is_idle.then_some(inputs);
        result
    }
}

/// A table's outage after an observation. `since_ms` is when an interruption that is not `stored` began.
fn current_outage(health: Health, stored: Option<&Outage>, since_ms: u64) -> Option<Outage> {
    match health {
        Health::Healthy => None,
        Health::Settling => stored.cloned(),
        Health::Down { job, reason } => {
            let reason = reason.chars().take(MAX_ERROR_CHARS).collect();
            Some(Outage { job, reason, since_ms: stored.map_or(since_ms, |stored| stored.since_ms) })
        }
    }
}

fn must_store(
    stored: Option<&Outage>,
    observed: Option<&Outage>,
    updates_reasons: bool,
    now_ms: u64,
) -> bool {
    match (stored, observed) {
        (None, Some(observed)) => now_ms.saturating_sub(observed.since_ms) >= GRACE_PERIOD_MS,
        (Some(stored), Some(observed)) => stored.job != observed.job || updates_reasons && stored != observed,
        (stored, None) => stored.is_some(),
    }
}

impl<'a> Observation<'a> {
    fn new(handle: &JobManagerHandle, jobs: &'a JobsView, disturbed: Vec<JobView>) -> Result<Self> {
        let is_reader = |view: &JobView| {
            let spec = jobs.job(&view.id).and_then(|job| job.spec.as_ref());
            spec.is_some_and(|spec| spec.value.role().is_shared_reader())
        };
        let mut registry = ReaderRegistry::default();
        if disturbed.iter().any(is_reader)
            && let Some(stored) = handle.intents(IntentKind::SharedReaders)?.remove(REGISTRY_NAME)
        {
            registry = stored.value;
        }

        let disturbed = disturbed.into_iter().map(|view| (view.id.clone(), view)).collect();
        Ok(Self { jobs, disturbed, registry, now_ms: now_ms() })
    }

    fn table_health(&self, details: &TableDetails, tables: &TableGraph) -> Health {
        let down = |reason| Health::Down { job: details.job.clone(), reason };
        let Some(job) = self.jobs.job(&details.job) else {
            // The view of the jobs can lag behind the catalog, but not for the grace period.
            return down("its job does not exist: ALTER MATERIALIZED TABLE … REFRESH recomputes it".into());
        };
        let spec = match &job.spec {
            Some(spec) if job.result.is_none() => &spec.value,
            _ => return down(format!("its job {}", describe_ending(job))),
        };
        if TableMarker::of(spec).is_some_and(|marker| marker.is_suspended) {
            return Health::Healthy;
        }
        if let Some(input) = details.inputs.iter().flatten().find(|input| !tables.contains_key(input)) {
            return down(format!("its input `{input}` has been dropped"));
        }

        // A reader comes first, because its outage can also restart the table's job.
        let readers =
            subscriptions::subscriber_of(spec).into_iter().flat_map(|id| self.registry.readers_of(id));
        let readers = readers.map(|reader| ("its shared reader", reader.to_string()));
        let mut inputs = details.inputs.iter().flatten().filter_map(|input| tables.get(input));
        let has_frozen_input =
            inputs.any(|input| input.frozen_since_ms().is_some() && input.suspended_ms.is_none());
        let mut health = Health::Healthy;
        for (subject, job) in readers.chain([("its job", details.job.clone())]) {
            let Some(view) = self.disturbed.get(&job) else { continue };
            // A frozen input is the better explanation for a wait, and its readers are stale through it.
            let wait = || describe_source_wait(view).filter(|_| !has_frozen_input);
            match describe_outage(view, self.now_ms).or_else(wait) {
                Some(problem) => return Health::Down { job, reason: format!("{subject} {problem}") },
                None => health = Health::Settling,
            }
        }
        health
    }
}

/// Describes why a live job makes no progress, as a verb phrase.
fn describe_outage(job: &JobView, now_ms: i64) -> Option<String> {
    if let Some(shortage) = &job.slot_shortage {
        return Some(format!("is {shortage}"));
    }

    let failure = job.failures.entries.back();
    let has_just_failed = failure.is_some_and(|failure| now_ms - failure.at_ms < RECENT_FAILURE_MS);
    if job.state == JobState::Restarting || has_just_failed {
        let cause = job.problems.first().or(failure.map(|failure| &failure.message));
        return Some(
            cause.map_or_else(|| "is restarting".to_owned(), |cause| format!("is restarting: {cause}")),
        );
    }
    None
}

/// Describes why a job's source has not confirmed that it is current, as a verb phrase.
fn describe_source_wait(job: &JobView) -> Option<String> {
    let mut subtasks = job.vertices.iter().flat_map(|vertex| &vertex.subtasks);
    let cause = subtasks.find_map(|subtask| subtask.source.unconfirmed.as_ref())?;
    Some(format!("cannot reach its source: {cause}"))
}

/// Describes each job that makes tables stale, by its id. A text starts with a table at which the problem starts.
fn describe_causes(stale: &BTreeMap<TableName, StaleTable>) -> BTreeMap<String, String> {
    let mut affected: BTreeMap<&str, Vec<(&TableName, &StaleTable)>> = BTreeMap::new();
    for (table, cause) in stale {
        affected.entry(&cause.job).or_default().push((table, cause));
    }

    let mut causes = BTreeMap::new();
    for (job, mut tables) in affected {
        tables.sort_by_key(|(table, cause)| cause.origin != **table);
        let [(first, cause), others @ ..] = &tables[..] else { continue };
        let mut names =
            Vec::from_iter(others.iter().take(MAX_NAMED_TABLES).map(|(table, _)| format!("`{table}`")));
        if others.len() > MAX_NAMED_TABLES {
            names.push(format!("{} more", others.len() - MAX_NAMED_TABLES));
        }
        let also =
            if names.is_empty() { String::new() } else { format!(" (and with it {})", names.join(", ")) };
        causes
            .insert(job.to_owned(), format!("materialized table `{first}` is stale{also}: {}", cause.reason));
    }
    causes
}

impl JobManagerHandle {
    /// Describes each job that makes tables stale, by its id. Only the leader knows them.
    pub(crate) fn stale_causes(&self) -> BTreeMap<String, String> {
        self.stale_causes.lock().clone()
    }

    /// Whether a job, live or ended, is known to have computed a materialized table.
    pub(crate) fn is_refresh_job(&self, id: &str) -> bool {
        let Ok(Some(jobs)) = self.job_documents() else { return false };
        let spec = jobs.job(id).and_then(|job| current_spec(job));
        spec.is_some_and(|spec| matches!(spec.role(), JobRole::MaterializedTable { .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_loop_is_one_outage_that_is_stored_after_the_grace_period() {
        let down = |reason: &str| Health::Down { job: "a".into(), reason: reason.into() };
        let mut stored: Option<Outage> = None;
        let mut observe = |health, since_ms, now_ms| {
            let observed = current_outage(health, stored.as_ref(), since_ms);
            if must_store(stored.as_ref(), observed.as_ref(), false, now_ms) {
                stored = observed;
            }
            stored.clone().map(|outage| (outage.reason, outage.since_ms))
        };

        assert_eq!(observe(down("first"), 1_000, 1_000), None);
        assert_eq!(observe(Health::Settling, 1_000, 7_000), None, "the restart may have succeeded");
        let marked = Some(("second".to_owned(), 1_000));
        assert_eq!(observe(down("second"), 1_000, 8_000), marked);
        assert_eq!(observe(Health::Settling, 1_000, 9_000), marked);
        assert_eq!(observe(down("third"), 20_000, 20_000), marked, "a new leader continues the outage");
        assert_eq!(observe(Health::Healthy, 20_000, 30_000), None);
    }
}
