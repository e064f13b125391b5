//! Executes `CREATE TABLE … AS SELECT …`: creates a table with the query's columns, and plans the job that
//! populates it.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::ast::{Ident, ObjectName, Query, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{
    ColumnDef, ColumnKind, CreateTable, Drop as DropObject, DropKind, Insert, Statement, TypeName,
};
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::catalog::CreateOutcome;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Column, Plan, fields};

use super::{Result, Session, StatementResult, tables};

impl Session {
    /// Creates a table with the columns of a query, and plans the INSERT that populates it.
    pub(super) fn create_table_as(&mut self, create: &CreateTable, query: &Query) -> Result<StatementResult> {
        if let Some(result) = self.create_plain_as(create, query)? {
            return Ok(result);
        }

        let plan = self.bind_query(query)?;
        let target = with_query_columns(create, &plan, query.span())?;
        if create.or_replace {
            // Reject replacing an external table: that would delete its rows before the job has read or
            // written any.
            let path = self.catalog.path(&create.name)?;
            if self.catalog.is_external(&path.catalog) && self.catalog.resolve(&create.name).is_ok() {
                let message = format!(
                    "cannot replace `{path}` in an external catalog: use INSERT OVERWRITE, or DROP TABLE \
                 first"
                );
                return Err(SqlError::validation(message, create.name.span()));
            }
            self.drop_and_discard_rows(|session| session.catalog.drop(&drop_table_if_exists(&create.name)))?;
        }

        let exists = self.create_table(&target)? != CreateOutcome::Now;
        if exists && create.if_not_exists {
            return Ok(StatementResult::Ok("OK".to_owned()));
        }

        let insert = Statement::Insert(Box::new(insert_by_column_name(&create.name, query, &plan)));
        let mut result = self.execute_on_current_thread(&insert);
        match &mut result {
            Ok(StatementResult::Job(job)) => job.statement = Some(insert.to_string()),
            Err(_) if !exists => self
                .catalog
                .drop(&DropObject { temporary: create.temporary, ..drop_table_if_exists(&create.name) })?,
            _ => {}
        }
        result
    }

    /// Binds the INSERT that would populate the table, for EXPLAIN. No catalog is changed.
    pub(super) fn bind_table_as(&self, create: &CreateTable, query: &Query) -> Result<SinkPlan> {
        let plan = self.bind_query(query)?;
        let ctx = self.context();
        let path = self.catalog.path(&create.name)?;
        let definition = tables::build_catalog_table(
            &self.catalog,
            &with_query_columns(create, &plan, query.span())?,
            &ctx,
            &self.jar_connectors(),
        )?;
        let mut table = self.resolver(&ctx).resolve(&path, &definition, &BTreeMap::new())?;
        if self.catalog.is_external(&path.catalog) && !create.temporary {
            // An external catalog chooses the connector and its options when it creates the table, so
            // `blackhole` stands in for them.
            table.options = BTreeMap::from([("connector".to_owned(), "blackhole".to_owned())]);
            table.jar = None;
            table.provider = streamkeeper_connectors::resolution::resolve(table.connector());
        }
        let insert = insert_by_column_name(&create.name, query, &plan);
        Binder::new(&self.resolver_for_writing(&ctx), &ctx).insert_into(Arc::new(table), &insert)
    }
}

/// The INSERT that puts each column of a query into the table's column of the same name.
pub(super) fn insert_by_column_name(table: &ObjectName, query: &Query, plan: &Plan) -> Insert {
    let column = |column: &Column| Ident::with_quote_and_span('`', query.span(), &column.name);
    Insert {
        overwrite: false,
        table: table.clone(),
        hints: Vec::new(),
        partition: Vec::new(),
        columns: plan.schema.iter().map(column).collect(),
        source: Box::new(query.clone()),
        on_conflict: None,
    }
}

/// Copies `table` without its query, and adds the query's columns after the declared ones. If a column is in
/// both, the declared type applies.
pub(super) fn with_query_columns(table: &CreateTable, plan: &Plan, span: Span) -> Result<CreateTable> {
    let mut target = CreateTable { as_query: None, ..table.clone() };
    for column in fields(&plan.schema) {
        let declared =
            target.columns.iter().position(|definition_column| definition_column.name.value == column.name);
        let name = Ident::with_span(span, &column.name);
        let kind = ColumnKind::Physical(TypeName { data_type: column.data_type, span });
        let declared = declared.map(|at| target.columns.remove(at));
        target.columns.push(declared.unwrap_or(ColumnDef { name, kind, comment: None }));
    }
    order_columns(&mut target)?;
    Ok(target)
}

/// Reorders the columns to follow the statement's column list.
fn order_columns(table: &mut CreateTable) -> Result<()> {
    let mut ordered = Vec::with_capacity(table.columns.len());
    for Ident { value: name, span, .. } in std::mem::take(&mut table.order) {
        let at = table.columns.iter().position(|column| column.name.value == name);
        let missing = || format!("Column '{name}' is not in the query, or is listed twice");
        ordered.push(table.columns.remove(at.ok_or_else(|| SqlError::validation(missing(), span))?));
    }
    if let Some(unlisted) = table.columns.first()
        && !ordered.is_empty()
    {
        let name = &unlisted.name.value;
        let message =
            format!("Column '{name}' of the query is missing from the column list: list all columns or none");
        return Err(SqlError::validation(message, table.name.span()));
    }
    ordered.append(&mut table.columns);
    table.columns = ordered;
    Ok(())
}

/// Builds the statement `DROP TABLE IF EXISTS name`.
pub(super) fn drop_table_if_exists(name: &ObjectName) -> DropObject {
    DropObject {
        kind: DropKind::Table,
        temporary: false,
        system: false,
        if_exists: true,
        name: name.clone(),
        cascade: false,
    }
}
