//! A simulated TaskManager: the real [`LeaderLink`], with models of its main thread, executor and tasks. A slot's
//! tasks are modelled as one unit: a reader and its downstream sink.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use streamkeeper_dataflow::OperatorError;
use streamkeeper_dataflow::api::sink::Committer;
use streamkeeper_dataflow::api::source::Assignment;
use streamkeeper_dataflow::base::ids::TaskId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_dataflow::executor::order::{
    Deployment, Inventory, Order, Report, TaskInventory, TaskState, Worker,
};
use streamkeeper_dataflow::job::master::stepped::{ModelState, write_model_state};
use streamkeeper_dataflow::job::master_snapshot::MasterSnapshot;
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

use super::job::{NumberRange, SINK, SOURCE, SimulatedJob, Transaction, version_of};
use super::storages::Storages;
use super::supervision::versions::start_failure;
use crate::jobmanager::view::metrics::busy_time_index;
use crate::rpc::message::{Command, FromLeader, FromTaskManager, OpenJob, Registration, TaskProgress};
use crate::taskmanager::link::{Effect, Event, LeaderLink};

/// A slot's snapshot: each state with its name.
type Snapshot = Vec<(String, ModelState)>;

/// Number of slots per TaskManager.
pub(super) const SLOTS: usize = 2;

/// A command to a slot's tasks. Commands are delivered in order.
enum SlotCommand {
    /// Triggers a checkpoint. The flag marks a rescale's barrier.
    Trigger(u64, bool),
    Assign(Assignment),
    Completed(u64),
}

/// The tasks of one slot.
#[derive(Default)]
struct Slot {
    attempt: u32,
    cancelled: bool,
    exited: bool,
    wants_split: bool,
    no_more_splits: bool,
    /// The checkpoint after whose barrier the slot is paused.
    paused_at: Option<u64>,
    assigned_ranges: Vec<(String, NumberRange)>,
    /// The ids of the assigned splits, keyed by the last checkpoint that was triggered before the assignment.
    splits: BTreeMap<u64, Vec<String>>,
    triggered_checkpoint: u64,
    mailbox: VecDeque<SlotCommand>,
    numbers: Vec<u64>,
    pending: BTreeMap<u64, Transaction>,
}

impl Slot {
    /// Records a split assignment, as an executor does.
    fn assign(&mut self, assignment: Assignment) {
        self.wants_split = false;
        if let Assignment::Split(split) = &assignment {
            self.splits.entry(self.triggered_checkpoint).or_default().push(split.id.clone());
        }
        self.mailbox.push_back(SlotCommand::Assign(assignment));
    }

    /// Removes and returns the transactions to commit when a checkpoint completes.
    fn take_due_transactions(&mut self, checkpoint: u64) -> Vec<Vec<u8>> {
        let later = self.pending.split_off(&(checkpoint + 1));
        let due = std::mem::replace(&mut self.pending, later);
        due.values().map(|transaction| serde_json::to_vec(transaction).expect("JSON")).collect()
    }
}

/// A job's executor on this TaskManager.
struct Executor {
    open: OpenJob,
    /// The version of the deployed tasks.
    version: u32,
    /// The connection attempt on which the inventory was sent. Reports are sent on that connection.
    inventory_attempt: u64,
    master_snapshot: Option<Box<MasterSnapshot>>,
    slots: BTreeMap<usize, Slot>,
    /// By checkpoint, the snapshots of the slots that have passed the barrier; `None` once they are written.
    snapshots: BTreeMap<u64, Option<BTreeMap<usize, Snapshot>>>,
    closed_checkpoint: u64,
    highest_checkpoint: u64,
    completed_checkpoint: u64,
}

/// A simulated TaskManager.
pub(super) struct TaskManager {
    pub(super) me: Worker,
    pub(super) link: LeaderLink,
    /// The pending connection attempt, and the leader's address.
    pub(super) connecting: Option<(u64, String)>,
    /// The attempt numbers of the connections that the TaskManager is closing.
    pub(super) closing_attempts: Vec<u64>,
    /// Outgoing messages, each with its connection attempt.
    pub(super) outbox: Vec<(u64, FromTaskManager)>,
    /// Whether the TaskManager shuts down once the leader has released it.
    pub(super) is_leaving: bool,
    pub(super) is_released: bool,
    /// Whether all tasks deployed to this TaskManager fail.
    pub(super) is_broken: bool,
    executors: BTreeMap<JobId, Executor>,
    job: SimulatedJob,
    storages: Storages,
}

