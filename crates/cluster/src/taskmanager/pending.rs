//! A job that this TaskManager is planning, or whose tasks it is stopping. Both may be slow or hang, so later
//! commands for the job are queued, and other jobs are not blocked.

use crate::rpc::message::Command;

/// Maximum number of queued commands.
const MAX_QUEUED_COMMANDS: usize = 1_000;

/// A job that is being planned or stopped, with its queued commands.
#[derive(Debug, Default)]
pub(super) struct PendingJob {
    /// The connection attempt that requested planning; `None` if the job's tasks are being stopped.
    opening_attempt: Option<u64>,
    /// The queued commands, each with its connection attempt.
    queued_commands: Vec<(u64, Command)>,
}

impl PendingJob {
    /// A job that is being planned at the request of connection `attempt`.
    pub(super) fn opening(attempt: u64) -> Self {
        Self { opening_attempt: Some(attempt), queued_commands: Vec::new() }
    }

    /// Whether the leader on connection `attempt` has sent a command for this job.
    pub(super) fn is_known_to(&self, attempt: u64) -> bool {
        self.opening_attempt == Some(attempt) || self.queued_commands.iter().any(|(from, _)| *from == attempt)
    }

    /// Queues a command. Returns it instead if the queue is full, or the job is stopping and will not be
    /// reopened.
    pub(super) fn enqueue(&mut self, attempt: u64, command: Command) -> Option<Command> {
        let is_opening = self.opening_attempt.is_some();
        let should_queue =
            is_opening || !self.queued_commands.is_empty() || matches!(command, Command::Open(_));
        if !should_queue || self.queued_commands.len() >= MAX_QUEUED_COMMANDS {
            return Some(command);
        }
        match command {
            // The `Close` cancels the queued `Open`.
            Command::Close(_) if !is_opening => self.queued_commands.clear(),
            command => self.queued_commands.push((attempt, command)),
        }
        None
    }

    /// Returns the queued commands.
    pub(super) fn into_commands(self) -> Vec<(u64, Command)> {
        self.queued_commands
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_dataflow::base::job_id::JobId;

    use super::*;
    use crate::rpc::message::OpenJob;

    const JOB: JobId = JobId([1; 16]);

    fn open() -> Command {
        Command::Open(Box::new(OpenJob {
            job: JOB,
            spec: String::new(),
            checkpoint_directory: "/c".into(),
            storage_id: None,
            chain_id: String::new(),
            fingerprint: 1,
        }))
    }

    #[test]
    fn stopping_job_queues_commands_only_after_an_open_command() {
        let mut job = PendingJob::default();
        assert!(
            job.enqueue(1, Command::TakeInventory(JOB, 1)).is_some(),
            "a command without a preceding Open should not be queued"
        );
        assert!(job.enqueue(1, open()).is_none() && job.enqueue(1, Command::TakeInventory(JOB, 2)).is_none());
        assert!(job.enqueue(1, Command::Close(JOB)).is_none());
        assert!(
            job.enqueue(1, Command::TakeInventory(JOB, 3)).is_some(),
            "the Close should cancel the queued Open"
        );
        assert!(job.enqueue(2, open()).is_none());
        assert!(matches!(job.into_commands().as_slice(), [(2, Command::Open(_))]));
    }

    #[test]
    fn all_commands_are_queued_during_planning() {
        let mut job = PendingJob::opening(1);
        assert!(job.is_known_to(1) && !job.is_known_to(2), "only the opening connection should know the job");
        assert!(
            job.enqueue(1, Command::TakeInventory(JOB, 1)).is_none()
                && job.enqueue(1, Command::Close(JOB)).is_none()
        );
        assert!(job.enqueue(2, open()).is_none() && job.is_known_to(2));
        assert!(matches!(
            job.into_commands().as_slice(),
            [(1, Command::TakeInventory(..)), (1, Command::Close(_)), (2, Command::Open(_))]
        ));
    }
}
