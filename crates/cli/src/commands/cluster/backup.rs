//! `streamkeeper backup` and `streamkeeper restore`: repeat the leader's steps until the work is complete.

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};
use streamkeeper_text::one_line;

use super::client::Client;
use super::jobs::{array_field, str_field};
use super::savepoint::{absolute_path, run_async_operation};
use super::upgrade::print_warnings;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::numbers::count_with_noun;
use crate::output::print;
use crate::output::progress::WaitIndicator;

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
    let mut request = json!({ "directory": directory, "savepoints": {} });
    for _ in 0..MAX_ROUNDS {
        let response = client.post("/v1/streamkeeper/backup", &request)?;
        if array_field(&response, "pending").next().is_none() {
            return print_backup(&args.target, &response, &directory.display().to_string());
        }
        for job in array_field(&response, "pending") {
            let name = take_savepoint(&client, &args.target, job)?;
            request["savepoints"][str_field(job, "jobid")] =
                json!({ "version": job["version"], "name": name });
        }
    }
    Err(Failure::job(
        "the backup is incomplete, because the jobs keep changing: repeat it with a new directory",
    ))
}

/// Returns the last component of the savepoint's path.
fn take_savepoint(client: &Client, target: &ClusterTarget, job: &Value) -> Result<String, Failure> {
    let indicator = WaitIndicator::start("Savepoint", target.json);
    let path = format!("/jobs/{}/savepoints", str_field(job, "jobid"));
    let body = json!({ "target-directory": job["directory"] });
    let savepoint = run_async_operation(client, &path, &path, body, &indicator).map_err(|failure| {
        let name = one_line(str_field(job, "name"));
        Failure::job(format!(
            "the backup is incomplete, because the savepoint of {name} has failed: {}",
            failure.message
        ))
    })?;
    Ok(str_field(&savepoint, "location").rsplit('/').next().unwrap_or_default().to_owned())
}

fn print_backup(target: &ClusterTarget, response: &Value, directory: &str) -> Result<(), Failure> {
    print_warnings(response);
    if target.json {
        return print(&format!("{response}\n"));
    }
    let mut text = format!(
        "Saved {} and {} to {directory}\n",
        count_with_noun(&response["objects"], "catalog object"),
        count_with_noun(&response["jobs"], "job")
    );
    if response["needs_key"] == true {
        text += "Its secrets are encrypted: a restore needs this cluster's key, which the backup does not contain.\n";
    }
    print(&text)
}

/// Restores a backup on an empty cluster.
pub(crate) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let directory = absolute_path(&args.directory)?;
    let mut request = json!({
        "directory": directory,
        "handled": {},
        "reread": args.reread,
        "from_now": args.from_now,
        "allow_repeated_rows": args.allow_repeated_rows,
    });
    let mut jobs = Vec::new();
    loop {
        let response = client.post("/v1/streamkeeper/restore", &request)?;
        for job in array_field(&response, "jobs") {
            request["handled"][str_field(job, "saved_id")] = (job["outcome"] != "failed").into();
            if !args.target.json {
                let reason = job["reason"].as_str().map(|reason| format!(": {reason}")).unwrap_or_default();
                print(&format!(
                    "{:10}  {}{reason}\n",
                    str_field(job, "outcome"),
                    one_line(str_field(job, "name"))
                ))?;
            }
            print_warnings(job);
            jobs.push(job.clone());
        }
        print_warnings(&response);
        if response["is_done"] == true {
            break;
        }
    }

    let failed = jobs.iter().filter(|job| job["outcome"] == "failed").count();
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
