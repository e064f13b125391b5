//! `EXPLAIN ANALYZE` on a cluster: polls the query's job, and cancels it once it has run long enough.

use std::time::{Duration, Instant};

use streamkeeper_cluster::rest::bodies::job_details::{OperatorDetails, VertexDetails};
use streamkeeper_coordination::jobs::{JobSpec, JobState};

use super::client::Client;
use super::submit;
use crate::Failure;
use crate::commands::explain_analyze::{OperatorProfile, TaskProfile, UNBOUNDED_RUN_TIME, format_profile};
use crate::output::progress::WaitIndicator;

/// How often the job is polled. Polling also serves as the client's heartbeat.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the job and reports its per-operator metrics.
pub(super) fn analyze(
    client: &Client,
    spec: &JobSpec,
    is_interrupted: &dyn Fn() -> bool,
) -> Result<String, Failure> {
    let id = submit::submit(client, None, spec)?.jobid;

    let indicator = WaitIndicator::start("Running", false);
    let mut started_at = None;
    let job = loop {
        // Heartbeat: the cluster cancels a query whose results are not polled, even if it has no rows.
        let _ = client.get(&format!("/v1/streamkeeper/jobs/{id}/results?from=0&max-bytes=0"));
        let job = client.job(&id)?;
        match job.state {
            JobState::Failed => return Err(Failure::job(format!("the query failed: {}", job.error_text()))),
            JobState::Canceled => return Err(Failure::job("the query was cancelled")),
            JobState::Finished => break job,
            JobState::Running => {}
            _ if is_interrupted() => {
                client.cancel_job(&id)?;
                return Err(Failure::job("the query was cancelled"));
            }
            _ => {
                indicator.set_message(job.problems.first().map_or("Starting", String::as_str));
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        }

        let started_at = started_at.get_or_insert_with(Instant::now);
        let is_unbounded = job.vertices.iter().any(|vertex| vertex.is_unbounded);
        if is_interrupted() || (is_unbounded && started_at.elapsed() >= UNBOUNDED_RUN_TIME) {
            client.cancel_job(&id)?;
            break job;
        }
        indicator.set_message("Running");
        std::thread::sleep(POLL_INTERVAL);
    };
    drop(indicator);

    let elapsed = match job.ended_ms {
        0 => started_at.map_or(Duration::ZERO, |started_at| started_at.elapsed()),
        ended => Duration::from_millis((ended - job.started_ms).max(0).unsigned_abs()),
    };

    let operator = |operator: &OperatorDetails| OperatorProfile {
        description: operator.description().to_owned(),
        rows_in: operator.rows_in,
        rows_out: operator.rows_out,
        busy_ms: operator.busy_ms,
        state_bytes: operator.state_bytes,
    };
    let task = |task: &VertexDetails| TaskProfile {
        subtasks: task.subtasks.len(),
        inputs: task.inputs.iter().map(|input| (input.vertex, input.exchange.clone())).collect(),
        operators: task.operators.iter().map(operator).collect(),
    };
    let tasks: Vec<TaskProfile> = job.vertices.iter().map(task).collect();
    Ok(format_profile(&tasks, elapsed, job.state == JobState::Finished))
}
