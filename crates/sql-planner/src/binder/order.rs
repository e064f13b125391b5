//! Binds ORDER BY, LIMIT, OFFSET and FETCH.
//!
//! As in Flink, a name in ORDER BY resolves to a result column before a table column, an integer is a column
//! ordinal, and ORDER BY has no effect in a subquery without a limit.

use std::ops::ControlFlow;

use sqlparser::ast::{self, Expr, LimitClause, OrderByExpr, OrderByKind, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::postgres::PgType;
use streamkeeper_sql_expr::expr::{ScalarExpr, call, literal_bigint};
use streamkeeper_sql_expr::spec::{Bound, Frame, SortKey, number_call};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::Binder;
use super::extraction::{Order, visit_own_expressions};
use super::scope::Scope;
use super::select::{SelectListExpr, SelectListItem};
use crate::plan::{Column, Node, Plan, PlanRef, column};

/// The ORDER BY, OFFSET and FETCH clauses of a query.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct OrderAndLimit<'a> {
    pub(super) by: &'a [OrderByExpr],
    offset: u64,
    fetch: Option<u64>,
    /// Whether the peers of the last fetched row are fetched too.
    with_ties: bool,
}

impl<'a> OrderAndLimit<'a> {
    /// Reads the clauses of `query`. `keeps_order` means that the query's row order is visible to the client.
    pub(super) fn of(query: &'a ast::Query, keeps_order: bool, is_postgres: bool) -> Result<Self, SqlError> {
        let mut ordering = Self::default();
        if let Some(order_by) = &query.order_by {
            ordering.by = match &order_by.kind {
                OrderByKind::Expressions(by) if order_by.interpolate.is_none() => by,
                _ => return Err(SqlError::unsupported(format!("`{order_by}`"), order_by.span())),
            };
        }

        match &query.limit_clause {
            None => {}
            Some(LimitClause::LimitOffset { limit, offset, limit_by }) if limit_by.is_empty() => {
                ordering.fetch = limit.as_ref().map(|limit| parse_row_count(limit, "LIMIT")).transpose()?;
                let offset = offset.as_ref().map(|offset| parse_row_count(&offset.value, "OFFSET"));
                ordering.offset = offset.transpose()?.unwrap_or(0);
            }
            Some(other) => return Err(SqlError::unsupported(format!("`{other}`"), other.span())),
        }
        if let Some(fetch) = &query.fetch {
            let quantity = fetch.quantity.as_ref();
            if (fetch.with_ties && !is_postgres) || fetch.percent || ordering.fetch.is_some() {
                let span = quantity.map_or(query.span(), Spanned::span);
                return Err(SqlError::unsupported(format!("`{fetch}`"), span));
            }
            ordering.fetch = Some(quantity.map_or(Ok(1), |quantity| parse_row_count(quantity, "FETCH"))?);
            if fetch.with_ties && ordering.by.is_empty() {
                let message = "WITH TIES cannot be specified without ORDER BY clause";
                return Err(SqlError::validation(message, query.span()));
            }
            ordering.with_ties = fetch.with_ties && ordering.fetch != Some(0);
        }
        if !keeps_order && ordering.offset == 0 && ordering.fetch.is_none() {
            ordering.by = &[];
        }
        Ok(ordering)
    }

    pub(super) fn has_limit(&self) -> bool {
        self.fetch.is_some() && !self.with_ties
    }

    fn is_none(&self) -> bool {
        self.by.is_empty() && self.offset == 0 && self.fetch.is_none()
    }

    /// Sorts `plan` by the columns `keys`, applies OFFSET and FETCH, and retains the first `width` columns.
    fn apply(&self, plan: Plan, keys: &[usize], width: usize) -> Result<Plan, SqlError> {
        if self.is_none() {
            return Ok(plan);
        }
        let mut order: Vec<SortKey> = Vec::new();
        for (at, by) in keys.iter().zip(self.by) {
            if !is_comparable(&plan.schema[*at].data_type) {
                let message = format!("ORDER BY on a column of type {}", plan.schema[*at].data_type);
                return Err(SqlError::unsupported(message, by.span()));
            }
            let descending = matches!(by.options.sort, Some(ast::OrderBySort::Desc));
            let nulls_first = by.options.nulls_first.unwrap_or(!descending);
            if order.iter().all(|key| key.column != *at) {
                order.push(SortKey { column: *at, descending, nulls_first });
            }
        }

        let (plan, fetch) = match self.fetch {
            Some(fetch) if self.with_ties => {
                (top_ranks(plan, &order, self.offset.saturating_add(fetch))?, None)
            }
            fetch => (plan, fetch),
        };
        let schema = plan.schema.clone();
        let node = Node::Sort { input: PlanRef::new(plan), order, offset: self.offset, fetch };
        let plan = Plan { node, schema };
        if plan.schema.len() == width {
            return Ok(plan);
        }
        Ok(plan.first_columns(width))
    }
}

/// Retains the rows whose RANK is at most `last_rank`, and appends the rank as a column.
fn top_ranks(plan: Plan, order: &[SortKey], last_rank: u64) -> Result<Plan, SqlError> {
    let rank = number_call(AggregateFunction::Rank);
    let mut schema = plan.schema.clone();
    schema.push(Column::new("$rank", rank.data_type.clone()));

    let last_rank = literal_bigint(i64::try_from(last_rank).unwrap_or(i64::MAX));
    let is_fetched = call("<=", vec![column(&schema, schema.len() - 1), last_rank]);
    let is_fetched = is_fetched.map_err(|error| error.at(Span::empty()))?;
    let node = Node::Over {
        input: PlanRef::new(plan),
        partition: Vec::new(),
        order: order.to_vec(),
        frame: Frame { rows: false, start: Bound::Unbounded, end: Bound::Unbounded },
        frame_scale: 0,
        extended_frame: None,
        calls: vec![rank],
    };
    Ok(Plan { node, schema }.filter(vec![is_fetched]))
}

