//! Runs a job through worker failures and master failovers. Each number is committed exactly once, and tasks
//! keep running during a master failover.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use arrow::buffer::Buffer;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::source::Source;
use streamkeeper_dataflow::base::error::PointerError;
use streamkeeper_dataflow::base::fencing::{Lease, Writer};
use streamkeeper_dataflow::base::ids::{TaskId, WorkerId};
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::base::time::SystemClock;
use streamkeeper_dataflow::checkpoint::import::import;
use streamkeeper_dataflow::checkpoint::storage::{CheckpointStorage, CheckpointStore, Pointer};
use streamkeeper_dataflow::data::element::{Barrier, BarrierKind};
use streamkeeper_dataflow::executor::order::{Deployment, Inventory, Order, Report, Worker};
use streamkeeper_dataflow::executor::{ExecutionPlan, ExecutorSetup, TaskExecutor, metrics_of};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_dataflow::job::workers::{Adoption, LeadershipLost, Workers};
use streamkeeper_dataflow::job::{JobHandle, JobStatus, MasterSetup, StartMode, start, start_master};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::transport::network::{ChannelId, FrameKind, FrameReceiver, FrameSender, Network};
use streamkeeper_test_rounds::Xorshift;

use crate::exactly_once::{Committed, Numbers, Setup, check, config, graph};

pub(crate) const RESTART_STRATEGY: RestartStrategy =
    RestartStrategy::FixedDelay { attempts: 1_000, delay_ms: 1 };

/// An in-process transport for frames between workers.
#[derive(Default)]
pub(crate) struct Frames {
    queues: Mutex<HashMap<ChannelId, Queue>>,
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<(FrameKind, Buffer)>,
    consumer: Option<Arc<Signal>>,
}

struct ChannelEndpoint(Arc<Frames>, ChannelId);

#[derive(Clone)]
pub(crate) struct InProcessNetwork(Arc<Frames>);

impl Network for InProcessNetwork {
    fn sender(&self, channel: ChannelId, _: &str, _: usize, _: Arc<Signal>) -> Box<dyn FrameSender> {
        Box::new(ChannelEndpoint(self.0.clone(), channel))
    }

    fn receiver(
        &self,
        channel: ChannelId,
        _: &str,
        _: usize,
        consumer: Arc<Signal>,
    ) -> Box<dyn FrameReceiver> {
        self.0.with_queue(channel, |queue| queue.consumer = Some(consumer));
        Box::new(ChannelEndpoint(self.0.clone(), channel))
    }
}

impl Frames {
    fn with_queue<T>(&self, channel: ChannelId, f: impl FnOnce(&mut Queue) -> T) -> T {
        f(self.queues.lock().expect("not poisoned").entry(channel).or_default())
    }
}

impl FrameSender for ChannelEndpoint {
    fn send(&mut self, kind: FrameKind, parts: Vec<Buffer>) -> OperatorResult<()> {
        let bytes: Vec<u8> = parts.iter().flat_map(|part| part.as_slice().to_vec()).collect();
        self.0.with_queue(self.1, |queue| {
            queue.frames.push_back((kind, Buffer::from(bytes)));
            queue.consumer.iter().for_each(|consumer| consumer.notify());
        });
        Ok(())
    }

    fn has_room(&self) -> bool {
        self.0.with_queue(self.1, |queue| queue.frames.len() < 50)
    }
}

impl FrameReceiver for ChannelEndpoint {
    fn receive(&mut self) -> OperatorResult<Option<(FrameKind, Buffer)>> {
        Ok(self.0.with_queue(self.1, |queue| queue.frames.pop_front()))
    }
}

/// A simulated cluster of workers and a leader.
pub(crate) struct Cluster {
    pub(crate) graph: Arc<JobGraph>,
    pub(crate) storage: Arc<CheckpointStorage>,
    pointer: Arc<dyn CheckpointStore>,
    chain_id: String,
    network: InProcessNetwork,
    pub(crate) shared: Arc<Shared>,
    reports: mpsc::Sender<ReportEnvelope>,
    started_workers: usize,
    pub(crate) term: u64,
}

/// The leader's simulated ZooKeeper data, and the reachable workers.
#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) executors: Mutex<BTreeMap<WorkerId, RunningWorker>>,
    pub(crate) slots: Mutex<Vec<Worker>>,
    pub(crate) attempts: Mutex<BTreeMap<usize, u32>>,
}

