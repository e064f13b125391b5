//! Classifies statements by their effect on stored rows, which decides when a script may run them.

use sqlparser::ast::{ObjectName, ObjectNamePart};
use sqlparser::tokenizer::{Location, Span};
use streamkeeper_diagnostics::CodedError;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Ddl, DropKind, Spanned, Statement};
use streamkeeper_sql_planner::catalog::{CatalogObject, ObjectPath};

use super::{Session, tables};

/// What a statement can do to the existing rows of a table, in ascending order of harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowEffect {
    /// It updates or deletes rows.
    Changes,
    /// It changes the table's columns or name.
    Alters,
    /// It drops or replaces the table.
    Drops,
}

/// The tables that a job reads or writes.
#[derive(Debug, Clone, Default)]
pub struct UsedTables {
    /// The tables whose rows depend on their definition, such as plain tables.
    row_owners: Vec<ObjectPath>,
    all: Vec<ObjectPath>,
}

impl UsedTables {
    /// The effect of a statement on the rows of these tables, if it may have one.
    pub fn effect_of(&self, statement: &Statement) -> Option<RowEffect> {
        let is_owner = |name: &ObjectName| self.row_owners.iter().any(|path| may_name(name, path));
        let is_used = |name: &ObjectName| self.all.iter().any(|path| may_name(name, path));
        let has_owners = !self.row_owners.is_empty();

        match statement {
            Statement::Execute(statement) => self.effect_of(statement),
            Statement::Delete { table, .. }
            | Statement::Update { table, .. }
            | Statement::Truncate(table) => is_used(table).then_some(RowEffect::Changes),
            Statement::Insert(insert) if insert.overwrite => {
                is_used(&insert.table).then_some(RowEffect::Changes)
            }
            // Procedures, and the writes of the PostgreSQL dialect.
            Statement::Call(_) => has_owners.then_some(RowEffect::Changes),
            Statement::AlterTable { name, .. } => is_owner(name).then_some(RowEffect::Alters),
            Statement::CreateTable(create) if create.or_replace => {
                is_owner(&create.name).then_some(RowEffect::Drops)
            }
            Statement::Drop(drop) => {
                let is_table = matches!(drop.kind, DropKind::Table | DropKind::MaterializedTable);
                (drop.cascade && has_owners || is_table && is_owner(&drop.name)).then_some(RowEffect::Drops)
            }
            Statement::PostgresDdl(statement) => match &statement.ddl {
                Ddl::Alter(alter) => is_owner(&alter.name).then_some(RowEffect::Alters),
                Ddl::Drop(drop) => {
                    let may_cascade = drop.behavior.is_some() && has_owners;
                    (may_cascade || drop.names.iter().any(is_owner)).then_some(RowEffect::Drops)
                }
                _ => None,
            },
            _ => None,
        }
    }
}

/// Whether `name` can refer to `path`, in some current database and dialect.
fn may_name(name: &ObjectName, path: &ObjectPath) -> bool {
    let matches = |part: &ObjectNamePart, text: &str| {
        part.as_ident().is_none_or(|ident| ident.value.eq_ignore_ascii_case(text))
    };
    match name.0.as_slice() {
        [] => false,
        [object] => matches(object, &path.object),
        [.., database, object] => {
            matches(object, &path.object)
                && (matches(database, &path.database) || matches(database, "public"))
        }
    }
}

/// An error that points to the start of a statement, which a script may not run.
pub fn error_at(statement: &Spanned<Statement>, error: CodedError) -> SqlError {
    let start = Location::new(statement.line, statement.column);
    let end = Location::new(statement.line, statement.column + 1);
    SqlError::catalog(error).at(Span::new(start, end))
}

impl Session {
    /// The tables that the last statement uses.
    pub fn used_tables(&self) -> UsedTables {
        let all = self.lookups.lock().object_paths.clone();
        UsedTables { row_owners: all.iter().filter(|path| self.owns_rows(path)).cloned().collect(), all }
    }

    /// Whether a statement changes at most the session and definitions, so that no existing row depends on when
    /// its catalog changes are stored.
    pub fn only_defines(&self, statement: &Statement) -> bool {
        let is_definition =
            |name: &ObjectName| self.catalog.path(name).is_ok_and(|path| !self.owns_rows(&path));
        match statement {
            Statement::CreateTable(create) => create.as_query.is_none() && !create.or_replace,
            Statement::AlterTable { name, .. } => is_definition(name),
            Statement::Drop(drop) => {
                matches!(drop.kind, DropKind::Table | DropKind::View)
                    && !drop.cascade
                    && is_definition(&drop.name)
            }
            Statement::Insert(_) => self.open_statement_set.is_some(),
            Statement::CreateMaterializedTable(_)
            | Statement::CreateView(_)
            | Statement::CreateDatabase { .. }
            | Statement::CreateConnection(_)
            | Statement::AlterConnection { .. }
            | Statement::CreateFunction(_)
            | Statement::AlterView { .. }
            | Statement::AddJar(_)
            | Statement::Set(_)
            | Statement::Reset(_)
            | Statement::Use(_) => true,
            _ => false,
        }
    }

    /// The indexes of the statements that will start a job that writes to sinks, as far as their text and the
    /// current catalog show. Writes to plain tables are not jobs.
    pub fn job_statements(&self, statements: &[Spanned<Statement>]) -> Vec<usize> {
        let mut indexes = Vec::new();
        let mut plain_tables = Vec::new();
        let mut is_in_statement_set = false;
        for (index, Spanned { node, .. }) in statements.iter().enumerate() {
            let statement = match node {
                Statement::Execute(statement) => statement,
                statement => statement,
            };
            let starts_job = match statement {
                Statement::BeginStatementSet | Statement::EndStatementSet => {
                    is_in_statement_set = matches!(statement, Statement::BeginStatementSet);
                    !is_in_statement_set
                }
                Statement::Insert(insert) => {
                    let is_write =
                        plain_tables.contains(&&insert.table) || self.writes_plain_table(statement);
                    !is_in_statement_set && !is_write
                }
                Statement::CreateTable(create) if create.options.is_empty() && create.like.is_none() => {
                    plain_tables.push(&create.name.0);
                    false
                }
                Statement::CreateTable(create) => create.as_query.is_some(),
                Statement::StatementSet(_) | Statement::ExecutePlan(_) => true,
                Statement::CompilePlan { execute, .. } => *execute,
                _ => false,
            };
            if starts_job {
                indexes.push(index);
            }
        }
        indexes
    }

    /// Whether dropping the object deletes rows. A mere definition, such as that of a Kafka table, owns none.
    fn owns_rows(&self, path: &ObjectPath) -> bool {
        if self.catalog.is_external(&path.catalog) {
            return true;
        }
        match self.catalog.object(path) {
            Some(object @ CatalogObject::Table(table)) => {
                table.is_plain() || tables::is_declared_plain(object) || table.materialized.is_some()
            }
            Some(CatalogObject::View(_) | CatalogObject::Connection(_)) => false,
            // A definition that cannot be parsed may be that of a plain table.
            None => self.catalog.read(path).is_some(),
        }
    }
}
