//! Adds advice to binder errors that are caused by habits from other SQL dialects: column positions in GROUP
//! BY, and select list aliases in WHERE, GROUP BY or HAVING.
//!
//! Invariant: only the message changes, and it still begins with Flink's wording.

use std::ops::ControlFlow;

use sqlparser::ast::{Expr, GroupByExpr, Select, SelectItem, Spanned, Value};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{to_sql, walk};

/// Adds a suggested fix, if there is one, to an error from binding `select`.
pub(super) fn with_advice(mut error: SqlError, select: &Select) -> SqlError {
    let Some(span) = error.location.as_ref().map(|location| location.span) else { return error };
    if error.state == Some(SqlState::GroupingError) {
        error.message.extend(position_advice(select, span));
    } else if matches!(error.state, Some(SqlState::UndefinedColumn | SqlState::AmbiguousColumn))
        && let Some(advice) = alias_advice(select, span)
    {
        error.replace_suggestion(&advice);
    }
    error
}

fn group_by_keys(select: &Select) -> &[Expr] {
    match &select.group_by {
        GroupByExpr::Expressions(keys, _) => keys,
        GroupByExpr::All(_) => &[],
    }
}

fn item_expression(item: &SelectItem) -> Option<&Expr> {
    match item {
        SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. } => Some(expr),
        _ => None,
    }
}

fn ordinal_position(key: &Expr) -> Option<usize> {
    let Expr::Value(value) = key else { return None };
    let Value::Number(number, _) = &value.value else { return None };
    number.parse().ok()
}

fn position_advice(select: &Select, error: Span) -> Option<String> {
    let first = group_by_keys(select).iter().find_map(ordinal_position)?;
    let is_in_select_list = select.projection.iter().any(|item| {
        let item = item.span();
        item.start <= error.start && error.end <= item.end
    });
    // Stop at a `*`, after which item positions no longer match column positions.
    let items: Vec<&Expr> = select.projection.iter().map_while(item_expression).collect();
    let spelled_out = |key: &Expr| match ordinal_position(key) {
        Some(position) => items.get(position.checked_sub(1)?).map(|item| to_sql(*item)),
        None => Some(to_sql(key)),
    };
    let remedy = match group_by_keys(select).iter().map(spelled_out).collect::<Option<Vec<_>>>() {
        Some(keys) => format!("write GROUP BY {}", keys.join(", ")),
        None => "list the expressions".to_owned(),
    };
    is_in_select_list.then(|| {
        format!("; in Flink SQL, {first} in GROUP BY is a constant, not a column position: {remedy}")
    })
}

fn alias_advice(select: &Select, error: Span) -> Option<String> {
    let clauses = [
        ("WHERE", select.selection.as_slice()),
        ("GROUP BY", group_by_keys(select)),
        ("HAVING", select.having.as_slice()),
    ];
    let (clause, name) = clauses
        .into_iter()
        .find_map(|(clause, exprs)| Some((clause, exprs.iter().find_map(|expr| name_at(expr, error))?)))?;
    select.projection.iter().find_map(|item| match item {
        SelectItem::ExprWithAlias { expr, alias } if alias.value == name => Some(format!(
            "; in Flink SQL, {clause} cannot use an alias of the select list: repeat its expression, {}",
            to_sql(expr)
        )),
        _ => None,
    })
}

/// The unqualified name at this source location.
fn name_at(expr: &Expr, location: Span) -> Option<String> {
    let found = walk::expressions(expr, |part: &Expr| match part {
        Expr::Identifier(name) if name.span == location => ControlFlow::Break(name.value.clone()),
        _ => ControlFlow::Continue(()),
    });
    found.break_value()
}
