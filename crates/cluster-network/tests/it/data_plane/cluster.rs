//! The simulated processes of a job: a master, workers, and the queues and connections between them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;

use streamkeeper_cluster_network::in_process::{Endpoint, IoLoop, connect, disconnect};
use streamkeeper_dataflow::base::fencing::{Lease, Writer};
use streamkeeper_dataflow::base::ids::{CheckpointId, WorkerId};
use streamkeeper_dataflow::base::time::ManualClock;
use streamkeeper_dataflow::checkpoint::coordinator::CoordinatorConfig;
use streamkeeper_dataflow::checkpoint::storage::{CheckpointStorage, CheckpointStore};
use streamkeeper_dataflow::executor::order::{Inventory, Order, Report, Worker};
use streamkeeper_dataflow::executor::stepped::SteppedExecutor;
use streamkeeper_dataflow::executor::{ExecutionPlan, ExecutorSetup, TaskExecutor, metrics_of};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::master::stepped::SteppedMaster;
use streamkeeper_dataflow::job::workers::{Adoption, LeadershipLost, Workers};
use streamkeeper_dataflow::job::{JobConfig, JobHandle, MasterSetup, StartMode};
use streamkeeper_dataflow::monitoring::stall::BlockedTasks;
use streamkeeper_dataflow::restart::RestartStrategy;

use super::probe::INJECTED;
use super::scenario::Scenario;

const CHAIN_ID: &str = "0123456789abcdef0123456789abcdef";

/// A message from a worker to the job master.
pub(crate) enum Message {
    Report(Report),
    Blocked(BlockedTasks),
    Idle(Option<CheckpointId>),
}

/// The simulated control plane: messages in flight, and the job master's assignment and checkpoint decisions.
#[derive(Default)]
pub(crate) struct Control {
    /// The orders (job master commands) in flight to each worker, each with the job graph of the master that
    /// sent it.
    pub(crate) orders: Vec<VecDeque<(Order, Arc<JobGraph>)>>,
    /// The messages in flight from each worker to the job master.
    pub(crate) messages: Vec<VecDeque<Message>>,
    slots: Vec<Worker>,
    pub(crate) attempts: BTreeMap<usize, u32>,
    pub(crate) completed: BTreeSet<CheckpointId>,
    pub(crate) aborted: BTreeSet<CheckpointId>,
    /// Why the master restarted the job although no task had failed.
    pub(crate) restart_reason: Option<String>,
}

#[derive(Clone, Default)]
pub(crate) struct SharedControl(Arc<Mutex<Control>>);

impl SharedControl {
    pub(crate) fn get(&self) -> MutexGuard<'_, Control> {
        self.0.lock().expect("one thread")
    }
}

fn worker(index: usize) -> Worker {
    Worker { id: index.to_string(), exchange_address: index.to_string() }
}

/// An order that stops all tasks.
pub(crate) fn cancel_all(graph: &JobGraph) -> Order {
    Order::Cancel((0..graph.vertices.len()).map(|vertex| (vertex, u32::MAX)).collect())
}

struct MasterView {
    control: SharedControl,
    graph: Arc<JobGraph>,
}

impl Workers for MasterView {
    fn place(
        &mut self,
        slots: usize,
        current: &[Option<Worker>],
        attempts: &BTreeMap<usize, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        let mut control = self.control.get();
        let workers = control.orders.len();
        let place = |slot: usize| current[slot].clone().unwrap_or_else(|| worker(slot % workers));
        control.slots = (0..slots).map(place).collect();
        control.attempts.clone_from(attempts);

        // Like a real leader, stop the job's tasks on workers that no longer host any of its slots.
        for index in 0..workers {
            if !control.slots.contains(&worker(index)) {
                control.orders[index].push_back((cancel_all(&self.graph), self.graph.clone()));
            }
        }
        Ok(Some(control.slots.clone()))
    }

    fn send(&mut self, worker: &WorkerId, order: Order) {
        let mut control = self.control.get();
        match order {
            Order::Completed(checkpoint) => drop(control.completed.insert(checkpoint)),
            Order::Aborted(checkpoint) => drop(control.aborted.insert(checkpoint)),
            _ => {}
        }
        control.orders[worker.parse::<usize>().expect("an index")].push_back((order, self.graph.clone()));
    }

