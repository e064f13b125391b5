//! Finds the rows that the database rejects, writes the others, and reports the former as bad rows.
//!
//! A unique or foreign key rejects a row because of other rows. Such a *conflict* is retried for as long as
//! its error is pending.

use std::sync::Arc;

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
    match failure.code.as_deref().filter(|_| !failure.is_transient)? {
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
    /// Whether another row has one of its unique values.
    is_duplicate: bool,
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
    let Some(kind) = rejection_kind(&failure).filter(|_| interrupt::check().is_ok()) else {
        return Err(failure);
    };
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

            let is_duplicate = failure.is(UNIQUE_VIOLATION);
            let is_conflict = rejection_kind(&failure) == Some(RejectionKind::Conflict);
            self.screen.reject(&row, self.sink.database.operation_error("cannot write", failure))?;
            if is_conflict && self.screen.is_pending(&row)? {
                self.conflicts.insert(key, Conflict { row, is_duplicate });
            }
        }

        if !self.conflicts.is_empty() {
            let delay_ms = CONFLICT_RETRY_DELAY_MS + self.conflicts.len() as i64;
            self.retry_conflicts_at.get_or_insert(self.clock.now_ms() + delay_ms);
        }
        Ok(())
    }

    /// Writes the buffered rows, and then the conflicts that these may have resolved.
    pub(super) fn flush_with_conflicts(&mut self) -> OperatorResult<()> {
        self.flush()?;
        self.retry_conflicts()?;

        let is_released = self
            .release_unique_values()
            .map_err(|failure| self.sink.database.operation_error("cannot write", failure))?;
        if is_released {
            self.retry_conflicts()?;
        }
        Ok(())
    }

    /// Deletes the outdated rows of the keys that wait for a unique value, if that has no side effect. Rows that
    /// swap their values would otherwise wait for each other, possibly in different subtasks.
    fn release_unique_values(&mut self) -> Result<bool, DatabaseError> {
        let duplicates = self.conflicts.iter().filter(|(_, conflict)| conflict.is_duplicate);
        let deletes = Vec::from_iter(duplicates.map(|(key, _)| Change { key, row: None }));
        let Some(session) = &mut self.session else { return Ok(false) };
        if deletes.is_empty() || self.staging.is_some() || !session.can_reinsert(&self.sink.target)? {
            return Ok(false);
        }

        session.write(&self.sink.target, Rows::KeyedChanges(&deletes))?;
        Ok(true)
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

        let fields = self.sink.fields(&self.sink.written);
        let query = format!("SELECT {} FROM {staging}", database.select_sql(&fields));
        let mut written = Ok(());
        database.read(session, &query, (&fields, fields.len()), &mut |staged| {
            written = self.as_input(&staged).and_then(|rows| self.write(rows));
            written.is_ok()
        })?;
        written?;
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
