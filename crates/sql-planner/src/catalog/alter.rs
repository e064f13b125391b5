//! Executes `ALTER TABLE` and `ALTER VIEW`: changes to options, names, columns, keys and watermarks.

use sqlparser::ast::{Ident, ObjectName, Spanned as _};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{AlterTable, AlterView, ColumnPosition, TableElements, to_sql, walk};
use streamkeeper_types::schema::Field;

use super::table::{CatalogTable, Column, set_options};
use super::{Catalog, CatalogObject, ObjectPath, Result};

impl Catalog {
    /// Executes `ALTER TABLE`. New computed columns have no type until the binder sets it.
    ///
    /// # Errors
    /// When the table does not exist, or the change would make it invalid. The table is then unchanged.
    pub fn alter_table(&mut self, name: &ObjectName, if_exists: bool, operation: &AlterTable) -> Result<()> {
        let path = self.path(name)?;
        if let Some(external) = self.built_in(&path.catalog)
            && !self.is_temporary(&path)
            && external.alter_table(self.external_changes, &path, operation, name)?
        {
            return Ok(());
        }
        self.reject_materialized("ALTER", name)?;
        let is_table = matches!(self.object(&path), Some(CatalogObject::Table(_)));
        if !is_table || self.is_temporary(&path) {
            if if_exists {
                return Ok(());
            }
            let message = SqlState::UndefinedTable.error(format!(
                "table `{path}` does not exist or is temporary; ALTER TABLE applies only to \
                 permanent tables"
            ));
            return Err(SqlError::catalog(message).of_undefined(&path, String::new()).at(name.span()));
        }

        match operation {
            AlterTable::RenameTo(new) => return self.rename(name, new),
            AlterTable::AddPartition { if_not_exists, partition, .. } => {
                return self.add_partition(name, partition, *if_not_exists);
            }
            AlterTable::DropPartition { if_exists, partition } => {
                return self.drop_partition(name, partition, *if_exists);
            }
            _ => {}
        }

        let Some(CatalogObject::Table(table)) = self.object_mut(&path) else { return Ok(()) };
        let mut changed = table.clone();
        apply_operation(&mut changed, operation, name)?;
        changed.check()?;
        *table = changed;
        Ok(())
    }

    /// Executes `ALTER VIEW`. `schema` has the columns of the view's new query.
    ///
    /// # Errors
    /// When the view does not exist or the new name is taken.
    pub fn alter_view(
        &mut self,
        name: &ObjectName,
        operation: &AlterView,
        schema: Option<Vec<Field>>,
    ) -> Result<()> {
        let path = self.path(name)?;
        let database = self.current.clone();
        let is_temporary = self.is_temporary(&path);
        if self.is_from_jar(&path.catalog) && !is_temporary {
            return Err(SqlError::unsupported("ALTER VIEW in a catalog from a JAR", name.span()));
        }

        let Some(CatalogObject::View(view)) = self.object_mut(&path) else {
            return Err(SqlError::catalog(
                SqlState::UndefinedTable.error(format!("view `{path}` does not exist")),
            )
            .of_undefined(&path, String::new())
            .at(name.span()));
        };

        match operation {
            AlterView::As(query) => {
                view.text = to_sql(&**query);
                view.query.clone_from(query);
                view.database = database;
                view.columns = Vec::new();
                view.schema = schema;
                Ok(())
            }
            AlterView::RenameTo(_) if is_temporary => Err(SqlError::catalog(format!(
                "`{path}` is temporary and cannot be altered; drop and recreate it instead"
            ))
            .at(name.span())),
            AlterView::RenameTo(new) => self.rename(name, new),
        }
    }

    /// The path of an object after `RENAME TO new`, which must be in the same database.
    pub fn renamed_path(&self, path: &ObjectPath, new: &ObjectName) -> Result<ObjectPath> {
        let mut new_path = self.path(new)?;
        if new.0.len() == 1 {
            new_path = path.parent().object(new_path.object);
        }
        if new_path.parent() != path.parent() {
            let message = format!("`{path}` cannot be moved to another database");
            return Err(SqlError::catalog(message).at(new.span()));
        }
        Ok(new_path)
    }