    fn restarts(&mut self, reason: &streamkeeper_dataflow::Error) {
        self.control.get().restart_reason = Some(reason.to_string());
    }
}

pub(crate) struct Process {
    pub(crate) handle: TaskExecutor,
    pub(crate) executor: SteppedExecutor,
    endpoint: Arc<Endpoint>,
    /// The fingerprint of the job graph that the process runs.
    graph_fingerprint: u64,
}

pub(crate) struct Cluster {
    pub(crate) graph: Arc<JobGraph>,
    pub(crate) control: SharedControl,
    /// The job master; `None` during a leader change.
    pub(crate) master: Option<(JobHandle, SteppedMaster)>,
    pub(crate) processes: Vec<Process>,
    /// The connections, each with the indexes of its two workers.
    pub(crate) connections: Vec<((usize, usize), Vec<IoLoop>)>,
    socket_bytes: usize,
    config: JobConfig,
    storage: Arc<CheckpointStorage>,
    clock: Arc<ManualClock>,
}

impl Cluster {
    pub(crate) fn start(scenario: &Scenario, graph: JobGraph, clock: Arc<ManualClock>) -> Self {
        let interval_ms = scenario.checkpoint_interval.map(|units| units * scenario.time_unit_ms);
        let config = JobConfig {
            name: "simulated".into(),
            chain_id: CHAIN_ID.into(),
            writer: Writer::default(),
            checkpointing: CoordinatorConfig {
                interval_ms,
                early_interval_ms: None,
                timeout_ms: scenario.checkpoint_timeout * scenario.time_unit_ms,
                min_pause_ms: interval_ms.unwrap_or(0),
                tolerable_failures: u32::MAX,
            },
            num_retained: 1,
            incremental: false,
            restart: RestartStrategy::FixedDelay { attempts: u32::MAX, delay_ms: 3 },
            channel_capacity_bytes: scenario.channel_bytes,
            buffer_timeout: Duration::from_millis(scenario.buffer_timeout_ms),
            cancellation: Default::default(),
            config: Arc::default(),
            allow_non_restored_state: false,
        };
        let mut cluster = Self {
            graph: Arc::new(graph),
            control: SharedControl::default(),
            master: None,
            processes: Vec::new(),
            connections: Vec::new(),
            socket_bytes: scenario.socket_bytes,
            config,
            storage: Arc::new(CheckpointStorage::in_memory(CHAIN_ID).expect("a storage")),
            clock,
        };
        (0..scenario.workers).for_each(|index| cluster.start_process(index));
        cluster.start_master(StartMode::Fresh);
        cluster
    }

    fn start_process(&mut self, index: usize) {
        self.control.get().orders.push(VecDeque::new());
        self.control.get().messages.push(VecDeque::new());
        let endpoint = Arc::new(Endpoint::new(&worker(index).exchange_address));

        let control = self.control.clone();
        let send = move |message| control.get().messages[index].push_back(message);
        let send_report = send.clone();
        let (handle, executor) = SteppedExecutor::new(ExecutorSetup {
            graph: self.graph.clone(),
            job: [1; 16],
            chain_id: CHAIN_ID.into(),
            worker: worker(index),
            lease: Lease::permanent(),
            storage: self.storage.clone(),
            network: Some(endpoint.clone()),
            channel_capacity_bytes: self.config.channel_capacity_bytes,
            buffer_timeout: self.config.buffer_timeout,
            cancellation: self.config.cancellation,
            metrics: metrics_of(&self.graph),
            clock: self.clock.clone(),
            epoch: None,
            reports: Box::new(move |report| send_report(Message::Report(report))),
        });
        let send_idle = send.clone();
        handle.on_idle(move |since| send_idle(Message::Idle(since)));
        handle.on_blocked(move |blocked| send(Message::Blocked(blocked)));

        for (other, process) in self.processes.iter().enumerate() {
            self.connections.push(((other, index), connect(&process.endpoint, &endpoint, self.socket_bytes)));
        }
        self.processes.push(Process {
            handle,
            executor,
            endpoint,
            graph_fingerprint: self.graph.fingerprint(),
        });
    }

