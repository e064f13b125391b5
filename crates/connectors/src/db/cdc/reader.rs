//! The task's side of a CDC source: emits the batches of the background thread, and checkpoints its progress.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::sharing::ReaderObserver;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::shared_source::TableBatch;
use streamkeeper_dataflow::api::source::{Poll, SourceReader, Split};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::notice::{self, Notices};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind, warn};

use super::SNAPSHOT_ID;
use super::alignment::{CheckpointAlignment, Phase};
use super::follow::{ChangeLogReader, ChangeSender, Event, ReaderSignals, run};
use super::stages::{CapturedTable, Stage, StoredProgress};
use super::status::StatusPublisher;
use super::table_store::TableStore;

const SPLIT_ID: &str = "log";

/// A warning explains why a barrier has waited this long for tables that are read again.
const REREAD_WARNING_DELAY: Duration = Duration::from_secs(10);
const REREAD_WARNING_INTERVAL: Duration = Duration::from_secs(300);
const MAX_LISTED_TABLES: usize = 5;

/// If a job hides the checkpoints within a snapshot, they start this long after the snapshot's first rows. A
/// short snapshot is thus published by the first checkpoint.
const SNAPSHOT_CHECKPOINT_DELAY: Duration = Duration::from_secs(5);

pub(super) fn log_split(payload: Vec<u8>) -> Split {
    Split { id: SPLIT_ID.to_owned(), payload, watermark: MIN_WATERMARK }
}

/// What a job asks of the reader of a database.
pub(super) struct ReaderSpec<L: ChangeLogReader> {
    pub(super) tables: Vec<CapturedTable<L>>,
    /// How long a checkpoint waits for a transaction, for a table that sets no delay.
    pub(super) default_checkpoint_delay: Duration,
    pub(super) snapshot_parallelism: usize,
    /// Whether a checkpoint may fall within a transaction that exceeds half of the state memory.
    pub(super) splits_large_transactions: bool,
    /// Whether no reader sees a checkpoint that falls within a snapshot or transaction.
    pub(super) hides_torn_checkpoints: bool,
    /// The number of buffered rows from which they are sent at the end of the current transaction.
    pub(super) flush_rows: usize,
    pub(super) can_resume: bool,
    /// Whether a sink keeps the snapshot rows of a failed attempt.
    pub(super) has_unreverted_sink: bool,
    /// Whether the tables have keyed state.
    pub(super) has_stores: bool,
    /// The options of the slot to drop once the joining tables have left it.
    pub(super) former_slot: Option<OptionMap>,
    pub(super) observer: Option<Arc<dyn ReaderObserver>>,
    /// The tables that a restarted reader suspends at its checkpoint, each with the cause.
    pub(super) early_suspensions: Mutex<BTreeMap<usize, String>>,
}

pub(super) struct Reader<L: ChangeLogReader> {
    spec: Arc<ReaderSpec<L>>,
    context: OperatorContext,
    /// Whether the job has restarted without a checkpoint.
    starts_over: bool,
    /// The restored split of each table, until the reader has its own split.
    restored: Vec<Option<Split>>,
    /// The progress as of the last checkpoint or stage. Empty while the reader has no split.
    stored: StoredProgress,
    /// The uid and keyed state of each table, if they have any.
    stores: Vec<(String, TableStore)>,
    thread: Option<ReaderThread<L>>,
    /// Whether a snapshot is incomplete, or some tables are catching up with the others.
    has_unread: bool,
    /// The tables whose snapshot must precede the first barrier.
    awaited_tables: BTreeSet<usize>,
    /// The tables that may have emitted a part of the current transaction.
    torn_tables: BTreeSet<usize>,
    /// Whether a suspended table blocks all barriers. The log is still read, to find further suspensions.
    is_blocked: bool,
    next_reread_warning_at: Option<Instant>,
    alignment: CheckpointAlignment,
    /// Whether checkpoints wait for any snapshot as they do for a transaction.
    aligns_snapshots: bool,
    /// When the current snapshot emitted its first rows.
    snapshot_started_at: Option<Instant>,
    status: StatusPublisher,
    former_slot: Option<OptionMap>,
    /// The pending checkpoints, each with the oldest log position that it needs.
    checkpoints: VecDeque<(CheckpointId, u64)>,
    /// The log positions that the latest completed checkpoints need.
    completed_positions: VecDeque<u64>,
}

