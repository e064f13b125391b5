//! `EXPLAIN ANALYZE` on a cluster: polls the query's job, and cancels it once it has run long enough.

use std::time::{Duration, Instant};

use serde_json::Value;
use streamkeeper_coordination::jobs::JobSpec;

use super::client::Client;
use super::jobs::{array_field, int_field, str_field};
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
    let id = submit::submit(client, None, spec)?.0;

    let indicator = WaitIndicator::start("Running", false);
    let mut started_at = None;
    let job = loop {
        // Heartbeat: the cluster cancels a query whose results are not polled, even if it has no rows.
        let _ = client.get(&format!("/v1/streamkeeper/jobs/{id}/results?from=0&max-bytes=0"));
        let job = client.get(&format!("/v1/streamkeeper/jobs/{id}"))?;
        match str_field(&job, "state") {
            "FAILED" => return Err(Failure::job(format!("the query failed: {}", str_field(&job, "error")))),
            "CANCELED" => return Err(Failure::job("the query was cancelled")),
            "FINISHED" => break job,
            "RUNNING" => {}
            _ if is_interrupted() => {
                client.patch(&format!("/jobs/{id}?mode=cancel"))?;
                return Err(Failure::job("the query was cancelled"));
            }
            _ => {
                indicator
                    .set_message(array_field(&job, "problems").find_map(Value::as_str).unwrap_or("Starting"));
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        }

        let started_at = started_at.get_or_insert_with(Instant::now);
        let is_unbounded = array_field(&job, "vertices").any(|vertex| vertex["is_unbounded"] == true);
        if is_interrupted() || (is_unbounded && started_at.elapsed() >= UNBOUNDED_RUN_TIME) {
            client.patch(&format!("/jobs/{id}?mode=cancel"))?;
            break job;
        }
        indicator.set_message("Running");
        std::thread::sleep(POLL_INTERVAL);
    };
    drop(indicator);

    let elapsed = match int_field(&job, "ended_ms") {
        0 => started_at.map_or(Duration::ZERO, |started_at| started_at.elapsed()),
        ended => Duration::from_millis((ended - int_field(&job, "started_ms")).max(0).unsigned_abs()),
    };

    let operator = |operator: &Value| OperatorProfile {
        description: [str_field(operator, "does"), str_field(operator, "name")]
            .into_iter()
            .find(|text| !text.is_empty())
            .unwrap_or_default()
            .to_owned(),
        rows_in: int_field(operator, "rows_in"),
        rows_out: int_field(operator, "rows_out"),
        busy_ms: int_field(operator, "busy_ms"),
        state_bytes: operator["state_bytes"].as_u64(),
    };
    let task = |task: &Value| TaskProfile {
        subtasks: array_field(task, "subtasks").count(),
        inputs: array_field(task, "inputs")
            .map(|input| (int_field(input, "vertex") as usize, str_field(input, "exchange").to_owned()))
            .collect(),
        operators: array_field(task, "operators").map(operator).collect(),
    };
    let tasks: Vec<TaskProfile> = array_field(&job, "vertices").map(task).collect();
    Ok(format_profile(&tasks, elapsed, str_field(&job, "state") == "FINISHED"))
}
