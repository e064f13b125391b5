//! The JobManager's in-process API, used by the REST API and the CLI. All calls block, so do not call them on
//! an async runtime's thread.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_coordination::election::LeaderDocument;
use streamkeeper_coordination::jobs::{JobKind, JobSpec, JobStore, SubmitOutcome};
use streamkeeper_coordination::{Cluster, Error as CoordinationError};
use streamkeeper_dataflow::checkpoint::inherit::StateCompatibility;
use streamkeeper_dataflow::checkpoint::location::{RestoreSource, find};
use streamkeeper_dataflow::checkpoint::savepoint;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::parse_directory;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{check_next_version, check_restorable_from, fit_next_version};
use streamkeeper_dataflow::results;
use streamkeeper_zookeeper::block_on;

use super::catalog::CatalogCache;
use super::dispatcher;
use super::dispatcher::operations::{Operation, OperationKind};
use super::documents::desired::{self, UpgradeRequest};
use super::documents::retained_spec;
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
use crate::tables::TableMarker;
use crate::tables::directory::TableDirectory;
use crate::time::{monotonic_ms, now_ms};

/// Maximum size of the old and of the new spec in an upgrade. The old one is stored in the assignment, which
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
}

/// The parts of a JobManager that its handles use directly, without its main thread.
#[derive(Clone)]
pub(super) struct SharedServices {
    pub(super) directory: Arc<TableDirectory>,
    pub(super) files: Arc<ChunkStore>,
    pub(super) rejected: Arc<RejectedPeers>,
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
        Self { id, cluster, planner, events, catalog, journal, services }
    }

    /// The JobManager's id, with its incarnation.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The cluster, for what else is kept there.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// What has happened, as this JobManager saw it.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Submits a job: plans it, so that what cannot run is refused here, and writes it down. Doing it again with the same id does no
    /// harm, and says so.
    ///
    /// # Errors
    /// [`Error::InvalidJob`] when it cannot be planned; [`Error::Coordination`] when another job has the id, or when it has ended.
    pub fn submit(&self, job: JobId, spec: JobSpec) -> Result<SubmitOutcome> {
        let mut spec = self.planner.resolve(spec);
        let _retained = self.files().retain_all();
        self.files().claim_uploads(&spec);
        let local_files = self.admit_files(&mut spec, None)?;
        let store = JobStore::new(self.cluster.clone());
        let existing = || Some(block_on(store.get(&job.to_string())).ok()?.spec?.value);
        plan_version::limit_to_cluster(&mut spec, &self.cluster)?;
        let planned = self.plan_submission(&mut spec, existing);
        let fail = |reason: String| Error::InvalidJob { job: spec.name.clone(), reason };
        let JobPlan { graph, settings, .. } = planned.map_err(fail)?;
        ScalingSettings::check(&spec.configuration).map_err(fail)?;
        if let Some(path) = &settings.recovery_path
            && let Err(reason) = check_restorable_from(&graph, path, settings.allow_non_restored_state)
                .map_err(|error| error.to_string())
                .and_then(|()| if settings.claim { check_claim(&store, path) } else { Ok(()) })
            // A job that is there already may have used up its savepoint.
            && block_on(store.get(&job.to_string())).is_err()
        {
            return Err(fail(reason));
        }
        // On a standby, nothing has kept the leader from deleting them during planning.
        self.files().add(&local_files)?;
        if spec.submitted_ms == 0 {
            spec.submitted_ms = u64::try_from(now_ms()).unwrap_or(0);
        }
        let submitted = match block_on(store.submit(&job.to_string(), &spec)) {
            // It may have been sealed by another key since, or by none.
            Err(CoordinationError::JobExists { .. }) if self.is_there(&store, job, &spec) => {
                SubmitOutcome::AlreadyThere
            }
            submitted => submitted?,
        };
        // The leader, if it is this one, need not wait for ZooKeeper to tell it.
        let _ = self.events.send(Event::Request(dispatcher::Event::Submitted(job, spec.name)));
        Ok(submitted)
    }

    /// Plans a job that is being submitted as the state that it restores demands, and stores the plan in its spec.
    fn plan_submission(
        &self,
        spec: &mut JobSpec,
        existing: impl Fn() -> Option<JobSpec>,
    ) -> std::result::Result<JobPlan, String> {
        let planner = &*self.planner;
        let mut planned = key_groups::plan_submission(planner, spec, &existing);
        // The job's statements can set the path too.
        let path = match &planned {
            Ok(plan) => plan.settings.recovery_path.clone(),
            Err(_) => spec.configuration.get(retained_spec::PATH).and_then(|path| parse_directory(path).ok()),
        };
        if path.is_some_and(|path| plan_version::inherit_from_path(planner, spec, &path)) {
            planned = key_groups::plan_submission(planner, spec, &existing);
        }

        let planned = planned?;
        plan_version::store_planned(spec, &planned.graph);
        Ok(planned)
    }

    /// Resolves the spec that is to replace a job's `current` one. It inherits the key groups and the plan.
    fn resolve_upgrade(
        &self,
        store: &JobStore,
        id: &str,
        next: JobSpec,
        current: Option<&JobSpec>,
    ) -> Result<JobSpec> {
        let mut next = self.planner.resolve(key_groups::inherit(next, current));
        let Some(current) = current.filter(|_| plan_version::is_versioned(&next)) else { return Ok(next) };

        let mut record = plan_record(current);
        if !plan_version::is_versioned(current) {
            let read = |directory: &Path, lineage: &str, checkpoint| {
                CheckpointStorage::directory(directory, lineage)?.manifest(checkpoint)
            };
            // The check of the state reports a checkpoint that cannot be read.
            if let Ok(Some(manifest)) = self.look_at_latest(store, id, read)? {
                record = plan_version::of_unversioned(&*self.planner, current, &manifest);
            }
        }
        plan_version::inherit(&mut next, &record);
        Ok(next)
    }

    fn is_there(&self, store: &JobStore, job: JobId, spec: &JobSpec) -> bool {
        let known = block_on(store.get(&job.to_string())).ok().and_then(|job| job.spec);
        known.is_some_and(|known| sealed::is_same_job(&known.value, spec))
    }

    /// Lets a job end. Returns when that is written down.
    ///
    /// # Errors
    /// [`Error::Coordination`] when there is no such job, or when it has ended.
    pub fn cancel(&self, job: JobId) -> Result<()> {
        Ok(block_on(JobStore::new(self.cluster.clone()).cancel(&job.to_string()))?)
    }

    /// Lets a job run at another parallelism. Returns when that is written down; the leader sees to it once there are slots.
    ///
    /// # Errors
    /// [`Error::InvalidJob`] when it cannot run so; [`Error::Coordination`] when there is no such job, or when it has ended.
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
        let (store, id) = (JobStore::new(self.cluster.clone()), job.to_string());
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

    /// Lets a job go on with another spec, from its state. Returns when that is written down; the leader takes a savepoint first, and sees to the
    /// rest ([`JobView::upgrade`]). `false`: it runs this version already.
    ///
    /// # Errors
    /// [`Error::InvalidJob`] when it cannot be planned or does not fit the job's state; [`Error::Coordination`] when there is no such job, or
    /// when it has ended.
    pub fn upgrade(&self, job: JobId, mut wanted: UpgradeRequest) -> Result<bool> {
        let known = block_on(JobStore::new(self.cluster.clone()).get(&job.to_string()))?;
        let (old, new) = (
            known.spec.as_ref().and_then(|spec| TableMarker::of(&spec.value)),
            TableMarker::of(&wanted.spec),
        );
        let reason = match (old, new) {
            (Some(old), Some(new)) if old.table == new.table => {
                old.mark(&mut wanted.spec);
                None
            }
            (Some(old), _) => Some(format!(
                "job {job} refreshes the materialized table {}: upgrade it with a CREATE OR ALTER \
                 MATERIALIZED TABLE of that name",
                old.table
            )),
            (None, Some(_)) if known.spec.is_some() => {
                Some(format!("job {job} does not refresh a materialized table"))
            }
            (None, _) => None,
        };
        match reason {
            Some(reason) => Err(Error::InvalidJob { job: wanted.spec.name, reason }),
            None => self.want_version(job, wanted),
        }
    }

    pub(super) fn want_version(&self, job: JobId, wanted: UpgradeRequest) -> Result<bool> {
        let (store, id) = (JobStore::new(self.cluster.clone()), job.to_string());
        let known = block_on(store.get(&id))?;
        let current = known.spec.as_ref().map(|spec| &spec.value);
        let mut spec = self.resolve_upgrade(&store, &id, wanted.spec, current)?;
        let _retained = self.files().retain_all();
        self.files().claim_uploads(&spec);
        let local_files = self.admit_files(&mut spec, current)?;
        if let Some(current) = &known.spec {
            crate::tables::generation::inherit(&mut spec, &current.value);
        }
        let mut wanted = UpgradeRequest { spec, ..wanted };
        let fail = |reason: String| Error::InvalidJob { job: wanted.spec.name.clone(), reason };
        let view = self.job(job)?;
        let in_force = view.as_ref().map_or(0, |view| view.parallelism);
        let parallelism = if wanted.parallelism > 0 { wanted.parallelism } else { in_force };
        // Of one that has ended the store says so below.
        if let Some(old) = known.spec.as_ref().map(|spec| &spec.value) {
            if old.kind != JobKind::Sql || wanted.spec.kind != JobKind::Sql {
                return Err(fail("only SQL jobs can be upgraded: restart a compiled program instead".into()));
            }
            let is_done =
                view.as_ref().and_then(|view| view.upgrade.as_ref()).is_none_or(|last| last.has_ended());
            let mut same = wanted.spec.clone();
            same.submitted_ms = old.submitted_ms;
            if is_done && same == *old && parallelism == in_force {
                return Ok(false);
            }
            let planned = self.planner.plan(&JobSpec { parallelism, ..wanted.spec.clone() });
            let planned = planned.map_err(|e| fail(e.reason))?;
            ScalingSettings::check(&wanted.spec.configuration).map_err(fail)?;
            let allow = planned.settings.allow_non_restored_state;
            self.check_state(&store, &id, &planned.graph, allow)?.map_err(fail)?;
            let bytes = |spec: &JobSpec| serde_json::to_vec(spec).map_or(usize::MAX, |text| text.len());
            if bytes(old).max(bytes(&wanted.spec)) > MAX_UPGRADE_BYTES {
                let limit = format!("a job spec in an upgrade can have at most {MAX_UPGRADE_BYTES} bytes");
                return Err(fail(format!(
                    "{limit}, both old and new: stop the job with a savepoint, and start the new \
                     version from it"
                )));
            }
            plan_version::store_planned(&mut wanted.spec, &planned.graph);
        }
        // As in `submit`.
        self.files().add(&local_files)?;
        let until_then = view.as_ref().map_or(0, |view| view.wanted_parallelism);
        block_on(
            store.desire_of_running(&id, |details| desired::with_version(details, &wanted, until_then)),
        )?;
        Ok(true)
    }

    /// Whether a graph fits the latest checkpoint of a job, which goes on meanwhile: it may be gone when it is looked at.
    fn check_state(
        &self,
        store: &JobStore,
        id: &str,
        graph: &JobGraph,
        allow: bool,
    ) -> Result<std::result::Result<(), String>> {
        let check = |directory: &Path, lineage: &str, checkpoint| {
            check_next_version(graph, directory, lineage, checkpoint, allow)
        };
        Ok(self.look_at_latest(store, id, check)?.map(drop))
    }

    /// What would become of a job's state if it went on with another spec. Nothing is changed.
    ///
    /// # Errors
    /// As [`JobManagerHandle::upgrade`], but for state that does not fit.
    pub fn fit(&self, job: JobId, wanted: &UpgradeRequest) -> Result<StateCompatibility> {
        let (store, id) = (JobStore::new(self.cluster.clone()), job.to_string());
        let fail = |reason: String| Error::InvalidJob { job: wanted.spec.name.clone(), reason };
        let current = block_on(store.get(&id))?.spec.map(|spec| spec.value);
        let mut spec = self.resolve_upgrade(&store, &id, wanted.spec.clone(), current.as_ref())?;
        let _retained = self.files().retain_all();
        self.admit_files(&mut spec, current.as_ref())?;
        let planned = self.planner.plan(&spec).map_err(|e| fail(e.reason))?;
        let fit = |directory: &Path, lineage: &str, checkpoint| {
            fit_next_version(&planned.graph, directory, lineage, checkpoint)
        };
        Ok(self.look_at_latest(&store, &id, fit)?.map_err(fail)?.unwrap_or_default())
    }

    /// Looks at the latest checkpoint of a job that goes on meanwhile; `None`: it has none.
    fn look_at_latest<T>(
        &self,
        store: &JobStore,
        id: &str,
        look: impl Fn(&Path, &str, CheckpointId) -> std::result::Result<T, streamkeeper_dataflow::Error>,
    ) -> Result<std::result::Result<Option<T>, String>> {
        let pointer = || -> Result<_> { Ok(block_on(store.get(id))?.checkpoint.map(|found| found.value)) };
        let mut now = pointer()?;
        let mut looks = 0;
        loop {
            looks += 1;
            let Some((at, checkpoint)) = now.as_ref().and_then(|at| Some((at, at.latest()?))) else {
                return Ok(Ok(None));
            };
            let error = match look(Path::new(&at.directory), &at.lineage, checkpoint) {
                Ok(seen) => return Ok(Ok(Some(seen))),
                Err(error) => error,
            };
            let before = std::mem::replace(&mut now, pointer()?);
            if before == now || looks == MAX_READ_ATTEMPTS {
                return Ok(Err(error.to_string()));
            }
        }
    }

    /// The tables and views that are in force, and what is wrong with others.
    ///
    /// # Errors
    /// [`Error::CatalogUnknown`].
    pub fn catalog(&self) -> Result<Arc<Catalog>> {
        self.catalog.now()
    }

    pub(super) fn write_catalog(&self, changes: &[Change]) -> Result<()> {
        self.catalog.apply(changes)
    }

    /// The jobs' documents as this JobManager last saw them. `None` before ZooKeeper has sent them.
    pub(super) fn job_documents(&self) -> Result<Option<Arc<streamkeeper_coordination::jobs::JobsView>>> {
        self.ask(Event::JobDocuments)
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
        self.ask(Event::JobDocuments)?.map_or(Ok(()), |jobs| self.files().sweep(&jobs))
    }

    /// The protocol version of each peer that this JobManager is rejecting, by id.
    pub(crate) fn rejected_peers(&self) -> BTreeMap<String, u32> {
        self.services.rejected.current(monotonic_ms())
    }

    /// What can be seen of the cluster.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn view(&self) -> Result<ClusterView> {
        let (mut view, rejected) = (self.ask(Event::View)?, self.rejected_peers());
        // A rejected TaskManager has a znode, but its slots are of no use.
        view.task_managers.retain(|worker| worker.connected || !rejected.contains_key(&worker.id));
        Ok(view)
    }

    /// The placement state of the TaskManagers; `None` if this JobManager is not the leader.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) fn placement(&self) -> Result<Option<PlacementView>> {
        let (reply, view) = mpsc::channel();
        let request = Event::Request(dispatcher::Event::ViewPlacement(reply));
        self.events.send(request).map_err(|_| Error::Stopped("the JobManager"))?;
        Ok(view.recv().ok())
    }

    /// What can be seen of a job; `None`: there is none of this id.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn job(&self, job: JobId) -> Result<Option<JobView>> {
        self.ask(|reply| Event::Job(job, reply))
    }

    /// The scaling state of one job, or of all; `None` if this JobManager is not the leader.
    pub(crate) fn scaling(&self, job: Option<JobId>) -> Option<ScalingView> {
        self.ask(|reply| Event::Request(dispatcher::Event::Scaling(job, reply))).ok()
    }

    /// Whether this JobManager leads, and who leads, or led last.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn leadership(&self) -> Result<(bool, Option<LeaderDocument>)> {
        self.ask(Event::Leadership)
    }

    /// Who leads, or led last.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn leader(&self) -> Result<Option<LeaderDocument>> {
        Ok(self.leadership()?.1)
    }

    /// Asks the leader, if it is this JobManager, for something that goes on in the background under this id; whether it has begun: it has
    /// not when the job does not run, when there is something of this id, or when too much goes on already.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn begin(&self, id: &str, asked: OperationKind) -> Result<bool> {
        self.ask(|reply| Event::Ask(id.to_owned(), asked, reply))
    }

    /// Removes a savepoint, and keeps under this id what has become of it.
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
        let answer = dispatcher::Event::Answered(TriggerPurpose::Operation(id.to_owned()), outcome);
        let _ = self.events.send(Event::Dispatcher(epoch, answer));
        Ok(true)
    }

    /// What has become of something that was asked for; `None`: this JobManager was not.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub fn operation(&self, id: &str) -> Result<Option<Operation>> {
        self.ask(|reply| Event::Operation(id.to_owned(), reply))
    }

    /// What a TaskManager has logged, if this JobManager leads and the TaskManager answers in time.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) fn task_manager_log(
        &self,
        worker: &str,
        request: LogRequest,
        patience: Duration,
    ) -> Result<Option<LogReply>> {
        let (reply, answer) = mpsc::channel();
        let question = dispatcher::Event::ReadLog(worker.to_owned(), request, reply);
        self.events.send(Event::Request(question)).map_err(|_| Error::Stopped("the JobManager"))?;
        Ok(answer.recv_timeout(patience).ok())
    }

    /// Rows of a query, if this JobManager leads, the query runs, and its TaskManager answers in time.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(crate) fn fetch(
        &self,
        job: JobId,
        request: results::Request,
        patience: Duration,
    ) -> Result<Option<results::Reply>> {
        let (reply, answer) = mpsc::channel();
        let question = dispatcher::Event::FetchResults(job, request, reply);
        self.events.send(Event::Request(question)).map_err(|_| Error::Stopped("the JobManager"))?;
        Ok(answer.recv_timeout(patience).ok())
    }

    fn ask<T>(&self, question: impl FnOnce(Sender<T>) -> Event) -> Result<T> {
        let stopped = || Error::Stopped("the JobManager");
        let (reply, answer) = mpsc::channel();
        self.events.send(question(reply)).map_err(|_| stopped())?;
        answer.recv().map_err(|_| stopped())
    }
}

