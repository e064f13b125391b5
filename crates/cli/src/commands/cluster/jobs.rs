//! The commands `streamkeeper list`, `info` and `cancel`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use streamkeeper_connectors::db::postgres::cdc::orphaned_slots::Slot;
use streamkeeper_node::timestamp::time;
use streamkeeper_text::one_line;

use super::client::Client;
use super::{ClusterTarget, configuration, tables};
use crate::Failure;
use crate::doctor::replication_slots_in_script;
use crate::output::numbers::format_size;
use crate::output::{print, source_tables};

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

pub(super) fn str_field<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or_default()
}

pub(super) fn int_field(value: &Value, key: &str) -> i64 {
    value.get(key).and_then(Value::as_i64).unwrap_or_default()
}

pub(super) fn is_terminal_state(state: &str) -> bool {
    matches!(state, "FINISHED" | "FAILED" | "CANCELED")
}

/// Lists the jobs.
pub(crate) fn list(args: &ListArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let mut overview = client.get("/jobs/overview")?;
    let jobs = overview.get_mut("jobs").and_then(Value::as_array_mut);
    let jobs = jobs.ok_or_else(|| Failure::job("the JobManager's response has no job list"))?;
    jobs.retain(|job| !args.running || !is_terminal_state(str_field(job, "state")));
    jobs.sort_by_key(|job| (is_terminal_state(str_field(job, "state")), int_field(job, "start-time")));

    if args.target.json {
        return print(&format!("{overview}\n"));
    }

    // Flink's JobManager lacks this route.
    let details = client.get_optional("/v1/streamkeeper/jobs")?.unwrap_or_default();
    let problems_of = |job: &Value| {
        let problems = array_field(job, "problems").filter_map(|problem| Some(problem.as_str()?.to_owned()));
        (str_field(job, "jobid").to_owned(), problems.collect())
    };
    let problems: BTreeMap<String, Vec<String>> = array_field(&details, "jobs").map(problems_of).collect();

    // Scripts may look up these jobs in the output.
    if !args.all && std::io::stdout().is_terminal() {
        let hidden = array_field(&details, "jobs").filter(|job| job["is_plain_table"] == true);
        let hidden: BTreeSet<&str> = hidden.map(|job| str_field(job, "jobid")).collect();
        jobs.retain(|job| !hidden.contains(str_field(job, "jid")));
    }

    let mut lines = if jobs.is_empty() {
        "No jobs.\n".to_owned()
    } else {
        format!("{:32}  {:12}  {:19}  {}\n", "JOB", "STATE", "STARTED (UTC)", "NAME")
    };
    for job in jobs {
        let id = str_field(job, "jid");
        let state = str_field(job, "state");
        let name = str_field(job, "name");
        lines.push_str(&format!(
            "{id:32}  {state:12}  {:19}  {}\n",
            time(int_field(job, "start-time")),
            one_line(name)
        ));
        if is_terminal_state(state) {
            continue;
        }
        for problem in problems.get(id).into_iter().flatten() {
            lines.push_str(&format!("{:32}  problem: {problem}\n", ""));
        }
    }

    let tables = tables::parse_reports(&client.get("/v1/streamkeeper/tables").unwrap_or_default());
    print(&(lines + &tables::format_reports(&tables)))
}

/// Lists the features that a job's plan version lacks. Nothing is listed for the newest version.
fn format_plan_limitations(plan: &Value) -> String {
    let mut lines = String::new();
    for feature in array_field(plan, "withheld_features").filter_map(Value::as_str) {
        lines.push_str(&format!("plan version {}, without: {feature}\n", int_field(plan, "version")));
    }
    if let Some(warning) = plan["warning"].as_str() {
        lines.push_str(&format!("warning: {warning}\n"));
    }
    lines
}

