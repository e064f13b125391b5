//! The authenticated clients: the connection limit, cancellation, and the rows of `pg_stat_activity`.
//!
//! Invariant: only administrators see or cancel another user's statements.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_pg_catalog::Activity;

use crate::engine::Role;
use crate::error::{Result, error};
use crate::interrupt::Interrupt;

/// The number of connections beyond the limit that are reserved for administrators, like PostgreSQL's
/// `superuser_reserved_connections`.
const RESERVED_CONNECTIONS: usize = 3;

/// `pg_stat_activity` truncates statements to this length, as in PostgreSQL.
const MAX_QUERY_BYTES: usize = 1024;

/// The process id and the secret that a cancel request must present.
pub(crate) type CancelKey = [u8; 8];

/// The part of a session that other connections can access.
pub(crate) struct ClientState {
    pub(crate) id: i32,
    pub(crate) interrupt: Interrupt,
    activity: Mutex<Activity>,
}

impl ClientState {
    pub(crate) fn new(id: i32, interrupt: Interrupt, database: &str, address: SocketAddr) -> Self {
        let mut activity = Activity::new(id, &interrupt.user, database);
        activity.address = Some(address);
        Self { id, interrupt, activity: Mutex::new(activity) }
    }

    pub(crate) fn database(&self) -> String {
        self.activity.lock().database.clone()
    }

    /// Records that the client is running the statement `text`.
    pub(crate) fn set_active(&self, text: &str) {
        let end = (0..=text.len().min(MAX_QUERY_BYTES)).rfind(|end| text.is_char_boundary(*end));
        let (mut activity, now) = (self.activity.lock(), SystemTime::now());
        text[..end.unwrap_or(0)].clone_into(&mut activity.query);
        (activity.state, activity.query_start, activity.state_change) = (Some("active"), Some(now), now);
    }

    /// Records that the server is waiting for the client.
    pub(crate) fn set_idle(&self, state: &'static str, application: &str) {
        let mut activity = self.activity.lock();
        application.clone_into(&mut activity.application);
        (activity.state, activity.state_change) = (Some(state), SystemTime::now());
    }

    fn terminate(&self) {
        self.interrupt.cancel();
        // Ignore the error: the socket may be closed already.
        let _ = self.interrupt.socket.shutdown(Shutdown::Both);
    }
}

/// All authenticated clients of a server.
pub(crate) struct Clients {
    limit: usize,
    by_key: Mutex<BTreeMap<CancelKey, Arc<ClientState>>>,
}

/// A guard that unregisters its client on drop, even if the connection's thread panics.
pub(crate) struct Registration<'a>(&'a Clients, CancelKey);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.by_key.lock().remove(&self.1);
    }
}

impl Clients {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, by_key: Mutex::default() }
    }

    pub(crate) fn register(&self, key: CancelKey, client: Arc<ClientState>) -> Result<Registration<'_>> {
        let reserve = if client.interrupt.may_use_admin_reserve() { RESERVED_CONNECTIONS } else { 0 };
        let mut clients = self.by_key.lock();
        if clients.len() >= self.limit + reserve {
            let message =
                format!("sorry, too many clients already: sql.postgres.max-connections is {}", self.limit);
            return Err(error("53300", message));
        }
        clients.insert(key, client);
        Ok(Registration(self, key))
    }

    /// Handles a cancel request of the wire protocol.
    pub(crate) fn cancel(&self, key: &CancelKey) {
        self.by_key.lock().get(key).into_iter().for_each(|client| client.interrupt.cancel());
    }

    pub(crate) fn terminate_all(&self) {
        self.by_key.lock().values().for_each(|client| client.terminate());
    }

    /// Cancels the running statement of the connection `id`, or closes the connection if `terminates` is set.
    /// Returns whether that connection exists.
    pub(crate) fn signal(&self, caller: &Interrupt, id: i32, terminates: bool) -> Result<bool> {
        let Some(client) = self.by_key.lock().values().find(|client| client.id == id).cloned() else {
            return Ok(false);
        };
        if client.interrupt.user != caller.user && caller.role()? < Role::Administer {
            let message = format!(
                "permission denied for connection {id}: it belongs to another user, so this requires the \
                 role administer"
            );
            return Err(error("42501", message));
        }
        if terminates {
            client.terminate();
        } else {
            client.interrupt.cancel();
        }
        Ok(true)
    }

    /// The rows of `pg_stat_activity`, as `viewer` may see them.
    pub(crate) fn activity(&self, viewer: &Interrupt) -> Vec<Activity> {
        let role = viewer.role().unwrap_or(Role::Read);
        let sees_all = role == Role::Administer;
        let mut clients: Vec<_> = self.by_key.lock().values().cloned().collect();
        clients.retain(|client| role > Role::Read || client.interrupt.user == viewer.user);
        let shown = |client: &Arc<ClientState>| {
            let mut activity = client.activity.lock().clone();
            if sees_all || activity.user == viewer.user {
                activity.query = hidden(&activity.query).into_owned();
            } else {
                (activity.address, activity.state, activity.query_start) = (None, None, None);
                "<insufficient privilege>".clone_into(&mut activity.query);
            }
            activity
        };
        clients.iter().map(shown).collect()
    }
}
