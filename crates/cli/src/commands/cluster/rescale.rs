//! `streamkeeper rescale`: changes the parallelism of a running job.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use streamkeeper_cluster::rest::bodies::job_details::{JobDetails, SubtaskDetails};
use streamkeeper_cluster::rest::bodies::jobs::{ParallelismBounds, ResourceRequirements, VertexRequirement};

use super::client::Client;
use super::waiting::WaitReporter;
use super::{ClusterTarget, configuration, savepoint};
use crate::Failure;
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

    let verb = if args.detached { "will run" } else { "runs" };
    let text = format!("Job {job} {verb} at parallelism {}.\n", args.parallelism);
    args.target.report(&json!({ "jobid": job, "parallelism": args.parallelism }), &text)
}

/// Gives all vertices this upper bound.
fn with_upper_bound(mut requirements: ResourceRequirements, upper_bound: i64) -> ResourceRequirements {
    for VertexRequirement { parallelism } in requirements.values_mut() {
        let lower_bound = Some(parallelism.lower_bound.unwrap_or(1).clamp(1, upper_bound));
        *parallelism = ParallelismBounds { lower_bound, upper_bound };
    }
    requirements
}

/// Stores the job's new resource requirements. They name its vertices, which a leader knows only once it has
/// planned the job, and which an upgrade can replace.
fn request_parallelism(client: &Client, job: &str, parallelism: u32) -> Result<(), Failure> {
    let path = format!("/jobs/{job}/resource-requirements");
    let deadline = Instant::now() + PLANNING_TIMEOUT;
    let mut rejected = None;
    let mut has_reported = false;
    loop {
        let requested = with_upper_bound(client.get_as(&path)?.body, parallelism.into());
        let is_last_attempt = rejected.as_ref() == Some(&requested)
            || Instant::now() >= deadline
            || client.job_state(job)?.is_terminal();
        if is_last_attempt || !requested.is_empty() {
            match client.put(&path, &requested) {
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
        let job = client.job(id)?;
        if job.state.is_terminal() {
            return Err(Failure::job(format!("job {id} has ended in the meantime: {}", job.state)));
        }
        if runs_at_parallelism(&job, args.parallelism) {
            return Ok(());
        }

        reporter.poll(&indicator);
        savepoint::show_progress(client, id, &indicator);
    }
}

fn runs_at_parallelism(job: &JobDetails, parallelism: u32) -> bool {
    let has_started = |subtask: &SubtaskDetails| matches!(subtask.state.as_str(), "RUNNING" | "FINISHED");
    job.parallelism == parallelism && job.subtasks().next().is_some() && job.subtasks().all(has_started)
}
