//! Searches the [source histories](super::history) of a job's other processes.
//!
//! Each pair of processes has a request and a response channel in each direction. They are idle until a row
//! fails. A dedicated thread responds, so a search does not wait for a backpressured task.
//!
//! Invariants: each peer has at most one open request. A search that fails costs a letter its position, and
//! never fails the job.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use arrow::buffer::Buffer;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use streamkeeper_diagnostics::warn;

use super::recent_batches::{Candidate, CopiedSource, RecentBatches};
use crate::base::error::{OperatorError, OperatorResult};
use crate::data::arrow_codec::ArrowCodec;
use crate::data::batch::BatchCodec;
use crate::transport::channel::Signal;
use crate::transport::network::{ChannelId, EdgeId, FrameKind, FrameReceiver, FrameSender, Network};

/// How long a search waits for its responses. A peer is then skipped until it has responded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const CHANNEL_CAPACITY_BYTES: usize = 64 << 10;

/// The processes of one deployment. Each is identified by the index of its first slot.
pub(crate) struct PeerSetup<'a> {
    pub(crate) network: &'a dyn Network,
    /// The edge of the requests. The responses use the next index.
    pub(crate) edge: EdgeId,
    pub(crate) chain_id: &'a str,
    pub(crate) own_slot: usize,
    /// The address of each other process.
    pub(crate) addresses: BTreeMap<usize, &'a str>,
    /// The parallelism of each source that has a history, by uid.
    pub(crate) sources: BTreeMap<String, usize>,
}

impl PeerSetup<'_> {
    fn connect(&self, sending_edge: u32, receiving_edge: u32, signal: &Arc<Signal>) -> Vec<Connection> {
        let EdgeId { job, generation, .. } = self.edge;
        let own = self.own_slot as u32;

        let mut connections = Vec::new();
        for (&slot, address) in &self.addresses {
            let to = ChannelId { job, generation, edge: sending_edge, producer: own, consumer: slot as u32 };
            let from = ChannelId { edge: receiving_edge, producer: to.consumer, consumer: own, ..to };
            connections.push(Connection {
                slot,
                sender: self.network.sender(to, address, CHANNEL_CAPACITY_BYTES, Arc::clone(signal)),
                receiver: self.network.receiver(from, address, CHANNEL_CAPACITY_BYTES, Arc::clone(signal)),
                has_open_request: false,
            });
        }
        connections
    }
}

#[derive(Serialize, Deserialize)]
struct Request {
    source_uid: String,
    is_identifying: bool,
    /// The copied columns of the row, as Arrow IPC.
    copy: Vec<u8>,
}

impl Request {
    fn new(source: &CopiedSource, copy: &RecordBatch) -> OperatorResult<Self> {
        let mut parts = Vec::new();
        ArrowCodec::default().encode(copy.clone(), &mut parts)?;
        let copy = parts.iter().flat_map(Buffer::as_slice).copied().collect();
        Ok(Self { source_uid: source.uid.clone(), is_identifying: source.is_identifying, copy })
    }
}

/// `None` if the process does not search the source, or no longer does.
type Response = Option<Vec<Candidate>>;

struct Connection {
    slot: usize,
    sender: Box<dyn FrameSender>,
    receiver: Box<dyn FrameReceiver>,
    has_open_request: bool,
}

impl Connection {
    fn send(&mut self, message: &impl Serialize) -> OperatorResult<()> {
        let bytes = postcard::to_vec(message).map_err(OperatorError::fatal)?;
        self.sender.send(FrameKind::Data, vec![Buffer::from_vec(bytes)])
    }

    fn receive<T: serde::de::DeserializeOwned>(&mut self) -> OperatorResult<Option<T>> {
        let Some((_, frame)) = self.receiver.receive()? else { return Ok(None) };
        postcard::from_bytes(&frame).map(Some).map_err(OperatorError::fatal)
    }

