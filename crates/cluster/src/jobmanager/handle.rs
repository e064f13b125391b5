//! The JobManager's in-process API, used by the REST API and the CLI. All calls block, so do not call them on
//! an async runtime's thread.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::document::embed;
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{JobKind, JobSpec, JobStore, SubmitOutcome};
use streamkeeper_coordination::{Cluster, Error as CoordinationError};
use streamkeeper_dataflow::checkpoint::inherit::StateCompatibility;
use streamkeeper_dataflow::checkpoint::location::{RestoreSource, find};
use streamkeeper_dataflow::checkpoint::savepoint;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::{RECOVERY_PATH, parse_directory};
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_dataflow::job::{check_next_version, check_restorable_from, fit_next_version};
use streamkeeper_dataflow::results;
use streamkeeper_zookeeper::block_on;

use super::catalog::CatalogCache;
use super::default_interval;
use super::dispatcher;
use super::dispatcher::operations::{Operation, OperationKind};
use super::documents::desired::{self, UpgradeRequest};
use super::documents::retained_spec::RESUMES_KEY;
use super::documents::{current_spec, restore_point};
use super::event::Event;
use super::job::messages::TriggerPurpose;
use super::key_groups;
use super::view::placement::PlacementView;
use super::view::scaling::ScalingView;
use super::view::{ClusterView, JobView};
use crate::error::{Error, Result};
use crate::job_files::ChunkStore;
use crate::job_id::JobId;
use crate::journal::Journal;
use crate::lineage_owner::LineageOwner;
use crate::plan_version::{self, plan_record};
use crate::planner::{JobCheckpointLocation, JobPlan, Planner};
use crate::rpc::message::{LogReply, LogRequest};
use crate::rpc::rejections::RejectedPeers;
use crate::scaling::settings::ScalingSettings;
use crate::sealed;
use crate::spec_details::set_detail;
use crate::tables::directory::TableDirectory;
use crate::tables::{TableMarker, plain};
use crate::time::{monotonic_ms, now_ms};

/// Maximum compressed size of the old and of the new spec in an upgrade. The old one is stored in the assignment, which
/// holds other data too.
const MAX_UPGRADE_BYTES: usize = 192 << 10;

/// How many times to retry reading a job's latest checkpoint if it was deleted in the meantime.
const MAX_READ_ATTEMPTS: usize = 10;

/// An in-process handle to a JobManager. Any JobManager can submit and cancel jobs, because the leader sees
/// the change in ZooKeeper.
#[derive(Clone)]
pub struct JobManagerHandle {
    id: String,
    cluster: Cluster,
    pub(super) planner: Arc<dyn Planner>,
    events: Sender<Event>,
    catalog: CatalogCache,
    journal: Journal,
    services: SharedServices,
    pub(super) intent_cache: Arc<super::intents::IntentCache>,
    /// The current problems of each pipeline job.
    pub(super) pipeline_problems: Arc<Mutex<BTreeMap<JobId, Vec<String>>>>,
    /// Catalog statements share this lock, so that the replacement of a failed refresh job cannot conflict with them.
    pub(super) statement_lock: Arc<RwLock<()>>,
}

/// The parts of a JobManager that its handles use directly, without its main thread.
#[derive(Clone)]
pub(super) struct SharedServices {
    pub(super) directory: Arc<TableDirectory>,
    pub(super) files: Arc<ChunkStore>,
    pub(super) rejected: Arc<RejectedPeers>,
    pub(super) checkpoint_directory: Arc<Path>,
}

impl JobManagerHandle {
    pub(super) fn new(
        id: String,
        cluster: Cluster,
        planner: Arc<dyn Planner>,
        events: Sender<Event>,
        catalog: CatalogCache,
        journal: Journal,
        services: SharedServices,
    ) -> Self {
        Self {
            id,
            cluster,
            planner,
            events,
            catalog,
            journal,
            services,
            intent_cache: Arc::default(),
            pipeline_problems: Arc::default(),
            statement_lock: Arc::default(),
        }
    }

