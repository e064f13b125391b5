//! Partitions the rows of a producer's subtasks among the consumer's subtasks, and implements one subtask's
//! end of such an edge.
//!
//! Small batches are coalesced. Invariant: a watermark, barrier, idleness or end marker reaches a channel
//! only after every row that was emitted before it, and before every row that is emitted after it.
//!
//! An edge with many channels per producer (a *wide* edge) also coalesces watermarks, or their number would
//! grow with the square of the parallelism. A channel without rows then gets only the latest watermark, once
//! per buffer timeout.

use std::any::Any;
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::channel::{Receiver, Sender, Signal, in_memory};
use super::network::remote::{RemoteReceiver, RemoteSender};
use super::network::{ChannelId, EdgeId, Network};
use crate::base::error::{Error, OperatorResult};
use crate::base::ids::{Subtask, VertexId};
use crate::base::monotonic;
use crate::base::time::{MAX_WATERMARK, Timestamp};
use crate::data::batch::Batch;
use crate::data::element::{Control, Element};
use crate::data::key_group::{KeySelector, key_group, subtask_of};

/// A channel is flushed once it has this many pending rows.
const COALESCE_ROWS: usize = 1024;
/// Partitioning has a fixed cost per channel, so batches are first coalesced to this many rows per channel,
/// up to [`MAX_PARTITION_ROWS`] in all.
const PARTITION_ROWS_PER_CHANNEL: usize = 128;
const MAX_PARTITION_ROWS: usize = 8192;
/// An edge is wide if each producer has at least this many channels.
const WIDE_EDGE_CHANNELS: usize = 8;

/// Assigns each row to one of the consumer's subtasks.
pub trait Partitioner<B>: Send + Sync {
    /// Replaces `targets` by one subtask (`< parallelism`) per row of `batch`.
    ///
    /// # Errors
    /// When a row cannot be assigned.
    fn partition(&self, batch: &B, parallelism: usize, targets: &mut Vec<u32>) -> OperatorResult<()>;
}

/// How the rows of a producer's subtasks are distributed among the consumer's subtasks. The names are
/// Flink's.
pub enum Exchange<B> {
    /// Subtask i to subtask i; both have the same parallelism.
    Forward,
    /// Batches are distributed round-robin.
    Rebalance,
    /// Like `Rebalance`, but each producer is connected to a subset of the consumers only.
    Rescale,
    /// Every row goes to every consumer.
    Broadcast,
    /// Each row goes to the subtask that owns its key group.
    Hash(Arc<dyn KeySelector<B>>),
    /// Each row goes to the subtask that the partitioner selects.
    Custom(Arc<dyn Partitioner<B>>),
}

impl<B> Clone for Exchange<B> {
    fn clone(&self) -> Self {
        match self {
            Self::Forward => Self::Forward,
            Self::Rebalance => Self::Rebalance,
            Self::Rescale => Self::Rescale,
            Self::Broadcast => Self::Broadcast,
            Self::Hash(keys) => Self::Hash(keys.clone()),
            Self::Custom(partitioner) => Self::Custom(partitioner.clone()),
        }
    }
}

impl<B> Exchange<B> {
    /// The name of this exchange in Flink's job graph.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Forward => "FORWARD",
            Self::Rebalance => "REBALANCE",
            Self::Rescale => "RESCALE",
            Self::Broadcast => "BROADCAST",
            Self::Hash(_) => "HASH",
            Self::Custom(_) => "CUSTOM",
        }
    }

    /// Whether there is a channel from subtask `producer` of `producers` to subtask `consumer` of
    /// `consumers`.
    fn connects(&self, (producer, producers): (usize, usize), (consumer, consumers): (usize, usize)) -> bool {
        match self {
            Self::Forward => producer == consumer,
            Self::Rescale if producers <= consumers => consumer * producers / consumers == producer,
            Self::Rescale => producer * consumers / producers == consumer,
            _ => true,
        }
    }
}

