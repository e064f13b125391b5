//! The local job that reads a snapshot of the sources, and then follows their changes.

use std::collections::HashMap;
use std::sync::mpsc;

use streamkeeper_dataflow::job::JobHandle;
use streamkeeper_dataflow::job::trigger::Reply;
use streamkeeper_dataflow::monitoring::table_status::{TablePhase, TableStatus};

use super::positions::{Deadline, POLL_INTERVAL, Positions};
use super::report::short_name;
use crate::Failure;
use crate::output::numbers::count;
use crate::output::progress::WaitIndicator;

/// Holds the job until it has failed. Dropping it cancels the job.
pub(super) struct SourceReader(Option<JobHandle>);

impl SourceReader {
    pub(super) fn new(job: JobHandle) -> Self {
        Self(Some(job))
    }

    fn running_job(&mut self) -> Result<&JobHandle, Failure> {
        if let Some(job) = self.0.take_if(|job| job.is_done()) {
            job.wait().map_err(|error| Failure::job(format!("cannot read the source: {error}")))?;
        }
        self.0.as_ref().ok_or_else(|| Failure::job("the reader of the source has stopped"))
    }

    fn tables(&mut self) -> Result<Vec<TableStatus>, Failure> {
        let mut tables = Vec::new();
        for subtask in self.running_job()?.vertices().into_iter().flat_map(|vertex| vertex.subtasks) {
            tables.extend(subtask.source_status().into_tables());
        }

        if let Some(status) = tables.iter().find(|status| status.phase == TablePhase::Suspended) {
            return Err(Failure::job(format!(
                "{} was altered or truncated; retry once the job has followed that",
                short_name(&status.table)
            )));
        }
        Ok(tables)
    }

    /// Waits for the snapshots, however long they take.
    pub(super) fn await_snapshots(&mut self, indicator: &WaitIndicator) -> Result<(), Failure> {
        loop {
            let tables = self.tables()?;
            if !tables.is_empty() && tables.iter().all(|status| status.phase == TablePhase::Streaming) {
                return Ok(());
            }

            let rows = tables.iter().map(|status| status.rows).sum();
            indicator.set_message(format!("Reading the source: {} rows", count(rows)));
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns once the consumers have all changes before `goal`.
    pub(super) fn deliver_up_to(&mut self, goal: &Positions, deadline: &Deadline) -> Result<(), Failure> {
        loop {
            let reached = self.tables()?.into_iter().map(|status| (status.table, status.position));
            let Some(table) = Positions(HashMap::from_iter(reached)).lagging(goal) else { break };
            deadline.pause(&format!("this process has not caught up with the changes of {table}"))?;
        }

        // An aligned barrier reaches each sink after all rows that were emitted before it.
        let (sender, outcome) = mpsc::channel();
        self.running_job()?.trigger_aligned_checkpoint(Reply::new(move |result| drop(sender.send(result))));
        let outcome = outcome.recv().map_err(Failure::job)?;
        self.running_job()?;
        outcome.map(drop).map_err(|reason| Failure::job(format!("cannot read the source: {reason}")))
    }
}

impl Drop for SourceReader {
    fn drop(&mut self) {
        if let Some(job) = self.0.take() {
            job.cancel();
            if let Err(error) = job.wait() {
                tracing::debug!("the reader of the source failed after its last use: {error}");
            }
        }
    }
}
