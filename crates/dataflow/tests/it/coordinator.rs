//! The checkpoint coordinator under random events: acknowledgements in any order, duplicated, late or for
//! unknown checkpoints; writes that succeed or fail, failing and restarting tasks, and time.
//!
//! A model of the job master applies the coordinator's effects, and checks each against its history. A
//! failing seed is printed; `STREAMKEEPER_SEED=… cargo test -p streamkeeper-dataflow --test it coordinator`
//! runs it alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use streamkeeper_dataflow::base::error::TriggerError;
use streamkeeper_dataflow::base::ids::{CheckpointId, Subtask};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::checkpoint::coordinator::{
    CheckpointCoordinator, CoordinatorConfig, Effect, Event, RECONFIGURE_DEBOUNCE_MS,
    RECONFIGURE_RETRY_DELAY_MS,
};
use streamkeeper_dataflow::checkpoint::requests::{MAX_REQUESTS, Request, RequestId};
use streamkeeper_dataflow::data::element::{Barrier, BarrierKind};
use streamkeeper_dataflow::data::live_config::{ConfigDocument, ConfigSnapshot};
use streamkeeper_test_rounds::Random64;

const STEPS: usize = 300;

/// A checkpoint that was triggered and has not ended.
struct PendingCheckpoint {
    barrier: Barrier,
    started: Timestamp,
    /// When the checkpoint began, or a task last reported restore progress.
    last_progress_at: Timestamp,
    acknowledged: BTreeSet<Subtask>,
    writing: bool,
}

/// A model of the coordinator's environment and its history.
struct World {
    config: CoordinatorConfig,
    tasks: BTreeSet<Subtask>,
    coordinator: CheckpointCoordinator,
    now: Timestamp,
    pending_checkpoint: Option<PendingCheckpoint>,
    last_id: CheckpointId,
    /// The latest checkpoint that is durably recorded as the one to restore.
    pointer: Option<CheckpointId>,
    completed: Vec<Barrier>,
    suspended: bool,
    all_finished: bool,
    failures_in_a_row: u32,
    /// The earliest time at which any checkpoint but the final one may begin.
    not_before: Timestamp,
    /// The earliest time at which a configuration change may trigger a checkpoint.
    change_not_before: Timestamp,
    /// The newest configuration revision. `checkpointed_revision` is that of the last completed checkpoint.
    revision: u64,
    checkpointed_revision: u64,
    ended: bool,
    /// The checkpoint requests that have no response yet.
    waiting: BTreeMap<RequestId, Request>,
    last_request_id: RequestId,
    /// The request that triggered the checkpoint in flight.
    triggering_request: Option<RequestId>,
    log: Vec<String>,
}

impl World {
    fn new(random: &mut Random64) -> Self {
        let config = CoordinatorConfig {
            interval_ms: random.chance(90).then(|| 1 + random.below(100) as i64),
            early_interval_ms: None,
            timeout_ms: 1 + random.below(200) as i64,
            min_pause_ms: random.below(40) as i64,
            tolerable_failures: random.below(6) as u32,
        };
        let tasks: BTreeSet<Subtask> = (0..=random.below(4) as usize).map(|v| (v, 0)).collect();
        let first = 1 + random.below(5);
        let coordinator = CheckpointCoordinator::new(config.clone(), tasks.clone(), first, 0, Arc::default());
        let not_before = config.interval_ms.unwrap_or(0);
        Self {
            config,
            tasks,
            coordinator,
            now: 0,
            pending_checkpoint: None,
            last_id: first - 1,
            pointer: None,
            completed: Vec::new(),
            suspended: false,
            all_finished: false,
            failures_in_a_row: 0,
            not_before,
            change_not_before: 0,
            revision: 0,
            checkpointed_revision: 0,
            ended: false,
            waiting: BTreeMap::new(),
            last_request_id: 0,
            triggering_request: None,
            log: Vec::new(),
        }
    }

    /// Injects one random event.
    fn inject_random_event(&mut self, random: &mut Random64) -> Result<(), String> {
        match random.below(23) {
            0..=3 => {
                self.now += random.below(30) as i64;
                self.step(Event::Tick)
            }
            4 => self.advance_to_next_tick(),
            5..=12 => {
                // Usually acknowledge the checkpoint in flight, but sometimes an earlier or nonexistent one.
                let id = (self.last_id + 1).saturating_sub([1, 1, 1, 1, 2, 3, 0][random.below(7) as usize]);
                let task = (random.below(5) as usize, 0);
                self.step(Event::Acknowledged(id, task))
            }
            13..=15 if self.is_writing() => {
                self.now += random.below(20) as i64;
                self.end_write(random.chance(80))
            }
            16 if random.chance(30) => self.step(Event::Suspended),
            // The master restarts a region only while no checkpoint is being written.
            17 if self.suspended && !self.is_writing() => self.step(Event::Resumed),
            18 if self.suspended && !self.is_writing() => self.step(Event::Adopted),
            20 if random.chance(50) => {
                // Sometimes deliver a stale revision.
                let revision = (self.revision + 1).saturating_sub(random.below(3));
                self.revision = self.revision.max(revision);
                self.step(Event::Reconfigured(snapshot(revision)))
            }
            21 if random.chance(25) => self.request_checkpoint(random),
            22 if random.chance(25) => self.step(Event::Restoring),
            19 if !self.suspended && !self.all_finished && random.chance(10) => self.step(Event::AllFinished),
            _ => Ok(()),
        }
    }

