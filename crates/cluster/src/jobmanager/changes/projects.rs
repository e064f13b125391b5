//! Compares the objects of a project with those of the cluster, for `streamkeeper apply`.
//!
//! The comparison only recognizes what is unchanged, without planning it. The verdict on a changed job or table is
//! that of [its upgrade](crate::jobmanager::tables::starts). Invariant: nothing here changes the cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::catalog::{Catalog, CatalogObject, Change};
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{DesiredState, Job, JobSpec, JobState, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::refusal::Refusal;
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use super::backfill::phases::Phase;
use super::backfill::record::BackfillRecord;
use crate::jobmanager::documents::desired::{last_upgrade, upgrade_request};
use crate::jobmanager::documents::{current_spec, restore_point, stop_savepoint};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::tables::starts::{Position, TableStart, TableStarts, options_in, set_options};
use crate::projects::{CatalogPreview, Comparison, DesiredObject, NamedJob, NamedJobStatus, RefusedTable};
use crate::spec_equality::{has_same_definition, has_same_version};
use crate::tables::{RefreshRequest, TableDetails};
use crate::{documents, sealed};

const PARALLELISM_KEY: &str = "parallelism.default";

/// The cluster's state, which is read once for all objects.
struct Comparer<'a> {
    handle: &'a JobManagerHandle,
    catalog: &'a Catalog,
    jobs: &'a JobsView,
    /// The live job of each name, or else its latest one.
    jobs_by_name: BTreeMap<&'a str, (&'a str, &'a Job)>,
    /// The backfills of each job's last upgrade, oldest first.
    backfills: BTreeMap<String, Vec<&'a BackfillRecord>>,
}

impl JobManagerHandle {
    /// Compares each object with the cluster's object of that name.
    pub(crate) fn compare_objects(&self, objects: Vec<DesiredObject>) -> Result<Vec<Comparison>> {
        let records = self.intents::<BackfillRecord>(IntentKind::Backfill)?;
        let mut records = Vec::from_iter(records.values().map(|record| &record.value));
        records.sort_by_key(|record| record.requested_ms);
        let mut backfills = BTreeMap::<_, Vec<_>>::new();
        for record in records.into_iter().filter(|record| !record.is_superseded) {
            for job in BTreeSet::from([record.job.to_string(), record.successor.to_string()]) {
                backfills.entry(job).or_default().push(record);
            }
        }

        let catalog = self.catalog()?;
        let jobs = self.job_documents()?.ok_or(Error::CatalogUnknown)?;
        let mut by_end = Vec::from_iter(jobs.jobs());
        by_end.sort_by_key(|(_, job)| job.result.as_ref().map_or(u64::MAX, |result| result.value.ended_ms));
        let mut jobs_by_name = BTreeMap::new();
        for (id, job) in by_end {
            let ended_name = job.result.as_ref().map(|result| result.value.name.as_str());
            if let Some(name) = ended_name.or_else(|| job.spec.as_ref()?.value.given_name()) {
                jobs_by_name.insert(name, (id, &**job));
            }
        }

        let comparer = Comparer { handle: self, catalog: &catalog, jobs: &jobs, jobs_by_name, backfills };
        objects.into_iter().map(|object| comparer.compare(object)).collect()
    }

