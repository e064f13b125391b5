//! Tracks the row count of each group, to detect when a group is created or deleted.

use hashbrown::HashMap;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;

/// The effect of an input row on its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GroupChange {
    /// The row is the group's first.
    Created,
    Updated,
    /// The row was the group's last.
    Deleted,
    /// A retraction of a group that is not there.
    Ignored,
}

/// The row count of each group, or only whether it has rows, indexed by the ids of a
/// [`GroupTable`](super::keys::GroupTable).
pub(super) enum GroupRows {
    /// Where no row is ever taken back: whether there are any. Of millions of groups, counts would be a tenth of all memory.
    Any(Vec<bool>),
    /// Retracted ones are taken off.
    Number(Vec<i64>),
}

impl GroupRows {
    /// Of no groups.
    pub(super) fn new(retract: bool) -> Self {
        if retract { Self::Number(Vec::new()) } else { Self::Any(Vec::new()) }
    }

    /// Makes room for the groups `0..groups`; new ones have so many rows.
    pub(super) fn grow(&mut self, groups: usize, rows: i64) {
        match self {
            Self::Any(any) => any.resize(groups, rows > 0),
            Self::Number(numbers) => numbers.resize(groups, rows),
        }
    }

    /// The number, or 1 for any.
    pub(super) fn get(&self, group: u32) -> i64 {
        match self {
            Self::Any(any) => any[group as usize].into(),
            Self::Number(numbers) => numbers[group as usize],
        }
    }

    /// How much memory so many groups take.
    pub(super) fn bytes(&self, groups: usize) -> usize {
        match self {
            Self::Any(any) => vector_bytes(any, groups),
            Self::Number(numbers) => vector_bytes(numbers, groups),
        }
    }

    pub(super) fn set(&mut self, group: u32, rows: i64) {
        match self {
            Self::Any(any) => any[group as usize] = rows > 0,
            Self::Number(numbers) => numbers[group as usize] = rows,
        }
    }

    pub(super) fn renumber(&mut self, groups: &Renumbering) {
        match self {
            Self::Any(any) => groups.apply(any),
            Self::Number(numbers) => groups.apply(numbers),
        }
    }

    /// Adds a row to each of `groups`, or takes it back, and tells what happens at each.
    pub(super) fn count(&mut self, groups: &[u32], retract: Option<&[bool]>) -> Vec<GroupChange> {
        let numbers = match self {
            Self::Any(any) => {
                let add = |group: &u32| match std::mem::replace(&mut any[*group as usize], true) {
                    false => GroupChange::Created,
                    true => GroupChange::Updated,
                };
                return groups.iter().map(add).collect();
            }
            Self::Number(numbers) => numbers,
        };
        let step = |(row, group): (usize, &u32)| {
            let number = &mut numbers[*group as usize];
            let retracts = retract.is_some_and(|retract| retract[row]);
            let change = match (retracts, *number) {
                (false, 0) => GroupChange::Created,
                (true, 0) => return GroupChange::Ignored,
                (true, 1) => GroupChange::Deleted,
                _ => GroupChange::Updated,
            };
            *number += if retracts { -1 } else { 1 };
            change
        };
        groups.iter().enumerate().map(step).collect()
    }

    /// How many of the next rows can be processed together: up to the row before one that brings back a group that
    /// was deleted, whose accumulators have to be emptied in between.
    pub(super) fn together(&self, groups: &[u32], retract: &[bool]) -> usize {
        let mut counts: HashMap<u32, (i64, bool), foldhash::fast::RandomState> = HashMap::default();
        for (row, (group, retract)) in groups.iter().zip(retract).enumerate() {
            let (count, deleted) = counts.entry(*group).or_insert((self.get(*group), false));
            if *deleted {
                return row;
            }
            if *retract {
                *deleted = *count == 1;
                *count = (*count - 1).max(0);
            } else {
                *count += 1;
            }
        }
        groups.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_begins_with_its_first_row_and_ends_when_the_last_is_taken_back() {
        use GroupChange::{Created, Deleted, Ignored, Updated};
        let mut rows = GroupRows::new(true);
        rows.grow(2, 0);
        let retract = [false, false, true, true, true, false];
        assert_eq!(rows.together(&[1; 6], &retract), 4, "the group comes back after its end");
        let changes = rows.count(&[1; 6], Some(&retract));
        assert_eq!(changes, [Created, Updated, Updated, Deleted, Ignored, Created]);
        assert_eq!([rows.get(0), rows.get(1)], [0, 1]);
        let mut rows = GroupRows::new(false);
        rows.grow(2, 0);
        assert_eq!(rows.count(&[1, 0, 1], None), [Created, Created, Updated]);
        rows.set(1, 0);
        assert_eq!(rows.count(&[1, 1], None), [Created, Updated]);
    }
}
