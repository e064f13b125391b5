//! Runs compaction passes on a thread beside a sink's committer.
//!
//! Invariant: a failed pass is only a warning. Between passes, the thread waits as long as the last pass
//! took, or longer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::notice::{self, Notices};
use streamkeeper_diagnostics::WarningKind;

use super::options::{CompactionOptions, is_enabled};
use super::{Compaction, MAX_CONFLICTS, PassOutcome};
use crate::iceberg::catalog::IcebergTableRef;
use crate::iceberg::format::manifest::{Content, ContentFile};

const FINISH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of simultaneous passes in a process. Each buffers its output, and the tables of a mirror
/// become due together.
const MAX_RUNNING_PASSES: usize = 4;
const CANCELLATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

static RUNNING_PASSES: Mutex<usize> = Mutex::new(0);
static PASS_ENDED: Condvar = Condvar::new();

/// The permission to run a pass.
struct PassPermit;

impl PassPermit {
    /// Waits for a permit. Returns `None` if the compactor is cancelled first.
    fn acquire(is_cancelled: &AtomicBool) -> Option<Self> {
        let mut running = RUNNING_PASSES.lock();
        while !is_cancelled.load(Ordering::Relaxed) {
            if *running < MAX_RUNNING_PASSES {
                *running += 1;
                return Some(Self);
            }
            PASS_ENDED.wait_for(&mut running, CANCELLATION_POLL_INTERVAL);
        }
        None
    }
}

impl Drop for PassPermit {
    fn drop(&mut self) {
        *RUNNING_PASSES.lock() -= 1;
        PASS_ENDED.notify_one();
    }
}

/// The compactor of one sink task. Dropping it cancels the running pass.
pub(in crate::iceberg::write) struct BackgroundCompactor {
    table_ref: IcebergTableRef,
    branch: String,
    commit_lock: Arc<Mutex<()>>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    is_cancelled: Arc<AtomicBool>,
}

#[derive(Default)]
struct State {
    /// The compaction options, or `None` if compaction is disabled.
    options: Option<CompactionOptions>,
    backlog: Backlog,
    has_seen_commit: bool,
    is_finishing: bool,
    thread: Option<JoinHandle<()>>,
}

/// The commits and data files that the sink has added since the last pass started.
#[derive(Default)]
struct Backlog {
    commits: i64,
    data_files: i64,
    data_bytes: i64,
}

impl BackgroundCompactor {
    pub(in crate::iceberg::write) fn new(
        table_ref: IcebergTableRef,
        branch: String,
        commit_lock: Arc<Mutex<()>>,
    ) -> Self {
        Self { table_ref, branch, commit_lock, shared: Arc::default() }
    }

    /// Applies table properties and sink options. Starts the thread when they first enable compaction.
    pub(in crate::iceberg::write) fn configure(&self, options: &OptionMap) {
        let mut state = self.shared.state.lock();
        state.options = is_enabled(options).then(|| CompactionOptions::of(options));
        if state.options.is_none() || state.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }

        let compaction = Compaction {
            is_cancelled: self.shared.is_cancelled.clone(),
            commit_lock: self.commit_lock.clone(),
            ..Compaction::new(self.table_ref.clone(), &self.branch)
        };
        let shared = self.shared.clone();
        let notices = Notices::current();
        let spawned = std::thread::Builder::new().name("iceberg-compact".to_owned()).spawn(move || {
            notices.enter();
            shared.run(compaction);
        });
        match spawned {
            Ok(thread) => state.thread = Some(thread),
            Err(error) => notice::warn(
                WarningKind::Retry,
                format_args!("cannot start a thread to compact {}: {error}", self.table_ref.description()),
            ),
        }
    }

    /// Counts a commit of the sink towards the schedule.
    pub(in crate::iceberg::write) fn on_commit(&self, sequence: i64, files: &[ContentFile]) {
        let mut state = self.shared.state.lock();
        // The first commit also counts all earlier commits, or a job that restarts often would never compact.
        state.backlog.commits += if state.has_seen_commit { 1 } else { sequence };
        state.has_seen_commit = true;
        for file in files.iter().filter(|file| file.content == Content::Data) {
            state.backlog.data_files += 1;
            state.backlog.data_bytes += file.bytes;
        }
        self.shared.changed.notify_all();
    }

    /// Runs a last pass, and waits for it unless the task is cancelled.
    pub(in crate::iceberg::write) fn finish(&self) {
        let Some(thread) = self.shared.state.lock().thread.take() else { return };
        self.shared.state.lock().is_finishing = true;
        self.shared.changed.notify_all();
        while !thread.is_finished() && interrupt::sleep(FINISH_POLL_INTERVAL).is_ok() {}
    }
}

impl Drop for BackgroundCompactor {
    fn drop(&mut self) {
        let _state = self.shared.state.lock();
        self.shared.is_cancelled.store(true, Ordering::Relaxed);
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn run(&self, mut compaction: Compaction) {
        let name = compaction.table_ref.description();
        let mut cooldown = Duration::ZERO;
        let mut has_work_left = false;
        let mut conflicts = 0;
        while let Some(options) = self.wait_until_due(cooldown, has_work_left) {
            let Some(_permit) = PassPermit::acquire(&self.is_cancelled) else { return };
            let is_last = self.state.lock().is_finishing;
            if !has_work_left {
                compaction.first_sequence = None;
            }

            let started = Instant::now();
            let outcome = compaction.run_pass(&options);
            cooldown = started.elapsed();
            has_work_left = matches!(outcome, Ok(PassOutcome::Partial | PassOutcome::Conflict));
            match outcome {
                Ok(PassOutcome::Conflict) => conflicts += 1,
                Ok(_) => conflicts = 0,
                Err(_) if self.is_cancelled.load(Ordering::Relaxed) => return,
                Err(error) => notice::warn(
                    WarningKind::Retry,
                    format_args!("cannot compact {name}; the next compaction retries: {error}"),
                ),
            }

            if conflicts >= MAX_CONFLICTS {
                has_work_left = false;
                notice::warn(
                    WarningKind::Growth,
                    format_args!(
                        "the compaction of {name} keeps conflicting with another writer that rewrites the same files. \
                     Let only one job or engine compact the table"
                    ),
                );
            }
            if is_last && (conflicts == 0 || !has_work_left) {
                return;
            }
        }
    }

    /// Waits for the next pass, and returns its options. Returns `None` if there is no further pass.
    fn wait_until_due(&self, cooldown: Duration, has_work_left: bool) -> Option<CompactionOptions> {
        let since = Instant::now();
        let mut state = self.state.lock();
        while !self.is_cancelled.load(Ordering::Relaxed) {
            let schedule = &state.options.as_ref()?.schedule;
            let is_due = has_work_left
                || state.backlog.commits >= schedule.commits
                || state.backlog.data_files >= schedule.data_files
                || state.backlog.data_bytes >= schedule.data_bytes;
            let delay = if is_due { cooldown } else { cooldown.max(schedule.interval) };

            let remaining = delay.saturating_sub(since.elapsed());
            if remaining.is_zero() || state.is_finishing {
                state.backlog = Backlog::default();
                return state.options.clone();
            }
            self.changed.wait_for(&mut state, remaining);
        }
        None
    }
}