    fn request_checkpoint(&mut self, random: &mut Random64) -> Result<(), String> {
        self.last_request_id += 1;
        let savepoint = Some("dir".to_owned());
        let (kind, savepoint) = match random.below(12) {
            0..=3 => (BarrierKind::Checkpoint, None),
            4..=7 => (BarrierKind::Savepoint, savepoint),
            8..=10 => (BarrierKind::Rescale, None),
            _ => (BarrierKind::Stop { drain: random.chance(50) }, savepoint),
        };
        let request = Request { id: self.last_request_id, kind, savepoint };
        self.waiting.insert(self.last_request_id, request.clone());
        self.step(Event::Requested(request))
    }

    fn is_writing(&self) -> bool {
        self.pending_checkpoint.as_ref().is_some_and(|open| open.writing)
    }

    fn advance_to_next_tick(&mut self) -> Result<(), String> {
        self.now = self.coordinator.next_tick().unwrap_or(self.now).max(self.now);
        self.step(Event::Tick)
    }

    fn end_write(&mut self, durable: bool) -> Result<(), String> {
        let id = self.last_id;
        if durable {
            let open =
                self.pending_checkpoint.as_ref().filter(|open| open.barrier.kind != BarrierKind::Savepoint);
            if open.is_some() {
                self.pointer = Some(id);
            }
            return self.step(Event::Written(id));
        }
        self.step(Event::WriteFailed(id, "the disk is full".into()))
    }

    /// Passes an event to the coordinator, then checks and applies its effects.
    fn step(&mut self, event: Event) -> Result<(), String> {
        self.log.push(format!("{} ms: {event:?}", self.now));
        match &event {
            Event::Acknowledged(id, task) => {
                if let Some(open) =
                    self.pending_checkpoint.as_mut().filter(|open| open.barrier.checkpoint == *id)
                {
                    open.acknowledged.insert(*task);
                }
            }
            Event::Suspended => (self.suspended, self.all_finished) = (true, false),
            Event::Resumed => {
                self.suspended = false;
                self.not_before = self.now + self.config.interval_ms.unwrap_or(0);
            }
            Event::Adopted => (self.suspended, self.not_before) = (false, self.now),
            Event::AllFinished => self.all_finished = true,
            Event::Restoring => {
                self.pending_checkpoint.iter_mut().for_each(|open| open.last_progress_at = self.now)
            }
            Event::Tick
            | Event::Reconfigured(_)
            | Event::Requested(_)
            | Event::Written(_)
            | Event::WriteFailed(..) => {}
        }
        for effect in self.coordinator.step(event.clone(), self.now) {
            self.log.push(format!("    {effect:?}"));
            self.apply_effect(effect, &event)?;
        }
        if self.pending_checkpoint.is_none() && self.triggering_request.is_some() {
            return Err("who asked for a checkpoint is answered when it ends".into());
        }
        if self.pending_checkpoint.is_none() && !self.suspended && !self.waiting.is_empty() {
            return Err("what a user asks for waits for nothing".into());
        }
        match &self.pending_checkpoint {
            Some(open) if !open.writing && self.now - open.last_progress_at >= self.config.timeout_ms => {
                Err("a checkpoint outlives its timeout".into())
            }
            Some(open) if !open.writing && self.suspended => {
                Err(format!("checkpoint {} waits for a task that failed", open.barrier.checkpoint))
            }
            _ => Ok(()),
        }
    }

