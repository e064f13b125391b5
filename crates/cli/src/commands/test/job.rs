//! Runs a job on the calling thread, with a clock that the test sets. The master and the tasks take their steps
//! in a fixed order, so a test always has the same result.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::Error;
use streamkeeper_dataflow::base::fencing::Lease;
use streamkeeper_dataflow::base::ids::{VertexId, WorkerId};
use streamkeeper_dataflow::base::time::ManualClock;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::executor::order::{Order, Report, Worker};
use streamkeeper_dataflow::executor::stepped::{SteppedExecutor, SteppedTask};
use streamkeeper_dataflow::executor::{ExecutorSetup, TaskExecutor, metrics_of};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::master::stepped::SteppedMaster;
use streamkeeper_dataflow::job::trigger::Reply;
use streamkeeper_dataflow::job::workers::{LeadershipLost, Workers};
use streamkeeper_dataflow::job::{JobHandle, MasterSetup, StartMode, job_config};
use streamkeeper_dataflow::restart::RestartStrategy;

/// How long a job may wait for another thread or process, such as that of a UDF, before its checkpoint.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const STALL_POLL_INTERVAL: Duration = Duration::from_millis(1);

fn worker() -> Worker {
    Worker { id: "0".into(), exchange_address: String::new() }
}

struct SingleWorker(TaskExecutor);

impl Workers for SingleWorker {
    fn place(
        &mut self,
        slots: usize,
        _: &[Option<Worker>],
        _: &BTreeMap<VertexId, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        Ok(Some(vec![worker(); slots]))
    }

    fn send(&mut self, _: &WorkerId, order: Order) {
        self.0.order(order);
    }

    fn is_in_process(&self) -> bool {
        true
    }
}

/// A job that makes progress only in [`SteppedJob::settle`].
pub(super) struct SteppedJob {
    handle: JobHandle,
    master: SteppedMaster,
    executor: SteppedExecutor,
    tasks: Vec<SteppedTask>,
    reports: mpsc::Receiver<Report>,
}

impl SteppedJob {
    /// Deploys a job with in-memory checkpoints and without restarts.
    pub(super) fn start(
        graph: JobGraph,
        name: &str,
        documents: Arc<ConfigSnapshot>,
        clock: &Arc<ManualClock>,
    ) -> Result<Self, Error> {
        let chain_id = "0".repeat(32);
        let settings =
            JobSettings { restart: RestartStrategy::None, ..streamkeeper_sql::config::new().job() };
        let config = job_config(name, chain_id.clone(), &settings, documents);
        let storage = Arc::new(CheckpointStorage::in_memory(&chain_id)?);
        let metrics = metrics_of(&graph);
        let graph = Arc::new(graph);

        let (report_sender, reports) = mpsc::channel();
        let (orders, executor) = SteppedExecutor::new(ExecutorSetup {
            graph: graph.clone(),
            job: [0; 16],
            chain_id,
            worker: worker(),
            lease: Lease::permanent(),
            storage: storage.clone(),
            network: None,
            channel_capacity_bytes: config.channel_capacity_bytes,
            buffer_timeout: config.buffer_timeout,
            cancellation: config.cancellation,
            metrics: metrics.clone(),
            clock: clock.clone(),
            epoch: None,
            // The send fails only while the job is dropped.
            reports: Box::new(move |report| drop(report_sender.send(report))),
        });

        let setup = MasterSetup {
            graph,
            config,
            pointer: storage.clone(),
            storage,
            begin: StartMode::Fresh,
            workers: Box::new(SingleWorker(orders)),
            on_status: Box::new(|_| {}),
            metrics,
        };
        let (handle, master) = SteppedMaster::start(setup, clock.clone())?;
        Ok(Self { handle, master, executor, tasks: Vec::new(), reports })
    }

    /// Changes the live configuration, at the next [`SteppedJob::settle`].
    pub(super) fn reconfigure(&self, documents: Arc<ConfigSnapshot>) -> Result<(), Error> {
        self.handle.reconfigure(documents)
    }

    /// Processes all input, and then takes a checkpoint, at which operators emit their buffered rows.
    pub(super) fn settle(&mut self) -> Result<(), String> {
        self.run_until_idle()?;

        let (sender, outcome) = mpsc::channel();
        // The send fails only if the job has failed or stalled.
        self.handle.trigger_aligned_checkpoint(Reply::new(move |checkpoint| drop(sender.send(checkpoint))));
        let deadline = Instant::now() + STALL_TIMEOUT;
        loop {
            self.run_until_idle()?;
            if self.master.is_finished() {
                return Ok(());
            }
            if let Ok(checkpoint) = outcome.try_recv() {
                return checkpoint.map(drop).map_err(String::from);
            }
            if Instant::now() > deadline {
                return Err(format!("it made no progress for {} s", STALL_TIMEOUT.as_secs()));
            }
            std::thread::sleep(STALL_POLL_INTERVAL);
        }
    }

    fn run_until_idle(&mut self) -> Result<(), String> {
        while self.step() {}
        self.master.failure().map_or(Ok(()), Err)
    }

    /// Gives each part of the job one turn. Returns whether any had work.
    fn step(&mut self) -> bool {
        for report in self.reports.try_iter() {
            self.handle.report(&worker().id, report);
        }
        self.master.tick();
        let mut has_worked = self.master.step() | self.master.has_chore();
        self.master.do_chore();

        has_worked |= self.executor.step();
        self.tasks.extend(self.executor.take_tasks());
        for task in &mut self.tasks {
            has_worked |= task.step();
        }
        has_worked && !self.master.is_ending()
    }
}
