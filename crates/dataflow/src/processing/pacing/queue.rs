//! The input queue of a paced operator: the rows and watermarks that it has received but not processed.

use std::collections::VecDeque;
use std::time::Instant;

use super::plan::PacedOperator;
use super::slice_size::{SliceCost, SliceSize};
use super::stored::{Content, IN_FLIGHT_UID, Label, StoredBatch, StoredQueue};
use crate::api::operator::OperatorContext;
use crate::base::error::OperatorResult;
use crate::base::monotonic;
use crate::base::time::{MIN_WATERMARK, Timestamp};
use crate::data::batch::{Batch, Either, Rows};
use crate::snapshot::state::SnapshotFn;

/// A queue's capacity is 1/N of its subtask's share of the state memory, clamped to [`MIN_CAPACITY_BYTES`]
/// and [`MAX_CAPACITY_BYTES`].
const MEMORY_DIVISOR: usize = 8;
const MIN_CAPACITY_BYTES: usize = 8 << 20;
const MAX_CAPACITY_BYTES: usize = 64 << 20;

/// Each element counts as this many bytes besides its rows, so that the capacity also limits watermarks.
const ELEMENT_BYTES: usize = 64;

/// A larger batch is queued in chunks, so that slicing it takes linear time.
const CHUNK_ROWS: usize = 4096;

/// The input of an operator, which can be sliced and stored.
pub(crate) trait QueuedRows: Rows + Clone + Send {
    /// Removes and returns the first rows, like [`Batch::split_front`].
    fn take_front(&mut self, rows: usize) -> Option<Self>;

    /// Divides a large batch into chunks, like [`Batch::into_chunks`].
    fn chunks(self) -> Vec<Self>;

    /// Encodes the rows as a batch of the edge on which they arrived.
    fn encode_rows(&self, into: &mut Vec<u8>) -> OperatorResult<()>;
}

impl<B: Batch> QueuedRows for B {
    fn take_front(&mut self, rows: usize) -> Option<Self> {
        self.split_front(rows)
    }

    fn chunks(self) -> Vec<Self> {
        self.into_chunks(CHUNK_ROWS)
    }

    fn encode_rows(&self, into: &mut Vec<u8>) -> OperatorResult<()> {
        self.encode(into)
    }
}

impl<A: Batch, B: Batch> QueuedRows for Either<A, B> {
    fn take_front(&mut self, rows: usize) -> Option<Self> {
        match self {
            Self::First(batch) => batch.split_front(rows).map(Self::First),
            Self::Second(batch) => batch.split_front(rows).map(Self::Second),
        }
    }

    fn chunks(self) -> Vec<Self> {
        match self {
            Self::First(batch) => batch.chunks().into_iter().map(Self::First).collect(),
            Self::Second(batch) => batch.chunks().into_iter().map(Self::Second).collect(),
        }
    }

    fn encode_rows(&self, into: &mut Vec<u8>) -> OperatorResult<()> {
        match self {
            Self::First(batch) => batch.encode(into),
            Self::Second(batch) => batch.encode(into),
        }
    }
}

#[derive(Clone)]
enum QueuedElement<I> {
    /// A batch of rows. `bytes` is the size of the whole batch, whose memory is held until its last slice is
    /// processed.
    Batch {
        input: usize,
        batch: I,
        bytes: usize,
        is_sliced: bool,
    },
    Watermark(Timestamp),
}

/// Consecutive rows of one batch.
pub(crate) struct Slice<I> {
    pub(crate) input: usize,
    pub(crate) batch: I,
    pub(crate) is_first: bool,
    pub(crate) is_last: bool,
}

/// The input that an operator processes in one step.
pub(crate) enum Work<I> {
    Slice(Slice<I>),
    /// A watermark, which stays in the queue until [`InputQueue::finish_watermark`].
    Watermark(Timestamp),
}

/// The task status that is stored in a checkpoint together with the task's queues.
#[derive(Clone, Copy)]
pub(crate) struct TaskStatus {
    pub(crate) is_idle: bool,
    pub(crate) is_fenced: bool,
}

pub(crate) struct InputQueue<I> {
    operator: PacedOperator,
    subtask: usize,
    parallelism: usize,
    elements: VecDeque<QueuedElement<I>>,
    bytes: usize,
    capacity_bytes: usize,
    /// The slice size of each input.
    slice_sizes: Vec<SliceSize>,
    /// The inputs whose rows a checkpoint must not store, because a rescale could not redistribute them.
    aligned_inputs: Vec<usize>,
    /// The last slice of an asynchronous operator, with its input and the time at which the call returned.
    unfinished_slice: Option<(usize, SliceCost, Instant)>,
    processed_watermark: Timestamp,
    received_watermark: Timestamp,
}

