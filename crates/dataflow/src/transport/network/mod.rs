//! Channels to other processes: the transport interface that `cluster` implements, and the encoding of
//! elements as frames.
//!
//! A [`Network`] moves opaque frames from one process to another, in order. This module has the typed ends:
//! `remote` converts between elements and frames on the task's own thread, `control` encodes control
//! elements, and [`harness`] is for tests.
//!
//! Invariant: a channel is identified by its job, generation, edge and subtasks. Two generations of a job
//! never share a channel.

mod control;
pub mod harness;
pub(crate) mod remote;

use std::fmt;
use std::sync::Arc;

use arrow::buffer::Buffer;

use super::channel::Signal;
use crate::base::error::OperatorResult;

/// An edge of one generation of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct EdgeId {
    /// The job.
    pub job: [u8; 16],
    /// A counter that increases whenever the edge's tasks restart.
    pub generation: u64,
    /// Number of the edge in the job's graph.
    pub index: u32,
}

/// A channel between two subtasks of one generation of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ChannelId {
    /// The job.
    pub job: [u8; 16],
    /// A counter that increases whenever the channel's tasks restart.
    pub generation: u64,
    /// Number of the edge in the job's graph.
    pub edge: u32,
    /// The subtask that sends.
    pub producer: u32,
    /// The subtask that receives.
    pub consumer: u32,
}

impl fmt::Display for ChannelId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { job, generation, edge, producer, consumer } = self;
        let job = hex::encode(job);
        write!(f, "edge {edge} from subtask {producer} to {consumer} of job {job}, generation {generation}")
    }
}

/// Byte-level channels to other processes. Addresses are those at which a process's network listens
/// (`host:port`).
pub trait Network: Send + Sync {
    /// Opens the sending end of a channel to the process at `to`. `producer` is notified when there is room
    /// again, and when the connection is lost.
    fn sender(
        &self,
        channel: ChannelId,
        to: &str,
        capacity_bytes: usize,
        producer: Arc<Signal>,
    ) -> Box<dyn FrameSender>;

    /// Opens the receiving end of a channel from the process at `from`. `consumer` is notified when a frame
    /// arrives, and when the connection is lost.
    fn receiver(
        &self,
        channel: ChannelId,
        from: &str,
        capacity_bytes: usize,
        consumer: Arc<Signal>,
    ) -> Box<dyn FrameReceiver>;
}

/// The type of a frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// A batch, which consumes flow-control credit.
    Data,
    /// A watermark, barrier, idleness or end marker, which consumes no credit.
    Control,
}

/// The producer's end of a channel to another process. Frames that were sent before it is dropped are still
/// delivered, unless the consumer has closed the channel.
pub trait FrameSender: Send {
    /// Sends one frame, the concatenation of `parts`. Never blocks.
    ///
    /// # Errors
    /// When the connection is lost (recoverable, names the peer), or the frame exceeds the maximum size
    /// (fatal).
    fn send(&mut self, kind: FrameKind, parts: Vec<Buffer>) -> OperatorResult<()>;

    /// Whether the producer may process more input. True while the data in flight is below the capacity. Also
    /// true after a failure, so that the next send reports it.
    fn has_room(&self) -> bool;

    /// Backpressures the producer until the consumer has received everything that was sent.
    fn block_until_empty(&mut self) {}

    /// Checks that the frames that were sent can still arrive.
    ///
    /// # Errors
    /// When the connection is lost (recoverable, names the peer).
    fn check_connection(&self) -> OperatorResult<()> {
        Ok(())
    }
}

/// The consumer's end of a channel from another process. Dropping it notifies the producer that the channel
/// is closed.
pub trait FrameReceiver: Send {
    /// Returns the next frame, if there is one, and grants the producer credit for its bytes.
    ///
    /// # Errors
    /// When the connection is lost before the producer has closed the channel (recoverable, names the peer).
    fn receive(&mut self) -> OperatorResult<Option<(FrameKind, Buffer)>>;
}
