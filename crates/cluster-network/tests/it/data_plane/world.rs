//! The seeded scheduler. In each round the runnable actors (tasks, message queues and I/O loops) take a few
//! steps in a random order. Slow actors skip most rounds. When no actor is runnable, the clock jumps to the
//! next deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::error::TriggerError;
use streamkeeper_dataflow::base::ids::{CheckpointId, TaskId};
use streamkeeper_dataflow::base::monotonic;
use streamkeeper_dataflow::base::time::{Clock, ManualClock};
use streamkeeper_dataflow::executor::order::{Order, Report};
use streamkeeper_dataflow::executor::stepped::SteppedTask;
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_test_rounds::Random;

use super::cluster::{Cluster, Message, cancel_all};
use super::probe::{INJECTED, Ledger, graph};
use super::scenario::{Fault, IdleTable, POSITION_ADVANCE_MS, Scenario};

/// After this many rounds, steps take no simulated time. Otherwise a short timeout could abort the last
/// checkpoint forever.
const TIMED_ROUNDS: usize = 1_500;

/// A job counts as hung if all its tasks sleep for this many time units without progress. No source or
/// operator pauses for that long.
const MAX_SLEEP_TIME_UNITS: i64 = 2_000;

/// The hang timeout for a job with slow operators, one call of which can take this long.
const MAX_SLOW_SLEEP_MS: i64 = 120_000;

/// A job counts as livelocked if it runs for this many rounds without progress.
const MAX_ROUNDS_WITHOUT_PROGRESS: usize = 200_000;

/// A materialized table has stored all its rows this long after its start, or after a fault.
const SETTLING_TIME_MS: i64 = 60_000;

/// Event counts of one simulation run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) steps: u64,
    pub(crate) checkpoints: u64,
    pub(crate) unaligned_checkpoints: u64,
    pub(crate) aborts: u64,
    pub(crate) failures: u64,
    pub(crate) rescales: u64,
    pub(crate) leader_changes: u64,
    pub(crate) cancellations: u64,
    /// How often the watermarks were checked while all sources were idle.
    pub(crate) idle_checks: u64,
}

#[derive(Clone, Copy)]
enum Actor {
    Task(usize),
    Orders(usize),
    Messages(usize),
    Io(usize, usize),
}

pub(crate) struct World {
    scenario: Scenario,
    random: Random,
    ledger: Ledger,
    cluster: Cluster,
    /// The tasks, each with a slowdown factor N: the task runs in one out of N rounds.
    tasks: Vec<(SteppedTask, usize)>,
    /// For each task that is still busy with a slow step, the simulated time at which the step ends. Other
    /// tasks run meanwhile.
    busy_until_ms: BTreeMap<TaskId, i64>,
    epoch: Instant,
    clock: Arc<ManualClock>,
    round: usize,
    /// The round in which the next leader is elected.
    failover_round: Option<usize>,
    /// Receives the outcome of the checkpoint that a pending rescale has triggered.
    rescale: Option<mpsc::Receiver<Result<CheckpointId, TriggerError>>>,
    verified_checkpoints: BTreeSet<CheckpointId>,
    last_checkpoint_ms: i64,
    last_fault_ms: i64,
    /// Whether the job has finished or was cancelled, so that its tasks must exit.
    is_ending: bool,
    summary: Summary,
}

impl World {
    pub(crate) fn new(scenario: Scenario, seed: u64) -> Self {
        let epoch = Instant::now();
        let clock = Arc::new(ManualClock::new(0));
        let ledger = Ledger::default();
        monotonic::simulate(Some(epoch));
        Self {
            cluster: Cluster::start(&scenario, graph(&scenario, &ledger), clock.clone()),
            scenario,
            random: Random(!seed),
            ledger,
            tasks: Vec::new(),
            busy_until_ms: BTreeMap::new(),
            epoch,
            clock,
            round: 0,
            failover_round: None,
            rescale: None,
            verified_checkpoints: BTreeSet::new(),
            last_checkpoint_ms: 0,
            last_fault_ms: 0,
            is_ending: false,
            summary: Summary::default(),
        }
    }

