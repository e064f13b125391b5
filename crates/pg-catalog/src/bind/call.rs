//! Binds function calls: scalar functions, aggregates, `row_number()`, and set-returning functions.

use sqlparser::ast::{
    self, DuplicateTreatment, FunctionArg, FunctionArgExpr, FunctionArgumentClause, FunctionArguments,
};

use super::Binder;
use crate::names::split_schema_and_name;
use crate::plan::{Aggregate, Direction, Expr, ExprKind, PrecomputedCalls, RegisterIds};
use crate::run::{Function, functions};
use crate::{Error, Result, Type, Value, error, tables, unsupported};

const AGGREGATES: &[&str] =
    &["count", "min", "max", "sum", "bool_and", "every", "bool_or", "array_agg", "string_agg"];

/// Set-returning functions. Each is evaluated to an array, whose elements become rows.
const SET_RETURNING_FUNCTIONS: &[&str] = &[
    "unnest",
    "generate_series",
    "generate_subscripts",
    "_pg_expandarray",
    "pg_partition_ancestors",
    "regexp_split_to_table",
];

fn undefined_function_error(name: &str, args: &[Expr]) -> Error {
    let types: Vec<_> = args.iter().map(|arg| arg.data_type.name()).collect();
    error("42883", format!("function {name}({}) does not exist", types.join(", ")))
}

pub(super) fn function_name(name: &ast::ObjectName) -> Result<String> {
    match split_schema_and_name(name) {
        (Some(schema), _) if !tables::is_system(&schema) => {
            Err(error("42883", format!("function {name} does not exist")))
        }
        (_, name) => Ok(name),
    }
}

pub(super) fn sort_direction(sort_key: &ast::OrderByExpr) -> Result<Direction> {
    let is_descending = match sort_key.options.sort {
        Some(ast::OrderBySort::Using(_)) => return Err(unsupported("ORDER BY with USING")),
        ref sort => matches!(sort, Some(ast::OrderBySort::Desc)),
    };
    Ok(Direction { is_descending, nulls_first: sort_key.options.nulls_first.unwrap_or(is_descending) })
}

impl Binder {
    pub(super) fn bind_arguments(&mut self, args: &[FunctionArg]) -> Result<Vec<Expr>> {
        let bind = |arg: &FunctionArg| match arg {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => self.bind_expr(expr),
            _ => Err(unsupported(format_args!("the argument {arg}"))),
        };
        args.iter().map(bind).collect()
    }

    pub(super) fn bind_function(&mut self, function: &ast::Function) -> Result<Expr> {
        let name = function_name(&function.name)?;
        let list = match &function.args {
            FunctionArguments::Subquery(query) if name == "array" => return self.bind_array_subquery(query),
            FunctionArguments::None => return self.resolve_overload(&name, Vec::new()),
            FunctionArguments::List(list) if function.within_group.is_empty() => list,
            _ => return Err(unsupported(function)),
        };
        match &function.over {
            Some(ast::WindowType::WindowSpec(window)) if name == "row_number" && list.args.is_empty() => {
                let window = (self.bind_exprs(&window.partition_by)?, self.bind_order_by(&window.order_by)?);
                let calls = self.precomputed_calls("window functions")?;
                calls.windows.push(window);
                return Ok(Expr::column(calls.id + 1, calls.windows.len() - 1, Type::INT8));
            }
            None if AGGREGATES.contains(&name.as_str()) => return self.bind_aggregate(name, function, list),
            None if function.filter.is_none()
                && list.clauses.is_empty()
                && list.duplicate_treatment.is_none() => {}
            _ => return Err(unsupported(function)),
        }

        let args = self.bind_arguments(&list.args)?;
        match (name.as_str(), &args[..]) {
            ("coalesce", [_, ..]) => self
                .unify("COALESCE", args)
                .map(|(args, value_type)| Expr::new(ExprKind::Coalesce, args, value_type)),
            ("greatest" | "least", [_, ..]) => {
                let (args, value_type) = self.unify(&name.to_uppercase(), args)?;
                Ok(Expr { data_type: value_type, ..self.resolve_overload(&name, args)? })
            }
            ("nullif", [value, other]) => {
                let copied = self.copy_expr(value)?;
                let value = value.clone();
                let test = self.bind_operator(copied, "=", other.clone())?;
                let value = self.resolve_unknown(value)?;
                let value_type = value.data_type;
                Ok(Expr::new(
                    ExprKind::Case,
                    [test, Expr::constant(Value::Null, value_type), value],
                    value_type,
                ))
            }
            ("pg_typeof", [value]) => self.cast(Expr::constant(value.data_type.0, Type::OID), Type::REGTYPE),
            _ if SET_RETURNING_FUNCTIONS.contains(&name.as_str()) => {
                let (array, element) = self.bind_call_as_array(&name, args)?;
                let calls = self.precomputed_calls("set-returning functions")?;
                if array.registers_read().contains(&(calls.id + 2)) {
                    return Err(unsupported("a nested set-returning function"));
                }
                calls.set_returning_calls.push(array);
                Ok(Expr::column(calls.id + 2, calls.set_returning_calls.len() - 1, element))
            }
            _ => self.resolve_overload(&name, args),
        }
    }

