//! The JobManager's in-process API, used by the REST API and the CLI. All calls block, so do not call them on
//! an async runtime's thread.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::Journal;
use streamkeeper_cluster_common::time::monotonic_ms;
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_coordination::jobs::{JobSpec, JobStore};
use streamkeeper_dataflow::api::results;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::disposal::dispose;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use super::activity::Activity;
use super::catalog::CatalogCache;
use super::changes::backfill::running_comparisons::Comparisons;
use super::changes::intent_cache::IntentCache;
use super::documents::{desired, stop_savepoint};
use super::leader::dispatcher;
use super::leader::dispatcher::operations::{Operation, OperationKind};
use super::leader::event::Event;
use super::leader::job::messages::TriggerPurpose;
use super::pipelines::registry::PipelineRegistry;
use super::view::placement::PlacementView;
use super::view::scaling::ScalingView;
use super::view::{ClusterView, JobView};
use crate::checkpoint_directories::CheckpointDirectories;
use crate::job_files::ChunkStore;
use crate::process_planner::ProcessPlanner;
use crate::rpc::message::{LogReply, LogRequest};
use crate::rpc::rejections::RejectedPeers;
use crate::tables::directory::TableDirectory;

const OPERATION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A job master responds at once, unless it waits for the checkpoint storage.
const HOLD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An in-process handle to a JobManager. Any JobManager can submit and cancel jobs, because the leader sees
/// the change in ZooKeeper.
#[derive(Clone)]
pub struct JobManagerHandle {
    id: String,
    cluster: Cluster,
    pub(super) planner: Arc<ProcessPlanner>,
    events: Sender<Event>,
    catalog: CatalogCache,
    journal: Journal,
    services: SharedServices,
    pub(super) activity: Arc<Activity>,
    pub(super) intent_cache: Arc<IntentCache>,
    pub(super) comparisons: Arc<Comparisons>,
    pub(super) pipelines: Arc<PipelineRegistry>,
    /// The causes of stale tables, as the leader last observed them: a description by job id.
    pub(super) stale_causes: Arc<Mutex<BTreeMap<String, String>>>,
    /// Catalog statements share this lock, so that the replacement of a failed refresh job cannot conflict with them.
    pub(super) statement_lock: Arc<RwLock<()>>,
}

/// The parts of a JobManager that its handles use directly, without its main thread.
#[derive(Clone)]
pub(super) struct SharedServices {
    pub(super) activity: Arc<Activity>,
    pub(super) directory: Arc<TableDirectory>,
    pub(super) files: Arc<ChunkStore>,
    pub(super) rejected: Arc<RejectedPeers>,
    pub(super) checkpoint_directory: Arc<Path>,
    pub(super) checkpoint_directories: Arc<CheckpointDirectories>,
}

