//! Executes `CREATE TABLE … AS` for a plain table: creates it, and plans the write that fills it. If that write
//! fails, the caller drops the table.

use sqlparser::ast::{Query, Spanned};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{CreateTable, Drop, Insert, Statement, TextType};
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::catalog::{CatalogObject, CatalogTable};
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::{CreatedTable, object_path, to_validation_error};
use crate::session::table_as::{drop_table_if_exists, insert_by_column_name, with_query_columns};
use crate::session::{Result, Session, StatementResult, tables};

/// Widens the column types so that later rows fit, because a query's literals are NOT NULL and of fixed
/// length.
fn widen_column_types(plan: &mut Plan) {
    for column in &mut plan.schema {
        column.data_type = match &column.data_type.kind {
            kind if TextType::of(kind).is_some() => kind.clone().into(),
            TypeKind::Char(_) | TypeKind::Varchar(_) | TypeKind::Null => DataType::string(),
            kind => kind.clone().into(),
        };
    }
}

impl Session {
    /// Plans `CREATE TABLE … AS` for a plain table. Returns `None` if the statement creates another kind of
    /// table.
    pub(in crate::session) fn create_plain_as(
        &mut self,
        create: &CreateTable,
        query: &Query,
    ) -> Result<Option<StatementResult>> {
        let path = self.catalog.path(&create.name)?;
        let storage = self.plain_scope().storage(&self.catalog, &path, create.temporary);
        if storage.is_none() || !create.options.is_empty() || self.open_statement_set.is_some() {
            return Ok(None);
        }

        let mut plan = self.in_batch_or_streaming_mode(|session| session.bind_query(query))?;
        widen_column_types(&mut plan);
        let target = with_query_columns(create, &plan, query.span())?;
        let table =
            tables::build_catalog_table(&self.catalog, &target, &self.context(), &self.jar_connectors())?;
        if !table.is_plain() {
            return Ok(None);
        }

        let exists = if create.temporary {
            self.catalog.is_temporary(&path)
        } else {
            self.catalog.read(&path).is_some()
        };
        let insert = insert_by_column_name(&create.name, query, &plan);
        let reject = |state: SqlState, message: String| {
            Err(SqlError::catalog(state.error(message)).at(create.name.span()))
        };
        if exists && create.if_not_exists {
            return Ok(Some(StatementResult::Ok("OK".to_owned())));
        }
        if exists && !create.or_replace {
            return reject(SqlState::DuplicateTable, format!("table or view `{path}` already exists"));
        }
        if !create.temporary && self.catalog.is_temporary(&path) {
            return reject(
                SqlState::DuplicateTable,
                format!("the temporary table `{path}` would hide the new one"),
            );
        }

        if self.plain_key(&path).is_some_and(|key| exists && self.may_have_rows(&key)) {
            // Only an INSERT OVERWRITE replaces the rows atomically, and it requires the same columns and
            // key.
            let has_same_shape = |old: &CatalogTable| old.shape() == table.shape();
            if !matches!(self.catalog.object(&path), Some(CatalogObject::Table(old)) if has_same_shape(old)) {
                let message =
                    format!("cannot replace the rows of `{path}` with other columns: DROP TABLE first");
                return reject(SqlState::FeatureNotSupported, message);
            }
            return self.plan_populating_insert(Insert { overwrite: true, ..insert }, false);
        }
        if self.lookups.lock().object_paths.contains(&path) {
            return reject(
                SqlState::FeatureNotSupported,
                format!("the query cannot read `{path}`, which it replaces"),
            );
        }

        if create.or_replace {
            self.catalog.drop(&drop_table_if_exists(&create.name))?;
        }
        self.create_table(&target)?;
        if let Some(key) = self.plain_key(&path) {
            // A rollback may restore an empty predecessor, which must not share the new table's rows.
            self.plain.rows.local.remove(&key).map_err(to_validation_error)?;
            if key.1 == Storage::Cluster && self.plain.ddl_mode.stages_creations() {
                self.plain.rows.local.staged().objects.insert((path.database, path.object));
            }
        }
        self.plan_populating_insert(insert, true).or_else(|error| {
            self.catalog.drop(&Drop { temporary: create.temporary, ..drop_table_if_exists(&create.name) })?;
            Err(error)
        })
    }

    fn plan_populating_insert(
        &mut self,
        insert: Insert,
        creates_table: bool,
    ) -> Result<Option<StatementResult>> {
        let insert = Statement::Insert(Box::new(insert));
        let mut result = self.plan_write(&insert)?;
        if let Some(StatementResult::Job(job)) = &mut result {
            job.statement = Some(insert.to_string());
            job.write.iter_mut().for_each(|write| write.set_creates_table(creates_table));
        }
        Ok(result)
    }

    /// Drops a table whose `CREATE TABLE … AS` has failed. Does nothing for a table in the cluster's catalog.
    ///
    /// # Errors
    /// When its rows cannot be deleted.
    pub fn drop_created(&mut self, CreatedTable(key): &CreatedTable) -> Result<()> {
        let path = object_path(key);
        match key.1 {
            Storage::Temporary => self.catalog.forget_temporary(&path),
            Storage::Session => self.catalog.forget_object(&path),
            Storage::Cluster => return Ok(()),
        }

        // The failed write has stored nothing, so a file belongs to another process's table of this name.
        if self.plain.rows.local.has_files() {
            self.plain.rows.local.evict(key);
            return Ok(());
        }
        self.discard_rows(key)
    }
}
