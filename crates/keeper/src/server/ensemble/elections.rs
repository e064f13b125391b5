//! Election connections: one per pair of servers, opened by the server with the higher id.
//!
//! A server that has a notification to send and no connection opens one. If its id is the lower one, it only
//! identifies itself; the other server then closes the connection and opens its own. Only the newest
//! notification for each server is queued.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::stream::Stream;
use super::{EventSender, Security, auth, dial};
use crate::ensemble::{
    Address, Event, Greeting, MAX_NOTIFICATION_BYTES, Member, Members, Notification, ServerId,
};

/// A connection that accepts no data for this long is considered dead. A new connection succeeds as soon as
/// the network recovers, whereas the old one waits for the next TCP retransmission, which backs off.
const DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of distinct warnings about other servers.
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
    /// What was told already of servers whose configuration is another one.
    told: HashSet<(ServerId, String)>,
    /// What waits for a connection.
    waiting: BTreeMap<ServerId, Vec<u8>>,
    connections: BTreeMap<ServerId, Connection>,
    dialling: HashSet<ServerId>,
    opened: u64,
}

/// A connection, as its owner and its writer see it.
struct Connection {
    /// Tells it from one that came before it.
    number: u64,
    stream: Stream,
    next: Arc<NextNotification>,
}

/// The notification that is written next.
#[derive(Default)]
struct NextNotification {
    /// `None` at the end.
    bytes: Mutex<Option<Vec<u8>>>,
    changed: Condvar,
}

impl NextNotification {
    fn put(&self, bytes: Option<Vec<u8>>) {
        *self.bytes.lock().unwrap_or_else(PoisonError::into_inner) = bytes;
        self.changed.notify_one();
    }

