//! Drains a channel before its job stops with a savepoint.
//!
//! The channel is an opaque blocking iterator, so it counts as empty when the feeder thread is blocked in it.
//! On Linux the kernel distinguishes a blocked thread from one that only waits for a CPU; elsewhere the
//! thread counts as blocked after a period without records.
//!
//! Invariant: the savepoint covers every record that was sent before the stop, or the stop fails. Records
//! that arrive later are reported as lost.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::job::hooks::AfterStop;
use streamkeeper_dataflow::job::{JobHandle, JobStatus};
use streamkeeper_diagnostics::{Limit, WarningKind};

use super::Shared;
use super::buffer::{MAX_READ_AHEAD, Stop};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A feeder that is blocked for this long is assumed to wait on an empty channel, not in a slow iterator
/// adapter.
const QUIET_PERIOD: Duration = Duration::from_millis(200);

/// If records still arrive this long into a drain, a sender is assumed to be active. The drain then ends as
/// soon as the channel is empty for a moment.
const ACTIVE_SENDER_PERIOD: Duration = Duration::from_secs(1);

/// The stop fails if the channel does not become empty within this time.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reports records that the program has sent after it asked the job to stop. The sender cannot be refused earlier,
/// because only dropping its receiver closes a channel.
fn report_sent_too_late(count: u64) {
    notice::lost(
        WarningKind::Limit(Limit::SendAfterStop),
        count,
        "records were sent to the job's channel during or after JobHandle::stop; stop the senders before the job",
    );
}

/// The observable status of a feeder thread. It outlives the job.
#[derive(Default)]
pub(super) struct Feeder {
    /// Incremented before and after each pull, so it is odd while the thread is in the iterator.
    pull_counter: AtomicU64,
    /// The thread's `stat` file in `/proc`.
    stat_path: OnceLock<PathBuf>,
    has_job_stopped: AtomicBool,
}

impl Feeder {
    /// Records the calling thread as the feeder, so that [`Self::is_sleeping`] can read its scheduler state.
    pub(super) fn register_thread(&self) {
        if let Ok(task) = std::fs::read_link("/proc/thread-self") {
            self.stat_path.get_or_init(|| Path::new("/proc").join(task).join("stat"));
        }
    }

    /// Calls `next` to pull a record, and marks the thread as inside the iterator during the call.
    #[inline]
    pub(super) fn pull<T>(&self, next: impl FnOnce() -> T) -> T {
        // Plain stores suffice, because only the feeder thread writes this counter.
        let counter = self.pull_counter.load(Ordering::Relaxed);
        self.pull_counter.store(counter + 1, Ordering::Release);
        let record = next();
        self.pull_counter.store(counter + 2, Ordering::Release);
        record
    }

    /// Reports a record that was pulled after the job stopped. After a cancellation or failure the loss is
    /// expected, and is not reported.
    pub(super) fn report_unwanted_record(&self) {
        if self.has_job_stopped.load(Ordering::Relaxed) {
            report_sent_too_late(0);
        }
    }

    fn pull_counter(&self) -> u64 {
        self.pull_counter.load(Ordering::Acquire)
    }

    /// Returns whether the thread is blocked, or `None` if the OS does not report it.
    fn is_sleeping(&self) -> Option<bool> {
        let stat = std::fs::read_to_string(self.stat_path.get()?).ok()?;
        Some(stat.rsplit_once(") ")?.1.starts_with('S'))
    }
}

/// Waits until the reader has emitted all records in the channel. Fails if the reader emits nothing for
/// `timeout`.
pub(super) fn drain<T: 'static>(
    shared: Arc<Shared<T>>,
    job: &JobHandle,
    timeout: Duration,
) -> Result<AfterStop, String> {
    set_stop(&shared, Stop::Draining);
    let drained = await_empty_channel(&shared, job).and_then(|end| await_emitted(&shared, job, end, timeout));
    if let Err(reason) = drained {
        set_stop(&shared, Stop::NotRequested);
        return Err(format!(
            "cannot stop the job without losing records of its channel: {reason}. It keeps running"
        ));
    }

    Ok(Box::new(move |has_stopped| {
        shared.feeder.has_job_stopped.fetch_or(has_stopped, Ordering::Relaxed);
        set_stop(&shared, if has_stopped { Stop::Done } else { Stop::NotRequested });
        let buffer = shared.lock();
        if has_stopped && buffer.end_position() > buffer.next_position {
            report_sent_too_late(buffer.end_position() - buffer.next_position);
        }
    }))
}

fn set_stop<T>(shared: &Shared<T>, stop: Stop) {
    let mut buffer = shared.lock();
    buffer.stop = stop;
    buffer.wake_reader();
    shared.not_full.notify_all();
}

/// Waits until the feeder has emptied the channel. Returns a position after all records that were sent before
/// the call.
fn await_empty_channel<T>(shared: &Shared<T>, job: &JobHandle) -> Result<u64, String> {
    let feeder = &shared.feeder;
    let start = Instant::now();
    let initial_counter = feeder.pull_counter();
    let mut counter = initial_counter;
    let mut last_change = start;
    loop {
        if feeder.pull_counter() != counter {
            (counter, last_change) = (feeder.pull_counter(), Instant::now());
        }
        let has_active_sender = start.elapsed() >= ACTIVE_SENDER_PERIOD;
        let is_quiet = last_change.elapsed() >= QUIET_PERIOD;
        let seems_blocked = is_quiet || (has_active_sender && last_change.elapsed() >= POLL_INTERVAL);
        let is_blocked = counter % 2 == 1
            && feeder.is_sleeping().unwrap_or(seems_blocked)
            && feeder.pull_counter() == counter;
        let is_empty =
            is_blocked && (is_quiet || has_active_sender || (counter - initial_counter) / 2 > MAX_READ_AHEAD);
        let is_running = job.status() == JobStatus::Running;
        let is_done = job.is_done();
        let buffer = shared.lock();
        if is_empty || buffer.ended.is_some() || is_done || (is_running && !buffer.is_deployed) {
            return Ok(buffer.end_position());
        }
        drop(buffer);
        if start.elapsed() >= EMPTY_TIMEOUT {
            let seconds = EMPTY_TIMEOUT.as_secs();
            return Err(format!(
                "it did not become empty in {seconds} s; stop the senders, then stop the job again"
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until the reader has emitted all records before position `end`. Fails if the reader makes no
/// progress for `timeout`.
fn await_emitted<T>(shared: &Shared<T>, job: &JobHandle, end: u64, timeout: Duration) -> Result<(), String> {
    set_stop(shared, Stop::Emitting);
    let mut position = 0;
    let mut position_changed_at = Instant::now();
    // Stop waiting if the job has ended; triggering the savepoint then reports the error.
    while !job.is_done() {
        let mut buffer = shared.lock();
        if buffer.next_position >= end {
            buffer.stop = Stop::SavepointFrom(end);
            break;
        }
        if buffer.next_position != position {
            (position, position_changed_at) = (buffer.next_position, Instant::now());
        }
        drop(buffer);
        if position_changed_at.elapsed() >= timeout {
            let remaining = end - position;
            let ms = timeout.as_millis();
            return Err(format!(
                "the job consumed none of the remaining {remaining} records for {ms} ms (execution.checkpointing.timeout)"
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
