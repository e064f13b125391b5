//! State TTL: `table.exec.state.ttl` and the `STATE_TTL` hint.
//!
//! As in Flink, the TTL is in processing time, a write renews it, and expiry emits nothing. Expired state is
//! dropped when the next row of its key arrives, or by a periodic sweep, which takes one step per batch.
//!
//! The entries of a key, such as join rows or DISTINCT values, also [expire
//! individually](KeyedLogic::expire_entries). The *cutoff*, the write time before which entries have expired,
//! advances in steps. A key's entries are scanned before its first row in each step. An entry is thus visited
//! a constant number of times and needs no timer. Idle and spilled keys are not scanned: they do not grow,
//! and expire as a whole.
//!
//! Invariants: no row sees an expired key, or an entry that was written before the cutoff.
//! A key with [pending rows](KeyedLogic::has_pending_rows) does not expire.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, SystemClock, Timestamp};

use super::KeyedLogic;
use crate::keys::{NO_GROUP, key_columns};

const SWEEPS_PER_TTL: i64 = 4;

/// The number of steps in which the cutoff advances per TTL. An entry outlives its TTL by at most one step.
const CUTOFF_STEPS_PER_TTL: i64 = 8;

/// The TTLs of an operator: either one for all its states, or one for each state.
pub(super) struct Ttls {
    ttls: Vec<Ttl>,
    clock: Arc<dyn Clock>,
    /// Whether the plan lets entries expire individually.
    pub(super) expires_entries: bool,
}

/// One TTL, and the access time of each key in memory.
struct Ttl {
    /// The TTL in milliseconds. With 0, state never expires.
    ttl_ms: i64,
    /// The access time of each key, indexed by key id.
    access_times: Vec<Timestamp>,
    /// When the subtask was opened. This is the access time of the keys that have not been written yet.
    opened_at: Timestamp,
    next_sweep: Timestamp,
    sweep: Option<Sweep>,
    /// Entries that were written before this time have expired. It is `None` if entries have no write times.
    cutoff: Option<Timestamp>,
    /// By key id: whether the key is known to have no entries from before the cutoff.
    is_scanned: Vec<bool>,
}

/// A sweep in progress. A key that moves to a visited id waits for the next sweep.
struct Sweep {
    remaining_ids: Range<u32>,
    step_keys: usize,
}

impl Ttl {
    fn is_enabled(&self) -> bool {
        self.ttl_ms > 0
    }

    fn access_time(&self, id: u32) -> Timestamp {
        self.access_times.get(id as usize).copied().unwrap_or(self.opened_at)
    }

    fn expiry(&self, id: u32) -> Timestamp {
        self.access_time(id).saturating_add(self.ttl_ms)
    }

    fn set_access_time(&mut self, id: u32, time: Timestamp) {
        if let Some(accessed) = self.access_times.get_mut(id as usize) {
            *accessed = time;
        } else if id != NO_GROUP {
            self.access_times.resize(id as usize, self.opened_at);
            self.access_times.push(time);
        }
    }

    /// Sets the access time of a key that was restored or reloaded, and may have expired entries.
    fn set_loaded_access_time(&mut self, id: u32, time: Timestamp) {
        self.set_access_time(id, time);
        if let Some(is_scanned) = self.is_scanned.get_mut(id as usize) {
            *is_scanned = false;
        }
    }

    /// Drops the expired entries of the keys `ids`. Skips the keys that were already scanned since the cutoff
    /// advanced, and returns the others.
    fn expire_entries(
        &mut self,
        index: usize,
        state: &mut impl KeyedLogic,
        ids: &[u32],
        now: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Vec<u32>> {
        let step = (self.ttl_ms / CUTOFF_STEPS_PER_TTL).max(1);
        let cutoff = now.saturating_sub(self.ttl_ms).div_euclid(step).saturating_mul(step);
        if self.cutoff.replace(cutoff) != Some(cutoff) {
            self.is_scanned.clear();
        }
        self.is_scanned.resize(state.table().capacity(), false);

        let mut unscanned = Vec::new();
        for &id in ids {
            if id != NO_GROUP && !std::mem::replace(&mut self.is_scanned[id as usize], true) {
                unscanned.push(id);
            }
        }
        if !unscanned.is_empty() {
            state.expire_entries(index, &unscanned, cutoff, out)?;
        }
        Ok(unscanned)
    }

    /// Drops the state of the expired keys among `ids`, which may contain duplicates. `index` is the position
    /// of this TTL. Returns the expired keys.
    fn expire(&mut self, index: usize, state: &mut impl KeyedLogic, ids: &[u32], now: Timestamp) -> Vec<u32> {
        let mut expired = Vec::new();
        for &id in ids {
            if id != NO_GROUP && self.expiry(id) <= now {
                // Reset the access time. A key with pending rows thereby starts a new TTL period, as in
                // Flink. The reset also keeps a key from expiring twice if its id repeats in `ids`.
                self.set_access_time(id, now);
                if !state.has_pending_rows(id) {
                    expired.push(id);
                }
            }
        }
        if !expired.is_empty() {
            state.expire(index, &expired);
        }
        expired
    }
}

impl Ttls {
    pub(super) fn new(ttls: &[Duration]) -> Self {
        let ttl = |ttl: &Duration| Ttl {
            ttl_ms: ttl.as_millis().min(i64::MAX as u128 / 2) as i64,
            access_times: Vec::new(),
            opened_at: 0,
            next_sweep: Timestamp::MAX,
            sweep: None,
            cutoff: None,
            is_scanned: Vec::new(),
        };
        Self { ttls: ttls.iter().map(ttl).collect(), clock: Arc::new(SystemClock), expires_entries: true }
    }

