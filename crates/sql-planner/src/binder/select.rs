//! Binds a single SELECT: WHERE, GROUP BY, HAVING, the select list and DISTINCT.
//!
//! Aggregates and grouping expressions are matched by their bound form, not by their text. In the select list
//! and in HAVING they are replaced by internal names that users cannot write.

use std::collections::HashSet;
use std::ops::ControlFlow;

use sqlparser::ast::{self, Expr, Ident, Select, SelectItem, SelectItemQualifiedWildcardKind, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::parameter::Parameters;
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{self, walk};
use streamkeeper_types::schema::{Field, TypeKind};

use super::aggregate::{AggregationPlan, BoundAggregate, count, grouping_input, is_aggregate};
use super::extraction::{
    ExtractedSubquery, extract, extract_aggregated, extract_lifted, is_subquery_column, mark_required,
};
use super::from::name_parts;
use super::grouping::{Grouping, expand, with_empty_sets};
use super::named_windows::inline_windows;
use super::order::{self, OrderAndLimit};
use super::scope::{Relation, Scope};
use super::state_ttl::StateTtl;
use super::user_functions::unknown_function;
use super::{Binder, join_hints, outer_aggregates, qualify};
use crate::plan::features::Feature;
use crate::plan::{Column, Plan, column, is_same_expr};

/// One column of the select list.
pub(super) struct SelectListItem {
    pub(super) expr: SelectListExpr,
    pub(super) name: String,
}

pub(super) enum SelectListExpr {
    /// A column from the expansion of `*`, which is already bound.
    Bound(ScalarExpr, Span),
    /// An expression that is not bound yet.
    Text(Box<Expr>),
}

impl Binder<'_> {
    pub(super) fn select(&mut self, select: &Select, ordering: &OrderAndLimit<'_>) -> Result<Plan, SqlError> {
        reject_unsupported_clauses(select)?;
        let (mut plan, mut scope) = self.from(&select.from)?;
        let rewritten = if self.is_postgres {
            Some(self.postgres_select(select, ordering, (&mut plan, &mut scope))?)
        } else {
            None
        };
        let mut select = select;
        let mut ordering = *ordering;
        if let Some((postgres, by)) = &rewritten {
            (select, ordering.by) = (postgres, by);
        }

        let mut ttl = StateTtl::of(select)?;
        ttl.apply_to_joins(&mut plan, &scope)?;
        if self.names.settings().features.has(Feature::BatchHashJoin) {
            join_hints::apply(select, &mut plan, &scope);
        }

        if let Some(selection) = &select.selection {
            plan = self.filter(plan, &scope, selection, "WHERE")?;
        }

        let mut items = self.select_list_items(select, &scope)?;
        let width = items.len();
        let qualify = select
            .qualify
            .as_ref()
            .map(|condition| qualify::condition_as_select_item(condition, &items))
            .transpose()?;
        let mut keys = order::sort_key_positions(&mut items, ordering.by)?;
        items.extend(qualify);
        unbound_exprs(&mut items).try_for_each(|expr| inline_windows(expr, &select.named_window))?;

        let mut group_by = group_by_elements(&select.group_by)?;
        let mut having = select.having.clone();
        let aggregated_subqueries =
            extract_aggregated(&mut group_by, unbound_exprs(&mut items).chain(having.as_mut()));
        let visible = scope.clone();
        (plan, scope) = self.join_subqueries(plan, scope, &visible, aggregated_subqueries)?;

        let exprs = unbound_exprs(&mut items).chain(having.as_mut()).collect();
        (plan, scope) = self.group_window(plan, scope, &mut group_by, exprs)?;

        let mut subqueries = extract(unbound_exprs(&mut items).chain(having.as_mut()));
        having.iter().for_each(|having| mark_required(having, &mut subqueries));
        let mut lifted = outer_aggregates::lift(&mut subqueries, &scope, self.has_postgres_results());
        (plan, scope) = self.join_subqueries(plan, scope, &visible, extract_lifted(&mut lifted))?;
        let operands = subqueries.iter_mut().filter_map(ExtractedSubquery::operand);
        let other_exprs: Vec<&mut Expr> = having.iter_mut().chain(operands).chain(&mut lifted).collect();

        let aggregated = !group_by.is_empty()
            || select.having.is_some()
            || other_exprs.iter().any(|expr| has_aggregate(expr))
            || items.iter().any(|i| matches!(&i.expr, SelectListExpr::Text(e) if has_aggregate(e)));

        if aggregated {
            let mut visible;
            (plan, scope, visible) =
                self.bind_aggregation(plan, &scope, &group_by, &mut items, other_exprs)?;
            outer_aggregates::expose_to_subqueries(&lifted, &scope, &mut visible);
            ttl.apply_to_aggregation(&mut plan)?;
            (plan, scope) = self.join_subqueries(plan, scope, &visible, subqueries)?;
            if let Some(having) = &having {
                plan = plan.filter(conjuncts(&self.condition(having, &scope, "HAVING")?));
            }
        } else {
            (plan, scope) = self.join_subqueries(plan, scope, &visible, subqueries)?;
        }

        self.rewrite_postgres_windows(&mut items, &scope)?;
        (plan, scope) = self.over(plan, scope, &mut items)?;
        if select.qualify.is_some()
            && let Some(SelectListItem { expr: SelectListExpr::Text(condition), .. }) = items.pop()
        {
            plan = plan.filter(conjuncts(&self.condition(&condition, &scope, "QUALIFY")?));
        }

        (plan, scope) = self.set_returning((plan, scope), &mut items)?;

        let mut projection = Vec::with_capacity(items.len());
        for item in &items {
            projection.push(match &item.expr {
                SelectListExpr::Bound(expr, _) => expr.clone(),
                SelectListExpr::Text(expr) => self.scalar(expr, &scope)?,
            });
        }

        for key in &mut keys {
            let found =
                projection[..width].iter().position(|selected| is_same_expr(selected, &projection[*key]));
            *key = found.unwrap_or(*key);
        }
        if keys.iter().all(|key| *key < width) {
            projection.truncate(width);
        }

        let names = items.into_iter().take(projection.len()).map(|i| i.name).collect();
        let plan = plan.calc(None, projection, names);
        match &select.distinct {
            None | Some(ast::Distinct::All) => {
                ttl.check()?;
                self.sort_and_limit(plan, &ordering, &keys, width)
            }
            Some(ast::Distinct::Distinct) => {
                if let Some((_, by)) = keys.iter().zip(ordering.by).find(|(key, _)| **key >= width) {
                    let message = format!("Expression '{}' is not in the select clause", by.expr);
                    return Err(SqlError::validation(message, by.expr.span()));
                }
                let mut plan = self.distinct(grouping_input(plan, self.names.settings().features));
                ttl.apply_to_aggregation(&mut plan)?;
                ttl.check()?;
                self.sort_and_limit(plan, &ordering, &keys, width)
            }
            Some(on) => Err(SqlError::unsupported(format!("{on}"), select.span())),
        }
    }

    pub(super) fn select_list_items(
        &self,
        select: &Select,
        scope: &Scope,
    ) -> Result<Vec<SelectListItem>, SqlError> {
        let mut items = Vec::new();
        for (position, item) in select.projection.iter().enumerate() {
            match item {
                SelectItem::Wildcard(_) => {
                    if scope.relations.is_empty() {
                        return Err(SqlError::validation("SELECT * needs a FROM clause", item.span()));
                    }
                    items.extend(scope.star_columns().map(|i| star_item(scope, i, item.span())));
                }
                SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(name), _) => {
                    match scope.relation(&name_parts(name)?, name.span()) {
                        Ok(relation) => {
                            let columns = relation.start..relation.start + relation.len;
                            let columns = columns.filter(|at| !scope.unexpanded.contains(at));
                            items.extend(columns.map(|i| star_item(scope, i, item.span())));
                        }
                        Err(error) => {
                            let columns = row_field_items(scope, name).or_else(|| self.enclosing_items(name));
                            items.extend(columns.ok_or(error)?);
                        }
                    }
                }
                SelectItem::UnnamedExpr(expr) => {
                    let name = match expr {
                        Expr::Identifier(ident) => ident.value.clone(),
                        Expr::CompoundIdentifier(parts) => {
                            parts.last().map_or(String::new(), |p| p.value.clone())
                        }
                        _ => format!("EXPR${position}"),
                    };
                    items.push(SelectListItem { expr: SelectListExpr::Text(Box::new(expr.clone())), name });
                }
                SelectItem::ExprWithAlias { expr, alias } => {
                    items.push(SelectListItem {
                        expr: SelectListExpr::Text(Box::new(expr.clone())),
                        name: alias.value.clone(),
                    });
                }
                other => return Err(SqlError::unsupported(format!("`{other}`"), other.span())),
            }
        }
        if self.depth > 1 {
            number_duplicates(&mut items);
        }
        Ok(items)
    }

    /// Expands `t.*`, where `t` is a relation of an enclosing query.
    fn enclosing_items(&self, name: &ast::ObjectName) -> Option<Vec<SelectListItem>> {
        let parts = name_parts(name).ok()?;
        let find = |scope: &Scope| scope.relation(&parts, name.span()).ok().cloned();
        let (scope, relation) = self.outer.iter().rev().find_map(|scope| Some((scope, find(scope)?)))?;

        let item = |at: usize| {
            let column = &scope.schema[at].name;
            let path =
                parts.iter().chain([column]).map(|part| Ident::with_quote_and_span('"', name.span(), part));
            let expr = SelectListExpr::Text(Box::new(Expr::CompoundIdentifier(path.collect())));
            SelectListItem { expr, name: column.clone() }
        };
        let columns = relation.start..relation.start + relation.len;
        Some(columns.filter(|at| !scope.unexpanded.contains(at)).map(item).collect())
    }

    /// Builds the aggregation, and rewrites `items` and `other_exprs` to read its columns. The second scope in the
    /// result is for subqueries. It has the grouping keys under their original names.
    fn bind_aggregation(
        &mut self,
        mut plan: Plan,
        scope: &Scope,
        group_by: &[Expr],
        items: &mut [SelectListItem],
        mut other_exprs: Vec<&mut Expr>,
    ) -> Result<(Plan, Scope, Scope), SqlError> {
        let mut grouping = Grouping::new(group_by)?;
        let mut keys = Vec::new();
        for expr in &grouping.keys {
            keys.push(self.scalar(expr, scope)?);
        }

        if self.has_postgres_results() && grouping.sets.is_some() {
            grouping.merge_equal_keys(&keys);
            substitute_constant_keys(items, &grouping.keys, &keys);
        }
        grouping.apply_distinct();
        let has_empty_set = self.has_postgres_results() && grouping.sets.iter().flatten().any(Vec::is_empty);
        let has_rows = !keys.is_empty() && !has_empty_set;

        let one_set = [(0..keys.len()).collect()];
        let sets = grouping.sets.as_deref().unwrap_or(&one_set);
        let exprs = unbound_exprs(items).chain(other_exprs.iter_mut().map(|expr| &mut **expr));
        // The grouping set id takes the position after the keys.
        let function_values = self.grouping_functions(exprs, scope, &keys, sets, keys.len() + 1)?;
        let mut aggregates: Vec<BoundAggregate> = Vec::new();
        for item in items.iter_mut() {
            match &mut item.expr {
                SelectListExpr::Text(expr) => {
                    self.substitute(expr, scope, (&keys, has_rows), &mut aggregates)?
                }
                SelectListExpr::Bound(expr, span) => {
                    let Some(key) = keys.iter().position(|k| is_same_expr(k, expr)) else {
                        return Err(not_grouped_error(&expr.to_string(), *span));
                    };
                    item.expr = SelectListExpr::Text(Box::new(Expr::Identifier(Ident::with_span(
                        *span,
                        format!("$key{key}"),
                    ))));
                }
            }
        }

        for expr in other_exprs {
            self.substitute(expr, scope, (&keys, has_rows), &mut aggregates)?;
        }

        // An aggregation without keys or aggregates needs an output column, so add COUNT(*). Streaming plans
        // of earlier plan versions run without that column.
        let features = self.names.settings().features;
        let is_global = keys.is_empty() && grouping.sets.is_none();
        if aggregates.is_empty()
            && (has_empty_set || is_global && (!self.ctx.streaming || self.has_postgres_results()))
        {
            aggregates.push(count(None));
            if is_global && self.is_postgres {
                // Replace the input with a single row: the result does not depend on it, and PostgreSQL does
                // not read it.
                plan = self.from(&[])?.0;
            }
        }

        let input = has_empty_set.then(|| plan.clone());
        let grouped_by = if grouping.sets.is_some() || !function_values.is_empty() {
            let expanded = expand(plan, &keys, sets, &function_values, has_empty_set);
            plan = expanded.plan;
            expanded.keys
        } else {
            keys.clone()
        };
        let AggregationPlan { plan, keys: key_columns, aggregates: aggregate_columns } =
            self.grouped(grouping_input(plan, features), &grouped_by, &aggregates);
        let mut names = Scope::default();
        for (kind, columns) in [("key", &key_columns), ("agg", &aggregate_columns)] {
            for (i, at) in columns.iter().enumerate() {
                names.schema.push(Column { name: format!("${kind}{i}"), ..plan.schema[*at].clone() });
            }
        }

        let columns: Vec<usize> = key_columns.into_iter().chain(aggregate_columns).collect();
        let projection = columns.iter().map(|i| column(&plan.schema, *i)).collect();
        let column_names = names.schema.iter().map(|c| c.name.clone()).collect();
        let mut plan = plan.calc(None, projection, column_names);
        if let Some(input) = input {
            plan = with_empty_sets(plan, input, &aggregates, sets, &function_values);
        }

        let mut subquery_scope = Scope { schema: names.schema.clone(), ..Scope::default() };
        for (at, key) in keys.iter().enumerate() {
            let ScalarExpr::Column { index, name, .. } = key else { continue };
            subquery_scope.schema[at].name.clone_from(name);
            let owners = scope.relations.iter().filter(|r| (r.start..r.start + r.len).contains(index));
            subquery_scope.relations.extend(owners.map(|r| Relation {
                name: r.name.clone(),
                start: at,
                len: 1,
            }));
        }
        Ok((plan, Scope::of(names.schema, Vec::new()), subquery_scope))
    }

    /// Replaces the grouping keys and aggregates in `expr` with column references. `has_rows` means that no
    /// group is empty.
    fn substitute(
        &self,
        expr: &mut Expr,
        scope: &Scope,
        (keys, has_rows): (&[ScalarExpr], bool),
        aggregates: &mut Vec<BoundAggregate>,
    ) -> Result<(), SqlError> {
        let mut substitution =
            Substitution { binder: self, scope, keys, has_rows, aggregates, unknown_function_name: None };
        match walk::visit_mut(expr, &mut substitution) {
            ControlFlow::Break(error) => Err(error),
            ControlFlow::Continue(()) => Ok(()),
        }
    }
}

