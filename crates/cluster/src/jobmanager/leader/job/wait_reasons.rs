//! Human-readable descriptions of what a job is waiting for.

use std::collections::BTreeMap;

use super::ManagedJob;
use super::execution::ExecutionState;

/// Cancelled tasks are reported as a wait reason only if they take longer than this to stop.
const REPORT_DELAY_MS: u64 = 2_000;

impl ManagedJob {
    /// Describes each reason why the job is waiting: a retry backoff, missing slots, or cancelled tasks.
    pub(crate) fn wait_reasons(&self, now_ms: u64) -> Vec<String> {
        let start =
            self.backoff.as_ref().map(|backoff| backoff.reason.clone()).or_else(|| self.slot_shortage());
        let slots = self
            .rescale
            .describe_slot_shortage()
            .or_else(|| self.scaling.describe_slot_shortage(self.rescale.current_parallelism));
        start.into_iter().chain(slots).chain(self.describe_stopping_tasks(now_ms)).collect()
    }

    /// Describes the slots that the job lacks in order to start, unless it waits for a retry.
    pub(crate) fn slot_shortage(&self) -> Option<String> {
        let master = self.phase.master().filter(|_| self.backoff.is_none())?;
        master.slot_shortage.lock().clone()
    }

    /// Describes the cancelled tasks that have not stopped yet.
    fn describe_stopping_tasks(&self, now_ms: u64) -> Option<String> {
        let since_ms = now_ms.saturating_sub(self.cancelled_ms);
        if !self.cancelled || since_ms < REPORT_DELAY_MS {
            return None;
        }

        let mut tasks: BTreeMap<usize, Vec<String>> = BTreeMap::new();
        for ((vertex, subtask), task) in &self.graph.executions {
            if task.state() != ExecutionState::Created && !task.is_terminal() {
                tasks.entry(*vertex).or_default().push(format!("{subtask} on {}", task.worker));
            }
        }
        let name = |vertex: &usize| self.graph.vertices.get(*vertex).map_or("?", |shape| shape.name.as_str());
        let tasks: Vec<String> = tasks
            .iter()
            .map(|(vertex, subtasks)| format!("{} (subtask {})", name(vertex), subtasks.join(", ")))
            .collect();

        let limit = self.graph.settings.as_ref().map(|settings| settings.cancellation.timeout);
        let outlook = match limit {
            _ if tasks.is_empty() => return None,
            Some(Some(limit)) => {
                format!(
                    "tasks that have not stopped after {} s are abandoned (task.cancellation.timeout)",
                    limit.as_secs()
                )
            }
            Some(None) => "there is no time limit (task.cancellation.timeout is 0)".into(),
            None => "they are stuck in a call".into(),
        };

        let seconds = since_ms / 1_000;
        Some(format!(
            "waiting for tasks that were cancelled {seconds} s ago to stop: {}; {outlook}",
            tasks.join("; ")
        ))
    }
}
