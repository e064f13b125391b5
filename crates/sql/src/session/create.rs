//! Executes CREATE and ALTER for tables and views. A definition is added to the catalog once the types of its
//! columns are resolved.

use sqlparser::ast::{ObjectName, Spanned};
use streamkeeper_types::schema::Field;

use super::tables::CatalogResolver;
use super::{Result, Session, tables};
use crate::binder::Binder;
use crate::catalog::{CatalogObject, CatalogView, CreateOutcome, DEFAULT_CATALOG, ObjectPath};
use crate::expr::EvalContext;
use crate::parser::{AlterView, CreateTable, CreateView};
use crate::plan::fields;

/// The columns of a view.
pub(super) fn view_fields(
    create: &CreateView,
    names: &CatalogResolver<'_>,
    ctx: &EvalContext,
) -> Result<Vec<Field>> {
    let plan = Binder::new(names, ctx).query(&create.query)?;
    let columns: Vec<String> = create.columns.iter().map(|c| c.value.clone()).collect();
    let plan = crate::binder::rename(plan, &columns, create.name.span())?;
    Ok(fields(&plan.schema))
}

impl Session {
    pub(super) fn create_table(&mut self, create: &CreateTable) -> Result<CreateOutcome> {
        let table = tables::table_of(&self.catalog, create, &self.context(), &self.jar_connectors())?;
        let created = self.catalog.add_table(create, table)?;
        self.tell_of_another(&created);
        Ok(created)
    }

    pub(super) fn create_view(&mut self, create: &CreateView) -> Result<()> {
        let ctx = self.context();
        let names = self.names(&ctx);
        let fields = view_fields(create, &names, &ctx)?;
        let view = CatalogView::new(create, self.catalog.current(), Some(fields));
        let view = CatalogView { needs_session: self.has_needed_session(), ..view };
        let created = self.catalog.add_view(create, view)?;
        self.tell_of_another(&created);
        Ok(())
    }

    pub(super) fn alter_view(&mut self, name: &ObjectName, operation: &AlterView) -> Result<()> {
        let schema = match operation {
            AlterView::As(query) => Some(fields(&self.bind_query(query)?.schema)),
            AlterView::RenameTo(_) => None,
        };
        let needs_session = schema.is_some().then(|| self.has_needed_session());
        self.catalog.alter_view(name, operation, schema)?;
        let path = self.catalog.path(name)?;
        if let Some(needs_session) = needs_session
            && let Some(CatalogObject::View(view)) = self.catalog.object_mut(&path)
        {
            view.needs_session = needs_session;
        }
        Ok(())
    }

    /// Whether the statement has looked into a catalog that other sessions do not have.
    fn has_needed_session(&self) -> bool {
        let is_of_session = |path: &ObjectPath| {
            let is_such_view =
                matches!(self.catalog.object(path), Some(CatalogObject::View(view)) if view.needs_session);
            path.catalog != DEFAULT_CATALOG || is_such_view && !self.catalog.is_temporary(path)
        };
        self.catalog.current().catalog != DEFAULT_CATALOG
            || super::found(&self.found).lookups.iter().any(is_of_session)
    }

    /// IF NOT EXISTS is no error; but what follows may need what the statement says.
    fn tell_of_another(&mut self, created: &CreateOutcome) {
        if let CreateOutcome::BeforeAsAnother(path) = created {
            let kind = self.catalog.object(path).map_or("object", CatalogObject::kind);
            let statement = kind.to_uppercase();
            self.warnings.push(format!(
                "the {kind} `{path}` already exists with a different definition, which is left \
                 unchanged: SHOW CREATE {statement} prints it, DROP {statement} removes it"
            ));
        }
    }
}