/// Replaces grouping expressions and aggregates with internal column names, outermost first.
struct Substitution<'a, 'b> {
    binder: &'a Binder<'b>,
    scope: &'a Scope,
    keys: &'a [ScalarExpr],
    /// Whether no group is empty.
    has_rows: bool,
    aggregates: &'a mut Vec<BoundAggregate>,
    /// The name of the unknown function whose arguments are being visited, if any. The user may have meant an
    /// aggregate function.
    unknown_function_name: Option<ast::ObjectName>,
}

impl ast::VisitorMut for Substitution<'_, '_> {
    type Break = SqlError;

    fn pre_visit_expr(&mut self, node: &mut Expr) -> ControlFlow<SqlError> {
        if matches!(node, Expr::Value(_) | Expr::Interval(_) | Expr::TypedString(_)) {
            return ControlFlow::Continue(());
        }
        if matches!(node, Expr::Identifier(name) if name.value.starts_with("$key") || name.value.starts_with("$agg") || is_subquery_column(&name.value))
        {
            return ControlFlow::Continue(());
        }

        let span = node.span();
        parser::quote_time_unit(node);
        if let Err(error) = self.binder.rewrite_postgres_call(node, self.scope, false) {
            return ControlFlow::Break(error);
        }
        let name = match node {
            Expr::Function(function) if is_aggregate(function) => {
                let bound = match self.binder.aggregate(function, self.scope, self.has_rows) {
                    Ok(bound) => bound,
                    Err(error) => return ControlFlow::Break(error),
                };
                if bound.reads().any(ScalarExpr::reads_outer)
                    && bound.reads().all(|arg| arg.columns().is_empty())
                {
                    let construct = "An aggregate function that reads only columns of an enclosing query, unless they are qualified and \
                         the subquery is in that query's select list or HAVING clause,";
                    return ControlFlow::Break(SqlError::unsupported(construct, span));
                }
                let at = self.aggregates.iter().position(|a| *a == bound).unwrap_or_else(|| {
                    self.aggregates.push(bound);
                    self.aggregates.len() - 1
                });
                format!("$agg{at}")
            }
            _ if has_aggregate(node) || Parameters::number(node).is_some() => {
                return ControlFlow::Continue(());
            }
            _ => match self.binder.scalar(node, self.scope) {
                Ok(bound) => match self.keys.iter().position(|k| is_same_expr(k, &bound)) {
                    Some(key) => format!("$key{key}"),
                    // Accept a column of an enclosing query, because it is the same for all rows.
                    None if bound.columns().is_empty() && bound.reads_outer() => {
                        return ControlFlow::Continue(());
                    }
                    None if is_field_of_key(&bound, self.keys) && split_field(node) => {
                        return ControlFlow::Continue(());
                    }
                    None if matches!(node, Expr::Identifier(_) | Expr::CompoundIdentifier(_)) => {
                        return ControlFlow::Break(match &self.unknown_function_name {
                            Some(name) => unknown_function(&name.to_string().to_uppercase(), name.span()),
                            None => not_grouped_error(&node.to_string(), span),
                        });
                    }
                    None => return ControlFlow::Continue(()),
                },
                Err(error) if matches!(node, Expr::Identifier(_) | Expr::CompoundIdentifier(_)) => {
                    return ControlFlow::Break(error);
                }
                Err(_) => {
                    if let Expr::Function(function) = node
                        && !self.binder.is_postgres
                        && self.binder.is_function(&function.name) == Ok(false)
                    {
                        self.unknown_function_name = Some(function.name.clone());
                    }
                    return ControlFlow::Continue(());
                }
            },
        };
        *node = Expr::Identifier(Ident::with_span(span, name));
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, node: &mut Expr) -> ControlFlow<SqlError> {
        self.unknown_function_name
            .take_if(|name| matches!(node, Expr::Function(function) if function.name == *name));
        ControlFlow::Continue(())
    }
}

