//! Applies a base, its deltas and their edits to the state of a keyed operator.
//!
//! Invariant: the access time of a key is in the same delta as its rows or edits.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::snapshot::state::RestoredState;

use super::edits::EditedKeys;
use super::tombstones::{DELETED_KEYS_STATE, tombstone_fingerprint};
use crate::keyed::access_times::AccessTimes;
use crate::keyed::{KeyedLogic, KeyedStateDescriptor, TieredState};
use crate::keys::key_columns;

impl<S: KeyedLogic> TieredState<S> {
    /// Adds the frames of a checkpoint that has deltas or `edited` keys.
    pub(in crate::keyed) fn restore_legacy(
        &mut self,
        states: &[KeyedStateDescriptor],
        restored: &RestoredState,
        edited: &EditedKeys,
    ) -> OperatorResult<()> {
        self.for_each_slice(restored, |tiers, slice| tiers.import_unedited_rows(states, slice, edited))?;
        for delta in restored.legacy_deltas() {
            self.for_each_slice(delta, |tiers, slice| {
                tiers.remove_replaced_keys(states, slice)?;
                tiers.import_unedited_rows(states, slice, edited)
            })?;
        }

        edited.for_each_slice(restored, self.memory_limit(), |slice, rows| {
            let mut access_times = AccessTimes::read(self, slice)?;
            for delta in slice.legacy_deltas() {
                access_times.replace_with(AccessTimes::read(self, delta)?);
            }
            self.import_rows(states, rows, &access_times, |_, rows| Ok(rows))
        })
    }

    /// Adds the rows of the base or of one delta, except for the `edited` keys.
    fn import_unedited_rows(
        &mut self,
        states: &[KeyedStateDescriptor],
        layer: &RestoredState,
        edited: &EditedKeys,
    ) -> OperatorResult<()> {
        let access_times = AccessTimes::read(self, layer)?;
        self.import_rows(states, layer, &access_times, |keys, rows| edited.exclude(keys, rows))
    }

    /// Drops each key that a delta contains, or lists as deleted.
    fn remove_replaced_keys(
        &mut self,
        states: &[KeyedStateDescriptor],
        delta: &RestoredState,
    ) -> OperatorResult<()> {
        for keys in delta.rows::<RecordBatch>(DELETED_KEYS_STATE, &tombstone_fingerprint(states))? {
            let keys = keys?;
            self.remove_keys(keys.columns(), keys.num_rows())?;
        }
        for descriptor in states {
            for rows in descriptor.read(delta)? {
                let rows = rows?;
                self.remove_keys(&key_columns(&rows, &descriptor.keys)?, rows.num_rows())?;
            }
        }
        Ok(())
    }
}
