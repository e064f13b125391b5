//! Repairs a keyed sink that only the [lease](super::fencing::Fencing::Lease) fences, when a lost host returns.
//!
//! The host's last write can arrive after those of its successor. It has only keys that have changed since the restored
//! checkpoint, and the successor writes all of these again, by its replay or its undo log. So a task that follows lost
//! tasks retains the latest change of the keys that it writes first. It repeats them after a TaskManager has registered.
//!
//! Invariant: a rewrite has only the latest change of a key, so it is correct at any time.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::bad_rows::BadRows;
use super::operator::OperatorContext;
use crate::base::error::OperatorResult;
use crate::base::time::{Clock, Timestamp};

/// The first rewrite follows a write that the host has sent as it woke up. The second one follows a write that has
/// waited in the server: Elasticsearch waits a minute for a shard.
const REWRITE_DELAYS_MS: [i64; 2] = [1_000, 90_000];

/// Further keys are retained until this time after the start, and until this size.
const ADMISSION_DURATION_MS: i64 = 10 * 60_000;
const MAX_ADMITTED_BYTES: usize = 16 << 20;

/// The keys that are rewritten between two reads of the input.
const KEYS_PER_STEP: usize = 1024;

/// Counts the TaskManagers that have registered. Each may be a lost one, under any id. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct HostReturns(Arc<AtomicU64>);

impl HostReturns {
    /// Counts one more. The caller must wake the tasks.
    pub fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The latest change of each of some keys. The keys are numbered from 0, in the order of their first changes.
pub trait LatestChanges<B> {
    /// Retains the changes of the known keys, and those of all others if `admits_keys` is set.
    ///
    /// # Errors
    /// When the keys cannot be compared.
    fn record(&mut self, changes: &B, admits_keys: bool) -> OperatorResult<()>;

    /// The number of known keys.
    fn key_count(&self) -> usize;

    /// The memory of the keys and their changes.
    fn memory_bytes(&self) -> usize;

    /// The latest changes of these keys.
    ///
    /// # Errors
    /// When they do not fit into a batch.
    fn changes(&self, keys: Range<usize>) -> OperatorResult<B>;
}

/// Creates the empty [`LatestChanges`] of one subtask.
pub type LatestChangesFactory<B> = Arc<dyn Fn() -> Box<dyn LatestChanges<B>> + Send + Sync>;

/// Retains a sink's first keys, and decides when they are rewritten.
pub(super) struct Rewriter<B> {
    latest: Box<dyn LatestChanges<B>>,
    returns: HostReturns,
    seen_returns: u64,
    bad_rows: BadRows,
    clock: Arc<dyn Clock>,
    /// In monotonic time.
    admits_until: i64,
    /// When the remaining rewrites are due, in ascending order.
    due: Vec<Timestamp>,
    /// The next key of the first of these rewrites.
    next_key: usize,
}

impl<B> Rewriter<B> {
    /// Returns `None` unless the task follows lost tasks.
    pub(super) fn open(factory: &LatestChangesFactory<B>, context: &OperatorContext) -> Option<Self> {
        let returns = context.host_returns.clone()?;
        Some(Self {
            latest: factory(),
            seen_returns: returns.count(),
            returns,
            bad_rows: context.bad_rows(),
            clock: Arc::clone(&context.clock),
            admits_until: context.clock.steady_ms() + ADMISSION_DURATION_MS,
            due: Vec::new(),
            next_key: 0,
        })
    }

    pub(super) fn record(&mut self, changes: &B) -> OperatorResult<()> {
        let admits_keys =
            self.clock.steady_ms() < self.admits_until && self.latest.memory_bytes() < MAX_ADMITTED_BYTES;
        self.latest.record(changes, admits_keys)
    }

    /// When [`Self::take_due`] must be called next.
    pub(super) fn next_time(&self) -> Option<Timestamp> {
        if self.returns.count() != self.seen_returns {
            return Some(Timestamp::MIN);
        }
        self.due.first().copied()
    }

    /// The next changes to write again, if a rewrite is due.
    pub(super) fn take_due(&mut self, now_ms: Timestamp) -> OperatorResult<Option<B>> {
        let returns = self.returns.count();
        if std::mem::replace(&mut self.seen_returns, returns) != returns {
            self.due = REWRITE_DELAYS_MS.map(|delay_ms| now_ms + delay_ms).to_vec();
            self.next_key = 0;
        }
        // A row that the sink has rejected would become a dead letter a second time.
        if self.bad_rows.has_reported() {
            self.due.clear();
        }
        if self.due.first().is_none_or(|due| *due > now_ms) {
            return Ok(None);
        }

        let keys = self.next_key..self.latest.key_count().min(self.next_key + KEYS_PER_STEP);
        if keys.is_empty() {
            self.due.remove(0);
            self.next_key = 0;
            return Ok(None);
        }
        self.next_key = keys.end;
        self.latest.changes(keys).map(Some)
    }
}
