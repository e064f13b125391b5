//! Shares a bounded number of connections between a job's sinks in one process.
//!
//! The sinks of one task use one connection, so they wait for it only if there are more tasks than connections.
//! Invariants: between two calls, a connection has no open transaction and no unread response. The sinks that share a
//! connection have the same token number, because a MySQL session [shows](super::fence) only one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::ThreadId;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_db_client::AbortHandle;

use super::database::JdbcTable;
use super::dialect::{Dialect, Session};
use super::fence::{Fence, confirm_leases, continue_unfenced, is_unsupported};
use crate::db::DatabaseError;

/// The size of a pool, unless a sink's parallelism is higher.
const MAX_CONNECTIONS: usize = 8;

/// How often a task that waits for a connection checks for its cancellation.
const CANCELLATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

static POOLS: Mutex<BTreeMap<PoolKey, Vec<Weak<SharedConnection>>>> = Mutex::new(BTreeMap::new());

/// What a session is used for. Each purpose has its own pool.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Writing,
    /// The connection holds temporary tables, so another cannot replace it. The server drops the tables when
    /// the last session of the connection ends.
    Staging,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    chain_id: String,
    connection_settings: String,
    purpose: Purpose,
}

/// A sink's access to its job's connections.
pub(super) struct ConnectionPool {
    database: JdbcTable,
    chain_id: String,
    size: usize,
    /// `None` for a committer, which can use any connection.
    token_number: Option<u64>,
}

impl ConnectionPool {
    pub(super) fn new(database: &JdbcTable, context: &OperatorContext) -> Self {
        Self {
            size: MAX_CONNECTIONS.max(context.parallelism),
            token_number: Some(context.token.number),
            ..Self::of_job(database, &context.lineage)
        }
    }

    pub(super) fn of_job(database: &JdbcTable, chain_id: &str) -> Self {
        Self {
            database: database.clone(),
            chain_id: chain_id.to_owned(),
            size: MAX_CONNECTIONS,
            token_number: None,
        }
    }

    /// Returns a connection to a writable server. It connects unless the shared connection is open.
    pub(super) fn connect(&self, purpose: Purpose) -> Result<Arc<SharedConnection>, DatabaseError> {
        let connection = self.choose_connection(purpose);
        connection.run(&[], |_| Ok(()))?;
        Ok(connection)
    }

    /// Returns a connection that opens on its first use.
    pub(super) fn choose_connection(&self, purpose: Purpose) -> Arc<SharedConnection> {
        let mut pools = POOLS.lock();
        pools.retain(|_, pool| {
            pool.retain(|connection| connection.strong_count() > 0);
            !pool.is_empty()
        });

        let connection_settings = self.database.connection_settings.clone();
        let key = PoolKey { chain_id: self.chain_id.clone(), connection_settings, purpose };
        let pool = pools.entry(key).or_default();
        let mut usable: Vec<_> = pool.iter().filter_map(Weak::upgrade).collect();
        usable.retain(|connection| !connection.has_lost_tables.load(Ordering::Relaxed));
        usable
            .retain(|connection| self.token_number.is_none() || connection.token_number == self.token_number);

        let thread = std::thread::current().id();
        let mut existing = usable.iter().find(|connection| connection.first_thread == thread);
        if existing.is_none() && usable.len() >= self.size {
            existing = usable.iter().min_by_key(|connection| Arc::strong_count(connection));
        }
        if let Some(connection) = existing {
            return Arc::clone(connection);
        }

        let connection = Arc::new(SharedConnection {
            dialect: Arc::clone(&self.database.dialect),
            purpose,
            token_number: self.token_number,
            first_thread: thread,
            state: Mutex::default(),
            released: Condvar::new(),
            has_lost_tables: AtomicBool::new(false),
        });
        pool.push(Arc::downgrade(&connection));
        connection
    }
}

pub(super) struct SharedConnection {
    dialect: Arc<dyn Dialect>,
    purpose: Purpose,
    token_number: Option<u64>,
    first_thread: ThreadId,
    state: Mutex<LeaseState>,
    released: Condvar,
    has_lost_tables: AtomicBool,
}

