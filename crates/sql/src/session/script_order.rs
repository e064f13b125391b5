//! Rejects the scripts that lose rows if they are planned as a whole, as `streamkeeper run` and the web editor do.
//!
//! These clients change the catalog before they run the script's first job, write or query, and do not wait for
//! a job before the next statement. Only statements that are known to be harmless may therefore follow one.

use sqlparser::ast::ObjectName;
use sqlparser::tokenizer::{Location, Span};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Ddl, DropKind, Spanned, Statement};
use streamkeeper_sql_planner::catalog::CatalogObject;

use super::{PlannedJob, Result, Session, tables};

/// The statements of a script that have been planned, but have not run yet.
#[derive(Debug, Default)]
pub struct ScriptOrder {
    /// The line of the first job, write or query.
    first_line: Option<u64>,
    /// The line of the first job. The client waits for writes and queries, but not for jobs.
    first_job_line: Option<u64>,
    /// The line of the first new materialized table. It reads its inputs after all of the script's DDL.
    first_materialized_line: Option<u64>,
    /// Whether the script may use an external catalog, where dropping any table deletes its rows.
    has_external_catalog: bool,
}

impl ScriptOrder {
    /// Starts checking a script. Planning changes external catalogs at once, so a script that may use one is
    /// checked here as a whole.
    ///
    /// # Errors
    /// If such a script has a statement that would overtake an earlier one.
    pub fn start(statements: &[Spanned<Statement>], session: &Session) -> Result<Self> {
        let catalog = &session.catalog;
        let has_external_catalog = catalog.catalogs().into_iter().any(|name| catalog.is_external(name))
            || statements.iter().any(|statement| matches!(statement.node, Statement::CreateCatalog { .. }));
        let order = Self { has_external_catalog, ..Self::default() };

        if has_external_catalog
            && let Some(first) = statements.iter().position(|statement| is_deferred(&statement.node))
        {
            let mut preview = Self { first_line: Some(statements[first].line), ..order };
            for statement in &statements[first + 1..] {
                preview.check(statement, session)?;
            }
        }
        Ok(order)
    }

    /// Checks a statement before the session executes it.
    ///
    /// # Errors
    /// If the statement could take effect before an earlier one that depends on it.
    pub fn check(&mut self, statement: &Spanned<Statement>, session: &Session) -> Result<()> {
        let overtaken_line = match self.effect(&statement.node, session) {
            Effect::Harmless => None,
            Effect::RemovesRowsInOrder => self.first_job_line,
            Effect::Destructive
                if matches!(statement.node, Statement::Drop(_) | Statement::PostgresDdl(_)) =>
            {
                self.first_line.or(self.first_materialized_line)
            }
            Effect::Destructive => self.first_line,
        };
        let Some(line) = overtaken_line else {
            if matches!(statement.node, Statement::CreateMaterializedTable(_)) {
                self.first_materialized_line.get_or_insert(statement.line);
            }
            return Ok(());
        };

        let start = Location::new(statement.line, statement.column);
        let end = Location::new(statement.line, statement.column + 1);
        let message = format!(
            "this statement could take effect before the one on line {line} has finished, and lose rows: run it \
             in a separate script afterwards, or run this script with `streamkeeper sql -m HOST:PORT`"
        );
        Err(SqlError::validation(message, Span::new(start, end)))
    }

    /// Records that the statement on `line` was planned as `job`.
    pub fn record(&mut self, line: u64, job: &PlannedJob) {
        self.first_line.get_or_insert(line);
        if job.write().is_none() && job.query.is_none() {
            self.first_job_line.get_or_insert(line);
        }
    }