    /// Runs the job to its end. Returns the first violated invariant as the error.
    pub(crate) fn run(mut self) -> Result<Summary, String> {
        let mut progress = 0;
        let mut progress_round = 0;
        let mut slept_ms = 0;
        loop {
            if !self.is_ending {
                self.inject_faults();
            }
            let was_busy = self.step_round()?;
            let now_progress = self.ledger.entries().progress_count;
            if now_progress > progress {
                (progress, progress_round, slept_ms) = (now_progress, self.round, 0);
            }
            if was_busy && self.round - progress_round > MAX_ROUNDS_WITHOUT_PROGRESS {
                return Err(self.describe_hang("spins"));
            } else if was_busy {
                self.advance_by_step_time();
            } else if self.is_ending && self.tasks.is_empty() {
                self.summary.aborts = self.cluster.control.get().aborted.len() as u64;
                return Ok(self.summary);
            } else {
                let ms = self.time_to_next_deadline().ok_or_else(|| self.describe_hang("hangs"))?;
                let silence_left_ms = self.scenario.earliest_end_ms - self.clock.now_ms();
                if silence_left_ms <= 0 {
                    slept_ms += ms;
                } else if ms >= silence_left_ms {
                    self.ledger.check_idle_watermarks(&self.scenario)?;
                    self.summary.idle_checks += 1;
                    if let Some(table) = self.scenario.table {
                        self.check_idle_table(table)?;
                        return Ok(self.summary);
                    }
                }

                let is_slow = !self.scenario.costs.is_empty();
                let max_sleep_ms = if is_slow {
                    MAX_SLOW_SLEEP_MS
                } else {
                    MAX_SLEEP_TIME_UNITS * self.scenario.time_unit_ms
                };
                if slept_ms > max_sleep_ms {
                    return Err(self.describe_hang("hangs"));
                }
                self.advance_clock(ms);
            }
        }
    }

    /// Checks that the latest checkpoint has all rows, and that an idle table has taken only necessary checkpoints.
    fn check_idle_table(&self, table: IdleTable) -> Result<(), String> {
        let last = self.verified_checkpoints.last().ok_or("the table has no checkpoint")?;
        self.ledger.check_sources_complete(&self.scenario, *last)?;

        let max_delay_ms = 300_000 + SETTLING_TIME_MS;
        let (earliest_ms, latest_ms) = match table {
            IdleTable::Unchanged => (0, 0),
            IdleTable::PositionAdvances => (POSITION_ADVANCE_MS, POSITION_ADVANCE_MS + max_delay_ms),
        };
        let expected = earliest_ms..=latest_ms.max(self.last_fault_ms + SETTLING_TIME_MS);
        if !expected.contains(&self.last_checkpoint_ms) {
            return Err(format!(
                "{table:?}: the last checkpoint is at {} ms, not in {expected:?}",
                self.last_checkpoint_ms
            ));
        }
        Ok(())
    }

    /// Describes a hang. The simulation continues for a while, because the stall detector may report the wait
    /// cycle.
    fn describe_hang(&mut self, symptom: &str) -> String {
        let hang = format!("the job {symptom} in round {} with {} tasks left", self.round, self.tasks.len());
        for _ in 0..45 {
            self.advance_clock(1_000);
            if let Err(cycle) = (0..20).try_for_each(|_| self.step_round().map(drop)) {
                return format!("{hang}; {cycle}");
            }
        }
        hang
    }

    /// Runs one round of the simulation. Returns whether any work was done.
    fn step_round(&mut self) -> Result<bool, String> {
        self.round += 1;
        Ok(self.step_control_plane()? | self.step_actors()?)
    }

    fn advance_clock(&mut self, ms: i64) {
        let now_ms = self.clock.now_ms() + ms;
        self.clock.set(now_ms);
        self.busy_until_ms.retain(|_, until_ms| *until_ms > now_ms);
        monotonic::simulate(Some(self.epoch + Duration::from_millis(now_ms as u64)));
    }

    /// Advances the clock by the duration of a step. An occasional long pause makes buffer debloating shrink
    /// the channels to one batch.
    fn advance_by_step_time(&mut self) {
        if self.round < TIMED_ROUNDS {
            let pauses = self.scenario.costs.is_empty() && self.random.one_in(200);
            let ms = if pauses { 300 } else { self.random.below(2) as i64 };
            self.advance_clock(ms);
        }
    }

    fn time_to_next_deadline(&self) -> Option<i64> {
        let waiting = self.tasks.iter().filter(|(task, _)| !self.busy_until_ms.contains_key(&task.id()));
        let tasks = waiting.filter_map(|(task, _)| task.deadline());
        let executors = self.cluster.processes.iter().filter_map(|process| process.executor.deadline());
        let deadlines = tasks.chain(executors).map(|at| (at - self.epoch).as_millis() as i64);
        let master = self.cluster.master.as_ref().and_then(|(_, master)| master.next_tick());
        let next_ms = deadlines.chain(master).chain(self.busy_until_ms.values().copied()).min()?;
        Some((next_ms - self.clock.now_ms()).max(1))
    }

