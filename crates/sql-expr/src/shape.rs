//! The schema of a materialized table, shared by its catalog entry, its writer and its readers.

use streamkeeper_queryable::ExpectedSchema;
use streamkeeper_types::schema::Field;

/// The columns and the key of a materialized table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shape {
    /// The columns, in declaration order.
    pub columns: Vec<Field>,
    /// The positions of the upsert key. If empty, rows are identified by all columns, and duplicates are
    /// counted.
    pub key: Vec<usize>,
}

impl Shape {
    /// The columns that identify a stored row: the upsert key, or all columns if there is none.
    pub fn kept_by(&self) -> Vec<usize> {
        if self.key.is_empty() { (0..self.columns.len()).collect() } else { self.key.clone() }
    }

    /// Whether a reader that was planned for `columns` of the `old` shape can read a table of this shape. The
    /// key must be the same, and those columns must still exist with the same types. A table that had no key
    /// must retain all its columns instead. No column that is read may become nullable.
    pub fn serves(&self, old: &Self, columns: &[usize]) -> bool {
        let becomes_nullable =
            |at: &usize| !old.columns[*at].data_type.nullable && !self.columns.contains(&old.columns[*at]);
        if columns.iter().any(becomes_nullable) {
            return false;
        }

        let wanted = old.wanted(columns);
        let available = self.wanted(&Vec::from_iter(0..self.columns.len()));
        if old.key.is_empty() {
            return wanted.key.iter().all(|column| available.columns.contains(column));
        }
        wanted.key == available.key && wanted.columns.iter().all(|column| available.columns.contains(column))
    }

    /// The schema that a reader of these columns expects.
    pub fn wanted(&self, columns: &[usize]) -> ExpectedSchema {
        let text = |at: &usize| format!("`{}` {}", self.columns[*at].name, self.columns[*at].data_type.kind);
        ExpectedSchema {
            columns: columns.iter().map(text).collect(),
            key: self.kept_by().iter().map(text).collect(),
            wants_increments: false,
        }
    }
}
