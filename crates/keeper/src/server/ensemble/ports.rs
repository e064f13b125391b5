//! The listeners for other servers: the election port, the quorum port, and a follower's observer master
//! port. They are rebound when this server's line in the configuration changes; existing connections stay
//! open.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::net::TcpListener;
use mio::{Interest, Registry, Token};
use streamkeeper_diagnostics::warn;
use streamkeeper_keeper_database::storage::Disk;

use super::super::{ServerError, StorageOptions};
use super::{NetworkOptions, identity};
use crate::ensemble::{Members, ServerId};

/// Delay before a failed bind is retried. Apache ZooKeeper uses the same delay.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The purpose of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    Quorum,
    Election,
    Observer,
}

/// An address on which this server listens, and its purpose.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Binding {
    /// The host, or `None` for all of the machine's addresses.
    host: Option<String>,
    port: u16,
    purpose: Port,
}

/// The listeners on which other servers connect.
pub(in crate::server) struct Ports {
    id: ServerId,
    listen_on_all: bool,
    observer_port: Option<u16>,
    desired_bindings: Vec<Binding>,
    /// The listeners, indexed by their token minus the first listener's token.
    listeners: Vec<Option<(Binding, TcpListener)>>,
    /// The event loop's registry, and the first listener's token.
    registry: Option<(Registry, usize)>,
    /// When failed binds are retried.
    retry_at: Option<Instant>,
    /// The disk and data directory in which the data's owner is recorded, if the server has storage.
    pub(super) data: Option<(Arc<dyn Disk>, PathBuf)>,
}

impl Ports {
    /// Checks that the data belongs to this server, and binds the ports.
    pub(in crate::server) fn open(
        options: &NetworkOptions,
        storage: Option<&StorageOptions>,
    ) -> Result<Ports, ServerError> {
        let NetworkOptions { id, members, listen_on_all, observer_port, bind_tries, .. } = options;
        let data = storage.map(|storage| (storage.disk.0.clone(), storage.data_dir.clone()));
        if let Some((disk, dir)) = &data {
            identity::check(&**disk, dir, *id, members)?;
        }

        let mut ports = Ports {
            id: *id,
            listen_on_all: *listen_on_all,
            observer_port: *observer_port,
            desired_bindings: Vec::new(),
            listeners: Vec::new(),
            registry: None,
            retry_at: None,
            data,
        };

        ports.desired_bindings = ports.bindings(members);
        for binding in ports.desired_bindings.clone() {
            let listener = listen(&binding, *bind_tries)?;
            ports.listeners.push(Some((binding, listener)));
        }
        Ok(ports)
    }

    /// The addresses that this server should listen on. A removed member retains its current ones.
    fn bindings(&self, members: &Members) -> Vec<Binding> {
        let Some(own_member) = members.get(self.id) else { return self.desired_bindings.clone() };
        let observer_port = if own_member.observer { None } else { self.observer_port };
        let mut bindings = Vec::new();
        for address in &own_member.addresses {
            let host = if self.listen_on_all { None } else { Some(address.host.clone()) };
            let ports = [(address.election_port, Port::Election), (address.quorum_port, Port::Quorum)];
            let all = ports.into_iter().chain(observer_port.map(|port| (port, Port::Observer)));
            bindings.extend(all.map(|(port, purpose)| Binding { host: host.clone(), port, purpose }));
            if self.listen_on_all {
                break;
            }
        }
        bindings
    }

    /// Registers the listeners with the event loop, under the tokens from `first_token` on.
    pub(super) fn register(&mut self, registry: Registry, first_token: usize) -> io::Result<()> {
        for (index, listener) in self.listeners.iter_mut().enumerate() {
            if let Some((_, listener)) = listener {
                registry.register(listener, Token(first_token + index), Interest::READABLE)?;
            }
        }
        self.registry = Some((registry, first_token));
        Ok(())
    }

    /// The listener with this index.
    pub(super) fn get(&self, index: usize) -> Option<(&TcpListener, Port)> {
        self.listeners.get(index)?.as_ref().map(|(binding, listener)| (listener, binding.purpose))
    }

    /// Rebinds the listeners to match this server's line in `members`.
    pub(super) fn apply_members(&mut self, members: &Members) {
        let desired = self.bindings(members);
        if desired != self.desired_bindings {
            self.desired_bindings = desired;
            self.reconcile();
        }
    }

