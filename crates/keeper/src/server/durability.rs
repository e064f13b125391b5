//! The transaction log's writer thread, and background snapshots.
//!
//! The event loop submits transactions in order, and is notified when they are durable. The next batch
//! accumulates while one is being synced (group commit), so a busy server pays one sync for many
//! transactions. If a batch cannot be written, it and all later submissions are discarded until the event
//! loop acknowledges the failure ([`DurableLog::resume`]). The log therefore never has a gap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mio::Waker;
use parking_lot::Mutex;
use streamkeeper_diagnostics::warn;
use streamkeeper_keeper_database::storage::epochs::{self, Epochs};
use streamkeeper_keeper_database::storage::{
    Compression, DataDirs, Disk, RealDisk, RecoverOptions, RecoveredState, StorageError, TxnLog,
};
use streamkeeper_keeper_database::storage::{install, purge, recover, snapshot, truncate};
use streamkeeper_keeper_database::tree::Tree;
use streamkeeper_keeper_database::txns::Txns;

use super::ServerError;
use super::ensemble::LogFiles;
use super::replica::{Log, Outcome};
use crate::core::Core;
use crate::ensemble::Stored;
use crate::member_status::WriteRole;
use crate::metrics::measurements::StorageMetrics;

/// The size at which a batch is synced, even if more transactions are queued.
const BATCH_BYTES: usize = 4 << 20;
/// How often a full disk is checked for free space.
const FREE_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The free space at which a full disk is written to again.
const MIN_FREE_BYTES: u64 = 1 << 20;

/// The directories and options of the transaction log and snapshots.
#[derive(Debug, Clone)]
pub struct StorageOptions {
    /// Directory of the snapshots (`dataDir`).
    pub data_dir: std::path::PathBuf,
    /// The transaction log directory, if it is separate (`dataLogDir`).
    pub data_log_dir: Option<std::path::PathBuf>,
    /// The options for recovery and for writing the log.
    pub recover: RecoverOptions,
    /// Whether missing directories are created (`datadir.autocreate`).
    pub create_dirs: bool,
    /// A snapshot is taken after this many transactions (`snapCount`).
    pub snapshot_transactions: u64,
    /// A snapshot is also taken after this many bytes of log (`snapSizeLimitInKb`). 0 disables this.
    pub snapshot_log_bytes: u64,
    /// How snapshots are compressed.
    pub compression: Compression,
    /// The number of snapshots to retain, and the purge interval (`autopurge`). `None` disables purging.
    pub purge: Option<(usize, Duration)>,
    /// A sync that takes longer than this logs a warning (`fsync.warningthresholdms`).
    pub slow_sync: Duration,
    /// The disk for the files, which tests can replace. The directories are always on the real file system.
    pub disk: AnyDisk,
}

/// A real or simulated disk.
#[derive(Clone)]
pub struct AnyDisk(pub Arc<dyn Disk>);

impl std::fmt::Debug for AnyDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AnyDisk")
    }
}

impl StorageOptions {
    /// ZooKeeper's defaults, except that old files are purged every hour.
    pub fn new(data_dir: impl Into<std::path::PathBuf>) -> Self {
        StorageOptions {
            data_dir: data_dir.into(),
            data_log_dir: None,
            recover: RecoverOptions::default(),
            create_dirs: true,
            snapshot_transactions: 100_000,
            snapshot_log_bytes: 4 << 30,
            compression: Compression::None,
            purge: Some((3, Duration::from_secs(3600))),
            slow_sync: Duration::from_secs(1),
            disk: AnyDisk(Arc::new(RealDisk)),
        }
    }
}

enum Request {
    Append(Txns),
    /// The event loop has acknowledged a write failure, so appends are accepted again.
    Resume,
    /// The next transaction begins a new file.
    Roll,
    /// Closes the log so that its files can be changed. The log thread drops the sender once the log is
    /// closed. The next request is `Open`.
    Close(Sender<()>),
    Open(Box<TxnLog>),
    Stop,
}

