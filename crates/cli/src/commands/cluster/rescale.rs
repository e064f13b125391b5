//! `streamkeeper rescale`: changes the parallelism of a running job.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Map, Value, json};

use super::client::Client;
use super::{ClusterTarget, configuration, savepoint};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;

/// How often the progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// After this long, the command prints what it is waiting for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// What `streamkeeper rescale` is asked to do.
#[derive(Args, Debug)]
#[command(after_help = "\
The tasks pause after a checkpoint and resume at the new parallelism. State that stays with a task remains \
in memory; only the rest is read from the checkpoint. The job keeps its ID, and no row is lost or \
processed twice. If there are too few free slots, the job runs unchanged until there are enough.")]
pub(crate) struct RescaleArgs {
    /// The job ID, or a unique prefix.
    #[arg(value_name = "JOB", value_parser = super::job_ids::beginning)]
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
    let job = client.job(&args.job)?;
    let requirements = format!("/jobs/{job}/resource-requirements");
    let known = client.get(&requirements)?;
    let bounds = |known: &Value| {
        let lower = known["parallelism"]["lowerBound"].as_u64().unwrap_or(1).min(args.parallelism.into());
        json!({ "parallelism": { "lowerBound": lower, "upperBound": args.parallelism } })
    };
    let wanted: Map<String, Value> = known
        .as_object()
        .into_iter()
        .flatten()
        .map(|(vertex, known)| (vertex.clone(), bounds(known)))
        .collect();
    let began = Instant::now();
    client.put(&requirements, &Value::Object(wanted))?;
    if !args.detached {
        wait(&client, args, &job, began)?;
    }
    if args.target.json {
        return print(&format!("{}\n", json!({ "jobid": job, "parallelism": args.parallelism })));
    }
    let so = if args.detached { "will run" } else { "runs" };
    print(&format!("Job {job} {so} at parallelism {}.\n", args.parallelism))
}

/// Waits until the job runs at the parallelism that was asked for.
fn wait(client: &Client, args: &RescaleArgs, id: &str, began: Instant) -> Result<(), Failure> {
    let mut told = false;
    let waiting = WaitIndicator::for_what("Rescaling", args.target.json);
    loop {
        let job = client.get(&format!("/v1/streamkeeper/jobs/{id}"))?;
        match job.get("state").and_then(Value::as_str).unwrap_or_default() {
            state @ ("FINISHED" | "CANCELED" | "FAILED") => {
                return Err(Failure::job(format!("job {id} has ended in the meantime: {state}")));
            }
            _ if runs_at(&job, args.parallelism) => return Ok(()),
            _ => {}
        }
        if !told && began.elapsed() > WAIT_NOTICE_DELAY {
            told = true;
            let problem = job["problems"].as_array().and_then(|problems| problems.first()?.as_str());
            let waits = problem.unwrap_or("waiting for a checkpoint");
            let waits = &format!("Job {id}: {waits}. Interrupting this command does not cancel the rescale.");
            // Progress messages go to standard error.
            if waiting.is_shown() { waiting.say(waits) } else { eprintln!("{waits}") }
        }
        savepoint::show_progress(client, &format!("/jobs/{id}"), &waiting);
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn runs_at(job: &Value, parallelism: u32) -> bool {
    let vertices = || job.get("vertices").and_then(Value::as_array).into_iter().flatten();
    let subtasks =
        || vertices().flat_map(|v| v.get("subtasks").and_then(Value::as_array).into_iter().flatten());
    let begun = |s: &Value| matches!(s.get("state").and_then(Value::as_str), Some("RUNNING" | "FINISHED"));
    job.get("parallelism").and_then(Value::as_u64) == Some(u64::from(parallelism))
        && subtasks().next().is_some()
        && subtasks().all(begun)
}
