//! Measures and writes the [backlog](streamkeeper_dataflow::spill::backlog) of changed keys.
//!
//! Invariant: the size of a step depends on the size of the keys and batches, but not on the number of keys.

use streamkeeper_dataflow::OperatorResult;

use super::cold::{keys_per_chunk, wide_keys};
use super::{KeyedLogic, TieredState};

/// A step has at least this many keys per row of a batch, so that the steps outrun the input.
const MIN_STEP_KEYS_PER_ROW: usize = 2;

/// A step of patches writes the changes of about this many batches.
const PATCHED_BATCHES_PER_STEP: usize = 8;

impl<S: KeyedLogic> TieredState<S> {
    /// The number of keys that maintenance handles between two batches of `batch_rows` rows.
    pub(super) fn keys_per_step(&self, batch_rows: usize) -> usize {
        keys_per_chunk(&self.state).max(MIN_STEP_KEYS_PER_ROW * batch_rows)
    }

    /// The number of keys in a step of the backlog. A patch costs as much as the key's new rows, so few keys
    /// can fill a step and still outrun the input.
    fn backlog_step_keys(&self, changed: usize, batch_rows: usize) -> usize {
        let step_keys = self.keys_per_step(batch_rows);
        if !self.has_journals {
            return step_keys;
        }
        let rows_per_key = self.access.changes.unwritten_rows / changed.max(1);
        let patched_keys = PATCHED_BATCHES_PER_STEP * batch_rows / rows_per_key.max(1);
        patched_keys.clamp(keys_per_chunk(&self.state), step_keys)
    }

    /// The number of steps that would write the changed keys, between batches of `batch_rows` rows.
    pub(super) fn backlog_steps(&self, batch_rows: usize) -> f64 {
        let changed = self.access.changes.changed_count(self.state.table());
        if changed == 0 || self.cold.is_none() || !self.state.is_settled() {
            return 0.0;
        }

        let step_keys = self.backlog_step_keys(changed, batch_rows);
        // Only the barrier writes wide keys. Listing them is too expensive for a small backlog.
        let wide_count = if changed < step_keys { 0 } else { wide_keys(&self.state).len() };
        changed.saturating_sub(wide_count) as f64 / step_keys as f64
    }

    /// Writes up to one step of changed keys.
    pub(super) fn write_backlog_step(&mut self, batch_rows: usize) -> OperatorResult<()> {
        let changed = self.access.changes.changed_count(self.state.table());
        let step_keys = self.backlog_step_keys(changed, batch_rows);
        let Some(cold) = &mut self.cold else { return Ok(()) };

        let changes = &mut self.access.changes;
        let ids = changes.next_changed(self.state.table(), step_keys);
        changes.unwritten_rows -= changes.unwritten_rows / changed.max(1) * ids.len().min(changed);
        cold.write_ahead_of_barrier(&mut self.state, &self.states, &mut self.access, ids)
    }
}