    /// Renames a permanent object within its database.
    fn rename(&mut self, name: &ObjectName, new: &ObjectName) -> Result<()> {
        let path = self.path(name)?;
        let new_path = self.renamed_path(&path, new)?;
        self.move_object(&path, &new_path).map_err(|error| error.at(new.span()))
    }

    /// Gives a table or view another path, in an existing database.
    pub fn move_object(&mut self, path: &ObjectPath, new_path: &ObjectPath) -> Result<()> {
        let is_taken =
            if self.is_temporary(path) { self.is_temporary(new_path) } else { self.has_permanent(new_path) };
        if is_taken {
            return Err(SqlError::catalog(
                SqlState::DuplicateTable.error(format!("`{new_path}` already exists")),
            ));
        }
        if let Some(object) = self.temporary.remove(path) {
            self.temporary.insert(new_path.clone(), object);
            return Ok(());
        }

        // Discard the stored statement, which has the old name.
        self.object_mut(path);
        let entry =
            self.database_mut(&path.parent()).and_then(|database| database.objects.remove(&path.object));
        if let (Some(entry), Some(database)) = (entry, self.database_mut(&new_path.parent())) {
            database.objects.insert(new_path.object.clone(), entry);
        }
        self.move_grants(path, new_path);
        Ok(())
    }
}

pub(super) fn apply_operation(
    table: &mut CatalogTable,
    operation: &AlterTable,
    name: &ObjectName,
) -> Result<()> {
    let span = name.span();
    match operation {
        AlterTable::Set(options) => set_options(&mut table.options, options),
        AlterTable::Reset(keys) => {
            if keys.iter().any(|key| key == "connector") {
                return Err(SqlError::validation(
                    "ALTER TABLE RESET cannot remove the 'connector' option",
                    span,
                ));
            }
            table.options.retain(|(key, _)| !keys.contains(key));
        }
        AlterTable::RenameColumn { from, to } => rename_column(table, from, to)?,
        AlterTable::Add(elements) => add_elements(table, elements)?,
        AlterTable::Modify(elements) => modify(table, elements)?,
        AlterTable::DropColumns(columns) => {
            for column in columns {
                drop_column(table, column)?;
            }
        }
        AlterTable::DropPrimaryKey => {
            if table.primary_key.take().is_none() {
                return Err(SqlError::validation(format!("table {name} has no primary key"), span));
            }
        }
        AlterTable::DropConstraint(constraint) => {
            if table.primary_key.as_ref().is_none_or(|key| key.name != constraint.value) {
                let message = format!("table {name} has no constraint `{}`", constraint.value);
                return Err(SqlError::validation(message, constraint.span));
            }
            table.primary_key = None;
        }
        AlterTable::DropWatermark => {
            if table.watermark.take().is_none() {
                return Err(SqlError::validation(format!("table {name} has no watermark"), span));
            }
        }
        AlterTable::DropDistribution => {
            if table.distribution.take().is_none() {
                return Err(SqlError::validation(format!("table {name} has no distribution"), span));
            }
        }
        AlterTable::RenameTo(_) | AlterTable::AddPartition { .. } | AlterTable::DropPartition { .. } => {}
    }
    Ok(())
}

fn add_elements(table: &mut CatalogTable, elements: &TableElements) -> Result<()> {
    for (def, position) in &elements.columns {
        table.push(def)?;
        move_last_column(table, position.as_ref())?;
    }
    if let Some(watermark) = &elements.watermark
        && table.watermark.replace(watermark.clone()).is_some()
    {
        let span = watermark.column.first().map_or(sqlparser::tokenizer::Span::empty(), |c| c.span);
        return Err(SqlError::validation("the table already has a watermark; use MODIFY", span));
    }
    if let Some(key) = &elements.primary_key {
        if table.primary_key.is_some() {
            let span = key.columns.first().map_or(sqlparser::tokenizer::Span::empty(), |c| c.span);
            return Err(SqlError::validation("the table already has a primary key; use MODIFY", span));
        }
        table.set_primary_key(key)?;
    }
    if let Some(distribution) = &elements.distribution {
        table.distribution = Some(distribution.clone());
    }
    Ok(())
}

