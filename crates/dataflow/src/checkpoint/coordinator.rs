//! The checkpoint coordinator, a pure state machine that decides when to trigger, complete and abort
//! checkpoints.
//!
//! The job master passes each [`Event`] to [`CheckpointCoordinator::step`] and executes the returned
//! [`Effect`]s. For example, with tasks A and B, an interval of 100 ms, a timeout of 50 ms, no minimum pause
//! and one tolerable failure:
//!
//! ```text
//!  ms  event               effect
//! 100  Tick                Trigger(1)     the sources emit barrier 1
//! 110  Acknowledged(1, A)
//! 120  Acknowledged(1, B)  Write(1)       the master writes the manifest, then the pointer
//! 130  Written(1)          Completed(1)   the tasks are notified, and sinks commit
//! 200  Tick                Trigger(2)     one interval after the start of checkpoint 1
//! 210  Acknowledged(2, A)
//! 250  Tick                Aborted(2)     timeout; a restart would restore checkpoint 1
//! 260  Acknowledged(2, B)                 too late, ignored
//! 300  Tick                Trigger(3)     if this one fails too, TooManyFailed follows
//! ```
//!
//! Invariants:
//!
//! - At most one checkpoint is in flight, and ids increase monotonically.
//! - `Write` follows the acknowledgement of every task, and `Completed` follows `Write`.
//! - Nothing is triggered while a region restarts, while tasks are paused after a rescale barrier, or after
//!   the final checkpoint.
//! - Every barrier carries the newest configuration. A configuration that is in no completed checkpoint yet
//!   triggers a checkpoint of its own.
//! - While the job is idle, no periodic checkpoint is triggered. During a [hold](CheckpointCoordinator::hold_until),
//!   only requests are.
//! - While tasks replay in-flight rows (see `graph::fence`), checkpoints are at most `REPLAY_INTERVAL_MS`
//!   apart. Savepoints and new configurations wait.
//! - A due checkpoint waits for its [preparation](super::preparation), for a bounded time.
//! - User requests take priority over periodic checkpoints.
//! - The success or failure of a savepoint has no bearing on the checkpoints from which the job restarts.

use std::collections::BTreeSet;
use std::sync::Arc;

pub use super::coordinator_events::{Effect, Event};
use super::preparation::Preparation;
use crate::base::ids::{CheckpointId, Subtask};
use crate::base::time::Timestamp;
use crate::checkpoint::requests::{Request, RequestId, RequestQueue};
use crate::data::element::{Barrier, BarrierKind};
use crate::data::live_config::ConfigSnapshot;

/// When to take checkpoints. Names are those of Flink's `execution.checkpointing.*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoordinatorConfig {
    /// `interval`: the time between periodic checkpoints. With `None`, only the final checkpoint is taken.
    pub interval_ms: Option<i64>,
    /// A shorter interval that applies while checkpoints are cheap.
    pub early_interval_ms: Option<i64>,
    /// `timeout`: a checkpoint that takes longer is aborted.
    pub timeout_ms: i64,
    /// `min-pause`: the minimum time between the end of one checkpoint and the start of the next.
    pub min_pause_ms: i64,
    /// `tolerable-failed-checkpoints`: more consecutive failures than this restart all tasks.
    pub tolerable_failures: u32,
}

/// With an early interval, checkpoints take at most 1/N of the time, unless the regular interval requires more.
const EARLY_COST_DIVISOR: i64 = 5;

impl CoordinatorConfig {
    /// The time between the starts of a checkpoint that took `duration_ms` and of the next one.
    fn interval_after(&self, duration_ms: i64) -> Option<i64> {
        let interval_ms = self.interval_ms?;
        let affordable_ms =
            self.early_interval_ms.map(|early_ms| early_ms.max(duration_ms * EARLY_COST_DIVISOR));
        Some(affordable_ms.unwrap_or(interval_ms).min(interval_ms))
    }
}

#[derive(Debug)]
struct InFlightCheckpoint {
    barrier: Barrier,
    unacknowledged_tasks: BTreeSet<Subtask>,
    started_at: Timestamp,
    /// The start of the timeout: the trigger time, or the latest report of restore progress.
    timeout_start: Timestamp,
    is_writing: bool,
    request: Option<RequestId>,
}

impl InFlightCheckpoint {
    /// Whether this is a savepoint that the job does not restart from.
    fn is_savepoint(&self) -> bool {
        self.barrier.kind == BarrierKind::Savepoint
    }
}