    fn effect(&self, statement: &Statement, session: &Session) -> Effect {
        let is_harmless = match statement {
            Statement::Execute(statement) => return self.effect(statement, session),
            Statement::Delete { .. } | Statement::Update { .. } => return Effect::RemovesRowsInOrder,
            Statement::Truncate(_) if session.writes_plain_table(statement) => {
                return Effect::RemovesRowsInOrder;
            }
            Statement::Insert(insert) if insert.overwrite && session.writes_plain_table(statement) => {
                return Effect::RemovesRowsInOrder;
            }

            Statement::CreateTable(create) => !create.or_replace || self.holds_no_rows(&create.name, session),
            Statement::CreateMaterializedTable(create) => {
                !create.or_alter || self.holds_no_rows(&create.table.name, session)
            }
            Statement::AlterTable { name, .. } => self.holds_no_rows(name, session),
            Statement::PostgresDdl(statement) => {
                matches!(statement.ddl, Ddl::CreateSchema { .. } | Ddl::CreateIndex(_) | Ddl::Comment { .. })
            }
            Statement::Drop(drop) if drop.cascade => false,
            Statement::Drop(drop) => match drop.kind {
                DropKind::Table => drop.temporary || self.holds_no_rows(&drop.name, session),
                DropKind::MaterializedTable => false,
                DropKind::Catalog | DropKind::Database | DropKind::View => true,
                DropKind::Function | DropKind::Model => true,
            },

            // A planned job carries the definitions and settings that it needs.
            Statement::Query(_)
            | Statement::Insert(_)
            | Statement::StatementSet(_)
            | Statement::BeginStatementSet
            | Statement::EndStatementSet
            | Statement::CompilePlan { .. }
            | Statement::ExecutePlan(_)
            | Statement::Explain { .. }
            | Statement::Show(_)
            | Statement::Describe { .. }
            | Statement::Analyze { .. }
            | Statement::Set(_)
            | Statement::Reset(_)
            | Statement::Use(_)
            | Statement::UseCatalog(_)
            | Statement::UseModules(_)
            | Statement::LoadModule { .. }
            | Statement::UnloadModule(_)
            | Statement::AddJar(_)
            | Statement::RemoveJar(_)
            | Statement::CreateCatalog { .. }
            | Statement::CreateDatabase { .. }
            | Statement::CreateView(_)
            | Statement::CreateFunction(_)
            | Statement::CreateModel(_)
            | Statement::AlterCatalog { .. }
            | Statement::AlterDatabase { .. }
            | Statement::AlterView { .. }
            | Statement::AlterFunction(_)
            | Statement::Flush => true,
            _ => false,
        };
        if is_harmless { Effect::Harmless } else { Effect::Destructive }
    }

    /// Whether `name` is at most a definition, such as that of a Kafka table, which owns no rows.
    fn holds_no_rows(&self, name: &ObjectName, session: &Session) -> bool {
        if self.has_external_catalog {
            return false;
        }
        let Ok(path) = session.catalog.path(name) else { return false };
        match session.catalog.object(&path) {
            Some(object @ CatalogObject::Table(table)) => {
                !table.is_plain() && !tables::is_declared_plain(object) && table.materialized.is_none()
            }
            Some(CatalogObject::View(_)) => true,
            // A definition that cannot be parsed may be that of a plain table.
            None => session.catalog.read(&path).is_none(),
        }
    }
}

/// What a statement can do to the rows that an earlier statement reads or writes.
enum Effect {
    Harmless,
    /// A write that changes or deletes rows of a plain table. It runs after the earlier writes and queries.
    RemovesRowsInOrder,
    /// It may delete or change stored rows before any earlier statement has run.
    Destructive,
}

/// Whether planning a statement may leave work to be run afterwards.
fn is_deferred(statement: &Statement) -> bool {
    match statement {
        Statement::Query(_)
        | Statement::Insert(_)
        | Statement::StatementSet(_)
        | Statement::Delete { .. }
        | Statement::Update { .. }
        | Statement::Execute(_)
        | Statement::ExecutePlan(_) => true,
        Statement::CompilePlan { execute, .. } => *execute,
        Statement::CreateTable(create) => create.as_query.is_some(),
        _ => false,
    }
}