    /// Whether any state expires.
    pub(super) fn is_enabled(&self) -> bool {
        self.ttls.iter().any(Ttl::is_enabled)
    }

    /// The index and the length in milliseconds of each enabled TTL.
    pub(super) fn enabled_ttls(&self) -> impl Iterator<Item = (usize, i64)> {
        self.ttls
            .iter()
            .enumerate()
            .filter(|(_, ttl)| ttl.is_enabled())
            .map(|(index, ttl)| (index, ttl.ttl_ms))
    }

    /// The index of the TTL that applies to a state, or `None` if that TTL is disabled.
    pub(super) fn index_of(&self, state: usize) -> Option<usize> {
        let index = state.min(self.ttls.len().checked_sub(1)?);
        self.ttls[index].is_enabled().then_some(index)
    }

    /// Enables the expiry of individual entries in the states that support it.
    pub(super) fn track_write_times(&mut self, state: &mut impl KeyedLogic, clock: &Arc<dyn Clock>) {
        for (index, ttl) in self.ttls.iter_mut().enumerate() {
            if self.expires_entries && ttl.is_enabled() && state.track_write_times(index, clock) {
                ttl.cutoff = Some(Timestamp::MIN);
            }
        }
    }

    /// Sets the clock and schedules the first sweep. Called when the subtask starts or is reassigned. A sweep
    /// that is already scheduled is not postponed.
    pub(super) fn open(&mut self, clock: &Arc<dyn Clock>) {
        self.clock = Arc::clone(clock);
        for ttl in self.ttls.iter_mut().filter(|ttl| ttl.is_enabled()) {
            ttl.opened_at = clock.now_ms();
            ttl.next_sweep = ttl.next_sweep.min(ttl.opened_at.saturating_add(ttl.ttl_ms));
        }
    }

    /// Renews the TTL of a state that was written for these keys.
    pub(super) fn renew(&mut self, state: usize, ids: impl Iterator<Item = u32>) {
        let Some(index) = self.index_of(state) else { return };
        let ttl = &mut self.ttls[index];
        let now = self.clock.now_ms();
        ids.for_each(|id| ttl.set_access_time(id, now));
    }

    /// Sets the access times of restored keys. A key without a stored access time counts as written now.
    pub(super) fn restore(&mut self, index: usize, keys: impl Iterator<Item = (u32, Option<Timestamp>)>) {
        let ttl = &mut self.ttls[index];
        let now = self.clock.now_ms();
        for (id, time) in keys {
            let time = time.unwrap_or(now);
            ttl.set_loaded_access_time(id, time);
            ttl.next_sweep = ttl.next_sweep.min(time.saturating_add(ttl.ttl_ms));
        }
    }

    /// When a key was last written, for the TTL at `index`.
    pub(super) fn access_time(&self, index: usize, id: u32) -> Timestamp {
        self.ttls[index].access_time(id)
    }

    /// When `state` expires for the key `id`, unless a write renews it.
    pub(super) fn expiry(&self, state: usize, id: u32) -> Timestamp {
        self.index_of(state).map_or(Timestamp::MAX, |index| self.ttls[index].expiry(id))
    }

    /// For each key, the access time of each enabled TTL.
    pub(super) fn access_times_of(&self, ids: &[u32]) -> Vec<Timestamp> {
        let enabled: Vec<&Ttl> = self.ttls.iter().filter(|ttl| ttl.is_enabled()).collect();
        if enabled.is_empty() {
            return Vec::new();
        }
        ids.iter().flat_map(|id| enabled.iter().map(|ttl| ttl.access_time(*id))).collect()
    }

