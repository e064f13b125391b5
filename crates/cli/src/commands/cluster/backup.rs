//! `streamkeeper backup` and `streamkeeper restore`: repeat the leader's steps until the work is complete.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use streamkeeper_cluster::rest::bodies::backup::{
    BackupProgress, BackupRequest, PendingSavepoint, RestoreOutcome, RestoreProgress, RestoreRequest,
    TakenSavepoint,
};
use streamkeeper_cluster::rest::bodies::variant_name;
use streamkeeper_text::one_line;

use super::client::Client;
use super::savepoint::{JobOperation, absolute_path, run_job_operation};
use super::upgrade::print_warnings;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::numbers::count_with_noun;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::rest_client::Response;

/// A job that is submitted or upgraded during a backup needs another round of savepoints.
const MAX_ROUNDS: usize = 5;

/// The arguments of `streamkeeper backup`.
#[derive(Args, Debug)]
#[command(after_help = "\
Saves the catalog, configuration documents, users, plain and materialized tables, and the state of running jobs and \
mirrors. The jobs keep running. Secrets stay encrypted, so keep the cluster's key too.

Example:
  streamkeeper backup s3://backups/2027-01-05")]
pub(crate) struct BackupArgs {
    /// A new or empty directory, or an object store URL, that all processes of the cluster can reach.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    #[command(flatten)]
    target: ClusterTarget,
}

/// The arguments of `streamkeeper restore`.
#[derive(Args, Debug)]
#[command(after_help = "\
The original cluster must no longer run. Each job resumes from its saved state, or takes a new snapshot if its \
replication slot has moved on. If a job is refused, the others are restored, and the exit code is 1. Repeating the \
command restores the rest.")]
pub(crate) struct RestoreArgs {
    /// The directory or object store URL of the backup.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Compute the result of a refused job again, even if that loses rows.
    #[arg(long, conflicts_with = "from_now")]
    reread: bool,
    /// Resume a refused job, and keep the rows that its sinks have received since the backup.
    #[arg(long)]
    from_now: bool,
    /// Resume the jobs with append-only sinks, which get the rows again that were written after the backup.
    #[arg(long)]
    allow_repeated_rows: bool,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Backs up a cluster.
pub(crate) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let directory = absolute_path(&args.directory)?;
    let mut request = BackupRequest { directory, savepoints: BTreeMap::new() };
    for _ in 0..MAX_ROUNDS {
        let progress = client.post_as::<BackupProgress>("/v1/streamkeeper/backup", &request)?;
        if progress.pending.is_empty() {
            return print_backup(&args.target, &progress, &request.directory.display().to_string());
        }
        for job in &progress.pending {
            let name = take_savepoint(&client, &args.target, job)?;
            request.savepoints.insert(job.jobid.clone(), TakenSavepoint { version: job.version, name });
        }
    }
    Err(Failure::job(
        "the backup is incomplete, because the jobs keep changing: repeat it with a new directory",
    ))
}

/// Returns the last component of the savepoint's path.
fn take_savepoint(
    client: &Client,
    target: &ClusterTarget,
    job: &PendingSavepoint,
) -> Result<String, Failure> {
    let indicator = WaitIndicator::start("Savepoint", target.json);
    let operation = JobOperation::Savepoint { directory: Some(job.directory.display().to_string()) };
    let savepoint = run_job_operation(client, &job.jobid, &operation, &indicator).map_err(|failure| {
        let name = one_line(&job.name);
        Failure::job(format!(
            "the backup is incomplete, because the savepoint of {name} has failed: {}",
            failure.message
        ))
    })?;
    Ok(savepoint.location.unwrap_or_default().rsplit('/').next().unwrap_or_default().to_owned())
}

fn print_backup(
    target: &ClusterTarget,
    response: &Response<BackupProgress>,
    directory: &str,
) -> Result<(), Failure> {
    print_warnings(&response.warnings);
    let mut text = format!(
        "Saved {} and {} to {directory}\n",
        count_with_noun(response.objects, "catalog object"),
        count_with_noun(response.jobs, "job")
    );
    if response.needs_key {
        text += "Its secrets are encrypted: a restore needs this cluster's key, which the backup does not contain.\n";
    }
    target.report(response, &text)
}

/// Restores a backup on an empty cluster.
pub(crate) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let directory = absolute_path(&args.directory)?;
    let mut request = RestoreRequest {
        directory: directory.clone(),
        handled: BTreeMap::new(),
        reread: args.reread,
        from_now: args.from_now,
        allow_repeated_rows: args.allow_repeated_rows,
    };
    let mut jobs = Vec::new();
    loop {
        let progress: RestoreProgress = client.post_as("/v1/streamkeeper/restore", &request)?.body;
        for job in progress.jobs {
            request.handled.insert(job.saved_id.clone(), job.outcome != RestoreOutcome::Failed);
            if !args.target.json {
                let reason = job.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
                print(&format!("{:10}  {}{reason}\n", variant_name(job.outcome), one_line(&job.name)))?;
            }
            print_warnings(&job.warnings);
            jobs.push(job);
        }
        print_warnings(&progress.warnings);
        if progress.is_done {
            break;
        }
    }

    let failed = jobs.iter().filter(|job| job.outcome == RestoreOutcome::Failed).count();
    if args.target.json {
        print(&format!("{}\n", json!({ "jobs": jobs })))?;
    } else if failed == 0 {
        print(&format!("Restored {}\n", directory.display()))?;
    }
    match failed {
        0 => Ok(()),
        _ => Err(Failure::job(format!(
            "cannot restore {failed} of {}: remove the causes, and repeat the command",
            count_with_noun(jobs.len(), "job")
        ))),
    }
}
