//! Tests jobs on clusters whose JobManagers, TaskManagers and ZooKeeper server all run in this process.

mod catalog;
mod chaos;
pub(crate) mod numbers;
mod ownership;
mod rescale;
mod rpc_tls;
mod upgrade;
mod waiting;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use streamkeeper_cluster::jobmanager::view::ExecutionState;
use streamkeeper_cluster::jobmanager::view::JobView;
use streamkeeper_cluster::{
    Heartbeat, JobManager, JobManagerHandle, JobManagerOptions, TaskManager, TaskManagerOptions,
};
use streamkeeper_cluster_common::error::Error;
use streamkeeper_cluster_network::{NetworkEnvironment, NetworkSettings, TlsSettings};
use streamkeeper_cluster_scheduler::placement::options::PlacementOptions;
use streamkeeper_coordination::jobs::{JobState, SubmitOutcome};
use streamkeeper_coordination::layout::Layout;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_keeper::server::{AnyDisk, Keeper, ServerOptions, StorageOptions};
use streamkeeper_keeper_database::storage::sim::SimDisk;
use streamkeeper_zookeeper::{Options, block_on};
use tokio::runtime::{Builder, Runtime};

use self::numbers::{Numbers, TIMEOUT, TOTAL_NUMBERS, spec};

const JOB: JobId = JobId([7; 16]);

/// A ZooKeeper server, with the state and settings that a test cluster's processes share.
pub(crate) struct TestCluster {
    keeper: Option<Keeper>,
    address: SocketAddr,
    pub(crate) directory: tempfile::TempDir,
    pub(crate) numbers: Numbers,
    stabilization: Duration,
    grace: Duration,
}

/// Starts a ZooKeeper server at `address`, with its data in `directory`.
fn keeper(address: Option<SocketAddr>, directory: &Path) -> Keeper {
    start_keeper(address, StorageOptions::new(directory))
}

fn start_keeper(address: Option<SocketAddr>, storage: StorageOptions) -> Keeper {
    let mut options = ServerOptions::default();
    options.client_addresses = address.map_or(options.client_addresses, |address| vec![address]);
    options.core.tick_ms = 200;
    options.core.min_session_timeout_ms = 400;
    options.storage = Some(storage);
    Keeper::start(options).unwrap()
}

impl TestCluster {
    pub(crate) fn start() -> Self {
        Self::start_on(StorageOptions::new)
    }

    /// Starts a cluster. `storage` builds ZooKeeper's storage options from a directory.
    fn start_on(storage: impl FnOnce(PathBuf) -> StorageOptions) -> Self {
        // To see the log, set RUST_LOG and pass --nocapture.
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _ = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).try_init();
        let directory = tempfile::tempdir().unwrap();
        let keeper = start_keeper(None, storage(directory.path().join("zookeeper")));
        let address = keeper.client_address().unwrap();
        let stabilization = Duration::from_secs(60);
        let grace = Duration::from_secs(60);
        Self { keeper: Some(keeper), address, directory, numbers: Numbers::default(), stabilization, grace }
    }

    fn options(&self) -> Options {
        Options {
            session_timeout: Duration::from_secs(10),
            connection_timeout: Duration::from_secs(6),
            max_backoff: Duration::from_millis(200),
            ..Options::new(self.address.to_string())
        }
    }

    pub(crate) fn job_manager_options(&self, name: &str) -> JobManagerOptions {
        let checkpoints = self.directory.path().join("checkpoints");
        let mut options = JobManagerOptions::new(name, Layout::default(), self.options(), checkpoints);
        options.heartbeat = HEARTBEAT;
        options.stabilization = self.stabilization;
        options
    }

    /// It spreads each job, so that rows pass between TaskManagers.
    fn job_manager(&self, name: &str) -> JobManager {
        let placement = PlacementOptions { spreads_slots: true, ..PlacementOptions::default() };
        JobManager::start_with(self.job_manager_options(name), placement, Arc::new(self.numbers.clone()))
            .unwrap()
    }

    pub(crate) fn task_manager(&self, name: &str, slots: usize) -> TaskManager {
        self.task_manager_with(name, slots, None)
    }

    /// Starts a TaskManager with one slot and custom options.
    pub(crate) fn customized_task_manager(
        &self,
        name: &str,
        change: impl FnOnce(&mut TaskManagerOptions),
    ) -> TaskManager {
        let mut options = self.task_manager_options(name, 1, None);
        change(&mut options);
        TaskManager::start(options, Arc::new(self.numbers.clone())).unwrap()
    }

    /// Starts a TaskManager, optionally with TLS for RPC.
    fn task_manager_with(&self, name: &str, slots: usize, tls: Option<TlsSettings>) -> TaskManager {
        let options = self.task_manager_options(name, slots, tls);
        TaskManager::start(options, Arc::new(self.numbers.clone())).unwrap()
    }

    fn task_manager_options(&self, name: &str, slots: usize, tls: Option<TlsSettings>) -> TaskManagerOptions {
        let mut options = TaskManagerOptions::new(name, Layout::default(), self.options());
        let exchange = exchange();
        let address = exchange.address().to_owned();
        options.slots = slots;
        options.tls = tls;
        options.data_plane_grace = self.grace;
        options.heartbeat = HEARTBEAT;
        options.network = Some((Arc::new(exchange), address));
        options
    }
}

