//! Binds queries: `WITH`, `SELECT`, `VALUES` and set operations.

use std::sync::Arc;

use sqlparser::ast::{
    self, Distinct, GroupByExpr, LimitClause, SelectItem, SetExpr, SetOperator, SetQuantifier,
};
use streamkeeper_sql_parser::parser::column_name;

use super::call::sort_direction;
use super::from::{FromItem, FromList, apply_column_aliases};
use super::{
    Binder, CteBinding, Scope, columns_of, common_type, joins, missing_table_error, unknown_as_text,
};
use crate::names::{fold_identifier, split_schema_and_name};
use crate::plan::{Columns, Expr, ExprKind, PrecomputedCalls, Query, QueryBody, RegisterIds, Select, Source};
use crate::{Result, Type, error, unsupported};

const MAX_COLUMNS: usize = 1_664;

/// The `ORDER BY`, `OFFSET` and `LIMIT` clauses of a query.
#[derive(Default, Clone, Copy)]
struct OrderAndLimit<'a> {
    order: &'a [ast::OrderByExpr],
    offset: Option<&'a ast::Expr>,
    limit: Option<&'a ast::Expr>,
}

impl Binder {
    pub(super) fn bind_query(&mut self, query: &ast::Query) -> Result<Arc<Query>> {
        let query = self.bind_untyped_query(query)?;
        self.resolve_unknown_columns(query)
    }

    /// Casts the query's untyped columns to `text`.
    fn resolve_unknown_columns(&mut self, query: Query) -> Result<Arc<Query>> {
        let types: Vec<_> = query.columns.iter().map(|column| unknown_as_text(column.1)).collect();
        self.cast_columns(query, &types)
    }

    /// Binds a query body with `bind`, assigns it an id, and records the outer registers that it reads.
    fn build_query(&mut self, bind: impl FnOnce(&mut Self) -> Result<(Columns, QueryBody)>) -> Result<Query> {
        let id = self.next_id();
        let mark = self.registers_read.len();
        let (columns, body) = self.with_depth_limit(bind)?;
        let outer: RegisterIds = self.registers_read.drain(mark..).filter(|read| *read < id).collect();
        self.registers_read.extend(&outer);
        Ok(Query { id, outer_registers: outer, columns, body })
    }

    /// Binds a query, but leaves its literals untyped, since the other side of a `UNION` can determine their
    /// types.
    fn bind_untyped_query(&mut self, query: &ast::Query) -> Result<Query> {
        let mut clauses = OrderAndLimit::default();
        match &query.order_by {
            Some(ast::OrderBy { kind: ast::OrderByKind::Expressions(order), .. }) => clauses.order = order,
            Some(order) => return Err(unsupported(order)),
            None => {}
        }
        match &query.limit_clause {
            Some(LimitClause::LimitOffset { limit, offset, .. }) => {
                (clauses.limit, clauses.offset) =
                    (limit.as_ref(), offset.as_ref().map(|offset| &offset.value));
            }
            Some(limit) => return Err(unsupported(limit)),
            None => {}
        }
        let one = ast::Expr::value(ast::Value::Number("1".to_owned(), false));
        match &query.fetch {
            Some(fetch) if fetch.with_ties || fetch.percent => return Err(unsupported(fetch)),
            Some(fetch) => clauses.limit = fetch.quantity.as_ref().or(Some(&one)),
            None => {}
        }

        let cte_count = self.ctes.len();
        if let Some(with) = &query.with {
            with.cte_tables.iter().try_for_each(|cte| self.bind_cte(cte, with.recursive))?;
        }
        let bound = self.bind_query_body(&query.body, clauses);
        self.ctes.truncate(cte_count);
        bound
    }