/// The connection to the workers for a master with this job graph.
struct WorkerConnections(Arc<Shared>, Arc<JobGraph>);

impl Workers for WorkerConnections {
    fn place(
        &mut self,
        slots: usize,
        current: &[Option<Worker>],
        attempts: &BTreeMap<usize, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        let executors = self.0.executors.lock().expect("not poisoned");
        let alive: Vec<Worker> = executors.values().map(|running| running.worker.clone()).collect();
        if alive.is_empty() {
            return Ok(None);
        }

        let live_worker_of =
            |slot: usize| current[slot].clone().filter(|worker| executors.contains_key(&worker.id));
        let placed: Vec<Worker> = (0..slots)
            .map(|slot| live_worker_of(slot).unwrap_or_else(|| alive[slot % alive.len()].clone()))
            .collect();

        self.0.slots.lock().expect("not poisoned").clone_from(&placed);
        self.0.attempts.lock().expect("not poisoned").clone_from(attempts);
        Ok(Some(placed))
    }

    fn send(&mut self, worker: &WorkerId, order: Order) {
        // Serialize the order, as the network transport does.
        let bytes = postcard::to_vec(&order).expect("an order can be sent");
        let order = postcard::from_bytes(&bytes).expect("the message is decoded");
        if let Some(running) = self.0.executors.lock().expect("not poisoned").get(worker) {
            if matches!(order, Order::Deploy(_)) {
                running.switch_plan(&self.1);
            }
            running.executor.order(order);
        }
    }
}

/// A report with its sender and the master's term. Reports for an earlier term are dropped.
pub(crate) type ReportEnvelope = (WorkerId, u64, Report);

/// Creates a reporter that serializes reports, as the network transport does.
fn serializing_reporter(
    worker: WorkerId,
    term: Arc<AtomicU64>,
    to: mpsc::Sender<ReportEnvelope>,
) -> Box<dyn FnMut(Report) + Send> {
    Box::new(move |report| {
        let bytes = postcard::to_vec(&report).expect("a report can be sent");
        let report = postcard::from_bytes(&bytes).expect("the message is decoded");
        // The send fails if the test run has ended.
        let _ = to.send((worker.clone(), term.load(Ordering::SeqCst), report));
    })
}

/// A worker, and the term of the master that it reports to.
pub(crate) struct RunningWorker {
    pub(crate) worker: Worker,
    pub(crate) executor: TaskExecutor,
    term: Arc<AtomicU64>,
    /// The fingerprint of the worker's job graph.
    plan_fingerprint: AtomicU64,
}

impl RunningWorker {
    /// Switches the worker to this job graph, unless it already runs that graph.
    pub(crate) fn switch_plan(&self, graph: &Arc<JobGraph>) {
        if self.plan_fingerprint.swap(graph.fingerprint(), Ordering::SeqCst) != graph.fingerprint() {
            self.executor.replan(ExecutionPlan {
                graph: graph.clone(),
                channel_capacity_bytes: 4096,
                buffer_timeout: Duration::from_millis(1),
                metrics: metrics_of(graph),
            });
        }
    }

    /// Returns the worker's inventory, and directs later reports to the master of `new_term`.
    pub(crate) fn hand_over(&self, new_term: u64) -> Inventory {
        let term = self.term.clone();
        let (reply, receiver) = mpsc::channel();
        self.executor.with_inventory(move |inventory| {
            term.store(new_term, Ordering::SeqCst);
            reply.send(inventory).expect("the receiver is alive");
        });
        receiver.recv().expect("a message arrives")
    }
}

impl Cluster {
    /// Starts a cluster with three workers.
    pub(crate) fn start(graph: JobGraph, reports: mpsc::Sender<ReportEnvelope>) -> Self {
        let chain_id = new_chain_id();
        let storage = Arc::new(CheckpointStorage::in_memory(&chain_id).expect("in-memory storage"));
        let mut cluster = Self {
            graph: Arc::new(graph),
            pointer: storage.clone(),
            storage,
            chain_id,
            network: InProcessNetwork(Arc::default()),
            shared: Arc::default(),
            reports,
            started_workers: 0,
            term: 0,
        };
        (0..3).for_each(|_| cluster.start_worker());
        cluster
    }

