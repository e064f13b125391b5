//! Linked lists that track the entries of each group, in insertion order.
//!
//! Invariant: an entry belongs to at most one group. Insertion and removal take constant time.

use streamkeeper_dataflow::spill::memory::vector_bytes;

/// Sentinel for no entry, or no group.
const NONE: u32 = u32::MAX;

/// How many lists [`GroupLists::of_all`] follows at once.
const CONCURRENT_LISTS: usize = 16;

/// One doubly linked list of entries per group.
#[derive(Default)]
pub(super) struct GroupLists {
    /// By group: its first and its last entry.
    ends: Vec<(u32, u32)>,
    /// By entry.
    links: Vec<Link>,
}

#[derive(Clone, Copy)]
struct Link {
    group: u32,
    before: u32,
    behind: u32,
}

const FREE: Link = Link { group: NONE, before: NONE, behind: NONE };

impl GroupLists {
    /// Makes room for groups and entries below these numbers.
    pub(super) fn grow(&mut self, groups: usize, entries: usize) {
        self.ends.resize(groups.max(self.ends.len()), (NONE, NONE));
        self.links.resize(entries.max(self.links.len()), FREE);
    }

    /// How much memory so many groups and entries take.
    pub(super) fn bytes(&self, groups: usize, entries: usize) -> usize {
        vector_bytes(&self.ends, groups) + vector_bytes(&self.links, entries)
    }

    /// Puts an entry at the end of a group's, unless it is there.
    pub(super) fn add(&mut self, group: u32, entry: u32) {
        if self.links[entry as usize].group != NONE {
            return;
        }
        let (first, last) = &mut self.ends[group as usize];
        let before = std::mem::replace(last, entry);
        match self.links.get_mut(before as usize) {
            Some(before) => before.behind = entry,
            None => *first = entry,
        }
        self.links[entry as usize] = Link { group, before, behind: NONE };
    }

    /// Takes an entry out of its group.
    pub(super) fn remove(&mut self, entry: u32) {
        let Link { group, before, behind } = std::mem::replace(&mut self.links[entry as usize], FREE);
        let Some((first, last)) = self.ends.get_mut(group as usize) else { return };
        match self.links.get_mut(before as usize) {
            Some(link) => link.behind = behind,
            None => *first = behind,
        }
        match self.links.get_mut(behind as usize) {
            Some(link) => link.before = before,
            None => *last = before,
        }
    }

    /// The entries of each of `groups` in turn, and where those of each group end. Several lists are followed
    /// at once, so that their cache misses overlap.
    pub(super) fn of_all(&self, groups: &[u32]) -> (Vec<u32>, Vec<usize>) {
        let (mut entries, mut ends) = (Vec::new(), Vec::with_capacity(groups.len()));
        let mut lists: [Vec<u32>; CONCURRENT_LISTS] = Default::default();
        let mut cursors = Vec::with_capacity(CONCURRENT_LISTS);
        for groups in groups.chunks(CONCURRENT_LISTS) {
            let first = |(list, group): (usize, &u32)| Some((list, self.of(*group).next()?));
            cursors.extend(groups.iter().enumerate().filter_map(first));
            while !cursors.is_empty() {
                cursors.retain_mut(|(list, entry)| {
                    lists[*list].push(*entry);
                    *entry = self.links[*entry as usize].behind;
                    *entry != NONE
                });
            }
            for list in &mut lists[..groups.len()] {
                entries.append(list);
                ends.push(entries.len());
            }
        }
        (entries, ends)
    }

    /// The entries of a group.
    pub(super) fn of(&self, group: u32) -> impl Iterator<Item = u32> {
        let first = self.ends.get(group as usize).map_or(NONE, |(first, _)| *first);
        let present = |entry: u32| (entry != NONE).then_some(entry);
        std::iter::successors(present(first), move |entry| present(self.links[*entry as usize].behind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_stay_in_order_when_others_go() {
        let mut owned = GroupLists::default();
        owned.grow(2, 6);
        for (group, entry) in [(0, 4), (1, 3), (0, 1), (0, 2), (0, 1), (1, 5)] {
            owned.add(group, entry);
        }
        let of = |owned: &GroupLists, group| owned.of(group).collect::<Vec<_>>();
        assert_eq!((of(&owned, 0), of(&owned, 1)), (vec![4, 1, 2], vec![3, 5]));
        assert_eq!(owned.of_all(&[1, 7, 0]), (vec![3, 5, 4, 1, 2], vec![2, 2, 5]));
        owned.remove(1);
        owned.remove(3);
        owned.remove(3);
        assert_eq!((of(&owned, 0), of(&owned, 1)), (vec![4, 2], vec![5]));
        owned.remove(4);
        owned.remove(2);
        owned.add(1, 4);
        owned.add(0, 2);
        assert_eq!((of(&owned, 0), of(&owned, 1)), (vec![2], vec![5, 4]));
    }
}
