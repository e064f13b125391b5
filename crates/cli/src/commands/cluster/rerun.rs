//! `streamkeeper rerun`: resumes a failed job as a new job.

use clap::Args;
use serde_json::{Value, json};
use streamkeeper_cluster::JobId;

use super::client::Client;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::print;

/// The arguments of `streamkeeper rerun`.
#[derive(Args, Debug)]
#[command(after_help = "\
Resubmits the job's SQL under a new job ID and restores its latest checkpoint, so no row is lost or \
processed twice. Without a checkpoint, the job starts as it did originally. To change the SQL, use \
`streamkeeper run --from-savepoint` with the checkpoint that `streamkeeper info` shows.")]
pub(crate) struct RerunArgs {
    /// The ID of a failed or cancelled job, or a unique prefix.
    #[arg(value_name = "JOB", value_parser = super::job_ids::parse_prefix)]
    job: String,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Runs a job again from its latest checkpoint.
pub(crate) fn rerun(args: &RerunArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.resolve_job_id(&args.job)?;

    // A client-generated id makes the request safe to retry after a failover.
    let body = json!({ "id": JobId::random().to_string() });
    let response = client.post(&format!("/v1/streamkeeper/jobs/{job}/rerun"), &body)?;
    if args.target.json {
        return print(&format!("{response}\n"));
    }

    let id = response["jobid"].as_str().unwrap_or_default();
    let from = response.get("from").and_then(Value::as_str);
    let from = from.map_or_else(
        || "It starts from the beginning: there was no checkpoint.".to_owned(),
        |from| format!("It resumes from {from}"),
    );
    print(&format!("Job has been submitted with JobID {id}. {from}\n"))
}