/// Shows a job.
pub(crate) fn info(args: &JobArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let job = client.get(&format!("/v1/streamkeeper/jobs/{}", client.resolve_job_id(&args.job)?))?;
    if args.target.json {
        return print(&format!("{job}\n"));
    }

    let mut lines = format!(
        "{}  {}  {}\nsubmitted {}, started {}, ended {} (UTC), restarts {}\n",
        str_field(&job, "jobid"),
        str_field(&job, "state"),
        str_field(&job, "name"),
        time(int_field(&job, "submitted_ms")),
        time(int_field(&job, "started_ms")),
        time(int_field(&job, "ended_ms")),
        int_field(&job, "restarts"),
    );

    if let Some(error) = job.get("error").and_then(Value::as_str) {
        lines.push_str(&format!("error: {error}\n"));
    }
    for key in ["savepoint", "successor"] {
        lines.extend(job[key].as_str().map(|value| format!("{key}: {value}\n")));
    }
    for problem in array_field(&job, "problems").filter_map(Value::as_str) {
        lines.push_str(&format!("problem: {problem}\n"));
    }
    if let Some(failure) = last_failure(&job) {
        lines.push_str(&format!("{failure}\n"));
    }
    for notice in array_field(&job, "notices") {
        lines.push_str(&format!("{}\n", format_notice(notice)));
    }
    lines.push_str(&format_plan_limitations(&job["plan"]));
    if let Some(upgrade) = job.get("upgrade").filter(|upgrade| !upgrade.is_null()) {
        let reason = str_field(upgrade, "reason");
        let reason_suffix = if reason.is_empty() { String::new() } else { format!(": {reason}") };
        lines.push_str(&format!(
            "upgrade {}  {}{reason_suffix}\n",
            str_field(upgrade, "id"),
            str_field(upgrade, "state")
        ));
    }
    if let Some(budget) = job["latency_budget"].as_str() {
        lines.push_str(&format!("latency budget: {budget}\n"));
    }
    if let Some(checkpoints) = job.get("checkpoints") {
        lines.push_str(&format_checkpoints(checkpoints));
    }
    let tables = Vec::from_iter(array_field(&job, "tables").map(table_row));
    if !tables.is_empty() {
        lines.push_str(&format!("\n{}", source_tables::format(&tables)));
    }

    for vertex in array_field(&job, "vertices") {
        lines.push_str(&format!("\n{}\n", str_field(vertex, "name")));
        for operator in array_field(vertex, "operators") {
            lines.push_str(&format_operator(operator));
        }
        lines.push_str(&format_dropped_rows(vertex));
        for (index, subtask) in array_field(vertex, "subtasks").enumerate() {
            let metric = |name: &str| subtask.get("metrics").map_or(0, |metrics| int_field(metrics, name));
            lines.push_str(&format!(
                "  {index:3}  {:12}  attempt {}  {:30}  in {}  out {}\n",
                str_field(subtask, "state"),
                int_field(subtask, "attempt"),
                str_field(subtask, "taskmanager"),
                metric("numRecordsIn"),
                metric("numRecordsOut"),
            ));
        }
    }
    print(&lines)
}

fn table_row(table: &Value) -> Vec<String> {
    let number = |key: &str| table[key].as_u64().unwrap_or_default();
    source_tables::row(str_field(table, "table"), str_field(table, "phase"), number("rows"), number("lag_ms"))
}

/// Formats a job's checkpoint counts, and the paths of its retained checkpoints.
fn format_checkpoints(checkpoints: &Value) -> String {
    let retained: Vec<String> = array_field(checkpoints, "retained").map(|id| format!("chk-{id}")).collect();
    let mut lines = format!(
        "checkpoints: {} completed and {} failed under this leader; {}\n",
        int_field(checkpoints, "completed"),
        int_field(checkpoints, "failed"),
        if retained.is_empty() {
            "none is retained".into()
        } else {
            format!("retained: {}", retained.join(", "))
        },
    );
    if let Some(line) = checkpoints.get("in_progress").and_then(describe_slow_checkpoint) {
        lines.push_str(&line);
    }

    for path in array_field(checkpoints, "paths").filter_map(Value::as_str) {
        lines.push_str(&format!("  {path}\n"));
    }
    for path in array_field(checkpoints, "kept_paths").filter_map(Value::as_str) {
        lines.push_str(&format!("  {path} (kept: rows were lost after it)\n"));
    }
    lines
}

/// Counts the late and the malformed rows of a task, if it has any.
fn format_dropped_rows(vertex: &Value) -> String {
    let counters =
        [("numLateRecordsDropped", "late rows dropped"), ("numRecordsInErrors", "malformed values ignored")];
    let mut lines = String::new();
    for (metric, label) in counters {
        let count: i64 =
            array_field(vertex, "subtasks").map(|subtask| int_field(&subtask["metrics"], metric)).sum();
        if count > 0 {
            lines.push_str(&format!("    {label}: {count}\n"));
        }
    }
    lines
}

/// Formats an operator's description and resource usage.
fn format_operator(operator: &Value) -> String {
    let name =
        [str_field(operator, "does"), str_field(operator, "name")].into_iter().find(|name| !name.is_empty());
    let rows_in = int_field(operator, "rows_in");
    let rows_out = int_field(operator, "rows_out");
    let mut line = format!("    {}: {rows_in} rows in, {rows_out} out", name.unwrap_or_default());
    if let Some(percent) = operator["busy_percent"].as_f64() {
        line.push_str(&format!(", {percent:.0} % of the time"));
    }
    if let Some(bytes) = operator["state_bytes"].as_u64().filter(|bytes| *bytes > 0) {
        line.push_str(&format!(", {} of state", format_size(bytes)));
    }
    line + "\n"
}

