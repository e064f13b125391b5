//! Table names, and the definitions of the source's tables.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::ColumnType;

/// The name of a source or target table.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TableId {
    /// PostgreSQL's schema, or the database of other systems. It may be empty for a Kafka topic.
    pub(crate) schema: String,
    pub(crate) name: String,
}

impl TableId {
    pub(crate) fn new(schema: &str, name: &str) -> Self {
        Self { schema: schema.to_owned(), name: name.to_owned() }
    }

    /// The name without quotes, as connector options take it.
    pub(crate) fn dotted(&self) -> String {
        if self.schema.is_empty() { self.name.clone() } else { format!("{}.{}", self.schema, self.name) }
    }
}

/// Quotes unusual names, so that different tables never have the same text.
impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |part: &str| {
            if part.contains(['.', '"', ' ']) {
                format!("\"{}\"", part.replace('"', "\"\""))
            } else {
                part.to_owned()
            }
        };
        f.write_str(&Self { schema: quoted(&self.schema), name: quoted(&self.name) }.dotted())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Column {
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) column_type: ColumnType,
}

pub(crate) fn find_column<'a>(columns: &'a [Column], name: &str) -> Option<&'a Column> {
    columns.iter().find(|column| column.name == name)
}

/// A type as a MySQL source declares it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OriginalType {
    /// The type, with the binary collation of its character set.
    pub(crate) declaration: String,
    /// The bytes that the server reserves for a character.
    pub(crate) char_bytes: u64,
    /// Whether the mapped type would show the values differently, so that a new column always has this one.
    pub(crate) is_preferred: bool,
}

/// A table in the source's catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SourceTable {
    pub(crate) id: TableId,
    pub(crate) columns: Vec<Column>,
    /// The primary key, or else a unique index without NULLs.
    pub(crate) key: Vec<String>,
    /// The types that a target can repeat, by column name, if the source and the target are MySQL.
    pub(crate) original_types: BTreeMap<String, OriginalType>,
    /// The types that `column-types` asks for, by column name.
    pub(crate) overridden_types: BTreeMap<String, ColumnType>,
    /// The columns that have values as soon as they are added: from a default, or because they are NOT NULL.
    pub(crate) prefilled_columns: Vec<String>,
    /// The generated columns that the change log lacks. They are not in `columns`.
    pub(crate) unlogged_columns: Vec<String>,
    /// Whether the change log has only the key of an old row.
    pub(crate) lacks_old_rows: bool,
    /// Why the table's changes cannot be captured, and the remedy.
    pub(crate) obstacle: Option<&'static str>,
}
