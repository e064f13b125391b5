//! The simulation's scheduler: chooses the next step, and the process that takes it.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;
use streamkeeper_cluster_common::time::simulate;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::time::Clock;
use streamkeeper_dataflow::job::master::stepped::SteppedMaster;
use streamkeeper_files::simulated::SimulatedObjectStore;
use streamkeeper_test_rounds::Random;

use super::elastic::SCHEDULERS;
use super::job::{CommitLedger, SimulatedJob, TOTAL_NUMBERS};
use super::job_manager::JobManager;
use super::storages::Storages;
use super::wire::SimulatedConnection;
use super::worker::TaskManager;
use super::zookeeper::ZooKeeper;

const JOB_MANAGERS: usize = 3;
const TASK_MANAGERS: usize = 3;

/// Maximum number of steps until all committable rows must be committed.
const MAX_SETTLE_STEPS: usize = 120_000;

pub(super) struct Simulation {
    pub(super) random: Random,
    pub(super) now: Arc<AtomicI64>,
    pub(super) zookeeper: Arc<Mutex<ZooKeeper>>,
    /// The store of the first job's checkpoints.
    pub(super) object_store: SimulatedObjectStore,
    pub(super) storages: Storages,
    pub(super) job: SimulatedJob,
    pub(super) jms: Vec<JobManager>,
    pub(super) tms: Vec<TaskManager>,
    pub(super) wires: Vec<SimulatedConnection>,
    /// The partitioned pairs of JobManager and TaskManager.
    pub(super) partitions: Vec<(String, String)>,
    /// TaskManagers that are dead.
    pub(super) dead_task_managers: Vec<String>,
    pub(super) started_processes: usize,
    /// The latest requested upper bound of an elastic job.
    pub(super) upper_bound: Option<usize>,
    /// The mean number of steps per fault.
    pub(super) steps_per_fault: usize,
    /// The exclusive upper bound of one clock advance, in milliseconds.
    pub(super) max_clock_step_ms: usize,
    pub(super) max_clock_skew_ms: usize,
    /// The subtasks that use a core each.
    pub(super) busy_subtasks: Vec<usize>,
    pub(super) is_verbose: bool,
    pub(super) steps: Cell<usize>,
}

impl Simulation {
    pub(super) fn new(seed: u64, is_verbose: bool) -> Self {
        let mut random = Random(seed);
        let steps_per_fault = 25 << random.below(5);
        let max_clock_step_ms = [12, 50, 200][random.below(3)];
        let job = SimulatedJob {
            ledger: Arc::new(Mutex::new(CommitLedger { is_verbose, ..CommitLedger::default() })),
            parallelism: 2 + random.below(3),
            scheduler: SCHEDULERS[(seed % 4) as usize],
            trusts_pointer: false,
            may_end: false,
            version: 0,
        };

        let id = JobId([7; 16]);
        let object_store = SimulatedObjectStore::default();
        let storages = Storages::default();
        storages.insert(&id.to_string(), &object_store, true);

        let mut world = Self {
            random,
            now: Arc::new(AtomicI64::new(1_000_000)),
            zookeeper: Arc::new(Mutex::new(ZooKeeper::new(id, job.spec()))),
            object_store,
            storages,
            job,
            jms: Vec::new(),
            tms: Vec::new(),
            wires: Vec::new(),
            partitions: Vec::new(),
            dead_task_managers: Vec::new(),
            started_processes: 0,
            upper_bound: None,
            steps_per_fault,
            max_clock_step_ms,
            max_clock_skew_ms: 100_000,
            busy_subtasks: Vec::new(),
            is_verbose,
            steps: Cell::new(0),
        };

        for _ in 0..JOB_MANAGERS {
            let jm = world.new_job_manager();
            world.jms.push(jm);
        }
        for _ in 0..TASK_MANAGERS {
            let tm = world.new_task_manager();
            world.tms.push(tm);
        }
        world
    }