    fn inject_faults(&mut self) {
        let due = self.scenario.faults.iter().filter(|(round, _)| *round == self.round);
        for fault in due.map(|(_, fault)| *fault).collect::<Vec<_>>() {
            self.last_fault_ms = self.clock.now_ms();
            match (fault, &self.cluster.master) {
                (Fault::TaskFailure, _) => self.ledger.entries().fails_next = true,
                (Fault::ConnectionLoss, _) if self.cluster.connections.is_empty() => {}
                (Fault::ConnectionLoss, _) => {
                    let connection = self.random.below(self.cluster.connections.len());
                    self.cluster.reconnect(connection);
                }
                (_, None) => {}
                (Fault::Checkpoint, Some((job, _))) => job.trigger(Trigger::Checkpoint, Reply::new(|_| ())),
                (Fault::Rescale, Some(_)) if self.rescale.is_some() => {}
                (Fault::Rescale, Some((job, _))) => {
                    let (reply, response) = mpsc::channel();
                    job.trigger(Trigger::Rescale, Reply::new(move |outcome| drop(reply.send(outcome))));
                    self.rescale = Some(response);
                }
                (Fault::LeaderChange, Some(_)) => self.lose_leader(),
                (Fault::Cancel, Some(_)) => {
                    self.summary.cancellations += 1;
                    self.end_job(&cancel_all(&self.cluster.graph));
                }
            }
        }
    }

    /// Simulates a leader failure: orders in flight are lost, and the tasks run without a master for a while.
    fn lose_leader(&mut self) {
        self.summary.leader_changes += 1;
        (self.cluster.master, self.rescale) = (None, None);
        self.cluster.control.get().orders.iter_mut().for_each(|orders| orders.clear());
        self.cluster.processes.iter().for_each(|process| process.handle.leader_lost());
        self.failover_round = Some(self.round + self.random.below(30));
    }

    fn end_job(&mut self, order: &Order) {
        (self.cluster.master, self.rescale, self.is_ending) = (None, None, true);
        self.cluster.broadcast(order);
    }

    /// Runs the master and the executors, and checks what the master has decided. Returns whether there was work.
    fn step_control_plane(&mut self) -> Result<bool, String> {
        if self.failover_round.take_if(|round| *round <= self.round).is_some() {
            self.cluster.fail_over(false);
        }
        if let Some(outcome) = self.rescale.as_ref().and_then(|response| response.try_recv().ok()) {
            self.rescale = None;
            if outcome.is_ok() {
                self.summary.rescales += 1;
                self.scenario.rescale(&mut self.random);
                self.cluster.graph = Arc::new(graph(&self.scenario, &self.ledger));
                self.cluster.fail_over(self.random.one_in(2));
            }
        }
        let mut was_busy = self.failover_round.is_some() | self.step_master()?;
        for process in &mut self.cluster.processes {
            // Limit the executor's steps, so that some of its work is left for the next round.
            for _ in 0..self.random.pick(&[1, 8, 1_000]) {
                if !process.executor.step() {
                    break;
                }
                was_busy = true;
            }
            let deployed = process.executor.take_tasks();
            self.tasks.extend(deployed.map(|task| (task, self.random.pick(&[1, 1, 1, 1, 2, 3, 12]))));
        }
        Ok(was_busy)
    }

    fn step_master(&mut self) -> Result<bool, String> {
        let Some((_, master)) = &mut self.cluster.master else { return Ok(false) };
        let mut was_busy = master.has_chore();
        if self.random.one_in(2) {
            master.do_chore();
        }
        while master.step() {
            was_busy = true;
        }
        if master.next_tick().is_some_and(|due| due <= self.clock.steady_ms()) {
            master.tick();
            was_busy = true;
        }

        if let Some(failure) = master.failure() {
            return Err(format!("the job fails: {failure}"));
        }

        let is_finished = master.is_finished();
        let mut control = self.cluster.control.get();
        if let Some(reason) = &control.restart_reason {
            return Err(format!("the master restarts the job: {reason}"));
        }
        let completed = std::mem::take(&mut control.completed);
        drop(control);

        for checkpoint in completed {
            if self.verified_checkpoints.insert(checkpoint) {
                self.check_checkpoint(checkpoint)?;
            }
        }

        if is_finished {
            let last = self.verified_checkpoints.last().ok_or("the job finishes without a checkpoint")?;
            self.ledger.check_consistent_cut(&self.scenario, *last)?;
            self.ledger.check_sources_complete(&self.scenario, *last)?;
            self.end_job(&Order::Exit);
        }
        Ok(was_busy || is_finished)
    }

