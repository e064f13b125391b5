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
use streamkeeper_cluster_common::time::{monotonic_ms, now_ms};
use streamkeeper_cluster_scheduler::scaling::settings::ScalingSettings;
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{JobKind, JobSpec, JobStore, SubmitOutcome};
use streamkeeper_coordination::{Cluster, Error as CoordinationError};
use streamkeeper_dataflow::api::results;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::disposal::dispose;
use streamkeeper_dataflow::checkpoint::location::{RestoreSource, find};
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::{RECOVERY_PATH, parse_directory};
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_dataflow::job::{check_not_drained, check_restorable_from};
use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use super::abandoned;
use super::backfill::running_comparisons::Comparisons;
use super::catalog::CatalogCache;
use super::claims::Claims;
use super::default_interval;
use super::dispatcher;
use super::dispatcher::operations::{Operation, OperationKind};
use super::documents::{desired, stop_savepoint};
use super::event::Event;
use super::job::messages::TriggerPurpose;
use super::key_groups;
use super::pipeline_registry::PipelineRegistry;
use super::restore_refusals::state_refusal;
use super::view::placement::PlacementView;
use super::view::scaling::ScalingView;
use super::view::{ClusterView, JobView};
use crate::chain_owner::ChainOwner;
use crate::job_files::ChunkStore;
use crate::job_files::content::PackedFile;
use crate::plan_version;
use crate::planner::{JobCheckpointLocation, JobPlan};
use crate::process_planner::ProcessPlanner;
use crate::rpc::message::{LogReply, LogRequest};
use crate::rpc::rejections::RejectedPeers;
use crate::sealed;
use crate::spec_details::event_time_reset;
use crate::tables::directory::TableDirectory;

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
    pub(super) intent_cache: Arc<super::intents::IntentCache>,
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
    pub(super) directory: Arc<TableDirectory>,
    pub(super) files: Arc<ChunkStore>,
    pub(super) rejected: Arc<RejectedPeers>,
    pub(super) checkpoint_directory: Arc<Path>,
}

/// The outcome of a job's submission.
#[derive(Debug)]
pub struct Submitted {
    /// The job that runs: the submitted one, or the live job that it repeats.
    pub job: JobId,
    /// Whether the job is new.
    pub outcome: SubmitOutcome,
    /// The notices about the job's sinks.
    pub warnings: Vec<String>,
}

impl Submitted {
    fn repetition_of(job: JobId) -> Self {
        Self { job, outcome: SubmitOutcome::AlreadyThere, warnings: Vec::new() }
    }
}

/// Whether the start decision has been applied to a job that is being submitted.
#[derive(Clone, Copy)]
pub(super) enum Sinks<'a> {
    /// The job is only checked, as if the jobs with these ids had ended.
    Previewed(&'a [String]),
    /// Like `Previewed`, with the options of a remedy that the user may be offered.
    Remedied(&'a [String]),
    Undecided,
    /// Like `Undecided`, but the checkpoint that the job restores is [abandoned].
    Abandoned,
    /// An upgrade has compared it with the job that it resumes.
    Decided,
}

impl<'a> Sinks<'a> {
    pub(super) fn is_dry_run(self) -> bool {
        matches!(self, Self::Previewed(_) | Self::Remedied(_))
    }

    pub(super) fn replaced_jobs(self) -> &'a [String] {
        if let Self::Previewed(jobs) | Self::Remedied(jobs) = self { jobs } else { &[] }
    }
}

