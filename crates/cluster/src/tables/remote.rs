//! The client for a materialized table's shard in another process.
//!
//! Invariant: a connection is reused only after a response was read completely.

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use parking_lot::Mutex;
use rustls::{ClientConnection, StreamOwned};
use streamkeeper_cluster_network::table_socket::{Stream, TableSocket};
use streamkeeper_cluster_network::tls::{InternalTls, server_name};
use streamkeeper_queryable::versions::{Provenance, ShardDetails, TableVersion};
use streamkeeper_queryable::writes::{WriteId, WriteRequest, WriteResponse, WriteSession};
use streamkeeper_queryable::{
    ExpectedSchema, Request, Shard, ShardChunk, ShardError, ShardHeader, ShardQuery, ShardResponse,
};
use streamkeeper_zookeeper::block_on;

use super::wire::{Message, ReadKind, TableConnection, VERSION, protocol_error};
use crate::cluster_key::{ClusterKey, sign_message};

/// The timeout for connecting and for status requests.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for the first request of a write. It is short, because the writer may hold the locks of other tables.
const OPEN_WRITE_TIMEOUT: Duration = Duration::from_secs(4);

/// The timeout for all other requests. A subscriber gets a message every five seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of idle connections per TaskManager.
const MAX_IDLE_CONNECTIONS: usize = 32;

/// A connection that has been idle for this long is not reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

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

    /// Closes the idle connections, and converts `error` to a retryable shard error.
    fn on_io_error(&self, error: &io::Error) -> ShardError {
        // Close the idle connections, because they are probably broken too.
        self.idle.lock().clear();
        let reason = match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "the request timed out".to_owned(),
            io::ErrorKind::UnexpectedEof => "the connection was closed".to_owned(),
            _ => error.to_string(),
        };
        ShardError::Passing(
            format!("cannot reach its rows on the TaskManager at {}: {reason}", self.address).into(),
        )
    }

    fn acquire_connection(&self) -> io::Result<TableConnection> {
        let pooled = self.idle.lock().pop().filter(|(since, _)| since.elapsed() < IDLE_TIMEOUT);
        pooled.map_or_else(|| self.connect(), |(_, connection)| Ok(connection))
    }

    fn release_connection(&self, connection: TableConnection) {
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE_CONNECTIONS {
            idle.push((Instant::now(), connection));
        }
    }

    fn connect(&self) -> io::Result<TableConnection> {
        let mut socket = Err(protocol_error("the host name does not resolve to any address"));
        for address in self.address.to_socket_addrs()? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
        }

        let tls = |internal_tls: &InternalTls| {
            ClientConnection::new(internal_tls.client(), server_name(&self.address)?).map_err(protocol_error)
        };
        let tls = self.credentials.tls.as_ref().map(tls).transpose()?;
        let socket = TableSocket::new(socket?, |socket| -> Box<dyn Stream> {
            match tls {
                Some(tls) => Box::new(StreamOwned::new(tls, socket)),
                None => Box::new(socket),
            }
        })?;
        let mut connection = TableConnection::new(socket);
        connection.set_timeout(CONNECT_TIMEOUT)?;
        connection.write_magic();
        connection.flush()?;

        let Message::Challenge { version: VERSION, nonce } = connection.read_message()? else {
            return Err(protocol_error("the TaskManager uses another protocol version"));
        };
        let proof = block_on(self.credentials.key.for_signing()).map(|key| sign_message(&key, &nonce));
        connection.write_message(&Message::Proof(proof.unwrap_or_default()))?;
        Ok(connection)
    }
}

/// A shard of a materialized table in another process.
pub(super) struct RemoteShard {
    pub(super) peer: Arc<Peer>,
    pub(super) chain_id: String,
    pub(super) subtask: usize,
}

impl Shard for RemoteShard {
    fn open_write(&self, id: WriteId, schema: &ExpectedSchema) -> Result<Box<dyn WriteSession>, ShardError> {
        let open = || {
            let mut connection = self.peer.acquire_connection()?;
            connection.set_timeout(OPEN_WRITE_TIMEOUT)?;
            connection.write_message(&Message::OpenWrite {
                chain_id: self.chain_id.clone(),
                id,
                schema: schema.clone(),
            })?;
            Ok(connection)
        };
        let connection = open().map_err(|error| self.peer.on_io_error(&error))?;
        Ok(Box::new(RemoteWrite { peer: self.peer.clone(), connection: Some(connection), is_new: true }))
    }

    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError> {
        self.ask_at(request, None)
    }