/// Where the other end of a channel is.
#[derive(Clone)]
pub(crate) enum Peer {
    /// In this process, with the signal that wakes its task.
    Local(Arc<Signal>),
    /// In the process whose exchange listens at this address (`host:port`).
    Remote(Arc<str>),
}

/// The parameters for creating an edge's channels, including the locations of its producer and consumer
/// subtasks.
pub(crate) struct EdgeSetup<'a> {
    pub(crate) producers: &'a [Peer],
    pub(crate) consumers: &'a [Peer],
    pub(crate) consumer_vertex: VertexId,
    pub(crate) max_parallelism: u16,
    pub(crate) capacity_bytes: usize,
    pub(crate) buffer_timeout: Duration,
    /// Whether watermarks may be coalesced. False if any [input gate](crate::processing::gate) of the job reads in
    /// watermark order, because such a gate relies on prompt watermarks.
    pub(crate) may_delay_watermarks: bool,
    pub(crate) edge: EdgeId,
    /// The connection to other processes. Only needed if a peer is remote.
    pub(crate) network: Option<&'a dyn Network>,
}

impl EdgeSetup<'_> {
    fn channel(&self, producer: usize, consumer: usize) -> ChannelId {
        let EdgeId { job, generation, index } = self.edge;
        ChannelId { job, generation, edge: index, producer: producer as u32, consumer: consumer as u32 }
    }

    fn network(&self) -> Result<&dyn Network, Error> {
        self.network.ok_or_else(|| {
            Error::InvalidJob("a task is placed in another process, but this one has no network".into())
        })
    }
}

/// A type-erased end of an edge; `None` if the subtask is in another process.
pub(crate) type EdgeEnd = Option<Box<dyn Any + Send>>;

/// One consumer's end of an edge: its channels, each with the index of the producing subtask.
pub(crate) type EdgeInput<B> = Vec<(usize, Box<dyn Receiver<B>>)>;

/// The ends of an edge: an [`EdgeOutput`] per producer, an [`EdgeInput`] per consumer.
pub(crate) type EdgeEnds = (Vec<EdgeEnd>, Vec<EdgeEnd>);

/// Creates this process's ends of the channels of an edge that carries batches of type `B`.
///
/// # Errors
/// When a subtask is in another process and there is no network.
pub(crate) fn connect<B: Batch>(exchange: &Exchange<B>, setup: &EdgeSetup<'_>) -> Result<EdgeEnds, Error> {
    let producers = setup.producers.len();
    let consumers = setup.consumers.len();
    let owner = |group| subtask_of(group, consumers, setup.max_parallelism) as u32;
    let owners: Arc<[u32]> = (0..setup.max_parallelism).map(owner).collect();

    let mut receivers: Vec<EdgeInput<B>> = setup.consumers.iter().map(|_| Vec::new()).collect();
    let mut outputs: Vec<EdgeEnd> = Vec::new();
    for (p, producer) in setup.producers.iter().enumerate() {
        let mut channels = Vec::new();
        for (c, consumer) in setup.consumers.iter().enumerate() {
            if !exchange.connects((p, producers), (c, consumers)) {
                continue;
            }
            let channel = setup.channel(p, c);
            let capacity = setup.capacity_bytes;
            let sender: Box<dyn Sender<B>> = match (producer, consumer) {
                (Peer::Local(producer), Peer::Local(consumer)) => {
                    let (sender, receiver) = in_memory(capacity, producer.clone(), consumer.clone());
                    receivers[c].push((p, receiver));
                    sender
                }
                (Peer::Local(producer), Peer::Remote(to)) => {
                    let frames = setup.network()?.sender(channel, to, capacity, producer.clone());
                    Box::new(RemoteSender::<B>::new(frames))
                }
                (Peer::Remote(from), Peer::Local(consumer)) => {
                    let frames = setup.network()?.receiver(channel, from, capacity, consumer.clone());
                    receivers[c].push((p, Box::new(RemoteReceiver::<B>::new(frames, from.clone()))));
                    continue;
                }
                (Peer::Remote(_), Peer::Remote(_)) => continue,
            };
            let consumer = (setup.consumer_vertex, c);
            channels.push(PendingChannel {
                sender,
                consumer,
                pending: Vec::new(),
                rows: 0,
                watermark: None,
                had_room: Cell::new(false),
            });
        }

        if matches!(producer, Peer::Remote(_)) {
            outputs.push(None);
            continue;
        }
        outputs.push(Some(Box::new(EdgeOutput {
            exchange: exchange.clone(),
            next_channel: p % channels.len().max(1),
            delays_watermarks: setup.may_delay_watermarks && channels.len() >= WIDE_EDGE_CHANNELS,
            watermark_sent_at: None,
            channels,
            unpartitioned: Vec::new(),
            unpartitioned_rows: 0,
            key_group_owners: owners.clone(),
            buffer_timeout: setup.buffer_timeout,
            pending_since: None,
            hashes: Vec::new(),
            targets: Vec::new(),
        })));
    }

    let input_end = |(consumer, receivers): (&Peer, EdgeInput<B>)| -> EdgeEnd {
        matches!(consumer, Peer::Local(_)).then(|| Box::new(receivers) as Box<dyn Any + Send>)
    };
    Ok((outputs, setup.consumers.iter().zip(receivers).map(input_end).collect()))
}