fn tasks(slot: usize, attempt: u32) -> [TaskId; 2] {
    [0, 1].map(|vertex| TaskId { vertex, subtask: slot, attempt })
}

impl TaskManager {
    pub(super) fn new(id: String, job: SimulatedJob, storages: Storages, now: u64) -> Self {
        Self {
            me: Worker { id, exchange_address: String::new() },
            link: LeaderLink::new(Duration::from_secs(3600), now),
            connecting: None,
            closing_attempts: Vec::new(),
            outbox: Vec::new(),
            is_leaving: false,
            is_released: false,
            is_broken: false,
            executors: BTreeMap::new(),
            job,
            storages,
        }
    }

    pub(super) fn step(&mut self, event: Event, now: u64) {
        for effect in self.link.step(event, now) {
            match effect {
                Effect::Connect { attempt, address } => self.connecting = Some((attempt, address)),
                Effect::Disconnect(attempt) => self.closing_attempts.push(attempt),
                Effect::Register => self.register(),
                Effect::LeaderLost => {
                    for executor in self.executors.values_mut() {
                        executor.closed_checkpoint =
                            executor.closed_checkpoint.max(executor.highest_checkpoint);
                        let closed = executor.closed_checkpoint;
                        executor.snapshots.retain(|id, pending| *id > closed || pending.is_none());
                        executor.slots.values_mut().for_each(|slot| slot.paused_at = None);
                    }
                }
                Effect::Pause(_) => {}
            }
        }
    }

    fn register(&mut self) {
        let attempt = self.link.attempt();
        let jobs = self.executors.keys().copied().collect();
        let registration = Registration { worker: self.me.clone(), slots: SLOTS, jobs };
        self.outbox.push((attempt, FromTaskManager::Register(registration)));
        if self.is_leaving {
            self.leave();
        }
        for job in Vec::from_iter(self.executors.keys().copied()) {
            self.send_inventory(job, attempt, 0);
        }
    }

    /// Simulates SIGTERM.
    pub(super) fn leave(&mut self) {
        self.is_leaving = true;
        self.outbox.push((self.link.attempt(), FromTaskManager::Leaving));
    }

    /// Builds a load report in which `busy_subtasks` have always been fully busy, and all other subtasks
    /// idle.
    pub(super) fn load_report(&self, busy_subtasks: &[usize], now: i64) -> [FromTaskManager; 2] {
        let tasks =
            self.executors.iter().map(|(job, executor)| (*job, executor.progress(busy_subtasks, now)));
        let tasks = Vec::from_iter(tasks);
        let load_permille = tasks.iter().map(|(_, progress)| 1000 * progress.len() as u64).sum();
        let process = ProcessStatus { cores: 2, load_permille, ..ProcessStatus::default() };
        [FromTaskManager::Process(process, now), FromTaskManager::Tasks(tasks.into_iter().collect())]
    }

    fn send_inventory(&mut self, job: JobId, attempt: u64, request: u64) {
        let Some(executor) = self.executors.get_mut(&job) else {
            return self.outbox.push((attempt, FromTaskManager::Inventory(job, request, None)));
        };
        executor.inventory_attempt = attempt;
        if let Some(snapshot) = executor.master_snapshot.clone() {
            self.outbox.push((attempt, FromTaskManager::MasterSnapshot(job, snapshot)));
        }
        let inventory = executor.inventory(executor.open.fingerprint);
        self.outbox.push((attempt, FromTaskManager::Inventory(job, request, Some(inventory))));
    }

    fn report(&mut self, job: JobId, report: Report) {
        if let Some(executor) = self.executors.get(&job) {
            self.outbox.push((executor.inventory_attempt, FromTaskManager::Report(job, report)));
        }
    }