    fn start_master(&mut self, begin: StartMode) {
        let setup = MasterSetup {
            graph: self.graph.clone(),
            config: self.config.clone(),
            storage: self.storage.clone(),
            pointer: self.storage.clone(),
            begin,
            workers: Box::new(MasterView { control: self.control.clone(), graph: self.graph.clone() }),
            on_status: Box::new(|_| {}),
            metrics: metrics_of(&self.graph),
        };
        self.master = Some(SteppedMaster::start(setup, self.clock.clone()).expect("a valid job"));
    }

    /// Returns a completed checkpoint's trigger time, and whether it contains in-flight rows. Returns `None`
    /// if the checkpoint was deleted.
    pub(crate) fn checkpoint_info(&self, checkpoint: CheckpointId) -> Option<(i64, bool)> {
        let manifest = self.storage.manifest(checkpoint).ok()?;
        Some((manifest.timestamp_ms, manifest.states.iter().any(|entry| entry.uid == "$in-flight")))
    }

    /// Delivers a worker's next order. Returns whether there was one.
    pub(crate) fn deliver_order(&mut self, index: usize) -> bool {
        let Some((order, graph)) = self.control.get().orders[index].pop_front() else { return false };
        let process = &mut self.processes[index];
        if matches!(order, Order::Deploy(_)) && process.graph_fingerprint != graph.fingerprint() {
            process.graph_fingerprint = graph.fingerprint();
            process.handle.replan(ExecutionPlan {
                metrics: metrics_of(&graph),
                graph,
                channel_capacity_bytes: self.config.channel_capacity_bytes,
                buffer_timeout: self.config.buffer_timeout,
            });
        }
        process.handle.order(order);
        true
    }

    /// Sends an order to all workers, as a master does at the end of its job.
    pub(crate) fn broadcast(&self, order: &Order) {
        self.control
            .get()
            .orders
            .iter_mut()
            .for_each(|queue| queue.push_back((order.clone(), self.graph.clone())));
    }

    /// Breaks a connection, which drops all frames in flight, and then reconnects.
    pub(crate) fn reconnect(&mut self, connection: usize) {
        let ((a, b), loops) = &mut self.connections[connection];
        let a = &self.processes[*a].endpoint;
        let b = &self.processes[*b].endpoint;
        disconnect(a, b, INJECTED);
        *loops = connect(a, b, self.socket_bytes);
    }

    /// Simulates a leader change: starts a new job master that adopts the running tasks. With `moves_slots`,
    /// the first two slots swap their workers.
    pub(crate) fn fail_over(&mut self, moves_slots: bool) {
        self.master = None;
        let workers = 0..self.processes.len();
        let inventories = workers.map(|index| (worker(index).id, self.inventory(index))).collect();
        let (mut slots, attempts): (Vec<_>, _) = {
            let control = self.control.get();
            (control.slots.iter().cloned().map(Some).collect(), control.attempts.clone())
        };
        if moves_slots && slots.len() > 1 {
            slots.swap(0, 1);
        }
        let retained = self.storage.load().expect("a pointer").map(|pointer| pointer.retained);
        let adoption = Adoption { slots, attempts, inventories };
        self.start_master(StartMode::Adopt { retained: retained.unwrap_or_default(), adoption });
    }

    /// Returns the list of tasks that a worker runs, after delivering its pending orders. Discards its
    /// pending reports, which the list supersedes.
    fn inventory(&mut self, index: usize) -> Inventory {
        while self.deliver_order(index) {}
        let control = self.control.clone();
        let (reply, response) = mpsc::channel();
        let process = &mut self.processes[index];
        process.handle.with_inventory(move |inventory| {
            control.get().messages[index].clear();
            reply.send(inventory).expect("the caller should be waiting for the inventory");
        });
        while process.executor.step() {}
        response.try_recv().expect("an inventory")
    }
}
