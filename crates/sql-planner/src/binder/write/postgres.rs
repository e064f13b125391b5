//! Binds the writes that only the PostgreSQL dialect has: `UPDATE … FROM`, `DELETE … USING`,
//! `INSERT … ON CONFLICT`, and any of them after `WITH`.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use sqlparser::ast::{
    self, Assignment, AssignmentTarget, ConflictTarget, Expr, FromTable, Ident, InTarget, ObjectName,
    OnConflictAction, OnInsert, Query, SetExpr, Spanned, TableFactor, TableObject, TableWithJoins,
    UpdateTableFromKind,
};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::postgres::{PgType, assign};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{
    Statement, canonical_query, folded, parse_query, postgres_source, walk,
};
use streamkeeper_types::schema::TypeKind;

use super::{
    BoundWrite, ConflictAction, Result, RowChange, column_positions, invalid, null_row, query_of,
    stored_columns,
};
use crate::binder::Binder;
use crate::binder::scope::Scope;
use crate::plan::{Table, all_columns};

/// The query that holds an INSERT, UPDATE or DELETE of the PostgreSQL dialect, if the statement is one.
pub fn postgres_statement(statement: &Statement) -> Option<&Query> {
    let Statement::Execute(inner) = statement else { return None };
    let Statement::Query(query) = &**inner else { return None };
    let is_write = matches!(*query.body, SetExpr::Insert(_) | SetExpr::Update(_) | SetExpr::Delete(_));
    (is_write && postgres_source(query).is_some()).then_some(query)
}

fn last_part(name: &ObjectName) -> Result<&Ident> {
    let last = name.0.last().and_then(|part| part.as_ident());
    last.ok_or_else(|| SqlError::validation(format!("invalid name {name}"), name.span()))
}

/// The name of a statement's table, and the name by which its expressions refer to the table.
fn target_name_and_alias(relation: &TableWithJoins) -> Result<(&ObjectName, &Ident)> {
    match &relation.relation {
        TableFactor::Table { name, alias, args: None, .. } if relation.joins.is_empty() => {
            Ok((name, alias.as_ref().map_or_else(|| last_part(name), |alias| Ok(&alias.name))?))
        }
        _ => Err(SqlError::validation("UPDATE and DELETE need the name of one table", relation.span())),
    }
}

/// Flattens a SET clause into pairs of a column and its value.
fn assigned_values(assignments: &[Assignment]) -> Result<Vec<(&Ident, Expr)>> {
    let mut assigned = Vec::new();
    for Assignment { target, value } in assignments {
        let (names, values) = match (target, value) {
            (AssignmentTarget::ColumnName(name), _) => {
                (std::slice::from_ref(name), std::slice::from_ref(value))
            }
            (AssignmentTarget::Tuple(names), Expr::Tuple(values)) if names.len() == values.len() => {
                (&names[..], &values[..])
            }
            _ => {
                return Err(SqlError::unsupported(
                    "Assigning columns from anything but a list of as many values",
                    value.span(),
                ));
            }
        };
        for (name, value) in names.iter().zip(values) {
            assigned.push((last_part(name)?, value.clone()));
        }
    }
    Ok(assigned)
}

/// Returns `inner` with the dialect and the `WITH` clause of `outer`.
fn inherit_context(outer: &Query, inner: Query) -> Result<Query> {
    if outer.with.is_some() && inner.with.is_some() {
        return Err(SqlError::unsupported("WITH both before and within an INSERT", outer.span()));
    }
    Ok(Query { with: inner.with.or_else(|| outer.with.clone()), settings: outer.settings.clone(), ..inner })
}

