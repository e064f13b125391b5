//! Resolves the WINDOW clause. Each call gets a copy of its window before the select list is bound, so that
//! the window's expressions are grouped and aggregated like any others.

use std::ops::ControlFlow;

use sqlparser::ast::{Expr, Ident, NamedWindowDefinition, NamedWindowExpr, Spanned, WindowSpec, WindowType};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::clause_marker;
use streamkeeper_sql_parser::planning::spend;

use super::extended_frame::offset;
use super::extraction::{Order, has_subquery, visit_own_expressions};

/// Replaces the references to named windows in an expression with their specifications.
pub(super) fn inline_windows(expr: &mut Expr, windows: &[NamedWindowDefinition]) -> Result<(), SqlError> {
    let inlined = visit_own_expressions(expr, Order::InnermostFirst, |part| match part {
        Expr::Function(function) => match &mut function.over {
            Some(over) => inline_window(over, windows).map_or_else(ControlFlow::Break, ControlFlow::Continue),
            None => ControlFlow::Continue(()),
        },
        _ => ControlFlow::Continue(()),
    });
    inlined.break_value().map_or(Ok(()), Err)
}

fn inline_window(over: &mut WindowType, windows: &[NamedWindowDefinition]) -> Result<(), SqlError> {
    let spec = match over {
        WindowType::WindowSpec(spec) if spec.window_name.is_none() => return reject_subquery_bounds(spec),
        WindowType::WindowSpec(spec) => merge_with_base_window(spec, windows)?,
        WindowType::NamedWindow(name) => named_window(name, windows)?,
    };
    // Charge the copy to the planning budget, because copies of nested subqueries grow exponentially.
    spend(spec.to_string().len());
    reject_subquery_bounds(&spec)?;
    *over = WindowType::WindowSpec(spec);
    Ok(())
}

fn reject_subquery_bounds(spec: &WindowSpec) -> Result<(), SqlError> {
    let bounds =
        spec.window_frame.iter().flat_map(|frame| [&frame.start_bound].into_iter().chain(&frame.end_bound));
    match bounds.filter_map(offset).find(|offset| has_subquery(offset)) {
        Some(offset) => {
            Err(SqlError::unsupported("A subquery in the frame of an OVER clause", offset.span()))
        }
        None => Ok(()),
    }
}

/// Resolves a named window, which may reference the windows defined before it.
fn named_window(name: &Ident, windows: &[NamedWindowDefinition]) -> Result<WindowSpec, SqlError> {
    let at = windows
        .iter()
        .position(|window| window.0 == *name)
        .ok_or_else(|| SqlError::validation(format!("Window '{}' not found", name.value), name.span))?;
    match &windows[at].1 {
        NamedWindowExpr::WindowSpec(spec) => merge_with_base_window(spec, &windows[..at]),
        NamedWindowExpr::NamedWindow(other) => named_window(other, &windows[..at]),
    }
}

/// Merges a specification such as `OVER (w ORDER BY …)` with the named window that it references.
fn merge_with_base_window(
    spec: &WindowSpec,
    windows: &[NamedWindowDefinition],
) -> Result<WindowSpec, SqlError> {
    let Some(name) = &spec.window_name else { return Ok(spec.clone()) };
    let base = named_window(name, windows)?;
    let mut spec = spec.clone();
    let exclusion = spec.order_by.pop_if(|key| clause_marker(&key.expr).is_some());

    if !spec.partition_by.is_empty() || (!spec.order_by.is_empty() && !base.order_by.is_empty()) {
        return Err(SqlError::validation(
            format!(
                "A window that references window '{}' cannot specify PARTITION BY or override its ORDER BY",
                name.value
            ),
            name.span,
        ));
    }

    let mut order_by = if base.order_by.is_empty() { spec.order_by } else { base.order_by };
    order_by.extend(exclusion);
    let window_frame = spec.window_frame.or(base.window_frame);
    Ok(WindowSpec { window_name: None, partition_by: base.partition_by, order_by, window_frame })
}
