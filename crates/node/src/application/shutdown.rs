//! Shuts down an application-mode process when its job has ended (as in Flink), or on a signal.
//!
//! Invariant: a JobManager keeps serving requests for a while after the job has ended, so that waiting
//! clients can fetch the result.

use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use streamkeeper_cluster::config::ClusterConfig;
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::jobs::{JobResult, JobState, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_datastream::Error;
use streamkeeper_zookeeper::{ZooKeeper, block_on};

use crate::roles::ClusterProcess;

/// How often the process checks whether the job has ended. The check uses local state only.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Delay between attempts to reach ZooKeeper.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long clients have to fetch the job's result.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(3);

/// Waits until the job ends, a stop signal arrives, or `rejection` is set because this TaskManager cannot run
/// the job. Returns the job's result, if any. The job's end is ignored if processes are configured to outlive
/// their job.
pub(super) fn wait_for_job_end(
    process: &ClusterProcess,
    config: &Config,
    job: JobId,
    stop_signal: &Receiver<()>,
    rejection: &OnceLock<String>,
) -> Option<JobResult> {
    let ends_with_job = ClusterConfig::new(config.clone()).ends_with_application();
    let id = job.to_string();
    let result_in = |jobs: &JobsView| Some(jobs.job(&id)?.result.as_ref()?.value.clone());

    let mut jobs = None;
    loop {
        if jobs.is_none() {
            let watch = open_cluster(process, config).and_then(|cluster| Ok(block_on(cluster.watch_jobs())?));
            jobs =
                watch.inspect_err(|error| tracing::debug!("cannot determine the job's status: {error}")).ok();
        }

        let job_result = jobs.as_ref().and_then(|jobs| result_in(&jobs.peek()));
        if ends_with_job && let Some(job_result) = &job_result {
            tracing::info!(
                "job {id} ({}) has ended ({}); shutting down",
                job_result.name,
                state_name(job_result.state)
            );
            if process.handle().is_some() {
                // Give clients time to fetch the result. A shutdown signal cuts the delay short.
                let _ = stop_signal.recv_timeout(SHUTDOWN_DELAY);
            }
            return Some(job_result.clone());
        }
        if rejection.get().is_some() {
            // Allow time for the rejection to reach the JobManager.
            let _ = stop_signal.recv_timeout(SHUTDOWN_DELAY);
            return None;
        }

        match stop_signal.recv_timeout(if jobs.is_some() { POLL_INTERVAL } else { RETRY_DELAY }) {
            Err(RecvTimeoutError::Timeout) => {}
            Ok(()) | Err(RecvTimeoutError::Disconnected) => return job_result,
        }
    }
}

/// Opens the cluster's metadata in ZooKeeper. A TaskManager opens a separate ZooKeeper client for this.
fn open_cluster(process: &ClusterProcess, config: &Config) -> Result<Cluster, Box<dyn std::error::Error>> {
    if let Some(handle) = process.handle() {
        return Ok(handle.cluster().clone());
    }
    let config = ClusterConfig::new(config.clone());
    let zookeeper = block_on(ZooKeeper::connect(config.zookeeper()?))?;
    Ok(block_on(Cluster::open(zookeeper, config.layout()?))?)
}

/// Converts the job's result to the return value of `execute`. A job without a result is suspended.
pub(super) fn to_job_status(result: Option<JobResult>) -> Result<JobStatus, Error> {
    let Some(result) = result else { return Ok(JobStatus::Suspended) };
    match result.state {
        JobState::Failed => {
            let reason = result.failure().map_or_else(|| "the job failed".into(), |error| error.to_string());
            let source = streamkeeper_dataflow::Error::InvalidJob(reason);
            Err(Error::Job { name: result.name, source })
        }
        JobState::Canceled => Ok(JobStatus::Canceled),
        _ => Ok(JobStatus::Finished),
    }
}

fn state_name(state: JobState) -> &'static str {
    match state {
        JobState::Failed => "FAILED",
        JobState::Canceled => "CANCELED",
        _ => "FINISHED",
    }
}
