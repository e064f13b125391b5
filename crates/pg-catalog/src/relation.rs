//! The descriptions of tables and views, both user-defined and built in.

use crate::Type;

/// A column of a table or view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The column's name.
    pub name: String,
    /// The column's type.
    pub data_type: Type,
    /// The type's `atttypmod`, or -1.
    pub modifier: i32,
    /// Whether the column is NOT NULL.
    pub not_null: bool,
    /// The column's comment.
    pub comment: Option<String>,
}

/// A table or view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relation {
    /// The name of the relation's schema.
    pub schema: String,
    /// The relation's name.
    pub name: String,
    /// The relation's columns.
    pub columns: Vec<Column>,
    /// The positions of the primary key in `columns`.
    pub primary_key: Vec<usize>,
    /// The relation's comment.
    pub comment: Option<String>,
    /// The view's query, or `None` for a table.
    pub view: Option<String>,
}
