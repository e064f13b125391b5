//! Finds the rows that the database rejects, writes the others, and reports the former as bad rows.
//!
//! A unique or foreign key rejects a row because of other rows. Such a *conflict* is retried for as long as
//! its error is pending.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, Int8Array, RecordBatch, new_null_array};
use streamkeeper_dataflow::sink::SinkWriter;
use streamkeeper_dataflow::{OperatorResult, interrupt};
use streamkeeper_types::row_kind::INSERT;

use super::super::contents::{delete_unstaged_sql, publish_staging};
use super::super::dialect::{Change, JdbcWriteTarget, Rows, Session};
use super::Writer;
use crate::db::DatabaseError;

/// The delay before conflicts are retried. It grows by a millisecond per conflict, to bound the server's load.
const CONFLICT_RETRY_DELAY_MS: i64 = 200;

/// How long the unique values of conflicts are released, in retry delays, so that other subtasks retry meanwhile.
const RELEASE_DELAYS: i64 = 2;

/// The time between two releases, in retry delays. The subtask writes nothing during a release.
const RELEASE_INTERVAL_DELAYS: i64 = 8;

/// The SQLSTATE of a unique violation.
const UNIQUE_VIOLATION: &str = "23505";

/// Why the database has rejected a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RejectionKind {
    /// The column's type cannot hold the value.
    Value,
    /// A constraint on the row itself, or a trigger.
    Check,
    Conflict,
}

/// Classifies an error by its SQLSTATE. Returns `None` unless a row has caused it.
fn rejection_kind(failure: &DatabaseError) -> Option<RejectionKind> {
    if failure.is_transient {
        return None;
    }

    match failure.code.as_deref()? {
        // NOT NULL, CHECK, a view's CHECK OPTION, an oversized index entry, and errors raised by triggers.
        "23502" | "23514" | "44000" | "54000" | "45000" | "P0001" => Some(RejectionKind::Check),
        code if code.starts_with("22") => Some(RejectionKind::Value),
        code if code.starts_with("23") => Some(RejectionKind::Conflict),
        _ => None,
    }
}

pub(super) fn is_rejection(failure: &DatabaseError) -> bool {
    rejection_kind(failure).is_some()
}

/// A change that waits for other rows to change.
pub(super) struct Conflict {
    row: RecordBatch,
    /// The encoded row, if another row has one of its unique values.
    duplicate: Option<Vec<u8>>,
}

pub(super) struct Rejection {
    /// The row's number in the writer's input.
    number: u64,
    key: Vec<u8>,
    failure: DatabaseError,
}

