//! The binder: turns `sqlparser`'s AST into a logical plan, resolving names, types, time attributes and
//! windows.
//!
//! Flink constructs that Streamkeeper does not support are rejected here, with their name and source
//! location. A bound plan therefore has the same semantics as in Flink.
//!
//! - [`scope`]: name resolution
//! - `from`: tables, joins and window table functions; `using`: USING and NATURAL joins
//! - `select`: a single SELECT; `aggregate`: its aggregates; `over`: OVER windows; `qualify`: QUALIFY;
//!   `state_ttl`: the `STATE_TTL` hint; `join_hints`: hints such as `BROADCAST`; `order`: ORDER BY and LIMIT
//! - `named_windows`: the WINDOW clause; `extended_frame`: GROUPS, EXCLUDE and other frames of PostgreSQL
//! - `extraction`, `subquery`, `outer_aggregates`: subqueries in expressions; `lateral`: in FROM and ON;
//!   `sample`: TABLESAMPLE
//! - `postgres`: the PostgreSQL dialect; `view_barrier`: views for users who may not read their tables
//! - `user_functions`: user-defined table and aggregate functions
//! - `insert`: the schema check against a sink; `record`: the schema check against a Rust record type

mod added_columns;
mod aggregate;
mod changelog_functions;
mod extended_frame;
mod extraction;
mod from;
mod group_window;
mod grouping;
pub(crate) mod insert;
mod join_hints;
mod lateral;
mod match_recognize;
mod named_windows;
mod order;
mod outer_aggregates;
mod over;
pub mod postgres;
mod predict;
mod qualify;
pub mod record;
mod sample;
pub mod scope;
mod select;
mod select_advice;
mod sets;
pub mod settings;
mod state_ttl;
mod subquery;
mod subquery_errors;
mod temporal;
mod time_travel;
mod user_functions;
mod using;
mod view_barrier;
mod window;
pub mod write;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use sqlparser::ast::{self, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::Connector;
use streamkeeper_sql_expr::expr::call_site::CallSite;
use streamkeeper_sql_expr::expr::watermark::CURRENT_WATERMARK;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, cast, common_type};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::postgres::rules::TableRules;
use streamkeeper_sql_parser::planning::spend;
use streamkeeper_types::schema::TypeKind;

pub use self::from::file_stem;
pub use self::from::quoted;
use self::order::OrderAndLimit;
use self::scope::Scope;
use crate::catalog::DatabasePath;
use crate::plan::legacy::PlanChange;
use crate::plan::volatile::{has_unlabelled_calls, label_calls};
use crate::plan::{Column, Node, Plan, Table, all_columns};

/// The table or view that a name in FROM resolves to.
pub enum ResolvedRelation {
    /// A table.
    Table(Arc<Table>),
    /// A view, with its query and its declared column names. If the view declares no names, the query's
    /// column names apply.
    View { path: [String; 3], query: Box<ast::Query>, columns: Vec<String>, database: DatabasePath },
}

