//! The AST of Flink SQL statements. Queries and expressions use `sqlparser`'s types, with spans; all other
//! nodes are defined here.
//!
//! Invariant: the text of a statement (`Display`) parses to an equal statement. Equality ignores spans.

use std::ops::Range;

use sqlparser::ast::{Expr, Ident, ObjectName, Query};
use sqlparser::tokenizer::Span;
use streamkeeper_types::schema::DataType;

/// An AST node with its location in the script.
#[derive(Debug, Clone, PartialEq)]
pub struct Spanned<T> {
    /// The node.
    pub node: T,
    /// The byte range of the statement in the script.
    pub span: Range<usize>,
    /// Line of the first token, from 1.
    pub line: u64,
    /// Column of the first token in characters, from 1.
    pub column: u64,
}

/// A data type as written; equality ignores the span.
#[derive(Debug, Clone)]
pub struct TypeName {
    /// The parsed type.
    pub data_type: DataType,
    /// The source location.
    pub span: Span,
}

impl PartialEq for TypeName {
    fn eq(&self, other: &Self) -> bool {
        self.data_type == other.data_type
    }
}

/// The key-value pairs of a `WITH (…)` clause, in source order.
pub type Options = Vec<(String, String)>;

/// A statement of Flink SQL.
#[derive(Debug, Clone, PartialEq)]
pub enum Statement {
    /// `SELECT …`, `WITH …`, `VALUES …`.
    Query(Box<Query>),
    /// `INSERT INTO | OVERWRITE …`.
    Insert(Box<Insert>),
    /// `EXECUTE STATEMENT SET BEGIN …; END` and `BEGIN STATEMENT SET; …; END`.
    StatementSet(Vec<Insert>),
    /// `BEGIN STATEMENT SET` whose `END` is not in the same script.
    BeginStatementSet,
    /// `END` on its own, which closes a statement set that an earlier script began.
    EndStatementSet,
    /// `EXECUTE <query or insert>`.
    Execute(Box<Statement>),
    /// `EXPLAIN [details | PLAN FOR] …`.
    Explain { details: Vec<ExplainDetail>, statement: Box<Statement> },
    /// `CREATE TABLE`.
    CreateTable(Box<CreateTable>),
    /// `CREATE VIEW`.
    CreateView(Box<CreateView>),
    /// `CREATE MATERIALIZED TABLE`.
    CreateMaterializedTable(Box<CreateMaterializedTable>),
    /// `CREATE CATALOG`.
    CreateCatalog {
        if_not_exists: bool,
        name: Ident,
        comment: Option<String>,
        connection: Option<ObjectName>,
        options: Options,
    },
    /// `CREATE CONNECTION`.
    CreateConnection(Box<CreateConnection>),
    /// `CREATE DATABASE`.
    CreateDatabase { if_not_exists: bool, name: ObjectName, comment: Option<String>, options: Options },
    /// `CREATE FUNCTION`.
    CreateFunction(Box<CreateFunction>),
    /// `CREATE MODEL`.
    CreateModel(Box<CreateModel>),
    /// `DROP …`.
    Drop(Drop),
    /// `ALTER TABLE`.
    AlterTable { if_exists: bool, name: ObjectName, operation: Box<AlterTable> },
    /// `ALTER VIEW … RENAME TO | AS`.
    AlterView { name: ObjectName, operation: AlterView },
    /// `ALTER DATABASE … SET`.
    AlterDatabase { name: ObjectName, options: Options },
    /// `ALTER CATALOG … SET | RESET | COMMENT`.
    AlterCatalog { name: Ident, operation: AlterCatalog },
    /// `ALTER CONNECTION … SET | RESET | RENAME TO`.
    AlterConnection { if_exists: bool, name: ObjectName, operation: AlterConnection },
    /// `ALTER FUNCTION … AS`.
    AlterFunction(Box<CreateFunction>),
    /// `ALTER MATERIALIZED TABLE`.
    AlterMaterializedTable { name: ObjectName, operation: AlterMaterializedTable },
    /// `SET 'key' = 'value'`, or `SET` without arguments, which lists all settings.
    Set(Option<(String, String)>),
    /// `RESET 'key'`, or `RESET` without a key, which resets all settings.
    Reset(Option<String>),
    /// `USE CATALOG c`.
    UseCatalog(Ident),
    /// `USE [catalog.]database`.
    Use(ObjectName),
    /// `USE MODULES a, b`.
    UseModules(Vec<Ident>),
    /// `SHOW …`.
    Show(Show),
    /// `DESCRIBE | DESC [CATALOG | DATABASE | JOB | FUNCTION | MODEL | CONNECTION] [EXTENDED] name`.
    Describe { object: DescribeObject, extended: bool, name: ObjectName },
    /// `ADD JAR`.
    AddJar(String),
    /// `REMOVE JAR`.
    RemoveJar(String),
    /// `LOAD MODULE`.
    LoadModule { name: Ident, options: Options },
    /// `UNLOAD MODULE`.
    UnloadModule(Ident),
    /// `ANALYZE TABLE … COMPUTE STATISTICS`.
    Analyze { table: ObjectName, partition: Vec<PartitionValue>, columns: AnalyzeColumns },
    /// `TRUNCATE TABLE`.
    Truncate(ObjectName),
    /// `DELETE FROM`.
    Delete { table: ObjectName, selection: Option<Expr> },
    /// `UPDATE … SET`.
    Update { table: ObjectName, assignments: Vec<(Ident, Expr)>, selection: Option<Expr> },
    /// `CALL procedure(…)`.
    Call(Expr),
    /// `FLUSH`.
    Flush,
    /// DDL in the PostgreSQL dialect.
    PostgresDdl(Box<super::PostgresDdl>),
    /// `COMPILE [AND EXECUTE] PLAN 'file' [IF NOT EXISTS] FOR …`.
    CompilePlan { execute: bool, path: String, if_not_exists: bool, statement: Box<Statement> },
    /// `EXECUTE PLAN 'file'`.
    ExecutePlan(String),
    /// `STOP JOB 'id' [WITH SAVEPOINT] [WITH DRAIN]`.
    StopJob { id: String, savepoint: bool, drain: bool },
}

