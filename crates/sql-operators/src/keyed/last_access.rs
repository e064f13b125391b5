//! Tracks the last access of each key. This determines which keys expire under a state TTL, which are spilled
//! first, and which have changed and must be written by the next checkpoint.

use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_dataflow::data::key_group::KeptKeyGroups;

use super::KeyedLogic;
use super::busy_keys::BusyKeys;
use super::changes::KeyChanges;
use super::heat::Heat;
use super::ttl::Ttls;
use super::write_through::{AppendedRow, PendingAppends};
use crate::keys::GroupTable;

/// Tracks the accesses to each key, for state TTL, spilling and incremental checkpoints. The operator must
/// report the keys of each batch.
pub struct LastAccess {
    pub(super) ttls: Ttls,
    pub(super) changes: KeyChanges,
    pub(super) busy_keys: BusyKeys,
    /// The heat is only updated under memory pressure.
    pub(super) heat: Heat,
    pub(super) is_under_pressure: bool,
    /// Whether the next batch may be [written through](super::write_through).
    pub(super) allows_appends: bool,
    pub(super) appends: PendingAppends,
}

impl Default for LastAccess {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl LastAccess {
    pub(super) fn new(ttl: &[Duration]) -> Self {
        Self {
            ttls: Ttls::new(ttl),
            changes: KeyChanges::default(),
            busy_keys: BusyKeys::default(),
            heat: Heat::default(),
            is_under_pressure: false,
            allows_appends: false,
            appends: PendingAppends::default(),
        }
    }

    /// Records an access to these keys by an input, and renews their TTL.
    pub(crate) fn touch(&mut self, input: usize, ids: &[u32]) {
        self.renew(input, ids.iter().copied());
        self.touch_without_renewal(ids);
    }

    /// Renews the TTL of touched keys whose state an input has written.
    pub(crate) fn renew(&mut self, input: usize, ids: impl Iterator<Item = u32>) {
        self.ttls.renew(input, ids);
    }

    /// Records an access without renewing the TTL, for rows that may be discarded.
    pub(crate) fn touch_without_renewal(&mut self, ids: &[u32]) {
        if self.is_under_pressure {
            self.heat.touch(ids);
        }
        self.changes.mark_changed(ids);
        self.changes.unwritten_rows += ids.len();
        self.busy_keys.record(ids);
    }

    /// Like [`Self::touch`], for `rows` that are added to one state of keys without timers, and change nothing else.
    /// `is_empty` tells whether a key has no rows yet. The result must be passed to [`Self::append`].
    pub(crate) fn touch_for_append(
        &mut self,
        input: usize,
        table: &GroupTable,
        ids: &[u32],
        rows: &RecordBatch,
        is_empty: impl Fn(u32) -> bool,
    ) -> Vec<AppendedRow> {
        if !self.allows_appends || ids.is_empty() {
            self.touch(input, ids);
            return Vec::new();
        }
        if self.is_under_pressure {
            self.heat.touch(ids);
        }
        self.busy_keys.record(ids);

        // An unwritten tombstone of the same key would delete the new record.
        let is_new = |id| table.tombstones().is_empty() && is_empty(id);
        let appended = self.changes.mark_appended(ids, rows.num_bytes().div_ceil(ids.len()), is_new);
        self.changes.unwritten_rows += ids.len() - appended.len();
        appended
    }

    /// Writes the `appended` ones of `rows`, which have the state's schema, through to the runs.
    pub(crate) fn append(
        &mut self,
        table: &mut GroupTable,
        state_index: usize,
        rows: RecordBatch,
        appended: Vec<AppendedRow>,
    ) {
        table.track_tombstones(true);
        self.appends.push(state_index, rows, appended);
    }

    /// The memory of the metadata, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.ttls.memory_bytes() + self.heat.memory_bytes() + self.changes.memory_bytes()
    }

    /// Drops the keys in memory outside the `kept` key groups, and renumbers the others. The table must have no
    /// tombstones.
    pub(super) fn retain(&mut self, state: &mut impl KeyedLogic, kept: &KeptKeyGroups) -> OperatorResult<()> {
        let keys = state.table_mut().retain(kept)?;
        state.table_mut().track_tombstones(self.changes.is_tracking());
        self.heat.renumber(&keys);
        self.changes.renumber(&keys);
        self.ttls.renumber(&keys);
        state.renumber(&keys)
    }
}
