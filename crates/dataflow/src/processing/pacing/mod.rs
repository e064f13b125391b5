//! Bounds a task's work in time, so that a barrier never waits long for a slow operator.
//!
//! A batch of 8,192 rows is 41 s of work for a UDF that takes 5 ms per row, and a window can emit many such
//! batches in one call. An operator that may be slow is therefore *paced*: it has an *input queue*. Its task
//! feeds it one *slice* of about 200 ms per step, always from the queue that is furthest downstream, and
//! reads input only when all queues are empty. A barrier also waits for empty queues, until the *aligned
//! timeout*. Then the task reads its channels up to the barrier, and the barrier *overtakes* the queues,
//! which become part of the checkpoint. This corresponds to Flink's unaligned checkpoints, but channels stay
//! in order.
//!
//! # Example
//!
//! A task runs `Window -> Calc -> Sink`, where the Calc takes 5 ms per row:
//!
//! ```text
//!   ms  event                                            the Calc's queue
//!    0  watermark W fires a window                       100,000 rows, W
//!    5  slices of 1, 2, 4, ... 32, 40, 40 rows
//! 1000  checkpoint 7 is announced                         99,800 rows, W
//! 1500  timeout: the task reads a batch and barrier 7     99,700 rows, W    the window takes the batch
//! 1501  snapshot of the window, the queue and the sink                      the sink commits 300 rows
//! 1502  the next slice
//! ```
//!
//! Reading ahead empties the channel, which must not end the backpressure. So the producer sends a status
//! element after the barrier, and stays backpressured until the consumer reads that element. In the example,
//! that happens when the queue is empty.
//!
//! # Invariants
//!
//! - An operator sees its rows and watermarks in their original order, also after a restore.
//! - The output of a batch's slices is joined again, so batch boundaries downstream do not depend on timing,
//!   unless the batch takes seconds or is overtaken.
//! - Savepoints and final checkpoints never hold queued rows.
//! - A queue is bounded: when it is full, the operator runs within its producer's call.
//!
//! # Modules
//!
//! - `plan`: which operators have a queue, and the job's settings
//! - `slice_size`: chooses the size of the next slice
//! - `queue`: the input queue; `rejoin`: joins the output of slices
//! - `deadline`: lets an operator interrupt the firing of its timers
//! - `stored`: the format of a queue in a checkpoint; `replay`: distributes it among subtasks
//!
//! `graph::fence` preserves the order of rows that are restored in another subtask than their successors.

mod deadline;
mod plan;
pub(crate) mod queue;
pub(crate) mod rejoin;
pub(crate) mod replay;
mod slice_size;
pub(crate) mod stored;

pub(crate) use self::deadline::with_deadline;
pub use self::deadline::{has_yielded, should_yield};
pub(crate) use self::plan::Position;
pub use self::plan::{PacedOperator, PacingPlan, PacingSettings};
pub(crate) use self::slice_size::{SLICE_TARGET, SliceCost};
pub use self::stored::overtaken_operator;
