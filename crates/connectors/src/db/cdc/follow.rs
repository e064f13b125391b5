//! The background thread that snapshots tables and then streams their change log. It emits rows together with
//! its progress, so a checkpoint contains either both or neither. After a lost connection, reading resumes
//! from that progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use arrow::array::RecordBatch;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_dataflow::base::fencing::{FencingToken, Lease};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use super::rows::CdcProjection;
use super::table_store::TableStore;

/// Why a source is not current after a restart or a lost connection.
const NOT_RESUMED: &str = "reading has not resumed";

/// Reads a snapshot of a database's captured tables, and then their change log (WAL or binlog).
///
/// A `table` argument is an index into the tables that were passed to [`Self::new`].
pub(crate) trait ChangeLogReader: Sized + Send + Sync + 'static {
    /// The parsed options of one SQL table.
    type Table: Clone + Send + Sync;

    /// The read position of one table, as stored in checkpoints. The default has read nothing.
    type TableProgress: Default + Serialize + DeserializeOwned;

    /// The read position of all tables. It is cloned for each event.
    type Progress: Clone + PartialEq + Send;

    /// The name of the reader thread.
    const NAME: &str;

    /// Whether the reader uses [`ChangeSender::stores`].
    const STORES_ROWS: bool = false;

    /// Parses a table's options, and rejects unknown ones.
    fn parse(
        table: &TableDescriptor,
        request: &ScanRequest,
        options: &Options<'_>,
    ) -> Result<Self::Table, ConnectorError>;

    /// Names the connector, the server and the captured tables.
    fn describe(table: &Self::Table) -> String;

    fn projection(table: &Self::Table) -> &CdcProjection;

    /// Creates the reader of at least one table, without connecting.
    fn new(tables: Vec<Self::Table>) -> Self;

    /// Combines the progress of the tables. They can be at different log positions, but have the same slot.
    fn restore(&self, tables: Vec<Self::TableProgress>) -> OperatorResult<Self::Progress>;

    fn table_progress(&self, progress: &Self::Progress, table: usize) -> Self::TableProgress;

    /// The progress with which a new table starts, if that depends on when the job starts.
    fn start_position(&self) -> OperatorResult<Option<Self::TableProgress>> {
        Ok(None)
    }

    /// Connects, and reads from the position `emitted` until the reader is closed. Updates `emitted` as rows
    /// are sent.
    fn run_attempt(
        &self,
        emitted: &mut Self::Progress,
        sender: &ChangeSender<Self::Progress>,
    ) -> OperatorResult<()>;

    /// The log position of `progress`, for dead letters.
    fn describe_position(progress: &Self::Progress) -> String;

    /// Maximum number of consecutive retries without progress.
    fn retries(&self) -> u32;

    /// Whether only the snapshot is read, and not the change log.
    fn is_bounded(&self) -> bool;

    /// Whether the table's snapshot is incomplete. If so, more rows will follow, even if the database is slow
    /// to send them.
    fn has_unread(progress: &Self::Progress, table: usize) -> bool;

    /// Whether a transaction is partly emitted. If so, progress must be sent again no later than at the end
    /// of that transaction.
    fn is_in_transaction(progress: &Self::Progress) -> bool;

    /// Whether the table's position lies between two changes of one transaction.
    fn is_within_transaction(progress: &Self::Progress, table: usize) -> bool;

    /// Whether the snapshot of a table without a key is partly emitted. No new connection can continue it, so
    /// a failure restarts the job from its checkpoint, which by default precedes that snapshot.
    fn is_in_keyless_snapshot(progress: &Self::Progress) -> bool;

    /// The log position before which all changes of the table were emitted.
    fn position(progress: &Self::Progress, table: usize) -> u64;

    /// The oldest log position still needed, for a server that retains its log until a position is
    /// [confirmed](ReaderSignals::confirmed_position).
    fn oldest_needed_position(_: &Self::Progress) -> u64 {
        0
    }

    /// The number of completed checkpoints, besides the latest, for which the server must retain the log.
    fn retained_checkpoints(&self) -> usize {
        0
    }

    /// The suffix of the replication slot through which the table is read. `None` until it has started, and for
    /// a server without slots.
    fn slot_suffix(_: &mut Self::TableProgress) -> Option<&mut String> {
        None
    }

    /// Terminates the sessions of replaced readers of these tables, if they can hold anything that others need.
    fn cleanup(tables: &[&Self::Table]) -> Option<Cleanup>;

    /// Drops the replication slot of a table with these options, if it exists.
    fn drop_slot(_: &OptionMap) -> Result<(), String> {
        Ok(())
    }
}

/// Batches with the index of their table, and the progress after them.
pub(crate) struct Event<P> {
    pub(crate) batches: Vec<(usize, RecordBatch)>,
    /// The latest commit time that was decoded, in epoch milliseconds, or 0.
    pub(crate) commit_time: i64,
    pub(crate) progress: P,
    /// The stores whose next staged writes belong to `progress`.
    pub(crate) staged: Vec<TableStore>,
}