    pub(super) fn trace(&self, message: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:5} {}", self.steps.get(), message());
        }
    }

    pub(super) fn now(&self) -> i64 {
        self.now.load(Ordering::Relaxed)
    }

    pub(super) fn new_job_manager(&mut self) -> JobManager {
        self.started_processes += 1;
        let skew = self.random.below(2 * self.max_clock_skew_ms) as i64 - self.max_clock_skew_ms as i64;
        let id = format!("jm-{}", self.started_processes);
        JobManager::new(id, self.now.clone(), skew, self.storages.clone(), &self.job)
    }

    pub(super) fn new_task_manager(&mut self) -> TaskManager {
        self.started_processes += 1;
        let id = format!("tm-{}", self.started_processes);
        TaskManager::new(id, self.job.clone(), self.storages.clone(), self.now().unsigned_abs())
    }

    fn use_clock_of(&self, jm: usize) {
        simulate(Some(self.jms[jm].runtime.now_ms()));
    }

    /// Runs one random step.
    pub(super) fn step(&mut self, injects_faults: bool) {
        self.steps.set(self.steps.get() + 1);
        let jm_index = self.random.below(self.jms.len());
        let tm_index = self.random.below(self.tms.len());
        self.use_clock_of(jm_index);
        if injects_faults && self.random.below(self.steps_per_fault) == 0 {
            if self.random.below(4) == 0 {
                self.maintain(tm_index);
            } else if !self.change_resources(tm_index) {
                self.inject_fault(jm_index, tm_index);
            }
            return;
        }
        match self.random.below(100) {
            0..=7 => {
                self.now.fetch_add(self.random.below(self.max_clock_step_ms) as i64, Ordering::Relaxed);
            }
            8..=21 => self.jms[jm_index].step(),
            22..=39 => self.jms[jm_index].step_masters(&mut self.random),
            40..=42 => self.jms[jm_index].do_work(),
            43..=47 => self.jms[jm_index].refresh_view(&self.zookeeper, &self.job),
            48..=60 => self.deliver_to_task_manager(),
            61..=73 => self.deliver_to_job_manager(),
            74..=86 => self.step_random_slot(tm_index),
            87 => self.heartbeat(tm_index),
            88..=93 => self.step_link(tm_index),
            94..=97 => self.detect_dead_processes(),
            _ => self.elect(false),
        }

        // A stepped master cannot report a failed restore, so replace its JobManager. The next leader
        // retries.
        if self.jms[jm_index].runtime.masters.lock().iter().any(SteppedMaster::cannot_restore) {
            self.trace(|| {
                format!("{} cannot read the latest checkpoint, and is replaced", self.jms[jm_index].id)
            });
            self.jms[jm_index] = self.new_job_manager();
        }
    }

    /// Elects a leader if there is none, or unconditionally if `depose` is set.
    pub(super) fn elect(&mut self, depose: bool) {
        let mut zookeeper = self.zookeeper.lock();
        let holder = &zookeeper.leader.leader;
        if !depose && self.jms.iter().any(|jm| jm.id == *holder && jm.has_session) {
            return;
        }

        let candidates: Vec<&JobManager> =
            self.jms.iter().filter(|jm| jm.has_session && jm.reachable && jm.store.is_none()).collect();
        if candidates.is_empty() {
            return;
        }

        let id = candidates[self.random.below(candidates.len())].id.clone();
        zookeeper.version += 1;
        zookeeper.leader.epoch += 1;
        zookeeper.leader.leader.clone_from(&id);
        let epoch = zookeeper.leader.epoch;
        drop(zookeeper);
        self.trace(|| format!("{id} leads in epoch {epoch}"));
    }

    /// Heals the faults that would not pass by themselves.
    pub(super) fn end_faults(&mut self) {
        self.trace(|| "the faults stop".into());
        self.partitions.clear();
        // Slow down the clock too: with many subtasks, every checkpoint would otherwise time out.
        self.max_clock_step_ms = self.max_clock_step_ms.min(50);
        self.job.ledger.lock().failing_sink_starts = 0;
        self.end_maintenance();
        self.jms.iter_mut().for_each(|jm| jm.reachable = true);
    }

    /// Runs without faults until all rows are committed.
    pub(super) fn settle(&mut self) {
        self.end_faults();
        for _ in 0..MAX_SETTLE_STEPS {
            self.step(false);
            if self.job.ledger.lock().numbers.len() as u64 == TOTAL_NUMBERS
                && self.has_expected_parallelism()
                && self.is_evacuated()
            {
                return;
            }
        }

        let committed = self.job.ledger.lock().numbers.len();
        for jm in &mut self.jms {
            println!(
                "{}: {}; {} masters",
                jm.id,
                jm.thread.simulated().describe(),
                jm.runtime.masters.lock().len()
            );
        }
        let parallelism = self.zookeeper.lock().parallelism();
        panic!(
            "{committed} of {TOTAL_NUMBERS} numbers are committed, at parallelism {parallelism}, and no more: {:?}",
            self.coverage_counts()
        );
    }

    /// Returns the number of epochs, the latest checkpoint id, and the numbers of attempts and rescales.
    pub(super) fn coverage_counts(&self) -> [u64; 4] {
        let zookeeper = self.zookeeper.lock();
        let attempts = zookeeper.job().assignment.as_ref().map_or(0, |assignment| {
            let regions = assignment.value.regions.iter();
            regions.map(|region| u64::from(region.attempt) + 1).max().unwrap_or(0)
        });
        [zookeeper.leader.epoch, zookeeper.latest_checkpoint(), attempts, zookeeper.rescales]
    }
}