impl JobManagerHandle {
    pub(super) fn new(
        id: String,
        cluster: Cluster,
        planner: Arc<ProcessPlanner>,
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
            activity: services.activity.clone(),
            services,
            intent_cache: Arc::default(),
            comparisons: Arc::default(),
            pipelines: Arc::default(),
            stale_causes: Arc::default(),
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

    /// The checkpoint directory of the jobs that configure none.
    pub(super) fn checkpoint_directory(&self) -> &Path {
        &self.services.checkpoint_directory
    }

    pub(super) fn checkpoint_directories(&self) -> &CheckpointDirectories {
        &self.services.checkpoint_directories
    }

    /// Notifies the dispatcher that a checkpoint directory can be used again.
    pub(super) fn announce_storage(&self, directory: std::path::PathBuf) {
        let _ = self.events.send(Event::Request(dispatcher::Event::StorageAvailable(directory)));
    }

    /// Notifies the dispatcher of a stored job, so that a leader need not wait for the ZooKeeper watch.
    pub(super) fn announce_submission(&self, job: JobId, name: String) {
        let _ = self.events.send(Event::Request(dispatcher::Event::Submitted(job, name)));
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
            let fail = |reason| Error::invalid_job(spec.name.clone(), reason);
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

    /// The valid tables and views, and the errors of the invalid ones.
    ///
    /// # Errors
    /// [`Error::CatalogUnknown`].
    pub fn catalog(&self) -> Result<Arc<Catalog>> {
        self.catalog.current()
    }

    pub(super) fn validate_catalog_change(&self, changes: &[Change]) -> Result<()> {
        self.catalog.validate(changes)
    }

    pub(super) fn write_catalog(&self, changes: &[Change]) -> Result<()> {
        self.catalog.apply(changes)
    }

    /// The jobs' documents as this JobManager last saw them. `None` before ZooKeeper has sent them.
    pub(super) fn job_documents(&self) -> Result<Option<Arc<streamkeeper_coordination::jobs::JobsView>>> {
        self.query_main_thread(Event::JobDocuments)
    }

    /// The savepoints with which the retained jobs were stopped.
    pub(crate) fn stop_savepoints(&self) -> Result<Vec<PathBuf>> {
        let Some(jobs) = self.job_documents()? else { return Ok(Vec::new()) };
        let results = jobs.jobs().filter_map(|(_, job)| job.result.as_ref());
        Ok(results.filter_map(|result| stop_savepoint::load(&result.value)).map(|stop| stop.path).collect())
    }

    pub(super) fn input_tables(&self, spec: &JobSpec) -> Result<Vec<TableName>> {
        self.planner.input_tables(spec).map_err(|error| Error::invalid_job(spec.name.clone(), error))
    }

    pub(super) fn directory(&self) -> &TableDirectory {
        &self.services.directory
    }

    pub(crate) fn planner(&self) -> &ProcessPlanner {
        &self.planner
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

    /// The views of the live jobs that are not running undisturbed. Empty on a standby.
    pub(super) fn disturbed_jobs(&self) -> Result<Vec<JobView>> {
        self.query_main_thread(Event::DisturbedJobs)
    }

    /// The scaling state of one job, or of all; `None` if this JobManager is not the leader.
    pub(crate) fn scaling_view(&self, job: Option<JobId>) -> Option<ScalingView> {
        self.query_main_thread(|reply| Event::Request(dispatcher::Event::Scaling(job, reply))).ok()
    }

    /// Whether this JobManager is the leader, and the current or most recent leader.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) fn leadership(&self) -> Result<(bool, Option<LeaderDocument>)> {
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
    pub(crate) fn begin(&self, id: &str, asked: OperationKind) -> Result<bool> {
        if let OperationKind::Trigger(job, Trigger::Stop { .. }) = &asked {
            self.check_not_plain_table_job(*job)?;
        }
        self.query_main_thread(|reply| Event::StartOperation(id.to_owned(), asked, reply))
    }

    /// Takes a checkpoint of a job, and waits for its id while `should_wait` returns true.
    ///
    /// # Errors
    /// [`Error::InvalidJob`] if the job does not run, the checkpoint fails, or the wait ends.
    pub(super) fn checkpoint_while(
        &self,
        job: JobId,
        mut should_wait: impl FnMut() -> Result<bool>,
    ) -> Result<CheckpointId> {
        let failed = |reason: &str| Error::invalid_job(job.to_string(), reason);
        let id = JobId::random().to_string();
        if !self.begin(&id, OperationKind::Trigger(job, Trigger::Checkpoint))? {
            return Err(failed("the job is not running"));
        }

        while should_wait()? {
            let operation = self.operation(&id)?.ok_or_else(|| failed("the leader has changed"))?;
            if let Some(outcome) = operation.outcome {
                return outcome.map_err(|reason| failed(&reason));
            }
            std::thread::sleep(OPERATION_POLL_INTERVAL);
        }
        Err(failed("it did not complete in time"))
    }

    /// Postpones a job's scheduled checkpoints for `duration` from now. Returns the id of its next checkpoint, unless it
    /// has no master that responds.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(super) fn hold_checkpoints(&self, job: JobId, duration: Duration) -> Result<Option<CheckpointId>> {
        let (reply, response) = mpsc::channel();
        let request = Event::HoldCheckpoints(job, duration, reply);
        self.events.send(request).map_err(|_| Error::Stopped("the JobManager"))?;
        Ok(response.recv_timeout(HOLD_RESPONSE_TIMEOUT).ok())
    }

    /// Deletes a savepoint, and records the outcome as operation `id`.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) fn dispose(&self, id: &str, savepoint: &Path) -> Result<bool> {
        if !self.begin(id, OperationKind::Disposal)? {
            return Ok(false);
        }
        let outcome = dispose(savepoint).map(|()| 0).map_err(|error| match error {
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
    pub(crate) fn operation(&self, id: &str) -> Result<Option<Operation>> {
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

    /// Asks the dispatcher to roll the upgrade `id` back if it is on trial. The request is not stored.
    pub(super) fn abort_trial(&self, job: JobId, id: String, reason: &str) -> Result<()> {
        let event = dispatcher::Event::AbortTrial { job, upgrade: id, reason: reason.to_owned() };
        self.events.send(Event::Request(event)).map_err(|_| Error::Stopped("the JobManager"))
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