/// Whether what `path` names may be claimed: a checkpoint not while the job that it is of may need it.
fn check_claim(store: &JobStore, path: &Path) -> std::result::Result<(), String> {
    let Ok(RestoreSource::Checkpoint(at)) = find(path) else { return Ok(()) };
    let in_use = |by: &str| {
        Err(format!(
            "checkpoint {} cannot be claimed: {by} has not ended, and may need it; start without \
             --claim (execution.state-recovery.claim-mode), which leaves it untouched",
            path.display()
        ))
    };
    if at.is_of_a_run() {
        let is_alive =
            CheckpointStorage::directory(&at.directory, &at.lineage).and_then(|run| run.has_live_owner());
        return if is_alive.map_err(|error| error.to_string())? {
            in_use("the run that wrote it")
        } else {
            Ok(())
        };
    }
    let place = JobCheckpointLocation { directory: at.directory, lineage: at.lineage };
    let owner = LineageOwner::read(&place)
        .map_err(|error| format!("cannot read the owner of {}: {error}", path.display()))?;
    // Earlier releases wrote no owner file, and named each lineage after its job.
    let Ok(id) = owner.as_ref().map_or(&place.lineage, |owner| &owner.job).parse::<JobId>() else {
        return Ok(());
    };
    let result = match block_on(store.get(&id.to_string())) {
        Ok(job) if job.result.is_none() => return in_use(&format!("job {id}")),
        Ok(job) => job.result.map(|result| result.value),
        Err(CoordinationError::NoJob { .. }) => None,
        Err(error) => return Err(error.to_string()),
    };
    // The owner file is updated after the result is written.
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
