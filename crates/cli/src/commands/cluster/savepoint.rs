//! `streamkeeper savepoint`, `stop` and `checkpoint`: trigger an operation on a running job, and wait for its
//! result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use streamkeeper_cluster::rest::bodies::checkpoints::{
    CheckpointList, CheckpointRequest, CheckpointStatistics, CheckpointStatus, DisposalRequest,
    OperationResult, OperationStatus, SavepointRequest, StopRequest, TriggerResponse,
};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::location::without_scheme;
use streamkeeper_dataflow::config::foreign_scheme;

use super::client::Client;
use super::inspect::{InspectArgs, inspect};
use super::rerun::resume_advice;
use super::waiting::WaitReporter;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::progress::WaitIndicator;
use crate::rest_client::Response;

/// How often the operation's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How many leader failovers an operation on a job survives.
const MAX_LEADER_CHANGES: usize = 3;

/// Only the leader that started an operation tracks its status.
const UNKNOWN_OUTCOME: &str =
    "the leading JobManager has changed, and the new one does not know the outcome of this request";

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
            let job = client.resolve_job_id(take.job.as_deref().unwrap_or_default())?;
            let directory = optional_absolute_path(take.directory.as_deref())?;
            let indicator = WaitIndicator::start("Savepoint", take.target.json);
            let result =
                run_job_operation(&client, &job, &JobOperation::Savepoint { directory }, &indicator)?;
            drop(indicator);
            take.target.report(&json!(result), &format!("Savepoint completed. Path: {}\n", location(&result)))
        }
    }
}

/// Ends a job with a savepoint.
pub(crate) fn stop(args: &StopArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.resolve_job_id(&args.job)?;
    let details = client.optional_job(&job)?.unwrap_or_default();
    if details.state == JobState::Failed && !args.drain {
        let text =
            format!("Job {job} has failed, so it is stopped already.\n{}", resume_advice(&job, &details));
        return args.target.report(&json!({ "location": details.checkpoints.paths.last() }), &text);
    }

    let directory = optional_absolute_path(args.savepoint_path.as_deref())?;
    let indicator = WaitIndicator::start(if args.drain { "Draining" } else { "Stopping" }, args.target.json);
    let result =
        run_job_operation(&client, &job, &JobOperation::Stop { directory, drain: args.drain }, &indicator)?;
    drop(indicator);
    let text = match location(&result) {
        "" => format!(
            "Job {job} was cancelled: it could take no savepoint, and had no checkpoint. `streamkeeper rerun \
             {job}` starts it from the beginning.\n"
        ),
        savepoint => format!("Job {job} has finished. Savepoint: {savepoint}\n"),
    };
    args.target.report(&json!(result), &text)
}

/// Takes a checkpoint.
pub(crate) fn checkpoint(args: &CheckpointArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.resolve_job_id(&args.job)?;
    let indicator = WaitIndicator::start("Checkpoint", args.target.json);
    let result = run_job_operation(&client, &job, &JobOperation::Checkpoint, &indicator)?;
    drop(indicator);
    let id = result.checkpoint_id.unwrap_or_default();
    args.target.report(&json!(result), &format!("Checkpoint {id} of job {job} completed.\n"))
}

fn dispose(args: &DisposeArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let path = "/savepoint-disposal";
    let indicator = WaitIndicator::start("Deleting", args.target.json);
    let request = DisposalRequest { savepoint_path: absolute_path(&args.path)?.display().to_string() };
    let accepted = Response::parse(client.post_once(path, &request)?)?;
    let result = await_operation(&client, path, &accepted.body, &mut || std::thread::sleep(POLL_INTERVAL))?;
    let result = result.ok_or_else(|| Failure::job(format!("{UNKNOWN_OUTCOME}: retry the command")))?;
    drop(indicator);
    args.target.report(&json!(result), &format!("Savepoint {} was deleted.\n", args.path.display()))
}

/// The savepoint's location, without Flink's `file:` prefix.
fn location(result: &OperationResult) -> &str {
    let location = result.location.as_deref().unwrap_or_default();
    location.strip_prefix("file:").unwrap_or(location)
}