/// Starts a TaskManager's data exchange on a free port.
fn exchange() -> NetworkEnvironment {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap());
    let host = "127.0.0.1".to_owned();
    let connect_timeout = Duration::from_secs(30);
    let settings = NetworkSettings { bind_host: host.clone(), port: 0, host, connect_timeout, tls: None };
    RUNTIME.block_on(NetworkEnvironment::start(&settings)).unwrap()
}

const HEARTBEAT: Heartbeat =
    Heartbeat { interval: Duration::from_millis(100), timeout: Duration::from_secs(10) };

pub(crate) fn wait_for(what: &str, mut done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !done() {
        assert!(began.elapsed() < TIMEOUT, "{what}: not within {TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn job(handle: &JobManagerHandle) -> Option<JobView> {
    handle.job(JOB).unwrap()
}

fn wait_for_state(handle: &JobManagerHandle, state: JobState) -> JobView {
    wait_for(&format!("the job is {state}"), || job(handle).is_some_and(|job| job.state == state));
    job(handle).unwrap()
}

/// Waits until all tasks run, as the leader sees it.
fn wait_for_tasks(handle: &JobManagerHandle) -> JobView {
    let runs = |job: &JobView| {
        let subtasks: Vec<_> = job.vertices.iter().flat_map(|vertex| &vertex.subtasks).collect();
        job.state == JobState::Running
            && !subtasks.is_empty()
            && subtasks.iter().all(|subtask| subtask.state == ExecutionState::Running)
    };
    wait_for("all tasks run", || job(handle).is_some_and(|job| runs(&job)));
    job(handle).unwrap()
}

/// Attempt and TaskManager of each subtask of each vertex.
fn placement(job: &JobView) -> Vec<Vec<(u32, String)>> {
    let subtasks = |vertex: &streamkeeper_cluster::jobmanager::view::VertexView| {
        vertex.subtasks.iter().map(|subtask| (subtask.attempt, subtask.worker.clone())).collect()
    };
    job.vertices.iter().map(subtasks).collect()
}

/// Waits until another checkpoint completes.
fn wait_for_checkpoint(handle: &JobManagerHandle) {
    let latest = || job(handle).and_then(|job| job.checkpoints.last().copied()).unwrap_or(0);
    let before = latest();
    wait_for("a checkpoint", || latest() > before);
}

pub(crate) fn is_leader(handle: &JobManagerHandle) -> bool {
    handle.view().unwrap().is_leader
}

/// Releases the remaining input, waits for the job to finish, and verifies its output.
fn finish(cluster: &TestCluster, handle: &JobManagerHandle) -> JobView {
    cluster.numbers.allow(100 * TOTAL_NUMBERS);
    let job = wait_for_state(handle, JobState::Finished);
    cluster.numbers.assert_exactly_once();
    job
}

#[test]
fn a_job_runs_on_two_task_managers_and_finishes() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let handle = manager.handle();
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("a leader", || is_leader(&handle));

    assert_eq!(handle.submit(JOB, spec("numbers", 4)).unwrap(), SubmitOutcome::New);
    let running = wait_for_tasks(&handle);
    wait_for_checkpoint(&handle);

    for vertex in placement(&running) {
        for worker in &workers {
            assert_eq!(vertex.iter().filter(|(attempt, w)| *attempt == 0 && w == worker.id()).count(), 2);
        }
    }
    let view = handle.view().unwrap();
    assert_eq!(view.task_managers.iter().map(|t| (t.slots, t.free_slots)).collect::<Vec<_>>(), [(2, 0); 2]);
    assert_eq!(handle.submit(JOB, spec("numbers", 4)).unwrap(), SubmitOutcome::AlreadyThere);

    let ended = finish(&cluster, &handle);
    assert_eq!((ended.restarts, ended.error, ended.name.as_str()), (0, None, "numbers"));
    let again = handle.submit(JOB, spec("numbers", 4)).unwrap_err().to_string();
    assert!(again.contains("has ended: FINISHED"), "{again}");
    wait_for("free slots", || handle.view().unwrap().task_managers.iter().all(|t| t.free_slots == 2));
}

#[test]
fn invalid_job_is_rejected_and_valid_job_waits_for_slots() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let handle = manager.handle();
    wait_for("a leader", || is_leader(&handle));

    let refused = handle.submit(JOB, spec("wrong", 1)).unwrap_err();
    assert!(matches!(&refused, Error::InvalidJob { reason, .. } if reason.message.contains("no such table")));

    handle.submit(JOB, spec("numbers", 3)).unwrap();
    let _first = cluster.task_manager("a", 2);
    wait_for("a TaskManager", || handle.view().unwrap().task_managers.iter().any(|t| t.connected));
    let expected_problems = ["waiting for slots: 3 needed, 2 available".to_owned()];
    wait_for("the job to report its slot shortage", || job(&handle).unwrap().problems == expected_problems);
    assert_eq!(job(&handle).unwrap().state, JobState::Created);

    let _second = cluster.task_manager("b", 1);
    assert!(wait_for_tasks(&handle).problems.is_empty());
    finish(&cluster, &handle);
}

