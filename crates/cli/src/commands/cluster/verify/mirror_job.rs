//! The requests that a verification makes to the job, wherever that runs.

use streamkeeper_sql::session::TableCopy;

use super::positions::{Deadline, Positions};
use crate::Failure;
use crate::mirror_control::{JobProgress, JobScript};
use crate::output::progress::WaitIndicator;

/// Why a job may not have emitted all changes before `goal`.
fn obstacle(progress: &JobProgress, goal: &Positions) -> Option<String> {
    if progress.obstacle.is_some() {
        return progress.obstacle.clone();
    }
    let reached = Positions(progress.positions.clone());
    reached.lagging(goal).map(|table| format!("the job has not caught up with {table}"))
}

pub(super) trait MirrorJob {
    /// The job's current SQL.
    fn script(&self) -> Result<JobScript, Failure>;

    /// Fails if the job has ended.
    fn progress(&self) -> Result<JobProgress, Failure>;

    /// Takes a checkpoint, and returns whether all rows before its barrier have reached the sinks.
    fn checkpoint(&self, indicator: &WaitIndicator) -> Result<bool, Failure>;

    /// Lets the job replace the contents of these sinks from a new snapshot, and waits for that.
    fn reread(&self, copies: &[TableCopy]) -> Result<(), Failure>;

    /// Fails if the job no longer runs this script.
    fn check_script(&self, script: &str) -> Result<(), Failure> {
        if self.script()?.text != script {
            return Err(Failure::job("the job's SQL has changed during the verification; retry it"));
        }
        Ok(())
    }

    /// Waits until the job's sources have emitted all changes before `goal`. Returns its progress at that time.
    fn await_positions(
        &self,
        script: &str,
        goal: &Positions,
        deadline: &Deadline,
        indicator: &WaitIndicator,
    ) -> Result<JobProgress, Failure> {
        loop {
            let progress = self.progress()?;
            let Some(obstacle) = obstacle(&progress, goal) else { return Ok(progress) };
            // A table that an upgrade has removed never catches up.
            let lacks_table = goal.0.keys().any(|table| !progress.positions.contains_key(table));
            if lacks_table && progress.obstacle.is_none() {
                self.check_script(script)?;
            }

            indicator.set_message(format!("Waiting: {obstacle}"));
            deadline.pause(&obstacle)?;
        }
    }

    /// Returns once the job's targets show all changes before `goal`.
    fn commit_up_to(
        &self,
        script: &str,
        goal: &Positions,
        deadline: &Deadline,
        indicator: &WaitIndicator,
    ) -> Result<(), Failure> {
        loop {
            let before = self.await_positions(script, goal, deadline, indicator)?;
            // Sinks commit a checkpoint after it has completed, and before they take part in the next.
            let is_committed = self.checkpoint(indicator)? && self.checkpoint(indicator)?;

            let after = self.progress()?;
            if !is_committed {
                deadline.pause("the job's checkpoints still overtake rows, because it is backpressured")?;
            } else if after.attempt != before.attempt || obstacle(&after, goal).is_some() {
                deadline.pause("the job keeps restarting")?;
            } else {
                return Ok(());
            }
        }
    }
}