impl Binder<'_> {
    /// Applies ORDER BY and LIMIT to a query body other than a SELECT, such as a UNION.
    pub(super) fn order_query_body(
        &self,
        plan: Plan,
        ordering: &OrderAndLimit<'_>,
    ) -> Result<Plan, SqlError> {
        let width = plan.schema.len();
        let scope = Scope::of(plan.schema.clone(), Vec::new());
        let mut exprs = Vec::new();
        for by in ordering.by {
            exprs.push(match ordinal(&by.expr, width)? {
                Some(at) => column(&plan.schema, at),
                None => self.scalar(&by.expr, &scope)?,
            });
        }
        let (plan, keys) = plan.with_columns(&exprs);
        self.sort_and_limit(plan, ordering, &keys, width)
    }

    /// Sorts and limits `plan`, and retains its first `width` columns. `keys` has the column of each ORDER BY
    /// expression.
    pub(super) fn sort_and_limit(
        &self,
        plan: Plan,
        ordering: &OrderAndLimit<'_>,
        keys: &[usize],
        width: usize,
    ) -> Result<Plan, SqlError> {
        let columns: Vec<ScalarExpr> = keys.iter().map(|key| column(&plan.schema, *key)).collect();
        let mut values: Vec<ScalarExpr> = columns.iter().map(|key| self.equality_key(key.clone())).collect();
        // The last key needs no normalized floats, because its ties may have any order.
        if let Some((value, column)) = values.last_mut().zip(columns.last())
            && value.data_type() == column.data_type()
            && !ordering.with_ties
        {
            value.clone_from(column);
        }
        if values == columns {
            return ordering.apply(plan, keys, width);
        }

        let (keyed, keys) = plan.clone().with_columns(&values);
        let mut sorted = ordering.apply(keyed, &keys, width)?;
        if self.has_float_keys() {
            restore_untyped_literals(&mut sorted, &plan);
        }
        Ok(sorted)
    }
}

/// Repeats the untyped literals of a select list above its sort, where an INSERT or a UNION infers their types.
fn restore_untyped_literals(sorted: &mut Plan, select: &Plan) {
    let Node::Calc { projection: outputs, .. } = &mut sorted.node else { return };
    let Node::Calc { projection: items, .. } = &select.node else { return };
    for (output, item) in outputs.iter_mut().zip(items) {
        if PgType::of_expr(item) == PgType::Unknown && item.columns().is_empty() {
            output.clone_from(item);
        }
    }
}

/// Returns the position in `items` of each ORDER BY expression. Expressions that are not in the select list
/// are appended.
pub(super) fn sort_key_positions(
    items: &mut Vec<SelectListItem>,
    by: &[OrderByExpr],
) -> Result<Vec<usize>, SqlError> {
    let width = items.len();
    let mut keys = Vec::new();
    for (number, OrderByExpr { expr, with_fill, .. }) in by.iter().enumerate() {
        if with_fill.is_some() {
            return Err(SqlError::unsupported("WITH FILL", expr.span()));
        }
        let found = match expr {
            Expr::Identifier(name) => item_position(&items[..width], name),
            other => ordinal(other, width)?,
        };
        if let Some(found) = found {
            keys.push(found);
            continue;
        }
        let mut expr = expr.clone();
        // Replace select list aliases with their expressions. Visit the innermost first, so that a
        // substituted expression is not visited again.
        let _ = visit_own_expressions(&mut expr, Order::InnermostFirst, |part: &mut Expr| {
            if let Expr::Identifier(name) = part
                && let Some(SelectListExpr::Text(text)) =
                    item_position(&items[..width], name).map(|at| &items[at].expr)
            {
                *part = Expr::Nested(text.clone());
            }
            ControlFlow::<()>::Continue(())
        });
        keys.push(items.len());
        items.push(SelectListItem {
            expr: SelectListExpr::Text(Box::new(expr)),
            name: format!("$order{number}"),
        });
    }
    Ok(keys)
}

fn item_position(items: &[SelectListItem], name: &ast::Ident) -> Option<usize> {
    items.iter().position(|item| item.name == name.value)
}

/// The zero-based column index, if `expr` is an ordinal as in `ORDER BY 2`.
fn ordinal(expr: &Expr, columns: usize) -> Result<Option<usize>, SqlError> {
    let Expr::Value(value) = expr else { return Ok(None) };
    let ast::Value::Number(number, _) = &value.value else { return Ok(None) };
    match number.to_string().parse::<usize>() {
        Ok(at) if (1..=columns).contains(&at) => Ok(Some(at - 1)),
        _ => Err(SqlError::validation(
            format!(
                "ORDER BY position {number} is out of range: the select list has only {columns} column(s)"
            ),
            expr.span(),
        )),
    }
}

fn parse_row_count(expr: &Expr, clause: &str) -> Result<u64, SqlError> {
    let number = match expr {
        Expr::Value(value) => match &value.value {
            ast::Value::Number(number, _) => number.to_string().parse().ok(),
            _ => None,
        },
        _ => None,
    };
    number.ok_or_else(|| {
        let span: Span = expr.span();
        SqlError::validation(format!("{clause} expects a non-negative integer, but found `{expr}`"), span)
    })
}

fn is_comparable(data_type: &DataType) -> bool {
    match &data_type.kind {
        TypeKind::Map(..) | TypeKind::Multiset(_) => false,
        TypeKind::Array(item) => is_comparable(item),
        TypeKind::Row(fields) => fields.iter().all(|field| is_comparable(&field.data_type)),
        _ => true,
    }
}
