//! Translates the clauses of a query: names, result columns, GROUP BY, ORDER BY and LIMIT.

use std::ops::ControlFlow;

use sqlparser::ast::{
    Distinct, Expr, GroupByExpr, Ident, LimitClause, ObjectName, ObjectNamePart, OrderByExpr, OrderBySort,
    Query, Select, SelectItem, SetExpr, Value, VisitMut, VisitorMut,
};
use streamkeeper_pg_catalog::column_name;

use super::{Rewriter, SlotRole, quoted};
use crate::error::{Error, Result, error, unsupported};

/// Maximum total size, in bytes of SQL text, of the select-list expressions that are copied into GROUP BY.
/// Nested copies grow quickly.
const MAX_COPIED_BYTES: usize = 1 << 20;

fn name_of(item: &SelectItem) -> Option<String> {
    match item {
        SelectItem::UnnamedExpr(expr) => Some(column_name(expr)),
        SelectItem::ExprWithAlias { alias, .. } => Some(column_name(&Expr::Identifier(alias.clone()))),
        _ => None,
    }
}

/// What PostgreSQL calls the columns of a result; none, if there is a `*` among them.
pub(super) fn column_names(query: &Query) -> Vec<String> {
    let mut body = &*query.body;
    loop {
        body = match body {
            SetExpr::Query(query) => &query.body,
            SetExpr::SetOperation { left, .. } => left,
            SetExpr::Select(select) => {
                return select.projection.iter().map(name_of).collect::<Option<_>>().unwrap_or_default();
            }
            _ => return Vec::new(),
        };
    }
}

impl Rewriter<'_> {
    pub(super) fn rewrite(&mut self, query: &mut Query) -> Result<()> {
        if let ControlFlow::Break(error) = query.visit(&mut Visitor { rewriter: self, copied: 0 }) {
            return Err(error);
        }
        if let SetExpr::Values(values) = &*query.body {
            for (expr, target) in values.rows.iter().flat_map(|row| row.iter().zip(&self.context.targets)) {
                if let Some(slot) = self.slot(expr).filter(|slot| slot.kind.is_none()) {
                    (slot.role, slot.kind) = (SlotRole::Value, Some(target.clone()));
                }
            }
        }
        Ok(())
    }

    /// A name without quotes is in lower case, or as a table or column has it: Flink's DDL keeps the case.
    fn folded(&self, name: &Ident) -> String {
        if name.quote_style.is_some() {
            return name.value.clone();
        }
        let lower = name.value.to_lowercase();
        self.context.names.get(&lower).cloned().unwrap_or(lower)
    }
}

/// A count of LIMIT or OFFSET as Flink takes it: bare, and never NULL.
fn plain_count(expr: &mut Expr, role: SlotRole) {
    while let Expr::Cast { expr: inner, .. } | Expr::Nested(inner) = expr {
        *expr = std::mem::replace(inner, Expr::value(Value::Null));
    }
    if matches!(expr, Expr::Value(value) if value.value == Value::Null) {
        *expr =
            Expr::value(Value::Number(if role == SlotRole::Limit { i32::MAX } else { 0 }.to_string(), false));
    }
}

struct Visitor<'r, 'a> {
    rewriter: &'r mut Rewriter<'a>,
    copied: usize,
}

