//! Parses `GRANT` and `REVOKE` in Flink SQL, which has neither, by translating them to PostgreSQL's.

use super::cursor::Cursor;
use super::index::{quoted, quoted_path};
use super::{PostgresDdl, Result, Statement};

/// Parses one of the two statements, if it comes next.
pub(super) fn grant_statement(cursor: &mut Cursor) -> Result<Option<Statement>> {
    let span = cursor.span();
    let (verb, preposition) = if cursor.take(&["GRANT"]) {
        ("GRANT", "TO")
    } else if cursor.take(&["REVOKE"]) {
        ("REVOKE", "FROM")
    } else {
        return Ok(None);
    };

    cursor.expect(&["SELECT", "ON"])?;
    let target = if cursor.take(&["SCHEMA"]) || cursor.take(&["DATABASE"]) {
        "SCHEMA"
    } else if cursor.take(&["ALL", "TABLES", "IN", "SCHEMA"]) {
        "ALL TABLES IN SCHEMA"
    } else {
        cursor.take(&["TABLE"]);
        "TABLE"
    };
    let names = cursor.list(|cursor| Ok(quoted_path(&cursor.name()?)))?;
    cursor.expect(&[preposition])?;
    let users = cursor.list(|cursor| Ok(quoted(&cursor.ident()?)))?;

    let text = format!("{verb} SELECT ON {target} {} {preposition} {}", names.join(", "), users.join(", "));
    Ok(Some(Statement::PostgresDdl(Box::new(PostgresDdl::parse(text, span)?))))
}
