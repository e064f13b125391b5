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
    /// The job ID, or a unique prefix.
    #[arg(value_name = "JOB", value_parser = super::job_ids::parse_prefix)]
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
    let requirements_path = format!("/jobs/{job}/resource-requirements");
    let current = await_requirements(&client, &job, &requirements_path)?;
    let bounds = |current: &Value| {
        let lower = current["parallelism"]["lowerBound"].as_u64().unwrap_or(1).min(args.parallelism.into());
        json!({ "parallelism": { "lowerBound": lower, "upperBound": args.parallelism } })
    };
    let requested: Map<String, Value> = current
        .as_object()
        .into_iter()
        .flatten()
        .map(|(vertex, current)| (vertex.clone(), bounds(current)))
        .collect();

    client.put(&requirements_path, &Value::Object(requested))?;
    if !args.detached {
        wait_for_parallelism(&client, args, &job)?;
    }

    if args.target.json {
        return print(&format!("{}\n", json!({ "jobid": job, "parallelism": args.parallelism })));
    }
    let verb = if args.detached { "will run" } else { "runs" };
    print(&format!("Job {job} {verb} at parallelism {}.\n", args.parallelism))
}

/// Fetches a job's resource requirements. After a submission or a failover, they are empty until it is planned.
fn await_requirements(client: &Client, job: &str, path: &str) -> Result<Value, Failure> {
    let deadline = Instant::now() + PLANNING_TIMEOUT;
    let mut has_reported = false;
    loop {
        let requirements = client.get(path)?;
        let is_planned = requirements.as_object().is_some_and(|vertices| !vertices.is_empty());
        if is_planned
            || Instant::now() >= deadline
            || is_terminal_state(str_field(&client.get(&format!("/jobs/{job}/status"))?, "status"))
        {
            return Ok(requirements);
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
