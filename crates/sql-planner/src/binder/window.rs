//! Binds the window table-valued functions TUMBLE, HOP, CUMULATE and SESSION.

use std::collections::BTreeMap;

use arrow::array::AsArray;
use arrow::datatypes::Int64Type;
use sqlparser::ast::{self, FunctionArg, FunctionArgExpr, FunctionArguments, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::{Firing, WindowKind, WindowProperty};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::Binder;
use super::scope::Scope;
use crate::plan::{Column, Node, Plan, PlanRef, Window, property_column};

impl Binder<'_> {
    /// Binds a table-valued function such as `TUMBLE(TABLE t, DESCRIPTOR(ts), size [, offset])`, with
    /// positional or named arguments.
    pub(crate) fn window_tvf(
        &mut self,
        name: &ObjectName,
        args: &[FunctionArg],
        span: Span,
    ) -> Result<Plan, SqlError> {
        let function = name.to_string().to_ascii_uppercase();
        let parameters: &[&str] = match function.as_str() {
            "TUMBLE" => &["DATA", "TIMECOL", "SIZE", "OFFSET"],
            "HOP" => &["DATA", "TIMECOL", "SLIDE", "SIZE", "OFFSET"],
            "CUMULATE" => &["DATA", "TIMECOL", "STEP", "SIZE", "OFFSET"],
            "SESSION" => &["DATA", "TIMECOL", "GAP"],
            "FROM_CHANGELOG" | "TO_CHANGELOG" => return self.changelog_function(&function, args, span),
            "ML_PREDICT" => return self.predict(args, span),
            _ => return Err(self.table_function_error(name)),
        };

        let arguments = ordered_arguments(&function, parameters, args)?;
        let required = |index: usize| {
            arguments[index].ok_or_else(|| {
                SqlError::validation(format!("{function} needs the argument {}", parameters[index]), span)
            })
        };

        let (input, partition) = self.table_argument(
            required(0)?,
            descriptor_column(required(1)?).map(|name| name.value.as_str()),
            &function,
        )?;
        let scope = Scope::of(input.schema.clone(), Vec::new());
        let time = self.time_column(required(1)?, &scope, &function)?;

        let interval =
            |binder: &Self, index: usize| binder.positive_interval_ms(required(index)?, parameters[index]);
        let offset_ms = match arguments.get(parameters.len() - 1) {
            Some(Some(offset)) if parameters.last() == Some(&"OFFSET") => {
                self.signed_interval_ms(offset, "OFFSET")?
            }
            _ => 0,
        };

        let kind = match function.as_str() {
            "TUMBLE" => WindowKind::Tumble { size_ms: interval(self, 2)?, offset_ms },
            "HOP" => WindowKind::Hop { slide_ms: interval(self, 2)?, size_ms: interval(self, 3)?, offset_ms },
            "CUMULATE" => {
                let step_ms = interval(self, 2)?;
                let max_size_ms = interval(self, 3)?;
                if max_size_ms % step_ms != 0 {
                    return Err(SqlError::validation(
                        format!(
                            "CUMULATE table function based aggregate requires size must be an integral multiple of step, but got \
                             size {max_size_ms} ms and step {step_ms} ms"
                        ),
                        span,
                    ));
                }
                WindowKind::Cumulate { step_ms, max_size_ms, offset_ms }
            }
            _ => WindowKind::Session { gap_ms: interval(self, 2)? },
        };

        let mut keys = Vec::new();
        for key in &partition {
            if !matches!(kind, WindowKind::Session { .. }) {
                return Err(SqlError::validation(
                    "PARTITION BY is only allowed for SESSION windows",
                    key.span(),
                ));
            }
            match self.scalar(key, &scope)? {
                ScalarExpr::Column { index, .. } => keys.push(index),
                _ => return Err(SqlError::validation("PARTITION BY expects column names", key.span())),
            }
        }
        Ok(with_window(input, time, WindowSyntax::TableFunction, kind, keys))
    }

    fn time_column(&self, arg: &ast::Expr, scope: &Scope, function: &str) -> Result<usize, SqlError> {
        let Some(name) = descriptor_column(arg) else {
            return Err(SqlError::validation(
                format!("{function} expects the time column as DESCRIPTOR(column)"),
                arg.span(),
            ));
        };
        let (found, _) = scope.resolve(std::slice::from_ref(name))?;
        let ScalarExpr::Column { index, .. } = found else {
            return Err(SqlError::validation("DESCRIPTOR expects a column name", name.span));
        };
        self.check_time(scope, index, function, name.span)?;
        Ok(index)
    }

    /// Rejects a window over a column that is not a time attribute. In batch mode no row is late, so any
    /// timestamp column is accepted.
    pub(super) fn check_time(
        &self,
        scope: &Scope,
        index: usize,
        function: &str,
        span: Span,
    ) -> Result<(), SqlError> {
        let column = &scope.schema[index];
        let is_time = is_timestamp(column);
        if column.is_event_time() || column.proctime || (is_time && !self.ctx.streaming) {
            return Ok(());
        }

        let hint = match is_time {
            true => format!("; declare WATERMARK FOR `{}` on its table", column.name),
            false => String::new(),
        };
        let data_type = &column.data_type;
        Err(SqlError::validation(
            format!(
                "The window function {function} requires the timecol is a time attribute type, but is {data_type}{hint}"
            ),
            span,
        ))
    }

    /// Binds the table argument of a table function. Returns its plan and its PARTITION BY keys.
    pub(super) fn table_argument<'e>(
        &mut self,
        arg: &'e ast::Expr,
        rowtime: Option<&str>,
        function: &str,
    ) -> Result<(Plan, Vec<&'e ast::Expr>), SqlError> {
        let invalid = || {
            SqlError::validation(
                format!("The first argument of {function} must be TABLE name or a query"),
                arg.span(),
            )
        };
        match arg {
            ast::Expr::Prefixed { prefix, value } if prefix.value.eq_ignore_ascii_case("TABLE") => {
                self.table_argument(value, rowtime, function)
            }
            ast::Expr::Identifier(ident) => {
                let name = ObjectName::from(vec![ident.clone()]);
                Ok((self.named(&name, &BTreeMap::new(), rowtime)?.0, Vec::new()))
            }
            ast::Expr::CompoundIdentifier(parts) => {
                let name = ObjectName::from(parts.clone());
                Ok((self.named(&name, &BTreeMap::new(), rowtime)?.0, Vec::new()))
            }
            ast::Expr::Nested(inner) => self.table_argument(inner, rowtime, function),
            ast::Expr::Subquery(query) => Ok((self.query(query)?, Vec::new())),
            ast::Expr::BinaryOp { left, op: ast::BinaryOperator::Custom(op), right } => {
                let (plan, _) = self.table_argument(left, rowtime, function)?;
                match op.as_str() {
                    "PARTITION BY" => Ok((
                        plan,
                        match &**right {
                            ast::Expr::Tuple(keys) => keys.iter().collect(),
                            ast::Expr::Nested(key) => vec![&**key],
                            key => vec![key],
                        },
                    )),
                    _ => Err(SqlError::unsupported(format!("{op} of a table argument"), right.span())),
                }
            }
            _ => Err(invalid()),
        }
    }

    pub(super) fn positive_interval_ms(&self, expr: &ast::Expr, parameter: &str) -> Result<i64, SqlError> {
        let ms = self.signed_interval_ms(expr, parameter)?;
        if ms <= 0 {
            return Err(SqlError::validation(
                format!("{parameter} must be a positive interval, but it is {ms} ms"),
                expr.span(),
            ));
        }
        Ok(ms)
    }

    fn signed_interval_ms(&self, expr: &ast::Expr, parameter: &str) -> Result<i64, SqlError> {
        match self.scalar(expr, &Scope::default())? {
            ScalarExpr::Literal { value, data_type: DataType { kind: TypeKind::IntervalDayTime, .. } }
                if value.null_count() == 0 =>
            {
                Ok(value.as_primitive::<Int64Type>().value(0))
            }
            other => Err(SqlError::validation(
                format!("{parameter} must be a constant day-time INTERVAL, but it is {}", other.data_type()),
                expr.span(),
            )),
        }
    }
}

