//! Election connections: one per pair of servers, opened by the server with the higher id.
//!
//! A server that has a notification to send and no connection opens one. If its id is the lower one, it only
//! identifies itself; the other server then closes the connection and opens its own. Only the newest
//! notification for each server is queued.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use streamkeeper_diagnostics::warn;

use super::stream::Stream;
use super::{EventSender, Security, auth, dial};
use crate::ensemble::{
    Address, Event, Greeting, MAX_NOTIFICATION_BYTES, Member, Members, Notification, ServerId,
};

/// A connection that accepts no data for this long is considered dead. A new connection succeeds as soon as
/// the network recovers, whereas the old one waits for the next TCP retransmission, which backs off.
const DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of distinct warnings about other servers that are logged.
const MAX_WARNINGS: usize = 100;

/// The election connections to all other servers.
#[derive(Clone)]
pub(super) struct ElectionConnections(Arc<Shared>);

struct Shared {
    id: ServerId,
    multi_address: bool,
    security: Security,
    events: EventSender,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    members: Members,
    /// The warnings about other servers that were already logged.
    logged_warnings: HashSet<(ServerId, String)>,
    /// The newest encoded notification for each server that has no connection yet.
    pending_notifications: BTreeMap<ServerId, Vec<u8>>,
    connections: BTreeMap<ServerId, Connection>,
    dialling: HashSet<ServerId>,
    opened_count: u64,
}

/// An open election connection.
struct Connection {
    /// Distinguishes this connection from earlier ones to the same server.
    generation: u64,
    stream: Stream,
    next_notification: Arc<NextNotification>,
}

/// A single-slot queue that passes the newest notification to a connection's writer thread.
#[derive(Default)]
struct NextNotification {
    /// The encoded notification. It is empty while nothing is pending, and `None` once the connection is
    /// closed.
    bytes: Mutex<Option<Vec<u8>>>,
    changed: Condvar,
}

impl NextNotification {
    fn put(&self, bytes: Option<Vec<u8>>) {
        *self.bytes.lock() = bytes;
        self.changed.notify_one();
    }

    /// Waits for the next notification. Returns `None` once the connection is closed.
    fn take(&self) -> Option<Vec<u8>> {
        let mut bytes = self.bytes.lock();
        let is_idle = |bytes: &mut Option<Vec<u8>>| bytes.as_ref().is_some_and(Vec::is_empty);
        self.changed.wait_while(&mut bytes, is_idle);
        bytes.as_mut().map(std::mem::take)
    }
}

impl ElectionConnections {
    pub(super) fn new(
        id: ServerId,
        multi_address: bool,
        members: &Members,
        security: Security,
        events: EventSender,
    ) -> ElectionConnections {
        let state = Mutex::default();
        let elections = ElectionConnections(Arc::new(Shared { id, multi_address, security, events, state }));
        elections.set_members(members);
        elections
    }

    /// Updates the servers' addresses.
    pub(super) fn set_members(&self, members: &Members) {
        self.0.state.lock().members = members.clone();
    }

    /// A server's addresses.
    pub(super) fn addresses(&self, server_id: ServerId) -> Option<Vec<Address>> {
        self.0.state.lock().members.get(server_id).map(|member| member.addresses.clone())
    }

    /// Sends a notification to a server, replacing any that is still queued for it.
    pub(super) fn notify(&self, to: ServerId, notification: &Notification) {
        let mut bytes = Vec::new();
        notification.write(&mut bytes);
        let mut state = self.0.state.lock();
        match state.connections.get(&to) {
            Some(connection) => connection.next_notification.put(Some(bytes)),
            None => {
                state.pending_notifications.insert(to, bytes);
                drop(state);
                self.dial(to);
            }
        }
    }

    /// Opens a connection to a server, unless an attempt is in progress.
    fn dial(&self, to: ServerId) {
        let Some(addresses) = self.addresses(to) else { return };
        if !self.0.state.lock().dialling.insert(to) {
            return;
        }
        let elections = self.clone();
        let spawned = super::spawn("keeper-election-dial", move || {
            let opened = elections.open(to, &addresses);
            elections.0.state.lock().dialling.remove(&to);
            match opened {
                Ok(Some(stream)) => elections.register(to, stream),
                Ok(None) => {}
                // The next notification triggers a retry.
                Err(error) => tracing::debug!(server = to, %error, "cannot open an election connection"),
            }
        });
        if let Err(error) = spawned {
            warn!(Retry, server = to, %error, "cannot open an election connection");
            self.0.state.lock().dialling.remove(&to);
        }
    }

