//! Validates an upgrade against a job's latest checkpoint, and stores its request. The leader executes it.

use std::path::Path;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_cluster_scheduler::scaling::settings::ScalingSettings;
use streamkeeper_coordination::document::embed;
use streamkeeper_coordination::jobs::{JobKind, JobRole, JobSpec, JobStore};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::inherit::StateCompatibility;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{check_next_version, fit_next_version};
use streamkeeper_dataflow::snapshot::table_identity::SinkRows;
use streamkeeper_zookeeper::block_on;

use crate::job_files::content::PackedFile;
use crate::jobmanager::documents::desired::{self, UpgradeRequest};
use crate::jobmanager::documents::retained_spec::MAX_UPGRADE_BYTES;
use crate::jobmanager::documents::{current_spec, restore_point};
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::submission::{default_interval, key_groups};
use crate::plan_version::{self, plan_record};
use crate::planner::JobPlan;
use crate::tables::{TableMarker, plain, table_path};

/// How many times to retry reading a job's latest checkpoint if it was deleted in the meantime.
const MAX_READ_ATTEMPTS: usize = 10;

impl JobManagerHandle {
    /// Requests a stateful upgrade to another spec. Returns once the request is stored, or `false` if the job
    /// already runs this version. The leader takes a savepoint first, and reports progress in
    /// [`JobView::upgrade`](crate::jobmanager::view::JobView::upgrade).
    ///
    /// # Errors
    /// [`Error::InvalidJob`] if the spec cannot be planned or is incompatible with the job's state;
    /// [`Error::Coordination`] if the job does not exist or has ended.
    pub fn upgrade(&self, job: JobId, wanted: UpgradeRequest) -> Result<bool> {
        self.upgrade_from(job, None, wanted)
    }

    /// Like [`Self::upgrade`], but the leader refuses the upgrade if the job no longer runs the version `base`.
    pub(crate) fn upgrade_from(
        &self,
        job: JobId,
        base: Option<&JobSpec>,
        wanted: UpgradeRequest,
    ) -> Result<bool> {
        self.request_upgrade(job, base, self.with_role_of(job, wanted)?)
    }

    /// Makes the checks of [`Self::upgrade`], and changes nothing.
    pub(crate) fn check_upgrade_request(&self, job: JobId, wanted: UpgradeRequest) -> Result<()> {
        let _deletion_guard = self.files().block_deletion();
        self.validate_upgrade(job, self.with_role_of(job, wanted)?, None).map(drop)
    }

    /// Rejects an upgrade to another kind of job. A table's job stays suspended if it is.
    fn with_role_of(&self, job: JobId, mut wanted: UpgradeRequest) -> Result<UpgradeRequest> {
        let stored = block_on(JobStore::new(self.cluster().clone()).get(&job.to_string()))?;
        let old = stored.spec.as_ref().and_then(|spec| TableMarker::of(&spec.value));
        let new = TableMarker::of(&wanted.spec);
        let reason = match (old, new) {
            (Some(old), _)
                if stored.spec.as_ref().is_some_and(|spec| plain::table_of(&spec.value).is_some()) =>
            {
                Some(format!(
                    "job {job} holds the rows of the table {}, and has no query to upgrade",
                    old.table
                ))
            }
            (Some(old), Some(new)) if old.table == new.table => {
                wanted.spec.details.role = JobRole::MaterializedTable {
                    table: table_path(old.table),
                    is_suspended: old.is_suspended,
                };
                None
            }
            (Some(old), _) => Some(format!(
                "job {job} refreshes the materialized table {}: upgrade it with a CREATE OR ALTER \
                 MATERIALIZED TABLE of that name",
                old.table
            )),
            (None, Some(_)) if stored.spec.is_some() => {
                Some(format!("job {job} does not refresh a materialized table"))
            }
            (None, _) => None,
        };
        match reason {
            Some(reason) => Err(Error::invalid_job(wanted.spec.name, reason)),
            None => Ok(wanted),
        }
    }

    pub(crate) fn request_upgrade(
        &self,
        job: JobId,
        base: Option<&JobSpec>,
        wanted: UpgradeRequest,
    ) -> Result<bool> {
        self.request_planned_upgrade(job, base, wanted, None)
    }

    /// Like [`Self::request_upgrade`], but reuses the `plan` of the wanted version if the caller has one.
    pub(crate) fn request_planned_upgrade(
        &self,
        job: JobId,
        base: Option<&JobSpec>,
        wanted: UpgradeRequest,
        plan: Option<JobPlan>,
    ) -> Result<bool> {
        let _deletion_guard = self.files().block_deletion();
        self.files().claim_uploads(&wanted.spec);
        let Some((wanted, local_files)) = self.validate_upgrade(job, wanted, plan)? else { return Ok(false) };

        // Store the files again: if this is a standby, the leader may have deleted them during planning.
        self.files().add(&local_files)?;
        let interim_parallelism = self.job(job)?.map_or(0, |view| view.wanted_parallelism);
        block_on(JobStore::new(self.cluster().clone()).desire_of_running(&job.to_string(), |details| {
            desired::with_upgrade_request(details, &wanted, base, interim_parallelism)
        }))?;
        Ok(true)
    }