/// The signals between the source reader and its background thread.
#[derive(Default)]
pub(crate) struct ReaderSignals {
    /// The position up to which the server may discard its log, because no retained checkpoint needs it.
    pub(crate) confirmed_position: AtomicU64,
    pub(crate) is_closed: AtomicBool,
    commit_time: AtomicI64,
    /// The tables that the thread has suspended before it ended, each with the cause.
    suspensions: Mutex<Vec<(usize, String)>>,
    /// The task's lease. The default needs none.
    lease: Option<Lease>,
    /// How long the thread may delay changes, to read them together.
    pub(crate) latency_budget: Duration,
}

impl ReaderSignals {
    pub(super) fn new(lease: Lease, latency_budget: Duration) -> Self {
        Self { lease: Some(lease), latency_budget, ..Self::default() }
    }

    /// Whether the task cannot have been replaced.
    pub(crate) fn has_lease(&self) -> bool {
        self.lease.as_ref().is_none_or(Lease::is_held)
    }

    pub(super) fn suspensions(&self) -> MutexGuard<'_, Vec<(usize, String)>> {
        self.suspensions.lock()
    }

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
    pub(crate) metrics: Arc<TaskMetrics>,
    pub(crate) token: FencingToken,
    /// Whether this is the job's first attempt, so no earlier attempt can still be connected.
    pub(crate) is_first_attempt: bool,
    /// Whether a sink may hold rows from an attempt that left no checkpoint, and cannot revert them.
    pub(crate) has_abandoned_rows: bool,
    /// The number of connections that may read snapshots at once.
    pub(crate) parallelism: usize,
    /// The number of buffered rows from which they are sent at the end of the current transaction.
    pub(crate) flush_rows: usize,
    /// Whether a later run can continue from this job's position.
    pub(crate) can_resume: bool,
    /// Each table's keyed state. Empty in a plan without shared readers.
    pub(crate) stores: Vec<TableStore>,
}

impl<P: Clone> ChangeSender<P> {
    /// Records the commit time of the latest decoded transaction, from which the lag is measured.
    pub(crate) fn set_commit_time(&self, epoch_ms: i64) {
        self.signals.commit_time.store(epoch_ms, Ordering::Relaxed);
    }

    /// Ends the source's outage, which begins with each connection attempt. Only rows or a message of the change log
    /// confirm that the source is current.
    pub(crate) fn on_connected(&self) {
        self.metrics.set_source_outage(None);
    }

    /// Stops reading a table for good. The attempt must then end, and a new reader continues with the others.
    pub(crate) fn suspend(&self, table: usize, cause: &OperatorError) {
        self.signals.suspensions().push((table, cause.to_string()));
    }

    fn event(&self, batches: Vec<(usize, RecordBatch)>, progress: &P) -> Event<P> {
        if !batches.is_empty() {
            self.metrics.confirm_source();
        }
        Event {
            batches,
            commit_time: self.signals.commit_time.load(Ordering::Relaxed),
            progress: progress.clone(),
            staged: Vec::new(),
        }
    }

    /// Sends batches, blocking while the channel is full. Returns false if the reader was closed.
    pub(crate) fn send(&self, batches: Vec<(usize, RecordBatch)>, progress: &P) -> bool {
        self.send_with_writes(batches, Vec::new(), progress)
    }

    /// Like [`Self::send`], for progress that includes the writes which were just staged in these stores.
    pub(crate) fn send_with_writes(
        &self,
        batches: Vec<(usize, RecordBatch)>,
        staged: Vec<TableStore>,
        progress: &P,
    ) -> bool {
        let is_sent = self.events.send(Ok(Event { staged, ..self.event(batches, progress) })).is_ok();
        self.waker.notify();
        is_sent
    }

    /// Like [`Self::send`], but calls `while_blocked` repeatedly while the channel is full.
    pub(crate) fn send_while(
        &self,
        batches: Vec<(usize, RecordBatch)>,
        progress: &P,
        while_blocked: &mut dyn FnMut() -> OperatorResult<()>,
    ) -> OperatorResult<bool> {
        let mut event = Ok(self.event(batches, progress));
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
    // After a restart, the last error is still the best description.
    if !sender.metrics.has_source_outage() {
        sender.metrics.set_source_outage(Some("the database has not responded yet".into()));
    }
    if !sender.is_first_attempt {
        sender.metrics.await_source_confirmation(NOT_RESUMED);
    }
    loop {
        let before = emitted.clone();
        let Err(error) = log.run_attempt(&mut emitted, &sender) else {
            if log.is_bounded() {
                sender.metrics.confirm_source();
            }
            break;
        };
        sender.metrics.await_source_confirmation(NOT_RESUMED);
        if !sender.signals.suspensions().is_empty() {
            break;
        }
        if emitted != before {
            attempts = 0;
        }
        let can_reconnect = error.is_recoverable() && !L::is_in_keyless_snapshot(&emitted);
        if !can_reconnect || attempts >= log.retries() || sender.signals.is_closed() {
            // Ignore a send error: the receiver may already be dropped.
            let _ = sender.events.send(Err(error));
            break;
        }
        attempts += 1;
        sender.metrics.set_source_outage(Some(error.to_string()));
        warn!(Retry, "{error}; reconnecting");
        std::thread::sleep(Duration::from_millis(500) * attempts);
    }
    let waker = Arc::clone(&sender.waker);
    // Drop the sender first, so that the woken reader sees the closed channel.
    drop(sender);
    waker.notify();
}