    /// Sets the access times of loaded keys. This is the inverse of [`Ttls::access_times_of`].
    pub(super) fn set_access_times(&mut self, ids: &[u32], times: &[Timestamp]) {
        let count = self.enabled_ttls().count();
        for (index, ttl) in self.ttls.iter_mut().filter(|ttl| ttl.is_enabled()).enumerate() {
            for (id, times) in ids.iter().zip(times.chunks(count)) {
                ttl.set_loaded_access_time(*id, times[index]);
            }
        }
    }

    /// Makes a sweep due, because state with unknown access times was restored.
    pub(super) fn request_sweep(&mut self) {
        self.ttls.iter_mut().for_each(|ttl| ttl.next_sweep = ttl.next_sweep.min(ttl.opened_at));
    }

    /// Drops the expired state of the keys of a batch, which must be in memory. Returns the keys that may have
    /// changed.
    pub(super) fn expire_keys_of(
        &mut self,
        state: &mut impl KeyedLogic,
        input: usize,
        batch: &RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Vec<u32>> {
        let mut changed = Vec::new();
        if !self.is_enabled() {
            return Ok(changed);
        }

        let keys = key_columns(batch, state.key_columns(input))?;
        let now = self.clock.now_ms();
        let mut ids = Vec::new();
        let mut key_count_at_lookup = None;
        for (index, ttl) in self.ttls.iter_mut().enumerate().filter(|(_, ttl)| ttl.is_enabled()) {
            // Look the keys up again if the previous TTL removed any, because their ids are then invalid.
            if key_count_at_lookup.replace(state.table().len()) != Some(state.table().len()) {
                state.table().lookup(&keys, batch.num_rows(), &mut ids)?;
            }
            changed.extend(ttl.expire(index, state, &ids, now));
        }

        for (index, ttl) in self.ttls.iter_mut().enumerate().filter(|(_, ttl)| ttl.cutoff.is_some()) {
            if key_count_at_lookup.replace(state.table().len()) != Some(state.table().len()) {
                state.table().lookup(&keys, batch.num_rows(), &mut ids)?;
            }
            changed.extend(ttl.expire_entries(index, state, &ids, now, out)?);
        }
        Ok(changed)
    }

    /// When the next sweep is due.
    pub(super) fn next_sweep(&self) -> Option<Timestamp> {
        self.ttls.iter().filter(|ttl| ttl.is_enabled()).map(|ttl| ttl.next_sweep).min()
    }

    /// Advances each due sweep by about `step_keys` keys, and drops their expired state. A sweep stays due
    /// until it has visited all keys in memory. Returns the expired keys.
    pub(super) fn sweep(
        &mut self,
        state: &mut impl KeyedLogic,
        now: Timestamp,
        step_keys: usize,
    ) -> Vec<u32> {
        let mut expired = Vec::new();
        let is_due = |ttl: &Ttl| ttl.is_enabled() && ttl.next_sweep <= now;
        for (index, ttl) in self.ttls.iter_mut().enumerate().filter(|(_, ttl)| is_due(ttl)) {
            let remaining_ids = 0..state.table().capacity() as u32;
            let sweep = ttl.sweep.get_or_insert(Sweep { remaining_ids, step_keys });
            // The caller's step shrinks as the table empties, although the keys are no larger.
            let ids = state.table().take_ids(&mut sweep.remaining_ids, sweep.step_keys.max(step_keys));
            if sweep.remaining_ids.is_empty() {
                ttl.sweep = None;
                ttl.next_sweep = now.saturating_add((ttl.ttl_ms / SWEEPS_PER_TTL).max(1));
            }
            expired.extend(ttl.expire(index, state, &ids, now));
        }
        expired
    }

    /// The memory of the access times, with the copy that a checkpoint makes of them.
    pub(super) fn memory_bytes(&self) -> usize {
        let bytes = |ttl: &Ttl| {
            ttl.access_times.capacity() * size_of::<Timestamp>()
                + ttl.access_times.len() * size_of::<(u64, Timestamp)>()
                + ttl.is_scanned.capacity()
        };
        self.ttls.iter().map(bytes).sum()
    }

    pub(super) fn renumber(&mut self, keys: &Renumbering) {
        for ttl in &mut self.ttls {
            keys.apply(&mut ttl.access_times);
            keys.apply(&mut ttl.is_scanned);
        }
    }
}
