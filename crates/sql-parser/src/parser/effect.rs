//! Classifies each statement by what it can change. Roles, transaction modes and the audit log all depend on
//! this one classification.
//!
//! Invariant: the matches are exhaustive, so a new kind of statement does not compile until it is classified.

use super::ast::{DescribeObject, Drop, DropKind, ShowKind, Statement};

/// What a statement can read or change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Reads only names and types, or selects the current database.
    Names,
    /// Reads options and definitions, or changes the session's settings.
    Settings,
    /// Changes only objects of the session, and deletes no rows.
    Session,
    /// Creates a table without options, drops a table, or is DDL in the PostgreSQL dialect.
    TableDefinition,
    /// Changes other objects in a catalog.
    Catalog,
    /// Changes rows, files or jobs.
    Data,
}

impl Effect {
    /// Whether a read-only transaction rejects the statement.
    pub fn is_write(self) -> bool {
        match self {
            Self::Names | Self::Settings | Self::Session => false,
            Self::TableDefinition | Self::Catalog | Self::Data => true,
        }
    }

    /// Whether the statement needs the role `operate`.
    pub fn is_privileged(self) -> bool {
        self != Self::Names
    }

    /// Whether the audit log records the statement.
    pub fn is_audited(self) -> bool {
        !matches!(self, Self::Names | Self::Settings)
    }

    /// Classifies a statement. If its effect depends on the objects that it names, this is the strongest one.
    pub fn of(statement: &Statement) -> Self {
        match statement {
            Statement::Flush => Self::Session,
            Statement::PostgresDdl(_) => Self::TableDefinition,
            Statement::Show(show) => Self::of_show(show.kind),
            Statement::Drop(drop) => Self::of_drop(drop),
            Statement::Describe { object: DescribeObject::Connection, .. } => Self::Settings,
            Statement::Use(_) | Statement::Describe { .. } => Self::Names,
            Statement::Set(_) | Statement::Reset(_) => Self::Settings,

            // Planning a write creates its sink, which may access files and other systems.
            Statement::Explain { statement, .. } if matches!(**statement, Statement::Query(_)) => Self::Names,
            Statement::CreateView(create) if create.temporary => Self::Session,
            Statement::CreateConnection(create) if create.temporary => Self::Session,
            Statement::CreateTable(create) if create.temporary && create.as_query.is_none() => Self::Session,
            Statement::Explain { .. }
            | Statement::Analyze { .. }
            | Statement::CreateCatalog { .. }
            | Statement::UseCatalog(_)
            | Statement::CreateFunction(_)
            | Statement::AlterFunction(_)
            | Statement::CreateModel(_)
            | Statement::AddJar(_)
            | Statement::RemoveJar(_)
            | Statement::LoadModule { .. }
            | Statement::UnloadModule(_)
            | Statement::UseModules(_) => Self::Session,

            Statement::CreateTable(create)
                if create.connection.is_none()
                    && create
                        .options
                        .iter()
                        .all(|(key, _)| crate::parser::postgres::rules::is_rule_option(key)) =>
            {
                Self::TableDefinition
            }
            Statement::CreateTable(create) if create.as_query.is_some() => Self::Data,
            Statement::CreateTable(_)
            | Statement::CreateView(_)
            | Statement::CreateMaterializedTable(_)
            | Statement::CreateDatabase { .. }
            | Statement::AlterTable { .. }
            | Statement::AlterView { .. }
            | Statement::AlterMaterializedTable { .. }
            | Statement::AlterDatabase { .. }
            | Statement::CreateConnection(_)
            | Statement::AlterConnection { .. }
            | Statement::AlterCatalog { .. } => Self::Catalog,

            // A query as a statement submits a job, and in the PostgreSQL dialect it may hold a write.
            Statement::Query(_)
            | Statement::Execute(_)
            | Statement::Insert(_)
            | Statement::Update { .. }
            | Statement::Delete { .. }
            | Statement::Truncate(_)
            | Statement::StatementSet(_)
            | Statement::BeginStatementSet
            | Statement::EndStatementSet
            | Statement::Call(_)
            | Statement::CompilePlan { .. }
            | Statement::ExecutePlan(_)
            | Statement::StopJob { .. } => Self::Data,
        }
    }

    fn of_drop(drop: &Drop) -> Self {
        match drop.kind {
            DropKind::View | DropKind::Connection if drop.temporary => Self::Session,
            DropKind::Function | DropKind::Model => Self::Session,
            DropKind::Table => Self::TableDefinition,
            DropKind::View
            | DropKind::MaterializedTable
            | DropKind::Database
            | DropKind::Catalog
            | DropKind::Connection => Self::Catalog,
        }
    }

    fn of_show(kind: ShowKind) -> Self {
        match kind {
            ShowKind::Catalogs
            | ShowKind::CurrentCatalog
            | ShowKind::Databases
            | ShowKind::CurrentDatabase
            | ShowKind::Tables
            | ShowKind::MaterializedTables
            | ShowKind::Views
            | ShowKind::Functions
            | ShowKind::Jobs
            | ShowKind::Columns => Self::Names,
            ShowKind::UserFunctions
            | ShowKind::Procedures
            | ShowKind::Models
            | ShowKind::Modules
            | ShowKind::FullModules
            | ShowKind::Jars
            | ShowKind::Partitions
            | ShowKind::CreateTable
            | ShowKind::CreateView
            | ShowKind::CreateCatalog
            | ShowKind::CreateMaterializedTable
            | ShowKind::Grants
            | ShowKind::Connections
            | ShowKind::CreateConnection
            | ShowKind::CreateModel => Self::Settings,
        }
    }
}