/// Matches positional and named arguments to `parameters`. Returns each parameter's argument, if any.
pub(super) fn ordered_arguments<'e>(
    function: &str,
    parameters: &[&str],
    args: &'e [FunctionArg],
) -> Result<Vec<Option<&'e ast::Expr>>, SqlError> {
    let mut ordered: Vec<Option<&ast::Expr>> = vec![None; parameters.len()];
    for (position, arg) in args.iter().enumerate() {
        let (index, value) = match arg {
            FunctionArg::Named { name, arg, .. } => (parameter_index(parameters, &name.value), arg),
            FunctionArg::ExprNamed { name, arg, .. } => (parameter_index(parameters, &name.to_string()), arg),
            FunctionArg::Unnamed(arg) => ((position < parameters.len()).then_some(position), arg),
        };
        let (Some(index), FunctionArgExpr::Expr(value)) = (index, value) else {
            return Err(SqlError::validation(
                format!("{function} takes the arguments {}", parameters.join(", ")),
                arg.span(),
            ));
        };
        ordered[index] = Some(value);
    }
    Ok(ordered)
}

fn parameter_index(parameters: &[&str], name: &str) -> Option<usize> {
    parameters.iter().position(|p| p.eq_ignore_ascii_case(name))
}

/// The column in `DESCRIPTOR(column)`.
pub(super) fn descriptor_column(arg: &ast::Expr) -> Option<&ast::Ident> {
    match arg {
        ast::Expr::Function(f) if f.name.to_string().eq_ignore_ascii_case("DESCRIPTOR") => match &f.args {
            FunctionArguments::List(list) => match list.args.as_slice() {
                [FunctionArg::Unnamed(FunctionArgExpr::Expr(ast::Expr::Identifier(name)))] => Some(name),
                _ => None,
            },
            _ => None,
        },
        _ => None,
    }
}

pub(super) fn is_timestamp(column: &Column) -> bool {
    matches!(column.data_type.kind, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
}

/// How a query defines its windows.
#[derive(Clone, Copy)]
pub(crate) enum WindowSyntax {
    TableFunction,
    GroupWindow { firing: Option<Firing> },
}

/// Appends the window columns to `input`. Its time attributes become plain columns.
pub(crate) fn with_window(
    input: Plan,
    time: usize,
    syntax: WindowSyntax,
    kind: WindowKind,
    keys: Vec<usize>,
) -> Plan {
    let time_type = input.schema[time].data_type.clone();
    let ltz = matches!(time_type.kind, TypeKind::TimestampLtz(_));
    let (is_group_window, firing) = match syntax {
        WindowSyntax::TableFunction => (false, None),
        WindowSyntax::GroupWindow { firing } => (true, firing),
    };
    let window = Window { kind, ltz, proctime: input.schema[time].proctime, firing, is_group_window };

    let mut schema = input.schema.clone();
    for column in &mut schema {
        column.window = None;
        // Downstream of a window function, only `window_time` is a time attribute.
        (column.rowtime, column.grouped_time, column.proctime) = (false, false, false);
    }
    for property in [WindowProperty::Start, WindowProperty::End, WindowProperty::Time] {
        schema.push(property_column(property, window));
    }
    Plan { node: Node::WindowTvf { input: PlanRef::new(input), time, window, keys }, schema }
}
