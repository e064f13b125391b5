//! `streamkeeper backup` and `streamkeeper restore`: repeat the leader's steps until the work is complete.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use serde_json::json;
use streamkeeper_cluster::rest::bodies::backup::{
    BackupProgress, BackupRequest, PendingSavepoint, RestoreOutcome, RestoreProgress, RestoreRequest,
    RestoredJob, TakenSavepoint,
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

/// A savepoint can need two more rounds for its commit. A job that is submitted, upgraded or restarted during a backup
/// needs another savepoint.
const MAX_ROUNDS: usize = 15;

/// A job's savepoint fails if the job restarts or ends. The next round then saves its last checkpoint, or tries again.
const MAX_FAILURES_PER_JOB: usize = 3;

/// The arguments of `streamkeeper backup`.
#[derive(Args, Debug)]
#[command(after_help = "\
Saves the catalog, configuration documents, users, plain and materialized tables, the znodes of tables, and the state \
of each job or mirror that runs or can be rerun. The jobs keep running. Secrets stay encrypted, so keep the cluster's key too.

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
replication slot has moved on. The command waits until the jobs run. If one is refused or does not run, the others are \
restored, and the exit code is 1. Repeating the command restores the rest, and reruns the failed ones.")]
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
    /// Resume a job without the saved output that its sink can no longer commit.
    #[arg(long)]
    allow_non_restored_state: bool,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Backs up a cluster.
pub(crate) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let directory = absolute_path(&args.directory)?;
    let mut request = BackupRequest { directory, savepoints: BTreeMap::new() };
    let mut failure_counts: BTreeMap<String, usize> = BTreeMap::new();
    for _ in 0..MAX_ROUNDS {
        let progress = client.post_as::<BackupProgress>("/v1/streamkeeper/backup", &request)?;
        if progress.pending.is_empty() {
            return print_backup(&args.target, &progress, &request.directory.display().to_string());
        }
        for job in &progress.pending {
            let Err(failure) = take_step(&client, &args.target, job, &mut request) else { continue };
            let failure_count = failure_counts.entry(job.jobid.clone()).or_default();
            *failure_count += 1;
            if *failure_count == MAX_FAILURES_PER_JOB || client.is_interrupted() {
                return Err(failure);
            }
            // No job has this version. The entry shows the leader that this backup has written to the directory.
            let failed = TakenSavepoint { version: -1, attempts: None, name: String::new() };
            request.savepoints.entry(job.jobid.clone()).or_insert(failed);
        }
    }
    Err(Failure::job(
        "the backup is incomplete, because the jobs keep changing: repeat it with a new directory",
    ))
}

/// Takes the savepoint or checkpoint that a job needs, and adds a savepoint to the `request`.
fn take_step(
    client: &Client,
    target: &ClusterTarget,
    job: &PendingSavepoint,
    request: &mut BackupRequest,
) -> Result<(), Failure> {
    let (title, operation) = if job.needs_checkpoint {
        ("Checkpoint", JobOperation::Checkpoint)
    } else {
        ("Savepoint", JobOperation::Savepoint { directory: Some(job.directory.display().to_string()) })
    };
    let indicator = WaitIndicator::start(title, target.json);
    let result = run_job_operation(client, &job.jobid, &operation, &indicator).map_err(|failure| {
        Failure::job(format!(
            "the backup is incomplete, because the {} of {} has failed: {}",
            title.to_lowercase(),
            one_line(&job.name),
            failure.message
        ))
    })?;

    if !job.needs_checkpoint {
        let name = result.location.unwrap_or_default().rsplit('/').next().unwrap_or_default().to_owned();
        let taken = TakenSavepoint { version: job.version, attempts: Some(job.attempts), name };
        request.savepoints.insert(job.jobid.clone(), taken);
    }
    Ok(())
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
        allow_non_restored_state: args.allow_non_restored_state,
        waited_ms: 0,
    };
    let jobs = restore_jobs(&client, &mut request)?;

    let is_failed =
        |job: &&RestoredJob| matches!(job.outcome, RestoreOutcome::Failed | RestoreOutcome::Waiting);
    let failed = jobs.iter().filter(is_failed).count();
    if args.target.json {
        print(&format!("{}\n", json!({ "jobs": jobs })))?;
    } else {
        for job in &jobs {
            let reason = job.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
            print(&format!("{:10}  {}{reason}\n", variant_name(job.outcome), one_line(&job.name)))?;
        }
        if failed == 0 {
            print(&format!("Restored {}\n", directory.display()))?;
        }
    }
    match failed {
        0 => Ok(()),
        _ => Err(Failure::job(format!(
            "cannot restore {failed} of {}: remove the causes, and repeat the command",
            count_with_noun(jobs.len(), "job")
        ))),
    }
}

/// Restores all jobs, waits until they run, and returns their outcomes.
fn restore_jobs(client: &Client, request: &mut RestoreRequest) -> Result<Vec<RestoredJob>, Failure> {
    let mut jobs: Vec<RestoredJob> = Vec::new();
    let mut waiting_since = Instant::now();
    loop {
        request.waited_ms = u64::try_from(waiting_since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let progress: RestoreProgress = client.post_as("/v1/streamkeeper/restore", &*request)?.body;
        print_warnings(&progress.warnings);
        for job in progress.jobs {
            request.handled.insert(job.saved_id.clone(), job.outcome != RestoreOutcome::Failed);
            print_warnings(&job.warnings);
            jobs.push(job);
            waiting_since = Instant::now();
        }

        for problem in progress.not_running {
            if let Some(job) = jobs.iter_mut().find(|job| job.saved_id == problem.saved_id) {
                *job = RestoredJob { warnings: std::mem::take(&mut job.warnings), ..problem };
            }
        }
        if progress.is_done {
            return Ok(jobs);
        }
    }
}