    /// The JobManager's id, with its incarnation.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The cluster's data in ZooKeeper.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// This JobManager's event journal.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Validates a job by planning it, and stores it in ZooKeeper. Resubmitting the same job with the same id
    /// is idempotent, and the outcome reports it.
    ///
    /// # Errors
    /// [`Error::InvalidJob`] if planning fails; [`Error::Coordination`] if another job has the id, or the job
    /// has ended.
    pub fn submit(&self, job: JobId, spec: JobSpec) -> Result<SubmitOutcome> {
        self.submit_with_warnings(job, spec).map(|(outcome, _)| outcome)
    }

    /// The checkpoint directory of the jobs that configure none.
    pub(super) fn checkpoint_directory(&self) -> &Path {
        &self.services.checkpoint_directory
    }

    /// Like [`Self::submit`], and also returns the warnings about the restored state.
    pub(crate) fn submit_with_warnings(
        &self,
        job: JobId,
        spec: JobSpec,
    ) -> Result<(SubmitOutcome, Vec<String>)> {
        let pinned_plan = plan_version::pinned(&spec);
        let mut spec = self.planner.resolve(spec);
        let _deletion_guard = self.files().block_deletion();
        self.files().claim_uploads(&spec);
        let local_files = self.admit_files(&mut spec, None)?;

        let store = JobStore::new(self.cluster.clone());
        let existing = || Some(block_on(store.get(&job.to_string())).ok()?.spec?.value);
        match &pinned_plan {
            Some(record) => plan_version::store(&mut spec, record),
            None => plan_version::limit_to_cluster(&mut spec, &self.cluster)?,
        }
        // A repeated submission must equal the stored one, which an earlier release may have accepted.
        if default_interval::is_unset(&spec)
            && !existing().is_some_and(|stored| default_interval::is_unset(&stored))
        {
            default_interval::apply(&*self.planner, &mut spec);
        }
        let planned = self.plan_submission(&mut spec, existing);
        let fail = |reason: String| Error::InvalidJob { job: spec.name.clone(), reason };
        let JobPlan { graph, settings, .. } = planned.map_err(fail)?;
        ScalingSettings::check(&spec.configuration).map_err(fail)?;

        if let Some(path) = &settings.recovery_path
            && let Err(reason) = check_restorable_from(&graph, path, settings.allow_non_restored_state)
                .map_err(|error| error.to_string())
                .and_then(|()| if settings.claim { check_claim(&store, path) } else { Ok(()) })
            // An existing job may already have claimed and deleted its savepoint.
            && block_on(store.get(&job.to_string())).is_err()
        {
            return Err(fail(reason));
        }

        let warnings = self.handle_stale_sinks(job, &spec, &graph, &settings)?;

        // Store the files again: if this is a standby, the leader may have deleted them during planning.
        self.files().add(&local_files)?;
        if spec.submitted_ms == 0 {
            spec.submitted_ms = u64::try_from(now_ms()).unwrap_or(0);
        }

        let submitted = match block_on(store.submit(&job.to_string(), &spec)) {
            // The stored spec may be the same, but encrypted with another key or not at all.
            Err(CoordinationError::JobExists { .. }) if self.is_already_submitted(&store, job, &spec) => {
                SubmitOutcome::AlreadyThere
            }
            submitted => submitted?,
        };

        if settings.recovery_path.is_some() {
            // The job may inherit the repair of a failed takeover.
            self.revisit_intents(IntentKind::Backfill);
        }

        // Notify the dispatcher directly, so that a leader need not wait for the ZooKeeper watch.
        let _ = self.events.send(Event::Request(dispatcher::Event::Submitted(job, spec.name)));
        Ok((submitted, warnings))
    }