#[test]
fn a_job_that_is_canceled_stops_and_frees_its_slots() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let _worker = cluster.task_manager("a", 2);
    let handle = manager.handle();
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 2)).unwrap();
    wait_for_tasks(&handle);
    handle.cancel(JOB).unwrap();
    wait_for_state(&handle, JobState::Canceled);
    wait_for("free slots", || handle.view().unwrap().task_managers.iter().all(|t| t.free_slots == 2));
    assert!(handle.cancel(JOB).unwrap_err().to_string().contains("has ended"));
}

#[test]
fn tasks_of_a_lost_task_manager_restart_elsewhere() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let mut workers = vec![cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let handle = manager.handle();
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 4)).unwrap();
    wait_for_tasks(&handle);
    wait_for_checkpoint(&handle);

    let lost_worker = workers.remove(0);
    let id = lost_worker.id().to_owned();
    drop(lost_worker);
    let spare = cluster.task_manager("c", 2);
    cluster.numbers.allow(TOTAL_NUMBERS);

    wait_for("all tasks are elsewhere", || {
        let placed = placement(&job(&handle).unwrap());
        let elsewhere = |vertex: &Vec<(u32, String)>| {
            vertex.iter().all(|(attempt, worker)| *attempt > 0 && *worker != id)
                && vertex.iter().filter(|(_, worker)| worker == spare.id()).count() == 2
        };
        placed.iter().all(elsewhere)
    });

    let ended = finish(&cluster, &handle);
    assert!(ended.restarts > 0);
}

