//! Binds the clauses of a SELECT that PostgreSQL interprets differently from Flink.
//!
//! GROUP BY may name a result column. Inside an expression of ORDER BY, an input column hides a result
//! column. DISTINCT ON keeps the first row of each partition, and a set-returning function multiplies the
//! rows.

use std::ops::ControlFlow;

use sqlparser::ast::{
    BinaryOperator, Distinct, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, GroupByExpr, Ident,
    ObjectNamePart, OrderByExpr, Select, SelectItem, SelectItemQualifiedWildcardKind, Spanned, TableAlias,
    TableAliasColumnDef, Value, WindowSpec, WindowType,
};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::postgres::{SERIES, arguments};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::planning::spend;

use super::aggregates::inherit_order;
use super::names::with_declared_case;
use super::{Result, binary, call, number, order, sort_key};
use crate::binder::Binder;
use crate::binder::aggregate::is_aggregate;
use crate::binder::extraction::{Order, visit_own_expressions};
use crate::binder::from::UnnestCall;
use crate::binder::order::OrderAndLimit;
use crate::binder::scope::Scope;
use crate::binder::select::{SelectListExpr, SelectListItem};
use crate::plan::Plan;

/// The name of a set-returning function's result column. Each level of nested calls appends a `$`.
const ELEMENT_COLUMN: &str = "$element";

/// The select list, as expressions over the input.
struct ResultColumns<'a> {
    items: Vec<SelectListItem>,
    scope: &'a Scope,
    /// Whether a nested GROUP BY list is flattened into its elements. Earlier plan versions group by it as
    /// one row.
    flattens_lists: bool,
}

impl ResultColumns<'_> {
    fn is_input_column(&self, name: &Ident) -> bool {
        self.scope.resolve(&[with_declared_case(name, [self.scope])]).is_ok()
    }

    fn expr(&self, item: &SelectListItem) -> Expr {
        match &item.expr {
            SelectListExpr::Text(expr) => {
                // Charge the copy to the planning budget, because copies of nested subqueries grow
                // exponentially.
                spend(expr.to_string().len());
                (**expr).clone()
            }
            SelectListExpr::Bound(column, span) => {
                let at = if let ScalarExpr::Column { index, .. } = column { *index } else { 0 };
                let relation = self
                    .scope
                    .relations
                    .iter()
                    .find(|candidate| (candidate.start..candidate.start + candidate.len).contains(&at));
                let parts = relation
                    .and_then(|relation| relation.name.last())
                    .into_iter()
                    .chain([&self.scope.schema[at].name]);
                Expr::CompoundIdentifier(
                    parts.map(|part| Ident::with_quote_and_span('"', *span, part)).collect(),
                )
            }
        }
    }

    /// Replaces the position or name of a result column with its expression. With `prefers_input`, an input
    /// column of that name takes precedence.
    fn substitute(&self, key: &mut Expr, clause: &str, prefers_input: bool) -> Result<()> {
        let item = match &*key {
            Expr::Value(value) if matches!(value.value, Value::Number(..)) => {
                let item =
                    value.to_string().parse::<usize>().ok().and_then(|at| self.items.get(at.checked_sub(1)?));
                let missing = || {
                    SqlError::validation(
                        SqlState::InvalidColumnReference
                            .error(format!("{clause} position {value} is not in select list")),
                        value.span,
                    )
                };
                Some(item.ok_or_else(missing)?)
            }
            Expr::Identifier(name) if !(prefers_input && self.is_input_column(name)) => {
                self.items.iter().find(|item| item.name == name.value)
            }
            _ => None,
        };
        if let Some(item) = item {
            *key = self.expr(item);
        }
        Ok(())
    }

    fn group_by(&self, key: &mut Expr) -> Result<()> {
        match key {
            Expr::Rollup(sets) | Expr::Cube(sets) | Expr::GroupingSets(sets) => {
                sets.iter_mut().try_for_each(|keys| self.group_by_list(keys))
            }
            Expr::Tuple(keys) => self.group_by_list(keys),
            // Inside GROUPING SETS, the parser represents ROLLUP and CUBE as function calls.
            Expr::Function(function) if matches!(&*function.name.to_string(), "rollup" | "cube") => {
                let FunctionArguments::List(list) = &mut function.args else { return Ok(()) };
                list.args.iter_mut().try_for_each(|arg| match arg {
                    FunctionArg::Unnamed(FunctionArgExpr::Expr(key)) => self.group_by(key),
                    _ => Ok(()),
                })
            }
            key => self.substitute(key, "GROUP BY", true),
        }
    }

    /// Resolves a list of GROUP BY keys. A parenthesized list among them is equivalent to its elements.
    fn group_by_list(&self, keys: &mut Vec<Expr>) -> Result<()> {
        for mut key in std::mem::take(keys) {
            let is_list = matches!(key, Expr::Tuple(_));
            self.group_by(&mut key)?;
            match key {
                Expr::Tuple(elements) if is_list && self.flattens_lists => keys.extend(elements),
                key => keys.push(key),
            }
        }
        Ok(())
    }

    /// Rewrites input column names to compound identifiers. The shared binder would resolve a simple name as
    /// a select list alias.
    fn make_input_names_compound(&self, expr: &mut Expr) {
        let _ = visit_own_expressions(expr, Order::InnermostFirst, |part| {
            if let Expr::Identifier(name) = part
                && self.is_input_column(name)
            {
                *part = Expr::CompoundIdentifier(vec![name.clone()]);
            }
            ControlFlow::<()>::Continue(())
        });
    }

    /// Builds the QUALIFY condition that implements DISTINCT ON.
    fn distinct_on(&self, mut keys: Vec<Expr>, mut order_by: Vec<OrderByExpr>) -> Result<Expr> {
        for key in keys.iter_mut().chain(order_by.iter_mut().map(|key| &mut key.expr)) {
            self.substitute(key, "DISTINCT ON", false)?;
            self.make_input_names_compound(key);
        }
        order_by.retain(|key| !keys.contains(&key.expr));
        if order_by.is_empty() {
            order_by.push(sort_key(number(0), false, false));
        }
        let mut row_number = call("ROW_NUMBER", []);
        if let Expr::Function(function) = &mut row_number {
            let spec = WindowSpec { window_name: None, partition_by: keys, order_by, window_frame: None };
            function.over = Some(WindowType::WindowSpec(spec));
        }
        Ok(binary(row_number, BinaryOperator::Eq, number(1)))
    }
}