/// Resolves table and view names for the binder.
pub trait RelationResolver {
    /// Resolves a table or view, and merges `hints` into its options. An unqualified name is looked up in
    /// `database`, or in the current database if that is `None`.
    ///
    /// # Errors
    /// When there is no such table or view.
    fn find(
        &self,
        database: Option<&DatabasePath>,
        name: &[String],
        hints: &BTreeMap<String, String>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError>;

    /// Resolves a quoted path to a table over those files, unless a table has that name. `rowtime` names the
    /// column to use as the time attribute, if its type allows. Files are bounded, so no row is late.
    ///
    /// # Errors
    /// When there is no such file, or its columns cannot be inferred.
    fn find_files(
        &self,
        database: Option<&DatabasePath>,
        path: &str,
        hints: &BTreeMap<String, String>,
        rowtime: Option<&str>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError>;

    /// Rewrites the unquoted parts of a name in the PostgreSQL dialect to the letter case that the catalog
    /// declares.
    fn respell(&self, _database: Option<&DatabasePath>, _name: &mut ast::ObjectName) {}

    /// Like [`Self::respell`], for the table that a statement changes.
    fn respell_target(&self, name: &mut ast::ObjectName) {
        self.respell(None, name);
    }

    /// Whether the columns that a write to this table names must match exactly, as in PostgreSQL.
    fn has_exact_names(&self, _table: &Table) -> bool {
        false
    }

    /// The statement's start as a `timestamptz` literal, if `now()` is the start of an earlier statement.
    fn statement_time(&self) -> Option<String> {
        None
    }

    /// The defaults and constraints of a plain table.
    fn table_rules(&self, _table: &Table) -> Result<TableRules, SqlError> {
        Ok(TableRules::default())
    }

    /// The names of the tables that have a foreign key to a plain table. They are in its database.
    fn referencing_tables(&self, _table: &Table) -> Vec<String> {
        Vec::new()
    }

    /// The number of lookups that the resolver has recorded for the statement.
    fn lookup_count(&self) -> usize {
        0
    }

    /// Records the lookups in this range again when a view's plan is reused. A job's catalog definitions are
    /// ordered by their last lookup, so an object's last lookup must follow the lookups of all views that
    /// read the object.
    fn repeat_lookups(&self, _lookups: Range<usize>) {}

    /// Lists the connectors that match a predicate, for error messages.
    fn connector_names(&self, _predicate: fn(&Connector, &Capabilities) -> bool) -> String {
        String::new()
    }

    /// Whether all tables that the plan reads are known to be bounded.
    fn is_bounded(&self, _plan: &Plan) -> bool {
        false
    }

    /// The session's settings.
    fn settings(&self) -> settings::QuerySettings {
        settings::QuerySettings::default()
    }

    /// Whether the session has a dead-letter table.
    fn has_dead_letters(&self) -> bool {
        false
    }

    /// Whether the user may read a view without being allowed to read its tables.
    fn needs_view_barriers(&self) -> bool {
        false
    }
}

/// Maximum nesting depth of views and subqueries.
const MAX_DEPTH: usize = 64;

struct BoundView {
    plan: Plan,
    /// The range of the [lookups](RelationResolver::lookup_count) made while binding the view's query.
    lookups: Range<usize>,
}

/// Binds one statement.
pub struct Binder<'a> {
    pub names: &'a dyn RelationResolver,
    pub ctx: &'a EvalContext,
    /// The common table expressions in scope, each with the number of queries that enclose its definition.
    ctes: Vec<(String, Plan, usize)>,
    /// The views that the statement has bound, by path. All references to a view share its plan.
    views: HashMap<[String; 3], BoundView>,
    /// The database in which a view's unqualified names are looked up.
    database: Option<DatabasePath>,
    depth: usize,
    /// Whether the next query to bind is the outermost one. Only that query's row order is visible to the
    /// client.
    keeps_order: bool,
    /// The scopes of the enclosing queries.
    outer: Vec<Scope>,
    /// Whether the current query is in the PostgreSQL dialect.
    is_postgres: bool,
    /// The names that the current query may use for the whole row of a relation.
    whole_rows: BTreeSet<String>,
    /// The name of the view that is being bound, or empty for the statement itself.
    view_name: String,
    /// The source locations of the queries that have volatile calls.
    volatile_queries: Vec<Span>,
}

impl<'a> Binder<'a> {
    pub fn new(names: &'a dyn RelationResolver, ctx: &'a EvalContext) -> Self {
        Self {
            names,
            ctx,
            ctes: Vec::new(),
            views: HashMap::new(),
            database: None,
            depth: 0,
            keeps_order: true,
            outer: Vec::new(),
            is_postgres: false,
            whole_rows: BTreeSet::new(),
            view_name: String::new(),
            volatile_queries: Vec::new(),
        }
    }

    /// Whether the query is in the PostgreSQL dialect, and its plan version has [`PlanChange::PostgresResults`].
    fn has_postgres_results(&self) -> bool {
        self.is_postgres && self.names.settings().features.includes(PlanChange::PostgresResults)
    }

    /// The column names in `AS t (a, b)`. In the PostgreSQL dialect, the remaining columns retain their
    /// names.
    fn column_aliases(&self, alias: &ast::TableAlias, schema: &[Column]) -> Vec<String> {
        let mut names = column_names(&alias.columns);
        if self.is_postgres && !names.is_empty() {
            names.extend(schema.iter().skip(names.len()).map(|column| column.name.clone()));
        }
        names
    }

