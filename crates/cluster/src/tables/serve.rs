//! Serves a TaskManager's materialized table shards to readers and writers, with one thread for each.
//!
//! Invariant: if authentication is enabled, only readers that have the cluster's key get rows.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_cluster_network::table_socket::TableSocket;
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::versions::{Provenance, TableVersion};
use streamkeeper_queryable::writes::{WriteRequest, WriteSession};
use streamkeeper_queryable::{Request, ShardChunk, ShardError, ShardQuery, served};
use streamkeeper_zookeeper::block_on;
use tokio::sync::Semaphore;

use super::wire::{Message, ReadKind, TableConnection, VERSION, protocol_error};
use crate::cluster_key::{ClusterKey, verify_signature};

const MAX_READERS: usize = 2048;

const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout after authentication. It is long because a reader stops reading while its own client is slow.
const IO_TIMEOUT: Duration = Duration::from_secs(600);

/// Rows are buffered up to this size, so that a short response is one packet.
const FLUSH_BYTES: usize = 32 << 10;

/// Returns the handler for readers' connections.
pub(crate) fn reader_handler(key: Arc<ClusterKey>) -> impl Fn(TableSocket) -> io::Result<()> + Send + Sync {
    let permits = Arc::new(Semaphore::new(MAX_READERS));
    move |socket| {
        let mut connection = TableConnection::new(socket);
        let limit_error =
            |_| io::Error::other(format!("{MAX_READERS} table readers are connected, which is the limit"));
        let permit = permits.clone().try_acquire_owned().map_err(limit_error)?;
        let key = key.clone();
        let serve = move || {
            if let Err(error) =
                authenticate(&mut connection, &key).and_then(|()| serve_requests(&mut connection))
            {
                tracing::debug!(%error, "a table reader disconnected");
            }
            drop(permit);
        };
        std::thread::Builder::new().name("table-server".into()).spawn(serve).map(drop)
    }
}

fn authenticate(connection: &mut TableConnection, key: &ClusterKey) -> io::Result<()> {
    let mut nonce = [0; 16];
    SystemRandom::new()
        .fill(&mut nonce)
        .map_err(|_| io::Error::other("the system's random number generator failed"))?;

    connection.set_timeout(AUTHENTICATION_TIMEOUT)?;
    connection.write_message(&Message::Challenge { version: VERSION, nonce })?;
    connection.flush()?;
    let Message::Proof(proof) = connection.read_message()? else {
        return Err(protocol_error("the reader did not authenticate"));
    };

    if block_on(key.for_signing()).is_some_and(|key| !verify_signature(&key, &nonce, proof.as_bytes())) {
        block_on(key.mark_suspect());
        let reason = "the reader did not authenticate with the cluster's key";
        warn!(NoEffect, "rejected a request for a table's rows: {reason}");
        connection.write_message(&Message::End(Err(ShardError::Passing(reason.into()))))?;
        return connection.flush().and(Err(protocol_error(reason)));
    }
    connection.set_timeout(IO_TIMEOUT)
}

fn serve_requests(connection: &mut TableConnection) -> io::Result<()> {
    loop {
        let message = connection.read_message()?;
        if let Message::OpenWrite { chain_id, id, schema } = message {
            serve_write(connection, served(&chain_id, 0).and_then(|shard| shard.open_write(id, &schema)))?;
            continue;
        }
        let Message::Ask { chain_id, subtask, wanted, seen, what, version } = message else {
            return Err(protocol_error("unexpected request message"));
        };

        let question = match what {
            ReadKind::Status => ShardQuery::Status,
            ReadKind::Keys => ShardQuery::Keys(connection.read_rows()?),
            ReadKind::All => ShardQuery::All,
            ReadKind::Follow => ShardQuery::Follow,
            ReadKind::Index(query) => ShardQuery::Index(query),
        };
        let result = serve_request(
            connection,
            &chain_id,
            subtask,
            &Request { wanted: &wanted, seen, question },
            version.as_ref(),
        )?;
        connection.write_message(&Message::End(result))?;
        connection.flush()?;
    }
}

/// Serves the requests of a write until `Close`. A broken connection drops the session, which releases its
/// lock.
fn serve_write(
    connection: &mut TableConnection,
    mut session: Result<Box<dyn WriteSession>, ShardError>,
) -> io::Result<()> {
    loop {
        let Message::Write(request) = connection.read_message()? else {
            return Err(protocol_error("unexpected message within a write"));
        };
        let rows =
            if matches!(request, WriteRequest::Stage(_)) { Some(connection.read_rows()?) } else { None };

        let response = session
            .as_mut()
            .map_err(|error| error.clone())
            .and_then(|session| session.call(request.clone(), rows.as_ref()));
        connection.write_message(&Message::Written(response))?;
        connection.flush()?;
        if request == WriteRequest::Close {
            return Ok(());
        }
    }
}

fn serve_request(
    connection: &mut TableConnection,
    chain_id: &str,
    subtask: usize,
    request: &Request<'_>,
    version: Option<&TableVersion>,
) -> io::Result<Result<(), ShardError>> {
    let started = served(chain_id, subtask)
        .and_then(|shard| shard.ask_at(request, version))
        .and_then(|mut response| Ok((response.head()?, response)));
    let (head, response) = match started {
        Ok(started) => started,
        Err(error) => return Ok(Err(error)),
    };

    connection.write_message(&Message::Head(head, response.details().cloned()))?;
    if matches!(request.question, ShardQuery::All | ShardQuery::Follow) {
        connection.flush()?;
    }

    let mut sent = Ok(());
    let result = response.read_versions(&mut |chunk, provenance| {
        sent = write_chunk(connection, chunk, provenance);
        sent.is_ok()
    });
    sent.map(|()| result)
}

fn write_chunk(
    connection: &mut TableConnection,
    chunk: ShardChunk,
    provenance: Option<&Provenance>,
) -> io::Result<()> {
    match chunk {
        ShardChunk::Whole => {
            connection.write_message(&Message::Whole(provenance.cloned())).and_then(|()| connection.flush())
        }
        ShardChunk::Rows(rows) => {
            connection.write_message(&Message::Rows)?;
            connection.write_rows(&rows)?;
            if connection.unsent_bytes() >= FLUSH_BYTES { connection.flush() } else { Ok(()) }
        }
    }
}