    /// Connects and identifies this server. Returns the connection only if this server has the higher id.
    fn open(&self, to: ServerId, addresses: &[Address]) -> io::Result<Option<Stream>> {
        let Shared { id, multi_address, security, .. } = &*self.0;
        // Look up this server's addresses each time, because a reconfiguration may change them.
        let own_addresses = self.addresses(*id).unwrap_or_default();
        let own_addresses = own_addresses.iter().map(|address| match address.host.contains(':') {
            true => format!("[{}]:{}", address.host, address.election_port),
            false => format!("{}:{}", address.host, address.election_port),
        });
        let greeting = Greeting { id: *id, addresses: own_addresses.collect() };

        let mut stream =
            dial(addresses, |address| address.election_port, security, security.election_connect_timeout)?;
        let mut bytes = Vec::new();
        greeting.write(*multi_address, &mut bytes);
        stream.write_all(&bytes)?;
        auth::authenticate_to_peer(&mut stream, super::first_host(addresses), security.sasl.as_deref())?;

        if to < *id {
            return Ok(Some(stream));
        }
        // Close the connection: the other server has the higher id, and connects back.
        stream.close_gracefully();
        Ok(None)
    }

    /// Handles an incoming election connection.
    pub(super) fn handle_incoming(&self, socket: TcpStream) -> io::Result<()> {
        let security = &self.0.security;
        let mut stream = Stream::from_accepted(socket, security.tls.as_deref(), security.greeting_timeout)?;

        let mut bytes = Vec::new();
        let greeting = loop {
            if let Some((greeting, length)) = Greeting::read(&bytes).map_err(io::Error::other)?
                && length == bytes.len()
            {
                break greeting;
            }
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            bytes.push(byte[0]);
        };
        auth::authenticate_peer(&mut stream, security.sasl.as_deref())?;

        if greeting.addresses.is_empty() {
            self.warn_once(
                greeting.id,
                "uses the protocol of ZooKeeper before 3.5, and cannot follow a current server; \
                 upgrade it",
            );
        } else if self.0.state.lock().members.get(greeting.id).is_none() {
            self.warn_once(
                greeting.id,
                "is not a member of this ensemble; it needs the same `server.` line on all servers",
            );
        }

        let own_id = self.0.id;
        if greeting.id == own_id {
            warn!(NoEffect, peer = %stream.peer_address()?, id = own_id, "another server has the same id as this one; each needs a unique `myid`");
            stream.shut_down();
        } else if greeting.id < own_id {
            stream.shut_down();
            // Close any existing connection as stale: the other server dials only if it has none.
            if let Some(old) = self.0.state.lock().connections.remove(&greeting.id) {
                old.close();
            }
            self.dial(greeting.id);
        } else {
            self.register(greeting.id, stream);
        }
        Ok(())
    }

    /// Registers a connection, replacing any earlier one to that server, and starts its threads.
    fn register(&self, peer_id: ServerId, stream: Stream) {
        if self.0.security.keep_alive
            && let Err(error) = stream.keep_alive()
        {
            warn!(NoEffect, server = peer_id, %error, "cannot set tcpKeepAlive on an election connection");
        }
        if let Err(error) = stream.set_tcp_user_timeout(DEAD_CONNECTION_TIMEOUT) {
            warn!(Speed, server = peer_id, %error, "cannot set the TCP timeout of an election connection");
        }

        let next = Arc::new(NextNotification::default());
        let generation = {
            let mut state = self.0.state.lock();
            state.opened_count += 1;
            let generation = state.opened_count;
            next.put(Some(state.pending_notifications.remove(&peer_id).unwrap_or_default()));
            let connection =
                Connection { generation, stream: stream.clone(), next_notification: next.clone() };
            if let Some(old) = state.connections.insert(peer_id, connection) {
                old.close();
            }
            generation
        };
        self.0.events.send(Event::Reachable(peer_id, true));

        let elections = self.clone();
        let mut read_stream = stream.clone();
        let mut write_stream = stream;
        let threads = super::spawn("keeper-election-in", move || {
            let result = elections.read_notifications(peer_id, &mut read_stream);
            tracing::debug!(
                server = peer_id,
                error = result.err().map(tracing::field::display),
                "an election connection was closed"
            );
            elections.close(peer_id, generation);
        })
        .and_then(|()| {
            super::spawn("keeper-election-out", move || {
                while let Some(bytes) = next.take() {
                    if write_stream.write_all(&bytes).is_err() {
                        // The reader thread reports the closed connection.
                        return write_stream.shut_down();
                    }
                }
            })
        });
        if let Err(error) = threads {
            warn!(Retry, server = peer_id, %error, "cannot serve an election connection");
            self.close(peer_id, generation);
        }
    }