/// The event loop's handle to the log thread and the snapshot writer.
pub(super) struct DurableLog {
    requests: Sender<Request>,
    pub(super) outcomes: Receiver<Outcome>,
    thread: Option<JoinHandle<()>>,
    snapshots: SnapshotSchedule,
    disk: Arc<dyn Disk>,
    dirs: Arc<DataDirs>,
    next_free_space_check: Option<Instant>,
    /// The zxid up to which the purge thread has removed the log, or 0 if there was no new purge.
    purged_zxid: Arc<AtomicI64>,
    metrics: Arc<Mutex<StorageMetrics>>,
}

/// The schedule of snapshots and purges, and the thread that is writing a snapshot.
struct SnapshotSchedule {
    options: StorageOptions,
    txns_since_snapshot: u64,
    log_bytes: u64,
    writer_thread: Option<JoinHandle<()>>,
    next_purge: Option<Instant>,
}

impl DurableLog {
    /// Recovers the state from disk, and starts the log thread.
    pub(super) fn start(
        options: StorageOptions,
        waker: Arc<Waker>,
    ) -> Result<(Self, RecoveredState), ServerError> {
        let disk = options.disk.0.clone();
        let dirs = DataDirs::open(&options.data_dir, options.data_log_dir.as_deref(), options.create_dirs)?;
        let started = Instant::now();
        let mut recovered = recover(disk.clone(), &dirs, &options.recover)?;
        tracing::info!(
            zxid = format_args!("0x{:x}", recovered.tree.last_zxid()),
            znodes = recovered.tree.len(),
            sessions = recovered.sessions.len(),
            replayed = recovered.replayed,
            "recovered"
        );

        let log = std::mem::replace(
            &mut recovered.log,
            TxnLog::new(disk.clone(), &dirs.logs, 0, options.recover.log.clone()),
        );
        let metrics = Arc::new(Mutex::new(startup_metrics(&recovered, started.elapsed())));
        let (requests, requests_in) = mpsc::channel();
        let (outcomes_out, outcomes) = mpsc::channel();
        let slow_sync = options.slow_sync;
        let log_metrics = metrics.clone();
        let thread = std::thread::Builder::new()
            .name("keeper-log".into())
            .spawn(move || write_log(log, &requests_in, &outcomes_out, &waker, slow_sync, &log_metrics))
            .map_err(|source| ServerError::System { doing: "start the transaction log thread", source })?;

        let snapshots = SnapshotSchedule {
            next_purge: options.purge.map(|(_, interval)| Instant::now() + interval),
            // Count the replayed transactions, so that a frequently restarted server still takes snapshots.
            txns_since_snapshot: recovered.replayed as u64,
            log_bytes: 0,
            writer_thread: None,
            options,
        };
        let durable_log = DurableLog {
            requests,
            outcomes,
            thread: Some(thread),
            snapshots,
            disk,
            dirs: Arc::new(dirs),
            next_free_space_check: None,
            purged_zxid: Arc::default(),
            metrics,
        };
        Ok((durable_log, recovered))
    }

    /// Reads an ensemble member's persistent state: its epochs and logged zxid ranges.
    pub(super) fn read_stored_state(&self, recovered: &RecoveredState) -> Result<Stored, StorageError> {
        let epochs = epochs::read(&*self.disk, &self.dirs, recovered.tree.last_zxid())?;
        Ok(Stored { epochs, since: recovered.since, ranges: recovered.ranges.clone() })
    }

    /// Runs `change` on the files while no thread writes to them. `change` returns the new log.
    fn replace_log(
        &mut self,
        change: impl FnOnce(&Self) -> Result<TxnLog, StorageError>,
    ) -> Result<(), StorageError> {
        let (closed, is_closed) = mpsc::channel();
        self.send_request(Request::Close(closed));
        // Wait until the log thread has closed the log and dropped the sender. Nothing is ever sent.
        let _ = is_closed.recv();

        if let Some(writer_thread) = self.snapshots.writer_thread.take()
            && writer_thread.join().is_err()
        {
            tracing::error!("the snapshot thread panicked");
        }

        // Discard pending outcomes, which refer to the log that is being replaced.
        while self.outcomes.try_recv().is_ok() {}

        let log = change(self)?;
        (self.snapshots.txns_since_snapshot, self.snapshots.log_bytes) = (0, 0);
        self.send_request(Request::Open(Box::new(log)));
        Ok(())
    }

