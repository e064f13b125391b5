//! A cluster within one process, for a command that runs its job on the cluster's control plane.
//!
//! Invariants: it listens on no port, because its keeper, JobManager and TaskManager are connected by socket pairs.
//! It stores only checkpoints, so passwords stay in memory.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_cluster::{
    Heartbeat, JobManager, JobManagerHandle, JobManagerOptions, TaskManager, TaskManagerOptions,
};
use streamkeeper_cluster_common::error::Error as ClusterError;
use streamkeeper_coordination::document::lift_size_limits;
use streamkeeper_coordination::layout::Layout;
use streamkeeper_dataflow::base::poll::poll_until;
use streamkeeper_dataflow::config::{Config, state_memory};
use streamkeeper_keeper::server::{Keeper, ServerOptions};
use streamkeeper_zookeeper::Options;

use crate::roles::{Error, PlannerFactory};
use crate::secret_key;

/// Task status travels with the heartbeats. No peer can die alone, so the timeout only has to outlast a pause.
const HEARTBEAT: Heartbeat =
    Heartbeat { interval: Duration::from_millis(250), timeout: Duration::from_secs(3_600) };

/// A slot reserves nothing, so there are enough for any job.
const SLOT_COUNT: usize = 1 << 15;

const MAX_REQUEST_BYTES: usize = 1 << 30;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running embedded cluster. A process can start only one. Dropping it stops its jobs.
pub struct EmbeddedCluster {
    // The JobManager stops first, or it would take the end of the TaskManager for a failure.
    job_manager: JobManager,
    _task_manager: TaskManager,
}

impl EmbeddedCluster {
    /// Starts the cluster, with its checkpoints in the absolute `checkpoint_directory`.
    ///
    /// # Errors
    /// When the process is out of threads or file descriptors.
    pub fn start(
        config: &Config,
        checkpoint_directory: &Path,
        planner: PlannerFactory<'_>,
    ) -> Result<Self, Error> {
        lift_size_limits();
        secret_key::init_transient()?;
        state_memory(config, None).configure();

        let mut keeper_options = ServerOptions {
            client_addresses: Vec::new(),
            max_packet_bytes: MAX_REQUEST_BYTES,
            ..ServerOptions::default()
        };
        keeper_options.core.limits.answer_bytes = MAX_REQUEST_BYTES;
        let keeper = Keeper::start(keeper_options).map_err(Error::failed)?;
        let core = keeper.core().clone();
        // The keeper stores nothing, and runs until the process exits. Its clients would warn if it stopped first.
        std::mem::forget(keeper);
        let zookeeper = Options {
            in_process: Some(Arc::new(move || core.connect())),
            max_request_bytes: MAX_REQUEST_BYTES,
            ..Options::new("embedded")
        };

        let options = JobManagerOptions {
            bind: String::new(),
            heartbeat: HEARTBEAT,
            // The cluster does not know the jobs of earlier runs, whose checkpoints its owner still needs.
            gc_interval: Duration::ZERO,
            ..JobManagerOptions::new("jobmanager", Layout::default(), zookeeper.clone(), checkpoint_directory)
        };
        let job_manager = JobManager::start(options, planner(config, true)).map_err(Error::failed)?;

        let handle = job_manager.handle();
        wait_until("elected a leader", || Ok(handle.leader()?.is_some()))?;

        let options = TaskManagerOptions {
            slots: SLOT_COUNT,
            heartbeat: HEARTBEAT,
            ..TaskManagerOptions::new("taskmanager", Layout::default(), zookeeper)
        };
        let task_manager = TaskManager::start(options, planner(config, false)).map_err(Error::failed)?;
        wait_until("registered its TaskManager", || {
            Ok(handle.view()?.task_managers.iter().any(|worker| worker.connected))
        })?;
        Ok(Self { job_manager, _task_manager: task_manager })
    }

    /// The handle through which jobs are submitted and observed.
    pub fn handle(&self) -> JobManagerHandle {
        self.job_manager.handle()
    }
}

fn wait_until(event: &str, has_happened: impl Fn() -> Result<bool, ClusterError>) -> Result<(), Error> {
    if !poll_until(POLL_INTERVAL, START_TIMEOUT, has_happened).map_err(Error::failed)? {
        return Err(Error::failed(format!("the embedded cluster has not {event} within {START_TIMEOUT:?}")));
    }
    Ok(())
}
