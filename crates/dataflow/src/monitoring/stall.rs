//! Stall detection: finds tasks that all wait for one another.
//!
//! The data plane is designed to be free of deadlock, and is simulated to show it. Stall detection covers a
//! bug that the simulation has missed, and a connection that silently stops delivering. Either would leave a
//! job RUNNING forever with no CPU in use.
//!
//! A task that makes no progress publishes what it waits for (`wait_tracker`). Each executor reports
//! the waits that have been unchanged for [`STALL_TIMEOUT`]. The master's [`StallDetector`] joins the reports
//! into a wait-for graph, and restarts the region if that has a deadlock.
//!
//! Invariant: slowness is never a stall. A task that computes, waits for an external system or is not
//! reported counts as live, and so does every task that a live one could unblock.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::ids::{Subtask, TaskId, VertexId, WorkerId};

/// How long a task must wait for the same thing before it is reported.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How often an executor reports its blocked tasks.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Reports older than this are ignored, because their worker may be frozen. The limit is well below
/// [`STALL_TIMEOUT`], so all the waits in the current reports overlap in time.
const MAX_REPORT_AGE_MS: i64 = 12_000;

/// A message names at most this many tasks of a cycle.
const MAX_NAMED_TASKS: usize = 8;

/// The resource that a blocked task is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WaitReason {
    /// Output capacity, which the task needs from all of its peers. For the other reasons, any one peer can
    /// end the wait.
    Capacity,
    Input,
    FirstElement,
    Barrier,
    Watermark,
    /// A source is ahead of its alignment group. Only the master knows the peers.
    Alignment,
}

impl WaitReason {
    fn description(self) -> &'static str {
        match self {
            Self::Capacity => "is backpressured by",
            Self::Input => "waits for input from",
            Self::FirstElement => "waits for the first element from",
            Self::Barrier => "waits for a checkpoint barrier from",
            Self::Watermark => "waits for the watermark of",
            Self::Alignment => "waits for watermark alignment with",
        }
    }
}

/// The reason why a task is blocked, and the subtasks that it waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wait {
    pub(crate) reason: WaitReason,
    /// The awaited subtasks, stored as ranges because a task often waits for all subtasks of a vertex.
    peers: Vec<(VertexId, Range<usize>)>,
}

impl Wait {
    pub(crate) fn new(reason: WaitReason, subtasks: impl IntoIterator<Item = Subtask>) -> Self {
        let mut peers: Vec<(VertexId, Range<usize>)> = Vec::new();
        for (vertex, subtask) in subtasks {
            match peers.last_mut() {
                Some((last, range)) if *last == vertex && range.end == subtask => range.end += 1,
                _ => peers.push((vertex, subtask..subtask + 1)),
            }
        }
        Self { reason, peers }
    }

    fn peers(&self) -> impl Iterator<Item = Subtask> {
        self.peers.iter().flat_map(|(vertex, range)| range.clone().map(|subtask| (*vertex, subtask)))
    }

    /// The first peer that blocks this wait forever, assuming that the `stalled` tasks never make progress.
    fn blocker(&self, stalled: &BTreeMap<Subtask, Wait>) -> Option<Subtask> {
        let is_stalled = |peer: &Subtask| stalled.contains_key(peer);
        match self.reason {
            WaitReason::Capacity => self.peers().find(is_stalled),
            _ if self.peers().all(|peer| is_stalled(&peer)) => self.peers().next(),
            _ => None,
        }
    }
}

/// The tasks of one executor that have waited for the same thing for the stall timeout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedTasks(pub(crate) Vec<(TaskId, Wait)>);

/// A cycle in the wait-for graph: each task waits for the next, and the last for the first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WaitCycle(pub(crate) Vec<(Subtask, WaitReason)>);

impl WaitCycle {
    /// The failure message, with the tasks named by `name`.
    pub(crate) fn describe(&self, name: impl Fn(Subtask) -> String) -> String {
        let mut text = format!("deadlock detected: for {} s, ", STALL_TIMEOUT.as_secs());
        for (subtask, reason) in self.0.iter().take(MAX_NAMED_TASKS) {
            let which = if *subtask == self.0[0].0 { " " } else { ", which " };
            text += &format!("{}{which}{} ", name(*subtask), reason.description());
        }
        if self.0.len() > MAX_NAMED_TASKS {
            text += &format!("{} more tasks, the last of which waits for ", self.0.len() - MAX_NAMED_TASKS);
        }
        text + &name(self.0[0].0)
    }
}

/// Detects deadlocks from the latest report of each worker. It is a pure state machine.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    reports: BTreeMap<WorkerId, (i64, BlockedTasks)>,
}

