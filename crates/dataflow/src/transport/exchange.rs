//! Partitions the rows of a producer's subtasks among the consumer's subtasks, and implements one subtask's
//! end of such an edge.
//!
//! Small batches are coalesced until the task's input runs dry, or at most for the buffer timeout.
//!
//! Invariant: a watermark, barrier, idleness or end marker reaches a channel
//! only after every row that was emitted before it, and before every row that is emitted after it.
//!
//! An edge with many channels per producer (a *wide* edge) also coalesces watermarks, or their number would
//! grow with the square of the parallelism. A channel without rows then gets only the latest watermark:
//! through shared memory within a process, and at intervals from another process.

use std::any::Any;
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::channel::{Receiver, Sender, Signal, in_memory};
use super::network::remote::{RemoteReceiver, RemoteSender};
use super::network::{ChannelId, EdgeId, Network};
use super::shared_watermarks::{SharedWatermarks, WakeUp};
use crate::base::error::{Error, OperatorResult};
use crate::base::ids::{Subtask, VertexId};
use crate::base::monotonic;
use crate::base::time::{MAX_WATERMARK, Timestamp};
use crate::data::batch::Batch;
use crate::data::element::{Control, Element};
use crate::data::key_group::{KeySelector, key_group, subtask_of};

/// A channel is flushed once it has this many pending rows.
const COALESCE_ROWS: usize = 1024;
/// A batch of this size is sent as it is, however few rows it has. Coalescing would copy it.
const MIN_UNCOALESCED_BYTES: usize = 64 << 10;
/// Partitioning has a fixed cost per channel, so batches are first coalesced to this many rows per channel,
/// up to [`MAX_PARTITION_ROWS`] in all.
const PARTITION_ROWS_PER_CHANNEL: usize = 128;
const MAX_PARTITION_ROWS: usize = 8192;
/// An edge is wide if each producer has at least this many channels.
const WIDE_EDGE_CHANNELS: usize = 8;
/// On average, a producer sends at most this many watermarks per buffer timeout to remote channels without rows.
const MAX_REMOTE_WATERMARKS: usize = 32;

/// The channels of an edge into one consumer share the capacity of this many channels, so that their memory does not
/// grow with the square of the parallelism.
const MAX_FULL_CHANNELS: usize = 8;