/// Replaces each select list constant that is also a grouping key with a reference to that key. The key is
/// NULL in the grouping sets that omit it. `written` and `bound` are the keys before and after binding.
fn substitute_constant_keys(items: &mut [SelectListItem], written: &[Expr], bound: &[ScalarExpr]) {
    for expr in unbound_exprs(items) {
        let is_copy = |key: &Expr| key == expr && key.span() == expr.span();
        if let Some(key) = written.iter().position(is_copy).filter(|key| bound[*key].is_constant()) {
            let key = bound.iter().position(|other| is_same_expr(other, &bound[key])).unwrap_or(key);
            *expr = Expr::Identifier(Ident::with_span(expr.span(), format!("$key{key}")));
        }
    }
}

/// Appends a number to duplicate column names in the expansion of `*`, as Flink does: `id`, `id0`, `id1`. An
/// enclosing query can then refer to each column.
fn number_duplicates(items: &mut [SelectListItem]) {
    let mut used_names: HashSet<String> = items.iter().map(|item| item.name.clone()).collect();
    let mut seen = HashSet::new();
    for item in items {
        if !seen.insert(item.name.clone()) && matches!(item.expr, SelectListExpr::Bound(..)) {
            let mut numbered = (0..=used_names.len()).map(|number| format!("{}{number}", item.name));
            item.name = numbered.find(|name| used_names.insert(name.clone())).unwrap_or_default();
        }
    }
}