    fn await_response(&mut self, signal: &Signal, deadline: Instant) -> OperatorResult<Vec<Candidate>> {
        loop {
            match self.receive::<Response>()? {
                Some(Some(candidates)) => {
                    self.has_open_request = false;
                    return Ok(candidates);
                }
                Some(None) => return Err(OperatorError::recoverable("a TaskManager has stopped the source")),
                None if Instant::now() < deadline => signal.wait(Some(deadline)),
                None => return Err(OperatorError::recoverable("a TaskManager has not responded")),
            }
        }
    }
}

/// The other processes of a deployment. This process responds to them until the value is dropped.
pub(crate) struct PeerBatches {
    source_parallelisms: BTreeMap<String, usize>,
    connections: Mutex<Vec<Connection>>,
    on_response: Arc<Signal>,
    has_warned: AtomicBool,
    server: Arc<Server>,
}

impl PeerBatches {
    pub(crate) fn start(setup: PeerSetup<'_>) -> std::io::Result<Self> {
        let request_edge = setup.edge.index;
        let response_edge = request_edge + 1;

        let histories =
            setup.sources.keys().map(|uid| (uid.clone(), RecentBatches::shared(setup.chain_id, uid)));
        let server = Arc::new(Server { histories: histories.collect(), ..Server::default() });
        let clients = setup.connect(response_edge, request_edge, &server.signal);
        let running = Arc::clone(&server);
        std::thread::Builder::new().name("row-positions".to_owned()).spawn(move || running.run(clients))?;

        let on_response = Arc::default();
        Ok(Self {
            connections: Mutex::new(setup.connect(request_edge, response_edge, &on_response)),
            source_parallelisms: setup.sources,
            on_response,
            has_warned: AtomicBool::new(false),
            server,
        })
    }

    /// The candidates of all other processes that run the source. `None` if one of them has not responded.
    pub(super) fn candidates(&self, source: &CopiedSource, copy: &RecordBatch) -> Option<Vec<Candidate>> {
        let result = self.search(source, copy);
        if let Err(error) = &result
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            warn!(NoEffect, "cannot find the source position of a dead letter: {error}");
        }
        result.ok()
    }

    fn search(&self, source: &CopiedSource, copy: &RecordBatch) -> OperatorResult<Vec<Candidate>> {
        let request = Request::new(source, copy)?;
        let parallelism = self.source_parallelisms.get(&source.uid).copied().unwrap_or(0);
        let mut connections = self.connections.lock();
        let mut peers = Vec::from_iter(connections.iter_mut().filter(|peer| peer.slot < parallelism));

        // Discard the late responses to a search that has failed.
        for peer in peers.iter_mut().filter(|peer| peer.has_open_request) {
            peer.await_response(&self.on_response, Instant::now())?;
        }
        for peer in &mut peers {
            peer.send(&request)?;
            peer.has_open_request = true;
        }

        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let mut candidates = Vec::new();
        for peer in peers {
            candidates.extend(peer.await_response(&self.on_response, deadline)?);
        }
        Ok(candidates)
    }
}

impl Drop for PeerBatches {
    fn drop(&mut self) {
        self.server.is_stopped.store(true, Ordering::Release);
        self.server.signal.notify();
    }
}

#[derive(Default)]
struct Server {
    histories: BTreeMap<String, Arc<RecentBatches>>,
    signal: Arc<Signal>,
    is_stopped: AtomicBool,
}

impl Server {
    fn run(&self, mut clients: Vec<Connection>) {
        // The client reports a failed connection, so these errors are only logged.
        let log = |error: &OperatorError| tracing::debug!("cannot send source positions: {error}");
        while !self.is_stopped.load(Ordering::Acquire) {
            clients.retain_mut(|client| self.respond(client).inspect_err(log).is_ok());
            self.signal.wait(None);
        }

        // A client does not notice that a channel is closed, and would wait for its timeout.
        for mut client in clients {
            if let Err(error) = client.send(&Response::None) {
                log(&error);
            }
        }
    }

    fn respond(&self, client: &mut Connection) -> OperatorResult<()> {
        while let Some(request) = client.receive::<Request>()? {
            let copy = ArrowCodec::default().decode(Buffer::from_vec(request.copy))?;
            let history = self.histories.get(&request.source_uid);
            client.send(&history.map(|history| history.candidates(&copy, request.is_identifying)))?;
        }
        Ok(())
    }
}
