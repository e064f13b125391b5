//! Rejects PostgreSQL's unsupported statements and clauses by name, so that they do not appear as syntax errors.

use super::ddl_cursor::{DdlCursor, unsupported};
use super::lexer::{Lexeme, lexemes};
use super::statement::as_flink_statement;
use crate::parser::Result;

const STATEMENTS: &[&str] = &[
    "ALTER DEFAULT PRIVILEGES",
    "ALTER INDEX",
    "ALTER LARGE OBJECT",
    "ALTER SCHEMA",
    "ALTER SYSTEM",
    "ANALYSE",
    "CHECKPOINT",
    "CLUSTER",
    "COMMIT AND CHAIN",
    "COMMIT PREPARED",
    "CREATE GLOBAL TEMPORARY",
    "CREATE LOCAL TEMPORARY",
    "DO",
    "DROP OWNED",
    "IMPORT FOREIGN SCHEMA",
    "LISTEN",
    "LOCK",
    "MERGE",
    "NOTIFY",
    "PREPARE TRANSACTION",
    "PREPARE",
    "REASSIGN OWNED",
    "REINDEX",
    "ROLLBACK AND CHAIN",
    "ROLLBACK PREPARED",
    "SECURITY LABEL",
    "VACUUM",
];

/// The kinds of objects that cannot be created, altered or dropped.
const OBJECTS: &[&str] = &[
    "ACCESS METHOD",
    "AGGREGATE",
    "CAST",
    "COLLATION",
    "CONVERSION",
    "DOMAIN",
    "EVENT TRIGGER",
    "EXTENSION",
    "FOREIGN DATA WRAPPER",
    "FOREIGN TABLE",
    "GROUP",
    "LANGUAGE",
    "OPERATOR CLASS",
    "OPERATOR FAMILY",
    "OPERATOR",
    "POLICY",
    "PROCEDURE",
    "PUBLICATION",
    "RECURSIVE VIEW",
    "ROLE",
    "ROUTINE",
    "RULE",
    "SEQUENCE",
    "SERVER",
    "STATISTICS",
    "SUBSCRIPTION",
    "TABLESPACE",
    "TEXT SEARCH CONFIGURATION",
    "TEXT SEARCH DICTIONARY",
    "TEXT SEARCH PARSER",
    "TEXT SEARCH TEMPLATE",
    "TRANSFORM",
    "TRIGGER",
    "TYPE",
    "UNLOGGED SEQUENCE",
    "UNLOGGED TABLE",
    "USER MAPPING",
    "USER",
];

const MODIFIERS: &[&str] =
    &["OR REPLACE", "CONSTRAINT", "DEFAULT", "PROCEDURAL", "TEMP", "TEMPORARY", "TRUSTED"];

/// The statements that are supported only in Flink's form.
const FLINK_STATEMENTS: &[&str] = &[
    "ALTER DATABASE",
    "ALTER FUNCTION",
    "ANALYZE",
    "CREATE DATABASE",
    "CREATE FUNCTION",
    "CREATE OR REPLACE FUNCTION",
    "DROP DATABASE",
    "DROP FUNCTION",
    "LOAD",
];

/// The unsupported clauses between the name of a new relation and its query.
const CREATE_CLAUSES: &[&str] =
    &["INHERITS", "OF", "ON COMMIT", "PARTITION BY", "PARTITION OF", "TABLESPACE", "USING", "WITHOUT OIDS"];

const TRAILING_CREATE_CLAUSES: &[&str] =
    &["WITH CHECK OPTION", "WITH CASCADED CHECK OPTION", "WITH LOCAL CHECK OPTION", "AS EXECUTE"];

/// Checks one statement of a PostgreSQL session.
///
/// # Errors
/// When PostgreSQL has such a statement, and Streamkeeper does not.
pub fn check_supported(text: &str) -> Result<()> {
    check_statement(text, &lexemes(text))
}

pub(super) fn check_statement(text: &str, statement: &[Lexeme<'_>]) -> Result<()> {
    let mut cursor = DdlCursor::new(text, statement);
    if let Some(keywords) = cursor.take_any(STATEMENTS) {
        return Err(unsupported(keywords));
    }
    if let Some(keywords) = cursor.take_any(FLINK_STATEMENTS) {
        let Err(cause) = as_flink_statement(text, statement) else { return Ok(()) };
        let mut error = unsupported(&format!("PostgreSQL's {keywords}"));
        error.message += &format!(", and this is not valid as Flink's: {}", cause.message);
        return Err(error);
    }

    match cursor.take_any(&["CREATE", "ALTER", "DROP", "EXECUTE", "TRUNCATE"]) {
        Some("EXECUTE") => check_execute(cursor),
        Some("TRUNCATE") => check_truncate(cursor),
        Some(verb) => {
            while cursor.take_any(MODIFIERS).is_some() {}
            cursor.reject(verb, OBJECTS)?;
            match check_create_clauses(cursor) {
                Err(error) if verb == "CREATE" && as_flink_statement(text, statement).is_err() => Err(error),
                _ => Ok(()),
            }
        }
        None => Ok(()),
    }
}

fn check_execute(mut cursor: DdlCursor<'_>) -> Result<()> {
    let is_name = cursor.take_any(&["SELECT", "VALUES"]).is_none() && cursor.identifier().is_ok();
    if is_name && (cursor.is_end() || cursor.peek("(")) {
        return Err(unsupported("EXECUTE of a prepared statement"));
    }
    Ok(())
}

fn check_truncate(mut cursor: DdlCursor<'_>) -> Result<()> {
    cursor.take("TABLE");
    cursor.reject("TRUNCATE", &["ONLY"])?;
    if cursor.name().is_ok() && cursor.peek(",") {
        return Err(unsupported("TRUNCATE of several tables"));
    }
    cursor.reject("TRUNCATE …", &["RESTART IDENTITY", "CONTINUE IDENTITY", "CASCADE", "RESTRICT"])
}

fn check_create_clauses(mut cursor: DdlCursor<'_>) -> Result<()> {
    let Some(kind) = cursor.take_any(&["TABLE", "VIEW", "MATERIALIZED VIEW"]) else { return Ok(()) };
    let statement = format!("CREATE {kind} …");
    cursor.take("IF NOT EXISTS");
    if cursor.name().is_err() {
        return Ok(());
    }
    if cursor.peek("( LIKE") {
        return Err(unsupported("CREATE TABLE … (LIKE …)"));
    }

    cursor.skip_to(&[CREATE_CLAUSES, &["AS", "WITH ("]].concat());
    cursor.reject(&statement, CREATE_CLAUSES)?;
    let mut options = cursor.clone();
    if options.take("WITH (") && !options.peek("connector") && options.identifier().is_ok() {
        return Err(unsupported(&format!("{statement} WITH (storage parameters)")));
    }

    let data_clauses: &[&str] = if kind == "TABLE" { &["WITH NO DATA"] } else { &[] };
    let trailing = [TRAILING_CREATE_CLAUSES, data_clauses].concat();
    cursor.skip_to(&trailing);
    cursor.reject(&statement, &trailing)
}
