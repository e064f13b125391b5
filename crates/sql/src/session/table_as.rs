//! `CREATE TABLE … AS SELECT …`: a table with the columns of a query, and the job that fills it.

use sqlparser::ast::{Ident, ObjectName, Query, Spanned};

use super::{Result, Session, StatementResult};
use crate::error::SqlError;
use crate::parser::{
    ColumnDef, ColumnKind, CreateTable, Drop as DropObject, DropKind, Insert, Statement, TypeName,
};
use crate::plan::fields;

impl Session {
    /// A table with the columns of a query, which is inserted into it.
    pub(super) fn create_table_as(&mut self, create: &CreateTable, query: &Query) -> Result<StatementResult> {
        let plan = self.bind_query(query)?;
        let mut target = CreateTable { as_query: None, ..create.clone() };
        // What is declared comes first; of a column that the query has too it says the type.
        let span = query.span();
        for column in fields(&plan.schema) {
            let declared = target.columns.iter().position(|known| known.name.value == column.name);
            let name = Ident::with_span(span, &column.name);
            let kind = ColumnKind::Physical(TypeName { data_type: column.data_type, span });
            let declared = declared.map(|at| target.columns.remove(at));
            target.columns.push(declared.unwrap_or(ColumnDef { name, kind, comment: None }));
        }
        target.order_columns()?;
        if create.or_replace {
            self.catalog.drop(&table(&create.name))?;
        }
        let exists = self.catalog.resolve(&create.name).is_ok();
        self.create_table(&target)?;
        if exists && create.if_not_exists {
            return Ok(StatementResult::Ok("OK".to_owned()));
        }
        let insert = Insert {
            overwrite: false,
            table: create.name.0.clone(),
            hints: Vec::new(),
            partition: Vec::new(),
            columns: fields(&plan.schema)
                .into_iter()
                .map(|column| Ident::with_span(span, column.name))
                .collect(),
            source: Box::new(query.clone()),
            on_conflict: None,
        };
        let mut result = self.execute_here(&Statement::Insert(Box::new(insert)));
        if let Ok(StatementResult::Job(job)) = &mut result {
            // Whoever plans it elsewhere executes this statement, which makes the table.
            job.definitions = self.looked_up_but(Some(&self.catalog.resolve(&create.name)?.0));
        }
        if result.is_err() && !exists {
            self.catalog.drop(&table(&create.name))?;
        }
        result
    }
}

impl CreateTable {
    /// Puts the columns in the order that is asked for.
    fn order_columns(&mut self) -> Result<()> {
        let mut ordered = Vec::with_capacity(self.columns.len());
        for Ident { value: name, span, .. } in std::mem::take(&mut self.order) {
            let at = self.columns.iter().position(|column| column.name.value == name);
            let missing = || format!("Column '{name}' is not in the query, or is named twice");
            ordered.push(self.columns.remove(at.ok_or_else(|| SqlError::validation(missing(), span))?));
        }
        if let Some(left) = self.columns.first().filter(|_| !ordered.is_empty()) {
            let name = &left.name.value;
            let message =
                format!("Column '{name}' of the query is not among those in brackets: name all or none");
            return Err(SqlError::validation(message, self.name.span()));
        }
        ordered.append(&mut self.columns);
        self.columns = ordered;
        Ok(())
    }
}

/// `DROP TABLE IF EXISTS name`.
fn table(name: &ObjectName) -> DropObject {
    DropObject {
        kind: DropKind::Table,
        temporary: false,
        system: false,
        if_exists: true,
        name: name.clone(),
        cascade: false,
    }
}
