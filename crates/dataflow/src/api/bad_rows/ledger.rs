//! The pending errors of an operator, and the rules by which they become *final*. A final error either fails
//! the job or releases its dead letter. A pure state machine: the caller supplies the time.
//!
//! An error is final once it has been pending for the timeout. A frequently updated row fails with a new
//! error each time, so two more rules apply to all errors together. They are final if errors are pending at
//! every barrier for the length of the timeout or, in a job without barriers, most of the time.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::letter::DeadLetter;
use crate::base::error::{OperatorError, OperatorResult};

/// Maximum number of errors that are tracked individually. Beyond it, failed rows of a retract stream are
/// only counted, and an error of a new key fails the job.
const MAX_ENTRIES: usize = 400_000;

/// Pending dead letters are released early when they exceed this size.
const MAX_PENDING_BYTES: usize = 64 << 20;

/// Maximum size of the dead letters that one step of a task may release.
const MAX_RELEASED_BYTES: usize = 512 << 20;

/// Maximum number of errors that store their own message. Later errors reuse the latest message.
const MAX_MESSAGES: usize = 256;

/// The id of the entry that counts the rows beyond [`MAX_ENTRIES`].
const OVERFLOW_ID: u64 = u64::MAX;

/// Minimum number of consecutive declined barriers that fails the job. A smaller number of barriers could
/// each hit a different transient error by chance.
const MIN_DECLINED_BARRIERS: u32 = 3;

/// Like [`MIN_DECLINED_BARRIERS`], for releasing dead letters. It is lower, because a job with a steady share of
/// bad rows completes only that fraction of its checkpoints.
const MIN_BARRIERS_BEFORE_LETTERS: u32 = 2;

/// The limit of [`Ledger::net_failing_time`], as a multiple of the timeout.
const MAX_NET_FAILING_TIMEOUTS: u32 = 4;

#[derive(Debug)]
struct PendingError {
    /// The number of failed rows. When a key's error clears, its entry remains with 0 rows while its age
    /// decays, so that an update of the key does not reset the age.
    rows: u64,
    /// The time of the first check that found this error.
    first_seen_at: Option<Duration>,
    error: Arc<OperatorError>,
    /// The letter of each row. Rows with one id can differ in their metadata and their position.
    letters: VecDeque<Arc<DeadLetter>>,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    timeout: Duration,
    now: Duration,
    entries: HashMap<u64, PendingError>,
    /// The sum of the entries' rows.
    rows: u64,
    latest_error: Option<Arc<OperatorError>>,
    /// Whether entry ids identify keys, and therefore stay the same across updates.
    is_keyed: bool,
    /// The time with pending errors minus the time without, since the last barrier that found no pending
    /// error.
    net_failing_time: Duration,
    /// The number of consecutive barriers with pending errors, and the time of the first.
    declined_barriers: Option<(u32, Duration)>,
    /// Whether each error comes with a dead letter.
    has_dead_letters: bool,
    /// The size of the entries' letters. It includes those that were removed since the last check.
    pending_bytes: usize,
    released: Vec<Arc<DeadLetter>>,
    released_bytes: usize,
}