/// Configuration changes within this time after the start of a checkpoint share the next checkpoint. A longer
/// `min-pause` does not delay a change.
pub const RECONFIGURE_DEBOUNCE_MS: i64 = 250;

/// After a failed checkpoint, a configuration change triggers no new one for this long. A periodic checkpoint
/// still includes the change.
pub const RECONFIGURE_RETRY_DELAY_MS: i64 = 1_000;

/// The longest pause after a declined checkpoint.
const MAX_DECLINE_PAUSE_MS: i64 = 10_000;

/// Maximum delay of the first checkpoint of a job that [serves its state](CheckpointCoordinator::staying).
/// The state cannot be queried before that checkpoint.
const MAX_FIRST_CHECKPOINT_DELAY_MS: i64 = 1_000;

/// Periodic checkpoints are postponed for this long after a task reports that it is restoring, because the
/// barrier would block the rows that flow during the restore.
const RESTORE_CHECKPOINT_DELAY_MS: i64 = 1_000;

/// After an idle period, the first checkpoint waits for 1/N of the interval, so that a burst of rows shares
/// one checkpoint. `MAX_WAKE_UP_DELAY_MS` caps that wait.
const WAKE_UP_DIVISOR: i64 = 20;
const MAX_WAKE_UP_DELAY_MS: i64 = 50;

/// The bounds of the checkpoint retry delay, when too many checkpoints have failed and the job cannot restart
/// because it has no readable checkpoint.
const MIN_RESCUE_DELAY_MS: i64 = 1_000;
const MAX_RESCUE_DELAY_MS: i64 = 10_000;

/// The checkpoint interval while tasks replay in-flight rows behind a [fence](crate::graph::fence). It is
/// short, because only a completed checkpoint advances the fence.
const REPLAY_INTERVAL_MS: i64 = 1_000;

/// The checkpoint schedule while fenced tasks replay in-flight rows.
#[derive(Debug)]
struct Replay {
    next_trigger: Timestamp,
    /// The configuration that the replaying tasks use, if known. Barriers carry it instead of the newest one.
    config: Option<Arc<ConfigSnapshot>>,
}

/// The reason for aborting a checkpoint that a task has declined.
pub const DECLINED: &str =
    "it was declined by a task that waits for a failed row to be retracted; retry later";

/// The state machine that triggers, completes and aborts a job's checkpoints.
#[derive(Debug)]
pub struct CheckpointCoordinator {
    config: CoordinatorConfig,
    tasks: BTreeSet<Subtask>,
    next_id: CheckpointId,
    next_trigger: Option<Timestamp>,
    in_flight: Option<InFlightCheckpoint>,
    suspended: bool,
    all_finished: bool,
    done: bool,
    /// Whether the job keeps running after all tasks have finished, to serve its state.
    stays: bool,
    /// The first checkpoint after all tasks have finished. The state no longer changes, so periodic
    /// checkpoints stop once this one or a later one completes.
    first_checkpoint_after_finish: Option<CheckpointId>,
    /// Whether no task's state has changed since the latest completed checkpoint.
    is_idle: bool,
    /// The maximum delay between a deployment and the next checkpoint. It applies until a checkpoint
    /// completes.
    max_first_delay_ms: Option<i64>,
    /// Whether a completed savepoint makes the next periodic checkpoint due.
    checkpoints_after_savepoint: bool,
    /// Whether checkpoints have no timeout until one completes.
    is_timeout_suspended: bool,
    failures_in_a_row: u32,
    snapshot: Arc<ConfigSnapshot>,
    /// Whether the configuration in `snapshot` has changed since the last completed checkpoint.
    changed: bool,
    /// A configuration change triggers no checkpoint before this time.
    change_not_before: Timestamp,
    /// Only requested checkpoints are triggered before this time.
    held_until: Timestamp,
    requests: RequestQueue,
    replay: Option<Replay>,
    pub(crate) preparation: Preparation,
}

