//! Counts how often each target has blocked a version of the job before its first checkpoint. Does no I/O.
//!
//! A suspended table blocks checkpoints, so that no target is committed ahead of it. If it changes again and again
//! while another table is read, that snapshot would start over forever. It therefore stops blocking until the job
//! has a checkpoint.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A migration may alter a table a few times in a row.
pub(crate) const MAX_INTERRUPTIONS: u32 = 5;

/// The interruptions since the last checkpoint, by target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Interruptions(BTreeMap<String, u32>);

impl Interruptions {
    /// Carries over a target's count from `previous`, and adds one if the target has interrupted that version.
    pub(crate) fn continue_from(&mut self, previous: &Self, target: &str, is_interrupted: bool) {
        let count = previous.0.get(target).copied().unwrap_or_default() + u32::from(is_interrupted);
        if count > 0 {
            self.0.insert(target.to_owned(), count.min(MAX_INTERRUPTIONS));
        }
    }

    /// Whether the other targets are committed while this one is suspended.
    pub(crate) fn may_lag(&self, target: &str) -> bool {
        self.0.get(target) == Some(&MAX_INTERRUPTIONS)
    }

    /// Whether the same targets may lag, so that the job's SQL is the same.
    pub(crate) fn has_effect_of(&self, other: &Self) -> bool {
        self.0.keys().chain(other.0.keys()).all(|target| self.may_lag(target) == other.may_lag(target))
    }
}