impl Ledger {
    /// With a `timeout` of zero, each error is final at once.
    pub(super) fn new(timeout: Duration, has_dead_letters: bool) -> Self {
        Self { timeout, has_dead_letters, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows == 0
    }

    pub(super) fn is_pending(&self, id: u64) -> bool {
        self.entries.get(&id).is_some_and(|entry| entry.rows > 0)
    }

    /// Whether neither time nor barriers have any effect, and no letter waits to be taken.
    pub(super) fn is_at_rest(&self) -> bool {
        self.entries.is_empty()
            && self.net_failing_time.is_zero()
            && self.declined_barriers.is_none()
            && self.released.is_empty()
    }

    pub(super) fn take_letters(&mut self) -> Vec<Arc<DeadLetter>> {
        self.released_bytes = 0;
        std::mem::take(&mut self.released)
    }

    fn has_room_for(&self, id: u64) -> bool {
        self.entries.len() < MAX_ENTRIES || self.entries.contains_key(&id)
    }

    /// Records an error that is final at once.
    pub(super) fn reject(&mut self, error: OperatorError, letter: Option<DeadLetter>) -> OperatorResult<()> {
        match letter {
            Some(letter) => self.release(Arc::new(letter), &error),
            None => Err(error),
        }
    }

    pub(super) fn release(&mut self, letter: Arc<DeadLetter>, error: &OperatorError) -> OperatorResult<()> {
        self.released_bytes += letter.num_bytes();
        if self.released_bytes > MAX_RELEASED_BYTES {
            return Err(error.map_message(|error| {
                format!(
                    "one batch has produced more than {} MiB of dead letters, so correct the query: {error}",
                    MAX_RELEASED_BYTES >> 20
                )
            }));
        }
        self.released.push(letter);
        Ok(())
    }

    /// Records that a row has failed.
    pub(super) fn add(
        &mut self,
        id: u64,
        error: OperatorError,
        letter: Option<DeadLetter>,
    ) -> OperatorResult<()> {
        debug_assert_eq!(letter.is_some(), self.has_dead_letters);
        if self.timeout.is_zero() {
            return self.reject(error, letter);
        }
        if self.has_dead_letters && (!self.has_room_for(id) || self.pending_bytes > MAX_PENDING_BYTES) {
            self.finalize_all()?;
        }

        if self.entries.len() < MAX_MESSAGES {
            self.latest_error = None;
        }
        let error = Arc::clone(self.latest_error.get_or_insert_with(|| Arc::new(error)));
        self.pending_bytes += letter.as_ref().map_or(0, DeadLetter::num_bytes);

        let id = if self.has_room_for(id) { id } else { OVERFLOW_ID };
        let entry = self.entries.entry(id).or_insert_with(|| PendingError {
            rows: 0,
            first_seen_at: None,
            error: Arc::clone(&error),
            letters: VecDeque::new(),
        });
        entry.rows += 1;
        entry.error = error;
        entry.letters.extend(letter.map(Arc::new));
        self.rows += 1;
        Ok(())
    }

    /// Cancels the error of a row whose retraction has failed too, with `error`. Returns false if no such row is pending.
    pub(super) fn retract(&mut self, id: u64, error: &OperatorError) -> bool {
        let id = if self.entries.contains_key(&id) { id } else { OVERFLOW_ID };
        let Some(entry) = self.entries.get_mut(&id) else { return false };
        let message = error.to_string();
        let equal = entry.letters.iter().position(|letter| letter.message == message);
        entry.letters.remove(equal.unwrap_or(0));

        entry.rows -= 1;
        self.rows -= 1;
        if entry.rows == 0 {
            self.entries.remove(&id);
        }
        true
    }

    /// Cancels the error of a key.
    pub(super) fn clear(&mut self, id: u64) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        self.rows -= std::mem::take(&mut entry.rows);
        entry.letters.clear();
        if entry.first_seen_at.is_none() {
            self.entries.remove(&id);
        }
    }

    /// Sets the error of a key.
    pub(super) fn replace(
        &mut self,
        id: u64,
        error: OperatorError,
        letter: Option<DeadLetter>,
    ) -> OperatorResult<()> {
        self.is_keyed = true;
        self.clear(id);
        if !self.has_room_for(id) && !self.has_dead_letters {
            return Err(error);
        }
        self.add(id, error, letter)
    }

    pub(super) fn oldest_error(&self) -> Option<OperatorError> {
        let pending = self.entries.iter().filter(|(_, entry)| entry.rows > 0);
        let (_, oldest) =
            pending.min_by_key(|(id, entry)| (entry.first_seen_at.unwrap_or(Duration::MAX), **id))?;
        Some(OperatorError::clone(&oldest.error))
    }

    pub(super) fn finalize_all(&mut self) -> OperatorResult<()> {
        self.finalize_until(Duration::MAX)
    }

    /// Finalizes the errors that were first seen no later than `limit`.
    fn finalize_until(&mut self, limit: Duration) -> OperatorResult<()> {
        if !self.has_dead_letters {
            return self.oldest_error().map_or(Ok(()), Err);
        }

        let age_order = |entry: &PendingError| entry.first_seen_at.unwrap_or(Duration::MAX);
        let mut due: Vec<_> = self.entries.extract_if(|_, entry| age_order(entry) <= limit).collect();
        due.sort_unstable_by_key(|(id, entry)| (age_order(entry), *id));
        self.net_failing_time = Duration::ZERO;
        self.measure_pending_letters();

        for (_, PendingError { rows, error, letters, .. }) in due {
            self.rows -= rows;
            for letter in letters {
                self.release(letter, &error)?;
            }
        }
        Ok(())
    }

    fn measure_pending_letters(&mut self) {
        let letters = self.entries.values().flat_map(|entry| &entry.letters);
        self.pending_bytes = letters.map(|letter| letter.num_bytes()).sum();
    }

    /// Advances the clock by `elapsed`, and finalizes the errors that have been pending for too long.
    pub(super) fn advance(&mut self, elapsed: Duration) -> OperatorResult<()> {
        self.now += elapsed;
        self.entries.retain(|_, entry| {
            let since = entry.first_seen_at.get_or_insert(self.now);
            if entry.rows == 0 {
                *since += 2 * elapsed;
            }
            *since <= self.now
        });
        self.measure_pending_letters();
        if self.is_empty() {
            self.entries.shrink_to_fit();
            self.net_failing_time = self.net_failing_time.saturating_sub(elapsed);
            return Ok(());
        }
        if !self.is_keyed {
            // Cap the elapsed time, because a single check is weak evidence for a long interval.
            self.net_failing_time += elapsed.min(self.timeout);
        }

        let oldest = self.entries.values().filter_map(|entry| entry.first_seen_at).min();
        if oldest.is_some_and(|since| self.now - since >= self.timeout) {
            return self.finalize_until(self.now - self.timeout);
        }
        if self.net_failing_time / MAX_NET_FAILING_TIMEOUTS >= self.timeout {
            return self.finalize_all();
        }
        Ok(())
    }

