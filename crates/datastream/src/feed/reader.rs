//! Emits the records of a feed.
//!
//! Invariant: if the job can restart, the reader pauses rather than emit more records since the last
//! checkpoint than the buffer retains.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use streamkeeper_dataflow::api::source::{Poll, SourceReader, Split};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::job::trigger::Reply;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;

use super::buffer::{MAX_RETAINED, Retention, Stop};
use super::{SPLIT_ID, Shared};
use crate::Data;

const BATCH_SIZE: usize = 1_024;

/// How long an idle reader sleeps unless it is woken.
const IDLE_WAIT_MS: i64 = 60_000;

/// How long after a failed checkpoint request the next one is made.
const CHECKPOINT_RETRY_MS: i64 = 1_000;

pub(super) struct FeedReader<T> {
    shared: Arc<Shared<T>>,
    waker: Arc<Signal>,
    is_open: bool,
    /// The id and read position of each checkpoint that has not completed yet.
    pending: VecDeque<(CheckpointId, u64)>,
    /// When a checkpoint was requested, and whether the request has failed. Cleared when a checkpoint
    /// completes.
    request: Option<(Timestamp, Arc<AtomicBool>)>,
    has_warned: bool,
}

impl<T> FeedReader<T> {
    pub(super) fn new(shared: Arc<Shared<T>>, waker: Arc<Signal>) -> Self {
        Self { shared, waker, is_open: false, pending: VecDeque::new(), request: None, has_warned: false }
    }

    /// Requests a checkpoint, unless a request is pending or a failed request is still in its retry backoff.
    fn request_checkpoint(&mut self, now_ms: Timestamp) {
        let is_due = self.request.as_ref().is_none_or(|(at, has_failed)| {
            has_failed.load(Ordering::Relaxed) && now_ms.abs_diff(*at) >= CHECKPOINT_RETRY_MS.unsigned_abs()
        });
        if !is_due {
            return;
        }

        let Some(request) = self.shared.request_checkpoint.get() else { return };
        let has_failed = Arc::new(AtomicBool::new(false));
        self.request = Some((now_ms, has_failed.clone()));
        request(Reply::new(move |outcome| has_failed.store(outcome.is_err(), Ordering::Relaxed)));
    }

    /// Whether the reader must pause until a checkpoint completes. If the retention policy allows it, a
    /// checkpoint is requested at half the retention limit.
    fn needs_checkpoint(&mut self, now_ms: Timestamp) -> bool {
        let buffer = self.shared.lock();
        let retention = buffer.retention;
        let retained = buffer.retained_count();
        drop(buffer);
        let is_full = retention != Retention::Evict && retained >= MAX_RETAINED;
        match retention {
            Retention::RequestCheckpoint if retained >= MAX_RETAINED / 2 => self.request_checkpoint(now_ms),
            Retention::AwaitCheckpoint if is_full && !self.has_warned => {
                self.has_warned = true;
                notice::warn(
                    WarningKind::Speed,
                    format_args!(
                        "from_iterator pauses until the next checkpoint, because it retains at most {MAX_RETAINED} records for a \
                     restart. For more throughput, lower execution.checkpointing.interval"
                    ),
                );
            }
            _ => {}
        }
        is_full
    }
}

impl<T: Data> SourceReader<Records<T>> for FeedReader<T> {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let position = split.payload.as_slice().try_into().map(u64::from_le_bytes);
        let position = position
            .map_err(|_| OperatorError::fatal("the source's position in the checkpoint is corrupt"))?;
        let mut buffer = self.shared.lock();
        buffer.seek(position, self.shared.is_replayable)?;
        buffer.reader = Some(self.waker.clone());
        drop(buffer);
        self.is_open = true;
        self.shared.start_feeder()
    }

    fn can_pause(&self) -> bool {
        true
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Records<T>>> {
        if !self.is_open {
            return Ok(Poll::NeedSplit);
        }
        if self.needs_checkpoint(now_ms) {
            return Ok(Poll::WaitUntil(now_ms.saturating_add(CHECKPOINT_RETRY_MS)));
        }

        let mut buffer = self.shared.lock();
        let values = buffer.take(BATCH_SIZE);
        if values.is_empty() {
            return match buffer.ended {
                Some(true) => Err(OperatorError::fatal("the source's iterator, channel or stream panicked")),
                // End the split only if no stop is in progress: a stopping job must end with its savepoint.
                Some(false) if buffer.stop == Stop::NotRequested => {
                    self.is_open = false;
                    Ok(Poll::SplitEnd(SPLIT_ID.into()))
                }
                _ => Ok(Poll::WaitUntil(now_ms.saturating_add(IDLE_WAIT_MS))),
            };
        }

        drop(buffer);
        self.shared.not_full.notify_all();
        let timestamps = vec![Timestamp::MIN; values.len()];
        Ok(Poll::Batch { split: SPLIT_ID.into(), batch: Records::new(values, timestamps) })
    }

    fn has_unread(&self, _: &str) -> bool {
        let buffer = self.shared.lock();
        buffer.end_position() > buffer.next_position
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let buffer = self.shared.lock();
        if matches!(buffer.stop, Stop::SavepointFrom(position) if buffer.next_position < position) {
            return Err(OperatorError::recoverable(
                "the job restarted while it was being stopped, so the savepoint would miss records of the channel; stop it again",
            ));
        }
        let position = buffer.next_position.to_le_bytes().to_vec();
        let split = Split { id: SPLIT_ID.into(), payload: position, watermark: MIN_WATERMARK };
        Ok(self.is_open.then_some(split).into_iter().collect())
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        let position = self.shared.lock().next_position;
        self.pending.push_back((checkpoint, position));
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        self.request = None;
        let completed_count = self.pending.iter().take_while(|(pending, _)| *pending <= checkpoint).count();
        if let Some((_, position)) = self.pending.drain(..completed_count).next_back() {
            self.shared.lock().release(position);
        }
    }
}