    fn find(
        &self,
        name: &[String],
        hints: &BTreeMap<String, String>,
        span: Span,
    ) -> Result<ResolvedRelation, SqlError> {
        self.names.find(self.database.as_ref(), name, hints, span)
    }

    /// Binds a query.
    pub fn query(&mut self, query: &ast::Query) -> Result<Plan, SqlError> {
        if streamkeeper_sql_parser::parser::postgres_source(query).is_some() {
            return self.postgres_query(query, &[]);
        }

        // Charge 100 steps, because binding a query costs as much as binding many expressions.
        spend(100);
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(SqlError::unsupported(
                format!("A query nested more than {MAX_DEPTH} levels deep"),
                query.span(),
            ));
        }

        let outer_cte_count = self.ctes.len();
        let rewritten = self.with_collected_groups(query)?;
        let plan = self.query_in_scope(rewritten.as_ref().unwrap_or(query));
        self.ctes.truncate(outer_cte_count);
        self.depth -= 1;
        let plan = plan?;
        plan.check_growth().map_err(|error| error.at(query.span()))?;
        Ok(self.label_volatile_calls(plan, query))
    }

    /// Labels the volatile calls that are written in `query`. Its source location identifies it, because
    /// rewrites such as that of `> ALL` bind one query several times.
    fn label_volatile_calls(&mut self, plan: Plan, query: &impl Spanned) -> Plan {
        if !self.needs_labels(&plan) {
            return plan;
        }

        let span = query.span();
        let known = self.volatile_queries.iter().position(|known| *known == span && span != Span::empty());
        let number = known.unwrap_or(self.volatile_queries.len());
        if known.is_none() {
            self.volatile_queries.push(span);
        }

        let plan = label_calls(plan, CallSite { owner: &self.view_name, query: number });
        postgres::with_visible_sort_keys(plan)
    }

    fn needs_labels(&self, plan: &Plan) -> bool {
        self.names.settings().features.includes(PlanChange::VolatileQueries) && has_unlabelled_calls(plan)
    }

    fn query_in_scope(&mut self, query: &ast::Query) -> Result<Plan, SqlError> {
        let keeps_order = std::mem::take(&mut self.keeps_order) || self.is_postgres;
        if let Some(with) = &query.with {
            if with.recursive {
                return Err(SqlError::unsupported("WITH RECURSIVE", with.span()));
            }
            for cte in &with.cte_tables {
                let plan = self.query(&cte.query)?;
                let names = self.column_aliases(&cte.alias, &plan.schema);
                let plan = rename(plan, &names, cte.alias.name.span)?;
                self.ctes.push((cte.alias.name.value.clone(), plan, self.outer.len()));
            }
        }
        let ordering = OrderAndLimit::of(query, keeps_order, self.is_postgres)?;
        if let ast::SetExpr::Select(select) = &*query.body {
            return self.select(select, &ordering).map_err(|error| select_advice::with_advice(error, select));
        }
        let plan = self.set_expr(&query.body)?;
        self.order_query_body(plan, &ordering)
    }

    fn set_expr(&mut self, body: &ast::SetExpr) -> Result<Plan, SqlError> {
        let plan = match body {
            ast::SetExpr::Select(select) => self
                .select(select, &OrderAndLimit::default())
                .map_err(|error| select_advice::with_advice(error, select)),
            ast::SetExpr::Query(query) => self.query(query),
            ast::SetExpr::Values(values) if self.is_postgres => self.postgres_values(values, &[]),
            ast::SetExpr::Values(values) => self.values(values),
            ast::SetExpr::SetOperation {
                op: ast::SetOperator::Union,
                set_quantifier: ast::SetQuantifier::All,
                ..
            } => self.union_all_chain(body),
            ast::SetExpr::SetOperation { left, op, set_quantifier, right } => {
                self.set_operation((left, right), *op, *set_quantifier, body.span())
            }
            other => Err(SqlError::unsupported(format!("`{other}` as a query"), other.span())),
        };
        Ok(self.label_volatile_calls(plan?, body))
    }

