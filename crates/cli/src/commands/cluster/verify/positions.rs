//! Positions in the change logs of a job's tables, and the time limit for reaching them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use streamkeeper_sql::session::TableCopy;

use super::report::short_name;
use crate::Failure;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A log position for each CDC table, by its name.
pub(super) struct Positions(pub(super) HashMap<String, u64>);

impl Positions {
    /// The current ends of the logs that the copies read.
    pub(super) fn now(copies: &[TableCopy]) -> Result<Self, Failure> {
        let mut by_log = HashMap::new();
        let mut by_table = HashMap::new();
        for source in copies.iter().flat_map(|copy| &copy.sources) {
            let log = source.log_id();
            let position = match by_log.get(&log) {
                Some(position) => *position,
                None => source.end_of_log().map_err(Failure::job)?,
            };
            by_log.insert(log, position);
            by_table.insert(source.name(), position);
        }
        Ok(Self(by_table))
    }

    /// A table that has not reached its position in `goal`. A table that is absent has not.
    pub(super) fn lagging<'a>(&self, goal: &'a Self) -> Option<&'a str> {
        let lagging = goal.0.iter().filter(|(table, position)| self.0.get(*table) < Some(*position));
        lagging.map(|(table, _)| short_name(table)).min()
    }
}

/// The time limit of one wait.
pub(super) struct Deadline {
    started_at: Instant,
    timeout: Duration,
}

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Self {
        Self { started_at: Instant::now(), timeout }
    }

    /// Sleeps until the next poll, or fails with the `obstacle` if the time is up.
    pub(super) fn pause(&self, obstacle: &str) -> Result<(), Failure> {
        if self.started_at.elapsed() > self.timeout {
            return Err(Failure::job(format!(
                "cannot verify the job: after {} s, {obstacle}. Retry later, or raise --timeout",
                self.timeout.as_secs()
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }
}