    pub(crate) fn start_worker(&mut self) {
        self.started_workers += 1;
        let id = format!("tm-{}", self.started_workers);
        let worker = Worker { id: id.clone(), exchange_address: format!("{id}:1") };
        let term = Arc::new(AtomicU64::new(self.term));
        let executor = TaskExecutor::start(ExecutorSetup {
            graph: self.graph.clone(),
            job: [7; 16],
            chain_id: self.chain_id.clone(),
            worker: worker.clone(),
            lease: Lease::permanent(),
            storage: self.storage.clone(),
            network: Some(Arc::new(self.network.clone())),
            channel_capacity_bytes: 4096,
            buffer_timeout: Duration::from_millis(1),
            cancellation: Default::default(),
            metrics: metrics_of(&self.graph),
            clock: Arc::new(SystemClock),
            epoch: None,
            reports: serializing_reporter(id.clone(), term.clone(), self.reports.clone()),
        });
        let executor = executor.expect("a thread");
        self.shared.executors.lock().expect("not poisoned").insert(
            id,
            RunningWorker {
                worker,
                executor,
                term,
                plan_fingerprint: AtomicU64::new(self.graph.fingerprint()),
            },
        );
    }

    pub(crate) fn start_leader(&self, begin: StartMode, committed: &Committed, setup: &Setup) -> JobHandle {
        let graph = Arc::new(graph(setup, committed));
        start_master(MasterSetup {
            metrics: metrics_of(&graph),
            workers: Box::new(WorkerConnections(self.shared.clone(), graph.clone())),
            graph,
            config: config(&self.chain_id, RESTART_STRATEGY),
            storage: self.storage.clone(),
            pointer: self.pointer.clone(),
            begin,
            on_status: Box::new(|_| {}),
        })
        .expect("the master starts")
    }

    pub(crate) fn inventories(&self) -> BTreeMap<WorkerId, Inventory> {
        let executors = self.shared.executors.lock().expect("not poisoned");
        executors.iter().map(|(id, running)| (id.clone(), running.hand_over(self.term))).collect()
    }

    pub(crate) fn adoption(&mut self) -> StartMode {
        self.term += 1;
        let pointer = self.storage.load().expect("the pointer is readable");
        let adoption = Adoption {
            slots: self.shared.slots.lock().expect("not poisoned").iter().cloned().map(Some).collect(),
            attempts: self.shared.attempts.lock().expect("not poisoned").clone(),
            inventories: self.inventories(),
        };
        StartMode::Adopt { retained: pointer.map(|p| p.retained).unwrap_or_default(), adoption }
    }
}

/// The kinds of faults that a run injects.
#[derive(Clone, Copy, PartialEq)]
enum Faults {
    Leaders,
    LeadersAndWorkers,
    /// Injects faults while savepoints are taken, until the job stops with one.
    UntilStopped,
}

