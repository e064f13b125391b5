//! A priority queue of partial matches that reproduces the order of `java.util.PriorityQueue`.
//!
//! Among matches that start at the same row, Flink emits the one that comes first in such a queue. That order
//! depends on how Java's queue moves its entries, so this queue moves them identically.

use super::pattern::PartialMatch;

/// A binary heap of partial matches, ordered by their first row. Iteration follows the order of the backing
/// array.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartialMatchQueue(Vec<PartialMatch>);

impl PartialMatchQueue {
    /// Adds an entry.
    pub(crate) fn push(&mut self, partial: PartialMatch) {
        let mut at = self.0.len();
        self.0.push(partial);
        while at > 0 {
            let parent = (at - 1) / 2;
            if self.0[at].start >= self.0[parent].start {
                break;
            }
            self.0.swap(at, parent);
            at = parent;
        }
    }

    /// The number of entries.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The entry that began first.
    pub(crate) fn first(&self) -> Option<&PartialMatch> {
        self.0.first()
    }

    /// Removes and returns the entry that started first.
    pub(crate) fn pop(&mut self) -> Option<PartialMatch> {
        if self.0.is_empty() {
            return None;
        }
        let first = self.0.swap_remove(0);
        self.sift_down(0);
        Some(first)
    }

    /// Retains the entries for which `keep` returns `true`.
    pub(crate) fn retain(&mut self, keep: impl Fn(&PartialMatch) -> bool) {
        let before = self.0.len();
        self.0.retain(keep);
        if self.0.len() < before {
            (0..self.0.len() / 2).rev().for_each(|at| self.sift_down(at));
        }
    }

    /// Removes all entries, and returns them in the order of [`PartialMatchQueue::iter`].
    pub(super) fn drain(&mut self) -> std::vec::Drain<'_, PartialMatch> {
        self.0.drain(..)
    }

    /// Frees the spare capacity of a queue that has become much shorter.
    pub(super) fn shrink(&mut self) {
        if self.0.capacity() > 4 * self.0.len() {
            self.0.shrink_to(2 * self.0.len());
        }
    }

    /// All entries.
    pub(crate) fn iter(&self) -> std::slice::Iter<'_, PartialMatch> {
        self.0.iter()
    }

    fn sift_down(&mut self, mut at: usize) {
        while at < self.0.len() / 2 {
            let left = 2 * at + 1;
            let right = 2 * at + 2;
            let is_right = right < self.0.len() && self.0[left].start > self.0[right].start;
            let child = if is_right { right } else { left };
            if self.0[at].start <= self.0[child].start {
                break;
            }
            self.0.swap(at, child);
            at = child;
        }
    }
}

impl FromIterator<PartialMatch> for PartialMatchQueue {
    fn from_iter<I: IntoIterator<Item = PartialMatch>>(partials: I) -> Self {
        let mut queue = Self::default();
        partials.into_iter().for_each(|partial| queue.push(partial));
        queue
    }
}
