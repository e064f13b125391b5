//! Executes `CALL`. A catalog's procedure runs in the session's process, without a job.

use sqlparser::ast::{Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Spanned, Value};
use streamkeeper_connector_api::catalog::{ProcedureArgument, ProcedureArguments};
use streamkeeper_dataflow::config::state_memory;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::map_elements;
use streamkeeper_sql_planner::binder::Binder;

use super::{Result, Session, StatementResult, show, tables};

impl Session {
    pub(super) fn call(&self, call: &Expr) -> Result<StatementResult> {
        let span = call.span();
        let (Expr::Function(function), Some(supplied)) = (call, call_arguments(call)) else {
            return Err(SqlError::validation("expected CALL procedure(argument, name => argument, …)", span));
        };
        let mut path = self.catalog.path(&function.name)?;
        path.object.make_ascii_lowercase();
        if self.is_confined {
            return Err(tables::permission_denied(&path.object, span));
        }

        let procedures = self.catalog.procedures(&path.catalog, &path.database);
        let Some((_, parameters)) = procedures.iter().find(|(name, _)| *name == path.object) else {
            let message = format!(
                "procedure `{path}` does not exist. Only Iceberg catalogs have procedures: list them with SHOW \
                 PROCEDURES IN catalog_name.system"
            );
            return Err(SqlError::catalog(message).at(span));
        };

        let mut arguments = ProcedureArguments::new();
        for (position, (name, value)) in supplied.into_iter().enumerate() {
            let parameter = match name {
                Some(name) => parameters.iter().find(|parameter| parameter.eq_ignore_ascii_case(name)),
                None => parameters.get(position),
            };
            let Some(parameter) = parameter.filter(|parameter| !arguments.contains_key(**parameter)) else {
                let message =
                    format!("unknown or repeated argument: {} takes {}", path.object, parameters.join(", "));
                return Err(SqlError::validation(message, value.span()));
            };
            if !matches!(value, Expr::Value(literal) if literal.value == Value::Null) {
                arguments.insert(parameter, self.procedure_argument(value)?);
            }
        }

        if !StateMemory::is_configured() {
            state_memory(&self.config, None).configure();
        }
        let counts = self.catalog.call(&path, arguments, span)?;
        let (columns, row): (Vec<_>, Vec<_>) =
            counts.into_iter().map(|(name, count)| (name, count.to_string())).unzip();
        Ok(show::table_result(&columns, vec![row]))
    }

    fn procedure_argument(&self, value: &Expr) -> Result<ProcedureArgument> {
        let invalid = || {
            SqlError::validation(
                "a procedure's argument must be a string, an integer, a timestamp or a MAP of strings",
                value.span(),
            )
        };
        if let Some(text) = string_literal(value) {
            return Ok(ProcedureArgument::Text(text));
        }
        if let Expr::Value(number) = value {
            return number.to_string().parse().map(ProcedureArgument::Integer).map_err(|_| invalid());
        }
        if let Some(elements) = map_constructor(value) {
            let entries =
                elements.chunks(2).map(|entry| string_literal(entry[0]).zip(string_literal(entry.get(1)?)));
            return entries.collect::<Option<_>>().map(ProcedureArgument::Map).ok_or_else(invalid);
        }

        let context = self.context();
        let names = self.resolver(&context);
        Binder::new(&names, &context)
            .evaluate_time(value)
            .map(ProcedureArgument::Timestamp)
            .ok_or_else(invalid)
    }
}

/// The arguments of a function call, each with its name if it is a named argument.
fn call_arguments(call: &Expr) -> Option<Vec<(Option<&str>, &Expr)>> {
    let Expr::Function(function) = call else { return None };
    let FunctionArguments::List(list) = &function.args else { return None };
    let arguments = list.args.iter().map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) => Some((None, value)),
        FunctionArg::Named { name, arg: FunctionArgExpr::Expr(value), .. }
        | FunctionArg::ExprNamed {
            name: Expr::Identifier(name), arg: FunctionArgExpr::Expr(value), ..
        } => Some((Some(name.value.as_str()), value)),
        _ => None,
    });
    arguments.collect()
}

/// The elements of Flink's `MAP[…]` or Spark's `map(…)`.
fn map_constructor(value: &Expr) -> Option<Vec<&Expr>> {
    match value {
        Expr::Function(function) if function.name.to_string().eq_ignore_ascii_case("map") => {
            Some(call_arguments(value)?.into_iter().map(|(_, element)| element).collect())
        }
        _ => Some(map_elements(value)?.iter().collect()),
    }
}

fn string_literal(value: &Expr) -> Option<String> {
    let Expr::Value(literal) = value else { return None };
    literal.value.clone().into_string()
}