    /// The metrics of the storage threads.
    pub(super) fn metrics(&self) -> Arc<Mutex<StorageMetrics>> {
        self.metrics.clone()
    }

    /// The location of the log files.
    pub(super) fn files(&self) -> LogFiles {
        LogFiles { disk: self.disk.clone(), dirs: self.dirs.clone() }
    }

    /// Runs the snapshots, purges and free space checks that are due. Returns whether a full disk has space
    /// again.
    pub(super) fn tick(&mut self, core: &Core) -> bool {
        let now = Instant::now();
        let mut has_free_space = false;
        if self.next_free_space_check.is_some_and(|due| due <= now) {
            let free_bytes = self.disk.free_space(&self.dirs.logs).unwrap_or(0);
            self.next_free_space_check =
                (free_bytes < MIN_FREE_BYTES).then_some(now + FREE_SPACE_CHECK_INTERVAL);
            if free_bytes >= MIN_FREE_BYTES {
                tracing::info!(room_bytes = free_bytes, "disk space is available again; accepting writes");
                has_free_space = true;
            }
        }

        // A member without a leader may hold transactions that will be truncated, so it must not snapshot.
        if self.snapshots.is_due() && !core.read_only() && core.part() != WriteRole::Waits {
            self.take_snapshot(core);
        }

        if let Some((keep, interval)) = self.snapshots.options.purge
            && self.snapshots.next_purge.is_some_and(|due| due <= now)
        {
            self.snapshots.next_purge = Some(now + interval);
            self.start_purge(keep);
        }
        has_free_space
    }

    /// Purges old files in the background, retaining the newest `keep` snapshots.
    fn start_purge(&self, keep: usize) {
        let disk = self.disk.clone();
        let dirs = self.dirs.clone();
        let purged_zxid = self.purged_zxid.clone();
        let spawned = std::thread::Builder::new().name("keeper-purge".into()).spawn(move || {
            let purged = purge(&*disk, &dirs, keep)
                .and_then(|removed| Ok((removed.len(), purge::kept_since(&*disk, &dirs)?)));
            match purged {
                Ok((0, _)) => {}
                Ok((files, since)) => {
                    purged_zxid.store(since, Ordering::Relaxed);
                    tracing::info!(files, "removed old snapshots and logs");
                }
                Err(error) => warn!(Growth, %error, "cannot remove old snapshots and logs"),
            }
        });
        if let Err(error) = spawned {
            warn!(Growth, %error, "cannot start a thread to remove old files");
        }
    }

    /// Returns the zxid up to which the log was purged, once per purge.
    pub(super) fn take_purged_zxid(&self) -> Option<i64> {
        Some(self.purged_zxid.swap(0, Ordering::Relaxed)).filter(|zxid| *zxid > 0)
    }

    /// When [`DurableLog::tick`] is due next.
    pub(super) fn next_tick(&self) -> Option<Instant> {
        self.next_free_space_check.into_iter().chain(self.snapshots.next_purge).min()
    }

    /// Starts a background snapshot of the applied state.
    fn take_snapshot(&mut self, core: &Core) {
        self.send_request(Request::Roll);
        self.snapshots.txns_since_snapshot = 0;
        self.snapshots.log_bytes = 0;

        let (frozen, sessions) = core.freeze();
        let disk = self.disk.clone();
        let dirs = self.dirs.clone();
        let compression = self.snapshots.options.compression;
        let metrics = self.metrics.clone();
        let spawned = std::thread::Builder::new().name("keeper-snapshot".into()).spawn(move || {
            let zxid = frozen.zxid();
            let started = Instant::now();
            let written = snapshot::write(&*disk, &dirs.snapshots, &frozen, &sessions, compression);
            metrics.lock().snapshot.add(started.elapsed().as_millis() as u64);
            match written {
                Ok(path) => tracing::info!(path = %path.display(), znodes = frozen.len(), "took a snapshot"),
                // Only report the failure: the log since the last snapshot is retained, so no data is lost.
                Err(error) => {
                    metrics.lock().snapshot_errors += 1;
                    tracing::error!(zxid = format_args!("0x{zxid:x}"), %error, "cannot take a snapshot")
                }
            }
        });
        match spawned {
            Ok(thread) => self.snapshots.writer_thread = Some(thread),
            Err(error) => tracing::error!(%error, "cannot start a thread for a snapshot"),
        }
    }

