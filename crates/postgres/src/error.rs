//! Maps errors to PostgreSQL's wording and to the SQLSTATE codes that client programs depend on.

use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_pg_catalog::Error;
use streamkeeper_sql_parser::error::SqlError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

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

/// Converts an engine error message to a PostgreSQL error. The SQLSTATE comes from the [`SqlState`] tag in
/// the message, or is `otherwise` if the message has no tag.
pub fn of_message(otherwise: &'static str, message: &str) -> Error {
    let Some(state) = SqlState::of(message) else { return error(otherwise, message) };
    let code = match state {
        SqlState::NotSupportedInBatchMode => "0A000",
        SqlState::UnfinishedStatement => "42601",
        _ => state.code(),
    };

    let text = SqlState::untagged(message);
    error(code, postgres_wording(state, &text).unwrap_or_else(|| text.into_owned()))
}

/// Rewords the errors whose text some clients parse. The SQLSTATE never depends on the wording.
fn postgres_wording(state: SqlState, text: &str) -> Option<String> {
    match state {
        SqlState::UndefinedColumn => {
            let (name, _) = text.strip_prefix("Column '")?.split_once('\'')?;
            Some(format!("column \"{name}\" does not exist"))
        }
        SqlState::UndefinedTable => {
            let (_, path) = text.split_once("` does not exist")?.0.rsplit_once('`')?;
            let name = path.trim_start_matches("default_catalog.").trim_start_matches("default_database.");
            Some(format!("relation \"{name}\" does not exist"))
        }
        SqlState::UndefinedFunction => {
            let call = text.strip_prefix("No match found for function signature ")?;
            // Strip the advice at the end of the engine's message, because it applies only to Flink SQL.
            let advice = ["; in Flink SQL", "; did you mean"].iter().find_map(|advice| call.find(advice));
            let call = &call[..advice.unwrap_or(call.len())];
            Some(format!("function {} does not exist", call.replace(['<', '>'], "").to_lowercase()))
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
    of_message(code, &streamkeeper_diagnostics::secret::hidden(&cause.message))
}
