//! Decides when a subtask flushes, retries its waiting changes, and gives them up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_types::row_kind::UPDATE_BEFORE;

use super::boundary::{BACKLOG_FACTOR, settle};
use super::group::Group;
use super::pending_writer::{LagPolicy, PendingWriter};
use super::registry::{Boundary, Member, MemberState, Registry};
use super::table_writer::{Buffer, TableWriter};
use crate::flush_size::FlushTimer;

/// How often a subtask with waiting changes checks whether a retry is due.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A related table that has had no input for this long has caught up.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a change of insert-only input waits. The policy for bad rows limits the wait of other changes.
const INSERT_TIMEOUT: Duration = Duration::from_secs(5);

/// A group that has had no input for this long has no backlog.
const BACKLOG_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a change waits for related tables without a warning.
const LAG_WARNING_DELAY: Duration = Duration::from_secs(5);

/// With this many waiting changes, a subtask takes no input while related tables catch up.
const BACKPRESSURE_CHANGES: usize = 10_000;

pub(super) struct SubtaskWriter {
    member: Arc<Member>,
    registry: Arc<Registry>,
    clock: Arc<dyn Clock>,
    flush_timer: FlushTimer,
    retry_at: Option<Timestamp>,
    /// The number of waiting changes that the latest backpressure has left.
    unresolved_count: usize,
    has_input_since_barrier: bool,
    has_warned_of_lag: bool,
}

impl SubtaskWriter {
    pub(super) fn new(writer: TableWriter, registry: Arc<Registry>, context: &OperatorContext) -> Self {
        // An earlier run may have left rejected rows.
        let retry_at = writer.pending.is_some().then(|| context.clock.now_ms());
        let member = Arc::new(Member::new(writer, context));
        registry.add(&member);
        Self {
            member,
            registry,
            clock: Arc::clone(&context.clock),
            flush_timer: FlushTimer::default(),
            retry_at,
            unresolved_count: 0,
            has_input_since_barrier: false,
            has_warned_of_lag: false,
        }
    }

    /// Flushes without the other members, unless the group has conflicts. Returns whether that has sufficed.
    fn flush_alone(&self) -> OperatorResult<bool> {
        let mut state = self.member.lock();
        if state.writer.is_contended && state.writer.staging.is_none() {
            return Ok(false);
        }
        if state.writer.buffer.row_count() > 0 {
            state.writer.flush()?;
            state.active_at = Instant::now();
        }
        Ok(state.writer.waiting.is_empty())
    }

    /// Reports the rows that commits have rejected. After the end of the input, the committer does.
    fn report_rejected_rows(&mut self) -> OperatorResult<()> {
        let MemberState { writer, has_input_ended, .. } = &mut *self.member.lock();
        if *has_input_ended {
            return Ok(());
        }
        let lag = writer.has_related_tables().then_some(LagPolicy {
            timeout: writer.sink.lag_timeout,
            is_timeout_bad_row: writer.sink.is_timeout_bad_row,
        });
        let Some(pending) = &mut writer.pending else { return Ok(()) };

        pending.report_rejected_rows(lag)?;
        if pending.is_waiting() {
            self.retry_at = Some(self.clock.now_ms() + RETRY_INTERVAL.as_millis() as i64);
        }
        Ok(())
    }

    fn flush(&mut self) -> OperatorResult<()> {
        self.flush_timer.on_flush();
        self.retry_at = None;
        self.report_rejected_rows()?;
        if self.flush_alone()? {
            return Ok(());
        }

        let members = self.registry.related(&self.member.table);
        let mut group = Group::lock(&members);
        group.flush()?;
        if group.is_retry_due() {
            group.retry()?;
        }
        drop(group);

        self.wait_for_other_tables(&members)?;
        self.wait_for_capacity(&members)?;
        self.expire(&mut Group::lock(&members))?;
        self.warn_of_lag();
        self.schedule_retry();
        Ok(())
    }

    fn warn_of_lag(&mut self) {
        let writer = &self.member.lock().writer;
        if self.has_warned_of_lag || !writer.has_related_tables() {
            return;
        }

        let mut changes = writer.waiting.values();
        if let Some(waiting) = changes.find(|waiting| waiting.since.elapsed() >= LAG_WARNING_DELAY) {
            self.has_warned_of_lag = true;
            notice::warn(
                WarningKind::Retry,
                format_args!(
                    "table {}: a change waits for related tables, and no checkpoint completes meanwhile: {}",
                    self.member.table, waiting.rejection.failure.message
                ),
            );
        }
    }

    fn schedule_retry(&mut self) {
        let state = self.member.lock();
        // At a boundary, a later sink of the task writes the remaining rows, and some may then wait.
        let has_remaining_rows = state.writer.staging.is_some() || state.writer.buffer.row_count() > 0;
        let may_wait = has_remaining_rows || !state.writer.waiting.is_empty();
        if may_wait {
            self.retry_at.get_or_insert(self.clock.now_ms() + RETRY_INTERVAL.as_millis() as i64);
        }
    }

    /// Applies backpressure while many changes wait, and other tasks are writing related tables.
    fn wait_for_other_tables(&mut self, members: &[Arc<Member>]) -> OperatorResult<()> {
        let own = &self.member;
        let waiting_count = || own.lock().writer.waiting.len();
        self.unresolved_count = self.unresolved_count.min(waiting_count());
        let limit = BACKPRESSURE_CHANGES.max(2 * self.unresolved_count);

        let is_catching_up = |other: &Arc<Member>| {
            other.table != own.table
                && !other.shares_task_with(own)
                && other.lock().active_at.elapsed() < IDLE_TIMEOUT
        };
        let started_at = Instant::now();
        while waiting_count() >= limit {
            interrupt::sleep(RETRY_INTERVAL)?;
            let stalled_for = own.lock().writer.resolved_at.max(started_at).elapsed();
            if !members.iter().any(is_catching_up) || stalled_for > INSERT_TIMEOUT * BACKLOG_FACTOR {
                self.unresolved_count = waiting_count();
                break;
            }
        }
        Ok(())
    }