impl CheckpointCoordinator {
    /// Creates a coordinator for `tasks`, whose initial configuration is `snapshot`. The first checkpoint has
    /// the id `next_id`, and is due one interval after `now_ms`.
    pub fn new(
        config: CoordinatorConfig,
        tasks: BTreeSet<Subtask>,
        next_id: CheckpointId,
        now_ms: Timestamp,
        snapshot: Arc<ConfigSnapshot>,
    ) -> Self {
        let next_trigger = config.interval_after(0).map(|interval| now_ms + interval);
        Self {
            config,
            tasks,
            next_id,
            next_trigger,
            in_flight: None,
            suspended: false,
            all_finished: false,
            done: false,
            stays: false,
            first_checkpoint_after_finish: None,
            is_idle: false,
            max_first_delay_ms: None,
            checkpoints_after_savepoint: false,
            is_timeout_suspended: false,
            failures_in_a_row: 0,
            snapshot,
            changed: false,
            change_not_before: now_ms,
            held_until: Timestamp::MIN,
            requests: RequestQueue::default(),
            replay: None,
            preparation: Preparation::default(),
        }
    }

    /// Sets whether the job keeps running after its input has ended.
    #[must_use]
    pub(crate) fn staying(self, stays: bool) -> Self {
        Self { stays, ..self }
    }

    /// Limits the delay of the first checkpoint after the deployment, whatever the interval.
    pub(crate) fn with_first_checkpoint_within(self, max_first_delay_ms: Option<i64>) -> Self {
        Self { max_first_delay_ms, ..self }
    }

    /// Sets whether a completed savepoint makes the next periodic checkpoint due.
    pub(crate) fn with_checkpoint_after_savepoint(self, checkpoints_after_savepoint: bool) -> Self {
        Self { checkpoints_after_savepoint, ..self }
    }

    /// Disables the timeout until the next checkpoint completes.
    pub(crate) fn suspend_timeout(&mut self) {
        self.is_timeout_suspended = true;
    }

    /// Continues after [`Effect::TooManyFailed`] although the tasks were not restarted.
    pub(crate) fn resume_without_restart(&mut self, now_ms: Timestamp) {
        let interval_ms = self.config.interval_ms.unwrap_or(MAX_RESCUE_DELAY_MS);
        self.suspended = false;
        self.next_trigger = Some(now_ms + interval_ms.clamp(MIN_RESCUE_DELAY_MS, MAX_RESCUE_DELAY_MS));
        // Keep the count at the limit, so that the next failure exceeds it again.
        self.failures_in_a_row = self.config.tolerable_failures;
    }

    /// The time at which the next [`Event::Tick`] is due.
    pub fn next_tick(&self) -> Option<Timestamp> {
        match &self.in_flight {
            Some(_) if self.is_timeout_suspended => None,
            Some(pending) if !pending.is_writing => Some(pending.timeout_start + self.config.timeout_ms),
            Some(_) => None,
            None if self.suspended || self.done => None,
            None => self.preparation.deadline().or_else(|| self.next_scheduled_trigger_at()),
        }
    }

    /// The newest configuration.
    pub fn snapshot(&self) -> &Arc<ConfigSnapshot> {
        &self.snapshot
    }

    /// Whether periodic checkpoints are skipped, because the job is idle.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Records whether the job is idle. A task or checkpoint failure clears the idle state.
    pub(crate) fn set_idle(&mut self, is_idle: bool, now_ms: Timestamp) {
        if std::mem::replace(&mut self.is_idle, is_idle) && !is_idle {
            let delay_ms = (self.config.interval_ms.unwrap_or(0) / WAKE_UP_DIVISOR).min(MAX_WAKE_UP_DELAY_MS);
            self.next_trigger = self.next_trigger.map(|due| due.max(now_ms + delay_ms));
        }
    }

    /// Postpones the scheduled checkpoints until this time, which replaces that of an earlier hold. Returns the id of the
    /// next checkpoint.
    pub(crate) fn hold_until(&mut self, time: Timestamp) -> CheckpointId {
        self.held_until = time;
        self.next_id
    }

    /// Switches to the replay checkpoint schedule, because tasks may be replaying in-flight rows.
    pub(crate) fn start_replay(&mut self, config: Option<Arc<ConfigSnapshot>>, now_ms: Timestamp) {
        self.replay = Some(Replay { next_trigger: now_ms + REPLAY_INTERVAL_MS, config });
    }

    /// Returns to the normal checkpoint schedule, because no task is replaying in-flight rows.
    pub(crate) fn end_replay(&mut self) {
        self.replay = None;
    }

    fn next_request(&mut self) -> Option<Request> {
        if self.replay.is_some() { self.requests.next_checkpoint() } else { self.requests.next() }
    }