    /// Binds a call so that it returns its rows as an array, and also returns the element type. A function
    /// that is not set-returning has one row.
    pub(super) fn bind_call_as_array(&mut self, name: &str, args: Vec<Expr>) -> Result<(Expr, Type)> {
        let call = self.resolve_overload(name, args)?;
        let value_type = call.data_type;
        Ok(if SET_RETURNING_FUNCTIONS.contains(&name) {
            (call, value_type)
        } else {
            (Expr::new(ExprKind::Array, [call], Type::ANYARRAY), value_type)
        })
    }

    /// The current scope's precomputed calls. Fails if the current clause does not allow `call_kind`.
    fn precomputed_calls(&mut self, call_kind: &str) -> Result<&mut PrecomputedCalls> {
        let calls = self.scopes.last_mut().and_then(|scope| scope.precomputed_calls.as_mut());
        calls.ok_or_else(|| error("42803", format!("{call_kind} are not allowed here")))
    }

    fn bind_order_by(&mut self, order: &[ast::OrderByExpr]) -> Result<Vec<(Expr, Direction)>> {
        order
            .iter()
            .map(|sort_key| Ok((self.bind_expr(&sort_key.expr)?, sort_direction(sort_key)?)))
            .collect()
    }

    fn bind_aggregate(
        &mut self,
        name: String,
        function: &ast::Function,
        list: &ast::FunctionArgumentList,
    ) -> Result<Expr> {
        // Remove the call list from the scope while the arguments are bound, so that a nested aggregate is
        // rejected.
        let mut calls = std::mem::take(self.precomputed_calls("aggregate functions")?);
        if let Some(scope) = self.scopes.last_mut() {
            scope.precomputed_calls = None;
        }

        let args = match &list.args[..] {
            [FunctionArg::Unnamed(FunctionArgExpr::Wildcard)] if name == "count" => {
                vec![Expr::constant(1, Type::INT4)]
            }
            args => self
                .bind_arguments(args)?
                .into_iter()
                .map(|arg| self.resolve_unknown(arg))
                .collect::<Result<_>>()?,
        };
        let data_type = match (name.as_str(), &args.iter().map(|arg| arg.data_type).collect::<Vec<_>>()[..]) {
            ("count", [_]) | ("sum", [Type::INT2 | Type::INT4]) => Some(Type::INT8),
            ("min" | "max", [value_type]) => {
                Some(if value_type.is_string() { Type::TEXT } else { *value_type })
            }
            ("bool_and" | "every" | "bool_or", [Type::BOOL]) => Some(Type::BOOL),
            ("array_agg", [value_type]) => value_type.array(),
            ("string_agg", [value_type, separator]) if value_type.is_string() && separator.is_string() => {
                Some(Type::TEXT)
            }
            _ => None,
        };
        let data_type = data_type.ok_or_else(|| undefined_function_error(&name, &args))?;

        // Reject an aggregate that reads only outer columns: in PostgreSQL, it belongs to the enclosing
        // query.
        let reads: RegisterIds = args.iter().flat_map(Expr::registers_read).collect();
        let mut local_columns = self.tables().iter().flat_map(|table| &table.columns);
        if !reads.is_empty() && local_columns.all(|(_, column)| column.registers_read().is_disjoint(&reads)) {
            return Err(unsupported("an aggregate over columns of an outer query"));
        }

        let order = match &list.clauses[..] {
            [] => Vec::new(),
            [FunctionArgumentClause::OrderBy(order)] => self.bind_order_by(order)?,
            _ => return Err(unsupported(function)),
        };
        let filter = function
            .filter
            .as_ref()
            .map(|filter| self.expr_of_type("FILTER", filter, Type::BOOL))
            .transpose()?;
        let is_distinct = list.duplicate_treatment == Some(DuplicateTreatment::Distinct);
        let column = Expr::column(calls.id, calls.aggregates.len(), data_type);
        calls.aggregates.push(Aggregate { name, args, is_distinct, filter, order });
        if let Some(scope) = self.scopes.last_mut() {
            scope.precomputed_calls = Some(calls);
        }
        Ok(column)
    }

    /// Binds a call to the first overload of `name` that accepts the arguments.
    pub(super) fn resolve_overload(&mut self, name: &str, args: Vec<Expr>) -> Result<Expr> {
        let accepts_arguments = |function: &Function| {
            let fits = |(position, arg): (usize, &Expr)| match function.argument_type(position) {
                Some(Type::ANY) => true,
                Some(Type::ANYARRAY) => arg.data_type.element().is_some(),
                to => to.is_some_and(|to| arg.data_type.coerces_to(to)),
            };
            function.has_name(name)
                && args.len() >= function.required_args
                && args.iter().enumerate().all(fits)
        };
        let (index, function) = functions()
            .enumerate()
            .find(|(_, function)| accepts_arguments(function))
            .ok_or_else(|| undefined_function_error(name, &args))?;
        self.needs_system_table |= matches!(function.result_type, Type::TIMESTAMPTZ | Type::JSON);

        let first_type = args.first().map_or(Type::TEXT, |arg| arg.data_type);
        let data_type = match function.result_type {
            Type::ANYARRAY => first_type,
            Type::ANYELEMENT => first_type.element().unwrap_or(first_type),
            result => result,
        };
        let convert = |(position, arg)| match function.argument_type(position) {
            Some(Type::ANY | Type::ANYARRAY) | None => self.resolve_unknown(arg),
            Some(to) => self.cast(arg, to),
        };
        Ok(Expr::new(
            ExprKind::Call(index),
            args.into_iter().enumerate().map(convert).collect::<Result<Vec<_>>>()?,
            data_type,
        ))
    }
}
