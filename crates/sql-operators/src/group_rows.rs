//! Tracks the row count of each group, to detect when a group is created or deleted.

use hashbrown::HashMap;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;

/// The effect of an input row on its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GroupChange {
    /// The row is the group's first.
    Created,
    Updated,
    /// The row was the group's last.
    Deleted,
    /// A retraction for a group that does not exist.
    Ignored,
}

/// The row count of each group, or only whether it has rows, indexed by the ids of a
/// [`GroupTable`](super::keys::GroupTable).
pub(super) enum GroupRows {
    /// Whether each group has rows, which suffices for insert-only input. With millions of groups, counts
    /// would take a tenth of all memory.
    HasRows(Vec<bool>),
    /// The row count of each group, net of retractions.
    Counts(Vec<i64>),
}

impl GroupRows {
    /// Creates an empty tracker, which counts rows only if `retract` is set.
    pub(super) fn new(retract: bool) -> Self {
        if retract { Self::Counts(Vec::new()) } else { Self::HasRows(Vec::new()) }
    }

    /// Resizes to `groups` groups. New groups start with `rows` rows.
    pub(super) fn grow(&mut self, groups: usize, rows: i64) {
        match self {
            Self::HasRows(has_rows) => has_rows.resize(groups, rows > 0),
            Self::Counts(counts) => counts.resize(groups, rows),
        }
    }

    /// The number of allocated groups.
    pub(super) fn capacity(&self) -> usize {
        match self {
            Self::HasRows(has_rows) => has_rows.len(),
            Self::Counts(counts) => counts.len(),
        }
    }

    /// The row count of a group. For insert-only input, it is 0 or 1.
    pub(super) fn get(&self, group: u32) -> i64 {
        match self {
            Self::HasRows(has_rows) => has_rows[group as usize].into(),
            Self::Counts(counts) => counts[group as usize],
        }
    }

    /// The memory usage with `groups` groups.
    pub(super) fn memory_bytes(&self, groups: usize) -> usize {
        match self {
            Self::HasRows(has_rows) => vector_bytes(has_rows, groups),
            Self::Counts(counts) => vector_bytes(counts, groups),
        }
    }

    pub(super) fn set(&mut self, group: u32, rows: i64) {
        match self {
            Self::HasRows(has_rows) => has_rows[group as usize] = rows > 0,
            Self::Counts(counts) => counts[group as usize] = rows,
        }
    }

    pub(super) fn renumber(&mut self, groups: &Renumbering) {
        match self {
            Self::HasRows(has_rows) => groups.apply(has_rows),
            Self::Counts(counts) => groups.apply(counts),
        }
    }

    /// Adds or retracts one row for each entry of `groups`, and returns each row's effect on its group.
    pub(super) fn update_counts(&mut self, groups: &[u32], retract: Option<&[bool]>) -> Vec<GroupChange> {
        let counts = match self {
            Self::HasRows(has_rows) => {
                let add = |group: &u32| match std::mem::replace(&mut has_rows[*group as usize], true) {
                    false => GroupChange::Created,
                    true => GroupChange::Updated,
                };
                return groups.iter().map(add).collect();
            }
            Self::Counts(counts) => counts,
        };

        let apply_row = |(row, group): (usize, &u32)| {
            let count = &mut counts[*group as usize];
            let retracts = retract.is_some_and(|retract| retract[row]);
            let change = match (retracts, *count) {
                (false, 0) => GroupChange::Created,
                (true, 0) => return GroupChange::Ignored,
                (true, 1) => GroupChange::Deleted,
                _ => GroupChange::Updated,
            };
            *count += if retracts { -1 } else { 1 };
            change
        };
        groups.iter().enumerate().map(apply_row).collect()
    }

    /// Assigns each row of a changelog to the accumulators that it updates. A group that is recreated after
    /// its deletion needs empty accumulators, so it continues in a spare slot. Spare slots start at
    /// `first_spare`.
    pub(super) fn assign_slots(&self, groups: &[u32], retract: &[bool], first_spare: u32) -> GroupSlots {
        let mut group_states: HashMap<u32, (u32, i64, bool), foldhash::fast::RandomState> =
            HashMap::default();
        let mut next_spare = first_spare;
        let slot_of = |(group, retract): (&u32, &bool)| {
            let (slot, count, deleted) =
                group_states.entry(*group).or_insert((*group, self.get(*group), false));
            if *deleted {
                (*slot, next_spare) = (next_spare, next_spare + 1);
            }
            *deleted = *retract && *count == 1;
            *count = if *retract { (*count - 1).max(0) } else { *count + 1 };
            *slot
        };
        let row_slots = groups.iter().zip(retract).map(slot_of).collect();

        let moved = group_states.into_iter().filter(|(group, (slot, ..))| group != slot);
        let (moved_groups, moved_slots) = moved.map(|(group, (slot, ..))| (group, slot)).unzip();
        GroupSlots { row_slots, spare: first_spare..next_spare, moved_groups, moved_slots }
    }
}

/// The result of [`GroupRows::assign_slots`].
pub(super) struct GroupSlots {
    /// The accumulator slot of each input row.
    pub(super) row_slots: Vec<u32>,
    /// The spare slots that are used.
    pub(super) spare: std::ops::Range<u32>,
    /// The groups that end the batch in a spare slot, and those slots.
    pub(super) moved_groups: Vec<u32>,
    pub(super) moved_slots: Vec<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_created_by_its_first_row_and_deleted_by_its_last_retraction() {
        use GroupChange::{Created, Deleted, Ignored, Updated};
        let mut rows = GroupRows::new(true);
        rows.grow(2, 0);
        let retract = [false, false, true, true, true, false];

        let slots = rows.assign_slots(&[1; 6], &retract, 2);
        assert_eq!(slots.row_slots, [1, 1, 1, 1, 2, 2], "a recreated group must continue in a spare slot");
        assert_eq!((slots.spare, slots.moved_groups, slots.moved_slots), (2..3, vec![1], vec![2]));

        let changes = rows.update_counts(&[1; 6], Some(&retract));
        assert_eq!(changes, [Created, Updated, Updated, Deleted, Ignored, Created]);
        assert_eq!([rows.get(0), rows.get(1)], [0, 1]);

        let mut rows = GroupRows::new(false);
        rows.grow(2, 0);
        assert_eq!(rows.update_counts(&[1, 0, 1], None), [Created, Created, Updated]);
        rows.set(1, 0);
        assert_eq!(rows.update_counts(&[1, 1], None), [Created, Updated]);
    }
}