    /// Plans a submitted job with the plan version that its restored state requires, and stores the plan in
    /// the spec.
    fn plan_submission(
        &self,
        spec: &mut JobSpec,
        existing: impl Fn() -> Option<JobSpec>,
    ) -> std::result::Result<JobPlan, String> {
        let planner = &*self.planner;
        let mut planned = key_groups::plan_submission(planner, spec, &existing);
        // Prefer the plan's restore path, because the job's statements can set it too.
        let path = match &planned {
            Ok(plan) => plan.settings.recovery_path.clone(),
            Err(_) => spec.configuration.get(RECOVERY_PATH).and_then(|path| parse_directory(path).ok()),
        };
        match path.map(|path| plan_version::inherit_from_path(planner, spec, &path)) {
            Some(Ok(true)) => planned = key_groups::plan_submission(planner, spec, &existing),
            // An existing job no longer needs the savepoint that it started from.
            Some(Err(reason)) if existing().is_none() => return Err(reason),
            _ => {}
        }

        let planned = planned?;
        plan_version::store_planned(spec, &planned.graph);
        Ok(planned)
    }

    /// Resolves the spec that is to replace a job's `current` one. It inherits the key groups and the plan.
    pub(super) fn resolve_upgrade(
        &self,
        store: &JobStore,
        id: &str,
        next: JobSpec,
        current: Option<&JobSpec>,
    ) -> Result<JobSpec> {
        let pinned_plan = plan_version::pinned(&next);
        let mut next = self.planner.resolve(key_groups::inherit(next, current));
        let Some(current) = current else { return Ok(next) };
        if let Some(resumed) = current.details.get(RESUMES_KEY) {
            set_detail(&mut next, RESUMES_KEY, resumed.clone());
        }
        if let Some(record) = pinned_plan {
            plan_version::store(&mut next, &record);
            return Ok(next);
        }
        if !plan_version::is_versioned(&next) {
            return Ok(next);
        }

        let mut record = plan_record(current);
        if !plan_version::is_versioned(current) {
            let read = |directory: &Path, lineage: &str, checkpoint| {
                CheckpointStorage::directory(directory, lineage)?.manifest(checkpoint)
            };
            // An unreadable checkpoint is ignored here, because the state compatibility check reports it.
            if let Ok(Some(manifest)) = self.read_latest_checkpoint(store, id, read)? {
                record = plan_version::infer_unversioned_plan(&*self.planner, current, &manifest);
            }
        }
        plan_version::inherit(&mut next, &record);
        Ok(next)
    }

    fn is_already_submitted(&self, store: &JobStore, job: JobId, spec: &JobSpec) -> bool {
        let stored = block_on(store.get(&job.to_string())).ok().and_then(|job| job.spec);
        stored.is_some_and(|stored| sealed::is_same_job(&stored.value, spec))
    }

    /// Requests a job's cancellation. Returns once the request is stored.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the job does not exist or has ended; [`Error::InvalidJob`] if it holds the
    /// rows of a table without a connector.
    pub fn cancel(&self, job: JobId) -> Result<()> {
        self.check_not_plain_table_job(job)?;
        Ok(block_on(JobStore::new(self.cluster.clone()).cancel(&job.to_string()))?)
    }

    /// Requests a rescale. Returns once the request is stored; the leader applies it when enough slots are
    /// free.
    ///
    /// # Errors
    /// [`Error::InvalidJob`] if the job cannot run at this parallelism; [`Error::Coordination`] if it does
    /// not exist or has ended.
    pub fn rescale(&self, job: JobId, parallelism: u32) -> Result<()> {
        self.require_resources(job, parallelism, &BTreeMap::new())
    }

    /// As [`Self::rescale`], and stores the lower and upper bounds of the job's scalable vertices, by id.
    pub(crate) fn require_resources(
        &self,
        job: JobId,
        parallelism: u32,
        bounds: &BTreeMap<String, (u32, u32)>,
    ) -> Result<()> {
        let store = JobStore::new(self.cluster.clone());
        let id = job.to_string();
        if let Some(spec) = block_on(store.get(&id))?.spec {
            let spec = JobSpec { parallelism, ..spec.value };
            let fail = |reason| Error::InvalidJob { job: spec.name.clone(), reason };
            let planned = self.planner.plan(&spec).map_err(|error| fail(error.reason))?;
            if planned.graph.results.is_some() {
                return Err(fail(
                    "a query cannot be rescaled: cancel it, and run it again with another parallelism".into(),
                ));
            }
        }
        let change =
            |details| desired::with_vertex_bounds(desired::with_parallelism(details, parallelism), bounds);
        Ok(block_on(store.desire_of_running(&id, change))?)
    }