    fn next_periodic_trigger_at(&self) -> Option<Timestamp> {
        let due = if self.is_idle { None } else { self.next_trigger };
        let due = due.into_iter().chain(self.replay.as_ref().map(|replay| replay.next_trigger)).min()?;
        Some(due.max(self.held_until))
    }

    fn next_config_trigger_at(&self) -> Option<Timestamp> {
        (self.changed && self.replay.is_none()).then_some(self.change_not_before.max(self.held_until))
    }

    fn next_scheduled_trigger_at(&self) -> Option<Timestamp> {
        self.next_periodic_trigger_at().into_iter().chain(self.next_config_trigger_at()).min()
    }

    /// Whether a checkpoint is due, but waits for its preparation.
    fn awaits_preparation(&mut self, now_ms: Timestamp) -> bool {
        if self.all_finished || self.replay.is_some() {
            return false;
        }
        let is_due =
            !self.requests.is_empty() || self.next_scheduled_trigger_at().is_some_and(|due| due <= now_ms);
        is_due && self.preparation.delays_checkpoint(now_ms)
    }

    /// Handles an event, and returns the effects to execute in order. `now_ms` is monotonic time.
    pub fn step(&mut self, event: Event, now_ms: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        match event {
            Event::Tick => {}
            Event::Acknowledged(checkpoint, subtask) => {
                if let Some(pending) = &mut self.in_flight
                    && pending.barrier.checkpoint == checkpoint
                    && pending.unacknowledged_tasks.remove(&subtask)
                    && pending.unacknowledged_tasks.is_empty()
                {
                    pending.is_writing = true;
                    effects.push(Effect::Write(checkpoint));
                }
            }
            Event::Written(checkpoint) => self.complete(checkpoint, now_ms, &mut effects),
            Event::WriteFailed(checkpoint, reason) => {
                if self.in_flight.as_ref().is_some_and(|f| f.barrier.checkpoint == checkpoint) {
                    self.abort(reason, now_ms, &mut effects);
                }
            }
            Event::Suspended => {
                self.preparation.end();
                (self.suspended, self.is_idle) = (true, false);
                (self.all_finished, self.first_checkpoint_after_finish) = (false, None);
                // Abort the in-flight checkpoint unless it is being written. In that case it is fully
                // acknowledged, and the restart can use it.
                if let Some(pending) = self.in_flight.take_if(|f| !f.is_writing) {
                    push_abort_effects(&pending, "a task failed", &mut effects);
                }
            }
            Event::Resumed => {
                self.suspended = false;
                let max_delay_ms = if self.stays { MAX_FIRST_CHECKPOINT_DELAY_MS } else { i64::MAX };
                let delay = self.config.interval_after(0).into_iter().chain(self.max_first_delay_ms).min();
                self.next_trigger = delay.map(|delay| now_ms + delay.min(max_delay_ms));
            }
            Event::Restoring => {
                // Reset the timeout, or a restore that outlasts it would restart the job forever.
                self.in_flight.iter_mut().for_each(|pending| pending.timeout_start = now_ms);
                self.next_trigger =
                    self.next_trigger.map(|due| due.max(now_ms + RESTORE_CHECKPOINT_DELAY_MS));
            }
            Event::Adopted => {
                self.suspended = false;
                self.next_trigger = self.config.interval_ms.map(|_| now_ms);
            }
            Event::AllFinished if self.stays => {
                (self.first_checkpoint_after_finish, self.next_trigger) = (Some(self.next_id), Some(now_ms));
                self.is_idle = false;
            }
            Event::AllFinished => self.all_finished = true,
            Event::Reconfigured(newer) => {
                if let Some(advanced) = self.snapshot.advance(&newer) {
                    self.snapshot = Arc::new(advanced);
                    self.changed = true;
                }
            }
            Event::Requested(request) => effects.extend(self.requests.add(request)),
        }

        let timed_out = |f: &InFlightCheckpoint| {
            !f.is_writing && now_ms.saturating_sub(f.timeout_start) >= self.config.timeout_ms
        };
        if !self.is_timeout_suspended && self.in_flight.as_ref().is_some_and(timed_out) {
            self.abort(format!("it timed out after {} ms", self.config.timeout_ms), now_ms, &mut effects);
        }

        if self.in_flight.is_none() && !self.suspended && !self.done && !self.awaits_preparation(now_ms) {
            if self.all_finished {
                effects.push(self.trigger(BarrierKind::Final, None, now_ms));
            } else if let Some(request) = self.next_request() {
                effects.push(self.trigger(request.kind, Some(request), now_ms));
            } else if self.next_periodic_trigger_at().is_some_and(|due| due <= now_ms) {
                effects.push(self.trigger(BarrierKind::Checkpoint, None, now_ms));
            } else if self.next_config_trigger_at().is_some_and(|due| due <= now_ms) {
                effects.push(self.trigger(BarrierKind::Reconfigure, None, now_ms));
            }
            self.preparation.end();
        }

        if self.done || self.all_finished {
            self.requests.reject_all("the job has finished", &mut effects);
        }
        self.debug_assert_invariants();
        effects
    }

