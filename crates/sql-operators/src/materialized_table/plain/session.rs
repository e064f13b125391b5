//! The shard's side of one write: see [`streamkeeper_queryable::writes`] for the protocol.
//!
//! Invariant: no outcome is reported before a checkpoint holds every write that the outcome depends on. That
//! includes a rejection, because the conflicting row could still be rolled back.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use arrow::array::{Array, ArrayRef, AsArray, Int64Array, RecordBatch};
use arrow::datatypes::{Int64Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::ShardError;
use streamkeeper_queryable::writes::{
    DecidingWrite, StagedRows, WriteId, WriteRequest, WriteResponse, WriteSession,
};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_types::schema::to_arrow_schema;

use super::PreparedWrite;
use super::changes::{duplicate_key_error, size_limit_message};
use super::queue::SessionId;
use crate::keys::key_columns;
use crate::materialized_table::rows::{Epoch, counts_and_epochs, with_count_column};
use crate::materialized_table::shard::{Committer, Shard, ShardState, transient_error};

/// How long a request waits before it returns `Pending`.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// The outcome of a write, and the epoch that must be visible before the client learns of it.
type Outcome = (Result<(), CodedError>, Epoch);

pub(in crate::materialized_table) struct ShardWriteSession {
    shard: Arc<Shard>,
    committer: Committer,
    write: WriteId,
    session: SessionId,
    /// The schema of rows with their counts.
    schema: SchemaRef,
    staged: Vec<(StagedRows, RecordBatch)>,
    outcome: Option<Outcome>,
}

fn is_visible(state: &ShardState, epoch: Epoch) -> bool {
    state.history.latest_version().is_some_and(|latest| latest.epoch >= epoch)
}

fn count_column(rows: &RecordBatch) -> &[i64] {
    rows.column(rows.num_columns() - 1).as_primitive::<Int64Type>().values()
}

/// Applies a validated write, and returns its epoch.
pub(super) fn apply_write(
    shape: &Shape,
    state: &mut ShardState,
    write: WriteId,
    truncates: bool,
    rows: Vec<RecordBatch>,
) -> OperatorResult<Epoch> {
    if truncates {
        delete_all(shape, state)?;
    }
    rows.into_iter().try_for_each(|rows| state.apply(rows))?;

    let epoch = state.rows.tiers.state.epoch;
    state.writes.record(write, epoch, Instant::now());
    Ok(epoch)
}

fn delete_all(shape: &Shape, state: &mut ShardState) -> OperatorResult<()> {
    let schema = to_arrow_schema(&with_count_column(&shape.columns));
    let width = shape.columns.len();
    let has_key = !shape.key.is_empty();
    let all = state.rows.snapshot_rows()?;
    all.read(&Vec::from_iter(0..=width), &mut |rows| {
        let deltas = count_column(&rows).iter().map(|count| if has_key { 0 } else { -count });
        let deltas: ArrayRef = Arc::new(Int64Array::from_iter_values(deltas));
        let columns = [&rows.columns()[..width], &[deltas]].concat();
        state.apply(RecordBatch::try_new(schema.clone(), columns)?)
    })
}

/// Wakes the readers of a published change, or requests the checkpoint that publishes it.
pub(super) fn announce_change(shard: &Shard, committer: &Committer) {
    match committer {
        Committer::Immediate => shard.notify_published(),
        Committer::Checkpoint(is_requested) => {
            is_requested.store(true, Ordering::Release);
            shard.wake_task();
            shard.writer_wakeups.notify();
        }
    }
}

impl ShardWriteSession {
    pub(in crate::materialized_table) fn open(
        shard: Arc<Shard>,
        committer: Committer,
        write: WriteId,
    ) -> Result<Self, ShardError> {
        let session = shard
            .with_state(|state| Ok(state.writes.join(write, Instant::now())))
            .map_err(transient_error)?;
        let session = session.ok_or_else(|| ShardError::Passing("too many writes are in progress".into()))?;

        // Wake the waiting writers, because the new session may have displaced the lock holder.
        shard.writer_wakeups.notify();
        let schema = to_arrow_schema(&with_count_column(&shard.shape.columns));
        Ok(Self { shard, committer, write, session, schema, staged: Vec::new(), outcome: None })
    }

    /// Calls `poll` whenever the queue or the visible version changes, until `poll` returns a response or the
    /// wait times out.
    fn wait_for_response(
        &mut self,
        poll: impl Fn(&mut Self, &mut ShardState) -> WriteResponse,
    ) -> OperatorResult<WriteResponse> {
        let shard = self.shard.clone();
        let deadline = Instant::now() + POLL_TIMEOUT;
        loop {
            let seen = shard.writer_wakeups.current();
            let response = shard.with_state(|state| Ok(poll(self, state)))?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if response != WriteResponse::Pending || !shard.writer_wakeups.wait_past(seen, remaining) {
                return Ok(response);
            }
        }
    }

    /// Checks whether the session holds the lock, or its write is already applied. A session that `reads`
    /// rows also waits until all earlier writes are visible.
    fn poll_lock(&mut self, state: &mut ShardState, reads: bool) -> WriteResponse {
        if let Some(epoch) = state.writes.epoch_of(self.write) {
            state.writes.leave(self.session);
            self.shard.writer_wakeups.notify();
            self.outcome = Some((Ok(()), epoch));
            return WriteResponse::Applied;
        }

        match state.writes.renew(self.session, Instant::now()) {
            None => WriteResponse::LockLost,
            Some(_) if state.prepared.is_some() => WriteResponse::Pending,
            Some(true) if !reads || is_visible(state, state.writes.last_epoch) => WriteResponse::Locked,
            Some(_) => WriteResponse::Pending,
        }
    }

    fn poll_outcome(&mut self, state: &mut ShardState) -> WriteResponse {
        match &self.outcome {
            Some((result, epoch)) if is_visible(state, *epoch) => WriteResponse::Finished(result.clone()),
            Some(_) => WriteResponse::Pending,
            None => WriteResponse::LockLost,
        }
    }

    /// Waits for a closed gate to open, and returns whether it has. The session's lease is renewed meanwhile.
    fn passes_gate(&mut self) -> OperatorResult<bool> {
        let response = self.wait_for_response(|session, state| {
            let now = Instant::now();
            let must_wait =
                state.writes.is_gate_closed(now) && state.writes.renew(session.session, now) == Some(true);
            if must_wait { WriteResponse::Pending } else { WriteResponse::Locked }
        })?;
        Ok(response == WriteResponse::Locked)
    }

    /// Closes the gate, and reports whether a commit is in progress. A commit that has just passed the gate can follow
    /// a `Quiet`, so the caller compares the counts of two responses.
    fn pause(&self) -> OperatorResult<WriteResponse> {
        let response = self.shard.with_state(|state| {
            state.writes.close_gate(self.session, Instant::now());
            let is_quiet = state.prepared.is_none() && is_visible(state, state.writes.last_epoch);
            Ok(if is_quiet { WriteResponse::Quiet(state.writes.write_count) } else { WriteResponse::Pending })
        })?;

        // The session has left the queue, so another one may have got the lock.
        self.shard.writer_wakeups.notify();
        Ok(response)
    }

    /// Validates and applies the staged rows if the session still holds the lock, and sets `outcome`. Then
    /// publishes the write, or requests its checkpoint.
    fn commit(&mut self, truncates: bool, max_table_bytes: u64) -> OperatorResult<()> {
        let staged = std::mem::take(&mut self.staged);
        let shard = self.shard.clone();
        self.outcome = shard.with_state(|state| {
            if let Some(prepared) = state.prepared.take_if(|prepared| prepared.id == self.write) {
                let epoch = apply_write(&shard.shape, state, self.write, truncates, prepared.rows.clone())?;
                return Ok(Some((Ok(()), epoch)));
            }
            if state.writes.renew(self.session, Instant::now()) != Some(true) {
                return Ok(None);
            }
            state.writes.leave(self.session);

            if let Some(reason) = self.rejection_message(state, &staged, truncates, max_table_bytes)? {
                return Ok(Some((Err(reason), state.writes.last_epoch)));
            }
            let rows = staged.into_iter().map(|(_, rows)| rows).collect();
            let epoch = apply_write(&shard.shape, state, self.write, truncates, rows)?;
            if matches!(self.committer, Committer::Immediate) {
                state.publish(epoch as u64)?;
            }
            Ok(Some((Ok(()), epoch)))
        })?;

        announce_change(&shard, &self.committer);
        Ok(())
    }

    fn prepare(&mut self, truncates: bool, decided_by: DecidingWrite) -> OperatorResult<()> {
        let rows = self.staged.drain(..).map(|(_, rows)| rows).collect();
        let prepared = Arc::new(PreparedWrite {
            id: self.write,
            decided_by,
            truncates,
            rows,
            is_abandoned: false.into(),
        });
        self.outcome = self.shard.with_state(|state| {
            if state.writes.renew(self.session, Instant::now()) != Some(true) {
                return Ok(None);
            }
            state.writes.leave(self.session);

            debug_assert!(state.prepared.is_none(), "a prepared write blocks the lock");
            state.prepared = Some(prepared.clone());
            state.writes.write_count += 1;
            prepared.watch(self.shard.clone(), self.committer.clone())?;
            Ok(Some((Ok(()), state.rows.tiers.state.epoch)))
        })?;

        announce_change(&self.shard, &self.committer);
        Ok(())
    }

    /// Sets the outcome of a write whose earlier session this one has displaced. It awaits a new checkpoint, which a
    /// shard that was replaced cannot complete.
    fn resolve(&mut self) -> OperatorResult<()> {
        self.outcome = self.shard.with_state(|state| {
            state.writes.leave(self.session);
            let result =
                state.writes.epoch_of(self.write).map(drop).ok_or_else(|| "it was not applied".into());
            Ok(Some((result, state.rows.tiers.state.epoch)))
        })?;

        announce_change(&self.shard, &self.committer);
        Ok(())
    }

    fn validate(&self, truncates: bool, max_table_bytes: u64) -> OperatorResult<WriteResponse> {
        self.shard.with_state(|state| {
            if state.writes.renew(self.session, Instant::now()) != Some(true) {
                return Ok(WriteResponse::LockLost);
            }
            let rejection = self.rejection_message(state, &self.staged, truncates, max_table_bytes)?;
            Ok(rejection.map_or(WriteResponse::Locked, |reason| WriteResponse::Finished(Err(reason))))
        })
    }

    /// Reserves positions of a sequence, which needs no lock.
    fn reserve(&mut self, column: u32, count: u64) -> OperatorResult<WriteResponse> {
        let (first, epoch, was_visible) = self.shard.with_state(|state| {
            state.writes.leave(self.session);
            let (first, epoch) = state.sequences.reserve(column, count, state.rows.tiers.state.epoch);
            let was_visible = is_visible(state, epoch);
            if !was_visible && matches!(self.committer, Committer::Immediate) {
                state.publish(epoch as u64)?;
            }
            Ok((first, epoch, was_visible))
        })?;

        self.outcome = Some((Ok(()), epoch));
        if !was_visible {
            announce_change(&self.shard, &self.committer);
        }
        Ok(WriteResponse::Reserved(first))
    }

    /// The error message if the staged rows must be rejected.
    fn rejection_message(
        &self,
        state: &mut ShardState,
        staged: &[(StagedRows, RecordBatch)],
        truncates: bool,
        max_table_bytes: u64,
    ) -> OperatorResult<Option<CodedError>> {
        let shape = &self.shard.shape;
        let mut added_bytes = 0;
        let mut added_rows = 0;
        for (kind, rows) in staged {
            let sum: i64 = count_column(rows).iter().sum();
            // In a table with a key, each changed row replaces or deletes an existing row.
            let replaced =
                if *kind == StagedRows::Changed && !shape.key.is_empty() { rows.num_rows() } else { 0 };
            added_rows += sum - replaced as i64;
            added_bytes += if sum > 0 { super::changes::data_bytes(rows) } else { 0 };

            if *kind == StagedRows::New && !truncates {
                let found = state.rows.find(&key_columns(rows, &shape.key)?, rows.num_rows())?;
                let found = counts_and_epochs(&found).0;
                if let Some(row) = (0..found.len()).find(|row| found.is_valid(*row)) {
                    return Ok(Some(duplicate_key_error(shape, rows, row)));
                }
            }
        }

        // A write that adds no rows can still enlarge existing ones, so it is limited too. Checking the
        // stored size suffices, because each write is bounded, and the next write sees the growth.
        let stored_bytes = if truncates { 0 } else { state.rows.total_bytes() };
        let is_too_large = match added_rows > 0 {
            true => stored_bytes + added_bytes > max_table_bytes,
            false => added_bytes > 0 && stored_bytes / 2 > max_table_bytes,
        };
        if !is_too_large {
            return Ok(None);
        }
        Ok(Some(SqlState::ProgramLimitExceeded.error(size_limit_message("the table", max_table_bytes))))
    }

    fn execute(&mut self, request: WriteRequest) -> OperatorResult<WriteResponse> {
        match request {
            WriteRequest::Lock { reads } => {
                self.wait_for_response(|session, state| session.poll_lock(state, reads))
            }
            WriteRequest::Stage(_) => {
                self.wait_for_response(|session, state| session.poll_lock(state, false))
            }
            WriteRequest::Commit { is_admitted: false, .. }
            | WriteRequest::Prepare { is_admitted: false, .. }
                if !self.passes_gate()? =>
            {
                Ok(WriteResponse::Paused)
            }
            WriteRequest::Pause => self.pause(),
            WriteRequest::Commit { truncates, max_table_bytes, .. } => {
                self.commit(truncates, max_table_bytes)?;
                self.wait_for_response(Self::poll_outcome)
            }
            WriteRequest::Validate { truncates, max_table_bytes } => {
                self.validate(truncates, max_table_bytes)
            }
            WriteRequest::Reserve { column, count } => self.reserve(column, count),
            WriteRequest::Prepare { truncates, decided_by, .. } => {
                self.prepare(truncates, decided_by)?;
                self.wait_for_response(Self::poll_outcome)
            }
            WriteRequest::Resolve => {
                self.resolve()?;
                self.wait_for_response(Self::poll_outcome)
            }
            WriteRequest::Await => self.wait_for_response(Self::poll_outcome),
            WriteRequest::Close => self.shard.with_state(|state| {
                state.writes.remove_applied_write(self.write);
                Ok(WriteResponse::Finished(Ok(())))
            }),
        }
    }
}

impl WriteSession for ShardWriteSession {
    fn call(
        &mut self,
        request: WriteRequest,
        rows: Option<&RecordBatch>,
    ) -> Result<WriteResponse, ShardError> {
        if let (WriteRequest::Stage(kind), Some(rows)) = (&request, rows) {
            // Invalid rows must be rejected here, because an error while they are applied fails the job.
            let rows = RecordBatch::try_new(self.schema.clone(), rows.columns().to_vec());
            self.staged.push((*kind, rows.map_err(|error| ShardError::Unfit(error.to_string().into()))?));
        }
        let response = self.execute(request).map_err(transient_error)?;

        // A commit needs a checkpoint, which a replaced shard cannot complete. These responses may need none.
        let reflects_state = matches!(
            response,
            WriteResponse::Finished(Err(_)) | WriteResponse::Reserved(_) | WriteResponse::Quiet(_)
        );
        if reflects_state && self.shard.is_unleased() {
            return Err(ShardError::Passing(ShardError::unleased().into()));
        }
        Ok(response)
    }
}

impl Drop for ShardWriteSession {
    fn drop(&mut self) {
        // Ignore a failure: a closed shard has no queue to leave.
        let _ = self.shard.with_state(|state| {
            state.writes.leave(self.session);
            if let Some(prepared) = state.prepared.as_ref().filter(|prepared| prepared.id == self.write) {
                prepared.is_abandoned.store(true, Ordering::Release);
            }
            Ok(())
        });
        self.shard.writer_wakeups.notify();
    }
}
