//! Renames relations, changes the columns of tables, and sets comments.

use sqlparser::ast::{Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::postgres::rules::is_index_option;
use streamkeeper_sql_parser::parser::{
    AlterRelation, AlterTable, ColumnChange, DropKind, RelationChange, Statement, TableAction,
};
use streamkeeper_sql_planner::catalog::altered_table::AlteredTable;
use streamkeeper_sql_planner::catalog::{CatalogObject, CatalogTable, DEFAULT_CATALOG, ObjectPath};

use super::names::{full_name, kind_name};
use super::rejection;
use crate::session::{Result, Session, tables};

fn unsupported(construct: &str) -> SqlError {
    rejection(SqlState::FeatureNotSupported, format!("{construct} is not supported"))
}

/// The actions of a statement in Flink's grammar, whose names are case-sensitive.
fn actions_of(operation: &AlterTable) -> Vec<TableAction> {
    let exact = |name: &Ident| Ident::with_quote_and_span('`', name.span, &name.value);
    match operation {
        AlterTable::RenameColumn { from, to } => {
            vec![TableAction::AlterColumn { column: exact(from), change: ColumnChange::Rename(exact(to)) }]
        }
        AlterTable::DropColumns(columns) => columns
            .iter()
            .map(|column| TableAction::DropColumn { if_exists: false, column: exact(column), cascade: false })
            .collect(),
        AlterTable::DropConstraint(name) => {
            vec![TableAction::DropConstraint { if_exists: false, name: exact(name) }]
        }
        other => vec![TableAction::Flink(Box::new(other.clone()))],
    }
}

impl Session {
    /// Executes Flink's `ALTER TABLE` if it concerns a plain table, and returns whether it did.
    pub(in crate::session) fn alter_plain(
        &mut self,
        name: &ObjectName,
        operation: &AlterTable,
    ) -> Result<bool> {
        let path = self.catalog.path(name)?;
        if matches!(operation, AlterTable::AddPartition { .. } | AlterTable::DropPartition { .. }) {
            return Ok(false);
        }
        let Some(key) = self.plain_key(&path) else { return Ok(false) };

        let altered = self.atomically(|session| match operation {
            _ if session.request_restore(&key, operation)? => Ok(()),
            AlterTable::RenameTo(new) => {
                session.rename_relation(&path, &session.catalog.renamed_path(&path, new)?)
            }
            _ => session.apply_actions(&path, &actions_of(operation)),
        });
        altered.map(|()| true).map_err(|error| error.at(name.span()))
    }

    pub(super) fn alter_relation(&mut self, alter: &AlterRelation) -> Result<()> {
        let path = match self.find_relation(&alter.name) {
            Ok(path) => path,
            Err(error) => return self.skip_if(alter.if_exists, error),
        };
        let has_actions = matches!(alter.change, RelationChange::Actions(_));
        let is_external = self.is_external(&path);
        let has_connector = self.relation_kind(&path) == DropKind::Table && self.plain_key(&path).is_none();
        if let Some(statement) = &alter.as_flink
            && (is_external || has_actions && has_connector)
        {
            return self.execute_on_current_thread(&with_full_name(statement, &path)).map(drop);
        }
        if is_external {
            return Err(unsupported("in an external catalog, this form of ALTER"));
        }

        // As in PostgreSQL, ALTER TABLE renames a relation of any kind.
        if alter.kind != DropKind::Table || self.catalog.is_connection(&path) {
            self.check_kind(&path, alter.kind, "ALTER")?;
        }
        match &alter.change {
            RelationChange::RenameTo(name) => self.rename_relation(&path, &path.parent().object(&name.value)),
            RelationChange::SetSchema(schema) => self.move_to_schema(&path, schema),
            RelationChange::Actions(actions) => match self.relation_kind(&path) {
                DropKind::Table => self.apply_actions(&path, actions),
                kind => Err(unsupported(&format!("changing the columns of a {}", kind_name(kind)))),
            },
        }
    }

    fn move_to_schema(&mut self, path: &ObjectPath, schema: &Ident) -> Result<()> {
        if self.catalog.is_temporary(path) {
            return Err(unsupported("SET SCHEMA of a temporary table or view"));
        }
        let schema = self.find_schema(&ObjectName::from(vec![Ident::new(&path.catalog), schema.clone()]))?;
        if schema == path.parent() {
            Ok(())
        } else {
            self.rename_relation(path, &schema.object(&path.object))
        }
    }

    fn rename_relation(&mut self, path: &ObjectPath, new_path: &ObjectPath) -> Result<()> {
        if self.catalog.is_temporary(new_path) && !self.catalog.is_temporary(path) {
            return Err(rejection(
                SqlState::DuplicateTable,
                format!("the temporary `{new_path}` would hide the renamed relation"),
            ));
        }
        self.check_no_pending_definition(path)?;
        self.check_pending_readers_of_rename(path)?;
        let object = self.catalog.find(path, Span::empty())?.into_owned();
        let rows = self.plain_key(path);
        let readers = self.readers(path)?;

        self.rename_references(path, new_path)?;
        self.catalog.move_object(path, new_path)?;
        self.follow_rename(&readers, path, new_path)?;
        match (object, rows) {
            (CatalogObject::Table(table), Some(rows)) => {
                self.plan_row_move(&rows, new_path, &table, &AlteredTable::new(&path.object, &table, &[])?)
            }
            _ => Ok(()),
        }
    }

    /// Applies the actions of an `ALTER TABLE` to a table's definition, its readers and its rows.
    fn apply_actions(&mut self, path: &ObjectPath, actions: &[TableAction]) -> Result<()> {
        let old = self.table_at(path)?;
        for action in actions {
            if let TableAction::Add { element, .. } = action {
                self.catalog.check_referenced_names(path, &element.options)?;
            }
        }
        let has_exact_names = self.catalog.has_exact_names(&path.catalog);
        self.redefine(
            path,
            &old,
            AlteredTable::with_name_matching(&path.object, &old, actions, has_exact_names)?,
        )
    }

    pub(super) fn redefine(
        &mut self,
        path: &ObjectPath,
        old: &CatalogTable,
        mut altered: AlteredTable,
    ) -> Result<()> {
        self.check_no_pending_definition(path)?;
        let rows = self.plain_key(path);
        self.alter_references(path, &mut altered)?;
        self.complete_definition(path, &mut altered.table)?;
        self.check_own_foreign_keys(path, old, &altered)?;
        altered.notes.drain(..).for_each(|note| self.note(note));

        let affects_readers = altered.column_changes().is_some()
            || old.shape() != altered.table.shape()
            || altered.previous.iter().any(|column| column.is_converted);
        if affects_readers {
            self.check_no_pending_readers(path)?;
        }
        let readers = if affects_readers { self.readers(path)? } else { Vec::new() };
        self.check_used_columns(&readers, path, old, &altered)?;
        if let Some(object) = self.catalog.object_mut(path) {
            *object = CatalogObject::Table(altered.table.clone());
        }
        self.follow_columns(&readers, path, old, &altered)?;

        rows.map_or(Ok(()), |rows| self.plan_row_move(&rows, path, old, &altered))
    }

    /// Validates an altered definition, and derives the types of its computed columns.
    fn complete_definition(&self, path: &ObjectPath, table: &mut CatalogTable) -> Result<()> {
        if table.columns.is_empty() {
            return Err(unsupported("dropping the last column of a table"));
        }
        let is_supported =
            |key: &str| table.is_plain() || table.materialized.is_some() && is_index_option(key);
        if !table.rules()?.to_options().iter().all(|(key, _)| is_supported(key)) {
            return Err(unsupported("a default or constraint in a table with a connector"));
        }
        tables::set_computed_types(table, &self.context(), true)?;
        self.resolve_rules(path, self.catalog.is_temporary(path), table)
    }

    pub(super) fn set_comment(
        &mut self,
        kind: DropKind,
        name: &ObjectName,
        column: Option<Ident>,
        comment: Option<String>,
    ) -> Result<()> {
        if kind == DropKind::Database {
            return self.set_schema_comment(name, comment);
        }
        let path = self.find_relation(name)?;
        if self.is_external(&path) {
            return Err(unsupported("COMMENT ON in an external catalog"));
        }
        if column.is_none() {
            self.check_kind(&path, kind, "COMMENT ON")?;
        }

        match (self.relation_kind(&path), column) {
            (DropKind::View, Some(_)) => {
                self.warn(WarningKind::NoEffect, "the comment on a view's column is not stored".to_owned())
            }
            (DropKind::View, None) => {
                if let Some(CatalogObject::View(view)) = self.catalog.object_mut(&path) {
                    view.comment = comment;
                }
            }
            (_, Some(column)) => {
                self.apply_actions(
                    &path,
                    &[TableAction::AlterColumn { column, change: ColumnChange::Comment(comment) }],
                )?;
            }
            (_, None) => self.apply_actions(&path, &[TableAction::Comment(comment)])?,
        }
        Ok(())
    }

    fn set_schema_comment(&mut self, name: &ObjectName, comment: Option<String>) -> Result<()> {
        let schema = self.find_schema(name)?;
        let database =
            if schema.catalog == DEFAULT_CATALOG { self.databases().remove(&schema.database) } else { None };
        let mut database = database.ok_or_else(|| unsupported("COMMENT ON SCHEMA in another catalog"))?;
        database.comment = comment;
        self.catalog.put_database(&schema.database, database);
        Ok(())
    }
}

fn with_full_name(alter: &Statement, path: &ObjectPath) -> Statement {
    let mut alter = alter.clone();
    if let Statement::AlterTable { name, .. } = &mut alter {
        *name = full_name(path);
    }
    alter
}