/// `CREATE TABLE`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct CreateTable {
    /// `CREATE OR REPLACE TABLE … AS`.
    pub or_replace: bool,
    /// `TEMPORARY`.
    pub temporary: bool,
    /// `IF NOT EXISTS`.
    pub if_not_exists: bool,
    /// The table's name.
    pub name: Name,
    /// The table's columns, in order.
    pub columns: Vec<ColumnDef>,
    /// `WATERMARK FOR`.
    pub watermark: Option<Watermark>,
    /// `PRIMARY KEY`, of the table or of a column.
    pub primary_key: Option<PrimaryKey>,
    /// `COMMENT`.
    pub comment: Option<String>,
    /// `DISTRIBUTED BY | INTO`.
    pub distributed_by: Option<Distribution>,
    /// `PARTITIONED BY`.
    pub partitioned_by: Vec<Ident>,
    /// `USING CONNECTION`.
    pub connection: Option<ObjectName>,
    /// `WITH`.
    pub options: Options,
    /// `LIKE`.
    pub like: Option<TableLike>,
    /// `AS SELECT …`.
    pub as_query: Option<Box<Query>>,
    /// For `CREATE TABLE t (b, a) AS SELECT …`, the names of the query's columns in the table's column order.
    /// Used instead of `columns`.
    pub order: Vec<Ident>,
}

/// A table name. It wraps `sqlparser`'s `ObjectName` to implement `Default`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name(pub ObjectName);

impl Default for Name {
    fn default() -> Self {
        Self(ObjectName(Vec::new()))
    }
}

impl std::ops::Deref for Name {
    type Target = ObjectName;
    fn deref(&self) -> &ObjectName {
        &self.0
    }
}

/// A column of `CREATE TABLE`.
#[derive(Debug, Clone, PartialEq)]
pub struct ColumnDef {
    /// The column's name.
    pub name: Ident,
    /// Whether the column is physical, computed or metadata.
    pub kind: ColumnKind,
    /// `COMMENT`.
    pub comment: Option<String>,
}

/// The kind of a column: physical, computed or metadata.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "a table has few columns")]
pub enum ColumnKind {
    /// A field of the record that the connector reads or writes.
    Physical(TypeName),
    /// `name AS expression`.
    Computed(Expr),
    /// `name type METADATA [FROM 'key'] [VIRTUAL]`.
    Metadata {
        /// The declared type.
        data_type: TypeName,
        /// The connector's metadata key, if it differs from the column's name.
        key: Option<String>,
        /// Whether the column is read-only, so that INSERT omits it.
        is_virtual: bool,
    },
}

/// `WATERMARK FOR column AS expression`.
#[derive(Debug, Clone, PartialEq)]
pub struct Watermark {
    /// The path of the rowtime column. A path with several parts names a field of a ROW column.
    pub column: Vec<Ident>,
    /// The watermark strategy.
    pub expr: Expr,
}