    fn values(&mut self, values: &ast::Values) -> Result<Plan, SqlError> {
        let scope = Scope::default();
        let mut rows: Vec<Vec<ScalarExpr>> = Vec::new();
        for row in &values.rows {
            let bound: Result<Vec<_>, _> = row.content.iter().map(|e| self.scalar(e, &scope)).collect();
            rows.push(bound?);
        }

        let width = rows.first().map_or(0, Vec::len);
        let span = values.rows.first().and_then(|r| r.content.first()).map_or(Span::empty(), Spanned::span);
        if rows.iter().any(|row| row.len() != width) {
            return Err(SqlError::validation(
                "All rows of VALUES must have the same number of columns",
                span,
            ));
        }

        let mut schema = Vec::new();
        for i in 0..width {
            let types: Vec<_> = rows.iter().map(|row| row[i].data_type().clone()).collect();
            let data_type = common_type(&types).ok_or_else(|| {
                SqlError::validation(
                    format!("The rows of VALUES have no common type in column {}", i + 1),
                    span,
                )
            })?;
            schema.push(Column::new(format!("EXPR${i}"), data_type));
        }

        for row in &mut rows {
            for (expr, column) in row.iter_mut().zip(&schema) {
                *expr = implicit_cast(expr.clone(), &column.data_type, span)?;
            }
        }
        Ok(Plan { node: Node::Values { rows }, schema })
    }

    /// Binds a scalar expression.
    pub fn scalar(&self, expr: &ast::Expr, scope: &Scope) -> Result<ScalarExpr, SqlError> {
        if self.is_postgres {
            return self.postgres_scalar(expr, scope, None);
        }
        let names = NestedScope { scope, outer: &self.outer };
        let bound = streamkeeper_sql_expr::expr::bind::bind_expr(
            &self.names.settings().with_casts(expr),
            &names,
            self.ctx,
        )?;
        Ok(streamkeeper_sql_expr::expr::fold(&bound, self.ctx))
    }

    /// Binds a condition.
    pub(crate) fn condition(
        &self,
        expr: &ast::Expr,
        scope: &Scope,
        clause: &str,
    ) -> Result<ScalarExpr, SqlError> {
        let bound = match self.is_postgres {
            true => self.postgres_scalar(
                expr,
                scope,
                Some(streamkeeper_sql_expr::expr::postgres::PgType::Boolean),
            )?,
            false => self.scalar(expr, scope)?,
        };
        match bound.data_type().kind {
            TypeKind::Boolean => Ok(bound),
            TypeKind::Null => implicit_cast(bound, &TypeKind::Boolean.into(), expr.span()),
            _ => Err(SqlError::validation(
                format!("{clause} must be a BOOLEAN condition, but it is of type {}", bound.data_type()),
                expr.span(),
            )),
        }
    }
}

/// The scope of a query together with the scopes of its enclosing queries.
struct NestedScope<'a> {
    scope: &'a Scope,
    outer: &'a [Scope],
}

impl NestedScope<'_> {
    /// Resolves a name in the innermost enclosing query for which `resolve` succeeds, as a correlated
    /// reference.
    fn in_enclosing(
        &self,
        resolve: impl Fn(&Scope) -> Option<(ScalarExpr, usize)>,
    ) -> Option<(ScalarExpr, usize)> {
        (1..).zip(self.outer.iter().rev()).find_map(|(level, scope)| {
            let (expr, consumed_parts) = resolve(scope)?;
            let outer = expr.rewrite(&|expr| match expr {
                ScalarExpr::Column { index, name, data_type } => {
                    ScalarExpr::Outer { level, index, name, data_type }
                }
                other => other,
            });
            Some((outer, consumed_parts))
        })
    }
}

