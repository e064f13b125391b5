//! Decides when a job's cleanups run. Performs no I/O.
//!
//! A cleanup runs after a restart or a restore, and is retried until it succeeds. After tasks were lost, all cleanups
//! repeat at growing intervals, because an isolated host can reach a sink without ever returning to the cluster. A
//! TaskManager's registration starts these rounds again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::api::cleanup::Cleanup;
use crate::base::fencing::FencingToken;

/// The shortest interval between two runs of a cleanup.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// An interval is this fraction of the time since the loss, or since the first failure.
const INTERVAL_DIVISOR: u32 = 4;
/// How long cleanups repeat after a loss or a return.
const REPEAT_DURATION: Duration = Duration::from_hours(24);
/// How long cleanups outlive the job's last master. It exceeds the usual timeouts of transactions.
const RETENTION_AFTER_END: Duration = Duration::from_hours(1);

/// The cleanups of a job, and when each is due.
#[derive(Default)]
pub(in crate::job) struct Schedule {
    /// The cleanups by resource.
    entries: BTreeMap<String, Entry>,
    /// Whether a replaced task of the job may still exist.
    has_replaced_tasks: bool,
    /// Whether one of them was on a TaskManager that was lost.
    pub(super) has_lost_tasks: bool,
    /// When tasks were last lost, or may have returned.
    repeating_since: Option<Instant>,
    /// Since when the job has no master.
    ended_at: Option<Instant>,
}

struct Entry {
    cleanup: Cleanup,
    token: FencingToken,
    /// `None` while the cleanup runs, or is not scheduled.
    due_at: Option<Instant>,
    failing_since: Option<Instant>,
    /// Whether the cleanup goes by attempt numbers, which a later job may use again.
    ends_with_master: bool,
}

impl Entry {
    fn run_by(&mut self, time: Instant) {
        self.due_at = Some(self.due_at.map_or(time, |due_at| due_at.min(time)));
    }
}

/// What the cleaner's thread does next.
pub(super) enum Next {
    Run(Cleanup, FencingToken),
    WaitUntil(Instant),
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Succeeded,
    FailedTransiently,
    FailedPermanently,
}

impl Schedule {
    /// Adds a cleanup, in place of an earlier one of its resource. It is due at once if tasks were replaced.
    pub(in crate::job) fn add(&mut self, cleanup: Cleanup, token: FencingToken, now: Instant) {
        let due_at = self.has_replaced_tasks.then_some(now);
        let entry = Entry { cleanup, token, due_at, failing_since: None, ends_with_master: false };
        self.entries.insert(entry.cleanup.resource().to_owned(), entry);
    }

    /// Adds a cleanup that ignores its token, and lasts only as long as the current master. Without `due_at`, it
    /// first runs in the next round.
    pub(in crate::job) fn add_for_master(&mut self, cleanup: Cleanup, due_at: Option<Instant>, now: Instant) {
        let due_at = due_at.or(self.next_round(now));
        let token = FencingToken::default();
        let entry = Entry { cleanup, token, due_at, failing_since: None, ends_with_master: true };
        self.entries.insert(entry.cleanup.resource().to_owned(), entry);
    }

    /// Records that all attempts below the token number `oldest_running` have been replaced. This also concerns the
    /// resources that only an earlier version of the job has used.
    pub(in crate::job) fn raise_oldest_running(&mut self, oldest_running: u64, now: Instant) {
        for entry in self.entries.values_mut() {
            if !entry.ends_with_master && entry.token.oldest_running < oldest_running {
                entry.token.oldest_running = oldest_running;
                entry.token.number = entry.token.number.max(oldest_running);
                if self.has_replaced_tasks {
                    entry.run_by(now);
                }
            }
        }
    }

    /// Records that earlier tasks may have left something behind, as after a restart or a restore.
    pub(in crate::job) fn on_tasks_replaced(&mut self) {
        self.has_replaced_tasks = true;
    }

    pub(in crate::job) fn on_tasks_lost(&mut self, now: Instant) {
        self.has_replaced_tasks = true;
        self.has_lost_tasks = true;
        self.start_rounds(now, now + MIN_INTERVAL);
    }

    pub(super) fn on_worker_registered(&mut self, now: Instant) {
        if self.has_replaced_tasks {
            self.start_rounds(now, now);
        }
    }

    /// Whether cleanups repeat, because a lost TaskManager may still run tasks.
    pub(in crate::job) fn is_repeating(&self) -> bool {
        self.repeating_since.is_some()
    }

    pub(in crate::job) fn on_master_start(&mut self) {
        self.ended_at = None;
    }

    pub(in crate::job) fn on_master_end(&mut self, now: Instant) {
        self.ended_at = Some(now);
        self.entries.retain(|_, entry| !entry.ends_with_master);
    }

    pub(in crate::job) fn clear(&mut self) {
        self.entries.clear();
    }

    fn start_rounds(&mut self, now: Instant, first_round_at: Instant) {
        self.repeating_since = Some(now);
        self.entries.values_mut().for_each(|entry| entry.run_by(first_round_at));
    }

    fn next_round(&self, now: Instant) -> Option<Instant> {
        let elapsed = now.saturating_duration_since(self.repeating_since?);
        (elapsed < REPEAT_DURATION).then(|| now + (elapsed / INTERVAL_DIVISOR).max(MIN_INTERVAL))
    }

