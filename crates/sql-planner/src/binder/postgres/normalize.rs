//! Rewrites a query in the PostgreSQL dialect to the forms that the shared binder expects.
//!
//! Afterwards, unquoted names are in lower case, every result column has a name, every sort key has an
//! explicit NULL order, LIMIT and OFFSET are numbers, and aggregate and window functions are qualified with
//! `pg_catalog`.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use sqlparser::ast::{
    self, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, LimitClause, NamedWindowExpr,
    ObjectName, ObjectNamePart, OrderByExpr, OrderBySort, Query, Select, SelectItem, SetExpr, Spanned,
    TableAlias, TableFactor, Value, VisitorMut, WindowFrameBound, WindowSpec, WindowType,
};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::postgres::{ALL, ANY, PgType, SERIES, Target, arguments, cast_to, evaluate};
use streamkeeper_sql_expr::integer_columns::widen;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{column_name, folded, parse_query, walk};

use super::aggregate_names::{self, SCHEMA};
use super::whole_rows::normalize_wildcards;
use super::{Result, call, cast, number, take_expr, text};
use crate::binder::Binder;
use crate::binder::extraction::has_subquery;
use crate::binder::scope::Scope;

/// The types whose names are also functions that cast to them.
const CAST_FUNCTIONS: [&str; 7] = ["bool", "float4", "float8", "int2", "int4", "int8", "text"];

/// The functions whose time advances within a transaction.
const CLOCK_FUNCTIONS: [&str; 2] = ["clock_timestamp", "statement_timestamp"];

impl Binder<'_> {
    pub(super) fn normalized(&self, query: &Query) -> Result<Query> {
        let mut query = Query { settings: None, ..query.clone() };
        match walk::visit_mut(&mut query, &mut Normalizer { binder: self, ctes: BTreeSet::new() }) {
            ControlFlow::Break(error) => Err(*error),
            ControlFlow::Continue(()) => Ok(query),
        }
    }

    pub(super) fn normalized_expression(&self, mut expr: Expr) -> Result<Expr> {
        match walk::visit_mut(&mut expr, &mut Normalizer { binder: self, ctes: BTreeSet::new() }) {
            ControlFlow::Break(error) => Err(*error),
            ControlFlow::Continue(()) => Ok(expr),
        }
    }
}

struct Normalizer<'a, 'b> {
    binder: &'a Binder<'b>,
    /// The names that WITH has defined so far.
    ctes: BTreeSet<String>,
}

/// The error is boxed because a visitor's result takes stack space at every level of the tree.
type Flow = ControlFlow<Box<SqlError>>;

fn to_control_flow(result: Result<()>) -> Flow {
    result.map_or_else(|error| ControlFlow::Break(Box::new(error)), ControlFlow::Continue)
}

impl Normalizer<'_, '_> {
    /// Evaluates the count of LIMIT or OFFSET. NULL is the same as omitting the clause.
    fn evaluate_row_count(&self, expr: &Expr) -> Result<Option<Expr>> {
        let binder = self.binder;
        let with_location = |error: SqlError| error.at(expr.span());
        let count = binder.postgres_scalar(expr, &Scope::default(), Some(PgType::BigInt))?;
        let count = cast_to(count, &Target::Plain(PgType::BigInt), binder.ctx).map_err(with_location)?;
        let value = evaluate(&count, binder.ctx).map_err(with_location)?;
        if value.null_count() > 0 {
            return Ok(None);
        }

        match widen(&value).map(|counts| counts[0]) {
            Some(..0) => Err(SqlError::validation(
                SqlState::InvalidRowCountInLimitClause.error("LIMIT and OFFSET must not be negative"),
                expr.span(),
            )),
            count => Ok(count.map(number)),
        }
    }

