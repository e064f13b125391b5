//! Runs the work that is due for any job or TaskManager, in a *sweep* over all of them.
//!
//! Every job causes routine events, so a sweep after each would cost the square of the number of jobs.
//!
//! Invariant: a sweep follows every event: at once, or within [`MAX_SWEEP_DELAY_MS`] after a routine one.

use streamkeeper_dataflow::executor::order::Report;

use super::{Dispatcher, Event, SweepSchedule};
use crate::jobmanager::leader::job::messages::MasterAction;
use crate::rpc::message::FromTaskManager;

/// The sweeps after routine events are a millisecond per job apart, up to this limit.
const MAX_SWEEP_DELAY_MS: u64 = 250;

/// How often waiting upgrades and stops are checked for a fallback to the last checkpoint.
const FALLBACK_CHECK_INTERVAL_MS: u64 = 250;

impl Dispatcher {
    /// Whether an event only reports the progress of a healthy cluster.
    pub(super) fn is_routine(&self, event: &Event) -> bool {
        match event {
            Event::Queried | Event::Lease(_) => true,
            Event::Jobs(jobs) => jobs.checkpointed_since(&self.documents).is_some(),
            Event::Action(_, action) => {
                matches!(
                    action,
                    MasterAction::TriggerCheckpoint(..)
                        | MasterAction::CompleteCheckpoint(_)
                        | MasterAction::Idle(_)
                )
            }
            Event::Message(_, FromTaskManager::Report(_, report)) => {
                matches!(
                    report,
                    Report::Passed(..)
                        | Report::Snapshot { .. }
                        | Report::Declined(_)
                        | Report::Progress(..)
                        | Report::WriteBacklog(_)
                )
            }
            Event::Message(_, message) => matches!(
                message,
                FromTaskManager::Heartbeat
                    | FromTaskManager::RequestLease(_)
                    | FromTaskManager::Idle(..)
                    | FromTaskManager::Blocked(..)
            ),
            _ => false,
        }
    }

    pub(super) fn sweep_soon(&mut self) {
        let SweepSchedule { not_before, due } = &mut self.sweeps;
        if self.now.ms >= *not_before {
            return self.sweep();
        }
        *due = Some(due.map_or(*not_before, |due| due.min(*not_before)));
    }

    pub(super) fn sweep(&mut self) {
        self.expire_task_managers();
        self.start_probes();
        self.check_endpoints();
        self.check_drains();
        self.rebalance();
        self.balance_load();
        self.run_due_retries();
        self.start_reconciled();
        self.begin_stop_fallbacks();
        self.dispatch_triggers();
        self.scale_jobs();
        self.begin_rescales();
        self.begin_upgrades();
        self.cancel_abandoned_queries();
        self.debug_assert_invariants();

        let not_before = self.now.ms + MAX_SWEEP_DELAY_MS.min(self.jobs.len() as u64);
        self.sweeps = SweepSchedule { not_before, due: self.next_job_timer() };
    }

    fn next_job_timer(&self) -> Option<u64> {
        let has_waiting_requests = !self.triggers.is_empty() || self.has_waiting_upgrades();
        let timers = self.jobs.values().filter_map(|job| job.next_due(self.now.ms));
        timers
            .chain(self.next_scaling())
            .chain(has_waiting_requests.then_some(self.now.ms + FALLBACK_CHECK_INTERVAL_MS))
            .min()
    }
}
