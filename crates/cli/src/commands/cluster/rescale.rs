//! `streamkeeper rescale`: changes the parallelism of a running job.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Map, Value, json};

use super::client::Client;
use super::jobs::{is_terminal_state, str_field};
use super::waiting::WaitReporter;
use super::{ClusterTarget, configuration, savepoint};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::output::screen::print_message;

/// How long the command waits for the leader to plan the job, and how often it checks.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The arguments of `streamkeeper rescale`.
#[derive(Args, Debug)]
#[command(after_help = "\
The tasks pause after a checkpoint and resume at the new parallelism. State that stays with a task remains \
in memory; only the rest is read from the checkpoint. The job keeps its ID, and no row is lost or \
processed twice. If there are too few free slots, the job runs unchanged until there are enough.")]
pub(crate) struct RescaleArgs {
    /// The job's name, its ID, or a unique prefix of the ID.
    #[arg(value_name = "JOB")]
    job: String,
    /// The new parallelism.
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=32_768))]
    parallelism: u32,
    /// Do not wait for the rescale to finish.
    #[arg(short, long)]
    detached: bool,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Changes the parallelism of a job.
pub(crate) fn rescale(args: &RescaleArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.resolve_job_id(&args.job)?;
    request_parallelism(&client, &job, args.parallelism)?;
    if !args.detached {
        wait_for_parallelism(&client, args, &job)?;
    }

    if args.target.json {
        return print(&format!("{}\n", json!({ "jobid": job, "parallelism": args.parallelism })));
    }
    let verb = if args.detached { "will run" } else { "runs" };
    print(&format!("Job {job} {verb} at parallelism {}.\n", args.parallelism))
}

/// The resource requirements that give all vertices of `current` this upper bound.
fn with_upper_bound(current: &Value, parallelism: u32) -> Map<String, Value> {
    let mut requested = current.as_object().cloned().unwrap_or_default();
    for vertex in requested.values_mut() {
        let lower = vertex["parallelism"]["lowerBound"].as_u64().unwrap_or(1).min(parallelism.into());
        *vertex = json!({ "parallelism": { "lowerBound": lower, "upperBound": parallelism } });
    }
    requested
}

/// Stores the job's new resource requirements. They name its vertices, which a leader knows only once it has
/// planned the job, and which an upgrade can replace.
fn request_parallelism(client: &Client, job: &str, parallelism: u32) -> Result<(), Failure> {
    let path = format!("/jobs/{job}/resource-requirements");
    let deadline = Instant::now() + PLANNING_TIMEOUT;
    let mut rejected = None;
    let mut has_reported = false;
    loop {
        let requested = with_upper_bound(&client.get(&path)?, parallelism);
        let is_last_attempt = rejected.as_ref() == Some(&requested)
            || Instant::now() >= deadline
            || is_terminal_state(str_field(&client.get(&format!("/jobs/{job}/status"))?, "status"));
        if is_last_attempt || !requested.is_empty() {
            match client.put(&path, &json!(requested)) {
                // The leader or the plan may have changed between the two requests.
                Err(_) if !is_last_attempt => rejected = Some(requested),
                result => return result.map(drop),
            }
            continue;
        }

        if !std::mem::replace(&mut has_reported, true) {
            print_message(&format!("Job {job}: waiting for the leader to plan it."));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until the job runs at the requested parallelism.
fn wait_for_parallelism(client: &Client, args: &RescaleArgs, id: &str) -> Result<(), Failure> {
    let mut reporter = WaitReporter::new(client, id, "rescale");
    let indicator = WaitIndicator::start("Rescaling", args.target.json);
    loop {
        let job = client.get(&format!("/v1/streamkeeper/jobs/{id}"))?;
        match job.get("state").and_then(Value::as_str).unwrap_or_default() {
            state @ ("FINISHED" | "CANCELED" | "FAILED") => {
                return Err(Failure::job(format!("job {id} has ended in the meantime: {state}")));
            }
            _ if runs_at_parallelism(&job, args.parallelism) => return Ok(()),
            _ => {}
        }

        reporter.poll(&indicator);
        savepoint::show_progress(client, &format!("/jobs/{id}"), &indicator);
    }
}

fn runs_at_parallelism(job: &Value, parallelism: u32) -> bool {
    let vertices = || job.get("vertices").and_then(Value::as_array).into_iter().flatten();
    let subtasks = || {
        vertices().flat_map(|vertex| vertex.get("subtasks").and_then(Value::as_array).into_iter().flatten())
    };
    let has_started = |subtask: &Value| {
        matches!(subtask.get("state").and_then(Value::as_str), Some("RUNNING" | "FINISHED"))
    };
    job.get("parallelism").and_then(Value::as_u64) == Some(u64::from(parallelism))
        && subtasks().next().is_some()
        && subtasks().all(has_started)
}