    fn apply_effect(&mut self, effect: Effect, cause: &Event) -> Result<(), String> {
        let must = |holds: bool, what: &str| if holds { Ok(()) } else { Err(what.to_owned()) };
        let is_response = matches!(effect, Effect::Answered(..));
        must(!self.ended || is_response, "nothing comes after the final checkpoint or the job's failure")?;
        match effect {
            Effect::Trigger(barrier) => {
                must(self.pending_checkpoint.is_none(), "one checkpoint at a time")?;
                must(!self.suspended, "nothing is triggered while a region restarts")?;
                must(barrier.checkpoint > self.last_id, "ids increase")?;
                let is_final = barrier.kind == BarrierKind::Final;
                let next_request = self.waiting.values().next();
                let is_next = next_request
                    .is_some_and(|r| (r.kind, &r.savepoint) == (barrier.kind, &barrier.savepoint));
                self.triggering_request =
                    if is_next && !is_final { next_request.map(|request| request.id) } else { None };
                must(
                    is_final || next_request.is_none() || is_next,
                    "what a user asks for comes first, and in order",
                )?;
                must(
                    is_final == self.all_finished,
                    "the final checkpoint comes when all tasks have finished",
                )?;
                let revision = barrier.config.revision("rules").unwrap_or(0);
                must(revision == self.revision, "a barrier brings the newest configuration")?;
                let changed = revision != self.checkpointed_revision && self.now >= self.change_not_before;
                must(
                    match barrier.kind {
                        BarrierKind::Checkpoint => is_next || self.now >= self.not_before,
                        BarrierKind::Reconfigure => changed,
                        BarrierKind::Final => true,
                        BarrierKind::Savepoint | BarrierKind::Stop { .. } | BarrierKind::Rescale => is_next,
                    },
                    "the interval, the pause and the cause are kept",
                )?;
                self.change_not_before = self.now + RECONFIGURE_DEBOUNCE_MS;
                self.last_id = barrier.checkpoint;
                let started = self.now;
                let acknowledged = BTreeSet::new();
                self.pending_checkpoint = Some(PendingCheckpoint {
                    barrier,
                    started,
                    last_progress_at: started,
                    acknowledged,
                    writing: false,
                });
                Ok(())
            }
            Effect::Write(id) => {
                let open = self
                    .pending_checkpoint
                    .as_mut()
                    .filter(|open| open.barrier.checkpoint == id && !open.writing);
                let open = open.ok_or("only the checkpoint in flight is written, and once")?;
                must(self.tasks.is_subset(&open.acknowledged), "every task acknowledges before the write")?;
                open.writing = true;
                Ok(())
            }
            Effect::Completed(barrier) => {
                let open = self.pending_checkpoint.take().ok_or("only the checkpoint in flight completes")?;
                must(open.barrier == barrier, "the checkpoint that completes is the one in flight")?;
                if barrier.kind == BarrierKind::Savepoint {
                    must(self.pointer != Some(barrier.checkpoint), "nothing restarts from a savepoint")?;
                    self.pause_after_savepoint();
                    return Ok(());
                }
                must(self.pointer == Some(barrier.checkpoint), "commits follow the durable pointer")?;
                let last = self.completed.last().map_or(0, |last| last.checkpoint);
                must(barrier.checkpoint > last, "completed ids increase")?;
                let revision = barrier.config.revision("rules").unwrap_or(0);
                must(revision >= self.checkpointed_revision, "revisions never go back")?;
                self.checkpointed_revision = revision;
                self.change_not_before = self
                    .change_not_before
                    .max(self.now + self.config.min_pause_ms.min(RECONFIGURE_DEBOUNCE_MS));
                self.ended = barrier.kind.ends_job();
                self.suspended |= barrier.kind == BarrierKind::Rescale;
                self.completed.push(barrier);
                self.failures_in_a_row = 0;
                self.start_min_pause(open.started);
                Ok(())
            }
            Effect::Aborted(id, reason) => {
                let open = self.pending_checkpoint.take().filter(|open| open.barrier.checkpoint == id);
                let open = open.ok_or("only the checkpoint in flight is given up")?;
                must(self.pointer != Some(id), "what the pointer names is not given up")?;
                if *cause == Event::Suspended {
                    return must(!open.writing, "what is being written outlives a failing task");
                }
                let timed_out = self.now - open.last_progress_at >= self.config.timeout_ms && !open.writing;
                let failed = matches!(cause, Event::WriteFailed(..));
                must(timed_out || failed, &format!("given up without a cause: {reason}"))?;
                if open.barrier.savepoint.is_some() {
                    self.pause_after_savepoint();
                    return Ok(());
                }
                self.failures_in_a_row += 1;
                self.change_not_before = self.now + RECONFIGURE_RETRY_DELAY_MS;
                self.start_min_pause(open.started);
                Ok(())
            }
            Effect::Answered(request, answer) => {
                must(self.waiting.remove(&request).is_some(), "who asked is answered once")?;
                let was_triggered = self.triggering_request.take_if(|id| *id == request).is_some();
                must(
                    !was_triggered || self.pending_checkpoint.is_none(),
                    "the tasks must be notified before the requester",
                )?;
                must(
                    was_triggered == (answer.is_ok() || !self.was_rejected(request, &answer)),
                    "an answer has its reason",
                )
            }
            Effect::TooManyFailed(_) => {
                let too_many = self.failures_in_a_row > self.config.tolerable_failures;
                (self.suspended, self.all_finished, self.failures_in_a_row) = (true, false, 0);
                must(too_many, "tasks start anew only after more failures than are tolerable")
            }
        }
    }

