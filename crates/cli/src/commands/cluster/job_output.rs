//! Fetches the output of a cluster job's `print` sinks for a client that waits for the job.
//!
//! Invariant: lines are complete, and each TaskManager's lines are in order. If lines could not be fetched in
//! time, the gap is reported.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use serde_json::Value;
use streamkeeper_cluster_common::logs::printed_by;

use super::client::Client;
use super::jobs::{array_field, int_field, is_terminal_state, str_field};
use crate::Failure;
use crate::output::progress::WaitIndicator;
use crate::output::{print, print_verbatim};

/// How often a running job's output is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reads the printed output of one job.
pub(super) struct JobOutputReader {
    file_suffix: String,
    /// The read offset and the trailing partial line of each TaskManager's file.
    cursors: BTreeMap<String, (i64, Vec<u8>)>,
    last_poll: Option<Instant>,
}

impl JobOutputReader {
    /// Creates a reader at the start of the job's output.
    pub(super) fn new(job: &str) -> Self {
        Self { file_suffix: format!(".{}", printed_by(job)), cursors: BTreeMap::new(), last_poll: None }
    }

    /// Prints new output from each TaskManager that runs or ran the job's tasks. `job` is the response of
    /// `/v1/streamkeeper/jobs/ID`.
    pub(super) fn print_new_output(
        &mut self,
        client: &Client,
        job: &Value,
        indicator: &WaitIndicator,
    ) -> Result<(), Failure> {
        if !is_terminal_state(str_field(job, "state"))
            && self.last_poll.is_some_and(|at| at.elapsed() < POLL_INTERVAL)
        {
            return Ok(());
        }
        self.last_poll = Some(Instant::now());

        for subtask in array_field(job, "vertices").flat_map(|vertex| array_field(vertex, "subtasks")) {
            let task_manager = str_field(subtask, "taskmanager");
            if !task_manager.is_empty() && !self.cursors.contains_key(task_manager) {
                self.cursors.insert(task_manager.to_owned(), (0, Vec::new()));
            }
        }

        for (task_manager, (offset, partial_line)) in &mut self.cursors {
            // Skip a TaskManager that has left the cluster.
            let Ok(Some(listing)) = client.get_optional(&format!("/taskmanagers/{task_manager}/logs")) else {
                continue;
            };
            let Some(file) = array_field(&listing, "logs")
                .find(|file| str_field(file, "name").ends_with(&self.file_suffix))
            else {
                continue;
            };

            let name = str_field(file, "name");
            let size = int_field(file, "size");
            if size < *offset {
                crate::output::screen::print_message(&format!(
                    "{task_manager} prints faster than its output can be fetched: some lines are missing here"
                ));
                (*offset, *partial_line) = (0, Vec::new());
            }
            while *offset < size {
                let Ok(bytes) =
                    client.get_bytes(&format!("/taskmanagers/{task_manager}/logs/{name}?from={offset}"))
                else {
                    break;
                };
                if bytes.is_empty() {
                    break;
                }

                *offset += i64::try_from(bytes.len()).unwrap_or(i64::MAX);
                partial_line.extend_from_slice(&bytes);
                let end = partial_line.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
                let lines: Vec<u8> = partial_line.drain(..end).collect();
                let lines = String::from_utf8_lossy(&lines);
                let print = if std::io::stdout().is_terminal() { print } else { print_verbatim };
                indicator.suspend(|| print(&lines))?;
            }
        }
        Ok(())
    }
}
