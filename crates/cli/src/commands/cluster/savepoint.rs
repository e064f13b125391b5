//! `streamkeeper savepoint`, `stop` and `checkpoint`: trigger an operation on a running job, and wait for its
//! result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use streamkeeper_cluster::JobId;
use streamkeeper_dataflow::config::{foreign_scheme, without_scheme};

use super::client::Client;
use super::inspect::{InspectArgs, inspect};
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;

/// How often the operation's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What `streamkeeper savepoint` is asked to do.
#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
A savepoint is a self-contained directory, DIR/savepoint-<job>-<random>. It can be copied, moved, and \
restored with `streamkeeper run --from-savepoint`. The job keeps running, and the savepoint does not \
commit output written since the last checkpoint."
)]
pub(crate) struct SavepointArgs {
    #[command(subcommand)]
    what: Option<SavepointCommand>,
    #[command(flatten)]
    take: TriggerSavepointArgs,
}

#[derive(Subcommand, Debug)]
enum SavepointCommand {
    /// Show the contents of a savepoint or checkpoint.
    Inspect(InspectArgs),
    /// Delete a savepoint.
    Dispose(DisposeArgs),
}

#[derive(Args, Debug)]
struct TriggerSavepointArgs {
    /// The job ID, or a unique prefix.
    #[arg(value_name = "JOB", required = true, value_parser = super::job_ids::beginning)]
    job: Option<String>,
    /// The directory for the savepoint [default: the job's execution.checkpointing.savepoint-dir].
    #[arg(value_name = "DIR")]
    directory: Option<PathBuf>,
    #[command(flatten)]
    target: ClusterTarget,
}

#[derive(Args, Debug)]
struct DisposeArgs {
    /// The savepoint's directory.
    #[arg(value_name = "PATH")]
    path: PathBuf,
    #[command(flatten)]
    target: ClusterTarget,
}

/// What `streamkeeper stop` is asked to do.
#[derive(Args, Debug)]
#[command(after_help = "\
The sources stop reading, all output is committed, and the job ends as FINISHED. `streamkeeper run \
--from-savepoint` resumes exactly there.

With --drain, all event-time windows fire first, and a resumed job treats later rows as late. Drain only a \
job that you will not resume.")]
pub(crate) struct StopArgs {
    /// The job ID, or a unique prefix.
    #[arg(value_name = "JOB", value_parser = super::job_ids::beginning)]
    job: String,
    /// Take a savepoint. This is always done, so the flag has no effect.
    #[arg(long)]
    savepoint: bool,
    /// The directory for the savepoint [default: the job's execution.checkpointing.savepoint-dir].
    #[arg(short = 'p', long, value_name = "DIR", alias = "savepointPath")]
    savepoint_path: Option<PathBuf>,
    /// Advance the watermark to the end of event time before stopping.
    #[arg(short, long)]
    drain: bool,
    #[command(flatten)]
    target: ClusterTarget,
}