    /// Returns whether a request was rejected before its checkpoint began.
    fn was_rejected(&self, request: RequestId, answer: &Result<CheckpointId, TriggerError>) -> bool {
        let Err(reason) = answer.clone().map_err(String::from) else { return false };
        let full = self.waiting.range(..request).count() >= MAX_REQUESTS && reason.contains("retry later");
        full || reason.contains("the job has finished")
    }

    fn pause_after_savepoint(&mut self) {
        self.not_before = self.not_before.max(self.now + self.config.min_pause_ms);
    }

    fn start_min_pause(&mut self, started: Timestamp) {
        let interval = self.config.interval_ms.unwrap_or(0);
        self.not_before = (started + interval).max(self.now + self.config.min_pause_ms);
    }

    /// Runs without faults, and checks that the job ends with a final checkpoint.
    fn run_to_completion(&mut self) -> Result<(), String> {
        for _ in 0..10 {
            if self.ended {
                return Ok(());
            }
            if self.is_writing() {
                self.end_write(true)?;
            } else if self.suspended {
                self.step(Event::Resumed)?;
            } else if !self.all_finished {
                self.step(Event::AllFinished)?;
            } else {
                for task in self.tasks.clone() {
                    self.step(Event::Acknowledged(self.last_id, task))?;
                }
            }
        }
        Err("the job does not come to its end".into())
    }
}

fn snapshot(revision: u64) -> Arc<ConfigSnapshot> {
    let document = ConfigDocument { revision, data: serde_json::Value::Null };
    Arc::new((revision > 0).then(|| ("rules".to_owned(), document)).into_iter().collect())
}

/// Runs without faults, and checks that a configuration change is checkpointed within the retry delay.
fn checkpoint_config_change(world: &mut World) -> Result<(), String> {
    for _ in 0..12 {
        if world.checkpointed_revision == world.revision || world.ended || world.all_finished {
            return Ok(());
        }
        if world.is_writing() {
            world.end_write(true)?;
        } else if world.suspended {
            world.step(Event::Resumed)?;
        } else if world.pending_checkpoint.is_some() {
            for task in world.tasks.clone() {
                world.step(Event::Acknowledged(world.last_id, task))?;
            }
        } else {
            let due = world.coordinator.next_tick().ok_or("a change waits for nothing")?;
            if due > world.now + RECONFIGURE_RETRY_DELAY_MS {
                return Err("a change waits too long".into());
            }
            world.advance_to_next_tick()?;
        }
    }
    Err("a change does not come into force".into())
}

fn run(seed: u64) -> World {
    let mut random = Random64(seed);
    let mut world = World::new(&mut random);
    let mut outcome = (0..STEPS).try_for_each(|_| world.inject_random_event(&mut random));
    outcome = outcome.and_then(|()| checkpoint_config_change(&mut world));
    outcome = outcome.and_then(|()| world.run_to_completion());
    // Events after the end of the job must have no effect.
    outcome = outcome.and_then(|()| (0..20).try_for_each(|_| world.inject_random_event(&mut random)));
    if let Err(broken) = outcome {
        let log = world.log[world.log.len().saturating_sub(40)..].join("\n");
        panic!("STREAMKEEPER_SEED={seed}: {broken}\n{:?}\n{log}", world.config);
    }
    world
}

#[test]
fn checkpoint_invariants_hold_for_any_event_order() {
    if let Some(seed) = std::env::var("STREAMKEEPER_SEED").ok().and_then(|seed| seed.parse().ok()) {
        run(seed);
        return;
    }
    let seed_count = streamkeeper_test_rounds::count(500, 5_000);
    let worlds: Vec<World> = (0..seed_count).map(run).collect();
    // Check coverage: the random events must reach both outcomes and all exceptional paths.
    let count = |what: &str| worlds.iter().filter(|w| w.log.iter().any(|line| line.contains(what))).count();
    for what in [
        "Completed",
        "kind: Final",
        "WriteFailed",
        "Suspended",
        "it timed out",
        "TooManyFailed",
        "a task failed",
        "kind: Reconfigure",
        "kind: Savepoint",
        "kind: Rescale",
        "kind: Stop",
        "Answered",
        "the job has finished",
    ] {
        assert!(count(what) > seed_count as usize / 50, "{what}: {}", count(what));
    }
}
