//! The commands `streamkeeper list`, `info` and `cancel`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use streamkeeper_cluster::rest::bodies::job_details::{
    CheckpointSummary, JobDetails, JobNotice, LastFailure, OperatorDetails, PendingCheckpoint, PendingTask,
    PlanSummary, SourceTable, SubtaskDetails, VertexDetails,
};
use streamkeeper_cluster::rest::bodies::jobs::{JobList, JobOverview, JobSql, JobSummary};
use streamkeeper_cluster::rest::bodies::variant_name;
use streamkeeper_connectors::db::postgres::cdc::orphaned_slots::{Slot, slot};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::notice::Kind;
use streamkeeper_node::timestamp::time;
use streamkeeper_text::one_line;

use super::client::Client;
use super::{ClusterTarget, configuration, tables};
use crate::Failure;
use crate::doctor::replication_slots_in_script;
use crate::output::numbers::format_size;
use crate::output::{print, source_tables};
use crate::rest_client::Response;

/// The arguments of `streamkeeper list`.
#[derive(Args, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    target: ClusterTarget,
    /// Show only jobs that have not ended.
    #[arg(short, long)]
    running: bool,
    /// Show the jobs of plain tables on a terminal too. Other output always has them.
    #[arg(short, long)]
    all: bool,
}

