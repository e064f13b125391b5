//! Binds queries in the PostgreSQL dialect. The shared binder calls into this module wherever the dialects
//! differ; expressions are bound by [`streamkeeper_sql_expr::expr::postgres`].
//!
//! - `normalize`: rewrites the syntax that does not depend on names; `select`: GROUP BY, ORDER BY, DISTINCT
//!   ON and set-returning functions; `aggregates`: aggregate and window functions; `order`: the order of
//!   subqueries; `aggregate_names`: recognizes aggregate calls
//! - `built_in`: the aggregates that Flink has no accumulator for; `within_group`: percentiles and
//!   hypothetical ranks; `whole_rows`: a relation's row as a value
//! - `equality`: intervals and floats as keys; `names`: case-insensitive names
//! - `differences`: constructs whose results differ between Flink SQL and PostgreSQL
//!
//! Invariant: a view is bound in its own dialect, whatever the dialect of the query that reads it.

mod aggregate_names;
mod aggregates;
mod built_in;
pub mod differences;
mod equality;
mod names;
mod normalize;
mod order;
mod select;
mod whole_rows;
mod within_group;

use sqlparser::ast::{self, Expr, FunctionArg, FunctionArgExpr, Ident, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::postgres::{
    Expressions, PgType, Target, assign, cast_to, is_interval, unify,
};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, fold};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::plain_call;
use streamkeeper_types::schema::{DataType, TypeKind};

pub(super) use self::aggregate_names::{built_in_name, is_aggregate};
pub(super) use self::order::{unordered, with_visible_sort_keys};
use super::scope::Scope;
use super::{Binder, NestedScope};
use crate::plan::correlated::with_seed_rows;
use crate::plan::{Column, Node, Plan, all_columns};

type Result<T> = std::result::Result<T, SqlError>;