/// The expressions of the select list that are not bound yet.
fn unbound_exprs(items: &mut [SelectListItem]) -> impl Iterator<Item = &mut Expr> {
    items.iter_mut().filter_map(|item| match &mut item.expr {
        SelectListExpr::Text(expr) => Some(&mut **expr),
        SelectListExpr::Bound(..) => None,
    })
}

fn is_field_of_key(expr: &ScalarExpr, keys: &[ScalarExpr]) -> bool {
    let ScalarExpr::Call { function: "FIELD", args, .. } = expr else { return false };
    args.first()
        .is_some_and(|row| keys.iter().any(|key| is_same_expr(key, row)) || is_field_of_key(row, keys))
}

/// Rewrites the compound name `r.f` to an explicit field access, so that `r` can be substituted on its own.
/// Returns whether the expression was such a name.
fn split_field(expr: &mut Expr) -> bool {
    let Expr::CompoundIdentifier(parts) = expr else { return false };
    let [row @ .., field] = parts.as_slice() else { return false };
    let row = match row {
        [column] => Expr::Identifier(column.clone()),
        qualified => Expr::CompoundIdentifier(qualified.to_vec()),
    };
    *expr = parser::field_access(row, field);
    true
}

fn star_item(scope: &Scope, index: usize, span: Span) -> SelectListItem {
    SelectListItem {
        expr: SelectListExpr::Bound(scope.reference(index), span),
        name: scope.schema[index].name.clone(),
    }
}