    /// Returns the request to store, and the files of this host that it needs. `None` if the job already runs that
    /// version. The caller must block the deletion of files.
    fn validate_upgrade(
        &self,
        job: JobId,
        wanted: UpgradeRequest,
        plan: Option<JobPlan>,
    ) -> Result<Option<(UpgradeRequest, Vec<PackedFile>)>> {
        let store = JobStore::new(self.cluster().clone());
        let id = job.to_string();
        let stored = block_on(store.get(&id))?;
        let current = stored.spec.as_ref().map(|spec| &spec.value);
        let mut spec = self.resolve_upgrade(&store, &id, wanted.spec, current)?;

        let local_files = self.admit_files(&mut spec, current)?;
        if let Some(current) = &stored.spec {
            crate::tables::generation::inherit(&mut spec, &current.value);
            crate::tables::subscriptions::inherit(&mut spec, &current.value);
        }

        let mut wanted = UpgradeRequest { spec, ..wanted };
        let name = wanted.spec.name.clone();
        let fail = |reason: String| Error::invalid_job(name.clone(), reason);
        let view = self.job(job)?;
        let current_parallelism = view.as_ref().map_or(0, |view| view.parallelism);
        let parallelism = if wanted.parallelism > 0 { wanted.parallelism } else { current_parallelism };

        // An ended job has no spec, and the store rejects it below.
        if let Some(old) = stored.spec.as_ref().map(|spec| &spec.value) {
            if old.kind != JobKind::Sql || wanted.spec.kind != JobKind::Sql {
                return Err(fail("only SQL jobs can be upgraded: restart a compiled program instead".into()));
            }

            default_interval::apply(&self.planner, &mut wanted.spec)?;

            let is_done =
                view.as_ref().and_then(|view| view.upgrade.as_ref()).is_none_or(|last| last.has_ended());
            let mut resubmitted = wanted.spec.clone();
            resubmitted.submitted_ms = old.submitted_ms;
            if has_same_verdict(&resubmitted, old) {
                resubmitted.details.known_sinks.clone_from(&old.details.known_sinks);
            }
            if is_done && resubmitted == *old && parallelism == current_parallelism {
                return Ok(None);
            }

            let planned =
                plan.map_or_else(|| self.planner.plan(&JobSpec { parallelism, ..wanted.spec.clone() }), Ok);
            let planned = planned.map_err(|e| Error::invalid_job(wanted.spec.name.clone(), e))?;
            self.planner.read_config(&wanted.spec, &planned).map_err(|error| fail(error.to_string()))?;
            ScalingSettings::check(&wanted.spec.configuration).map_err(fail)?;
            let allow_non_restored_state = planned.settings.allow_non_restored_state;
            self.check_state(&store, &id, &planned.graph, allow_non_restored_state)?.map_err(fail)?;

            plan_version::store_planned(&mut wanted.spec, &planned.graph);
            if !fits_upgrade(old) || !fits_upgrade(&wanted.spec) {
                let limit =
                    format!("a job spec in an upgrade can have at most {MAX_UPGRADE_BYTES} compressed bytes");
                return Err(fail(format!(
                    "{limit}, both old and new: stop the job with a savepoint, and start the new \
                     version from it"
                )));
            }
        }

        Ok(Some((wanted, local_files)))
    }

    /// Resolves the spec that is to replace a job's `current` one. It inherits the key groups and the plan.
    pub(crate) fn resolve_upgrade(
        &self,
        store: &JobStore,
        id: &str,
        next: JobSpec,
        current: Option<&JobSpec>,
    ) -> Result<JobSpec> {
        let pinned_plan = plan_version::pinned(&next);
        let mut next = self.planner.resolve(key_groups::inherit(next, current));
        crate::sealed::check_job(&next, self.planner())?;
        let Some(current) = current else { return Ok(next) };
        if let Some(resumed) = &current.details.resumes {
            next.details.resumes = Some(resumed.clone());
        }
        next.details.reruns.clone_from(&current.details.reruns);
        if let Some(record) = pinned_plan {
            plan_version::store(&mut next, &record);
            return Ok(next);
        }
        if !plan_version::is_versioned(&next) {
            return Ok(next);
        }

        let mut record = plan_record(current);
        if !plan_version::is_versioned(current) {
            let read = |directory: &Path, chain_id: &str, checkpoint| {
                CheckpointStorage::directory(directory, chain_id)?.manifest(checkpoint)
            };
            // An unreadable checkpoint is ignored here, because the state compatibility check reports it.
            if let Ok(Some(manifest)) = self.read_latest_checkpoint(store, id, read)? {
                record = plan_version::infer_unversioned_plan(&self.planner, current, &manifest);
            }
        }
        // A user's new script may rename tables. If the current one cannot be planned, only their names match them.
        if next.statements != current.statements
            && !matches!(current.role(), JobRole::Pipeline { .. })
            && let Ok(planned) = self.planner.plan(current)
            && let Some(info) = planned.graph.plan_info()
        {
            info.tables.store(&mut record);
        }
        plan_version::inherit(&mut next, &record)
            .map_err(|error| Error::invalid_job(current.name.clone(), error.to_string()))?;
        Ok(next)
    }