    /// Decides on a catalog change, as if the `replaced_jobs` had ended.
    pub(crate) fn preview_project(
        &self,
        mut changes: Vec<Change>,
        replaced_jobs: &[String],
    ) -> Result<CatalogPreview> {
        let mut refused = Vec::new();
        let decided = sealed::seal_changes(&mut changes, self.planner())
            .and_then(|()| self.validate_catalog_change(&changes))
            .and_then(|()| self.decide_past_refusals(&mut changes, replaced_jobs, &mut refused));
        let starts = match decided {
            Err(Error::Table { table: object, reason, .. } | Error::InvalidObject { object, reason }) => {
                let refusal = Some((object, reason.redacted().to_string()));
                return Ok(CatalogPreview { refusal, refused, ..CatalogPreview::default() });
            }
            decided => decided?,
        };

        let mut preview = CatalogPreview { refused, ..CatalogPreview::default() };
        for (table, (start, _)) in starts.tables {
            match start {
                TableStart::Rebuild { job, spec, .. } => {
                    match self.check_submission(job, spec, replaced_jobs) {
                        Ok(_) => preview.rebuilt.push(table),
                        Err(Error::InvalidJob { reason, .. }) => {
                            preview.refusal = Some((table.to_string(), reason.redacted().to_string()));
                            return Ok(preview);
                        }
                        Err(error) => return Err(error),
                    }
                }
                TableStart::Continue { .. } => preview.continued.push(table),
            }
        }

        let definitions = BTreeMap::from_iter(changes.into_iter().filter_map(|change| {
            let Change::Object { database, object, content, .. } = change else { return None };
            Some((TableName { database, name: object }, content?.statement))
        }));
        for id in replaced_jobs {
            let Some(spec) = id.parse::<JobId>().ok().map(|job| self.spec_of(job)).transpose()?.flatten()
            else {
                continue;
            };
            let rebuilt_inputs =
                self.input_tables(&spec)?.into_iter().filter(|table| preview.rebuilt.contains(table));
            let inputs = Vec::from_iter(rebuilt_inputs.filter_map(|table| definitions.get(&table).cloned()));
            let unplannable = |error| Error::invalid_job(spec.name.clone(), error);
            if !inputs.is_empty() && !self.planner().can_read(&spec, &inputs).map_err(unplannable)? {
                preview.blocking_jobs.push(id.clone());
            }
        }
        Ok(preview)
    }

    /// Decides on the tables of a project. It continues after a refusal that has a remedy, as if the user had taken
    /// the first one, so that one apply reports all tables that need an option.
    fn decide_past_refusals(
        &self,
        changes: &mut Vec<Change>,
        replaced_jobs: &[String],
        refused: &mut Vec<RefusedTable>,
    ) -> Result<TableStarts> {
        loop {
            let mut position = Position::default();
            let error = match self.decide_table_starts_without(changes, replaced_jobs, &mut position) {
                Ok(starts) => return Ok(starts),
                Err(error) => error,
            };
            let (Some(refusal), Some(table), Some(requester)) =
                (error.refusal(), position.table, position.requester)
            else {
                return Err(error);
            };
            let is_repeated = refused.iter().any(|earlier| earlier.requester == requester);
            let Some(remedy) = refusal.remedies.first().filter(|_| !is_repeated) else { return Err(error) };

            let mut options = options_in(changes, &requester);
            options.retain(|option| !remedy.without.contains(option));
            options.extend(&remedy.with);
            set_options(changes, &requester, &options);
            let refusal = Refusal { reason: hidden(&refusal.reason).into_owned(), ..refusal.clone() };
            refused.push(RefusedTable { table, requester, refusal });
        }
    }
}

