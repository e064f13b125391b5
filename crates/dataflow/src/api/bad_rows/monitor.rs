//! Drives the [ledgers](super::ledger) of a task's operators, and collects their dead letters.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch};
use parking_lot::Mutex;
use streamkeeper_diagnostics::{OptIn, WarningKind};

use super::ledger::Ledger;
use super::letter::{Origin, to_batch};
use super::peers::PeerBatches;
use super::position::{Position, SourceBatch};
use super::recent_batches::{self, RecentBatches};
use super::{BadRowPolicy, BadRows, CopiedSource, DEAD_LETTER_TABLE, Disposal};
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::notice;
use crate::base::time::{Clock, Timestamp};
use crate::monitoring::idle_time::IdleTimeMeter;

/// How often pending errors are checked.
const CHECK_INTERVAL_MS: i64 = 250;

/// The factor by which the timeout grows while the sources wait for a replay of in-flight rows.
const REPLAY_FACTOR: u32 = 720;

/// Maximum number of dead letters in a batch. It is low, because a letter can be large.
const MAX_BATCH_LETTERS: usize = 64;

/// The bad rows of one operator.
pub(super) struct OperatorErrors {
    uid: String,
    name: String,
    pub(super) policy: BadRowPolicy,
    /// Whether the job has a dead-letter table, or had one before a restore.
    pub(super) may_have_skipped_rows: bool,
    pub(super) source_batch: SourceBatch,
    /// The history of each of the policy's copied sources.
    pub(super) histories: Vec<Arc<RecentBatches>>,
    peers: Option<Arc<PeerBatches>>,
    /// False only if the ledger is at rest, so that valid rows take no lock.
    is_active: AtomicBool,
    /// Whether the operator has ever reported a bad row.
    pub(super) has_reported: AtomicBool,
    /// The number of dead letters that the task has emitted for the operator.
    letter_count: AtomicU64,
    pub(super) state: Mutex<MonitorState>,
}

pub(super) struct MonitorState {
    pub(super) ledger: Ledger,
    idle_time: IdleTimeMeter,
    /// The processing time of the latest check. `None` before the first check of an active ledger.
    checked_at: Option<Timestamp>,
    /// How long errors have been pending at every consecutive check.
    pending_duration: Duration,
    has_warned: bool,
}

impl OperatorErrors {
    pub(super) fn has_dead_letters(&self) -> bool {
        self.policy.disposal == Disposal::DeadLetter
    }

    fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    pub(super) fn has_pending(&self) -> bool {
        self.is_active() && !self.state.lock().ledger.is_empty()
    }

    pub(super) fn locate(&self, values: &[ArrayRef]) -> Position {
        let sources = self.histories.iter().zip(&self.policy.copied_sources);
        let of_peers = |source: &CopiedSource, copy: &RecordBatch| match &self.peers {
            Some(peers) => peers.candidates(source, copy),
            None => Some(Vec::new()),
        };
        let in_history = || recent_batches::locate(sources, values, of_peers);
        self.source_batch.locate(values).or_else(in_history).unwrap_or_else(|| self.source_batch.end())
    }

    pub(super) fn update(
        &self,
        change: impl FnOnce(&mut Ledger) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let mut state = self.state.lock();
        self.is_active.store(true, Ordering::Relaxed);
        self.has_reported.store(true, Ordering::Relaxed);
        change(&mut state.ledger).map_err(|error| self.with_remedy(error))
    }

    /// Finalizes an error, so that no upstream operator of the chain takes it for the error of its own row.
    pub(super) fn with_remedy(&self, error: OperatorError) -> OperatorError {
        let error = error.of_task().of_source_tables(&self.policy.source_tables);
        match self.policy.disposal {
            Disposal::Fail | Disposal::DeadLetter => error,
            Disposal::FailWithRemedy => error.map_message(|error| {
                format!("{error} (to continue without such rows, set '{DEAD_LETTER_TABLE}')")
            }),
            Disposal::FailForSubquery => error.map_message(|error| {
                format!(
                    "{error} (the row cannot be a dead letter, because a subquery could be wrong without it; \
                 correct the value at its source, use TRY_CAST or NULLIF, or catch the error in the UDF)"
                )
            }),
        }
    }