    /// Logs a warning about another server, at most once.
    fn warn_once(&self, server: ServerId, problem: &str) {
        let mut state = self.0.state.lock();
        if state.logged_warnings.len() < MAX_WARNINGS
            && state.logged_warnings.insert((server, problem.to_owned()))
        {
            warn!(NoEffect, server, "another server {problem}");
        }
    }

    /// Warns if another server has a different configuration of the same version.
    fn warn_on_config_mismatch(&self, server: ServerId, config: Option<&str>) {
        let Some(other) = config.and_then(|text| Members::parse(text).ok()) else { return };
        let difference = {
            let own = &self.0.state.lock().members;
            if own.version == other.version { describe_difference(own, &other) } else { None }
        };
        if let Some(difference) = difference {
            self.warn_once(
                server,
                &format!(
                    "has a different ensemble configuration: {difference}; all servers must have the \
                 same `server.` lines"
                ),
            );
        }
    }

    fn read_notifications(&self, from: ServerId, stream: &mut Stream) -> io::Result<()> {
        stream.set_read_timeout(None)?;
        let mut bytes = Vec::new();
        loop {
            let mut length = [0; 4];
            stream.read_exact(&mut length)?;
            let length = u32::from_be_bytes(length) as usize;
            if length > MAX_NOTIFICATION_BYTES {
                return Err(io::Error::other(format!("invalid notification length: {length} bytes")));
            }
            bytes.resize(length, 0);
            stream.read_exact(&mut bytes)?;
            match Notification::read(from, &bytes) {
                Ok(notification) => {
                    self.warn_on_config_mismatch(from, notification.config.as_deref());
                    self.0.events.send(Event::Notification(notification));
                }
                Err(error) => warn!(NoEffect, server = from, %error, "cannot decode a notification"),
            }
        }
    }

    /// Closes the connection to `peer_id` and reports the loss, unless a newer connection has replaced it.
    fn close(&self, peer_id: ServerId, generation: u64) {
        let mut state = self.0.state.lock();
        if state.connections.get(&peer_id).is_some_and(|connection| connection.generation == generation)
            && let Some(connection) = state.connections.remove(&peer_id)
        {
            connection.close();
            drop(state);
            self.0.events.send(Event::Reachable(peer_id, false));
        }
    }

    /// Closes all connections.
    pub(super) fn stop(&self) {
        let mut state = self.0.state.lock();
        state.members = Members::default();
        std::mem::take(&mut state.connections).into_values().for_each(|connection| connection.close());
    }
}

/// Describes the first conflict between two configurations. Host names are ignored, since a host can have
/// several.
fn describe_difference(own: &Members, other: &Members) -> Option<String> {
    for (id, member) in own.iter() {
        let Some(other_member) = other.get(id) else { return Some(format!("server.{id} is missing there")) };
        let ports = |member: &Member| -> BTreeSet<(u16, u16)> {
            member.addresses.iter().map(|address| (address.quorum_port, address.election_port)).collect()
        };
        if (ports(member), member.observer) != (ports(other_member), other_member.observer) {
            return Some(format!("server.{id}={other_member} there, and server.{id}={member} here"));
        }
        if own.weight(id) != other.weight(id) {
            return Some(format!(
                "server {id} has weight {} there, and {} here",
                other.weight(id),
                own.weight(id)
            ));
        }
    }
    let extra = other.iter().find(|(id, _)| own.get(*id).is_none());
    extra.map(|(id, _)| format!("server.{id} is configured there, but not here"))
}

impl Connection {
    fn close(&self) {
        self.next_notification.put(None);
        self.stream.shut_down();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_differences_are_described() {
        let own = Members::parse("server.1=a:1:2\nserver.2=b:1:2").unwrap();
        for (text, expected) in [
            ("server.1=127.0.0.1:1:2:participant;0.0.0.0:2181\nserver.2=b.example.com:1:2", None),
            ("server.1=a:1:2", Some("server.2 is missing there")),
            (
                "server.1=a:1:2\nserver.2=b:1:2\nserver.3=c:1:2",
                Some("server.3 is configured there, but not here"),
            ),
            (
                "server.1=a:1:2:observer\nserver.2=b:1:2",
                Some("server.1=a:1:2:observer there, and server.1=a:1:2:participant here"),
            ),
        ] {
            assert_eq!(describe_difference(&own, &Members::parse(text).unwrap()).as_deref(), expected);
        }
    }
}
