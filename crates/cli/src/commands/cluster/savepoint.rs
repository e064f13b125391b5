//! `streamkeeper savepoint`, `stop` and `checkpoint`: trigger an operation on a running job, and wait for its
//! result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::location::without_scheme;
use streamkeeper_dataflow::config::foreign_scheme;

use super::client::Client;
use super::inspect::{InspectArgs, inspect};
use super::rerun::resume_advice;
use super::waiting::WaitReporter;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;

/// How often the operation's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How many leader failovers an operation on a job survives.
const MAX_LEADER_CHANGES: usize = 3;

/// The arguments of `streamkeeper savepoint`.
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
    command: Option<SavepointCommand>,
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
    /// The job's name, its ID, or a unique prefix of the ID.
    #[arg(value_name = "JOB", required = true)]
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

/// The arguments of `streamkeeper stop`.
#[derive(Args, Debug)]
#[command(after_help = "\
The sources stop reading, all output is committed, and the job ends as FINISHED. `streamkeeper run \
--from-savepoint` resumes exactly there. A job that cannot take a savepoint is stopped at its last \
checkpoint, which becomes the savepoint.

With --drain, all event-time windows fire first, and a resumed job treats later rows as late. Drain only a \
job that you will not resume.")]
pub(crate) struct StopArgs {
    /// The job's name, its ID, or a unique prefix of the ID.
    #[arg(value_name = "JOB")]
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

/// The arguments of `streamkeeper checkpoint`.
#[derive(Args, Debug)]
pub(crate) struct CheckpointArgs {
    /// The job's name, its ID, or a unique prefix of the ID.
    #[arg(value_name = "JOB")]
    job: String,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Takes a savepoint, or runs a savepoint subcommand.
pub(crate) fn savepoint(args: &SavepointArgs) -> Result<(), Failure> {
    match &args.command {
        Some(SavepointCommand::Inspect(inspect_args)) => inspect(inspect_args),
        Some(SavepointCommand::Dispose(dispose_args)) => dispose(dispose_args),
        None => {
            let take = &args.take;
            let client = Client::new(&take.target, &configuration(&take.target.set)?)?;
            let path = format!(
                "/jobs/{}/savepoints",
                client.resolve_job_id(take.job.as_deref().unwrap_or_default())?
            );
            let body = json!({ "target-directory": optional_absolute_path(take.directory.as_deref())? });
            let indicator = WaitIndicator::start("Savepoint", take.target.json);
            let result = run_async_operation(&client, &path, &path, body, &indicator)?;
            drop(indicator);
            print_result(&take.target, &result, || {
                format!("Savepoint completed. Path: {}\n", location(&result))
            })
        }
    }
}

/// Ends a job with a savepoint.
pub(crate) fn stop(args: &StopArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.resolve_job_id(&args.job)?;
    let details = client.get_optional(&format!("/v1/streamkeeper/jobs/{job}"))?.unwrap_or_default();
    if details["state"] == "FAILED" && !args.drain {
        let checkpoint = details["checkpoints"]["paths"].as_array().and_then(|paths| paths.last());
        let text =
            || format!("Job {job} has failed, so it is stopped already.\n{}", resume_advice(&job, &details));
        return print_result(&args.target, &json!({ "location": checkpoint }), text);
    }

    let job_path = |action: &str| format!("/jobs/{job}/{action}");
    let body = json!({ "targetDirectory": optional_absolute_path(args.savepoint_path.as_deref())?, "drain": args.drain });
    let indicator = WaitIndicator::start(if args.drain { "Draining" } else { "Stopping" }, args.target.json);
    let result = run_async_operation(&client, &job_path("stop"), &job_path("savepoints"), body, &indicator)?;
    drop(indicator);
    print_result(&args.target, &result, || match location(&result) {
        "" => format!(
            "Job {job} was cancelled: it could take no savepoint, and had no checkpoint. `streamkeeper rerun \
             {job}` starts it from the beginning.\n"
        ),
        savepoint => format!("Job {job} has finished. Savepoint: {savepoint}\n"),
    })
}

/// Takes a checkpoint.
pub(crate) fn checkpoint(args: &CheckpointArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.resolve_job_id(&args.job)?;
    let path = format!("/jobs/{job}/checkpoints");
    let indicator = WaitIndicator::start("Checkpoint", args.target.json);
    let result = run_async_operation(&client, &path, &path, json!({}), &indicator)?;
    drop(indicator);
    let id = result.get("checkpointId").and_then(Value::as_u64).unwrap_or_default();
    print_result(&args.target, &result, || format!("Checkpoint {id} of job {job} completed.\n"))
}

fn dispose(args: &DisposeArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let path = "/savepoint-disposal";
    let indicator = WaitIndicator::start("Deleting", args.target.json);
    let body = json!({ "savepoint-path": optional_absolute_path(Some(&args.path))? });
    let result = run_async_operation(&client, path, path, body, &indicator)?;
    drop(indicator);
    print_result(&args.target, &result, || format!("Savepoint {} was deleted.\n", args.path.display()))
}

fn print_result(
    target: &ClusterTarget,
    result: &Value,
    text: impl FnOnce() -> String,
) -> Result<(), Failure> {
    print(&if target.json { format!("{result}\n") } else { text() })
}

/// The savepoint's location, without Flink's `file:` prefix.
fn location(result: &Value) -> &str {
    let location = result.get("location").and_then(Value::as_str).unwrap_or_default();
    location.strip_prefix("file:").unwrap_or(location)
}

/// Makes a path absolute, because the cluster's processes have a different working directory.
pub(super) fn optional_absolute_path(path: Option<&Path>) -> Result<Option<PathBuf>, Failure> {
    path.map(absolute_path).transpose()
}

/// Converts a path or `file:` URI to an absolute path.
pub(super) fn absolute_path(path: &Path) -> Result<PathBuf, Failure> {
    let text = path.to_string_lossy();
    // Pass a URI with another scheme unchanged; the server validates it.
    if foreign_scheme(&text).is_some() {
        return Ok(path.to_path_buf());
    }
    let path = if text.starts_with("file:") { Path::new(without_scheme(&text)) } else { path };
    std::path::absolute(path).map_err(|e| Failure::usage(format!("{}: {e}", path.display())))
}

/// Triggers an asynchronous operation and waits for it to complete. A new leader does not know its
/// predecessor's operations, so an operation on a job is triggered again after a failover.
pub(super) fn run_async_operation(
    client: &Client,
    path: &str,
    status_path: &str,
    mut body: Value,
    indicator: &WaitIndicator,
) -> Result<Value, Failure> {
    let job_path = status_path.strip_suffix("/savepoints").or(status_path.strip_suffix("/checkpoints"));
    let unknown_outcome = || Failure::job(unknown_outcome_message(job_path));
    if job_path.is_none() {
        let accepted = client.post_once(path, &body)?;
        return await_operation(client, status_path, &accepted, job_path, indicator)?
            .ok_or_else(unknown_outcome);
    }

    // A client-generated trigger id makes retries idempotent.
    body["triggerId"] = JobId::random().to_string().into();
    let attempt = || await_operation(client, status_path, &client.post(path, &body)?, job_path, indicator);
    if let Some(result) = attempt()? {
        return Ok(result);
    }
    for _ in 0..MAX_LEADER_CHANGES {
        match attempt() {
            Ok(Some(result)) => return Ok(result),
            Ok(None) => {}
            // The outcome is unknown: the retry also fails if the first attempt succeeded and stopped the
            // job.
            Err(failure) => {
                let message = unknown_outcome_message(job_path);
                return Err(Failure::job(format!("{message}. Repeating it failed: {}", failure.message)));
            }
        }
    }
    Err(unknown_outcome())
}

/// Polls an accepted operation until it completes. Returns `None` if the leader does not know it.
fn await_operation(
    client: &Client,
    status_path: &str,
    accepted: &Value,
    job_path: Option<&str>,
    indicator: &WaitIndicator,
) -> Result<Option<Value>, Failure> {
    let id = accepted.get("request-id").and_then(Value::as_str).unwrap_or_default();
    let path = format!("{status_path}/{id}");
    let job = job_path.and_then(|path| path.strip_prefix("/jobs/"));
    let mut reporter = job.map(|job| WaitReporter::new(client, job, "request"));

    while let Some(status) = client.get_optional(&path)? {
        if status.pointer("/status/id").and_then(Value::as_str) == Some("COMPLETED") {
            let result = status.get("operation").cloned().unwrap_or_default();
            return match result.pointer("/failure-cause/stack-trace").and_then(Value::as_str) {
                Some(reason) => Err(Failure::job(reason)),
                None => Ok(Some(result)),
            };
        }

        if let (Some(job_path), Some(reporter)) = (job_path, &mut reporter) {
            reporter.poll(indicator);
            show_progress(client, job_path, indicator);
        } else {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(None)
}

/// The error message for an operation whose outcome is unknown. Only the leader that started an operation
/// tracks its status.
fn unknown_outcome_message(job_path: Option<&str>) -> String {
    let advice = match job_path.and_then(|path| path.strip_prefix("/jobs/")) {
        Some(job) => format!(
            "check with `streamkeeper info {job}` whether the job is running, and with `streamkeeper \
             events {job}` whether a savepoint was completed; if not, retry. A savepoint without a \
             _metadata file is incomplete, and can be deleted"
        ),
        None => "retry the command".to_owned(),
    };
    format!(
        "the leading JobManager has changed, and the new one does not know the outcome of this \
         request: {advice}"
    )
}

/// Shows the progress of a job's checkpoint or savepoint, if the indicator is visible.
pub(super) fn show_progress(client: &Client, job_path: &str, indicator: &WaitIndicator) {
    if !indicator.is_shown() {
        return;
    }
    let Ok(status) = client.get(&format!("{job_path}/checkpoints")) else { return };
    let Some(latest) = status.pointer("/history/0") else { return };
    let number = |key: &str| latest.get(key).and_then(Value::as_u64).unwrap_or_default();
    if latest.get("status").and_then(Value::as_str) == Some("IN_PROGRESS") {
        let kind =
            if latest.get("is_savepoint") == Some(&Value::Bool(true)) { "Savepoint" } else { "Checkpoint" };
        indicator.set_message(format!(
            "{kind} {}: {} of {} subtasks, {} KiB",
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
    fn mock_job_manager(responses: &'static [(&str, &str)]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listener should bind");
        let address = listener.local_addr().expect("listener should have an address").to_string();
        std::thread::spawn(move || {
            for (status, body) in responses {
                let (mut stream, _) = listener.accept().expect("client should connect");
                let mut request = Vec::new();
                let mut byte = [0];
                let is_complete = |request: &[u8]| match request.starts_with(b"GET") {
                    true => request.ends_with(b"\r\n\r\n"),
                    false => request.ends_with(b"}"),
                };
                while !is_complete(&request) && stream.read(&mut byte).expect("request should be read") == 1 {
                    request.push(byte[0]);
                }
                let length = body.len();
                write!(
                    stream,
                    "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
                )
                .expect("response should be written");
            }
        });
        address
    }

    #[test]
    fn rejected_retry_after_a_failover_reports_an_unknown_outcome() {
        let responses = &[
            ("503 Service Unavailable", r#"{"errors": ["nobody leads"]}"#),
            ("202 Accepted", r#"{"request-id": "ab"}"#),
            ("404 Not Found", r#"{"errors": ["Operation not found"]}"#),
            ("404 Not Found", r#"{"errors": ["Job cd has ended: FINISHED"]}"#),
        ];
        let target =
            ClusterTarget { jobmanager: Some(mock_job_manager(responses)), set: Vec::new(), json: true };
        let client = Client::new(&target, &Config::default()).expect("client should be created");
        let indicator = WaitIndicator::start("Savepoint", true);

        let path = "/jobs/cd/savepoints";
        let failure = run_async_operation(&client, path, path, json!({}), &indicator)
            .expect_err("operation should fail after the failover");

        assert_eq!(failure.code, 1);
        assert!(failure.message.contains("the leading JobManager has changed"), "{}", failure.message);
        assert!(failure.message.contains("`streamkeeper events cd`"), "{}", failure.message);
        assert!(failure.message.contains("has ended: FINISHED"), "{}", failure.message);
    }
}