#[derive(Default)]
struct LeaseState {
    is_leased: bool,
    idle: Option<OpenConnection>,
}

struct OpenConnection {
    session: Box<dyn Session>,
    abort: Option<AbortHandle>,
    /// The sinks that have written through the session.
    registered: Vec<Weak<Fence>>,
}

impl OpenConnection {
    /// Whether a sink that has used the session has closed, so that its successor may terminate the session.
    fn may_be_terminated(&self) -> bool {
        self.registered.iter().any(|fence| fence.strong_count() == 0)
    }

    fn call_fenced<T>(
        &mut self,
        fences: &[Arc<Fence>],
        call: impl FnOnce(&mut dyn Session) -> Result<T, DatabaseError>,
    ) -> Result<T, DatabaseError> {
        for fence in fences {
            if !self.registered.iter().any(|known| known.as_ptr() == Arc::as_ptr(fence)) {
                match self.session.register(&fence.identity) {
                    Err(failure) if is_unsupported(&failure) => {
                        continue_unfenced(&mut *self.session, &failure)?;
                    }
                    // Nothing was written.
                    registered => {
                        registered.map_err(|failure| DatabaseError { is_certain: true, ..failure })?;
                    }
                }
                self.registered.push(Arc::downgrade(fence));
            }
        }
        confirm_leases(fences)?;

        self.session.write_for(fences);
        let result = call(&mut *self.session);
        self.session.write_for(&[]);
        result
    }
}

/// The exclusive use of a connection. Dropping it returns `reusable` to the pool.
struct Lease<'a> {
    shared: &'a SharedConnection,
    reusable: Option<OpenConnection>,
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        if self.reusable.is_none() && self.shared.purpose == Purpose::Staging {
            self.shared.has_lost_tables.store(true, Ordering::Relaxed);
        }
        *self.shared.state.lock() = LeaseState { is_leased: false, idle: self.reusable.take() };
        self.shared.released.notify_one();
    }
}

impl SharedConnection {
    fn lease(&self) -> Result<Lease<'_>, DatabaseError> {
        let mut state = self.state.lock();
        while state.is_leased {
            interrupt::check().map_err(|error| DatabaseError::settings(error.to_string()))?;
            self.released.wait_for(&mut state, CANCELLATION_POLL_INTERVAL);
        }
        state.is_leased = true;
        Ok(Lease { shared: self, reusable: state.idle.take() })
    }

    fn open(&self) -> Result<OpenConnection, DatabaseError> {
        if self.has_lost_tables.load(Ordering::Relaxed) {
            return Err(DatabaseError::lost(&std::io::ErrorKind::ConnectionReset.into()));
        }

        // No statement was sent, so no row has caused a failure.
        let connected = self.dialect.connect_to_write();
        let mut session =
            connected.map_err(|failure| DatabaseError { is_certain: true, code: None, ..failure })?;
        Ok(OpenConnection { abort: session.detach_from_task(), session, registered: Vec::new() })
    }

    /// Makes one call on the connection, for the sinks with these `fences`. After a failure, the connection is
    /// rolled back or closed.
    pub(super) fn run<T>(
        &self,
        fences: &[Arc<Fence>],
        call: impl FnOnce(&mut dyn Session) -> Result<T, DatabaseError>,
    ) -> Result<T, DatabaseError> {
        // A replaced task opens no session.
        confirm_leases(fences)?;
        let mut lease = self.lease()?;
        lease
            .reusable
            .take_if(|connection| self.purpose == Purpose::Writing && connection.may_be_terminated());
        let mut connection = lease.reusable.take().map_or_else(|| self.open(), Ok)?;
        let _hook = connection.abort.as_ref().and_then(AbortHandle::register);

        let result = connection.call_fenced(fences, call);
        let is_reusable = result.as_ref().err().is_none_or(|failure| {
            !failure.is_transient && failure.code.is_some() && connection.session.roll_back().is_ok()
        });
        if is_reusable {
            lease.reusable = Some(connection);
        }
        result
    }
}
