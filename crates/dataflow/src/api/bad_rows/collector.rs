//! Collects the bad rows of a reader that runs outside a task, such as the loader of a lookup table.

use std::sync::Arc;

use super::letter::DeadLetter;
use super::monitor::ErrorMonitor;
use super::{BadRowPolicy, BadRows, Disposal, Stage};
use crate::base::error::{OperatorError, OperatorResult};

/// A dead letter that a task has yet to [forward](BadRows::forward).
#[derive(Debug)]
pub struct CollectedLetter(Arc<DeadLetter>);

impl CollectedLetter {
    /// Identifies the row and its position.
    pub fn id(&self) -> String {
        self.0.id("")
    }
}

impl ErrorMonitor {
    /// Creates a monitor that turns each bad row of the operator `uid` into a letter at once.
    pub(crate) fn collecting(uid: &str) -> Self {
        let policy = BadRowPolicy {
            stage: Stage::Decode,
            timeout: None,
            disposal: Disposal::DeadLetter,
            source_tables: Vec::new(),
            copied_sources: Vec::new(),
            inexact_columns: Vec::new(),
        };
        let mut monitor = Self::new(true);
        monitor.add_operator(uid, uid, policy, "");
        monitor
    }
}

impl BadRows {
    /// Takes the letters of a context that collects its bad rows.
    pub fn take_collected(&self) -> Vec<CollectedLetter> {
        let letters = self.errors.iter().flat_map(|errors| errors.state.lock().ledger.take_letters());
        letters.map(CollectedLetter).collect()
    }

    /// Writes a collected letter to the job's dead-letter table. Fails if the job has none.
    pub fn forward(&self, CollectedLetter(letter): CollectedLetter) -> OperatorResult<()> {
        let error = OperatorError::fatal(&letter.message);
        match &self.errors {
            Some(errors) if errors.has_dead_letters() => {
                errors.update(|ledger| ledger.release(letter, &error))
            }
            _ => Err(error),
        }
    }
}
