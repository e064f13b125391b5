//! Takes the savepoints of all plain tables while it holds their locks, so that a backup splits no transaction.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::job::trigger::Trigger;
use streamkeeper_queryable::writes::{WriteId, WriteRequest, WriteResponse, WriteSession};
use streamkeeper_queryable::{Directory, ExpectedSchema, TableName};

use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::leader::dispatcher::operations::OperationKind;

/// The transaction that holds a table's lock may wait for one of ours, so all are released after this time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Writers wait for all savepoints.
const SAVEPOINTS_TIMEOUT: Duration = Duration::from_secs(180);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The locks of some tables. Dropping it releases them.
struct TableLocks {
    sessions: Vec<Box<dyn WriteSession>>,
    renewed_at: Instant,
}

impl TableLocks {
    /// Renews the leases, which fails if another write has taken a lock.
    fn renew(&mut self) -> Result<(), String> {
        for session in &mut self.sessions {
            let response =
                session.call(WriteRequest::Lock { reads: false }, None).map_err(|error| error.to_string())?;
            if response != WriteResponse::Locked {
                return Err("the lock of a plain table was lost".to_owned());
            }
        }
        self.renewed_at = Instant::now();
        Ok(())
    }

    fn renew_if_due(&mut self) -> Result<(), String> {
        if self.renewed_at.elapsed() < HEARTBEAT_INTERVAL { Ok(()) } else { self.renew() }
    }
}

impl JobManagerHandle {
    /// Writes a savepoint of each table's job below `directory`, and returns their paths.
    pub(super) fn save_plain_tables(
        &self,
        tables: &BTreeMap<TableName, JobId>,
        directory: &Path,
    ) -> Result<BTreeMap<JobId, PathBuf>, String> {
        let started_at = Instant::now();
        let mut locks = loop {
            match self.lock_tables(tables) {
                Err(_) if started_at.elapsed() < LOCK_TIMEOUT => std::thread::sleep(RETRY_DELAY),
                locked => break locked?,
            }
        };

        let deadline = Instant::now() + SAVEPOINTS_TIMEOUT;
        let mut savepoints = BTreeMap::new();
        for (table, job) in tables {
            let path = directory.join(format!("table-{}", JobId::random()));
            self.take_savepoint(*job, &path, &mut locks, deadline)
                .map_err(|reason| format!("cannot take a savepoint of the table {table}: {reason}"))?;
            savepoints.insert(*job, path);
        }
        locks.renew()?;
        Ok(savepoints)
    }

    fn lock_tables(&self, tables: &BTreeMap<TableName, JobId>) -> Result<TableLocks, String> {
        let mut locks = TableLocks { sessions: Vec::new(), renewed_at: Instant::now() };
        for table in tables.keys() {
            let session = self
                .lock_table(table)
                .map_err(|reason| format!("cannot lock the table {table}: {reason}"))?;
            locks.sessions.push(session);
            locks.renew_if_due()?;
        }
        Ok(locks)
    }

    fn lock_table(&self, table: &TableName) -> Result<Box<dyn WriteSession>, String> {
        let location = self.directory().find(table, true).map_err(|error| error.to_string())?;
        let shard = location.shards.first().ok_or("it was dropped")?;
        let mut session = shard
            .open_write(WriteId::random(), &ExpectedSchema::default())
            .map_err(|error| error.to_string())?;

        let started_at = Instant::now();
        while started_at.elapsed() < ATTEMPT_TIMEOUT {
            let response =
                session.call(WriteRequest::Lock { reads: true }, None).map_err(|error| error.to_string())?;
            if response == WriteResponse::Locked {
                return Ok(session);
            }
        }
        Err("a transaction holds its lock".to_owned())
    }

    fn take_savepoint(
        &self,
        job: JobId,
        path: &Path,
        locks: &mut TableLocks,
        deadline: Instant,
    ) -> Result<(), String> {
        let id = JobId::random().to_string();
        let request = OperationKind::Trigger(job, Trigger::Savepoint(path.to_owned()));
        if !self.begin(&id, request).map_err(|error| error.to_string())? {
            return Err("its job has ended, or the leader has changed".to_owned());
        }

        while Instant::now() < deadline {
            let operation =
                self.operation(&id).map_err(|error| error.to_string())?.ok_or("the leader has changed")?;
            if let Some(outcome) = operation.outcome {
                return outcome.map(drop);
            }
            locks.renew_if_due()?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(format!("the savepoints of the plain tables take more than {} s", SAVEPOINTS_TIMEOUT.as_secs()))
    }
}
