//! Binds legacy group windows (`GROUP BY TUMBLE(ts, size)`) and their auxiliary functions, such as
//! `TUMBLE_START`.
//!
//! A group window is rewritten to the equivalent window table function, grouped by both window bounds. The
//! window columns are in scope under an internal name that users cannot write.

use std::ops::ControlFlow;

use sqlparser::ast::{self, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_expr::expr::{ScalarExpr, call};
use streamkeeper_sql_expr::spec::WindowKind;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{plain_call, walk};

use super::Binder;
use super::scope::{Relation, Scope};
use super::window::{WindowSyntax, with_window};
use crate::plan::Plan;

/// Internal name of the relation that holds the window columns.
const WINDOW_RELATION: &str = "$window";

/// A group window as it is written in GROUP BY.
struct GroupWindow {
    /// `TUMBLE`, `HOP` or `SESSION`.
    function: String,
    args: Vec<Expr>,
    span: Span,
}

impl Binder<'_> {
    /// If `group_by` has a group window, appends the window columns to `plan`. These columns replace the
    /// window call in `group_by`, and the auxiliary functions such as `TUMBLE_START` in `exprs`.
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

        let mut plan = plan;
        let mut scope = scope;
        let (time, kind) = self.bind_window_arguments(&window, &mut plan, &scope)?;
        let mut keys = Vec::new();
        if matches!(kind, WindowKind::Session { .. }) {
            // Session windows are partitioned by the other grouping keys.
            let key_exprs =
                group_by.iter().map(|key| self.scalar(key, &scope)).collect::<Result<Vec<_>, _>>()?;
            (plan, keys) = plan.with_columns(&key_exprs);
        }

        let firing = match kind {
            WindowKind::Session { .. } => Ok(None),
            _ => self.names.settings().emit.firing(plan.schema[time].proctime),
        };
        let firing = firing.or_else(|reason| {
            self.ctx.reject_unless_restored(WarningKind::NoEffect, reason, Span::empty()).map(|()| None)
        })?;

        let plan = with_window(plan, time, WindowSyntax::GroupWindow { firing }, kind, keys);
        let input_width = scope.schema.len();
        let len = 3;
        let start = plan.schema.len() - len;

        for (column, windowed) in scope.schema.iter_mut().zip(&plan.schema) {
            (column.rowtime, column.grouped_time) = (windowed.rowtime, windowed.grouped_time);
            (column.proctime, column.window) = (windowed.proctime, windowed.window);
        }

        scope.schema.extend_from_slice(&plan.schema[input_width..]);
        scope.hidden.extend(input_width..plan.schema.len());
        scope.relations.push(Relation { name: vec![WINDOW_RELATION.to_owned()], start, len });

        let mut columns = vec!["window_start", "window_end"];
        for expr in exprs {
            if window
                .replace_auxiliary_calls(expr, |args| self.are_same_arguments(&window.args, args, &scope))?
            {
                columns = vec!["window_start", "window_end", "window_time"];
            }
        }
        let columns = columns.into_iter().map(|name| window_column(name, window.span));
        group_by.splice(at..at, columns);
        Ok((plan, scope))
    }

    /// Whether an auxiliary function has the time column and the intervals of a group window, however they are
    /// spelled.
    fn are_same_arguments(
        &self,
        window: &[Expr],
        auxiliary: &[Expr],
        scope: &Scope,
    ) -> Result<bool, SqlError> {
        if window.len() != auxiliary.len() {
            return Ok(false);
        }
        for (expected, found) in window.iter().zip(auxiliary) {
            if self.scalar(expected, scope)? != self.scalar(found, scope)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Binds the arguments of a group window, and returns the time column and the window kind. The time
    /// column is appended to `plan` if necessary.
    fn bind_window_arguments(
        &self,
        window: &GroupWindow,
        plan: &mut Plan,
        scope: &Scope,
    ) -> Result<(usize, WindowKind), SqlError> {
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
        let ScalarExpr::Column { mut index, .. } = self.scalar(time, scope)? else {
            return Err(SqlError::validation(
                format!("The time argument of the group window {function} must be a column, not `{time}`"),
                time.span(),
            ));
        };
        if self.ctx.streaming && !scope.schema[index].proctime && copies_processing_time(plan, index) {
            // As in Flink, the window reads the clock again after a join or an aggregation.
            let clock = call("PROCTIME", Vec::new());
            let clock = clock.map_err(|error| error.at(time.span()))?;
            index = plan.schema.len();
            plan.replace(|plan| plan.with_columns(&[clock]).0);
        } else {
            self.check_time(scope, index, function, time.span())?;
        }

        let kind = match (function, sizes) {
            ("HOP", [slide, size]) => WindowKind::Hop {
                slide_ms: self.positive_interval_ms(slide, "SLIDE")?,
                size_ms: self.positive_interval_ms(size, "SIZE")?,
                offset_ms: 0,
            },
            ("SESSION", [gap, ..]) => WindowKind::Session { gap_ms: self.positive_interval_ms(gap, "GAP")? },
            (_, [size, ..]) => {
                WindowKind::Tumble { size_ms: self.positive_interval_ms(size, "SIZE")?, offset_ms: 0 }
            }
            (_, []) => return Err(SqlError::validation(format!("{function} takes {expected}"), window.span)),
        };
        Ok((index, kind))
    }
}

impl GroupWindow {
    /// Replaces this window's auxiliary functions with window columns. Returns whether one of them reads the
    /// rowtime.
    fn replace_auxiliary_calls(
        &self,
        expr: &mut Expr,
        are_window_arguments: impl Fn(&[Expr]) -> Result<bool, SqlError>,
    ) -> Result<bool, SqlError> {
        let mut reads_rowtime = false;
        let replaced = walk::expressions_mut(expr, |part: &mut Expr| {
            let Some((name, args, span)) = call_parts(part) else { return ControlFlow::Continue(()) };
            let Some((function, suffix)) = name.split_once('_') else { return ControlFlow::Continue(()) };
            let column = match suffix {
                _ if !is_group_window(function) => return ControlFlow::Continue(()),
                "PROCTIME" => "",
                "START" => "window_start",
                "END" => "window_end",
                "ROWTIME" => "window_time",
                _ => return ControlFlow::Continue(()),
            };
            let has_same_arguments = match are_window_arguments(&args) {
                Ok(are_same) => are_same,
                Err(error) => return ControlFlow::Break(error),
            };
            if function != self.function || !has_same_arguments {
                let window = format!("{function}({})", comma_separated(&args));
                return ControlFlow::Break(SqlError::validation(
                    format!("{name} needs {window} in GROUP BY"),
                    span,
                ));
            }
            reads_rowtime |= suffix == "ROWTIME";
            *part = if suffix == "PROCTIME" { proctime_call(span) } else { window_column(column, span) };
            ControlFlow::Continue(())
        });
        match replaced {
            ControlFlow::Break(error) => Err(error),
            ControlFlow::Continue(()) => Ok(reads_rowtime),
        }
    }
}

/// Whether a column is a copy of a processing-time attribute.
fn copies_processing_time(plan: &Plan, column: usize) -> bool {
    plan.schema[column].proctime
        || plan
            .origin(column)
            .is_some_and(|(operand, column)| copies_processing_time(plan.node.operands()[operand], column))
}

fn comma_separated(args: &[Expr]) -> String {
    args.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Builds the call `PROCTIME()`.
fn proctime_call(span: Span) -> Expr {
    let name = ast::ObjectName::from(vec![Ident::with_span(span, "PROCTIME")]);
    Expr::Function(plain_call(name, Vec::new()))
}

fn window_column(name: &str, span: Span) -> Expr {
    Expr::CompoundIdentifier(vec![Ident::with_span(span, WINDOW_RELATION), Ident::with_span(span, name)])
}

fn is_group_window(name: &str) -> bool {
    matches!(name, "TUMBLE" | "HOP" | "SESSION")
}

fn group_window(key: &Expr) -> Option<GroupWindow> {
    let (function, args, span) = call_parts(key)?;
    is_group_window(&function).then_some(GroupWindow { function, args, span })
}

/// The upper-case name, the arguments and the span of a call that has only positional arguments.
fn call_parts(expr: &Expr) -> Option<(String, Vec<Expr>, Span)> {
    let Expr::Function(function) = expr else { return None };
    let FunctionArguments::List(list) = &function.args else { return None };
    let args = list.args.iter().map(|arg| match arg {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(arg)) => Some(arg.clone()),
        _ => None,
    });
    Some((function.name.to_string().to_ascii_uppercase(), args.collect::<Option<_>>()?, function.name.span()))
}
