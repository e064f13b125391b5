//! Resolves a materialized table's name to its shards through ZooKeeper: the catalog names the job, and the
//! job's assignment names the TaskManagers. No JobManager is needed.
//!
//! Invariant: while ZooKeeper is unavailable, the last known location is used. A replaced shard reveals itself,
//! because it has no lease.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::catalog::CatalogStore;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{Job, JobState, JobStore};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::executor::order::Worker;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::versions::TableVersion;
use streamkeeper_queryable::writes::{WriteId, WriteSession};
use streamkeeper_queryable::{
    self as queryable, ExpectedSchema, Request, Shard, ShardError, ShardResponse, TableLocation, TableName,
};
use streamkeeper_zookeeper::{State, block_on};

use super::reader_registry::{REGISTRY_NAME, ReaderRegistry};
pub(crate) use super::remote::Credentials;
use super::remote::{Peer, RemoteShard};
use super::{TableDetails, TableMarker, is_materialized, plain, subscriptions};
use crate::jobmanager::documents::AssignmentDetails;

/// How long a cached location is used.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a cached location is used once it is suspected to be stale.
const SUSPECT_CACHE_TTL: Duration = Duration::from_millis(20);

/// Timeout of a lookup in ZooKeeper.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// A table that has not been accessed for this long is evicted, with its connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// For this long after a table's job has failed, readers get a retryable error, because the leader restores
/// the job from its last checkpoint.
const RESTORE_GRACE_MS: i64 = 15_000;

/// The TaskManagers that run, or have run, in this process.
static LOCAL_TASK_MANAGERS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Registers a TaskManager as local, so that its shards are read without the network.
pub(crate) fn register_local_task_manager(worker: &str) {
    LOCAL_TASK_MANAGERS.lock().insert(worker.to_owned());
}

/// Where a table's shards run: the job's checkpoint chain id, under which TaskManagers serve the shards, and
/// the TaskManager of each subtask.
#[derive(Default, PartialEq)]
struct ShardAssignment {
    chain_id: String,
    workers: Vec<Worker>,
    /// The number under which each of `workers` serves its shard: that of a subtask, or of a shared reader's copy.
    numbers: Vec<usize>,
}

struct CachedLocation {
    assignment: ShardAssignment,
    location: Arc<TableLocation>,
    refreshed_at: Instant,
}

/// Resolves and caches the locations of materialized tables.
pub(crate) struct TableDirectory {
    cluster: Cluster,
    credentials: Credentials,
    /// The locations by table, and by the replacement jobs that the reader prefers.
    cache: Mutex<BTreeMap<(TableName, Vec<String>), CachedLocation>>,
    peers: Mutex<BTreeMap<String, Weak<Peer>>>,
}

impl TableDirectory {
    /// Creates a directory and registers it as this process's table resolver, until the directory is dropped.
    pub(crate) fn open(cluster: Cluster, credentials: Credentials) -> Arc<Self> {
        let directory =
            Arc::new(Self { cluster, credentials, cache: Mutex::default(), peers: Mutex::default() });
        queryable::look_in(&(directory.clone() as Arc<dyn queryable::Directory>));
        directory
    }