    fn check_checkpoint(&mut self, checkpoint: CheckpointId) -> Result<(), String> {
        self.summary.checkpoints += 1;
        self.last_checkpoint_ms = self.clock.now_ms();
        let (triggered_ms, is_unaligned) =
            self.cluster.checkpoint_info(checkpoint).ok_or("a completed checkpoint has no manifest")?;
        let latency_ms = self.clock.now_ms() - triggered_ms.max(self.ledger.entries().slowdown_end_ms);
        if self.scenario.max_barrier_latency_ms().is_some_and(|max_ms| latency_ms > max_ms) {
            return Err(format!("checkpoint {checkpoint} has a barrier latency of {latency_ms} ms"));
        }

        self.summary.unaligned_checkpoints += u64::from(is_unaligned);
        if is_unaligned { Ok(()) } else { self.ledger.check_consistent_cut(&self.scenario, checkpoint) }
    }

    fn is_runnable(&mut self, task: usize) -> bool {
        let task = &mut self.tasks[task].0;
        !self.busy_until_ms.contains_key(&task.id()) && task.is_runnable()
    }

    /// Runs one step of a task. A slow operator advances the clock only for its own task.
    fn step_task(&mut self, task: usize) -> bool {
        let started_at = monotonic::now();
        let has_stepped = self.is_runnable(task) && self.tasks[task].0.step();
        let elapsed_ms = (monotonic::now() - started_at).as_millis() as i64;
        if elapsed_ms > 0 {
            self.busy_until_ms.insert(self.tasks[task].0.id(), self.clock.now_ms() + elapsed_ms);
            monotonic::simulate(Some(started_at));
        }
        has_stepped
    }

    /// Returns whether any actor was runnable.
    fn step_actors(&mut self) -> Result<bool, String> {
        let mut runnable = self.runnable_actors();
        self.random.shuffle(&mut runnable);
        for actor in &runnable {
            let slowness = if let Actor::Task(task) = actor { self.tasks[*task].1 } else { 2 };
            if self.random.one_in(slowness) {
                for _ in 0..self.random.pick(&[1, 1, 3, 10, 40]) {
                    if !self.step(*actor)? {
                        break;
                    }
                    self.summary.steps += 1;
                }
            }
        }
        self.tasks.retain(|(task, _)| !task.has_exited());
        Ok(!runnable.is_empty())
    }

    fn runnable_actors(&mut self) -> Vec<Actor> {
        let mut actors: Vec<Actor> =
            (0..self.tasks.len()).filter(|task| self.is_runnable(*task)).map(Actor::Task).collect();
        let control = self.cluster.control.get();
        for worker in 0..control.orders.len() {
            actors.extend((!control.orders[worker].is_empty()).then_some(Actor::Orders(worker)));
            actors.extend((!control.messages[worker].is_empty()).then_some(Actor::Messages(worker)));
        }
        for (connection, (_, loops)) in self.cluster.connections.iter().enumerate() {
            let woken = (0..loops.len()).filter(|index| loops[*index].is_runnable());
            actors.extend(woken.map(|index| Actor::Io(connection, index)));
        }
        actors
    }

    /// Returns whether the actor took a step.
    fn step(&mut self, actor: Actor) -> Result<bool, String> {
        match actor {
            Actor::Task(task) => Ok(self.step_task(task)),
            Actor::Orders(worker) => Ok(self.cluster.deliver_order(worker)),
            Actor::Messages(worker) => self.deliver_message(worker),
            Actor::Io(connection, index) => {
                let io = &mut self.cluster.connections[connection].1[index];
                if !io.is_runnable() {
                    return Ok(false);
                }
                io.step().map(|()| true)
            }
        }
    }

    fn deliver_message(&mut self, worker: usize) -> Result<bool, String> {
        let Some(message) = self.cluster.control.get().messages[worker].pop_front() else { return Ok(false) };
        if let Message::Report(Report::Exited(task, Some(failure))) = &message {
            if !failure.to_string().contains(INJECTED) {
                return Err(format!("{task:?} fails: {failure}"));
            }
            self.summary.failures += 1;
        }
        match (&self.cluster.master, message) {
            (Some((job, _)), Message::Report(report)) => job.report(&worker.to_string(), report),
            (Some((job, _)), Message::Blocked(blocked)) => job.report_blocked(&worker.to_string(), blocked),
            (Some((job, _)), Message::Idle(since)) => job.report_idle(&worker.to_string(), since),
            (None, _) => {}
        }
        Ok(true)
    }
}