    pub(super) fn on_barrier(&mut self) -> OperatorResult<()> {
        if self.is_empty() {
            self.entries.clear();
            self.net_failing_time = Duration::ZERO;
            // With dead letters, the count lasts until a checkpoint completes. Subtasks could otherwise take
            // turns at declining forever.
            if !self.has_dead_letters {
                self.declined_barriers = None;
            }
            return Ok(());
        }

        let min_barriers =
            if self.has_dead_letters { MIN_BARRIERS_BEFORE_LETTERS } else { MIN_DECLINED_BARRIERS };
        let (barriers, since) = self.declined_barriers.get_or_insert((0, self.now));
        *barriers += 1;
        if *barriers >= min_barriers && self.now - *since >= self.timeout {
            return self.finalize_all();
        }
        Ok(())
    }

    pub(super) fn on_checkpoint_complete(&mut self) {
        self.declined_barriers = None;
    }
}

#[cfg(test)]
mod tests {
    use super::super::position::Position;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn error() -> OperatorError {
        OperatorError::fatal("division by zero")
    }

    /// Returns the second in which a ledger with a timeout of 5 s fails. `step` runs before each check.
    fn second_of_failure(step: impl Fn(&mut Ledger, u64) -> OperatorResult<()>) -> Option<u64> {
        let mut ledger = Ledger::new(5 * SECOND, false);
        (0..100).find(|second| step(&mut ledger, *second).and_then(|()| ledger.advance(SECOND)).is_err())
    }

    fn retract_previous(ledger: &mut Ledger, second: u64) {
        if second > 0 {
            assert!(ledger.retract(second - 1, &error()));
        }
    }

    #[test]
    fn persistent_error_of_a_key_times_out_despite_updates() {
        let update = |ledger: &mut Ledger, _| {
            ledger.clear(1);
            ledger.replace(1, error(), None)
        };
        assert_eq!(second_of_failure(update), Some(5));
    }

    #[test]
    fn overlapping_errors_that_each_clear_before_the_timeout_do_not_fail_the_job() {
        let next_key = |ledger: &mut Ledger, second| {
            ledger.replace(second + 1, error(), None)?;
            ledger.clear(second);
            Ok(())
        };
        assert_eq!(second_of_failure(next_key), None);
    }

    #[test]
    fn row_that_fails_after_every_update_fails_the_job() {
        for (has_barriers, expected) in [(true, 5), (false, 19)] {
            let update = |ledger: &mut Ledger, second| {
                retract_previous(ledger, second);
                ledger.add(second, error(), None)?;
                if has_barriers { ledger.on_barrier() } else { Ok(()) }
            };
            assert_eq!(second_of_failure(update), Some(expected));
        }
    }

    #[test]
    fn errors_of_rows_retracted_before_each_barrier_do_not_fail_the_job() {
        let update = |ledger: &mut Ledger, second| {
            retract_previous(ledger, second);
            ledger.on_barrier()?;
            ledger.add(second, error(), None)?;
            Ok(())
        };
        assert_eq!(second_of_failure(update), None);
    }

    #[test]
    fn errors_beyond_the_entry_limit_stay_pending_until_all_are_retracted() {
        let mut ledger = Ledger::new(SECOND, false);
        let error = error();
        let ids = 0..MAX_ENTRIES as u64 + 10;
        ids.clone().for_each(|id| ledger.add(id, error.clone(), None).unwrap());
        assert_eq!(ledger.entries.len(), MAX_ENTRIES + 1);

        for id in ids {
            assert!(!ledger.is_empty());
            assert!(ledger.retract(id, &error));
        }
        assert!(ledger.is_empty());
        assert!(!ledger.retract(0, &error));
    }

    #[test]
    fn steady_bad_rows_in_two_subtasks_become_letters_once_and_let_checkpoints_complete() {
        let mut ledgers = [Ledger::new(5 * SECOND, true), Ledger::new(5 * SECOND, true)];
        let mut unreleased = 0;
        let mut checkpoints = 0;
        for second in 0..60 {
            // The second subtask starts to fail later, so the two are out of phase.
            for ledger in ledgers.iter_mut().take(if second < 2 { 1 } else { 2 }) {
                let row = super::super::BadRow::Record { bytes: Vec::new(), position: String::new() };
                ledger
                    .add(second, error(), Some(DeadLetter::new(row, &error(), |_| Position::Unknown)))
                    .unwrap();
                ledger.advance(SECOND).unwrap();
                ledger.on_barrier().unwrap();
                unreleased = unreleased + 1 - ledger.take_letters().len();
            }
            if ledgers.iter().all(Ledger::is_empty) {
                assert_eq!(unreleased, 0);
                ledgers.iter_mut().for_each(Ledger::on_checkpoint_complete);
                checkpoints += 1;
            }
        }
        assert_eq!(checkpoints, 9);
    }
}