    fn bind_cte(&mut self, cte: &ast::Cte, is_recursive: bool) -> Result<()> {
        let ast::Query { with, order_by, limit_clause, fetch, .. } = &*cte.query;
        let is_bare = with.is_none() && order_by.is_none() && limit_clause.is_none() && fetch.is_none();
        let query = match &*cte.query.body {
            SetExpr::SetOperation { left, op: SetOperator::Union, set_quantifier, right }
                if is_recursive && is_bare =>
            {
                Arc::new(self.build_query(|binder| {
                    let work = binder.next_id();
                    let left = binder.bind_query_body(left, OrderAndLimit::default())?;
                    let left = binder.resolve_unknown_columns(left)?;
                    let mut columns = left.columns.clone();
                    apply_column_aliases(&mut columns, &cte.alias)?;
                    binder.ctes.push((
                        fold_identifier(&cte.alias.name),
                        columns.clone(),
                        CteBinding::WorkingTable(work),
                    ));
                    let right = binder.bind_query_body(right, OrderAndLimit::default())?;
                    binder.ctes.pop();
                    let types = set_operation_types("UNION", &columns, &right.columns)?;
                    if !types.iter().zip(&columns).all(|(overall, column)| overall.coerces_to(column.1)) {
                        return Err(error(
                            "42804",
                            "the terms of a recursive query have columns of different types",
                        ));
                    }
                    let right = binder
                        .cast_columns(right, &columns.iter().map(|column| column.1).collect::<Vec<_>>())?;
                    let is_all = *set_quantifier == SetQuantifier::All;
                    let work = Some(work).filter(|id| right.outer_registers.contains(id));
                    Ok((columns, QueryBody::Set { operator: SetOperator::Union, is_all, left, right, work }))
                })?)
            }
            _ => self.bind_query(&cte.query)?,
        };
        let mut columns = query.columns.clone();
        apply_column_aliases(&mut columns, &cte.alias)?;
        self.ctes.push((fold_identifier(&cte.alias.name), columns, CteBinding::Query(query)));
        Ok(())
    }

    fn bind_query_body(&mut self, body: &SetExpr, clauses: OrderAndLimit) -> Result<Query> {
        let query = match body {
            SetExpr::Select(select) => return self.build_query(|binder| binder.bind_select(select, clauses)),
            SetExpr::Query(query) => self.bind_untyped_query(query)?,
            SetExpr::Values(values) => self.build_query(|binder| binder.bind_values(values))?,
            SetExpr::SetOperation { left, op, set_quantifier, right } => self.build_query(|binder| {
                let left = binder.bind_query_body(left, OrderAndLimit::default())?;
                let right = binder.bind_query_body(right, OrderAndLimit::default())?;
                let is_all = *set_quantifier == SetQuantifier::All;
                if is_all && *op != SetOperator::Union {
                    return Err(unsupported(format_args!("{op} ALL")));
                }
                let types = set_operation_types(&op.to_string(), &left.columns, &right.columns)?;
                let left = binder.cast_columns(left, &types)?;
                let right = binder.cast_columns(right, &types)?;
                Ok((left.columns.clone(), QueryBody::Set { operator: *op, is_all, left, right, work: None }))
            })?,
            _ => return Err(unsupported("a statement other than a query")),
        };
        if clauses.order.is_empty() && clauses.limit.or(clauses.offset).is_none() {
            return Ok(query);
        }
        let query = self.resolve_unknown_columns(query)?;
        self.wrap_in_select(query, clauses)
    }

    /// Wraps a query in `SELECT * FROM query`, with the given ORDER BY, OFFSET and LIMIT.
    fn wrap_in_select(&mut self, query: Arc<Query>, clauses: OrderAndLimit) -> Result<Query> {
        self.build_query(|binder| {
            let id = binder.next_id();
            let outputs = columns_of(id, &query.columns);
            binder.registers_read.extend(&query.outer_registers);
            binder.scopes.push(Scope::default());
            binder.add_table_to_scope("", &None, outputs.clone())?;
            let item = FromItem {
                id,
                dependencies: query.outer_registers.clone(),
                source: Source::Query(query),
                left_join_conditions: None,
            };
            let (_, steps) = joins::plan_joins(FromList { items: vec![item], conditions: Vec::new() });
            binder.begin_precomputed_calls();
            binder.end_select(Select { steps, ..Select::default() }, outputs, None, clauses)
        })
    }