/// Expands `r.*`, where `r` is a ROW column.
fn row_field_items(scope: &Scope, name: &ast::ObjectName) -> Option<Vec<SelectListItem>> {
    let parts = name.0.iter().map(|part| part.as_ident().cloned()).collect::<Option<Vec<_>>>()?;
    let found = scope.resolve(&parts).ok().or_else(|| scope.resolve_field(&parts)?.ok());
    let (column, consumed_parts) = found?;
    let mut data_type = column.data_type();
    for part in &parts[consumed_parts..] {
        let TypeKind::Row(fields) = &data_type.kind else { return None };
        data_type = &fields.iter().find(|field| field.name == part.value)?.data_type;
    }
    let TypeKind::Row(fields) = &data_type.kind else { return None };
    let item = |field: &Field| {
        let parts = parts.iter().cloned().chain([Ident::with_span(name.span(), &field.name)]).collect();
        SelectListItem {
            expr: SelectListExpr::Text(Box::new(Expr::CompoundIdentifier(parts))),
            name: field.name.clone(),
        }
    };
    Some(fields.iter().map(item).collect())
}

fn not_grouped_error(expr: &str, span: Span) -> SqlError {
    SqlError::validation(
        SqlState::GroupingError.error(format!("Expression '{expr}' is not being grouped")),
        span,
    )
}

