//! What keeps a replaced task from doing harm: its fencing token, and its lease.
//!
//! A task that the cluster has replaced can still run, for example after its host was frozen or cut off. Two things
//! stop it:
//!
//! - The external system compares [tokens](FencingToken), and rejects the older one. This is exact.
//! - A task holds its [`Lease`] only while it cannot have been replaced. A read that checks the lease
//!   *afterwards* is exact. A write that checks it *before* is not, because the process can freeze in between.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::monotonic;
use super::time::{Clock, SystemClock};

/// How far a successor's numbers start above those of the earlier job: more than that job can have had attempts. It
/// equals one second, so that the numbers stay close to the time.
const SUCCESSOR_GAP: u64 = 1_000_000;

/// A job's place in the sequence of jobs that succeed each other, by reruns and restores. Its tokens derive from it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    /// The id that these jobs share, as 32 hexadecimal digits.
    pub id: String,
    /// The token number of the job's attempt 0. It is above all numbers of the earlier jobs.
    pub first_number: u64,
}

impl Writer {
    /// A writer whose numbers start at the current time in microseconds. Attempts follow each other far more slowly,
    /// so a job that starts later has higher numbers, even if all records of the earlier one are lost.
    pub fn starting_now(id: String) -> Self {
        let now_ms = u64::try_from(SystemClock.now_ms()).unwrap_or(0);
        Self { id, first_number: now_ms * 1000 }
    }

    /// Takes the id of `earlier`, and numbers above its own, even if the clock is behind.
    #[must_use]
    pub fn succeeding(self, earlier: &Self) -> Self {
        let first_number = self.first_number.max(earlier.first_number.saturating_add(SUCCESSOR_GAP));
        Self { id: earlier.id.clone(), first_number }
    }

    /// The token of `attempt`, while no region of the job runs an attempt below `oldest_attempt`.
    pub fn token(&self, attempt: u32, oldest_attempt: u32) -> FencingToken {
        FencingToken {
            writer: self.id.clone(),
            number: self.first_number + u64::from(attempt),
            oldest_running: self.first_number + u64::from(oldest_attempt),
        }
    }
}

/// Orders the attempts that write to one external system, or hold one of its exclusive resources.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencingToken {
    /// Identifies a job together with the jobs that it succeeds, as 32 hexadecimal digits. Tokens of different
    /// writers never fence each other.
    pub writer: String,
    /// Grows with each restart, rescale, upgrade, rerun and restore. All subtasks of an operator have the same
    /// number. It is below 2^63.
    pub number: u64,
    /// All attempts of the writer with a lower number have been replaced. Regions restart independently, so another
    /// operator of the job can still run with any number from here on.
    pub oldest_running: u64,
}

impl FencingToken {
    /// Whether the attempt with `number` of the same writer has been replaced.
    pub fn supersedes(&self, number: u64, is_same_operator: bool) -> bool {
        number < if is_same_operator { self.number } else { self.oldest_running }
    }
}

/// Says whether a task can have been replaced. Clones share it.
///
/// A TaskManager renews one lease. Those of its jobs and their tasks are [derived](Self::derive) from it, and can end
/// sooner. A replaced task never holds its lease again, so a wait for the lease must observe cancellation.
#[derive(Debug, Clone)]
pub struct Lease(Arc<Mutex<LeaseState>>);

#[derive(Debug)]
enum LeaseState {
    Permanent,
    Until(Instant),
    /// Held while the parent is held.
    Derived {
        parent: Lease,
        is_paused: bool,
    },
    Ended,
}

impl Lease {
    fn new(state: LeaseState) -> Self {
        Self(Arc::new(Mutex::new(state)))
    }

    /// The lease of a process that nothing replaces, such as a local run.
    pub fn permanent() -> Self {
        Self::new(LeaseState::Permanent)
    }

    /// A lease that is not held until it is renewed.
    pub fn expired() -> Self {
        Self::new(LeaseState::Until(monotonic::now()))
    }

    /// A lease that is held while this one is, until it is ended.
    #[must_use]
    pub fn derive(&self) -> Self {
        Self::new(LeaseState::Derived { parent: self.clone(), is_paused: false })
    }

    /// Whether nothing can replace the holder of this lease.
    pub fn is_permanent(&self) -> bool {
        match &*self.0.lock() {
            LeaseState::Permanent => true,
            LeaseState::Derived { parent, .. } => parent.is_permanent(),
            LeaseState::Until(_) | LeaseState::Ended => false,
        }
    }

    /// Whether the lease is held now.
    pub fn is_held(&self) -> bool {
        match &*self.0.lock() {
            LeaseState::Permanent => true,
            LeaseState::Until(expires_at) => monotonic::now() < *expires_at,
            LeaseState::Derived { parent, .. } => parent.is_held(),
            LeaseState::Ended => false,
        }
    }

    /// Whether the task's state is the latest. Unlike [`Self::is_held`], this is false while the task is paused after
    /// a rescale barrier: it writes nothing then, so its successor starts without waiting for it.
    pub fn covers_reads(&self) -> bool {
        let is_paused = matches!(*self.0.lock(), LeaseState::Derived { is_paused: true, .. });
        !is_paused && self.is_held()
    }

    /// Extends a lease that was created as [expired](Self::expired). An earlier time has no effect.
    pub fn renew_until(&self, time: Instant) {
        if let LeaseState::Until(expires_at) = &mut *self.0.lock() {
            *expires_at = time.max(*expires_at);
        }
    }

    /// Ends the lease for good.
    pub fn end(&self) {
        *self.0.lock() = LeaseState::Ended;
    }

    /// Records whether the task of a derived lease is paused.
    pub(crate) fn set_paused(&self, pauses: bool) {
        if let LeaseState::Derived { is_paused, .. } = &mut *self.0.lock() {
            *is_paused = pauses;
        }
    }

    /// Derives this lease from another parent, and ends its pause. An ended lease stays ended.
    pub(crate) fn move_to(&self, parent: &Self) {
        let mut state = self.0.lock();
        if matches!(*state, LeaseState::Derived { .. }) {
            *state = LeaseState::Derived { parent: parent.clone(), is_paused: false };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn held_lease() -> Lease {
        let lease = Lease::expired();
        lease.renew_until(Instant::now() + Duration::from_secs(3600));
        lease
    }

    #[test]
    fn only_tasks_that_are_adopted_and_not_abandoned_hold_the_lease_of_a_new_term() {
        let first_term = held_lease();
        let [adopted, replaced, abandoned] = [(); 3].map(|()| first_term.derive());
        abandoned.end();
        assert!(adopted.is_held() && replaced.is_held() && !abandoned.is_held());

        first_term.end();
        first_term.renew_until(Instant::now() + Duration::from_secs(3600));
        let second_term = held_lease();
        adopted.move_to(&second_term);
        abandoned.move_to(&second_term);
        assert!(adopted.is_held() && !replaced.is_held() && !abandoned.is_held());

        adopted.set_paused(true);
        assert!(adopted.is_held() && !adopted.covers_reads());
    }
}
