//! Elastic jobs in the simulation: TaskManagers leave and join, and a client changes the job's bounds.
//!
//! Invariant: once the faults stop, the job runs at its upper bound, or on all slots if they are fewer.

use super::worker::SLOTS;
use super::world::Simulation;

/// The configuration entry that selects the job's scheduler, indexed by the seed modulo 4.
pub(super) const SCHEDULERS: [Option<(&str, &str)>; 4] =
    [None, Some(("jobmanager.scheduler", "adaptive")), None, Some(("scheduler-mode", "reactive"))];

/// The simulated job's number of key groups.
const MAX_PARALLELISM: usize = 8;

const MAX_TASK_MANAGERS: usize = 4;

impl Simulation {
    /// Sometimes changes the slots or the bounds of an elastic job. Returns whether it did.
    pub(super) fn change_resources(&mut self, task_manager: usize) -> bool {
        if self.job.scheduler.is_none() {
            return false;
        }
        match self.random.below(12) {
            0 | 1 if self.tms.len() > 1 => {
                let removed = self.tms.remove(task_manager);
                self.trace(|| format!("{} is dead, and is not replaced", removed.me.id));
                self.dead_task_managers.push(removed.me.id);
            }
            2 if self.tms.len() < MAX_TASK_MANAGERS => {
                let added = self.new_task_manager();
                self.trace(|| format!("{} joins", added.me.id));
                self.tms.push(added);
            }
            3 => {
                let upper = 1 + self.random.below(MAX_PARALLELISM);
                // Keep the lower bound within one TaskManager's slots, because only one may remain.
                let lower = 1 + self.random.below(upper.min(SLOTS));
                self.trace(|| format!("a client requests parallelism {lower} to {upper}"));
                self.zookeeper.lock().request_parallelism(lower, upper);
                self.upper_bound = Some(upper);
            }
            _ => return false,
        }
        true
    }

    /// Whether the job has the parallelism that its bounds and the slots allow.
    pub(super) fn has_expected_parallelism(&self) -> bool {
        let default = match self.job.scheduler {
            None => return true,
            Some(("scheduler-mode", _)) => MAX_PARALLELISM,
            Some(_) => self.job.parallelism,
        };
        self.zookeeper.lock().parallelism() == self.upper_bound.unwrap_or(default).min(self.tms.len() * SLOTS)
    }
}