fn restore_path(spec: &JobSpec) -> Option<PathBuf> {
    // Planning reports an invalid path.
    parse_directory(spec.configuration.get(RECOVERY_PATH)?).ok()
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

    /// Validates a job by planning it, and stores it in ZooKeeper. Resubmitting the same job with the same id
    /// is idempotent, and the outcome reports it.
    ///
    /// # Errors
    /// [`Error::InvalidJob`] if planning fails; [`Error::Coordination`] if another job has the id, or the job
    /// has ended.
    pub fn submit(&self, job: JobId, spec: JobSpec) -> Result<SubmitOutcome> {
        self.submit_or_find(job, spec).map(|submitted| submitted.outcome)
    }

    /// The checkpoint directory of the jobs that configure none.
    pub(super) fn checkpoint_directory(&self) -> &Path {
        &self.services.checkpoint_directory
    }

    /// Like [`Self::submit`], for a user's job, which may repeat a live job that has its name but another id.
    ///
    /// # Errors
    /// As [`Self::submit`], and [`Error::InvalidJob`] if a different live job has its name, or any live job
    /// has its state, or one of its replication slots or transactional id prefixes; [`Error::Resumable`] if it
    /// would repeat the output of an ended job.
    pub fn submit_or_find(&self, job: JobId, spec: JobSpec) -> Result<Submitted> {
        self.submit_job(job, spec, Sinks::Undecided)
    }

    /// Makes the checks of [`Self::submit_or_find`], as if the `replaced_jobs` had ended. Changes nothing.
    pub(crate) fn check_submission(
        &self,
        job: JobId,
        spec: JobSpec,
        replaced_jobs: &[String],
    ) -> Result<Submitted> {
        self.submit_job(job, spec, Sinks::Previewed(replaced_jobs))
    }

    pub(super) fn submit_job(&self, job: JobId, spec: JobSpec, sinks: Sinks<'_>) -> Result<Submitted> {
        let submitted = self.try_submission(job, spec.clone(), sinks);
        submitted.map_err(|error| self.with_submission_remedies(error, job, &spec, sinks.replaced_jobs()))
    }

    /// Like [`Self::submit_job`], but a refusal has no remedies.
    pub(super) fn try_submission(&self, job: JobId, spec: JobSpec, sinks: Sinks<'_>) -> Result<Submitted> {
        let store = JobStore::new(self.cluster.clone());
        let existing = self.stored_spec(job)?;
        let _deletion_guard = self.files().block_deletion();
        let (mut spec, local_files) = self.complete_submission(spec)?;
        let settled = self.settle_defaults(&mut spec, existing.as_ref());
        // The savepoint from which the running job has started may be gone, and the planning needs it.
        let claims = Claims::of_spec(&spec).replacing(sinks.replaced_jobs());
        if let Some(running) = self.check_claims(job, &spec, &claims)? {
            return Ok(Submitted::repetition_of(running));
        }
        settled?;
        let plan = self.plan_submission(&mut spec, existing.as_ref())?;
        let fail = |reason: String| Error::invalid_job(spec.name.clone(), reason);
        let JobPlan { graph, settings, .. } = &plan;
        ScalingSettings::check(&spec.configuration).map_err(fail)?;

        // A compiled program plans its SQL before it knows whether it recovers a job.
        if spec.kind == JobKind::Program
            && settings.recovery_path.is_none()
            && let Some(info) = graph.plan_info()
            && let Err(error) = PlanRecord::default().moved_to(info.record.version)
            && self.read_job_documents(job)?.is_none()
        {
            return Err(fail(error.to_string()));
        }

        let resets_event_time = event_time_reset(&spec).is_some();
        if let Some(path) = &settings.recovery_path
            && let Err(reason) = check_restorable_from(graph, path, settings.allow_non_restored_state)
                .and_then(|()| if resets_event_time { Ok(()) } else { check_not_drained(path) })
                .map_err(|error| error.to_string())
                .and_then(|()| if settings.claim { check_claim(&store, path) } else { Ok(()) })
            // An existing job may already have claimed and deleted its savepoint.
            && self.read_job_documents(job)?.is_none()
        {
            return Err(match state_refusal(&plan, path) {
                Some(refusal) => Error::refused_job(spec.name, refusal),
                None => fail(reason),
            });
        }

        if let (Sinks::Abandoned, Some(path)) = (sinks, &settings.recovery_path) {
            let ending = self.planner.take_plan(&spec).map_err(|error| fail(error.to_string()))?;
            abandoned::end_job(&ending.graph, path).map_err(|error| fail(error.to_string()))?;
        }

        // The decision on a restored job has the more precise refusal: it names the sink that is still written.
        let claims = self.claims_of(&spec, &plan)?.replacing(sinks.replaced_jobs());
        if settings.recovery_path.is_none()
            && let Some(running) = self.check_claims(job, &spec, &claims)?
        {
            return Ok(Submitted::repetition_of(running));
        }
        let warnings = match sinks {
            Sinks::Decided => Vec::new(),
            _ => self.decide_submission(job, &mut spec, &plan, sinks)?,
        };
        self.check_ended_claims(job, &spec, &claims)?;
        if sinks.is_dry_run() {
            let running = self.check_claims(job, &spec, &claims)?;
            return Ok(running
                .map_or(Submitted { job, outcome: SubmitOutcome::New, warnings }, Submitted::repetition_of));
        }

        // Store the files again: if this is a standby, the leader may have deleted them during planning.
        self.files().add(&local_files)?;
        if spec.submitted_ms == 0 {
            spec.submitted_ms = u64::try_from(now_ms()).unwrap_or(0);
        }

        let outcome = match self.store_claiming(job, &spec, &claims) {
            Ok((running, _)) if running != job => return Ok(Submitted::repetition_of(running)),
            // The stored spec may be the same, but encrypted with another key or not at all.
            Err(Error::Coordination(CoordinationError::JobExists { .. }))
                if self.stored_spec(job)?.is_some_and(|stored| sealed::is_same_job(&stored, &spec)) =>
            {
                SubmitOutcome::AlreadyThere
            }
            stored => stored?.1,
        };

        if settings.recovery_path.is_some() {
            // The job may inherit the repair of a failed takeover.
            self.revisit_intents(IntentKind::Backfill);
        }

        // Notify the dispatcher directly, so that a leader need not wait for the ZooKeeper watch.
        let _ = self.events.send(Event::Request(dispatcher::Event::Submitted(job, spec.name)));
        Ok(Submitted { job, outcome, warnings })
    }

    /// The spec of a job that has not ended.
    fn stored_spec(&self, job: JobId) -> Result<Option<JobSpec>> {
        Ok(self.read_job_documents(job)?.and_then(|documents| documents.spec).map(|spec| spec.value))
    }

    /// Adds the cluster's settings and the job's files to a submitted spec. Also returns the files that were read on
    /// this host.
    pub(super) fn complete_submission(&self, spec: JobSpec) -> Result<(JobSpec, Vec<PackedFile>)> {
        let pinned_plan = plan_version::pinned(&spec);
        let mut spec = self.planner.resolve(spec);
        sealed::check_job(&spec, self.planner())?;
        self.files().claim_uploads(&spec);
        let local_files = self.admit_files(&mut spec, None)?;
        plan_version::store_initial(&mut spec, pinned_plan);
        Ok((spec, local_files))
    }

    /// Chooses the plan version and the checkpoint interval of a submitted job. `existing` is the stored job of its
    /// id. Even after an error, the spec can be compared with those of running jobs.
    pub(super) fn settle_defaults(&self, spec: &mut JobSpec, existing: Option<&JobSpec>) -> Result<()> {
        let inherited = self.inherit_plan(spec, existing, restore_path(spec).as_deref());
        // A repeated submission must equal the stored one, which an earlier release may have accepted.
        if existing.is_some_and(default_interval::is_unset) {
            return inherited;
        }
        inherited.and(default_interval::apply(&self.planner, spec))
    }

    /// Gives a submitted job the plan version and the decisions that its state requires.
    fn inherit_plan(
        &self,
        spec: &mut JobSpec,
        existing: Option<&JobSpec>,
        path: Option<&Path>,
    ) -> Result<()> {
        if !plan_version::is_versioned(spec) || plan_version::pinned(spec).is_some() {
            return Ok(());
        }
        let name = spec.name.clone();
        let state_plan = match (existing, path) {
            // An existing job no longer needs the savepoint that it started from.
            (Some(stored), _) => Some(plan_version::plan_record(stored)),
            (None, Some(path)) => {
                plan_version::plan_at_path(&self.planner, &default_interval::trial_spec(spec), path)
                    .map_err(|error| Error::invalid_job(name.clone(), error))?
            }
            (None, None) => Some(PlanRecord::default()),
        };
        let Some(state_plan) = state_plan else { return Ok(()) };
        plan_version::inherit(spec, &state_plan).map_err(|error| Error::invalid_job(name, error.to_string()))
    }

    /// Plans a submitted job whose defaults are settled, and stores the decisions in the spec.
    pub(super) fn plan_submission(&self, spec: &mut JobSpec, existing: Option<&JobSpec>) -> Result<JobPlan> {
        let name = spec.name.clone();
        let invalid = |error| Error::invalid_job(name.clone(), error);
        let mut plan = key_groups::plan_submission(&self.planner, spec, existing).map_err(invalid)?;
        // The job's statements can set another restore path.
        if plan.settings.recovery_path != restore_path(spec) {
            self.inherit_plan(spec, existing, plan.settings.recovery_path.as_deref())?;
            plan = key_groups::plan_submission(&self.planner, spec, existing).map_err(invalid)?;
        }
        self.planner.read_config(spec, &plan).map_err(|error| invalid(error.reason))?;
        plan_version::store_planned(spec, &plan.graph);
        Ok(plan)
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
        let is_alive = CheckpointStorage::directory(&checkpoint.directory, &checkpoint.chain_id)
            .and_then(|run| run.has_live_owner());
        return if is_alive.map_err(|error| error.to_string())? {
            in_use("the run that wrote it")
        } else {
            Ok(())
        };
    }

    let location = JobCheckpointLocation { directory: checkpoint.directory, chain_id: checkpoint.chain_id };
    let owner = ChainOwner::read(&location)
        .map_err(|error| format!("cannot read the owner of {}: {error}", path.display()))?;
    // Earlier releases wrote no owner file, and named each checkpoint chain after its job.
    let Ok(id) = owner.as_ref().map_or(&location.chain_id, |owner| &owner.job).parse::<JobId>() else {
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
    let has_result =
        |owner: &ChainOwner| result.as_ref().is_some_and(|result| result.submitted_ms == owner.submitted_ms);
    match owner {
        Some(owner) if !owner.has_ended && !has_result(&owner) => {
            in_use(&format!("job {id} of the cluster at {}", owner.cluster))
        }
        _ => Ok(()),
    }
}
