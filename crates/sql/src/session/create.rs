//! Executes CREATE and ALTER for tables and views. A definition is added to the catalog once the types of its
//! columns are resolved.

use std::collections::BTreeMap;

use sqlparser::ast::{ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_expr::expr::EvalContext;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{AlterView, CreateTable, CreateView};
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::catalog::{
    CatalogObject, CatalogTable, CatalogView, CreateOutcome, DEFAULT_CATALOG, ObjectPath,
};
use streamkeeper_sql_planner::plan::fields;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_types::schema::Field;

use super::resolver::CatalogResolver;
use super::{Result, Session, tables};

/// The columns of a view.
pub(super) fn view_fields(
    create: &CreateView,
    names: &CatalogResolver<'_>,
    ctx: &EvalContext,
) -> Result<Vec<Field>> {
    let plan = Binder::new(names, ctx).query(&create.query)?;
    let columns: Vec<String> = create.columns.iter().map(|c| c.value.clone()).collect();
    let plan = streamkeeper_sql_planner::binder::rename(plan, &columns, create.name.span())?;
    Ok(fields(&plan.schema))
}

impl Session {
    pub(super) fn create_table(&mut self, create: &CreateTable) -> Result<CreateOutcome> {
        let mut table = self.define_table(create)?;
        self.check_connection(create, &table)?;
        let path = self.catalog.path(&create.name)?;
        self.catalog.check_referenced_names(&path, &create.options)?;
        self.resolve_rules(&path, create.temporary, &mut table)?;
        let created = self.catalog.add_table(create, table)?;
        self.report_outcome(&created);
        Ok(created)
    }

    /// Validates the defaults and constraints of a plain table, and rewrites them to their stored form.
    pub(super) fn resolve_rules(
        &self,
        path: &ObjectPath,
        is_temporary: bool,
        table: &mut CatalogTable,
    ) -> Result<()> {
        if !table.is_plain() || table.options.is_empty() {
            return Ok(());
        }
        if !is_temporary && self.catalog.is_external(&path.catalog) {
            return Err(SqlError::unsupported(
                "A default or constraint in an external catalog",
                Span::empty(),
            ));
        }
        if !self.features().includes(PlanChange::PostgresColumns) {
            let what = "Before plan version 4, as during an upgrade, a default or constraint";
            return Err(SqlError::unsupported(what, Span::empty()));
        }
        self.catalog.resolve_rules(path, is_temporary, table)?;

        let ctx = self.context();
        let names = self.resolver(&ctx);
        let resolved = names.resolve(path, &table.stored_in(Storage::Session), &BTreeMap::new())?;
        // The location of an error refers to the rule's own text, not to the statement.
        Binder::new(&names, &ctx).check_rules(&resolved, table.rules()?).map_err(|mut error| {
            error.location = None;
            error
        })
    }

    /// Builds the definition of a new table. One that is incomplete without physical columns takes them from its source.
    fn define_table(&mut self, create: &CreateTable) -> Result<CatalogTable> {
        let build = |create: &CreateTable| {
            tables::build_catalog_table(&self.catalog, create, &self.context(), &self.jar_connectors())
        };
        let declared = build(create);
        if declared.as_ref().is_ok_and(|table| !table.columns.is_empty()) {
            return declared;
        }

        let name = &create.name.0;
        let advice = match self.with_inferred_schema(create) {
            Ok(Some(completed)) => return build(&completed),
            Ok(None) => "declare them, unless it is a template for LIKE".to_owned(),
            Err(error) if declared.is_ok() => {
                format!("their inference has failed, so it is only a template for LIKE. {error}")
            }
            Err(error) => {
                return Err(SqlError::validation(
                    format!("cannot infer the columns of {name}: {error}"),
                    name.span(),
                ));
            }
        };
        let table = declared?;
        self.warn(WarningKind::NoEffect, format!("the table {name} has no columns: {advice}"));
        Ok(table)
    }

    pub(super) fn create_view(&mut self, create: &CreateView) -> Result<()> {
        let ctx = self.context();
        let names = self.resolver(&ctx);
        let fields = view_fields(create, &names, &ctx)?;
        self.check_stored_view(create, &names)?;
        let view = CatalogView::new(create, self.catalog.current(), Some(fields));
        let view = CatalogView {
            needs_session: self.depends_on_session_catalog(),
            follows_database: self.reads_connection(),
            ..view
        };
        let created = self.catalog.add_view(create, view)?;
        self.report_outcome(&created);
        Ok(())
    }

    pub(super) fn alter_view(&mut self, name: &ObjectName, operation: &AlterView) -> Result<()> {
        let schema = match operation {
            AlterView::As(query) => Some(fields(&self.bind_query(query)?.schema)),
            AlterView::RenameTo(_) => None,
        };
        let needs_session = if schema.is_some() { Some(self.depends_on_session_catalog()) } else { None };
        let follows_database = self.reads_connection();
        self.catalog.alter_view(name, operation, schema)?;
        let path = self.catalog.path(name)?;
        if let Some(needs_session) = needs_session
            && let Some(CatalogObject::View(view)) = self.catalog.object_mut(&path)
        {
            view.needs_session = needs_session;
            view.follows_database = follows_database;
        }
        Ok(())
    }

    /// Whether the statement has used the catalog of a connection.
    fn reads_connection(&self) -> bool {
        self.lookups.lock().object_paths.iter().any(|path| self.catalog.is_connection(path))
    }

    /// Whether the statement has used a catalog that other sessions do not have.
    fn depends_on_session_catalog(&self) -> bool {
        let is_session_specific = |path: &ObjectPath| {
            let is_session_view =
                matches!(self.catalog.object(path), Some(CatalogObject::View(view)) if view.needs_session);
            let connection = self.catalog.connection_of_catalog(&path.catalog);
            let is_shared_catalog = path.catalog == DEFAULT_CATALOG
                || connection.is_some_and(|connection| !self.catalog.is_temporary(&connection));
            !is_shared_catalog || is_session_view && !self.catalog.is_temporary(path)
        };
        self.catalog.current().catalog != DEFAULT_CATALOG
            || self.lookups.lock().object_paths.iter().any(is_session_specific)
    }

    /// Reports replaced secrets, and warns if IF NOT EXISTS skipped an object with a different definition. That is
    /// not an error, but later statements may rely on the new definition.
    pub(super) fn report_outcome(&mut self, created: &CreateOutcome) {
        if let CreateOutcome::WithNewSecrets(path) = created {
            self.note_unchanged_jobs(path);
        }
        if let CreateOutcome::BeforeAsAnother(path) = created {
            let kind = self.catalog.object(path).map_or("object", CatalogObject::kind);
            let statement = kind.to_uppercase();
            self.warn(
                WarningKind::NoEffect,
                format!(
                    "the {kind} `{path}` already exists with a different definition, which is left \
                 unchanged: SHOW CREATE {statement} prints it, DROP {statement} removes it"
                ),
            );
        }
    }
}