impl Binder<'_> {
    /// Rewrites a SELECT and its ORDER BY for the shared binder. FROM must already be bound.
    pub(in crate::binder) fn postgres_select(
        &self,
        select: &Select,
        ordering: &OrderAndLimit<'_>,
        (plan, scope): (&mut Plan, &mut Scope),
    ) -> Result<(Select, Vec<OrderByExpr>)> {
        let mut select = select.clone();
        let mut order_by = ordering.by.to_vec();
        let mut is_aggregated = select.having.is_some()
            || matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if !keys.is_empty());
        for expr in own_expressions(&mut select.projection) {
            let found = visit_own_expressions(expr, Order::OutermostFirst, |part| match part {
                Expr::Function(function) if is_aggregate(function) => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            });
            is_aggregated |= found.is_break();
        }

        // In streaming mode, a Top-N result can be sorted again only if the second sort also has a limit.
        let inherited = order::inherit_input_order(
            plan,
            scope,
            !self.ctx.streaming || is_aggregated || ordering.has_limit(),
        );
        for expr in own_expressions(&mut select.projection) {
            inherit_order(expr, &inherited, is_aggregated);
        }
        if order_by.is_empty() && !is_aggregated && select.distinct != Some(Distinct::Distinct) {
            order_by = inherited;
        }

        for item in &mut select.projection {
            if let SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(name), _) = item
            {
                let parts = name
                    .0
                    .iter()
                    .filter_map(ObjectNamePart::as_ident)
                    .skip(usize::from(name.to_string().starts_with("public.")));
                let scopes = || std::iter::once(&*scope).chain(self.outer.iter().rev());
                *name = parts.map(|part| with_declared_case(part, scopes())).collect::<Vec<_>>().into();
            }
        }

        let columns = ResultColumns {
            items: self.select_list_items(&select, scope)?,
            scope,
            flattens_lists: self.has_postgres_results(),
        };
        if let GroupByExpr::Expressions(keys, _) = &mut select.group_by {
            keys.iter_mut().try_for_each(|key| columns.group_by(key))?;
        }
        if let Some(Distinct::On(keys)) =
            select.distinct.take_if(|distinct| matches!(distinct, Distinct::On(_)))
        {
            if select.qualify.is_some() {
                return Err(SqlError::unsupported("DISTINCT ON with QUALIFY", select.span()));
            }
            select.qualify = Some(columns.distinct_on(keys, order_by.clone())?);
        }
        for key in order_by.iter_mut().filter(|key| !matches!(key.expr, Expr::Identifier(_))) {
            columns.make_input_names_compound(&mut key.expr);
        }
        Ok((select, order_by))
    }

    /// Joins the input with the rows of each set-returning function in the select list, innermost call first.
    /// Each call is replaced with its result column.
    pub(in crate::binder) fn set_returning(
        &self,
        (plan, scope): (Plan, Scope),
        items: &mut [SelectListItem],
    ) -> Result<(Plan, Scope)> {
        if !self.is_postgres {
            return Ok((plan, scope));
        }

        let level = scope.schema.iter().filter(|column| column.name.starts_with(ELEMENT_COLUMN)).count();
        let column = format!("{ELEMENT_COLUMN}{}", "$".repeat(level));
        let mut arrays: Vec<Expr> = Vec::new();
        for item in items.iter_mut() {
            let SelectListExpr::Text(expr) = &mut item.expr else { continue };
            let _ = visit_own_expressions(expr, Order::OutermostFirst, |part| {
                if let Some(mut array) = set_function_as_array(part)
                    && !returns_set(&mut array)
                {
                    arrays.extend((!arrays.contains(&array)).then_some(array));
                    *part = Expr::Identifier(Ident::new(&column));
                }
                ControlFlow::<()>::Continue(())
            });
        }

        let array = match &arrays[..] {
            [] => return Ok((plan, scope)),
            [array] => array,
            [_, other, ..] => {
                return Err(SqlError::unsupported(
                    "A second set-returning function in a select list",
                    other.span(),
                ));
            }
        };
        let columns = vec![TableAliasColumnDef::from_name(&column)];
        let alias = TableAlias { explicit: true, name: Ident::new(&column), columns, at: None };
        let collection = self.scalar(array, &scope)?;
        let elements = UnnestCall {
            function_name: "unnest",
            collection,
            with_ordinality: false,
            alias: Some(&alias),
            span: array.span(),
        };
        let scope = Scope { schema: plan.schema.clone(), ..scope };
        self.set_returning(self.join_unnested((plan, &scope), elements, JoinKind::Inner, None)?, items)
    }
}

fn own_expressions(projection: &mut [SelectItem]) -> impl Iterator<Item = &mut Expr> {
    projection.iter_mut().filter_map(|item| match item {
        SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } => Some(expr),
        _ => None,
    })
}

/// Whether an expression calls a set-returning function.
fn returns_set(expr: &mut Expr) -> bool {
    let found =
        visit_own_expressions(expr, Order::OutermostFirst, |part| match set_function_as_array(part) {
            Some(_) => ControlFlow::Break(()),
            None => ControlFlow::Continue(()),
        });
    found.is_break()
}

/// Rewrites a call of a set-returning function to an array of its rows.
fn set_function_as_array(expr: &Expr) -> Option<Expr> {
    let Expr::Function(function) = expr else { return None };
    let FunctionArguments::List(list) = &function.args else { return None };
    match (&*function.name.to_string(), &arguments(&list.args)?[..]) {
        ("generate_series", args) => Some(call(SERIES, args.iter().copied().cloned())),
        ("regexp_matches", args) => Some(call("$regexp_matches", args.iter().copied().cloned())),
        ("unnest", [array]) => Some((*array).clone()),
        _ => None,
    }
}
