//! Tracks which operator a task is executing, to diagnose stuck tasks and to measure the time spent per
//! operator.
//!
//! Only the task writes: once when it calls an operator, and once when the call returns. The cost is two
//! clock reads per batch, not per row. A concurrent reader may briefly miss the latest call, but never counts
//! a call twice.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Minimum duration of a call that is reported as long-running, in milliseconds.
const MIN_LONG_CALL_MS: u64 = 1_000;

/// The reason for which an operator or a source is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallPurpose {
    /// Polling a source.
    Read,
    /// Processing rows.
    Rows,
    /// Handling a watermark, a timer or the end of input.
    Time,
    /// Flushing and taking a snapshot.
    Checkpoint,
    /// Committing a checkpoint's output.
    Commit,
    /// Waiting for an external response before accepting more input.
    Answer,
}

const PURPOSES: [CallPurpose; 6] = [
    CallPurpose::Read,
    CallPurpose::Rows,
    CallPurpose::Time,
    CallPurpose::Checkpoint,
    CallPurpose::Commit,
    CallPurpose::Answer,
];

/// An operator call that has been running for a long time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongRunningCall {
    /// The operator's index in the task's chain. In a source task, 0 is the source itself.
    pub operator: u16,
    /// The purpose of the call.
    pub purpose: CallPurpose,
    /// The duration so far, in milliseconds.
    pub ms: u64,
}

/// Tracks a task's operator calls: the current call, the number of calls, and their duration.
#[derive(Debug)]
pub struct CallTracker {
    /// The current call. Bits 0 to 15 hold the operator, 16 to 19 the purpose, and the rest a sequence
    /// number.
    current_call: AtomicU64,
    /// When the current call began, in nanoseconds since `origin`. [`PAUSED`] while the task waits or is not
    /// running.
    call_started_ns: AtomicU64,
    /// Each operator's self time in nanoseconds, excluding the operators that it calls.
    self_time_ns: Box<[AtomicU64]>,
    origin: Instant,
    /// The last observed call, and the time at which it was first observed.
    last_observed: Mutex<Option<(u64, Instant)>>,
}

const PAUSED: u64 = u64::MAX;

impl Default for CallTracker {
    fn default() -> Self {
        Self::with_operators(1)
    }
}

/// An operator and the purpose of its call. It is saved during a nested call, and restored afterwards.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallSite(u64);

const CALL_SITE_BITS: u32 = 20;

impl CallTracker {
    /// Creates a tracker for a chain of this length.
    pub(crate) fn with_operators(operators: usize) -> Self {
        Self {
            current_call: AtomicU64::new(0),
            call_started_ns: AtomicU64::new(PAUSED),
            self_time_ns: std::iter::repeat_with(AtomicU64::default).take(operators).collect(),
            origin: Instant::now(),
            last_observed: Mutex::default(),
        }
    }

    /// Records a call to an operator, and returns the previous call site. Only the task's thread may call it.
    pub(crate) fn enter(&self, operator: u16, purpose: CallPurpose) -> CallSite {
        let previous_call = self.current_call.load(Ordering::Relaxed);
        self.switch_to(previous_call, u64::from(operator) | (purpose as u64) << 16);
        CallSite(previous_call)
    }

    /// Like [`Self::enter`], but does nothing if the operator and purpose are unchanged.
    pub(crate) fn stay(&self, operator: u16, purpose: CallPurpose) {
        let previous_call = self.current_call.load(Ordering::Relaxed);
        let call_site = u64::from(operator) | (purpose as u64) << 16;
        if previous_call & ((1 << CALL_SITE_BITS) - 1) != call_site {
            self.switch_to(previous_call, call_site);
        }
    }

    /// Records the return to the calling operator.
    pub(crate) fn back_to(&self, call_site: CallSite) {
        self.switch_to(self.current_call.load(Ordering::Relaxed), call_site.0 & ((1 << CALL_SITE_BITS) - 1));
    }

    fn switch_to(&self, previous_call: u64, call_site: u64) {
        let now_ns = self.elapsed_ns();
        if self.call_started_ns.load(Ordering::Relaxed) != PAUSED {
            self.charge_time(previous_call, now_ns);
        }
        // Only the task's thread writes here. It stores the time before `current_call`, and readers load them
        // in the opposite order.
        self.current_call.store(
            ((previous_call >> CALL_SITE_BITS).wrapping_add(1) << CALL_SITE_BITS) | call_site,
            Ordering::Release,
        );
    }

    fn elapsed_ns(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(PAUSED - 1)
    }

    /// Charges the time until `now_ns` to the call site's operator, and starts the next interval.
    fn charge_time(&self, call_site: u64, now_ns: u64) {
        let since = self.call_started_ns.swap(now_ns, Ordering::Release);
        if let Some(spent) = self.self_time_ns.get(usize::from(call_site as u16)) {
            spent.store(spent.load(Ordering::Relaxed) + now_ns.saturating_sub(since), Ordering::Release);
        }
    }