impl streamkeeper_sql_expr::expr::bind::Scope for NestedScope<'_> {
    fn resolve(&self, parts: &[ast::Ident]) -> Result<(ScalarExpr, usize), SqlError> {
        let error = match self.scope.resolve(parts) {
            // Prefer an enclosing query's table over a column of the same name that has no fields.
            Ok((column, consumed))
                if consumed < parts.len()
                    && !matches!(column.data_type().kind, TypeKind::Row(_) | TypeKind::Variant) =>
            {
                let enclosing = self.in_enclosing(|scope| {
                    scope.resolve(parts).ok().filter(|(_, outer_consumed)| *outer_consumed > consumed)
                });
                return Ok(enclosing.unwrap_or((column, consumed)));
            }
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        self.in_enclosing(|scope| scope.resolve(parts).ok())
            .map(Ok)
            .or_else(|| self.scope.resolve_field(parts))
            .or_else(|| self.in_enclosing(|scope| scope.resolve_field(parts)?.ok()).map(Ok))
            .unwrap_or(Err(error))
    }

    fn is_inferred(&self, column: &ScalarExpr) -> bool {
        let (scope, index) = match column {
            ScalarExpr::Column { index, .. } => (Some(self.scope), index),
            ScalarExpr::Outer { level, index, .. } => (self.outer.iter().rev().nth(level - 1), index),
            _ => return false,
        };
        scope.and_then(|scope| scope.schema.get(*index)).is_some_and(|column| column.is_inferred)
    }

    /// Checks the argument of CURRENT_WATERMARK. The check is made here because only the scope knows which
    /// columns are rowtime attributes.
    fn intercept(&self, expr: &ast::Expr) -> Option<Result<ScalarExpr, SqlError>> {
        let ast::Expr::Function(function) = expr else { return None };
        if !function.name.to_string().eq_ignore_ascii_case(CURRENT_WATERMARK) {
            return None;
        }
        let ast::FunctionArguments::List(list) = &function.args else { return None };
        let [ast::FunctionArg::Unnamed(ast::FunctionArgExpr::Expr(arg))] = list.args.as_slice() else {
            return None;
        };
        let column = match arg {
            ast::Expr::Identifier(name) => self.scope.resolve(std::slice::from_ref(name)),
            ast::Expr::CompoundIdentifier(parts) => self.scope.resolve(parts),
            _ => return Some(Err(not_rowtime_error(arg))),
        };
        match column {
            Ok((ScalarExpr::Column { index, .. }, _)) if self.scope.schema[index].rowtime => None,
            Ok(_) => Some(Err(not_rowtime_error(arg))),
            Err(error) => Some(Err(error)),
        }
    }
}

fn not_rowtime_error(arg: &ast::Expr) -> SqlError {
    SqlError::validation(
        format!(
            "The argument of CURRENT_WATERMARK() must be a rowtime attribute, but was `{arg}`; \
             declare WATERMARK FOR a column of its table, and pass that column"
        ),
        arg.span(),
    )
}

/// Casts the expression to `data_type`, unless it already has that type.
pub(crate) fn implicit_cast(
    expr: ScalarExpr,
    data_type: &streamkeeper_types::schema::DataType,
    span: Span,
) -> Result<ScalarExpr, SqlError> {
    if expr.data_type().kind == data_type.kind {
        return Ok(expr);
    }
    cast(expr, data_type.clone(), false).map_err(|e| e.at(span))
}

/// Casts the plan's columns to the types of `schema`, and gives them its names.
pub(crate) fn cast_columns(plan: Plan, schema: &[Column], span: Span) -> Result<Plan, SqlError> {
    let mut changed = false;
    let mut projection = Vec::new();
    for (expr, to) in all_columns(&plan.schema).into_iter().zip(schema) {
        changed |= expr.data_type().kind != to.data_type.kind;
        projection.push(implicit_cast(expr, &to.data_type, span)?);
    }
    if !changed {
        return Ok(plan);
    }
    Ok(plan.calc(None, projection, schema.iter().map(|c| c.name.clone()).collect()))
}

/// The names in `AS t (a, b)`.
pub(crate) fn column_names(columns: &[ast::TableAliasColumnDef]) -> Vec<String> {
    columns.iter().map(|c| c.name.value.clone()).collect()
}

/// Renames the plan's columns. An empty `names` leaves them unchanged.
pub fn rename(mut plan: Plan, names: &[String], span: Span) -> Result<Plan, SqlError> {
    if names.is_empty() {
        return Ok(plan);
    }
    if names.len() != plan.schema.len() {
        return Err(SqlError::validation(
            format!(
                "{} column aliases are specified for a relation with {} columns",
                names.len(),
                plan.schema.len()
            ),
            span,
        ));
    }
    for (column, name) in plan.schema.iter_mut().zip(names) {
        column.name.clone_from(name);
    }
    Ok(plan)
}