    fn check(&self, now_ms: Timestamp, is_replaying: bool) -> OperatorResult<()> {
        let mut state = self.state.lock();
        let Some(checked_at) = state.checked_at.filter(|at| *at <= now_ms) else {
            state.checked_at = Some(now_ms);
            state.idle_time.sample();
            return Ok(());
        };
        if now_ms < checked_at + CHECK_INTERVAL_MS {
            return Ok(());
        }

        state.checked_at = Some(now_ms);
        if let Some(timeout) = self.policy.timeout {
            let elapsed = Duration::from_millis(now_ms.abs_diff(checked_at));
            let idle = state.idle_time.sample().unwrap_or(elapsed);
            let counted = if is_replaying {
                elapsed / REPLAY_FACTOR
            } else {
                idle.max(elapsed / timeout.backlog_factor)
            };
            state.ledger.advance(counted).map_err(|error| self.with_remedy(error))?;
            if !self.has_dead_letters() {
                state.warn_if_overdue(elapsed, timeout.idle);
            }
        }

        if state.ledger.is_at_rest() {
            state.checked_at = None;
            self.is_active.store(false, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl MonitorState {
    fn warn_if_overdue(&mut self, elapsed: Duration, timeout: Duration) {
        self.pending_duration =
            if self.ledger.is_empty() { Duration::ZERO } else { self.pending_duration + elapsed };
        if self.pending_duration / 2 > timeout
            && !self.has_warned
            && let Some(error) = self.ledger.oldest_error()
        {
            self.has_warned = true;
            notice::warn(
                WarningKind::Retry,
                format_args!(
                    "a row of an updating result has failed: {error}. No checkpoint completes until the row is \
                 retracted, and the job fails if it remains (table.exec.deferred-errors.timeout)"
                ),
            );
        }
    }
}

/// The bad rows of a task's operators. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct ErrorMonitor {
    operators: Vec<Arc<OperatorErrors>>,
    source_batch: SourceBatch,
    /// Whether the job has a dead-letter table, or had one before a restore.
    pub(crate) may_have_skipped_rows: bool,
    /// Whether other subtasks use this monitor too, and can cancel its errors.
    pub(crate) is_shared: bool,
    /// The job's other processes, for the operators that are added later.
    pub(crate) peers: Option<Arc<PeerBatches>>,
}

impl ErrorMonitor {
    pub(crate) fn new(may_have_skipped_rows: bool) -> Self {
        Self { may_have_skipped_rows, ..Self::default() }
    }

    pub(crate) fn add_operator(&mut self, uid: &str, name: &str, policy: BadRowPolicy, chain_id: &str) {
        let timeout = policy.timeout.map_or(Duration::ZERO, |timeout| timeout.idle);
        let state = MonitorState {
            ledger: Ledger::new(timeout, policy.disposal == Disposal::DeadLetter),
            idle_time: IdleTimeMeter::new(chain_id),
            checked_at: None,
            pending_duration: Duration::ZERO,
            has_warned: false,
        };
        let history_of = |source: &CopiedSource| RecentBatches::shared(chain_id, &source.uid);
        self.operators.push(Arc::new(OperatorErrors {
            uid: uid.to_owned(),
            name: name.to_owned(),
            may_have_skipped_rows: self.may_have_skipped_rows && policy.disposal != Disposal::Fail,
            histories: policy.copied_sources.iter().map(history_of).collect(),
            peers: self.peers.clone(),
            policy,
            source_batch: self.source_batch.clone(),
            is_active: AtomicBool::new(false),
            has_reported: AtomicBool::new(false),
            letter_count: AtomicU64::new(0),
            state: Mutex::new(state),
        }));
    }

    pub(crate) fn handle(&self, uid: &str) -> BadRows {
        let errors = self.operators.iter().find(|errors| errors.uid == uid).cloned();
        BadRows { errors, is_side_input: false }
    }

    fn active(&self) -> impl Iterator<Item = &Arc<OperatorErrors>> {
        self.operators.iter().filter(|errors| errors.is_active())
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.operators.iter().any(|errors| errors.has_pending())
    }

    /// Milliseconds until [`Self::check`] must be called.
    pub(crate) fn remaining_ms(&self, clock: &dyn Clock) -> Option<i64> {
        let checked_at = self.active().map(|errors| errors.state.lock().checked_at).min()?;
        Some(checked_at.map_or(0, |at| (at + CHECK_INTERVAL_MS - clock.now_ms()).min(CHECK_INTERVAL_MS)))
    }

    /// Finalizes the errors that have been pending for too long. While `is_replaying`, the sources are held,
    /// so no correction can arrive.
    pub(crate) fn check(&self, clock: &dyn Clock, is_replaying: bool) -> OperatorResult<()> {
        self.active().try_for_each(|errors| errors.check(clock.now_ms(), is_replaying))
    }

    /// Counts a barrier. A user waits for a savepoint, so pending rows become dead letters instead of
    /// declining it.
    pub(crate) fn on_barrier(&self, is_savepoint: bool) -> OperatorResult<()> {
        self.active().try_for_each(|errors| {
            if is_savepoint && errors.has_dead_letters() {
                return errors.update(Ledger::finalize_all);
            }
            errors.update(Ledger::on_barrier)
        })
    }

    pub(crate) fn on_checkpoint_complete(&self) {
        self.active().for_each(|errors| errors.state.lock().ledger.on_checkpoint_complete());
    }

    /// Finalizes all errors, because no correction can follow.
    pub(crate) fn on_end(&self) -> OperatorResult<()> {
        self.active().try_for_each(|errors| errors.update(Ledger::finalize_all))
    }

    /// The number of dead letters so far, by the uid of each operator that has any.
    pub(crate) fn letter_counts(&self) -> HashMap<&str, u64> {
        let counts =
            self.operators.iter().map(|errors| (&*errors.uid, errors.letter_count.load(Ordering::Relaxed)));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    pub(crate) fn take_dead_letters(&self, clock: &dyn Clock) -> OperatorResult<Vec<RecordBatch>> {
        let mut batches = Vec::new();
        for errors in self.active() {
            let OperatorErrors { uid, name, policy, state, .. } = &**errors;
            let mut state = state.lock();
            let letters = state.ledger.take_letters();
            errors.letter_count.fetch_add(letters.len() as u64, Ordering::Relaxed);
            if !letters.is_empty() && !std::mem::replace(&mut state.has_warned, true) {
                notice::warn(
                    WarningKind::Chosen(OptIn::DeadLetterTable),
                    format_args!("{name} has sent bad rows to the dead-letter table"),
                );
            }

            let source_tables = &policy.source_tables.join(", ");
            let origin = Origin { uid, name, stage: policy.stage, source_tables };
            for letters in letters.chunks(MAX_BATCH_LETTERS) {
                batches.push(to_batch(letters, &origin, clock.now_ms())?);
            }
        }
        Ok(batches)
    }
}