struct PendingChannel<B> {
    sender: Box<dyn Sender<B>>,
    consumer: Subtask,
    pending: Vec<B>,
    rows: usize,
    /// A delayed watermark. While it is set, the channel has no pending rows.
    watermark: Option<Timestamp>,
    /// Caches that the channel had capacity and nothing was sent since. This saves a lock per channel and
    /// step.
    had_room: Cell<bool>,
}

impl<B: Batch> PendingChannel<B> {
    fn send(&mut self, element: Element<B>) -> OperatorResult<()> {
        self.had_room.set(false);
        self.sender.send(element)
    }

    fn has_room(&self) -> bool {
        self.had_room.set(self.had_room.get() || self.sender.has_room());
        self.had_room.get()
    }

    fn flush(&mut self) -> OperatorResult<()> {
        if !self.pending.is_empty() {
            let batch = B::concat(std::mem::take(&mut self.pending))?;
            self.rows = 0;
            self.send(Element::Batch(batch))?;
        }
        self.flush_watermark()
    }

    fn flush_watermark(&mut self) -> OperatorResult<()> {
        let watermark = self.watermark.take();
        watermark.map_or(Ok(()), |watermark| self.send(Element::Control(Control::Watermark(watermark))))
    }

    fn add(&mut self, batch: B) -> OperatorResult<()> {
        // Send the pending watermark first, because it determines which of these rows are late.
        self.flush_watermark()?;
        let rows = batch.num_rows();
        if self.pending.is_empty() && rows >= COALESCE_ROWS {
            return self.send(Element::Batch(batch));
        }
        self.rows += rows;
        self.pending.push(batch);
        if self.rows >= COALESCE_ROWS { self.flush() } else { Ok(()) }
    }
}

/// One producer's end of an edge.
pub(crate) struct EdgeOutput<B> {
    exchange: Exchange<B>,
    channels: Vec<PendingChannel<B>>,
    /// The batches of a hash exchange that wait to be partitioned together.
    unpartitioned: Vec<B>,
    unpartitioned_rows: usize,
    delays_watermarks: bool,
    /// When every channel last received a watermark.
    watermark_sent_at: Option<Instant>,
    next_channel: usize,
    /// The subtask that owns each key group.
    key_group_owners: Arc<[u32]>,
    buffer_timeout: Duration,
    pending_since: Option<Instant>,
    hashes: Vec<u64>,
    targets: Vec<u32>,
}

