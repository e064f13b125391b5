//! A subtask's main output and side outputs.
//!
//! The task loop applies backpressure between its iterations (*steps*), but the output of one step is
//! unbounded: a join can turn one batch into millions. Invariant: a step sends at most
//! [`MAX_OVERDRAFT_BYTES`] plus one batch to full channels before it blocks, and rows that wait to be
//! coalesced never add up to an oversized batch.

use std::any::Any;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

use arrow::array::RecordBatch;

use crate::api::bad_rows::DEAD_LETTERS_TAG;
use crate::api::interrupt;
use crate::api::operator::Output;
use crate::api::side_output::{SideOutput, SideOutputs};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::ids::Subtask;
use crate::base::monotonic;
use crate::base::time::{MIN_WATERMARK, Timestamp};
use crate::data::batch::{Batch, MAX_BATCH_BYTES};
use crate::data::element::Control;
use crate::monitoring::metrics::{TaskActivity, TaskMetrics};
use crate::monitoring::stall::{Wait, WaitReason};
use crate::transport::exchange::EdgeOutput;

/// The bytes that a step may emit without checking for capacity, like Flink's overdraft buffers. Ordinary
/// steps stay below this limit, so they never block, and mail and barriers are not delayed.
const MAX_OVERDRAFT_BYTES: usize = 2 * MAX_BATCH_BYTES;

/// A batch counts as at least this many bytes, so that batches without columns are bounded too.
const MIN_BATCH_BYTES: usize = 256;

/// The outgoing edges of a subtask's main output, or of one side output.
struct Edges<B> {
    edges: Vec<EdgeOutput<B>>,
    /// Bytes emitted since the last flush: an upper bound on the bytes that are buffered for coalescing.
    unflushed_bytes: usize,
}

impl<B: Batch> Edges<B> {
    fn new(edges: Vec<Box<dyn Any + Send>>) -> OperatorResult<Self> {
        let edges = edges.into_iter().map(|edge| edge.downcast::<EdgeOutput<B>>().map(|edge| *edge));
        edges
            .collect::<Result<_, _>>()
            .map(|edges| Self { edges, unflushed_bytes: 0 })
            .map_err(|_| OperatorError::fatal("type mismatch between an edge and its producer"))
    }

    /// Emits a batch to every edge. Returns the bytes that count toward the overdraft.
    fn emit(&mut self, batch: B, metrics: Option<&TaskMetrics>) -> OperatorResult<usize> {
        let is_urgent = batch.is_urgent();
        if (batch.num_rows() == 0 && !is_urgent) || self.edges.is_empty() {
            return Ok(0);
        }
        let bytes = batch.num_bytes();
        if let Some(metrics) = metrics {
            metrics.num_records_out.add(batch.num_rows() as u64);
            metrics.num_bytes_out.add(bytes as u64);
        }

        if self.unflushed_bytes + bytes > MAX_BATCH_BYTES {
            self.flush_rows()?;
        }
        self.unflushed_bytes += bytes;

        if let Some((last, others)) = self.edges.split_last_mut() {
            others.iter_mut().try_for_each(|edge| edge.emit(batch.clone()))?;
            last.emit(batch)?;
        }
        if is_urgent {
            self.flush_rows()?;
        }
        Ok(bytes.max(MIN_BATCH_BYTES))
    }

    fn flush(&mut self) -> OperatorResult<()> {
        self.unflushed_bytes = 0;
        self.edges.iter_mut().try_for_each(EdgeOutput::flush)
    }

    fn flush_rows(&mut self) -> OperatorResult<()> {
        self.unflushed_bytes = 0;
        self.edges.iter_mut().try_for_each(EdgeOutput::flush_rows)
    }

    fn flush_due(&mut self, now: Instant) -> OperatorResult<()> {
        self.edges.iter_mut().try_for_each(|edge| edge.flush_due(now))
    }

    fn on_input_dry(&mut self) {
        self.edges.iter_mut().for_each(EdgeOutput::on_input_dry);
    }

    fn flush_deadline(&self) -> Option<Instant> {
        self.edges.iter().filter_map(EdgeOutput::flush_deadline).min()
    }

    fn has_room(&self) -> bool {
        self.edges.iter().all(EdgeOutput::has_room)
    }

    fn block_until_empty(&mut self) {
        self.edges.iter_mut().for_each(EdgeOutput::block_until_empty);
    }

    fn full_channels(&self) -> impl Iterator<Item = Subtask> {
        self.edges.iter().flat_map(EdgeOutput::full_channels)
    }

    fn check_connections(&self) -> OperatorResult<()> {
        self.edges.iter().try_for_each(EdgeOutput::check_connections)
    }