/// `[CONSTRAINT name] PRIMARY KEY (columns) [NOT] ENFORCED`.
#[derive(Debug, Clone, PartialEq)]
pub struct PrimaryKey {
    /// The constraint's name.
    pub name: Option<Ident>,
    /// The key columns.
    pub columns: Vec<Ident>,
    /// False only for `NOT ENFORCED`, the only form that Flink accepts.
    pub enforced: bool,
}

/// `DISTRIBUTED [BY [HASH | RANGE] (columns)] [INTO n BUCKETS]`.
#[derive(Debug, Clone, PartialEq)]
pub struct Distribution {
    /// `HASH` or `RANGE`.
    pub algorithm: Option<String>,
    /// The bucket keys.
    pub columns: Vec<Ident>,
    /// The number of buckets.
    pub buckets: Option<u64>,
}

/// `LIKE table (…)`.
#[derive(Debug, Clone, PartialEq)]
pub struct TableLike {
    /// The table whose definition is inherited.
    pub table: ObjectName,
    /// The features to inherit or exclude, in declaration order.
    pub options: Vec<(LikeStrategy, LikeFeature)>,
}

/// How `LIKE` merges one feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LikeStrategy {
    Including,
    Excluding,
    Overwriting,
}

/// A part of a table definition that `LIKE` can inherit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LikeFeature {
    All,
    Constraints,
    Distribution,
    Generated,
    Metadata,
    Options,
    Partitions,
    Watermarks,
}

/// `CREATE VIEW`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateView {
    pub or_replace: bool,
    pub temporary: bool,
    pub if_not_exists: bool,
    pub name: ObjectName,
    pub columns: Vec<Ident>,
    pub comment: Option<String>,
    pub query: Box<Query>,
}

/// `CREATE MATERIALIZED TABLE`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateMaterializedTable {
    pub or_alter: bool,
    pub table: CreateTable,
    pub freshness: Option<Expr>,
    /// `CONTINUOUS` or `FULL`.
    pub refresh_mode: Option<String>,
}

/// `CREATE FUNCTION` and `ALTER FUNCTION`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateFunction {
    pub temporary: bool,
    pub system: bool,
    /// `IF NOT EXISTS` for CREATE, or `IF EXISTS` for ALTER.
    pub if_condition: bool,
    pub name: ObjectName,
    pub class_name: String,
    pub language: Option<String>,
    pub jars: Vec<String>,
    pub options: Options,
}

/// `CREATE MODEL`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateModel {
    pub temporary: bool,
    pub if_not_exists: bool,
    pub name: ObjectName,
    pub input: Vec<ColumnDef>,
    pub output: Vec<ColumnDef>,
    pub comment: Option<String>,
    pub options: Options,
}

/// `CREATE CONNECTION`.
#[derive(Debug, Clone, PartialEq)]
pub struct CreateConnection {
    pub temporary: bool,
    pub if_not_exists: bool,
    pub name: ObjectName,
    pub comment: Option<String>,
    pub options: Options,
}

/// An action of `ALTER CONNECTION`.
#[derive(Debug, Clone, PartialEq)]
pub enum AlterConnection {
    Set(Options),
    Reset(Vec<String>),
    RenameTo(ObjectName),
}

/// The kind of object that `DROP` removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropKind {
    Catalog,
    Database,
    Table,
    View,
    Function,
    Model,
    MaterializedTable,
    Connection,
}

/// `DROP …`.
#[derive(Debug, Clone, PartialEq)]
pub struct Drop {
    pub kind: DropKind,
    pub temporary: bool,
    /// `TEMPORARY SYSTEM FUNCTION`.
    pub system: bool,
    pub if_exists: bool,
    pub name: ObjectName,
    /// `CASCADE`: also drop a database's contents, or the objects that depend on a table or view.
    pub cascade: bool,
}

/// An action of `ALTER TABLE`.
#[derive(Debug, Clone, PartialEq)]
pub enum AlterTable {
    RenameTo(ObjectName),
    RenameColumn { from: Ident, to: Ident },
    Set(Options),
    Reset(Vec<String>),
    Add(TableElements),
    Modify(TableElements),
    DropColumns(Vec<Ident>),
    DropPrimaryKey,
    DropConstraint(Ident),
    DropWatermark,
    DropDistribution,
    AddPartition { if_not_exists: bool, partition: Vec<PartitionValue>, options: Options },
    DropPartition { if_exists: bool, partition: Vec<PartitionValue> },
}