struct ReaderThread<L: ChangeLogReader> {
    stage: Stage<L>,
    events: Receiver<OperatorResult<Event<L::Progress>>>,
    signals: Arc<ReaderSignals>,
}

impl<L: ChangeLogReader> Drop for ReaderThread<L> {
    fn drop(&mut self) {
        self.signals.is_closed.store(true, Ordering::Relaxed);
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> OperatorResult<()> {
    let notices = Notices::current();
    let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        notices.enter();
        work();
    });
    spawned.map(drop).map_err(|error| OperatorError::io("cannot start a thread", &error))
}

impl<L: ChangeLogReader> Reader<L> {
    pub(super) fn new(
        spec: Arc<ReaderSpec<L>>,
        context: &OperatorContext,
        restored: Vec<Option<Split>>,
    ) -> Self {
        let delays = || spec.tables.iter().map(|table| table.max_checkpoint_delay);
        let max_delay = delays().map(|delay| delay.unwrap_or(spec.default_checkpoint_delay)).max();
        let aligns_snapshots = delays().flatten().any(|delay| !delay.is_zero());
        let max_bytes = if spec.splits_large_transactions { context.memory.limit() / 2 } else { usize::MAX };

        Self {
            context: context.without_state(),
            starts_over: context.attempt > 0 && context.segments.is_empty(),
            restored,
            stored: StoredProgress::default(),
            stores: Vec::new(),
            thread: None,
            has_unread: false,
            awaited_tables: BTreeSet::new(),
            torn_tables: BTreeSet::new(),
            is_blocked: false,
            next_reread_warning_at: None,
            alignment: CheckpointAlignment::new(
                max_delay.unwrap_or_default(),
                max_bytes,
                spec.hides_torn_checkpoints,
            ),
            aligns_snapshots,
            snapshot_started_at: None,
            status: StatusPublisher::default(),
            former_slot: spec.former_slot.clone(),
            checkpoints: VecDeque::new(),
            completed_positions: VecDeque::new(),
            spec,
        }
    }

    pub(super) fn open_stores(&mut self, context: &OperatorContext, uids: &[&str]) -> OperatorResult<()> {
        for (uid, split) in uids.iter().zip(&self.restored) {
            let context =
                if split.is_some() { context.part(uid, &context.name)? } else { context.without_state() };
            self.stores.push(((*uid).to_owned(), TableStore::open(&context)?));
        }
        Ok(())
    }

    fn stage(&self) -> Option<&Stage<L>> {
        self.thread.as_ref().map(|thread| &thread.stage)
    }

    fn is_catching_up(&self) -> bool {
        self.stage().is_some_and(|stage| stage.until.is_some())
    }

    fn is_snapshot_starting(&self) -> bool {
        self.has_unread && self.snapshot_started_at.is_none_or(|at| at.elapsed() < SNAPSHOT_CHECKPOINT_DELAY)
    }

    /// Reports a table's suspension, if it has one, and blocks the barriers if its options ask for that.
    fn apply_suspension(&mut self, table: usize) {
        let Some(cause) = self.stored.suspension(table) else { return };
        if let Some(observer) = &self.spec.observer {
            return observer.on_suspension(table, cause);
        }

        let CapturedTable { name, blocks_checkpoints, .. } = &self.spec.tables[table];
        if *blocks_checkpoints {
            self.is_blocked = true;
            self.context.metrics.block_checkpoints();
        }

        let effect = if *blocks_checkpoints { ", and checkpoints wait for it" } else { "" };
        let option = SNAPSHOT_ID.name;
        notice::warn(
            WarningKind::Chosen(OptIn::DivergenceMode),
            format_args!(
                "table `{name}` is suspended{effect}: {cause}. A mirror reads it again by itself; any other job must \
             resume with a new '{option}'"
            ),
        );
    }