    /// Stops charging time to operators, because the task waits or has ended.
    pub(crate) fn pause(&self) {
        if self.call_started_ns.load(Ordering::Relaxed) != PAUSED {
            self.charge_time(self.current_call.load(Ordering::Relaxed), self.elapsed_ns());
            self.call_started_ns.store(PAUSED, Ordering::Release);
        }
    }

    /// Resumes charging time to the current operator.
    pub(crate) fn resume(&self) {
        if self.call_started_ns.load(Ordering::Relaxed) == PAUSED {
            self.call_started_ns.store(self.elapsed_ns(), Ordering::Release);
        }
    }

    /// How long each operator has worked until now, in milliseconds.
    pub(crate) fn operator_times_ms(&self) -> impl Iterator<Item = i64> {
        let call = usize::from(self.current_call.load(Ordering::Acquire) as u16);
        let mut spent: Vec<u64> =
            self.self_time_ns.iter().map(|spent| spent.load(Ordering::Acquire)).collect();
        let since = self.call_started_ns.load(Ordering::Acquire);
        if since != PAUSED
            && let Some(spent) = spent.get_mut(call)
        {
            *spent += self.elapsed_ns().saturating_sub(since);
        }
        spent.into_iter().map(|nanos| i64::try_from(nanos / 1_000_000).unwrap_or(i64::MAX))
    }

    /// The current call, if the task is busy and has been observed in it for at least [`MIN_LONG_CALL_MS`].
    pub(crate) fn long_running_call(&self, is_busy: bool, now: Instant) -> Option<LongRunningCall> {
        let call = self.current_call.load(Ordering::Relaxed);
        let mut seen = self.last_observed.lock();
        let same_call = seen.filter(|(last_call, _)| is_busy && *last_call == call);
        let (_, since) = *seen.insert(same_call.unwrap_or((call, now)));
        let ms = u64::try_from(now.saturating_duration_since(since).as_millis()).unwrap_or(u64::MAX);
        let purpose = *PURPOSES.get((call >> 16) as usize & 0xf)?;
        (ms >= MIN_LONG_CALL_MS).then_some(LongRunningCall { operator: call as u16, purpose, ms })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn time_is_charged_to_the_callee_and_not_the_caller() {
        let calls = CallTracker::with_operators(2);
        let spent = || calls.operator_times_ms().collect::<Vec<_>>();
        let work = |min_ms: i64, operator: usize| {
            let before = spent()[operator];
            let started_at = Instant::now();
            while spent()[operator] < before + min_ms {
                assert!(
                    started_at.elapsed() < Duration::from_secs(60),
                    "a running call must accumulate time"
                );
            }
        };

        calls.enter(0, CallPurpose::Rows);
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(spent(), [0, 0], "the task has not begun");

        calls.resume();
        let outer = calls.enter(1, CallPurpose::Rows);
        work(20, 1);
        calls.back_to(outer);
        assert!(spent()[0] < spent()[1], "{:?}", spent());
        work(5, 0);

        calls.pause();
        let ended = spent();
        std::thread::sleep(Duration::from_millis(5));
        assert_eq!(spent(), ended);

        // Entering an operator that has no time counter must not panic.
        calls.resume();
        calls.enter(9, CallPurpose::Rows);
        calls.back_to(outer);
    }

    #[test]
    fn long_running_call_is_reported_until_the_next_call_or_a_wait() {
        let calls = CallTracker::default();
        let begin = Instant::now();
        let poll = |is_busy, second| calls.long_running_call(is_busy, begin + Duration::from_secs(second));
        let long_call = |operator, purpose, ms| Some(LongRunningCall { operator, purpose, ms });

        let outer = calls.enter(1, CallPurpose::Rows);
        calls.enter(2, CallPurpose::Commit);
        assert_eq!((poll(true, 0), poll(true, 60)), (None, long_call(2, CallPurpose::Commit, 60_000)));
        calls.back_to(outer);
        assert_eq!((poll(true, 61), poll(true, 65)), (None, long_call(0, CallPurpose::Read, 4_000)));

        calls.enter(1, CallPurpose::Rows);
        let inner = calls.enter(2, CallPurpose::Rows);
        calls.back_to(inner);
        assert_eq!((poll(true, 70), poll(true, 72)), (None, long_call(1, CallPurpose::Rows, 2_000)));
        assert_eq!(
            (poll(false, 80), poll(true, 80)),
            (None, None),
            "a wait for input ends the long-running call"
        );

        calls.stay(0, CallPurpose::Answer);
        assert_eq!(poll(true, 90), None);
        calls.stay(0, CallPurpose::Answer);
        assert_eq!(poll(true, 95), long_call(0, CallPurpose::Answer, 5_000));
    }
}