    pub(super) fn has_work(&self) -> bool {
        self.entries.values().any(|entry| entry.due_at.is_some())
    }

    /// Takes the cleanup that has been due for longest. The caller must [finish](Self::finish) it.
    pub(super) fn take_next(&mut self, now: Instant) -> Next {
        if self.ended_at.is_some_and(|ended_at| now >= ended_at + RETENTION_AFTER_END) {
            self.clear();
        }

        let scheduled = self.entries.values_mut().filter_map(|entry| Some((entry.due_at?, entry)));
        match scheduled.min_by_key(|(due_at, _)| *due_at) {
            None => Next::Done,
            Some((due_at, _)) if due_at > now => Next::WaitUntil(due_at),
            Some((_, entry)) => {
                entry.due_at = None;
                Next::Run(entry.cleanup.clone(), entry.token.clone())
            }
        }
    }

    /// Schedules the next run of a cleanup. Returns whether its previous run had failed.
    pub(super) fn finish(&mut self, resource: &str, outcome: Outcome, now: Instant) -> bool {
        let next_round = self.next_round(now);
        let Some(entry) = self.entries.get_mut(resource) else { return false };
        let was_failing = entry.failing_since.is_some();
        let failing_since = entry.failing_since.unwrap_or(now);
        entry.failing_since = (outcome != Outcome::Succeeded).then_some(failing_since);

        let retry_interval = now.saturating_duration_since(failing_since) / INTERVAL_DIVISOR;
        let next_run = match outcome {
            Outcome::FailedTransiently => Some(now + retry_interval.clamp(MIN_INTERVAL, MAX_RETRY_INTERVAL)),
            Outcome::Succeeded | Outcome::FailedPermanently => next_round,
        };
        if let Some(next_run) = next_run {
            entry.run_by(next_run);
        }
        was_failing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cleanup(resource: &str) -> Cleanup {
        Cleanup::new(resource.to_owned(), |_| Ok(()))
    }

    fn token(number: u64) -> FencingToken {
        FencingToken { writer: "w".into(), number, oldest_running: number }
    }

    fn after_restart() -> Schedule {
        Schedule { has_replaced_tasks: true, ..Schedule::default() }
    }

    /// Runs the schedule until it is done. Returns the seconds after `start` at which cleanups have run.
    fn run(schedule: &mut Schedule, start: Instant, outcome_at: impl Fn(u64) -> Outcome) -> Vec<u64> {
        let mut now = start;
        let mut times = Vec::new();
        loop {
            match schedule.take_next(now) {
                Next::Run(cleanup, _) => {
                    let seconds = (now - start).as_secs();
                    times.push(seconds);
                    schedule.finish(cleanup.resource(), outcome_at(seconds), now);
                }
                Next::WaitUntil(due_at) => now = due_at,
                Next::Done => return times,
            }
        }
    }

    #[test]
    fn cleanup_is_retried_until_it_succeeds_however_long_the_outage_lasts() {
        let start = Instant::now();
        let mut schedule = after_restart();
        schedule.add(cleanup("a"), token(1), start);

        let outage_seconds = 200_000;
        let times = run(&mut schedule, start, |seconds| {
            if seconds < outage_seconds { Outcome::FailedTransiently } else { Outcome::Succeeded }
        });

        assert_eq!(times[..3], [0, 2, 4]);
        assert_eq!(times.iter().filter(|seconds| **seconds >= outage_seconds).count(), 1);
        assert!(times[times.len() - 1] <= outage_seconds + 10);
    }

    #[test]
    fn cleanup_repeats_only_after_tasks_were_replaced() {
        let start = Instant::now();
        let mut schedule = Schedule::default();
        schedule.add(cleanup("a"), token(1), start);
        schedule.on_worker_registered(start);
        assert!(!schedule.has_work());

        schedule.on_tasks_lost(start);
        let times = run(&mut schedule, start, |_| Outcome::Succeeded);
        assert_eq!(times[..3], [2, 4, 6]);
        assert!(times.len() < 60 && times[times.len() - 1] >= REPEAT_DURATION.as_secs(), "{times:?}");

        let much_later = start + 5 * REPEAT_DURATION;
        schedule.on_worker_registered(much_later);
        assert_eq!(run(&mut schedule, much_later, |_| Outcome::Succeeded)[..3], [0, 2, 4]);
    }

    #[test]
    fn only_cleanups_with_a_token_outlive_the_master_and_not_forever() {
        let start = Instant::now();
        let mut schedule = after_restart();
        schedule.add_for_master(cleanup("by attempt"), Some(start), start);
        schedule.on_master_end(start);
        assert!(!schedule.has_work());

        schedule.add(cleanup("by token"), token(1), start);
        let times = run(&mut schedule, start, |_| Outcome::FailedTransiently);
        assert!((3590..3600).contains(&times[times.len() - 1]), "{times:?}");
    }

    #[test]
    fn token_that_is_raised_during_a_run_causes_another_run() {
        let now = Instant::now();
        let mut schedule = after_restart();
        schedule.add(cleanup("a"), token(1), now);
        assert!(matches!(schedule.take_next(now), Next::Run(..)));

        schedule.raise_oldest_running(5, now);
        schedule.finish("a", Outcome::Succeeded, now);

        assert!(matches!(schedule.take_next(now), Next::Run(_, raised) if raised == token(5)));
    }
}