/// What `streamkeeper checkpoint` is asked to do.
#[derive(Args, Debug)]
pub(crate) struct CheckpointArgs {
    /// The job ID, or a unique prefix.
    #[arg(value_name = "JOB", value_parser = super::job_ids::beginning)]
    job: String,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Takes a savepoint, or runs a savepoint subcommand.
pub(crate) fn savepoint(args: &SavepointArgs) -> Result<(), Failure> {
    match &args.what {
        Some(SavepointCommand::Inspect(inspected)) => inspect(inspected),
        Some(SavepointCommand::Dispose(disposed)) => dispose(disposed),
        None => {
            let take = &args.take;
            let client = Client::new(&take.target, &configuration(&take.target.set)?)?;
            let path = format!("/jobs/{}/savepoints", client.job(take.job.as_deref().unwrap_or_default())?);
            let body = json!({ "target-directory": absolute(take.directory.as_deref())? });
            let waiting = WaitIndicator::for_what("Savepoint", take.target.json);
            let done = operation(&client, &path, &path, body, &waiting)?;
            drop(waiting);
            show(&take.target, &done, || format!("Savepoint completed. Path: {}\n", location(&done)))
        }
    }
}

/// Ends a job with a savepoint.
pub(crate) fn stop(args: &StopArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.job(&args.job)?;
    let of_job = |what: &str| format!("/jobs/{job}/{what}");
    let body = json!({ "targetDirectory": absolute(args.savepoint_path.as_deref())?, "drain": args.drain });
    let waiting = WaitIndicator::for_what(if args.drain { "Draining" } else { "Stopping" }, args.target.json);
    let done = operation(&client, &of_job("stop"), &of_job("savepoints"), body, &waiting)?;
    drop(waiting);
    show(&args.target, &done, || format!("Job {job} has finished. Savepoint: {}\n", location(&done)))
}

/// Takes a checkpoint.
pub(crate) fn checkpoint(args: &CheckpointArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.job(&args.job)?;
    let path = format!("/jobs/{job}/checkpoints");
    let waiting = WaitIndicator::for_what("Checkpoint", args.target.json);
    let done = operation(&client, &path, &path, json!({}), &waiting)?;
    drop(waiting);
    let id = done.get("checkpointId").and_then(Value::as_u64).unwrap_or_default();
    show(&args.target, &done, || format!("Checkpoint {id} of job {job} completed.\n"))
}

fn dispose(args: &DisposeArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let path = "/savepoint-disposal";
    let waiting = WaitIndicator::for_what("Deleting", args.target.json);
    let body = json!({ "savepoint-path": absolute(Some(&args.path))? });
    let done = operation(&client, path, path, body, &waiting)?;
    drop(waiting);
    show(&args.target, &done, || format!("Savepoint {} was deleted.\n", args.path.display()))
}

fn show(target: &ClusterTarget, done: &Value, text: impl FnOnce() -> String) -> Result<(), Failure> {
    print(&if target.json { format!("{done}\n") } else { text() })
}

/// The savepoint's location, without Flink's `file:` prefix.
fn location(done: &Value) -> &str {
    let location = done.get("location").and_then(Value::as_str).unwrap_or_default();
    location.strip_prefix("file:").unwrap_or(location)
}

/// Makes a path absolute, because the cluster's processes have a different working directory.
pub(super) fn absolute(path: Option<&Path>) -> Result<Option<PathBuf>, Failure> {
    path.map(whole).transpose()
}

/// Converts a path or `file:` URI to an absolute path.
pub(super) fn whole(path: &Path) -> Result<PathBuf, Failure> {
    let text = path.to_string_lossy();
    // The server validates URIs with other schemes.
    if foreign_scheme(&text).is_some() {
        return Ok(path.to_path_buf());
    }
    let path = if text.starts_with("file:") { Path::new(without_scheme(&text)) } else { path };
    std::path::absolute(path).map_err(|e| Failure::usage(format!("{}: {e}", path.display())))
}

/// Triggers an asynchronous operation and waits for it to complete.
pub(super) fn operation(
    client: &Client,
    path: &str,
    looked_at: &str,
    mut body: Value,
    waiting: &WaitIndicator,
) -> Result<Value, Failure> {
    let job = looked_at.strip_suffix("/savepoints").or(looked_at.strip_suffix("/checkpoints"));
    let begun = match job {
        // A client-generated trigger id makes retries idempotent.
        Some(_) => {
            body["triggerId"] = JobId::random().to_string().into();
            client.post(path, &body)?
        }
        None => client.post_once(path, &body)?,
    };
    let id = begun.get("request-id").and_then(Value::as_str).unwrap_or_default();
    let path = format!("{looked_at}/{id}");
    loop {
        let shown = client.find(&path)?.ok_or_else(|| Failure::job(lost(job)))?;
        if shown.pointer("/status/id").and_then(Value::as_str) == Some("COMPLETED") {
            let done = shown.get("operation").cloned().unwrap_or_default();
            return match done.pointer("/failure-cause/stack-trace").and_then(Value::as_str) {
                Some(reason) => Err(Failure::job(reason)),
                None => Ok(done),
            };
        }
        if let Some(job) = job {
            show_progress(client, job, waiting);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The advice for an operation whose outcome is unknown. Only the leader that started it tracks it.
fn lost(job: Option<&str>) -> String {
    let next = match job.and_then(|job| job.strip_prefix("/jobs/")) {
        Some(job) => format!(
            "check with `streamkeeper info {job}` whether the job is running, and with `streamkeeper \
             events {job}` whether a savepoint was completed; if not, retry. A savepoint without a \
             _metadata file is incomplete, and can be deleted"
        ),
        None => "retry the command".to_owned(),
    };
    format!(
        "the leading JobManager has changed, and the new one does not know the outcome of this \
         request: {next}"
    )
}

/// Shows the progress of a job's checkpoint or savepoint, if the indicator is visible.
pub(super) fn show_progress(client: &Client, job: &str, waiting: &WaitIndicator) {
    if !waiting.is_shown() {
        return;
    }
    let Ok(shown) = client.get(&format!("{job}/checkpoints")) else { return };
    let Some(latest) = shown.pointer("/history/0") else { return };
    let number = |key: &str| latest.get(key).and_then(Value::as_u64).unwrap_or_default();
    if latest.get("status").and_then(Value::as_str) == Some("IN_PROGRESS") {
        let of =
            if latest.get("is_savepoint") == Some(&Value::Bool(true)) { "Savepoint" } else { "Checkpoint" };
        waiting.say(format!(
            "{of} {}: {} of {} subtasks, {} KiB",
            number("id"),
            number("num_acknowledged_subtasks"),
            number("num_subtasks"),
            number("state_size").div_euclid(1024),
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use streamkeeper_dataflow::config::Config;

    use super::*;

    /// Starts a mock JobManager that sends these responses in order.
    fn job_manager(answers: &'static [(&str, &str)]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        std::thread::spawn(move || {
            for (status, body) in answers {
                let (mut stream, _) = listener.accept().expect("a client");
                let (mut request, mut byte) = (Vec::new(), [0]);
                let is_whole = |request: &[u8]| match request.starts_with(b"GET") {
                    true => request.ends_with(b"\r\n\r\n"),
                    false => request.ends_with(b"}"),
                };
                while !is_whole(&request) && stream.read(&mut byte).expect("a request") == 1 {
                    request.push(byte[0]);
                }
                let length = body.len();
                write!(
                    stream,
                    "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
                )
                .expect("it listens");
            }
        });
        address
    }

    #[test]
    fn operation_unknown_to_the_new_leader_fails_with_advice() {
        let answers = &[
            ("503 Service Unavailable", r#"{"errors": ["nobody leads"]}"#),
            ("202 Accepted", r#"{"request-id": "ab"}"#),
            ("404 Not Found", r#"{"errors": ["Operation not found"]}"#),
        ];
        let target = ClusterTarget { jobmanager: Some(job_manager(answers)), set: Vec::new(), json: true };
        let client = Client::new(&target, &Config::default()).expect("an address");
        let waiting = WaitIndicator::for_what("Savepoint", true);
        let path = "/jobs/cd/savepoints";
        let failure = operation(&client, path, path, json!({}), &waiting).expect_err("it is lost");
        assert_eq!(failure.code, 1);
        assert!(failure.message.contains("the leading JobManager has changed"), "{}", failure.message);
        assert!(failure.message.contains("`streamkeeper events cd`"), "{}", failure.message);
    }
}
