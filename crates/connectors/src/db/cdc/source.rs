//! The CDC source. The change log is ordered, so a single subtask reads it; the other subtasks finish
//! immediately.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::Instant;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::alignment::{CheckpointAlignment, Phase};
use super::follow::{ChangeLogReader, ChangeSender, Event, ReaderSignals, run};
use crate::split_queue::SplitQueue;
use streamkeeper_dataflow::notice::Notices;

const SPLIT_ID: &str = "log";

pub(crate) struct CdcSource<L>(pub(crate) Arc<L>);

fn encode_split(progress: &impl serde::Serialize) -> OperatorResult<Split> {
    let payload = serde_json::to_vec(progress).map_err(OperatorError::fatal)?;
    Ok(Split { id: SPLIT_ID.to_owned(), payload, watermark: MIN_WATERMARK })
}

fn phase<L: ChangeLogReader>(progress: &L::Progress) -> Phase {
    if L::has_unread(progress) {
        Phase::Snapshot
    } else if L::is_in_transaction(progress) {
        Phase::InTransaction
    } else {
        Phase::Boundary
    }
}

impl<L: ChangeLogReader> Source<RecordBatch> for CdcSource<L> {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(Box::new(match restored {
            Some(stored) => SplitQueue::restore(stored)?,
            None => SplitQueue([encode_split(&L::Progress::default())?].into()),
        }))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(Reader {
            log: self.0.clone(),
            context: context.without_state(),
            thread: None,
            alignment: CheckpointAlignment::new(self.0.max_checkpoint_delay(), context.memory.limit() / 2),
            checkpoints: VecDeque::new(),
            completed_positions: VecDeque::new(),
        }))
    }

    fn is_bounded(&self) -> bool {
        self.0.is_bounded()
    }
}

struct Reader<L: ChangeLogReader> {
    log: Arc<L>,
    context: OperatorContext,
    thread: Option<ReaderThreadHandle<L::Progress>>,
    alignment: CheckpointAlignment,
    /// The pending checkpoints, each with the oldest log position that it needs.
    checkpoints: VecDeque<(CheckpointId, u64)>,
    /// The log positions that the latest completed checkpoints need.
    completed_positions: VecDeque<u64>,
}

struct ReaderThreadHandle<P> {
    /// The progress after the last batch that `poll` returned.
    progress: P,
    events: Receiver<OperatorResult<Event<P>>>,
    signals: Arc<ReaderSignals>,
}

impl<P> Drop for ReaderThreadHandle<P> {
    fn drop(&mut self) {
        self.signals.is_closed.store(true, Ordering::Relaxed);
    }
}

impl<L: ChangeLogReader> SourceReader<RecordBatch> for Reader<L> {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let progress: L::Progress = serde_json::from_slice(&split.payload)
            .map_err(|e| OperatorError::fatal(format!("split {} is not a CDC split: {e}", split.id)))?;
        let (send, events) = sync_channel(4);
        let signals = Arc::new(ReaderSignals::default());
        let sender = ChangeSender {
            events: send,
            waker: Arc::clone(&self.context.waker),
            signals: signals.clone(),
            memory: self.context.memory.clone(),
            is_first_attempt: self.context.attempt == 0,
        };

        let log = self.log.clone();
        let from = progress.clone();
        let notices = Notices::current();
        std::thread::Builder::new()
            .name(L::NAME.into())
            .spawn(move || {
                notices.enter();
                run(&*log, from, sender);
            })
            .map_err(|e| OperatorError::io("cannot start a thread", &e))?;
        self.alignment.advance(phase::<L>(&progress), 0);
        self.thread = Some(ReaderThreadHandle { progress, events, signals });
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let Some(thread) = &mut self.thread else { return Ok(Poll::NeedSplit) };
        loop {
            match thread.events.try_recv() {
                Ok(event) => {
                    let Event { batch, progress } = event?;
                    let was_waiting = self.alignment.is_barrier_waiting();
                    let bytes = batch.as_ref().map_or(0, RecordBatch::get_array_memory_size);
                    self.alignment.advance(phase::<L>(&progress), bytes);
                    thread.progress = progress;
                    if let Some(batch) = batch {
                        let bad_rows = self.context.bad_rows();
                        if bad_rows.has_dead_letters() {
                            bad_rows.set_source_batch(&batch, L::describe_position(&thread.progress));
                        }
                        let batch = self.log.projection().withhold_bad_rows(batch, &bad_rows)?;
                        return Ok(Poll::Batch { split: SPLIT_ID.to_owned(), batch });
                    }
                    // Yield, so that the waiting barrier is emitted before the rows of the next transaction.
                    if was_waiting && !self.alignment.is_barrier_waiting() {
                        return Ok(Poll::WaitUntil(now_ms));
                    }
                }
                Err(TryRecvError::Empty) => return Ok(Poll::WaitUntil(Timestamp::MAX)),
                Err(TryRecvError::Disconnected) => {
                    self.thread = None;
                    return Ok(Poll::SplitEnd(SPLIT_ID.to_owned()));
                }
            }
        }
    }

    fn has_unread(&self, _: &str) -> bool {
        self.thread.as_ref().is_some_and(|thread| L::has_unread(&thread.progress))
    }

    fn defers_checkpoint(&mut self) -> bool {
        self.thread.is_some() && self.alignment.defers_barrier(Instant::now(), &self.context.name)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        self.thread.iter().map(|thread| encode_split(&thread.progress)).collect()
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        if let Some(thread) = &self.thread {
            self.checkpoints.push_back((checkpoint, L::oldest_needed_position(&thread.progress)));
        }
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        while let Some((id, position)) = self.checkpoints.front().copied().filter(|(id, _)| *id <= checkpoint)
        {
            self.checkpoints.pop_front();
            if id == checkpoint {
                self.completed_positions.push_back(position);
            }
        }
        // Confirm positions `retained_checkpoints` checkpoints late, so that the server retains the log that
        // older checkpoints need for a restore.
        while self.completed_positions.len() > self.log.retained_checkpoints() {
            if let (Some(position), Some(thread)) = (self.completed_positions.pop_front(), &self.thread) {
                thread.signals.confirmed_position.store(position, Ordering::Relaxed);
            }
        }
    }
}