    fn warn_of_long_reread(&mut self, now: Instant) {
        if now < *self.next_reread_warning_at.get_or_insert(now + REREAD_WARNING_DELAY) {
            return;
        }
        self.next_reread_warning_at = Some(now + REREAD_WARNING_INTERVAL);

        let unread = self.stage().into_iter().flat_map(Stage::unread_tables);
        let awaited = unread.filter(|table| self.awaited_tables.contains(table)).take(MAX_LISTED_TABLES);
        let names = Vec::from_iter(awaited.map(|table| format!("`{}`", self.spec.tables[table].name)));
        if !names.is_empty() {
            notice::warn(
                WarningKind::Speed,
                format_args!(
                    "checkpoints wait for the new snapshot of {}, which replaces the contents of a sink. If its \
                 row count does not grow, check the source for locks and open transactions, and the sink",
                    names.join(", ")
                ),
            );
        }
    }

    /// Restarts the job unless the next stage can continue where a suspension has ended this one. It would
    /// commit half a transaction of the suspended table, or have to resume the snapshot of a table without a
    /// key.
    fn check_suspensions(&self, ended: &ReaderThread<L>) -> OperatorResult<()> {
        // An observer discards the rows of a suspended table itself.
        if self.spec.observer.is_some() {
            return Ok(());
        }

        let Stage { tables, progress, .. } = &ended.stage;
        let suspensions = ended.signals.suspensions();
        let is_blocked = self.is_blocked
            || suspensions.iter().any(|(index, _)| self.spec.tables[tables[*index]].blocks_checkpoints);
        let is_torn = |index: usize| {
            !is_blocked
                && self.torn_tables.contains(&tables[index])
                && L::is_within_transaction(progress, index)
        };
        let needs_restart = |index: usize| is_torn(index) || L::is_in_keyless_snapshot(progress);
        let Some((index, cause)) = suspensions.iter().find(|(index, _)| needs_restart(*index)) else {
            return Ok(());
        };

        self.spec
            .early_suspensions
            .lock()
            .extend(suspensions.iter().map(|(index, cause)| (tables[*index], cause.clone())));
        Err(OperatorError::recoverable(format!(
            "cannot suspend `{}` within a transaction or snapshot, so the job restarts and suspends it at the last \
             checkpoint: {cause}",
            self.spec.tables[tables[*index]].name
        )))
    }

    /// Ends the current stage, if any, and starts the thread of the next.
    fn start_next_stage(&mut self) -> OperatorResult<()> {
        let is_first_attempt = self.context.attempt == 0 && self.thread.is_none();
        let has_abandoned_rows = self.starts_over && self.thread.is_none() && self.spec.has_unreverted_sink;
        if let Some(ended) = self.thread.take() {
            self.check_suspensions(&ended)?;
            self.stored.update(&ended.stage)?;
            for (index, cause) in ended.signals.suspensions().iter() {
                let table = ended.stage.tables[*index];
                // The next barrier would replace the sink's contents with a part of the snapshot.
                if self.awaited_tables.contains(&table) && L::has_unread(&ended.stage.progress, *index) {
                    let name = &self.spec.tables[table].name;
                    return Err(OperatorError::recoverable(format!(
                        "cannot complete the snapshot of `{name}`, so its sinks keep their rows: {cause}. If this \
                         persists, correct the table or remove it from the job"
                    )));
                }
                self.stored.suspend(table, cause);
                self.apply_suspension(table);
            }
        }

        if let Some(stage) = self.stored.next_stage(&self.spec.tables)? {
            let (send, events) = sync_channel(4);
            let signals =
                Arc::new(ReaderSignals::new(self.context.lease.clone(), self.context.latency_budget()));
            let sender = ChangeSender {
                events: send,
                waker: Arc::clone(&self.context.waker),
                signals: Arc::clone(&signals),
                memory: Arc::clone(&self.context.memory),
                metrics: Arc::clone(&self.context.metrics),
                token: self.context.token.clone(),
                is_first_attempt,
                has_abandoned_rows,
                parallelism: self.spec.snapshot_parallelism,
                flush_rows: self.spec.flush_rows,
                can_resume: self.spec.can_resume,
                stores: stage
                    .tables
                    .iter()
                    .filter_map(|table| Some(self.stores.get(*table)?.1.for_new_thread()))
                    .collect(),
            };

            let log = Arc::clone(&stage.log);
            let from = stage.progress.clone();
            spawn(L::NAME, move || run(&*log, from, sender))?;
            self.thread = Some(ReaderThread { stage, events, signals });
        }
        self.update_phase(0);
        Ok(())
    }

