//! Implements SHOW FUNCTIONS and DESCRIBE FUNCTION from the tables of built-in functions.

use sqlparser::ast::{ObjectName, Spanned};
use streamkeeper_sql_expr::expr::aggregate::{TABLE as AGGREGATES, aggregate};
use streamkeeper_sql_expr::expr::functions::signature::{Function, Volatility};
use streamkeeper_sql_expr::expr::functions::{lookup, named};
use streamkeeper_sql_expr::udf::UserFunctions;
use streamkeeper_sql_parser::error::SqlError;

use super::StatementResult;
use super::show::table_result;

/// The names of all built-in functions, in upper case and sorted.
pub fn function_names() -> Vec<&'static str> {
    let aggregates = AGGREGATES.iter().flat_map(|aggregate| aggregate.names).copied();
    let mut names: Vec<_> = named().map(|function| function.name).chain(aggregates).collect();
    names.retain(|name| !name.starts_with('$'));
    names.sort_unstable();
    names
}

/// Executes `DESCRIBE FUNCTION [EXTENDED] name`. Returns Flink's rows, and a description of the result.
pub(super) fn describe(
    name: &ObjectName,
    extended: bool,
    user_functions: &UserFunctions,
) -> Result<StatementResult, SqlError> {
    if let Some(rows) = user_functions.describe(name) {
        return Ok(info_table(rows));
    }

    let upper_name = name.to_string().replace('`', "").to_uppercase();
    let scalar = lookup(&upper_name).filter(|function| function.is_named());
    let (kind, about, is_deterministic, usage) = match (scalar, aggregate(&upper_name)) {
        (Some(function @ Function { about, varies, .. }), _) => {
            ("SCALAR", *about, *varies == Volatility::Never, function.usage())
        }
        (None, Some(function)) => ("AGGREGATE", function.about, true, function.usage(&upper_name)),
        _ => {
            let message = format!("Function with the identifier '{name}' doesn't exist.");
            return Err(SqlError::validation(message, name.span()));
        }
    };

    let mut rows = vec![("is system function", "true".to_owned()), ("is temporary", "false".to_owned())];
    if extended {
        rows.extend([
            ("kind", kind.to_owned()),
            ("requirements", "[]".to_owned()),
            ("is deterministic", is_deterministic.to_string()),
            ("supports constant folding", (is_deterministic && kind == "SCALAR").to_string()),
            ("signature", usage),
        ]);
    }
    rows.push(("gives", about.to_owned()));
    Ok(info_table(rows))
}

fn info_table(rows: Vec<(&str, String)>) -> StatementResult {
    let rows = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
    table_result(&["info name", "info value"], rows)
}
