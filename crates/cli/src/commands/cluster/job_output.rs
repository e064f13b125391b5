//! Fetches the output of a cluster job's `print` sinks for a client that waits for the job.
//!
//! Invariant: lines are complete, and each TaskManager's lines are in order. If lines could not be fetched in
//! time, the gap is reported.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use streamkeeper_cluster::rest::bodies::cluster::LogList;
use streamkeeper_cluster::rest::bodies::job_details::{JobDetails, SubtaskDetails};
use streamkeeper_cluster_common::logs::{LogFile, printed_by};

use super::client::Client;
use crate::Failure;
use crate::output::progress::WaitIndicator;
use crate::output::{print, print_verbatim};

/// How often a running job's output is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reads the printed output of one job.
pub(super) struct JobOutputReader {
    file_suffix: String,
    /// The read offset and the trailing partial line of each TaskManager's file.
    cursors: BTreeMap<String, (u64, Vec<u8>)>,
    last_poll: Option<Instant>,
}

impl JobOutputReader {
    /// Creates a reader at the start of the job's output.
    pub(super) fn new(job: &str) -> Self {
        Self { file_suffix: format!(".{}", printed_by(job)), cursors: BTreeMap::new(), last_poll: None }
    }

    /// Prints new output from each TaskManager that runs or ran the job's tasks.
    pub(super) fn print_new_output(
        &mut self,
        client: &Client,
        job: &JobDetails,
        indicator: &WaitIndicator,
    ) -> Result<(), Failure> {
        if !job.state.is_terminal() && self.last_poll.is_some_and(|at| at.elapsed() < POLL_INTERVAL) {
            return Ok(());
        }
        self.last_poll = Some(Instant::now());

        for SubtaskDetails { taskmanager: task_manager, .. } in job.subtasks() {
            if !task_manager.is_empty() && !self.cursors.contains_key(task_manager) {
                self.cursors.insert(task_manager.clone(), (0, Vec::new()));
            }
        }

        for (task_manager, (offset, partial_line)) in &mut self.cursors {
            // Skip a TaskManager that has left the cluster.
            let Ok(Some(LogList { logs })) =
                client.get_optional(&format!("/taskmanagers/{task_manager}/logs"))
            else {
                continue;
            };
            let file = logs.into_iter().find(|file| file.name.ends_with(&self.file_suffix));
            let Some(LogFile { name, size, .. }) = file else { continue };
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

                *offset += bytes.len() as u64;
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
