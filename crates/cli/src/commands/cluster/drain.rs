//! `streamkeeper drain` and `undrain`: take a TaskManager out of service for maintenance, and put it back.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_net::form::encode_component;
use streamkeeper_text::one_line;

use super::client::Client;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::numbers::format_size;
use crate::output::progress::WaitIndicator;
use crate::output::{print, screen};

const TASK_MANAGERS_PATH: &str = "/v1/streamkeeper/taskmanagers";

/// How often the progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// After this long, the command prints what it is waiting for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The arguments of `streamkeeper drain`.
#[derive(Args, Debug)]
#[command(after_help = "\
Each job pauses at a checkpoint and continues on other TaskManagers. It loses no progress and uses no \
restart attempt. A job that fits nowhere else keeps running until there is room, unless you pass --force. \
The TaskManager gets no new slots until `streamkeeper undrain`.

Examples:
  streamkeeper drain                 # list the TaskManagers and their state
  streamkeeper drain host-a          # by taskmanager.resource-id: stays drained across restarts
  streamkeeper undrain host-a")]
pub(crate) struct DrainArgs {
    /// The TaskManager's ID, or its taskmanager.resource-id. Without it, lists the TaskManagers.
    #[arg(value_name = "TASKMANAGER")]
    task_manager: Option<String>,
    /// Suspend jobs that fit nowhere else at a checkpoint, until there are slots.
    #[arg(long, requires = "task_manager")]
    force: bool,
    /// Do not wait for the jobs to move.
    #[arg(short, long, requires = "task_manager")]
    detached: bool,
    /// Fail if the jobs have not moved within this time, such as `5 min`. The drain continues.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "task_manager")]
    timeout: Option<Duration>,
    #[command(flatten)]
    target: ClusterTarget,
}

/// The arguments of `streamkeeper undrain`.
#[derive(Args, Debug)]
pub(crate) struct UndrainArgs {
    /// The TaskManager's ID, or its taskmanager.resource-id.
    #[arg(value_name = "TASKMANAGER")]
    task_manager: String,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Drains a TaskManager, or lists all of them.
pub(crate) fn drain(args: &DrainArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let state = client.get(TASK_MANAGERS_PATH)?;
    let Some(name) = &args.task_manager else {
        return print(&if args.target.json { format!("{state}\n") } else { format_table(&state) });
    };

    let accepted = client.post(&action_path(name, "drain"), &json!({ "force": args.force }))?;
    if !args.detached {
        wait_until_drained(&client, args, name, &accepted)?;
    }
    match (args.target.json, args.detached) {
        (true, _) => print(&format!("{accepted}\n")),
        (false, true) => print(&format!("TaskManager {name} is draining.\n")),
        (false, false) => print(&format!("TaskManager {name} is drained, and can be stopped.\n")),
    }
}

/// Lets a drained TaskManager accept slots again.
pub(crate) fn undrain(args: &UndrainArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    client.get(TASK_MANAGERS_PATH)?;
    let response = client.post(&action_path(&args.task_manager, "undrain"), &json!({}))?;
    match args.target.json {
        true => print(&format!("{response}\n")),
        false => print(&format!("TaskManager {} accepts slots again.\n", args.task_manager)),
    }
}

fn action_path(name: &str, action: &str) -> String {
    format!("{TASK_MANAGERS_PATH}/{}/{action}", encode_component(name))
}

fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Waits until each TaskManager in the drain request is drained or has left the cluster.
fn wait_until_drained(
    client: &Client,
    args: &DrainArgs,
    name: &str,
    drain_response: &Value,
) -> Result<(), Failure> {
    let started_at = Instant::now();
    let mut reported_reasons = String::new();
    let mut has_seen_draining = false;
    let indicator = WaitIndicator::start("Draining", args.target.json);

    loop {
        let state = client.get(TASK_MANAGERS_PATH)?;
        let pending = pending_task_managers(client, &state, drain_response)?;
        if pending.is_empty() {
            return Ok(());
        }

        let is_active = pending.iter().flatten().any(|task_manager| task_manager["state"] != "DRAINING");
        if is_active && has_seen_draining {
            return Err(Failure::job(format!("TaskManager {name} was undrained in the meantime")));
        }
        has_seen_draining |= !is_active && pending.iter().all(Option::is_some);

        let reasons =
            pending.iter().flatten().flat_map(|task_manager| array_items(&task_manager["waits_for"]));
        let reasons = reasons.filter_map(Value::as_str).map(one_line).collect::<Vec<_>>().join("; ");
        if args.timeout.is_some_and(|timeout| started_at.elapsed() >= timeout) {
            return Err(Failure::job(format!("TaskManager {name} is not drained yet: {reasons}")));
        }
        if started_at.elapsed() > WAIT_NOTICE_DELAY && !reasons.is_empty() && reasons != reported_reasons {
            let notice = format!("Waiting: {reasons}. Interrupting this command does not cancel the drain.");
            indicator.suspend(|| screen::print_message(&notice));
            reported_reasons = reasons;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the TaskManagers in the drain request that are not drained yet. An entry is `None` if the
/// TaskManager has not connected to the new leader yet.
fn pending_task_managers<'a>(
    client: &Client,
    state: &'a Value,
    drain_response: &Value,
) -> Result<Vec<Option<&'a Value>>, Failure> {
    let mut pending = Vec::new();
    for id in array_items(&drain_response["taskmanagers"]) {
        let task_manager = array_items(&state["taskmanagers"]).find(|task_manager| task_manager["id"] == *id);
        let is_pending = match task_manager {
            Some(task_manager) => task_manager["state"] != "DRAINED",
            None => {
                array_items(&client.get("/taskmanagers")?["taskmanagers"]).any(|member| member["id"] == *id)
            }
        };
        pending.extend(is_pending.then_some(task_manager));
    }
    Ok(pending)
}

/// Formats a table of the running TaskManagers, followed by the drained TaskManagers that are not running.
fn format_table(state: &Value) -> String {
    let line = |[id, state, zone, slots, cpu, bytes]: [&str; 6]| {
        let id = one_line(id);
        let zone = one_line(zone);
        format!("{id:36}  {state:8}  {zone:12}  {slots:>7}  {cpu:>9}  {bytes:>10}\n")
    };

    let mut text = line(["TASKMANAGER", "STATE", "ZONE", "SLOTS", "CORES", "STATE SIZE"]);
    for task_manager in array_items(&state["taskmanagers"]) {
        let field = |key: &str| task_manager[key].as_str().unwrap_or("-");
        let slots = format!("{}/{}", task_manager["used_slots"], task_manager["slots"]);
        let cpu = format!(
            "{:.1}/{}",
            task_manager["used_cores"].as_f64().unwrap_or_default(),
            task_manager["cores"]
        );
        let bytes = format_size(task_manager["state_bytes"].as_u64().unwrap_or_default());
        text += &line([field("id"), field("state"), field("zone"), &slots, &cpu, &bytes]);
        for (key, label) in
            [("waits_for", "waiting:"), ("problems", "problem:"), ("blocked_jobs", "blocked for job")]
        {
            let notes = array_items(&task_manager[key]).filter_map(Value::as_str);
            text.extend(notes.map(|note| format!("  {label} {}\n", one_line(note))));
        }
    }

    for name in state["drains"].as_object().into_iter().flat_map(|drains| drains.keys()) {
        let is_named =
            |task_manager: &Value| task_manager["id"] == *name || task_manager["resource_id"] == *name;
        if !array_items(&state["taskmanagers"]).any(is_named) {
            text += &line([name, "DRAINED", "-", "-", "-", "-"]);
        }
    }
    text
}
