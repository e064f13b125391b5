//! Stops a producer whose task may have been replaced.
//!
//! A transactional producer checks its lease after it has registered a transactional id. So its successor finds every
//! id under which it can still write, and fences them at the broker.
//!
//! An idempotent producer can share its id with its predecessors, with a higher epoch. Once it has written to a
//! partition, the broker rejects their batches there. A batch that arrives earlier does no harm, because it precedes all
//! of the successor's records.
//!
//! Not every producer has such a successor, so it also checks its lease before each request. A request that is stuck in
//! a socket during a network partition would still arrive afterwards, so one thread of the process resets the connections
//! when a lease ends.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::sockopt::set_socket_linger;

use super::Producer;
use crate::Error;
use crate::records::ProducerId;

/// How often a waiting producer checks its lease.
const WAIT_INTERVAL: Duration = Duration::from_millis(20);
/// How often the thread checks the lease. It is far below the time between the end of a lease and the replacement.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

type IsHeld = Arc<dyn Fn() -> bool + Send + Sync>;
type SocketsByBroker = Mutex<BTreeMap<i32, TcpStream>>;

pub(super) struct ProducerLease {
    is_held: IsHeld,
    /// The produce connections of a non-transactional producer. They are watched until they are dropped.
    sockets: Option<Arc<SocketsByBroker>>,
}

impl Producer {
    /// Makes the producer wait while `is_held` returns false: before it begins a transaction, or else before each
    /// request. The wait ends with an error if the call is cancelled.
    pub fn require_lease(&mut self, is_held: impl Fn() -> bool + Send + Sync + 'static) {
        self.lease = Some(ProducerLease { is_held: Arc::new(is_held), sockets: None });
    }

    /// Makes an idempotent producer without transactions write under this id and epoch. No other producer may ever use
    /// the same pair, because a broker could take its first batches for duplicates.
    pub fn use_id(&mut self, id: ProducerId) {
        debug_assert!(self.producer.is_none() && self.transactional_id.is_none());
        self.chosen_id = Some(id);
    }

    pub(super) fn await_lease(&self) -> Result<(), Error> {
        let Some(lease) = &self.lease else { return Ok(()) };
        while !(lease.is_held)() {
            if (self.client.settings.is_cancelled)() {
                return Err(self.lease_error(io::Error::other("cancelled while the task had no lease")));
            }
            std::thread::sleep(WAIT_INTERVAL);
        }
        Ok(())
    }

    /// Waits for the lease, unless the brokers fence the producer's requests.
    pub(super) fn await_lease_to_produce(&self) -> Result<(), Error> {
        if self.transactional_id.is_some() { Ok(()) } else { self.await_lease() }
    }

    /// Arranges that a new produce connection is reset when the lease ends.
    pub(super) fn reset_without_lease(&mut self, broker: i32, socket: &TcpStream) -> Result<(), Error> {
        let (None, Some(lease)) = (&self.transactional_id, &mut self.lease) else { return Ok(()) };
        lease.watch(broker, socket).map_err(|error| self.lease_error(error))
    }

    /// Discards the unsent data of a produce connection that has failed.
    pub(super) fn release_socket(&self, broker: i32) {
        if let Some(ProducerLease { sockets: Some(sockets), .. }) = &self.lease {
            sockets.lock().remove(&broker);
        }
    }

    fn lease_error(&self, reason: io::Error) -> Error {
        Error::connection(&self.client.settings.bootstrap.join(","), reason)
    }
}

impl ProducerLease {
    fn watch(&mut self, broker: i32, socket: &TcpStream) -> io::Result<()> {
        // The kernel then discards unsent data when the socket is closed.
        set_socket_linger(socket, Some(Duration::ZERO))?;

        let sockets = match &self.sockets {
            Some(sockets) => sockets,
            None => self.sockets.insert(watched_sockets(Arc::clone(&self.is_held))?),
        };
        sockets.lock().insert(broker, socket.try_clone()?);
        Ok(())
    }
}

struct WatchedProducer {
    sockets: Weak<SocketsByBroker>,
    is_held: IsHeld,
}

/// The producers of the process. The thread runs as long as there is one.
static WATCHED: Mutex<Vec<WatchedProducer>> = Mutex::new(Vec::new());

fn watched_sockets(is_held: IsHeld) -> io::Result<Arc<SocketsByBroker>> {
    let mut watched = WATCHED.lock();
    if watched.is_empty() {
        std::thread::Builder::new().name("kafka-lease".into()).spawn(watch)?;
    }
    let sockets = Arc::default();
    watched.push(WatchedProducer { sockets: Arc::downgrade(&sockets), is_held });
    Ok(sockets)
}

fn watch() {
    loop {
        std::thread::sleep(WATCH_INTERVAL);
        let mut watched = WATCHED.lock();
        watched.retain(WatchedProducer::check_lease);
        if watched.is_empty() {
            return;
        }
    }
}

impl WatchedProducer {
    /// Resets the connections if the lease has ended. Returns whether the producer still exists.
    fn check_lease(&self) -> bool {
        let Some(sockets) = self.sockets.upgrade() else { return false };
        if !(self.is_held)() {
            for socket in std::mem::take(&mut *sockets.lock()).into_values() {
                // This wakes the producer, which closes the socket. It fails only if the socket is disconnected.
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
        true
    }
}