    fn broadcast(&mut self, control: &Control) -> OperatorResult<()> {
        self.unflushed_bytes = 0;
        self.edges.iter_mut().try_for_each(|edge| edge.broadcast(control))
    }
}

/// A side output's edges, types erased.
pub(crate) trait SidePort {
    /// Sends the emitted batches to the channels.
    fn drain(&mut self, metrics: &TaskMetrics) -> OperatorResult<()>;
    fn flush(&mut self) -> OperatorResult<()>;
    fn flush_due(&mut self, now: Instant) -> OperatorResult<()>;
    fn on_input_dry(&mut self);
    fn flush_deadline(&self) -> Option<Instant>;
    fn has_room(&self) -> bool;
    fn block_until_empty(&mut self);
    fn full_channels(&self) -> Vec<Subtask>;
    fn check_connections(&self) -> OperatorResult<()>;
    fn broadcast(&mut self, control: &Control) -> OperatorResult<()>;
}

struct TypedSidePort<B> {
    emitted: SideOutput<B>,
    /// Whether the port carries dead letters. It then sends no watermarks, and its rows do not count as output.
    is_for_dead_letters: bool,
    edges: Edges<B>,
}

/// Registers the side output `tag` with `outputs`, and connects it to `edges`.
pub(crate) fn side_port<B: Batch>(
    tag: &str,
    outputs: &SideOutputs,
    edges: Vec<Box<dyn Any + Send>>,
) -> OperatorResult<Box<dyn SidePort>> {
    Ok(Box::new(TypedSidePort::<B> {
        emitted: outputs.add(tag),
        is_for_dead_letters: false,
        edges: Edges::new(edges)?,
    }))
}

/// Like [`side_port`], for dead letters.
pub(crate) fn dead_letter_port(
    outputs: &SideOutputs,
    edges: Vec<Box<dyn Any + Send>>,
) -> OperatorResult<Box<dyn SidePort>> {
    let mut edges = Edges::<RecordBatch>::new(edges)?;
    // The consumer reads no channel until all have an element, and this task may wait for one that it blocks.
    edges.broadcast(&Control::Active)?;
    Ok(Box::new(TypedSidePort { emitted: outputs.add(DEAD_LETTERS_TAG), is_for_dead_letters: true, edges }))
}

impl<B: Batch> SidePort for TypedSidePort<B> {
    fn drain(&mut self, metrics: &TaskMetrics) -> OperatorResult<()> {
        let metrics = (!self.is_for_dead_letters).then_some(metrics);
        self.emitted.take().into_iter().try_for_each(|batch| self.edges.emit(batch, metrics).map(drop))
    }

    fn flush(&mut self) -> OperatorResult<()> {
        self.edges.flush()
    }

    fn flush_due(&mut self, now: Instant) -> OperatorResult<()> {
        self.edges.flush_due(now)
    }

    fn on_input_dry(&mut self) {
        self.edges.on_input_dry();
    }

    fn flush_deadline(&self) -> Option<Instant> {
        self.edges.flush_deadline()
    }

    fn has_room(&self) -> bool {
        self.edges.has_room()
    }

    fn block_until_empty(&mut self) {
        if !self.is_for_dead_letters {
            self.edges.block_until_empty();
        }
    }

    fn full_channels(&self) -> Vec<Subtask> {
        self.edges.full_channels().collect()
    }

    fn check_connections(&self) -> OperatorResult<()> {
        self.edges.check_connections()
    }

    fn broadcast(&mut self, control: &Control) -> OperatorResult<()> {
        if self.is_for_dead_letters
            && !matches!(control, Control::Barrier(_) | Control::Marker(_) | Control::End)
        {
            return Ok(());
        }
        self.edges.broadcast(control)
    }
}

/// All outgoing edges of one subtask.
pub(crate) struct TaskOutput<B> {
    edges: Edges<B>,
    sides: Vec<Box<dyn SidePort>>,
    watermark: Timestamp,
    /// Bytes emitted since all channels were last found to have room.
    overdraft_bytes: Cell<usize>,
    /// Whether every channel has received a control element, so that no consumer waits for this task's first
    /// element.
    has_broadcast: bool,
    metrics: Arc<TaskMetrics>,
}

impl<B: Batch> TaskOutput<B> {
    /// Creates the output from the side outputs and the main output's edges, each an `EdgeOutput<B>`.
    pub(crate) fn new(
        edges: Vec<Box<dyn Any + Send>>,
        sides: Vec<Box<dyn SidePort>>,
        metrics: Arc<TaskMetrics>,
    ) -> OperatorResult<Self> {
        Ok(Self {
            edges: Edges::new(edges)?,
            sides,
            watermark: MIN_WATERMARK,
            overdraft_bytes: Cell::new(0),
            has_broadcast: false,
            metrics,
        })
    }

