//! Runs all tasks of a job in this process, on a single worker that cannot be lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::master::MasterEvent;
use super::workers::{LeadershipLost, Workers};
use super::{JobConfig, JobHandle, MasterSetup, StartMode, running, start_on_thread};
use crate::base::error::Error;
use crate::base::fencing::Lease;
use crate::base::ids::{CheckpointId, VertexId, WorkerId};
use crate::base::time::SystemClock;
use crate::checkpoint::resume::{ResumeOutcome, ResumePoint};
use crate::checkpoint::storage::{CheckpointStorage, CheckpointStore, RestoredCheckpoint};
use crate::executor::order::{Order, Report, Worker};
use crate::executor::{ExecutorSetup, TaskExecutor, metrics_of};
use crate::graph::JobGraph;

/// Maximum time that tasks may take to stop. The caller that started the job waits for its end, and the
/// process exits with it.
const MAX_LOCAL_CANCELLATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The id of the only worker. It is part of the names of its state objects.
const LOCAL_WORKER_ID: &str = "0";

struct LocalWorkers(TaskExecutor);

impl Workers for LocalWorkers {
    fn place(
        &mut self,
        slots: usize,
        _: &[Option<Worker>],
        _: &BTreeMap<VertexId, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        Ok(Some(vec![local_worker(); slots]))
    }

    fn is_in_process(&self) -> bool {
        true
    }

    fn send(&mut self, _: &WorkerId, order: Order) {
        self.0.order(order);
    }
}

fn local_worker() -> Worker {
    Worker { id: LOCAL_WORKER_ID.into(), exchange_address: String::new() }
}

/// Acquires a checkpoint chain that another run has written, unless the caller has done so.
fn claim_chain(storage: &CheckpointStorage, checkpoint: CheckpointId) -> Result<(), Error> {
    if !storage.is_durable() || storage.is_owner() {
        return Ok(());
    }
    let unreadable = |reason| Error::CheckpointRead { location: storage.path_of(checkpoint), reason };
    if storage.load().map_err(|error| unreadable(error.into()))?.is_none() {
        return Ok(());
    }

    match storage.claim(ResumePoint::Named { checkpoint, keep: false })? {
        ResumeOutcome::Owned(_) => Ok(()),
        ResumeOutcome::Fork(reason) => {
            Err(unreadable(format!("{reason}; import it into a new checkpoint chain, as `launch` does")))
        }
    }
}

/// Starts a job in this process, from `restore` if given. The storage must be that of `config.chain_id`.
///
/// # Errors
/// When the graph is invalid, the checkpoint does not fit it, or the checkpoint chain has a live owner or a
/// newer checkpoint; nothing was started then.
pub fn start(
    graph: JobGraph,
    mut config: JobConfig,
    storage: CheckpointStorage,
    restore: Option<RestoredCheckpoint>,
) -> Result<JobHandle, Error> {
    graph.validate()?;
    if let Some(restored) = &restore {
        claim_chain(&storage, restored.manifest.checkpoint)?;
        if let Some(earlier) = &restored.manifest.writer {
            config.writer = config.writer.succeeding(earlier);
        }
    }
    if config.checkpointing.interval_ms.is_some() {
        storage.probe_conditional_writes()?;
    }

    running::run_first_job_hook();
    config.cancellation = config.cancellation.at_most(MAX_LOCAL_CANCELLATION_TIMEOUT);
    let begin = restore.map_or(StartMode::Fresh, |restored| StartMode::Restore(restored.manifest.checkpoint));

    let graph = Arc::new(graph);
    let storage = Arc::new(storage);
    let (events, inbox) = mpsc::channel();
    let metrics = metrics_of(&graph);

    let reports = events.clone();
    let opened_tasks = Arc::new(AtomicUsize::new(0));
    let opened = opened_tasks.clone();
    let executor = TaskExecutor::start(ExecutorSetup {
        graph: graph.clone(),
        job: [0; 16],
        chain_id: config.chain_id.clone(),
        worker: local_worker(),
        lease: Lease::permanent(),
        storage: storage.clone(),
        network: None,
        channel_capacity_bytes: config.channel_capacity_bytes,
        buffer_timeout: config.buffer_timeout,
        cancellation: config.cancellation,
        metrics: metrics.clone(),
        clock: Arc::new(SystemClock),
        epoch: None,
        reports: Box::new(move |report| {
            if matches!(report, Report::Running(_)) {
                opened.fetch_add(1, Ordering::Relaxed);
            }
            // Ignore a failed send: the master has exited, and has then cancelled the tasks.
            let _ = reports.send(MasterEvent::Report(LOCAL_WORKER_ID.into(), report));
        }),
    })?;
    let master = events.clone();
    // Ignore a failed send, which means that the master has exited.
    executor
        .on_blocked(move |blocked| drop(master.send(MasterEvent::Blocked(LOCAL_WORKER_ID.into(), blocked))));

    let setup = MasterSetup {
        graph,
        config,
        pointer: storage.clone(),
        storage,
        begin,
        workers: Box::new(LocalWorkers(executor)),
        on_status: Box::new(|_| {}),
        metrics,
    };
    let registry_events = events.clone();
    let mut job = start_on_thread(setup, events, inbox)?;
    job.hooks.opened_tasks = opened_tasks;
    running::register_job(Arc::downgrade(&job.observed), registry_events);
    Ok(job)
}
