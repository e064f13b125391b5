//! What keeps a replaced task from doing harm: its fencing token, and the lease of its process.
//!
//! A task that the cluster has replaced can still run, for example after its host was frozen or cut off. Two things
//! stop it:
//!
//! - The external system compares [tokens](FencingToken), and rejects the older one. This is exact.
//! - The process holds a [`Lease`] only while no task of it can have been replaced. A read that checks the lease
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

/// The time until which no task of this process can have been replaced. Clones share it.
#[derive(Debug, Clone)]
pub struct Lease(Option<Arc<Mutex<Instant>>>);

impl Lease {
    /// The lease of a process that nothing replaces, such as a local run.
    pub fn permanent() -> Self {
        Self(None)
    }

    /// A lease that is not held until it is renewed.
    pub fn expired() -> Self {
        Self(Some(Arc::new(Mutex::new(monotonic::now()))))
    }

    /// Whether the lease is held now.
    pub fn is_held(&self) -> bool {
        self.0.as_ref().is_none_or(|expires_at| monotonic::now() < *expires_at.lock())
    }

    /// Extends the lease. An earlier time has no effect.
    pub fn renew_until(&self, time: Instant) {
        if let Some(expires_at) = &self.0 {
            let mut expires_at = expires_at.lock();
            *expires_at = time.max(*expires_at);
        }
    }
}