    pub(crate) fn has_room(&self) -> bool {
        let has_room = self.edges.has_room() && self.sides.iter().all(|side| side.has_room());
        if has_room {
            self.overdraft_bytes.set(0);
        }
        has_room
    }

    /// Backpressures the task until the consumers have received everything that was sent.
    pub(crate) fn block_until_empty(&mut self) {
        self.edges.block_until_empty();
        self.sides.iter_mut().for_each(|side| side.block_until_empty());
    }

    /// Applies backpressure in the middle of a step. Before the wait, every channel receives its first
    /// element, and all rows and watermarks so far. To the consumers this looks like a wait between steps, so
    /// it cannot cause a new deadlock.
    fn block_until_room(&mut self) -> OperatorResult<()> {
        self.overdraft_bytes.set(0);
        if self.edges.has_room() {
            return Ok(());
        }
        if !self.has_broadcast {
            self.broadcast(&Control::Active)?;
        }
        self.flush()?;

        self.metrics.turn_to(Some(TaskActivity::BackPressured));
        let describe = || Wait::new(WaitReason::Capacity, self.edges.full_channels());
        let waited = interrupt::block_until(|| self.edges.has_room(), describe);
        self.metrics.turn_to(Some(TaskActivity::Busy));
        waited
    }

    /// The consumers whose channels have no room.
    pub(crate) fn full_channels(&self) -> impl Iterator<Item = Subtask> {
        let sides = self.sides.iter().flat_map(|side| side.full_channels());
        self.edges.full_channels().chain(sides)
    }

    /// Fails if the connection of any channel is lost.
    pub(crate) fn check_connections(&self) -> OperatorResult<()> {
        self.edges.check_connections()?;
        self.sides.iter().try_for_each(|side| side.check_connections())
    }

    /// Records that the task waits for input, which brings the [deadline](Self::flush_deadline) forward.
    pub(crate) fn on_input_dry(&mut self) {
        self.edges.on_input_dry();
        self.sides.iter_mut().for_each(|side| side.on_input_dry());
    }

    /// Sends the rows and watermarks whose [deadline](Self::flush_deadline) has passed.
    pub(crate) fn flush_due(&mut self) -> OperatorResult<()> {
        if self.flush_deadline().is_none() {
            return Ok(());
        }
        let now = monotonic::now();
        self.edges.flush_due(now)?;
        self.sides.iter_mut().try_for_each(|side| side.flush_due(now))
    }

    /// When rows that wait to be coalesced must be sent at the latest.
    pub(crate) fn flush_deadline(&self) -> Option<Instant> {
        let sides = self.sides.iter().filter_map(|side| side.flush_deadline());
        self.edges.flush_deadline().into_iter().chain(sides).min()
    }

    pub(crate) fn flush(&mut self) -> OperatorResult<()> {
        self.edges.flush()?;
        self.sides.iter_mut().try_for_each(|side| side.flush())
    }

    /// Sends the batches that a step emitted to side outputs to their channels.
    pub(crate) fn drain_sides(&mut self) -> OperatorResult<()> {
        self.sides.iter_mut().try_for_each(|side| side.drain(&self.metrics))
    }

    /// Sends a watermark, barrier, idleness or end to every channel, after all rows.
    pub(crate) fn broadcast(&mut self, control: &Control) -> OperatorResult<()> {
        self.has_broadcast = true;
        self.drain_sides()?;
        self.edges.broadcast(control)?;
        self.sides.iter_mut().try_for_each(|side| side.broadcast(control))
    }
}

impl<B: Batch> Output<B> for TaskOutput<B> {
    fn emit(&mut self, batch: B) -> OperatorResult<()> {
        if self.overdraft_bytes.get() >= MAX_OVERDRAFT_BYTES {
            self.block_until_room()?;
        }
        *self.overdraft_bytes.get_mut() += self.edges.emit(batch, Some(&self.metrics))?;
        Ok(())
    }

    /// Broadcasts the watermark if it has advanced.
    fn watermark(&mut self, watermark: Timestamp) -> OperatorResult<()> {
        if watermark <= self.watermark {
            return Ok(());
        }
        self.watermark = watermark;
        self.metrics.current_output_watermark.set(watermark);
        self.broadcast(&Control::Watermark(watermark))
    }
}

/// Registers a side output of one subtask and takes its edges.
pub(crate) type MakeSidePort =
    Arc<dyn Fn(&SideOutputs, Vec<Box<dyn Any + Send>>) -> OperatorResult<Box<dyn SidePort>> + Send + Sync>;
