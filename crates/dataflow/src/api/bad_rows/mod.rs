//! The policy for *bad rows*: rows that a source cannot decode, on which an expression fails, or that a sink
//! rejects. A bad row either fails the job or becomes a *dead letter*.
//!
//! A changelog passes through transient states, and a replay repeats a bad value before its correction. The
//! error of such a row is therefore *deferred*: the operator withholds the row, and the row's retraction or
//! the next change of its key cancels the error.
//!
//! - [`BadRows`]: the handle through which an operator reports its bad rows
//! - [`ledger`]: the pending errors, and when they become final
//! - [`monitor`]: the task's side, which supplies time and barriers, and collects the dead letters
//! - [`collector`]: the bad rows of a reader outside a task
//! - [`queue`]: the dead-letter queue of a single source table
//! - [`letter`]: the columns of a dead letter
//! - [`position`], [`recent_batches`], [`peers`]: the source position of a row
//!
//! Invariants: a task with a pending error declines checkpoints, so pending errors are never stored. A dead
//! letter precedes the barrier of the first completed checkpoint that covers its row.

mod collector;
mod ledger;
mod letter;
pub(crate) mod monitor;
pub(crate) mod peers;
mod position;
mod queue;
mod recent_batches;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch};

pub use self::collector::CollectedLetter;
use self::ledger::Ledger;
use self::letter::DeadLetter;
pub use self::letter::{BadRow, DEAD_LETTER_COLUMNS, Stage};
use self::monitor::OperatorErrors;
pub use self::position::{NumberedRows, RowNumbers, SourcePosition};
use self::position::{Position, PositionedBatch};
pub use self::queue::{DeadLetterQueue, TableDeadLetters};
pub use self::recent_batches::CopiedSource;
use crate::base::error::{OperatorError, OperatorResult};

/// The configuration key that names the dead-letter table.
pub const DEAD_LETTER_TABLE: &str = "table.exec.dead-letter-table";

/// The name of the counter of a subtask's dead letters.
pub const DEAD_LETTERS_METRIC: &str = "numDeadLetters";

/// The tag of the side output for dead letters.
pub(crate) const DEAD_LETTERS_TAG: &str = "$dead-letters";

/// How long an error may be pending.
#[derive(Debug, Clone, Copy)]
pub struct ErrorTimeout {
    /// The timeout in an idle job.
    pub idle: Duration,
    /// The factor by which the timeout grows while the job is processing a backlog.
    pub backlog_factor: u32,
}

/// What happens to a row whose error is final.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposal {
    /// The job fails, and a dead-letter table would not prevent that.
    Fail,
    /// The job fails, and the error recommends a dead-letter table.
    FailWithRemedy,
    /// The job fails despite its dead-letter table, because the row may be the result of a subquery.
    FailForSubquery,
    DeadLetter,
}

/// How one operator treats its bad rows.
#[derive(Debug, Clone)]
pub struct BadRowPolicy {
    pub stage: Stage,
    /// `None` makes each error final at once.
    pub timeout: Option<ErrorTimeout>,
    pub disposal: Disposal,
    /// The names of the tables from which the operator's rows derive.
    pub source_tables: Vec<String>,
    /// The sources from which a row of the operator can stem. Such a source lists itself.
    pub copied_sources: Vec<CopiedSource>,
    /// The input columns in which a retraction can differ from its row, such as metadata.
    pub inexact_columns: Vec<usize>,
}

/// Receives the bad rows of one operator. The default handle has no policy, and returns each error.
///
/// A method that fails must fail the task. After one that succeeds, the caller must skip the row. A `describe`
/// argument is called only if the job has a dead-letter table.
#[derive(Clone, Default)]
pub struct BadRows {
    errors: Option<Arc<OperatorErrors>>,
    /// Whether the rows are not those of the operator's input, so that they have no position in its sources.
    is_side_input: bool,
}

impl std::fmt::Debug for BadRows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("BadRows").field(&self.errors.as_ref().map(|errors| &errors.policy)).finish()
    }
}

impl BadRows {
    /// The handle for rows that the operator reads by itself, such as those of a lookup table.
    #[must_use]
    pub fn of_side_input(&self) -> Self {
        Self { is_side_input: true, ..self.clone() }
    }