/// Returns the cause of the latest or pending restart of a job that has not ended.
pub(super) fn last_failure(job: &Value) -> Option<String> {
    let failure = job
        .get("last_failure")
        .filter(|failure| !failure.is_null() && !is_terminal_state(str_field(job, "state")))?;
    let task = match str_field(failure, "task") {
        "" => String::new(),
        task => {
            format!(
                "{task} ({}), attempt {}: ",
                int_field(failure, "subtask") + 1,
                int_field(failure, "attempt")
            )
        }
    };
    let at = time(int_field(failure, "at_ms"));
    let message = str_field(failure, "message");
    let next_attempt = match int_field(job, "next_try_ms") {
        0 => String::new(),
        at => format!("; next attempt at {}", time(at)),
    };
    Some(format!("failed at {at}: {task}{message}{next_attempt}"))
}

/// Formats a job notice.
pub(super) fn format_notice(notice: &Value) -> String {
    let count = |key: &str| notice.get(key).and_then(Value::as_u64).unwrap_or_default();
    let label = match (str_field(notice, "kind"), count("rows")) {
        ("warning" | "held-back", _) => "warning".to_owned(),
        (_, 0) => "ROWS ARE LOST".to_owned(),
        (_, rows) => format!("{rows} ROWS ARE LOST"),
    };
    let repetitions = match count("times") {
        ..=1 => String::new(),
        times => format!(" ({times} times)"),
    };
    format!(
        "{label}: {}{repetitions}, last at {}",
        str_field(notice, "text"),
        time(int_field(notice, "last_ms"))
    )
}

pub(super) fn array_field<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    value.get(key).and_then(Value::as_array).into_iter().flatten()
}

/// Explains why a checkpoint is slow, if it is.
fn describe_slow_checkpoint(checkpoint: &Value) -> Option<String> {
    let seconds = int_field(checkpoint, "for_ms") as f64 / 1_000.0;
    if checkpoint.is_null() || seconds < 2.0 {
        return None;
    }
    let subtasks = |name: &str| {
        let format_task = |task: &Value| {
            let numbers: Vec<String> = array_field(task, "subtasks").map(ToString::to_string).collect();
            format!("{} ({})", str_field(task, "task"), numbers.join(", "))
        };
        array_field(checkpoint, name).map(format_task).collect::<Vec<_>>().join("; ")
    };
    let phase = match (subtasks("not_passed"), subtasks("not_written")) {
        (not_passed, not_written) if not_passed.is_empty() && not_written.is_empty() => {
            "completing".to_owned()
        }
        (not_passed, not_written) if not_passed.is_empty() => format!("writing the state of {not_written}"),
        (not_passed, _) => format!("its barrier is queued behind rows at {not_passed}"),
    };
    Some(format!("  {} in progress for {seconds:.1} s: {phase}\n", int_field(checkpoint, "id")))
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
fn wait_for_end(client: &Client, id: &str) -> Result<String, Failure> {
    let mut printed = BTreeSet::new();
    loop {
        let job = match client.get_optional(&format!("/v1/streamkeeper/jobs/{id}"))? {
            Some(job) => job,
            // Fall back to the standard route, which is the only one that Flink's JobManager has.
            None => client.get(&format!("/jobs/{id}"))?,
        };
        let state = str_field(&job, "state");
        if is_terminal_state(state) {
            return Ok(state.to_owned());
        }
        for problem in array_field(&job, "problems").filter_map(Value::as_str) {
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
    let script = client.get(&format!("/v1/streamkeeper/jobs/{job}/sql"));
    let response = client.patch(&format!("/jobs/{job}?mode=cancel"))?;
    let state = if *detached { "CANCELLING".to_owned() } else { wait_for_end(&client, &job)? };
    if args.target.json {
        return print(&format!("{response}\n"));
    }

    let mut lines = match state.as_str() {
        "CANCELED" => {
            let details = client.get_optional(&format!("/v1/streamkeeper/jobs/{job}"))?.unwrap_or_default();
            format!("Cancelled job {job}.\n{}", super::rerun::resume_advice(&job, &details))
        }
        "CANCELLING" => format!("Job {job} is being cancelled.\n"),
        other => format!("Job {job} ended before it was cancelled: {other}.\n"),
    };
    for Slot { name, place, drop } in replication_slots(&script.unwrap_or_default()) {
        lines.push_str(&format!(
            "Its replication slot '{name}' remains in {place}, and the server retains WAL for it. If \
             the job will not be resumed, run this on that database:\n    {drop}\n"
        ));
    }
    print(&lines)
}

/// The replication slots of a job, given the response with its script.
fn replication_slots(response: &Value) -> Vec<Slot> {
    let Some(listed) = response["slots"].as_array() else {
        return replication_slots_in_script(str_field(response, "script"))
            .into_iter()
            .map(|(slot, _)| slot)
            .collect();
    };
    listed
        .iter()
        .map(|slot| {
            streamkeeper_connectors::db::postgres::cdc::orphaned_slots::slot(
                str_field(slot, "name"),
                str_field(slot, "place"),
            )
        })
        .collect()
}