    fn normalize_limits(&self, query: &mut Query) -> Result<()> {
        if let Some(LimitClause::LimitOffset { limit, offset, .. }) = &mut query.limit_clause {
            *limit = limit.as_ref().map(|limit| self.evaluate_row_count(limit)).transpose()?.flatten();
            if let Some(offset) = offset {
                offset.value = self.evaluate_row_count(&offset.value)?.unwrap_or_else(|| number(0));
            }
        }
        if let Some(quantity) = query.fetch.as_mut().and_then(|fetch| fetch.quantity.as_mut()) {
            match self.evaluate_row_count(quantity)? {
                Some(count) => *quantity = count,
                None => query.fetch = None,
            }
        }
        Ok(())
    }

    fn normalize_function(&self, expr: &mut Expr) -> Result<()> {
        let Expr::Function(function) = expr else { return Ok(()) };
        let span = function.name.span();
        let mut parts: Vec<Ident> =
            function.name.0.iter().filter_map(ObjectNamePart::as_ident).cloned().collect();
        if parts.len() == 2 && parts[0].value == SCHEMA {
            parts.remove(0);
        }
        parts.iter_mut().for_each(|part| *part = Ident::with_span(span, part.value.to_lowercase()));
        let name = parts.iter().map(|part| &*part.value).collect::<Vec<_>>().join(".");

        if name.starts_with('$') {
            return Err(SqlError::validation(format!("function {name} does not exist"), span));
        }

        function.name = ObjectName::from(parts.clone());
        if aggregate_names::is_implemented(&name, function)
            && self.binder.ctx.find_udf(&function.name)?.is_none()
        {
            parts.insert(0, Ident::with_span(span, SCHEMA));
            function.name = ObjectName::from(parts);
        }

        if let Some(WindowType::WindowSpec(spec)) = &mut function.over {
            normalize_frame(spec);
        }

        match &mut function.args {
            FunctionArguments::List(list) if list.args.is_empty() && CLOCK_FUNCTIONS.contains(&&*name) => {
                if let Some(time) = self.binder.names.statement_time() {
                    *expr = cast(text(&time), "timestamptz");
                }
            }
            FunctionArguments::Subquery(query) if name == "array" => *expr = array_of_query(query)?,
            FunctionArguments::List(list) if CAST_FUNCTIONS.contains(&&*name) => {
                if let Some([value]) = arguments(&list.args).as_deref()
                    && self.binder.ctx.find_udf(&function.name)?.is_none()
                {
                    *expr = cast((*value).clone(), &name);
                }
            }
            FunctionArguments::List(list)
                if ["tumble", "hop", "session"].iter().any(|window| name.starts_with(window)) =>
            {
                for arg in list.args.iter_mut().skip(1) {
                    if let FunctionArg::Unnamed(FunctionArgExpr::Expr(length)) = arg {
                        normalize_window_length(length);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Converts a window length to one of Flink's intervals, in which 24 hours are a day.
fn normalize_window_length(length: &mut Expr) {
    let is_text = matches!(length, Expr::Value(value) if matches!(value.value, Value::SingleQuotedString(_)));
    let is_cast = matches!(length, Expr::Cast { data_type: ast::DataType::Interval { .. }, .. });
    if is_text || is_cast || matches!(length, Expr::Interval(_)) {
        *length = call("justify_hours", [cast(take_expr(length), "interval")]);
    }
}

fn normalize_frame(spec: &mut WindowSpec) {
    let frames = spec.window_frame.iter_mut().filter(|frame| frame.units == ast::WindowFrameUnits::Range);
    for bound in frames.flat_map(|frame| std::iter::once(&mut frame.start_bound).chain(&mut frame.end_bound))
    {
        if let WindowFrameBound::Preceding(Some(offset)) | WindowFrameBound::Following(Some(offset)) = bound {
            normalize_window_length(offset);
        }
    }
}

fn is_cast_to_char(expr: &Expr) -> bool {
    matches!(expr, Expr::Cast { data_type: ast::DataType::Char(_) | ast::DataType::Character(_), .. })
}

/// Wraps a cast to `char(n)` so that it drops trailing blanks, which comparisons, `length` and casts to text
/// ignore.
fn trim_cast(expr: &mut Expr) {
    let mut outer = expr.clone();
    if let Expr::Cast { expr: value, .. } = &mut outer {
        **value = call("rtrim", [take_expr(expr)]);
    }
    *expr = outer;
}

/// Removes the trailing blanks of a literal that is compared with a cast to `char(n)`. Such a literal is a
/// `char(n)` too.
fn trim_compared_literal(expr: &mut Expr) {
    use ast::BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
    let Expr::BinaryOp { left, op: Eq | NotEq | Lt | LtEq | Gt | GtEq, right } = expr else { return };
    if !is_cast_to_char(left) && !is_cast_to_char(right) {
        return;
    }
    for operand in [left, right] {
        if let Expr::Value(ast::ValueWithSpan { value: Value::SingleQuotedString(text), .. }) = &mut **operand
        {
            text.truncate(text.trim_end_matches(' ').len());
        }
    }
}

/// Rewrites a VALUES list with subqueries to a UNION ALL with one SELECT per row, because a subquery can only
/// be joined in a SELECT.
fn values_as_union(body: &mut SetExpr) -> Result<()> {
    let SetExpr::Values(values) = body else { return Ok(()) };
    let rows: Vec<&[Expr]> = values.rows.iter().map(|row| &row.content[..]).collect();
    if rows.iter().copied().flatten().any(has_subquery) {
        *body = union_of_rows(&rows)?;
    }
    Ok(())
}

/// A balanced UNION ALL of one or more rows.
fn union_of_rows(rows: &[&[Expr]]) -> Result<SetExpr> {
    let [row] = rows else {
        let (left, right) = rows.split_at(rows.len() / 2);
        let mut right_body = union_of_rows(right)?;
        if right.len() > 1 {
            // The parentheses decide the order of casts, on which the uids of released plans depend.
            let mut nested = parse_query("SELECT 1")?;
            *nested.body = right_body;
            right_body = SetExpr::Query(nested);
        }
        return Ok(SetExpr::SetOperation {
            left: Box::new(union_of_rows(left)?),
            op: ast::SetOperator::Union,
            set_quantifier: ast::SetQuantifier::All,
            right: Box::new(right_body),
        });
    };

    let item = |(number, expr): (usize, &Expr)| SelectItem::ExprWithAlias {
        expr: expr.clone(),
        alias: Ident::new(format!("column{number}")),
    };
    let mut body = *parse_query("SELECT 1")?.body;
    if let SetExpr::Select(select) = &mut body {
        select.projection = (1..).zip(*row).map(item).collect();
    }
    Ok(body)
}

/// Rewrites `ARRAY(query)` to a scalar subquery.
fn array_of_query(query: &Query) -> Result<Expr> {
    let mut outer =
        parse_query(&format!("SELECT coalesce({SCHEMA}.array_agg(v), '{{}}') FROM (SELECT 1) AS q (v)"))?;
    if let SetExpr::Select(select) = &mut *outer.body
        && let Some(TableFactor::Derived { subquery, .. }) =
            select.from.first_mut().map(|from| &mut from.relation)
    {
        **subquery = query.clone();
    }
    Ok(Expr::Subquery(outer))
}

/// Rewrites `generate_series(…)` in FROM to an UNNEST of an array.
fn series_as_unnest(factor: &TableFactor) -> Option<TableFactor> {
    let (name, args, alias, with_ordinality) = match factor {
        TableFactor::Table { name, args: Some(args), alias, with_ordinality, .. } => {
            (name, &args.args, alias, with_ordinality)
        }
        TableFactor::Function { name, args, alias, with_ordinality, .. } => {
            (name, args, alias, with_ordinality)
        }
        _ => return None,
    };
    let name = name.0.last()?.as_ident()?;
    let mut args = arguments(args)?.into_iter().cloned();
    let array = match &*name.value {
        "generate_series" => call(SERIES, args),
        "unnest" if args.len() == 1 => args.next()?,
        _ => return None,
    };
    let default = TableAlias { explicit: true, name: name.clone(), columns: Vec::new(), at: None };
    Some(TableFactor::UNNEST {
        alias: Some(alias.clone().unwrap_or(default)),
        array_exprs: vec![array],
        with_offset: false,
        with_offset_alias: None,
        with_ordinality: *with_ordinality,
    })
}

impl VisitorMut for Normalizer<'_, '_> {
    type Break = Box<SqlError>;

    fn pre_visit_query(&mut self, query: &mut Query) -> Flow {
        if !query.locks.is_empty() {
            return to_control_flow(Err(SqlError::unsupported("FOR UPDATE or FOR SHARE", query.span())));
        }
        self.ctes
            .extend(query.with.iter().flat_map(|with| &with.cte_tables).map(|cte| folded(&cte.alias.name)));
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &mut Query) -> Flow {
        to_control_flow(values_as_union(&mut query.body).and_then(|()| self.normalize_limits(query)))
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> Flow {
        for item in &mut select.projection {
            if let SelectItem::UnnamedExpr(expr) = item {
                let alias = Ident::with_quote('"', column_name(expr));
                *item = SelectItem::ExprWithAlias { expr: take_expr(expr), alias };
            }
        }
        ControlFlow::Continue(())
    }

    fn post_visit_select(&mut self, select: &mut Select) -> Flow {
        for window in &mut select.named_window {
            if let NamedWindowExpr::WindowSpec(spec) = &mut window.1 {
                normalize_frame(spec);
            }
        }
        ControlFlow::Continue(())
    }

    fn post_visit_table_factor(&mut self, factor: &mut TableFactor) -> Flow {
        if let Some(unnest) = series_as_unnest(factor) {
            *factor = unnest;
        }
        match factor {
            TableFactor::UNNEST { alias: alias @ None, .. } => {
                *alias = Some(TableAlias {
                    explicit: true,
                    name: Ident::new("unnest"),
                    columns: Vec::new(),
                    at: None,
                });
            }
            TableFactor::Table { name, args: None, .. } if !self.ctes.contains(&name.to_string()) => {
                self.binder.names.respell(self.binder.database.as_ref(), name);
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> Flow {
        if self.binder.has_postgres_results() {
            trim_compared_literal(expr);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> Flow {
        normalize_wildcards(expr);
        if is_cast_to_char(expr) && self.binder.has_postgres_results() {
            trim_cast(expr);
        }

        let name = if matches!(expr, Expr::AllOp { .. }) { ALL } else { ANY };
        match expr {
            Expr::CompoundIdentifier(parts) if parts.len() > 2 && parts[0].value == "public" => {
                drop(parts.remove(0))
            }
            Expr::AnyOp { left, compare_op, right, .. } | Expr::AllOp { left, compare_op, right }
                if !matches!(**right, Expr::Subquery(_)) =>
            {
                *expr = call(name, [take_expr(left), text(&compare_op.to_string()), take_expr(right)]);
            }
            _ => return to_control_flow(self.normalize_function(expr)),
        }
        ControlFlow::Continue(())
    }

    fn post_visit_order_by_expr(&mut self, key: &mut OrderByExpr) -> Flow {
        if let Some(OrderBySort::Using(operator)) = &key.options.sort {
            key.options.sort = Some(match &*operator.to_string() {
                "<" => OrderBySort::Asc,
                ">" => OrderBySort::Desc,
                other => {
                    let message = format!("operator {other} is not a valid ordering operator; use < or >");
                    return to_control_flow(Err(SqlError::validation(message, key.span())));
                }
            });
        }
        // PostgreSQL sorts NULL as larger than all other values.
        key.options.nulls_first.get_or_insert(matches!(key.options.sort, Some(OrderBySort::Desc)));
        ControlFlow::Continue(())
    }

    fn post_visit_ident(&mut self, name: &mut Ident) -> Flow {
        name.value = folded(name);
        ControlFlow::Continue(())
    }
}
