//! The background thread that snapshots tables and then streams their change log. It emits rows together with
//! its progress, so a checkpoint contains either both or neither. After a lost connection, reading resumes
//! from that progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use arrow::array::RecordBatch;
use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::channel::Signal;
use streamkeeper_dataflow::spill::memory::StateMemory;

use super::rows::CdcProjection;

/// Reads a snapshot of a database's captured tables, and then their change log (WAL or binlog).
pub(crate) trait ChangeLogReader: Send + Sync + 'static {
    /// The read position, as stored in checkpoints.
    type Progress: Clone + Default + PartialEq + Serialize + DeserializeOwned + Send;

    /// The name of the reader thread.
    const NAME: &str;

    /// Connects, and reads from the position `emitted` until the reader is closed. Updates `emitted` as rows
    /// are sent.
    fn run_attempt(
        &self,
        emitted: &mut Self::Progress,
        sender: &ChangeSender<Self::Progress>,
    ) -> OperatorResult<()>;

    fn projection(&self) -> &CdcProjection;

    /// The log position of `progress`, for dead letters.
    fn describe_position(progress: &Self::Progress) -> String;

    /// Maximum number of consecutive retries without progress.
    fn retries(&self) -> u32;

    /// Whether only the snapshot is read, and not the change log.
    fn is_bounded(&self) -> bool;

    /// Whether the snapshot is incomplete. If so, more rows will follow, even if the database is slow to send
    /// them.
    fn has_unread(progress: &Self::Progress) -> bool;

    /// Whether a transaction is partly emitted. If so, progress must be sent again no later than at the end
    /// of that transaction.
    fn is_in_transaction(progress: &Self::Progress) -> bool;

    /// How long a checkpoint may wait for a transaction boundary.
    fn max_checkpoint_delay(&self) -> Duration;

    /// The oldest log position still needed, for a server that retains its log until a position is
    /// [confirmed](ReaderSignals::confirmed_position).
    fn oldest_needed_position(_: &Self::Progress) -> u64 {
        0
    }

    /// The number of completed checkpoints, besides the latest, for which the server must retain the log.
    fn retained_checkpoints(&self) -> usize {
        0
    }
}

/// A batch of rows, and the progress after it.
pub(crate) struct Event<P> {
    pub(crate) batch: Option<RecordBatch>,
    pub(crate) progress: P,
}

/// Signals from the source reader to its background thread: the confirmed position, and whether to stop.
#[derive(Default)]
pub(crate) struct ReaderSignals {
    /// The position up to which the server may discard its log, because no retained checkpoint needs it.
    pub(crate) confirmed_position: AtomicU64,
    pub(crate) is_closed: AtomicBool,
}

impl ReaderSignals {
    /// Whether the source reader was closed, so the thread should stop.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}

/// The channel through which the background thread emits rows.
pub(crate) struct ChangeSender<P> {
    pub(crate) events: SyncSender<OperatorResult<Event<P>>>,
    pub(crate) waker: Arc<Signal>,
    pub(crate) signals: Arc<ReaderSignals>,
    /// The task's state memory, which provides the spill directory.
    pub(crate) memory: Arc<StateMemory>,
    /// Whether this is the job's first attempt, so no earlier attempt can still be connected.
    pub(crate) is_first_attempt: bool,
}

impl<P: Clone> ChangeSender<P> {
    /// Sends a batch, blocking while the channel is full. Returns false if the reader was closed.
    pub(crate) fn send(&self, batch: Option<RecordBatch>, progress: &P) -> bool {
        let is_sent = self.events.send(Ok(Event { batch, progress: progress.clone() })).is_ok();
        self.waker.notify();
        is_sent
    }

    /// Like [`Self::send`], but calls `while_blocked` repeatedly while the channel is full.
    pub(crate) fn send_while(
        &self,
        batch: Option<RecordBatch>,
        progress: &P,
        while_blocked: &mut dyn FnMut() -> OperatorResult<()>,
    ) -> OperatorResult<bool> {
        let mut event = Ok(Event { batch, progress: progress.clone() });
        loop {
            match self.events.try_send(event) {
                Ok(()) => {
                    self.waker.notify();
                    return Ok(true);
                }
                Err(TrySendError::Disconnected(_)) => return Ok(false),
                Err(TrySendError::Full(unsent)) => event = unsent,
            }
            while_blocked()?;
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Reads from `emitted` with retries, until an error is permanent or the reader is closed.
pub(super) fn run<L: ChangeLogReader>(log: &L, mut emitted: L::Progress, sender: ChangeSender<L::Progress>) {
    let mut attempts = 0;
    loop {
        let before = emitted.clone();
        let Err(error) = log.run_attempt(&mut emitted, &sender) else { break };
        if emitted != before {
            attempts = 0;
        }
        if !error.is_recoverable() || attempts >= log.retries() || sender.signals.is_closed() {
            // Ignore a send error: the receiver may already be dropped.
            let _ = sender.events.send(Err(error));
            break;
        }
        attempts += 1;
        tracing::warn!("{error}; reconnecting");
        std::thread::sleep(Duration::from_millis(500) * attempts);
    }
    let waker = Arc::clone(&sender.waker);
    // Drop the sender first, so that the woken reader sees the closed channel.
    drop(sender);
    waker.notify();
}
