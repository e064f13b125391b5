//! The master's part in [stall detection](crate::monitoring::stall): a deadlock is a recoverable failure of its regions.

use super::{Master, StopReason};
use crate::base::error::Error;
use crate::base::ids::{Subtask, WorkerId};
use crate::monitoring::stall::{BlockedTasks, Wait, WaitReason};

impl Master {
    pub(super) fn on_blocked_tasks(&mut self, worker: WorkerId, blocked: BlockedTasks) -> Option<StopReason> {
        let mut stalls = std::mem::take(&mut self.stalls);
        let cycle = stalls.on_report(worker, blocked, self.clock.steady_ms(), |task, wait| {
            self.is_current(task).then(|| match wait.reason {
                WaitReason::Alignment => {
                    Wait::new(wait.reason, self.alignment.blockers((task.vertex, task.subtask)))
                }
                _ => wait.clone(),
            })
        });
        self.stalls = stalls;
        let cycle = cycle?;
        let reason = cycle.describe(|(vertex, subtask): Subtask| {
            let vertex = &self.graph.vertices[vertex];
            let head = vertex.chain.first().map_or(&vertex.name, |head| &head.name);
            format!("{head} ({}/{})", subtask + 1, vertex.parallelism)
        });
        let error = Error::Deadlock(reason);
        self.workers.restarts(&error);
        let regions = cycle.0.iter().map(|((vertex, _), _)| self.regions[*vertex]).collect();
        self.restart_regions(regions, error, true)
    }
}