    fn ask_at(
        &self,
        Request { wanted, seen, question }: &Request<'_>,
        version: Option<&TableVersion>,
    ) -> Result<Box<dyn ShardResponse>, ShardError> {
        let ask = || {
            let (what, timeout) = match question {
                ShardQuery::Status => (ReadKind::Status, CONNECT_TIMEOUT),
                ShardQuery::Keys(_) => (ReadKind::Keys, READ_TIMEOUT),
                ShardQuery::All => (ReadKind::All, READ_TIMEOUT),
                ShardQuery::Follow => (ReadKind::Follow, READ_TIMEOUT),
                ShardQuery::Index(query) => (ReadKind::Index(query.clone()), READ_TIMEOUT),
            };
            let mut connection = self.peer.acquire_connection()?;
            connection.set_timeout(timeout)?;

            let ask = Message::Ask {
                chain_id: self.chain_id.clone(),
                subtask: self.subtask,
                wanted: (*wanted).clone(),
                seen: *seen,
                what,
                version: version.cloned(),
            };

            connection.write_message(&ask)?;
            if let ShardQuery::Keys(keys) = question {
                connection.write_rows(keys)?;
            }
            connection.flush().map(|()| connection)
        };
        let connection = ask().map_err(|error| self.peer.on_io_error(&error))?;
        Ok(Box::new(ResponseStream { peer: self.peer.clone(), connection, details: None }))
    }
}

/// A write session on a remote shard, with a dedicated connection.
struct RemoteWrite {
    peer: Arc<Peer>,
    /// The session's connection; `None` after `Close` or an error.
    connection: Option<TableConnection>,
    /// Whether the shard has yet to respond.
    is_new: bool,
}

impl WriteSession for RemoteWrite {
    fn call(
        &mut self,
        request: WriteRequest,
        rows: Option<&RecordBatch>,
    ) -> Result<WriteResponse, ShardError> {
        let mut exchange = || {
            let mut connection =
                self.connection.take().ok_or_else(|| protocol_error("the write has ended"))?;
            connection.write_message(&Message::Write(request.clone()))?;
            rows.map_or(Ok(()), |rows| connection.write_rows(rows))?;
            connection.flush()?;
            let message = connection.read_message()?;
            if std::mem::take(&mut self.is_new) {
                connection.set_timeout(READ_TIMEOUT)?;
            }
            match message {
                Message::Written(response) => Ok((connection, response)),
                Message::End(Err(error)) => Err(protocol_error(error)),
                _ => Err(protocol_error("unexpected response message")),
            }
        };

        let (connection, response) = exchange().map_err(|error| self.peer.on_io_error(&error))?;
        match request {
            WriteRequest::Close => self.peer.release_connection(connection),
            _ => self.connection = Some(connection),
        }
        response
    }
}

/// A remote shard's response to a read request, streamed from the connection.
struct ResponseStream {
    peer: Arc<Peer>,
    connection: TableConnection,
    details: Option<ShardDetails>,
}

impl ShardResponse for ResponseStream {
    fn head(&mut self) -> Result<ShardHeader, ShardError> {
        match self.connection.read_message().map_err(|error| self.peer.on_io_error(&error))? {
            Message::Head(head, details) => {
                self.details = details;
                Ok(head)
            }
            Message::End(Err(error)) => Err(error),
            _ => Err(self.peer.on_io_error(&protocol_error("unexpected response message"))),
        }
    }

    fn read(self: Box<Self>, on_chunk: &mut dyn FnMut(ShardChunk) -> bool) -> Result<(), ShardError> {
        self.read_versions(&mut |chunk, _| on_chunk(chunk))
    }

    fn details(&self) -> Option<&ShardDetails> {
        self.details.as_ref()
    }

    fn read_versions(
        self: Box<Self>,
        on_chunk: &mut dyn FnMut(ShardChunk, Option<&Provenance>) -> bool,
    ) -> Result<(), ShardError> {
        let Self { peer, mut connection, .. } = *self;
        let to_shard_error = |error| peer.on_io_error(&error);
        loop {
            let (chunk, provenance) = match connection.read_message().map_err(to_shard_error)? {
                Message::Rows => (ShardChunk::Rows(connection.read_rows().map_err(to_shard_error)?), None),
                Message::Whole(provenance) => (ShardChunk::Whole, provenance),
                Message::End(result) => {
                    peer.release_connection(connection);
                    return result;
                }
                _ => return Err(to_shard_error(protocol_error("unexpected response message"))),
            };

            if !on_chunk(chunk, provenance.as_ref()) {
                return Ok(());
            }
        }
    }
}
