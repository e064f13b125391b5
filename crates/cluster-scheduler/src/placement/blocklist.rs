//! The blocklist: TaskManagers that placement avoids for a while, because tasks keep failing on them. Performs
//! no I/O.
//!
//! Repeated failures block a TaskManager for the failing job only, since the job itself may be at fault. The
//! TaskManager is blocked for all jobs once several jobs have failed on it and then recovered elsewhere.
//!
//! Invariants: a job that fails everywhere affects no other job. At most half of the TaskManagers are blocked
//! for all jobs. Every entry expires.

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::base::job_id::JobId;

/// Number of jobs that must have recovered elsewhere before a TaskManager is blocked for all jobs.
const MIN_RECOVERED_JOBS: usize = 2;

/// The attempt or checkpoint during which a failure occurred. Only the first failure of an incident is
/// counted, because the others are usually its consequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Incident {
    /// An attempt, by number.
    Attempt(u32),
    /// A checkpoint, by id.
    Checkpoint(u64),
}

/// The failures of one job.
#[derive(Debug, Default)]
struct JobFailures {
    last_incident: Option<Incident>,
    /// The times of the failures that have not led to a block yet.
    failure_times: BTreeMap<WorkerId, Vec<u64>>,
    /// When each block expires.
    blocked_until: BTreeMap<WorkerId, u64>,
    /// Whether the job has completed a checkpoint since it was last blocked.
    has_recovered: bool,
}

/// The blocked TaskManagers. Times are milliseconds of a monotonic clock.
#[derive(Debug, Default)]
pub struct Blocklist {
    /// The number of failures within `timeout_ms` that blocks a TaskManager; 0 disables the blocklist.
    max_failures: usize,
    timeout_ms: u64,
    jobs: BTreeMap<JobId, JobFailures>,
    /// When the block of each TaskManager that is blocked for all jobs expires.
    global_blocks: BTreeMap<WorkerId, u64>,
}

impl Blocklist {
    /// Blocks a TaskManager for `timeout_ms` after `max_failures` failures.
    pub fn new(max_failures: usize, timeout_ms: u64) -> Self {
        Self { max_failures, timeout_ms, ..Self::default() }
    }

    /// Records a failure. Returns whether it blocks the TaskManager for the job.
    pub fn record_failure(&mut self, job: JobId, worker: &WorkerId, incident: Incident, now: u64) -> bool {
        if self.max_failures == 0 {
            return false;
        }
        let failures = self.jobs.entry(job).or_default();
        if failures.last_incident.replace(incident) == Some(incident) {
            return false;
        }
        if failures.blocked_until.contains_key(worker) {
            return false;
        }

        let recent = failures.failure_times.entry(worker.clone()).or_default();
        recent.retain(|at| now.saturating_sub(*at) < self.timeout_ms);
        recent.push(now);
        if recent.len() < self.max_failures {
            return false;
        }

        failures.failure_times.remove(worker);
        failures.blocked_until.insert(worker.clone(), now.saturating_add(self.timeout_ms));
        failures.has_recovered = false;
        true
    }

    /// Discards a job's failures from `since` on, because the loss of a TaskManager explains them.
    pub fn excuse(&mut self, job: JobId, since: u64) {
        for recent in
            self.jobs.get_mut(&job).into_iter().flat_map(|failures| failures.failure_times.values_mut())
        {
            recent.retain(|at| *at < since);
        }
    }

    /// Records that a job has completed a checkpoint on `slots`, in a cluster of `workers` TaskManagers. Returns
    /// the TaskManagers that this blocks for all jobs.
    pub fn record_checkpoint(
        &mut self,
        job: JobId,
        slots: &[WorkerId],
        workers: usize,
        now: u64,
    ) -> Vec<WorkerId> {
        let Some(failures) = self.jobs.get_mut(&job) else { return Vec::new() };
        // The job has completed a checkpoint on these TaskManagers, so unblock them.
        failures.blocked_until.retain(|worker, _| !slots.contains(worker));
        if std::mem::replace(&mut failures.has_recovered, true) {
            return Vec::new();
        }

        let mut suspects: Vec<WorkerId> = failures.blocked_until.keys().cloned().collect();
        suspects.retain(|worker| {
            let has_recovered_elsewhere = |job_failures: &&JobFailures| {
                job_failures.has_recovered && job_failures.blocked_until.contains_key(worker)
            };
            let blocks = self.jobs.values().filter(has_recovered_elsewhere).count() >= MIN_RECOVERED_JOBS
                && !self.global_blocks.contains_key(worker)
                && self.global_blocks.len() < workers / 2;
            if blocks {
                self.global_blocks.insert(worker.clone(), now.saturating_add(self.timeout_ms));
            }
            blocks
        });
        suspects
    }

