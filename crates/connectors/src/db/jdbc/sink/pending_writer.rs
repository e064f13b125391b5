//! Writes the rows of an appending subtask to the [pending table](super::pending_table).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::Committable;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::super::dialect::JdbcWriteTarget;
use super::committer::{JdbcCommitter, PendingBatch};
use super::connection::SinkConnection;
use super::pending_table::{ChunkId, ChunkOwner, ChunkState, RejectedRow};
use super::rejection::{ChangeBatch, Rejections, is_statement_error, violates_foreign_key};
use super::relations::{LAG_TIMEOUT, ON_TIMEOUT};
use crate::db::DatabaseError;

/// The size of a chunk before its last row. It fits MySQL's default `max_allowed_packet`.
const MAX_CHUNK_BYTES: usize = 512 << 10;

/// A larger batch needs a measurement of the table's speed.
const MAX_UNMEASURED_ROWS: usize = 200_000;

/// A batch whose commit would take longer grows only at the table's speed, so that the next checkpoint does not
/// time out while it waits for that commit.
const MAX_UNTHROTTLED_COMMIT: Duration = Duration::from_secs(30);

/// The chunks since the last barrier.
struct OpenBatch {
    id: String,
    next_number: u32,
    /// The chunks that the server has acknowledged.
    chunks: BTreeSet<u32>,
    row_count: usize,
    reported: Vec<ChunkId>,
}

impl OpenBatch {
    fn new() -> Self {
        Self {
            id: new_chain_id(),
            next_number: 0,
            chunks: BTreeSet::new(),
            row_count: 0,
            reported: Vec::new(),
        }
    }
}

/// How long a row waits for related tables, and what it then becomes.
#[derive(Clone, Copy)]
pub(super) struct LagPolicy {
    pub(super) timeout: Duration,
    pub(super) is_timeout_bad_row: bool,
}

pub(super) struct PendingWriter {
    committer: Arc<JdbcCommitter>,
    connection: SinkConnection,
    target: JdbcWriteTarget,
    owner: ChunkOwner,
    parallelism: usize,
    bad_rows: BadRows,
    batch: OpenBatch,
    /// The committer's count of rejected chunks when this writer last read them.
    seen_rejections: Option<u64>,
    /// The rejected chunks whose rows are dead letters, until a commit has deleted them.
    reported: BTreeSet<ChunkId>,
    /// Since when rejected rows have waited for their parent rows.
    waiting_since: Option<Instant>,
}

impl PendingWriter {
    pub(super) fn open(
        committer: Arc<JdbcCommitter>,
        connection: &SinkConnection,
        target: &JdbcWriteTarget,
        context: &OperatorContext,
    ) -> OperatorResult<Self> {
        let connection = SinkConnection { is_idempotent: true, ..connection.clone() };
        committer.add_fences(&connection.fences);
        let table = &committer.table;
        connection.write(|session| {
            table.prepare(session).map_err(|mut failure| {
                if is_statement_error(&failure) {
                    failure.message = format!(
                        "exactly-once delivery needs table {}: {}. Let the user create it, or grant SELECT, INSERT, \
                         UPDATE and DELETE on it after `{}`, or set 'sink.delivery-guarantee' = 'at-least-once'",
                        table.name,
                        failure.message,
                        table.create_sql()
                    );
                }
                failure
            })
        })?;

        let owner = ChunkOwner {
            chain_id: context.lineage.clone(),
            uid: committer.uid.clone(),
            attempt: context.attempt,
            subtask: context.subtask,
        };
        Ok(Self {
            committer,
            connection,
            target: target.clone(),
            owner,
            parallelism: context.parallelism,
            bad_rows: context.bad_rows(),
            batch: OpenBatch::new(),
            seen_rejections: None,
            reported: BTreeSet::new(),
            waiting_since: None,
        })
    }

    /// Whether the open batch has rows.
    pub(super) fn has_rows(&self) -> bool {
        !self.batch.chunks.is_empty()
    }

    /// Whether rows need a [dry run](Self::dry_run): dead letters need their source positions, and a large batch
    /// needs the table's speed.
    pub(super) fn needs_dry_run(&self) -> bool {
        let row_count = self.batch.row_count;
        self.bad_rows.has_dead_letters()
            || (row_count > MAX_UNMEASURED_ROWS && self.committer.commit_duration(row_count).is_none())
    }

    /// Finds the rows that the table would reject now.
    pub(super) fn dry_run(&self, batch: &ChangeBatch<'_>) -> OperatorResult<Rejections> {
        let started_at = Instant::now();
        let rejections = self.connection.write(|session| self.committer.table.dry_run(session, batch))?;
        if rejections.is_empty() {
            self.committer.record_speed(batch.changes.len(), started_at.elapsed());
        }
        Ok(rejections)
    }

