//! Binds legacy group windows (`GROUP BY TUMBLE(ts, size)`) and their auxiliary functions, such as
//! `TUMBLE_START`.
//!
//! A group window is rewritten to the equivalent window table function, grouped by both window bounds. The
//! window columns are in scope under an internal name that users cannot write.

use std::ops::ControlFlow;

use sqlparser::ast::{self, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Spanned};
use sqlparser::tokenizer::Span;

use super::Binder;
use super::scope::{Relation, Scope};
use super::window::with_window;
use crate::error::SqlError;
use crate::expr::ScalarExpr;
use crate::parser::{plain_call, walk};
use crate::plan::Plan;
use crate::plan::spec::WindowKind;

/// Internal name of the relation that holds the window columns.
const WINDOW: &str = "$window";

/// A group window as it is written in GROUP BY.
struct GroupWindow {
    /// `TUMBLE`, `HOP` or `SESSION`.
    function: String,
    args: Vec<Expr>,
    span: Span,
}

impl Binder<'_> {
    /// Gives `plan` the columns of the window that is a key of `group_by`, and puts them in its place and in that of the functions that
    /// tell it in `exprs`. Without such a key all stays as it is.
    pub(super) fn group_window(
        &mut self,
        plan: Plan,
        scope: Scope,
        group_by: &mut Vec<Expr>,
        exprs: Vec<&mut Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        let Some(at) = group_by.iter().position(|key| group_window(key).is_some()) else {
            return Ok((plan, scope));
        };
        let Some(window) = group_window(&group_by.remove(at)) else { return Ok((plan, scope)) };
        if let Some(other) = group_by.iter().find_map(group_window) {
            return Err(SqlError::unsupported("Grouping by multiple windows", other.span));
        }
        let (time, kind) = self.window_of(&window, &scope)?;
        let mut keys = Vec::new();
        let (mut plan, mut scope) = (plan, scope);
        if matches!(kind, WindowKind::Session { .. }) {
            // Sessions are those of a group.
            let of = group_by.iter().map(|key| self.scalar(key, &scope)).collect::<Result<Vec<_>, _>>()?;
            (plan, keys) = plan.with_columns(&of);
        }
        let firing = match kind {
            WindowKind::Session { .. } => Ok(None),
            _ => self.names.settings().emit.firing(scope.schema[time].proctime),
        };
        let firing = firing.unwrap_or_else(|reason| {
            self.ctx.warn(format!("each window fires only once, because {reason}"));
            None
        });
        let plan = with_window(plan, time, (kind, firing), keys);
        let (known, len) = (scope.schema.len(), 3);
        let start = plan.schema.len() - len;
        for (column, now) in scope.schema.iter_mut().zip(&plan.schema) {
            (column.rowtime, column.grouped_time) = (now.rowtime, now.grouped_time);
            (column.proctime, column.window) = (now.proctime, now.window);
        }
        scope.schema.extend_from_slice(&plan.schema[known..]);
        scope.hidden.extend(known..plan.schema.len());
        scope.relations.push(Relation { name: vec![WINDOW.to_owned()], start, len });

        let mut columns = vec!["window_start", "window_end"];
        for expr in exprs {
            if window.put_into(expr)? {
                columns = vec!["window_start", "window_end", "window_time"];
            }
        }
        let columns = columns.into_iter().map(|name| window_column(name, window.span));
        group_by.splice(at..at, columns);
        Ok((plan, scope))
    }

    /// Its time column, and which windows it makes.
    fn window_of(&self, window: &GroupWindow, scope: &Scope) -> Result<(usize, WindowKind), SqlError> {
        let function = window.function.as_str();
        let expected = if function == "HOP" {
            "a time column, a slide and a size"
        } else {
            "a time column and an interval"
        };
        let (time, sizes) = match (function, window.args.as_slice()) {
            ("HOP", [time, sizes @ ..]) if sizes.len() == 2 => (time, sizes),
            ("TUMBLE" | "SESSION", [time, sizes @ ..]) if sizes.len() == 1 => (time, sizes),
            _ => {
                return Err(SqlError::validation(
                    format!("The group window {function} expects {expected}"),
                    window.span,
                ));
            }
        };
        let ScalarExpr::Column { index, .. } = self.scalar(time, scope)? else {
            return Err(SqlError::validation(
                format!("The time argument of the group window {function} must be a column, not `{time}`"),
                time.span(),
            ));
        };
        self.check_time(scope, index, function, time.span())?;
        let kind = match (function, sizes) {
            ("HOP", [slide, size]) => WindowKind::Hop {
                slide_ms: self.interval(slide, "SLIDE")?,
                size_ms: self.interval(size, "SIZE")?,
                offset_ms: 0,
            },
            ("SESSION", [gap, ..]) => WindowKind::Session { gap_ms: self.interval(gap, "GAP")? },
            (_, [size, ..]) => WindowKind::Tumble { size_ms: self.interval(size, "SIZE")?, offset_ms: 0 },
            (_, []) => return Err(SqlError::validation(format!("{function} takes {expected}"), window.span)),
        };
        Ok((index, kind))
    }
}

impl GroupWindow {
    /// Replaces the functions that tell this window; whether its time is among what they tell.
    fn put_into(&self, expr: &mut Expr) -> Result<bool, SqlError> {
        let mut tells_time = false;
        let replaced = walk::expressions_mut(expr, |part: &mut Expr| {
            let Some((name, args, span)) = call(part) else { return ControlFlow::Continue(()) };
            let Some((function, told)) = name.split_once('_') else { return ControlFlow::Continue(()) };
            let column = match told {
                _ if !is_group_window(function) => return ControlFlow::Continue(()),
                "PROCTIME" => "",
                "START" => "window_start",
                "END" => "window_end",
                "ROWTIME" => "window_time",
                _ => return ControlFlow::Continue(()),
            };
            if function != self.function || args != self.args {
                let window = format!("{function}({})", texts(&args));
                return ControlFlow::Break(SqlError::validation(
                    format!("{name} needs {window} in GROUP BY"),
                    span,
                ));
            }
            tells_time |= told == "ROWTIME";
            *part = if told == "PROCTIME" { now(span) } else { window_column(column, span) };
            ControlFlow::Continue(())
        });
        match replaced {
            ControlFlow::Break(error) => Err(error),
            ControlFlow::Continue(()) => Ok(tells_time),
        }
    }
}

fn texts(args: &[Expr]) -> String {
    args.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// `PROCTIME()`.
fn now(span: Span) -> Expr {
    let name = ast::ObjectName::from(vec![Ident::with_span(span, "PROCTIME")]);
    Expr::Function(plain_call(name, Vec::new()))
}

fn window_column(name: &str, span: Span) -> Expr {
    Expr::CompoundIdentifier(vec![Ident::with_span(span, WINDOW), Ident::with_span(span, name)])
}

fn is_group_window(name: &str) -> bool {
    matches!(name, "TUMBLE" | "HOP" | "SESSION")
}

fn group_window(key: &Expr) -> Option<GroupWindow> {
    let (function, args, span) = call(key)?;
    is_group_window(&function).then_some(GroupWindow { function, args, span })
}

/// Name and arguments of a plain call.
fn call(expr: &Expr) -> Option<(String, Vec<Expr>, Span)> {
    let Expr::Function(function) = expr else { return None };
    let FunctionArguments::List(list) = &function.args else { return None };
    let args = list.args.iter().map(|arg| match arg {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(arg)) => Some(arg.clone()),
        _ => None,
    });
    Some((function.name.to_string().to_ascii_uppercase(), args.collect::<Option<_>>()?, function.name.span()))
}
