//! The client for a materialized table's shard in another process.
//!
//! Invariant: a connection is reused only after a response was read completely.

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustls::{ClientConnection, StreamOwned};
use streamkeeper_cluster_network::table_socket::{Stream, TableSocket};
use streamkeeper_dataflow::queryable::versions::{Provenance, ShardDetails, TableVersion};
use streamkeeper_dataflow::queryable::{
    Request, Shard, ShardChunk, ShardError, ShardHeader, ShardQuery, ShardResponse,
};
use streamkeeper_zookeeper::block_on;

use super::wire::{Message, ReadKind, TableConnection, VERSION, unexpected};
use crate::cluster_key::{ClusterKey, prove};
use crate::lock::lock;
use crate::network::tls::{InternalTls, server_name};

/// The timeout for connecting and for status requests, and the timeout for everything else. A subscriber gets
/// a message every five seconds.
const TIMEOUTS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));

/// The maximum number of idle connections per TaskManager, and how long they are kept.
const IDLE_POOL_LIMITS: (usize, Duration) = (32, Duration::from_secs(60));

/// The credentials with which a process authenticates to the cluster's TaskManagers.
#[derive(Clone)]
pub(crate) struct Credentials {
    pub(crate) tls: Option<InternalTls>,
    pub(crate) key: Arc<ClusterKey>,
}

/// A remote TaskManager, with a pool of idle connections.
pub(super) struct Peer {
    address: String,
    credentials: Credentials,
    idle: Mutex<Vec<(Instant, TableConnection)>>,
}

impl Peer {
    /// Creates a client for the TaskManager at this data exchange address.
    pub(super) fn new(address: String, credentials: Credentials) -> Self {
        Self { address, credentials, idle: Mutex::default() }
    }

    fn trouble(&self, error: &io::Error) -> ShardError {
        // The idle connections are probably broken too.
        lock(&self.idle).clear();
        let reason = match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "the request timed out".to_owned(),
            io::ErrorKind::UnexpectedEof => "the connection was closed".to_owned(),
            _ => error.to_string(),
        };
        ShardError::Passing(format!(
            "cannot read its rows from the TaskManager at {}: {reason}",
            self.address
        ))
    }

    fn wire(&self) -> io::Result<TableConnection> {
        let kept = lock(&self.idle).pop().filter(|(since, _)| since.elapsed() < IDLE_POOL_LIMITS.1);
        kept.map_or_else(|| self.connect(), |(_, wire)| Ok(wire))
    }

    fn connect(&self) -> io::Result<TableConnection> {
        let mut socket = Err(unexpected("the host name does not resolve to any address"));
        for address in self.address.to_socket_addrs()? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUTS.0));
        }
        let tls = |sides: &InternalTls| {
            ClientConnection::new(sides.client(), server_name(&self.address)?).map_err(unexpected)
        };
        let tls = self.credentials.tls.as_ref().map(tls).transpose()?;
        let socket = TableSocket::new(socket?, |socket| -> Box<dyn Stream> {
            match tls {
                Some(tls) => Box::new(StreamOwned::new(tls, socket)),
                None => Box::new(socket),
            }
        })?;
        let mut wire = TableConnection::new(socket);
        wire.wait_at_most(TIMEOUTS.0)?;
        wire.put_magic();
        wire.send()?;
        let Message::Challenge { version: VERSION, nonce } = wire.take()? else {
            return Err(unexpected("the TaskManager uses another protocol version"));
        };
        let proof = block_on(self.credentials.key.shown()).map(|key| prove(&key, &nonce));
        wire.put(&Message::Proof(proof.unwrap_or_default()))?;
        Ok(wire)
    }
}

/// A shard of a materialized table in another process.
pub(super) struct RemoteShard {
    pub(super) peer: Arc<Peer>,
    pub(super) lineage: String,
    pub(super) subtask: usize,
}

impl Shard for RemoteShard {
    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError> {
        self.ask_at(request, None)
    }

    fn ask_at(
        &self,
        Request { wanted, seen, question }: &Request<'_>,
        version: Option<&TableVersion>,
    ) -> Result<Box<dyn ShardResponse>, ShardError> {
        let ask = || {
            let (what, patience) = match question {
                ShardQuery::Status => (ReadKind::Status, TIMEOUTS.0),
                ShardQuery::Keys(_) => (ReadKind::Keys, TIMEOUTS.1),
                ShardQuery::All => (ReadKind::All, TIMEOUTS.1),
                ShardQuery::Follow => (ReadKind::Follow, TIMEOUTS.1),
            };
            let mut wire = self.peer.wire()?;
            wire.wait_at_most(patience)?;
            let ask = Message::Ask {
                lineage: self.lineage.clone(),
                subtask: self.subtask,
                wanted: (*wanted).clone(),
                seen: *seen,
                what,
            };
            wire.put_extended(&ask, version)?;
            if let ShardQuery::Keys(keys) = question {
                wire.put_rows(keys)?;
            }
            wire.send().map(|()| wire)
        };
        let wire = ask().map_err(|error| self.peer.trouble(&error))?;
        Ok(Box::new(ResponseStream { peer: self.peer.clone(), wire, details: None }))
    }
}

struct ResponseStream {
    peer: Arc<Peer>,
    wire: TableConnection,
    details: Option<ShardDetails>,
}

impl ShardResponse for ResponseStream {
    fn head(&mut self) -> Result<ShardHeader, ShardError> {
        let message;
        (message, self.details) = self.wire.take_extended().map_err(|error| self.peer.trouble(&error))?;
        match message {
            Message::Head(head) => Ok(head),
            Message::End(Err(trouble)) => Err(trouble),
            _ => Err(self.peer.trouble(&unexpected("unexpected response message"))),
        }
    }

    fn read(self: Box<Self>, each: &mut dyn FnMut(ShardChunk) -> bool) -> Result<(), ShardError> {
        self.read_versions(&mut |chunk, _| each(chunk))
    }

    fn details(&self) -> Option<&ShardDetails> {
        self.details.as_ref()
    }

    fn read_versions(
        self: Box<Self>,
        each: &mut dyn FnMut(ShardChunk, Option<&Provenance>) -> bool,
    ) -> Result<(), ShardError> {
        let Self { peer, mut wire, .. } = *self;
        let broken = |error| peer.trouble(&error);
        loop {
            let (message, reached) = wire.take_extended::<Provenance>().map_err(broken)?;
            let piece = match message {
                Message::Rows => ShardChunk::Rows(wire.take_rows().map_err(broken)?),
                Message::Whole => ShardChunk::Whole,
                Message::End(ended) => {
                    let mut idle = lock(&peer.idle);
                    if idle.len() < IDLE_POOL_LIMITS.0 {
                        idle.push((Instant::now(), wire));
                    }
                    return ended;
                }
                _ => return Err(broken(unexpected("unexpected response message"))),
            };
            if !each(piece, reached.as_ref()) {
                return Ok(());
            }
        }
    }
}
