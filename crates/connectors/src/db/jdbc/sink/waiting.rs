//! The changes that wait for other rows to change, and their way to becoming bad rows.
//!
//! Invariant: no checkpoint completes while a change waits. The sink declines checkpoints until it has written or
//! reported the change. A reported change declines them too, until it fails the job or is a dead letter.

use std::time::Instant;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::super::dialect::Change;
use super::rejection::Rejection;
use super::relations::{CASCADE, LAG_TIMEOUT, ON_TIMEOUT};
use super::table_writer::TableWriter;

/// Maximum number of changes that wait without the limits of the policy for bad rows.
const MAX_UNREPORTED_CHANGES: usize = 400_000;

/// Whether changes that are given up are known to violate a constraint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Validity {
    Invalid,
    /// They may be valid, and only ahead of a related table.
    Unknown,
}

pub(super) struct WaitingChange {
    key: Vec<u8>,
    row: Option<Vec<u8>>,
    input: RecordBatch,
    pub(super) rejection: Rejection,
    pub(super) since: Instant,
    /// Whether the policy for bad rows has received the error.
    pub(super) is_reported: bool,
    /// Whether the key must lose its earlier row if the change becomes a dead letter.
    is_replacement: bool,
}

impl WaitingChange {
    pub(super) fn change(&self) -> Change<'_> {
        Change { key: &self.key, row: self.row.as_deref() }
    }
}

impl TableWriter {
    pub(super) fn start_waiting(&mut self, change: Change<'_>, input: RecordBatch, rejection: Rejection) {
        let waiting = WaitingChange {
            key: change.key.to_vec(),
            row: change.row.map(<[u8]>::to_vec),
            input,
            rejection,
            since: Instant::now(),
            is_reported: false,
            is_replacement: self.is_replacing && !self.sink.keys.is_empty(),
        };
        self.waiting.insert(change.key.to_vec(), waiting);
        self.is_contended = true;
    }

    /// Removes the waiting change of a key, and cancels its error. Returns whether there was one.
    pub(super) fn stop_waiting(&mut self, key: &[u8]) -> OperatorResult<bool> {
        let Some(waiting) = self.waiting.remove(key) else { return Ok(false) };
        if waiting.is_reported {
            self.screen.clear(&waiting.input)?;
        }
        Ok(true)
    }

    /// Records that the waiting change of a key, if any, was written.
    pub(super) fn on_resolved(&mut self, key: &[u8]) -> OperatorResult<()> {
        if self.stop_waiting(key)? {
            self.resolved_at = Instant::now();
        }
        Ok(())
    }

    /// Writes the selected changes again.
    pub(super) fn retry(&mut self, is_selected: impl Fn(&WaitingChange) -> bool) -> OperatorResult<()> {
        let mut all = std::mem::take(&mut self.waiting);
        let mut selected = Vec::from_iter(all.values_mut().filter(|waiting| is_selected(waiting)));
        selected.sort_by_key(|waiting| waiting.since);

        let mut written_keys = Vec::new();
        let mut applied = self.apply(&Vec::from_iter(selected.iter().map(|waiting| waiting.change())));
        if let Ok(rejections) = &mut applied {
            for (index, waiting) in selected.into_iter().enumerate() {
                match rejections.remove(&index) {
                    Some(rejection) => waiting.rejection = rejection,
                    None => written_keys.push(waiting.key.clone()),
                }
            }
        }
        self.waiting = all;

        applied?;
        written_keys.iter().try_for_each(|key| self.on_resolved(key))
    }

    /// Whether the input of related tables, which may lag, can resolve the conflicts.
    pub(super) fn has_related_tables(&self) -> bool {
        !self.relations.neighbors.is_empty()
    }

    /// Whether a reported change can still be written. Otherwise its error is final at once.
    pub(super) fn defers_errors(&self) -> bool {
        self.sink.changelog.is_some() && self.screen.bad_rows().is_tolerant()
    }

    pub(super) fn reject(&self, input: &RecordBatch, rejection: &Rejection) -> OperatorResult<()> {
        self.screen
            .reject(input, self.sink.database.operation_error("cannot write", rejection.failure.clone()))
    }

    fn lag_error(&self, waiting: &WaitingChange) -> OperatorError {
        let cause = &waiting.rejection.failure.message;
        let mut remedy = format!("If the input of a related table lags, raise '{LAG_TIMEOUT}'");
        if !waiting.rejection.would_cascade {
            remedy += &format!(". If the parent's change waits because it would cascade, see '{CASCADE}'");
        }
        if self.has_too_many_waiting() {
            remedy = format!(
                "Over {MAX_UNREPORTED_CHANGES} changes wait. {remedy}. For a resnapshot, empty the tables first"
            );
        }
        self.sink.write_error(format!(
            "{cause}. {remedy}. To send such rows to a dead-letter table, set '{ON_TIMEOUT}' = 'BAD-ROW'"
        ))
    }

    /// Passes the errors of the selected changes to the policy for bad rows. Fails instead if they may be
    /// valid.
    pub(super) fn report(
        &mut self,
        validity: Validity,
        is_selected: impl Fn(&WaitingChange) -> bool,
    ) -> OperatorResult<()> {
        if validity == Validity::Unknown && self.has_related_tables() && !self.sink.is_timeout_bad_row {
            let selected =
                self.waiting.values().filter(|waiting| !waiting.is_reported && is_selected(waiting));
            // A cascade is the likely cause of the other conflicts.
            if let Some(first) =
                selected.min_by_key(|waiting| (!waiting.rejection.would_cascade, waiting.since))
            {
                return Err(self.lag_error(first));
            }
        }

        let mut all = std::mem::take(&mut self.waiting);
        let mut selected =
            Vec::from_iter(all.values_mut().filter(|waiting| !waiting.is_reported && is_selected(waiting)));
        selected.sort_by_key(|waiting| waiting.since);
        let reported: OperatorResult<()> = selected.into_iter().try_for_each(|waiting| {
            self.reject(&waiting.input, &waiting.rejection)?;
            waiting.is_reported = true;
            Ok(())
        });
        self.waiting = all;

        reported?;
        if self.defers_errors() { Ok(()) } else { self.drop_dead_letters() }
    }

    pub(super) fn has_too_many_waiting(&self) -> bool {
        self.waiting.len() > MAX_UNREPORTED_CHANGES
    }

    /// Gives up all changes if there are too many.
    pub(super) fn report_overflow(&mut self) -> OperatorResult<()> {
        if !self.has_too_many_waiting() {
            return Ok(());
        }
        self.report(Validity::Unknown, |_| true)?;
        self.drop_dead_letters()
    }

    /// Removes the changes whose errors have become final.
    pub(super) fn drop_dead_letters(&mut self) -> OperatorResult<()> {
        if !self.screen.bad_rows().has_dead_letters() {
            return Ok(());
        }

        let mut dropped = Vec::new();
        let mut replaced_keys = Vec::new();
        for (key, waiting) in &self.waiting {
            if waiting.is_reported && !self.screen.is_pending(&waiting.input)? {
                dropped.push(key.clone());
                replaced_keys.extend(waiting.is_replacement.then(|| waiting.key.clone()));
            }
        }

        self.delete_keys(&replaced_keys)?;
        for key in dropped {
            self.waiting.remove(&key);
        }
        Ok(())
    }
}
