//! A task's access to ZooKeeper and to its main thread, in place of the `JobManagerHandle`.
//!
//! As in a real cluster, these writes are conditional on a document's version, but not on the leader's epoch.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{Desired, Job, JobSpec, JobsView};
use streamkeeper_coordination::{Error as CoordinationError, Versioned};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::CHECKPOINT_INTERVAL;
use streamkeeper_test_rounds::Random;

use super::oracle::Oracle;
use super::versions::rereading_version;
use crate::jobmanager::documents::current_spec;
use crate::jobmanager::documents::desired::{UpgradeRequest, last_upgrade};
use crate::jobmanager::leader::event::Event;
use crate::jobmanager::simulation::job::CommitLedger;
use crate::jobmanager::simulation::world::Simulation;
use crate::jobmanager::simulation::zookeeper::ZooKeeper;
use crate::jobmanager::view::JobView;

/// What all tasks share.
pub(super) struct Environment {
    zookeeper: Arc<Mutex<ZooKeeper>>,
    pub(super) ledger: Arc<Mutex<CommitLedger>>,
    pub(super) oracle: RefCell<Oracle>,
    /// The settings of all jobs.
    pub(super) template: JobSpec,
    random: RefCell<Random>,
    last_number: Cell<u32>,
    pub(super) has_faults: Cell<bool>,
    /// How far the tasks' clock is ahead of the JobManagers'.
    pub(super) clock_offset_ms: Cell<i64>,
    pub(super) backfill_writes: Cell<usize>,
    pub(super) table_drops: Cell<usize>,
    is_verbose: bool,
}

impl Environment {
    /// Starts without jobs.
    pub(super) fn new(world: &mut Simulation) -> Self {
        world.zookeeper.lock().jobs.clear();
        let mut template = world.job.spec();
        let settings = [
            (CHECKPOINT_INTERVAL, "1 s"),
            ("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION"),
        ];
        template.configuration.extend(settings.map(|(key, value)| (key.to_owned(), value.to_owned())));
        Self {
            zookeeper: world.zookeeper.clone(),
            ledger: world.job.ledger.clone(),
            oracle: RefCell::default(),
            template,
            random: RefCell::new(Random(world.random.below(1 << 30) as u64)),
            last_number: Cell::new(0),
            has_faults: Cell::new(true),
            clock_offset_ms: Cell::new(0),
            backfill_writes: Cell::new(0),
            table_drops: Cell::new(0),
            is_verbose: world.is_verbose,
        }
    }

    pub(super) fn submit_first_job(&self) {
        let mut zookeeper = self.zookeeper.lock();
        let id = zookeeper.id;
        zookeeper.submit(id, as_stored(&rereading_version(&self.template, 0, None)));
        zookeeper.writes += 1;
    }
}

pub(super) struct Session {
    pub(super) environment: Rc<Environment>,
    /// How many tables had been dropped when the task began.
    pub(super) earlier_table_drops: usize,
    name: String,
    events: Sender<Event>,
}

/// Lets the other tasks and processes run.
async fn yield_now() {
    let mut has_yielded = false;
    let poll = |_: &mut std::task::Context<'_>| {
        if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }
    };
    std::future::poll_fn(poll).await;
}

fn as_stored<T: Serialize + DeserializeOwned>(document: &T) -> T {
    serde_json::from_slice(&serde_json::to_vec(document).expect("JSON")).expect("a readable document")
}

/// Creates, replaces or deletes a document, if it has the expected version.
pub(super) fn compare_and_set<K: Ord + ToString, T: Serialize + DeserializeOwned>(
    documents: &mut BTreeMap<K, Versioned<T>>,
    key: K,
    value: Option<&T>,
    expected: Option<i32>,
) -> Result<()> {
    if documents.get(&key).map(|stored| stored.version) != expected {
        return Err(CoordinationError::Changed { path: key.to_string() }.into());
    }
    let version = expected.map_or(0, |version| version + 1);
    match value {
        Some(value) => documents.insert(key, Versioned { value: as_stored(value), version }),
        None => documents.remove(&key),
    };
    Ok(())
}

impl Session {
    pub(super) fn new(environment: Rc<Environment>, name: String, events: Sender<Event>) -> Self {
        Self { earlier_table_drops: environment.table_drops.get(), environment, name, events }
    }

    pub(super) fn trace(&self, message: impl FnOnce() -> String) {
        if self.environment.is_verbose {
            println!("    * {}: {}", self.name, message());
        }
    }

    pub(super) fn now_ms(&self) -> i64 {
        now_ms() + self.environment.clock_offset_ms.get()
    }