    fn complete(&mut self, checkpoint: CheckpointId, now_ms: Timestamp, effects: &mut Vec<Effect>) {
        let Some(pending) = self.in_flight.take_if(|f| f.barrier.checkpoint == checkpoint) else { return };
        debug_assert!(pending.is_writing, "checkpoint {checkpoint} lacks {:?}", pending.unacknowledged_tasks);
        self.schedule_next(&pending, now_ms);
        if !pending.is_savepoint() {
            self.failures_in_a_row = 0;
            self.max_first_delay_ms = None;
            self.is_timeout_suspended = false;
            if self.first_checkpoint_after_finish.is_some_and(|first| checkpoint >= first) {
                self.next_trigger = None;
            }
            self.done = pending.barrier.kind.ends_job();
            self.suspended |= pending.barrier.kind == BarrierKind::Rescale;
            self.change_not_before =
                self.change_not_before.max(now_ms + self.config.min_pause_ms.min(RECONFIGURE_DEBOUNCE_MS));
            self.changed = self.changed && pending.barrier.config != self.snapshot;
        } else if self.checkpoints_after_savepoint && self.next_trigger.is_some() {
            self.next_trigger = Some(now_ms + self.config.min_pause_ms);
        }
        effects.push(Effect::Completed(pending.barrier));
        effects.extend(pending.request.map(|request| Effect::Answered(request, Ok(checkpoint))));
    }

    fn debug_assert_invariants(&self) {
        debug_assert!(
            self.failures_in_a_row <= self.config.tolerable_failures,
            "too many failures went unreported"
        );
        debug_assert!(!self.done || self.requests.is_empty(), "a request outlives the job");

        let Some(pending) = &self.in_flight else {
            let may_defer_requests =
                self.suspended || self.replay.is_some() || self.preparation.deadline().is_some();
            debug_assert!(may_defer_requests || self.requests.is_empty(), "a request was not triggered");
            return;
        };
        debug_assert_eq!(
            pending.barrier.checkpoint + 1,
            self.next_id,
            "only the newest checkpoint is in flight"
        );
        debug_assert!(!self.done, "a checkpoint follows the final one");
        if pending.is_writing {
            debug_assert!(
                pending.unacknowledged_tasks.is_empty(),
                "an incomplete checkpoint is being written"
            );
        } else {
            debug_assert!(!self.suspended, "a checkpoint waits for tasks that do not run");
        }
    }

    /// Aborts a checkpoint that could not be written, and triggers a new one at once. The new checkpoint
    /// inherits the user's request, if any. The abort does not count as a failure, because too many failures
    /// would restart the job from an earlier checkpoint.
    pub(crate) fn retry(
        &mut self,
        checkpoint: CheckpointId,
        reason: String,
        now_ms: Timestamp,
    ) -> Vec<Effect> {
        let Some(pending) = self.in_flight.take_if(|f| f.barrier.checkpoint == checkpoint) else {
            return Vec::new();
        };
        self.is_idle = false;

        let mut effects = vec![Effect::Aborted(checkpoint, reason)];
        let Barrier { kind, savepoint, .. } = pending.barrier;
        match pending.request {
            Some(id) => effects.extend(self.requests.add(Request { id, kind, savepoint })),
            None => self.next_trigger = Some(now_ms),
        }

        effects.extend(self.step(Event::Tick, now_ms));
        effects
    }