    /// Waits for it; `None` at the end.
    fn take(&self) -> Option<Vec<u8>> {
        let bytes = self.bytes.lock().unwrap_or_else(PoisonError::into_inner);
        let is_idle = |bytes: &mut Option<Vec<u8>>| bytes.as_ref().is_some_and(Vec::is_empty);
        let mut bytes = self.changed.wait_while(bytes, is_idle).unwrap_or_else(PoisonError::into_inner);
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

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where the servers are from now on.
    pub(super) fn set_members(&self, members: &Members) {
        self.state().members = members.clone();
    }

    /// Where a server is.
    pub(super) fn addresses(&self, of: ServerId) -> Option<Vec<Address>> {
        self.state().members.get(of).map(|member| member.addresses.clone())
    }

    /// Tells a server something, and nothing of what still waited for it.
    pub(super) fn notify(&self, to: ServerId, notification: &Notification) {
        let mut bytes = Vec::new();
        notification.write(&mut bytes);
        let mut state = self.state();
        match state.connections.get(&to) {
            Some(connection) => connection.next.put(Some(bytes)),
            None => {
                state.waiting.insert(to, bytes);
                drop(state);
                self.dial(to);
            }
        }
    }

    /// Opens a connection to a server, unless that is being done.
    fn dial(&self, to: ServerId) {
        let Some(addresses) = self.addresses(to) else { return };
        if !self.state().dialling.insert(to) {
            return;
        }
        let elections = self.clone();
        let spawned = super::spawn("keeper-election-dial", move || {
            let opened = elections.open(to, &addresses);
            elections.state().dialling.remove(&to);
            match opened {
                Ok(Some(stream)) => elections.begin(to, stream),
                Ok(None) => {}
                // It will be tried again with the next notification.
                Err(error) => tracing::debug!(server = to, %error, "cannot open an election connection"),
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(server = to, %error, "cannot open an election connection");
            self.state().dialling.remove(&to);
        }
    }

    /// The connection, if it is this server's to open.
    fn open(&self, to: ServerId, addresses: &[Address]) -> io::Result<Option<Stream>> {
        let Shared { id, multi_address, security, .. } = &*self.0;
        // Its own address may have changed since it spoke last.
        let own = self.addresses(*id).unwrap_or_default();
        let own = own.iter().map(|address| match address.host.contains(':') {
            true => format!("[{}]:{}", address.host, address.election_port),
            false => format!("{}:{}", address.host, address.election_port),
        });
        let greeting = Greeting { id: *id, addresses: own.collect() };
        let mut stream = dial(addresses, |address| address.election_port, security, security.connect_time)?;
        let mut bytes = Vec::new();
        greeting.write(*multi_address, &mut bytes);
        stream.write_all(&bytes)?;
        auth::prove(&mut stream, security.sasl.as_deref())?;
        if to < *id {
            return Ok(Some(stream));
        }
        // The other one comes itself.
        stream.finish();
        Ok(None)
    }

    /// Another server has connected.
    pub(super) fn accepted(&self, socket: TcpStream) -> io::Result<()> {
        let security = &self.0.security;
        let mut stream = Stream::accepted(socket, security.tls.as_deref(), security.greeting_time)?;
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
        auth::demand(&mut stream, security.sasl.as_deref())?;
        if greeting.addresses.is_empty() {
            self.warn_once(
                greeting.id,
                "uses the protocol of ZooKeeper before 3.5, and cannot follow a current server; \
                 upgrade it",
            );
        } else if self.state().members.get(greeting.id).is_none() {
            self.warn_once(
                greeting.id,
                "is not a member of this ensemble; it needs the same `server.` line on all servers",
            );
        }
        let own = self.0.id;
        if greeting.id == own {
            tracing::warn!(peer = %stream.peer()?, id = own, "another server has the same id as this one; each needs a unique `myid`");
            stream.shut_down();
        } else if greeting.id < own {
            stream.shut_down();
            // It believes that there is no connection: then there is none.
            if let Some(old) = self.state().connections.remove(&greeting.id) {
                old.end();
            }
            self.dial(greeting.id);
        } else {
            self.begin(greeting.id, stream);
        }
        Ok(())
    }

    /// There is a connection to a server, in place of any that was.
    fn begin(&self, with: ServerId, stream: Stream) {
        if self.0.security.keep_alive
            && let Err(error) = stream.keep_alive()
        {
            tracing::warn!(server = with, %error, "cannot set tcpKeepAlive on an election connection");
        }
        if let Err(error) = stream.give_up_after(DEAD_CONNECTION_TIMEOUT) {
            tracing::warn!(server = with, %error, "cannot set the TCP timeout of an election connection");
        }
        let next = Arc::new(NextNotification::default());
        let number = {
            let mut state = self.state();
            state.opened += 1;
            let number = state.opened;
            next.put(Some(state.waiting.remove(&with).unwrap_or_default()));
            let connection = Connection { number, stream: stream.clone(), next: next.clone() };
            if let Some(old) = state.connections.insert(with, connection) {
                old.end();
            }
            number
        };
        self.0.events.send(Event::Reachable(with, true));
        let (elections, mut reading, mut writing) = (self.clone(), stream.clone(), stream);
        let threads = super::spawn("keeper-election-in", move || {
            let result = elections.read(with, &mut reading);
            tracing::debug!(
                server = with,
                error = result.err().map(tracing::field::display),
                "an election connection was closed"
            );
            elections.end(with, number);
        })
        .and_then(|()| {
            super::spawn("keeper-election-out", move || {
                while let Some(bytes) = next.take() {
                    if writing.write_all(&bytes).is_err() {
                        // The reader tells of it.
                        return writing.shut_down();
                    }
                }
            })
        });
        if let Err(error) = threads {
            tracing::warn!(server = with, %error, "cannot serve an election connection");
            self.end(with, number);
        }
    }

    /// Says once what is wrong with another server.
    fn warn_once(&self, server: ServerId, problem: &str) {
        let mut state = self.state();
        if state.told.len() < MAX_WARNINGS && state.told.insert((server, problem.to_owned())) {
            tracing::warn!(server, "another server {problem}");
        }
    }

    /// Says where another server's configuration is not this one's, unless one of them is only newer.
    fn compare(&self, server: ServerId, config: Option<&str>) {
        let Some(other) = config.and_then(|text| Members::parse(text).ok()) else { return };
        let difference = {
            let own = &self.state().members;
            if own.version == other.version { difference(own, &other) } else { None }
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

    fn read(&self, from: ServerId, stream: &mut Stream) -> io::Result<()> {
        stream.set_patience(None)?;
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
                    self.compare(from, notification.config.as_deref());
                    self.0.events.send(Event::Notification(notification));
                }
                Err(error) => tracing::warn!(server = from, %error, "cannot decode a notification"),
            }
        }
    }

    fn end(&self, with: ServerId, number: u64) {
        let mut state = self.state();
        if state.connections.get(&with).is_some_and(|connection| connection.number == number)
            && let Some(connection) = state.connections.remove(&with)
        {
            connection.end();
            drop(state);
            self.0.events.send(Event::Reachable(with, false));
        }
    }

    /// Ends all connections.
    pub(super) fn stop(&self) {
        let mut state = self.state();
        state.members = Members::default();
        std::mem::take(&mut state.connections).into_values().for_each(|connection| connection.end());
    }
}

/// The first thing in which two configurations differ that must be the same. A host may have several names.
fn difference(own: &Members, other: &Members) -> Option<String> {
    for (id, member) in own.iter() {
        let Some(there) = other.get(id) else { return Some(format!("server.{id} is missing there")) };
        let ports = |member: &Member| -> BTreeSet<(u16, u16)> {
            member.addresses.iter().map(|address| (address.quorum_port, address.election_port)).collect()
        };
        if (ports(member), member.observer) != (ports(there), there.observer) {
            return Some(format!("server.{id}={there} there, and server.{id}={member} here"));
        }
        if own.weight(id) != other.weight(id) {
            return Some(format!(
                "server {id} has weight {} there, and {} here",
                other.weight(id),
                own.weight(id)
            ));
        }
    }
    let more = other.iter().find(|(id, _)| own.get(*id).is_none());
    more.map(|(id, _)| format!("server.{id} is configured there, but not here"))
}

impl Connection {
    fn end(&self) {
        self.next.put(None);
        self.stream.shut_down();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_members_disagree_about_is_named() {
        let own = Members::parse("server.1=a:1:2\nserver.2=b:1:2").unwrap();
        for (text, wanted) in [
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
            assert_eq!(difference(&own, &Members::parse(text).unwrap()).as_deref(), wanted);
        }
    }
}
