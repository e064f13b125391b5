//! Maps errors to PostgreSQL's wording and to the SQLSTATE codes that client programs depend on.

pub use streamkeeper_pg_catalog::Error;
use streamkeeper_sql::error::SqlError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) fn error(code: &'static str, message: impl Into<String>) -> Error {
    Error { code, message: message.into() }
}

pub(crate) fn unsupported(what: impl std::fmt::Display) -> Error {
    error("0A000", format!("{what} is not supported"))
}

pub(crate) fn syntax(near: Option<&str>) -> Error {
    error(
        "42601",
        near.map_or("syntax error at end of input".to_owned(), |near| {
            format!("syntax error at or near \"{near}\"")
        }),
    )
}

/// Fragments of the engine's error messages, with their SQLSTATE codes. The first match wins.
const SQLSTATE_BY_MESSAGE: &[(&str, &str)] = &[
    (streamkeeper_sql::session::DENIED, "42501"),
    ("cannot be read: it has been dropped", "42P01"),
    ("cannot be read: it has been altered", "0A000"),
    ("` cannot be read: ", "55000"),
    ("because other objects depend on", "2BP01"),
    ("a materialized view cannot keep", "0A000"),
    ("invalid input syntax for type date", "22007"),
    ("invalid input syntax for type time", "22007"),
    ("invalid input syntax for type interval", "22007"),
    ("invalid input syntax for type", "22P02"),
    ("malformed array literal", "22P02"),
    ("date/time field value out of range", "22008"),
    ("date out of range", "22008"),
    ("timestamp out of range", "22008"),
    ("zone out of range", "22008"),
    ("interval out of range", "22008"),
    ("integer out of range", "22003"),
    ("int out of range", "22003"),
    ("value out of range", "22003"),
    ("is out of range for type", "22003"),
    ("numeric field overflow", "22003"),
    ("invalid regular expression", "2201B"),
    ("must not be negative", "2201W"),
    ("is not in select list", "42P10"),
    ("there is no parameter", "42P02"),
    ("operator does not exist", "42883"),
    (") does not exist", "42883"),
    ("cannot be matched", "42804"),
    ("cannot cast type", "42846"),
    ("is not allowed here", "42803"),
    ("\" not recognized", "22023"),
    ("division by zero", "22012"),
    ("; use TRY_CAST", "22P02"),
    ("out of memory", "53200"),
    (", which exceeds the limit of ", "54000"),
    ("cannot start a thread", "53000"),
    ("is not being grouped", "42803"),
    ("is ambiguous", "42702"),
    ("No match found for function", "42883"),
    ("Cannot apply", "42883"),
    ("already exists", "42P07"),
    ("is too large", "54001"),
    ("is nested too deeply", "54001"),
];

/// Converts an engine error message to a PostgreSQL error. `otherwise` is the SQLSTATE if no more specific
/// one matches.
pub fn of_message(otherwise: &'static str, message: &str) -> Error {
    let within = |mark: char| message.split(mark).nth(1).unwrap_or_default();
    if message.starts_with("Column '") && message.contains("' not found") {
        return error("42703", format!("column \"{}\" does not exist", within('\'')));
    }
    if (message.starts_with("table") || message.starts_with("materialized table `"))
        && message.contains("` does not exist")
    {
        let name = within('`').trim_start_matches("default_catalog.").trim_start_matches("default_database.");
        return error("42P01", format!("relation \"{name}\" does not exist"));
    }
    if let Some(call) = message.strip_prefix("No match found for function signature ") {
        // Remove the advice, which applies only to Flink's dialect.
        let call = ["; in Flink SQL", "; did you mean"]
            .iter()
            .find_map(|advice| call.find(advice))
            .map_or(call, |end| &call[..end]);
        return error(
            "42883",
            format!("function {} does not exist", call.replace(['<', '>'], "").to_lowercase()),
        );
    }
    let code = SQLSTATE_BY_MESSAGE
        .iter()
        .find(|(words, _)| message.contains(words))
        .map_or(otherwise, |(_, code)| code);
    error(code, message)
}

/// Converts the engine's error for a rejected statement to a PostgreSQL error.
pub fn of_sql(cause: &SqlError) -> Error {
    use streamkeeper_sql::error::ErrorKind::{Catalog, Configuration, Parse, Unsupported, Validation};
    let code = match cause.kind {
        Parse => "42601",
        Validation => "42000",
        Unsupported => "0A000",
        Catalog => "42704",
        Configuration => "22023",
    };
    of_message(code, &streamkeeper_dataflow::config::secret::hidden(&cause.message))
}