fn flow(done: Result<()>) -> ControlFlow<Error> {
    done.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

fn counts(query: &mut Query) -> impl Iterator<Item = (&mut Expr, SlotRole)> {
    let (limit, offset) = match &mut query.limit_clause {
        Some(LimitClause::LimitOffset { limit, offset, .. }) => {
            (limit.as_mut(), offset.as_mut().map(|offset| &mut offset.value))
        }
        _ => (None, None),
    };
    let limits = limit.into_iter().chain(query.fetch.as_mut().and_then(|fetch| fetch.quantity.as_mut()));
    limits.map(|limit| (limit, SlotRole::Limit)).chain(offset.map(|offset| (offset, SlotRole::Offset)))
}

impl Visitor<'_, '_> {
    /// GROUP BY may name a column of the result, by its number or its alias.
    fn group_by(&mut self, select: &mut Select) -> Result<()> {
        let GroupByExpr::Expressions(keys, _) = &mut select.group_by else { return Ok(()) };
        for key in keys {
            let item = match key {
                Expr::Value(value) if matches!(value.value, Value::Number(..)) => {
                    let item = value
                        .to_string()
                        .parse::<usize>()
                        .ok()
                        .and_then(|number| select.projection.get(number.checked_sub(1)?));
                    Some(item.ok_or_else(|| {
                        error("42P10", format!("GROUP BY position {value} is not in select list"))
                    })?)
                }
                // A column of the input comes first.
                Expr::Identifier(name)
                    if !self.rewriter.context.names.contains_key(&name.value.to_lowercase()) =>
                {
                    select.projection.iter().find(|item| name_of(item) == Some(self.rewriter.folded(name)))
                }
                _ => None,
            };
            if let Some(SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) = item {
                self.copied += expr.to_string().len();
                if self.copied > MAX_COPIED_BYTES {
                    return Err(error(
                        "54001",
                        "the statement is too large: the expressions that GROUP BY references are too long",
                    ));
                }
                *key = expr.clone();
            }
        }
        Ok(())
    }
}

impl VisitorMut for Visitor<'_, '_> {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<Error> {
        if !query.locks.is_empty() {
            return ControlFlow::Break(unsupported("FOR UPDATE"));
        }
        if matches!(
            *query.body,
            SetExpr::Insert(_) | SetExpr::Update(_) | SetExpr::Delete(_) | SetExpr::Merge(_)
        ) {
            return ControlFlow::Break(unsupported("a data-modifying statement inside a query"));
        }
        query
            .with
            .iter_mut()
            .flat_map(|with| &mut with.cte_tables)
            .for_each(|table| table.materialized = None);
        counts(query).for_each(|(expr, role)| plain_count(expr, role));
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<Error> {
        for (expr, role) in counts(query) {
            self.rewriter.slot(expr).into_iter().for_each(|slot| slot.role = role);
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<Error> {
        if matches!(select.distinct, Some(Distinct::On(_))) || select.into.is_some() {
            return ControlFlow::Break(unsupported(if select.into.is_some() {
                "SELECT INTO"
            } else {
                "DISTINCT ON"
            }));
        }
        // Others may use the name that PostgreSQL gives an expression.
        let mut uses = std::collections::BTreeMap::<_, usize>::new();
        select.projection.iter().for_each(|item| *uses.entry(name_of(item)).or_default() += 1);
        for item in &mut select.projection {
            let name = name_of(item).filter(|name| uses[&Some(name.clone())] == 1);
            if let (SelectItem::UnnamedExpr(expr), Some(name)) = (&mut *item, name)
                && !matches!(expr, Expr::Identifier(_) | Expr::CompoundIdentifier(_))
            {
                *item = SelectItem::ExprWithAlias {
                    expr: std::mem::replace(expr, Expr::value(Value::Null)),
                    alias: Ident::with_quote('"', name),
                };
            }
        }
        flow(self.group_by(select))
    }

    fn pre_visit_relation(&mut self, name: &mut ObjectName) -> ControlFlow<Error> {
        let (context, text) = (self.rewriter.context, |part: &ObjectNamePart| {
            part.as_ident().map(|name| self.rewriter.folded(name))
        });
        if name.0.len() == 3 && text(&name.0[0]).as_deref() == Some(context.database) {
            name.0.remove(0);
        }
        if let [schema, _] = &mut name.0[..]
            && let Some(database) = text(schema).and_then(|schema| context.tables.database(&schema))
        {
            *schema = ObjectNamePart::Identifier(Ident::with_quote('"', database));
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Error> {
        // `schema.table.column`.
        if let Expr::CompoundIdentifier(parts) = expr
            && parts.len() == 3
            && self.rewriter.context.tables.database(&self.rewriter.folded(&parts[0])).is_some()
        {
            parts.remove(0);
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Error> {
        flow(
            self.rewriter
                .expression(std::mem::replace(expr, Expr::value(Value::Null)))
                .map(|rewritten| *expr = rewritten),
        )
    }

    fn post_visit_order_by_expr(&mut self, order: &mut OrderByExpr) -> ControlFlow<Error> {
        // NULL is larger than all values.
        order.options.nulls_first.get_or_insert(matches!(order.options.sort, Some(OrderBySort::Desc)));
        ControlFlow::Continue(())
    }

    fn post_visit_ident(&mut self, name: &mut Ident) -> ControlFlow<Error> {
        if name.value.contains(super::SLOT_DELIMITER) {
            return ControlFlow::Break(crate::values::not_utf8());
        }
        *name = Ident::new(quoted(&self.rewriter.folded(name)));
        ControlFlow::Continue(())
    }
}