/// The elements listed in `ALTER TABLE ADD | MODIFY (…)`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct TableElements {
    pub columns: Vec<(ColumnDef, Option<ColumnPosition>)>,
    pub watermark: Option<Watermark>,
    pub primary_key: Option<PrimaryKey>,
    pub distribution: Option<Distribution>,
}

/// The position of an added column.
#[derive(Debug, Clone, PartialEq)]
pub enum ColumnPosition {
    /// `FIRST`.
    First,
    /// `AFTER column`.
    After(Ident),
}

/// An action of `ALTER VIEW`.
#[derive(Debug, Clone, PartialEq)]
pub enum AlterView {
    RenameTo(ObjectName),
    As(Box<Query>),
}

/// An action of `ALTER CATALOG`.
#[derive(Debug, Clone, PartialEq)]
pub enum AlterCatalog {
    Set(Options),
    Reset(Vec<String>),
    Comment(String),
}

/// An action of `ALTER MATERIALIZED TABLE`.
#[derive(Debug, Clone, PartialEq)]
pub enum AlterMaterializedTable {
    Suspend,
    Resume(Options),
    Refresh(Vec<PartitionValue>),
    As(Box<Query>),
}

/// The kind of object that `DESCRIBE` applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DescribeObject {
    Table,
    Catalog,
    Database,
    Job,
    Function,
    Model,
    Connection,
}

/// `SHOW …`.
#[derive(Debug, Clone, PartialEq)]
pub struct Show {
    /// The kind of objects or definition to show.
    pub kind: ShowKind,
    /// `FROM | IN name`, or the name of the object (`SHOW CREATE TABLE name`).
    pub name: Option<ObjectName>,
    /// `[NOT] LIKE | ILIKE 'pattern'`.
    pub like: Option<ShowLike>,
    /// `PARTITION (…)` of `SHOW PARTITIONS`.
    pub partition: Vec<PartitionValue>,
}

/// `[NOT] LIKE | ILIKE 'pattern'`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShowLike {
    /// `NOT`.
    pub negated: bool,
    /// `ILIKE`.
    pub ignore_case: bool,
    /// The pattern, with `%` and `_`.
    pub pattern: String,
}

/// The variants of the `SHOW` statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShowKind {
    Catalogs,
    CurrentCatalog,
    Databases,
    CurrentDatabase,
    Tables,
    MaterializedTables,
    Views,
    Functions,
    UserFunctions,
    Procedures,
    Models,
    Modules,
    FullModules,
    Jars,
    Jobs,
    Columns,
    Partitions,
    CreateTable,
    CreateView,
    CreateCatalog,
    CreateMaterializedTable,
    CreateModel,
    Connections,
    CreateConnection,
    Grants,
}

/// An option of `EXPLAIN` that adds details to the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExplainDetail {
    /// Runs the query. This is an extension of Flink SQL.
    Analyze,
    EstimatedCost,
    ChangelogMode,
    JsonExecutionPlan,
    PlanAdvice,
}

/// The columns of `ANALYZE TABLE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnalyzeColumns {
    /// Row counts only.
    None,
    /// `FOR ALL COLUMNS`.
    All,
    /// `FOR COLUMNS a, b`.
    Some(Vec<Ident>),
}

/// `column [= literal]` of a `PARTITION (…)` clause.
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionValue {
    /// The partition column.
    pub column: Ident,
    /// The partition value, or `None` where Flink accepts a bare column.
    pub value: Option<Expr>,
}

/// `INSERT`.
#[derive(Debug, Clone, PartialEq)]
pub struct Insert {
    /// `OVERWRITE` instead of `INTO`.
    pub overwrite: bool,
    /// The name of the target table.
    pub table: ObjectName,
    /// The hints in `/*+ OPTIONS(…) */`, each as a function call expression.
    pub hints: Vec<Expr>,
    /// `PARTITION (…)`.
    pub partition: Vec<PartitionValue>,
    /// The target columns. An empty list means all columns.
    pub columns: Vec<Ident>,
    /// The query that produces the rows.
    pub source: Box<Query>,
    /// `ON CONFLICT DO …`.
    pub on_conflict: Option<OnConflict>,
}

/// How a sink handles multiple rows with the same primary key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// The last row wins.
    Deduplicate,
    /// The job fails.
    Error,
    /// The first row wins.
    Nothing,
}
