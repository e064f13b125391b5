//! Orders tables by their foreign keys, so that referenced rows come before the rows that refer to them.

use std::collections::{BTreeMap, BTreeSet};

/// The tables that each table references.
pub(super) struct References<T>(BTreeMap<T, BTreeSet<T>>);

impl<T: Ord> FromIterator<(T, T)> for References<T> {
    /// Collects pairs of a referencing and a referenced table.
    fn from_iter<I: IntoIterator<Item = (T, T)>>(pairs: I) -> Self {
        let mut parents: BTreeMap<T, BTreeSet<T>> = BTreeMap::new();
        for (child, parent) in pairs {
            parents.entry(child).or_default().insert(parent);
        }
        Self(parents)
    }
}

impl<T: Ord> References<T> {
    /// The tables that `table` references, directly or not. They include `table` if it is in a cycle.
    pub(super) fn ancestors(&self, table: &T) -> BTreeSet<&T> {
        let mut ancestors = BTreeSet::new();
        let mut unvisited = Vec::from_iter(self.0.get(table).into_iter().flatten());
        while let Some(ancestor) = unvisited.pop() {
            if ancestors.insert(ancestor) {
                unvisited.extend(self.0.get(ancestor).into_iter().flatten());
            }
        }
        ancestors
    }

    /// A number that exceeds the rank of each ancestor. The tables of a cycle have the same rank.
    pub(super) fn rank(&self, table: &T) -> usize {
        self.ancestors(table).into_iter().filter(|ancestor| *ancestor != table).count()
    }

    /// Assigns each of `tables` the lowest level above those of its ancestors among them, except within a cycle.
    pub(super) fn levels<'t>(&self, tables: &'t [T]) -> BTreeMap<&'t T, usize> {
        let ranks = BTreeMap::from_iter(tables.iter().map(|table| (table, self.rank(table))));
        let mut sorted = Vec::from_iter(&ranks);
        sorted.sort_by_key(|(_, rank)| **rank);

        let mut levels: BTreeMap<&T, usize> = BTreeMap::new();
        for (table, rank) in sorted {
            let ancestors = self.ancestors(table).into_iter();
            let earlier = ancestors.filter(|ancestor| ranks.get(*ancestor).is_some_and(|other| other < rank));
            let level = earlier.map(|ancestor| levels[ancestor] + 1).max().unwrap_or(0);
            levels.insert(*table, level);
        }
        levels
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_ranks_after_its_ancestors_and_with_its_cycle() {
        let references = References::from_iter([('a', 'a'), ('b', 'a'), ('b', 'c'), ('c', 'b'), ('d', 'c')]);
        assert_eq!(['a', 'b', 'c', 'd', 'e'].map(|table| references.rank(&table)), [0, 2, 2, 3, 0]);
        assert_eq!(Vec::from_iter(references.levels(&['b', 'c', 'd', 'e']).into_values()), [0, 0, 1, 0]);
    }
}