    /// Handles a message on the connection of `attempt`.
    pub(super) fn on_message(&mut self, attempt: u64, message: FromLeader) {
        if !self.link.accepts_command(attempt, message.epoch) {
            return;
        }
        match message.command {
            Command::Heartbeat
            | Command::ProbeStorage(..)
            | Command::ProbeEndpoints(..)
            | Command::AbandonConnections(_)
            | Command::RequestHandover
            | Command::StorageShared(_)
            | Command::Survey
            | Command::GrantLease(_)
            | Command::ConfirmLeader(_)
            | Command::ProbePeer(_) => {}
            Command::Release => self.is_released = true,
            Command::Open(open) => match self.executors.get_mut(&open.job) {
                Some(executor) if executor.open == *open => {}
                // A rescale ends the tasks of the previous plan.
                Some(executor) => (executor.open, executor.slots) = (*open, BTreeMap::new()),
                None => drop(self.executors.insert(open.job, Executor::new(*open, attempt))),
            },
            Command::Order(job, order) => {
                let is_open = self.executors.contains_key(&job);
                assert!(is_open || !matches!(order, Order::Deploy(_)), "tasks of a job that is not open");
                self.on_order(job, order);
            }
            Command::KeepMasterSnapshot(job, snapshot) => {
                if let Some(executor) = self.executors.get_mut(&job) {
                    executor.master_snapshot = Some(snapshot);
                }
            }
            Command::Close(job) => drop(self.executors.remove(&job)),
            // The simulation never sends these.
            Command::ReadLog(..) | Command::FetchResults(..) => {}
            Command::TakeInventory(job, request) => self.send_inventory(job, attempt, request),
        }
    }

    fn on_order(&mut self, job: JobId, order: Order) {
        let Some(executor) = self.executors.get_mut(&job) else { return };
        match order {
            Order::Deploy(deployment) => {
                let spec = serde_json::from_str(&executor.open.spec).expect("a spec");
                executor.version = version_of(&spec);
                executor.deploy(&self.me, deployment);
                let running: Vec<TaskId> = executor
                    .slots
                    .iter()
                    .flat_map(|(slot_index, slot)| tasks(*slot_index, slot.attempt))
                    .collect();
                let host_failure = self.is_broken.then(|| OperatorError::recoverable("a mount is missing"));
                let failure = host_failure.or_else(|| start_failure(&spec));
                executor.slots.values_mut().for_each(|slot| slot.exited |= failure.is_some());
                for task in running {
                    let report = match &failure {
                        Some(failure) => Report::Exited(task, Some(failure.clone())),
                        None => Report::Running(task),
                    };
                    self.report(job, report);
                }
            }
            Order::Cancel(attempts) => {
                let last = attempts.get(&0).copied();
                for slot in executor.slots.values_mut().filter(|slot| Some(slot.attempt) <= last) {
                    slot.cancelled = true;
                }
            }
            Order::Trigger(barrier) => {
                executor.highest_checkpoint = executor.highest_checkpoint.max(barrier.checkpoint);
                for slot in executor.slots.values_mut().filter(|slot| !slot.exited) {
                    slot.triggered_checkpoint = slot.triggered_checkpoint.max(barrier.checkpoint);
                    let pauses = barrier.kind == BarrierKind::Rescale;
                    slot.mailbox.push_back(SlotCommand::Trigger(barrier.checkpoint, pauses));
                }
            }
            Order::Assign(task, assignment) => {
                let slot = executor.slots.get_mut(&task.subtask);
                if let Some(slot) = slot.filter(|slot| slot.attempt == task.attempt) {
                    slot.assign(assignment);
                }
            }
            Order::Completed(checkpoint) => {
                for slot in executor.slots.values_mut().filter(|slot| !slot.exited) {
                    slot.splits = slot.splits.split_off(&checkpoint);
                    // As in a real executor, only the checkpoint's participants are notified.
                    if executor.snapshots.contains_key(&checkpoint) {
                        slot.mailbox.push_back(SlotCommand::Completed(checkpoint));
                    }
                }
                executor.complete(checkpoint);
            }
            Order::Aborted(checkpoint) => {
                executor.highest_checkpoint = executor.highest_checkpoint.max(checkpoint);
                executor.closed_checkpoint = executor.closed_checkpoint.max(checkpoint);
                executor.snapshots.retain(|id, _| *id > checkpoint);
                let completed = executor.completed_checkpoint;
                for slot in executor.slots.values_mut() {
                    slot.paused_at.take_if(|paused_at| *paused_at > completed);
                }
            }
            Order::Resume(_) | Order::Adopt(_) => {
                executor.slots.values_mut().for_each(|slot| slot.paused_at = None)
            }
            // `Order::Kept` announces a completed savepoint. It needs no handling here: the simulation takes
            // no savepoints, so an `Order::Aborted` always follows it.
            Order::LimitWatermark(..)
            | Order::Kept(_)
            | Order::AdvanceFences
            | Order::PrepareCheckpoint
            | Order::WorkerRegistered
            | Order::Standby(_)
            | Order::Exit => {}
        }
    }

