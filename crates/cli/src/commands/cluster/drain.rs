//! `streamkeeper drain` and `undrain`: take a TaskManager out of service for maintenance, and put it back.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use streamkeeper_cluster::jobmanager::view::placement::{
    PlacementState, PlacementView, TaskManagerPlacement,
};
use streamkeeper_cluster::rest::bodies::cluster::{DrainOptions, DrainResponse};
use streamkeeper_cluster::rest::bodies::variant_name;
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_net::form::encode_component;
use streamkeeper_text::one_line;

use super::client::Client;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::numbers::format_size;
use crate::output::progress::WaitIndicator;
use crate::output::screen;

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
    let view = client.get_as::<PlacementView>(TASK_MANAGERS_PATH)?;
    let Some(name) = &args.task_manager else { return args.target.report(&view, &format_table(&view)) };

    let options = DrainOptions { force: args.force };
    let accepted = client.post_as::<DrainResponse>(&action_path(name, "drain"), &options)?;
    if !args.detached {
        wait_until_drained(&client, args, name, &accepted.taskmanagers)?;
    }
    let state = if args.detached { "draining" } else { "drained, and can be stopped" };
    args.target.report(&accepted, &format!("TaskManager {name} is {state}.\n"))
}

/// Lets a drained TaskManager accept slots again.
pub(crate) fn undrain(args: &UndrainArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    client.get(TASK_MANAGERS_PATH)?;
    let response = client.post(&action_path(&args.task_manager, "undrain"), &json!({}))?;
    args.target.report(&response, &format!("TaskManager {} accepts slots again.\n", args.task_manager))
}

fn action_path(name: &str, action: &str) -> String {
    format!("{TASK_MANAGERS_PATH}/{}/{action}", encode_component(name))
}

/// Waits until each TaskManager in the drain request is drained or has left the cluster.
fn wait_until_drained(client: &Client, args: &DrainArgs, name: &str, ids: &[String]) -> Result<(), Failure> {
    let started_at = Instant::now();
    let mut reported_reasons = String::new();
    let mut has_seen_draining = false;
    let indicator = WaitIndicator::start("Draining", args.target.json);

    loop {
        let view: PlacementView = client.get_as(TASK_MANAGERS_PATH)?.body;
        let pending = pending_task_managers(client, &view, ids)?;
        if pending.is_empty() {
            return Ok(());
        }

        let is_active =
            pending.iter().flatten().any(|task_manager| task_manager.state != PlacementState::Draining);
        if is_active && has_seen_draining {
            return Err(Failure::job(format!("TaskManager {name} was undrained in the meantime")));
        }
        has_seen_draining |= !is_active && pending.iter().all(Option::is_some);

        let reasons = pending.iter().flatten().flat_map(|task_manager| &task_manager.waits_for);
        let reasons = reasons.map(|reason| one_line(reason)).collect::<Vec<_>>().join("; ");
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
    view: &'a PlacementView,
    ids: &[String],
) -> Result<Vec<Option<&'a TaskManagerPlacement>>, Failure> {
    let mut pending = Vec::new();
    for id in ids {
        let task_manager = view.taskmanagers.iter().find(|task_manager| task_manager.id == *id);
        let is_pending = match task_manager {
            Some(task_manager) => task_manager.state != PlacementState::Drained,
            None => client.task_manager_ids()?.contains(id),
        };
        pending.extend(is_pending.then_some(task_manager));
    }
    Ok(pending)
}

/// Formats a table of the running TaskManagers, followed by the drained TaskManagers that are not running.
fn format_table(view: &PlacementView) -> String {
    let line = |[id, state, zone, slots, cpu, bytes]: [&str; 6]| {
        let id = one_line(id);
        let zone = one_line(zone);
        format!("{id:36}  {state:8}  {zone:12}  {slots:>7}  {cpu:>9}  {bytes:>10}\n")
    };

    let mut text = line(["TASKMANAGER", "STATE", "ZONE", "SLOTS", "CORES", "STATE SIZE"]);
    for task_manager in &view.taskmanagers {
        let TaskManagerPlacement { id, zone, waits_for, problems, blocked_jobs, .. } = task_manager;
        let state = variant_name(task_manager.state);
        let slots = format!("{}/{}", task_manager.used_slots, task_manager.slots);
        let cpu = format!("{:.1}/{}", task_manager.used_cores, task_manager.cores);
        let bytes = format_size(task_manager.state_bytes);
        text += &line([id, &state, zone.as_deref().unwrap_or("-"), &slots, &cpu, &bytes]);
        for (label, notes) in
            [("waiting:", waits_for), ("problem:", problems), ("blocked for job", blocked_jobs)]
        {
            text.extend(notes.iter().map(|note| format!("  {label} {}\n", one_line(note))));
        }
    }

    for name in view.drains.keys() {
        if !view
            .taskmanagers
            .iter()
            .any(|found| found.id == *name || found.resource_id.as_ref() == Some(name))
        {
            text += &line([name, "DRAINED", "-", "-", "-", "-"]);
        }
    }
    text
}
