//! A harness that drives a single edge without a job, for tests and benchmarks of a [`Network`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{EdgeId, Network};
use crate::base::error::{Error, OperatorError, OperatorResult};
use crate::data::batch::Batch;
use crate::data::element::{Control, Element};
use crate::transport::channel::Signal;
use crate::transport::exchange::{EdgeInput, EdgeOutput, EdgeSetup, Exchange, Peer, connect};

/// How long a producer waits for channel capacity.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// An edge, as one of its processes sees it.
pub struct Edge<'a, B> {
    /// The edge's id, which is the same in all processes.
    pub id: EdgeId,
    /// How rows are partitioned.
    pub exchange: Exchange<B>,
    /// The network address of each producer subtask's process, or `None` if the subtask is local.
    pub producers: &'a [Option<&'a str>],
    /// The network address of each consumer subtask's process, or `None` if the subtask is local.
    pub consumers: &'a [Option<&'a str>],
    /// The capacity of each channel, in bytes.
    pub capacity_bytes: usize,
}

/// A producing subtask's end of an edge.
pub struct Producer<B> {
    output: EdgeOutput<B>,
    signal: Arc<Signal>,
}

/// A consuming subtask's end of an edge.
pub struct Consumer<B> {
    channels: EdgeInput<B>,
    signal: Arc<Signal>,
}

/// An edge's producers and consumers by subtask index, with `None` for a subtask in another process.
pub type LocalEdgeEnds<B> = (Vec<Option<Producer<B>>>, Vec<Option<Consumer<B>>>);

impl<B: Batch> Edge<'_, B> {
    /// Creates the local producers and consumers of the edge.
    ///
    /// # Errors
    /// When a producer or consumer does not have the batch type `B`.
    pub fn connect(&self, network: &dyn Network) -> Result<LocalEdgeEnds<B>, Error> {
        let peers = |addresses: &[Option<&str>]| -> Vec<Peer> {
            let peer = |subtask_address: &Option<&str>| match subtask_address {
                Some(address) => Peer::Remote(Arc::from(*address)),
                None => Peer::Local(Arc::default()),
            };
            addresses.iter().map(peer).collect()
        };

        let producers = peers(self.producers);
        let consumers = peers(self.consumers);
        let (outputs, inputs) = connect(
            &self.exchange,
            &EdgeSetup {
                producers: &producers,
                consumers: &consumers,
                consumer_vertex: 0,
                max_parallelism: 128,
                capacity_bytes: self.capacity_bytes,
                buffer_timeout: Duration::from_millis(100),
                may_delay_watermarks: false,
                edge: self.id,
                network: Some(network),
            },
        )?;

        let signals = |peers: Vec<Peer>| {
            peers.into_iter().map(|peer| match peer {
                Peer::Local(signal) => signal,
                Peer::Remote(_) => Arc::default(),
            })
        };
        let type_error = || Error::InvalidJob("an end of an edge has an unexpected type".into());

        let mut ends: LocalEdgeEnds<B> = (Vec::new(), Vec::new());
        for (output, signal) in outputs.into_iter().zip(signals(producers)) {
            let output = output.map(|end| end.downcast::<EdgeOutput<B>>().map_err(|_| type_error()));
            ends.0.push(output.transpose()?.map(|output| Producer { output: *output, signal }));
        }
        for (input, signal) in inputs.into_iter().zip(signals(consumers)) {
            let input = input.map(|end| end.downcast::<EdgeInput<B>>().map_err(|_| type_error()));
            ends.1.push(input.transpose()?.map(|channels| Consumer { channels: *channels, signal }));
        }
        Ok(ends)
    }
}

impl<B: Batch> Producer<B> {
    /// Emits a batch as soon as all channels have room.
    ///
    /// # Errors
    /// When sending fails, or the producer is backpressured for a minute.
    pub fn emit(&mut self, batch: B) -> OperatorResult<()> {
        let deadline = Instant::now() + SEND_TIMEOUT;
        while !self.output.has_room() {
            if Instant::now() >= deadline {
                return Err(OperatorError::recoverable(
                    "timed out after a minute waiting for channel capacity",
                ));
            }
            self.signal.wait(Some(deadline));
        }
        self.output.emit(batch)
    }

    /// Sends a control element to all channels, after all rows.
    ///
    /// # Errors
    /// When sending to a channel fails.
    pub fn broadcast(&mut self, control: &Control) -> OperatorResult<()> {
        self.output.broadcast(control)
    }
}

impl<B: Batch> Consumer<B> {
    /// Waits up to `timeout` for the next element of a channel. On an all-to-all edge, `channel` is the
    /// producer's subtask index.
    ///
    /// # Errors
    /// When the channel fails, or the timeout expires.
    pub fn receive(&mut self, channel: usize, timeout: Duration) -> OperatorResult<Element<B>> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(element) = self.channels[channel].1.receive()? {
                return Ok(element);
            }
            if Instant::now() >= deadline {
                return Err(OperatorError::recoverable(format!(
                    "timed out waiting for an element on channel {channel}"
                )));
            }
            self.signal.wait(Some(deadline));
        }
    }
}
