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

use super::super::{ServerError, StorageOptions};
use super::{NetworkOptions, identity};
use crate::ensemble::{Members, ServerId};
use crate::storage::Disk;

/// Delay before a failed bind is retried. The value is Apache's.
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
    /// `None`: on all of the machine's addresses.
    host: Option<String>,
    port: u16,
    of: Port,
}

/// The listeners on which other servers connect.
pub(in crate::server) struct Ports {
    id: ServerId,
    listen_on_all: bool,
    observer_port: Option<u16>,
    wanted: Vec<Binding>,
    /// One for each token.
    listeners: Vec<Option<(Binding, TcpListener)>>,
    /// Where the event loop waits for them, and the first one's token.
    registry: Option<(Registry, usize)>,
    /// When those are tried again that could not be had.
    again: Option<Instant>,
    /// Where it is noted whose data they are, if there are any.
    pub(super) data: Option<(Arc<dyn Disk>, PathBuf)>,
}

impl Ports {
    /// Listens on them, if the data are this server's.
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
            wanted: Vec::new(),
            listeners: Vec::new(),
            registry: None,
            again: None,
            data,
        };
        ports.wanted = ports.places(members);
        for place in ports.wanted.clone() {
            let listener = listen(&place, *bind_tries)?;
            ports.listeners.push(Some((place, listener)));
        }
        Ok(ports)
    }

    /// Where this server is to listen. Who is no member stays where it is.
    fn places(&self, members: &Members) -> Vec<Binding> {
        let Some(own) = members.get(self.id) else { return self.wanted.clone() };
        let observers = self.observer_port.filter(|_| !own.observer);
        let mut places = Vec::new();
        for address in &own.addresses {
            let host = Some(address.host.clone()).filter(|_| !self.listen_on_all);
            let ports = [(address.election_port, Port::Election), (address.quorum_port, Port::Quorum)];
            let all = ports.into_iter().chain(observers.map(|port| (port, Port::Observer)));
            places.extend(all.map(|(port, of)| Binding { host: host.clone(), port, of }));
            if self.listen_on_all {
                break;
            }
        }
        places
    }

    /// Has the event loop wait for who comes. `first`: the token of the first one.
    pub(super) fn register(&mut self, registry: Registry, first: usize) -> io::Result<()> {
        for (at, listener) in self.listeners.iter_mut().enumerate() {
            if let Some((_, listener)) = listener {
                registry.register(listener, Token(first + at), Interest::READABLE)?;
            }
        }
        self.registry = Some((registry, first));
        Ok(())
    }

    /// The listener at this place among the tokens.
    pub(super) fn get(&self, at: usize) -> Option<(&TcpListener, Port)> {
        self.listeners.get(at)?.as_ref().map(|(place, listener)| (listener, place.of))
    }

    /// Listens where these members say.
    pub(super) fn follow(&mut self, members: &Members) {
        let wanted = self.places(members);
        if wanted != self.wanted {
            self.wanted = wanted;
            self.settle();
        }
    }

    /// When [`Ports::tick`] is due.
    pub(super) fn next_tick(&self) -> Option<Instant> {
        self.again
    }

    /// Time has passed.
    pub(super) fn tick(&mut self) {
        if self.again.is_some_and(|due| due <= Instant::now()) {
            self.settle();
        }
    }

    /// Closes what is not wanted any more, and opens what is.
    fn settle(&mut self) {
        let wanted = &self.wanted;
        for listener in &mut self.listeners {
            *listener = listener.take().filter(|(place, _)| wanted.contains(place));
        }
        self.again = None;
        for place in self.wanted.clone() {
            if self.listeners.iter().flatten().any(|(of, _)| *of == place) {
                continue;
            }
            match self.add(&place) {
                Ok(()) => tracing::info!(?place, "listening for other servers on a new address"),
                Err(error) => {
                    tracing::error!(%error, "this server's line in the configuration has changed, but it cannot listen on \
                     the new address yet");
                    self.again = Some(Instant::now() + BIND_RETRY_DELAY);
                }
            }
        }
    }

    fn add(&mut self, place: &Binding) -> Result<(), ServerError> {
        let mut listener = listen(place, 1)?;
        let at = self.listeners.iter().position(Option::is_none).unwrap_or(self.listeners.len());
        if let Some((registry, first)) = &self.registry {
            registry
                .register(&mut listener, Token(first + at), Interest::READABLE)
                .map_err(|source| ServerError::System { doing: "wait for other servers", source })?;
        }
        if at == self.listeners.len() {
            self.listeners.push(None);
        }
        self.listeners[at] = Some((place.clone(), listener));
        Ok(())
    }
}

/// Listens in one place. An address that the machine or its name server does not know yet may come: it is tried so often; 0: until it is there.
fn listen(place: &Binding, tries: u32) -> Result<TcpListener, ServerError> {
    let mut tried = 1;
    loop {
        match listen_once(place) {
            Err(error) if may_come(&error) && (tries == 0 || tried < tries) => {
                tracing::warn!(%error, "cannot bind the port; retrying in a second");
                std::thread::sleep(BIND_RETRY_DELAY);
                tried = tried.saturating_add(1);
            }
            result => return result,
        }
    }
}

fn may_come(error: &ServerError) -> bool {
    match error {
        ServerError::Resolve { .. } => true,
        // The server that was there may be about to end.
        ServerError::ListenQuorum { source, .. } => {
            matches!(source.kind(), io::ErrorKind::AddrNotAvailable | io::ErrorKind::AddrInUse)
        }
        _ => false,
    }
}

fn listen_once(place: &Binding) -> Result<TcpListener, ServerError> {
    let (host, port) = (place.host.as_deref().unwrap_or("::"), place.port);
    let resolve = |source| ServerError::Resolve { host: host.to_owned(), source };
    let mut addresses: Vec<SocketAddr> = (host, port).to_socket_addrs().map_err(resolve)?.collect();
    if place.host.is_none() {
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
    fn ports_follow_the_configuration() {
        let [quorum, election, other, observers] = [free_port(), free_port(), free_port(), free_port()];
        let members = |line: &str| Members::parse(&format!("server.1={line}\nserver.2=b:1:2")).unwrap();
        let first = members(&format!("127.0.0.1:{quorum}:{election}"));
        let mut ports = Ports {
            id: 1,
            listen_on_all: false,
            observer_port: Some(observers),
            wanted: Vec::new(),
            listeners: Vec::new(),
            registry: None,
            again: None,
            data: None,
        };
        let answers = |port: u16| TcpStream::connect(("127.0.0.1", port)).is_ok();
        ports.follow(&first);
        assert_eq!([quorum, election, observers, other].map(answers), [true, true, true, false]);
        ports.follow(&members(&format!("127.0.0.1:{other}:{election}:observer")));
        assert_eq!([quorum, election, observers, other].map(answers), [false, true, false, true]);
        assert_eq!(ports.listeners.len(), 3, "places are taken again");
        // Who is no member stays, and may come back.
        ports.follow(&Members::parse("server.2=b:1:2").unwrap());
        assert!(answers(election));

        // A port that another one has is tried again.
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        ports.follow(&members(&format!("127.0.0.1:{port}:{election}")));
        assert!(ports.next_tick().is_some() && answers(election));
        drop(taken);
        ports.again = Some(Instant::now());
        ports.tick();
        assert!(ports.next_tick().is_none() && answers(port));
    }
}