/// Runs the job under faults. Returns how often tasks were restarted, and whether it has ended with a
/// savepoint.
fn run(seed: u64, faults: Faults) -> (u32, bool) {
    let mut random = Xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let committed = Committed::default();
    let setup = Setup {
        parallelism: (2, 3, 2),
        fuse: u64::MAX,
        panics: false,
        pause: Duration::from_micros(500),
        restart: RESTART_STRATEGY,
    };

    let (reports, inbox) = mpsc::channel();
    let mut cluster = Cluster::start(graph(&setup, &committed), reports);
    let mut job = cluster.start_leader(StartMode::Fresh, &committed, &setup);
    // Simulate a late exit report from a task of an earlier plan, which had more vertices.
    job.report(&"w0".to_owned(), Report::Exited(TaskId { vertex: 3, subtask: 0, attempt: 0 }, None));

    let savepoints = tempfile::tempdir().expect("temp dir");
    let mut taken = 0;
    let mut next_fault = Instant::now() + Duration::from_millis(random.below(30));
    let deadline = Instant::now() + Duration::from_secs(60);
    while !job.is_done() {
        assert!(Instant::now() < deadline, "seed {seed}: the job does not end");
        if let Ok((worker, term, report)) = inbox.recv_timeout(Duration::from_millis(1))
            && term == cluster.term
        {
            job.report(&worker, report);
        }

        if Instant::now() < next_fault {
            continue;
        }
        next_fault = Instant::now() + Duration::from_millis(10 + random.below(30));

        if faults == Faults::UntilStopped {
            taken += 1;
            let savepoint = savepoints.path().join(taken.to_string());
            let drain = random.below(2) == 0;
            job.trigger(
                match random.below(3) {
                    0 => Trigger::Stop { savepoint, drain },
                    _ => Trigger::Savepoint(savepoint),
                },
                Reply::new(|_| ()),
            );
            // Vary how far the savepoint progresses before the fault.
            next_fault = Instant::now() + Duration::from_millis(random.below(4));
            while Instant::now() < next_fault {
                if let Ok((worker, term, report)) = inbox.recv_timeout(Duration::from_millis(1))
                    && term == cluster.term
                {
                    job.report(&worker, report);
                }
            }
            next_fault = Instant::now() + Duration::from_millis(5 + random.below(20));
        }

        if faults != Faults::Leaders && random.below(2) == 0 {
            let executors = &cluster.shared.executors;
            let victim = {
                let mut executors = executors.lock().expect("not poisoned");
                let at = random.below(executors.len() as u64) as usize;
                let id = executors.keys().nth(at).cloned().expect("a worker is running");
                executors.remove(&id).map(|running| (id, running.executor))
            };
            let (id, executor) = victim.expect("the worker exists");
            // Report the loss before closing the executor, because a lost worker may keep running for a
            // while.
            job.worker_lost(&id);
            executor.close();
            cluster.start_worker();
            job.resources_changed();
        } else {
            job.abandon();
            let status = job.wait();
            if !matches!(status, Ok(JobStatus::Suspended)) {
                assert!(matches!(status, Ok(JobStatus::Finished)), "seed {seed}: {status:?}");
                let stopped = finish(&cluster, savepoints.path(), &committed, &setup);
                return (attempts(&cluster), stopped);
            }
            for running in cluster.shared.executors.lock().expect("not poisoned").values() {
                running.executor.leader_lost();
            }
            let start_mode = cluster.adoption();
            job = cluster.start_leader(start_mode, &committed, &setup);
        }
    }

    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished, "seed {seed}");
    let stopped = finish(&cluster, savepoints.path(), &committed, &setup);
    (attempts(&cluster), stopped)
}

/// If the job stopped with a savepoint, resumes it to the end. Checks that each number was committed once.
fn finish(cluster: &Cluster, savepoints: &std::path::Path, committed: &Committed, setup: &Setup) -> bool {
    let last =
        cluster.storage.load().expect("the pointer is readable").and_then(|p| p.retained.last().copied());
    let last = cluster
        .storage
        .manifest(last.expect("the job has completed a checkpoint"))
        .expect("the manifest is readable");
    if last.kind != BarrierKind::Final {
        let state = last.states.first().expect("the checkpoint has state").object.clone();
        let path = std::path::Path::new(&state).parent().expect("a savepoint");
        assert!(path.starts_with(savepoints), "{state}");
        let chain_id = new_chain_id();
        let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
        let checkpoint = import(&storage, &chain_id, path, false).expect("the import succeeds");
        let restored = storage.read(checkpoint).expect("the data is readable");
        let config = config(&chain_id, RestartStrategy::None);
        let job = start(graph(setup, committed), config, storage, Some(restored)).expect("the job starts");
        assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished);
    }
    check(committed);
    last.kind != BarrierKind::Final
}

pub(crate) fn attempts(cluster: &Cluster) -> u32 {
    cluster.shared.attempts.lock().expect("not poisoned").values().copied().max().unwrap_or(0)
}

/// Starts a single worker, and returns it with its report channel.
pub(crate) fn start_single_worker(graph: &Arc<JobGraph>) -> (TaskExecutor, mpsc::Receiver<Report>, Worker) {
    let chain_id = new_chain_id();
    let (reports, inbox) = mpsc::channel();
    let worker = Worker { id: "tm".into(), exchange_address: String::new() };
    let executor = TaskExecutor::start(ExecutorSetup {
        graph: graph.clone(),
        job: [7; 16],
        lease: Lease::permanent(),
        storage: Arc::new(CheckpointStorage::in_memory(&chain_id).expect("in-memory storage")),
        chain_id,
        worker: worker.clone(),
        network: None,
        channel_capacity_bytes: 4096,
        buffer_timeout: Duration::from_millis(1),
        cancellation: Default::default(),
        metrics: metrics_of(graph),
        clock: Arc::new(SystemClock),
        epoch: None,
        reports: Box::new(move |report| drop(reports.send(report))),
    });
    (executor.expect("a thread"), inbox, worker)
}