/// Runs a job, removes the leader, and asserts that another JobManager adopts the job unchanged.
fn assert_failover(remove_leader: impl FnOnce(JobManager) -> Option<JobManager>) {
    let cluster = TestCluster::start();
    let first = cluster.job_manager("first");
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    wait_for("a leader", || is_leader(&first.handle()));
    let second = cluster.job_manager("second");
    let handle = second.handle();

    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    first.handle().submit(JOB, spec("numbers", 4)).unwrap();
    let before = placement(&wait_for_tasks(&first.handle()));
    wait_for_checkpoint(&first.handle());
    wait_for("the standby knows of the job", || job(&handle).is_some());

    let former_leader = remove_leader(first);
    wait_for("the standby to lead", || is_leader(&handle));
    assert_eq!(placement(&wait_for_tasks(&handle)), before, "no task should restart");
    wait_for_checkpoint(&handle);

    let committed = cluster.numbers.committed();
    let read = cluster.numbers.read.load(Ordering::SeqCst);
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("the sources to keep reading", || cluster.numbers.read.load(Ordering::SeqCst) > read);
    wait_for("another commit", || cluster.numbers.committed() > committed);

    let ended = finish(&cluster, &handle);
    assert_eq!(ended.restarts, 0);
    if let Some(first) = former_leader {
        assert!(!is_leader(&first.handle()));
    }
}

#[test]
fn stopped_leader_is_replaced_without_restarting_tasks() {
    assert_failover(|leader| {
        leader.stop();
        None
    });
}

#[test]
fn dead_leader_is_deposed_before_its_session_expires_and_no_task_restarts() {
    assert_failover(|leader| {
        // Keep the session alive.
        let session = leader.zookeeper().clone();
        drop(leader);
        std::mem::forget(session);
        None
    });
}

#[test]
fn a_leader_that_has_lost_its_session_steps_down_and_no_task_restarts() {
    assert_failover(|leader| {
        block_on(leader.zookeeper().expire_session()).unwrap();
        Some(leader)
    });
}

#[test]
fn temporary_zookeeper_outage_restarts_nothing() {
    let mut cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let handle = manager.handle();
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 4)).unwrap();
    let before = placement(&wait_for_tasks(&handle));
    wait_for_checkpoint(&handle);

    drop(cluster.keeper.take());
    let read = cluster.numbers.read.load(Ordering::SeqCst);
    cluster.numbers.allow(TOTAL_NUMBERS / 6);
    wait_for("the sources to keep reading", || cluster.numbers.read.load(Ordering::SeqCst) > read);

    let directory = cluster.directory.path().join("zookeeper");
    cluster.keeper = Some(keeper(Some(cluster.address), &directory));
    wait_for_checkpoint(&handle);
    assert_eq!(placement(&wait_for_tasks(&handle)), before, "no task should restart");

    let ended = finish(&cluster, &handle);
    assert_eq!(ended.restarts, 0);
}

#[test]
fn broken_connections_restart_no_task() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let handle = manager.handle();
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 4)).unwrap();
    let before = placement(&wait_for_tasks(&handle));

    for _ in 0..5 {
        wait_for_checkpoint(&handle);
        manager.break_connections();
        cluster.numbers.allow(TOTAL_NUMBERS / 24);
    }

    wait_for_checkpoint(&handle);
    assert_eq!(placement(&wait_for_tasks(&handle)), before, "no task should restart");
    assert_eq!(finish(&cluster, &handle).restarts, 0);
}