    pub(super) fn random_below(&self, bound: usize) -> usize {
        self.environment.random.borrow_mut().below(bound)
    }

    /// Whether a fault with this mean distance strikes now.
    pub(super) fn is_faulty(&self, one_in: usize) -> bool {
        self.environment.has_faults.get() && self.random_below(one_in) == 0
    }

    pub(super) fn new_number(&self) -> u32 {
        self.environment.last_number.update(|number| number + 1);
        self.environment.last_number.get()
    }

    pub(super) fn new_id(&self) -> JobId {
        JobId(u128::from(self.new_number()).to_be_bytes())
    }

    pub(super) async fn read<T>(&self, read: impl FnOnce(&ZooKeeper) -> T) -> Result<T> {
        yield_now().await;
        self.lose_connection(200)?;
        Ok(read(&self.environment.zookeeper.lock()))
    }

    /// The connection may be lost before or after the write.
    pub(super) async fn write<T>(&self, write: impl FnOnce(&mut ZooKeeper) -> Result<T>) -> Result<T> {
        yield_now().await;
        self.lose_connection(30)?;
        let mut zookeeper = self.environment.zookeeper.lock();
        zookeeper.writes += 1;
        let result = write(&mut zookeeper)?;
        self.lose_connection(15)?;
        Ok(result)
    }

    fn lose_connection(&self, one_in: usize) -> Result<()> {
        if self.is_faulty(one_in) {
            let operation = "a request".to_owned();
            return Err(CoordinationError::Unresolved { operation, waited: Duration::ZERO }.into());
        }
        Ok(())
    }

    pub(super) fn send(&self, event: Event) {
        self.events.send(event).expect("the task should be alive");
    }

    async fn query<T>(&self, event: impl FnOnce(Sender<T>) -> Event) -> T {
        let (reply, response) = channel();
        self.send(event(reply));
        yield_now().await;
        response.try_recv().expect("the main thread should have responded")
    }

    pub(super) async fn job_view(&self, job: JobId) -> Option<JobView> {
        self.query(|reply| Event::Job(job, reply)).await
    }

    /// The jobs' documents, as the JobManager last saw them.
    pub(super) async fn cached_jobs(&self) -> Arc<JobsView> {
        self.query(Event::JobDocuments).await.expect("a leader should have read the jobs")
    }

    pub(super) async fn read_job(&self, job: JobId) -> Result<Option<Job>> {
        self.read(|zookeeper| zookeeper.jobs.get(&job).map(|documents| Job::clone(documents))).await
    }

    pub(super) async fn spec_of(&self, job: JobId) -> Result<Option<JobSpec>> {
        self.read(|zookeeper| current_spec(zookeeper.jobs.get(&job)?)).await
    }

    /// Planning fails while a database is unreachable.
    fn plan(&self, spec: &JobSpec) -> Result<()> {
        if self.is_faulty(20) {
            return Err(Error::invalid_job(spec.name.clone(), "the database is unreachable".to_owned()));
        }
        Ok(())
    }

    pub(super) async fn submit(&self, job: JobId, spec: JobSpec) -> Result<()> {
        self.plan(&spec)?;
        let spec = as_stored(&JobSpec { submitted_ms: now_ms().unsigned_abs(), ..spec });
        self.write(|zookeeper| {
            if zookeeper.jobs.contains_key(&job) {
                return Ok(zookeeper.live_job(job).map(drop)?);
            }
            self.trace(|| format!("submits {job}: {}, {:?}", spec.name, spec.statements));
            zookeeper.submit(job, spec);
            Ok(())
        })
        .await
    }

    pub(super) async fn cancel(&self, job: JobId, request: Desired) -> Result<()> {
        self.write(|zookeeper| {
            if zookeeper.desire(job, request)? {
                self.trace(|| format!("cancels {job}"));
            }
            Ok(())
        })
        .await
    }

    /// Returns `false` if the job already runs this version.
    pub(super) async fn request_upgrade(
        &self,
        job: JobId,
        base: Option<&JobSpec>,
        request: UpgradeRequest,
    ) -> Result<bool> {
        let documents = self.read_job(job).await?.unwrap_or_default();
        if let Some(old) = &documents.spec {
            if last_upgrade(&documents).is_none_or(|last| last.has_ended())
                && old.value.is_same_as(&request.spec)
            {
                return Ok(false);
            }
            self.plan(&request.spec)?;
        }

        self.write(|zookeeper| {
            self.trace(|| {
                format!("requests the upgrade {} of {job}: {:?}", request.id, request.spec.statements)
            });
            zookeeper.request_upgrade_of(job, &request, base)?;
            Ok(true)
        })
        .await
    }
}