    /// Requests a stateful upgrade to another spec. Returns once the request is stored, or `false` if the job
    /// already runs this version. The leader takes a savepoint first, and reports progress in
    /// [`JobView::upgrade`].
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
        mut wanted: UpgradeRequest,
    ) -> Result<bool> {
        let stored = block_on(JobStore::new(self.cluster.clone()).get(&job.to_string()))?;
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
                old.mark(&mut wanted.spec);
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
            Some(reason) => Err(Error::InvalidJob { job: wanted.spec.name, reason }),
            None => self.request_upgrade(job, base, wanted),
        }
    }

    pub(super) fn request_upgrade(
        &self,
        job: JobId,
        base: Option<&JobSpec>,
        wanted: UpgradeRequest,
    ) -> Result<bool> {
        let store = JobStore::new(self.cluster.clone());
        let id = job.to_string();
        let stored = block_on(store.get(&id))?;
        let current = stored.spec.as_ref().map(|spec| &spec.value);
        let mut spec = self.resolve_upgrade(&store, &id, wanted.spec, current)?;

        let _deletion_guard = self.files().block_deletion();
        self.files().claim_uploads(&spec);
        let local_files = self.admit_files(&mut spec, current)?;
        default_interval::apply(&*self.planner, &mut spec);
        if let Some(current) = &stored.spec {
            crate::tables::generation::inherit(&mut spec, &current.value);
            crate::tables::subscriptions::inherit(&mut spec, &current.value);
        }

        let mut wanted = UpgradeRequest { spec, ..wanted };
        let fail = |reason: String| Error::InvalidJob { job: wanted.spec.name.clone(), reason };
        let view = self.job(job)?;
        let current_parallelism = view.as_ref().map_or(0, |view| view.parallelism);
        let parallelism = if wanted.parallelism > 0 { wanted.parallelism } else { current_parallelism };

        // An ended job has no spec, and the store rejects it below.
        if let Some(old) = stored.spec.as_ref().map(|spec| &spec.value) {
            if old.kind != JobKind::Sql || wanted.spec.kind != JobKind::Sql {
                return Err(fail("only SQL jobs can be upgraded: restart a compiled program instead".into()));
            }

            let is_done =
                view.as_ref().and_then(|view| view.upgrade.as_ref()).is_none_or(|last| last.has_ended());
            let mut resubmitted = wanted.spec.clone();
            resubmitted.submitted_ms = old.submitted_ms;
            if is_done && resubmitted == *old && parallelism == current_parallelism {
                return Ok(false);
            }

            let planned = self.planner.plan(&JobSpec { parallelism, ..wanted.spec.clone() });
            let planned = planned.map_err(|e| fail(e.reason))?;
            ScalingSettings::check(&wanted.spec.configuration).map_err(fail)?;
            let allow_non_restored_state = planned.settings.allow_non_restored_state;
            self.check_state(&store, &id, &planned.graph, allow_non_restored_state)?.map_err(fail)?;

            if !fits_upgrade(old) || !fits_upgrade(&wanted.spec) {
                let limit =
                    format!("a job spec in an upgrade can have at most {MAX_UPGRADE_BYTES} compressed bytes");
                return Err(fail(format!(
                    "{limit}, both old and new: stop the job with a savepoint, and start the new \
                     version from it"
                )));
            }

            plan_version::store_planned(&mut wanted.spec, &planned.graph);
        }

        // Store the files again: if this is a standby, the leader may have deleted them during planning.
        self.files().add(&local_files)?;
        let interim_parallelism = view.as_ref().map_or(0, |view| view.wanted_parallelism);
        block_on(store.desire_of_running(&id, |details| {
            desired::with_upgrade_request(details, &wanted, base, interim_parallelism)
        }))?;
        Ok(true)
    }

    /// Asks the dispatcher to roll the upgrade `id` back if it is on trial. The request is not stored.
    pub(super) fn abort_trial(&self, job: JobId, id: String, reason: &str) -> Result<()> {
        let event = dispatcher::Event::AbortTrial { job, upgrade: id, reason: reason.to_owned() };
        self.events.send(Event::Request(event)).map_err(|_| Error::Stopped("the JobManager"))
    }

    /// Checks that a graph is compatible with a job's latest checkpoint.
    pub(super) fn check_state(
        &self,
        store: &JobStore,
        id: &str,
        graph: &JobGraph,
        allow_non_restored_state: bool,
    ) -> Result<std::result::Result<(), String>> {
        let check = |directory: &Path, lineage: &str, checkpoint| {
            check_next_version(graph, directory, lineage, checkpoint, allow_non_restored_state)
        };
        Ok(self.read_latest_checkpoint(store, id, check)?.map(drop))
    }

    /// Reports how an upgrade would affect a job's state, without changing anything.
    ///
    /// # Errors
    /// As [`JobManagerHandle::upgrade`], except that incompatible state is not an error.
    pub fn fit(&self, job: JobId, wanted: &UpgradeRequest) -> Result<StateCompatibility> {
        let store = JobStore::new(self.cluster.clone());
        let id = job.to_string();
        let fail = |reason: String| Error::InvalidJob { job: wanted.spec.name.clone(), reason };
        let current = current_spec(&block_on(store.get(&id))?);
        let mut spec = self.resolve_upgrade(&store, &id, wanted.spec.clone(), current.as_ref())?;
        let _deletion_guard = self.files().block_deletion();
        self.admit_files(&mut spec, current.as_ref())?;
        default_interval::apply(&*self.planner, &mut spec);
        let planned = self.planner.plan(&spec).map_err(|e| fail(e.reason))?;
        self.fit_graph(job, &planned.graph)?.map_err(fail)
    }

    /// Compares a graph with the state in a job's latest checkpoint.
    pub(super) fn fit_graph(
        &self,
        job: JobId,
        graph: &JobGraph,
    ) -> Result<std::result::Result<StateCompatibility, String>> {
        let store = JobStore::new(self.cluster.clone());
        let fit = |directory: &Path, lineage: &str, checkpoint| {
            fit_next_version(graph, directory, lineage, checkpoint)
        };
        Ok(self.read_latest_checkpoint(&store, &job.to_string(), fit)?.map(Option::unwrap_or_default))
    }

    /// Reads a job's latest checkpoint, if it has one. Retries if a newer checkpoint replaces it
    /// meanwhile.
    pub(super) fn read_latest_checkpoint<T>(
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
            let error = match read(&point.directory, &point.lineage, point.checkpoint) {
                Ok(value) => return Ok(Ok(Some(value))),
                Err(error) => error,
            };
            let before = std::mem::replace(&mut current, read_pointer()?);
            if before == current || attempts == MAX_READ_ATTEMPTS {
                return Ok(Err(error.to_string()));
            }
        }
    }

    /// The valid tables and views, and the errors of the invalid ones.
    ///
    /// # Errors
    /// [`Error::CatalogUnknown`].
    pub fn catalog(&self) -> Result<Arc<Catalog>> {
        self.catalog.current()
    }

    pub(super) fn write_catalog(&self, changes: &[Change]) -> Result<()> {
        self.catalog.apply(changes)
    }

    /// The jobs' documents as this JobManager last saw them. `None` before ZooKeeper has sent them.
    pub(super) fn job_documents(&self) -> Result<Option<Arc<streamkeeper_coordination::jobs::JobsView>>> {
        self.query_main_thread(Event::JobDocuments)
    }

    pub(super) fn input_tables(&self, spec: &JobSpec) -> Vec<streamkeeper_dataflow::queryable::TableName> {
        self.planner.input_tables(spec)
    }

    pub(super) fn directory(&self) -> &TableDirectory {
        &self.services.directory
    }

    pub(super) fn planner(&self) -> &dyn Planner {
        &*self.planner
    }

    pub(crate) fn files(&self) -> &ChunkStore {
        &self.services.files
    }

    /// Deletes the files that no job needs any more.
    pub(super) fn sweep_files(&self) -> Result<()> {
        self.query_main_thread(Event::JobDocuments)?.map_or(Ok(()), |jobs| self.files().sweep(&jobs))
    }

    /// The protocol version of each peer that this JobManager is rejecting, by id.
    pub(crate) fn rejected_peers(&self) -> BTreeMap<String, u32> {
        self.services.rejected.current(monotonic_ms())
    }

    /// A read-only view of the cluster.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn view(&self) -> Result<ClusterView> {
        let mut view = self.query_main_thread(Event::View)?;
        let rejected = self.rejected_peers();
        // Hide rejected TaskManagers: they have a znode, but their slots cannot be used.
        view.task_managers.retain(|worker| worker.connected || !rejected.contains_key(&worker.id));
        Ok(view)
    }

    /// The placement state of the TaskManagers; `None` if this JobManager is not the leader.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) fn placement_view(&self) -> Result<Option<PlacementView>> {
        let (reply, view) = mpsc::channel();
        let request = Event::Request(dispatcher::Event::ViewPlacement(reply));
        self.events.send(request).map_err(|_| Error::Stopped("the JobManager"))?;
        Ok(view.recv().ok())
    }

    /// A read-only view of a job, if it exists.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn job(&self, job: JobId) -> Result<Option<JobView>> {
        self.query_main_thread(|reply| Event::Job(job, reply))
    }

    /// The scaling state of one job, or of all; `None` if this JobManager is not the leader.
    pub(crate) fn scaling_view(&self, job: Option<JobId>) -> Option<ScalingView> {
        self.query_main_thread(|reply| Event::Request(dispatcher::Event::Scaling(job, reply))).ok()
    }

    /// Whether this JobManager is the leader, and the current or most recent leader.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn leadership(&self) -> Result<(bool, Option<LeaderDocument>)> {
        self.query_main_thread(Event::Leadership)
    }

    /// The current or most recent leader.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn leader(&self) -> Result<Option<LeaderDocument>> {
        Ok(self.leadership()?.1)
    }

    /// Starts an asynchronous operation. Returns `false` if this JobManager is not the leader, the job is not
    /// running, the id is in use, or too many operations are running.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn begin(&self, id: &str, asked: OperationKind) -> Result<bool> {
        if let OperationKind::Trigger(job, Trigger::Stop { .. }) = &asked {
            self.check_not_plain_table_job(*job)?;
        }
        self.query_main_thread(|reply| Event::StartOperation(id.to_owned(), asked, reply))
    }

    /// Deletes a savepoint, and records the outcome as operation `id`.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn dispose(&self, id: &str, savepoint: &Path) -> Result<bool> {
        if !self.begin(id, OperationKind::Disposal)? {
            return Ok(false);
        }
        let outcome = savepoint::dispose(savepoint).map(|()| 0).map_err(|error| match error {
            streamkeeper_dataflow::Error::CheckpointRead { location, reason } => {
                format!("cannot delete savepoint {location}: {reason}")
            }
            other => other.to_string(),
        });
        let epoch = self.leader()?.map_or(0, |leader| leader.epoch);
        let response = dispatcher::Event::TriggerResult(TriggerPurpose::Operation(id.to_owned()), outcome);
        let _ = self.events.send(Event::Dispatcher(epoch, response));
        Ok(true)
    }

    /// The status of an asynchronous operation; `None` if this JobManager does not know it.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn operation(&self, id: &str) -> Result<Option<Operation>> {
        self.query_main_thread(|reply| Event::Operation(id.to_owned(), reply))
    }

    /// Reads a TaskManager's log; `None` if this JobManager is not the leader, or no response arrives in
    /// time.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) fn task_manager_log(
        &self,
        worker: &str,
        request: LogRequest,
        timeout: Duration,
    ) -> Result<Option<LogReply>> {
        let (reply, response) = mpsc::channel();
        let event = dispatcher::Event::ReadLog(worker.to_owned(), request, reply);
        self.events.send(Event::Request(event)).map_err(|_| Error::Stopped("the JobManager"))?;
        Ok(response.recv_timeout(timeout).ok())
    }

    /// Fetches a running query's rows; `None` if this JobManager is not the leader, or no response arrives in
    /// time.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) fn fetch(
        &self,
        job: JobId,
        request: results::Request,
        timeout: Duration,
    ) -> Result<Option<results::Reply>> {
        let (reply, response) = mpsc::channel();
        let event = dispatcher::Event::FetchResults(job, request, reply);
        self.events.send(Event::Request(event)).map_err(|_| Error::Stopped("the JobManager"))?;
        Ok(response.recv_timeout(timeout).ok())
    }

    /// Fails a job, if this JobManager is the leader.
    pub(super) fn fail_job(&self, job: JobId, reason: String) -> Result<()> {
        let request = Event::Request(dispatcher::Event::FailJob(job, reason));
        self.events.send(request).map_err(|_| Error::Stopped("the JobManager"))
    }

    fn query_main_thread<T>(&self, event: impl FnOnce(Sender<T>) -> Event) -> Result<T> {
        let stopped = || Error::Stopped("the JobManager");
        let (reply, response) = mpsc::channel();
        self.events.send(event(reply)).map_err(|_| stopped())?;
        response.recv().map_err(|_| stopped())
    }
}