/// Bisects `changes`, which have failed together with `failure`. The valid ones are written in order.
pub(super) fn isolate(
    session: &mut dyn Session,
    target: &JdbcWriteTarget,
    changes: &[(u64, Change<'_>)],
    failure: DatabaseError,
) -> Result<Vec<Rejection>, DatabaseError> {
    let Some(kind) = rejection_kind(&failure) else { return Err(failure) };
    if interrupt::check().is_err() {
        return Err(failure);
    }

    session.roll_back()?;
    if let [(number, change)] = changes {
        // The table cannot hold such a key, so there is nothing to delete.
        if change.row.is_none() && kind == RejectionKind::Value {
            return Ok(Vec::new());
        }
        return Ok(vec![Rejection { number: *number, key: change.key.to_vec(), failure }]);
    }

    let mut rejections = Vec::new();
    for half in changes.chunks(changes.len().div_ceil(2)) {
        if let Err(failure) = write_changes(session, target, half) {
            rejections.extend(isolate(session, target, half, failure)?);
        }
    }
    Ok(rejections)
}

/// Deletes the earlier rows of rejected keys. A row remains if the table rejects its delete too.
pub(super) fn delete_keys(
    session: &mut dyn Session,
    target: &JdbcWriteTarget,
    rejections: &[Rejection],
) -> Result<(), DatabaseError> {
    if target.keys.is_empty() || rejections.is_empty() {
        return Ok(());
    }

    let deletes = rejections.iter().map(|Rejection { number, key, .. }| (*number, Change { key, row: None }));
    let deletes = Vec::from_iter(deletes);
    write_changes(session, target, &deletes)
        .or_else(|failure| isolate(session, target, &deletes, failure).map(drop))
}

pub(super) fn write_changes(
    session: &mut dyn Session,
    target: &JdbcWriteTarget,
    changes: &[(u64, Change<'_>)],
) -> Result<(), DatabaseError> {
    let changes = changes.iter().map(|(_, change)| *change);
    if target.keys.is_empty() {
        let lines: Vec<&[u8]> = changes.filter_map(|change| change.row).collect();
        return session.write(target, Rows::Appends { lines: &lines.concat(), count: lines.len() });
    }
    session.write(target, Rows::KeyedChanges(&Vec::from_iter(changes)))
}

impl Writer {
    pub(super) fn report(&mut self, rejections: Vec<Rejection>) -> OperatorResult<()> {
        for Rejection { number, key, failure } in rejections {
            let row = self.input.row(number);
            // A later row of the key could not be encoded.
            if self.screen.is_pending(&row)? {
                continue;
            }

            let duplicate = match self.latest_changes.get(&key) {
                Some((_, encoded)) if failure.is(UNIQUE_VIOLATION) => encoded.clone(),
                _ => None,
            };
            let is_conflict = rejection_kind(&failure) == Some(RejectionKind::Conflict);
            self.screen.reject(&row, self.sink.database.operation_error("cannot write", failure))?;
            if is_conflict && self.screen.is_pending(&row)? {
                self.conflicts.insert(key, Conflict { row, duplicate });
            }
        }

        if !self.conflicts.is_empty() {
            let delay_ms = self.conflict_retry_delay_ms();
            self.retry_conflicts_at.get_or_insert(self.clock.now_ms() + delay_ms);
        }
        Ok(())
    }

    fn conflict_retry_delay_ms(&self) -> i64 {
        CONFLICT_RETRY_DELAY_MS + self.conflicts.len() as i64
    }

    /// Writes the buffered rows, and then the conflicts that these may have resolved.
    pub(super) fn flush_with_conflicts(&mut self) -> OperatorResult<()> {
        self.flush()?;
        self.retry_conflicts()?;
        self.swap_duplicates(Duration::ZERO)?;

        // The rows that remain may wait for rows of other subtasks, which wait for them in turn.
        let now_ms = self.clock.now_ms();
        if !self.conflicts.is_empty() && self.release_values_at.is_some_and(|at| at <= now_ms) {
            let delay_ms = self.conflict_retry_delay_ms();
            self.release_values_at = Some(now_ms + RELEASE_INTERVAL_DELAYS * delay_ms);
            self.swap_duplicates(Duration::from_millis((RELEASE_DELAYS * delay_ms).unsigned_abs()))?;
        }
        Ok(())
    }

    /// Resolves the conflicts of rows that swap their unique values.
    fn swap_duplicates(&mut self, pause: Duration) -> OperatorResult<()> {
        let changes =
            self.conflicts.iter().map(|(key, conflict)| Change { key, row: conflict.duplicate.as_deref() });
        let upserts = Vec::from_iter(changes.filter(|change| change.row.is_some()));
        let Some(session) = &mut self.session else { return Ok(()) };
        if upserts.is_empty() || self.staging.is_some() {
            return Ok(());
        }

        session
            .swap(&self.sink.target, &upserts, pause)
            .map_err(|failure| self.sink.database.operation_error("cannot write", failure))?;
        self.retry_conflicts()
    }

    fn retry_conflicts(&mut self) -> OperatorResult<()> {
        self.retry_conflicts_at = None;
        for Conflict { row, .. } in std::mem::take(&mut self.conflicts).into_values() {
            if self.screen.is_pending(&row)? {
                self.screen.clear(&row)?;
                self.buffer(&row)?;
            }
        }
        self.flush()
    }

    /// Replaces the table's rows with the staged rows of `session`.
    pub(super) fn publish(&mut self, session: &mut dyn Session, staging: &str) -> OperatorResult<()> {
        let database = self.sink.database.clone();
        let replace_error = |failure| database.operation_error("cannot replace the table's rows", failure);
        match publish_staging(&*database.dialect, session, &self.sink.target, staging) {
            Err(failure) if is_rejection(&failure) && self.screen.bad_rows().has_dead_letters() => {}
            Err(failure) if is_rejection(&failure) => {
                return Err(self.screen.bad_rows().with_remedy(replace_error(failure).of_bad_row()));
            }
            published => return published.map_err(replace_error),
        }

        // The staging table lacks the table's constraints, so only ordinary writes can find the bad rows. They
        // are not atomic, but a crash repeats the whole replacement.
        session.roll_back().map_err(replace_error)?;
        session.execute(&delete_unstaged_sql(&self.sink.target, staging)).map_err(replace_error)?;

        self.deletes_rejected_keys = true;
        let fields = self.sink.fields(&self.sink.written);
        let mut written = Ok(());
        database.read_all(session, staging, &fields, &mut |staged| {
            written = self.as_input(&staged).and_then(|rows| self.write(rows));
            written.is_ok()
        })?;
        written?;
        self.flush()?;
        self.deletes_rejected_keys = false;
        self.flush_with_conflicts()
    }

    /// Adds the omitted columns and the row kind to staged rows.
    fn as_input(&self, staged: &RecordBatch) -> OperatorResult<RecordBatch> {
        let row_count = staged.num_rows();
        let nulls =
            self.sink.columns.iter().map(|field| new_null_array(&field.data_type.to_arrow(), row_count));
        let mut columns: Vec<ArrayRef> = nulls.collect();
        for (index, values) in self.sink.written.iter().zip(staged.columns()) {
            columns[*index] = Arc::clone(values);
        }
        if self.sink.changelog.is_some() {
            columns.push(Arc::new(Int8Array::from(vec![INSERT; row_count])));
        }
        Ok(RecordBatch::try_from_iter(columns.into_iter().map(|column| ("", column)))?)
    }
}
