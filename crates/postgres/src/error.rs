//! Maps errors to PostgreSQL's wording and to the SQLSTATE codes that client programs depend on.

use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_pg_catalog::Error;
use streamkeeper_sql_parser::error::SqlError;

pub type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) fn error(code: &'static str, message: impl Into<String>) -> Error {
    Error { code, message: message.into() }
}

pub(crate) fn unsupported(what: impl std::fmt::Display) -> Error {
    error("0A000", format!("{what} is not supported"))
}

pub(crate) fn syntax_error(near: Option<&str>) -> Error {
    error(
        "42601",
        near.map_or("syntax error at end of input".to_owned(), |near| {
            format!("syntax error at or near \"{near}\"")
        }),
    )
}

/// Converts an engine error to a PostgreSQL error, with secrets redacted. `otherwise` is the SQLSTATE for an error
/// that has none.
pub fn of_coded(otherwise: &'static str, cause: impl Into<CodedError>) -> Error {
    let CodedError { message, state } = cause.into().redacted();
    let code = match state {
        None => otherwise,
        Some(SqlState::NotSupportedInBatchMode) => "0A000",
        Some(SqlState::UnfinishedStatement) => "42601",
        Some(state) => state.code(),
    };
    error(code, message)
}

/// PostgreSQL's message for an undefined name, which some clients parse.
fn postgres_wording(cause: &SqlError) -> Option<String> {
    let name = &cause.undefined.as_ref()?.name;
    match cause.state? {
        SqlState::UndefinedColumn => Some(format!("column \"{name}\" does not exist")),
        SqlState::UndefinedTable => {
            let name = name.trim_start_matches("default_catalog.").trim_start_matches("default_database.");
            Some(format!("relation \"{name}\" does not exist"))
        }
        SqlState::UndefinedFunction => {
            Some(format!("function {} does not exist", name.replace(['<', '>'], "").to_lowercase()))
        }
        _ => None,
    }
}

/// Converts the engine's error for a rejected statement to a PostgreSQL error.
pub fn of_sql(cause: &SqlError) -> Error {
    use streamkeeper_sql_parser::error::ErrorKind::{Catalog, Configuration, Parse, Unsupported, Validation};
    let code = match cause.kind {
        Parse => "42601",
        Validation => "42000",
        Unsupported => "0A000",
        Catalog => "42704",
        Configuration => "22023",
    };
    let message = postgres_wording(cause).unwrap_or_else(|| cause.message.clone());
    of_coded(code, CodedError { message, state: cause.state })
}