    /// Lifts the blocks that have expired.
    pub fn expire(&mut self, now: u64) {
        self.global_blocks.retain(|_, until| *until > now);
        for failures in self.jobs.values_mut() {
            failures.blocked_until.retain(|_, until| *until > now);
        }
    }

    /// Drops the records of a job that has ended.
    pub fn remove_job(&mut self, job: JobId) {
        self.jobs.remove(&job);
    }

    /// Drops the records of a TaskManager that has left.
    pub fn remove_worker(&mut self, worker: &WorkerId) {
        self.global_blocks.remove(worker);
        for failures in self.jobs.values_mut() {
            failures.failure_times.remove(worker);
            failures.blocked_until.remove(worker);
        }
    }

    /// Whether a job should avoid a TaskManager.
    pub fn blocks(&self, job: JobId, worker: &WorkerId) -> bool {
        self.blocks_all(worker)
            || self.jobs.get(&job).is_some_and(|job_failures| job_failures.blocked_until.contains_key(worker))
    }

    /// Whether all jobs should avoid a TaskManager.
    pub fn blocks_all(&self, worker: &WorkerId) -> bool {
        self.global_blocks.contains_key(worker)
    }

    /// The jobs whose own failures have blocked a TaskManager.
    pub fn blocked_jobs(&self, worker: &WorkerId) -> Vec<JobId> {
        self.jobs
            .iter()
            .filter(|(_, job_failures)| job_failures.blocked_until.contains_key(worker))
            .map(|(job, _)| *job)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(n: u8) -> JobId {
        JobId([n; 16])
    }

    /// Fails three attempts of a job on a TaskManager, and returns which of them blocked it.
    fn fail_three_attempts(list: &mut Blocklist, n: u8, worker: &str, first: u32) -> [bool; 3] {
        [0, 1, 2].map(|at| list.record_failure(job(n), &worker.into(), Incident::Attempt(first + at), 100))
    }

    #[test]
    fn repeated_failures_block_a_task_manager_for_the_job_until_the_timeout() {
        let mut list = Blocklist::new(3, 1_000);
        assert_eq!(fail_three_attempts(&mut list, 1, "a", 0), [false, false, true]);
        assert!(list.blocks(job(1), &"a".into()) && !list.blocks(job(2), &"a".into()));
        list.expire(1_099);
        assert_eq!(list.blocked_jobs(&"a".into()), [job(1)]);
        list.expire(1_100);
        assert!(!list.blocks(job(1), &"a".into()));
        assert_eq!(fail_three_attempts(&mut Blocklist::new(0, 1_000), 1, "a", 0), [false; 3], "disabled");
    }

    #[test]
    fn failures_do_not_count_if_repeated_in_one_incident_expired_or_caused_by_a_lost_peer() {
        let mut list = Blocklist::new(3, 1_000);
        for attempt in 0..10 {
            let incident = Incident::Attempt(attempt);
            let now = u64::from(attempt);
            list.record_failure(job(1), &"cause".into(), incident, now);
            assert!(!list.record_failure(job(1), &"peer".into(), incident, now));
            assert!(!list.record_failure(job(2), &"rare".into(), incident, now * 600));
            assert!(!list.record_failure(job(3), &"survivor".into(), incident, now));
            list.excuse(job(3), now);
        }
    }

    #[test]
    fn task_manager_is_blocked_for_all_jobs_only_if_failed_jobs_recover_elsewhere() {
        let mut list = Blocklist::new(3, 1_000);
        for n in 1..5 {
            for (first, worker) in [(0, "a"), (3, "b"), (6, "c")] {
                fail_three_attempts(&mut list, n, worker, first);
            }
        }
        assert!(
            !list.blocks(job(9), &"a".into()),
            "jobs that fail on every TaskManager should cause no global block"
        );
        let mut recover = |n| list.record_checkpoint(job(n), &["c".into()], 3, 200);
        assert!(recover(1).is_empty() && recover(1).is_empty());
        assert_eq!(recover(2), ["a"], "at most half of the TaskManagers");
        assert!(recover(3).is_empty());
        assert!(list.blocks(job(9), &"a".into()) && !list.blocks(job(1), &"c".into()));
    }
}