fn modify(table: &mut CatalogTable, elements: &TableElements) -> Result<()> {
    for (def, position) in &elements.columns {
        let Some(at) = table.columns.iter().position(|c| c.name == def.name.value) else {
            return Err(unknown_column_error(&def.name));
        };
        table.columns[at] = Column::new(def);
        if position.is_some() {
            let column = table.columns.remove(at);
            table.columns.push(column);
            move_last_column(table, position.as_ref())?;
        }
    }
    if let Some(watermark) = &elements.watermark {
        table.watermark = Some(watermark.clone());
    }
    if let Some(key) = &elements.primary_key {
        table.set_primary_key(key)?;
    }
    if let Some(distribution) = &elements.distribution {
        table.distribution = Some(distribution.clone());
    }
    Ok(())
}

/// Moves the last column to the position that FIRST or AFTER specifies.
fn move_last_column(table: &mut CatalogTable, position: Option<&ColumnPosition>) -> Result<()> {
    let at = match position {
        None => return Ok(()),
        Some(ColumnPosition::First) => 0,
        Some(ColumnPosition::After(other)) => {
            let at = table.columns.iter().position(|c| c.name == other.value);
            at.ok_or_else(|| unknown_column_error(other))? + 1
        }
    };
    if let Some(column) = table.columns.pop() {
        table.columns.insert(at.min(table.columns.len()), column);
    }
    Ok(())
}

fn unknown_column_error(column: &Ident) -> SqlError {
    SqlError::validation(format!("column `{}` does not exist in the table", column.value), column.span)
}

pub(super) fn drop_column(table: &mut CatalogTable, column: &Ident) -> Result<()> {
    let Some(at) = table.columns.iter().position(|c| c.name == column.value) else {
        return Err(unknown_column_error(column));
    };
    check_unused(table, column)?;
    table.columns.remove(at);
    Ok(())
}

fn rename_column(table: &mut CatalogTable, from: &Ident, to: &Ident) -> Result<()> {
    if table.column(&to.value).is_some() {
        return Err(SqlError::validation(
            SqlState::DuplicateColumn.error(format!("column `{}` already exists", to.value)),
            to.span,
        ));
    }
    let Some(at) = table.columns.iter().position(|c| c.name == from.value) else {
        return Err(unknown_column_error(from));
    };
    check_unused(table, from)?;
    table.columns[at].name.clone_from(&to.value);
    Ok(())
}

/// Rejects a change to a column that a key, the watermark or a computed column uses.
fn check_unused(table: &CatalogTable, column: &Ident) -> Result<()> {
    use super::ColumnSource::Computed;
    let name = column.value.as_str();
    let user = if table.primary_key.as_ref().is_some_and(|key| key.columns.iter().any(|c| c == name)) {
        "the primary key"
    } else if table.watermark.as_ref().is_some_and(|w| {
        w.column.first().is_some_and(|c| c.value == name) || references_column(&w.expr, name)
    }) {
        "the watermark"
    } else if table.partition_keys.iter().any(|key| key.value == name) {
        "the partition keys"
    } else if table.distribution.iter().flat_map(|d| &d.columns).any(|key| key.value == name) {
        "the distribution"
    } else if table
        .columns
        .iter()
        .any(|c| matches!(&c.source, Computed(expr) if references_column(expr, name)))
    {
        "a computed column"
    } else {
        return Ok(());
    };
    Err(SqlError::validation(format!("column `{name}` is used by {user}"), column.span))
}

fn references_column(expr: &sqlparser::ast::Expr, column: &str) -> bool {
    use std::ops::ControlFlow;
    walk::expressions(expr, |expr| {
        let first = match expr {
            sqlparser::ast::Expr::Identifier(ident) => Some(ident),
            sqlparser::ast::Expr::CompoundIdentifier(parts) => parts.first(),
            _ => None,
        };
        if first.is_some_and(|ident| ident.value == column) {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })
    .is_break()
}