    /// Derives what barriers and watermarks wait for, after `bytes` of rows were emitted.
    fn update_phase(&mut self, bytes: usize) {
        let unread = || self.stage().into_iter().flat_map(Stage::unread_tables);
        let has_unread = self.is_catching_up() || unread().next().is_some();
        let is_awaiting = self.is_catching_up()
            || (has_unread && unread().any(|table| self.awaited_tables.contains(&table)));
        if !is_awaiting {
            self.awaited_tables.clear();
        }
        self.has_unread = has_unread;
        if !has_unread {
            self.snapshot_started_at = None;
        } else if bytes > 0 {
            self.snapshot_started_at.get_or_insert_with(Instant::now);
        }

        let phase = if has_unread && self.aligns_snapshots {
            Phase::Snapshot
        } else if self.stage().is_some_and(|stage| L::is_in_transaction(&stage.progress)) {
            Phase::InTransaction
        } else {
            self.torn_tables.clear();
            Phase::Boundary
        };
        self.alignment.advance(phase, bytes);
    }

    /// Takes one event of the thread.
    fn receive(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Vec<TableBatch>>> {
        let Some(thread) = &mut self.thread else { return Ok(Poll::WaitUntil(Timestamp::MAX)) };
        let Event { batches, commit_time, progress, staged } = match thread.events.try_recv() {
            Ok(event) => event?,
            Err(TryRecvError::Empty) => return Ok(Poll::WaitUntil(Timestamp::MAX)),
            Err(TryRecvError::Disconnected) => return self.on_thread_end(now_ms),
        };

        let mut emitted = Vec::new();
        let mut bytes = 0;
        let mut has_bad_rows = false;
        let position = L::describe_position(&progress);
        for (index, rows) in batches {
            let table = thread.stage.tables[index];
            if self.spec.observer.is_some() {
                let projection = L::projection(&self.spec.tables[table].settings);
                if let Err(error) = projection.withhold_bad_rows(rows.clone(), &BadRows::default()) {
                    thread.signals.suspensions().push((index, error.to_string()));
                    has_bad_rows = true;
                    continue;
                }
            }
            if L::is_within_transaction(&progress, index) {
                self.torn_tables.insert(table);
            }
            bytes += rows.get_array_memory_size();
            self.status.on_rows(table, rows.num_rows(), commit_time, now_ms);
            emitted.push(TableBatch { table, rows, position: position.clone() });
        }

        staged.iter().try_for_each(TableStore::commit)?;
        thread.stage.progress = progress;
        if thread.stage.has_ended() || has_bad_rows {
            self.start_next_stage()?;
        }
        self.update_phase(bytes);
        self.status.on_progress(now_ms);

        if emitted.is_empty() {
            // Yield, so that a waiting barrier or watermark precedes the rows of the next transaction.
            return Ok(Poll::WaitUntil(now_ms));
        }
        Ok(Poll::Batch { split: SPLIT_ID.to_owned(), batch: emitted })
    }

    fn on_thread_end(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Vec<TableBatch>>> {
        let suspension =
            self.thread.as_ref().and_then(|thread| thread.signals.suspensions().first().cloned());
        let is_bounded = self.stage().is_some_and(|stage| stage.log.is_bounded());
        match (suspension, is_bounded) {
            (Some(_), false) => {
                self.start_next_stage()?;
                self.status.on_progress(now_ms);
                Ok(Poll::WaitUntil(now_ms))
            }
            // A bounded job must neither finish with a part of the table, nor wait forever.
            (Some((_, cause)), true) => Err(OperatorError::fatal(cause)),
            (None, true) if !self.has_unread => {
                self.status.due_at = Some(now_ms);
                self.publish_status(now_ms);
                self.status = StatusPublisher::default();
                self.thread = None;
                self.stored = StoredProgress::default();
                self.update_phase(0);
                Ok(Poll::SplitEnd(SPLIT_ID.to_owned()))
            }
            (None, _) => {
                Err(OperatorError::recoverable(format!("the {} reader has stopped unexpectedly", L::NAME)))
            }
        }
    }

    fn publish_status(&mut self, now_ms: Timestamp) {
        self.status.publish_if_due(self.thread.as_ref().map(|thread| &thread.stage), &self.stored, now_ms);
    }

    /// Drops the slot of a backfill, after a checkpoint in which its tables have the job's slot.
    fn release_former_slot(&mut self) {
        let Some(options) = self.former_slot.take() else { return };
        let release = move || L::drop_slot(&options).unwrap_or_else(|reason| warn!(Growth, "{reason}"));
        if let Err(error) = spawn(L::NAME, release) {
            warn!(Growth, "cannot drop the replication slot of a backfill: {error}");
        }
    }
}

impl<L: ChangeLogReader> SourceReader<Vec<TableBatch>> for Reader<L> {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        for (table, restored) in std::mem::take(&mut self.restored).into_iter().enumerate() {
            if self.spec.tables[table].replaces_sink && restored.is_none() {
                self.awaited_tables.insert(table);
                // Its new snapshot follows the cause.
                self.spec.early_suspensions.lock().remove(&table);
            }
            self.stored.0.push(restored.map_or_else(|| split.payload.clone(), |restored| restored.payload));
            if let Some(cause) = self.spec.early_suspensions.lock().get(&table) {
                self.stored.suspend(table, cause);
            }
            self.apply_suspension(table);
        }

        let names = self.spec.tables.iter().map(|table| table.name.as_str());
        self.status = StatusPublisher::new(&self.context.metrics, names);
        self.start_next_stage()
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Vec<TableBatch>>> {
        if self.stored.0.is_empty() {
            return Ok(Poll::NeedSplit);
        }

        let polled = self.receive(now_ms)?;
        self.publish_status(now_ms);
        Ok(match (polled, self.status.due_at) {
            (Poll::WaitUntil(due), Some(publish_at)) => Poll::WaitUntil(due.min(publish_at)),
            (polled, _) => polled,
        })
    }

    fn has_unread(&self, _: &str) -> bool {
        self.has_unread
    }

    fn is_in_transaction(&self) -> bool {
        self.has_unread
            || self.is_blocked
            || self.stage().is_some_and(|stage| L::is_in_transaction(&stage.progress))
    }

    fn defers_checkpoint(&mut self) -> bool {
        if !self.awaited_tables.is_empty() {
            self.warn_of_long_reread(Instant::now());
        }
        self.is_blocked
            || self.is_catching_up()
            || !self.awaited_tables.is_empty()
            || (self.spec.hides_torn_checkpoints && self.is_snapshot_starting())
            || self.alignment.defers_barrier(Instant::now(), &self.context.name)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        // A task cannot defer a barrier while it is paused, or while restored in-flight rows are replayed.
        if !self.awaited_tables.is_empty() {
            return Err(OperatorError::recoverable(
                "the source was paused during a resnapshot, which must start again. If the job has restored an \
                 unaligned checkpoint, resume its previous script, stop it, and restore that savepoint",
            ));
        }
        if let Some(thread) = &self.thread {
            self.stored.update(&thread.stage)?;
        }
        Ok(self.stored.0.iter().cloned().map(log_split).collect())
    }

    fn snapshot_state(&mut self) -> Vec<(String, SnapshotFn)> {
        self.stores.iter().filter_map(|(uid, store)| Some((uid.clone(), store.snapshot()?))).collect()
    }

    fn needs_idle_checkpoint(&self) -> bool {
        // A position is confirmed only after further checkpoints.
        let Some(thread) = &self.thread else { return false };
        thread.stage.position() != thread.signals.confirmed_position.load(Ordering::Relaxed)
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        if let Some(observer) = &self.spec.observer {
            observer.on_barrier(checkpoint, !self.stored.0.is_empty() && !self.is_in_transaction());
        }
        if let Some(position) = self.stage().map(Stage::position)
            && !self.is_catching_up()
        {
            self.checkpoints.push_back((checkpoint, position));
        }
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        while let Some((id, position)) = self.checkpoints.front().copied().filter(|(id, _)| *id <= checkpoint)
        {
            self.checkpoints.pop_front();
            if id == checkpoint {
                self.completed_positions.push_back(position);
                self.release_former_slot();
            }
        }

        // Confirm positions `retained_checkpoints` checkpoints late, so that the server retains the log that
        // older checkpoints need for a restore.
        let Some(thread) = &self.thread else { return };
        while self.completed_positions.len() > thread.stage.log.retained_checkpoints()
            && let Some(position) = self.completed_positions.pop_front()
        {
            thread.signals.confirmed_position.store(position, Ordering::Relaxed);
        }
    }
}