    /// The number of slots with tasks. It can exceed [`SLOTS`], because some jobs take none.
    pub(super) fn slot_count(&self) -> usize {
        self.executors.values().map(|executor| executor.slots.len()).sum()
    }

    /// The job and the index of the slot at `position`, modulo their number, unless its tasks have exited.
    fn running_slot(&self, position: usize) -> Option<(JobId, usize)> {
        let slots = self.executors.iter();
        let mut slots = slots.flat_map(|(job, executor)| executor.slots.iter().map(move |slot| (*job, slot)));
        let (job, (slot_index, slot)) = slots.nth(position.checked_rem(self.slot_count())?)?;
        (!slot.exited).then_some((job, *slot_index))
    }

    /// Fails the tasks of one slot with an error that no restart recovers from.
    pub(super) fn fail_job(&mut self, position: usize) {
        if let Some((job, slot_index)) = self.running_slot(position) {
            self.job.ledger.lock().trace(|| format!("a task of job {job} fails for good"));
            self.exit_slot(job, slot_index, Some(OperatorError::fatal("a row is malformed")));
        }
    }

    fn exit_slot(&mut self, job: JobId, slot_index: usize, failure: Option<OperatorError>) {
        let executor = self.executors.get_mut(&job).expect("an open job");
        let slot = executor.slots.get_mut(&slot_index).expect("a deployed slot");
        slot.exited = true;
        for task in tasks(slot_index, slot.attempt) {
            self.report(job, Report::Exited(task, failure.clone()));
        }
    }

    /// Steps one slot: it handles a command, reads, or stops if it was cancelled.
    pub(super) fn step_slot(&mut self, position: usize, action: usize) {
        let Some((job, slot_index)) = self.running_slot(position) else { return };
        let executor = self.executors.get_mut(&job).expect("an open job");
        let slot = executor.slots.get_mut(&slot_index).expect("a deployed slot");
        let version = executor.version;
        let attempt = slot.attempt;
        match action {
            0 if slot.cancelled => self.exit_slot(job, slot_index, None),
            _ if version < self.job.ledger.lock().first_responsive_version => {}
            0 | 1 => match slot.mailbox.pop_front() {
                Some(SlotCommand::Trigger(checkpoint, pauses)) => {
                    self.pass_barrier(job, slot_index, checkpoint, pauses)
                }
                Some(SlotCommand::Assign(Assignment::Split(split))) => {
                    slot.assigned_ranges.push((split.id.clone(), NumberRange::from_split(&split)));
                }
                Some(SlotCommand::Assign(Assignment::NoMoreSplits)) => slot.no_more_splits = true,
                Some(SlotCommand::Completed(checkpoint)) => {
                    let due = slot.take_due_transactions(checkpoint);
                    let sink = SimulatedJob { version, ..self.job.clone() };
                    if let Err(error) = sink.commit(&due) {
                        self.exit_slot(job, slot_index, Some(error));
                    }
                }
                None => {}
            },
            _ if slot.paused_at.is_some() => {}
            _ => match slot.assigned_ranges.last_mut() {
                Some((_, range)) => {
                    slot.numbers.push(range.next);
                    self.job.ledger.lock().emitted_count += 1;
                    range.next += 1;
                    if range.next == range.end {
                        slot.assigned_ranges.pop();
                    }
                }
                None if slot.wants_split || slot.no_more_splits || !slot.mailbox.is_empty() => {}
                None => {
                    slot.wants_split = true;
                    self.report(job, Report::RequestSplit(tasks(slot_index, attempt)[0]));
                }
            },
        }
    }