    /// Checks that a graph is compatible with a job's latest checkpoint.
    pub(crate) fn check_state(
        &self,
        store: &JobStore,
        id: &str,
        graph: &JobGraph,
        allow_non_restored_state: bool,
    ) -> Result<std::result::Result<(), String>> {
        let check = |directory: &Path, chain_id: &str, checkpoint| {
            check_next_version(graph, directory, chain_id, checkpoint, allow_non_restored_state)
        };
        Ok(self.read_latest_checkpoint(store, id, check)?.map(drop))
    }

    /// Reports how an upgrade would affect a job's state, without changing anything.
    ///
    /// # Errors
    /// As [`JobManagerHandle::upgrade`], except that incompatible state is not an error.
    pub(crate) fn fit(&self, job: JobId, wanted: &UpgradeRequest) -> Result<StateCompatibility> {
        let store = JobStore::new(self.cluster().clone());
        let id = job.to_string();
        let fail = |reason: String| Error::invalid_job(wanted.spec.name.clone(), reason);
        let current = current_spec(&block_on(store.get(&id))?);
        let mut spec = self.resolve_upgrade(&store, &id, wanted.spec.clone(), current.as_ref())?;
        let _deletion_guard = self.files().block_deletion();
        self.admit_files(&mut spec, current.as_ref())?;
        default_interval::apply(&self.planner, &mut spec)?;
        let planned =
            self.planner.plan(&spec).map_err(|e| Error::invalid_job(wanted.spec.name.clone(), e))?;
        self.fit_graph(job, &planned.graph)?.map_err(fail)
    }

    /// Compares a graph with the state in a job's latest checkpoint.
    pub(crate) fn fit_graph(
        &self,
        job: JobId,
        graph: &JobGraph,
    ) -> Result<std::result::Result<StateCompatibility, String>> {
        let store = JobStore::new(self.cluster().clone());
        let fit = |directory: &Path, chain_id: &str, checkpoint| {
            fit_next_version(graph, directory, chain_id, checkpoint)
        };
        Ok(self.read_latest_checkpoint(&store, &job.to_string(), fit)?.map(Option::unwrap_or_default))
    }

    /// Reads a job's latest checkpoint, if it has one. Retries if a newer checkpoint replaces it
    /// meanwhile.
    pub(crate) fn read_latest_checkpoint<T>(
        &self,
        store: &JobStore,
        id: &str,
        read: impl Fn(&Path, &str, CheckpointId) -> std::result::Result<T, streamkeeper_dataflow::Error>,
    ) -> Result<std::result::Result<Option<T>, String>> {
        let read_pointer = || -> Result<_> { Ok(restore_point(&block_on(store.get(id))?, now_ms())) };
        let mut current = read_pointer()?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let Some(point) = &current else {
                return Ok(Ok(None));
            };
            let error = match read(&point.directory, &point.chain_id, point.checkpoint) {
                Ok(value) => return Ok(Ok(Some(value))),
                Err(error) => error,
            };
            let before = std::mem::replace(&mut current, read_pointer()?);
            if before == current || attempts == MAX_READ_ATTEMPTS {
                return Ok(Err(error.to_string()));
            }
        }
    }
}

/// Whether two versions have the same sinks that differ from their queries. They may know more or fewer identities.
fn has_same_verdict(one: &JobSpec, other: &JobSpec) -> bool {
    let unequal_sinks = |spec| {
        let rows = plan_version::known_sinks(spec).into_iter().map(|(name, known)| (name, known.rows));
        Vec::from_iter(rows.filter(|(_, rows)| *rows != SinkRows::Result))
    };
    unequal_sinks(one) == unequal_sinks(other)
}

pub(crate) fn fits_upgrade(spec: &JobSpec) -> bool {
    embed(spec, MAX_UPGRADE_BYTES).is_some()
}