/// The arguments that select a job on a cluster.
#[derive(Args, Debug)]
pub(crate) struct JobArgs {
    /// The job's name, its ID, or a unique prefix of the ID.
    #[arg(value_name = "JOB")]
    job: String,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Lists the jobs.
pub(crate) fn list(args: &ListArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    // Each job stays a response of its own, so that `--json` prints all of Flink's fields.
    let JobList::<Value> { jobs } = client.get_as("/jobs/overview")?.body;
    let mut jobs: Vec<Response<JobOverview>> =
        jobs.into_iter().map(Response::parse).collect::<Result<_, _>>()?;
    jobs.retain(|job| !args.running || !job.state.is_terminal());
    jobs.sort_by_key(|job| (job.state.is_terminal(), job.start_time));
    if args.target.json {
        return print(&format!("{}\n", json!(JobList { jobs: jobs.iter().map(|job| &job.json).collect() })));
    }

    // Flink's JobManager lacks this route.
    let summaries = client.get_optional::<JobList<JobSummary>>("/v1/streamkeeper/jobs")?;
    let summaries = summaries.into_iter().flat_map(|list| list.jobs);
    let summaries: BTreeMap<String, JobSummary> = summaries.map(|job| (job.jobid.clone(), job)).collect();

    // Scripts may look up these jobs in the output.
    if !args.all && std::io::stdout().is_terminal() {
        jobs.retain(|job| !summaries.get(&job.jid).is_some_and(|summary| summary.is_plain_table));
    }

    let mut lines = if jobs.is_empty() {
        "No jobs.\n".to_owned()
    } else {
        format!("{:32}  {:12}  {:19}  {}\n", "JOB", "STATE", "STARTED (UTC)", "NAME")
    };
    for JobOverview { jid, name, state, start_time, .. } in jobs.into_iter().map(|job| job.body) {
        lines.push_str(&format!("{jid:32}  {state:12}  {:19}  {}\n", time(start_time), one_line(&name)));
        let summary = summaries.get(&jid).filter(|_| !state.is_terminal());
        for problem in summary.iter().flat_map(|summary| &summary.problems) {
            lines.push_str(&format!("{:32}  problem: {problem}\n", ""));
        }
    }
    print(&(lines + &tables::format_reports(&client.tables().unwrap_or_default())))
}

/// Lists the features that a job's plan version lacks. Nothing is listed for the newest version.
fn format_plan_limitations(plan: &PlanSummary) -> String {
    let features = plan.withheld_features.iter();
    let features = features.map(|feature| format!("plan version {}, without: {feature}\n", plan.version));
    features.chain(plan.warning.iter().map(|warning| format!("warning: {warning}\n"))).collect()
}

/// Shows a job.
pub(crate) fn info(args: &JobArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let path = format!("/v1/streamkeeper/jobs/{}", client.resolve_job_id(&args.job)?);
    let job = client.get_as::<JobDetails>(&path)?;
    args.target.report(&job, &format_job(&job))
}

fn format_job(job: &JobDetails) -> String {
    let JobDetails { jobid, state, name, restarts, .. } = job;
    let [submitted, started, ended] = [job.submitted_ms, job.started_ms, job.ended_ms].map(time);
    let mut lines = format!("{jobid}  {state}  {name}\n");
    lines += &format!("submitted {submitted}, started {started}, ended {ended} (UTC), restarts {restarts}\n");

    lines.extend(job.error.iter().map(|error| format!("error: {error}\n")));
    lines.extend(job.savepoint.iter().map(|path| format!("savepoint: {}\n", path.display())));
    lines.extend(job.successor.iter().map(|successor| format!("successor: {successor}\n")));
    lines.extend(job.problems.iter().map(|problem| format!("problem: {problem}\n")));
    lines.extend(last_failure(job).map(|failure| failure + "\n"));
    lines.extend(job.notices.iter().map(|notice| format_notice(notice) + "\n"));
    lines.extend(job.plan.iter().map(format_plan_limitations));
    if let Some(upgrade) = &job.upgrade {
        let reason = upgrade.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        lines += &format!("upgrade {}  {}{reason}\n", upgrade.id, variant_name(upgrade.state));
    }
    lines.extend(job.latency_budget.iter().map(|budget| format!("latency budget: {budget}\n")));
    lines += &format_checkpoints(&job.checkpoints);
    if !job.tables.is_empty() {
        let row =
            |table: &SourceTable| source_tables::row(&table.table, &table.phase, table.rows, table.lag_ms);
        lines += &format!("\n{}", source_tables::format(&Vec::from_iter(job.tables.iter().map(row))));
    }

    for vertex in &job.vertices {
        lines += &format!("\n{}\n", vertex.name);
        lines.extend(vertex.operators.iter().map(format_operator));
        lines += &format_dropped_rows(vertex);
        for SubtaskDetails { subtask, state, attempt, taskmanager, metrics, .. } in &vertex.subtasks {
            let [rows_in, rows_out] =
                ["numRecordsIn", "numRecordsOut"].map(|name| metrics.get(name).unwrap_or(&0));
            lines += &format!(
                "  {subtask:3}  {state:12}  attempt {attempt}  {taskmanager:30}  in {rows_in}  out {rows_out}\n"
            );
        }
    }
    lines
}

/// Formats a job's checkpoint counts, and the paths of its retained checkpoints.
fn format_checkpoints(checkpoints: &CheckpointSummary) -> String {
    let CheckpointSummary { completed, failed, retained, paths, kept_paths, in_progress, .. } = checkpoints;
    let retained = Vec::from_iter(retained.iter().map(|id| format!("chk-{id}"))).join(", ");
    let retained =
        if retained.is_empty() { "none is retained".into() } else { format!("retained: {retained}") };
    let mut lines =
        format!("checkpoints: {completed} completed and {failed} failed under this leader; {retained}\n");
    lines.extend(in_progress.as_ref().and_then(describe_slow_checkpoint));
    lines.extend(paths.iter().map(|path| format!("  {path}\n")));
    lines.extend(kept_paths.iter().map(|path| format!("  {path} (kept: rows were lost after it)\n")));
    lines
}

/// Counts the late and the malformed rows of a task, if it has any.
fn format_dropped_rows(vertex: &VertexDetails) -> String {
    let counters =
        [("numLateRecordsDropped", "late rows dropped"), ("numRecordsInErrors", "malformed values ignored")];
    let counts = counters.into_iter().map(|(metric, label)| (label, vertex.total(metric)));
    counts.filter(|(_, count)| *count > 0).map(|(label, count)| format!("    {label}: {count}\n")).collect()
}

/// Formats an operator's description and resource usage.
fn format_operator(operator: &OperatorDetails) -> String {
    let OperatorDetails { rows_in, rows_out, .. } = operator;
    let mut line = format!("    {}: {rows_in} rows in, {rows_out} out", operator.description());
    if let Some(percent) = operator.busy_percent {
        line.push_str(&format!(", {percent:.0} % of the time"));
    }
    if let Some(bytes) = operator.state_bytes.filter(|bytes| *bytes > 0) {
        line.push_str(&format!(", {} of state", format_size(bytes)));
    }
    line + "\n"
}

/// Returns the cause of the latest or pending restart of a job that has not ended.
pub(super) fn last_failure(job: &JobDetails) -> Option<String> {
    let failure = job.last_failure.as_ref().filter(|_| !job.state.is_terminal())?;
    let task = match failure {
        LastFailure { task: Some(task), subtask: Some(subtask), attempt: Some(attempt), .. } => {
            format!("{task} ({}), attempt {attempt}: ", subtask + 1)
        }
        _ => String::new(),
    };
    let next_attempt =
        job.next_try_ms.map(|at| format!("; next attempt at {}", time(at))).unwrap_or_default();
    Some(format!("failed at {}: {task}{}{next_attempt}", time(failure.at_ms), failure.message))
}

/// Formats a job notice.
pub(super) fn format_notice(notice: &JobNotice) -> String {
    let label = match (notice.kind, notice.rows) {
        (Kind::Warning | Kind::HeldBack, _) => "warning".to_owned(),
        (_, 0) => "ROWS ARE LOST".to_owned(),
        (_, rows) => format!("{rows} ROWS ARE LOST"),
    };
    let repetitions = if notice.times > 1 { format!(" ({} times)", notice.times) } else { String::new() };
    format!("{label}: {}{repetitions}, last at {}", notice.text, time(notice.last_ms))
}

/// Explains why a checkpoint is slow, if it is.
fn describe_slow_checkpoint(checkpoint: &PendingCheckpoint) -> Option<String> {
    let seconds = checkpoint.for_ms as f64 / 1_000.0;
    if seconds < 2.0 {
        return None;
    }
    let format_task = |PendingTask { task, subtasks }: &PendingTask| {
        format!("{task} ({})", Vec::from_iter(subtasks.iter().map(ToString::to_string)).join(", "))
    };
    let format_tasks = |tasks: &[PendingTask]| Vec::from_iter(tasks.iter().map(format_task)).join("; ");
    let phase = match (format_tasks(&checkpoint.not_passed), format_tasks(&checkpoint.not_written)) {
        (not_passed, not_written) if not_passed.is_empty() && not_written.is_empty() => {
            "completing".to_owned()
        }
        (not_passed, not_written) if not_passed.is_empty() => format!("writing the state of {not_written}"),
        (not_passed, _) => format!("its barrier is queued behind rows at {not_passed}"),
    };
    Some(format!("  {} in progress for {seconds:.1} s: {phase}\n", checkpoint.id))
}

/// The arguments of `streamkeeper cancel`.
#[derive(Args, Debug)]
#[command(after_help = "\
Waits until the job has ended. Stuck tasks are abandoned after task.cancellation.timeout (3 min). Until \
then they occupy their slots, and the command reports what it is waiting for. Interrupting the command \
does not undo the cancellation.

By default, the last checkpoint is retained for a day, and `streamkeeper rerun` resumes from it.")]
pub(crate) struct CancelArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Do not wait for the job to end.
    #[arg(short, long)]
    detached: bool,
}

