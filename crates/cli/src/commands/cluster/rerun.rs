//! `streamkeeper rerun`: resumes a job from its last checkpoint.

use clap::Args;
use streamkeeper_cluster::UpgradeState;
use streamkeeper_cluster::rest::bodies::job_details::{CheckpointSummary, JobDetails};
use streamkeeper_cluster::rest::bodies::upgrades::RerunRequest;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::RESET_EVENT_TIME;
use streamkeeper_node::timestamp::time;

use super::client::Client;
use super::upgrade::{print_resumed, print_warnings, wait_for_outcome};
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::commands::recovery_args::EventTimeArgs;

/// The arguments of `streamkeeper rerun`.
#[derive(Args, Debug)]
#[command(after_help = "\
Resubmits the job's SQL under a new job ID and restores its latest checkpoint, so no row is lost or \
processed twice. Without a checkpoint, the job starts as it did originally. A job that is restarting or stuck \
is restarted at once, and keeps its ID. To change the SQL, use `streamkeeper upgrade`.")]
pub(crate) struct RerunArgs {
    /// The job's name, its ID, or a unique prefix of the ID.
    #[arg(value_name = "JOB")]
    job: String,
    /// Keep the rows of a sink that would not equal its query, instead of backfilling it or refusing the start.
    #[arg(long)]
    from_now: bool,
    /// Backfill all keyed sinks of an ended job, even if that loses rows.
    #[arg(long, conflicts_with = "from_now")]
    reread: bool,
    #[command(flatten)]
    event_time: EventTimeArgs,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Runs a job again from its latest checkpoint.
pub(crate) fn rerun(args: &RerunArgs) -> Result<(), Failure> {
    let mut config = configuration(&args.target.set)?;
    args.event_time.apply(&mut config)?;
    let client = Client::new(&args.target, &config)?;
    let job = client.resolve_job_id(&args.job)?;

    // A client-generated id makes the request safe to retry after a failover.
    let id = JobId::random().to_string();
    let request = RerunRequest {
        id: Some(id.clone()),
        reset_event_time: config.event_time_reset().and(config.get(RESET_EVENT_TIME)).map(str::to_owned),
        from_now: args.from_now,
        reread: args.reread,
        dry_run: false,
    };
    let response = client.request_version(&job, "rerun", &request)?;
    print_warnings(response.warnings());
    if response.jobid != job {
        return print_resumed(&args.target, &response);
    }

    let outcome = wait_for_outcome(&client, &args.target, &job, &id)?;
    if outcome.state != UpgradeState::Completed {
        return Err(Failure::job(format!("job {job} still fails: {}", outcome.reason_text())));
    }
    args.target.report(&response, &format!("Job {job} was restarted, and runs.\n"))
}

/// Says where the state of a failed or cancelled job is, and how to resume it. Empty if the job had no state.
pub(super) fn resume_advice(id: &str, job: &JobDetails) -> String {
    let CheckpointSummary { paths, expires_ms, .. } = &job.checkpoints;
    let Some(path) = paths.last() else {
        let deleted = "Its checkpoints were deleted, as its retention settings ask.\n";
        return if expires_ms.is_some() { deleted.to_owned() } else { String::new() };
    };

    let until = expires_ms.map(|at| format!(" until {}", time(at))).unwrap_or_default();
    let mut advice = format!("Its last checkpoint is retained{until}: {path}\n");
    if job.can_rerun {
        advice += &format!(
            "To resume it: `streamkeeper rerun {id}`, or with new SQL: `streamkeeper upgrade {id} -f FILE`\n"
        );
    }
    advice
}
