//! Binds QUALIFY, which filters rows on the results of window functions.

use std::ops::ControlFlow;

use sqlparser::ast::{Expr, Spanned};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::walk;

use super::extraction::{Order, visit_own_expressions};
use super::select::{SelectListExpr, SelectListItem};

/// Wraps the condition in a select list item, so that it is rewritten along with the select list. Aliases are
/// replaced by their expressions, and take precedence over input columns.
pub(super) fn condition_as_select_item(
    condition: &Expr,
    items: &[SelectListItem],
) -> Result<SelectListItem, SqlError> {
    let mut expr = condition.clone();
    let substituted = visit_own_expressions(&mut expr, Order::InnermostFirst, |part: &mut Expr| {
        let Expr::Identifier(name) = part else { return ControlFlow::Continue(()) };
        let mut named = items.iter().filter_map(|item| match &item.expr {
            SelectListExpr::Text(expr) if item.name == name.value => Some(expr),
            _ => None,
        });
        match (named.next(), named.next()) {
            (Some(_), Some(_)) => ControlFlow::Break(SqlError::validation(
                SqlState::AmbiguousColumn.error(format!(
                    "Column '{}' is ambiguous: it appears more than once in the select list",
                    name.value
                )),
                name.span,
            )),
            (Some(named), None) => {
                *part = Expr::Nested(named.clone());
                ControlFlow::Continue(())
            }
            (None, _) => ControlFlow::Continue(()),
        }
    });
    if let ControlFlow::Break(error) = substituted {
        return Err(error);
    }

    let has_over = walk::expressions(&expr, |part: &Expr| match part {
        Expr::Function(function) if function.over.is_some() => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    });
    if has_over.is_continue() {
        return Err(SqlError::validation(
            format!("QUALIFY expression '{condition}' must contain a window function"),
            condition.span(),
        ));
    }
    Ok(SelectListItem { expr: SelectListExpr::Text(Box::new(expr)), name: String::new() })
}