impl<I: QueuedRows> InputQueue<I> {
    pub(crate) fn new(
        operator: PacedOperator,
        context: &OperatorContext,
        aligned_inputs: Vec<usize>,
    ) -> Self {
        let memory_bytes = context.memory.limit() / context.parallelism / MEMORY_DIVISOR;
        Self {
            operator,
            subtask: context.subtask,
            parallelism: context.parallelism,
            elements: VecDeque::new(),
            bytes: 0,
            capacity_bytes: memory_bytes.clamp(MIN_CAPACITY_BYTES, MAX_CAPACITY_BYTES),
            slice_sizes: Vec::new(),
            aligned_inputs,
            unfinished_slice: None,
            processed_watermark: MIN_WATERMARK,
            received_watermark: MIN_WATERMARK,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes > self.capacity_bytes
    }

    /// Raises the capacity after a restore, so that the task can read up to a barrier. The restored rows of
    /// several subtasks could otherwise fill the queue.
    pub(super) fn reserve_after_restore(&mut self) {
        self.capacity_bytes = self.capacity_bytes.max(self.bytes + MIN_CAPACITY_BYTES);
    }

    /// Whether a checkpoint can hold the queued rows.
    pub(crate) fn is_storable(&self) -> bool {
        let needs_alignment = |element: &QueuedElement<I>| match element {
            QueuedElement::Batch { input, .. } => self.aligned_inputs.contains(input),
            QueuedElement::Watermark(_) => false,
        };
        self.aligned_inputs.is_empty() || !self.elements.iter().any(needs_alignment)
    }

    pub(crate) fn push_batch(&mut self, input: usize, batch: I) {
        match batch.num_rows() {
            0 => {}
            1..=CHUNK_ROWS => self.push_chunk(input, batch),
            _ => batch.chunks().into_iter().for_each(|chunk| self.push_chunk(input, chunk)),
        }
    }

    fn push_chunk(&mut self, input: usize, batch: I) {
        if self.slice_sizes.len() <= input {
            self.slice_sizes.resize(input + 1, SliceSize::new(&self.operator));
        }
        let bytes = batch.num_bytes() + ELEMENT_BYTES;
        self.bytes += bytes;
        self.elements.push_back(QueuedElement::Batch { input, batch, bytes, is_sliced: false });
    }

    /// Appends a watermark if it has advanced. After a restore, upstream tasks may first send lower
    /// watermarks.
    pub(crate) fn push_watermark(&mut self, watermark: Timestamp) {
        if watermark > self.received_watermark {
            self.received_watermark = watermark;
            self.bytes += ELEMENT_BYTES;
            self.elements.push_back(QueuedElement::Watermark(watermark));
        }
    }

    pub(crate) fn next_work(&mut self) -> Option<Work<I>> {
        if let Some((input, mut cost, returned_at)) = self.unfinished_slice.take() {
            cost.elapsed += monotonic::now().saturating_duration_since(returned_at);
            self.slice_sizes[input].record(cost);
        }

        match self.elements.pop_front()? {
            QueuedElement::Watermark(watermark) => {
                self.elements.push_front(QueuedElement::Watermark(watermark));
                Some(Work::Watermark(watermark))
            }
            QueuedElement::Batch { input, mut batch, bytes, is_sliced } => {
                let is_first = !is_sliced;
                let Some(front) = batch.take_front(self.slice_sizes[input].rows()) else {
                    self.bytes -= bytes;
                    return Some(Work::Slice(Slice { input, batch, is_first, is_last: true }));
                };
                self.elements.push_front(QueuedElement::Batch { input, batch, bytes, is_sliced: true });
                Some(Work::Slice(Slice { input, batch: front, is_first, is_last: false }))
            }
        }
    }

    /// Records the cost of a slice. If `is_busy` is set, the operator is still working on the slice, so the
    /// time until the next slice counts too.
    pub(crate) fn finish_slice(&mut self, input: usize, cost: SliceCost, is_busy: bool) {
        if !is_busy {
            self.slice_sizes[input].record(cost);
        } else if !self.is_empty() {
            self.unfinished_slice = Some((input, cost, monotonic::now()));
        }
    }

    /// Removes the watermark at the front, all of whose timers have fired.
    pub(crate) fn finish_watermark(&mut self, watermark: Timestamp) {
        let front = self.elements.pop_front();
        debug_assert!(matches!(front, Some(QueuedElement::Watermark(queued)) if queued == watermark));
        self.bytes -= ELEMENT_BYTES;
        self.processed_watermark = watermark;
    }

    /// Captures the queue of the operator `uid`. An empty queue still stores its watermark. After a restore,
    /// that watermark caps the watermarks that are replayed with other subtasks' rows.
    pub(crate) fn snapshot(&self, uid: &str, task: TaskStatus) -> Option<(String, SnapshotFn)> {
        let has_rows = self.elements.iter().any(|element| matches!(element, QueuedElement::Batch { .. }));
        let content = if has_rows && task.is_fenced {
            Content::ReplayedRows
        } else if has_rows {
            Content::Rows
        } else if !self.is_empty() {
            Content::Timers
        } else if self.parallelism > 1 && (task.is_idle || self.received_watermark > MIN_WATERMARK) {
            Content::Watermark
        } else {
            return None;
        };
        let input_type = self.operator.input_type.clone();
        let label = Label { content, parallelism: self.parallelism, input_type };

        let uid = uid.to_owned();
        let elements = self.elements.clone();
        let mut stored = StoredQueue {
            subtask: self.subtask,
            is_idle: task.is_idle,
            batches: Vec::new(),
            watermark: self.processed_watermark,
        };
        let write: SnapshotFn = Box::new(move |writer| {
            for element in elements {
                match element {
                    QueuedElement::Watermark(watermark) => stored.watermark = watermark,
                    QueuedElement::Batch { input, batch, .. } => {
                        let mut rows = Vec::new();
                        batch.encode_rows(&mut rows)?;
                        stored.batches.push(StoredBatch {
                            watermark: stored.watermark,
                            input,
                            rows: rows.into(),
                        });
                    }
                }
            }
            writer.list(&uid, &label.encode(), stored.encode()?);
            Ok(())
        });
        Some((IN_FLIGHT_UID.to_owned(), write))
    }
}