impl Comparer<'_> {
    fn compare(&self, object: DesiredObject) -> Result<Comparison> {
        match object {
            DesiredObject::Definition(change) => Ok(self.compare_definition(change)),
            DesiredObject::Job(spec) => {
                let resolved = self.handle.planner().resolve((*spec).clone());
                let parallelism = resolved.configuration.get(PARALLELISM_KEY);
                self.compare_job(&spec.name, parallelism, &|current| {
                    has_same_version(&spec, &resolved, current)
                })
            }
            DesiredObject::Mirror { name, definition } => {
                self.compare_job(&name, None, &|current| sealed::open_pipeline(current) == definition)
            }
            DesiredObject::Document { scope, data, schema } => {
                self.compare_document(&Scope::parse(&scope)?, data, schema)
            }
        }
    }

    fn compare_definition(&self, mut change: Change) -> Comparison {
        // Encryption is deterministic, so equal secrets have equal ciphertexts.
        let sealed = sealed::seal_changes(std::slice::from_mut(&mut change), self.handle.planner());
        let refusal = sealed.err().map(|error| error.to_string());
        let mut comparison = Comparison { refusal, ..Comparison::default() };
        match change {
            Change::Database { database, content, .. } => {
                let stored = self.catalog.databases().find(|(name, _)| *name == database);
                comparison.exists = stored.is_some();
                comparison.is_same = stored.map(|(_, stored)| &stored.value) == content.as_ref();
            }
            Change::Object { database, object, content, .. } => {
                let Some((stored, desired)) = self.catalog.get(&database, &object).zip(content) else {
                    return comparison;
                };
                let details = TableDetails::from_object(&stored.value).unwrap_or_default();
                comparison.exists = true;
                comparison.is_backfilling = details.next.is_some();
                comparison.is_same = has_same_definition(&desired, &stored.value)
                    && self.has_requested_job(&desired, &details);
            }
        }
        comparison
    }

    /// Whether a table's job already runs as its `desired` object requests, if that has a request.
    fn has_requested_job(&self, desired: &CatalogObject, details: &TableDetails) -> bool {
        let Some(request) = RefreshRequest::of(desired) else { return true };
        let running =
            self.jobs.job(&details.job).filter(|job| job.result.is_none()).and_then(|job| job.spec.as_ref());
        let resolved = self.handle.planner().resolve(request.spec.clone());
        details.next.is_none()
            && details.stale.is_none()
            && running.is_some_and(|running| has_same_version(&request.spec, &resolved, &running.value))
    }

    fn compare_job(
        &self,
        name: &str,
        parallelism: Option<&String>,
        is_desired: &dyn Fn(&JobSpec) -> bool,
    ) -> Result<Comparison> {
        let Some((id, cached)) = self.jobs_by_name.get(name) else { return Ok(Comparison::default()) };
        let is_cancelled =
            cached.desired.as_ref().is_some_and(|desired| desired.value.state == DesiredState::Canceled);
        let ended = match id.parse() {
            Ok(job) if is_cancelled && cached.result.is_none() => {
                self.handle.wait_for(job, |job| job.result.is_some())?
            }
            _ => None,
        };
        let job = ended.as_ref().unwrap_or(cached);

        let current = current_spec(job);
        let mut is_same = current.as_ref().is_some_and(is_desired);
        let mut status = status_of(job);
        let backfills = self.backfills.get(*id).map_or(&[][..], Vec::as_slice);
        let is_done = |record: &BackfillRecord| matches!(record.phase, Phase::Done(_));
        if let Some(requested) = backfills.first().filter(|record| !is_done(record)) {
            is_same = is_desired(&requested.request.spec);
            if is_same {
                status = NamedJobStatus::Backfilling(requested.request.id.clone());
            }
        } else if backfills.last().is_some_and(|last| !is_done(last) || !last.mixed_targets.is_empty()) {
            // A failed takeover is being repaired, or has left rows of two versions.
            is_same = false;
        } else if let Some(upgrade) =
            last_upgrade(job).filter(|last| job.result.is_none() && !last.has_ended())
        {
            let request = job.desired.as_ref().and_then(|desired| upgrade_request(&desired.value));
            is_same = request.is_some_and(|request| is_desired(&request.spec));
            if is_same {
                status = NamedJobStatus::Upgrading(upgrade.id);
            }
        }

        let current_parallelism = current.as_ref().and_then(|spec| spec.configuration.get(PARALLELISM_KEY));
        let new_parallelism = match parallelism {
            _ if parallelism == current_parallelism => None,
            Some(value) => value.trim().parse().ok(),
            None => Some(1),
        };
        let is_mirror = current.is_some_and(|spec| spec.role().is_pipeline());
        let job = Some(NamedJob { id: (*id).to_owned(), status, is_mirror, new_parallelism });
        Ok(Comparison { exists: true, is_same, job, ..Comparison::default() })
    }

    fn compare_document(&self, scope: &Scope, data: Value, schema: Option<Value>) -> Result<Comparison> {
        let cluster = self.handle.cluster();
        let store = ConfigStore::new(cluster.zookeeper().clone(), cluster.layout().clone());
        let followed = block_on(store.find(scope))?.followed();
        let stored = followed.existing();
        let is_same = followed.problem().is_none()
            && stored.is_some_and(|stored| stored.data == data && stored.schema == schema);
        let refusal = if is_same { None } else { documents::check(scope, data, schema).err() };
        Ok(Comparison { exists: stored.is_some(), is_same, refusal, ..Comparison::default() })
    }
}

fn status_of(job: &Job) -> NamedJobStatus {
    let Some(result) = job.result.as_ref().map(|result| &result.value) else { return NamedJobStatus::Live };
    let has_lost_state = result.checkpoint.latest().is_some() && restore_point(job, now_ms()).is_none();
    match stop_savepoint::load(result) {
        Some(savepoint) if !savepoint.is_drained => NamedJobStatus::Stopped,
        _ if result.state == JobState::Finished || has_lost_state => NamedJobStatus::Lost,
        _ => NamedJobStatus::Interrupted,
    }
}
