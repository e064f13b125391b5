//! The leader's RPC connections to TaskManagers and standbys.
//!
//! Invariant: nothing is sent on a connection until its TaskManager has registered, and all job masters that
//! may have used an earlier connection have been replaced. So a command never arrives after an earlier one
//! was lost.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use streamkeeper_dataflow::base::ids::WorkerId;

use crate::rpc::connection::Connection;
use crate::rpc::message::{Command, FromLeader};

/// Maximum number of connected standbys. Any others detect a dead leader only by its session timeout.
pub(super) const MAX_STANDBYS: usize = 64;

/// The connections of one leader epoch.
pub(crate) struct Connections {
    epoch: u64,
    open: Mutex<BTreeMap<WorkerId, OpenConnection>>,
    /// The standbys that watch this leader.
    standbys: Mutex<Vec<Connection>>,
}

struct OpenConnection {
    number: u64,
    connection: Connection,
    /// Whether the TaskManager has registered, so that commands may be sent to it.
    is_registered: bool,
}

impl Connections {
    pub(crate) fn new(epoch: u64) -> Self {
        Self { epoch, open: Mutex::default(), standbys: Mutex::default() }
    }

    /// Adds a connection and closes the previous one. No command is sent until [`Self::admit`].
    pub(crate) fn insert(&self, worker: WorkerId, number: u64, connection: Connection) {
        if let Some(old) =
            self.open.lock().insert(worker, OpenConnection { number, connection, is_registered: false })
        {
            old.connection.close();
        }
    }

    /// Allows commands to be sent to a registered TaskManager.
    pub(crate) fn admit(&self, worker: &WorkerId) {
        if let Some(open) = self.open.lock().get_mut(worker) {
            open.is_registered = true;
        }
    }

    /// Whether `number` identifies the TaskManager's current connection.
    pub(crate) fn is_current(&self, worker: &WorkerId, number: u64) -> bool {
        self.open.lock().get(worker).is_some_and(|open| open.number == number)
    }

    /// Removes a closed connection.
    pub(crate) fn remove(&self, worker: &WorkerId) {
        self.open.lock().remove(worker);
    }

    /// Sends a command, or drops it if the TaskManager has no admitted connection.
    pub(crate) fn send(&self, worker: &WorkerId, command: Command) {
        self.try_send(worker, command);
    }

    /// As [`Self::send`]. Returns whether the TaskManager has an admitted connection.
    pub(crate) fn try_send(&self, worker: &WorkerId, command: Command) -> bool {
        let message = FromLeader { epoch: self.epoch, command };
        let connections = self.open.lock();
        let Some(open) = connections.get(worker).filter(|open| open.is_registered) else { return false };
        open.connection.send(&message);
        true
    }

    /// Adds the connection of a standby.
    pub(crate) fn insert_standby(&self, connection: Connection) {
        let mut standbys = self.standbys.lock();
        if standbys.len() >= MAX_STANDBYS {
            standbys.remove(0);
        }
        standbys.push(connection);
    }

    /// Sends a command to all standbys, and drops the connections that have ended.
    pub(crate) fn send_to_standbys(&self, command: Command) {
        let message = FromLeader { epoch: self.epoch, command };
        self.standbys.lock().retain(|standby| standby.try_send(&message));
    }

    /// Breaks all connections, to simulate a network failure.
    pub(crate) fn break_all(&self) {
        self.open.lock().values().for_each(|open| open.connection.close());
    }

    /// Closes and removes all connections.
    pub(crate) fn close(&self) {
        self.standbys.lock().clear();
        for open in std::mem::take(&mut *self.open.lock()).into_values() {
            open.connection.close();
        }
    }
}
