//! The exchange over in-memory pipes, for deterministic simulations of the data plane.
//!
//! Links, credits, framing and the reader and writer of each connection use the production code. Only the
//! socket and the runtime are replaced: the caller decides when each reader and writer runs.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

use super::Counters;
use super::connection::{self, ConnectionError};
use super::link::Link;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::transport::network::{ChannelId, FrameReceiver, FrameSender, Network};

/// One simulated process's endpoint of the exchange.
pub struct Endpoint {
    address: Arc<str>,
    links: Mutex<HashMap<Arc<str>, Arc<Link>>>,
}

impl Endpoint {
    /// Creates an unconnected endpoint that advertises `address`.
    pub fn new(address: &str) -> Self {
        Self { address: address.into(), links: Mutex::default() }
    }

    fn link(&self, peer: &str) -> Arc<Link> {
        self.links.lock().entry(peer.into()).or_insert_with(|| Link::new(peer.into(), 0)).clone()
    }
}

impl Network for Endpoint {
    fn sender(
        &self,
        channel: ChannelId,
        to: &str,
        capacity: usize,
        producer: Arc<Signal>,
    ) -> Box<dyn FrameSender> {
        self.link(to).sender(channel, capacity, producer)
    }

    fn receiver(
        &self,
        channel: ChannelId,
        from: &str,
        capacity: usize,
        consumer: Arc<Signal>,
    ) -> Box<dyn FrameReceiver> {
        self.link(from).receiver(channel, capacity, consumer)
    }
}

/// The reader or the writer at one end of a connection.
pub struct IoLoop {
    future: Pin<Box<dyn Future<Output = Result<(), ConnectionError>>>>,
    woken: Arc<WakeFlag>,
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl IoLoop {
    fn new(future: impl Future<Output = Result<(), ConnectionError>> + 'static) -> Self {
        Self { future: Box::pin(future), woken: Arc::new(WakeFlag(AtomicBool::new(true))) }
    }

    /// Whether the loop has been woken since its last step.
    pub fn is_runnable(&self) -> bool {
        self.woken.0.load(Ordering::Relaxed)
    }

    /// Runs the reader or writer until it would block.
    ///
    /// # Errors
    /// When the loop has ended, which only a protocol violation causes.
    pub fn step(&mut self) -> Result<(), String> {
        self.woken.0.store(false, Ordering::Relaxed);
        match self.future.as_mut().poll(&mut Context::from_waker(&Waker::from(self.woken.clone()))) {
            Poll::Pending => Ok(()),
            Poll::Ready(result) => Err(result.err().unwrap_or(ConnectionError::Closed).to_string()),
        }
    }
}

/// Connects two processes by a pipe that buffers `socket_bytes` in each direction. Returns both readers and
/// both writers.
pub fn connect(a: &Endpoint, b: &Endpoint, socket_bytes: usize) -> Vec<IoLoop> {
    let (socket_a, socket_b) = tokio::io::duplex(socket_bytes);
    let ends = [(a.link(&b.address), socket_a), (b.link(&a.address), socket_b)];
    let loops = ends.into_iter().flat_map(|(link, socket)| {
        let (input, output) = tokio::io::split(socket);
        let writer = link.clone();
        [
            IoLoop::new(async move { connection::read(&link, input, &Counters::default()).await }),
            IoLoop::new(async move { connection::write(&writer, output, &Counters::default()).await }),
        ]
    });
    loops.collect()
}

/// Fails the connection between two processes at both ends. The caller must drop the connection's
/// [`IoLoop`]s.
pub fn disconnect(a: &Endpoint, b: &Endpoint, reason: &str) {
    for (endpoint, peer) in [(a, b), (b, a)] {
        if let Some(link) = endpoint.links.lock().remove(&peer.address) {
            link.fail(reason);
        }
    }
}