    fn cast_columns(&mut self, mut query: Query, types: &[Type]) -> Result<Arc<Query>> {
        let differing = || query.columns.iter().zip(types).filter(|(column, to)| column.1 != **to);
        if differing().next().is_none() {
            return Ok(Arc::new(query));
        }
        if !matches!(query.body, QueryBody::Select(_)) {
            query = self.wrap_in_select(Arc::new(query), OrderAndLimit::default())?;
        }
        if let QueryBody::Select(select) = &mut query.body {
            for ((output, column), to) in select.outputs.iter_mut().zip(&mut query.columns).zip(types) {
                (*output, column.1) = (self.cast(output.clone(), *to)?, *to);
            }
        }
        Ok(Arc::new(query))
    }

    fn bind_values(&mut self, values: &ast::Values) -> Result<(Columns, QueryBody)> {
        self.scopes.push(Scope::default());
        let rows = values.rows.iter().map(|row| self.bind_exprs(&row.content)).collect::<Result<Vec<_>>>()?;
        self.scopes.pop();

        let width = rows.first().map_or(0, Vec::len);
        if rows.iter().any(|row| row.len() != width) {
            return Err(error("42601", "VALUES lists must all be the same length"));
        }
        check_column_count(width)?;

        let column = |position: usize| {
            Ok((
                format!("column{}", position + 1),
                unknown_as_text(common_type("VALUES", rows.iter().map(|row| row[position].data_type))?),
            ))
        };
        let columns = (0..width).map(column).collect::<Result<Columns>>()?;
        let convert =
            |row: Vec<Expr>| row.into_iter().zip(&columns).map(|(expr, to)| self.cast(expr, to.1)).collect();
        let rows = rows.into_iter().map(convert).collect::<Result<_>>()?;
        Ok((columns, QueryBody::Values(rows)))
    }

    /// Allows aggregate, window and set-returning calls in the current scope, and reserves a register for
    /// each of these three kinds.
    fn begin_precomputed_calls(&mut self) {
        if let Some(scope) = self.scopes.last_mut() {
            scope.precomputed_calls =
                Some(PrecomputedCalls { id: self.id_count, ..PrecomputedCalls::default() });
        }
        self.id_count += 3;
    }

    fn bind_select(&mut self, select: &ast::Select, clauses: OrderAndLimit) -> Result<(Columns, QueryBody)> {
        let is_plain = select.into.is_none() && select.top.is_none() && select.qualify.is_none();
        let keys = match &select.group_by {
            GroupByExpr::Expressions(keys, modifiers) if is_plain && modifiers.is_empty() => keys,
            _ => return Err(unsupported("this form of SELECT")),
        };

        self.scopes.push(Scope::default());
        let mut joined = FromList::default();
        select.from.iter().try_for_each(|table| self.bind_joins(table, &mut joined))?;
        if let Some(condition) = &select.selection {
            joined.conditions.push(self.expr_of_type("WHERE", condition, Type::BOOL)?);
        }

        self.begin_precomputed_calls();
        let mut outputs = Vec::new();
        for item in &select.projection {
            self.bind_select_item(item, &mut outputs)?;
            check_column_count(outputs.len())?;
        }

        let mut group_by = Vec::new();
        for key in keys {
            // In GROUP BY, an input column takes precedence over an output column of the same name.
            let is_input = matches!(key, ast::Expr::Identifier(name) if self.resolve_column(None, &fold_identifier(name)).is_ok());
            group_by.push(match output_position("GROUP BY", key, &outputs)? {
                Some(position) if !is_input => self.copy_expr(&outputs[position].1)?,
                _ => self.bind_expr(key)?,
            });
        }
        let having = select
            .having
            .as_ref()
            .map(|having| self.expr_of_type("HAVING", having, Type::BOOL))
            .transpose()?;
        joined.items.extend(self.grouped_set_call_as_table(&group_by));

        let (guards, steps) = joins::plan_joins(joined);
        let group_by = (!group_by.is_empty() || having.is_some()).then_some(group_by);
        self.end_select(
            Select { constant_conditions: guards, steps, group_by, having, ..Select::default() },
            outputs,
            select.distinct.as_ref(),
            clauses,
        )
    }

