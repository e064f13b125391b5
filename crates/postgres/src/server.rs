//! The TCP listener: runs one thread per client.
//!
//! Invariant: unauthenticated connections do not count against the limit for authenticated connections. When
//! there are too many unauthenticated connections, the oldest is closed.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_diagnostics::warn;

use crate::clients::{CancelKey, ClientState, Clients, Registration};
use crate::connection::Connection;
use crate::engine::Cluster;
use crate::error::Result;
use crate::interrupt::Interrupt;
use crate::login::{Client, StartupRequest, random_bytes, read_startup};
use crate::query_limit::Admission;
use crate::session::{Session, SharedState};
use crate::wire::Socket;

/// How long a client may take to authenticate.
const AUTH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a write to the client may make no progress.
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);

/// The minimum limit on unauthenticated connections. If the connection limit is higher, it is used instead.
const MIN_UNAUTHENTICATED_LIMIT: usize = 128;

/// Stack size of a connection thread. It evaluates shallow expressions, and syntax trees are built on other
/// threads.
const STACK_BYTES: usize = 2 << 20;

/// Limits on concurrent connections and queries.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum number of connections (`sql.postgres.max-connections`).
    pub connections: usize,
    /// The maximum number of concurrent queries (`sql.postgres.max-queries`).
    pub queries: usize,
}

struct ServerState {
    cluster: Arc<dyn Cluster>,
    limits: Limits,
    sessions: Arc<SharedState>,
    /// The connections that have not authenticated yet, by ascending connection number.
    unauthenticated: Mutex<BTreeMap<u64, Arc<TcpStream>>>,
    is_stopped: AtomicBool,
}

/// A running server. Dropping it closes its connections.
pub struct Server {
    address: SocketAddr,
    shared: Arc<ServerState>,
}

impl Server {
    /// Starts accepting the cluster's clients on `listener`.
    ///
    /// # Errors
    /// When the listener thread cannot be started.
    pub fn start(listener: TcpListener, cluster: Arc<dyn Cluster>, limits: Limits) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let admission = Admission::new(limits.queries);
        let clients = Clients::new(limits.connections);
        let shared = Arc::new(ServerState {
            cluster,
            limits,
            sessions: Arc::new(SharedState { admission, clients }),
            unauthenticated: Mutex::default(),
            is_stopped: false.into(),
        });
        let accepting = shared.clone();
        std::thread::Builder::new().name("postgres".into()).spawn(move || accepting.accept(&listener))?;
        Ok(Self { address, shared })
    }

    /// The address on which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        // Connect to the listener, to wake the thread that is blocked in `accept`.
        drop(TcpStream::connect_timeout(&self.address, Duration::from_secs(1)));
        self.shared.unauthenticated.lock().values().for_each(|socket| close(socket));
        self.shared.sessions.clients.terminate_all();
    }
}

fn close(socket: &TcpStream) {
    // Ignore the error: the socket may be closed already.
    let _ = socket.shutdown(Shutdown::Both);
}

impl ServerState {
    fn accept(self: &Arc<Self>, listener: &TcpListener) {
        for (number, stream) in (1..).zip(listener.incoming()) {
            if self.is_stopped.load(Ordering::Relaxed) {
                return;
            }
            if let Err(error) = stream.and_then(|stream| self.spawn_client_thread(number, Arc::new(stream))) {
                warn!(Retry, %error, "cannot accept a PostgreSQL client connection");
                self.unauthenticated.lock().remove(&number);
                std::thread::sleep(Duration::from_millis(100));
            }
        }
    }

    fn spawn_client_thread(self: &Arc<Self>, number: u64, stream: Arc<TcpStream>) -> io::Result<()> {
        let mut unauthenticated = self.unauthenticated.lock();
        unauthenticated.insert(number, stream.clone());
        if unauthenticated.len() > self.limits.connections.max(MIN_UNAUTHENTICATED_LIMIT) {
            unauthenticated.pop_first().into_iter().for_each(|(_, oldest)| close(&oldest));
        }
        drop(unauthenticated);

        let shared = self.clone();
        let serve = move || {
            if let Err(error) = shared.serve(number, stream) {
                tracing::debug!(%error, "PostgreSQL client disconnected");
            }
            shared.unauthenticated.lock().remove(&number);
        };
        std::thread::Builder::new()
            .name("postgres-client".into())
            .stack_size(STACK_BYTES)
            .spawn(serve)
            .map(drop)
    }

    fn serve(&self, number: u64, stream: Arc<TcpStream>) -> io::Result<()> {
        let from = stream.peer_addr()?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let socket = Socket { stream: stream.clone(), deadline: Some(Instant::now() + AUTH_TIMEOUT) };

        let mut client = match read_startup(socket, &*self.cluster)? {
            StartupRequest::Client(client) => client,
            StartupRequest::Cancel(key) => {
                self.sessions.clients.cancel(&key);
                return Ok(());
            }
        };

        let id = (number % i32::MAX as u64) as i32;
        let mut key = random_bytes::<8>()?;
        key[..4].copy_from_slice(&id.to_be_bytes());
        let user = client.authenticate(&*self.cluster, from)?;
        self.unauthenticated.lock().remove(&number);
        match user.and_then(|user| self.admit(&client, &user, from, key, stream)) {
            Ok((_registration, session)) => Connection::new(client.wire, session).serve(key),
            Err(rejection) => client.wire.put_error("FATAL", &rejection).and_then(|()| client.wire.send()),
        }
    }

    fn admit(
        &self,
        client: &Client,
        user: &str,
        from: SocketAddr,
        key: CancelKey,
        stream: Arc<TcpStream>,
    ) -> Result<(Registration<'_>, Session)> {
        let id = i32::from_be_bytes([key[0], key[1], key[2], key[3]]);
        let database = client.parameters.get("database").filter(|name| !name.is_empty());
        let interrupt = Interrupt::new(stream, user.to_owned(), self.cluster.clone());
        let state = Arc::new(ClientState::new(id, interrupt, database.map_or(user, String::as_str), from));
        let registration = self.sessions.clients.register(key, state.clone())?;
        let engine = self.cluster.open(user, from)?;
        Ok((registration, Session::new(engine, &client.parameters, state, self.sessions.clone())?))
    }
}
