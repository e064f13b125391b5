//! Compacts ids: renumbers the retained ids without gaps after others were removed.
//!
//! Operators number their keys and rows, and store the associated data in vectors; this is how they drop most
//! of them at once. Invariant: ids keep their order, so a vector that is indexed by id can be compacted in
//! place.

/// Maps the retained ids to their new values.
#[derive(Debug)]
pub struct Renumbering {
    /// The new id by old id, or [`REMOVED_ID`].
    new_ids: Vec<u32>,
    len: usize,
}

const REMOVED_ID: u32 = u32::MAX;

impl Renumbering {
    /// Creates the mapping from one flag per old id, which is true if the id is retained.
    pub fn new(is_retained: impl IntoIterator<Item = bool>) -> Self {
        let mut next = 0;
        let number = |is_retained| {
            let id = if is_retained { next } else { REMOVED_ID };
            next += u32::from(is_retained);
            id
        };
        let new_ids = is_retained.into_iter().map(number).collect();
        Self { new_ids, len: next as usize }
    }

    /// The new id of `old`, or `None` if it was removed.
    #[inline]
    pub fn get(&self, old: u32) -> Option<u32> {
        self.new_ids.get(old as usize).copied().filter(|new| *new != REMOVED_ID)
    }

    /// The number of retained ids.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether all ids were removed.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Compacts a vector that is indexed by old id. It may be shorter than the id range.
    pub fn apply<T>(&self, values: &mut Vec<T>) {
        let mut old = 0;
        values.retain(|_| {
            let is_retained = self.get(old).is_some();
            old += 1;
            is_retained
        });
        shrink(values);
    }
}

/// Frees the spare capacity of a vector that is less than half full.
pub fn shrink<T>(values: &mut Vec<T>) {
    if values.len() < values.capacity() / 2 {
        values.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retained_values_are_compacted_and_memory_is_freed() {
        let ids = Renumbering::new((0..1000).map(|id| id % 3 == 1));
        assert_eq!(
            (ids.len(), ids.get(0), ids.get(1), ids.get(4), ids.get(1000)),
            (333, None, Some(0), Some(1), None)
        );

        let mut values = (0..1000).collect::<Vec<u32>>();
        ids.apply(&mut values);
        assert!(
            (0..1000)
                .filter_map(|old| ids.get(old).map(|new| (old, new)))
                .all(|(old, new)| values[new as usize] == old)
        );
        assert_eq!(values.len(), 333);
        assert!(values.capacity() < 700);

        let mut shorter = vec!['a', 'b', 'c'];
        ids.apply(&mut shorter);
        assert_eq!(shorter, ['b']);
    }
}