    /// If the query groups by its only set-returning call, turns that call into a table of the join.
    fn grouped_set_call_as_table(&mut self, keys: &[Expr]) -> Option<FromItem> {
        let calls = self.scopes.last_mut()?.precomputed_calls.as_mut()?;
        let id = calls.id + 2;
        let is_grouped =
            calls.set_returning_calls.len() == 1 && keys.iter().any(|key| key.registers_read().contains(&id));
        let array = calls.set_returning_calls.pop_if(|array| {
            is_grouped
                && array.data_type != Type::RECORD
                && array.registers_read().is_disjoint(&(calls.id..id).collect())
        })?;
        Some(FromItem {
            id,
            dependencies: array.registers_read(),
            source: Source::Elements(array),
            left_join_conditions: None,
        })
    }

    fn bind_select_item(&mut self, item: &SelectItem, outputs: &mut Vec<(String, Expr)>) -> Result<()> {
        let table = match item {
            SelectItem::UnnamedExpr(expr) => {
                return self.bind_expr(expr).map(|bound| outputs.push((column_name(expr), bound)));
            }
            SelectItem::ExprWithAlias { expr, alias } => {
                return self.bind_expr(expr).map(|bound| outputs.push((fold_identifier(alias), bound)));
            }
            SelectItem::Wildcard(_) => None,
            SelectItem::QualifiedWildcard(ast::SelectItemQualifiedWildcardKind::ObjectName(name), _) => {
                Some(split_schema_and_name(name).1)
            }
            _ => return Err(unsupported(item)),
        };
        let start_len = outputs.len();
        for entry in
            self.tables().iter().filter(|entry| table.as_ref().is_none_or(|table| entry.name == *table))
        {
            if table.is_none() && !entry.using_columns.is_empty() {
                return Err(unsupported("* over a join with USING"));
            }
            outputs.extend(entry.columns.iter().cloned());
        }
        if outputs.len() == start_len {
            return Err(table.as_deref().map_or(
                error("42601", "SELECT * with no tables specified is not valid"),
                missing_table_error,
            ));
        }
        self.charge_nodes(outputs.len() - start_len)
    }