/// The [name](Exchange::name) of an exchange by key.
pub(crate) const HASH_NAME: &str = "HASH";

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
            Self::Hash(_) => HASH_NAME,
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

    /// The shared watermarks of the edge, if it is wide.
    fn shared_watermarks<B>(&self, exchange: &Exchange<B>) -> Option<Arc<SharedWatermarks>> {
        let producers = self.producers.len();
        let consumers = self.consumers.len();
        let channels = (0..consumers).filter(|c| exchange.connects((0, producers), (*c, consumers))).count();
        if !self.may_delay_watermarks || channels < WIDE_EDGE_CHANNELS {
            return None;
        }

        let signals = self.consumers.iter().filter_map(|consumer| match consumer {
            Peer::Local(signal) => Some(signal.clone()),
            Peer::Remote(_) => None,
        });
        Some(Arc::new(SharedWatermarks::new(
            producers,
            signals.collect(),
            self.buffer_timeout,
            monotonic::now(),
        )))
    }

    /// The capacity of each channel.
    fn channel_capacity<B>(&self, exchange: &Exchange<B>) -> usize {
        let producers = self.producers.len();
        let consumers = self.consumers.len();
        let channels = (0..producers).filter(|p| exchange.connects((*p, producers), (0, consumers))).count();
        (self.capacity_bytes * MAX_FULL_CHANNELS).div_ceil(channels.max(MAX_FULL_CHANNELS))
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
    let shared_watermarks = setup.shared_watermarks(exchange);
    let capacity = setup.channel_capacity(exchange);

    let mut receivers: Vec<EdgeInput<B>> = setup.consumers.iter().map(|_| Vec::new()).collect();
    let mut outputs: Vec<EdgeEnd> = Vec::new();
    for (p, producer) in setup.producers.iter().enumerate() {
        let mut channels = Vec::new();
        for (c, consumer) in setup.consumers.iter().enumerate() {
            if !exchange.connects((p, producers), (c, consumers)) {
                continue;
            }
            let channel = setup.channel(p, c);
            let sender: Box<dyn Sender<B>> = match (producer, consumer) {
                (Peer::Local(producer), Peer::Local(consumer)) => {
                    let (sender, mut receiver) = in_memory(capacity, producer.clone(), consumer.clone());
                    if let Some(shared) = &shared_watermarks {
                        receiver = shared.attach(p, receiver);
                    }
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
            channels.push(PendingChannel {
                sender,
                consumer: (setup.consumer_vertex, c),
                is_remote: matches!(consumer, Peer::Remote(_)),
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
        let remote_channels = channels.iter().filter(|channel| channel.is_remote).count();
        outputs.push(Some(Box::new(EdgeOutput {
            exchange: exchange.clone(),
            next_channel: p % channels.len().max(1),
            delayed_watermarks: shared_watermarks.clone().map(|shared| DelayedWatermarks {
                shared,
                producer: p,
                wake_up: None,
                remote_interval: (remote_channels > 0)
                    .then(|| setup.buffer_timeout * remote_channels.div_ceil(MAX_REMOTE_WATERMARKS) as u32),
                next_remote_send_at: monotonic::now(),
                has_unsent_remote: false,
            }),
            channels,
            unpartitioned: Vec::new(),
            unpartitioned_rows: 0,
            key_group_owners: owners.clone(),
            buffer_timeout: setup.buffer_timeout,
            pending_since: None,
            is_input_dry: false,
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
    is_remote: bool,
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
        Ok(())
    }

    fn flush_watermark(&mut self) -> OperatorResult<()> {
        let watermark = self.watermark.take();
        watermark.map_or(Ok(()), |watermark| self.send(Element::Control(Control::Watermark(watermark))))
    }

    fn add(&mut self, batch: B) -> OperatorResult<()> {
        // Send the pending watermark first, because it determines which of these rows are late.
        self.flush_watermark()?;
        let rows = batch.num_rows();
        if rows >= COALESCE_ROWS || batch.num_bytes() >= MIN_UNCOALESCED_BYTES {
            self.flush()?;
            return self.send(Element::Batch(batch));
        }
        self.rows += rows;
        self.pending.push(batch);
        if self.rows >= COALESCE_ROWS { self.flush() } else { Ok(()) }
    }
}

/// When a producer on a wide edge passes its latest watermark to the channels without rows.
struct DelayedWatermarks {
    shared: Arc<SharedWatermarks>,
    producer: usize,
    /// The wake-up that makes the local consumers read the published watermark.
    wake_up: Option<WakeUp>,
    /// The interval between the watermarks of the remote channels. `None` if all channels are local.
    remote_interval: Option<Duration>,
    next_remote_send_at: Instant,
    has_unsent_remote: bool,
}

impl DelayedWatermarks {
    fn deadline(&self) -> Option<Instant> {
        let remote = self.has_unsent_remote.then_some(self.next_remote_send_at);
        remote.into_iter().chain(self.wake_up.map(|wake_up| wake_up.due)).min()
    }
}

/// One producer's end of an edge.
pub(crate) struct EdgeOutput<B> {
    exchange: Exchange<B>,
    channels: Vec<PendingChannel<B>>,
    /// The batches of a hash exchange that wait to be partitioned together.
    unpartitioned: Vec<B>,
    unpartitioned_rows: usize,
    /// Present if the edge is wide.
    delayed_watermarks: Option<DelayedWatermarks>,
    next_channel: usize,
    /// The subtask that owns each key group.
    key_group_owners: Arc<[u32]>,
    buffer_timeout: Duration,
    /// When the first row since the last flush was emitted.
    pending_since: Option<Instant>,
    /// Whether the task has waited for input since it emitted the latest batch.
    is_input_dry: bool,
    hashes: Vec<u64>,
    targets: Vec<u32>,
}

impl<B: Batch> EdgeOutput<B> {
    pub(crate) fn emit(&mut self, batch: B) -> OperatorResult<()> {
        self.is_input_dry = false;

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

    /// Sends all pending rows and watermarks.
    pub(crate) fn flush(&mut self) -> OperatorResult<()> {
        self.flush_rows()?;
        self.flush_watermarks(|_| true)
    }

    /// Sends the pending rows and watermarks whose [deadline](Self::flush_deadline) has passed.
    pub(crate) fn flush_due(&mut self, now: Instant) -> OperatorResult<()> {
        if self.rows_deadline().is_some_and(|due| due <= now) {
            self.flush_rows()?;
        }
        self.flush_watermarks(|due| due <= now)
    }

    pub(crate) fn flush_rows(&mut self) -> OperatorResult<()> {
        if !self.prepare_flush()? {
            return Ok(());
        }
        self.channels.iter_mut().try_for_each(PendingChannel::flush)
    }

    /// Assigns all pending rows to their channels, which the caller must flush. Returns whether there may be any.
    fn prepare_flush(&mut self) -> OperatorResult<bool> {
        if self.pending_since.take().is_none() {
            return Ok(false);
        }
        self.partition_by_key()?;
        Ok(true)
    }

    fn flush_watermarks(&mut self, is_due: impl Fn(Instant) -> bool) -> OperatorResult<()> {
        let Some(delayed) = &mut self.delayed_watermarks else { return Ok(()) };
        if let Some(wake_up) = delayed.wake_up.take_if(|wake_up| is_due(wake_up.due)) {
            delayed.shared.wake(wake_up, monotonic::now());
        }

        if delayed.has_unsent_remote && is_due(delayed.next_remote_send_at) {
            delayed.has_unsent_remote = false;
            delayed.next_remote_send_at = monotonic::now() + delayed.remote_interval.unwrap_or_default();
            for channel in self.channels.iter_mut().filter(|channel| channel.is_remote) {
                channel.flush_watermark()?;
            }
        }
        Ok(())
    }

    /// Records that the task waits for input, which brings the deadline of the pending rows forward.
    pub(crate) fn on_input_dry(&mut self) {
        self.is_input_dry = true;
    }

    fn rows_deadline(&self) -> Option<Instant> {
        let pending_since = self.pending_since?;
        Some(if self.is_input_dry { pending_since } else { pending_since + self.buffer_timeout })
    }

    /// When pending rows or watermarks must be sent next.
    pub(crate) fn flush_deadline(&self) -> Option<Instant> {
        let watermarks = self.delayed_watermarks.as_ref().and_then(DelayedWatermarks::deadline);
        self.rows_deadline().into_iter().chain(watermarks).min()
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
            && self.delayed_watermarks.is_some()
        {
            return self.coalesce_watermark(watermark);
        }
        self.flush_rows()?;
        for channel in &mut self.channels {
            channel.flush_watermark()?;
            channel.send(Element::Control(control.clone()))?;
        }
        Ok(())
    }

    /// Sends a watermark to the channels with pending rows, and delays it for the others.
    fn coalesce_watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        self.prepare_flush()?;
        for channel in &mut self.channels {
            channel.watermark = Some(watermark);
            if !channel.pending.is_empty() {
                channel.flush()?;
                channel.flush_watermark()?;
            }
        }

        if let Some(delayed) = &mut self.delayed_watermarks {
            delayed.wake_up = Some(delayed.shared.publish(delayed.producer, watermark));
            delayed.has_unsent_remote = delayed.remote_interval.is_some();
        }
        self.flush_due(monotonic::now())
    }
}

/// Creates the channels of one edge.
pub(crate) type MakeEdge = Arc<dyn Fn(EdgeSetup<'_>) -> Result<EdgeEnds, Error> + Send + Sync>;

#[cfg(test)]
mod tests;
