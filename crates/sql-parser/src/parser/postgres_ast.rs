//! The syntax tree of PostgreSQL's DDL statements. `postgres/ddl.rs` parses them.

use sqlparser::ast::{Ident, ObjectName};
use sqlparser::tokenizer::Span;
use streamkeeper_types::schema::TypeKind;

use super::ast::{AlterTable, CreateTable, DropKind, Statement};

/// A [`Ddl`] statement with its source.
#[derive(Debug, Clone)]
pub struct PostgresDdl {
    pub ddl: Ddl,
    /// The statement in the PostgreSQL dialect.
    pub text: String,
    /// The location of the whole statement. The spans within `ddl` do not refer to the user's script.
    pub span: Span,
}

/// Ignores the location, as the other nodes of the syntax tree do.
impl PartialEq for PostgresDdl {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

/// A DDL statement in the PostgreSQL dialect. A schema has the kind [`DropKind::Database`].
#[derive(Debug, Clone, PartialEq)]
pub enum Ddl {
    CreateSchema {
        if_not_exists: bool,
        name: Ident,
    },
    CreateIndex(CreateIndex),
    DropIndexes {
        if_exists: bool,
        names: Vec<ObjectName>,
    },
    Drop(DropObjects),
    Alter(AlterRelation),
    /// `COMMENT ON`. A column's relation may have any kind.
    Comment {
        kind: DropKind,
        name: ObjectName,
        column: Option<Ident>,
        comment: Option<String>,
    },
    Grants(GrantChange),
}

/// `GRANT` or `REVOKE`.
#[derive(Debug, Clone, PartialEq)]
pub struct GrantChange {
    pub action: GrantAction,
    pub target: GrantTarget,
    pub names: Vec<ObjectName>,
    pub users: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantAction {
    Grant,
    /// `GRANT USAGE ON SCHEMA`, which PostgreSQL requires beside a grant on a table.
    GrantUsage,
    Revoke,
}

/// What the names of a [`GrantChange`] stand for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantTarget {
    Relations,
    /// Schemas, with their present and future relations.
    Schemas,
    /// `ALL TABLES IN SCHEMA`.
    ExistingRelationsInSchemas,
}

/// `DROP` of one or more tables, views, materialized views or schemas.
#[derive(Debug, Clone, PartialEq)]
pub struct DropObjects {
    pub kind: DropKind,
    pub if_exists: bool,
    pub names: Vec<ObjectName>,
    pub behavior: Option<DropBehavior>,
}

/// Whether a drop includes the dependent objects, or fails if there are any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropBehavior {
    Cascade,
    Restrict,
}

/// `ALTER TABLE`, `ALTER VIEW` or `ALTER MATERIALIZED VIEW`.
#[derive(Debug, Clone, PartialEq)]
pub struct AlterRelation {
    pub kind: DropKind,
    pub if_exists: bool,
    pub name: ObjectName,
    pub change: RelationChange,
    /// The statement as Flink SQL, if it is valid in both dialects. A table with a connector uses this meaning.
    pub as_flink: Option<Box<Statement>>,
}

/// What an `ALTER` statement changes.
#[derive(Debug, Clone, PartialEq)]
pub enum RelationChange {
    RenameTo(Ident),
    SetSchema(Ident),
    Actions(Vec<TableAction>),
}

/// An action of `ALTER TABLE`.
#[derive(Debug, Clone, PartialEq)]
pub enum TableAction {
    /// Adds a column or a constraint, which is the only element of `element`. Without `is_named`, the names of
    /// its constraints are generated.
    Add {
        if_not_exists: bool,
        is_named: bool,
        element: Box<CreateTable>,
    },
    DropColumn {
        if_exists: bool,
        column: Ident,
        cascade: bool,
    },
    DropConstraint {
        if_exists: bool,
        name: Ident,
    },
    AlterColumn {
        column: Ident,
        change: ColumnChange,
    },
    /// Sets or removes the table's comment.
    Comment(Option<String>),
    /// An action in Flink's grammar that neither drops nor renames a column.
    Flink(Box<AlterTable>),
}

/// A change of an existing column. Expressions are in the PostgreSQL dialect.
#[derive(Debug, Clone, PartialEq)]
pub enum ColumnChange {
    Rename(Ident),
    Default(Option<String>),
    Nullable(bool),
    Type { kind: TypeKind, using: Option<String> },
    Comment(Option<String>),
}

/// `CREATE [UNIQUE] INDEX`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateIndex {
    pub if_not_exists: bool,
    pub name: Option<Ident>,
    pub table: ObjectName,
    pub index: Index,
    /// Whether the statement has a `WHERE` clause. An index of all rows serves the same queries.
    pub is_partial: bool,
}

/// An index of columns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Index {
    pub columns: Vec<String>,
    pub is_unique: bool,
}
