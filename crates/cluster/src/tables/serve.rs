//! Serves a TaskManager's materialized table shards to readers, with one thread per reader.
//!
//! Invariant: if authentication is enabled, only readers that have the cluster's key get rows.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_cluster_network::table_socket::TableSocket;
use streamkeeper_dataflow::queryable::versions::{Provenance, TableVersion};
use streamkeeper_dataflow::queryable::{Request, ShardChunk, ShardError, ShardQuery, served};
use streamkeeper_zookeeper::block_on;
use tokio::sync::Semaphore;

use super::wire::{Message, ReadKind, TableConnection, VERSION, unexpected};
use crate::cluster_key::{ClusterKey, is_proven};

const MAX_READERS: usize = 2048;

/// The timeout for a reader's authentication, and the timeout for everything later. A reader whose own client
/// is slow may not read for a long time.
const TIMEOUTS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

/// Rows are buffered up to this size, so that a short response is one packet.
const FLUSH_BYTES: usize = 32 << 10;

/// Returns the handler for readers' connections.
pub(crate) fn readers(key: Arc<ClusterKey>) -> impl Fn(TableSocket) -> io::Result<()> + Send + Sync {
    let room = Arc::new(Semaphore::new(MAX_READERS));
    move |socket| {
        let mut wire = TableConnection::new(socket);
        let full =
            |_| io::Error::other(format!("{MAX_READERS} table readers are connected, which is the limit"));
        let (place, key) = (room.clone().try_acquire_owned().map_err(full)?, key.clone());
        let serve = move || {
            if let Err(error) = admit(&mut wire, &key).and_then(|()| answer_all(&mut wire)) {
                tracing::debug!(%error, "a table reader disconnected");
            }
            drop(place);
        };
        std::thread::Builder::new().name("table-server".into()).spawn(serve).map(drop)
    }
}

fn admit(wire: &mut TableConnection, key: &ClusterKey) -> io::Result<()> {
    let mut nonce = [0; 16];
    SystemRandom::new()
        .fill(&mut nonce)
        .map_err(|_| io::Error::other("the system's random number generator failed"))?;
    wire.wait_at_most(TIMEOUTS.0)?;
    wire.put(&Message::Challenge { version: VERSION, nonce })?;
    wire.send()?;
    let Message::Proof(proof) = wire.take()? else {
        return Err(unexpected("the reader did not authenticate"));
    };
    if block_on(key.shown()).is_some_and(|key| !is_proven(&key, &nonce, proof.as_bytes())) {
        block_on(key.doubt());
        let reason = "the reader did not authenticate with the cluster's key";
        tracing::warn!("rejected a request for a table's rows: {reason}");
        wire.put(&Message::End(Err(ShardError::Passing(reason.into()))))?;
        return wire.send().and(Err(unexpected(reason)));
    }
    wire.wait_at_most(TIMEOUTS.1)
}

fn answer_all(wire: &mut TableConnection) -> io::Result<()> {
    loop {
        let (Message::Ask { lineage, subtask, wanted, seen, what }, version) =
            wire.take_extended::<TableVersion>()?
        else {
            return Err(unexpected("unexpected request message"));
        };
        let question = match what {
            ReadKind::Status => ShardQuery::Status,
            ReadKind::Keys => ShardQuery::Keys(wire.take_rows()?),
            ReadKind::All => ShardQuery::All,
            ReadKind::Follow => ShardQuery::Follow,
        };
        let ended =
            answer(wire, &lineage, subtask, &Request { wanted: &wanted, seen, question }, version.as_ref())?;
        wire.put(&Message::End(ended))?;
        wire.send()?;
    }
}

fn answer(
    wire: &mut TableConnection,
    lineage: &str,
    subtask: usize,
    request: &Request<'_>,
    version: Option<&TableVersion>,
) -> io::Result<Result<(), ShardError>> {
    let begun = served(lineage, subtask)
        .and_then(|shard| shard.ask_at(request, version))
        .and_then(|mut answer| Ok((answer.head()?, answer)));
    let (head, answer) = match begun {
        Ok(begun) => begun,
        Err(trouble) => return Ok(Err(trouble)),
    };
    wire.put_extended(&Message::Head(head), answer.details())?;
    if matches!(request.question, ShardQuery::All | ShardQuery::Follow) {
        wire.send()?;
    }
    let mut sent = Ok(());
    let ended = answer.read_versions(&mut |piece, reached| {
        sent = give(wire, piece, reached);
        sent.is_ok()
    });
    sent.map(|()| ended)
}

fn give(wire: &mut TableConnection, piece: ShardChunk, reached: Option<&Provenance>) -> io::Result<()> {
    match piece {
        ShardChunk::Whole => wire.put_extended(&Message::Whole, reached).and_then(|()| wire.send()),
        ShardChunk::Rows(rows) => {
            wire.put(&Message::Rows)?;
            wire.put_rows(&rows)?;
            if wire.unsent_bytes() >= FLUSH_BYTES { wire.send() } else { Ok(()) }
        }
    }
}