    /// Adds all encoded rows to the open batch, or none.
    pub(super) fn push(&mut self, mut lines: &[u8], row_count: usize) -> OperatorResult<()> {
        let Self { committer, connection, target, owner, batch, .. } = self;
        if committer.commit_duration(batch.row_count) > Some(MAX_UNTHROTTLED_COMMIT) {
            interrupt::sleep(committer.commit_duration(row_count).unwrap_or_default())?;
        }

        let mut numbers = Vec::new();
        while !lines.is_empty() {
            let last_row = lines.get(MAX_CHUNK_BYTES..).and_then(|rest| memchr::memchr(b'\n', rest));
            let (chunk, rest) = lines.split_at(last_row.map_or(lines.len(), |end| MAX_CHUNK_BYTES + end + 1));
            numbers.push(connection.write(|session| {
                // A retry takes a new number, because the server may still execute the earlier insert.
                let id = ChunkId { batch: batch.id.clone(), number: batch.next_number };
                batch.next_number += 1;
                committer.table.insert(session, &id, owner, target, chunk).map(|()| id.number)
            })?);
            lines = rest;
        }
        batch.chunks.extend(numbers);
        batch.row_count += row_count;
        Ok(())
    }

    /// Closes the open batch at a barrier.
    pub(super) fn prepare_commit(&mut self, has_input_ended: bool) -> OperatorResult<Option<Committable>> {
        if self.batch.next_number == 0 && self.batch.reported.is_empty() && !has_input_ended {
            return Ok(None);
        }
        let OpenBatch { id, chunks, reported, .. } = std::mem::replace(&mut self.batch, OpenBatch::new());

        // A commit would take a chunk that a failover has lost for a committed one.
        let table = &self.committer.table;
        let stored = self.connection.write(|session| table.chunks_of(session, &id, ChunkState::Pending))?;
        if !chunks.is_subset(&stored.iter().map(|id| id.number).collect()) {
            // If a later attempt has aborted the earlier chunks, only its next restart would abort these.
            for id in &stored {
                self.connection.write(|session| session.execute(&table.delete_sql(id)))?;
            }
            let message = format!(
                "table {} has lost uncommitted rows, in a failover of the database or of this task",
                table.name
            );
            let failure = DatabaseError { is_transient: true, ..DatabaseError::settings(message) };
            return Err(self.committer.database.operation_error("cannot write", failure));
        }

        let batch = PendingBatch {
            table: table.name.clone(),
            chain_id: self.owner.chain_id.clone(),
            batch: id,
            chunks,
            reported,
            ended_subtask: has_input_ended.then_some((self.owner.subtask, self.parallelism)),
        };
        serde_json::to_vec(&batch).map(Some).map_err(OperatorError::fatal)
    }

    /// Whether a commit or an earlier run may have left rejected rows.
    pub(super) fn may_have_rejected_rows(&self) -> bool {
        self.is_waiting() || self.seen_rejections != Some(self.committer.rejected_chunk_count())
    }

    /// Whether rejected rows wait for their parent rows.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting_since.is_some()
    }

    /// Writes the rows that commits have rejected again, and reports those that still fail as bad rows. With `lag`,
    /// a row waits for its parent, which a related table may have deleted only for a time.
    pub(super) fn report_rejected_rows(&mut self, lag: Option<LagPolicy>) -> OperatorResult<()> {
        if !self.may_have_rejected_rows() {
            return Ok(());
        }
        self.seen_rejections = Some(self.committer.rejected_chunk_count());
        let waiting_since = self.waiting_since.take().unwrap_or_else(Instant::now);

        let Self { committer, connection, owner, bad_rows, .. } = self;
        let table = &committer.table;
        let rejected = connection.write(|session| {
            table.rejected_chunks(
                session,
                &owner.chain_id,
                &self.target.name,
                owner.subtask,
                self.parallelism,
            )
        })?;
        self.reported.retain(|id| rejected.contains(id));
        for id in rejected {
            if self.reported.contains(&id) {
                continue;
            }

            let rows = JdbcCommitter::retry_rejected(connection, table, &id)?;
            match lag.zip(rows.iter().find(|row| violates_foreign_key(&row.failure))) {
                Some((lag, _)) if waiting_since.elapsed() < lag.timeout => {
                    self.waiting_since = Some(waiting_since);
                    continue;
                }
                Some((lag, orphan)) if !lag.is_timeout_bad_row => {
                    let cause = format!(
                        "{}. It has waited for '{LAG_TIMEOUT}', and is a bad row only if '{ON_TIMEOUT}' is 'BAD-ROW'",
                        orphan.failure.message
                    );
                    return Err(committer.rejection_error(table, &id, &cause));
                }
                _ => {}
            }

            for RejectedRow { mut line, failure } in rows {
                let error = if bad_rows.has_dead_letters() {
                    committer.database.operation_error("cannot write", failure)
                } else {
                    committer.rejection_error(table, &id, &failure.message)
                };
                line.pop();
                bad_rows
                    .reject(error.of_bad_row(), || BadRow::Record { bytes: line, position: String::new() })?;
            }
            self.batch.reported.push(id.clone());
            self.reported.insert(id);
        }
        Ok(())
    }
}
