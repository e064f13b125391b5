//! Copies a table under its lock, for a statement that replaces the table with the copy, and fences the
//! writes that were meant for the previous table.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_queryable::writes::{TableHost, WriteId};
use streamkeeper_queryable::{ExpectedSchema, ShardQuery, TableLocation, TableName};
use streamkeeper_sql_expr::shape::Shape;

use super::{Interruption, TableTransaction};
use crate::materialized_table::plain::{LocalTable, SequencePositions};

/// A host that renews locks whenever a long operation checks for cancellation.
pub struct RenewingHost<'a> {
    pub host: &'a dyn TableHost,
    pub renew: Box<dyn Fn() -> OperatorResult<()> + 'a>,
}

impl TableHost for RenewingHost<'_> {
    fn start_table(&self, table: &TableName) -> Result<(), CodedError> {
        self.host.start_table(table)
    }

    fn flush(&self) -> Result<(), CodedError> {
        self.host.flush()
    }

    fn check_cancelled(&self) -> Result<(), CodedError> {
        (self.renew)()?;
        self.host.check_cancelled()
    }
}

/// The checkpoint chain at each location in use. Requesting it for each write would make the shards retain
/// old versions.
static CHAIN_IDS: Mutex<Vec<(Weak<TableLocation>, String)>> = Mutex::new(Vec::new());

/// Identifies the job of a table. A restart can change its location, but not its checkpoint chain.
pub(super) struct TableJob {
    location: Arc<TableLocation>,
    chain_id: String,
}

impl TableJob {
    /// A local table never moves, so its location identifies it.
    pub(super) fn of_local(table: &LocalTable) -> Self {
        Self { location: table.location(), chain_id: String::new() }
    }

    /// Returns `None` if the table has no job, or the job does not respond.
    pub(super) fn at(location: &Arc<TableLocation>) -> Option<Self> {
        let chain_ids = || CHAIN_IDS.lock();
        let key = Arc::downgrade(location);
        if let Some((_, chain_id)) = chain_ids().iter().find(|(known, _)| known.ptr_eq(&key)) {
            return Some(Self { location: location.clone(), chain_id: chain_id.clone() });
        }

        let responses = location.ask_all(&ExpectedSchema::default(), &ShardQuery::Status).ok()?;
        let (_, response) = responses.into_iter().next()?;
        let chain_id = response.details()?.chain_id.clone();
        response.read(&mut |_| true).ok()?;

        let mut cached = chain_ids();
        cached.retain(|(known, _)| known.strong_count() > 0);
        cached.push((key, chain_id.clone()));
        Some(Self { location: location.clone(), chain_id })
    }
}

impl TableTransaction {
    /// Binds the transaction to the table's job, so that its commit notices a successor. Starts the job of a table
    /// that was never written.
    ///
    /// # Errors
    /// When the table is unavailable, or the statement is cancelled.
    pub fn identify_job(&mut self, host: &dyn TableHost) -> OperatorResult<()> {
        if self.original_job.is_some() || self.session.is_some() {
            return Ok(());
        }
        self.with_retries(host, |transaction| {
            transaction.open_session(WriteId::random(), host)?;
            transaction.session = None;
            match transaction.original_job {
                Some(_) => Ok(()),
                None => Err(Interruption::Transient("its job is starting".into())),
            }
        })
    }

    /// Checks that the locked job holds the table now, and held it when the transaction began. The previous lock
    /// holder may have replaced the table, and failed before it ended this job. And a successor must not get rows
    /// that were checked against other constraints.
    pub(super) fn check_is_current(&mut self, locked: &Arc<TableLocation>) -> Result<(), Interruption> {
        if self.directory.is_some() {
            return Ok(());
        }
        let is_current = self.reader.locate(true).is_ok_and(|current| Arc::ptr_eq(&current, locked));
        let is_original = match &self.original_job {
            Some(original) if !Arc::ptr_eq(&original.location, locked) => {
                TableJob::at(locked).map(|job| job.chain_id == original.chain_id)
            }
            _ => Some(true),
        };

        match is_original {
            Some(true) if is_current => Ok(()),
            Some(false) => Err(self.serialization_failure("it was altered or replaced meanwhile").into()),
            _ => {
                self.session = None;
                Err(Interruption::Transient("it has moved to another job".into()))
            }
        }
    }

    /// Locks the table, and copies its rows with the transaction's changes, and the sequences of `identity_columns`.
    /// A table without a job is not locked: its first write changes the catalog, which fails the caller's commit.
    ///
    /// # Errors
    /// When the table is unavailable, or the statement is cancelled.
    pub fn copy_rows(
        &mut self,
        identity_columns: &[u32],
        host: &dyn TableHost,
    ) -> OperatorResult<Arc<LocalTable>> {
        let copy = Arc::new(LocalTable::new(&self.shape, std::iter::empty())?);
        let mut load =
            Self::new(self.reader.name().clone(), self.shape.clone(), Some(copy.clone()), self.max_bytes)?;

        if self.has_no_job() {
            for counted in self.uncommitted().additions(None)? {
                load.insert_counted(&counted)?;
            }
        } else {
            self.lock_for_reading(host)?;
            self.scan(|_, rows| load.reserve(&rows).and_then(|()| load.insert(&rows)))?;

            let mut sequences = SequencePositions::new();
            for column in identity_columns {
                sequences.insert(*column, self.advance_sequence(*column, 0, host)?);
            }
            copy.set_sequences(sequences)?;
        }

        load.commit(host)?;
        Ok(copy)
    }

    /// Begins a transaction that can only lock a table of the cluster, whatever its columns are.
    ///
    /// # Errors
    /// As [`TableTransaction::new`].
    pub fn for_locking(name: TableName) -> OperatorResult<Self> {
        Self::new(name, Shape { columns: Vec::new(), key: Vec::new() }, None, 0)
    }

    /// Takes the lock of a table that the caller drops. Like [`Self::copy_rows`], it starts no job.
    ///
    /// # Errors
    /// When the table is unavailable, or the statement is cancelled.
    pub fn lock_for_drop(&mut self, host: &dyn TableHost) -> OperatorResult<()> {
        if self.has_no_job() { Ok(()) } else { self.lock_for_reading(host) }
    }

    fn has_no_job(&self) -> bool {
        self.reader.locate(true).is_ok_and(|location| location.shards.is_empty())
    }

    /// Checks with the table's job that no other write has followed the transaction's reads.
    ///
    /// # Errors
    /// When the lock is lost.
    pub fn confirm_lock(&mut self) -> OperatorResult<()> {
        if self.has_read { self.renew_lock() } else { Ok(()) }
    }

    /// A host for other work that runs while this transaction holds its lock.
    pub fn renewing_lock<'a>(&'a mut self, host: &'a dyn TableHost) -> RenewingHost<'a> {
        let transaction = RefCell::new(self);
        RenewingHost { host, renew: Box::new(move || transaction.borrow_mut().heartbeat()) }
    }
}