/// Makes a path absolute, because the cluster's processes have a different working directory.
pub(super) fn optional_absolute_path(path: Option<&Path>) -> Result<Option<String>, Failure> {
    path.map(|path| Ok(absolute_path(path)?.display().to_string())).transpose()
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

/// An asynchronous operation on a running job.
#[derive(Clone)]
pub(super) enum JobOperation {
    Checkpoint,
    Savepoint { directory: Option<String> },
    Stop { directory: Option<String>, drain: bool },
}

/// Triggers an operation and waits for it to complete. A new leader does not know its predecessor's operations,
/// so the operation is triggered again after a failover.
pub(super) fn run_job_operation(
    client: &Client,
    job: &str,
    operation: &JobOperation,
    indicator: &WaitIndicator,
) -> Result<OperationResult, Failure> {
    // A client-generated trigger id makes retries idempotent.
    let trigger_id = Some(JobId::random().to_string());
    let (resource, status_resource, body) = match operation.clone() {
        JobOperation::Checkpoint => {
            ("checkpoints", "checkpoints", json!(CheckpointRequest { trigger_id, ..Default::default() }))
        }
        JobOperation::Savepoint { directory: target_directory } => {
            let request = SavepointRequest { target_directory, trigger_id, ..Default::default() };
            ("savepoints", "savepoints", json!(request))
        }
        JobOperation::Stop { directory: target_directory, drain } => (
            "stop",
            "savepoints",
            json!(StopRequest { target_directory, drain, trigger_id, ..Default::default() }),
        ),
    };
    let attempt = || {
        let accepted = client.post_as(&format!("/jobs/{job}/{resource}"), &body)?;
        let mut reporter = WaitReporter::new(client, job, "request");
        await_operation(client, &format!("/jobs/{job}/{status_resource}"), &accepted.body, &mut || {
            reporter.poll(indicator);
            show_progress(client, job, indicator);
        })
    };
    if let Some(result) = attempt()? {
        return Ok(result);
    }

    let message = format!(
        "{UNKNOWN_OUTCOME}: check with `streamkeeper info {job}` whether the job is running, and with \
         `streamkeeper events {job}` whether a savepoint was completed; if not, retry. A savepoint without a \
         _metadata file is incomplete, and can be deleted"
    );
    for _ in 0..MAX_LEADER_CHANGES {
        match attempt() {
            Ok(Some(result)) => return Ok(result),
            Ok(None) => {}
            // The outcome is unknown: the retry also fails if the first attempt succeeded and stopped the
            // job.
            Err(failure) => {
                return Err(Failure::job(format!("{message}. Repeating it failed: {}", failure.message)));
            }
        }
    }
    Err(Failure::job(message))
}

/// Polls an accepted operation until it completes, and calls `pause` between the polls. Returns `None` if the
/// leader does not know the operation.
fn await_operation(
    client: &Client,
    status_path: &str,
    accepted: &TriggerResponse,
    pause: &mut dyn FnMut(),
) -> Result<Option<OperationResult>, Failure> {
    let path = format!("{status_path}/{}", accepted.request_id);
    while let Some(OperationStatus { operation, .. }) = client.get_optional(&path)? {
        match operation {
            Some(OperationResult { failure_cause: Some(cause), .. }) => {
                return Err(Failure::job(cause.stack_trace));
            }
            Some(result) => return Ok(Some(result)),
            None => pause(),
        }
    }
    Ok(None)
}

/// Shows the progress of a job's checkpoint or savepoint, if the indicator is visible.
pub(super) fn show_progress(client: &Client, job: &str, indicator: &WaitIndicator) {
    if !indicator.is_shown() {
        return;
    }
    let Ok(list) = client.get_as::<CheckpointList>(&format!("/jobs/{job}/checkpoints")) else { return };
    if let Some(latest) = list.history.first().filter(|latest| latest.status == CheckpointStatus::InProgress)
    {
        let CheckpointStatistics { id, num_acknowledged_subtasks: done, num_subtasks, .. } = latest;
        let kind = if latest.is_savepoint { "Savepoint" } else { "Checkpoint" };
        let kib = latest.state_size / 1024;
        indicator.set_message(format!("{kind} {id}: {done} of {num_subtasks} subtasks, {kib} KiB"));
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

        let Err(failure) =
            run_job_operation(&client, "cd", &JobOperation::Savepoint { directory: None }, &indicator)
        else {
            panic!("operation should fail after the failover");
        };

        assert_eq!(failure.code, 1);
        assert!(failure.message.contains("the leading JobManager has changed"), "{}", failure.message);
        assert!(failure.message.contains("`streamkeeper events cd`"), "{}", failure.message);
        assert!(failure.message.contains("has ended: FINISHED"), "{}", failure.message);
    }
}