#[test]
fn a_job_spreads_over_a_new_task_manager_at_a_checkpoint() {
    let mut cluster = TestCluster::start();
    cluster.stabilization = Duration::from_millis(50);
    let manager = cluster.job_manager("jm");
    let _first = cluster.task_manager("a", 4);
    let handle = manager.handle();
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 4)).unwrap();
    wait_for_tasks(&handle);
    wait_for_checkpoint(&handle);

    let second = cluster.task_manager("b", 4);
    wait_for("two slots have moved", || {
        let moved = |vertex: &Vec<(u32, String)>| {
            vertex.iter().all(|(attempt, _)| *attempt == 1)
                && vertex.iter().filter(|(_, worker)| worker == second.id()).count() == 2
        };
        placement(&wait_for_tasks(&handle)).iter().all(moved)
    });

    assert_eq!(finish(&cluster, &handle).restarts, 0, "a move is not a restart");
}

#[test]
fn small_jobs_rebalance_once_onto_a_new_task_manager() {
    let mut cluster = TestCluster::start();
    cluster.stabilization = Duration::from_millis(50);
    // On a slow machine, even these jobs use enough CPU for load balancing to move them.
    let placement_options = PlacementOptions { balances_load: false, ..PlacementOptions::default() };
    let options = cluster.job_manager_options("jm");
    let manager =
        JobManager::start_with(options, placement_options, Arc::new(cluster.numbers.clone())).unwrap();
    let _first = cluster.task_manager("a", 4);
    let handle = manager.handle();
    wait_for("a leader", || is_leader(&handle));

    let jobs = [1, 2, 3, 4].map(|n| JobId([n; 16]));
    for job in jobs {
        assert_eq!(handle.submit(job, spec("numbers", 1)).unwrap(), SubmitOutcome::New);
    }
    let views = || jobs.map(|job| handle.job(job).unwrap().unwrap());
    let all_run = || views().iter().all(|job| job.state == JobState::Running && !job.checkpoints.is_empty());
    wait_for("all jobs run", all_run);

    let second = cluster.task_manager("b", 4);
    let attempt = |job: JobView| placement(&job).iter().flatten().map(|(attempt, _)| *attempt).max();
    let moves = || views().into_iter().filter_map(attempt).sum::<u32>();
    let moved = || {
        views().iter().filter(|job| placement(job).iter().flatten().all(|(_, w)| w == second.id())).count()
    };
    wait_for("two jobs have moved", || moved() == 2 && moves() == 2);

    // A third TaskManager causes no move, because slot counts differ by at most one.
    let _third = cluster.task_manager("c", 1);
    std::thread::sleep(4 * cluster.stabilization);
    assert_eq!((moved(), moves()), (2, 2));
}

#[test]
fn sources_pause_without_leader_and_zookeeper_and_then_resume() {
    let mut cluster = TestCluster::start();
    cluster.grace = Duration::from_millis(300);
    let manager = cluster.job_manager("jm");
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let handle = manager.handle();
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 4)).unwrap();
    let before = placement(&wait_for_tasks(&handle));

    drop(cluster.keeper.take());
    drop((manager, handle));
    let read = || cluster.numbers.read.load(Ordering::SeqCst);
    wait_for("the sources pause", || {
        let before = read();
        cluster.numbers.allow(50);
        std::thread::sleep(Duration::from_millis(100));
        read() == before
    });

    let directory = cluster.directory.path().join("zookeeper");
    let paused_at = read();
    cluster.keeper = Some(keeper(Some(cluster.address), &directory));
    let manager = cluster.job_manager("next");
    let handle = manager.handle();
    wait_for("a leader", || is_leader(&handle));

    assert_eq!(placement(&wait_for_tasks(&handle)), before, "no task should restart");
    wait_for("the sources to resume", || read() > paused_at);
    finish(&cluster, &handle);
}

/// The number of ZooKeeper transactions so far, taken from the server's last zxid.
fn transaction_count(cluster: &TestCluster) -> i64 {
    cluster.keeper.as_ref().unwrap().core().ask(|core| core.last_proposed_zxid()).unwrap()
}

