//! The leader's RPC connections to TaskManagers.
//!
//! Invariant: nothing is sent on a connection until its TaskManager has registered, and all job masters that
//! may have used an earlier connection have been replaced. So a command never arrives after an earlier one
//! was lost.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use streamkeeper_dataflow::base::ids::WorkerId;

use crate::rpc::connection::Connection;
use crate::rpc::message::{Command, FromLeader};

/// The TaskManager connections of one leader epoch.
pub(crate) struct Connections {
    epoch: u64,
    open: Mutex<BTreeMap<WorkerId, OpenConnection>>,
}

struct OpenConnection {
    number: u64,
    connection: Connection,
    /// Whether the TaskManager has registered, so that commands may be sent to it.
    is_registered: bool,
}

impl Connections {
    pub(crate) fn new(epoch: u64) -> Self {
        Self { epoch, open: Mutex::default() }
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

    /// Breaks all connections, to simulate a network failure.
    pub(crate) fn break_all(&self) {
        self.open.lock().values().for_each(|open| open.connection.close());
    }

    /// Closes and removes all connections.
    pub(crate) fn close(&self) {
        for open in std::mem::take(&mut *self.open.lock()).into_values() {
            open.connection.close();
        }
    }
}
