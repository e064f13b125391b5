//! Decides when a subtask flushes, retries its waiting changes, and gives them up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::sink::{Committable, SinkWriter};
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_dataflow::{OperatorResult, interrupt, notice};
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};

use super::boundary::{STARTUP_TIMEOUT, settle};
use super::group::{Group, referrers_of};
use super::registry::{Boundary, Member, MemberState, Registry};
use super::table_writer::{Buffer, TableWriter};

/// How often a subtask with waiting changes checks whether a retry is due.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A parent table that has had no input for this long has caught up.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a change of insert-only input waits. The policy for bad rows limits the wait of other changes.
const INSERT_TIMEOUT: Duration = Duration::from_secs(5);

/// The factor by which the timeout of inserts grows while the group has a backlog.
const BACKLOG_FACTOR: u32 = 12;

/// A group that has had no input for this long has no backlog.
const BACKLOG_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a cascade waits for the job's first checkpoint without a warning.
const CASCADE_WARNING_DELAY: Duration = Duration::from_secs(5);

/// With this many waiting changes, a subtask takes no input while its parent tables catch up.
const BACKPRESSURE_CHANGES: usize = 10_000;

pub(super) struct SubtaskWriter {
    member: Arc<Member>,
    registry: Arc<Registry>,
    clock: Arc<dyn Clock>,
    flush_at: Option<Timestamp>,
    retry_at: Option<Timestamp>,
    /// The number of waiting changes that the latest backpressure has left.
    unresolved_count: usize,
    has_received_delete: bool,
    has_warned_of_cascade: bool,
}

impl SubtaskWriter {
    pub(super) fn new(writer: TableWriter, context: &OperatorContext) -> Self {
        // Appended rows never wait, and no other thread may repeat their write.
        let registry = if writer.sink.keys.is_empty() {
            Arc::default()
        } else {
            Registry::of_job(&context.lineage, &writer.sink.database.connection_settings)
        };
        let member = Arc::new(Member::new(writer, context));
        registry.add(&member);
        Self {
            member,
            registry,
            clock: Arc::clone(&context.clock),
            flush_at: None,
            retry_at: None,
            unresolved_count: 0,
            has_received_delete: false,
            has_warned_of_cascade: false,
        }
    }

    /// Delays an early delete from a referenced table until the sinks of its child tables have joined the group.
    fn wait_for_children(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let remaining = STARTUP_TIMEOUT.saturating_sub(self.member.opened_at.elapsed());
        if self.has_received_delete || remaining.is_zero() {
            return Ok(());
        }

        let state = self.member.lock();
        let writer = &state.writer;
        let (Some(checked), Some(at)) = (&writer.checked, writer.sink.changelog) else { return Ok(()) };
        let kinds = batch.column(at).as_primitive::<Int8Type>().values();
        if !kinds.iter().any(|kind| matches!(*kind, UPDATE_BEFORE | DELETE)) {
            return Ok(());
        }

        let query = checked.dialect.referenced_columns_query(&writer.sink.target.name);
        let referenced_columns = writer.connection.write(|session| session.query(&query))?;
        drop(state);

        self.has_received_delete = true;
        if referenced_columns.is_empty() { Ok(()) } else { interrupt::sleep(remaining) }
    }

    /// Flushes without the other members, unless the group has conflicts. Returns whether that has sufficed.
    fn flush_alone(&self, members: &[Arc<Member>]) -> OperatorResult<bool> {
        let mut state = self.member.lock();
        if state.writer.is_contended && state.writer.staging.is_none() {
            return Ok(false);
        }
        state.writer.flush(&referrers_of(members, &self.member.table))?;
        state.active_at = Instant::now();
        Ok(state.writer.waiting.is_empty())
    }

    fn flush(&mut self) -> OperatorResult<()> {
        self.flush_at = None;
        self.retry_at = None;
        let members = self.registry.related(&self.member.table);
        if self.flush_alone(&members)? {
            return Ok(());
        }

        let mut group = Group::lock(&members);
        group.flush()?;
        if group.is_retry_due() {
            group.retry()?;
            if group.is_cascade_overdue() {
                group.cascade()?;
            }
        }
        drop(group);

        self.wait_for_parents(&members)?;
        self.expire(&mut Group::lock(&members))?;
        self.warn_of_waiting_cascade();
        self.schedule_retry();
        Ok(())
    }

    fn warn_of_waiting_cascade(&mut self) {
        let state = self.member.lock();
        if self.has_warned_of_cascade || state.barrier.is_some() {
            return;
        }

        let mut changes = state.writer.waiting.values();
        if changes.any(|waiting| waiting.awaits_cascade() && waiting.since.elapsed() >= CASCADE_WARNING_DELAY)
        {
            self.has_warned_of_cascade = true;
            notice::warn(format_args!(
                "table {}: a cascading delete waits for the first checkpoint or a pause of the input, because the \
                 child rows may still change. If the job takes no checkpoints, set \
                 'execution.checkpointing.interval'",
                self.member.table
            ));
        }
    }