    fn pass_barrier(&mut self, job: JobId, slot_index: usize, checkpoint: u64, pauses: bool) {
        let Some(executor) = self.executors.get_mut(&job) else { return };
        let Some(slot) = executor.slots.get_mut(&slot_index) else { return };
        executor.highest_checkpoint = executor.highest_checkpoint.max(checkpoint);

        let attempt = slot.attempt;
        let numbers = std::mem::take(&mut slot.numbers);
        let id = format!("{job}-{checkpoint}-{slot_index}-{attempt}");
        slot.pending.insert(checkpoint, Transaction { id, job, subtask: slot_index, attempt, numbers });

        let splits = slot
            .assigned_ranges
            .iter()
            .map(|(id, range)| (SOURCE.to_owned(), ModelState::Split(range.split(id))));
        let committables = slot.pending.values().map(|transaction| {
            let bytes = serde_json::to_vec(transaction).expect("JSON");
            (SINK.to_owned(), ModelState::Committable(bytes))
        });
        let state = splits.chain(committables).collect();

        if checkpoint <= executor.closed_checkpoint {
            return;
        }

        slot.paused_at = pauses.then_some(checkpoint);
        let pending = executor.snapshots.entry(checkpoint).or_insert_with(|| Some(BTreeMap::new()));
        let Some(passed) = pending else { return };
        passed.insert(slot_index, state);
        if !executor.slots.iter().all(|(slot_index, slot)| slot.exited || passed.contains_key(slot_index)) {
            return;
        }

        let passed = pending.take().unwrap_or_default();
        let tasks = passed
            .keys()
            .flat_map(|slot_index| tasks(*slot_index, executor.slots[slot_index].attempt))
            .collect();
        let states = passed.into_values().flatten().collect();
        let storage = self.storages.of(&executor.open.chain_id);
        let report = match write_model_state(&storage, checkpoint, &self.me.id, states) {
            Ok(entries) => {
                Report::Snapshot { checkpoint, tasks, state: entries.into(), status: Default::default() }
            }
            Err(error) => Report::SnapshotFailed { checkpoint, reason: error.to_string() },
        };
        self.report(job, report);
    }
}

impl Executor {
    fn new(open: OpenJob, inventory_attempt: u64) -> Self {
        Self {
            open,
            version: 0,
            inventory_attempt,
            master_snapshot: None,
            slots: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            closed_checkpoint: 0,
            highest_checkpoint: 0,
            completed_checkpoint: 0,
        }
    }

    fn complete(&mut self, checkpoint: u64) {
        self.highest_checkpoint = self.highest_checkpoint.max(checkpoint);
        self.completed_checkpoint = self.completed_checkpoint.max(checkpoint);
        self.closed_checkpoint = self.closed_checkpoint.max(checkpoint);
        self.snapshots.retain(|id, _| *id > checkpoint);
    }

    fn deploy(&mut self, me: &Worker, deployment: Deployment) {
        if let Some(restored) = deployment.restore {
            self.complete(restored);
        }
        let attempt = deployment.vertices[&0];
        self.slots.retain(|_, slot| slot.attempt >= attempt);
        for (slot_index, _) in deployment.slots.iter().enumerate().filter(|(_, worker)| worker.id == me.id) {
            let triggered = deployment.restore.unwrap_or(0);
            let mut slot = Slot { attempt, triggered_checkpoint: triggered, ..Slot::default() };
            for (_, assignment) in deployment.splits.iter().filter(|(to, _)| *to == (0, slot_index)) {
                slot.assign(assignment.clone());
            }
            self.slots.insert(slot_index, slot);
        }
    }

    fn progress(&self, busy_subtasks: &[usize], now: i64) -> Vec<TaskProgress> {
        let busy =
            self.slots.iter().filter(|(slot_index, slot)| busy_subtasks.contains(slot_index) && !slot.exited);
        let progress = |(slot_index, slot): (&usize, &Slot)| TaskProgress {
            task: tasks(*slot_index, slot.attempt)[0],
            metrics: vec![now; busy_time_index() + 1],
            call: None,
            hot_key: None,
            own: Vec::new(),
            source: Default::default(),
        };
        busy.map(progress).collect()
    }

    fn inventory(&self, fingerprint: u64) -> Inventory {
        let slot_tasks = |(slot_index, slot): (&usize, &Slot)| {
            let task = |task: TaskId| TaskInventory {
                task,
                state: if slot.exited { TaskState::Exited(None) } else { TaskState::Running },
                wants_split: slot.wants_split && task.vertex == 0,
                splits: if task.vertex == 0 {
                    slot.splits.values().flatten().cloned().collect()
                } else {
                    Default::default()
                },
                progress: None,
                standing: slot.paused_at,
            };
            tasks(*slot_index, slot.attempt).map(task)
        };
        Inventory {
            fingerprint,
            tasks: self.slots.iter().flat_map(slot_tasks).collect(),
            highest_checkpoint: self.highest_checkpoint,
            completed_checkpoint: self.completed_checkpoint,
            notices: Vec::new(),
        }
    }
}
