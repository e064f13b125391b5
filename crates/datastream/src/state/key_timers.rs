//! The timers of one key, so that the key can be written or evicted without a scan of all timers.

use std::collections::BTreeSet;

/// More timers are stored in a tree, in which an insert moves no others.
const MAX_SORTED_TIMERS: usize = 32;

/// An ordered set that allocates nothing for a single timer.
#[derive(Debug, Default)]
pub(crate) enum KeyTimers<T> {
    #[default]
    Empty,
    One(T),
    Sorted(Vec<T>),
    Tree(BTreeSet<T>),
}

impl<T: Ord> KeyTimers<T> {
    /// Returns whether the timer is new.
    #[inline]
    pub(crate) fn insert(&mut self, timer: T) -> bool {
        match self {
            Self::Empty => *self = Self::One(timer),
            Self::One(only) if *only == timer => return false,
            Self::Sorted(timers) if timers.len() < MAX_SORTED_TIMERS => {
                let Err(position) = timers.binary_search(&timer) else { return false };
                timers.insert(position, timer);
            }
            Self::Tree(timers) => return timers.insert(timer),
            Self::One(_) | Self::Sorted(_) => return self.grow_and_insert(timer),
        }
        true
    }

    fn grow_and_insert(&mut self, timer: T) -> bool {
        *self = match std::mem::take(self) {
            Self::One(only) => {
                let mut timers = Vec::with_capacity(2);
                timers.push(only);
                Self::Sorted(timers)
            }
            Self::Sorted(timers) => Self::Tree(timers.into_iter().collect()),
            other => other,
        };
        self.insert(timer)
    }

    /// Returns whether the timer was there.
    #[inline]
    pub(crate) fn remove(&mut self, timer: &T) -> bool {
        match self {
            Self::One(only) if only == timer => *self = Self::Empty,
            Self::Empty | Self::One(_) => return false,
            Self::Sorted(timers) => {
                let Ok(position) = timers.binary_search(timer) else { return false };
                timers.remove(position);
            }
            Self::Tree(timers) => return timers.remove(timer),
        }
        true
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::One(_) => false,
            Self::Sorted(timers) => timers.is_empty(),
            Self::Tree(timers) => timers.is_empty(),
        }
    }

    /// The timers in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        let (sorted, tree) = match self {
            Self::Empty => (&[][..], None),
            Self::One(only) => (std::slice::from_ref(only), None),
            Self::Sorted(timers) => (timers.as_slice(), None),
            Self::Tree(timers) => (&[][..], Some(timers)),
        };
        sorted.iter().chain(tree.into_iter().flatten())
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Empty | Self::One(_) => 0,
            Self::Sorted(timers) => timers.capacity() * size_of::<T>(),
            // Ascending inserts leave the nodes half full.
            Self::Tree(timers) => 2 * timers.len() * size_of::<T>(),
        }
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_test_rounds::{Xorshift, seeds};

    use super::*;

    #[test]
    fn timers_behave_like_an_ordered_set() {
        for seed in seeds(20, 500) {
            let mut random = Xorshift(seed + 1);
            let bound = 2 + random.below(100);
            let mut timers = KeyTimers::default();
            let mut expected = BTreeSet::new();
            for _ in 0..300 {
                let timer = random.below(bound);
                if random.below(3) == 0 {
                    assert_eq!(timers.remove(&timer), expected.remove(&timer), "seed {seed}");
                } else {
                    assert_eq!(timers.insert(timer), expected.insert(timer), "seed {seed}");
                }
                assert!(
                    timers.iter().eq(&expected) && timers.is_empty() == expected.is_empty(),
                    "seed {seed}"
                );
            }
        }
    }
}
