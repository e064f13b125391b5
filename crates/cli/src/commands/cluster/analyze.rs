//! `EXPLAIN ANALYZE` on a cluster: polls the query's job, and cancels it once it has run long enough.

use std::time::{Duration, Instant};

use serde_json::Value;
use streamkeeper_coordination::jobs::JobSpec;

use super::client::Client;
use super::jobs::{array, number, text};
use super::submit;
use crate::Failure;
use crate::commands::explain_analyze::{OperatorProfile, TaskProfile, UNBOUNDED_RUN_TIME, shown};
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
    let waiting = WaitIndicator::for_what("Running", false);
    let mut began = None;
    let job = loop {
        // Heartbeat: the cluster cancels a query whose results are not polled, even if it has no rows.
        let _ = client.get(&format!("/v1/streamkeeper/jobs/{id}/results?from=0&max-bytes=0"));
        let job = client.get(&format!("/v1/streamkeeper/jobs/{id}"))?;
        match text(&job, "state") {
            "FAILED" => return Err(Failure::job(format!("the query failed: {}", text(&job, "error")))),
            "CANCELED" => return Err(Failure::job("the query was cancelled")),
            "FINISHED" => break job,
            "RUNNING" => {}
            _ => {
                waiting.say(array(&job, "problems").find_map(Value::as_str).unwrap_or("Starting"));
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        }
        let began = began.get_or_insert_with(Instant::now);
        let is_endless = array(&job, "vertices").any(|vertex| vertex["is_unbounded"] == true);
        if is_interrupted() || (is_endless && began.elapsed() >= UNBOUNDED_RUN_TIME) {
            client.patch(&format!("/jobs/{id}?mode=cancel"))?;
            break job;
        }
        waiting.say("Running");
        std::thread::sleep(POLL_INTERVAL);
    };
    drop(waiting);
    let took = match number(&job, "ended_ms") {
        0 => began.map_or(Duration::ZERO, |began| began.elapsed()),
        ended => Duration::from_millis((ended - number(&job, "started_ms")).max(0).unsigned_abs()),
    };
    let operator = |operator: &Value| OperatorProfile {
        does: [text(operator, "does"), text(operator, "name")]
            .into_iter()
            .find(|text| !text.is_empty())
            .unwrap_or_default()
            .to_owned(),
        rows_in: number(operator, "rows_in"),
        rows_out: number(operator, "rows_out"),
        busy_ms: number(operator, "busy_ms"),
        state: operator["state_bytes"].as_u64(),
    };
    let task = |task: &Value| TaskProfile {
        subtasks: array(task, "subtasks").count(),
        reads: array(task, "inputs")
            .map(|input| (number(input, "vertex") as usize, text(input, "exchange").to_owned()))
            .collect(),
        operators: array(task, "operators").map(operator).collect(),
    };
    let tasks: Vec<TaskProfile> = array(&job, "vertices").map(task).collect();
    Ok(shown(&tasks, took, text(&job, "state") == "FINISHED"))
}
