//! Handles cancelled tasks that do not stop. A thread cannot be killed, so one that is stuck in a call to a
//! database, a file system or a user function is abandoned after a timeout. Its job can then end or restart,
//! and its slot is freed.
//!
//! Invariant: an abandoned task takes no further step once its call returns, and is listed until then.

use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

/// Maximum number of abandoned threads per process. Beyond that, a stuck task is waited for and keeps its
/// slot.
const MAX_ABANDONED_TASKS: usize = 256;

/// The initial and the maximum interval at which a stopping thread is polled.
const EXIT_POLL_INTERVALS: [Duration; 2] = [Duration::from_micros(50), Duration::from_millis(10)];

/// Timeout settings for task cancellation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CancellationConfig {
    /// `task.cancellation.timeout`. `None` waits indefinitely.
    pub timeout: Option<Duration>,
    /// `task.cancellation.interval`: how often a warning is logged for a task that has not stopped.
    pub interval: Duration,
}

impl Default for CancellationConfig {
    fn default() -> Self {
        Self { timeout: Some(Duration::from_secs(180)), interval: Duration::from_secs(30) }
    }
}

impl CancellationConfig {
    /// Returns these settings with the timeout capped at `max_timeout`.
    pub fn at_most(self, max_timeout: Duration) -> Self {
        Self { timeout: Some(self.timeout.map_or(max_timeout, |timeout| timeout.min(max_timeout))), ..self }
    }
}

/// A stuck task whose thread was abandoned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AbandonedTask {
    /// The job's id. Empty if the process has only one job.
    pub job: String,
    /// The task's name, with its subtask index.
    pub task: String,
    /// When the task was cancelled.
    pub since: SystemTime,
}

/// The abandoned tasks of this process, oldest first.
static ABANDONED_TASKS: Mutex<Vec<(AbandonedTask, JoinHandle<()>)>> = Mutex::new(Vec::new());

/// The abandoned tasks of this process whose threads are still running.
pub fn left_behind() -> Vec<AbandonedTask> {
    let mut abandoned = ABANDONED_TASKS.lock();
    abandoned.retain(|(_, thread)| !thread.is_finished());
    abandoned.iter().map(|(task, _)| task.clone()).collect()
}

/// Abandons a thread. If [`MAX_ABANDONED_TASKS`] is reached, the thread is returned as the error.
pub(super) fn abandon(task: AbandonedTask, thread: JoinHandle<()>) -> Result<(), JoinHandle<()>> {
    let mut abandoned = ABANDONED_TASKS.lock();
    abandoned.retain(|(_, thread)| !thread.is_finished());
    if abandoned.len() >= MAX_ABANDONED_TASKS {
        return Err(thread);
    }
    abandoned.push((task, thread));
    Ok(())
}

/// Waits for a thread until the deadline. Returns whether it has ended.
pub(super) fn has_ended(thread: &JoinHandle<()>, deadline: Option<Instant>) -> bool {
    let [mut pause, longest] = EXIT_POLL_INTERVALS;
    while !thread.is_finished() {
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return false;
        }
        std::thread::sleep(pause);
        pause = (2 * pause).min(longest);
    }
    true
}
