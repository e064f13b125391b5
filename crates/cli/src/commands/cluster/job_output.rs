//! Fetches the output of a cluster job's `print` sinks for a client that waits for the job.
//!
//! Invariant: lines are complete, and each TaskManager's lines are in order. If lines could not be fetched in
//! time, the gap is reported.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use serde_json::Value;
use streamkeeper_cluster::logs::printed_by;

use super::client::Client;
use super::jobs::{array, ended, number, text};
use crate::Failure;
use crate::output::progress::WaitIndicator;
use crate::output::{print, print_as_it_is};

/// How often a running job's output is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reads the printed output of one job.
pub(super) struct JobOutputReader {
    ending: String,
    /// The read offset and the trailing partial line of each TaskManager's file.
    read: BTreeMap<String, (i64, Vec<u8>)>,
    looked: Option<Instant>,
}

impl JobOutputReader {
    /// Creates a reader at the start of the job's output.
    pub(super) fn new(job: &str) -> Self {
        Self { ending: format!(".{}", printed_by(job)), read: BTreeMap::new(), looked: None }
    }

    /// Prints new output from each TaskManager that runs or ran the job's tasks, according to
    /// `/v1/streamkeeper/jobs/ID`.
    pub(super) fn show(
        &mut self,
        client: &Client,
        job: &Value,
        waiting: &WaitIndicator,
    ) -> Result<(), Failure> {
        if !ended(text(job, "state")) && self.looked.is_some_and(|at| at.elapsed() < POLL_INTERVAL) {
            return Ok(());
        }
        self.looked = Some(Instant::now());
        for subtask in array(job, "vertices").flat_map(|vertex| array(vertex, "subtasks")) {
            let worker = text(subtask, "taskmanager");
            if !worker.is_empty() && !self.read.contains_key(worker) {
                self.read.insert(worker.to_owned(), (0, Vec::new()));
            }
        }
        for (worker, (offset, rest)) in &mut self.read {
            // Skip a TaskManager that has left the cluster.
            let Ok(Some(listed)) = client.find(&format!("/taskmanagers/{worker}/logs")) else { continue };
            let Some(file) = array(&listed, "logs").find(|file| text(file, "name").ends_with(&self.ending))
            else {
                continue;
            };
            let (name, size) = (text(file, "name"), number(file, "size"));
            if size < *offset {
                crate::output::screen::tell(&format!(
                    "{worker} prints faster than its output can be fetched: some lines are missing here"
                ));
                (*offset, *rest) = (0, Vec::new());
            }
            while *offset < size {
                let Ok(bytes) = client.bytes(&format!("/taskmanagers/{worker}/logs/{name}?from={offset}"))
                else {
                    break;
                };
                if bytes.is_empty() {
                    break;
                }
                *offset += i64::try_from(bytes.len()).unwrap_or(i64::MAX);
                rest.extend_from_slice(&bytes);
                let end = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
                let lines: Vec<u8> = rest.drain(..end).collect();
                let lines = String::from_utf8_lossy(&lines);
                let print = if std::io::stdout().is_terminal() { print } else { print_as_it_is };
                waiting.beside(|| print(&lines))?;
            }
        }
        Ok(())
    }
}
