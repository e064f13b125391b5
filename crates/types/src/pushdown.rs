//! The rows and nested fields that a query needs from a source.

use std::collections::{BTreeMap, BTreeSet};

use crate::predicate::Predicate;

/// The filters and nested projections that are pushed down to a built-in source. Columns are referred to by
/// their position in the projection. The default prunes nothing, and a source may always emit more than is
/// needed.
#[derive(Debug, Clone, Default)]
pub struct Pushdown {
    /// A predicate that all needed rows satisfy.
    pub predicate: Predicate,
    /// Whether the source may evaluate the predicate on each row, and not only on statistics.
    pub filters_rows: bool,
    /// The needed fields of the ROW columns that are not needed as a whole. A path has the index of a field at
    /// each level. The source may emit NULL for all other fields.
    pub field_paths: BTreeMap<usize, BTreeSet<Vec<usize>>>,
}

impl Pushdown {
    /// Whether a column's field is needed, or contains a needed field.
    pub fn needs_field(&self, column: usize, path: &[usize]) -> bool {
        let overlaps = |needed: &Vec<usize>| needed.starts_with(path) || path.starts_with(needed);
        self.field_paths.get(&column).is_none_or(|paths| paths.iter().any(overlaps))
    }

    /// Renumbers the columns. A column that is mapped to `None` is no longer restricted.
    #[must_use]
    pub fn remap_columns(&self, map: impl Fn(usize) -> Option<usize>) -> Self {
        let paths =
            self.field_paths.iter().filter_map(|(column, paths)| Some((map(*column)?, paths.clone())));
        Self {
            field_paths: paths.collect(),
            predicate: self.predicate.remap_columns(&map),
            filters_rows: self.filters_rows,
        }
    }
}

impl From<Predicate> for Pushdown {
    /// Prunes by statistics only.
    fn from(predicate: Predicate) -> Self {
        Self { predicate, ..Self::default() }
    }
}
