//! The *write backlog* of a job in one process: the changed keys that its operators would copy at a barrier.
//!
//! An operator measures its backlog in *steps*, each of which it can write in a short pause. If it has
//! several, the master *prepares* the next checkpoint: the operator then writes one step per batch, until the
//! barrier arrives.
//!
//! Invariant: this only moves work in time. A barrier writes every key that is still changed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::base::monotonic;

/// A barrier may copy fewer steps than this without a preparation.
const MIN_BACKLOG_STEPS: usize = 2;

/// A preparation writes at most this multiple of its initial backlog, however late the barrier is.
const MAX_WRITE_AMPLIFICATION: usize = 3;

/// A backlog is reported again after this time, as long as its operator runs.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

type Waker = Arc<dyn Fn() + Send + Sync>;

/// The backlogs of a job's operators in one process.
#[derive(Default)]
pub struct JobBacklog {
    preparation_count: AtomicU64,
    next_operator_id: AtomicU64,
    reports: Mutex<Reports>,
}

#[derive(Default)]
struct Reports {
    /// The operators that have a backlog.
    operators: BTreeMap<u64, Waker>,
    listener: Option<Box<dyn Fn(bool) + Send>>,
    reported_at: Option<Instant>,
}

impl JobBacklog {
    /// Calls `listener` with `true` at intervals while an operator has a backlog, and then with `false`.
    pub(crate) fn set_listener(&self, listener: impl Fn(bool) + Send + 'static) {
        self.reports.lock().listener = Some(Box::new(listener));
    }

    /// Asks the operators to write their backlogs, because a checkpoint is due.
    pub fn prepare_checkpoint(&self) {
        self.preparation_count.fetch_add(1, Ordering::Relaxed);
        self.reports.lock().operators.values().for_each(|wake| wake());
    }

    fn add(&self, operator_id: u64, waker: &Waker) {
        let mut reports = self.reports.lock();
        reports.operators.insert(operator_id, Arc::clone(waker));

        let now = monotonic::now();
        if reports.reported_at.is_none_or(|at| at + REPORT_INTERVAL <= now) {
            reports.reported_at = Some(now);
            reports.listener.iter().for_each(|report| report(true));
        }
    }

    fn remove(&self, operator_id: u64) {
        let mut reports = self.reports.lock();
        reports.operators.remove(&operator_id);
        if reports.operators.is_empty() {
            reports.reported_at = None;
            reports.listener.iter().for_each(|report| report(false));
        }
    }
}

impl fmt::Debug for JobBacklog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JobBacklog").finish_non_exhaustive()
    }
}

/// Decides when one operator writes changed keys ahead of a barrier.
pub struct WriteBacklog {
    job: Arc<JobBacklog>,
    operator_id: u64,
    waker: Waker,
    is_reported: bool,
    /// The number of the latest preparation that the operator has noticed.
    preparation: u64,
    /// The steps that the operator may still write for that preparation, or `None` after its barrier.
    allowed_steps: Option<usize>,
}

impl WriteBacklog {
    /// Registers an operator. `wake` makes its task check [`Self::is_awaited`].
    pub fn new(job: &Arc<JobBacklog>, wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            job: Arc::clone(job),
            operator_id: job.next_operator_id.fetch_add(1, Ordering::Relaxed),
            waker: Arc::new(wake),
            is_reported: false,
            preparation: job.preparation_count.load(Ordering::Relaxed),
            allowed_steps: None,
        }
    }

    fn latest_preparation(&self) -> u64 {
        self.job.preparation_count.load(Ordering::Relaxed)
    }

    /// Whether a checkpoint waits for the operator, which should then take steps even without input.
    pub fn is_awaited(&self) -> bool {
        self.is_reported && (self.allowed_steps.is_some() || self.preparation != self.latest_preparation())
    }

    /// Records the number of full steps that the changed keys fill. Returns whether to write one now.
    pub fn should_write(&mut self, steps: usize) -> bool {
        let preparation = self.latest_preparation();
        if self.preparation != preparation {
            self.preparation = preparation;
            self.allowed_steps = Some(MAX_WRITE_AMPLIFICATION * steps.max(MIN_BACKLOG_STEPS));
        }
        self.report(steps >= MIN_BACKLOG_STEPS && self.allowed_steps != Some(0));

        match &mut self.allowed_steps {
            Some(allowed) if *allowed > 0 && steps > 0 => {
                *allowed -= 1;
                true
            }
            _ => false,
        }
    }

    /// Ends the preparation, because a barrier writes all changed keys.
    pub fn on_barrier(&mut self) {
        self.preparation = self.latest_preparation();
        self.allowed_steps = None;
        self.report(false);
    }

    fn report(&mut self, has_backlog: bool) {
        if has_backlog {
            self.job.add(self.operator_id, &self.waker);
        } else if self.is_reported {
            self.job.remove(self.operator_id);
        }
        self.is_reported = has_backlog;
    }
}

impl Drop for WriteBacklog {
    fn drop(&mut self) {
        self.report(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_is_withdrawn_after_the_last_operator_has_finished_or_given_up() {
        let job = Arc::new(JobBacklog::default());
        let (sender, reports) = std::sync::mpsc::channel();
        job.set_listener(move |has_backlog| sender.send(has_backlog).unwrap());
        let [mut finishing, mut overrun] = [(), ()].map(|()| WriteBacklog::new(&job, || ()));
        assert!(!finishing.should_write(5) && !overrun.should_write(5) && !overrun.is_awaited());

        job.prepare_checkpoint();
        assert!(overrun.is_awaited());
        assert_eq!((0..=5).rev().filter(|steps| finishing.should_write(*steps)).count(), 5);
        assert_eq!(reports.try_iter().last(), Some(true));

        assert_eq!((0..100).filter(|_| overrun.should_write(5)).count(), 5 * MAX_WRITE_AMPLIFICATION);
        assert_eq!(reports.try_iter().last(), Some(false));
        assert!(!overrun.is_awaited());

        finishing.on_barrier();
        assert!(!finishing.should_write(1));
    }
}