    /// Looks a table up in ZooKeeper. The outer error means that ZooKeeper is unavailable.
    async fn look_up(
        &self,
        table: &TableName,
        replacements: &[String],
    ) -> Result<Result<ShardAssignment, ShardError>, String> {
        use streamkeeper_coordination::Error;
        let lookup = async {
            if table.database == subscriptions::DATABASE {
                return self.look_up_subscription(&table.name).await;
            }
            self.cluster.sync().await?;
            let object = CatalogStore::new(self.cluster.clone()).get(&table.database, &table.name).await?;
            let is_plain = object.as_ref().is_some_and(|object| plain::is_plain(&object.value));
            let is_materialized = object.as_ref().is_some_and(|object| is_materialized(&object.value));
            let details = object.and_then(|object| TableDetails::from_object(&object.value));
            let job = match self.preferred_job(table, details.unwrap_or_default(), replacements).await? {
                Ok(job) => job,
                Err(error) => return Ok(Err(error)),
            };
            let id = match job {
                Some(id) => id,
                None if is_plain => return Ok(Ok(ShardAssignment::default())),
                None if is_materialized => {
                    let reason = "it has no job yet: ALTER MATERIALIZED TABLE … REFRESH starts one";
                    return Ok(Err(ShardError::Passing(reason.into())));
                }
                None => {
                    return Ok(Err(ShardError::Gone(SqlState::UndefinedTable.error("it has been dropped"))));
                }
            };
            match JobStore::new(self.cluster.clone()).get(&id.to_string()).await {
                Ok(Job { result: Some(result), .. }) if is_plain => {
                    let cause =
                        result.value.failure().map_or_else(|| "it was cancelled".into(), as_unreadable);
                    Ok(Err(ShardError::Passing(
                        cause.context(format_args!("its job {id} has ended, and is being restored")),
                    )))
                }
                Err(Error::NoJob { .. }) if is_plain => Ok(Err(ShardError::Gone(
                    format!("its job {id} does not exist: restore the table from a backup").into(),
                ))),
                Err(Error::NoJob { .. }) => Ok(Err(ShardError::Gone(
                    format!(
                        "its job {id} does not exist: ALTER MATERIALIZED TABLE … REFRESH recomputes the table"
                    )
                    .into(),
                ))),
                found => found.map(|job| shard_assignment(&id.to_string(), &job)),
            }
        };

        let result = tokio::time::timeout(LOOKUP_TIMEOUT, lookup)
            .await
            .map_err(|_| "the ZooKeeper request timed out")?;
        result.map_err(|error| error.to_string())
    }

    /// The job that a reader reads: one of `replacements` if that computes the table, and otherwise the table's own.
    async fn preferred_job(
        &self,
        table: &TableName,
        details: TableDetails,
        replacements: &[String],
    ) -> Result<Result<Option<JobId>, ShardError>, streamkeeper_coordination::Error> {
        let not_ready = || Ok(Err(ShardError::Passing("its backfill has yet to catch up".into())));
        if let Some(next) = details.next.as_ref().filter(|next| replacements.contains(&next.job)) {
            return if next.filled_ms.is_some() { Ok(Ok(next.job.parse().ok())) } else { not_ready() };
        }

        // A statement submits its jobs before the catalog names them.
        for id in replacements.iter().filter(|_| !replacements.contains(&details.job)) {
            let job = match JobStore::new(self.cluster.clone()).get(id).await {
                Err(streamkeeper_coordination::Error::NoJob { .. }) => continue,
                found => found?,
            };
            let marker = job.spec.as_ref().and_then(|spec| TableMarker::of(&spec.value));
            if job.result.is_none() && marker.is_some_and(|marker| marker.table == *table) {
                return not_ready();
            }
        }
        Ok(Ok(details.job.parse().ok()))
    }

    async fn look_up_subscription(
        &self,
        name: &str,
    ) -> Result<Result<ShardAssignment, ShardError>, streamkeeper_coordination::Error> {
        let mut intents = self.cluster.intents::<ReaderRegistry>(IntentKind::SharedReaders).await?;
        let registry = intents.remove(REGISTRY_NAME).map(|stored| stored.value).unwrap_or_default();
        let (job, copies) = match registry.locate(name) {
            Ok(found) => found,
            Err(error) => return Ok(Err(error)),
        };
        let documents = JobStore::new(self.cluster.clone()).get(&job.to_string()).await?;
        Ok(copy_assignment(job, &documents, copies))
    }

    /// Locates copies in the job of a shared reader. The result is not cached.
    pub(crate) fn locate_copies(
        &self,
        id: JobId,
        job: &Job,
        copies: Vec<usize>,
    ) -> Result<TableLocation, ShardError> {
        Ok(self.locate(&copy_assignment(id, job, copies)?))
    }

