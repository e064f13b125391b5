//! An executor's part in [stall detection](crate::monitoring::stall): it reports its blocked tasks at intervals.
//!
//! Invariant: nothing is reported while no task is blocked, except once to withdraw the previous report.

use std::time::Instant;

use super::ExecutorLoop;
use crate::base::monotonic;
use crate::monitoring::stall::{BlockedTasks, REPORT_INTERVAL, STALL_TIMEOUT};

pub(super) struct StallReports {
    listener: Box<dyn FnMut(BlockedTasks) + Send>,
    pub(super) next_report_at: Instant,
    last_was_empty: bool,
}

impl StallReports {
    pub(super) fn new(listener: Box<dyn FnMut(BlockedTasks) + Send>) -> Self {
        Self { listener, next_report_at: monotonic::now() + REPORT_INTERVAL, last_was_empty: true }
    }
}

impl ExecutorLoop {
    /// Reports the blocked tasks if that is due.
    pub(super) fn report_blocked_tasks(&mut self) {
        let now = monotonic::now();
        let Some(reports) = self.stall_reports.as_mut().filter(|reports| reports.next_report_at <= now)
        else {
            return;
        };
        reports.next_report_at = now + REPORT_INTERVAL;
        let blocked = self.tasks.values().filter_map(|task| {
            let (wait, since) = task.published_wait()?;
            (since + STALL_TIMEOUT <= now).then_some((task.id, wait))
        });
        let blocked: Vec<_> = blocked.collect();
        let was_empty = std::mem::replace(&mut reports.last_was_empty, blocked.is_empty());
        if !(was_empty && blocked.is_empty()) {
            (reports.listener)(BlockedTasks(blocked));
        }
    }
}
