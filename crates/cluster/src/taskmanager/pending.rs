//! A job that this TaskManager is planning, or whose tasks it is stopping. Both may be slow or hang, so later
//! commands for the job are queued, and other jobs are not blocked.

use crate::rpc::message::Command;

/// Maximum number of queued commands.
const MAX_QUEUED_COMMANDS: usize = 1_000;

/// A job that is being planned or stopped, with its queued commands.
#[derive(Debug, Default)]
pub(super) struct PendingJob {
    /// It is being planned, for the connection of this attempt; `None`: its tasks are being stopped.
    opens: Option<u64>,
    /// Each with the attempt of its connection.
    waiting: Vec<(u64, Command)>,
}

impl PendingJob {
    /// A job that is being planned, as was ordered by the connection of `attempt`.
    pub(super) fn opening(attempt: u64) -> Self {
        Self { opens: Some(attempt), waiting: Vec::new() }
    }

    /// Whether whoever is connected now knows that the job is here, or will be.
    pub(super) fn is_known_to(&self, attempt: u64) -> bool {
        self.opens == Some(attempt) || self.waiting.iter().any(|(of, _)| *of == attempt)
    }

    /// Takes a command that has to wait. Gives back one that has not, since the job is not to be here, or for which there is no room.
    pub(super) fn wait(&mut self, attempt: u64, command: Command) -> Option<Command> {
        let opens = self.opens.is_some();
        let is_wanted = opens || !self.waiting.is_empty() || matches!(command, Command::Open(_));
        if !is_wanted || self.waiting.len() >= MAX_QUEUED_COMMANDS {
            return Some(command);
        }
        match command {
            // What was to be opened is closed before it was.
            Command::Close(_) if !opens => self.waiting.clear(),
            command => self.waiting.push((attempt, command)),
        }
        None
    }

    /// What is to be done now.
    pub(super) fn over(self) -> Vec<(u64, Command)> {
        self.waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job_id::JobId;
    use crate::rpc::message::OpenJob;

    const JOB: JobId = JobId([1; 16]);

    fn open() -> Command {
        Command::Open(Box::new(OpenJob {
            job: JOB,
            spec: String::new(),
            checkpoint_directory: "/c".into(),
            lineage: String::new(),
            fingerprint: 1,
        }))
    }

    #[test]
    fn a_job_that_stops_is_not_here_unless_it_is_to_be_opened_again() {
        let mut job = PendingJob::default();
        assert!(job.wait(1, Command::TakeInventory(JOB, 1)).is_some(), "there is nothing");
        assert!(job.wait(1, open()).is_none() && job.wait(1, Command::TakeInventory(JOB, 2)).is_none());
        assert!(job.wait(1, Command::Close(JOB)).is_none());
        assert!(job.wait(1, Command::TakeInventory(JOB, 3)).is_some(), "it was closed before it was opened");
        assert!(job.wait(2, open()).is_none());
        assert!(matches!(job.over().as_slice(), [(2, Command::Open(_))]));
    }

    #[test]
    fn all_waits_for_a_job_that_is_planned() {
        let mut job = PendingJob::opening(1);
        assert!(job.is_known_to(1) && !job.is_known_to(2), "the next connection has not heard of it");
        assert!(
            job.wait(1, Command::TakeInventory(JOB, 1)).is_none()
                && job.wait(1, Command::Close(JOB)).is_none()
        );
        assert!(job.wait(2, open()).is_none() && job.is_known_to(2));
        assert!(matches!(
            job.over().as_slice(),
            [(1, Command::TakeInventory(..)), (1, Command::Close(_)), (2, Command::Open(_))]
        ));
    }
}