    /// Locates a job's shards, even if no table references the job yet. The result is not cached.
    pub(crate) fn locate_job(&self, id: &str, job: &Job) -> Result<TableLocation, ShardError> {
        Ok(self.locate(&shard_assignment(id, job)?))
    }

    /// Locates the shards from `first_shard` on, one in each of a job's slots. An operator with a lower parallelism
    /// serves only the first ones. The result is not cached.
    pub(crate) fn locate_slots(
        &self,
        id: JobId,
        job: &Job,
        first_shard: usize,
    ) -> Result<TableLocation, ShardError> {
        let chain_id = shard_assignment(&id.to_string(), job)?.chain_id;
        let details = job
            .assignment
            .as_ref()
            .and_then(|found| AssignmentDetails::from_assignment(&found.value).ok()?);
        let workers = details.map(|details| details.workers()).unwrap_or_default();
        let numbers = Vec::from_iter(first_shard..first_shard + workers.len());
        Ok(self.locate(&ShardAssignment { chain_id, workers, numbers }))
    }

    fn locate(&self, assignment: &ShardAssignment) -> TableLocation {
        let mut peers = self.peers.lock();
        peers.retain(|_, peer| peer.strong_count() > 0);
        let shard = |(subtask, worker): (usize, &Worker)| -> Arc<dyn Shard> {
            let chain_id = assignment.chain_id.clone();
            let address = &worker.exchange_address;
            if LOCAL_TASK_MANAGERS.lock().contains(&worker.id) {
                return Arc::new(LocalShard { chain_id, subtask });
            }
            let peer = peers.get(address).and_then(Weak::upgrade);
            let peer = peer.unwrap_or_else(|| Arc::new(Peer::new(address.clone(), self.credentials.clone())));
            peers.insert(address.clone(), Arc::downgrade(&peer));
            Arc::new(RemoteShard { peer, chain_id, subtask })
        };
        TableLocation::new(assignment.numbers.iter().copied().zip(&assignment.workers).map(shard).collect())
    }
}

impl queryable::Directory for TableDirectory {
    fn find(&self, table: &TableName, is_suspect: bool) -> Result<Arc<TableLocation>, ShardError> {
        self.find_preferring(table, &[], is_suspect)
    }

    fn is_connected(&self) -> bool {
        self.cluster.zookeeper().status().state == State::Connected
    }

    fn find_preferring(
        &self,
        table: &TableName,
        replacements: &[String],
        is_suspect: bool,
    ) -> Result<Arc<TableLocation>, ShardError> {
        let key = (table.clone(), replacements.to_vec());
        let mut last_known = None;
        if let Some(cached) = self.cache.lock().get_mut(&key) {
            let is_fresh =
                cached.refreshed_at.elapsed() < if is_suspect { SUSPECT_CACHE_TTL } else { CACHE_TTL };
            if is_fresh || !self.is_connected() {
                return Ok(cached.location.clone());
            }
            // Mark the entry as fresh, so that other readers use the cached location during this lookup.
            (cached.refreshed_at, last_known) = (Instant::now(), Some(cached.location.clone()));
        }

        let assignment = match block_on(self.look_up(table, replacements)) {
            Ok(assignment) => assignment,
            Err(reason) => {
                return last_known
                    .ok_or_else(|| ShardError::Passing(format!("its location is unknown: {reason}").into()));
            }
        };
        let mut entries = self.cache.lock();
        let cached = entries.remove(&key);
        let assignment = assignment?;
        // Do not cache an empty assignment: a plain table's first write may come at any time, and every later
        // read must see it.
        if assignment.workers.is_empty() {
            return Ok(Arc::new(TableLocation::new(Vec::new())));
        }
        let location = cached
            .filter(|cached| cached.assignment == assignment)
            .map(|cached| cached.location)
            .unwrap_or_else(|| {
                entries.retain(|_, cached| cached.refreshed_at.elapsed() < IDLE_TIMEOUT);
                Arc::new(self.locate(&assignment))
            });

        entries.insert(
            key,
            CachedLocation { assignment, location: location.clone(), refreshed_at: Instant::now() },
        );
        Ok(location)
    }
}