pub(super) fn fits_upgrade(spec: &JobSpec) -> bool {
    embed(spec, MAX_UPGRADE_BYTES).is_some()
}

/// Checks that the snapshot at `path` can be claimed. A checkpoint cannot be claimed while its own job may
/// still need it.
fn check_claim(store: &JobStore, path: &Path) -> std::result::Result<(), String> {
    let Ok(RestoreSource::Checkpoint(checkpoint)) = find(path) else { return Ok(()) };
    let in_use = |user: &str| {
        Err(format!(
            "checkpoint {} cannot be claimed: {user} has not ended, and may need it; start without \
             --claim (execution.state-recovery.claim-mode), which leaves it untouched",
            path.display()
        ))
    };

    if checkpoint.is_of_a_run() {
        let is_alive = CheckpointStorage::directory(&checkpoint.directory, &checkpoint.lineage)
            .and_then(|run| run.has_live_owner());
        return if is_alive.map_err(|error| error.to_string())? {
            in_use("the run that wrote it")
        } else {
            Ok(())
        };
    }

    let location = JobCheckpointLocation { directory: checkpoint.directory, lineage: checkpoint.lineage };
    let owner = LineageOwner::read(&location)
        .map_err(|error| format!("cannot read the owner of {}: {error}", path.display()))?;
    // Earlier releases wrote no owner file, and named each lineage after its job.
    let Ok(id) = owner.as_ref().map_or(&location.lineage, |owner| &owner.job).parse::<JobId>() else {
        return Ok(());
    };

    let result = match block_on(store.get(&id.to_string())) {
        Ok(job) if job.result.is_none() => return in_use(&format!("job {id}")),
        Ok(job) => job.result.map(|result| result.value),
        Err(CoordinationError::NoJob { .. }) => None,
        Err(error) => return Err(error.to_string()),
    };

    // Also check the job's result, because the owner file is marked as ended only after the result is
    // written.
    let has_result = |owner: &LineageOwner| {
        result.as_ref().is_some_and(|result| result.submitted_ms == owner.submitted_ms)
    };
    match owner {
        Some(owner) if !owner.has_ended && !has_result(&owner) => {
            in_use(&format!("job {id} of the cluster at {}", owner.cluster))
        }
        _ => Ok(()),
    }
}