    fn schedule_retry(&mut self) {
        let state = self.member.lock();
        // At a boundary, a later sink of the task writes the remaining rows, and some may then wait.
        let has_remaining_rows = state.writer.staging.is_some() || state.writer.buffer.row_count() > 0;
        let may_wait = has_remaining_rows || !state.writer.waiting.is_empty();
        self.retry_at = may_wait.then(|| self.clock.now_ms() + RETRY_INTERVAL.as_millis() as i64);
    }

    /// Applies backpressure while many changes wait, and other tasks are writing the referenced tables.
    fn wait_for_parents(&mut self, members: &[Arc<Member>]) -> OperatorResult<()> {
        let own = &self.member;
        let waiting_count = || own.lock().writer.waiting.len();
        self.unresolved_count = self.unresolved_count.min(waiting_count());
        let limit = BACKPRESSURE_CHANGES.max(2 * self.unresolved_count);

        let is_active_parent = |other: &Arc<Member>| {
            other.table != own.table
                && !other.shares_task_with(own)
                && own.foreign_keys.iter().any(|key| key.parent == other.table)
                && other.lock().active_at.elapsed() < IDLE_TIMEOUT
        };
        let started_at = Instant::now();
        while waiting_count() >= limit {
            interrupt::sleep(RETRY_INTERVAL)?;
            let stalled_for = own.lock().writer.resolved_at.max(started_at).elapsed();
            if !members.iter().any(is_active_parent) || stalled_for > INSERT_TIMEOUT * BACKLOG_FACTOR {
                self.unresolved_count = waiting_count();
                break;
            }
        }
        Ok(())
    }

    /// Reports the changes that have waited long enough. A cascade waits for a boundary instead.
    fn expire(&self, group: &mut Group<'_>) -> OperatorResult<()> {
        let factor = if group.idle_time() >= BACKLOG_IDLE_TIMEOUT { 1 } else { BACKLOG_FACTOR };
        let own = group.locked.iter().position(|locked| std::ptr::eq(locked.member, &*self.member));
        let own = own.expect("a subtask is a member of its group");

        group.mark_orphans();
        group.locked[own].state.writer.withdraw_cascade_errors()?;

        // A later change may need a unique value of a row whose delete waits.
        let deletes = group.waiting().filter(|waiting| waiting.awaits_cascade());
        let first_delete_at = deletes.map(|delete| delete.since).min();

        let writer = &mut group.locked[own].state.writer;
        let timeout = if writer.defers_errors() { Duration::ZERO } else { INSERT_TIMEOUT * factor };
        let resolved_at = writer.resolved_at;
        writer.report(|waiting| {
            first_delete_at.is_none_or(|at| waiting.since < at)
                && waiting.since.max(resolved_at).elapsed() >= timeout
        })?;
        writer.report_overflow()
    }

    fn on_boundary(&mut self, boundary: Boundary) -> OperatorResult<()> {
        self.flush_at = None;
        let members = self.registry.related(&self.member.table);
        self.flush_alone(&members)?;

        let mut state = self.member.lock();
        match boundary {
            Boundary::Barrier(checkpoint) => {
                state.barrier = Some(checkpoint);
                state.barrier_count += 1;
            }
            Boundary::EndOfInput => state.has_input_ended = true,
        }
        drop(state);

        settle(&self.member, &self.registry, boundary)?;
        // Input may have queued up meanwhile.
        self.member.lock().active_at = Instant::now();
        self.schedule_retry();
        Ok(())
    }
}

impl Drop for SubtaskWriter {
    fn drop(&mut self) {
        self.registry.remove(&self.member);
        // Another thread may still list this member, and must not write its changes after the next attempt's.
        let writer = &mut self.member.lock().writer;
        writer.buffer = Buffer::default();
        writer.waiting.clear();
    }
}

impl SinkWriter<RecordBatch> for SubtaskWriter {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.wait_for_children(&batch)?;

        let mut state = self.member.lock();
        let MemberState { writer, barrier, barrier_before_input, active_at, .. } = &mut *state;
        *barrier_before_input = *barrier;
        *active_at = Instant::now();
        writer.write(&batch)?;

        let mut is_due = writer.is_full();
        let interval = writer.sink.interval;
        if !interval.is_zero() {
            // Delay the flush after an `UPDATE_BEFORE`: its `UPDATE_AFTER` may be in the next batch, and readers
            // should not see the row disappear in between.
            let kinds = writer.sink.changelog.map(|at| batch.column(at).as_primitive::<Int8Type>());
            let is_within_update = kinds.is_some_and(|kinds| kinds.values().last() == Some(&UPDATE_BEFORE));
            let flush_size_factor = if is_within_update { 2 } else { 1 };
            is_due |= writer.buffer.row_count() >= flush_size_factor * writer.flush_size.rows();
            self.flush_at.get_or_insert(self.clock.now_ms() + writer.flush_size.delay_ms(interval));
        }
        drop(state);

        if is_due { self.flush() } else { Ok(()) }
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.on_boundary(Boundary::Barrier(checkpoint))?;
        Ok(Vec::new())
    }

    fn before_finish(&mut self) -> OperatorResult<()> {
        self.on_boundary(Boundary::EndOfInput)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.flush_at.into_iter().chain(self.retry_at).min()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.next_processing_time().is_some_and(|due_at| due_at <= now_ms) { self.flush() } else { Ok(()) }
    }
}
