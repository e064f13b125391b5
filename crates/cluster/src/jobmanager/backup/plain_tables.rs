//! Takes the savepoints of all plain tables at one moment, so that a backup splits no transaction.
//!
//! The backup takes no lock. It closes each table's gate for new commits, and waits for those in progress.
//!
//! Invariant: the savepoints count only if no table has prepared or applied a write since a moment at which all were
//! quiet. The gates merely make that likely.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_coordination::catalog::{Catalog, CatalogStore};
use streamkeeper_coordination::jobs::{JobStore, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::poll::poll_until;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::{WriteRequest, WriteResponse, WriteSession};
use streamkeeper_zookeeper::block_on;

use super::error::{BackupError, BackupResult};
use super::savepoints::discard;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::leader::dispatcher::operations::OperationKind;
use crate::tables::{job_of, plain};

/// How long one attempt waits for the commits in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Commits wait for all savepoints.
const SAVEPOINTS_TIMEOUT: Duration = Duration::from_secs(180);
const MAX_CONCURRENT_SAVEPOINTS: usize = 16;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The cluster at the moment of the plain tables' savepoints.
pub(super) struct ConsistentCut {
    pub(super) catalog: Arc<Catalog>,
    pub(super) jobs: Arc<JobsView>,
    pub(super) savepoints: BTreeMap<JobId, PathBuf>,
}

fn interrupted(table: &TableName, reason: impl ToString) -> BackupError {
    BackupError::Interrupted { table: table.clone(), reason: reason.to_string() }
}

/// The closed gate of one table. Dropping it opens the gate.
struct Gate {
    table: TableName,
    job: JobId,
    session: Box<dyn WriteSession>,
    /// The table's number of writes at the last poll; `None` while a commit is in progress.
    write_count: Option<u64>,
}

impl Gate {
    /// Keeps the gate closed. Returns whether the table has been quiet since the last poll.
    fn poll(&mut self) -> BackupResult<bool> {
        let response = self.session.call(WriteRequest::Pause, None);
        let write_count = match response.map_err(|error| interrupted(&self.table, error))? {
            WriteResponse::Quiet(write_count) => Some(write_count),
            _ => None,
        };
        let previous = std::mem::replace(&mut self.write_count, write_count);
        Ok(write_count.is_some() && write_count == previous)
    }
}

/// Polls all gates, and returns a table that has not been quiet since the last poll.
fn find_busy_table(gates: &mut [Gate]) -> BackupResult<Option<TableName>> {
    let mut busy = None;
    for gate in gates {
        if !gate.poll()? {
            busy = Some(gate.table.clone());
        }
    }
    Ok(busy)
}

fn await_quiet(gates: &mut [Gate]) -> BackupResult<()> {
    let mut busy = None;
    poll_until(POLL_INTERVAL, DRAIN_TIMEOUT, || -> BackupResult<bool> {
        busy = find_busy_table(gates)?;
        Ok(busy.is_none())
    })?;
    busy.map_or(Ok(()), |table| Err(interrupted(&table, "one of its commits does not complete")))
}

fn check_still_quiet(gates: &mut [Gate]) -> BackupResult<()> {
    find_busy_table(gates)?.map_or(Ok(()), |table| Err(interrupted(&table, "a write has passed its gate")))
}

/// The jobs of the plain tables that have one.
fn plain_table_jobs(catalog: &Catalog) -> BTreeMap<TableName, JobId> {
    let tables = catalog.objects().filter(|(_, _, object)| plain::is_plain(&object.value));
    let jobs = tables.filter_map(|(database, name, object)| {
        Some((TableName { database: database.to_owned(), name: name.to_owned() }, job_of(&object.value)?))
    });
    jobs.collect()
}

impl JobManagerHandle {
    /// Writes a savepoint of each plain table's job below `directory`.
    pub(super) fn save_plain_tables(&self, directory: &Path) -> BackupResult<ConsistentCut> {
        let started_at = Instant::now();
        loop {
            let attempt_started_at = Instant::now();
            let mut savepoints = BTreeMap::new();
            let error = match self.try_save_plain_tables(directory, &mut savepoints) {
                Ok((catalog, jobs)) => return Ok(ConsistentCut { catalog, jobs, savepoints }),
                Err(error) => error,
            };

            savepoints.values().for_each(|path| discard(path));
            if !matches!(error, BackupError::Interrupted { .. }) || started_at.elapsed() > RETRY_TIMEOUT {
                return Err(error);
            }
            // Writers get at least half of the time.
            std::thread::sleep(attempt_started_at.elapsed().clamp(MIN_RETRY_DELAY, DRAIN_TIMEOUT));
        }
    }

    fn try_save_plain_tables(
        &self,
        directory: &Path,
        savepoints: &mut BTreeMap<JobId, PathBuf>,
    ) -> BackupResult<(Arc<Catalog>, Arc<JobsView>)> {
        let tables = plain_table_jobs(&*self.read_catalog()?);
        let mut gates = Vec::new();
        for (table, job) in &tables {
            let session = self.open_control_session(table).map_err(|error| interrupted(table, error))?;
            let mut gate = Gate { table: table.clone(), job: *job, session, write_count: None };
            gate.poll()?;
            gates.push(gate);
        }
        await_quiet(&mut gates)?;

        // A table that has just got its job has no closed gate. The catalog references only jobs that exist
        // already, so it is read first.
        let catalog = self.read_catalog()?;
        let jobs = block_on(JobStore::new(self.cluster().clone()).list())?;
        let current = plain_table_jobs(&catalog);
        if let Some(table) =
            current.keys().chain(tables.keys()).find(|&table| current.get(table) != tables.get(table))
        {
            return Err(interrupted(table, "it keeps being created, replaced or dropped"));
        }

        self.take_savepoints(&mut gates, directory, savepoints)?;
        check_still_quiet(&mut gates)?;
        Ok((catalog, jobs))
    }

    /// Reads the catalog from ZooKeeper, bypassing the cache.
    pub(super) fn read_catalog(&self) -> BackupResult<Arc<Catalog>> {
        block_on(self.cluster().sync())?;
        Ok(block_on(CatalogStore::new(self.cluster().clone()).watch())?.peek())
    }

    fn take_savepoints(
        &self,
        gates: &mut [Gate],
        directory: &Path,
        savepoints: &mut BTreeMap<JobId, PathBuf>,
    ) -> BackupResult<()> {
        let started_at = Instant::now();
        let mut renewed_at = started_at;
        let mut unstarted = Vec::from_iter(gates.iter().map(|gate| (gate.table.clone(), gate.job)));
        let mut running: Vec<(TableName, String)> = Vec::new();
        loop {
            while running.len() < MAX_CONCURRENT_SAVEPOINTS
                && let Some((table, job)) = unstarted.pop()
            {
                let operation = JobId::random().to_string();
                let trigger = Trigger::Savepoint(directory.join(format!("table-{operation}")));
                if !self.begin(&operation, OperationKind::Trigger(job, trigger))? {
                    return Err(interrupted(&table, "its job has ended, or the leader has changed"));
                }
                running.push((table, operation));
            }

            let Some((table, operation)) = running.first().cloned() else { return Ok(()) };
            let fail = |reason: String| BackupError::TableSavepoint { table: table.clone(), reason };
            let operation =
                self.operation(&operation)?.ok_or_else(|| fail("the leader has changed".to_owned()))?;
            match (operation.outcome, operation.asked) {
                // The leader chooses another path when it repeats a savepoint.
                (Some(Ok(_)), OperationKind::Trigger(job, Trigger::Savepoint(path))) => {
                    savepoints.insert(job, path);
                    running.remove(0);
                }
                (Some(Err(reason)), _) => return check_still_quiet(gates).and(Err(fail(reason))),
                _ if started_at.elapsed() > SAVEPOINTS_TIMEOUT => {
                    return Err(fail(format!(
                        "the savepoints take more than {} s",
                        SAVEPOINTS_TIMEOUT.as_secs()
                    )));
                }
                _ => std::thread::sleep(POLL_INTERVAL),
            }

            if renewed_at.elapsed() > HEARTBEAT_INTERVAL {
                check_still_quiet(gates)?;
                renewed_at = Instant::now();
            }
        }
    }
}