#[test]
fn zookeeper_writes_stay_within_their_budget() {
    let cluster = TestCluster::start();
    let first = cluster.job_manager("first");
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let handle = first.handle();
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("a leader and TaskManagers", || {
        let view = handle.view().unwrap();
        view.is_leader && view.task_managers.iter().filter(|t| t.connected).count() == 2
    });
    let second = cluster.job_manager("second");
    let latches = Layout::default().latches();
    wait_for("a standby", || block_on(first.zookeeper().children(&latches)).unwrap().0.len() == 2);

    let idle = transaction_count(&cluster);
    std::thread::sleep(5 * HEARTBEAT.interval);
    assert_eq!(transaction_count(&cluster) - idle, 0, "nothing happens");

    let mut rarely_checkpointed = spec("numbers", 4);
    rarely_checkpointed.configuration.insert("execution.checkpointing.interval".into(), "1 h".into());
    handle.submit(JOB, rarely_checkpointed).unwrap();
    wait_for_tasks(&handle);
    assert_eq!(
        transaction_count(&cluster) - idle,
        3,
        "from submission to running: the submission, the id of the checkpoint directory, the assignment"
    );

    let before = transaction_count(&cluster);
    // Stopping the JobManager also closes its ZooKeeper session.
    first.stop();
    wait_for("the standby to lead", || is_leader(&second.handle()));
    wait_for_tasks(&second.handle());
    finish(&cluster, &second.handle());
    // Five transactions: the session's close, the new leadership, the new leader's checkpoint, the final
    // checkpoint, and the result. Allow a sixth: if the old leader's exit is detected in two ways, the second
    // failover attempt fails but still consumes a zxid.
    let cost = transaction_count(&cluster) - before;
    assert!((5..=6).contains(&cost), "the failover and the end of the job took {cost} transactions");
}

#[test]
fn temporarily_full_zookeeper_disk_fails_no_job() {
    let disk = SimDisk::new();
    let cluster = TestCluster::start_on(|directory| StorageOptions {
        disk: AnyDisk(Arc::new(disk.clone())),
        ..StorageOptions::new(directory)
    });
    let manager = cluster.job_manager("jm");
    let mut workers = vec![cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let handle = manager.handle();

    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 2)).unwrap();
    let before = wait_for_tasks(&handle);
    wait_for_checkpoint(&handle);

    disk.set_room(Some(0));
    wait_for("the full disk to be reported", || {
        manager.handle().cluster().trouble().is_some_and(|trouble| trouble.contains("its disk is full"))
    });

    // A task dies, and its new assignment cannot be persisted yet.
    let worker = before.vertices[0].subtasks[0].worker.clone();
    workers.retain(|running| *running.id() != worker);
    wait_for("the lost TaskManager to be detected", || {
        handle.view().unwrap().task_managers.iter().filter(|t| t.connected).count() == 1
    });
    assert!(!job(&handle).unwrap().state.is_terminal());

    disk.set_room(None);
    wait_for_checkpoint(&handle);
    let ended = finish(&cluster, &handle);
    assert_eq!((ended.error, manager.handle().cluster().trouble()), (None, None));
}

#[test]
fn process_on_the_previous_leaders_port_does_not_wait_for_session_expiry() {
    let cluster = TestCluster::start();
    let first = cluster.job_manager("jm");
    wait_for("a leader", || is_leader(&first.handle()));
    let address = first.handle().leader().unwrap().unwrap().rpc_address;

    // Hold a clone of the client, so that the stopped JobManager's ZooKeeper session stays alive.
    let _session = first.zookeeper().clone();
    drop(first);

    let mut second = None;
    wait_for("the port is free", || {
        let options = JobManagerOptions { bind: address.clone(), ..cluster.job_manager_options("jm") };
        second = JobManager::start(options, Arc::new(cluster.numbers.clone())).ok();
        second.is_some()
    });
    let handle = second.as_ref().unwrap().handle();
    wait_for("the new JobManager to lead", || is_leader(&handle));
}
