//! The TCP listener: runs one thread per client, and enforces the connection limit.
//!
//! Invariant: unauthenticated connections do not count against the limit for authenticated ones. When there
//! are too many of them, the oldest is closed.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::connection::Connection;
use crate::engine::Cluster;
use crate::error::{Result, error};
use crate::lock;
use crate::login::{Client, StartupRequest, greet, random};
use crate::query::Interrupt;
use crate::query_limit::QueryLimiter;
use crate::session::Session;
use crate::wire::Socket;

/// The authentication timeout, and the timeout for a write to the client to make progress.
const AUTH_AND_WRITE_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(600));

/// Lower bound on the limit for unauthenticated connections, which otherwise equals the connection limit.
const MIN_UNAUTHENTICATED_LIMIT: usize = 128;

/// Stack size of a connection thread. Syntax trees are built on other threads.
const STACK_BYTES: usize = 512 << 10;

/// Limits on concurrent connections and queries.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// `sql.postgres.max-connections`.
    pub connections: usize,
    /// `sql.postgres.max-queries`.
    pub queries: usize,
}

struct ServerState {
    cluster: Arc<dyn Cluster>,
    limits: Limits,
    places: Arc<QueryLimiter>,
    /// By their numbers, which count up.
    arriving: Mutex<BTreeMap<u64, Arc<TcpStream>>>,
    /// By the id and the secret with which their statements are cancelled.
    clients: Mutex<BTreeMap<[u8; 8], Arc<Interrupt>>>,
    has_ended: AtomicBool,
}

/// A running server. Dropping it closes its connections.
pub struct Server {
    address: SocketAddr,
    shared: Arc<ServerState>,
}

impl Server {
    /// Serves a cluster.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub fn start(listener: TcpListener, cluster: Arc<dyn Cluster>, limits: Limits) -> io::Result<Self> {
        let (address, places) = (listener.local_addr()?, Arc::new(QueryLimiter::new(limits.queries)));
        let shared = Arc::new(ServerState {
            cluster,
            limits,
            places,
            arriving: Mutex::default(),
            clients: Mutex::default(),
            has_ended: false.into(),
        });
        let accepting = shared.clone();
        std::thread::Builder::new().name("postgres".into()).spawn(move || accepting.accept(&listener))?;
        Ok(Self { address, shared })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.has_ended.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts.
        drop(TcpStream::connect_timeout(&self.address, Duration::from_secs(1)));
        lock(&self.shared.arriving).values().for_each(|socket| close(socket));
        lock(&self.shared.clients).values().for_each(|client| close(&client.socket));
    }
}

fn close(socket: &TcpStream) {
    // It may be closed already.
    let _ = socket.shutdown(Shutdown::Both);
}

/// Registers an authenticated client until dropped, however its thread ends.
struct ClientRegistration<'a>(&'a ServerState, [u8; 8]);

impl Drop for ClientRegistration<'_> {
    fn drop(&mut self) {
        lock(&self.0.clients).remove(&self.1);
    }
}

impl ServerState {
    fn accept(self: &Arc<Self>, listener: &TcpListener) {
        for (number, stream) in (1..).zip(listener.incoming()) {
            if self.has_ended.load(Ordering::Relaxed) {
                return;
            }
            if let Err(error) = stream.and_then(|stream| self.welcome(number, Arc::new(stream))) {
                tracing::warn!(%error, "cannot accept a PostgreSQL client connection");
                lock(&self.arriving).remove(&number);
                std::thread::sleep(Duration::from_millis(100));
            }
        }
    }

    fn welcome(self: &Arc<Self>, number: u64, stream: Arc<TcpStream>) -> io::Result<()> {
        let mut arriving = lock(&self.arriving);
        arriving.insert(number, stream.clone());
        if arriving.len() > self.limits.connections.max(MIN_UNAUTHENTICATED_LIMIT) {
            arriving.pop_first().into_iter().for_each(|(_, oldest)| close(&oldest));
        }
        drop(arriving);
        let shared = self.clone();
        let serve = move || {
            if let Err(error) = shared.serve(number, stream) {
                tracing::debug!(%error, "PostgreSQL client disconnected");
            }
            lock(&shared.arriving).remove(&number);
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
        stream.set_write_timeout(Some(AUTH_AND_WRITE_TIMEOUTS.1))?;
        let socket =
            Socket { stream: stream.clone(), deadline: Some(Instant::now() + AUTH_AND_WRITE_TIMEOUTS.0) };
        let mut client = match greet(socket, &*self.cluster)? {
            StartupRequest::Client(client) => client,
            StartupRequest::Cancel(key) => {
                lock(&self.clients).get(&key).into_iter().for_each(|client| client.cancel());
                return Ok(());
            }
        };
        let (id, mut key) = ((number % i32::MAX as u64) as i32, random::<8>()?);
        key[..4].copy_from_slice(&id.to_be_bytes());
        let user = client.log_in(&*self.cluster, from)?;
        lock(&self.arriving).remove(&number);
        match user.and_then(|user| self.admit(&client, &user, from, key, Arc::new(Interrupt::new(stream)))) {
            Ok((_place, session)) => Connection::new(client.wire, session).serve(key),
            Err(refusal) => client.wire.put_error("FATAL", &refusal).and_then(|()| client.wire.send()),
        }
    }

    fn admit(
        &self,
        client: &Client,
        user: &str,
        from: SocketAddr,
        key: [u8; 8],
        interrupt: Arc<Interrupt>,
    ) -> Result<(ClientRegistration<'_>, Session)> {
        let mut clients = lock(&self.clients);
        if clients.len() >= self.limits.connections {
            return Err(error(
                "53300",
                format!(
                    "sorry, too many clients already: sql.postgres.max-connections is {}",
                    self.limits.connections
                ),
            ));
        }
        clients.insert(key, interrupt.clone());
        drop(clients);
        let (place, id) =
            (ClientRegistration(self, key), i32::from_be_bytes([key[0], key[1], key[2], key[3]]));
        let engine = self.cluster.open(user, from)?;
        Ok((place, Session::new(engine, user, id, &client.parameters, interrupt, self.places.clone())?))
    }
}
