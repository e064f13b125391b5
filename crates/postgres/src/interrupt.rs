//! Decides when a running statement must end early.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_pg_catalog::Error;
use streamkeeper_sql_planner::catalog::ObjectPath;

use crate::engine::{Cluster, Role};
use crate::error::{Result, error};

/// The permissions with which a query was planned. The user must retain them to fetch its rows.
pub(crate) struct Permissions {
    pub(crate) role: Role,
    /// The tables and views that the query names.
    pub(crate) relations: Vec<ObjectPath>,
}

/// Ends a statement early on a cancel request, a statement timeout, a disconnect or a revoked role.
pub(crate) struct Interrupt {
    pub(crate) socket: Arc<TcpStream>,
    pub(crate) user: String,
    cluster: Arc<dyn Cluster>,
    is_cancelled: AtomicBool,
    deadline: Mutex<Option<Instant>>,
}

impl Interrupt {
    pub(crate) fn new(socket: Arc<TcpStream>, user: String, cluster: Arc<dyn Cluster>) -> Self {
        Self { socket, user, cluster, is_cancelled: false.into(), deadline: Mutex::default() }
    }

    /// Starts a statement's timeout, and clears any earlier cancel request.
    pub(crate) fn begin_statement(&self, timeout: Option<Duration>) {
        self.is_cancelled.store(false, Ordering::Relaxed);
        *self.deadline.lock() = timeout.map(|timeout| Instant::now() + timeout);
    }

    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// The user's current role. Fails if the user has been removed.
    pub(crate) fn role(&self) -> Result<Role> {
        let removed = || error("28000", format!("role \"{}\" does not exist", self.user));
        self.cluster.role(&self.user).ok_or_else(removed)
    }

    /// Whether the user may use the connections and permits that are reserved for administrators.
    pub(crate) fn may_use_admin_reserve(&self) -> bool {
        self.cluster.has_users() && self.role() == Ok(Role::Administer)
    }

    /// Fails if the user has lost a role that it had when the query was planned.
    pub(crate) fn require_role(&self, planned_as: Role) -> Result<()> {
        let required = planned_as.min(Role::Operate);
        if self.role()? >= required {
            return Ok(());
        }
        Err(self.lost_permission_error(if required == Role::See {
            "the role see"
        } else {
            "the role operate"
        }))
    }

    /// Fails if the user has lost a role or a grant since the query was planned.
    pub(crate) fn require(&self, permissions: &Permissions) -> Result<()> {
        self.require_role(permissions.role)?;
        if permissions.role > Role::Read {
            return Ok(());
        }
        match permissions.relations.iter().find(|relation| !self.cluster.is_granted(&self.user, relation)) {
            Some(relation) => Err(self.lost_permission_error(&format!("the grant on {}", relation.object))),
            None => Ok(()),
        }
    }

    fn lost_permission_error(&self, permission: &str) -> Error {
        let user = &self.user;
        let message = format!(
            "permission denied for an open query: {user} lost {permission} after it started; run it again"
        );
        error("42501", message)
    }

    /// Fails if the statement has been interrupted. The connection's thread must not use the socket during
    /// the call.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(error("57014", "canceling statement due to user request"));
        }
        if self.deadline.lock().is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(error("57014", "canceling statement due to statement timeout"));
        }
        let peeked = self.socket.set_nonblocking(true).and_then(|()| self.socket.peek(&mut [0]));
        let is_open = peeked.map_or_else(|error| error.kind() == ErrorKind::WouldBlock, |bytes| bytes > 0);
        if self.socket.set_nonblocking(false).is_ok() && is_open {
            self.role().map(drop)
        } else {
            Err(error("08006", "connection to client lost"))
        }
    }
}