    /// Binds ORDER BY, DISTINCT, OFFSET and LIMIT, validates the grouping, and leaves the scope.
    fn end_select(
        &mut self,
        mut select: Select,
        outputs: Vec<(String, Expr)>,
        distinct: Option<&Distinct>,
        clauses: OrderAndLimit,
    ) -> Result<(Columns, QueryBody)> {
        let width = outputs.len();
        let mut exprs: Vec<_> = outputs.iter().map(|(_, expr)| expr.clone()).collect();

        let mut position = |binder: &mut Self, clause: &str, key: &ast::Expr| {
            if let Some(position) = output_position(clause, key, &outputs)? {
                return Ok(position);
            }
            let expr = binder.bind_expr(key)?;
            let position = exprs.iter().position(|output| *output == expr).unwrap_or(exprs.len());
            exprs.extend((position == exprs.len()).then_some(expr));
            check_column_count(exprs.len()).map(|()| position)
        };

        for key in clauses.order {
            select.order.push((position(self, "ORDER BY", &key.expr)?, sort_direction(key)?));
        }

        select.distinct = match distinct {
            Some(Distinct::Distinct) if select.order.iter().any(|(position, _)| *position >= width) => {
                return Err(error(
                    "42P10",
                    "for SELECT DISTINCT, ORDER BY expressions must appear in select list",
                ));
            }
            Some(Distinct::Distinct) => Some((0..width).collect()),
            Some(Distinct::On(keys)) => {
                Some(keys.iter().map(|key| position(self, "DISTINCT ON", key)).collect::<Result<_>>()?)
            }
            Some(Distinct::All) | None => None,
        };

        select.outputs = exprs;

        let scope = self.scopes.pop().unwrap_or_default();
        select.precomputed_calls = scope.precomputed_calls.unwrap_or_default();
        if !select.precomputed_calls.aggregates.is_empty() {
            select.group_by.get_or_insert_default();
        }
        if let Some(keys) = &select.group_by {
            let local_ids: RegisterIds = select.steps.iter().map(|step| step.id).collect();
            if keys.iter().flat_map(Expr::registers_read).any(|id| {
                (select.precomputed_calls.id..select.precomputed_calls.id + 3).contains(&id)
                    && !local_ids.contains(&id)
            }) {
                return Err(error(
                    "42803",
                    "aggregate, window and set-returning functions are not allowed in GROUP BY",
                ));
            }
            if let Some(ungrouped_column) = select
                .outputs
                .iter()
                .chain(&select.having)
                .find_map(|expr| find_ungrouped_column(expr, keys, &local_ids))
            {
                let mut columns = scope
                    .tables
                    .iter()
                    .flat_map(|table| table.columns.iter().map(move |column| (table, column)));
                let name = columns
                    .find(|(_, column)| column.1 == *ungrouped_column)
                    .map(|(table, column)| format!("{}.{}", table.name, column.0));
                let name = name.unwrap_or_default();
                let message = format!(
                    "column \"{name}\" must appear in the GROUP BY clause or be used in an aggregate function"
                );
                return Err(error("42803", message));
            }
        }

        self.scopes.push(Scope::default());
        select.offset =
            clauses.offset.map(|offset| self.expr_of_type("OFFSET", offset, Type::INT8)).transpose()?;
        select.limit =
            clauses.limit.map(|limit| self.expr_of_type("LIMIT", limit, Type::INT8)).transpose()?;
        self.scopes.pop();
        Ok((
            outputs.into_iter().map(|(name, expr)| (name, expr.data_type)).collect(),
            QueryBody::Select(Box::new(select)),
        ))
    }
}

fn check_column_count(columns: usize) -> Result<()> {
    if columns > MAX_COLUMNS {
        return Err(error("54011", format!("target lists can have at most {MAX_COLUMNS} entries")));
    }
    Ok(())
}

fn set_operation_types(operator: &str, left: &Columns, right: &Columns) -> Result<Vec<Type>> {
    if left.len() != right.len() {
        return Err(error("42601", format!("each {operator} query must have the same number of columns")));
    }
    left.iter()
        .zip(right)
        .map(|(left, right)| common_type(operator, [left.1, right.1]).map(unknown_as_text))
        .collect()
}

/// Resolves a GROUP BY, ORDER BY or DISTINCT ON key that is an output column's number or name. Returns that
/// column's position.
fn output_position(clause: &str, key: &ast::Expr, outputs: &[(String, Expr)]) -> Result<Option<usize>> {
    match key {
        ast::Expr::Value(ast::ValueWithSpan { value: ast::Value::Number(digits, _), .. }) => {
            match digits.parse::<usize>() {
                Ok(number) if (1..=outputs.len()).contains(&number) => Ok(Some(number - 1)),
                _ => Err(error("42P10", format!("{clause} position {digits} is not in select list"))),
            }
        }
        ast::Expr::Identifier(name) => {
            Ok(outputs.iter().position(|output| output.0 == fold_identifier(name)))
        }
        _ => Ok(None),
    }
}

/// Finds a column that `expr` reads but that is not grouped.
fn find_ungrouped_column<'a>(expr: &'a Expr, keys: &[Expr], local_ids: &RegisterIds) -> Option<&'a Expr> {
    match expr.kind {
        _ if keys.contains(expr) => None,
        ExprKind::Column(id, _) | ExprKind::IfRow(id) => local_ids.contains(&id).then_some(expr),
        _ => expr.args.iter().find_map(|arg| find_ungrouped_column(arg, keys, local_ids)),
    }
}