impl Binder<'_> {
    /// Binds a statement that [`postgres_statement`] has returned.
    pub fn postgres_write(&mut self, query: &Query) -> Result<BoundWrite> {
        match &*query.body {
            SetExpr::Insert(ast::Statement::Insert(insert)) => self.postgres_insert(query, insert),
            SetExpr::Update(ast::Statement::Update(update)) => self.postgres_update(query, update),
            SetExpr::Delete(ast::Statement::Delete(delete)) => self.postgres_delete(query, delete),
            _ => Err(SqlError::unsupported("This statement", query.span())),
        }
    }

    /// Resolves the plain table that a PostgreSQL statement writes. `construct` names the statement in error
    /// messages.
    pub fn postgres_target(&self, name: &ObjectName, construct: &str) -> Result<Arc<Table>> {
        let mut name = name.clone();
        for part in &mut name.0 {
            if let ast::ObjectNamePart::Identifier(part @ Ident { quote_style: None, .. }) = part {
                part.value = part.value.to_lowercase();
            }
        }
        self.names.respell_target(&mut name);

        self.plain_table(&name)?.ok_or_else(|| {
            let message = format!(
                "{construct} is supported only for a table without a connector, and {name} is not one"
            );
            invalid(SqlState::FeatureNotSupported, message, name.span())
        })
    }

    /// Gives the untyped parameter of `SET column = $1` the column's type. The statement is then only being
    /// described, so NULL takes the parameter's place.
    pub(super) fn infer_assigned_parameter(&mut self, value: &mut Expr, column: &TypeKind) -> Result<()> {
        if !matches!(&*value, Expr::Value(literal) if matches!(literal.value, ast::Value::Placeholder(_))) {
            return Ok(());
        }

        let parameter = self.standalone_expression(value.clone(), &Scope::default())?;
        if PgType::of_expr(&parameter) == PgType::Unknown {
            assign(parameter, column, self.ctx)?;
            *value = Expr::value(ast::Value::Null);
        }
        Ok(())
    }

    /// Binds an expression that a write evaluates without a job. `clause` names its position in error messages.
    pub(super) fn row_expression(&mut self, clause: &str, expr: Expr, scope: &Scope) -> Result<ScalarExpr> {
        let unsupported = walk::expressions(&expr, |expr| match expr {
            Expr::Subquery(_) | Expr::Exists { .. } | Expr::In { target: InTarget::Subquery(_), .. } => {
                ControlFlow::Break("A subquery")
            }
            _ => ControlFlow::Continue(()),
        });
        match unsupported {
            ControlFlow::Break(what) => {
                Err(SqlError::unsupported(format!("{what} in {clause}"), expr.span()))
            }
            ControlFlow::Continue(()) => self.standalone_expression(expr, scope),
        }
    }

    fn postgres_update(&mut self, statement: &Query, update: &ast::Update) -> Result<BoundWrite> {
        let (name, alias) = target_name_and_alias(&update.table)?;
        let table = self.postgres_target(name, "UPDATE")?;
        if update.limit.is_some() || !update.order_by.is_empty() {
            return Err(SqlError::unsupported("ORDER BY or LIMIT in an UPDATE", name.span()));
        }

        let mut from = vec![update.table.clone()];
        if let Some(UpdateTableFromKind::BeforeSet(others) | UpdateTableFromKind::AfterSet(others)) =
            &update.from
        {
            from.extend(others.iter().cloned());
        }

        let query = inherit_context(statement, query_of(from, update.selection.clone())?)?;
        let write = self.bind_row_change(RowChange {
            table,
            alias,
            query,
            assignments: Some(assigned_values(&update.assignments)?),
        })?;
        match update.from {
            Some(_) => self.with_returning_after_join(write, name, alias, update.returning.as_deref()),
            None => self.with_returning(write, name, alias, update.returning.as_deref()),
        }
    }

    fn postgres_delete(&mut self, statement: &Query, delete: &ast::Delete) -> Result<BoundWrite> {
        let (FromTable::WithFromKeyword(from) | FromTable::WithoutKeyword(from)) = &delete.from;
        let ([relation], []) = (&from[..], &delete.tables[..]) else {
            return Err(SqlError::validation("DELETE needs the name of one table", statement.span()));
        };
        let (name, alias) = target_name_and_alias(relation)?;
        let table = self.postgres_target(name, "DELETE")?;
        if delete.limit.is_some() || !delete.order_by.is_empty() {
            return Err(SqlError::unsupported("ORDER BY or LIMIT in a DELETE", name.span()));
        }

        let mut selection = delete.selection.clone();
        if let Some(others) = &delete.using {
            let subquery = Box::new(query_of(others.clone(), selection)?);
            selection = Some(Expr::Exists { subquery, negated: false });
        }
        let query = inherit_context(statement, query_of(from.clone(), selection)?)?;
        let write = self.bind_row_change(RowChange { table, alias, query, assignments: None })?;
        match delete.using {
            Some(_) => self.with_returning_after_join(write, name, alias, delete.returning.as_deref()),
            None => self.with_returning(write, name, alias, delete.returning.as_deref()),
        }
    }

    fn postgres_insert(&mut self, statement: &Query, insert: &ast::Insert) -> Result<BoundWrite> {
        let TableObject::TableName(name) = &insert.table else {
            return Err(SqlError::validation("INSERT needs the name of a table", statement.span()));
        };
        let span = name.span();
        if insert.by_name || insert.overriding.is_some() {
            return Err(SqlError::unsupported("BY NAME or OVERRIDING in INSERT", span));
        }
        let table = self.postgres_target(name, "This form of INSERT")?;
        let source = match &insert.source {
            Some(source) => (**source).clone(),
            None => *parse_query(&canonical_query("VALUES (DEFAULT)"))?,
        };
        let columns =
            insert.columns.iter().map(|name| last_part(name).cloned()).collect::<Result<Vec<_>>>()?;
        let source = inherit_context(statement, source)?;
        let mut write =
            self.insert_query(table.clone(), &columns, &source, insert.returning.is_some(), span)?;

        let alias = insert.table_alias.as_ref().map_or_else(|| last_part(name), |alias| Ok(&alias.alias))?;
        match &insert.on {
            None => {}
            Some(OnInsert::OnConflict(clause)) => {
                write.conflict_keys = self.conflict_keys(&table, clause, span)?;
                write.on_conflict = match &clause.action {
                    _ if write.conflict_keys.is_empty() => ConflictAction::Fail,
                    OnConflictAction::DoNothing => ConflictAction::Skip,
                    OnConflictAction::DoUpdate(update) => self.conflict_update(&table, alias, update)?,
                };
            }
            Some(_) => return Err(SqlError::unsupported("ON DUPLICATE KEY", span)),
        }
        self.with_returning(write, name, alias, insert.returning.as_deref())
    }

    /// The keys that an `ON CONFLICT` clause applies to.
    fn conflict_keys(&self, table: &Table, clause: &ast::OnConflict, span: Span) -> Result<Vec<Vec<usize>>> {
        let key = match (&clause.conflict_target, &clause.action) {
            (None, OnConflictAction::DoNothing) => return self.all_keys(table),
            (None, OnConflictAction::DoUpdate(_)) => {
                return Err(invalid(
                    SqlState::SyntaxError,
                    "ON CONFLICT DO UPDATE requires the key's columns",
                    span,
                ));
            }
            (Some(ConflictTarget::OnConstraint(name)), _) => {
                let name = folded(last_part(name)?);
                let named = self.unique_keys(table)?.into_iter().find(|key| key.name == name);
                named.map(|key| key.columns).or_else(|| table.scanned_key())
            }
            // A predicate only admits partial indexes as well, and no key is partial.
            (Some(ConflictTarget::Columns { columns: names, predicate: _ }), _) => {
                let named = column_positions(table, names, self.name_matching(table, true))?;
                self.all_keys(table)?
                    .into_iter()
                    .find(|key| BTreeSet::from_iter(key) == BTreeSet::from_iter(&named))
            }
        };

        let message = "there is no unique or exclusion constraint matching the ON CONFLICT specification";
        Ok(vec![key.ok_or_else(|| invalid(SqlState::InvalidColumnReference, message, span))?])
    }

    fn conflict_update(
        &mut self,
        table: &Table,
        alias: &Ident,
        update: &ast::DoUpdate,
    ) -> Result<ConflictAction> {
        const CLAUSE: &str = "ON CONFLICT DO UPDATE";
        let span = alias.span;
        let schema = stored_columns(table);
        let existing = Scope::of(schema.clone(), vec![folded(alias)]);
        let scope = existing.join(&Scope::of(schema, vec!["excluded".to_owned()]));

        let (names, values): (Vec<_>, Vec<_>) = assigned_values(&update.assignments)?.into_iter().unzip();
        let defaults = self.defaults(table)?;
        let mut assigned = Vec::new();
        let columns = column_positions(table, names, self.name_matching(table, true))?;
        for (at, mut value) in columns.into_iter().zip(values) {
            if defaults.substitute(at, &mut value)? {
                return Err(SqlError::unsupported(
                    format!("DEFAULT for an identity column in {CLAUSE}"),
                    span,
                ));
            }
            assigned.push((at, self.row_expression(CLAUSE, value, &scope)?));
        }
        let unchanged = all_columns(&existing.schema).into_iter().enumerate();
        let columns = self.new_row(table, null_row(table), unchanged.chain(assigned), false, span)?;

        let condition = update
            .selection
            .clone()
            .map(|condition| self.row_expression(CLAUSE, condition, &scope))
            .transpose()?;
        if condition.as_ref().is_some_and(|condition| PgType::of_expr(condition) != PgType::Boolean) {
            return Err(invalid(SqlState::DatatypeMismatch, "argument of WHERE must be type boolean", span));
        }
        Ok(ConflictAction::Update { columns, condition })
    }
}