#[test]
fn task_does_not_commit_for_a_checkpoint_that_it_did_not_participate_in() {
    let committed = Committed::default();
    let setup = Setup {
        parallelism: (1, 1, 1),
        fuse: u64::MAX,
        panics: false,
        pause: Duration::from_micros(100),
        restart: RESTART_STRATEGY,
    };
    let graph = Arc::new(graph(&setup, &committed));
    let (executor, inbox, worker) = start_single_worker(&graph);

    let mut enumerator = Numbers { pause: setup.pause, work: Arc::default() }
        .enumerator(1, None)
        .expect("the enumerator is created");
    executor.order(Order::Deploy(Deployment {
        vertices: (0..3).map(|vertex| (vertex, 0)).collect(),
        writer: Writer::default(),
        oldest_attempt: 0,
        follows_lost_tasks: false,
        slots: vec![worker],
        restore: None,
        config: Arc::default(),
        splits: vec![((0, 0), enumerator.next_split(0))],
        limits: Vec::new(),
    }));

    let take_checkpoint = |checkpoint| {
        std::thread::sleep(Duration::from_millis(5));
        let kind = BarrierKind::Checkpoint;
        executor.order(Order::Trigger(Barrier {
            checkpoint,
            kind,
            config: Arc::default(),
            savepoint: None,
            builds_on: None,
        }));
        let taken =
            |report: Report| matches!(report, Report::Snapshot { checkpoint: id, .. } if id == checkpoint);
        while !taken(inbox.recv_timeout(Duration::from_secs(30)).expect("a report arrives")) {}
    };

    take_checkpoint(1);
    executor.order(Order::Aborted(1));

    // Only tasks on other workers took part in this checkpoint.
    executor.order(Order::Completed(2));
    take_checkpoint(3);
    assert!(committed.0.lock().expect("not poisoned").is_empty());

    executor.order(Order::Completed(3));
    take_checkpoint(4);
    assert!(!committed.0.lock().expect("not poisoned").is_empty());
    executor.close();
}

/// A checkpoint pointer whose writes fail intermittently.
struct FlakyPointer(Arc<CheckpointStorage>, AtomicU64);

impl CheckpointStore for FlakyPointer {
    fn load(&self) -> Result<Option<Pointer>, PointerError> {
        self.0.load()
    }

    fn publish(&self, pointer: &Pointer) -> Result<(), PointerError> {
        match self.1.fetch_add(1, Ordering::SeqCst) % 5 {
            2 => Err("no space left".into()),
            _ => self.0.publish(pointer),
        }
    }
}

#[test]
fn tasks_restart_when_checkpoint_failures_exceed_the_limit() {
    let committed = Committed::default();
    let setup = Setup {
        parallelism: (2, 3, 2),
        fuse: u64::MAX,
        panics: false,
        pause: Duration::from_micros(500),
        restart: RESTART_STRATEGY,
    };

    let (reports, inbox) = mpsc::channel();
    let mut cluster = Cluster::start(graph(&setup, &committed), reports);
    cluster.pointer = Arc::new(FlakyPointer(cluster.storage.clone(), AtomicU64::new(0)));
    let job = cluster.start_leader(StartMode::Fresh, &committed, &setup);

    let deadline = Instant::now() + Duration::from_secs(60);
    while !job.is_done() {
        assert!(Instant::now() < deadline, "the job does not end");
        if let Ok((worker, _, report)) = inbox.recv_timeout(Duration::from_millis(1)) {
            job.report(&worker, report);
        }
    }

    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished);
    check(&committed);
    assert!(attempts(&cluster) > 0);
}

#[test]
fn tasks_keep_running_when_their_master_is_replaced() {
    for seed in streamkeeper_test_rounds::seeds(2, 8) {
        assert_eq!(run(seed, Faults::Leaders), (0, false), "seed {seed}: no task may restart");
    }
}

#[test]
fn output_is_exactly_once_under_worker_and_master_failures() {
    let mut restarts = 0;
    for seed in 100..112 {
        restarts += run(seed, Faults::LeadersAndWorkers).0;
        if restarts > 5 && !streamkeeper_test_rounds::is_long() {
            break;
        }
    }
    assert!(restarts > 5, "lost workers caused only {restarts} restarts");
}

#[test]
fn stop_with_savepoint_succeeds_under_worker_and_master_failures() {
    let enough = streamkeeper_test_rounds::count(5, 16) as usize;
    let stopped = (200..216).filter(|seed| run(*seed, Faults::UntilStopped).1).take(enough).count();
    assert!(stopped > 4, "only {stopped} runs stopped with a savepoint");
}