    /// Applies backpressure at the limit of waiting changes, so that a stalled table still gets its timeout.
    fn wait_for_capacity(&self, members: &[Arc<Member>]) -> OperatorResult<()> {
        let started_at = Instant::now();
        let must_wait = || {
            let writer = &self.member.lock().writer;
            let stalled_for = writer.resolved_at.max(started_at).elapsed();
            writer.has_too_many_waiting()
                && writer.has_related_tables()
                && stalled_for < writer.sink.lag_timeout
        };
        while must_wait() {
            interrupt::sleep(RETRY_INTERVAL)?;
            let mut group = Group::lock(members);
            if group.is_retry_due() {
                group.retry()?;
            }
        }
        Ok(())
    }

    /// Reports the changes that have waited long enough.
    fn expire(&self, group: &mut Group<'_>) -> OperatorResult<()> {
        let factor = if group.idle_time() >= BACKLOG_IDLE_TIMEOUT { 1 } else { BACKLOG_FACTOR };
        let own = group.locked.iter().position(|locked| std::ptr::eq(locked.member, &*self.member));
        let own = own.expect("a subtask is a member of its group");

        let validity = group.validity();
        let writer = &mut group.locked[own].state.writer;
        if writer.has_related_tables() {
            let timeout = writer.sink.lag_timeout.saturating_mul(factor);
            writer.report(validity, |waiting| waiting.since.elapsed() >= timeout)?;
        } else {
            let timeout = if writer.defers_errors() { Duration::ZERO } else { INSERT_TIMEOUT * factor };
            let resolved_at = writer.resolved_at;
            writer.report(validity, |waiting| waiting.since.max(resolved_at).elapsed() >= timeout)?;
        }
        writer.report_overflow()
    }

    fn on_boundary(&mut self, boundary: Boundary) -> OperatorResult<()> {
        self.flush_timer.on_flush();
        self.report_rejected_rows()?;
        self.flush_alone()?;

        let mut state = self.member.lock();
        match boundary {
            Boundary::Barrier(checkpoint) => state.barrier = Some(checkpoint),
            Boundary::EndOfInput => state.has_input_ended = true,
        }
        drop(state);

        settle(&self.member, &self.registry, boundary)?;
        // Input may have queued up meanwhile. Otherwise, frequent barriers must not count as a backlog.
        if std::mem::take(&mut self.has_input_since_barrier) {
            self.member.lock().active_at = Instant::now();
        }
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
        self.has_input_since_barrier = true;
        let mut state = self.member.lock();
        let MemberState { writer, active_at, .. } = &mut *state;
        *active_at = Instant::now();
        writer.write(&batch)?;

        let mut is_due = writer.is_full();
        let interval = writer.sink.interval;
        // Pending rows stay invisible, so only those that may wait for other tables gain from an early flush.
        if !interval.is_zero() && (!writer.commits_at_checkpoints() || writer.has_related_tables()) {
            // Delay the flush after an `UPDATE_BEFORE`: its `UPDATE_AFTER` may be in the next batch, and readers
            // should not see the row disappear in between.
            let kinds = writer.sink.changelog.map(|at| batch.column(at).as_primitive::<Int8Type>());
            let is_within_update = kinds.is_some_and(|kinds| kinds.values().last() == Some(&UPDATE_BEFORE));
            let flush_size_factor = if is_within_update { 2 } else { 1 };
            is_due |= writer.buffer.row_count() >= flush_size_factor * writer.flush_size.rows();
            // The rows of related tables share a transaction if they arrive within the interval.
            let expects_more = is_within_update || writer.has_related_tables();
            self.flush_timer.on_rows(self.clock.now_ms(), interval, &writer.flush_size, expects_more);
        }
        drop(state);

        if is_due { self.flush() } else { Ok(()) }
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.on_boundary(Boundary::Barrier(checkpoint))?;

        let state = &mut *self.member.lock();
        let Some(pending) = &mut state.writer.pending else { return Ok(Vec::new()) };
        Ok(Vec::from_iter(pending.prepare_commit(state.has_input_ended)?))
    }

    fn declines_checkpoint(&self) -> bool {
        let state = self.member.lock();
        let blocks_checkpoint = |pending: &PendingWriter| {
            // Another member may have written earlier rows of this one since its snapshot, which then lacks them.
            let has_late_rows = pending.has_rows() && !self.has_input_since_barrier;
            has_late_rows || (pending.is_waiting() && !state.has_input_ended)
        };
        state.writer.pending.as_ref().is_some_and(blocks_checkpoint)
            || state.writer.waiting.values().any(|waiting| !waiting.is_reported)
    }

    fn on_committed(&mut self, _: CheckpointId) {
        let mut state = self.member.lock();
        state.declining_since = None;
        if state.writer.pending.as_ref().is_some_and(PendingWriter::may_have_rejected_rows) {
            self.retry_at = Some(self.clock.now_ms());
        }
        self.has_warned_of_lag = false;
    }

    fn before_finish(&mut self) -> OperatorResult<()> {
        self.on_boundary(Boundary::EndOfInput)
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.flush_timer.due_at().into_iter().chain(self.retry_at).min()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.next_processing_time().is_some_and(|due_at| due_at <= now_ms) { self.flush() } else { Ok(()) }
    }
}
