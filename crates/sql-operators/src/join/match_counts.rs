//! Deferred match counts for semi and anti joins without a residual condition.
//!
//! Every right row of a key changes the count of every left row of that key, but the output changes only when
//! a count changes from or to zero. Other changes are summed per key, so a hot key costs constant time per
//! row.
//!
//! Invariants: the count of a left row is its stored count plus its key's `deferred_delta`. Checkpoints and
//! spill files hold the sum. Nothing is deferred for a key that has spilled left rows.

use super::keyed_rows::KeyedRows;

/// The match counts of one key. The default value is valid whatever rows the key has.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MatchCounts {
    /// The count change that has not been applied to the stored left rows yet.
    pub(super) deferred_delta: i32,
    /// A lower bound of the left rows' match counts. It is meaningful only if it is positive.
    pub(super) min_count: i32,
    /// The number of right rows, if it is known.
    pub(super) right_rows: Option<u32>,
}

impl MatchCounts {
    /// Defers a right row's effect on the counts. Returns `false` without deferring if the effect may change
    /// the output; the caller must then visit the left rows.
    pub(super) fn defer(&mut self, is_retraction: bool) -> bool {
        let (transition_count, change) = if is_retraction { (1, -1) } else { (0, 1) };
        if self.min_count <= transition_count {
            return false;
        }
        self.deferred_delta += change;
        self.min_count = self.min_count.saturating_add(change);
        true
    }

    /// Registers a new left row, which was stored with its true count.
    pub(super) fn add_left(&mut self, left: &mut KeyedRows, key: u32, slot: u32) {
        self.min_count = self.min_count.min(left.associations(slot));
        left.add_association(key, slot, -self.deferred_delta);
    }

    /// Writes the true counts to the left rows. No further change is deferred until the left rows have been
    /// visited.
    pub(super) fn flush(&mut self, left: &mut KeyedRows, key: u32) {
        if self.deferred_delta != 0 {
            let slots: Vec<u32> = left.slots_of_key(key).collect();
            slots.into_iter().for_each(|slot| left.add_association(key, slot, self.deferred_delta));
        }
        (self.deferred_delta, self.min_count) = (0, 0);
    }
}