impl<B: Batch> EdgeOutput<B> {
    pub(crate) fn emit(&mut self, batch: B) -> OperatorResult<()> {
        let parallelism = self.channels.len();
        match &self.exchange {
            Exchange::Broadcast => {
                for channel in &mut self.channels {
                    channel.add(batch.clone())?;
                }
            }
            Exchange::Forward => self.channels[0].add(batch)?,
            Exchange::Rebalance | Exchange::Rescale => {
                self.next_channel = (self.next_channel + 1) % parallelism;
                self.channels[self.next_channel].add(batch)?;
            }
            Exchange::Hash(_) | Exchange::Custom(_) if parallelism == 1 => self.channels[0].add(batch)?,
            Exchange::Hash(_) => {
                let min_rows = MAX_PARTITION_ROWS.min(parallelism * PARTITION_ROWS_PER_CHANNEL);
                if batch.num_rows() >= min_rows {
                    // Partition the buffered rows first, to avoid copying a large batch just to coalesce it
                    // with a few rows.
                    self.partition_by_key()?;
                }
                self.unpartitioned_rows += batch.num_rows();
                self.unpartitioned.push(batch);
                if self.unpartitioned_rows >= min_rows {
                    self.partition_by_key()?;
                }
            }
            Exchange::Custom(partitioner) => {
                partitioner.partition(&batch, parallelism, &mut self.targets)?;
                self.send_to_targets(batch)?;
            }
        }
        if self.pending_since.is_none() {
            self.pending_since = Some(monotonic::now());
        }
        Ok(())
    }

    fn partition_by_key(&mut self) -> OperatorResult<()> {
        let (Exchange::Hash(keys), false) = (&self.exchange, self.unpartitioned.is_empty()) else {
            return Ok(());
        };
        let batch = B::concat(std::mem::take(&mut self.unpartitioned))?;
        self.unpartitioned_rows = 0;

        keys.hash(&batch, &mut self.hashes)?;
        let owners = &self.key_group_owners;
        self.targets.clear();
        let target = |hash: &u64| owners[usize::from(key_group(*hash, owners.len() as u16))];
        self.targets.extend(self.hashes.iter().map(target));
        self.send_to_targets(batch)
    }

    /// Sends row `i` to the consumer `self.targets[i]`.
    fn send_to_targets(&mut self, batch: B) -> OperatorResult<()> {
        let parts = batch.partition(&self.targets, self.channels.len());
        for (channel, part) in self.channels.iter_mut().zip(parts) {
            if let Some(part) = part {
                channel.add(part)?;
            }
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self) -> OperatorResult<()> {
        if self.pending_since.take().is_some() {
            self.partition_by_key()?;
            if self.channels.iter().any(|channel| channel.watermark.is_some()) {
                self.watermark_sent_at = Some(monotonic::now());
            }
            self.channels.iter_mut().try_for_each(PendingChannel::flush)?;
        }
        Ok(())
    }

    /// When pending rows and watermarks must be sent at the latest.
    pub(crate) fn flush_deadline(&self) -> Option<Instant> {
        Some(self.pending_since? + self.buffer_timeout)
    }

    pub(crate) fn has_room(&self) -> bool {
        self.channels.iter().all(PendingChannel::has_room)
    }

    pub(crate) fn block_until_empty(&mut self) {
        for channel in &mut self.channels {
            channel.had_room.set(false);
            channel.sender.block_until_empty();
        }
    }

    /// The consumers whose channels have no room.
    pub(crate) fn full_channels(&self) -> impl Iterator<Item = Subtask> {
        self.channels.iter().filter(|channel| !channel.has_room()).map(|channel| channel.consumer)
    }

    /// Fails if the connection of any channel is lost.
    pub(crate) fn check_connections(&self) -> OperatorResult<()> {
        self.channels.iter().try_for_each(|channel| channel.sender.check_connection())
    }

    /// Sends a control element to every channel, after all pending rows.
    pub(crate) fn broadcast(&mut self, control: &Control) -> OperatorResult<()> {
        if let Control::Watermark(watermark) = *control
            && watermark < MAX_WATERMARK
            && self.delays_watermarks
        {
            return self.coalesce_watermark(watermark);
        }
        self.flush()?;
        let control = || Element::Control(control.clone());
        self.channels.iter_mut().try_for_each(|channel| channel.send(control()))
    }

    /// Sends a watermark to the channels with pending rows. The other channels receive at most one watermark
    /// per buffer timeout.
    fn coalesce_watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        self.partition_by_key()?;
        let now = monotonic::now();
        let recently_sent_at = self.watermark_sent_at.filter(|sent_at| now < *sent_at + self.buffer_timeout);
        (self.pending_since, self.watermark_sent_at) = (recently_sent_at, recently_sent_at.or(Some(now)));
        for channel in &mut self.channels {
            channel.watermark = Some(watermark);
            if recently_sent_at.is_none() || !channel.pending.is_empty() {
                channel.flush()?;
            }
        }
        Ok(())
    }
}