    /// When [`Ports::tick`] is due.
    pub(super) fn next_tick(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Retries failed binds that are due.
    pub(super) fn tick(&mut self) {
        if self.retry_at.is_some_and(|due| due <= Instant::now()) {
            self.reconcile();
        }
    }

    /// Closes obsolete listeners, and opens missing ones.
    fn reconcile(&mut self) {
        let desired = &self.desired_bindings;
        for listener in &mut self.listeners {
            *listener = listener.take().filter(|(binding, _)| desired.contains(binding));
        }
        self.retry_at = None;
        for binding in self.desired_bindings.clone() {
            if self.listeners.iter().flatten().any(|(bound, _)| *bound == binding) {
                continue;
            }
            match self.add_listener(&binding) {
                Ok(()) => tracing::info!(place = ?binding, "listening for other servers on a new address"),
                Err(error) => {
                    tracing::error!(%error, "this server's line in the configuration has changed, but it cannot listen on \
                     the new address yet");
                    self.retry_at = Some(Instant::now() + BIND_RETRY_DELAY);
                }
            }
        }
    }

    fn add_listener(&mut self, binding: &Binding) -> Result<(), ServerError> {
        let mut listener = listen(binding, 1)?;
        let index = self.listeners.iter().position(Option::is_none).unwrap_or(self.listeners.len());
        if let Some((registry, first_token)) = &self.registry {
            registry
                .register(&mut listener, Token(first_token + index), Interest::READABLE)
                .map_err(|source| ServerError::System { doing: "wait for other servers", source })?;
        }
        if index == self.listeners.len() {
            self.listeners.push(None);
        }
        self.listeners[index] = Some((binding.clone(), listener));
        Ok(())
    }
}

/// Binds an address. If it is not available yet, makes up to `tries` attempts, where 0 is unlimited.
fn listen(binding: &Binding, tries: u32) -> Result<TcpListener, ServerError> {
    let mut attempt = 1;
    loop {
        match listen_once(binding) {
            Err(error) if is_transient(&error) && (tries == 0 || attempt < tries) => {
                warn!(Retry, %error, "cannot bind the port; retrying in a second");
                std::thread::sleep(BIND_RETRY_DELAY);
                attempt = attempt.saturating_add(1);
            }
            result => return result,
        }
    }
}

fn is_transient(error: &ServerError) -> bool {
    match error {
        ServerError::Resolve { .. } => true,
        // The previous process on this port may be about to exit.
        ServerError::ListenQuorum { source, .. } => {
            matches!(source.kind(), io::ErrorKind::AddrNotAvailable | io::ErrorKind::AddrInUse)
        }
        _ => false,
    }
}

fn listen_once(binding: &Binding) -> Result<TcpListener, ServerError> {
    let host = binding.host.as_deref().unwrap_or("::");
    let port = binding.port;
    let resolve = |source| ServerError::Resolve { host: host.to_owned(), source };
    let mut addresses: Vec<SocketAddr> = (host, port).to_socket_addrs().map_err(resolve)?.collect();
    if binding.host.is_none() {
        addresses.push(SocketAddr::from(([0, 0, 0, 0], port)));
    }

    let mut failure = io::Error::other("the host name resolves to no address");
    for address in &addresses {
        match TcpListener::bind(*address) {
            Ok(listener) => return Ok(listener),
            Err(error) => failure = error,
        }
    }

    let address = addresses.first().copied().unwrap_or(SocketAddr::from(([0, 0, 0, 0], port)));
    Err(ServerError::ListenQuorum { address, source: failure })
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn free_port() -> u16 {
        std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
    }

    #[test]
    fn listeners_are_rebound_when_the_membership_changes() {
        let [quorum, election, other, observers] = [free_port(), free_port(), free_port(), free_port()];
        let members = |line: &str| Members::parse(&format!("server.1={line}\nserver.2=b:1:2")).unwrap();
        let first = members(&format!("127.0.0.1:{quorum}:{election}"));

        let mut ports = Ports {
            id: 1,
            listen_on_all: false,
            observer_port: Some(observers),
            desired_bindings: Vec::new(),
            listeners: Vec::new(),
            registry: None,
            retry_at: None,
            data: None,
        };
        let is_listening = |port: u16| TcpStream::connect(("127.0.0.1", port)).is_ok();

        ports.apply_members(&first);
        assert_eq!([quorum, election, observers, other].map(is_listening), [true, true, true, false]);

        ports.apply_members(&members(&format!("127.0.0.1:{other}:{election}:observer")));
        assert_eq!([quorum, election, observers, other].map(is_listening), [false, true, false, true]);
        assert_eq!(ports.listeners.len(), 3, "free listener slots are reused");

        // A removed member keeps listening, and can rejoin.
        ports.apply_members(&Members::parse("server.2=b:1:2").unwrap());
        assert!(is_listening(election));

        // A port that is in use is retried.
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        ports.apply_members(&members(&format!("127.0.0.1:{port}:{election}")));
        assert!(ports.next_tick().is_some() && is_listening(election));
        drop(taken);
        ports.retry_at = Some(Instant::now());
        ports.tick();
        assert!(ports.next_tick().is_none() && is_listening(port));
    }
}