    fn send_request(&self, request: Request) {
        if self.requests.send(request).is_err() {
            // Only log the thread's panic: the event loop detects it when the outcome channel closes.
            tracing::error!("the transaction log thread has stopped");
        }
    }
}

impl Log for DurableLog {
    fn append(&mut self, txns: Txns) {
        self.snapshots.txns_since_snapshot += txns.len() as u64;
        self.snapshots.log_bytes += txns.byte_len() as u64;
        self.send_request(Request::Append(txns));
    }

    fn resume(&mut self) {
        self.next_free_space_check = Some(Instant::now() + FREE_SPACE_CHECK_INTERVAL);
        self.send_request(Request::Resume);
    }

    fn save_epochs(&mut self, epochs: Epochs) -> Result<(), StorageError> {
        epochs::write(&*self.disk, &self.dirs, epochs)
    }

    fn truncate(&mut self, zxid: i64) -> Result<(Tree, BTreeMap<i64, i32>), StorageError> {
        let mut remaining = None;
        self.replace_log(|this| {
            let recovered = truncate(this.disk.clone(), &this.dirs, &this.snapshots.options.recover, zxid)?;
            remaining = Some((recovered.tree, recovered.sessions));
            Ok(recovered.log)
        })?;
        Ok(remaining.unwrap_or_else(|| (Tree::new(true), BTreeMap::new())))
    }

    fn install(&mut self, tree: &Tree, sessions: &BTreeMap<i64, i32>) -> Result<(), StorageError> {
        let sessions: Vec<(i64, i32)> = sessions.iter().map(|(id, timeout_ms)| (*id, *timeout_ms)).collect();
        self.replace_log(|this| {
            install(this.disk.clone(), &this.dirs, &this.snapshots.options.recover, &tree.freeze(), &sessions)
        })
    }
}

impl Drop for DurableLog {
    fn drop(&mut self) {
        self.send_request(Request::Stop);
        let snapshot = self.snapshots.writer_thread.take();
        for thread in self.thread.take().into_iter().chain(snapshot) {
            if thread.join().is_err() {
                tracing::error!("a storage thread panicked");
            }
        }
    }
}