/// Gives a job's failure the code of an unreadable table. It is not the reader's error, and the PostgreSQL port hides
/// the messages with this code from users who may not see jobs.
fn as_unreadable(failure: CodedError) -> CodedError {
    SqlState::ObjectNotInPrerequisiteState.error(failure.message)
}

/// The TaskManager of each subtask of the job's last vertex, which holds the table's shards.
fn shard_assignment(id: &str, job: &Job) -> Result<ShardAssignment, ShardError> {
    if let Some(result) = job.result.as_ref().map(|result| &result.value) {
        let how = match (result.state, result.failure()) {
            (JobState::Failed, Some(error)) => {
                as_unreadable(error).map_message(|error| format!("has failed ({error})"))
            }
            (JobState::Canceled, _) => "was cancelled".into(),
            _ => "has ended".into(),
        };
        let reason = how.map_message(|how| {
            format!(
                "its job {id} {how}: ALTER MATERIALIZED TABLE … RESUME resumes it, and REFRESH \
             recomputes the table"
            )
        });
        let is_being_restored = result.state == JobState::Failed
            && result.checkpoint.latest().is_some()
            && now_ms().saturating_sub_unsigned(result.ended_ms) < RESTORE_GRACE_MS;
        return Err(if is_being_restored { ShardError::Passing(reason) } else { ShardError::Gone(reason) });
    }

    let not_started = || {
        ShardError::Passing(format!("its job {id} has not been started: it may be waiting for slots").into())
    };
    let assignment = &job.assignment.as_ref().ok_or_else(not_started)?.value;
    let details = AssignmentDetails::from_assignment(assignment)
        .map_err(|reason| ShardError::Passing(reason.into()))?
        .ok_or_else(not_started)?;
    let vertices = assignment.regions.iter().flat_map(|region| &region.subtasks);
    let last_vertex =
        vertices.max_by_key(|(vertex, _)| vertex.parse::<usize>().ok()).ok_or_else(not_started)?;
    let workers: Vec<Worker> = details.workers().into_iter().take(last_vertex.1.len()).collect();
    if workers.is_empty() {
        return Err(not_started());
    }
    Ok(ShardAssignment { chain_id: details.chain_id, numbers: Vec::from_iter(0..workers.len()), workers })
}

/// Where a shared reader serves these copies. Any error is transient, because the leader replaces an ended reader.
fn copy_assignment(id: JobId, job: &Job, copies: Vec<usize>) -> Result<ShardAssignment, ShardError> {
    let ShardAssignment { chain_id, workers, .. } =
        shard_assignment(&id.to_string(), job).map_err(|error| ShardError::Passing(error.into()))?;
    Ok(ShardAssignment { chain_id, workers: vec![workers[0].clone(); copies.len()], numbers: copies })
}

/// A shard in this process. Each request goes to the shard's current attempt.
struct LocalShard {
    chain_id: String,
    subtask: usize,
}

impl Shard for LocalShard {
    fn open_write(&self, id: WriteId, schema: &ExpectedSchema) -> Result<Box<dyn WriteSession>, ShardError> {
        queryable::served(&self.chain_id, self.subtask)?.open_write(id, schema)
    }

    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError> {
        self.ask_at(request, None)
    }

    fn ask_at(
        &self,
        request: &Request<'_>,
        version: Option<&TableVersion>,
    ) -> Result<Box<dyn ShardResponse>, ShardError> {
        queryable::served(&self.chain_id, self.subtask)?.ask_at(request, version)
    }
}
