//! Takes the write locks of the plain tables whose rows a catalog change discards, so that the change follows the
//! transactions that write to them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::catalog::Change;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::writes::{TableHost, WriteId, WriteRequest, WriteResponse, WriteSession};
use streamkeeper_queryable::{Directory, ExpectedSchema, ShardError, TableName};

use super::swap::changed_table;
use crate::jobmanager::handle::JobManagerHandle;
use crate::tables::{RefreshRequest, job_of, plain};

/// How long a catalog change waits for the transactions before it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// The locks of some tables. Dropping it releases them.
#[derive(Default)]
pub(super) struct TableLocks(Vec<Box<dyn WriteSession>>);

impl TableLocks {
    /// Renews the leases. A table whose job has failed meanwhile has no lock holder to wait for.
    fn renew(&mut self) {
        self.0.retain_mut(|session| session.call(WriteRequest::Lock { reads: false }, None).is_ok());
    }
}

impl JobManagerHandle {
    /// Opens a write session that can only lock or pause a plain table.
    pub(crate) fn open_control_session(
        &self,
        table: &TableName,
    ) -> std::result::Result<Box<dyn WriteSession>, ShardError> {
        let location = self.directory().find(table, true)?;
        let shard = location.shards.first().ok_or_else(|| ShardError::Gone("it has been dropped".into()))?;
        shard.open_write(WriteId::random(), &ExpectedSchema::default())
    }

    /// Locks the plain tables that `changes` drop or replace. A swap replaces all its tables but the `spared` ones.
    ///
    /// An unavailable table is not locked, because DROP must be able to remove it. A write that reaches it all the
    /// same is concurrent with the statement, which returns only after the table's job has ended.
    pub(super) fn lock_discarded_tables(
        &self,
        changes: &[Change],
        spared: Option<&BTreeSet<TableName>>,
        host: &dyn TableHost,
    ) -> Result<TableLocks> {
        let mut discarded = BTreeSet::new();
        let is_of_existing =
            |change: &&Change| !matches!(change, Change::Object { content: Some(_), version: None, .. });
        for (table, content) in changes.iter().filter(is_of_existing).filter_map(changed_table) {
            let is_replaced = match spared {
                Some(spared) => !spared.contains(&table),
                None => content.is_none_or(|content| RefreshRequest::of(content).is_some()),
            };
            if is_replaced
                && let Some((existing, _)) = self.current_object(&table)?
                && plain::is_plain(&existing)
                && job_of(&existing).is_some()
            {
                discarded.insert(table);
            }
        }

        let mut locks = TableLocks::default();
        for table in discarded {
            self.add_lock(&table, &mut locks, host)
                .map_err(|reason| Error::InvalidObject { object: format!("the drop of {table}"), reason })?;
        }
        Ok(locks)
    }

    fn add_lock(
        &self,
        table: &TableName,
        locks: &mut TableLocks,
        host: &dyn TableHost,
    ) -> std::result::Result<(), CodedError> {
        let Ok(mut session) = self.open_control_session(table) else { return Ok(()) };
        let started_at = Instant::now();
        while started_at.elapsed() < LOCK_TIMEOUT {
            // Also wait until earlier commits are durable, or their clients could not learn the outcome.
            match session.call(WriteRequest::Lock { reads: true }, None) {
                Ok(WriteResponse::Pending) => locks.renew(),
                Ok(_) => {
                    locks.0.push(session);
                    return Ok(());
                }
                Err(_) => return Ok(()),
            }
            host.check_cancelled()?;
        }
        Err(SqlState::LockNotAvailable.error(format!(
            "other transactions have held the table's lock for {} s: end them, and try again",
            LOCK_TIMEOUT.as_secs()
        )))
    }
}
