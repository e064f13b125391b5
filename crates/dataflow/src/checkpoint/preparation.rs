//! Delays a due checkpoint while operators write their [backlogs](crate::spill::backlog) between batches. The
//! barrier then finds few changed keys, and does not pause the stream.
//!
//! Invariant: the delay is bounded, and ends soon after the workers fall silent. A lost message, worker or
//! master can therefore lengthen a pause, but cannot prevent a checkpoint.

use std::collections::BTreeMap;

use crate::base::ids::WorkerId;
use crate::base::time::Timestamp;

/// The time in which an idle operator must resume its reports.
const RESPONSE_TIMEOUT_MS: i64 = 200;

/// A worker that has not repeated its report for this long makes no progress.
const PROGRESS_TIMEOUT_MS: i64 = 1_000;

const MAX_DELAY_MS: i64 = 60_000;

#[derive(Debug, Default)]
pub(crate) struct Preparation {
    /// The workers that have a backlog, with the time of their latest report.
    reported_at: BTreeMap<WorkerId, Timestamp>,
    started_at: Option<Timestamp>,
    is_announcement_due: bool,
}

impl Preparation {
    pub(crate) fn on_report(&mut self, worker: &WorkerId, has_backlog: bool, now_ms: Timestamp) {
        if has_backlog {
            self.reported_at.insert(worker.clone(), now_ms);
        } else {
            self.reported_at.remove(worker);
        }
    }

    /// Whether the workers must now be asked to write their backlogs. It is true once per preparation.
    pub(crate) fn take_announcement(&mut self) -> bool {
        std::mem::take(&mut self.is_announcement_due)
    }

    /// When the preparation in progress ends, unless a report arrives.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let started_at = self.started_at?;
        let silent_at = self.reported_at.values().max()? + PROGRESS_TIMEOUT_MS;
        Some(silent_at.clamp(started_at + RESPONSE_TIMEOUT_MS, started_at + MAX_DELAY_MS))
    }

    /// Starts to prepare a due checkpoint if that is necessary. Returns whether the checkpoint must wait.
    pub(super) fn delays_checkpoint(&mut self, now_ms: Timestamp) -> bool {
        if self.started_at.is_none() && !self.reported_at.is_empty() {
            self.started_at = Some(now_ms);
            self.is_announcement_due = true;
        }
        self.deadline().is_some_and(|deadline| now_ms < deadline)
    }

    /// Ends the preparation, if one is in progress.
    pub(super) fn end(&mut self) {
        if self.started_at.is_some() {
            *self = Self::default();
        }
    }

    pub(super) fn started_at(&self) -> Option<Timestamp> {
        self.started_at
    }
}