impl StallDetector {
    /// Records a worker's report at the monotonic time `now_ms`, and returns a deadlock if there is one.
    /// `resolve` fills in the peers of a task's wait, or returns `None` for a task of an earlier attempt.
    pub(crate) fn on_report(
        &mut self,
        worker: WorkerId,
        blocked: BlockedTasks,
        now_ms: i64,
        resolve: impl Fn(TaskId, &Wait) -> Option<Wait>,
    ) -> Option<WaitCycle> {
        self.reports.insert(worker, (now_ms, blocked));
        self.reports.retain(|_, (at_ms, _)| now_ms - *at_ms <= MAX_REPORT_AGE_MS);
        let blocked = || self.reports.values().flat_map(|(_, blocked)| &blocked.0);
        // Skip the search if all tasks wait for input: such waits all point upstream and cannot form a cycle.
        blocked().find(|(_, wait)| matches!(wait.reason, WaitReason::Capacity | WaitReason::Alignment))?;
        let resolved =
            |(task, wait): &(TaskId, Wait)| Some(((task.vertex, task.subtask), resolve(*task, wait)?));
        find_cycle(blocked().filter_map(resolved).collect())
    }
}

/// Finds a cycle in the wait-for graph. Tasks that a running task could unblock are removed first,
/// repeatedly.
fn find_cycle(mut stalled: BTreeMap<Subtask, Wait>) -> Option<WaitCycle> {
    loop {
        let live = stalled.iter().filter(|(_, wait)| wait.blocker(&stalled).is_none());
        let live: Vec<Subtask> = live.map(|(subtask, _)| *subtask).collect();
        if live.is_empty() {
            break;
        }
        stalled.retain(|subtask, _| live.binary_search(subtask).is_err());
    }
    let mut path: Vec<(Subtask, WaitReason)> = Vec::new();
    let mut next = *stalled.keys().next()?;
    loop {
        if let Some(start) = path.iter().position(|(subtask, _)| *subtask == next) {
            return Some(WaitCycle(path.split_off(start)));
        }
        let wait = stalled.get(&next)?;
        path.push((next, wait.reason));
        next = wait.blocker(&stalled)?;
    }
}

#[cfg(test)]
mod tests {
    use super::WaitReason::{Capacity, FirstElement, Input};
    use super::*;

    fn blocked(waits: &[(Subtask, WaitReason, &[Subtask])]) -> BlockedTasks {
        let task = |((vertex, subtask), reason, peers): &(Subtask, WaitReason, &[Subtask])| {
            let id = TaskId { vertex: *vertex, subtask: *subtask, attempt: 0 };
            (id, Wait::new(*reason, peers.iter().copied()))
        };
        BlockedTasks(waits.iter().map(task).collect())
    }

    fn report(
        detector: &mut StallDetector,
        worker: &str,
        tasks: BlockedTasks,
        now_ms: i64,
    ) -> Option<String> {
        let cycle = detector.on_report(worker.into(), tasks, now_ms, |_, wait| Some(wait.clone()))?;
        Some(cycle.describe(|(vertex, subtask)| format!("{vertex}/{subtask}")))
    }

    #[test]
    fn deadlock_across_workers_is_reported_without_tasks_outside_the_cycle() {
        let mut detector = StallDetector::default();
        let first = blocked(&[
            ((0, 0), Capacity, &[(1, 0)]),
            ((1, 0), Capacity, &[(2, 0), (9, 0)]),
            ((2, 0), FirstElement, &[(1, 1)]),
        ]);
        let second = blocked(&[((1, 1), Capacity, &[(2, 1)]), ((2, 1), FirstElement, &[(1, 0)])]);
        assert_eq!(report(&mut detector, "a", first, 0), None);
        assert_eq!(
            report(&mut detector, "b", second.clone(), 4_000).as_deref(),
            Some(
                "deadlock detected: for 30 s, 1/0 is backpressured by 2/0, which waits for the first element from 1/1, \
                 which is backpressured by 2/1, which waits for the first element from 1/0"
            )
        );
        assert_eq!(report(&mut detector, "b", second, 20_000), None, "worker a may be frozen");
    }

    #[test]
    fn task_is_not_stalled_if_a_running_task_can_unblock_it() {
        let slow_sink = blocked(&[((0, 0), Capacity, &[(1, 0)]), ((1, 1), Input, &[(0, 0)])]);
        assert_eq!(report(&mut StallDetector::default(), "a", slow_sink, 0), None);
        let slow_source = blocked(&[((0, 0), Capacity, &[(1, 0)]), ((1, 0), Input, &[(0, 0), (0, 1)])]);
        assert_eq!(report(&mut StallDetector::default(), "a", slow_source, 0), None);
    }

    #[test]
    fn description_of_a_long_wait_cycle_is_abbreviated() {
        let cycle = WaitCycle((0..20).map(|subtask| ((0, subtask), Input)).collect());
        let text = cycle.describe(|(_, subtask)| subtask.to_string());
        assert!(text.ends_with("from 12 more tasks, the last of which waits for 0"), "{text}");
    }
}