pub(super) fn has_aggregate(expr: &Expr) -> bool {
    let found = walk::expressions(expr, |e: &Expr| match e {
        Expr::Function(function) if is_aggregate(function) => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    });
    found.is_break()
}

/// The elements of GROUP BY.
fn group_by_elements(group_by: &ast::GroupByExpr) -> Result<Vec<Expr>, SqlError> {
    match group_by {
        ast::GroupByExpr::Expressions(exprs, modifiers) if modifiers.is_empty() => Ok(exprs.clone()),
        other => Err(SqlError::unsupported(format!("`{other}`"), other.span())),
    }
}

fn reject_unsupported_clauses(select: &Select) -> Result<(), SqlError> {
    let clauses = [
        (select.top.is_some(), "SELECT TOP"),
        (select.into.is_some(), "SELECT INTO"),
        (!select.lateral_views.is_empty(), "LATERAL VIEW"),
        (select.prewhere.is_some(), "PREWHERE"),
        (!select.connect_by.is_empty(), "CONNECT BY"),
        (!select.sort_by.is_empty(), "SORT BY"),
        (!select.cluster_by.is_empty(), "CLUSTER BY"),
        (!select.distribute_by.is_empty(), "DISTRIBUTE BY"),
    ];
    match clauses.into_iter().find(|(present, _)| *present) {
        Some((_, construct)) => Err(SqlError::unsupported(construct, select.span())),
        None => Ok(()),
    }
}