/// How often the command checks whether the job has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for a cancelled job to end, and prints the reasons for any delay. Returns the job's final state.
fn wait_for_end(client: &Client, id: &str) -> Result<JobState, Failure> {
    let mut printed = BTreeSet::new();
    loop {
        let (state, problems) = match client.optional_job(id)? {
            Some(job) => (job.state, job.problems),
            // Fall back to the standard route, which is the only one that Flink's JobManager has.
            None => (client.get_as::<JobOverview>(&format!("/jobs/{id}"))?.state, Vec::new()),
        };
        if state.is_terminal() {
            return Ok(state);
        }
        for problem in problems {
            // Print each problem once, ignoring the changing numbers in it.
            let without_numbers: String = problem.chars().filter(|c| !c.is_ascii_digit()).collect();
            if printed.insert(without_numbers) {
                crate::output::screen::print_message(&format!("Job {id} is being cancelled: {problem}"));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Cancels a job.
pub(crate) fn cancel(CancelArgs { job: args, detached }: &CancelArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.resolve_job_id(&args.job)?;
    // Fetch the script first, because it is unavailable once the job has ended.
    let sql = client.get_as::<JobSql>(&format!("/v1/streamkeeper/jobs/{job}/sql"));
    let response = client.cancel_job(&job)?;
    let state = if *detached { JobState::Cancelling } else { wait_for_end(&client, &job)? };
    if args.target.json {
        return print(&format!("{response}\n"));
    }

    let mut lines = match state {
        JobState::Canceled => {
            let details = client.optional_job(&job)?.unwrap_or_default();
            format!("Cancelled job {job}.\n{}", super::rerun::resume_advice(&job, &details))
        }
        JobState::Cancelling => format!("Job {job} is being cancelled.\n"),
        other => format!("Job {job} ended before it was cancelled: {other}.\n"),
    };
    for Slot { name, place, drop } in sql.map(|sql| replication_slots(&sql)).unwrap_or_default() {
        lines.push_str(&format!(
            "Its replication slot '{name}' remains in {place}, and the server retains WAL for it. If \
             the job will not be resumed, run this on that database:\n    {drop}\n"
        ));
    }
    print(&lines)
}

fn replication_slots(sql: &JobSql) -> Vec<Slot> {
    if let Some(listed) = &sql.slots {
        return listed.iter().map(|listed| slot(&listed.name, &listed.place)).collect();
    }
    let script = sql.script.as_deref().unwrap_or_default();
    replication_slots_in_script(script).into_iter().map(|(slot, _)| slot).collect()
}