    /// Whether the job can continue after a bad row, so that the operator must isolate such rows.
    pub fn is_tolerant(&self) -> bool {
        self.errors
            .as_ref()
            .is_some_and(|errors| errors.policy.timeout.is_some() || errors.may_have_skipped_rows)
    }

    pub fn has_dead_letters(&self) -> bool {
        self.errors.as_ref().is_some_and(|errors| errors.has_dead_letters())
    }

    /// The input columns on which the id of a row must not depend.
    pub fn inexact_columns(&self) -> &[usize] {
        self.errors.as_ref().map_or(&[], |errors| &errors.policy.inexact_columns)
    }

    /// Whether any error is pending. It takes no lock while there are no bad rows.
    pub fn has_pending(&self) -> bool {
        self.errors.as_ref().is_some_and(|errors| errors.has_pending())
    }

    /// Whether the operator has reported a bad row since it was opened.
    pub(super) fn has_reported(&self) -> bool {
        self.errors.as_ref().is_some_and(|errors| errors.has_reported.load(Ordering::Relaxed))
    }

    pub fn is_pending(&self, id: u64) -> bool {
        self.errors.as_ref().is_some_and(|errors| errors.state.lock().ledger.is_pending(id))
    }

    /// Adds the remedy to the error of a bad row that fails the job. Other errors are unchanged.
    pub fn with_remedy(&self, error: OperatorError) -> OperatorError {
        match &self.errors {
            Some(errors) if error.is_bad_row() => errors.with_remedy(error),
            _ => error,
        }
    }

    fn report(
        &self,
        error: OperatorError,
        describe: impl FnOnce() -> BadRow,
        record: impl FnOnce(&mut Ledger, OperatorError, Option<DeadLetter>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let Some(errors) = &self.errors else { return Err(error) };
        let locate =
            |values: &[ArrayRef]| if self.is_side_input { Position::Unknown } else { errors.locate(values) };
        let letter = errors.has_dead_letters().then(|| DeadLetter::new(describe(), &error, locate));
        errors.update(|ledger| record(ledger, error, letter))
    }

    /// Reports a row that no later change can correct.
    pub fn reject(&self, error: OperatorError, describe: impl FnOnce() -> BadRow) -> OperatorResult<()> {
        self.report(error, describe, Ledger::reject)
    }

    /// Reports a row of a retract stream. Its retraction must have the same `id`.
    pub fn withhold_row(
        &self,
        id: u64,
        error: OperatorError,
        describe: impl FnOnce() -> BadRow,
    ) -> OperatorResult<()> {
        self.report(error, describe, |ledger, error, letter| ledger.add(id, error, letter))
    }

    /// Reports a retraction that has failed, which cancels the error of its row. If the row is neither pending
    /// nor can have become a dead letter, it may have been emitted, and this fails.
    pub fn retract_row(&self, id: u64, error: OperatorError) -> OperatorResult<()> {
        let Some(errors) = &self.errors else { return Err(error) };
        errors.update(|ledger| {
            if ledger.retract(id, &error) || errors.may_have_skipped_rows { Ok(()) } else { Err(error) }
        })
    }

    /// Reports that the latest row of the key `id` is bad.
    pub fn withhold_key(
        &self,
        id: u64,
        error: OperatorError,
        describe: impl FnOnce() -> BadRow,
    ) -> OperatorResult<()> {
        self.report(error, describe, |ledger, error, letter| ledger.replace(id, error, letter))
    }

    /// Cancels the errors of keys that have changed.
    pub fn clear_keys(&self, ids: impl IntoIterator<Item = u64>) {
        let Some(errors) = &self.errors else { return };
        let mut state = errors.state.lock();
        ids.into_iter().for_each(|id| state.ledger.clear(id));
    }

    /// Registers the batch that a source is about to emit, so that the dead letters of its task have positions.
    pub fn set_source_batch(&self, batch: &RecordBatch, position: impl SourcePosition + 'static) {
        if let Some(errors) = self.errors.as_ref().filter(|errors| errors.has_dead_letters()) {
            let batch = Arc::new(PositionedBatch::new(batch.clone(), Box::new(position)));
            for history in &errors.histories {
                history.push(Arc::clone(&batch));
            }
            errors.source_batch.set(batch);
        }
    }
}