    /// Aborts a checkpoint that a task has declined. It does not count as a failure.
    ///
    /// The task waits for input, and each barrier backpressures its producers until all their consumers have
    /// passed it. Back-to-back checkpoints would starve that input, so a pause as long as the attempt follows.
    pub(crate) fn decline(&mut self, checkpoint: CheckpointId, now_ms: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        if let Some(pending) = self.in_flight.take_if(|f| f.barrier.checkpoint == checkpoint && !f.is_writing)
        {
            self.is_idle = false;
            self.schedule_next(&pending, now_ms);
            let pause_ends_at = now_ms + (now_ms - pending.started_at).min(MAX_DECLINE_PAUSE_MS);
            self.next_trigger = self.next_trigger.map(|due| due.max(pause_ends_at));
            self.change_not_before = self.change_not_before.max(pause_ends_at);
            if let Some(replay) = &mut self.replay {
                replay.next_trigger = replay.next_trigger.max(pause_ends_at);
            }

            push_abort_effects(&pending, DECLINED, &mut effects);
            effects.extend(self.step(Event::Tick, now_ms));
        }
        effects
    }

    /// Whether the current checkpoint lacks the acknowledgement of no task other than `tasks`.
    pub(crate) fn awaits_only(&self, tasks: &BTreeSet<Subtask>) -> bool {
        self.in_flight.as_ref().is_some_and(|pending| pending.unacknowledged_tasks.is_subset(tasks))
    }

    fn trigger(&mut self, kind: BarrierKind, request: Option<Request>, now_ms: Timestamp) -> Effect {
        debug_assert!(self.in_flight.is_none() && !self.suspended && !self.done);
        let (request, savepoint) = request.map(|request| (request.id, request.savepoint)).unzip();
        let mut config = self.snapshot.clone();
        if let Some(replay) = &mut self.replay {
            debug_assert!(
                matches!(kind, BarrierKind::Checkpoint | BarrierKind::Rescale | BarrierKind::Final),
                "a {kind:?} barrier must wait for the replay of in-flight rows"
            );
            replay.next_trigger = now_ms + REPLAY_INTERVAL_MS;
            config = replay.config.clone().unwrap_or(config);
        }
        let savepoint = savepoint.flatten();
        let barrier = Barrier { checkpoint: self.next_id, kind, config, savepoint, builds_on: None };

        self.next_id += 1;
        self.change_not_before = now_ms + RECONFIGURE_DEBOUNCE_MS;
        self.in_flight = Some(InFlightCheckpoint {
            barrier: barrier.clone(),
            unacknowledged_tasks: self.tasks.clone(),
            started_at: self.preparation.started_at().unwrap_or(now_ms),
            timeout_start: now_ms,
            is_writing: false,
            request,
        });
        Effect::Trigger(barrier)
    }

    fn abort(&mut self, reason: String, now_ms: Timestamp, effects: &mut Vec<Effect>) {
        let Some(pending) = self.in_flight.take() else { return };
        self.schedule_next(&pending, now_ms);
        push_abort_effects(&pending, &reason, effects);
        if pending.barrier.savepoint.is_some() {
            return;
        }
        self.is_idle = false;
        self.failures_in_a_row += 1;
        self.change_not_before = now_ms + RECONFIGURE_RETRY_DELAY_MS;
        if self.failures_in_a_row > self.config.tolerable_failures {
            let failures = std::mem::take(&mut self.failures_in_a_row);
            (self.suspended, self.all_finished, self.first_checkpoint_after_finish) = (true, false, None);
            effects.push(Effect::TooManyFailed(format!(
                "checkpoint {} failed: {reason} ({failures} in a row; execution.checkpointing.tolerable-failed-checkpoints is {})",
                pending.barrier.checkpoint, self.config.tolerable_failures
            )));
        }
    }

    /// Schedules the next periodic checkpoint. A savepoint does not restart the interval.
    fn schedule_next(&mut self, ended: &InFlightCheckpoint, now_ms: Timestamp) {
        let earliest = now_ms + self.config.min_pause_ms;
        self.next_trigger = match (self.next_trigger, self.config.interval_after(now_ms - ended.started_at)) {
            (Some(due), _) if ended.barrier.savepoint.is_some() => Some(due.max(earliest)),
            (_, interval) => interval.map(|interval| (ended.started_at + interval).max(earliest)),
        };
    }
}

fn push_abort_effects(pending: &InFlightCheckpoint, reason: &str, effects: &mut Vec<Effect>) {
    effects.push(Effect::Aborted(pending.barrier.checkpoint, reason.to_owned()));
    effects.extend(pending.request.map(|request| Effect::Answered(request, Err(reason.into()))));
}

#[cfg(test)]
mod tests;