impl SnapshotSchedule {
    fn is_due(&self) -> bool {
        let limit = self.options.snapshot_log_bytes;
        let has_reached_threshold = self.txns_since_snapshot >= self.options.snapshot_transactions
            || limit > 0 && self.log_bytes >= limit;
        has_reached_threshold && self.writer_thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

/// Creates the storage metrics, with the recovery times filled in.
fn startup_metrics(recovered: &RecoveredState, startup_time: Duration) -> StorageMetrics {
    let mut metrics = StorageMetrics::default();
    metrics.start.add(startup_time.as_millis() as u64);
    metrics.start_snapshot.add(recovered.took.0.as_millis() as u64);
    metrics.start_replay.add(recovered.took.1.as_millis() as u64);
    metrics.start_transactions.add(recovered.replayed as u64);
    metrics
}

/// The main loop of the log thread.
fn write_log(
    mut log: TxnLog,
    requests: &Receiver<Request>,
    outcomes: &Sender<Outcome>,
    waker: &Waker,
    slow_sync: Duration,
    metrics: &Mutex<StorageMetrics>,
) {
    let mut failed = false;
    while let Ok(first) = requests.recv() {
        let mut next = Some(first);
        let mut result = Ok(());
        let mut stop = false;
        let mut close_signal = None;
        let mut transactions = 0;
        let mut reported_zxid = log.committed_zxid();
        while let Some(request) = next.take() {
            match request {
                Request::Append(_) if failed => {}
                Request::Append(txns) => {
                    transactions += txns.len() as u64;
                    result = txns.iter().try_for_each(|(zxid, bytes)| log.append(zxid, bytes));
                }
                Request::Resume => failed = false,
                Request::Roll if failed => {}
                Request::Roll => result = log.roll(),
                Request::Close(closed) => close_signal = Some(closed),
                Request::Open(new_log) => {
                    log = *new_log;
                    failed = false;
                    reported_zxid = log.committed_zxid();
                }
                Request::Stop => stop = true,
            }
            if result.is_ok() && !stop && close_signal.is_none() && log.buffered_bytes() < BATCH_BYTES {
                next = requests.try_recv().ok();
            }
        }

        let started = Instant::now();
        let result = result.and_then(|()| log.commit());
        let slow = log.last_sync() > slow_sync;
        if result.is_ok() && transactions > 0 {
            let mut metrics = metrics.lock();
            metrics.batch.add(transactions);
            metrics.flush.add(started.elapsed().as_millis() as u64);
            metrics.sync.add(log.last_sync().as_millis() as u64);
            metrics.slow_syncs += u64::from(slow);
        }
        if slow {
            warn!(
                Speed,
                ms = log.last_sync().as_millis() as u64,
                "slow fsync of the transaction log is delaying clients"
            );
        }

        let outcome = match result {
            Ok(()) => Outcome::Committed(log.committed_zxid()),
            Err(error) => {
                failed = true;
                if log.committed_zxid() > reported_zxid {
                    // Report the transactions that a log roll committed before the failure.
                    let _ = outcomes.send(Outcome::Committed(log.committed_zxid()));
                }
                Outcome::Failed(log.committed_zxid(), error)
            }
        };
        // Ignore a send error: the receiver is gone if the server is stopping.
        let _ = outcomes.send(outcome);
        let _ = waker.wake();

        if stop {
            return;
        }
        if close_signal.is_some()
            && let Err(error) = log.roll()
        {
            warn!(Growth, %error, "cannot close the transaction log");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use streamkeeper_keeper_database::storage::LogOptions;
    use streamkeeper_keeper_database::storage::sim::SimDisk;
    use streamkeeper_keeper_database::txns::Proposals;

    use super::*;

    fn append(zxid: i64) -> Request {
        let mut proposals = Proposals::default();
        proposals.push(zxid, b"transaction");
        Request::Append(Txns::new(proposals).unwrap())
    }

    #[test]
    fn transactions_committed_by_a_log_roll_are_reported_before_a_later_failure() {
        let poll = mio::Poll::new().unwrap();
        let waker = Waker::new(poll.registry(), mio::Token(0)).unwrap();
        let mut failures_after_the_roll = 0;

        for failing_operation in 0..40 {
            let disk = SimDisk::new();
            disk.stop_at(failing_operation);
            let options = LogOptions { preallocate_bytes: 16 << 10, ..LogOptions::default() };
            let log = TxnLog::new(Arc::new(disk), Path::new("/log"), 0, options);
            let (request_sender, requests) = mpsc::channel();
            for request in [append(1), Request::Roll, append(2), Request::Stop] {
                request_sender.send(request).unwrap();
            }

            let (outcome_sender, outcomes) = mpsc::channel();
            write_log(log, &requests, &outcome_sender, &waker, Duration::MAX, &Mutex::default());

            let mut reported = 0;
            for outcome in outcomes.try_iter() {
                match outcome {
                    Outcome::Committed(zxid) => reported = zxid,
                    Outcome::Failed(durable, _) => {
                        assert_eq!(reported, durable, "operation {failing_operation}");
                        failures_after_the_roll += usize::from(durable == 1);
                    }
                }
            }
        }
        assert!(failures_after_the_roll > 0);
    }
}