/// Creates the channels of one edge.
pub(crate) type MakeEdge = Arc<dyn Fn(EdgeSetup<'_>) -> Result<EdgeEnds, Error> + Send + Sync>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::batch::Records;

    const TIMEOUT: Duration = Duration::from_millis(100);

    /// A key selector that uses each value as its own hash.
    struct ByValue;

    impl KeySelector<Records<u64>> for ByValue {
        fn hash(&self, batch: &Records<u64>, hashes: &mut Vec<u64>) -> OperatorResult<()> {
            hashes.clone_from(&batch.values);
            Ok(())
        }
    }

    /// The input that a consumer has received: each row with its preceding watermark, and the latest
    /// watermark.
    #[derive(Debug, Default, Clone, PartialEq)]
    struct Received {
        rows: Vec<(u64, Timestamp)>,
        watermark: Timestamp,
    }

    /// One producer with a hash exchange, and its consumers.
    struct Shuffle {
        output: Box<EdgeOutput<Records<u64>>>,
        inputs: Vec<EdgeInput<Records<u64>>>,
        received: Vec<Received>,
        watermarks: usize,
    }

    impl Shuffle {
        fn new(consumers: usize) -> Self {
            let peers = vec![Peer::Local(Arc::default()); consumers];
            let setup = EdgeSetup {
                producers: &peers[..1],
                consumers: &peers,
                consumer_vertex: 1,
                max_parallelism: 128,
                capacity_bytes: 1 << 20,
                buffer_timeout: TIMEOUT,
                may_delay_watermarks: true,
                edge: EdgeId { job: [0; 16], generation: 0, index: 0 },
                network: None,
            };
            let (mut outputs, inputs) = connect(&Exchange::Hash(Arc::new(ByValue)), &setup).unwrap();
            Self {
                output: outputs.remove(0).unwrap().downcast().unwrap(),
                inputs: inputs.into_iter().map(|input| *input.unwrap().downcast().unwrap()).collect(),
                received: vec![Received::default(); consumers],
                watermarks: 0,
            }
        }

        /// Flushes if that is due, as a task does, and reads all channels.
        fn advance_to(&mut self, now: Instant) {
            monotonic::simulate(Some(now));
            if self.output.flush_deadline().is_some_and(|at| at <= now) {
                self.output.flush().unwrap();
            }
            for (input, received) in self.inputs.iter_mut().zip(&mut self.received) {
                while let Some(element) = input[0].1.receive().unwrap() {
                    match element {
                        Element::Batch(batch) => {
                            received.rows.extend(batch.values.iter().map(|row| (*row, received.watermark)));
                        }
                        Element::Control(Control::Watermark(watermark)) => {
                            received.watermark = watermark;
                            self.watermarks += 1;
                        }
                        Element::Control(_) => {}
                    }
                }
            }
        }
    }

    #[test]
    fn coalescing_preserves_row_and_watermark_order_and_flushes_at_the_buffer_timeout() {
        for seed in 0..30u64 {
            let mut state = seed;
            let mut random = move || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                state.rotate_left(32)
            };
            let consumers = [2, 8, 32][seed as usize % 3];
            let mut shuffle = Shuffle::new(consumers);
            let mut now = Instant::now();
            let mut expected = vec![Received::default(); consumers];
            for step in 1..=120 {
                shuffle.advance_to(now);
                match random() % 16 {
                    0..7 => {
                        let rows = [1, 1, 1, 3, 40, 40, 300, 1500][random() as usize % 8];
                        let values: Vec<u64> = (0..rows).map(|_| random()).collect();
                        for value in &values {
                            let received = &mut expected[subtask_of(key_group(*value, 128), consumers, 128)];
                            received.rows.push((*value, received.watermark));
                        }
                        shuffle.output.emit(Records::new(values, vec![0; rows])).unwrap();
                    }
                    7..14 => {
                        expected.iter_mut().for_each(|received| received.watermark = step);
                        shuffle.output.broadcast(&Control::Watermark(step)).unwrap();
                    }
                    last => {
                        match last {
                            14 => shuffle.output.broadcast(&Control::Active).unwrap(),
                            _ => now += TIMEOUT,
                        }
                        shuffle.advance_to(now);
                        assert!(shuffle.received == expected, "seed {seed}, step {step}");
                    }
                }
                now += Duration::from_millis(random() % 20);
            }
        }
        monotonic::simulate(None);
    }

    #[test]
    fn wide_edge_sends_each_channel_one_watermark_per_buffer_timeout() {
        let mut shuffle = Shuffle::new(64);
        let start = Instant::now();
        for ms in 0..1000 {
            shuffle.advance_to(start + Duration::from_millis(ms));
            shuffle.output.broadcast(&Control::Watermark(ms as Timestamp)).unwrap();
        }
        shuffle.advance_to(start + Duration::from_secs(1));
        monotonic::simulate(None);
        assert_eq!(shuffle.watermarks, 64 * 11);
        assert!(shuffle.received.iter().all(|received| received.watermark == 999));
    }

    #[test]
    fn rescale_connects_every_subtask_with_the_fewest_channels() {
        let rescale = Exchange::<Records<u64>>::Rescale;
        for (producers, consumers) in [(1, 4), (2, 4), (3, 4), (4, 4), (4, 3), (4, 1), (2, 5)] {
            let pairs: Vec<(usize, usize)> = (0..producers)
                .flat_map(|p| (0..consumers).map(move |c| (p, c)))
                .filter(|&(p, c)| rescale.connects((p, producers), (c, consumers)))
                .collect();
            assert_eq!(pairs.len(), producers.max(consumers), "{producers} to {consumers}: {pairs:?}");
            assert!((0..producers).all(|p| pairs.iter().any(|pair| pair.0 == p)));
            assert!((0..consumers).all(|c| pairs.iter().any(|pair| pair.1 == c)));
        }
    }

    #[test]
    fn channel_to_a_remote_peer_is_rejected_without_a_network() {
        let peers = [Peer::Local(Arc::default()), Peer::Remote("host:1".into())];
        let ends = |producers: &[Peer], consumers: &[Peer]| {
            let setup = EdgeSetup {
                producers,
                consumers,
                consumer_vertex: 1,
                max_parallelism: 128,
                capacity_bytes: 1,
                buffer_timeout: Duration::ZERO,
                may_delay_watermarks: false,
                edge: EdgeId { job: [0; 16], generation: 0, index: 0 },
                network: None,
            };
            connect(&Exchange::<Records<u64>>::Forward, &setup)
        };
        let is_local = |ends: &[EdgeEnd]| ends.iter().map(Option::is_some).collect::<Vec<_>>();
        let (outputs, inputs) = ends(&peers, &peers).expect("all channels are local");
        assert_eq!((is_local(&outputs), is_local(&inputs)), (vec![true, false], vec![true, false]));
        assert!(matches!(ends(&peers[..1], &peers[1..]), Err(Error::InvalidJob(_))));
        assert!(matches!(ends(&peers[1..], &peers[..1]), Err(Error::InvalidJob(_))));
    }
}
