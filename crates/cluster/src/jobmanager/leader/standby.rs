//! Leader failure detection by a standby, through a connection that breaks when the leader's process dies.
//!
//! Invariant: a leader is declared dead only if its host refuses connections to its port. A leader that does
//! not respond at all may be alive, and is left to its session timeout, or to the TaskManagers' reports (`depose`).

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use super::event::Event;
use crate::rpc::Heartbeat;
use crate::rpc::connection::{self, Connection};
use crate::rpc::message::{Command, FromLeader, FromTaskManager, Hello, PeerRole};
use crate::rpc::server::{ConnectError, connect_to_job_manager};
use crate::rpc::stream::{RpcTls, Stream};
use crate::rpc::version::PROTOCOL;

/// Delay before reconnecting to the leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Monitors one leader at a time.
pub(crate) struct Standby {
    id: String,
    cluster: String,
    heartbeat: Heartbeat,
    tls: RpcTls,
    events: Sender<Event>,
    /// The epoch whose leader is watched; 0: none is.
    watched_epoch: Arc<AtomicU64>,
    connection: Option<Connection>,
}

impl Standby {
    pub(crate) fn new(
        id: String,
        cluster: String,
        heartbeat: Heartbeat,
        tls: RpcTls,
        events: Sender<Event>,
    ) -> Self {
        Self { id, cluster, heartbeat, tls, events, watched_epoch: Arc::default(), connection: None }
    }

    /// Starts monitoring the leader of `epoch` at `address`.
    pub(crate) fn watch(&mut self, epoch: u64, address: String) {
        if address.is_empty() {
            // The leader advertises no address.
            return self.stop_monitoring();
        }
        if self.watched_epoch.swap(epoch, Ordering::AcqRel) != epoch {
            self.connection = None;
            self.connect_in_background(epoch, address);
        }
    }

    /// Stops monitoring.
    pub(crate) fn stop_monitoring(&mut self) {
        self.watched_epoch.store(0, Ordering::Release);
        self.connection = None;
    }

    /// Monitors a newly established connection to the leader.
    pub(crate) fn on_connected(&mut self, epoch: u64, address: String, stream: Stream) {
        if self.watched_epoch.load(Ordering::Acquire) != epoch {
            return;
        }
        let events = self.events.clone();
        let leader_address = address.clone();
        let on_event = move |event: connection::Event<FromLeader>| {
            let event = match event {
                connection::Event::Closed(_) => Event::WatchBroken(epoch, leader_address.clone()),
                connection::Event::Message(FromLeader {
                    epoch,
                    command: Command::ConfirmLeader(request),
                }) => Event::ConfirmLeader(epoch, request),
                connection::Event::Message(_) => return,
            };
            // The receiver is gone once the JobManager has stopped.
            let _ = events.send(event);
        };
        match Connection::open(stream, self.heartbeat, &FromTaskManager::Heartbeat, on_event) {
            Ok(connection) => self.connection = Some(connection),
            Err(_) => self.connect_in_background(epoch, address),
        }
    }

    /// Confirms to the leader of `epoch` that this JobManager neither leads nor knows a later leader.
    pub(crate) fn confirm_leader(&self, epoch: u64, request: u64) {
        if self.watched_epoch.load(Ordering::Acquire) == epoch
            && let Some(connection) = &self.connection
        {
            connection.send(&FromTaskManager::LeaderConfirmed(request));
        }
    }

    /// Reconnects after the connection broke, which also detects a dead leader.
    pub(crate) fn on_disconnected(&mut self, epoch: u64, address: String) {
        if self.watched_epoch.load(Ordering::Acquire) == epoch {
            self.connection = None;
            self.connect_in_background(epoch, address);
        }
    }

    /// Connects on a separate thread, retrying until the leader responds, is dead, or is no longer monitored.
    fn connect_in_background(&self, epoch: u64, address: String) {
        let role = PeerRole::Standby { id: self.id.clone() };
        let hello = Hello { protocol: PROTOCOL, cluster: self.cluster.clone(), role };
        let events = self.events.clone();
        let watched = self.watched_epoch.clone();
        let tls = self.tls.clone();
        let connect = move || {
            while watched.load(Ordering::Acquire) == epoch {
                match connect_to_job_manager(&address, &tls, &hello) {
                    Ok((stream, _)) => {
                        let _ = events.send(Event::ConnectedToLeader(epoch, address, stream));
                        return;
                    }
                    Err(ConnectError::Io(error)) if error.kind() == ErrorKind::ConnectionRefused => {
                        let _ = events.send(Event::LeaderDead(epoch));
                        return;
                    }
                    Err(error) => tracing::debug!("cannot connect to the leader at {address}: {error}"),
                }
                std::thread::sleep(RETRY_DELAY);
            }
        };
        if let Err(error) = std::thread::Builder::new().name("standby".into()).spawn(connect) {
            tracing::error!("cannot monitor the leader: {error}");
        }
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        self.stop_monitoring();
    }
}