impl Binder<'_> {
    /// Binds a top-level query in the PostgreSQL dialect. For the query of an INSERT, `targets` has the types
    /// of the target columns.
    pub(super) fn postgres_query(&mut self, query: &ast::Query, targets: &[TypeKind]) -> Result<Plan> {
        self.postgres_rows(query, targets, targets.is_empty())
    }

    /// Like [`Self::postgres_query`]. Unless `is_ordered`, the order of the rows does not matter.
    pub(super) fn postgres_rows(
        &mut self,
        query: &ast::Query,
        targets: &[TypeKind],
        is_ordered: bool,
    ) -> Result<Plan> {
        let was_postgres = std::mem::replace(&mut self.is_postgres, true);
        let plan = self.normalized(query).and_then(|query| self.normalized_query(&query, targets));
        self.is_postgres = was_postgres;
        let plan = if is_ordered { order::ordered_at_top(plan?) } else { unordered(plan?) };
        let converted = |(at, value): (usize, ScalarExpr)| match (targets.get(at), PgType::of_expr(&value)) {
            (Some(target), _) => assign(value, target, self.ctx),
            (None, PgType::Unknown) => cast_to(value, &Target::Plain(PgType::Text), self.ctx),
            (None, _) => Ok(value),
        };
        let values = column_values(&plan).into_iter().enumerate().map(converted).collect::<Result<_>>();
        Ok(project_values(plan, values.map_err(|error| error.at(query.span()))?))
    }

    fn normalized_query(&mut self, query: &ast::Query, targets: &[TypeKind]) -> Result<Plan> {
        if let ast::SetExpr::Values(values) = &*query.body
            && !targets.is_empty()
            && query.limit_clause.is_none()
        {
            return self.postgres_values(values, targets);
        }

        let enclosing = std::mem::replace(&mut self.whole_rows, whole_rows::candidate_names(query));
        let plan = self.query(query);
        self.whole_rows = enclosing;
        if self.ctx.streaming && self.has_postgres_results() { plan.map(with_seed_rows) } else { plan }
    }

    /// Binds an expression that is not part of a query. A bare literal or parameter remains untyped.
    pub(super) fn standalone_expression(&mut self, expr: Expr, scope: &Scope) -> Result<ScalarExpr> {
        let was_postgres = std::mem::replace(&mut self.is_postgres, true);
        let bound = self
            .normalized_expression(expr)
            .and_then(|expr| self.with_expressions(scope, |expressions| expressions.bind(&expr)));
        self.is_postgres = was_postgres;
        bound
    }

    fn with_expressions<T>(&self, scope: &Scope, bind: impl FnOnce(&Expressions<'_>) -> T) -> T {
        let names = names::CaseInsensitive(NestedScope { scope, outer: &self.outer });
        bind(&Expressions { names: &names, ctx: self.ctx })
    }

    /// Binds a scalar expression. An untyped literal or parameter gets the type that the `unknown` argument
    /// specifies.
    pub(super) fn postgres_scalar(
        &self,
        expr: &Expr,
        scope: &Scope,
        unknown: Option<PgType>,
    ) -> Result<ScalarExpr> {
        self.with_expressions(scope, |expressions| expressions.complete(expr, unknown))
    }

    pub(super) fn postgres_values(&self, values: &ast::Values, targets: &[TypeKind]) -> Result<Plan> {
        let first = values.rows.first().map_or(&[][..], |row| &row.content[..]);
        let span = first.first().map_or(Span::empty(), Spanned::span);
        if values.rows.iter().any(|row| row.content.len() != first.len()) {
            return Err(SqlError::validation("VALUES lists must all be the same length", span));
        }
        let mut rows = vec![Vec::new(); values.rows.len()];
        let mut schema = Vec::new();
        for at in 0..first.len() {
            let cell = |expr: &Expr| {
                let value = self.with_expressions(&Scope::default(), |expressions| expressions.bind(expr))?;
                match targets.get(at) {
                    Some(target) => assign(value, target, self.ctx).map_err(|error| error.at(expr.span())),
                    None => Ok(value),
                }
            };
            let cells = values.rows.iter().map(|row| cell(&row.content[at])).collect::<Result<_>>()?;
            let cells = unify("VALUES", cells, self.ctx).map_err(|error| error.at(span))?;
            let nullable = cells.iter().any(|cell| cell.data_type().nullable);
            let kind = cells.first().map_or(TypeKind::Null, |cell| cell.data_type().kind.clone());
            schema.push(Column::new(format!("column{}", at + 1), DataType { kind, nullable }));
            rows.iter_mut().zip(&cells).for_each(|(row, cell)| row.push(fold(cell, self.ctx)));
        }
        Ok(Plan { node: Node::Values { rows }, schema })
    }

    /// In the PostgreSQL dialect, casts the operands of a set operation to their common column types.
    pub(super) fn with_unified_types(&self, [left, right]: [Plan; 2], span: Span) -> Result<[Plan; 2]> {
        if !self.is_postgres || left.schema.len() != right.schema.len() {
            return Ok([left, right]);
        }

        let mut columns = [Vec::new(), Vec::new()];
        for (a, b) in column_values(&left).into_iter().zip(column_values(&right)) {
            let pair = unify("UNION", vec![a, b], self.ctx).map_err(|error| error.at(span))?;
            columns.iter_mut().zip(pair).for_each(|(side, value)| side.push(value));
        }

        let [left_columns, right_columns] = columns;
        Ok([project_values(left, left_columns), project_values(right, right_columns)])
    }
}

/// Converts each `interval` column to PostgreSQL's text format, for clients that do not know the type.
pub fn with_interval_texts(plan: Plan, ctx: &EvalContext) -> Result<Plan> {
    cast_columns_to_text(plan, ctx, is_interval)
}

/// Converts each record that the query constructs, such as `ROW(1, 2)`, to PostgreSQL's text format. ROW
/// columns that come from tables are not converted.
pub fn with_record_texts(plan: Plan, ctx: &EvalContext) -> Result<Plan> {
    let mut table_column_types = Vec::new();
    for node in plan.nodes_with_lookups() {
        if let Node::Scan { table, .. } = &node.node {
            table_column_types.extend(table.physical.iter().map(|field| field.data_type.kind.clone()));
        }
    }

    let is_constructed = |kind: &TypeKind| !table_column_types.iter().any(|outer| contains_type(outer, kind));
    cast_columns_to_text(plan, ctx, |kind| {
        matches!(kind, TypeKind::Row(_)) && !is_interval(kind) && is_constructed(kind)
    })
}

fn contains_type(outer: &TypeKind, row: &TypeKind) -> bool {
    match (outer, row) {
        (TypeKind::Row(fields), TypeKind::Row(row_fields)) => {
            fields.iter().map(|field| &field.name).eq(row_fields.iter().map(|field| &field.name))
                || fields.iter().any(|field| contains_type(&field.data_type.kind, row))
        }
        (TypeKind::Array(element) | TypeKind::Multiset(element) | TypeKind::Map(_, element), _) => {
            contains_type(&element.kind, row)
        }
        _ => false,
    }
}

/// Casts the plan's columns whose types satisfy `is_selected` to `text`.
fn cast_columns_to_text(
    plan: Plan,
    ctx: &EvalContext,
    is_selected: impl Fn(&TypeKind) -> bool,
) -> Result<Plan> {
    let mut values = all_columns(&plan.schema);
    for value in values.iter_mut().filter(|value| is_selected(&value.data_type().kind)) {
        *value = cast_to(value.clone(), &Target::Plain(PgType::Text), ctx)?;
    }
    Ok(project_values(plan, values))
}

/// References to a plan's columns. A column that is an untyped literal is returned as that literal.
fn column_values(plan: &Plan) -> Vec<ScalarExpr> {
    let mut values = all_columns(&plan.schema);
    let mut source = plan;
    while let Node::Sort { input, .. } = &source.node {
        source = input;
    }
    if let Node::Calc { projection, .. } = &source.node {
        let unknown =
            values.iter_mut().zip(projection).filter(|(_, expr)| PgType::of_expr(expr) == PgType::Unknown);
        unknown.for_each(|(value, expr)| value.clone_from(expr));
    }
    values
}

/// Projects the plan to `values`, which replace its columns.
fn project_values(plan: Plan, values: Vec<ScalarExpr>) -> Plan {
    if values.iter().all(|value| matches!(value, ScalarExpr::Column { .. })) {
        return plan;
    }
    let names = plan.schema.iter().map(|column| column.name.clone()).collect();
    plan.calc(None, values, names)
}

fn unnamed_arguments(args: impl IntoIterator<Item = Expr>) -> Vec<FunctionArg> {
    args.into_iter().map(|arg| FunctionArg::Unnamed(FunctionArgExpr::Expr(arg))).collect()
}

/// Builds the AST of the call `name(args)`.
fn call(name: &str, args: impl IntoIterator<Item = Expr>) -> Expr {
    Expr::Function(plain_call(ObjectName::from(vec![Ident::new(name)]), unnamed_arguments(args)))
}

fn text(value: &str) -> Expr {
    Expr::value(ast::Value::SingleQuotedString(value.to_owned()))
}

fn number(value: impl ToString) -> Expr {
    Expr::value(ast::Value::Number(value.to_string(), false))
}

fn cast(value: Expr, type_name: &str) -> Expr {
    let data_type = ast::DataType::Custom(ObjectName::from(vec![Ident::new(type_name)]), Vec::new());
    Expr::Cast { kind: ast::CastKind::Cast, expr: Box::new(value), data_type, format: None }
}

fn binary(left: Expr, op: ast::BinaryOperator, right: Expr) -> Expr {
    Expr::BinaryOp { left: Box::new(left), op, right: Box::new(right) }
}

fn sort_key(expr: Expr, is_descending: bool, nulls_first: bool) -> ast::OrderByExpr {
    let sort = is_descending.then_some(ast::OrderBySort::Desc);
    ast::OrderByExpr {
        expr,
        options: ast::OrderByOptions { sort, nulls_first: Some(nulls_first) },
        with_fill: None,
    }
}

/// Moves an expression out of its tree, leaving NULL in its place.
fn take_expr(expr: &mut Expr) -> Expr {
    std::mem::replace(expr, Expr::value(ast::Value::Null))
}
